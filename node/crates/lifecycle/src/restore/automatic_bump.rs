//! Makes a restore with `--notify-clients` begin above all earlier recoveries, and agree with the other founders.

use kuorum_backup::restore_input::RestoreInput;
use kuorum_config::Config;
use kuorum_snapshot::bump;
use kuorum_state::cluster::ClusterId;
use kuorum_store::mvcc::revision::Revision;

use crate::peers::{QUICK_TIMEOUT, poll};
use crate::plan::{InitialSlot, Peer};

#[derive(Clone, Copy, Default)]
pub(crate) struct AutomaticBump {
    /// The highest revision that is known apart from the source of the restore.
    pub(crate) highest_known: i64,
    /// The cluster that awaits this member, if that is known already.
    pub(crate) running: Option<ClusterId>,
}

pub(super) fn with_bump<'a>(
    input: RestoreInput<'a>,
    config: &Config,
    automatic: Option<AutomaticBump>,
) -> RestoreInput<'a> {
    let Some(AutomaticBump { highest_known, running }) = automatic else { return input };
    let highest_known = highest_known.max(input.incoming.highest_revision);
    let config = config.clone();
    let extra_bump = move |base: ClusterId, revision: Revision| {
        let own = bump::extra(revision.0, highest_known);
        // The highest revision may be that of founders who were faster, and have taken a backup since.
        let running = if own > 0 { running.or_else(|| awaiting_cluster(&config)) } else { running };
        running.and_then(|cluster| bump::extra_of(cluster, base)).unwrap_or(own)
    };
    RestoreInput { incoming: input.incoming.with_extra_bump(Box::new(extra_bump)), ..input }
}

/// `None` also if the peers can't be asked. They then refuse this member if its bump differs.
fn awaiting_cluster(config: &Config) -> Option<ClusterId> {
    let peers = poll::poll(config, QUICK_TIMEOUT).ok()?;
    let awaiting =
        peers.iter().filter_map(Peer::member).find(|cluster| cluster.initial_member == InitialSlot::Unstarted)?;
    Some(awaiting.history.cluster)
}
