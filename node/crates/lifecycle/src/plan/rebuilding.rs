//! Decides whether a member can get a new id and the data of the others, and which peers it asks for that.

use kuorum_member::history::History;

use super::{
    Peer, Plan, Rebuild, RebuildRequest, RunningPeer, Situation, WaitReason, describe_answers, find_other_history,
    related_peers, running_peers,
};

/// Plans the rebuild of a member whose data can't be used, for the given `reason`. `history` is that of the data, if it
/// is known.
///
/// The data is replaced only by data of the same history, and only if the disk has space for both. Otherwise the member
/// waits.
pub(super) fn plan(situation: &Situation<'_>, history: Option<&History>, reason: String) -> Plan {
    let Situation { flags, peers, .. } = *situation;
    if !flags.has_others {
        return Plan::Refuse(WaitReason::CorruptAlone { finding: reason });
    }

    let sources = match history {
        Some(history) => related_peers(history, peers),
        None => running_peers(peers),
    };
    if let Some(history) = history
        && let Some(other_history) = find_other_history(history, peers)
    {
        // Without --auto-join the request may go to any member, so none may be of another history.
        if sources.is_empty() || !flags.auto_join {
            return Plan::Wait(other_history);
        }
    }

    if let Some(shortage) = situation.shortage {
        return Plan::Wait(WaitReason::NoDiskSpace { finding: reason, shortage: shortage.clone() });
    }

    if !flags.auto_join {
        return Plan::Rebuild(Rebuild { reason: Some(reason), request: RebuildRequest::InPlace });
    }
    plan_join(peers, &sources, Some(reason))
}

/// Plans a rebuild that an operator has asked for, and that brings the member back as a learner.
pub(crate) fn join_as_learner(peers: &[Peer]) -> Plan {
    plan_join(peers, &running_peers(peers), None)
}

/// Plans to join the cluster of `sources` as a learner. The member waits if there is no source, or if the sources are
/// in different clusters.
///
/// `peers` is the whole poll, for the wait reason. `reason` says why the member can't use its data, if it has any.
pub(super) fn plan_join(peers: &[Peer], sources: &[RunningPeer<'_>], reason: Option<String>) -> Plan {
    let Some(first) = sources.first() else {
        return Plan::Wait(WaitReason::NoLeader { answers: describe_answers(peers) });
    };

    for one in sources {
        if let Some(other) = sources.iter().find(|other| one.cluster.is_apart_from(other.cluster)) {
            return Plan::Wait(WaitReason::TwoClusters { urls: [one.url.to_owned(), other.url.to_owned()] });
        }
    }

    let urls = sources.iter().map(|peer| peer.url.to_owned()).collect();
    let request = RebuildRequest::AsLearner { cluster: first.cluster.history.cluster, urls };
    Plan::Rebuild(Rebuild { reason, request })
}
