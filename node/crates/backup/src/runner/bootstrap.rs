//! Places this cluster among the [branches](crate::history) in its target.
//!
//! A cluster that has lost all its data and was bootstrapped again finds its own earlier backups there. It reports them
//! until an operator restores them, moves them away, or accepts the new history. A cluster that a leftover
//! `--restore-from` has restored a second time does the same.

use kuorum_base::clock::date;
use kuorum_base::{error, info, warn};
use kuorum_member::history::lower_half;
use kuorum_proto::kuorum::v1::ClusterBeginning;
use kuorum_snapshot::bump;
use kuorum_snapshot::parent::Parent;
use kuorum_state::cluster::{ClusterId, MemberId};

use super::BackupRunner;
use crate::context::{BackupSettings, Context};
use crate::history::listing::complete_backups;
use crate::history::origin::{Beginning, Bootstrap};
use crate::history::record::{self, Founding};
use crate::history::{Branch, Branches};
use crate::status::{EarlierBackups, ListedCluster};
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
    pub(super) flags: FlagsInBackups,
    /// The Unix time at which another cluster last wrote to the target, if a restore can't choose between the two.
    shared_until_ms: Option<u64>,
    has_reported_reuse: bool,
    verifiers: Verifiers,
}

/// Whether this member's flags would lead it to the cluster's backups, after the loss of all data directories.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) enum FlagsInBackups {
    /// No backup records any flags yet.
    #[default]
    Unknown,
    /// The backups record only other flags, such as the token of a restore. A full backup records the present ones.
    Missing,
    /// This is final until the next start. Otherwise, members with different flags could take full backups in turn,
    /// each time the retention has deleted the other's.
    Recorded,
}

impl FlagsInBackups {
    /// Returns the state after a listing. `own` is this cluster's branch in it.
    fn after_listing(self, settings: &BackupSettings, own: Option<&Branch>) -> Self {
        if self == Self::Recorded || !settings.may_bootstrap {
            return self;
        }
        let Some(own) = own.filter(|own| !own.initial_members.is_empty()) else { return Self::Unknown };

        // Flags without any usable member are recorded too, but never name a branch.
        let flags = &settings.initial_members;
        if flags.are_named_by(own) || own.initial_members.contains(&flags.first()) {
            Self::Recorded
        } else {
            Self::Missing
        }
    }
}

impl OwnBootstrap {
    /// Lets the next full backup record that an operator has accepted this history.
    pub(super) fn accept(&mut self) {
        if let Some(bootstrap) = &mut self.bootstrap {
            bootstrap.beginning = Beginning::Accepted;
        }
    }

    /// Lets the next full backup record that an operator has chosen this cluster over the others that have written at
    /// the same time. Returns false if there is no such cluster.
    pub(super) fn supersede_others(&mut self) -> bool {
        let (Some(bootstrap), Some(until_ms)) = (&mut self.bootstrap, self.shared_until_ms) else { return false };
        bootstrap.supersedes_ms = bootstrap.supersedes_ms.max(Some(until_ms));
        true
    }
}

impl BackupRunner {
    /// Works out the state from which this cluster was restored or forced, and publishes this member's branch with its
    /// ancestors.
    pub(super) fn find_parent(&mut self, branches: &Branches) {
        // A member that joined later knows the parent only from the backups.
        let listed = branches.get(self.listing.branch).and_then(|own| own.parent);
        let recorded = self.deps.history().and_then(|history| record::parent_of(&history));
        self.own_bootstrap.parent = listed.or(self.forced_parent()).or(self.deps.settings.restored_from).or(recorded);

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

        let mut directories = deps.known_directories();
        if let Some(fork) = state.forced_fork() {
            // The backups may name only members that the forced start has dropped.
            directories.extend(fork.point.directories.iter().copied().map(lower_half));
        }
        let record = deps.history().unwrap_or_default();
        let own_branches = [&[listing.branch][..], &record.earlier_ids].concat();
        let mut history = branches.history_of_cluster(deps.settings.cluster_id.0, &directories, &own_branches);
        if record.began_ms > 0 {
            history.began_ms = Some(history.began_ms.map_or(record.began_ms, |listed| listed.min(record.began_ms)));
        }
        let own = branches.get(listing.branch);
        let bootstrap = Bootstrap {
            initial_member: deps.settings.initial_members.first(),
            beginning: history.beginning.unwrap_or_else(|| deps.beginning()),
            began_ms: history.began_ms.unwrap_or_else(|| branches.next_beginning_ms(deps.unix_ms())),
            supersedes_ms: own.and_then(|own| own.supersedes_ms),
        };
        own_bootstrap.bootstrap = Some(bootstrap);
        own_bootstrap.flags = own_bootstrap.flags.after_listing(&deps.settings, own);

        // If another cluster writes to the same target, a restore must name this one.
        own_bootstrap.is_overshadowed = branches.is_overshadowed(listing.branch, deps.unix_ms());
        own_bootstrap.shared_until_ms = own.and_then(|own| branches.shared_until_ms(own, deps.unix_ms()));
        let shared_as = own_bootstrap.shared_until_ms.map(|_| listing.branch);
        deps.handle.update(|status| status.shared_as = shared_as);

        let mut earlier = branches.earlier_than(&history);
        // A cluster that was restored from this one began later, whatever the dates say.
        earlier
            .retain(|other| other.parent.and_then(|parent| parent.branch).is_none_or(|id| !own_branches.contains(&id)));
        own_bootstrap.own_since_ms = if earlier.is_empty() { 0 } else { bootstrap.began_ms };
        let own_earlier = match bootstrap.beginning {
            Beginning::Bootstrapped => {
                own_bootstrap.verifiers.own(target, &deps.settings.initial_members, branches, earlier)
            }
            // The target was out of reach at the start. Clients may have raised the revision past the earlier one
            // since.
            Beginning::Restored if deps.settings.has_restore_flag => {
                earlier.into_iter().filter(|branch| deps.repeats_restore_of(branch)).collect()
            }
            Beginning::Restored | Beginning::Accepted => Vec::new(),
        };
        let is_proven = record.beginning() != ClusterBeginning::Unknown;
        let end = branches.likeliest(own_earlier).map(OwnBackups::of);
        deps.publish_earlier_history(end.map(|end| EarlierBackups { end, is_proven }));
    }
}

impl Context {
    /// Publishes the backups of an earlier history that this cluster does not continue. Logs when the report begins or
    /// ends.
    fn publish_earlier_history(&self, abandoned: Option<EarlierBackups>) {
        let previous = self.handle.set_earlier_history(abandoned);
        if previous.map(|earlier| earlier.is_proven) == abandoned.map(|earlier| earlier.is_proven) {
            return;
        }

        match abandoned {
            Some(EarlierBackups { end: backups, is_proven: true }) => error!(
                "this cluster was bootstrapped again, and does not have the data in its own earlier backups: run \
                 `kuorum status` to see how to restore them",
                "backup-revision" = backups.revision,
                "backup-time" = date::exact(backups.taken_ms),
                revision = self.env.revision().0
            ),
            Some(EarlierBackups { end: backups, is_proven: false }) => warn!(
                "the backup target has earlier backups of this cluster that its present backups do not continue: see \
                 `kuorum status`",
                "backup-revision" = backups.revision,
                revision = self.env.revision().0
            ),
            None => info!("the backups of an earlier history are no longer reported"),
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

    /// Returns how the cluster began, by its history record, or else by the way in which this member was made.
    pub(super) fn recorded_beginning(&self) -> ClusterBeginning {
        let recorded = self.history().map(|record| record.beginning());
        match recorded {
            Some(ClusterBeginning::Unknown) | None => {
                self.settings.founding.map_or(ClusterBeginning::Unknown, Founding::beginning)
            }
            Some(known) => known,
        }
    }

    /// Returns whether this cluster began empty, or with data.
    fn beginning(&self) -> Beginning {
        match self.recorded_beginning() {
            ClusterBeginning::Bootstrap => Beginning::Bootstrapped,
            ClusterBeginning::Restore | ClusterBeginning::Takeover => Beginning::Restored,
            ClusterBeginning::Unknown => self.inferred_beginning(),
        }
    }

    /// Infers the beginning of a cluster that an older release has made. Only a bootstrapped cluster has the id that
    /// follows from its initial members alone.
    fn inferred_beginning(&self) -> Beginning {
        let members: Vec<MemberId> = self.env.members().iter().map(|member| member.id).collect();
        let cluster_id = self.settings.cluster_id;
        if cluster_id == self.settings.initial_members.cluster() || cluster_id == ClusterId::of(&members) {
            Beginning::Bootstrapped
        } else {
            Beginning::Restored
        }
    }
}
