//! The wait queue behind locks and elections. The oldest key under a name is the holder. When it is deleted, the next
//! follows.
//!
//! As in etcd's client library, a candidate is a key `NAME/LEASE`, attached to that lease. So server-side and
//! client-side candidates meet in the same election. All steps use the ordinary services, with the caller's rights and
//! limits. Only the key of a caller that has gone is deleted with the cluster's rights ([`guard`]).
//!
//! [`candidate`] and [`removal`] decide the steps, and this module runs them.

mod candidate;
mod guard;
mod keys;
#[cfg(test)]
mod model;
mod removal;

use std::sync::Arc;

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{
    LeaseGrantRequest, RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest,
    WatchRequest, WatchResponse, watch_request,
};
use kuorum_proto::mvccpb::event;
use kuorum_state::lease::LeaseId;
use kuorum_state::limit::Limit;
use kuorum_state::refusal::Refusal;
use kuorum_state::watch::{WatchRequests, WatchResponses};
use prost::Message;

pub(super) use self::candidate::Candidate;
use self::candidate::{KeyEnd, Step, Victory};
use self::guard::QueueGuard;
pub(crate) use self::guard::wait_for_cleanups;
pub(super) use self::keys::{QueueKey, WaitQueue, put};
use self::removal::{Progress, Removal, Removed};
use super::caller::Caller;
use super::encoded::EncodedResponse;
use super::{Node, Result, kv, lease, watch};

/// The txns of one attempt to delete a key. A delete is repeated if somebody has written the key since it was read.
const REMOVAL_TXNS_MAX: usize = 16;
/// The TTL of the lease that the server grants to a caller without one (etcd: defaultSessionTTL).
const DEFAULT_TTL_SECONDS: i64 = 60;

/// An in-process client that calls the services as `caller`. Cheap to clone.
#[derive(Clone)]
pub(super) struct LocalClient {
    pub(super) node: Arc<Node>,
    pub(super) caller: Arc<Caller>,
}

/// The answers to a waiter whose key is gone.
pub(super) struct LossRefusals {
    pub(super) lease_ended: Refusal,
    pub(super) key_deleted: Refusal,
}

/// Wraps a refusal so that it loses its code, as in etcd. Refusals by plugins keep theirs, since etcd has no such
/// refusals.
pub(super) fn wrap_refusal(refusal: Refusal) -> Refusal {
    match refusal {
        Refusal::Denied(_) | Refusal::NoVerdict(_) => refusal,
        other => Refusal::ConcurrencyRequest(Box::new(other)),
    }
}

/// Undoes [`wrap_refusal`].
pub(super) fn unwrapped(refusal: &Refusal) -> &Refusal {
    match refusal {
        Refusal::ConcurrencyRequest(inner) => inner,
        other => other,
    }
}

/// Decodes a service's encoded response.
pub(super) fn decoded<M: Message + Default>(encoded: EncodedResponse) -> Result<M> {
    let EncodedResponse { first, rest, lazy_rest: None, .. } = encoded else { return Err(Refusal::ResponseTooLarge) };
    let whole = if rest.is_empty() { first } else { [&[first][..], &rest].concat().concat().into() };
    M::decode(whole).map_err(|error| Refusal::Internal(error.to_string()))
}

impl LocalClient {
    pub(super) async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse> {
        decoded(kv::txn(Arc::clone(&self.node), Arc::clone(&self.caller), txn).await.map_err(wrap_refusal)?)
    }

    pub(super) async fn range(&self, range: RangeRequest) -> Result<RangeResponse> {
        decoded(kv::range(Arc::clone(&self.node), Arc::clone(&self.caller), range).await.map_err(wrap_refusal)?)
    }

    /// Returns the caller's lease, or grants one.
    pub(super) async fn lease(&self, named: i64) -> Result<i64> {
        if named != 0 {
            return Ok(named);
        }
        let grant = LeaseGrantRequest { ttl: DEFAULT_TTL_SECONDS, id: 0 };
        Ok(lease::grant(Arc::clone(&self.node), Arc::clone(&self.caller), grant).await.map_err(wrap_refusal)?.id)
    }

    /// Waits until the candidate's key is the oldest. If the call fails or is canceled meanwhile, the key is withdrawn.
    pub(super) async fn win(&self, candidate: Candidate, loss: LossRefusals) -> Result<Victory> {
        let mut guard = QueueGuard::new(self.clone(), candidate);
        loop {
            match guard.candidate.step() {
                Step::Write(txn) => {
                    let has_joined = guard.candidate.has_joined();
                    guard = match guard.write(txn).await {
                        Err(refusal) if has_joined && *unwrapped(&refusal) == Refusal::LeaseNotFound => {
                            return Err(loss.lease_ended);
                        }
                        written => written?,
                    };
                }
                Step::Read(txn) => guard.candidate.advance(&self.txn(txn).await?),
                Step::Watch { key, revision } => guard.candidate.wake(self.watch_until_deleted(key, revision).await?),
                Step::Lost if self.node.leases.exists(LeaseId(guard.candidate.lease())) => return Err(loss.key_deleted),
                Step::Lost => return Err(loss.lease_ended),
                Step::Won(victory) => return Ok(victory),
                Step::TooManyJoins => return Err(wrap_refusal(Refusal::TooManyRequests(Limit::Contention))),
            }
        }
    }

    /// `None` if the revision is compacted.
    async fn watch_until_deleted(&self, key: Bytes, revision: i64) -> Result<Option<KeyEnd>> {
        let mut watch = LocalWatch::of(self, key, Bytes::new(), revision);
        let mut was_written = false;
        while let Some(response) = watch.next().await? {
            for event in response.events {
                if event.r#type() == event::EventType::Delete {
                    return Ok(Some(KeyEnd {
                        revision: event.kv.map_or(0, |deleted| deleted.mod_revision),
                        was_written,
                    }));
                }
                was_written = true;
            }
        }
        Ok(None)
    }

    /// Deletes a key for its holder. With a create revision, it spares a key that was recreated since.
    pub(super) async fn release(&self, key: Bytes, create_revision: Option<i64>) -> Result<Option<ResponseHeader>> {
        match self.remove(&mut Removal::release(key, create_revision)).await? {
            Removed::Done(header) => Ok(header),
            Removed::MayBeHeld => unreachable!("a release deletes the oldest key too"),
        }
    }

    async fn remove(&self, removal: &mut Removal) -> Result<Removed> {
        for _ in 0..REMOVAL_TXNS_MAX {
            if let Progress::Ended(removed) = removal.advance(&self.txn(removal.request()).await?) {
                return Ok(removed);
            }
            // If the read saw a later win, the client had canceled before. The first yield lets the connection read
            // that, and at the second the call is dropped.
            tokio::task::yield_now().await;
            tokio::task::yield_now().await;
        }
        Err(wrap_refusal(Refusal::TooManyRequests(Limit::Contention)))
    }
}

pub(super) struct LocalWatch {
    /// Dropping this half would close the stream.
    _requests: WatchRequests,
    responses: WatchResponses,
}

impl LocalWatch {
    pub(super) fn of(client: &LocalClient, key: Bytes, range_end: Bytes, start_revision: i64) -> Self {
        let (requests, responses) = client.node.watch.open();
        let create = WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() };
        let request_union = Some(watch_request::RequestUnion::CreateRequest(create));
        let request = WatchRequest { request_union };
        watch::handle(&client.node, &client.caller, &requests, request, watch::OnEndedLogin::RefuseWatcher);
        Self { _requests: requests, responses }
    }

    /// The next events. `None` if some are compacted, and the caller has to read the keys again.
    pub(super) async fn next(&mut self) -> Result<Option<WatchResponse>> {
        let response = self.responses.next().await.ok_or(Refusal::Stopped)?.decode();
        match response.canceled {
            false => Ok(Some(response)),
            true if response.compact_revision != 0 => Ok(None),
            true => Err(Refusal::WatchCancelled(response.cancel_reason)),
        }
    }
}
