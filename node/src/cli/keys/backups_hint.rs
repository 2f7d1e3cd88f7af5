//! The flags with which `kuorum keys` reads a cluster's backups, for the answer to compacted history.
//!
//! Members tell neither their credentials file, nor their secret keys, nor the paths behind `--plugin-dirs`. Those get a
//! placeholder in capitals.

use kuorum_plugin_host::NoticeFormat;
use kuorum_proto::kuorum::v1::plugins_client::PluginsClient;
use kuorum_proto::kuorum::v1::{BackupListResponse, PluginInspectRequest, PluginLimits, PluginRevision};

use super::cluster::Cluster;
use crate::cli::backup::member::{self, MemberBackupLists};
use crate::policy_file::builtin;

#[derive(PartialEq, Eq, Debug)]
pub(super) enum BackupsHint {
    /// Unquoted words.
    Flags(Vec<String>),
    NoBackups,
    /// The user is not root, the server is an etcd, or a member does not answer.
    Unknown,
}

pub(super) fn backup_flags(cluster: &Cluster) -> BackupsHint {
    let Ok(lists) = member::list(cluster.endpoints()) else { return BackupsHint::Unknown };
    let inspect = |name: &str| {
        let request = PluginInspectRequest { name: name.to_owned(), serializable: true };
        let inspected = cluster.call(async |service| PluginsClient::new(service).inspect(request.clone()).await);
        inspected.ok()?.plugin?.current
    };
    hint(&lists, cluster.id(), inspect)
}

/// Says how to fill the placeholders among the words of [`BackupsHint::Flags`], in parentheses. Empty if there is none.
pub(super) fn placeholders_text(words: &[String]) -> String {
    let note = |pair: &[String]| match (pair[0].as_str(), pair[1].strip_suffix(".wasm")) {
        ("--from", Some(name)) if !name.starts_with('/') => {
            Some(format!("`kuorum plugin export {name} --config-out {name}.json` writes the plugin's files"))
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

fn hint(lists: &MemberBackupLists, cluster: u64, inspect: impl FnOnce(&str) -> Option<PluginRevision>) -> BackupsHint {
    let answers = lists.others.iter().filter_map(|(_, answer)| answer.as_ref().ok()).chain([&lists.own]);
    // Members may have directories of their own. On a tie the last one wins, which is the member that was asked.
    let newest_ms = |list: &&BackupListResponse| list.backups.iter().map(|backup| backup.taken_ms).max();
    let best = answers.filter(|list| list.target.is_some()).max_by_key(newest_ms);
    let Some(BackupListResponse { target: Some(target), backups, .. }) = best else {
        let have_all_answered = lists.others.iter().all(|(_, answer)| answer.is_ok());
        return if have_all_answered { BackupsHint::NoBackups } else { BackupsHint::Unknown };
    };
    let mut flags = match target.plugin.as_str() {
        "" => vec![("--from", target.directory.clone())],
        name => match inspect(name) {
            Some(revision) => plugin_flags(name, revision),
            None => return BackupsHint::Unknown,
        },
    };
    // Other clusters may share the target, and `list` and `get` then ask no member for its id.
    flags.push(("--cluster", format!("{cluster:x}")));
    if target.is_encrypted || backups.iter().any(|backup| backup.is_encrypted == Some(true)) {
        flags.push(("--identity", "FILE".to_owned()));
    }
    BackupsHint::Flags(flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect())
}

/// The flags that run a loaded plugin locally, each with its value.
fn plugin_flags(name: &str, revision: PluginRevision) -> Vec<(&'static str, String)> {
    let PluginRevision { source, config, outside, limits, .. } = revision;
    let is_builtin = source.starts_with(builtin::SCHEME) && builtin::find(&source).is_ok();
    // `kuorum plugin export NAME --config-out NAME.json` writes both files.
    let mut flags = vec![("--from", if is_builtin { source } else { format!("{name}.wasm") })];
    // The configuration of a built-in plugin has no field for a secret. That of another plugin may have one.
    match serde_json::from_str::<serde_json::Value>(&config) {
        Ok(config) if config.as_object().is_some_and(serde_json::Map::is_empty) => {}
        Ok(config) if is_builtin => flags.push(("--config-json", config.to_string())),
        Ok(_) => flags.push(("--config", format!("{name}.json"))),
        // Members accept only JSON, so it is empty.
        Err(_) => {}
    }
    let outside = outside.unwrap_or_default();
    let mut needs_credentials = false;
    // Reading needs no receiver of notices, and the path of one may be a secret.
    for grant in outside.http.iter().filter(|grant| NoticeFormat::of(grant).is_none()) {
        flags.push(("--http", format!("{}={}", grant.name, grant.url)));
        if !grant.credentials.is_empty() {
            flags.push(("--credentials", format!("{}={}", grant.name, grant.credentials)));
            needs_credentials = true;
        }
    }
    flags.extend(needs_credentials.then(|| ("--credentials-file", "FILE".to_owned())));
    flags.extend(outside.files.iter().map(|grant| ("--files", format!("{}=DIR", grant.name))));
    let PluginLimits { fuel, memory_bytes, deadline_ms } = limits.unwrap_or_default();
    let limits = [("--fuel", fuel), ("--memory-bytes", memory_bytes), ("--deadline-ms", deadline_ms)];
    flags.extend(limits.into_iter().filter(|(_, limit)| *limit > 0).map(|(flag, limit)| (flag, limit.to_string())));
    flags
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;
    use kuorum_proto::kuorum::v1::{Backup, BackupTarget, PluginHttpGrant, PluginOutside};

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
        match hint(&MemberBackupLists { own, others }, 0xc1, |_| revision) {
            BackupsHint::Flags(words) => words.join(" "),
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
    fn only_placeholders_are_explained() {
        let text = |line: &str| placeholders_text(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(text("--from /mnt/a.wasm --cluster c1"), "");
        assert_eq!(
            text("--from mine.wasm --files a=DIR --files b=DIR"),
            " (`kuorum plugin export mine --config-out mine.json` writes the plugin's files; DIR is the path in the members' \
             --plugin-dirs)"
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
