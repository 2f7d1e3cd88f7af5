//! Gets the running member of a pod to release its data for `kuorum member rebuild`.
//!
//! An operator can't stop one pod of a StatefulSet. So the command waits while a dropped member leaves Raft. It orders
//! one that is in conflict with its peers to leave, since a majority of the wrong side serves on by itself.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use kuorum_base::clock::Stopwatch;
use kuorum_config::Config;
use kuorum_member::member_state::{MemberState, Phase};

use crate::advice::are_split;
use crate::dir::MemberDir;
use crate::dropped::Dropped;
use crate::peers::poll;

/// How long a member may take to learn that it was dropped, to start anew, and to open its data.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The next step of the command, given the state of the running member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// The member waits, or runs in no pod. The lock of the data directory decides.
    GoOn,
    /// The command orders the member to leave Raft.
    Exclude,
    /// The member is about to leave Raft, or to find its conflict.
    Wait,
    /// The member has no reason to leave Raft.
    Refuse,
}

/// Decides the next step for the running member `name`, from the states that all members report.
///
/// `states` has the member's own state before any other of its name. `is_excluded` says whether its data directory
/// records that it must leave Raft.
fn decide(name: &str, states: &[MemberState], is_excluded: bool) -> Step {
    let Some(own) = states.iter().find(|state| state.name == name) else {
        // The lock is briefly free before the member starts anew, so only its answer shows that it waits.
        return if is_excluded { Step::Wait } else { Step::GoOn };
    };
    if own.pod.is_none() {
        return Step::GoOn;
    }

    if matches!(own.phase, Phase::NoData | Phase::Corrupt | Phase::Excluded) {
        // The member reports its wait reason only after it has closed its data.
        return if own.wait_report.is_some() { Step::GoOn } else { Step::Wait };
    }
    if is_excluded {
        return Step::Wait;
    }
    if own.is_in_conflict() {
        return Step::Exclude;
    }

    // A member that another has dropped, or whose history differs from another's, is about to notice that.
    let Some(own_data) = &own.data else { return Step::Wait };
    for other in states {
        let has_dropped_it = other.data.as_ref().is_some_and(|data| data.history.forced_out.contains(&own_data.member));
        if has_dropped_it || are_split(own, other) {
            return Step::Wait;
        }
    }
    Step::Refuse
}

/// Waits until the member that runs on the data directory has left Raft and closed its data. Returns at once if no
/// member runs there.
///
/// # Errors
/// If the member has no reason to leave Raft, or takes too long.
pub(super) fn await_release(config: &Config) -> Result<()> {
    let dir = MemberDir::of(config);
    if !dir.path().is_dir() || dir.lock(Duration::ZERO).is_ok() {
        return Ok(());
    }

    let name = &config.member.name;
    let waiting = Stopwatch::start();
    loop {
        let states = poll::states(config)?;
        let is_excluded = dir.dropped()? == Some(Dropped::Excluded);
        match decide(name, &states, is_excluded) {
            Step::GoOn => return Ok(()),
            Step::Exclude => dir.record_drop(Dropped::Excluded)?,
            Step::Wait => {}
            Step::Refuse => bail!(
                "{name} is running and takes part in its cluster, so it is not rebuilt: no member that answers has \
                 dropped it. Nothing was changed; see `kuorum status`"
            ),
        }
        ensure!(
            waiting.elapsed() < RELEASE_TIMEOUT,
            "timed out waiting for {name} to leave its cluster and close its data, so nothing was rebuilt: see the \
             member's log, and run this command again"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use kuorum_member::history::History;
    use kuorum_member::member_state::{DataSummary, WaitReport};
    use kuorum_member::pod::Pod;
    use kuorum_state::cluster::{ClusterId, MemberId};

    use super::*;

    fn pod(id: u64, phase: Phase, forced_out: &[u64]) -> MemberState {
        let dropped = Vec::from_iter(forced_out.iter().copied().map(MemberId));
        let history = History { removed: dropped.clone(), forced_out: dropped, ..History::new(ClusterId(1)) };
        let data = DataSummary {
            member: MemberId(id),
            history,
            members: Vec::new(),
            last_term: 2,
            last_index: 9,
            revision: 1,
        };
        let name = format!("n{id}");
        MemberState { name, phase, data: Some(data), pod: Some(Pod::default()), ..MemberState::default() }
    }

    fn with_wait_report(state: MemberState) -> MemberState {
        let wait_report =
            WaitReport { reason: String::new(), remedy: String::new(), is_split_brain: false, is_dropped: false };
        MemberState { wait_report: Some(wait_report), ..state }
    }

    #[test]
    fn a_dropped_pod_is_awaited_until_it_says_that_it_waits() {
        let with = |own: MemberState, is_excluded| decide("n1", &[own, pod(2, Phase::Running, &[1])], is_excluded);
        assert_eq!(with(pod(1, Phase::NoLeader, &[]), false), Step::Wait);
        assert_eq!(with(pod(1, Phase::NoLeader, &[]), true), Step::Wait);
        assert_eq!(decide("n1", &[pod(2, Phase::Running, &[1])], true), Step::Wait);
        assert_eq!(with(MemberState { data: None, ..pod(1, Phase::Starting, &[]) }, false), Step::Wait);
        assert_eq!(with(pod(1, Phase::Excluded, &[]), true), Step::Wait);
        assert_eq!(with(with_wait_report(pod(1, Phase::Excluded, &[])), true), Step::GoOn);
    }

    #[test]
    fn only_a_pod_that_has_found_its_conflict_is_ordered_to_leave() {
        let with = |own: MemberState| decide("n1", &[own, pod(2, Phase::Running, &[])], false);
        let forced = pod(1, Phase::Running, &[2]);
        let in_conflict = with_wait_report(forced.clone());
        assert_eq!(with(forced), Step::Wait);
        assert_eq!(with(in_conflict.clone()), Step::Exclude);
        assert_eq!(with(MemberState { pod: None, ..in_conflict }), Step::GoOn);
        assert_eq!(with(pod(1, Phase::Running, &[])), Step::Refuse);
        assert_eq!(with(pod(1, Phase::NoLeader, &[])), Step::Refuse);
    }
}
