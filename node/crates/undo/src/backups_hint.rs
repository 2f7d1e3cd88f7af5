//! Finds the flags with which `kuorum keys` can read a cluster's backups. An error about compacted history suggests
//! them.
//!
//! Members do not report their credentials file, their secret keys or the paths behind `--plugin-dirs`. Those get a
//! placeholder in capitals.

use std::collections::BTreeSet;
use std::path::Path;

use kuorum_backup::Inventory;
use kuorum_backup::source_flags::plugin_flags;
use kuorum_base::command::Command;
use kuorum_client::backups::{self, MemberBackupLists};
use kuorum_policy_file::builtin;
use kuorum_proto::kuorum::v1::plugins_client::PluginsClient;
use kuorum_proto::kuorum::v1::{Backup, BackupListResponse, PluginInspectRequest, PluginRevision};

use super::arguments::PointInTime;
use super::cluster::Cluster;
use super::command::CommandLine;

#[derive(Debug)]
pub(super) enum BackupsHint {
    /// A member has a backup target.
    Found(Location),
    NoBackups,
    /// The user is not root, the server is an etcd, or a member does not answer.
    Unknown,
}

/// The backups that most likely have a point in time.
#[derive(Debug)]
pub(super) struct Location {
    /// Unquoted flags, each followed by its value.
    words: Vec<String>,
    /// The member that lists them. `None` for the one that was asked.
    member: Option<String>,
    reach: Reach,
    /// The other members' directories, if these backups may not have the point in time.
    others: Vec<String>,
}

/// Whether a member's backups have a point in time. The most promising answer comes last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Reach {
    /// The point in time is before the first backup or in a gap, or it is not known.
    Doubtful,
    /// The backups end before the point in time. The next increment will have it.
    EndsBefore,
    Covers,
}

impl BackupsHint {
    /// Asks the members where their backups are. [`PointInTime::Newest`] stands for an unknown point in time.
    pub(super) fn of(cluster: &Cluster, point_in_time: PointInTime) -> Self {
        let Ok(lists) = backups::list(cluster.endpoints()) else { return Self::Unknown };
        hint(
            &lists,
            point_in_time,
            |directory| branch_name(cluster, &lists, Path::new(directory)).unwrap_or(cluster.id()),
            |plugin| current_plugin_revision(cluster, plugin),
        )
    }

    /// Returns `line` with the flags that read the backups.
    pub(super) fn applied_to(&self, line: &CommandLine) -> CommandLine {
        match self {
            Self::Found(location) => line.with_words(&location.words),
            Self::NoBackups => line.with("--from", "FILE"),
            Self::Unknown => line.with("--from", "BACKUPS"),
        }
    }

    /// Returns the advice to read the backups. It ends with `line`, changed to do so.
    pub(super) fn advice(&self, line: &CommandLine) -> String {
        let introduction = match self {
            Self::Found(location) => location.introduction(line),
            Self::NoBackups => "The cluster takes no backups. If you have a snapshot or backups".to_owned(),
            Self::Unknown => "If the backups end too early, run `kuorum backup now` first. Read the backups".to_owned(),
        };
        format!("{introduction}: {}", self.applied_to(line))
    }
}

impl Location {
    /// Returns the sentences that come before the suggested command.
    fn introduction(&self, line: &CommandLine) -> String {
        let others = if self.others.is_empty() {
            String::new()
        } else {
            format!("Other members have backups too, in {}. ", self.others.join(" and "))
        };
        let read = match (self.reach, &self.member) {
            (Reach::EndsBefore, None) => {
                format!("The backups end too early. Run `{}`, and then read them", line.backup_now())
            }
            (Reach::EndsBefore, Some(member)) => format!(
                "The backups end too early. Run `kuorum backup now` with the --endpoints of member {member}, \
                 and then read them"
            ),
            (Reach::Covers | Reach::Doubtful, None) => "Read the backups".to_owned(),
            (Reach::Covers | Reach::Doubtful, Some(member)) => format!("Read the backups of member {member}"),
        };
        format!("{others}{read}{}", placeholders_text(&self.words))
    }
}

/// Returns the installed revision of a plugin. `None` if there is none, or if the call fails.
fn current_plugin_revision(cluster: &Cluster, name: &str) -> Option<PluginRevision> {
    let request = PluginInspectRequest { name: name.to_owned(), serializable: true, ..PluginInspectRequest::default() };
    let response = cluster.call(async |service| PluginsClient::new(service).inspect(request.clone()).await).ok()?;
    response.plugin?.current
}

/// Returns the value of `--cluster` that selects the live cluster's branch in a backup directory. `None` if this
/// machine can't read the directory, or the branch is not in it.
///
/// Several branches may share the cluster's ID, and their own IDs are only in the backups.
fn branch_name(cluster: &Cluster, lists: &MemberBackupLists, directory: &Path) -> Option<u64> {
    if !directory.is_dir() {
        return None;
    }
    let inventory: Inventory = kuorum_backup::inventory(directory, Some(cluster.id())).ok()?;
    listed_branch(lists, &inventory)
}

/// Returns the branch of `inventory` that the live cluster continues. `None` if its members do not report one.
pub(super) fn live_branch(cluster: &Cluster, inventory: &Inventory) -> Option<u64> {
    let lists = backups::list(cluster.endpoints()).ok()?;
    listed_branch(&lists, inventory)
}

/// Returns the branch of the last backup in `inventory` that a member lists too.
fn listed_branch(lists: &MemberBackupLists, inventory: &Inventory) -> Option<u64> {
    let listed_ids: BTreeSet<&str> =
        answers(lists).flat_map(|(_, list)| &list.backups).map(|backup| backup.id.as_str()).collect();
    let listed_items = inventory.items.iter().filter(|item| listed_ids.contains(item.backup.id.as_str()));
    listed_items.rev().find_map(|item| item.branch)
}

/// Returns the name and the backup list of each member that answered. The member that was asked comes last, and has
/// no name.
fn answers(lists: &MemberBackupLists) -> impl Iterator<Item = (Option<&String>, &BackupListResponse)> {
    let others = lists.others.iter().filter_map(|(name, answer)| Some((Some(name), answer.as_ref().ok()?)));
    others.chain([(None, &lists.own)])
}

/// Decides whether one member's backups have a point in time.
fn reach(list: &BackupListResponse, point_in_time: PointInTime) -> Reach {
    let wanted = match point_in_time {
        PointInTime::Newest => return Reach::Doubtful,
        PointInTime::Revision(revision) => revision,
        PointInTime::Time(at_ms) => at_ms.cast_signed(),
    };
    // Backups are compared in the unit of `wanted`.
    let is_time = matches!(point_in_time, PointInTime::Time(_));
    let position = |revision: i64, taken_ms: u64| if is_time { taken_ms.cast_signed() } else { revision };

    let mut newest_end = None;
    for backup in list.backups.iter().filter(|backup| !list.unrestorable.contains(&backup.id)) {
        // An increment covers the span from its base. A full backup covers only its own point.
        let base: &Backup = list.backups.iter().find(|base| base.id == backup.base).unwrap_or(backup);
        let start = position(base.revision, base.taken_ms);
        let end = position(backup.revision, backup.taken_ms);
        if (start..=end).contains(&wanted) {
            return Reach::Covers;
        }
        newest_end = newest_end.max(Some(end));
    }
    if newest_end.is_none_or(|end| wanted < end) {
        return Reach::Doubtful;
    }

    let is_in_tail = list.tail.as_ref().is_some_and(|tail| wanted <= position(tail.revision, tail.taken_ms));
    if is_in_tail { Reach::Covers } else { Reach::EndsBefore }
}

/// Explains the placeholders among the words of a [`Location`], in parentheses. Empty if there is none.
fn placeholders_text(words: &[String]) -> String {
    let mut notes: Vec<String> =
        words.as_chunks().0.iter().filter_map(|[flag, value]| placeholder_note(flag, value)).collect();
    notes.dedup();
    if notes.is_empty() { String::new() } else { format!(" ({})", notes.join("; ")) }
}

/// Says how to fill the placeholder in a flag's value. Returns `None` if the value has none.
fn placeholder_note(flag: &str, value: &str) -> Option<String> {
    match flag {
        "--from" => {
            let plugin = value.strip_suffix(".wasm")?;
            let is_directory_or_url = plugin.starts_with('/') || plugin.contains("://");
            if is_directory_or_url {
                return None;
            }
            let export = Command::PluginExport { plugin, config_out: Some(&format!("{plugin}.json")) };
            Some(format!("`{export}` writes the plugin's files"))
        }
        "--credentials-file" => {
            Some("--credentials-file takes a file like the members' --plugin-credentials".to_owned())
        }
        "--files" => Some("DIR is the path in the members' --plugin-dirs".to_owned()),
        "--identity" => Some("--identity takes the file with the age secret key".to_owned()),
        _ => None,
    }
}

/// Chooses the member whose backups most likely have the point in time, and builds the flags that read them.
///
/// `cluster_name` gives the value of `--cluster` for a directory, whose path is empty for a plugin. It is needed for
/// members of older builds. `inspect` gives the installed revision of a plugin.
fn hint(
    lists: &MemberBackupLists,
    point_in_time: PointInTime,
    cluster_name: impl FnOnce(&str) -> u64,
    inspect: impl FnOnce(&str) -> Option<PluginRevision>,
) -> BackupsHint {
    // Members may have directories of their own. On a tie the last one wins, which is the member that was asked.
    let newest_ms = |list: &BackupListResponse| list.backups.iter().map(|backup| backup.taken_ms).max();
    let with_target = answers(lists).filter(|(_, list)| list.target.is_some());
    let best = with_target.max_by_key(|(_, list)| (reach(list, point_in_time), newest_ms(list)));
    let Some((member, list @ BackupListResponse { target: Some(target), backups, .. })) = best else {
        let have_all_answered = lists.others.iter().all(|(_, answer)| answer.is_ok());
        return if have_all_answered { BackupsHint::NoBackups } else { BackupsHint::Unknown };
    };

    let mut flags = if target.plugin.is_empty() {
        vec![("--from", target.directory.clone())]
    } else {
        let Some(mut revision) = inspect(&target.plugin) else { return BackupsHint::Unknown };
        // A built-in plugin of another release must be exported too.
        if builtin::find(&revision.source).is_err() {
            revision.source.clear();
        }
        plugin_flags(&target.plugin, revision)
    };

    // Other clusters may share the target, and `list` and `get` then ask no member for its ID.
    let name = match list.lineage.first() {
        Some(own) => own.id,
        None => cluster_name(&target.directory),
    };
    flags.push(("--cluster", format!("{name:x}")));
    if target.is_encrypted || backups.iter().any(|backup| backup.is_encrypted == Some(true)) {
        flags.push(("--identity", "FILE".to_owned()));
    }

    let reach = reach(list, point_in_time);
    let others = if reach == Reach::Covers { Vec::new() } else { other_directories(lists, &target.directory) };
    let words = flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect();
    BackupsHint::Found(Location { words, member: member.cloned(), reach, others })
}

/// Returns the members' directories that have backups, except `chosen`. They are sorted, and each comes once.
fn other_directories(lists: &MemberBackupLists, chosen: &str) -> Vec<String> {
    let mut directories = BTreeSet::new();
    for (_, list) in answers(lists) {
        let Some(target) = &list.target else { continue };
        if !list.backups.is_empty() && !target.directory.is_empty() && target.directory != chosen {
            directories.insert(target.directory.clone());
        }
    }
    directories.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;
    use kuorum_proto::kuorum::v1::{BackupTail, BackupTarget, PluginHttpGrant, PluginLimits, PluginOutside};

    use super::*;

    fn list(target: BackupTarget, backup: Option<Backup>) -> BackupListResponse {
        BackupListResponse { target: Some(target), backups: Vec::from_iter(backup), ..BackupListResponse::default() }
    }

    fn directory(path: &str, taken_ms: u64, is_encrypted: bool) -> BackupListResponse {
        let backup = Backup { taken_ms, is_encrypted: Some(is_encrypted), ..Backup::default() };
        list(BackupTarget { directory: path.to_owned(), ..BackupTarget::default() }, Some(backup))
    }

    /// `None` stands for a member that does not answer.
    fn check(own: BackupListResponse, other: Option<BackupListResponse>, revision: Option<PluginRevision>) -> String {
        let others = vec![("other".to_owned(), other.ok_or_else(|| anyhow!("down")))];
        match hint(&MemberBackupLists { own, others }, PointInTime::Newest, |_| 0xc1, |_| revision) {
            BackupsHint::Found(location) => location.words.join(" "),
            hint @ (BackupsHint::NoBackups | BackupsHint::Unknown) => format!("{hint:?}"),
        }
    }

    #[test]
    fn the_member_with_the_newest_backup_names_the_directory() {
        let none = BackupListResponse::default;
        assert_eq!(check(none(), Some(none()), None), "NoBackups");
        assert_eq!(check(none(), None, None), "Unknown");
        assert_eq!(check(none(), Some(directory("/b", 1, true)), None), "--from /b --cluster c1 --identity FILE");
        for (own_ms, expected) in [(1, "--from /b --cluster c1"), (2, "--from /a --cluster c1")] {
            assert_eq!(check(directory("/a", own_ms, false), Some(directory("/b", 2, false)), None), expected);
        }
    }

    #[test]
    fn the_member_whose_backups_have_the_point_in_time_names_the_directory() {
        // A full backup and its increment. Times are ten times the revisions.
        let chain = |path: &str, first: i64, last: i64| {
            let backup = |revision: i64, base: String| Backup {
                id: revision.to_string(),
                base,
                revision,
                taken_ms: revision.unsigned_abs() * 10,
                ..Backup::default()
            };
            let backups = vec![backup(first, String::new()), backup(last, first.to_string())];
            BackupListResponse { backups, ..directory(path, 0, false) }
        };
        let own = BackupListResponse {
            tail: Some(BackupTail { revision: 14, taken_ms: 140, ..BackupTail::default() }),
            ..chain("/a", 10, 12)
        };
        let lists = MemberBackupLists { own, others: vec![("m2".to_owned(), Ok(chain("/b", 3, 6)))] };
        let line = CommandLine::of(&["keys", "get", "--endpoints=h:1", "--", "key"].map(Into::into));
        let others = "Other members have backups too, in";
        for (revision, lead, path) in [
            (4, "Read the backups of member m2".to_owned(), "/b"),
            (11, "Read the backups".to_owned(), "/a"),
            (14, "Read the backups".to_owned(), "/a"),
            (2, format!("{others} /b. Read the backups"), "/a"),
            (
                15,
                format!(
                    "{others} /b. The backups end too early. Run `kuorum backup now --endpoints h:1`, and \
                     then read them"
                ),
                "/a",
            ),
        ] {
            for point_in_time in [PointInTime::Revision(revision), PointInTime::Time(revision.unsigned_abs() * 10)] {
                let expected = format!("{lead}: kuorum keys get key --endpoints h:1 --from {path} --cluster c1");
                assert_eq!(hint(&lists, point_in_time, |_| 0xc1, |_| None).advice(&line), expected);
            }
        }
    }

    #[test]
    fn only_placeholders_are_explained() {
        let text = |line: &str| placeholders_text(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(text("--from /mnt/a.wasm --cluster c1"), "");
        assert_eq!(
            text("--from mine.wasm --files a=DIR --files b=DIR"),
            " (`kuorum plugin export mine --config-out=mine.json` writes the plugin's files; DIR is the path in the \
             members' --plugin-dirs)"
        );
    }

    #[test]
    fn a_plugin_gets_its_grants_and_shows_no_secret() {
        let own = || list(BackupTarget { plugin: "mine".to_owned(), ..BackupTarget::default() }, None);
        let grant =
            |name: &str, url: &str| PluginHttpGrant { name: name.into(), url: url.into(), credentials: "s3".into() };
        let http = vec![grant("store", "https://h/b"), grant("webhook", "https://h/secret")];
        let revision = |source: &str| PluginRevision {
            source: source.to_owned(),
            config: "{\n  \"bucket\": \"b\"\n}".to_owned(),
            outside: Some(PluginOutside { http: http.clone(), files: Vec::new() }),
            limits: Some(PluginLimits { fuel: 7, ..PluginLimits::default() }),
            ..PluginRevision::default()
        };
        let rest = "--http store=https://h/b --credentials store=s3 --credentials-file FILE --fuel 7 --cluster c1";
        assert_eq!(
            check(own(), None, Some(revision("builtin:backup-s3"))),
            format!(r#"--from builtin:backup-s3 --config-json {{"bucket":"b"}} {rest}"#)
        );
        assert_eq!(check(own(), None, Some(revision(""))), format!("--from mine.wasm --config mine.json {rest}"));
        assert_eq!(check(own(), None, None), "Unknown");
    }
}
