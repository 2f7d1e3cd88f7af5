//! Plans the steps from a lost quorum back to a whole cluster. `kuorum status` words them, and the simulated operator
//! takes them.

use kuorum_member::member_state::{BackupEnd, DataSummary, MemberState, Phase};
use kuorum_state::cluster::Member;

use super::{Comparison, Survivor, label};
use crate::peer_urls;

/// One thing that the operator does.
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
    /// Rebuild a former member, and start it.
    Add(Addition),
    /// The member at these peer URLs has never started. It may be a typo, and may be what has cost the quorum.
    LeaveOut(Vec<String>),
}

/// A former member that is added to the survivor's cluster again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Addition {
    pub name: String,
    /// The peer URLs that the member advertises, or the listed ones if it has reported nothing else.
    pub peer_urls: Vec<String>,
    /// Whether `peer_urls` may be out of date, because the member did not answer and another one has moved.
    pub may_have_moved: bool,
    pub is_learner: bool,
    pub is_standby: bool,
}

/// Returns the steps, in order, that rebuild the cluster from `survivor`: stop all members, keep their data, start the
/// survivor alone, and rebuild the others. For a standby, they are the steps of a failover.
///
/// # Panics
/// If `states` are not the ones from which [`super::advise`] has chosen the survivor.
pub fn steps(survivor: &Survivor, states: &[MemberState]) -> Vec<Step> {
    let (state, data) = find_survivor(survivor, states).expect("a survivor has reported its data");
    let mut others: Vec<&Member> = data.members.iter().filter(|member| member.id != survivor.member).collect();
    let is_failover = is_standby(state);
    let mut steps = Vec::new();

    if is_failover {
        let voters = others.iter().filter(|member| !member.is_learner);
        steps.push(Step::Fence(sorted(voters.map(|voter| label(voter)))));
    }
    let with_data = states.iter().filter(|state| state.phase != Phase::NoData);
    steps.push(Step::Stop(sorted(with_data.map(|state| state.name.clone()))));

    let salvages = survivor.corrupt.iter().cloned().map(Step::Salvage);
    match &survivor.backups {
        // A standby is always forced, since a restore would not fence the voters.
        Comparison::Ahead(backups) if !is_failover => {
            steps.push(Step::Verify(backups.clone()));
            steps.push(Step::MoveAside(state.paths.clone()));
            steps.extend(salvages);
            steps.push(Step::Restore { backups: backups.clone(), peer_urls: state.peer_urls.clone() });
        }
        _ => {
            steps.push(Step::KeepCopy(state.paths.clone()));
            steps.extend(salvages);
            steps.push(Step::Force);
        }
    }
    steps.push(Step::RemoveFlags);

    if is_failover {
        // No member is added here. The forced member prints the way back itself.
        steps.push(Step::MoveClients);
        return steps;
    }

    // The voters come first, since the cluster tolerates no failure until it has them.
    others.sort_by_key(|member| (!member.has_started(), member.is_learner, label(member)));
    for member in others {
        steps.push(step_for_former_member(member, &data.members, states));
    }
    steps
}

/// Returns whether a member is a learner that runs with `--standby`.
pub fn is_standby(state: &MemberState) -> bool {
    let Some(data) = &state.data else { return false };
    let is_learner = data.members.iter().any(|member| member.id == data.member && member.is_learner);

    is_learner && state.standby.is_some()
}

/// Returns the state and the data that the survivor has reported. Returns `None` if `states` does not have them.
fn find_survivor<'a>(survivor: &Survivor, states: &'a [MemberState]) -> Option<(&'a MemberState, &'a DataSummary)> {
    for state in states {
        if let Some(data) = &state.data
            && data.member == survivor.member
            && state.name == survivor.name
        {
            return Some((state, data));
        }
    }
    None
}

/// Collects the names in alphabetical order.
fn sorted(names: impl Iterator<Item = String>) -> Vec<String> {
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}

/// Returns the step that adds a dropped member again. A member that has never started, and does not answer now, is left
/// out instead. `members` is the survivor's member list.
fn step_for_former_member(member: &Member, members: &[Member], states: &[MemberState]) -> Step {
    let state = states.iter().find(|state| state.is_of(member));
    if state.is_none() && !member.has_started() {
        return Step::LeaveOut(member.peer_urls.clone());
    }

    let name = match state {
        Some(state) => state.name.clone(),
        None => label(member),
    };
    let peer_urls = match state {
        Some(state) => peer_urls::current(state, &member.peer_urls),
        None => member.peer_urls.clone(),
    };
    let has_any_moved = states.iter().any(|other| peer_urls::is_unreachable(other, members));
    Step::Add(Addition {
        name,
        peer_urls,
        may_have_moved: state.is_none() && has_any_moved,
        is_learner: member.is_learner,
        is_standby: member.is_standby(),
    })
}
