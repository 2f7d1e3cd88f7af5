//! Places this cluster among the [branches](crate::history) in its target.
//!
//! A cluster that has lost all its data and was bootstrapped again finds its own earlier backups there. It reports them
//! until an operator restores them, moves them away, or accepts the new history. A cluster that a leftover
//! `--restore-from` has restored a second time does the same.

use kuorum_base::clock::date;
use kuorum_base::{error, info, warn};
use kuorum_snapshot::bump;
use kuorum_snapshot::parent::Parent;
use kuorum_state::cluster::{ClusterId, MemberId};

use super::BackupRunner;
use crate::context::Context;
use crate::history::listing::complete_backups;
use crate::history::origin::{Beginning, Bootstrap, lower_half};
use crate::history::{Branch, Branches};
use crate::status::ListedCluster;
use crate::survey::{OwnBackups, Verifiers};
use crate::target::Target;

#[derive(Default)]
pub(super) struct OwnBootstrap {
    /// The bootstrap that the next full backup records. `None` before the first listing.
    pub(super) bootstrap: Option<Bootstrap>,
    /// The parent that the next full backup records: the state from which this cluster was restored or forced.
    pub(super) parent: Option<Parent>,
    /// Backups before this Unix time in milliseconds may belong to another history.
    pub(super) own_since_ms: u64,
    /// True if a restore would mistake another cluster or another target for the successor of this one. The next backup
    /// ends that.
    pub(super) is_overshadowed: bool,
    has_reported_reuse: bool,
    verifiers: Verifiers,
}

impl OwnBootstrap {
    /// Lets the next full backup record that an operator has accepted this history.
    pub(super) fn accept(&mut self) {
        if let Some(bootstrap) = &mut self.bootstrap {
            bootstrap.beginning = Beginning::Accepted;
        }
    }
}

impl BackupRunner {
    /// Works out the state from which this cluster was restored or forced, and publishes this member's branch with its
    /// ancestors.
    pub(super) fn find_parent(&mut self, branches: &Branches) {
        // A member that joined later knows the parent only from the backups.
        let listed = branches.get(self.listing.branch).and_then(|own| own.parent);
        self.own_bootstrap.parent = listed.or(self.forced_parent()).or(self.deps.settings.restored_from);

        if let Some(highest) = branches.reused_revision(self.listing.branch)
            && !self.own_bootstrap.has_reported_reuse
        {
            self.own_bootstrap.has_reported_reuse = true;
            warn!(
                "this cluster reuses revisions of an earlier cluster in its backup target: restart all clients that \
                 used the earlier cluster, or their watches will miss events",
                "backup-revision" = highest
            );
        }

        let mut lineage = Vec::new();
        for segment in branches.line(self.listing.branch) {
            let Some(summary) = branches.summary(segment.branch) else { continue };
            let is_own = segment.branch == self.listing.branch;
            let backups =
                if is_own { Vec::new() } else { complete_backups(&self.listing.objects, Some(segment.branch)) };
            lineage.push(ListedCluster { summary, backups });
        }
        self.deps.handle.update(|status| status.lineage = lineage.into());
    }

    /// Returns the parent of a branch that began with a forced start and a revision bump. `None` for other branches.
    fn forced_parent(&self) -> Option<Parent> {
        let fork = self.state.forced_fork()?;
        let bumped = fork.point.bumped?;
        Some(Parent { branch: Some(fork.parent), ..bumped })
    }

    /// Works out from the cached listing how and when this cluster began. Publishes whether the target has an earlier
    /// history of this cluster that the cluster does not continue.
    pub(super) fn find_bootstrap(&mut self, target: &mut dyn Target, branches: &Branches) {
        let Self { deps, listing, own_bootstrap, state, .. } = self;

        let mut directories = deps.members();
        if let Some(fork) = state.forced_fork() {
            // The backups may name only members that the forced start has dropped.
            directories.extend(fork.point.directories.iter().copied().map(lower_half));
        }
        let history = branches.history_of_cluster(deps.settings.cluster_id.0, &directories, listing.branch);
        let bootstrap = Bootstrap {
            initial_member: deps.settings.initial_members.first(),
            beginning: history.beginning.unwrap_or_else(|| deps.beginning()),
            began_ms: history.began_ms.unwrap_or_else(|| branches.next_beginning_ms(deps.unix_ms())),
        };
        own_bootstrap.bootstrap = Some(bootstrap);

        // If another cluster writes to the same target, a restore must name this one.
        own_bootstrap.is_overshadowed = branches.is_overshadowed(listing.branch, deps.unix_ms());
        let mut shared_as = None;
        if let Some(own) = branches.get(listing.branch)
            && (own_bootstrap.is_overshadowed || branches.overlapping(own, deps.unix_ms()).next().is_some())
        {
            shared_as = Some(branches.name_of(own));
        }
        deps.handle.update(|status| status.shared_as = shared_as);

        let earlier = branches.earlier_than(&history);
        own_bootstrap.own_since_ms = if earlier.is_empty() { 0 } else { bootstrap.began_ms };
        let own_earlier = match bootstrap.beginning {
            Beginning::Bootstrapped => own_bootstrap.verifiers.own(target, &deps.settings.initial_members, earlier),
            // The target was out of reach at the start. Clients may have raised the revision past the earlier one
            // since.
            Beginning::Restored if deps.settings.has_restore_flag => {
                earlier.into_iter().filter(|branch| deps.repeats_restore_of(branch)).collect()
            }
            Beginning::Restored | Beginning::Accepted => Vec::new(),
        };
        deps.publish_earlier_history(branches.likeliest(own_earlier).map(OwnBackups::of));
    }
}

impl Context {
    /// Publishes the backups of an earlier history that this cluster does not continue. Logs when the report begins or
    /// ends.
    fn publish_earlier_history(&self, abandoned: Option<OwnBackups>) {
        let previous = self.handle.set_earlier_history(abandoned);
        match (previous, abandoned) {
            (None, Some(backups)) => error!(
                "this cluster was bootstrapped again, and does not have the data in its own earlier backups: run \
                 `kuorum status` to see how to restore them",
                "backup-revision" = backups.revision,
                "backup-time" = date::exact(backups.taken_ms),
                revision = self.env.revision().0
            ),
            (Some(_), None) => info!("the backups of an earlier history are no longer reported"),
            (None, None) | (Some(_), Some(_)) => {}
        }
    }

    /// Returns true if this cluster has restored the same state as `branch`, without knowing of that branch.
    fn repeats_restore_of(&self, branch: &Branch) -> bool {
        if branch.cluster == self.settings.cluster_id.0 {
            return true;
        }

        // A restore gets another cluster id if its revision bump had to pass still earlier restores.
        branch.parent.is_some() && bump::extra_of(ClusterId(branch.cluster), self.settings.cluster_id).is_some()
    }

    /// Returns whether this cluster was bootstrapped or restored. Only a bootstrapped cluster has the id that follows
    /// from its initial members alone.
    fn beginning(&self) -> Beginning {
        let members: Vec<MemberId> = self.env.members().iter().map(|member| member.id).collect();
        let cluster_id = self.settings.cluster_id;
        if cluster_id == self.settings.initial_members.cluster() || cluster_id == ClusterId::of(&members) {
            Beginning::Bootstrapped
        } else {
            Beginning::Restored
        }
    }
}
