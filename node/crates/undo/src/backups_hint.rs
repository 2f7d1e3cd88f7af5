//! The flags with which `kuorum keys` reads a cluster's backups, for the answer to compacted history.
//!
//! Members tell neither their credentials file, nor their secret keys, nor the paths behind `--plugin-dirs`. Those get
//! a placeholder in capitals.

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
    Found(Location),
    NoBackups,
    /// The user is not root, the server is an etcd, or a member does not answer.
    Unknown,
}

/// The backups that most likely have a moment.
#[derive(Debug)]
pub(super) struct Location {
    /// Unquoted flags, each followed by its value.
    words: Vec<String>,
    /// The member that lists them. `None` for the one that was asked.
    member: Option<String>,
    reach: Reach,
    /// The other members' directories, if these backups may lack the moment.
    others: Vec<String>,
}

/// Whether a member's backups have a moment. The most promising answer comes last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Reach {
    /// The moment is before the first backup or in a gap, or it is not known.
    Doubtful,
    /// They end before it. The next increment will have it.
    EndsBefore,
    Covers,
}

impl BackupsHint {
    /// [`PointInTime::Newest`] stands for a moment that is not known.
    pub(super) fn of(cluster: &Cluster, point_in_time: PointInTime) -> Self {
        let Ok(lists) = backups::list(cluster.endpoints()) else { return Self::Unknown };
        let inspect = |name: &str| {
            let request =
                PluginInspectRequest { name: name.to_owned(), serializable: true, ..PluginInspectRequest::default() };
            let inspected = cluster.call(async |service| PluginsClient::new(service).inspect(request.clone()).await);
            inspected.ok()?.plugin?.current
        };
        // Branches may share the cluster's id. Their own ids are only in the backups.
        let cluster_name = |directory: &str| {
            let directory = Some(Path::new(directory)).filter(|directory| directory.is_dir());
            let inventory =
                directory.and_then(|directory| kuorum_backup::inventory(directory, Some(cluster.id())).ok());
            let name = |inventory: Inventory| inventory.cluster_names().remove(&listed_branch(&lists, &inventory)?);
            inventory.and_then(name).unwrap_or(cluster.id())
        };
        hint(&lists, point_in_time, cluster_name, inspect)
    }

    /// Adds the flags that read the backups.
    pub(super) fn applied_to(&self, line: &CommandLine) -> CommandLine {
        match self {
            Self::Found(location) => line.with_words(&location.words),
            Self::NoBackups => line.with("--from", "FILE"),
            Self::Unknown => line.with("--from", "BACKUPS"),
        }
    }

    /// Sentences that end with `line`, changed to read the backups.
    pub(super) fn advice(&self, line: &CommandLine) -> String {
        let lead = match self {
            Self::Found(location) => location.lead(line),
            Self::NoBackups => "The cluster takes no backups. If you have a snapshot or backups".to_owned(),
            Self::Unknown => "Read the backups, after `kuorum backup now` if they end before that moment".to_owned(),
        };
        format!("{lead}: {}", self.applied_to(line))
    }
}

impl Location {
    fn lead(&self, line: &CommandLine) -> String {
        let others = match self.others.is_empty() {
            true => String::new(),
            false => format!("Other members have backups too, in {}. ", self.others.join(" and ")),
        };
        let read = match (self.reach, &self.member) {
            (Reach::EndsBefore, None) => {
                format!("The backups end before that moment. Run `{}`, and then read them", line.backup_now())
            }
            (Reach::EndsBefore, Some(member)) => format!(
                "The backups end before that moment. Run `kuorum backup now` with the --endpoints of member {member}, \
                 and then read them"
            ),
            (Reach::Covers | Reach::Doubtful, None) => "Read the backups".to_owned(),
            (Reach::Covers | Reach::Doubtful, Some(member)) => format!("Read the backups of member {member}"),
        };
        format!("{others}{read}{}", placeholders_text(&self.words))
    }
}

/// The branch in a target that the live cluster continues, if its members say so.
pub(super) fn live_branch(cluster: &Cluster, inventory: &Inventory) -> Option<u64> {
    listed_branch(&backups::list(cluster.endpoints()).ok()?, inventory)
}

fn listed_branch(lists: &MemberBackupLists, inventory: &Inventory) -> Option<u64> {
    let ids: BTreeSet<&str> =
        answers(lists).flat_map(|(_, list)| &list.backups).map(|backup| backup.id.as_str()).collect();
    inventory.items.iter().rev().filter(|item| ids.contains(item.backup.id.as_str())).find_map(|item| item.branch)
}

/// The lists with the names of their members. That of the member that was asked comes last, without a name.
fn answers(lists: &MemberBackupLists) -> impl Iterator<Item = (Option<&String>, &BackupListResponse)> {
    let others = lists.others.iter().filter_map(|(name, answer)| Some((Some(name), answer.as_ref().ok()?)));
    others.chain([(None, &lists.own)])
}

fn reach(list: &BackupListResponse, point_in_time: PointInTime) -> Reach {
    let (wanted, position): (i64, fn(i64, u64) -> i64) = match point_in_time {
        PointInTime::Newest => return Reach::Doubtful,
        PointInTime::Revision(revision) => (revision, |revision, _| revision),
        PointInTime::Time(at_ms) => (at_ms.cast_signed(), |_, taken_ms| taken_ms.cast_signed()),
    };
    let end = |backup: &Backup| position(backup.revision, backup.taken_ms);
    let restorable = || list.backups.iter().filter(|backup| !list.unrestorable.contains(&backup.id));
    let start = |backup: &Backup| end(list.backups.iter().find(|base| base.id == backup.base).unwrap_or(backup));
    if restorable().any(|backup| wanted <= end(backup) && start(backup) <= wanted) {
        return Reach::Covers;
    }
    if restorable().map(end).max().is_none_or(|newest| wanted < newest) {
        return Reach::Doubtful;
    }
    match list.tail.as_ref().is_some_and(|tail| wanted <= position(tail.revision, tail.taken_ms)) {
        true => Reach::Covers,
        false => Reach::EndsBefore,
    }
}

/// Says how to fill the placeholders among the words of a [`Location`], in parentheses. Empty if there is none.
fn placeholders_text(words: &[String]) -> String {
    let note = |pair: &[String]| match (pair[0].as_str(), pair[1].strip_suffix(".wasm")) {
        ("--from", Some(name)) if !name.starts_with('/') && !name.contains("://") => {
            let export = Command::PluginExport { plugin: name, config_out: Some(&format!("{name}.json")) };
            Some(format!("`{export}` writes the plugin's files"))
        }
        ("--credentials-file", _) => Some("--credentials-file is like the members' --plugin-credentials".to_owned()),
        ("--files", _) => Some("DIR is the path in the members' --plugin-dirs".to_owned()),
        ("--identity", _) => Some("--identity has the age secret key".to_owned()),
        _ => None,
    };
    let mut notes: Vec<String> = words.chunks_exact(2).filter_map(note).collect();
    notes.dedup();
    if notes.is_empty() { String::new() } else { format!(" ({})", notes.join("; ")) }
}

/// `cluster_name` gives the value of `--cluster` for a directory, whose path is empty for a plugin. It is needed
/// for members of older builds.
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
    let mut flags = match target.plugin.as_str() {
        "" => vec![("--from", target.directory.clone())],
        name => match inspect(name) {
            Some(revision) if builtin::find(&revision.source).is_ok() => plugin_flags(name, revision),
            // A built-in plugin of another release must be exported too.
            Some(revision) => plugin_flags(name, PluginRevision { source: String::new(), ..revision }),
            None => return BackupsHint::Unknown,
        },
    };
    // Other clusters may share the target, and `list` and `get` then ask no member for its id.
    let name = list.lineage.first().map_or_else(|| cluster_name(&target.directory), |own| own.id);
    flags.push(("--cluster", format!("{name:x}")));
    if target.is_encrypted || backups.iter().any(|backup| backup.is_encrypted == Some(true)) {
        flags.push(("--identity", "FILE".to_owned()));
    }
    let reach = reach(list, point_in_time);
    let others = answers(lists).filter(|(_, other)| reach != Reach::Covers && !other.backups.is_empty());
    let directories = others.filter_map(|(_, other)| Some(other.target.as_ref()?.directory.clone()));
    let others: BTreeSet<String> =
        directories.filter(|other| !other.is_empty() && *other != target.directory).collect();
    BackupsHint::Found(Location {
        words: flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect(),
        member: member.cloned(),
        reach,
        others: others.into_iter().collect(),
    })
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
    fn the_member_whose_backups_have_the_moment_names_the_directory() {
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
                    "{others} /b. The backups end before that moment. Run `kuorum backup now --endpoints h:1`, and \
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
