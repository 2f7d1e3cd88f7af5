//! Plans the steps from a lost quorum back to a whole cluster. `kuorum status` words them, and the simulated operator
//! takes them.

use kuorum_member::member_state::{BackupEnd, DataSummary, MemberState, Phase};
use kuorum_state::cluster::Member;

use super::{Comparison, Survivor, label};

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Make sure that these voters, which a standby is about to drop, take no more writes.
    Fence(Vec<String>),
    /// Stop these members, which have data.
    Stop(Vec<String>),
    /// Copy these directories of the survivor.
    KeepCopy(Vec<String>),
    /// Save the corrupt data of this member.
    Salvage(String),
    /// Start the survivor with `--force-new-cluster`.
    Force,
    /// Check that the backups can be restored, while the survivor can still be forced instead.
    Verify(BackupEnd),
    /// Move the content of these directories of the survivor away.
    MoveAside(Vec<String>),
    /// Start the survivor as a cluster of one at these peer URLs, from the backups.
    Restore { backups: BackupEnd, peer_urls: Vec<String> },
    /// Take the flags of that start out again, once the survivor leads.
    RemoveFlags,
    /// Give the clients the endpoint of the former standby.
    MoveClients,
    /// Add a member, and start it without its former data.
    Add(Addition),
    /// The member at these peer URLs has never started. It may be a typo, and may be what has cost the quorum.
    LeaveOut(Vec<String>),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Addition {
    pub name: String,
    pub peer_urls: Vec<String>,
    pub is_learner: bool,
    /// False only if it says that it has no data.
    pub may_have_data: bool,
}

/// `states` are those that the advice was made from.
pub fn steps(survivor: &Survivor, states: &[MemberState]) -> Vec<Step> {
    let own = states.iter().find_map(|state| {
        Some((state, state.data.as_ref().filter(|data| data.member == survivor.member && state.name == survivor.name)?))
    });
    let (state, data) = own.expect("a survivor has told its data");
    let mut holders =
        Vec::from_iter(states.iter().filter(|state| state.phase != Phase::NoData).map(|state| state.name.clone()));
    holders.sort();
    let mut steps = vec![Step::Stop(holders)];
    let (keep, start) = match &survivor.backups {
        // A restore on a standby would not fence the voters.
        Comparison::Ahead(backups) if !is_standby(state) => {
            steps.push(Step::Verify(backups.clone()));
            let restore = Step::Restore { backups: backups.clone(), peer_urls: state.peer_urls.clone() };
            (Step::MoveAside(state.paths.clone()), restore)
        }
        _ => (Step::KeepCopy(state.paths.clone()), Step::Force),
    };
    steps.push(keep);
    steps.extend(survivor.corrupt.iter().cloned().map(Step::Salvage));
    steps.extend([start, Step::RemoveFlags]);
    let mut others = Vec::from_iter(data.members.iter().filter(|member| member.id != survivor.member));
    if is_standby(state) {
        let voters = others.iter().filter(|member| !member.is_learner);
        let mut names = Vec::from_iter(voters.map(|voter| label(voter)));
        names.sort();
        steps.insert(0, Step::Fence(names));
        steps.push(Step::MoveClients);
        // The forced member prints the way back itself.
        return steps;
    }
    // The voters come first, since the cluster tolerates no failure until it has them.
    others.sort_by_key(|member| (!member.has_started(), member.is_learner, label(member)));
    steps.extend(others.into_iter().map(|member| bring_in(member, states)));
    steps
}

/// Whether a member is a learner that runs with `--standby`.
pub fn is_standby(state: &MemberState) -> bool {
    let is_learner = |data: &DataSummary| data.members.iter().any(|own| own.id == data.member && own.is_learner);
    state.standby.is_some() && state.data.as_ref().is_some_and(is_learner)
}

fn bring_in(member: &Member, states: &[MemberState]) -> Step {
    let state = states.iter().find(|state| state.is_of(member));
    if state.is_none() && !member.has_started() {
        return Step::LeaveOut(member.peer_urls.clone());
    }
    Step::Add(Addition {
        name: state.map_or_else(|| label(member), |state| state.name.clone()),
        peer_urls: member.peer_urls.clone(),
        is_learner: member.is_learner,
        may_have_data: state.is_none_or(|state| state.phase != Phase::NoData),
    })
}
