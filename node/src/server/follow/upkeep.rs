//! The follower's background thread: compacts the copy, checkpoints its index, and compares its hash with etcd's.
//!
//! A takeover does not wait for this thread. It ends after the work at hand.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, TryRecvError, bounded};
use kuorum_base::clock::{Stopwatch, throttle};
use kuorum_base::warn;
use kuorum_config::Config;
use kuorum_maintenance::background::corruption::HashReply;
use kuorum_maintenance::background::disk::bytes_to_free;
use kuorum_net::tls::TlsCredentials;
use kuorum_state::cluster::Member;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{ReadError, Store};
use kuorum_store::storage::StorageError;

use super::replica::Replica;
use super::status::Hashes;
use crate::server::hashes::PeerHashClient;
use crate::server::new_runtime;

const TICK: Duration = Duration::from_millis(100);
/// The pause between two comparisons. Each makes etcd read its whole database, and that takes at most 1/N of the time.
const HASH_INTERVAL_MIN: Duration = Duration::from_secs(10);
const HASH_TIME_DIVISOR: u32 = 50;
/// The same after a comparison that did not find them equal.
const HASH_RETRY_MIN: Duration = Duration::from_secs(1);
const HASH_RETRY_DIVISOR: u32 = 2;
/// The comparisons in a row that may give no verdict before that is reported.
const UNDECIDED_MAX: u32 = 10;
const HASH_TIMEOUT: Duration = Duration::from_secs(600);
/// The changes after which the index is checkpointed, as in a member.
const INDEX_CHANGES_MAX: u64 = 500_000;

pub(super) struct Upkeep {
    /// Dropping it ends the thread.
    stop: Sender<()>,
    hashes: Receiver<(Hashes, Revision)>,
    may_hash: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

struct UpkeepThread {
    store: Store,
    quota_bytes: Option<u64>,
    compaction_pause: Duration,
    client: PeerHashClient,
    etcd: Member,
    stopped: Receiver<()>,
    hashes: Sender<(Hashes, Revision)>,
    may_hash: Arc<AtomicBool>,
}

impl Upkeep {
    pub(super) fn new(config: &Config, replica: &Replica, credentials: TlsCredentials) -> Result<Self> {
        let ((stop, stopped), (found, hashes)) = (bounded(0), bounded(1));
        let (identity, may_hash) = (replica.identity, Arc::new(AtomicBool::new(false)));
        let peer_urls = crate::server::url_texts(&config.cluster.advertise_peer_urls);
        let upkeep = UpkeepThread {
            store: replica.store.clone(),
            quota_bytes: config.limits.quota_bytes,
            compaction_pause: config.compaction.pause,
            client: PeerHashClient::new(replica.members.clone(), identity.member_id, identity.cluster_id, credentials),
            // A member that has just joined may not have applied its own addition.
            etcd: replica.members.get(identity.member_id).unwrap_or(Member::unstarted(
                identity.member_id,
                peer_urls,
                false,
            )),
            stopped,
            hashes: found,
            may_hash: Arc::clone(&may_hash),
        };
        let thread = thread::Builder::new().name("follow-upkeep".into()).spawn(move || upkeep.run())?;
        Ok(Self { stop, hashes, may_hash, thread })
    }

    /// Hashes can be compared only while the copy has caught up: etcd may have compacted an older revision.
    pub(super) fn allow_hashes(&self, is_allowed: bool) {
        self.may_hash.store(is_allowed, Ordering::Relaxed);
    }

    /// The result of a new comparison, and its revision.
    pub(super) fn take_hashes(&self) -> Option<(Hashes, Revision)> {
        self.hashes.try_recv().ok()
    }

    /// Waits for the thread, which then no longer holds the store.
    pub(super) fn stop(self) {
        drop((self.stop, self.hashes));
        crate::server::join(self.thread);
    }
}

impl UpkeepThread {
    fn run(self) {
        throttle::lower_priority(throttle::NICENESS);
        let (mut hashed, mut pause, mut undecided) = (Stopwatch::start(), Duration::ZERO, 0);
        let (mut last_warning, mut has_failed) = (String::new(), false);
        while self.stopped.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
            if self.may_hash.load(Ordering::Relaxed) && hashed.elapsed() >= pause {
                // Both sides keep the hashes of their last compactions, and a later compaction does not disturb those.
                let kept = self.store.compaction_hashes().last().map(|kept| Revision(kept.hash_revision));
                let kept = kept.filter(|_| undecided % 2 == 1);
                let (begun, revision) = (Stopwatch::start(), kept.unwrap_or_else(|| self.store.revision()));
                let found = match self.compare_hashes(revision, kept) {
                    _ if self.is_stopped() => return,
                    Ok(None) if undecided == UNDECIDED_MAX => Err(anyhow!("etcd compacts during each comparison")),
                    found => found,
                };
                let found = found.unwrap_or_else(|error| {
                    warn!("the hashes can't be compared", error = format!("{error:#}"));
                    Some(Hashes::Unavailable)
                });
                undecided = if found.is_none() { undecided + 1 } else { 0 };
                pause = match found {
                    Some(Hashes::Agree) => HASH_INTERVAL_MIN.max(HASH_TIME_DIVISOR * begun.elapsed()),
                    // The first failure may be that of a busy moment.
                    Some(Hashes::Unavailable) if has_failed => {
                        HASH_INTERVAL_MIN.max(HASH_RETRY_DIVISOR * begun.elapsed())
                    }
                    Some(_) | None => HASH_RETRY_MIN.max(HASH_RETRY_DIVISOR * begun.elapsed()),
                };
                (hashed, has_failed) = (Stopwatch::start(), found == Some(Hashes::Unavailable));
                if found.is_some_and(|found| self.hashes.send((found, revision)).is_err()) {
                    return;
                }
            }
            let warning = self.maintain().err().map(|error| error.to_string()).unwrap_or_default();
            if !warning.is_empty() && warning != last_warning {
                warn!("the copy of etcd's data can't be compacted or checkpointed", error = warning.clone());
            }
            last_warning = warning;
        }
    }

    fn is_stopped(&self) -> bool {
        self.stopped.try_recv() == Err(TryRecvError::Disconnected)
    }

    fn maintain(&self) -> Result<(), StorageError> {
        let store = &self.store;
        let removed = store.compact_physically(store.compacted(), &mut || thread::sleep(self.compaction_pause))?;
        // The member must not begin above its quota.
        if removed.records_removed > 0 && bytes_to_free(store, self.quota_bytes) > 0 {
            store.defragment()?;
        }
        if store.changes_since_checkpoint() >= INDEX_CHANGES_MAX || store.checkpointed() == Revision(0) {
            store.checkpoint_index()?;
        }
        Ok(())
    }

    /// Returns `None` if a compaction keeps the hashes from being comparable.
    fn compare_hashes(&self, revision: Revision, kept: Option<Revision>) -> Result<Option<Hashes>> {
        // For a compacted revision etcd may answer with the hash of that compaction. 0 is the current revision, of each side.
        let at = kept.unwrap_or(if revision == self.store.compacted() { Revision(0) } else { revision });
        let (own, etcd) = thread::scope(|scope| {
            let own =
                thread::Builder::new().name("follow-hash".into()).spawn_scoped(scope, || self.store.hash(at.0))?;
            let etcd = self.request_hash(at);
            anyhow::Ok((own.join().expect("a panic ends the process"), etcd))
        })?;
        let (own, hash, compacted) = match (own, etcd) {
            (Ok(own), Ok(HashReply::Hash { hash, compacted })) => (own, hash, compacted),
            (Err(ReadError::Refused(_)), _) => return Ok(None),
            (_, Err(error)) if format!("{error:#}").contains("compacted") => return Ok(None),
            (Err(error), _) => return Err(error.into()),
            (_, Err(error)) => return Err(error),
            (_, Ok(HashReply::Damaged(text))) => return Err(anyhow!("etcd can't hash its data: {text}")),
            (_, Ok(HashReply::Nothing)) => return Ok(None),
        };
        // etcd 3.4 and 3.5 report 0 or -1 before the first compaction.
        Ok(match (own.compact_revision.max(0) == compacted.max(0), own.hash == hash) {
            (true, true) => Some(Hashes::Agree),
            (true, false) if at == revision || self.stays_at(revision) => Some(Hashes::Differ),
            _ => None,
        })
    }

    /// Whether etcd has no later revision. The copy would get it within the wait.
    fn stays_at(&self, revision: Revision) -> bool {
        thread::sleep(HASH_RETRY_MIN);
        self.may_hash.load(Ordering::Relaxed) && self.store.revision() == revision
    }

    /// Asks etcd's peer endpoint, which needs no user.
    fn request_hash(&self, at: Revision) -> Result<HashReply> {
        let stopped = async {
            while !self.is_stopped() {
                tokio::time::sleep(TICK).await;
            }
        };
        new_runtime()?.block_on(async {
            tokio::select! {
                reply = tokio::time::timeout(HASH_TIMEOUT, self.client.request_from(&self.etcd, at)) => {
                    reply.context("etcd does not answer in time")?
                }
                () = stopped => Ok(HashReply::Nothing),
            }
        })
    }
}
