//! A guard for a caller's key in the queue of a lock or an election. It deletes the key if the call ends without
//! acquiring, because others would otherwise wait until the lease expires.
//!
//! By then the caller's token, permission or user may be gone, so the key is deleted with the cluster's rights. A
//! [`QueueGuard`] exists only for a key that the caller was permitted to write.
//!
//! A client may retry with the same lease and acquire through the same key. So a deletion that can run after such a
//! retry spares a key that is first in the queue.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kuorum_base::warn;
use kuorum_proto::etcdserverpb::{Compare, RequestOp, TxnRequest, TxnResponse, compare, request_op};
use kuorum_state::refusal::Refusal;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::{LocalClient, QueueKey, WaitQueue, created_at, found, revision_of};
use crate::service::{Result, authorization, errors};

/// Retries of a deletion, and the pause before each. Together they outlast several Raft elections.
const RETRIES_MAX: usize = 30;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Deletions that may wait for a retry. Further keys expire with their leases.
const RETRYING_MAX: usize = 10_000;
/// How often a stopping member checks whether all first attempts have ended.
const CLEANUP_POLL: Duration = Duration::from_millis(5);

static RETRYING: Semaphore = Semaphore::const_new(RETRYING_MAX);
/// First deletion attempts in flight.
static CLEANUPS: AtomicUsize = AtomicUsize::new(0);

/// A key in a queue. Dropping the guard deletes the key, unless it is [kept](Self::keep).
pub(in crate::service) struct QueueGuard {
    /// Has the cluster's rights.
    cleaner: LocalClient,
    queue: WaitQueue,
    candidate: QueueKey,
    stage: GuardStage,
}

#[derive(Clone, Copy)]
enum GuardStage {
    /// This call has created the key, and does not wait yet.
    Created,
    Waiting,
    /// The key belongs to an earlier call, or the caller has acquired the lock or won the election.
    Kept,
}

impl LocalClient {
    /// Runs a txn that creates `key` on success, and otherwise reads it as its first operation. The txn continues if
    /// the caller cancels, since only its response tells whether there is a key to delete.
    pub(in crate::service) async fn enqueue(
        &self,
        queue: WaitQueue,
        key: Bytes,
        txn: TxnRequest,
    ) -> Result<(QueueGuard, TxnResponse)> {
        let client = self.clone();
        let entered = tokio::spawn(async move {
            let response = client.txn(txn).await?;
            let existing = if response.succeeded { None } else { found(&response, 0) };
            let create_revision =
                existing.map_or(revision_of(response.header.as_ref()), |existing| existing.create_revision);
            let cleaner = Self {
                caller: authorization::for_cleanup(&client.node, &client.caller),
                node: Arc::clone(&client.node),
            };
            let stage = if response.succeeded { GuardStage::Created } else { GuardStage::Kept };
            Ok((QueueGuard { cleaner, queue, candidate: QueueKey { key, create_revision }, stage }, response))
        });
        entered.await.map_err(|_| Refusal::Stopped)?
    }
}

impl QueueGuard {
    pub(in crate::service) fn candidate(&self) -> &QueueKey {
        &self.candidate
    }

    pub(super) fn begin_waiting(&mut self) -> (&WaitQueue, &QueueKey) {
        self.stage = GuardStage::Waiting;
        (&self.queue, &self.candidate)
    }

    /// Disarms the guard, because the caller is about to learn that it has acquired.
    pub(in crate::service) fn keep(mut self) -> QueueKey {
        self.stage = GuardStage::Kept;
        self.candidate.clone()
    }

    /// Deletes the key if an older one is in the queue.
    fn deletion_unless_first(&self) -> TxnRequest {
        let none_is_older = Compare {
            result: compare::CompareResult::Greater.into(),
            range_end: self.queue.end(),
            ..created_at(&self.queue.prefix, self.candidate.create_revision - 1)
        };
        let deletion = RequestOp { request: Some(request_op::Request::RequestTxn(self.candidate.deletion())) };
        TxnRequest { compare: vec![none_is_older], success: Vec::new(), failure: vec![deletion] }
    }
}

impl Drop for QueueGuard {
    fn drop(&mut self) {
        let first = match self.stage {
            GuardStage::Created => self.deletion_unless_first(),
            GuardStage::Waiting => self.candidate.deletion(),
            GuardStage::Kept => return,
        };
        // Without a runtime the process is exiting, and the key expires with its lease.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(delete_key(self.cleaner.clone(), first, self.deletion_unless_first(), CleanupGuard::begin()));
        }
    }
}

async fn delete_key(cleaner: LocalClient, first: TxnRequest, again: TxnRequest, cleanup: CleanupGuard) {
    let mut outcome = cleaner.txn(first).await;
    drop(cleanup);
    if let Ok(_retrying) = RETRYING.try_acquire() {
        for _ in 0..RETRIES_MAX {
            if !outcome.as_ref().is_err_and(is_transient) {
                break;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
            outcome = cleaner.txn(again.clone()).await;
        }
    }
    if let Err(refusal) = outcome {
        warn!(
            "the key of a waiter for a lock or an election stays until its lease ends",
            "remote-addr" = cleaner.caller.peer,
            error = errors::text(&refusal).into_owned()
        );
    }
}

fn is_transient(refusal: &Refusal) -> bool {
    match refusal {
        Refusal::ConcurrencyRequest(refusal) => is_transient(refusal),
        other => matches!(
            other,
            Refusal::NoLeader
                | Refusal::LeaderChanged
                | Refusal::Timeout
                | Refusal::TooManyRequests
                | Refusal::StalePolicy
                | Refusal::StaleReads
                | Refusal::NoVerdict(_)
        ),
    }
}

/// Counts a first deletion attempt until dropped.
struct CleanupGuard;

impl CleanupGuard {
    fn begin() -> Self {
        CLEANUPS.fetch_add(1, Ordering::AcqRel);
        Self
    }
}

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        CLEANUPS.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Waits until the deletion of each canceled caller's key has been attempted once.
pub(crate) async fn wait_for_cleanups() {
    while CLEANUPS.load(Ordering::Acquire) > 0 {
        tokio::time::sleep(CLEANUP_POLL).await;
    }
}
