//! Tells how far each member has come with a Raft entry that one of them can't apply.

use futures::future::join_all;
use kuorum_proto::kuorum::v1::{EntryRequest, EntryResponse, EntryState};
use kuorum_state::apply;
use kuorum_state::refusal::Refusal;
use kuorum_wal::Index;
use tokio::time::timeout;

use super::{ANSWER_TIMEOUT, Repair, call, others};
use crate::service::peer_rpc::PeerMethod;
use crate::service::{Node, Result};

/// The entry at which this member's apply waits.
#[derive(Clone)]
pub struct BlockedEntry {
    pub index: Index,
    pub cause: String,
    /// `Waiting` or `GivenUp`. `NotReached` if the store has failed as a whole.
    pub state: EntryState,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PeerProgress {
    Unreachable,
    /// It runs a build without repair, which would have exited if it could not apply the entry.
    OldBuild,
    At(EntryState),
}

impl Repair {
    pub fn set_blocked(&self, entry: Option<BlockedEntry>) {
        *self.0.blocked.lock() = entry;
    }

    /// Asks all other members. `None` while this one does not serve its peers.
    pub fn progress_of_peers(&self, index: Index) -> Option<Vec<PeerProgress>> {
        self.run(|node| async move {
            let (node, request) = (&node, &EntryRequest { index: index.get() });
            let ask = |member| async move {
                match timeout(ANSWER_TIMEOUT, call::<EntryResponse>(node, member, PeerMethod::Entry, request)).await {
                    Ok(Ok(Some(response))) => PeerProgress::At(response.state()),
                    Ok(Ok(None)) => PeerProgress::OldBuild,
                    Ok(Err(_)) | Err(_) => PeerProgress::Unreachable,
                }
            };
            join_all(others(node).into_iter().map(ask)).await
        })
    }
}

pub(in crate::service) async fn entry_local(node: &Node, request: &EntryRequest) -> Result<EntryResponse> {
    let index = Index::new(request.index);
    let state = if node.consensus.status().applied >= index {
        // No later entry is refused before the asking member has passed this one.
        let refused = apply::last_unreadable(&node.store.get()).map_err(|it| Refusal::Internal(it.to_string()))?;
        if refused == Some(index) { EntryState::Refused } else { EntryState::Applied }
    } else {
        let blocked = node.repair.0.blocked.lock();
        blocked.as_ref().filter(|entry| entry.index == index).map_or(EntryState::NotReached, |entry| entry.state)
    };
    Ok(EntryResponse { state: state.into() })
}
