//! Real etcd members, each with a Kuorum that has the same flags and directories.

use std::path::PathBuf;
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::kv;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, run_with};
use kuorum_tests::subject::Subject;
use serde::Deserialize;

pub(super) const DONE_WITHIN: Duration = Duration::from_secs(60);
pub(super) const POLL: Duration = Duration::from_millis(20);
pub(super) const TOOK_OVER: &str = "took over the data of etcd";
pub(super) const BEGINS_AGAIN: &str = "following etcd restarts with a new copy of its data";
/// A lone member need not wait a second for its election.
const QUICK: [&str; 2] = ["--heartbeat-interval=20", "--election-timeout=200"];

/// The file `status.json` of a follower.
#[derive(Debug, Deserialize)]
pub(super) struct Status {
    pub(super) state: String,
    pub(super) revision: i64,
    pub(super) hashes: String,
    pub(super) hash_revision: i64,
    pub(super) restarts: u64,
    pub(super) unreachable_peers: Vec<serde_json::Value>,
    pub(super) client_warnings: Vec<serde_json::Value>,
    pub(super) updated: String,
}

pub(super) struct Site {
    /// The followers, by the number of their etcd. They are dropped first, since the etcd members own the directories.
    pub(super) kuorum: Cluster,
    pub(super) etcd: Cluster,
    /// The limit of each wait for a follower.
    pub(super) timeout: Duration,
}

impl Site {
    /// Starts the etcd members. Their followers are not started yet.
    pub(super) async fn of(mut etcd: Cluster) -> Site {
        etcd.start().await;
        let kuorum = Cluster { members: etcd.members.iter().map(follower_of).collect() };
        Site { kuorum, etcd, timeout: DONE_WITHIN }
    }

    /// Makes one etcd member that is not started yet.
    pub(super) fn lone_etcd(flags: &[&str]) -> Cluster {
        Cluster::new(&Subject::etcd(), 1, &[&QUICK[..], flags].concat())
    }

    pub(super) async fn lone(flags: &[&str]) -> Site {
        Site::of(Site::lone_etcd(flags)).await
    }

    pub(super) fn path(&self, number: usize, below: &str) -> PathBuf {
        self.etcd.members[number].data_dir().join("member").join(below)
    }

    /// Starts a follower, and waits until it has caught up.
    pub(super) async fn follow(&mut self, number: usize) -> Status {
        // A killed follower leaves its last status behind.
        std::fs::remove_file(self.path(number, "takeover/status.json")).ok();
        self.kuorum.members[number].start();
        self.reports(number, |status| status.state == "ready").await
    }

    /// Starts the followers that do not run yet, and waits until all have caught up.
    pub(super) async fn follow_all(&mut self) {
        for follower in &mut self.kuorum.members {
            if !follower.is_running() {
                follower.start();
            }
        }
        for number in 0..self.kuorum.members.len() {
            self.reports(number, |status| status.state == "ready").await;
        }
    }

    /// Waits for a status. Panics if the follower ends or takes over instead.
    pub(super) async fn reports(&mut self, number: usize, is_wanted: impl Fn(&Status) -> bool) -> Status {
        let deadline = HangDeadline::after(self.timeout);
        loop {
            let text = std::fs::read(self.path(number, "takeover/status.json")).ok();
            let status = text.map(|text| serde_json::from_slice::<Status>(&text).expect("a status is always whole"));
            let follower = &mut self.kuorum.members[number];
            assert!(follower.is_running() && !follower.log().contains(TOOK_OVER), "follower {number} does not follow");
            match status {
                Some(status) if is_wanted(&status) => return status,
                other if deadline.has_passed() => {
                    let log = follower.log();
                    let reason = log.lines().rfind(|line| line.contains(BEGINS_AGAIN));
                    panic!("follower {number} stays at {other:?}, after {reason:?}");
                }
                _ => {}
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Runs `kuorum status` against one etcd member. It blocks, so it gets a thread of its own.
    pub(super) async fn status(&self, number: usize, format: &'static str) -> Printed {
        let endpoint = self.etcd.members[number].endpoint();
        let status = move || run_with(&[], &["status", "--endpoints", &endpoint, "--output", format]);
        tokio::task::spawn_blocking(status).await.unwrap()
    }

    /// Waits until a follower has rewritten its status, so that it has had time to look at etcd's files.
    pub(super) async fn looks_again(&mut self, number: usize) -> Status {
        let before = self.reports(number, |_| true).await;
        self.reports(number, |status| status.updated != before.updated).await
    }

    /// Waits until a follower has applied all writes so far.
    pub(super) async fn catches_up(&mut self, number: usize) -> Status {
        let client = self.etcd.client(number);
        let revision = client.put("mark", "1").await.unwrap();
        // etcd writes a commit index to its WAL only with the next entry.
        client.put("mark", "2").await.unwrap();
        self.reports(number, |status| status.state == "ready" && status.revision >= revision).await
    }

    /// Sends a signal to an etcd, and waits for its end without blocking the clients.
    pub(super) async fn stop_etcd(&mut self, number: usize, signal: &str) {
        let etcd = &mut self.etcd.members[number];
        let deadline = HangDeadline::after(self.timeout);
        etcd.signal(signal);
        while etcd.is_running() {
            assert!(!deadline.has_passed(), "etcd {number} does not stop");
            tokio::time::sleep(POLL).await;
        }
        etcd.kill();
    }

    /// Waits for a takeover. Returns whether it was warm.
    pub(super) async fn takes_over(&mut self, number: usize) -> bool {
        let line = logs(&mut self.kuorum.members[number], TOOK_OVER, self.timeout).await;
        line["warm"].as_bool().expect("the line says whether the takeover was warm")
    }

    /// Kills the etcd members that still run. Checks that all takeovers are warm, and that the members then agree.
    pub(super) async fn switch_warm(&mut self) {
        self.etcd.kill();
        for number in 0..self.kuorum.members.len() {
            assert!(self.takes_over(number).await, "the takeover of member {number} is cold");
        }
        for member in &mut self.kuorum.members {
            member.ready().await.put_for_sure(kv::put("switched", "")).await;
        }
        self.kuorum.aligned().await;
    }

    /// Checks that Kuorum serves what etcd had: the same KV pairs, and the same history.
    pub(super) async fn serves(&mut self, expected: &Content) {
        for member in &mut self.kuorum.members {
            assert_eq!(Content::at(&mut member.ready().await, expected.revision).await, *expected);
        }
    }
}

/// Makes a Kuorum with the flags of an etcd member. It is not started yet.
pub(super) fn follower_of(etcd: &Member) -> Member {
    let mut follower = Member::new(&Subject::kuorum(), &["--follow-etcd"]);
    follower.flags.extend(etcd.flags.iter().cloned());
    (follower.client_port, follower.peer_port) = (etcd.client_port, etcd.peer_port);
    follower.advertised_peer_port = etcd.advertised_peer_port;
    (follower.name, follower.secured) = (etcd.name.clone(), etcd.secured.clone());
    follower.set_data_dir(etcd.data_dir().to_owned());
    follower
}

/// Waits for a log line with these words, and returns its fields.
pub(super) async fn logs(member: &mut Member, words: &str, within: Duration) -> serde_json::Value {
    let deadline = HangDeadline::after(within);
    loop {
        let log = member.log();
        if let Some(line) = log.lines().filter(|line| line.contains(words)).find_map(|line| line.parse().ok()) {
            return line;
        }
        assert!(member.is_running() && !deadline.has_passed(), "{} does not log {words:?}", member.name);
        tokio::time::sleep(POLL).await;
    }
}

/// A store at one revision.
#[derive(Debug, PartialEq)]
pub(super) struct Content {
    revision: i64,
    pairs: Vec<kuorum_proto::mvccpb::KeyValue>,
    hash: u32,
}

impl Content {
    pub(super) async fn now(client: &mut Client) -> Content {
        Content::at(client, 0).await
    }

    async fn at(client: &mut Client, revision: i64) -> Content {
        let all = pb::RangeRequest { revision, ..kv::range("\0", "\0") };
        let found = client.kv.range(all).await.unwrap().into_inner();
        let revision = if revision == 0 { found.header.unwrap().revision } else { revision };
        let hash = client.hash_kv(revision).await.hash;
        Content { revision, pairs: found.kvs, hash }
    }
}
