//! The command line of `kuorum backup`.

use std::ffi::OsString;
use std::path::PathBuf;

use kuorum_config::switch;
use kuorum_maintenance::backup::CHILD_FLAG;

use crate::cli::access::{self, Access};
use crate::cli::plugin::keeper;

const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";
/// The same variable as for `kuorum plugin`.
const ENDPOINTS_VARIABLE: &str = "KUORUM_ENDPOINTS";

pub(super) const USAGE: &str = "Usage: kuorum backup COMMAND [flags]

  now                      Have a member take a backup. Where authentication is on, the variable KUORUM_USER names root:
                           NAME:PASSWORD.
      --full               Take a full one, even where the changes since the last one would do.
      --accept-loss        Have the member report no more that its target has lost backups.
  list                     List the backups that a member knows of, the oldest first, with the trouble of all members.
      --endpoints ADDRESS  The member, host:port (default the variable KUORUM_ENDPOINTS, or 127.0.0.1:2379).
";

/// Behind the flags for TLS.
pub(super) const USAGE_OF_FILES: &str = "  list DIR                 List the backups in a directory. No member is needed for this.
  verify DIR               Check all backups in a directory. Restore the newest one into another directory that is removed
                           again, and compare it with the hashes that members left in the backups.
      --work-dir DIR       Where there is room for that (default: the system's directory for temporary files).
      --identity FILE      The secret key of age, for backups that are encrypted.
  restore DIR              Make the data directory of a new cluster's member. The same as kuorum snapshot restore --from DIR,
                           with the same flags, such as --revision, --time and --data-dir.

For all but restore:
  -o, --output FORMAT      text or json (default text).
";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Output {
    Text,
    Json,
}

#[derive(PartialEq, Debug)]
pub(super) enum Action {
    Now {
        is_full: bool,
        accepts_loss: bool,
        member: Member,
    },
    ListOfMember(Member),
    /// The flags here and below are for a plugin that keeps the backups.
    List(PathBuf, Vec<(String, OsString)>),
    Verify {
        dir: PathBuf,
        of_plugin: Vec<(String, OsString)>,
        identity: Option<PathBuf>,
        work_dir: PathBuf,
    },
    /// A member has started the command, for one backup.
    VerifyForMember {
        dir: PathBuf,
        id: String,
        work_dir: PathBuf,
    },
    /// Arguments of `kuorum snapshot`.
    Restore(Vec<OsString>),
}

/// A member to ask.
#[derive(PartialEq, Debug)]
pub(super) struct Member {
    /// A URL.
    pub(super) endpoint: String,
    pub(super) access: Access,
}

#[derive(PartialEq, Debug)]
pub(super) struct Request {
    /// The command as it was typed.
    pub(super) word: String,
    pub(super) action: Action,
    pub(super) output: Output,
}

#[derive(PartialEq, Eq, Debug)]
pub(super) enum Mistake {
    /// No mistake. Help was asked for.
    Help,
    Said(String),
}

/// Flags that take no value.
const SWITCHES: [&str; 4] = ["full", "accept-loss", access::SWITCHES[0], access::SWITCHES[1]];
/// Flags for speaking to a member.
const MEMBER_FLAGS: [&str; 6] =
    ["endpoints", access::FLAGS[0], access::FLAGS[1], access::FLAGS[2], access::SWITCHES[0], access::SWITCHES[1]];

/// Flags as they were given, without their dashes.
struct Flags(Vec<(String, OsString)>);

impl Flags {
    fn last(&self, name: &str) -> Option<&OsString> {
        self.0.iter().rev().find(|(given, _)| given == name).map(|(_, value)| value)
    }

    fn text(&self, name: &str) -> Option<String> {
        self.last(name).map(|value| value.to_string_lossy().into_owned())
    }

    fn of_plugin(&self) -> Vec<(String, OsString)> {
        self.0.iter().filter(|(name, _)| keeper::FLAGS.contains(&name.as_str())).cloned().collect()
    }

    /// Refuses flags that the command does not have.
    fn check(&self, known: &[&[&str]]) -> Result<(), Mistake> {
        let is_known = |name: &str| name == "output" || known.iter().any(|flags| flags.contains(&name));
        match self.0.iter().find(|(name, _)| !is_known(name)) {
            Some((name, _)) => Err(Mistake::Said(format!("there is no flag --{name} for this command"))),
            None => Ok(()),
        }
    }
}

/// Reads the command line.
pub(super) fn parse(mut arguments: impl Iterator<Item = OsString>) -> Result<Request, Mistake> {
    let said = |text: &str| Mistake::Said(text.to_owned());
    let word = arguments.next().ok_or_else(|| said("no command is named"))?.to_string_lossy().into_owned();
    if word == "restore" {
        let action = Action::Restore(std::iter::once("restore".into()).chain(arguments).collect());
        return Ok(Request { word, action, output: Output::Text });
    }
    let (flags, dir) = read(arguments)?;
    let (flags, action) = match (word.as_str(), dir) {
        ("-h" | "--help" | "help", _) => return Err(Mistake::Help),
        ("now", None) => {
            flags.check(&[&["full", "accept-loss"], &MEMBER_FLAGS])?;
            let is_on = |name| flags.text(name).map_or(Ok(false), |value| switch(name, &value)).map_err(Mistake::Said);
            let (is_full, accepts_loss) = (is_on("full")?, is_on("accept-loss")?);
            let member = member(&flags)?;
            (flags, Action::Now { is_full, accepts_loss, member })
        }
        ("list", None) => {
            flags.check(&[&MEMBER_FLAGS])?;
            let member = member(&flags)?;
            (flags, Action::ListOfMember(member))
        }
        ("list", Some(dir)) => {
            flags.check(&[&keeper::FLAGS])?;
            let of_plugin = flags.of_plugin();
            (flags, Action::List(dir, of_plugin))
        }
        ("verify", Some(dir)) => {
            flags.check(&[&["work-dir", "identity", &CHILD_FLAG[2..]], &keeper::FLAGS])?;
            let work_dir = flags.last("work-dir").map_or_else(std::env::temp_dir, PathBuf::from);
            let action = match flags.text(&CHILD_FLAG[2..]) {
                Some(id) => Action::VerifyForMember { dir, id, work_dir },
                None => {
                    let identity = flags.last("identity").map(PathBuf::from);
                    Action::Verify { dir, of_plugin: flags.of_plugin(), identity, work_dir }
                }
            };
            (flags, action)
        }
        ("now", Some(_)) => return Err(said("now takes no directory: the member knows where its backups go")),
        ("verify", None) => return Err(said("verify takes a directory")),
        _ => return Err(Mistake::Said(format!("there is no command {word:?}"))),
    };
    let output = match flags.text("output").as_deref() {
        None | Some("text") => Output::Text,
        Some("json") => Output::Json,
        Some(other) => return Err(Mistake::Said(format!("there is no output format {other:?}"))),
    };
    Ok(Request { word, action, output })
}

/// Reads flags, and the directory if one is named.
fn read(mut arguments: impl Iterator<Item = OsString>) -> Result<(Flags, Option<PathBuf>), Mistake> {
    let (mut flags, mut dir) = (Vec::new(), None);
    while let Some(argument) = arguments.next() {
        let Some(text) = argument.to_str().filter(|text| text.starts_with('-') && text.len() > 1) else {
            if dir.replace(PathBuf::from(argument)).is_some() {
                return Err(Mistake::Said("more than one directory is named".to_owned()));
            }
            continue;
        };
        let (name, value) = match text.split_once('=') {
            Some((name, value)) => (name, Some(OsString::from(value))),
            None => (text, None),
        };
        let name = match name {
            "-h" | "--help" => return Err(Mistake::Help),
            "-o" => "output",
            _ => name.strip_prefix("--").ok_or_else(|| Mistake::Said(format!("there is no flag {text}")))?,
        };
        let value = match value {
            Some(value) => value,
            None if SWITCHES.contains(&name) => "true".into(),
            None => arguments.next().ok_or_else(|| Mistake::Said(format!("{text} needs a value")))?,
        };
        flags.push((name.to_owned(), value));
    }
    Ok((Flags(flags), dir))
}

fn member(flags: &Flags) -> Result<Member, Mistake> {
    let access = Access::new(|name| Ok(flags.text(name))).map_err(Mistake::Said)?;
    let endpoint = flags.text("endpoints").or_else(|| std::env::var(ENDPOINTS_VARIABLE).ok());
    let endpoint = endpoint.unwrap_or_else(|| DEFAULT_ENDPOINT.to_owned());
    if endpoint.is_empty() || endpoint.contains(',') {
        return Err(Mistake::Said("name one endpoint: each member has its own view".to_owned()));
    }
    Ok(Member { endpoint: access.url(&endpoint), access })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<(Action, Output), Mistake> {
        parse(line.split_whitespace().map(OsString::from)).map(|request| (request.action, request.output))
    }

    #[test]
    fn a_directory_or_a_member_is_asked() {
        let member = |endpoint: &str| Member { endpoint: endpoint.to_owned(), access: Access::default() };
        assert_eq!(parsed("list d -o json"), Ok((Action::List("d".into(), Vec::new()), Output::Json)));
        assert_eq!(parsed("list --endpoints h:1"), Ok((Action::ListOfMember(member("http://h:1")), Output::Text)));
        let now = Action::Now { is_full: true, accepts_loss: false, member: member("http://h:1") };
        assert_eq!(parsed("now --full --endpoints=h:1"), Ok((now, Output::Text)));
        let (identity, of_plugin) = (Some("i".into()), vec![("files".to_owned(), "a=b".into())]);
        let verify = Action::Verify { dir: "d".into(), of_plugin, identity, work_dir: "w".into() };
        assert_eq!(parsed("verify --work-dir w d --identity i --files a=b"), Ok((verify, Output::Text)));
        let restore = ["restore", "d", "--time", "5m"].map(OsString::from).to_vec();
        assert_eq!(parsed("restore d --time 5m"), Ok((Action::Restore(restore), Output::Text)));
        assert_eq!(parsed("list d --help"), Err(Mistake::Help));
    }

    #[test]
    fn mistakes_are_named() {
        for (line, part) in [
            ("", "no command"),
            ("lst d", "no command \"lst\""),
            ("list a b", "more than one directory"),
            ("list d --full", "no flag --full"),
            ("now d", "takes no directory"),
            ("verify", "takes a directory"),
            ("list d -o", "needs a value"),
            ("list d -o xml", "no output format"),
            ("now --endpoints a,b", "name one endpoint"),
        ] {
            let Err(Mistake::Said(said)) = parsed(line) else { panic!("{line} is taken") };
            assert!(said.contains(part), "{line}: {said}");
        }
    }
}
