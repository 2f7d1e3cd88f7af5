//! Raises a new cluster to the highest feature level, without an operator.
//!
//! ```text
//! member/index-00    the highest level of the build that made this member as one of a new cluster
//! ```
//!
//! Every cluster begins at level 0, since some founders may run an older build. Once all members say that they are founders,
//! any of them takes the two steps of `kuorum upgrade finalize`. A member that joins, is rebuilt or takes over from etcd has no
//! such file. An older build removes it, so an upgrade from that build is never finalized unasked.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kuorum_api::service::{Node, upgrade};
use kuorum_base::{fatal, info};
use kuorum_config::Config;
use kuorum_state::cluster::Level;
use tokio::runtime::Runtime;

use super::current::FOUNDER;
use super::{fence, new_runtime, write_synced};

/// The pause between two attempts, while a founder is missing.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Records that this member founds a cluster. Call it before the cluster's first entries are written.
pub(super) fn record(config: &Config, member_dir: &Path) -> io::Result<()> {
    write_synced(&member_dir.join(FOUNDER), &fence::level_max(config).to_record())?;
    fs::File::open(member_dir)?.sync_all()
}

/// The level at which this member meant to found its cluster. 0 if it is no founder.
pub(super) fn read(config: &Config, member_dir: &Path) -> Result<Level> {
    let path = member_dir.join(FOUNDER);
    let level = match fs::read(&path) {
        // Without a readable level, the operator finalizes.
        Ok(record) => Level::from_record(&record).unwrap_or_default(),
        Err(error) if error.kind() == ErrorKind::NotFound => Level(0),
        Err(error) => return Err(error).with_context(|| path.display().to_string()),
    };
    if level > fence::level_max(config) {
        // Otherwise a later start without --max-feature-level would finalize unasked.
        record(config, member_dir).with_context(|| path.display().to_string())?;
    }
    Ok(level.min(fence::level_max(config)))
}

/// Raises the level if all founders are there. Otherwise a thread goes on trying for as long as one is missing.
pub(super) fn raise_level(node: &Arc<Node>) {
    if node.members.level() >= node.build.founder_level {
        return;
    }
    let runtime = new_runtime().unwrap_or_else(|error| fatal!("a runtime can't be started", error = error.to_string()));
    let node = Arc::clone(node);
    let is_settled = move || try_raise_level(&node, &runtime);
    if is_settled() {
        return;
    }
    info!("the new cluster stays at feature level 0 until all its founders have started");
    let retry = move || {
        while !is_settled() {
            std::thread::sleep(RETRY_DELAY);
        }
    };
    if let Err(error) = std::thread::Builder::new().name("founding".into()).spawn(retry) {
        fatal!("a thread can't be started", error = error.to_string());
    }
}

/// Makes one attempt. Returns whether nothing is left to do.
pub(super) fn try_raise_level(node: &Node, runtime: &Runtime) -> bool {
    match runtime.block_on(upgrade::prepare_founding(node)) {
        Ok(Some(command)) => node.consensus.propose_and_wait(command, node.request_timeout).is_ok(),
        Ok(None) => true,
        Err(_) => false,
    }
}
