//! `/debug/vars`: the state of a running member, under etcd's names. etcd also shows the command line and Go's memory
//! statistics. The command line may hold passwords, and `/metrics` covers memory.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::Response;
use kuorum_base::machine;
use serde_json::json;

use super::{JSON, typed};
use crate::service::Node;

pub(super) async fn variables(State(node): State<Arc<Node>>) -> Response<Body> {
    let status = node.consensus.status();
    let state = match (status.is_leader, node.is_learner()) {
        (true, _) => "StateLeader",
        (false, true) => "StateLearner",
        (false, false) => "StateFollower",
    };
    let body = json!({
        "file_descriptor_limit": machine::open_files_max(),
        "raft.status": {
            "id": node.header_fields.member_id.to_string(),
            "term": status.term.get(),
            "commit": status.committed.get(),
            "lead": status.leader.map_or_else(|| "0".to_owned(), |leader| leader.to_string()),
            "raftState": state,
            "applied": status.applied.get(),
        },
    });
    typed(JSON, format!("{body}\n"))
}
