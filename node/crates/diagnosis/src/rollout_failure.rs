//! Decides when the chart's job gives up on a release, because a pod reports what only an operator can correct.
//!
//! The pods go on trying after that. Only Helm stops waiting, and prints the cause.

use std::collections::BTreeMap;
use std::time::Duration;

use kuorum_base::command::{Command, PodName};
use kuorum_member::member_state::{MemberState, Phase};

use crate::pods::CORRECT_VALUE;
use crate::rollout::{PodAnswer, Rollout};

/// How long the pods must refuse a new cluster beside its backups. They list the backups every five seconds.
const REFUSAL_TIME_MAX: Duration = Duration::from_secs(6);
/// How long the backup target may be unreadable. A parent chart may start it together with the pods.
const UNREADABLE_TIME_MAX: Duration = Duration::from_secs(60);

/// What the job remembers of the pods' earlier answers.
#[derive(Default)]
pub struct FailureWatch {
    /// For each pod, the number of failed starts when the job first saw it fail.
    first_attempts: BTreeMap<String, u32>,
    /// For each pod, the time since which its backups have kept it from creating the cluster.
    blocked_since: BTreeMap<String, Duration>,
}

impl FailureWatch {
    /// Takes the pods' answers at the time `now`. Returns the cause and the next step if the release has failed.
    pub fn observe(&mut self, rollout: &Rollout, answers: &[PodAnswer], now: Duration) -> Option<String> {
        // A pod with earlier settings is about to be replaced, and a stale DNS record may lead to another pod.
        let mut waiting = Vec::new();
        for (pod, answer) in rollout.pods.iter().zip(answers) {
            if let PodAnswer::Waits(state) = answer
                && state.name == pod.name
                && rollout.has_new_settings(state)
            {
                waiting.push(state);
            }
        }

        // A pod that does not answer may yet bring the data. The others then join it, whatever the backups have.
        let has_no_data =
            waiting.len() == rollout.pods.len() && waiting.iter().all(|state| state.phase == Phase::NoData);
        for state in waiting {
            if let Some(failure) = self.repeated_failure(state) {
                return Some(failure);
            }
            if let Some(refusal) = self.lasting_refusal(state, has_no_data, now) {
                // Only the log says where the backups are, and what their server has answered.
                let logs = Command::PodLogs(PodName { namespace: Some(&rollout.namespace), name: &state.name });
                return Some(format!("{refusal}. For the details, run `{logs}`"));
            }
        }
        None
    }

    /// Describes a failed start if it is final, or has happened again under the job's eyes. A single failure may be
    /// temporary, and the cause of an earlier one may have been removed since.
    fn repeated_failure(&mut self, state: &MemberState) -> Option<String> {
        let failure = state.start_failure.as_ref()?;
        let first_attempts = *self.first_attempts.entry(state.name.clone()).or_insert(failure.attempts);
        if !failure.is_final && failure.attempts == first_attempts {
            return None;
        }
        Some(format!("{} can't start: {}; {CORRECT_VALUE}", state.name, failure.reason))
    }

    /// Describes a wait because of the backups, once it has lasted. `has_no_data` says that no pod has data.
    fn lasting_refusal(&mut self, state: &MemberState, has_no_data: bool, now: Duration) -> Option<String> {
        if !state.is_behind_backups && !state.has_unreadable_backups {
            self.blocked_since.remove(&state.name);
            return None;
        }

        let since = *self.blocked_since.entry(state.name.clone()).or_insert(now);
        let time_max = if state.is_behind_backups { REFUSAL_TIME_MAX } else { UNREADABLE_TIME_MAX };
        if !has_no_data || now < since + time_max {
            return None;
        }
        let wait = state.wait_report.as_ref()?;
        Some(format!("{} creates no cluster: {}; {}", state.name, wait.reason, wait.remedy))
    }
}

#[cfg(test)]
mod tests {
    use kuorum_member::member_state::{StartFailure, WaitReport};
    use kuorum_member::pod::Pod;

    use super::*;
    use crate::rollout::WantedPod;

    fn empty(name: &str) -> MemberState {
        let pod = Some(Pod { checksum: Some("new".to_owned()), ..Pod::default() });
        let (reason, remedy) = ("the cause".to_owned(), String::new());
        let wait_report = Some(WaitReport { reason, remedy, is_split_brain: false, is_dropped: false });
        MemberState { name: name.to_owned(), phase: Phase::NoData, pod, wait_report, ..MemberState::default() }
    }

    fn failed(attempts: u32, is_final: bool) -> MemberState {
        let start_failure = Some(StartFailure { reason: "the cause".to_owned(), attempts, is_final });
        MemberState { phase: Phase::Starting, start_failure, ..empty("k-0") }
    }

    /// The second at which the job fails, if k-0 has these states at these seconds, and k-1 has `other`.
    fn check(states: &[(u64, MemberState)], other: Option<&MemberState>) -> Option<u64> {
        let pods = ["k-0", "k-1"].map(|name| WantedPod { name: name.to_owned(), client_url: String::new() }).into();
        let rollout = Rollout { namespace: "shop".to_owned(), checksum: "new".to_owned(), pods, restores: true };
        let mut watch = FailureWatch::default();
        for (second, state) in states {
            let answers = [PodAnswer::Waits(state.clone()), other.cloned().map_or(PodAnswer::Silent, PodAnswer::Waits)];
            if let Some(failure) = watch.observe(&rollout, &answers, Duration::from_secs(*second)) {
                assert!(failure.starts_with("k-0 ") && failure.contains("the cause"), "{failure}");
                return Some(*second);
            }
        }
        None
    }

    #[test]
    fn a_start_must_fail_again_while_the_job_watches() {
        assert_eq!(check(&[(0, failed(1, false)), (1, empty("k-0")), (4, failed(2, false))], None), Some(4));
        assert_eq!(check(&[(0, failed(9, false)), (600, failed(9, false))], None), None);
        assert_eq!(check(&[(0, failed(1, true))], None), Some(0));
    }

    #[test]
    fn a_pod_with_earlier_settings_fails_no_release() {
        assert_eq!(check(&[(0, MemberState { pod: Some(Pod::default()), ..failed(1, true) })], None), None);
    }

    #[test]
    fn the_backups_fail_a_release_only_if_no_pod_can_bring_data() {
        let lasting = |state: MemberState| [0, 6, 60].map(|second| (second, state.clone()));
        let behind = lasting(MemberState { is_behind_backups: true, ..empty("k-0") });
        let unreadable = lasting(MemberState { has_unreadable_backups: true, ..empty("k-0") });
        let other = empty("k-1");
        assert_eq!([check(&behind, Some(&other)), check(&unreadable, Some(&other))], [Some(6), Some(60)]);
        assert_eq!([check(&behind, None), check(&lasting(empty("k-0")), Some(&other))], [None; 2]);
    }
}
