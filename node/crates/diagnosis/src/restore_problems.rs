//! The problems that a restore leaves behind: plugins that are not back in force, and clients that have not noticed it.

use kuorum_base::clock::date;
use kuorum_base::command::{Command, PluginAction};
use kuorum_proto::kuorum::v1::Severity::Warning;
use kuorum_proto::kuorum::v1::{ClusterStatusResponse, PluginMode, Problem, SwitchedOff};

use crate::codes::{ProblemCode, problem};
use crate::remedies::Remedies;

/// For how long a restore without a revision bump is reported. No member can tell when all clients have listed again.
const STALE_WATCHERS_MS: u64 = 3_600_000;

pub(crate) fn find(remedies: &Remedies<'_>) -> Vec<Problem> {
    let mut problems = Vec::from_iter(find_stale_watchers(remedies.status));
    problems.extend(remedies.status.switched_off.iter().map(|off| describe_plugin_off(remedies, off)));
    problems
}

/// Returns a warning during the first hour after a restore that has kept its revisions.
fn find_stale_watchers(status: &ClusterStatusResponse) -> Option<Problem> {
    let restored = status.history.as_ref()?.restored?;
    // The clock of another member has dated the restore.
    let is_recent = status.now_ms.abs_diff(restored.served_ms) < STALE_WATCHERS_MS;
    if restored.bump > 0 || restored.revision <= 1 || !is_recent {
        return None;
    }

    let text = format!(
        "the cluster was restored to revision {} without --notify-clients, so clients that used it before keep stale \
         caches, and their watches miss events",
        restored.revision
    );
    let advice = format!(
        "restart those clients, so that they list again; for Kubernetes, those are the API servers, the controllers \
         and the kubelets. This warning ends at {}",
        date::text(restored.served_ms + STALE_WATCHERS_MS)
    );
    let fact = format!("the restore to revision {} ran without --notify-clients", restored.revision);
    let fix = "restart the clients that used the cluster before; this warning ends an hour after the restore";
    let found = problem(Warning, ProblemCode::StaleWatchers, text, advice);
    Some(found.summary("clients may keep stale data since the restore", &[&fact], fix))
}

/// Returns the warning for a plugin that the restore has switched off.
fn describe_plugin_off(remedies: &Remedies<'_>, off: &SwitchedOff) -> Problem {
    let SwitchedOff { name, revision, reason, .. } = off;
    let text = format!("the restore has switched off revision {revision} of the plugin {name}, because {reason}");

    let action = match off.mode() {
        PluginMode::Shadow => PluginAction::Shadow(Some(*revision)),
        PluginMode::Enforce | PluginMode::Off => PluginAction::Activate(Some(*revision)),
    };
    let turn_on = remedies.command(Command::Plugin { action, name });
    let leave_off = remedies.command(Command::Plugin { action: PluginAction::Off, name });
    let advice = format!("run {turn_on}; to leave the plugin off instead, as in a rehearsal, run {leave_off}");
    let fix = remedies.if_writes_commit(format!("unless this is a rehearsal, run {turn_on}"));
    let found = problem(Warning, ProblemCode::PluginOff, text, remedies.if_writes_commit(advice));
    let found =
        found.summary(format!("the restore has switched off the plugin {name}"), &[&format!("because {reason}")], fix);
    Problem { plugin: name.clone(), ..found }
}

#[cfg(test)]
mod tests {
    use kuorum_proto::kuorum::v1::{HistoryRecord, RestoredState};

    use super::*;

    #[test]
    fn a_restore_that_keeps_its_revisions_is_a_warning_for_an_hour() {
        let warns = |bump, now_ms| {
            let restored = Some(RestoredState { revision: 40, bump, served_ms: 1_000, ..RestoredState::default() });
            let history = Some(HistoryRecord { restored, ..HistoryRecord::default() });
            find_stale_watchers(&ClusterStatusResponse { history, now_ms, ..Default::default() }).is_some()
        };
        assert_eq!([980, 3_600_999, 3_601_000].map(|now_ms| warns(0, now_ms)), [true, true, false]);
        assert!(!warns(1_000, 1_000));
    }
}
