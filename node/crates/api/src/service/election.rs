//! The Election service. The oldest key under an election's name is the leader, with its proclaimed value
//! ([`super::wait_queue`]).

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use kuorum_base::bounds::KEY_BYTES_MAX;
use kuorum_proto::etcdserverpb::{ResponseHeader, TxnRequest};
use kuorum_proto::mvccpb::{KeyValue, event};
use kuorum_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use kuorum_state::refusal::{ConcurrencyError, Refusal};

use super::caller::Caller;
use super::wait_queue::{Candidate, LocalClient, LocalWatch, LossRefusals, QueueKey, WaitQueue, put};
use super::{Node, Result};

/// Responds once the caller is the leader.
pub(crate) async fn campaign(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: CampaignRequest,
) -> Result<CampaignResponse> {
    let CampaignRequest { name, lease, value } = request;
    // A field keeps the buffer of the whole message alive, which may be much larger.
    let [name, value] = [name, value].map(|part| Bytes::copy_from_slice(&part));
    let client = LocalClient { node, caller };
    let (queue, lease) = (WaitQueue::of(&name), client.lease(lease).await?);
    let not_leader = Refusal::Concurrency(ConcurrencyError::NotLeader);
    let loss = LossRefusals { lease_ended: not_leader.clone(), key_deleted: not_leader };
    let victory = client.win(Candidate::new(queue, lease, Some(value)), loss).await?;
    let QueueKey { key, create_revision } = victory.key;
    let leader = LeaderKey { name, key, rev: create_revision, lease };
    Ok(CampaignResponse { header: victory.join_header, leader: Some(leader) })
}

pub(crate) async fn proclaim(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: ProclaimRequest,
) -> Result<ProclaimResponse> {
    let LeaderKey { key, rev, lease, .. } =
        request.leader.ok_or(Refusal::Concurrency(ConcurrencyError::MissingLeaderKey))?;
    let client = LocalClient { node, caller };
    let lease = client.lease(lease).await?;
    let success = vec![put(&key, Some(request.value), lease)];
    let compare = vec![QueueKey { key, create_revision: rev }.exists()];
    let response = client.txn(TxnRequest { compare, success, failure: Vec::new() }).await?;
    if !response.succeeded {
        return Err(Refusal::Concurrency(ConcurrencyError::NotLeader));
    }
    Ok(ProclaimResponse { header: response.header })
}

pub(crate) async fn resign(node: Arc<Node>, caller: Arc<Caller>, request: ResignRequest) -> Result<ResignResponse> {
    let LeaderKey { key, rev, .. } = request.leader.ok_or(Refusal::Concurrency(ConcurrencyError::MissingLeaderKey))?;
    Ok(ResignResponse { header: LocalClient { node, caller }.release(key, Some(rev)).await? })
}

pub(crate) async fn leader(node: Arc<Node>, caller: Arc<Caller>, request: LeaderRequest) -> Result<LeaderResponse> {
    let mut response = LocalClient { node, caller }.range(WaitQueue::of(&request.name).oldest()).await?;
    let kv = response.kvs.pop().ok_or(Refusal::Concurrency(ConcurrencyError::NoLeader))?;
    Ok(LeaderResponse { header: response.header, kv: Some(kv) })
}

/// Follows an election: every leader, and every value that it proclaims.
pub struct ElectionObserver {
    client: LocalClient,
    queue: WaitQueue,
    /// Watches the leader's key. `None` when the leader has to be looked up.
    events: Option<LocalWatch>,
    /// Values that arrived in one batch and are not sent yet.
    waiting: VecDeque<LeaderResponse>,
}

impl ElectionObserver {
    pub(crate) async fn begin(node: Arc<Node>, caller: Arc<Caller>, request: LeaderRequest) -> Result<Self> {
        if request.name.len() > KEY_BYTES_MAX {
            // No candidate can have such a name, and it would stay in memory while the client waits.
            return Err(Refusal::KeyTooLarge);
        }
        let (client, queue) = (LocalClient { node, caller }, WaitQueue::of(&request.name));
        Ok(Self { client, queue, events: None, waiting: VecDeque::new() })
    }

    pub(crate) async fn next(&mut self) -> Result<LeaderResponse> {
        loop {
            if let Some(response) = self.waiting.pop_front() {
                return Ok(response);
            }
            let Some(events) = &mut self.events else {
                if let Some((header, kv)) = self.find_leader().await? {
                    let from = header.revision + 1;
                    self.events = Some(LocalWatch::of(&self.client, kv.key.clone(), Bytes::new(), from));
                    return Ok(LeaderResponse { header: Some(header), kv: Some(kv) });
                }
                continue;
            };
            let Some(response) = events.next().await? else {
                self.events = None;
                continue;
            };
            for event in response.events {
                if event.r#type() == event::EventType::Delete {
                    self.events = None;
                    break;
                }
                self.waiting.push_back(LeaderResponse { header: response.header, kv: event.kv });
            }
        }
    }

    /// Returns the leader, or waits for the first candidate. `None` means that the caller has to retry.
    async fn find_leader(&self) -> Result<Option<(ResponseHeader, KeyValue)>> {
        let mut response = self.client.range(self.queue.oldest()).await?;
        let mut header = response.header.unwrap_or_default();
        if let Some(kv) = response.kvs.pop() {
            return Ok(Some((header, kv)));
        }
        let mut events = LocalWatch::of(&self.client, self.queue.prefix.clone(), self.queue.end(), header.revision);
        while let Some(response) = events.next().await? {
            let first = response.events.into_iter().find(|event| event.r#type() == event::EventType::Put);
            if let Some(kv) = first.and_then(|event| event.kv) {
                // The batch may hold more events. The next watch delivers them.
                header.revision = kv.mod_revision;
                return Ok(Some((header, kv)));
            }
        }
        Ok(None)
    }
}
