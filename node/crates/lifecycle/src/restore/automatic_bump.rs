//! Makes a restore with `--notify-clients` begin above all earlier recoveries, and at the same revision on all
//! initial members.
//!
//! A *bump* raises the restored revision, so that clients never see a revision twice. The cluster id encodes the extra
//! bump, so a member can take it over from members that are already running.

use kuorum_backup::restore_input::RestoreInput;
use kuorum_config::{Config, Options};
use kuorum_snapshot::bump;
use kuorum_state::cluster::ClusterId;
use kuorum_store::mvcc::revision::Revision;

use crate::peers::{QUICK_TIMEOUT, poll};
use crate::plan::{InitialSlot, Peer};

/// The facts from which a member chooses the extra bump of a restore.
#[derive(Clone, Copy, Default)]
pub(crate) struct AutomaticBump {
    /// The highest revision that is known apart from the source of the restore.
    pub(crate) highest_known: i64,
    /// The cluster that awaits this member, if that is known already.
    pub(crate) running: Option<ClusterId>,
}

impl AutomaticBump {
    /// Returns the bump of a restore command, which knows of no earlier recovery. Returns `None` if the flags ask for
    /// no automatic bump.
    pub(super) fn of_command(options: &Options) -> Option<Self> {
        options.has_automatic_bump.then(Self::default)
    }

    /// Returns how many extra revisions to add to `revision`. `base` is the cluster id without an extra bump.
    fn extra_revisions(self, config: &Config, base: ClusterId, revision: Revision) -> u64 {
        let own_choice = bump::extra(revision.0, self.highest_known);

        let mut running = self.running;
        if running.is_none() && own_choice > 0 {
            // The highest revision may be that of initial members that were faster, and have taken a backup since.
            running = awaiting_cluster(config);
        }

        let choice_of_others = running.and_then(|cluster| bump::extra_of(cluster, base));
        choice_of_others.unwrap_or(own_choice)
    }
}

/// Returns `input` with the automatic bump added, or unchanged if `automatic` is `None`.
pub(super) fn with_bump<'a>(
    input: RestoreInput<'a>,
    config: &Config,
    automatic: Option<AutomaticBump>,
) -> RestoreInput<'a> {
    let Some(mut automatic) = automatic else { return input };
    automatic.highest_known = automatic.highest_known.max(input.incoming.highest_revision);

    let config = config.clone();
    let extra_bump = move |base: ClusterId, revision: Revision| automatic.extra_revisions(&config, base, revision);
    RestoreInput { incoming: input.incoming.with_extra_bump(Box::new(extra_bump)), ..input }
}

/// Returns the id of a running cluster that lists this member as an initial member that has not started yet.
///
/// Returns `None` if there is none, or the peers can't be asked. They then refuse this member if its bump differs.
fn awaiting_cluster(config: &Config) -> Option<ClusterId> {
    let peers = poll::poll(config, QUICK_TIMEOUT).ok()?;
    let mut clusters = peers.iter().filter_map(Peer::member);
    let awaiting = clusters.find(|cluster| cluster.initial_member == InitialSlot::Unstarted)?;
    Some(awaiting.history.cluster)
}
