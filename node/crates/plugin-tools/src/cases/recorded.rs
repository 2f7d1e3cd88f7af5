//! A recorded call of a periodic plugin, for `replay` and `bench`.

use anyhow::{Context as _, Result};
use kuorum_plugin_host::{CallCost, PluginFailure, PluginState, PolicyKind, TestInstance};
use kuorum_proto::kuorum::v1::PluginRecordedQuestion;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{BackupCase, CompactionCase, QuotaCase};

pub(crate) struct RecordedCase {
    pub(crate) kind: PolicyKind,
    input: PeriodicInput,
    state: PluginState,
}

enum PeriodicInput {
    Compaction(CompactionCase),
    Quota(QuotaCase),
    BackupSchedule(BackupCase),
}

impl RecordedCase {
    /// Reads a call for the plugin with this name, which gets no other plugin's state. `None` if it is of another kind.
    pub(crate) fn read(recorded: &PluginRecordedQuestion, name: &str, kinds: &[PolicyKind]) -> Result<Option<Self>> {
        let Some(kind) = kinds.iter().copied().find(|kind| kind.as_str() == recorded.kind) else { return Ok(None) };
        let input = match kind {
            PolicyKind::Compaction => PeriodicInput::Compaction(parse(recorded)?),
            PolicyKind::Quota => PeriodicInput::Quota(parse(recorded)?),
            PolicyKind::BackupSchedule => PeriodicInput::BackupSchedule(parse(recorded)?),
            // Requests have records of their own, and backup targets have no answers to compare.
            PolicyKind::Admission | PolicyKind::BackupTarget => return Ok(None),
        };
        let state = match &input {
            PeriodicInput::Compaction(case) => &case.state,
            PeriodicInput::Quota(case) => &case.state,
            PeriodicInput::BackupSchedule(case) => &case.state,
        };
        let state = state.0.as_ref().filter(|_| recorded.plugin == name).map(PluginState::of_value).unwrap_or_default();
        Ok(Some(Self { kind, input, state }))
    }

    /// Returns the answer as a recording has it.
    pub(crate) fn call(&self, instance: &mut TestInstance<'_>) -> Result<(Value, CallCost), PluginFailure> {
        instance.set_state(self.state.clone());
        match &self.input {
            PeriodicInput::Compaction(case) => {
                let planned = case.with(|input, verified| instance.compaction(input, verified))?;
                Ok((json!(planned.plan), planned.spent))
            }
            PeriodicInput::Quota(case) => {
                let decided = case.with(|input| instance.quota(input))?;
                Ok((json!(decided.decision), decided.spent))
            }
            PeriodicInput::BackupSchedule(case) => {
                instance.set_members(case.members());
                let (plan, spent) = case.with(|input| instance.backup_schedule(input))?;
                Ok((json!(plan), spent))
            }
        }
    }
}

fn parse<Q: DeserializeOwned>(recorded: &PluginRecordedQuestion) -> Result<Q> {
    serde_json::from_str(&recorded.question).context("a plugin input in the recording is not valid")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plugin_gets_only_its_own_recorded_state() {
        let state = |plugin: &str, question: &str| {
            let recorded = PluginRecordedQuestion {
                kind: PolicyKind::BackupSchedule.as_str().to_owned(),
                plugin: plugin.to_owned(),
                question: question.to_owned(),
                ..Default::default()
            };
            RecordedCase::read(&recorded, "own", &PolicyKind::ALL).unwrap().unwrap().state.0
        };
        let question = r#"{"state":[1],"members":[{"id":1,"name":"a","learner":false,"build":"0.4.0"}]}"#;
        assert_eq!(state("own", question), "[1]");
        assert_eq!(state("other", question), "");
        assert_eq!(state("own", "{}"), "");
    }
}
