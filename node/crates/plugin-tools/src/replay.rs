//! `replay`: runs a plugin on recorded requests, and shows those where its verdict differs from the recorded outcome or
//! from another plugin's.
//!
//! Plugins get each member's inputs in order, with the recorded time and seed. Each member has an instance of its own,
//! so plugins that count requests count as they did there. A real member may keep several instances, so such plugins
//! may still decide a little differently.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::process::ExitCode;

use anyhow::{Result, anyhow};
use kuorum_client::exit_code;
use kuorum_client::output::{self, OutputFormat};
use kuorum_plugin_host::{
    AdmissionInput, AssumedImpacts, Code, Manifest, OnFailure, PolicyKind, PreparedPlugin, TestInstance, Verdict,
    is_same_notice,
};
use kuorum_policy::loaded_plugins::recorded;
use kuorum_proto::kuorum::v1::plugin_record::What;
use kuorum_proto::kuorum::v1::{
    PluginNotice, PluginRecordedOutcome, PluginRecordedQuestion, PluginRecordedRequest, PluginRecordedVerdict,
};
use serde_json::{Value, json};

use super::arguments::ReplayArgs;
use super::cases::{RecordedCase, op_text};
use super::local_host::LocalHost;
use super::recording::{self, RecordingReader};
use super::tail::time_of_day;
use super::test_run::verdict_text;

/// The most instances of a plugin. If a recording has more members, instances are evicted.
const INSTANCES_MAX: usize = 16;

/// The answer of a plugin. The error says why there is none.
type CallResult<T> = Result<T, String>;

pub(super) fn replay(output: OutputFormat, replay: &ReplayArgs) -> Result<ExitCode> {
    let summary = recording::scan(&replay.recording)?;
    if summary.is_truncated {
        let path = replay.recording.display();
        let requests = summary.counts.requests;
        output::say(&format!("{path} is truncated. Only its first {requests} requests are replayed"));
    }
    if summary.counts.left_out > 0 {
        output::say(&format!(
            "{} requests are missing from the recording, because they came too fast",
            summary.counts.left_out
        ));
    }
    let has_keys = summary.counts.keys > 0;
    let host = LocalHost::start(summary.keys)?;
    let (new, old) = replay.plugins();
    let new = host.prepare(&new)?;
    if !has_keys && !new.manifest().kv_read.is_empty() {
        output::say("the plugin reads keys, and the recording has none: record with --kv-read");
    } else if new.manifest().reads_written_keys {
        output::say("if a rule uses old values, it sees only those that `record --kv-read` saved at the start");
    }
    let old = old.map(|old| host.prepare(&old)).transpose()?;
    let name = replay.alias.clone().unwrap_or_else(|| new.manifest().name.clone());
    let new = Instances::of(&new);
    let old = old.as_ref().map(Instances::of);
    let mut comparison =
        Comparison { output, name, new, old, counts: ReplayCounts::default(), notices: Default::default() };
    let mut reader = RecordingReader::open(&replay.recording)?;
    while let Some(records) = reader.next()? {
        for record in records.records {
            let difference = match record.what {
                Some(What::Request(request)) => comparison.request(request)?,
                Some(What::Question(input)) => comparison.input(&input)?,
                Some(What::Key(_)) | None => None,
            };
            let is_read = difference.is_none_or(|difference| difference.show(output));
            if !is_read {
                return Ok(ExitCode::FAILURE);
            }
        }
    }
    output::warn(&comparison.new.prepared.warnings());
    Ok(exit_code(comparison.report()))
}

/// The instances of one plugin, by the member whose requests they check.
struct Instances<'a> {
    prepared: &'a PreparedPlugin,
    by_member: BTreeMap<u64, TestInstance<'a>>,
}

impl<'a> Instances<'a> {
    fn of(prepared: &'a PreparedPlugin) -> Self {
        Instances { prepared, by_member: BTreeMap::new() }
    }

    /// Runs the admission check. A request that the plugin's rules do not match is allowed.
    fn check(&mut self, input: &AdmissionInput<'_>, impacts: &AssumedImpacts) -> Result<CallResult<Verdict>> {
        if !input.ops.iter().any(|op| self.prepared.matches(op)) {
            return Ok(Ok(Verdict::Allow));
        }
        let member = input.ctx.member;
        if self.by_member.len() >= INSTANCES_MAX && !self.by_member.contains_key(&member) {
            self.by_member.pop_first();
        }
        let instance = match self.by_member.entry(member) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(start(self.prepared)?),
        };
        Ok(instance.admission_assuming(input, impacts).map(|checked| checked.verdict).map_err(|failure| {
            // An instance's state is undefined after a trap.
            self.by_member.remove(&member);
            failure.to_string()
        }))
    }
}

fn start(prepared: &PreparedPlugin) -> Result<TestInstance<'_>> {
    prepared.test_instance().map_err(|failure| anyhow!("plugin {} does not start: {failure}", prepared.manifest().name))
}

#[derive(Default)]
struct ReplayCounts {
    /// Requests, and inputs of other kinds.
    compared: u64,
    differ: u64,
    refused_by_new_alone: u64,
    refused_by_old_alone: u64,
    /// Requests whose recorded values are shorter than what a plugin can see.
    truncated: u64,
    /// Requests with deletes that a plugin can count, and whose impact is not recorded.
    uncounted: u64,
    /// Requests on which the new plugin failed, and which its manifest then allows (fail open).
    failed_open: u64,
}

struct Comparison<'a> {
    /// The name of the plugin in the recording.
    name: String,
    output: OutputFormat,
    new: Instances<'a>,
    /// The old plugin. `None` compares with the recorded outcomes.
    old: Option<Instances<'a>>,
    counts: ReplayCounts,
    /// The new plugin's active notices, by kind.
    notices: [Vec<PluginNotice>; PolicyKind::ALL.len()],
}

impl Comparison<'_> {
    fn request(&mut self, mut request: PluginRecordedRequest) -> Result<Option<Difference>> {
        let recorded_bytes = recorded::pad_values(&mut request);
        let impacts = recorded::impacts(&request);
        recorded::with_input(&request, |input| {
            let mut new = self.new.check(input, &impacts)?;
            let (old, new) = match &mut self.old {
                Some(old) => (old.check(input, &impacts)?, new),
                None => {
                    if new.is_err() && fails_open(self.new.prepared.manifest()) {
                        // A member would allow such a request.
                        new = Ok(Verdict::Allow);
                        self.counts.failed_open += 1;
                    }
                    let outcome = request.outcome.clone().unwrap_or_default();
                    let Some(old) = recorded_verdict(&outcome, &self.name) else {
                        return Ok(None);
                    };
                    (old, new.map(without_warning))
                }
            };
            let counts = &mut self.counts;
            counts.compared += 1;
            let mut plugins = std::iter::once(self.new.prepared).chain(self.old.as_ref().map(|old| old.prepared));
            counts.uncounted +=
                u64::from(impacts.deletes.contains(&None) && plugins.clone().any(PreparedPlugin::counts_deletes));
            counts.truncated += u64::from(
                recorded_bytes.is_some_and(|bytes| plugins.any(|plugin| plugin.sees_more_of_values_than(bytes))),
            );
            if decide_alike(&old, &new) {
                return Ok(None);
            }
            counts.differ += 1;
            counts.refused_by_new_alone += u64::from(passes(&old) && !passes(&new));
            counts.refused_by_old_alone += u64::from(passes(&new) && !passes(&old));
            let text = |answer: &CallResult<Verdict>| match answer {
                Ok(verdict) => verdict_text(verdict),
                Err(failure) => no_answer(failure),
            };
            Ok(Some(Difference {
                kind: PolicyKind::Admission,
                unix_ms: input.ctx.now_ms,
                member: input.ctx.member,
                user: input.user.unwrap_or_default().to_owned(),
                input: input.ops.iter().map(op_text).collect::<Vec<_>>().join("; "),
                old: text(&old),
                new: text(&new),
            }))
        })
    }

    /// Compares the answers to an input of a kind other than admission.
    fn input(&mut self, input: &PluginRecordedQuestion) -> Result<Option<Difference>> {
        let new = self.new.prepared;
        let Some(PeriodicAnswer { kind, answer: new_answer, notices }) = call_fresh(new, &self.name, input)? else {
            return Ok(None);
        };
        if new_answer.is_ok() {
            self.show_notices(kind, notices);
        }
        let old_answer = match &self.old {
            Some(old) => call_fresh(old.prepared, &self.name, input)?.map(|old| old.answer),
            None => (input.plugin == self.name).then(|| recorded_answer(input)),
        };
        let Some(old_answer) = old_answer else { return Ok(None) };
        self.counts.compared += 1;
        // Two failures are equal, whatever their messages.
        if old_answer == new_answer || (old_answer.is_err() && new_answer.is_err()) {
            return Ok(None);
        }
        self.counts.differ += 1;
        let ctx: Value = serde_json::from_str(&input.question)?;
        let number = |name: &str| ctx["ctx"][name].as_u64().unwrap_or_default();
        let text =
            |answer: CallResult<Value>| answer.map_or_else(|failure| no_answer(&failure), |answer| answer.to_string());
        Ok(Some(Difference {
            kind,
            unix_ms: number("now_ms"),
            member: number("member"),
            user: String::new(),
            input: format!("{} at revision {}", input.kind, number("revision")),
            old: text(old_answer),
            new: text(new_answer),
        }))
    }

    /// Prints the notices that begin or change. They are not compared, since they decide nothing.
    fn show_notices(&mut self, kind: PolicyKind, raised: Vec<PluginNotice>) {
        let active = &mut self.notices[kind as usize];
        for PluginNotice { name, severity, text } in
            raised.iter().filter(|new| !active.iter().any(|old| is_same_notice(old, new)))
        {
            output::say(&format!("the new plugin would raise the notice {name} ({severity}): {text}"));
        }
        *active = raised;
    }

    /// Prints the summary. Returns whether nothing differs and no request failed open.
    fn report(&self) -> bool {
        let ReplayCounts {
            compared,
            differ,
            refused_by_new_alone,
            refused_by_old_alone,
            truncated,
            uncounted,
            failed_open,
        } = self.counts;
        if failed_open > 0 {
            output::say(&format!(
                "the new plugin failed on {failed_open} requests. A member would allow them, since the manifest has \
                 on_failure = \"open\""
            ));
        }
        if truncated > 0 {
            output::say(&format!(
                "the values of {truncated} requests are missing or truncated in the recording. The plugin saw zeros in \
                 their place"
            ));
        }
        if uncounted > 0 {
            output::say(&format!(
                "the recording does not say what the deletes of {uncounted} requests removed. The plugin counted only \
                 recorded keys"
            ));
        }
        match self.output {
            OutputFormat::Json => output::json(&json!({
                "compared": compared,
                "differ": differ,
                "refused_by_new_alone": refused_by_new_alone,
                "refused_by_old_alone": refused_by_old_alone,
                "lacking_values": truncated,
                "lacking_impacts": uncounted,
                "passed_unjudged": failed_open,
            })),
            OutputFormat::Table if differ == 0 => output::line(&format!("{compared} requests, and no answer differs")),
            OutputFormat::Table => output::say(&format!(
                "kuorum plugin replay: {differ} of {compared} answers differ. Only the new plugin refuses \
                 {refused_by_new_alone} requests, and only the old one {refused_by_old_alone}"
            )),
        }
        differ == 0 && failed_open == 0
    }
}

fn fails_open(manifest: &Manifest) -> bool {
    manifest.admission.as_ref().is_some_and(|admission| admission.on_failure == OnFailure::Open)
}

fn no_answer(failure: &str) -> String {
    format!("no answer: {failure}")
}

/// Returns the outcome of a request, as a verdict of this plugin. `None` if another plugin refused it, since that one
/// would do so again.
fn recorded_verdict(outcome: &PluginRecordedOutcome, plugin: &str) -> Option<CallResult<Verdict>> {
    match outcome.verdict() {
        PluginRecordedVerdict::Allowed => Some(Ok(Verdict::Allow)),
        _ if outcome.plugin != plugin => None,
        PluginRecordedVerdict::Denied => {
            let code = Code::named(&outcome.code)?;
            Some(Ok(Verdict::Deny { code, message: outcome.message.clone() }))
        }
        PluginRecordedVerdict::Unjudged => Some(Err(outcome.message.clone())),
    }
}

/// A recording does not distinguish a warning from a plain allow.
fn without_warning(verdict: Verdict) -> Verdict {
    match verdict {
        Verdict::Warn(_) => Verdict::Allow,
        other => other,
    }
}

fn passes(answer: &CallResult<Verdict>) -> bool {
    matches!(answer, Ok(Verdict::Allow | Verdict::Warn(_)))
}

/// Returns whether two answers decide alike. Their messages may differ.
fn decide_alike(old: &CallResult<Verdict>, new: &CallResult<Verdict>) -> bool {
    match (old, new) {
        (Ok(Verdict::Deny { code: old, .. }), Ok(Verdict::Deny { code: new, .. })) => old == new,
        (Ok(old), Ok(new)) => std::mem::discriminant(old) == std::mem::discriminant(new),
        (Err(_), Err(_)) => true,
        (Ok(_), Err(_)) | (Err(_), Ok(_)) => false,
    }
}

struct PeriodicAnswer {
    kind: PolicyKind,
    answer: CallResult<Value>,
    notices: Vec<PluginNotice>,
}

/// Calls a new instance with an input of a kind other than admission. `None` if the plugin is not of that kind.
fn call_fresh(prepared: &PreparedPlugin, name: &str, input: &PluginRecordedQuestion) -> Result<Option<PeriodicAnswer>> {
    let Some(case) = RecordedCase::read(input, name, prepared.kinds())? else { return Ok(None) };
    let mut instance = start(prepared)?;
    let answer = case.call(&mut instance).map(|(answer, _)| without_reason(answer));
    let answer = answer.map_err(|failure| failure.to_string());
    Ok(Some(PeriodicAnswer { kind: case.kind, answer, notices: instance.notices().to_vec() }))
}

/// Returns the answer that the plugin gave during the recording.
fn recorded_answer(input: &PluginRecordedQuestion) -> CallResult<Value> {
    if input.failure.is_empty() {
        serde_json::from_str(&input.answer).map(without_reason).map_err(|error| error.to_string())
    } else {
        Err(input.failure.clone())
    }
}

/// Removes the plugin's reason, which decides nothing.
fn without_reason(mut answer: Value) -> Value {
    if let Some(fields) = answer.as_object_mut() {
        fields.remove("reason");
    }
    answer
}

/// An input with two answers that differ.
struct Difference {
    kind: PolicyKind,
    unix_ms: u64,
    member: u64,
    /// The user. Empty for a request without a user.
    user: String,
    input: String,
    old: String,
    new: String,
}

impl Difference {
    /// Prints the difference. Returns false if standard output is closed.
    fn show(&self, output: OutputFormat) -> bool {
        let Self { kind, unix_ms, member, user, input, old, new } = self;
        if output == OutputFormat::Json {
            let shown = json!({
                "kind": kind.as_str(), "unix_ms": unix_ms, "member": format!("{member:x}"), "user": user,
                "question": input, "old": old, "new": new,
            });
            return output::try_line(&shown.to_string());
        }
        let time = time_of_day(i64::try_from(*unix_ms).unwrap_or(i64::MAX));
        let by = if user.is_empty() { String::new() } else { format!(" by {user}") };
        let lines = [format!("{time} {input}{by}"), format!("  old: {old}"), format!("  new: {new}")];
        lines.iter().all(|line| output::try_line(&output::sanitize(line)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deny(code: Code, message: &str) -> CallResult<Verdict> {
        Ok(Verdict::Deny { code, message: message.to_owned() })
    }

    #[test]
    fn messages_alone_are_no_difference() {
        let allow = Ok(Verdict::Allow);
        let warn = Ok(Verdict::Warn("a".to_owned()));
        let failed = Err("trap".to_owned());
        let denied = deny(Code::InvalidArgument, "16 bytes at most");
        assert!(decide_alike(&denied, &deny(Code::InvalidArgument, "32 bytes at most")));
        let all = [&allow, &warn, &failed, &denied, &deny(Code::PermissionDenied, "16 bytes at most")];
        for (index, old) in all.iter().enumerate() {
            for (other, new) in all.iter().enumerate() {
                assert_eq!(decide_alike(old, new), index == other, "{old:?} {new:?}");
            }
        }
    }

    #[test]
    fn a_refusal_counts_if_it_was_the_plugins_own() {
        let mut outcome = PluginRecordedOutcome::default();
        assert_eq!(recorded_verdict(&outcome, "guard"), Some(Ok(Verdict::Allow)));
        outcome.set_verdict(PluginRecordedVerdict::Denied);
        outcome.plugin = "guard".to_owned();
        outcome.code = "resource-exhausted".to_owned();
        assert_eq!(recorded_verdict(&outcome, "guard"), Some(deny(Code::ResourceExhausted, "")));
        assert_eq!(recorded_verdict(&outcome, "other"), None);
        outcome.set_verdict(PluginRecordedVerdict::Unjudged);
        assert_eq!(recorded_verdict(&outcome, "guard"), Some(Err(String::new())));
    }
}
