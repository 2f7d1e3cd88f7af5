//! The keys that were deleted after a plan was made.
//!
//! For a transaction's compare, a key that was deleted since the plan looks like one that was missing all along. So a
//! restore watches for deletes, and does not create such a key again. Before each batch, the watcher catches up with
//! the batches that are done. The deletes are recorded in a file too, since they may be compacted before a rerun.
//!
//! A delete can still be missed, and its key created again, in two cases: it races with the batch that writes this
//! key, or it is compacted before any run has seen it. The second case gets a warning.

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

/// Tracks which keys of a range were deleted after the plan of a restore.
pub(super) struct Deletions<'a> {
    cluster: &'a Cluster,
    /// The request for a new watcher. Its start revision follows the delivered events.
    request: WatchCreateRequest,
    /// Deletes up to the plan of this run do not count.
    run: Run,
    key_hashes: HashSet<u64>,
    log: Option<DeletionLog>,
    watcher: Option<Watcher>,
    /// The watcher has delivered all deletes up to this revision.
    delivered_revision: i64,
    /// The newest revision that the cluster is known to have.
    cluster_revision: i64,
    /// The warning that some deletes may be unknown, with the reason.
    pub(super) warning: Option<String>,
    /// Whether the plan is printed, and the writes have begun.
    is_writing: bool,
}

impl<'a> Deletions<'a> {
    /// Reads the deletes in `range` from the plan of `run` until now, including those that earlier attempts recorded.
    pub(super) fn since(cluster: &'a Cluster, range: KeyRange<'_>, run: Run) -> Result<Self> {
        // The watch starts at the plan and not after it: a watcher of a future revision gets no progress notification.
        let mut request = watch::request_for(range, run.planned_at);
        request.filters.push(FilterType::Noput.into());
        let key_hashes = resume::deleted_keys(run).into_iter().take(KEYS_MAX).collect();

        let mut deletions = Self {
            cluster,
            request,
            run,
            key_hashes,
            log: None,
            watcher: None,
            delivered_revision: 0,
            cluster_revision: 0,
            warning: None,
            is_writing: false,
        };
        deletions.update()?;
        Ok(deletions)
    }

    /// Starts to record the deletes in a file, for a rerun. Call it once the plan is printed and the writes begin.
    pub(super) fn start_recording(&mut self) {
        self.is_writing = true;
        self.log = DeletionLog::create(self.run, self.key_hashes.iter().copied());
    }

    /// Returns true if the key is known to be deleted since the plan. A hash collision would only cause a conflict.
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        !self.key_hashes.is_empty() && self.key_hashes.contains(&key_hash(key))
    }

    /// Notes the revision of a response. The next update waits for all deletes up to it.
    pub(super) fn observe(&mut self, revision: i64) {
        self.cluster_revision = self.cluster_revision.max(revision);
    }

    /// Collects the deletes up to the newest observed revision, and retries after transient failures. If it needs a new
    /// watcher, it waits for all deletes until now.
    pub(super) fn update(&mut self) -> Result<()> {
        let mut retry = Retry::default();
        loop {
            let link = self.cluster.link();

            // A watcher on a connection that has been replaced is dropped.
            let reusable = self.watcher.take().filter(|watcher| watcher.link.generation == link.generation);
            let watcher = match reusable {
                Some(watcher) => Ok(watcher),
                None => {
                    self.cluster_revision = self.cluster.revision()?;
                    self.delivered_revision = 0;
                    Watcher::start(self.cluster, link.clone(), &self.request)
                }
            };

            match watcher.and_then(|watcher| self.catch_up(watcher)) {
                Ok(Some(watcher)) => {
                    self.watcher = Some(watcher);
                    return Ok(());
                }
                // A compaction has ended the watcher. The next round starts a new one.
                Ok(None) => {}
                Err(status) => self.cluster.recover(&link, status, &mut retry)?,
            }
        }
    }

    /// Reads the watcher's deletes up to the newest observed revision, and whatever else has arrived. Returns the
    /// watcher, or `None` if a compaction has ended it.
    fn catch_up(&mut self, mut watcher: Watcher) -> Result<Option<Watcher>, Status> {
        loop {
            let response = match watcher.responses.message().now_or_never() {
                Some(arrived) => arrived?,
                None if self.delivered_revision >= self.cluster_revision => return Ok(Some(watcher)),
                None => self.cluster.wait(watcher.next_or_progress())?,
            };
            let response = watch::check_response(response)?;

            if response.compact_revision > 0 {
                self.skip_compacted(response.compact_revision);
                return Ok(None);
            }

            self.add_deletes(&response);
            if let Some(revision) = watch::progress_of(&response) {
                self.delivered_revision = revision;
            }
        }
    }

    /// Lets the next watcher start at `compact_revision`. Warns if that skips revisions after the plan.
    fn skip_compacted(&mut self, compact_revision: i64) {
        if compact_revision > self.run.planned_at + 1 {
            self.warn("some of the history since the plan is compacted");
        }
        self.request.start_revision = compact_revision;
    }

    /// Remembers the keys that a watch response reports as deleted after the plan, and appends them to the file.
    fn add_deletes(&mut self, response: &WatchResponse) {
        let mut new_hashes = Vec::new();
        for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
            // A new watcher must repeat this revision, since it may go on in the next fragment.
            self.request.start_revision = kv.mod_revision;

            if self.key_hashes.len() == KEYS_MAX {
                self.warn("over a million keys were deleted since the plan, which is too many to track");
            } else if kv.mod_revision > self.run.planned_at {
                let hash = key_hash(&kv.key);
                if self.key_hashes.insert(hash) {
                    new_hashes.push(hash);
                }
            }
        }

        if let Some(log) = &mut self.log
            && log.append(&new_hashes).is_err()
        {
            self.log = None;
        }
    }

    /// Sets the warning that some deletes are unknown, unless it is set already. The plan shows this warning. If the
    /// plan is already printed, the warning is printed at once.
    fn warn(&mut self, cause: &str) {
        if self.warning.is_some() {
            return;
        }

        self.warning = Some(format!("{cause}, so a key that somebody has deleted since may be created again"));
        if self.is_writing {
            output::warn(self.warning.as_slice());
        }
    }
}
