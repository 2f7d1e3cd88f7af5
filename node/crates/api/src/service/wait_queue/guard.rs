//! Withdraws the key of a Lock or Campaign call that ends without winning. Others would otherwise wait until the lease
//! expires.
//!
//! By then the caller's token, permission or user may be gone. So a key that it is known to have written is deleted
//! with the cluster's rights.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kuorum_base::warn;
use kuorum_proto::etcdserverpb::TxnRequest;
use kuorum_state::refusal::Refusal;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::candidate::Candidate;
use super::removal::{Removal, Removed};
use super::{LocalClient, unwrapped};
use crate::service::{Result, authorization, errors};

/// Retries of a withdrawal, and the pause before each. Together they outlast a loss of the quorum of an hour.
const RETRIES_MAX: usize = 3_600;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Deletions that may wait for a retry. Further keys expire with their leases.
const RETRYING_MAX: usize = 10_000;
/// How often a stopping member checks whether all first attempts have ended.
const CLEANUP_POLL: Duration = Duration::from_millis(5);

static RETRYING: Semaphore = Semaphore::const_new(RETRYING_MAX);
/// First deletion attempts in flight.
static CLEANUPS: AtomicUsize = AtomicUsize::new(0);

/// Dropping it withdraws the candidate, unless that has won.
pub(super) struct QueueGuard {
    pub(super) candidate: Candidate,
    client: LocalClient,
    /// Has the cluster's rights, and the name that the caller had at its last write.
    cleaner: Option<LocalClient>,
}

impl QueueGuard {
    pub(super) fn new(client: LocalClient, candidate: Candidate) -> Self {
        Self { candidate, client, cleaner: None }
    }

    /// Runs a write of the candidate. It continues if the caller cancels, since only its response shows whether there
    /// is a key to delete.
    pub(super) async fn write(mut self, txn: TxnRequest) -> Result<Self> {
        let written = tokio::spawn(async move {
            let outcome = self.client.txn(txn).await;
            let response = outcome.inspect_err(|refusal| {
                if matches!(unwrapped(refusal), Refusal::Timeout | Refusal::LeaderChanged | Refusal::Compacted) {
                    self.candidate.doubt();
                }
            })?;
            self.candidate.advance(&response);
            let LocalClient { node, caller } = &self.client;
            self.cleaner =
                Some(LocalClient { node: Arc::clone(node), caller: authorization::for_cleanup(node, caller) });
            Ok(self)
        });
        written.await.map_err(|_| Refusal::Stopped)?
    }
}

impl Drop for QueueGuard {
    fn drop(&mut self) {
        // Without a runtime the process is exiting, and the key expires with its lease.
        let Some((removal, runtime)) = self.candidate.withdrawal().zip(Handle::try_current().ok()) else { return };
        let client = self.cleaner.take().filter(|_| removal.is_of_owner()).unwrap_or_else(|| self.client.clone());
        runtime.spawn(withdraw(client, removal, CleanupGuard::begin()));
    }
}

async fn withdraw(client: LocalClient, mut removal: Removal, cleanup: CleanupGuard) {
    let mut outcome = client.remove(&mut removal).await;
    drop(cleanup);
    if let Ok(_retrying) = RETRYING.try_acquire() {
        for _ in 0..RETRIES_MAX {
            if !outcome.as_ref().is_err_and(is_transient) {
                break;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
            outcome = client.remove(&mut removal).await;
        }
    }
    match outcome {
        Ok(Removed::MayBeHeld) => warn!(
            "a failed call may have won a lock or an election; the key stays until it is released or its lease ends",
            key = removal.key_text(),
            "remote-addr" = client.caller.peer
        ),
        Ok(Removed::Done(_)) => {}
        Err(refusal) => warn!(
            "the key of a waiter for a lock or an election stays until its lease ends",
            key = removal.key_text(),
            "remote-addr" = client.caller.peer,
            error = errors::text(&refusal).into_owned()
        ),
    }
}

fn is_transient(refusal: &Refusal) -> bool {
    matches!(
        unwrapped(refusal),
        Refusal::NoLeader
            | Refusal::LeaderChanged
            | Refusal::Timeout
            | Refusal::TooManyRequests(_)
            | Refusal::StalePolicy
            | Refusal::StaleReads
            | Refusal::NoVerdict(_)
    )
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
