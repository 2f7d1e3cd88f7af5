//! The keys that were deleted after a plan was made.
//!
//! A compare can't tell a key that was deleted since from one that was missing all along. So a restore watches for
//! deletes, and does not create such a key again. Before each batch, the watcher catches up with the batches that are
//! done. The deletes are recorded too, since they may be compacted before a rerun.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::Result;
use futures::FutureExt as _;
use kuorum_client::output;
use kuorum_proto::etcdserverpb::watch_client::WatchClient;
use kuorum_proto::etcdserverpb::watch_create_request::FilterType;
use kuorum_proto::etcdserverpb::watch_request::RequestUnion;
use kuorum_proto::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use kuorum_store::mvcc::key_range::KeyRange;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::cluster::{self, Cluster, Link, Retry};
use super::resume::{self, DeletionLog, Run, key_hash};

/// The most deleted keys that are remembered. Their hashes then take 18 MiB.
const KEYS_MAX: usize = 1_000_000;
/// A member may ignore a progress request while the watcher catches up, so it is repeated.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Deletions<'a> {
    cluster: &'a Cluster,
    /// Its start revision is where a new watcher continues.
    request: WatchCreateRequest,
    /// Deletes up to its plan do not count.
    run: Run,
    keys: HashSet<u64>,
    log: Option<DeletionLog>,
    watcher: Option<Watcher>,
    /// The newest revision that the cluster is known to have.
    revision: i64,
    /// Says why some deletes may be unknown.
    pub(super) warning: Option<String>,
    is_writing: bool,
}

struct Watcher {
    link: Link,
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    /// All deletes up to this revision have arrived.
    revision: i64,
}

impl<'a> Deletions<'a> {
    /// Reads the deletes in a range from a run's plan until now.
    pub(super) fn since(cluster: &'a Cluster, range: KeyRange<'_>, run: Run) -> Result<Self> {
        let wire = cluster::range_request(range);
        let planned_at = run.planned_at;
        let request = WatchCreateRequest {
            key: wire.key,
            range_end: wire.range_end,
            // A watcher of a future revision gets no progress notification.
            start_revision: planned_at,
            filters: vec![FilterType::Noput.into()],
            fragment: true,
            ..WatchCreateRequest::default()
        };
        let keys = resume::deleted_keys(run).into_iter().take(KEYS_MAX).collect();
        let mut deletions = Self {
            cluster,
            request,
            run,
            keys,
            log: None,
            watcher: None,
            revision: 0,
            warning: None,
            is_writing: false,
        };
        deletions.update().map(|()| deletions)
    }

    /// Records the deletes for a rerun, once the plan is printed and the writes begin.
    pub(super) fn record(&mut self) {
        self.is_writing = true;
        self.log = DeletionLog::create(self.run, self.keys.iter().copied());
    }

    /// Whether the key is known to be deleted. A collision of hashes would only cause a conflict.
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        !self.keys.is_empty() && self.keys.contains(&key_hash(key))
    }

    /// Notes the revision of a response. The next update waits for all deletes up to it.
    pub(super) fn observe(&mut self, revision: i64) {
        self.revision = self.revision.max(revision);
    }

    /// Takes in the deletes. After a failure or a new connection, it waits for all deletes until now.
    pub(super) fn update(&mut self) -> Result<()> {
        let mut retry = Retry::default();
        loop {
            let link = self.cluster.link();
            let watcher = match self.watcher.take().filter(|watcher| watcher.link.generation == link.generation) {
                Some(watcher) => Ok(watcher),
                None => {
                    self.revision = self.cluster.revision()?;
                    self.start_watcher(link.clone())
                }
            };
            match watcher.and_then(|watcher| self.catch_up(watcher)) {
                Ok(None) => {}
                Ok(watcher) => {
                    self.watcher = watcher;
                    return Ok(());
                }
                Err(status) => self.cluster.recover(&link, status, &mut retry)?,
            }
        }
    }

    fn start_watcher(&self, link: Link) -> Result<Watcher, Status> {
        let (requests, queue) = mpsc::channel(1);
        requests.try_send(request(RequestUnion::CreateRequest(self.request.clone()))).expect("the queue is empty");
        let mut client = WatchClient::new(link.service()).max_decoding_message_size(usize::MAX);
        let responses = self.cluster.wait(client.watch(ReceiverStream::new(queue)))?.into_inner();
        Ok(Watcher { link, requests, responses, revision: 0 })
    }

    /// Reads up to the known revision, and whatever else has arrived. Returns `None` if the watcher must be replaced.
    fn catch_up(&mut self, mut watcher: Watcher) -> Result<Option<Watcher>, Status> {
        loop {
            let response = match watcher.responses.message().now_or_never() {
                Some(response) => response?,
                None if watcher.revision >= self.revision => return Ok(Some(watcher)),
                None => self.cluster.wait(watcher.next_or_progress())?,
            };
            let response = response.ok_or_else(|| Status::unavailable("the watch has ended"))?;
            if !self.take(&response)? {
                return Ok(None);
            }
            if let Some(header) = response.header.filter(|_| !response.created && response.events.is_empty()) {
                watcher.revision = header.revision;
            }
        }
    }

    /// Returns false if a compaction has ended the watcher.
    fn take(&mut self, response: &WatchResponse) -> Result<bool, Status> {
        if response.compact_revision > 0 {
            if response.compact_revision > self.run.planned_at + 1 {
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
        let mut added = Vec::new();
        for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
            // The revision may go on in the next fragment.
            self.request.start_revision = kv.mod_revision;
            if self.keys.len() == KEYS_MAX {
                self.warn("over a million keys were deleted since the plan");
            } else if kv.mod_revision > self.run.planned_at {
                added.extend(Some(key_hash(&kv.key)).filter(|hash| self.keys.insert(*hash)));
            }
        }
        self.log.take_if(|log| !log.append(added));
        Ok(true)
    }

    /// The plan shows the warning. One that comes later is printed at once.
    fn warn(&mut self, cause: &str) {
        if self.warning.is_none() {
            self.warning = Some(format!("{cause}, so a key that somebody has deleted since may be created again"));
            if self.is_writing {
                output::warn(self.warning.as_slice());
            }
        }
    }
}

impl Watcher {
    /// Asks for a progress notification until any response comes.
    async fn next_or_progress(&mut self) -> Result<Option<WatchResponse>, Status> {
        loop {
            // If the queue is full, a request is on its way. If it is closed, the stream says why.
            self.requests.try_send(request(RequestUnion::ProgressRequest(WatchProgressRequest {}))).ok();
            if let Ok(response) = tokio::time::timeout(PROGRESS_INTERVAL, self.responses.message()).await {
                return response;
            }
        }
    }
}

fn request(request: RequestUnion) -> WatchRequest {
    WatchRequest { request_union: Some(request) }
}
