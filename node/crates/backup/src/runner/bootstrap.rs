//! Places this cluster among the [branches](crate::history) in its target.
//!
//! A cluster that has lost all its data and was founded anew finds its own earlier backups there. It reports them until
//! an operator restores them, moves them away, or accepts the new history. So does one that a leftover
//! `--restore-from` has restored a second time.

use kuorum_base::clock::date;
use kuorum_base::{error, info, warn};
use kuorum_snapshot::bump;
use kuorum_snapshot::parent::Parent;
use kuorum_state::cluster::{ClusterId, MemberId};

use super::BackupRunner;
use crate::context::Context;
use crate::history::origin::{Beginning, Bootstrap};
use crate::history::{Branch, Branches};
use crate::restore::complete_backups;
use crate::status::ListedCluster;
use crate::survey::{OwnBackups, Verifiers, lower_half};
use crate::target::Target;

#[derive(Default)]
pub(super) struct OwnBootstrap {
    /// The founding that the next full backup names. `None` before the first listing.
    pub(super) bootstrap: Option<Bootstrap>,
    /// The parent that it names.
    pub(super) parent: Option<Parent>,
    /// Backups before this Unix time in milliseconds may belong to another history.
    pub(super) own_since_ms: u64,
    /// Whether a restore would take another cluster or another target for the successor of this one. The next backup
    /// ends that.
    pub(super) is_overshadowed: bool,
    has_reported_reuse: bool,
    verifiers: Verifiers,
}

impl OwnBootstrap {
    /// Lets the next full backup record that an operator has accepted this history.
    pub(super) fn accept(&mut self) {
        self.bootstrap = self.bootstrap.map(|bootstrap| Bootstrap { beginning: Beginning::Accepted, ..bootstrap });
    }
}

impl BackupRunner {
    /// Works out the parent of this member's branch, and publishes its line. A member that has joined later knows the
    /// parent only from the backups.
    pub(super) fn find_parent(&mut self, branches: &Branches) {
        let listed = branches.get(self.listing.branch).and_then(|own| own.parent);
        let forced =
            self.state.forced_fork().and_then(|fork| Some(Parent { branch: Some(fork.parent), ..fork.point.bumped? }));
        self.own_bootstrap.parent = listed.or(forced).or(self.deps.settings.restored_from);
        if let Some(highest) = branches.reused_revision(self.listing.branch)
            && !std::mem::replace(&mut self.own_bootstrap.has_reported_reuse, true)
        {
            warn!(
                "this cluster began below the revisions of an earlier one in its backup target: restart any client \
                 that has run since then, or its watches miss events",
                "backup-revision" = highest
            );
        }

        let mut lineage = Vec::new();
        for segment in branches.line(self.listing.branch) {
            let is_own = segment.branch == self.listing.branch;
            let backups =
                if is_own { Vec::new() } else { complete_backups(&self.listing.objects, Some(segment.branch)) };
            lineage.extend(branches.summary(segment.branch).map(|summary| ListedCluster { summary, backups }));
        }
        self.deps.handle.update(|status| status.lineage = lineage.into());
    }

    /// Works out this cluster's founding from the cached listing, and publishes an earlier history that it does not
    /// continue.
    pub(super) fn find_bootstrap(&mut self, target: &mut dyn Target, branches: &Branches) {
        let Self { deps, listing, own_bootstrap, state, .. } = self;
        let mut directories = deps.members();
        // The backups may name only members that a forced start has dropped.
        directories
            .extend(state.forced_fork().into_iter().flat_map(|fork| fork.point.directories.clone()).map(lower_half));
        let history = branches.history_of_cluster(deps.settings.cluster_id.0, &directories, listing.branch);
        let bootstrap = Bootstrap {
            initial_member: deps.settings.initial_members.first(),
            beginning: history.beginning.unwrap_or_else(|| deps.beginning()),
            began_ms: history.began_ms.unwrap_or_else(|| branches.next_beginning_ms(deps.unix_ms())),
        };
        own_bootstrap.is_overshadowed = branches.is_overshadowed(listing.branch, deps.unix_ms());
        let shared = branches
            .get(listing.branch)
            .filter(|own| own_bootstrap.is_overshadowed || branches.overlapping(own, deps.unix_ms()).next().is_some());
        deps.handle.update(|status| status.shared_as = shared.map(|own| branches.name_of(own)));
        let earlier = branches.earlier_than(&history);
        own_bootstrap.own_since_ms = if earlier.is_empty() { 0 } else { bootstrap.began_ms };
        own_bootstrap.bootstrap = Some(bootstrap);
        let own = match bootstrap.beginning {
            Beginning::Bootstrapped => own_bootstrap.verifiers.own(target, &deps.settings.initial_members, earlier),
            // The target was out of reach at the start. Clients may have raised the revision past the earlier one
            // since.
            Beginning::Restored if deps.settings.has_restore_flag => {
                earlier.into_iter().filter(|branch| deps.repeats_restore_of(branch)).collect()
            }
            Beginning::Restored | Beginning::Accepted => Vec::new(),
        };
        let abandoned = branches.likeliest(own).map(OwnBackups::of);
        match (deps.handle.set_earlier_history(abandoned), abandoned) {
            (None, Some(backups)) => error!(
                "this cluster was founded anew beside its own earlier backups, and lacks their data: see `kuorum \
                 status`",
                "backup-revision" = backups.revision,
                "backup-time" = date::exact(backups.taken_ms),
                revision = deps.env.revision().0
            ),
            (Some(_), None) => info!("the backups of an earlier history are no longer reported"),
            (None, None) | (Some(_), Some(_)) => {}
        }
    }
}

impl Context {
    /// Whether this cluster has restored the same state as that branch, without knowing of it.
    fn repeats_restore_of(&self, branch: &Branch) -> bool {
        // Its bump has passed still earlier restores, so its id differs.
        let has_passed_others = || bump::extra_of(ClusterId(branch.cluster), self.settings.cluster_id).is_some();
        branch.cluster == self.settings.cluster_id.0 || (branch.parent.is_some() && has_passed_others())
    }

    /// How this cluster began. Only a founding has the id that follows from the founders alone.
    fn beginning(&self) -> Beginning {
        let members: Vec<MemberId> = self.env.members().iter().map(|member| member.id).collect();
        let is_bootstrapped =
            [self.settings.initial_members.cluster(), ClusterId::of(&members)].contains(&self.settings.cluster_id);
        if is_bootstrapped { Beginning::Bootstrapped } else { Beginning::Restored }
    }
}
