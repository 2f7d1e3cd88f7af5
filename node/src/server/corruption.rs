//! Handles corruption of this member's own data.
//!
//! Corruption is found at startup or at run time. A running member repairs damaged values with its peers' copies. Where that does
//! not help, it waits for its turn, records the finding in `member/damaged` so that no restart misses it, and exits. Corrupt data
//! is never served. A rebuild fetches that of the others, on the operator's command or automatically with --rebuild-if-damaged.

use std::sync::Arc;

use kuorum_api::service::Node;
use kuorum_api::service::repair::Repair;
use kuorum_base::{error, fatal};
use kuorum_config::Config;
use kuorum_lifecycle::dir::MemberDir;
use kuorum_maintenance::background::scrub::{self, Findings, RepairFailure};
use kuorum_wal::Reader;

/// Starts the scrub thread, with the handler for its findings.
pub(super) fn start_scrub(config: &Config, node: &Arc<Node>, wal: Reader) -> std::io::Result<()> {
    let (node, store) = (Arc::clone(node), node.store.clone());
    let mut exit = RebuildExit::new(config, &node.repair);
    scrub::start(store, wal, move |findings: &Findings| {
        node.repair.publish(findings);
        if node.members.list().len() < 2 {
            return;
        }
        if let Some(reason) = &findings.rebuild_reason {
            exit.attempt(reason);
        } else if let Some(value) = findings.values.first()
            && findings.repair_failure == Some(RepairFailure::NoCopy)
            && node.repair.has_peer_without_repair()
        {
            exit.attempt(&value.to_string());
        }
    })
}

/// The exit of a member that only a rebuild can repair.
pub(super) struct RebuildExit {
    dir: MemberDir,
    repair: Repair,
    /// The reason to stay that was logged last.
    obstacle: String,
}

impl RebuildExit {
    pub(super) fn new(config: &Config, repair: &Repair) -> Self {
        Self { dir: MemberDir::of(config), repair: repair.clone(), obstacle: String::new() }
    }

    /// Ends the process if it is this member's turn. Until then the others need it, to serve and to re-add it.
    pub(super) fn attempt(&mut self, found: &str) {
        let Err(obstacle) = self.repair.take_turn() else {
            self.dir.mark_damaged(found);
            fatal!("the data is corrupt; the member exits, and must be rebuilt from the others", error = found);
        };
        if obstacle != self.obstacle {
            error!("the data is corrupt; the member waits to exit for a rebuild", reason = obstacle, error = found);
            self.obstacle = obstacle;
        }
    }
}
