//! A guard for a caller's key in the queue of a lock or an election. It deletes the key if the call ends without acquiring,
//! because others would otherwise wait until the lease expires.
//!
//! By then the caller's token, permission or user may be gone, so the key is deleted with the cluster's rights. A [`Place`]
//! exists only for a key that the caller was permitted to write.
//!
//! A client may retry with the same lease and acquire through the same key. So a deletion that can run after such a retry
//! spares a key that is first in the queue.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kuorum_base::warn;
use kuorum_proto::etcdserverpb::{Compare, RequestOp, TxnRequest, TxnResponse, compare, request_op};
use kuorum_state::refusal::Refusal;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::{Asker, Line, Turn, created_at, found, revision_of};
use crate::service::{status, users};

/// Retries of a deletion, and the pause before each. Together they outlast several Raft elections.
const RETRIES_MAX: usize = 30;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Deletions that may wait for a retry. Further keys expire with their leases.
const RETRYING_MAX: usize = 10_000;
/// How often a stopping member checks whether all first attempts have ended.
const LEAVING_POLL: Duration = Duration::from_millis(5);

static RETRYING: Semaphore = Semaphore::const_new(RETRYING_MAX);
/// First deletion attempts in flight.
static LEAVING: AtomicUsize = AtomicUsize::new(0);

/// A key in a queue. Dropping the guard deletes the key, unless it is [kept](Place::keep).
pub(in crate::service) struct Place {
    /// Has the cluster's rights.
    cleaner: Asker,
    line: Line,
    turn: Turn,
    stage: Stage,
}

#[derive(Clone, Copy)]
enum Stage {
    /// This call has created the key, and does not wait yet.
    Created,
    Waiting,
    /// The key belongs to an earlier call, or the caller has acquired the lock or won the election.
    Kept,
}

impl Asker {
    /// Runs a txn that creates `key` on success, and otherwise reads it as its first operation. The txn continues if the caller
    /// cancels, since only its response tells whether there is a key to delete.
    pub(in crate::service) async fn enter(
        &self,
        line: Line,
        key: Bytes,
        txn: TxnRequest,
    ) -> Result<(Place, TxnResponse), Refusal> {
        let asker = self.clone();
        let entered = tokio::spawn(async move {
            let response = asker.txn(txn).await?;
            let known = if response.succeeded { None } else { found(&response, 0) };
            let create_revision = known.map_or(revision_of(response.header.as_ref()), |known| known.create_revision);
            let cleaner =
                Asker { caller: users::for_cleanup(&asker.node, &asker.caller), node: Arc::clone(&asker.node) };
            let stage = if response.succeeded { Stage::Created } else { Stage::Kept };
            Ok((Place { cleaner, line, turn: Turn { key, create_revision }, stage }, response))
        });
        entered.await.map_err(|_| Refusal::Stopped)?
    }
}

impl Place {
    pub(in crate::service) fn turn(&self) -> &Turn {
        &self.turn
    }

    pub(super) fn begin_waiting(&mut self) -> (&Line, &Turn) {
        self.stage = Stage::Waiting;
        (&self.line, &self.turn)
    }

    /// Disarms the guard, because the caller is about to learn that it has acquired.
    pub(in crate::service) fn keep(mut self) -> Turn {
        self.stage = Stage::Kept;
        self.turn.clone()
    }

    /// Deletes the key if an older one is in the queue.
    fn deletion_unless_first(&self) -> TxnRequest {
        let none_is_older = Compare {
            result: compare::CompareResult::Greater.into(),
            range_end: self.line.end(),
            ..created_at(&self.line.prefix, self.turn.create_revision - 1)
        };
        let deletion = RequestOp { request: Some(request_op::Request::RequestTxn(self.turn.deletion())) };
        TxnRequest { compare: vec![none_is_older], success: Vec::new(), failure: vec![deletion] }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let first = match self.stage {
            Stage::Created => self.deletion_unless_first(),
            Stage::Waiting => self.turn.deletion(),
            Stage::Kept => return,
        };
        // Without a runtime the process is exiting, and the key expires with its lease.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(give_up(self.cleaner.clone(), first, self.deletion_unless_first(), Leaving::begin()));
        }
    }
}

async fn give_up(cleaner: Asker, first: TxnRequest, again: TxnRequest, leaving: Leaving) {
    let mut outcome = cleaner.txn(first).await;
    drop(leaving);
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
            error = status::text(&refusal).into_owned()
        );
    }
}

fn is_transient(refusal: &Refusal) -> bool {
    match refusal {
        Refusal::InTurn(refusal) => is_transient(refusal),
        other => matches!(
            other,
            Refusal::NoLeader
                | Refusal::LeaderChanged
                | Refusal::Timeout
                | Refusal::TooManyRequests
                | Refusal::StalePolicy
                | Refusal::StaleReads
                | Refusal::Unjudged(_)
        ),
    }
}

/// Counts a first deletion attempt until dropped.
struct Leaving;

impl Leaving {
    fn begin() -> Leaving {
        LEAVING.fetch_add(1, Ordering::AcqRel);
        Leaving
    }
}

impl Drop for Leaving {
    fn drop(&mut self) {
        LEAVING.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Waits until the deletion of each canceled caller's key has been attempted once.
pub(crate) async fn all_have_left() {
    while LEAVING.load(Ordering::Acquire) > 0 {
        tokio::time::sleep(LEAVING_POLL).await;
    }
}
