//! Replication and membership. Members must agree, survive the loss of some, and refuse changes without a quorum.

pub(crate) mod auto_join;
pub(crate) mod closed_peer_port;
mod consistency;
mod discovery;
mod faults;
mod leases;
mod locks;
mod member_loss;
mod member_replace;
mod membership;
pub(crate) mod moved_peer_urls;
pub(crate) mod second_cluster;
pub(crate) mod snapshot_transfer;
pub(crate) mod unknown_peers;

use bytes::Bytes;
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::hang;
use kuorum_tests::kv;

/// The value of a key. Empty when there is none.
pub(crate) async fn get(client: &mut Client, key: &str, serializable: bool) -> Result<String, tonic::Status> {
    let key = Bytes::from(key.to_owned());
    let answer = client.kv.range(pb::RangeRequest { key, serializable, ..pb::RangeRequest::default() }).await?;
    let value = answer.into_inner().kvs.pop().map(|kv| String::from_utf8_lossy(&kv.value).into_owned());
    Ok(value.unwrap_or_default())
}

/// A watcher of one key through one member.
pub(crate) struct Watching {
    responses: tonic::Streaming<pb::WatchResponse>,
    waiting: std::collections::VecDeque<i64>,
}

impl Watching {
    pub(crate) async fn open(client: &mut Client, key: &str, start_revision: i64) -> Watching {
        let responses =
            client.open_watch(pb::WatchCreateRequest { start_revision, ..kv::watch(key.to_owned(), "") }).await;
        Watching { responses, waiting: std::collections::VecDeque::new() }
    }

    /// Waits for the next event and returns its revision. An event that takes a minute counts as lost.
    pub(crate) async fn next_revision(&mut self) -> i64 {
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
