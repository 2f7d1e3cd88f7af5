//! The keys that were deleted after a plan was made.
//!
//! A compare can't tell a key that was deleted since from one that was missing all along. So a restore watches for deletes,
//! and does not create such a key again. It misses a delete only while the key's own batch is in flight.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use anyhow::Result;
use futures::FutureExt as _;
use kuorum_proto::etcdserverpb::watch_client::WatchClient;
use kuorum_proto::etcdserverpb::watch_create_request::FilterType;
use kuorum_proto::etcdserverpb::watch_request::RequestUnion;
use kuorum_proto::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use kuorum_store::mvcc::key_range::KeyRange;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::cluster::{self, Cluster, Link, Retry};
use crate::client::output;

/// The most deleted keys that are remembered. Their hashes then take 18 MiB.
const KEYS_MAX: usize = 1_000_000;
/// A member may ignore a progress request while the watcher catches up, so it is repeated.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Deletions<'a> {
    cluster: &'a Cluster,
    /// Its start revision is where a new watcher continues.
    request: WatchCreateRequest,
    /// Deletes up to this revision do not count.
    planned_at: i64,
    hasher: RandomState,
    keys: HashSet<u64>,
    watcher: Option<Watcher>,
    has_warned: bool,
}

struct Watcher {
    link: Link,
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl<'a> Deletions<'a> {
    /// Reads the deletes in a range from a revision until now.
    pub(super) fn since(cluster: &'a Cluster, range: KeyRange<'_>, planned_at: i64) -> Result<Self> {
        let wire = cluster::range_request(range);
        let request = WatchCreateRequest {
            key: wire.key,
            range_end: wire.range_end,
            // A watcher of a future revision gets no progress notification.
            start_revision: planned_at,
            filters: vec![FilterType::Noput.into()],
            fragment: true,
            ..WatchCreateRequest::default()
        };
        let (hasher, keys) = (RandomState::new(), HashSet::new());
        let mut deletions = Self { cluster, request, planned_at, hasher, keys, watcher: None, has_warned: false };
        deletions.update().map(|()| deletions)
    }

    /// Whether the key is known to be deleted. A collision of hashes would only cause a conflict.
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.keys.contains(&self.hasher.hash_one(key))
    }

    /// Takes in the deletes that have arrived. After a failure or a new connection, it waits for all deletes until now.
    pub(super) fn update(&mut self) -> Result<()> {
        let mut retry = Retry::default();
        loop {
            let link = self.cluster.link();
            let updated = match self.watcher.take().filter(|watcher| watcher.link.generation == link.generation) {
                Some(watcher) => self.drain(watcher),
                None => {
                    let current = self.cluster.revision()?;
                    self.catch_up(link.clone(), current)
                }
            };
            match updated {
                Ok(None) => {}
                Ok(watcher) => {
                    self.watcher = watcher;
                    return Ok(());
                }
                Err(status) => self.cluster.recover(&link, status, &mut retry)?,
            }
        }
    }

    /// Returns `None` if the watcher must be replaced.
    fn drain(&mut self, mut watcher: Watcher) -> Result<Option<Watcher>, Status> {
        while let Some(response) = watcher.responses.message().now_or_never() {
            if !self.take(&response?.ok_or_else(ended)?)? {
                return Ok(None);
            }
        }
        Ok(Some(watcher))
    }

    /// Starts a watcher, and reads up to a revision. Returns `None` if the watcher must be replaced.
    fn catch_up(&mut self, link: Link, revision: i64) -> Result<Option<Watcher>, Status> {
        let request = |request| WatchRequest { request_union: Some(request) };
        let (requests, queue) = mpsc::channel(1);
        requests.try_send(request(RequestUnion::CreateRequest(self.request.clone()))).expect("the queue is empty");
        let mut client = WatchClient::new(link.service()).max_decoding_message_size(usize::MAX);
        let responses = self.cluster.wait(client.watch(ReceiverStream::new(queue)))?.into_inner();
        let mut watcher = Watcher { link, requests, responses };
        loop {
            let response = self.cluster.wait(async {
                loop {
                    // If the queue is full, a request is on its way. If it is closed, the stream says why.
                    watcher.requests.try_send(request(RequestUnion::ProgressRequest(WatchProgressRequest {}))).ok();
                    if let Ok(response) = tokio::time::timeout(PROGRESS_INTERVAL, watcher.responses.message()).await {
                        return response?.ok_or_else(ended);
                    }
                }
            })?;
            if !self.take(&response)? {
                return Ok(None);
            }
            let is_progress = !response.created && response.events.is_empty();
            if is_progress && response.header.is_some_and(|header| header.revision >= revision) {
                return Ok(Some(watcher));
            }
        }
    }

    /// Returns false if a compaction has ended the watcher.
    fn take(&mut self, response: &WatchResponse) -> Result<bool, Status> {
        if response.compact_revision > 0 {
            if response.compact_revision > self.planned_at + 1 {
                self.warn("some of the history since the plan is compacted");
            }
            self.request.start_revision = response.compact_revision;
            return Ok(false);
        }
        if response.canceled {
            return Err(match response.cancel_reason.contains("permission denied") {
                true => Status::permission_denied("etcdserver: permission denied"),
                false => Status::unavailable(format!("the watch has ended: {}", response.cancel_reason)),
            });
        }
        for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
            // The revision may go on in the next fragment.
            self.request.start_revision = kv.mod_revision;
            if self.keys.len() == KEYS_MAX {
                self.warn("over a million keys were deleted since the plan");
            } else if kv.mod_revision > self.planned_at {
                self.keys.insert(self.hasher.hash_one(&kv.key[..]));
            }
        }
        Ok(true)
    }

    fn warn(&mut self, cause: &str) {
        if !std::mem::replace(&mut self.has_warned, true) {
            output::warn(&[format!("{cause}, so a key that somebody has deleted since may be created again")]);
        }
    }
}

fn ended() -> Status {
    Status::unavailable("the watch has ended")
}
