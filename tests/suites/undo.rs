//! `kuorum keys`: reading, comparing and restoring earlier values, from the live history and from backups.

mod editing;
mod from_backups;
mod from_target_plugin;
mod gate;
mod key_history;
mod kubernetes_objects;
mod ledger;
mod log_rows;
mod random;
mod reading;
mod refusals;
mod restoring;
mod several_log_rows;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use bytes::Bytes;
use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::etcdserverpb::request_op::Request;
use kuorum_tests::client::Client;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::Printed;
use kuorum_tests::process::KillOnDrop;
use kuorum_tests::subject::{Subject, isolated};
use kuorum_tests::{eventually, files, kv};
use serde_json::Value;
use tempfile::TempDir;

/// Keys and their values.
type Pairs = BTreeMap<Bytes, Bytes>;

/// A user's shell, with temporary and cache directories of its own. It runs one command at a time.
struct Shell {
    home: TempDir,
    endpoints: String,
    /// The value of `KUORUM_USER`.
    user: Option<&'static str>,
}

impl Shell {
    fn new(endpoints: String) -> Shell {
        let home = tempfile::tempdir().unwrap();
        for name in ["bin", "tmp", "cache"] {
            fs::create_dir(home.path().join(name)).unwrap();
        }
        symlink(Subject::kuorum().binary, home.path().join("bin/kuorum")).unwrap();
        Shell { home, endpoints, user: None }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// Runs `kuorum keys` with these words, which must leave no scratch data.
    async fn keys(&self, words: &str) -> Printed {
        self.run(&self.line(words)).await
    }

    fn line(&self, words: &str) -> String {
        format!("kuorum keys {words} --endpoints {}", self.endpoints)
    }

    /// Runs a command line, which must leave no scratch data unless it is a plan that says so.
    async fn run(&self, line: &str) -> Printed {
        let printed = self.wait(self.start(line)).await;
        if printed.out.contains("so a copy stays in") {
            self.scratch().into_iter().for_each(|dir| fs::remove_dir_all(dir).unwrap());
        }
        self.assert_no_scratch();
        printed
    }

    fn start(&self, line: &str) -> KillOnDrop {
        let mut command: Command = isolated("/bin/sh");
        command.args(["-c", &format!("exec {line}")]).current_dir(self.home.path());
        command.env("PATH", self.path("bin")).env("TMPDIR", self.path("tmp")).env("XDG_CACHE_HOME", self.path("cache"));
        command.envs(self.user.map(|user| ("KUORUM_USER", user)));
        let [out, err] = ["out", "err"].map(|name| File::create(self.path(name)).unwrap());
        KillOnDrop(command.stdin(Stdio::null()).stdout(out).stderr(err).spawn().unwrap())
    }

    /// Waits for a command. Its output must be text that is safe in a terminal. The code is -1 after SIGKILL.
    async fn wait(&self, mut command: KillOnDrop) -> Printed {
        let every = std::time::Duration::from_millis(2);
        eventually!(every = every, command.0.try_wait().unwrap().is_some(), "the command hangs: {:?}", self.output());
        let [out, err] = self.output();
        let printed = Printed { code: command.0.wait().unwrap().code().unwrap_or(-1), out, err };
        let is_unsafe = |character: char| (character.is_control() && character != '\n') || character == '\u{202e}';
        assert!(!printed.out.contains(is_unsafe) && !printed.err.contains(is_unsafe), "{printed:?}");
        printed
    }

    fn output(&self) -> [String; 2] {
        ["out", "err"].map(|name| fs::read_to_string(self.path(name)).expect("the output is UTF-8"))
    }

    fn scratch(&self) -> Vec<PathBuf> {
        fs::read_dir(self.path("tmp")).unwrap().map(|entry| entry.unwrap().path()).collect()
    }

    fn assert_no_scratch(&self) {
        assert_eq!(self.scratch(), Vec::<PathBuf>::new(), "{:?}", self.output());
    }

    fn assert_private_scratch(&self) {
        let modes: Vec<u32> = self.scratch().iter().map(|dir| dir.metadata().unwrap().permissions().mode()).collect();
        assert!(!modes.is_empty() && modes.iter().all(|mode| mode & 0o777 == 0o700), "{modes:?}");
    }

    fn assert_no_unfinished_run(&self) {
        let mut records = files::below(&self.path("cache"));
        records.retain(|file| file.extension().is_some_and(|extension| extension == "json"));
        assert_eq!(records, Vec::<PathBuf>::new());
    }
}

/// Starts a lone member.
async fn start(flags: &[&str]) -> (Member, Client, Shell) {
    let member = Member::started(&Subject::kuorum(), flags).await;
    let client = member.client();
    let shell = Shell::new(member.endpoint());
    (member, client, shell)
}

/// Makes pairs from a text such as `a=1 b=2`, with a prefix before each key.
fn pairs(prefix: impl AsRef<[u8]>, text: &str) -> Pairs {
    let pair = |word: &str| {
        let (name, value) = word.split_once('=').unwrap();
        ([prefix.as_ref(), name.as_bytes()].concat().into(), value.to_owned().into())
    };
    text.split_whitespace().map(pair).collect()
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Request {
    Request::RequestPut(kv::put(key, value))
}

fn delete(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> Request {
    Request::RequestDeleteRange(pb::DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false })
}

/// Replaces the content of the store. Returns the revision that has it.
async fn replace_all(client: &Client, content: &Pairs) -> i64 {
    let mut revision = client.commit([delete("\0", "\0")]).await;
    for (key, value) in content {
        revision = client.commit([put(key.clone(), value.clone())]).await;
    }
    revision
}

async fn content(client: &Client) -> Pairs {
    let found = client.kv.clone().range(kv::range("\0", "\0")).await.unwrap().into_inner();
    found.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect()
}

/// The current revision, by a linearizable read.
async fn revision(client: &Client) -> i64 {
    client.commit([]).await
}

async fn compact(client: &Client) -> i64 {
    let revision = revision(client).await;
    client.kv.clone().compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    revision
}

/// The JSON output of a command, whatever its exit code.
fn report(printed: &Printed) -> Value {
    serde_json::from_str(&printed.out).unwrap_or_else(|error| panic!("{error}: {printed:?}"))
}

/// The field `key` of each item in a JSON array.
fn keys_in(items: &Value) -> Vec<&str> {
    items.as_array().unwrap().iter().map(|item| item["key"].as_str().unwrap()).collect()
}
