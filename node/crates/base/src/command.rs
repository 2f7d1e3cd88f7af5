//! The commands that Kuorum prints for an operator to run. This is the only place that puts a value into one.
//!
//! A [`Command`] prints as one line for a POSIX shell, with each word quoted if it needs that. Tests give every variant
//! to the parser of the program that it names. Advice may also mention a command without any value, in backticks. A
//! test parses those too, and refuses one that is formatted.

#[cfg(any(test, feature = "testing"))]
mod examples;
mod restoring;

use std::borrow::Cow;
use std::fmt;

pub use self::restoring::{BackupSource, ClusterRestore, Keys, KeysRestore, PastPoint, WriteKinds, key_argument};

/// A printed command that calls the cluster, split into the parts that [`Command::at`] has joined.
///
/// Members send their advice as text, so this is the one parser for the commands in it.
pub struct ClusterCall<'a> {
    /// The line without its endpoints.
    pub command: &'a str,
    pub endpoints: &'a str,
    pub is_etcdctl: bool,
}

impl<'a> ClusterCall<'a> {
    /// Returns `None` for a text that is not a command with `--endpoints`.
    pub fn parse(line: &'a str) -> Option<Self> {
        let (command, endpoints) = line.rsplit_once(" --endpoints=")?;
        Some(Self { command, endpoints, is_etcdctl: command.starts_with("etcdctl ") })
    }

    pub fn members(&self) -> CalledMembers {
        let mut words = self.command.split(' ');
        match (words.next(), words.next()) {
            (Some("kuorum"), Some("quota" | "plugin" | "top" | "upgrade")) => CalledMembers::Any,
            (Some("kuorum"), Some("backup")) => CalledMembers::First,
            _ => CalledMembers::All,
        }
    }
}

/// Which of a command's endpoints decide its result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CalledMembers {
    /// None: the command does the same on every member of the cluster.
    Any,
    /// The first that serves.
    First,
    All,
}

/// Paths and URLs are texts, since most come from another member's report.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Command<'a> {
    /// Starts a member. Each flag is `--name=value`.
    Server {
        flags: &'a [String],
    },
    Status,
    Top,
    CheckDisk {
        dir: &'a str,
    },
    UpgradeStatus,
    QuotaShow,
    QuotaSet {
        bytes: u64,
    },
    /// For a size that is only an estimate.
    QuotaSetMib {
        mebibytes: u64,
    },
    PluginList,
    Plugin {
        action: PluginAction,
        name: &'a str,
    },
    PluginExport {
        plugin: &'a str,
        config_out: Option<&'a str>,
    },
    PluginConfigure {
        name: &'a str,
        config: &'a str,
    },
    Backup(BackupAction),
    BackupVerify {
        source: &'a str,
        cluster: Option<u64>,
    },
    Salvage {
        file: &'a str,
        data_dir: &'a str,
        wal_dir: Option<&'a str>,
    },
    /// Compares all keys of a snapshot with the cluster's.
    KeysDiff {
        from: &'a str,
    },
    /// `source` has the words that name backups.
    KeysLog {
        keys: Keys<'a>,
        is_deletes_only: bool,
        source: &'a [String],
    },
    KeysRestore(KeysRestore<'a>),
    ClusterRestore(ClusterRestore<'a>),
    MemberRebuild {
        flags: &'a [String],
    },
    MemberForceNewCluster,
    MemberReplace {
        old: u64,
        name: &'a str,
        peer_url: &'a str,
    },
    /// A command that the user has typed, with other flags: its subcommands, and then its arguments.
    Retyped {
        path: [&'a str; 2],
        arguments: &'a [String],
    },
    MemberAdd {
        name: &'a str,
        peer_urls: &'a [String],
        is_learner: bool,
    },
    MemberRemove {
        id: u64,
    },
    MemberUpdate {
        id: u64,
        peer_urls: &'a [String],
    },
    MemberPromote {
        id: u64,
    },
    MoveLeader {
        id: u64,
    },
    Compact {
        revision: i64,
    },
    Defragment,
    AlarmDisarm,
    RoleAdd {
        role: &'a str,
    },
    RoleGrant {
        user: &'a str,
        role: &'a str,
    },
    SnapshotSave {
        file: &'a str,
    },
    CopyDir {
        from: &'a str,
        to: &'a str,
    },
    /// Moves all that a directory has into a new one. The directory stays, since it may be a mount point.
    MoveContent {
        from: &'a str,
        to: &'a str,
    },
    RemoveFile {
        path: &'a str,
    },
    DeleteNamespace {
        name: &'a str,
    },
    DeleteDefinition {
        name: &'a str,
    },
    DescribeDefinition {
        name: &'a str,
    },
    DescribeNamespace {
        name: &'a str,
    },
    DescribePod(PodName<'a>),
    PodLogs(PodName<'a>),
    AddRustTarget {
        target: &'a str,
    },
    /// Shows what turns the features of a crate on.
    CargoFeatures {
        package: &'a str,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PodName<'a> {
    /// `None` leaves the namespace to kubectl.
    pub namespace: Option<&'a str>,
    pub name: &'a str,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PluginAction {
    Inspect,
    /// Without a revision, the newest.
    Activate(Option<u64>),
    Shadow(Option<u64>),
    Rollback,
    Off,
    /// Releases the history that is held for it.
    AcceptLoss,
    /// Lets this enforced revision compact the history of the policies that it has replaced.
    EndHold(Option<u64>),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackupAction {
    Now,
    Full,
    AcceptLoss,
    AcceptRetention,
    AcceptHistory,
    List,
}

/// A line for a shell, built word by word.
struct Line(String);

/// A compaction or a defragmentation of a large store takes longer than etcdctl waits.
const PATIENCE: &str = "10m";

impl Command<'_> {
    /// The command for the cluster at these URLs. Without any, it uses the default of its program.
    pub fn at(self, endpoints: &[impl AsRef<str>]) -> String {
        let urls = Vec::from_iter(endpoints.iter().map(AsRef::as_ref)).join(",");
        self.line().optional("endpoints", Some(urls).filter(|urls| !urls.is_empty())).0
    }

    fn line(self) -> Line {
        let hex = |id: u64| format!("{id:x}");
        match self {
            Self::Server { flags } => Line::of("kuorum").words(flags),
            Self::Status => Line::of("kuorum status"),
            Self::Top => Line::of("kuorum top"),
            Self::CheckDisk { dir } => Line::of("kuorum check disk").path(dir),
            Self::UpgradeStatus => Line::of("kuorum upgrade status"),
            Self::QuotaShow => Line::of("kuorum quota show"),
            Self::QuotaSet { bytes } => Line::of("kuorum quota set").word(&bytes.to_string()),
            Self::QuotaSetMib { mebibytes } => Line::of("kuorum quota set").word(&format!("{mebibytes}MiB")),
            Self::PluginList => Line::of("kuorum plugin list"),
            Self::Plugin { action, name } => action.line(name),
            Self::PluginExport { plugin, config_out } => {
                Line::of("kuorum plugin export").word(plugin).optional("config-out", config_out)
            }
            Self::PluginConfigure { name, config } => {
                Line::of("kuorum plugin configure").word(name).flag("config", config)
            }
            Self::Backup(action) => action.line(),
            Self::BackupVerify { source, cluster } => {
                let cluster = cluster.map(|id| format!("{id:x}"));
                Line::of("kuorum backup verify").path(source).optional("restore-cluster", cluster)
            }
            Self::Salvage { file, data_dir, wal_dir } => {
                Line::of("kuorum snapshot salvage").path(file).flag("data-dir", data_dir).optional("wal-dir", wal_dir)
            }
            Self::KeysDiff { from } => Line::of("kuorum keys diff --all").flag("from", from),
            Self::KeysLog { keys, is_deletes_only, source } => {
                Line::of("kuorum keys log").keys(keys).switch("--deletes", is_deletes_only).words(source)
            }
            Self::KeysRestore(restore) => restore.line(),
            Self::ClusterRestore(restore) => restore.line(),
            Self::MemberRebuild { flags } => Line::of("kuorum member rebuild").words(flags),
            Self::MemberForceNewCluster => Line::of("kuorum member force-new-cluster"),
            Self::MemberReplace { old, name, peer_url } => {
                Line::of("kuorum member replace").word(&hex(old)).flag("with", format!("{name}={peer_url}"))
            }
            Self::Retyped { path, arguments } => Line::of("kuorum").words(&path).words(arguments),
            Self::MemberAdd { name, peer_urls, is_learner } => {
                let program = if is_learner { "etcdctl member add --learner" } else { "etcdctl member add" };
                Line::of(program).word(name).flag("peer-urls", peer_urls.join(","))
            }
            Self::MemberRemove { id } => Line::of("etcdctl member remove").word(&hex(id)),
            Self::MemberUpdate { id, peer_urls } => {
                Line::of("etcdctl member update").word(&hex(id)).flag("peer-urls", peer_urls.join(","))
            }
            Self::MemberPromote { id } => Line::of("etcdctl member promote").word(&hex(id)),
            Self::MoveLeader { id } => Line::of("etcdctl move-leader").word(&hex(id)),
            Self::Compact { revision } => Line::of("etcdctl compact")
                .words(&[&revision.to_string(), "--physical"])
                .flag("command-timeout", PATIENCE),
            Self::Defragment => Line::of("etcdctl defrag").flag("command-timeout", PATIENCE),
            Self::AlarmDisarm => Line::of("etcdctl alarm disarm"),
            Self::RoleAdd { role } => Line::of("etcdctl role add").word(role),
            Self::RoleGrant { user, role } => {
                Line::of("etcdctl user grant-role").switch("--", user.starts_with('-')).words(&[user, role])
            }
            Self::SnapshotSave { file } => Line::of("etcdctl snapshot save").path(file),
            // Without the slash, a directory that is a symlink would not be copied.
            Self::CopyDir { from, to } => Line::of("cp -a").path(&format!("{}/", from.trim_end_matches('/'))).path(to),
            Self::MoveContent { from, to } => {
                Line::of("mkdir").path(to).then("mv").path(from.trim_end_matches('/')).raw("/*").path(to)
            }
            Self::RemoveFile { path } => Line::of("rm -f").path(path),
            Self::DeleteNamespace { name } => Line::of("kubectl delete namespace").word(name),
            Self::DeleteDefinition { name } => Line::of("kubectl delete crd").word(name),
            Self::DescribeDefinition { name } => Line::of("kubectl describe crd").word(name),
            Self::DescribeNamespace { name } => Line::of("kubectl describe namespace").word(name),
            Self::DescribePod(pod) => Line::of("kubectl describe pod").pod(pod),
            Self::PodLogs(pod) => Line::of("kubectl logs").pod(pod),
            Self::AddRustTarget { target } => Line::of("rustup target add").word(target),
            Self::CargoFeatures { package } => Line::of("cargo tree -e features -i").word(package),
        }
    }
}

impl fmt::Display for Command<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.line().0)
    }
}

impl PodName<'_> {
    /// The line that runs a command in this pod. The command must need no shell.
    pub fn exec(self, command: impl fmt::Display) -> String {
        format!("{} -- {command}", Line::of("kubectl exec").pod(self).0)
    }

    /// Like [`PodName::exec`], for a command that asks for a password.
    pub fn exec_with_terminal(self, command: impl fmt::Display) -> String {
        format!("{} -- {command}", Line::of("kubectl exec -it").pod(self).0)
    }
}

impl PluginAction {
    fn line(self, name: &str) -> Line {
        let (verb, revision) = match self {
            Self::Inspect => ("inspect", None),
            Self::Activate(revision) => ("activate", revision),
            Self::Shadow(revision) => ("shadow", revision),
            Self::Rollback => ("rollback", None),
            Self::Off => ("off", None),
            Self::AcceptLoss => return Self::Off.line(name).words(&["--accept-loss"]),
            Self::EndHold(revision) => return Self::Activate(revision).line(name).words(&["--accept-loss"]),
        };
        let line = Line::of("kuorum plugin").words(&[verb, name]);
        match revision {
            Some(revision) => line.words(&["--revision", &revision.to_string()]),
            None => line,
        }
    }
}

impl BackupAction {
    fn line(self) -> Line {
        Line::of(match self {
            Self::Now => "kuorum backup now",
            Self::Full => "kuorum backup now --full",
            Self::AcceptLoss => "kuorum backup now --accept-loss",
            Self::AcceptRetention => "kuorum backup now --accept-retention",
            Self::AcceptHistory => "kuorum backup accept-history",
            Self::List => "kuorum backup list",
        })
    }
}

impl Line {
    fn of(program: &'static str) -> Self {
        Self(program.to_owned())
    }

    /// Appends shell syntax.
    fn raw(self, text: &str) -> Self {
        Self(self.0 + text)
    }

    fn then(self, program: &'static str) -> Self {
        self.raw(" && ").raw(program)
    }

    fn word(self, word: &str) -> Self {
        self.raw(" ").raw(&shell_word(word))
    }

    fn words(self, words: &[impl AsRef<str>]) -> Self {
        words.iter().fold(self, |line, word| line.word(word.as_ref()))
    }

    /// A path that begins with a dash would be taken for a flag.
    fn path(self, path: &str) -> Self {
        if path.starts_with('-') { self.word(&format!("./{path}")) } else { self.word(path) }
    }

    fn flag(self, name: &'static str, value: impl AsRef<str>) -> Self {
        self.raw(" ").raw(&flag(name, value.as_ref()))
    }

    fn pod(self, PodName { namespace, name }: PodName<'_>) -> Self {
        match namespace {
            Some(namespace) => self.words(&["-n", namespace, name]),
            None => self.word(name),
        }
    }

    fn switch(self, switch: &'static str, is_on: bool) -> Self {
        if is_on { self.word(switch) } else { self }
    }

    fn optional(self, name: &'static str, value: Option<impl AsRef<str>>) -> Self {
        value.into_iter().fold(self, |line, value| line.flag(name, value))
    }
}

/// One flag, for advice that adds it to a command of the operator's.
pub fn flag(name: &str, value: &str) -> String {
    format!("--{name}={}", shell_word(value))
}

/// Quotes a word for a POSIX shell, if it needs that. A backtick would end the command in the advice, so it is spelled
/// out.
pub fn shell_word(word: &str) -> Cow<'_, str> {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "_-+=:,./@%".contains(character);
    // zsh expands a leading `=`.
    match !word.is_empty() && !word.starts_with('=') && word.chars().all(is_plain) {
        true => word.into(),
        false => format!("'{}'", word.replace('\'', r"'\''").replace('`', r#"'"$(printf '\140')"'"#)).into(),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    fn run(dir: &Path, line: &str) -> Option<Vec<u8>> {
        let output = std::process::Command::new("sh").args(["-c", line]).current_dir(dir).output().unwrap();
        output.status.success().then_some(output.stdout)
    }

    #[test]
    fn a_shell_reads_any_word_back() {
        for word in ["", "plain", "a b", "it's", "`id`", "$HOME", "~", "*", "a\nb", "\"\\", "; true", "é"] {
            let echoed = run(Path::new("."), &format!("printf %s {}", shell_word(word)));
            assert_eq!(echoed.as_deref(), Some(word.as_bytes()));
            assert!(!shell_word(word).contains('`'));
        }
    }

    #[test]
    fn a_directory_is_copied_and_emptied_whatever_its_name() {
        for name in ["data", "data/", "-it's `a` *", "link/"] {
            let home = tempfile::tempdir().unwrap();
            let has_file = |dir: &str| home.path().join(dir).join("member/file").is_file();
            let real = home.path().join(name.replace("link/", "real"));
            fs::create_dir_all(real.join("member")).unwrap();
            fs::write(real.join("member/file"), "data").unwrap();
            std::os::unix::fs::symlink(&real, home.path().join("link")).unwrap();
            let [copy, moved] =
                [Command::CopyDir { from: name, to: "copy" }, Command::MoveContent { from: name, to: "old" }];
            assert!(run(home.path(), &format!("{copy} && {moved}")).is_some(), "{copy} && {moved}");
            assert!(run(home.path(), &moved.to_string()).is_none(), "a second move would mix two directories");
            assert!(has_file("copy") && has_file("old") && !has_file(name) && real.is_dir(), "{name}");
        }
    }
}
