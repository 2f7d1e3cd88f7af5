//! The command line of `kuorum plugin`.

use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use kuorum_plugin_host::{Key, Kind};
use kuorum_proto::kuorum::v1::{PluginLimits, PluginMode, PluginOutside};

use super::outside::{self, Lent};
use super::registry::Reference;
use crate::cli::access::{self, Access};

const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";
/// The variable that names the members for all commands of a shell, as in etcdctl.
const ENDPOINTS_VARIABLE: &str = "KUORUM_ENDPOINTS";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(20);
const DEFAULT_WAIT: Duration = Duration::from_secs(60);
/// The longest time that a member lets a client wait.
const WAIT_MAX: Duration = Duration::from_secs(600);
const DEFAULT_RECORDING: Duration = Duration::from_secs(3600);
const DEFAULT_RECORDING_BYTES: u64 = 1 << 30;

pub(super) const USAGE: &str = "Usage: kuorum plugin COMMAND [NAME] [flags]

Writing a plugin, for which no member has to run:
  new NAME                 Write a project with a small plugin that works.
      --kind KIND          admission (default), compaction, quota, backup-schedule or backup-target.
      --path DIR           Where to (default ./NAME).
      --sdk DIR            Where the directory plugin-sdk of Kuorum's source is (default: looked for around DIR).
  push FILE oci://REGISTRY/NAME:TAG
                           Put a component into a registry of container images. docker login keeps the password.
  build                    Build a project for wasm32-unknown-unknown, and make the component of it.
      --path DIR           The project (default .).
      --out FILE           The component (default DIR/NAME.wasm).
      --module FILE        Take this core module or component instead of running cargo: for a plugin that is not written in Rust.
  test FILE                Ask a component, in two new instances and again in one that has been asked before, and fail
                           where the answers differ.
      --config FILE | --config-json TEXT
                           Its configuration (default {}).
      --questions FILE     What to ask, in JSON (default: made from its manifest).
      --http NAME=URL  --credentials NAME=ENTRY  --credentials-file FILE
                           A server for a plugin that keeps backups, as for load. The file is one as members have.
      --files NAME=PATH    A directory for it (default: one that is removed again).
      --fuel N  --memory-bytes N  --deadline-ms N
                           Limits of one call, as for load. bench and replay take them too.
  fetch FILE --to DIR      Copy the newest backup that a component keeps into a directory, and those that it goes on from, so
                           that kuorum snapshot restore --from DIR finds them. Its configuration, servers and directories
                           are named as for test.
  bench FILE               Measure the time, the fuel and the memory of a call, in new instances and in one that is asked
                           again and again.
      --config FILE | --config-json TEXT
                           Its configuration (default {}).
      --recording FILE     Ask about the requests of a recording (default: made from its manifest).
  replay FILE --new COMPONENT
                           Ask a component about the requests of a recording, and show those that it decides otherwise
                           than they were decided. The exit code is 0 if there are none, 1 if there are some, and 2
                           after an error.
      --old COMPONENT      Compare with what this one says instead.
      --config FILE | --config-json TEXT
                           The configuration of both (default {}).
      --old-config FILE | --old-config-json TEXT
                           The configuration of the old one, if it has another. Without --old, the new component is
                           compared with itself under this configuration.

Running plugins:
  load FILE | oci://REGISTRY/NAME:TAG
                           Bring a plugin into the cluster as its candidate, and wait until every member has prepared it.
                           Members need no way to the registry.
      --name NAME          Refuse the file if its manifest names another plugin.
      --config FILE | --config-json TEXT
                           Its configuration (default {}).
      --kv-read PREFIX     Let it read the keys with this prefix, which its manifest must ask for. May be given several
                           times. hex:00ff stands for bytes.
      --http NAME=URL      Let it send requests to https://host:port/path, which it knows as NAME. May be given several times.
      --credentials NAME=ENTRY
                           Let the members add this entry of their --plugin-credentials to requests to NAME.
      --files NAME=DIR     Let it keep files in the directory DIR of the members' --plugin-dirs, which it knows as NAME.
                           May be given several times.
      --fuel N  --memory-bytes N  --deadline-ms N
                           Limits of one call (default: what the plugin's manifest asks for).
      --signature FILE     The Ed25519 signature of FILE, for members that demand one.
      --wait SECONDS       How long to wait for the members (default 60).
  list                     Every plugin.
  inspect NAME             One plugin, with its revisions and which members have prepared them.
  shadow NAME              Ask the candidate, or the current revision, and note what it says without following it.
  activate NAME            Enforce the candidate, or the current revision.
  off NAME                 Ask no revision of it any more.
  rollback NAME            Put the revision before in the place of the current one.
  remove NAME              Forget a plugin that is off.
  tail NAME                Follow what it decides and says.
  record --out FILE        Keep the requests that plugins of admission are asked about, or could be, for replay. All
                           members that --endpoints names are recorded. Questions to other plugins are kept too.
      --for TIME           How long, such as 90s, 10m or 1h (default 1h).
      --max-bytes N        End when the file has so many bytes (default 1 GiB).
      --prefix PREFIX      Keep only requests that touch keys with this prefix. May be given several times.
      --kv-read PREFIX     Keep the keys with this prefix too, as they are at the beginning, for plugins that read them.
                           May be given several times.
      --redact             Leave out the values that requests write. Those under --kv-read stay.

For shadow, activate and off:
      --revision N         The revision to change (default: the newest, and for off all of them).
For shadow, activate, off and rollback:
      --expected-epoch N   Refuse the change when another policy epoch is in force (default, but for off: the one in
                           force when the command begins).
For shadow, activate and rollback:
      --allow-missing-members
                           Go on though not every voter has prepared the revision, as long as one has.

For all commands that run plugins. Where authentication is on, KUORUM_USER (NAME:PASSWORD) says who asks:
";

/// Behind the above, for whatever speaks to a cluster.
pub(super) const USAGE_OF_MEMBERS: &str =
    "      --endpoints LIST     Members to speak to, host:port, by commas; the first that answers is asked
                           (default the variable KUORUM_ENDPOINTS, or 127.0.0.1:2379).
      --timeout SECONDS    How long to wait for an answer (default 20).
";

/// Behind the flags for TLS.
pub(super) const USAGE_OF_ALL: &str = "For all commands:
      --output FORMAT      table or json (default table).
";

/// A parsed command line.
#[derive(Debug, PartialEq)]
pub(super) struct Request {
    /// The command as it was typed.
    pub(super) word: String,
    pub(super) output: Output,
    pub(super) action: Action,
}

/// The members to speak to, and how long to wait for them.
#[derive(Debug, PartialEq)]
pub(super) struct Members {
    /// URLs.
    pub(super) endpoints: Vec<String>,
    pub(super) access: Access,
    pub(super) timeout: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Output {
    Table,
    Json,
}

#[derive(Debug, PartialEq)]
pub(super) enum Action {
    /// A command for the author of a plugin.
    Author(Authoring),
    /// A command for the operator of a cluster.
    Operator(Members, Operation),
    /// The command that speaks to several members at a time.
    Recorder(Members, Record),
}

#[derive(Debug, PartialEq)]
pub(super) enum Authoring {
    New(New),
    Build(Build),
    Test(Test),
    Bench(Bench),
    Replay(Replay),
    Push(Push),
    /// The directory is where backups go to.
    Fetch(Test, PathBuf),
}

#[derive(Debug, PartialEq)]
pub(super) struct New {
    pub(super) name: String,
    pub(super) kind: Kind,
    pub(super) path: PathBuf,
    pub(super) sdk: Option<PathBuf>,
}

#[derive(Debug, PartialEq)]
pub(super) struct Build {
    pub(super) path: PathBuf,
    pub(super) out: Option<PathBuf>,
    pub(super) module: Option<PathBuf>,
}

#[derive(Debug, PartialEq)]
pub(super) struct Test {
    pub(super) component: PathBuf,
    pub(super) config: Configuration,
    pub(super) questions: Option<PathBuf>,
    pub(super) lent: Lent,
    pub(super) limits: PluginLimits,
}

#[derive(Debug, PartialEq)]
pub(super) struct Bench {
    pub(super) tried: Tried,
    pub(super) recording: Option<PathBuf>,
}

#[derive(Debug, PartialEq)]
pub(super) struct Replay {
    pub(super) recording: PathBuf,
    pub(super) new: Tried,
    /// `None` stands for what became of the requests.
    pub(super) old: Option<Tried>,
}

#[derive(Debug, PartialEq)]
pub(super) struct Push {
    pub(super) component: PathBuf,
    pub(super) to: Reference,
}

/// A component that is asked on this machine.
#[derive(Debug, PartialEq)]
pub(super) struct Tried {
    pub(super) component: PathBuf,
    pub(super) config: Configuration,
    pub(super) limits: PluginLimits,
}

#[derive(Debug, PartialEq)]
pub(super) enum Operation {
    Load(Box<Load>),
    List,
    Inspect { name: String },
    SetMode(SetMode),
    Rollback(Change),
    Remove { name: String },
    Tail { name: String },
}

#[derive(Debug, PartialEq)]
pub(super) struct Record {
    pub(super) out: PathBuf,
    pub(super) lasts: Duration,
    pub(super) bytes_max: u64,
    pub(super) prefixes: Vec<Bytes>,
    pub(super) kv_read: Vec<Bytes>,
    pub(super) redact: bool,
}

#[derive(Debug, PartialEq)]
pub(super) struct Load {
    pub(super) component: Place,
    /// The plugin name that the file must carry, if given.
    pub(super) name: Option<String>,
    pub(super) config: Configuration,
    pub(super) kv_read: Vec<Bytes>,
    pub(super) outside: PluginOutside,
    pub(super) limits: PluginLimits,
    pub(super) signature: Option<PathBuf>,
    pub(super) wait: Duration,
}

/// The place of a component that is to be loaded.
#[derive(Debug, PartialEq)]
pub(super) enum Place {
    File(PathBuf),
    Registry(Reference),
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Place::File(path) => path.display().fmt(f),
            Place::Registry(reference) => reference.fmt(f),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Configuration {
    None,
    File(PathBuf),
    Text(String),
}

#[derive(Debug, PartialEq)]
pub(super) struct SetMode {
    pub(super) mode: PluginMode,
    /// 0 if none was named.
    pub(super) revision: u64,
    pub(super) change: Change,
}

#[derive(Debug, PartialEq)]
pub(super) struct Change {
    pub(super) name: String,
    pub(super) expected_epoch: Option<u64>,
    pub(super) allow_missing_members: bool,
}

pub(super) enum Parsed {
    Request(Box<Request>),
    Help,
}

/// Reads the words after `kuorum plugin`. The error names the mistake in a few words.
pub(super) fn parse(arguments: impl Iterator<Item = OsString>) -> Result<Parsed, String> {
    let Some(mut flags) = Flags::of(arguments)? else { return Ok(Parsed::Help) };
    let output = flags.output()?;
    let word = flags.word("a command")?;
    let action = match authoring(&word, &mut flags)? {
        Some(authoring) => Action::Author(authoring),
        None if word == "record" => Action::Recorder(members(&mut flags)?, record(&mut flags)?),
        None => Action::Operator(members(&mut flags)?, operation(&word, &mut flags)?),
    };
    flags.finish()?;
    Ok(Parsed::Request(Box::new(Request { word, output, action })))
}

/// Reads which members to speak to.
pub(super) fn members(flags: &mut Flags) -> Result<Members, String> {
    let named = flags.take("endpoints")?.or_else(|| std::env::var(ENDPOINTS_VARIABLE).ok());
    let access = Access::new(|name| match access::SWITCHES.contains(&name) {
        true => flags.switch_text(name),
        false => flags.take(name),
    })?;
    let endpoints = endpoints(named.as_deref().unwrap_or(DEFAULT_ENDPOINT), &access)?;
    let timeout = flags.seconds("timeout")?.unwrap_or(DEFAULT_TIMEOUT);
    Ok(Members { endpoints, access, timeout })
}

/// Returns `None` if the word is no command for authors.
fn authoring(word: &str, flags: &mut Flags) -> Result<Option<Authoring>, String> {
    Ok(Some(match word {
        "new" => Authoring::New(new(flags)?),
        "build" => Authoring::Build(Build {
            path: flags.take("path")?.map_or_else(|| PathBuf::from("."), PathBuf::from),
            out: flags.take("out")?.map(PathBuf::from),
            module: flags.take("module")?.map(PathBuf::from),
        }),
        "test" => Authoring::Test(test(flags)?),
        "bench" => {
            let component = PathBuf::from(flags.word("the file of a component")?);
            let tried = Tried { component, config: configuration(flags, "config")?, limits: limits(flags)? };
            Authoring::Bench(Bench { tried, recording: flags.take("recording")?.map(PathBuf::from) })
        }
        "replay" => Authoring::Replay(replay(flags)?),
        "push" => {
            let component = PathBuf::from(flags.word("the file of a component")?);
            let to = flags.word("the place in a registry")?;
            let to = Reference::parse(&to).unwrap_or_else(|| Err(format!("{to:?} is not oci://REGISTRY/NAME:TAG")))?;
            Authoring::Push(Push { component, to })
        }
        "fetch" => {
            let to = flags.take("to")?.ok_or("--to is missing: the directory for the backups")?;
            Authoring::Fetch(test(flags)?, PathBuf::from(to))
        }
        _ => return Ok(None),
    }))
}

fn new(flags: &mut Flags) -> Result<New, String> {
    let name = flags.word("the name of a plugin")?;
    let kind = match flags.take("kind")? {
        None => Kind::Admission,
        Some(text) => {
            let known = Kind::ALL.into_iter().find(|kind| kind.as_str() == text);
            known.ok_or_else(|| format!("--kind is {}, not {text:?}", Kind::ALL.map(Kind::as_str).join(", ")))?
        }
    };
    let path = flags.take("path")?.map_or_else(|| PathBuf::from(&name), PathBuf::from);
    Ok(New { name, kind, path, sdk: flags.take("sdk")?.map(PathBuf::from) })
}

fn replay(flags: &mut Flags) -> Result<Replay, String> {
    let recording = PathBuf::from(flags.word("the file of a recording")?);
    let component = PathBuf::from(flags.take("new")?.ok_or("--new is missing: the component to ask")?);
    let config = configuration(flags, "config")?;
    let limits = limits(flags)?;
    let old = match (flags.take("old")?, configuration(flags, "old-config")?) {
        (None, Configuration::None) => None,
        (old, old_config) => Some(Tried {
            component: old.map_or_else(|| component.clone(), PathBuf::from),
            config: if old_config == Configuration::None { config.clone() } else { old_config },
            limits,
        }),
    };
    Ok(Replay { recording, new: Tried { component, config, limits }, old })
}

fn operation(word: &str, flags: &mut Flags) -> Result<Operation, String> {
    Ok(match word {
        "load" => Operation::Load(Box::new(load(flags)?)),
        "list" => Operation::List,
        "inspect" => Operation::Inspect { name: flags.word("the name of a plugin")? },
        "shadow" => Operation::SetMode(set_mode(flags, PluginMode::Shadow)?),
        "activate" => Operation::SetMode(set_mode(flags, PluginMode::Enforce)?),
        "off" => Operation::SetMode(set_mode(flags, PluginMode::Off)?),
        "rollback" => Operation::Rollback(change(flags)?),
        "remove" => Operation::Remove { name: flags.word("the name of a plugin")? },
        "tail" => Operation::Tail { name: flags.word("the name of a plugin")? },
        other => return Err(format!("there is no command {other:?}")),
    })
}

fn load(flags: &mut Flags) -> Result<Load, String> {
    let component = flags.word("the file of a component")?;
    let component = match Reference::parse(&component) {
        Some(reference) => Place::Registry(reference?),
        None => Place::File(component.into()),
    };
    let name = flags.take("name")?;
    let config = configuration(flags, "config")?;
    let kv_read = flags.keys("kv-read")?;
    let outside = outside::parse(|name| flags.take_one(name))?;
    let limits = limits(flags)?;
    let signature = flags.take("signature")?.map(PathBuf::from);
    let wait = flags.seconds("wait")?.unwrap_or(DEFAULT_WAIT);
    if wait > WAIT_MAX {
        return Err(format!("--wait is {} at most", WAIT_MAX.as_secs()));
    }
    Ok(Load { component, name, config, kv_read, outside, limits, signature, wait })
}

fn limits(flags: &mut Flags) -> Result<PluginLimits, String> {
    Ok(PluginLimits {
        fuel: flags.positive("fuel")?,
        memory_bytes: flags.positive("memory-bytes")?,
        deadline_ms: flags.positive("deadline-ms")?,
    })
}

fn record(flags: &mut Flags) -> Result<Record, String> {
    Ok(Record {
        out: PathBuf::from(flags.take("out")?.ok_or("--out is missing: the file to write")?),
        lasts: flags.duration("for")?.unwrap_or(DEFAULT_RECORDING),
        bytes_max: match flags.positive("max-bytes")? {
            0 => DEFAULT_RECORDING_BYTES,
            bytes => bytes,
        },
        prefixes: flags.keys("prefix")?,
        kv_read: flags.keys("kv-read")?,
        redact: flags.switch("redact")?,
    })
}

/// Reads a configuration from the flag `name`, or from the one with `-json` behind it.
fn configuration(flags: &mut Flags, name: &str) -> Result<Configuration, String> {
    let in_words = format!("{name}-json");
    match (flags.take(name)?, flags.take(&in_words)?) {
        (None, None) => Ok(Configuration::None),
        (Some(path), None) => Ok(Configuration::File(path.into())),
        (None, Some(text)) => Ok(Configuration::Text(text)),
        (Some(_), Some(_)) => Err(format!("--{name} and --{in_words} exclude each other")),
    }
}

fn test(flags: &mut Flags) -> Result<Test, String> {
    Ok(Test {
        component: PathBuf::from(flags.word("the file of a component")?),
        config: configuration(flags, "config")?,
        questions: flags.take("questions")?.map(PathBuf::from),
        lent: lent(flags)?,
        limits: limits(flags)?,
    })
}

fn lent(flags: &mut Flags) -> Result<Lent, String> {
    let granted = outside::parse(|name| flags.take_one(name))?;
    Ok(Lent { granted, credentials: flags.take("credentials-file")?.map(PathBuf::from) })
}

fn set_mode(flags: &mut Flags, mode: PluginMode) -> Result<SetMode, String> {
    let revision = flags.positive("revision")?;
    // Members need not be ready for a plugin to be switched off.
    let change = if mode == PluginMode::Off { change_of(flags, false)? } else { change(flags)? };
    Ok(SetMode { mode, revision, change })
}

fn change(flags: &mut Flags) -> Result<Change, String> {
    let allow_missing_members = flags.switch("allow-missing-members")?;
    change_of(flags, allow_missing_members)
}

fn change_of(flags: &mut Flags, allow_missing_members: bool) -> Result<Change, String> {
    Ok(Change {
        name: flags.word("the name of a plugin")?,
        expected_epoch: flags.number("expected-epoch")?,
        allow_missing_members,
    })
}

fn endpoints(list: &str, access: &Access) -> Result<Vec<String>, String> {
    let endpoint = |text: &str| {
        let bare = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://")).unwrap_or(text);
        match bare.rsplit_once(':').is_some_and(|(host, port)| is_address(host, port)) {
            true => Ok(access.url(text)),
            false => Err(format!("endpoint {bare:?} is not host:port")),
        }
    };
    list.split(',').map(endpoint).collect()
}

fn is_address(host: &str, port: &str) -> bool {
    !host.is_empty() && !host.contains('/') && port.parse::<u16>().is_ok_and(|port| port != 0)
}

/// Flags that take no value.
const SWITCHES: [&str; 4] = ["allow-missing-members", "redact", access::SWITCHES[0], access::SWITCHES[1]];

/// The words of a command line. Each command takes those that it knows.
pub(super) struct Flags {
    /// Words that belong to no flag, in order.
    words: std::collections::VecDeque<String>,
    flags: Vec<(String, Option<String>)>,
}

impl Flags {
    /// Reads the words of a command. Returns `None` if help is asked for.
    pub(super) fn of(arguments: impl Iterator<Item = OsString>) -> Result<Option<Flags>, String> {
        let mut words = Vec::new();
        for argument in arguments {
            words.push(argument.into_string().map_err(|bytes| format!("argument {bytes:?} is not UTF-8"))?);
        }
        if words.is_empty() || words.iter().any(|word| matches!(word.as_str(), "-h" | "--help" | "help")) {
            return Ok(None);
        }
        Flags::split(words).map(Some)
    }

    pub(super) fn output(&mut self) -> Result<Output, String> {
        match self.take("output")?.as_deref() {
            None | Some("table") => Ok(Output::Table),
            Some("json") => Ok(Output::Json),
            Some(other) => Err(format!("--output is table or json, not {other:?}")),
        }
    }

    fn split(arguments: Vec<String>) -> Result<Flags, String> {
        let mut split = Flags { words: std::collections::VecDeque::new(), flags: Vec::new() };
        let mut arguments = arguments.into_iter();
        while let Some(argument) = arguments.next() {
            let Some(flag) = argument.strip_prefix("--").filter(|flag| !flag.is_empty()) else {
                split.words.push_back(argument);
                continue;
            };
            let (name, value) = match flag.split_once('=') {
                Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
                None if SWITCHES.contains(&flag) => (flag.to_owned(), None),
                None => (flag.to_owned(), Some(arguments.next().ok_or_else(|| format!("--{flag} needs a value"))?)),
            };
            split.flags.push((name, value));
        }
        Ok(split)
    }

    pub(super) fn word(&mut self, what: &str) -> Result<String, String> {
        self.words.pop_front().ok_or_else(|| format!("{what} is missing"))
    }

    /// Takes the first value that is left of a flag that may be given several times.
    pub(super) fn take_one(&mut self, name: &str) -> Result<Option<String>, String> {
        let Some(place) = self.flags.iter().position(|(known, _)| known == name) else { return Ok(None) };
        self.flags.remove(place).1.ok_or_else(|| format!("--{name} needs a value")).map(Some)
    }

    fn take(&mut self, name: &str) -> Result<Option<String>, String> {
        let value = self.take_one(name)?;
        match self.flags.iter().any(|(known, _)| known == name) {
            true => Err(format!("--{name} stands there twice")),
            false => Ok(value),
        }
    }

    /// Takes all keys of a flag that may be given several times.
    fn keys(&mut self, name: &str) -> Result<Vec<Bytes>, String> {
        let mut keys = Vec::new();
        while let Some(key) = self.take_one(name)? {
            super::wildcard::check(&format!("--{name}"), key.as_bytes());
            keys.push(Key::parse(&key)?.0.into());
        }
        Ok(keys)
    }

    fn number(&mut self, name: &str) -> Result<Option<u64>, String> {
        let Some(text) = self.take(name)? else { return Ok(None) };
        text.parse().map(Some).map_err(|_| format!("--{name} is a number, not {text:?}"))
    }

    /// Takes a number that is not 0. Returns 0 if the flag is missing.
    fn positive(&mut self, name: &str) -> Result<u64, String> {
        match self.number(name)? {
            Some(0) => Err(format!("--{name} is 1 at least")),
            number => Ok(number.unwrap_or(0)),
        }
    }

    /// Takes a number of seconds, or a time with its unit.
    fn seconds(&mut self, name: &str) -> Result<Option<Duration>, String> {
        let Some(text) = self.take(name)? else { return Ok(None) };
        let with_unit =
            || u64::try_from(kuorum_base::clock::duration::parse(&text).ok()?).ok().map(Duration::from_nanos);
        match text.parse().ok().map(Duration::from_secs).or_else(with_unit) {
            Some(time) if time.as_secs() == 0 => Err(format!("--{name} is a second at least")),
            Some(time) => Ok(Some(time)),
            None => Err(format!("--{name} is a number of seconds or a time such as 2m, not {text:?}")),
        }
    }

    /// Takes a time with its unit.
    fn duration(&mut self, name: &str) -> Result<Option<Duration>, String> {
        let Some(text) = self.take(name)? else { return Ok(None) };
        let nanoseconds = kuorum_base::clock::duration::parse(&text).ok().and_then(|time| u64::try_from(time).ok());
        match nanoseconds {
            Some(time @ 1..) => Ok(Some(Duration::from_nanos(time))),
            Some(0) | None => Err(format!("--{name} is a time such as 90s, 10m or 1h, not {text:?}")),
        }
    }

    /// The value of a switch; `true` where it stands alone.
    fn switch_text(&mut self, name: &str) -> Result<Option<String>, String> {
        let Some(place) = self.flags.iter().position(|(known, _)| known == name) else { return Ok(None) };
        Ok(Some(self.flags.remove(place).1.unwrap_or_else(|| "true".to_owned())))
    }

    fn switch(&mut self, name: &str) -> Result<bool, String> {
        match self.switch_text(name)?.as_deref() {
            Some("true") => Ok(true),
            None | Some("false") => Ok(false),
            Some(other) => Err(format!("--{name} is true or false, not {other:?}")),
        }
    }

    /// Fails if a word or a flag is left.
    pub(super) fn finish(self) -> Result<(), String> {
        if let Some((flag, _)) = self.flags.first() {
            return Err(format!("--{flag} has no meaning here"));
        }
        match self.words.front() {
            Some(word) => Err(format!("{word:?} has no meaning here")),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use kuorum_proto::kuorum::v1::{PluginFilesGrant, PluginHttpGrant};

    use super::*;

    fn parsed(line: &str) -> Result<Box<Request>, String> {
        match parse(line.split_whitespace().map(OsString::from))? {
            Parsed::Request(request) => Ok(request),
            Parsed::Help => Err("help".to_owned()),
        }
    }

    #[test]
    fn a_load_with_everything() {
        let line = "load x.wasm --name n --config-json {\"a\":1} --kv-read /a/ --kv-read hex:00ff --fuel 5 --wait=7 \
                    --http s=https://h/b --credentials s=key --files d=archive --signature x.sig \
                    --endpoints a:1,http://b:2 --output json --timeout 3";
        let request = parsed(line).unwrap();
        assert_eq!(request.output, Output::Json);
        let endpoints = ["http://a:1", "http://b:2"].map(str::to_owned).to_vec();
        let members = Members { endpoints, access: Access::default(), timeout: Duration::from_secs(3) };
        let load = Load {
            component: Place::File("x.wasm".into()),
            name: Some("n".to_owned()),
            config: Configuration::Text("{\"a\":1}".to_owned()),
            kv_read: vec![Bytes::from_static(b"/a/"), Bytes::from_static(b"\0\xff")],
            outside: PluginOutside {
                http: vec![PluginHttpGrant { name: "s".into(), url: "https://h/b".into(), credentials: "key".into() }],
                files: vec![PluginFilesGrant { name: "d".into(), directory: "archive".into() }],
            },
            limits: PluginLimits { fuel: 5, ..PluginLimits::default() },
            signature: Some("x.sig".into()),
            wait: Duration::from_secs(7),
        };
        assert_eq!(request.action, Action::Operator(members, Operation::Load(Box::new(load))));
    }

    #[test]
    fn a_change_of_mode_wherever_its_flags_stand() {
        let change = Change { name: "n".to_owned(), expected_epoch: Some(4), allow_missing_members: true };
        let expected = Operation::SetMode(SetMode { mode: PluginMode::Enforce, revision: 2, change });
        for line in [
            "activate n --revision 2 --expected-epoch 4 --allow-missing-members",
            "--allow-missing-members --expected-epoch=4 activate --revision=2 n",
        ] {
            let Action::Operator(_, operation) = parsed(line).unwrap().action else { panic!("not for operators") };
            assert_eq!(operation, expected);
        }
    }

    #[test]
    fn what_authors_ask_for() {
        let authoring = |line: &str| match parsed(line).unwrap().action {
            Action::Author(authoring) => authoring,
            Action::Operator(..) | Action::Recorder(..) => panic!("not for authors"),
        };
        let new = New { name: "a".to_owned(), kind: Kind::Admission, path: "a".into(), sdk: None };
        assert_eq!(authoring("new a"), Authoring::New(new));
        let new = New { name: "a".to_owned(), kind: Kind::BackupTarget, path: "d".into(), sdk: Some("s".into()) };
        assert_eq!(authoring("new a --kind backup-target --path d --sdk s"), Authoring::New(new));
        assert_eq!(authoring("build"), Authoring::Build(Build { path: ".".into(), out: None, module: None }));
        let config = Configuration::Text("{}".to_owned());
        let test = Test {
            component: "a.wasm".into(),
            config,
            questions: Some("q".into()),
            lent: Lent::default(),
            limits: PluginLimits::default(),
        };
        assert_eq!(authoring("test a.wasm --config-json {} --questions q"), Authoring::Test(test));
        let (config, lent) = (Configuration::None, Lent::default());
        let from = Test { component: "a.wasm".into(), config, questions: None, lent, limits: PluginLimits::default() };
        assert_eq!(authoring("fetch a.wasm --to d"), Authoring::Fetch(from, "d".into()));
    }

    #[test]
    fn a_replay_compares_with_another_component_or_another_configuration_or_neither() {
        let tried = |component: &str, config: &str| {
            let config = if config.is_empty() { Configuration::None } else { Configuration::File(config.into()) };
            Tried { component: component.into(), config, limits: PluginLimits::default() }
        };
        for (flags, new, old) in [
            ("", tried("n", ""), None),
            ("--config c", tried("n", "c"), None),
            ("--old o --config c", tried("n", "c"), Some(tried("o", "c"))),
            ("--old-config d", tried("n", ""), Some(tried("n", "d"))),
            ("--old o --old-config d --config c", tried("n", "c"), Some(tried("o", "d"))),
        ] {
            let request = parsed(&format!("replay r --new n {flags}")).unwrap();
            let expected = Replay { recording: "r".into(), new, old };
            assert_eq!(request.action, Action::Author(Authoring::Replay(expected)), "{flags}");
        }
    }

    #[test]
    fn a_recording_has_a_bound_and_an_end() {
        let recorded = |line: &str| match parsed(line).unwrap().action {
            Action::Recorder(_, record) => record,
            other => panic!("no recording: {other:?}"),
        };
        let mut expected = Record {
            out: "r".into(),
            lasts: DEFAULT_RECORDING,
            bytes_max: DEFAULT_RECORDING_BYTES,
            prefixes: Vec::new(),
            kv_read: Vec::new(),
            redact: false,
        };
        assert_eq!(recorded("record --out r"), expected);
        (expected.lasts, expected.bytes_max, expected.redact) = (Duration::from_secs(90), 5, true);
        expected.prefixes = vec![Bytes::from_static(b"/a"), Bytes::from_static(b"/b")];
        assert_eq!(recorded("record --redact --out r --for 1m30s --max-bytes 5 --prefix /a --prefix /b"), expected);
    }

    #[test]
    fn a_mistake_is_named() {
        let mistake = |line: &str| parsed(line).unwrap_err();
        assert_eq!(mistake(""), "help");
        assert_eq!(mistake("list --help"), "help");
        assert_eq!(mistake("burn n"), "there is no command \"burn\"");
        assert_eq!(mistake("inspect"), "the name of a plugin is missing");
        assert_eq!(mistake("load"), "the file of a component is missing");
        assert!(mistake("load oci://x").ends_with("is not oci://REGISTRY/NAME:TAG"));
        assert!(mistake("push x.wasm registry/x").ends_with("is not oci://REGISTRY/NAME:TAG"));
        assert_eq!(mistake("record"), "--out is missing: the file to write");
        assert_eq!(mistake("record --out r --for 5"), "--for is a time such as 90s, 10m or 1h, not \"5\"");
        assert_eq!(mistake("replay r"), "--new is missing: the component to ask");
        assert_eq!(
            mistake("replay r --new n --old-config c --old-config-json {}"),
            "--old-config and --old-config-json exclude each other"
        );
        assert_eq!(mistake("list n"), "\"n\" has no meaning here");
        assert_eq!(mistake("list --revision 3"), "--revision has no meaning here");
        assert_eq!(
            mistake("shadow n --allow-missing-members=maybe"),
            "--allow-missing-members is true or false, not \"maybe\""
        );
        assert_eq!(mistake("off n --allow-missing-members"), "--allow-missing-members has no meaning here");
        assert_eq!(mistake("list --endpoints x"), "endpoint \"x\" is not host:port");
        assert_eq!(mistake("list --cert c.pem"), "--cert and --key go together");
        for flag in ["activate n --revision", "load x --fuel", "load x --memory-bytes", "load x --deadline-ms"] {
            let name = flag.split_once("--").unwrap().1;
            assert_eq!(mistake(&format!("{flag} 0")), format!("--{name} is 1 at least"));
        }
        assert_eq!(mistake("shadow n --revision one"), "--revision is a number, not \"one\"");
        assert_eq!(mistake("list --output"), "--output needs a value");
        assert!(mistake("load x --name n --kv-read hex:0").starts_with("\"hex:0\" is no key"));
        assert_eq!(mistake("load x --http store"), "--http is NAME=VALUE, not \"store\"");
        assert!(mistake("load x --credentials a=b").starts_with("--credentials names the server \"a\", and --http"));
        assert_eq!(mistake("new"), "the name of a plugin is missing");
        assert!(mistake("new a --kind audit").starts_with("--kind is compaction, quota, admission, backup-schedule"));
        assert_eq!(mistake("build --endpoints a:1"), "--endpoints has no meaning here");
    }
}
