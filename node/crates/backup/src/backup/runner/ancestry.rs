//! Places this cluster among the [histories](crate::backup::histories) in its target.
//!
//! A cluster that has lost all its data and was founded anew finds its own earlier backups there. It reports them until
//! an operator restores them, moves them away, or accepts the new history. So does one that a leftover
//! `--restore-from` has restored a second time.

use kuorum_base::clock::{date, unix_ms};
use kuorum_base::{error, info};
use kuorum_state::cluster::{ClusterId, MemberId};

use super::{BackupParts, BackupRunner};
use crate::backup::histories::Histories;
use crate::backup::origin::{Beginning, Descent};
use crate::backup::survey::{OwnBackups, Verifiers};
use crate::backup::target::Target;

#[derive(Default)]
pub(super) struct Ancestry {
    /// The descent that the next full backup names. `None` before the first listing.
    pub(super) descent: Option<Descent>,
    /// Backups before this Unix time in milliseconds may belong to another family.
    pub(super) own_since_ms: u64,
    verifiers: Verifiers,
}

impl Ancestry {
    /// Lets the next full backup record that an operator has accepted this history.
    pub(super) fn accept(&mut self) {
        self.descent = self.descent.map(|descent| Descent { beginning: Beginning::Accepted, ..descent });
    }
}

impl BackupRunner {
    /// Works out this cluster's descent from the cached listing, and publishes an earlier history that it does not
    /// continue.
    pub(super) fn trace_ancestry(&mut self, target: &mut dyn Target) {
        let Self { deps, listing, ancestry, .. } = self;
        let histories = Histories::of(&listing.objects, None);
        let family = histories.family_of_cluster(deps.header.cluster_id.0, &deps.members(), listing.history);
        let descent = Descent {
            founder: deps.founders.first(),
            beginning: family.beginning.unwrap_or_else(|| deps.beginning()),
            began_ms: family.began_ms.unwrap_or_else(|| histories.next_beginning_ms(unix_ms())),
        };
        let earlier = histories.earlier_than(&family);
        ancestry.own_since_ms = if earlier.is_empty() { 0 } else { descent.began_ms };
        ancestry.descent = Some(descent);
        let own = match descent.beginning {
            Beginning::Founded => ancestry.verifiers.own(target, &deps.founders, earlier),
            // The target was out of reach at the start. Clients may have raised the revision past the earlier one
            // since.
            Beginning::Restored if deps.has_restore_flag => {
                earlier.into_iter().filter(|history| history.cluster == deps.header.cluster_id.0).collect()
            }
            Beginning::Restored | Beginning::Accepted => Vec::new(),
        };
        let abandoned = histories.likeliest(own).map(OwnBackups::of);
        match (deps.handle.set_earlier_history(abandoned), abandoned) {
            (None, Some(backups)) => error!(
                "this cluster was founded anew beside its own earlier backups, and lacks their data: see `kuorum \
                 status`",
                "backup-revision" = backups.revision,
                "backup-time" = date::exact(backups.taken_ms),
                revision = deps.store.get().revision().0
            ),
            (Some(_), None) => info!("the backups of an earlier history are no longer reported"),
            (None, None) | (Some(_), Some(_)) => {}
        }
    }
}

impl BackupParts {
    /// How this cluster began. Only a founding has the id that follows from the founders alone.
    fn beginning(&self) -> Beginning {
        let members: Vec<MemberId> = self.members.list().iter().map(|member| member.id).collect();
        let is_founded = [self.founders.cluster(), ClusterId::of(&members)].contains(&self.header.cluster_id);
        if is_founded { Beginning::Founded } else { Beginning::Restored }
    }
}
