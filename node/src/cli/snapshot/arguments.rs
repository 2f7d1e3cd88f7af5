//! The command line of `kuorum snapshot`.

use std::ffi::OsString;
use std::path::PathBuf;

use kuorum_config::switch;

use crate::cli::access::{self, Access};
use crate::cli::plugin::keeper;

const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";
/// The same variable as for `kuorum plugin`.
const ENDPOINTS_VARIABLE: &str = "KUORUM_ENDPOINTS";

pub(super) const USAGE: &str = "Usage: kuorum snapshot COMMAND FILE [flags]

  save FILE                Save the store of one member to a file, in etcd's format. Where authentication is on, the variable
                           KUORUM_USER names root: NAME:PASSWORD.
      --endpoints ADDRESS  The member, host:port (default the variable KUORUM_ENDPOINTS, or 127.0.0.1:2379).
";

/// Behind the flags for TLS.
pub(super) const USAGE_OF_FILES: &str = "  status FILE              Say what is in a snapshot of Kuorum or of etcd 3.4 to 3.7.
  verify FILE              Restore a snapshot into a directory that is removed again, and compare all of it with the file.
      --work-dir DIR       Where there is room for that (default: the system's directory for temporary files).
      --skip-hash-check    Take a file without a hash at its end.
      --identity FILE      The secret key of age, for a file that is encrypted.
  restore FILE             Make the data directory of a new cluster's member. Every member takes the same file. It may also
                           be the data directory of an etcd that has stopped.
      --from DIR           Take the newest backup in this directory, in place of a file. DIR may also be a plugin that keeps
                           backups, see kuorum backup --help.
      --work-dir DIR       Where the backups of a plugin are copied to first (default: beside the new data).
      --revision N         Restore the store as it was just before the next revision. Needs --from.
      --time TIME          Restore the store as it was then, such as 2026-12-19T18:20:00Z or '10m ago'. Needs --from.
      --cluster ID         The cluster whose backups are meant, where several use one directory. See kuorum backup list.
      --identity FILE      The secret key of age, for backups that are encrypted.
      --data-dir DIR       Where to, a directory that is new or empty (default NAME.etcd).
      --wal-dir DIR        The directory of the Raft log, if it is to be apart.
      --name NAME          This member's name (default default).
      --initial-cluster LIST
                           Name and peer URLs of every member (default default=http://localhost:2380).
      --initial-cluster-token TOKEN
                           Keeps clusters apart that have the same members (default etcd-cluster).
      --initial-advertise-peer-urls LIST
                           This member's peer URLs (default http://localhost:2380).
      --bump-revision N --mark-compacted
                           Leave out N revisions, so that no client takes an old one for a new one.
      --skip-hash-check    Take a file without a hash at its end, such as a copied member/snap/db.

For status, verify and restore:
  -w, --write-out FORMAT   simple, table, json or fields (default simple).
";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Format {
    Simple,
    Table,
    Json,
    Fields,
}

#[derive(PartialEq, Debug)]
pub(super) enum Action {
    Save {
        file: PathBuf,
        /// A URL.
        endpoint: String,
        access: Access,
    },
    Status {
        file: PathBuf,
        format: Format,
    },
    Restore {
        /// Flags as the server takes them.
        flags: Vec<OsString>,
        /// Flags for a plugin that keeps the backups.
        of_plugin: Vec<(String, OsString)>,
        /// Where the backups of a plugin are copied to.
        work_dir: Option<PathBuf>,
        format: Format,
    },
    Verify {
        file: PathBuf,
        skip_hash_check: bool,
        identity: Option<PathBuf>,
        work_dir: PathBuf,
        format: Format,
    },
}

#[derive(PartialEq, Debug)]
pub(super) enum Mistake {
    /// No mistake. Help was asked for.
    Help,
    Said(String),
}

/// Flags of the server that `restore` passes on.
const RESTORE_FLAGS: [&str; 14] = [
    "from",
    "revision",
    "time",
    "cluster",
    "identity",
    "data-dir",
    "wal-dir",
    "name",
    "initial-cluster",
    "initial-cluster-token",
    "initial-advertise-peer-urls",
    "bump-revision",
    "mark-compacted",
    "skip-hash-check",
];
/// Flags that take no value.
const SWITCHES: [&str; 4] = ["mark-compacted", "skip-hash-check", access::SWITCHES[0], access::SWITCHES[1]];
/// Flags of `save`.
const SAVE_FLAGS: [&str; 6] =
    ["endpoints", access::FLAGS[0], access::FLAGS[1], access::FLAGS[2], access::SWITCHES[0], access::SWITCHES[1]];
/// Flags of etcd's tool that have no meaning here: how much of a file it maps, and how long it waits for a lock.
const IDLE_FLAGS: [&str; 2] = ["initial-memory-map-size", "timeout"];

/// A flag as it was given, without its dashes.
struct Given {
    name: String,
    value: OsString,
}

/// Reads the command line. Returns the command as it was typed, and its action.
pub(super) fn parse(mut arguments: impl Iterator<Item = OsString>) -> Result<(String, Action), Mistake> {
    let said = Mistake::Said;
    let word = arguments.next().ok_or_else(|| said("no command is named".to_owned()))?;
    let word = word.to_string_lossy().into_owned();
    let known: &[&str] = match word.as_str() {
        "-h" | "--help" | "help" => return Err(Mistake::Help),
        "save" => &SAVE_FLAGS,
        "status" => &[],
        "verify" => &["work-dir", "skip-hash-check", "identity"],
        "restore" => &[&RESTORE_FLAGS[..], &keeper::FLAGS, &["work-dir"]].concat(),
        _ => return Err(said(format!("there is no command {word:?}"))),
    };
    let (mut files, mut flags) = (Vec::new(), Vec::new());
    while let Some(argument) = arguments.next() {
        match argument.to_str().filter(|text| text.starts_with('-') && text.len() > 1) {
            Some("-h" | "--help") => return Err(Mistake::Help),
            Some(text) => flags.push(flag(text, known, &mut arguments)?),
            None => files.push(PathBuf::from(argument)),
        }
    }
    files.extend(flags.iter().filter(|flag| flag.name == "from").map(|flag| PathBuf::from(&flag.value)));
    let [file] = <[PathBuf; 1]>::try_from(files).map_err(|_| said(format!("{word} takes one file")))?;
    let last = |name: &str| flags.iter().rev().find(|flag| flag.name == name).map(|flag| flag.value.clone());
    let format = format(last("write-out"))?;
    let skip_hash_check = last("skip-hash-check").map(|value| value.to_string_lossy().into_owned());
    let skip_hash_check =
        skip_hash_check.map_or(Ok(false), |value| switch("skip-hash-check", &value)).map_err(Mistake::Said)?;
    let action = match word.as_str() {
        "save" => {
            let access = Access::new(|name| Ok(last(name).map(|value| value.to_string_lossy().into_owned())));
            let access = access.map_err(Mistake::Said)?;
            Action::Save { file, endpoint: endpoint(last("endpoints"), &access)?, access }
        }
        "status" => Action::Status { file, format },
        "verify" => {
            let work_dir = last("work-dir").map_or_else(std::env::temp_dir, PathBuf::from);
            Action::Verify { file, skip_hash_check, identity: last("identity").map(PathBuf::from), work_dir, format }
        }
        _ => {
            let last_work_dir = last("work-dir");
            let (of_plugin, flags): (Vec<Given>, Vec<Given>) =
                flags.into_iter().partition(|flag| keeper::FLAGS.contains(&flag.name.as_str()));
            let of_plugin = of_plugin.into_iter().map(|Given { name, value }| (name, value)).collect();
            let work_dir = last_work_dir.map(PathBuf::from);
            Action::Restore { flags: for_server(file, flags), of_plugin, work_dir, format }
        }
    };
    Ok((word, action))
}

fn flag(text: &str, known: &[&str], rest: &mut impl Iterator<Item = OsString>) -> Result<Given, Mistake> {
    let (name, value) = match text.split_once('=') {
        Some((name, value)) => (name, Some(OsString::from(value))),
        None => (text, None),
    };
    let name = match name {
        "-w" => "write-out",
        _ => name.strip_prefix("--").unwrap_or(name),
    };
    if name != "write-out" && !known.contains(&name) && !IDLE_FLAGS.contains(&name) {
        return Err(Mistake::Said(format!("there is no flag {text}")));
    }
    let value = match value {
        Some(value) => value,
        None if SWITCHES.contains(&name) => "true".into(),
        None => rest.next().ok_or_else(|| Mistake::Said(format!("{text} needs a value")))?,
    };
    Ok(Given { name: name.to_owned(), value })
}

/// The flags with which the server restores at its first start.
fn for_server(file: PathBuf, flags: Vec<Given>) -> Vec<OsString> {
    let mut passed: Vec<OsString> = vec!["--restore-from".into(), file.into()];
    for Given { name, value } in flags {
        let name = match name.as_str() {
            // The file stands first. Where backups are copied to is no matter of the server.
            "from" | "work-dir" => continue,
            "revision" | "time" | "cluster" | "identity" => format!("restore-{name}"),
            _ => name,
        };
        if name != "write-out" && !IDLE_FLAGS.contains(&name.as_str()) {
            let mut flag = OsString::from(format!("--{name}="));
            flag.push(value);
            passed.push(flag);
        }
    }
    passed
}

fn format(value: Option<OsString>) -> Result<Format, Mistake> {
    match value.as_deref().map(|value| value.to_string_lossy()).as_deref() {
        None | Some("simple") => Ok(Format::Simple),
        Some("table") => Ok(Format::Table),
        Some("json") => Ok(Format::Json),
        Some("fields") => Ok(Format::Fields),
        Some(other) => Err(Mistake::Said(format!("there is no output format {other:?}"))),
    }
}

/// Reads the endpoint. There can be only one, because a snapshot is the state of one member.
fn endpoint(value: Option<OsString>, access: &Access) -> Result<String, Mistake> {
    let value = value.or_else(|| std::env::var_os(ENDPOINTS_VARIABLE)).unwrap_or_else(|| DEFAULT_ENDPOINT.into());
    let value = value.to_string_lossy().into_owned();
    match value.as_str() {
        "" => Err(Mistake::Said("no endpoint is named".to_owned())),
        text if text.contains(',') => {
            Err(Mistake::Said(format!("a snapshot is saved from one member, and {text} names several")))
        }
        text => Ok(access.url(text)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<Action, Mistake> {
        parse(line.split_whitespace().map(OsString::from)).map(|(_, action)| action)
    }

    #[test]
    fn flags_stand_where_etcds_tools_take_them() {
        let status = Action::Status { file: "a.db".into(), format: Format::Table };
        assert_eq!(parsed("status a.db -w table"), Ok(status));
        let save = Action::Save { file: "a.db".into(), endpoint: "http://h:1".into(), access: Access::default() };
        assert_eq!(parsed("save --endpoints=h:1 a.db"), Ok(save));
        let line = "restore --from d --revision 7 --http a=b";
        let Ok(Action::Restore { flags, of_plugin, .. }) = parsed(line) else { panic!("no restore") };
        assert_eq!(flags, ["--restore-from", "d", "--restore-revision=7"].map(OsString::from));
        assert_eq!(of_plugin, [("http".to_owned(), "a=b".into())]);
        let Ok(Action::Restore { flags, format, .. }) = parsed(
            "restore --name n1 a.db --data-dir=d --mark-compacted --bump-revision 5 --timeout 3s --write-out json",
        ) else {
            panic!("no restore");
        };
        let expected =
            ["--restore-from", "a.db", "--name=n1", "--data-dir=d", "--mark-compacted=true", "--bump-revision=5"];
        assert_eq!((flags, format), (expected.map(OsString::from).to_vec(), Format::Json));
    }

    #[test]
    fn mistakes_are_named() {
        for (line, part) in [
            ("", "no command"),
            ("sav a", "no command \"sav\""),
            ("status", "takes one file"),
            ("status a b", "takes one file"),
            ("restore a --from d", "takes one file"),
            ("status a --data-dir d", "no flag --data-dir"),
            ("restore a --name", "--name needs a value"),
            ("save a --endpoints h:1,h:2", "names several"),
            ("status a -w yaml", "no output format"),
        ] {
            let Err(Mistake::Said(said)) = parsed(line) else { panic!("{line} is taken") };
            assert!(said.contains(part), "{line}: {said}");
        }
        assert_eq!(parsed("restore --help"), Err(Mistake::Help));
    }
}
