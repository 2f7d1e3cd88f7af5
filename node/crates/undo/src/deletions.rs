//! The keys that were deleted after a plan was made.
//!
//! A compare can't tell a key that was deleted since from one that was missing all along. So a restore watches for
//! deletes, and does not create such a key again. Before each batch, the watcher catches up with the batches that are
//! done. The deletes are recorded too, since they may be compacted before a rerun.

use std::collections::HashSet;

use anyhow::Result;
use futures::FutureExt as _;
use kuorum_client::output;
use kuorum_proto::etcdserverpb::watch_create_request::FilterType;
use kuorum_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use kuorum_store::mvcc::key_range::KeyRange;
use tonic::Status;

use super::cluster::{Cluster, Retry};
use super::resume::{self, DeletionLog, Run, key_hash};
use super::watch::{self, Watcher};

/// The most deleted keys that are remembered. Their hashes then take 18 MiB.
const KEYS_MAX: usize = 1_000_000;

pub(super) struct Deletions<'a> {
    cluster: &'a Cluster,
    /// Its start revision is where a new watcher continues.
    request: WatchCreateRequest,
    /// Deletes up to its plan do not count.
    run: Run,
    keys: HashSet<u64>,
    log: Option<DeletionLog>,
    watcher: Option<Watcher>,
    /// The watcher has delivered all deletes up to this revision.
    delivered: i64,
    /// The newest revision that the cluster is known to have.
    revision: i64,
    /// Says why some deletes may be unknown.
    pub(super) warning: Option<String>,
    is_writing: bool,
}

impl<'a> Deletions<'a> {
    /// Reads the deletes in a range from a run's plan until now.
    pub(super) fn since(cluster: &'a Cluster, range: KeyRange<'_>, run: Run) -> Result<Self> {
        // A watcher of a future revision gets no progress notification.
        let request = watch::request_for(range, run.planned_at);
        let request = WatchCreateRequest { filters: vec![FilterType::Noput.into()], ..request };
        let keys = resume::deleted_keys(run).into_iter().take(KEYS_MAX).collect();
        let mut deletions = Self {
            cluster,
            request,
            run,
            keys,
            log: None,
            watcher: None,
            delivered: 0,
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
                    (self.revision, self.delivered) = (self.cluster.revision()?, 0);
                    Watcher::start(self.cluster, link.clone(), &self.request)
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

    /// Reads up to the known revision, and whatever else has arrived. Returns `None` if the watcher must be replaced.
    fn catch_up(&mut self, mut watcher: Watcher) -> Result<Option<Watcher>, Status> {
        loop {
            let response = match watcher.responses.message().now_or_never() {
                Some(response) => response?,
                None if self.delivered >= self.revision => return Ok(Some(watcher)),
                None => self.cluster.wait(watcher.next_or_progress())?,
            };
            let response = watch::checked(response)?;
            if !self.take(&response) {
                return Ok(None);
            }
            self.delivered = watch::progress_of(&response).unwrap_or(self.delivered);
        }
    }

    /// Returns false if a compaction has ended the watcher.
    fn take(&mut self, response: &WatchResponse) -> bool {
        if response.compact_revision > 0 {
            if response.compact_revision > self.run.planned_at + 1 {
                self.warn("some of the history since the plan is compacted");
            }
            self.request.start_revision = response.compact_revision;
            return false;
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
        true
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
