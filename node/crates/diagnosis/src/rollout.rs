//! Decides whether an install or an upgrade of the Helm chart is complete, by what the pods say of themselves.

use kuorum_base::command::{Command, PodName};
use kuorum_member::member_state::{MemberState, Phase};
use kuorum_member::pod::are_siblings;
use serde::Deserialize;

/// The release as the chart has rendered it.
#[derive(Debug, Deserialize)]
pub struct Rollout {
    pub namespace: String,
    /// The checksum of the pod template.
    pub checksum: String,
    pub pods: Vec<WantedPod>,
    /// Whether the pods are to be restored from backups.
    pub restores: bool,
}

#[derive(Debug, Deserialize)]
pub struct WantedPod {
    pub name: String,
    pub client_url: String,
}

/// A pod's answer to the request for its state.
pub enum PodAnswer {
    Serves(MemberState),
    Waits(MemberState),
    /// The text names the pod's URL, the reason and the remedy.
    TlsFailed(String),
    Silent,
}

#[derive(PartialEq, Eq, Debug)]
pub enum RolloutState {
    Complete,
    /// Each line says what is missing.
    Pending(Vec<String>),
    /// The cluster serves, but not with the data of the restore.
    RestoreIgnored,
}

impl Rollout {
    /// Says whether the release is complete. `answers` has one answer for each of the pods, in their order.
    pub fn assess(&self, answers: &[PodAnswer]) -> RolloutState {
        assert_eq!(answers.len(), self.pods.len(), "each pod is asked once");

        let mut missing = Vec::new();
        let mut states = Vec::new();
        for (pod, answer) in self.pods.iter().zip(answers) {
            missing.extend(self.wait_reason(&pod.name, answer));
            if let PodAnswer::Serves(state) = answer {
                states.push(state);
            }
        }

        let surplus = self.surplus_voters(&states).join(", ");
        if !surplus.is_empty() {
            missing.push(format!(
                "the leader has yet to remove {surplus}, which may take two minutes; until then, the cluster tolerates \
                 fewer failures"
            ));
        }
        if !missing.is_empty() {
            return RolloutState::Pending(missing);
        }

        if self.restores && !states.iter().any(|state| state.has_restored) {
            return RolloutState::RestoreIgnored;
        }
        RolloutState::Complete
    }

    /// Returns true if a pod was made from the template of this release.
    pub(crate) fn has_new_settings(&self, state: &MemberState) -> bool {
        state.pod.as_ref().and_then(|pod| pod.checksum.as_ref()) == Some(&self.checksum)
    }

    /// Says why the release still waits for the pod with this name. Returns `None` if the pod is ready.
    fn wait_reason(&self, name: &str, answer: &PodAnswer) -> Option<String> {
        let pod = PodName { namespace: Some(&self.namespace), name };
        let state = match answer {
            PodAnswer::Serves(state) | PodAnswer::Waits(state) if state.name == name => state,
            PodAnswer::TlsFailed(reason) => return Some(reason.clone()),
            // A stale DNS record may lead to another pod.
            PodAnswer::Serves(_) | PodAnswer::Waits(_) | PodAnswer::Silent => {
                let describe = Command::DescribePod(pod);
                let logs = Command::PodLogs(pod);
                return Some(format!("{name} does not answer; if this lasts, see `{describe}` and `{logs}`"));
            }
        };

        if !self.has_new_settings(state) {
            return Some(format!("{name} still runs with its earlier settings; Kubernetes has not restarted it yet"));
        }

        if let Some(failure) = &state.start_failure {
            return Some(format!("{name} can't start: {}", failure.reason));
        }

        let status = pod.exec(Command::Status);
        if let Some(wait_report) = &state.wait_report {
            return Some(format!("{name} waits: {}; see `{status}`", wait_report.reason));
        }

        let is_in_raft = matches!(state.phase, Phase::NoLeader | Phase::Running);
        let data = match &state.data {
            Some(data) if is_in_raft && data.last_index > 0 => data,
            Some(_) | None => return Some(format!("{name} is starting")),
        };

        // A standby is upgraded also while the voters are lost.
        if state.standby.is_some() {
            return None;
        }
        if state.phase == Phase::NoLeader {
            return Some(format!("{name} has no leader; if this lasts, see `{status}`"));
        }

        let is_voter = data.members.iter().any(|member| member.id == data.member && !member.is_learner);
        if !is_voter {
            return Some(format!("{name} is a learner, and is still catching up with the leader"));
        }
        None
    }

    /// Returns the sorted names of the voters that are still members, although a scale-down has deleted their pods.
    /// A learner has no vote, and so does no harm.
    fn surplus_voters<'a>(&self, states: &[&'a MemberState]) -> Vec<&'a str> {
        let mut surplus = Vec::new();
        for state in states {
            for member in state.data.iter().flat_map(|data| &data.members) {
                let is_wanted = self.pods.iter().any(|pod| pod.name == member.name);
                if !member.is_learner && !is_wanted && are_siblings(&member.name, &state.name) {
                    surplus.push(member.name.as_str());
                }
            }
        }

        surplus.sort_unstable();
        surplus.dedup();
        surplus
    }
}

#[cfg(test)]
mod tests {
    use kuorum_member::history::History;
    use kuorum_member::member_state::{DataSummary, Standby};
    use kuorum_member::pod::Pod;
    use kuorum_state::cluster::{ClusterId, Member, MemberId};

    use super::*;

    /// The pod k-0, in a cluster of these voters and learners.
    fn running(voters: &[&str], learners: &[&str]) -> MemberState {
        let member = |(id, name): (u64, &&str)| {
            let id = MemberId(if *name == "k-0" { 0 } else { id });
            Member { name: (*name).to_owned(), ..Member::unstarted(id, Vec::new(), learners.contains(name)) }
        };
        let members = (1..).zip(voters.iter().chain(learners)).map(member).collect();
        let history = History::new(ClusterId(1));
        let data = DataSummary { member: MemberId(0), history, members, last_term: 2, last_index: 9, revision: 1 };
        let pod = Some(Pod { checksum: Some("new".to_owned()), ..Pod::default() });
        MemberState { name: "k-0".to_owned(), phase: Phase::Running, data: Some(data), pod, ..MemberState::default() }
    }

    fn check(state: MemberState, restores: bool) -> String {
        let pods = vec![WantedPod { name: "k-0".to_owned(), client_url: String::new() }];
        let rollout = Rollout { namespace: "shop".to_owned(), checksum: "new".to_owned(), pods, restores };
        format!("{:?}", rollout.assess(&[PodAnswer::Serves(state)]))
    }

    #[test]
    fn each_pod_must_be_a_voter_with_the_new_settings_and_a_leader() {
        let done = || running(&["k-0"], &[]);
        assert_eq!(check(done(), false), "Complete");
        assert!(check(MemberState { pod: None, ..done() }, false).contains("earlier settings"));
        assert!(check(MemberState { name: "k-1".to_owned(), ..done() }, false).contains("kubectl logs -n shop k-0"));
        assert!(check(MemberState { phase: Phase::NoLeader, ..done() }, false).contains("no leader"));
        assert!(check(running(&["other"], &["k-0"]), false).contains("is a learner"));
    }

    #[test]
    fn a_scale_down_ends_when_its_voters_are_removed() {
        assert!(check(running(&["k-0", "k-2", "k-1"], &[]), false).contains("has yet to remove k-1, k-2,"));
        assert_eq!(check(running(&["k-0", "machine-1"], &["k-1"]), false), "Complete");
    }

    #[test]
    fn a_standby_needs_no_leader() {
        let standby = Some(Standby::default());
        let state = MemberState { phase: Phase::NoLeader, standby, ..running(&["other"], &["k-0"]) };
        assert_eq!(check(state, false), "Complete");
    }

    #[test]
    fn a_restore_that_no_member_has_made_is_reported() {
        assert_eq!(check(running(&["k-0"], &[]), true), "RestoreIgnored");
        assert_eq!(check(MemberState { has_restored: true, ..running(&["k-0"], &[]) }, true), "Complete");
    }
}
