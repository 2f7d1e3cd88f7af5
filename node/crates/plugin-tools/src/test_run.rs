//! `test`: calls a component as a member would, in the same plugin host.
//!
//! Each input goes to two new instances and to one that has already seen all inputs. A member keeps admission instances
//! warm and drops them at any time, and each member has its own. So if the answers differ, a client's result is
//! nondeterministic. Some plugins keep state on purpose, for example to limit a rate. Their authors have to write tests
//! of their own.
//!
//! The state that a periodic plugin returns is different: it is an input, and passes from case to case.

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use kuorum_base::files;
use kuorum_base::logging::{self, Level};
use kuorum_client::code_cache::CodeCacheDir;
use kuorum_client::exit_code;
use kuorum_client::output::{self, OutputFormat, key_text};
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_external::Listings;
use kuorum_plugin_host::quota::{Alarm, Decision, PrefixLimit};
use kuorum_plugin_host::{
    CallCost, Compiler, FieldProblem, Manifest, Op, Plan, PluginFailure, PluginHost, PluginSource, PluginState,
    PolicyKind, PrepareError, PreparedPlugin, TestInstance, Verdict, backups, describe_component, notices_text,
};
use kuorum_policy_file::content::{ComponentLocation, source};
use kuorum_policy_file::{unmatched, wildcard};
use kuorum_proto::kuorum::v1::PluginLimits;
use serde_json::{Value, json};

use super::arguments::TestArgs;
use super::cases::{AdmissionCase, BackupCase, CompactionCase, QuotaCase, TestCases};
use super::grants::LocalGrants;
use super::local_host::{init_logging, read_component};
use super::local_target::LocalTarget;
use super::target_test::{self, LargeBackup, TargetTestFlags, long_listing, shared_storage};

/// The most characters of a verdict or a state in a table.
const SHOWN_CHARS_MAX: usize = 72;
/// The answer to a delete that the manifest would match in another request. A member lets it pass.
const NOT_PLAIN: &str = "not asked: its manifest needs \"plain-delete\" for this delete";

/// An answer as it is shown and compared, and its cost.
struct CaseAnswer {
    text: String,
    /// The state after the call. `null` for none.
    state: Value,
    failed: bool,
    spent: CallCost,
}

/// One test case with its three answers.
struct CaseResult {
    kind: PolicyKind,
    title: String,
    expect: Option<String>,
    expect_state: Option<Value>,
    fresh: [CaseAnswer; 2],
    warm: CaseAnswer,
}

pub(super) fn test(output: OutputFormat, test: &TestArgs, target: &TargetTestFlags) -> Result<ExitCode> {
    let setup = &test.setup;
    let grants = test.setup.local_grants()?;
    let component = read_component(&test.component)?;
    let shown = &test.component;
    let (manifest, kinds) = describe_component(&component).map_err(|problem| anyhow!("{shown}: {problem}"))?;
    wildcard::check_manifest(&manifest);
    if target.backup_bytes.is_some() && !kinds.contains(&PolicyKind::BackupTarget) {
        return Err(anyhow!("{shown} is not a backup target: leave out --backup-bytes"));
    }
    let cases = match &test.questions {
        None => TestCases::suggested(&manifest, &kinds),
        Some(path) => {
            let text = files::text::read(path).with_context(|| path.display().to_string())?;
            files::json::parse(&text).map_err(|problem| anyhow!("{}: {problem}", path.display()))?
        }
    };
    let config = setup.config.text()?;
    let scratch = ScratchDir::new()?;
    // Hides the host's log lines about compiling.
    init_logging(Level::Warn)?;
    let grants = target_test::grant_temp_dirs(grants, &manifest, &scratch.0)?;
    let cache = CodeCacheDir::open()?;
    let host = PluginHost::start(cache.path(), Compiler::own_binary(), Arc::new(cases.stored()));
    let mut host = host.map_err(|problem| anyhow!(problem))?;
    host.set_external(grants.open()?.for_test(Listings::ByPrefix));
    let limits: PluginLimits = setup.limits.into();
    let source = |limits| source(&manifest, component.clone(), config.clone(), grants.granted.clone(), limits);
    let prepared = match host.prepare(&source(limits)) {
        Ok(prepared) => prepared,
        Err(PrepareError::Config(problems)) => return Ok(refuse_config(&problems)),
        Err(other) => return Err(anyhow!("{shown}: {other}")),
    };
    unmatched::warn(&component, &manifest, &source(limits).config);
    let results = run_cases(&prepared, &cases).map_err(|failure| anyhow!("the plugin does not start: {failure}"))?;
    let mut warnings = Vec::new();
    let target_result = kinds.contains(&PolicyKind::BackupTarget).then(|| {
        let mut prepare = |grants: &LocalGrants, listings| {
            host.set_external(grants.open()?.for_test(listings));
            let source = PluginSource { external: grants.granted.clone(), ..source(limits) };
            host.prepare(&source).map_err(|error| anyhow!("{shown}: {error}"))
        };
        warnings.extend(shared_storage::rehearse(&grants, &scratch.0, &mut prepare)?);
        host.set_external(grants.open()?.for_test(Listings::ByPrefix));
        let large_backup = target_test::check(&prepared, target, |memory_bytes| {
            host.prepare(&source(PluginLimits { memory_bytes, ..limits })).ok()
        })?;
        long_listing::check(&prepared, target)?;
        Ok(large_backup)
    });
    warnings.splice(..0, prepared.warnings());
    Ok(exit_code(report(output, &prepared, &results, target_result, warnings)))
}

/// Copies the newest backup that a plugin stores into a directory.
pub(super) fn fetch(output: OutputFormat, from: &TestArgs, to: &Path) -> Result<()> {
    let scratch;
    let path = match &from.component {
        ComponentLocation::File(path) => path.clone(),
        ComponentLocation::Registry(_) => {
            scratch = ScratchDir::new()?;
            let pulled = scratch.0.join("pulled.wasm");
            std::fs::write(&pulled, read_component(&from.component)?).with_context(|| pulled.display().to_string())?;
            pulled
        }
    };
    let ids = LocalTarget::open(&path, &from.setup)?.fetch(to)?;
    match output {
        OutputFormat::Json => output::json(&json!({ "backups": ids })),
        OutputFormat::Table => ids.iter().for_each(|id| output::line(id)),
    }
    Ok(())
}

/// Prints a line for each wrong field.
fn refuse_config(problems: &[FieldProblem]) -> ExitCode {
    for FieldProblem { path, message } in problems {
        let field = if path.is_empty() { "." } else { path };
        output::say(&format!("kuorum plugin test: the plugin does not take its configuration: {field}: {message}"));
    }
    ExitCode::FAILURE
}

enum Case<'a> {
    Admission(&'a AdmissionCase),
    Compaction(&'a CompactionCase),
    Quota(&'a QuotaCase),
    BackupSchedule(&'a BackupCase),
}

impl Case<'_> {
    fn call(&self, instance: &mut TestInstance<'_>, state: &PluginState) -> CaseAnswer {
        instance.set_state(state.clone());
        let outcome = self.try_call(instance);
        let state = instance.state().to_value();
        match outcome {
            Ok((text, spent)) => {
                CaseAnswer { text: text + &notices_text(instance.notices()), state, failed: false, spent }
            }
            Err(failure) => {
                CaseAnswer { text: format!("no answer: {failure}"), state, failed: true, spent: CallCost::default() }
            }
        }
    }

    /// Returns the state to begin with and the expected one, where the case gives them.
    fn states(&self) -> (Option<&Value>, Option<&Value>) {
        let (given, expected) = match self {
            Case::Admission(_) => return (None, None),
            Case::Compaction(case) => (&case.state, &case.expect_state),
            Case::Quota(case) => (&case.state, &case.expect_state),
            Case::BackupSchedule(case) => (&case.state, &case.expect_state),
        };
        (given.0.as_ref(), expected.0.as_ref())
    }

    fn try_call(&self, instance: &mut TestInstance<'_>) -> Result<(String, CallCost), PluginFailure> {
        match self {
            Case::Admission(case) => case.with(|request| {
                if let Some(answer) = not_asked(instance.prepared(), request.ops) {
                    return Ok((answer.to_owned(), CallCost::default()));
                }
                let checked = instance.admission_assuming(request, &case.impacts())?;
                Ok((verdict_text(&checked.verdict), checked.spent))
            }),
            Case::Compaction(case) => {
                let planned = case.with(|input, verified| instance.compaction(input, verified))?;
                Ok((plan_text(&planned.plan), planned.spent))
            }
            Case::BackupSchedule(case) => {
                instance.set_members(case.members());
                let (plan, spent) = case.with(|input| instance.backup_schedule(input))?;
                Ok((backup_text(&plan), spent))
            }
            Case::Quota(case) => {
                let decided = case.with(|input| instance.quota(input))?;
                Ok((decision_text(&decided.decision), decided.spent))
            }
        }
    }

    /// Returns the kind, the title, and the expected prefix of the answer.
    fn describe(&self) -> (PolicyKind, String, Option<String>) {
        match self {
            Case::Admission(case) => (PolicyKind::Admission, case.title(), case.expect.clone()),
            Case::Compaction(case) => (PolicyKind::Compaction, case.title(), case.expect.clone()),
            Case::Quota(case) => (PolicyKind::Quota, case.title(), case.expect.clone()),
            Case::BackupSchedule(case) => (PolicyKind::BackupSchedule, case.title(), case.expect.clone()),
        }
    }
}

/// Returns why a member would not call the plugin for these operations. `None` if it would.
fn not_asked(prepared: &PreparedPlugin, ops: &[Op<'_>]) -> Option<&'static str> {
    if ops
        .iter()
        .any(|op| matches!(op, Op::Put { key: [], .. } | Op::Delete { key: [], .. } | Op::PlainDelete { key: [], .. }))
    {
        return Some("not asked: a member refuses an empty key; the first key is hex:00");
    }
    if ops.iter().any(|op| prepared.matches(op)) {
        return None;
    }
    let is_missed = |op: &Op<'_>| {
        matches!(
            *op, Op::PlainDelete { key, range_end } if prepared.matches(&Op::Delete { key, range_end })
        )
    };
    Some(if ops.iter().any(is_missed) { NOT_PLAIN } else { "not asked: no rule of its manifest matches" })
}

/// Runs all cases. The error means that an instance could not be created.
fn run_cases(prepared: &PreparedPlugin, cases: &TestCases) -> Result<Vec<CaseResult>, PluginFailure> {
    let admission = cases.admission.iter().map(Case::Admission);
    let plans = cases.compaction.iter().map(Case::Compaction);
    let quotas = cases.quota.iter().map(Case::Quota);
    let backups = cases.backup_schedule.iter().map(Case::BackupSchedule);
    let cases: Vec<Case<'_>> = admission.chain(plans).chain(quotas).chain(backups).collect();
    // The plugin's own log lines are shown only the first time.
    logging::set_level(Level::Debug);
    let mut carried: [PluginState; PolicyKind::ALL.len()] = Default::default();
    let mut first_calls = Vec::new();
    for case in &cases {
        let (kind, ..) = case.describe();
        let (given, _) = case.states();
        let state = given.map_or_else(|| carried[kind as usize].clone(), PluginState::of_value);
        let mut instance = prepared.test_instance()?;
        let answer = case.call(&mut instance, &state);
        carried[kind as usize].clone_from(instance.state());
        first_calls.push((case, state, answer));
    }

    logging::set_level(Level::Error);
    let mut warm = prepared.test_instance()?;
    let mut call_warm = |case: &Case<'_>, state: &PluginState| {
        let answer = case.call(&mut warm, state);
        // An instance's state is undefined after a trap, and a member drops it.
        if answer.failed {
            warm = prepared.test_instance()?;
        }
        Ok(answer)
    };
    for (case, state, _) in &first_calls {
        call_warm(case, state)?;
    }
    let mut results = Vec::with_capacity(cases.len());
    for (case, state, first) in first_calls {
        let second = case.call(&mut prepared.test_instance()?, &state);
        let warm = call_warm(case, &state)?;
        let (kind, title, expect) = case.describe();
        let (_, expected) = case.states();
        results.push(CaseResult { kind, title, expect, expect_state: expected.cloned(), fresh: [first, second], warm });
    }
    Ok(results)
}

pub(super) fn verdict_text(verdict: &Verdict) -> String {
    match verdict {
        Verdict::Allow => "allow".to_owned(),
        Verdict::Warn(message) => format!("warn: {message}"),
        Verdict::Deny { code, message } => format!("deny {}: {message}", code.as_str()),
    }
}

fn backup_text(plan: &backups::Plan) -> String {
    let action = match &plan.action {
        backups::Action::Full => "full".to_owned(),
        backups::Action::Incremental(base) if base.is_empty() => "increment".to_owned(),
        backups::Action::Incremental(base) => format!("increment on {base}"),
        backups::Action::None => "nothing".to_owned(),
    };
    let delete = if plan.delete.is_empty() { String::new() } else { format!(", delete {}", plan.delete.join(" ")) };
    format!("{action}{delete}, again in {} ms: {}", plan.next_call_in_ms, plan.reason)
}

fn plan_text(plan: &Plan) -> String {
    let mut text = match plan.compact_to {
        Some(revision) => format!("compact to {revision}"),
        None => "compact nothing".to_owned(),
    };
    if !plan.defragment.is_empty() {
        let members: Vec<String> = plan.defragment.iter().map(|member| format!("{member:x}")).collect();
        text.push_str(&format!(", defragment {}", members.join(" ")));
    }
    text.push_str(&format!(", again in {} ms: {}", plan.next_call_in_ms, plan.reason));
    text
}

fn decision_text(decision: &Decision) -> String {
    let alarm = match decision.alarm {
        Alarm::None => "no alarm",
        Alarm::Warn => "warn",
        Alarm::Nospace => "nospace",
    };
    let limit = |PrefixLimit { prefix, max_keys, max_bytes }: &PrefixLimit| {
        let keys = max_keys.map(|max| format!(" {max} keys")).unwrap_or_default();
        let bytes = max_bytes.map(|max| format!(" {max} bytes")).unwrap_or_default();
        format!(", limit {}{keys}{bytes}", key_text(prefix))
    };
    let limits: String = decision.limits.iter().map(limit).collect();
    format!("{alarm}{limits}, again in {} ms: {}", decision.next_call_in_ms, decision.reason)
}

impl CaseResult {
    /// Returns the problem with the answers, in a sentence. `None` if all is well.
    fn problem(&self) -> Option<String> {
        let [first, second] = &self.fresh;
        if second.text != first.text {
            return Some(format!("two new instances differ: \"{}\", and then \"{}\"", first.text, second.text));
        }
        if self.warm.text != first.text {
            return Some(format!(
                "the answer depends on earlier calls: \"{}\" in a new instance, and \"{}\" in a reused one",
                first.text, self.warm.text
            ));
        }
        match &self.expect {
            Some(expected) if first.text == NOT_PLAIN && expected == "allow" => None,
            Some(expected) if !meets(&first.text, expected) => {
                Some(format!("\"{expected}\" was expected, but the answer is \"{}\"", first.text))
            }
            None if first.failed => Some(first.text.clone()),
            Some(_) | None => self.state_problem(),
        }
    }

    fn state_problem(&self) -> Option<String> {
        let state = &self.fresh[0].state;
        for other in [&self.fresh[1].state, &self.warm.state] {
            if other != state {
                return Some(format!("one input gives two states: {state}, and then {other}"));
            }
        }
        let expected = self.expect_state.as_ref().filter(|expected| *expected != state)?;
        Some(format!("the state {expected} was expected, but the state is {state}"))
    }

    fn json(&self) -> Value {
        let microseconds = |answer: &CaseAnswer| micros(answer.spent.elapsed);
        json!({
            "kind": self.kind.as_str(),
            "question": self.title,
            "answer": self.fresh[0].text,
            "state": self.fresh[0].state,
            "fresh_us": microseconds(&self.fresh[1]),
            "warm_us": microseconds(&self.warm),
            "fuel": self.warm.spent.fuel,
            "problem": self.problem(),
        })
    }

    fn row(&self) -> Vec<String> {
        let verdict = shortened(&self.fresh[0].text);
        let microseconds = |answer: &CaseAnswer| format!("{:.1}", micros(answer.spent.elapsed));
        let fresh_us = microseconds(&self.fresh[1]);
        let warm_us = microseconds(&self.warm);
        vec![self.title.clone(), verdict, fresh_us, warm_us, self.warm.spent.fuel.to_string()]
    }
}

/// Cuts a text for a table.
pub(super) fn shortened(text: &str) -> String {
    let mut shown: String = text.chars().take(SHOWN_CHARS_MAX).collect();
    if shown.len() < text.len() {
        shown.push('…');
    }
    shown
}

/// Returns whether an answer begins with the expected text, and that text ends with a whole value: a number, a word, a
/// prefix or a list. Within a message or a reason, only a number must be whole.
fn meets(answer: &str, expected: &str) -> bool {
    let Some(rest) = answer.strip_prefix(expected) else { return false };
    let Some(next) = rest.chars().next().filter(|_| !expected.is_empty()) else { return true };
    if expected.contains(": ") || expected.ends_with(':') {
        return !(expected.ends_with(|last: char| last.is_ascii_digit()) && next.is_ascii_digit());
    }
    let last_part = expected.rsplit(", ").next().unwrap_or_default();
    let is_in_list = ["delete ", "defragment "]
        .iter()
        .any(|list| last_part.strip_prefix(list).is_some_and(|items| !items.is_empty()));
    matches!(next, ',' | ':' | ';')
        || expected.ends_with(',')
        || (!is_in_list && (next == ' ' || expected.ends_with(' ')))
}

pub(super) fn micros(elapsed: Duration) -> f64 {
    // Tenths are enough.
    (elapsed.as_secs_f64() * 1e7).round() / 10.0
}

/// Prints the cases and their answers. Returns whether the test passed.
fn report(
    output: OutputFormat,
    prepared: &PreparedPlugin,
    results: &[CaseResult],
    target_result: Option<Result<LargeBackup>>,
    mut warnings: Vec<String>,
) -> bool {
    let problems = results.iter().filter_map(|result| Some(format!("{}: {}", result.title, result.problem()?)));
    let problems: Vec<String> = problems
        .chain(target_result.iter().filter_map(|result| result.as_ref().err().map(ToString::to_string)))
        .collect();
    let large_backup = target_result.and_then(Result::ok);
    let manifest = prepared.manifest();
    let kinds = prepared.kinds();

    warnings.extend(large_backup.iter().filter_map(|large| large.problem.clone()));
    let passed = problems.is_empty();
    match output {
        OutputFormat::Json => output::json(&json!({
            "name": manifest.name,
            "version": manifest.version,
            "kinds": kinds.iter().map(|kind| kind.as_str()).collect::<Vec<_>>(),
            "questions": results.iter().map(CaseResult::json).collect::<Vec<_>>(),
            "problems": problems,
            "warnings": warnings,
            "large_backup": large_backup.as_ref().map(LargeBackup::json),
            "passed": passed,
        })),
        OutputFormat::Table => {
            show(manifest, large_backup.as_ref(), results, passed);
            output::warn(&warnings);
            for problem in &problems {
                output::say(&format!("kuorum plugin test: {problem}"));
            }
        }
    }
    passed
}

fn show(manifest: &Manifest, large_backup: Option<&LargeBackup>, results: &[CaseResult], passed: bool) {
    output::line(&format!("{} {} loads, and accepts its configuration", manifest.name, manifest.version));
    if let Some(large_backup) = large_backup.filter(|_| passed) {
        large_backup.text().iter().for_each(|text| output::line(text));
        output::line("the plugin stores, lists, returns and deletes backups correctly");
    }
    if results.is_empty() {
        return;
    }
    let mut head = vec!["QUESTION", "ANSWER", "FRESH US", "WARM US", "FUEL"];
    let mut rows = Vec::from_iter(results.iter().map(CaseResult::row));
    if results.iter().any(|result| !result.fresh[0].state.is_null()) {
        head.push("STATE AFTER");
        for (row, result) in rows.iter_mut().zip(results) {
            row.push(shortened(&result.fresh[0].state.to_string()));
        }
    }
    output::headed_table(&head, rows.into_iter());
    if passed {
        output::line("repeated calls give the same answers");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expectation_ends_with_a_whole_value() {
        let plan = "compact to 1000, defragment a b, again in 60000 ms: kept 500 revisions";
        for expected in
            ["", "compact", "compact to 1000", "compact to 1000, defragment", "compact to 1000, defragment a b,", plan]
        {
            assert!(meets(plan, expected), "{expected}");
        }
        for expected in ["compact to 100", "compact to 1000, defragment a", &plan[..45], &plan[..plan.len() - 11]] {
            assert!(!meets(plan, expected), "{expected}");
        }
        assert!(meets("deny invalid-argument: too large", "deny invalid-argument: too l"));
        assert!(!meets("no alarm, limit /a/b 5 keys, again", "no alarm, limit /a/"));
    }
}
