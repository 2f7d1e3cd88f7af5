//! The output of `kuorum keys restore`: the plan, and then the outcome.

use anyhow::Result;
use kuorum_client::output::{self, OutputFormat, key_text};
use kuorum_client::units::size_text;
use serde_json::{Value, json};

use super::changes::Span;
use super::plan::{KeyAction, Plan, PlanCounts};
use super::printer::{Printer, keys_text};
use super::source::Source;
use super::summary::{self, Group};
use super::write::{Outcome, Problem, Written};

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
    /// Says which objects can't return from this moment, if there are any.
    pub(super) complaint: Option<String>,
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
        let mut printer = self.plan_lines()?;
        if self.plan.counts.writes() > 0 {
            printer.line("Nothing was written. To carry out this plan:");
            printer.line(&format!("  {}", self.command));
        } else if self.records_kept {
            printer.line("There is nothing to write.");
            printer.line("To let the undo of an earlier delete replace these keys, record this row as undone:");
            printer.line(&format!("  {}", self.command));
        } else {
            printer.line("There is nothing to write.");
        }
        printer.flush()
    }

    /// Prints what the user needs if the command is killed.
    pub(super) fn print_start(&self) -> Result<()> {
        let mut lines = Vec::new();
        if self.plan.counts.writes() > 0 {
            lines.push("Writing in batches. The whole is not atomic. If it is interrupted, continue with:".to_owned());
            lines.push(format!("  {}", self.command));
            lines.extend(self.reverse.iter().flat_map(|line| ["To reverse it:".to_owned(), format!("  {line}")]));
        }
        if self.format == OutputFormat::Json {
            output::warn(&self.warnings);
            lines.iter().for_each(|line| output::say(line));
            return Ok(());
        }
        let mut printer = self.plan_lines()?;
        lines.iter().for_each(|line| printer.line(line));
        printer.flush()
    }

    pub(super) fn print_outcome(&self, outcome: &Outcome) -> Result<()> {
        if self.format == OutputFormat::Json {
            return self.print_json(Some(outcome));
        }
        let mut printer = Printer::new();
        let mut refused = 0;
        for problem in outcome.problems.iter() {
            let Problem { key, refusal } = problem?;
            refused += usize::from(refusal.is_some());
            match refusal {
                None => printer.line(&format!("conflict   {}", key_text(&key))),
                Some(why) if refused <= self.keys_max => printer.line(&format!("refused    {}: {why}", key_text(&key))),
                Some(_) => {}
            }
        }
        if refused > self.keys_max {
            printer.line(&format!("... and {} more refused", refused - self.keys_max));
        }
        let Written { created, overwritten, deleted } = outcome.written;
        let state = if outcome.failure.is_some() || self.complaint.is_some() { "Not finished" } else { "Done" };
        printer.line(&format!(
            "{state}: {created} created, {overwritten} overwritten, {deleted} deleted, {} with a conflict, {} refused.",
            outcome.conflicts, outcome.refused
        ));
        printer.flush()
    }

    fn plan_lines(&self) -> Result<Printer> {
        let mut printer = Printer::new();
        let counts = self.plan.counts;
        let subject = match (self.span, self.is_reverse) {
            (None, true) => format!("Reversing the restore of {}", self.source),
            (None, false) => format!("Restoring {}", self.source),
            (Some(span), true) => format!("Reversing the undo of {}", span.text()),
            (Some(span), false) => format!("Undoing {}, from {}", span.text(), self.source.name()),
        };
        printer.line(&format!("{subject}, planned at revision {}:", self.planned_at));
        for step in self.plan.listed_steps().take(self.keys_max) {
            let step = step?;
            printer.line(&format!("  {:9}  {}", action_name(step.action()), key_text(&step.key)));
        }
        let hidden = (counts.writes() + counts.conflicts).saturating_sub(self.keys_max as u64);
        if hidden > 0 {
            printer.line(&format!("  ... and {hidden} more; --limit 0 lists all"));
            printer.line("By prefix:");
            self.groups()?.iter().for_each(|group| printer.line(&group_line(group)));
        }
        count_lines(self).iter().chain(&self.summary).for_each(|line| printer.line(line));
        printer.flush()?;
        output::warn(&self.warnings);
        Ok(printer)
    }

    fn groups(&self) -> Result<Vec<Group>> {
        summary::by_prefix(|| self.plan.steps.iter())
    }

    fn print_json(&self, outcome: Option<&Outcome>) -> Result<()> {
        let mut printer = Printer::new();
        printer.fields(&self.source.json());
        printer.fields(&json!({
            "planned_at": self.planned_at,
            "plan": self.plan.counts,
            "through": self.span.map(|span| span.through),
            "prefixes": Vec::from_iter(self.groups()?.iter().map(group_json)),
            "over_quota": self.is_over_quota,
            "summary": self.summary,
            "warnings": ([self.source.warnings.to_vec(), self.warnings.clone()].concat()),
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
            for (name, lists_refused) in [("conflicts", false), ("refused", true)] {
                printer.open_array(name);
                for problem in outcome.problems.iter() {
                    match problem? {
                        Problem { refusal, .. } if refusal.is_some() != lists_refused => {}
                        Problem { key, refusal: None } => printer.item(&json!({ "key": key_text(&key) })),
                        Problem { key, refusal } => printer.item(&json!({ "key": key_text(&key), "reason": refusal })),
                    }
                }
                printer.close_array();
            }
            let error = outcome.failure.as_ref().map(|error| format!("{error:#}")).or_else(|| self.complaint.clone());
            printer.fields(&json!({ "written": outcome.written, "finished": error.is_none(), "error": error }));
        }
        printer.close_object();
        printer.flush()
    }
}

fn group_line(group: &Group) -> String {
    let Group { prefix, create, overwrite, delete, conflicts } = group;
    let counts = [("create", create), ("overwrite", overwrite), ("delete", delete), ("conflict", conflicts)];
    let counts = counts.into_iter().filter(|(_, count)| **count > 0).map(|(name, count)| format!("{name} {count}"));
    format!("  {}{}: {}", key_text(prefix), if group.keys() > 1 { "*" } else { "" }, Vec::from_iter(counts).join(", "))
}

fn group_json(Group { prefix, create, overwrite, delete, conflicts }: &Group) -> Value {
    let prefix = key_text(prefix);
    json!({ "prefix": prefix, "create": create, "overwrite": overwrite, "delete": delete, "conflicts": conflicts })
}

fn action_name(action: KeyAction) -> &'static str {
    match action {
        KeyAction::Create => "create",
        KeyAction::Overwrite => "overwrite",
        KeyAction::Delete => "delete",
        KeyAction::Conflict => "conflict",
        other => unreachable!("{other:?} is no step of a plan"),
    }
}

fn count_lines(report: &Report<'_>) -> Vec<String> {
    let undoes_span = report.span.is_some() && !report.is_reverse;
    let remedy = if report.takes_overwrite { ", which --overwrite would replace" } else { "" };
    let PlanCounts {
        create,
        overwrite,
        delete,
        conflicts,
        unchanged,
        differing,
        newer,
        leased,
        left_out,
        foreign,
        bytes,
    } = report.plan.counts;
    let kept = if report.keeps_new { newer } else { 0 };
    let conflict = match undoes_span {
        true => format!("changed again since: a conflict{remedy}"),
        false => "written after the plan: a conflict".to_owned(),
    };
    let untouched = [
        (conflicts, conflict.as_str()),
        (unchanged, "with no need for a write"),
        (differing, &format!("with another value now{remedy}")),
        (newer - kept, "created since"),
        (leased, "with a lease"),
        (foreign, "that others have written since the plan"),
        (left_out, "of Kubernetes, left out as the warnings say"),
    ];

    let mut lines =
        vec![format!("Plan: create {create}, overwrite {overwrite}, delete {delete} ({}).", size_text(bytes))];
    if kept > 0 {
        let keys = keys_text(kept);
        lines.push(format!("Kept: {keys} that these writes have created. To delete new keys, add --delete-new."));
    }
    for (count, why) in untouched.into_iter().filter(|(count, _)| *count > 0) {
        lines.push(format!("Skipped: {} {why}.", keys_text(count)));
    }
    lines
}
