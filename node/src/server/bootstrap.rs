//! Raises a new cluster to the highest feature level, without an operator.
//!
//! ```text
//! member/index-00    the highest level of the build that made this member as one of a new cluster
//! ```
//!
//! Every cluster begins at level 0, since some initial members may run an older build. Once all voters say that they
//! are initial members, any of them takes the two steps of `kuorum upgrade finalize`. A member that joins, is rebuilt
//! or takes over from etcd has no such file. An older build removes it, so an upgrade from that build is never
//! finalized unasked.

use std::sync::Arc;
use std::time::Duration;

use kuorum_api::service::{Node, upgrade};
use kuorum_base::{fatal, info};
use tokio::runtime::Runtime;

use super::new_runtime;

/// The pause between two attempts, while an initial member is missing.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Raises the level if all initial members are there. Otherwise a thread goes on trying for as long as one is missing.
pub(super) fn raise_level(node: &Arc<Node>) {
    if node.members.level() >= node.own.build.founder_level {
        return;
    }
    let runtime = new_runtime().unwrap_or_else(|error| fatal!("a runtime can't be started", error = error.to_string()));
    let node = Arc::clone(node);
    let is_settled = move || try_raise_level(&node, &runtime);
    if is_settled() {
        return;
    }
    info!("the new cluster stays at feature level 0 until all its initial members have started");
    let retry = move || {
        while !is_settled() {
            std::thread::sleep(RETRY_DELAY);
        }
    };
    if let Err(error) = std::thread::Builder::new().name("bootstrap".into()).spawn(retry) {
        fatal!("a thread can't be started", error = error.to_string());
    }
}

/// Makes one attempt. Returns whether nothing is left to do.
pub(super) fn try_raise_level(node: &Node, runtime: &Runtime) -> bool {
    match runtime.block_on(upgrade::prepare_bootstrap(node)) {
        Ok(Some(command)) => node.consensus.propose_and_wait(command, node.request_timeout).is_ok(),
        Ok(None) => true,
        Err(_) => false,
    }
}
