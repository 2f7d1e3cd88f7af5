//! Completes a new cluster without an operator: it gets the highest feature level, and its history ID.
//!
//! Every cluster begins at level 0, since some initial members may run an older build. Once the voters say that this
//! build has made them, by a bootstrap, a restore or a takeover, any of them takes the two steps of `kuorum upgrade
//! finalize`. A member that joins or is rebuilt never says so. Nor does one that an older build has made, so an upgrade
//! is never finalized unasked.

use std::sync::Arc;
use std::time::Duration;

use kuorum_api::service::{Node, upgrade};
use kuorum_backup::Founding;
use kuorum_base::{fatal, info, warn};
use kuorum_snapshot::parent::Parent;
use kuorum_state::cluster::Feature;
use tokio::runtime::Runtime;

use super::new_runtime;

/// The pause between two attempts, while an initial member is missing.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a start waits for the backup thread to record the history ID. That thread may be listing a slow target.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(2);

/// Raises the level if all members that it needs are there. Otherwise a thread goes on trying for as long as one is
/// missing.
pub(super) fn raise_level(node: &Arc<Node>) {
    if node.members.level() >= node.own.build.founder_level {
        return;
    }
    // The clients of etcd are waiting, and its cluster has no policy that needs the level.
    let is_takeover = node.own.build.founding == Some(Founding::Takeover);

    let runtime = new_runtime().unwrap_or_else(|error| fatal!("a runtime can't be started", error = error.to_string()));
    let node = Arc::clone(node);
    let is_settled = move || try_raise_level(&node, &runtime);
    if !is_takeover {
        if is_settled() {
            return;
        }
        info!("the new cluster stays at feature level 0 until all its initial members have started");
    }

    let retry = move || {
        while !is_settled() {
            std::thread::sleep(RETRY_DELAY);
        }
    };
    if let Err(error) = std::thread::Builder::new().name("bootstrap".into()).spawn(retry) {
        super::exit_without_thread(&error);
    }
}

/// Waits until a new or forced cluster has recorded its history ID, so that its first status shows that ID.
pub(super) fn await_history_id(node: &Node, is_forced: bool) {
    let has_level = node.members.level().require(Feature::HistoryRecord).is_ok();
    let is_new = node.plugins.catalog().get().history.is_none();
    if has_level && (is_new || is_forced) {
        node.backups.handle.await_history(HISTORY_TIMEOUT);
    }
}

/// Warns at the first start of a member that was restored without a revision bump.
pub(super) fn warn_of_stale_watchers(node: &Node, restored_from: Option<Parent>) {
    let own = node.members.get(node.header_fields.member_id);
    let is_first_start = own.is_none_or(|own| own.data_dir == 0);
    if let Some(parent) = restored_from
        && parent.leaves_watchers_stale()
        && is_first_start
    {
        warn!(
            "the cluster was restored without --notify-clients: restart the clients that used it before, so that they \
             list again, or their watches will miss events",
            revision = parent.revision
        );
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
