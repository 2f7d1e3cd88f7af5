//! Multi-member clusters. Members must agree, survive the loss of some, and refuse changes without a quorum.
//!
//! `agreement` has a healthy cluster, and `loss` one that has lost members. `catch_up` has snapshot transfers,
//! and `membership` membership changes. `faults` breaks members and links under load. `greedy` has clients that
//! could harm others, and `leases` lease holders. `secured` has mTLS, and `unknown_peers` connections that the peer URL must refuse.
//! `corruption` has corrupt or diverged members. `takeover` migrates a real etcd cluster in place, and `follow` while it runs.
//! `repair` has corrupt values and tables, which must cost neither a request nor the quorum.
//! `run_books` restores, deletes and moves a member's directory. `replacement` runs `kuorum member replace`.
//! `users` checks that all members authorize alike. `discovery` has members that look for each other.
//! `second_cluster` has a first member that returns without its data. `auto_join` has members that need no operator.
//! `only_copy` has a wrong majority and forced members. `forcing` has members that are forced a second time.
//! `volumes` has directories that are mounted over or missing. `procedures` follows the manual of disaster recovery.
//! `upgrade` raises the feature level. `monitoring` has `kuorum status`, `kuorum top` and the calls of the console.
//! `closed_port` has a member that nobody can dial. `addresses` has members that have moved.
//! `waiting` has the status of members that wait, or whose histories differ.
//! `start_scripts` has the command lines that scripts pass, and the log lines that they wait for.
//! `drills` provokes each problem of `status`, and follows its remedy.
//! `copies` has large values on their way to a new member or a client, and backups that take long.
//! `locks` has clients that give up on a lock, and try again.
//! `sites` has a standby, the way to it and back, and `--leader-priority`.
//! `pods` has members as the Helm chart runs them.
//! `undo` has `kuorum keys` on the live history.

mod addresses;
mod agreement;
pub(crate) mod auto_join;
mod catch_up;
mod closed_port;
mod copies;
mod corruption;
mod discovery;
mod divergence;
mod drills;
mod faults;
mod follow;
mod forcing;
mod greedy;
mod key_history;
mod leases;
mod locks;
mod logins;
mod loss;
mod membership;
mod monitoring;
mod only_copy;
mod pods;
mod procedures;
mod repair;
mod replacement;
mod run_books;
mod second_cluster;
mod secured;
mod sites;
mod start_scripts;
mod takeover;
mod undo;
mod unknown_peers;
mod upgrade;
mod users;
mod volumes;
mod waiting;

use bytes::Bytes;
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::hang;
use kuorum_tests::kv;

/// The value of a key. Empty when there is none.
async fn get(client: &mut Client, key: &str, serializable: bool) -> Result<String, tonic::Status> {
    let key = Bytes::from(key.to_owned());
    let answer = client.kv.range(pb::RangeRequest { key, serializable, ..pb::RangeRequest::default() }).await?;
    let value = answer.into_inner().kvs.pop().map(|kv| String::from_utf8_lossy(&kv.value).into_owned());
    Ok(value.unwrap_or_default())
}

/// A watcher of one key through one member.
struct Watching {
    responses: tonic::Streaming<pb::WatchResponse>,
    waiting: std::collections::VecDeque<i64>,
}

impl Watching {
    async fn open(client: &mut Client, key: &str, start_revision: i64) -> Watching {
        let responses =
            client.open_watch(pb::WatchCreateRequest { start_revision, ..kv::watch(key.to_owned(), "") }).await;
        Watching { responses, waiting: std::collections::VecDeque::new() }
    }

    /// Waits for the next event and returns its revision. An event that takes a minute counts as lost.
    async fn next_revision(&mut self) -> i64 {
        loop {
            if let Some(revision) = self.waiting.pop_front() {
                return revision;
            }
            let response = hang::timeout(std::time::Duration::from_secs(60), self.responses.message()).await;
            let response = response.expect("events come").expect("the stream goes on").expect("the stream goes on");
            assert!(!response.canceled, "{response:?}");
            self.waiting.extend(response.events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.mod_revision));
        }
    }
}
