//! `Keys/History`: the versions of one key.

use std::sync::Arc;

use kuorum_base::budget::BudgetUse;
use kuorum_proto::kuorum::v1::{HistoryRequest, HistoryResponse};
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::revision::Revision;

use super::{check_length, limit_of};
use crate::service::caller::Caller;
use crate::service::encoded::EncodedResponse;
use crate::service::reads::run_with_budget;
use crate::service::{Node, Result, authorization, refusal_of};

pub(crate) async fn history(node: Arc<Node>, caller: Arc<Caller>, request: HistoryRequest) -> Result<EncodedResponse> {
    let HistoryRequest { key, revision, limit } = request;
    check_length(&key)?;
    if key.is_empty() {
        return Err(Refusal::EmptyKey);
    }
    node.consensus.read_barrier().await?;
    let permit = authorization::permit_read(&node, &caller, &key, &[]).await?;
    let (store, budget) = (node.store.get(), node.budget.clone());
    let read = move || {
        let through = (revision > 0).then_some(Revision(revision));
        let versions = store.versions(&key, through, limit_of(limit)).map_err(refusal_of)?;
        let (next_revision, compact_revision) = (versions.next.map_or(0, |next| next.0), versions.compacted.0.max(0));
        Ok(EncodedResponse::of(&HistoryResponse { events: versions.events, next_revision, compact_revision }, &budget))
    };
    let response = run_with_budget(&node, BudgetUse::LargeResponse, &caller, node.request_timeout, read).await?;
    permit.confirm(&node).and(response)
}
