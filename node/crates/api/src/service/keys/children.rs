//! `Keys/Children`: one level of the tree of keys.

use std::sync::Arc;

use kuorum_base::budget::BudgetUse;
use kuorum_proto::kuorum::v1::{Child, ChildrenRequest, ChildrenResponse};
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::Store;
use kuorum_store::mvcc::key_ranges::KeyRanges;
use kuorum_store::mvcc::tree::{Subtree, TreeChild};

use super::{PAGE_BYTES_MAX, limit_of, visible_below};
use crate::service::caller::Caller;
use crate::service::encoded::EncodedResponse;
use crate::service::reads::run_with_budget;
use crate::service::{Node, Result};

pub(crate) async fn children(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: ChildrenRequest,
) -> Result<EncodedResponse> {
    if request.largest && !request.start.is_empty() {
        return Err(Refusal::Invalid("the largest children have only one page; leave out `start`".to_owned()));
    }
    if !request.serializable {
        node.consensus.read_barrier().await?;
    }
    let (permit, visible) = visible_below(&node, &caller, &request.prefix, &request.start).await?;
    let (store, budget) = (node.store.get(), node.budget.clone());
    let list = move || EncodedResponse::of(&list_level(&store, &request, &visible), &budget);
    let response = run_with_budget(&node, BudgetUse::LargeResponse, &caller, node.request_timeout, list).await?;
    permit.confirm(&node).map(|()| response)
}

fn list_level(store: &Store, request: &ChildrenRequest, visible: &KeyRanges) -> ChildrenResponse {
    let (tree, limit) = (Subtree { prefix: &request.prefix, visible }, limit_of(request.limit));
    let usage = store.subtree_usage(tree);
    let mut response = ChildrenResponse { keys: usage.keys, bytes: usage.bytes, ..ChildrenResponse::default() };
    let children: Box<dyn Iterator<Item = TreeChild>> = if request.largest {
        let (largest, missed_bytes_max) = store.largest_children(tree, limit);
        response.missed_bytes_max = missed_bytes_max;
        Box::new(largest.into_iter())
    } else {
        let first = store.child_from(tree, &request.start);
        Box::new(std::iter::successors(first, |last| store.child_from(tree, &last.end())))
    };
    let mut bytes = 0;
    for TreeChild { name, usage, state } in children {
        if response.children.len() == limit || bytes >= PAGE_BYTES_MAX {
            match request.largest {
                true => response.missed_bytes_max = response.missed_bytes_max.max(usage.bytes),
                false => response.next = name.into(),
            }
            break;
        }
        bytes += name.len();
        let (mod_revision, lease) = state.map_or((0, 0), |state| (state.modified.main.0, state.lease));
        let (name, is_prefix) = (name.into(), state.is_none());
        response.children.push(Child { name, is_prefix, keys: usage.keys, bytes: usage.bytes, mod_revision, lease });
    }
    response
}
