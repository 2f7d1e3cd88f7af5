//! Notices that a restore is held up by a member of the cluster that it is to replace.

use super::{Directory, Plan, Situation, WaitReason, running_peers};

/// Returns a reason to wait in place of `plan`, if this member is to restore while members of a former cluster run
/// without a quorum. The usual advice, to rebuild or to join, can't work then. The restore begins when they stop.
pub(super) fn blocks_restore(situation: &Situation<'_>, plan: &Plan) -> Option<WaitReason> {
    let Situation { directory, flags, peers, .. } = *situation;
    let is_to_restore = matches!(directory, Directory::Empty { .. }) && flags.restores && !flags.joins_existing;
    let yields_to_running_cluster = matches!(
        plan,
        Plan::Rebuild(_)
            | Plan::Refuse(WaitReason::AlreadyBootstrapped(_) | WaitReason::NotListed(_))
            | Plan::Wait(WaitReason::ListedElsewhere { .. })
    );
    if !is_to_restore || !yields_to_running_cluster {
        return None;
    }

    // An older build reports neither its id nor its quorum, so it counts as serving.
    let running = running_peers(peers);
    if running.iter().any(|peer| peer.cluster.has_quorum || peer.cluster.member.is_none()) {
        return None;
    }
    let former = running.iter().find(|peer| peer.cluster.has_served)?;
    Some(WaitReason::FormerMemberRuns { url: former.url.to_owned() })
}
