//! The output of `kuorum keys restore`: the plan, and then the outcome.

use anyhow::Result;
use kuorum_client::output::{self, OutputFormat, key_text};
use kuorum_client::units::size_text;
use serde_json::{Value, json};

use super::changes::Span;
use super::plan::{KeyAction, Plan};
use super::printer::{Printer, keys_text};
use super::source::Source;
use super::summary::{self, Group};
use super::write::{Outcome, Problem, Written};

/// All that `kuorum keys restore` prints about its plan.
pub(super) struct Report<'a> {
    pub(super) format: OutputFormat,
    /// The most keys of the plan that are shown.
    pub(super) keys_max: usize,
    pub(super) source: &'a Source<'a>,
    pub(super) span: Option<Span>,
    pub(super) plan: &'a Plan,
    pub(super) planned_at: i64,
    pub(super) is_reverse: bool,
    pub(super) keeps_new: bool,
    /// Whether `--yes` records keys as [kept](super::kept_keys).
    pub(super) records_kept: bool,
    pub(super) is_over_quota: bool,
    /// The message that some Kubernetes objects can't be restored from this point in time, if there are any.
    pub(super) complaint: Option<String>,
    /// Whether this kind of restore accepts `--overwrite`.
    pub(super) takes_overwrite: bool,
    pub(super) summary: Vec<String>,
    pub(super) warnings: Vec<String>,
    /// The command that carries out this plan, or continues it.
    pub(super) command: String,
    /// The command that takes the writes back.
    pub(super) reverse: Option<String>,
}

impl Report<'_> {
    /// Prints the plan of a command without `--yes`.
    pub(super) fn print_plan(&self) -> Result<()> {
        if self.format == OutputFormat::Json {
            return self.print_json(None);
        }

        let mut printer = self.print_plan_text()?;
        if self.plan.counts.writes() > 0 {
            printer.line("Nothing was written. To carry out this plan:");
            printer.line(&format!("  {}", self.command));
        } else if self.records_kept {
            printer.line("There is nothing to write.");
            printer.line("To let the undo of an earlier delete overwrite the kept keys, record this row as undone:");
            printer.line(&format!("  {}", self.command));
        } else {
            printer.line("There is nothing to write.");
        }
        printer.flush()
    }

    /// Prints the plan before the first write, with the commands that continue and reverse the restore. The user needs
    /// them if the command is killed.
    pub(super) fn print_start(&self) -> Result<()> {
        let mut lines = Vec::new();
        if self.plan.counts.writes() > 0 {
            lines
                .push("Writing in batches. The restore is not atomic. If it is interrupted, continue with:".to_owned());
            lines.push(format!("  {}", self.command));
            if let Some(reverse) = &self.reverse {
                lines.push("To reverse it:".to_owned());
                lines.push(format!("  {reverse}"));
            }
        }

        // Standard output is reserved for the one JSON object, which comes at the end.
        if self.format == OutputFormat::Json {
            output::warn(&self.warnings);
            for line in &lines {
                output::say(line);
            }
            return Ok(());
        }

        let mut printer = self.print_plan_text()?;
        for line in &lines {
            printer.line(line);
        }
        printer.flush()
    }

    /// Prints the result of the writes: every conflict, the first refused keys, and the totals.
    pub(super) fn print_outcome(&self, outcome: &Outcome) -> Result<()> {
        if self.format == OutputFormat::Json {
            return self.print_json(Some(outcome));
        }

        let mut printer = Printer::new();
        let mut refused = 0;
        for problem in outcome.problems.iter() {
            let Problem { key, refusal } = problem?;
            let Some(reason) = refusal else {
                printer.line(&format!("conflict   {}", key_text(&key)));
                continue;
            };
            refused += 1;
            if refused <= self.keys_max {
                printer.line(&format!("refused    {}: {reason}", key_text(&key)));
            }
        }
        if refused > self.keys_max {
            printer.line(&format!("... and {} more refused", refused - self.keys_max));
        }

        let Written { created, overwritten, deleted } = outcome.written;
        let is_finished = outcome.failure.is_none() && self.complaint.is_none();
        let state = if is_finished { "Done" } else { "Not finished" };
        printer.line(&format!(
            "{state}: {created} created, {overwritten} overwritten, {deleted} deleted, {} with a conflict, {} refused.",
            outcome.conflicts, outcome.refused
        ));
        printer.flush()
    }

    /// Prints the plan as text, and then its warnings. Returns the printer, so that the caller can add lines.
    fn print_plan_text(&self) -> Result<Printer> {
        let mut printer = Printer::new();
        let heading = match (self.span, self.is_reverse) {
            (None, true) => format!("Reversing the restore of {}", self.source),
            (None, false) => format!("Restoring {}", self.source),
            (Some(span), true) => format!("Reversing the undo of {}", span.text()),
            (Some(span), false) => format!("Undoing {}, from {}", span.text(), self.source.name()),
        };
        printer.line(&format!("{heading}, planned at revision {}:", self.planned_at));

        for step in self.plan.listed_steps().take(self.keys_max) {
            let step = step?;
            printer.line(&format!("  {:9}  {}", action_name(step.action()), key_text(&step.key)));
        }

        let step_count = self.plan.counts.writes() + self.plan.counts.conflicts;
        let hidden = step_count.saturating_sub(self.keys_max as u64);
        if hidden > 0 {
            printer.line(&format!("  ... and {hidden} more; --limit 0 lists all"));
            printer.line("By prefix:");
            for group in self.groups()? {
                printer.line(&group_line(&group));
            }
        }

        for line in count_lines(self).iter().chain(&self.summary) {
            printer.line(line);
        }
        printer.flush()?;
        output::warn(&self.warnings);
        Ok(printer)
    }

    /// Returns the steps of the plan, counted by prefix.
    fn groups(&self) -> Result<Vec<Group>> {
        summary::by_prefix(|| self.plan.steps.iter())
    }

    /// Prints the plan as one JSON object. After the writes, the object also has their `outcome`.
    fn print_json(&self, outcome: Option<&Outcome>) -> Result<()> {
        let mut printer = Printer::new();
        printer.fields(&self.source.json());

        let prefixes: Vec<Value> = self.groups()?.iter().map(group_json).collect();
        let mut warnings = self.source.warnings.to_vec();
        warnings.extend_from_slice(&self.warnings);
        printer.fields(&json!({
            "planned_at": self.planned_at,
            "plan": self.plan.counts,
            "through": self.span.map(|span| span.through),
            "prefixes": prefixes,
            "over_quota": self.is_over_quota,
            "summary": self.summary,
            "warnings": warnings,
            "command": self.command,
            "reverse": self.reverse,
        }));

        printer.open_array("keys");
        for step in self.plan.listed_steps().take(self.keys_max) {
            let step = step?;
            printer.item(&json!({ "key": key_text(&step.key), "action": action_name(step.action()) }));
        }
        printer.close_array();

        if let Some(outcome) = outcome {
            self.print_outcome_fields(&mut printer, outcome)?;
        }
        printer.close_object();
        printer.flush()
    }

    /// Adds the result of the writes to the JSON object that `printer` is printing.
    fn print_outcome_fields(&self, printer: &mut Printer, outcome: &Outcome) -> Result<()> {
        printer.open_array("conflicts");
        for problem in outcome.problems.iter() {
            let problem = problem?;
            if problem.refusal.is_none() {
                printer.item(&json!({ "key": key_text(&problem.key) }));
            }
        }
        printer.close_array();

        printer.open_array("refused");
        for problem in outcome.problems.iter() {
            let problem = problem?;
            if let Some(reason) = &problem.refusal {
                printer.item(&json!({ "key": key_text(&problem.key), "reason": reason }));
            }
        }
        printer.close_array();

        let error = match &outcome.failure {
            Some(failure) => Some(format!("{failure:#}")),
            None => self.complaint.clone(),
        };
        printer.fields(&json!({ "written": outcome.written, "finished": error.is_none(), "error": error }));
        Ok(())
    }
}

/// Returns the summary line of a prefix, such as `  /app/*: create 3, delete 1`.
fn group_line(group: &Group) -> String {
    let Group { prefix, create, overwrite, delete, conflicts } = group;
    let mut counts = Vec::new();
    for (name, count) in [("create", create), ("overwrite", overwrite), ("delete", delete), ("conflict", conflicts)] {
        if *count > 0 {
            counts.push(format!("{name} {count}"));
        }
    }

    let wildcard = if group.keys() > 1 { "*" } else { "" };
    format!("  {}{wildcard}: {}", key_text(prefix), counts.join(", "))
}

/// Returns the summary of a prefix as a JSON object.
fn group_json(group: &Group) -> Value {
    let Group { prefix, create, overwrite, delete, conflicts } = group;
    let prefix = key_text(prefix);
    json!({ "prefix": prefix, "create": create, "overwrite": overwrite, "delete": delete, "conflicts": conflicts })
}

/// Returns the word for the action of a step. Only writes and conflicts are steps.
fn action_name(action: KeyAction) -> &'static str {
    match action {
        KeyAction::Create => "create",
        KeyAction::Overwrite => "overwrite",
        KeyAction::Delete => "delete",
        KeyAction::Conflict => "conflict",
        other => unreachable!("{other:?} is not a step of a plan"),
    }
}

/// Returns the lines with the totals of the plan: its writes, the new keys that it keeps, and the keys that it skips.
fn count_lines(report: &Report<'_>) -> Vec<String> {
    let counts = report.plan.counts;
    let mut lines = vec![format!(
        "Plan: create {}, overwrite {}, delete {} ({}).",
        counts.create,
        counts.overwrite,
        counts.delete,
        size_text(counts.bytes)
    )];

    let kept = if report.keeps_new { counts.newer } else { 0 };
    if kept > 0 {
        let keys = keys_text(kept);
        lines.push(format!("Kept: {keys} that these writes have created. To delete new keys, add --delete-new."));
    }

    let remedy = if report.takes_overwrite { ", which --overwrite would replace" } else { "" };
    let undoes_span = report.span.is_some() && !report.is_reverse;
    let conflict_reason = if undoes_span {
        format!("changed again since: a conflict{remedy}")
    } else {
        "written after the plan: a conflict".to_owned()
    };
    let differing_reason = format!("with another value now{remedy}");
    let skipped = [
        (counts.conflicts, conflict_reason.as_str()),
        (counts.unchanged, "already in the wanted state"),
        (counts.differing, differing_reason.as_str()),
        (counts.newer - kept, "created since"),
        (counts.leased, "with a lease"),
        (counts.foreign, "that other clients have written since the plan"),
        (counts.left_out, "of Kubernetes objects that are left out; see the warnings"),
    ];
    for (count, reason) in skipped {
        if count > 0 {
            lines.push(format!("Skipped: {} {reason}.", keys_text(count)));
        }
    }
    lines
}
