//! The problems as text for a terminal. Each cause has the shape of a compiler's diagnostic: a headline, its facts,
//! and the next step.

use std::collections::BTreeSet;

use kuorum_client::output;
use kuorum_proto::kuorum::v1::{Problem, ProblemGroup, Severity};

use super::{Detail, runbook_of, severity_text};

/// The width of the lines. Only a command is ever longer, because it must stay in one piece.
const COLUMNS: usize = 100;
/// The facts of one cause take at most this many lines.
const FACT_LINES_MAX: usize = 2;
const INDENT: &str = "  ";

/// Returns the lines for all causes.
pub(super) fn lines(groups: &[ProblemGroup], detail: Detail) -> Vec<String> {
    // Beside a real problem, a note gets only its headline.
    let has_real_problem = groups.iter().any(|group| group.severity() > Severity::Note);
    let is_abridged = has_real_problem && detail != Detail::Full;

    let mut lines = Vec::new();
    let mut follows_note = false;
    for group in groups {
        let is_one_line = is_abridged && group.severity() == Severity::Note;
        if !(is_one_line && follows_note) {
            lines.push(String::new());
        }
        follows_note = is_one_line;

        lines.push(format!("{}: {}", severity_text(group.severity()), group.headline));
        if !is_one_line {
            lines.extend(body(group, detail));
        }
    }

    if is_abridged {
        lines.push("For the details and other remedies, add --verbose.".to_owned());
    }
    lines
}

/// Returns the lines below a headline.
fn body(group: &ProblemGroup, detail: Detail) -> Vec<String> {
    let mut lines = fact_lines(&group.facts);
    match lone_command(&group.fix) {
        Some(command) => lines.push(format!("{INDENT}fix: {command}")),
        None => lines.extend(labelled("fix", &group.fix)),
    }

    let cause = &group.problems[0];
    if detail == Detail::Full {
        lines.extend(explanation(group));
    } else if detail == Detail::BriefWithSteps && !cause.steps.is_empty() {
        lines.extend(labelled("or", &format!("{}:", cause.steps_title)));
        lines.extend(step_lines(cause));
    } else if !cause.steps.is_empty() {
        lines.extend(labelled("or", &format!("{}; --verbose lists the steps", cause.steps_title)));
    }
    lines
}

/// Returns the command if the fix is just to run it.
fn lone_command(fix: &str) -> Option<&str> {
    let command = fix.strip_prefix("run `")?.strip_suffix('`')?;
    (!command.contains('`')).then_some(command)
}

/// Returns at most [`FACT_LINES_MAX`] lines, with one at least for each fact.
fn fact_lines(facts: &[String]) -> Vec<String> {
    let width = COLUMNS - INDENT.len();
    let line_count = (FACT_LINES_MAX / facts.len().max(1)).max(1);

    let mut lines = Vec::new();
    for fact in facts {
        let fact = output::sanitize(fact);
        let mut wrapped = wrap(leading_clauses(&fact, width * line_count), width);
        // The last line gets all that is left.
        let rest = wrapped.split_off(wrapped.len().min(line_count).saturating_sub(1)).join(" ");
        wrapped.push(rest);
        lines.extend(wrapped.iter().map(|line| format!("{INDENT}{}", without_middle(line, width))));
    }
    lines
}

/// Leaves out the last clauses of a text that is longer than `length`. In an error, those are its advice.
fn leading_clauses(text: &str, length: usize) -> &str {
    let mut kept = text;
    let mut start = text;
    while kept.chars().count() > length
        && let Some(end) = start.rfind("; ").max(start.rfind(". "))
    {
        start = &start[..end];
        let ends_in_parentheses = start.matches('(').count() > start.matches(')').count();
        if !ends_in_parentheses {
            kept = start;
        }
    }
    kept
}

/// Shortens a text to `width`. An error ends with its reason, so the middle is left out.
fn without_middle(text: &str, width: usize) -> String {
    const GAP: &str = " ... ";
    let characters: Vec<_> = text.chars().collect();
    if characters.len() <= width {
        return text.to_owned();
    }

    let kept = (width - GAP.len()) / 2;
    let start = String::from_iter(&characters[..kept]);
    let end = String::from_iter(&characters[characters.len() - kept..]);
    // A word is cut only if it is the only one.
    let start = start.rsplit_once(' ').map_or(&*start, |(words, _)| words);
    let end = end.split_once(' ').map_or(&*end, |(_, words)| words);
    format!("{start}{GAP}{end}")
}

/// Returns a text after its label, with its further lines aligned.
fn labelled(label: &str, text: &str) -> Vec<String> {
    let first = format!("{INDENT}{label}: ");
    let further = " ".repeat(first.len());

    let mut lines = Vec::new();
    for line in wrap(text, COLUMNS - first.len()) {
        let prefix = if lines.is_empty() { &first } else { &further };
        lines.push(format!("{prefix}{line}"));
    }
    lines
}

/// Breaks a text at spaces into lines of at most `width`, but never inside a word or a command in backticks.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut is_in_command = false;
    let words = text.split(|character| {
        is_in_command ^= character == '`';
        character == ' ' && !is_in_command
    });

    let mut lines: Vec<String> = Vec::new();
    for word in words {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= width => *line += &format!(" {word}"),
            Some(_) | None => lines.push(word.to_owned()),
        }
    }
    lines
}

/// Returns each problem of a group in full, with all its remedies, and then the entries in the manual.
fn explanation(group: &ProblemGroup) -> Vec<String> {
    let mut lines = Vec::new();
    for (label, problems) in [("cause", &group.problems), ("related", &group.consequences)] {
        // A remedy that several members share is to be run once, so it is printed once.
        for alike in problems.chunk_by(|one, next| one.advice == next.advice) {
            for problem in alike {
                let member =
                    if problem.member.is_empty() { String::new() } else { format!("member {}: ", problem.member) };
                lines.push(format!("{INDENT}{label}: {member}{}", problem.text));
            }
            lines.push(format!("{INDENT}to do: {}", alike[0].advice));
            lines.extend(step_lines(&alike[0]));
        }
    }

    let runbooks: BTreeSet<_> = group.problems.iter().chain(&group.consequences).map(runbook_of).collect();
    lines.extend(runbooks.iter().map(|runbook| format!("{INDENT}see: {runbook}")));
    lines
}

fn step_lines(problem: &Problem) -> Vec<String> {
    problem.steps.iter().zip(1..).map(|(step, number)| format!("{INDENT}{INDENT}{number}. {step}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(severity: Severity, facts: &[&str], fix: &str) -> ProblemGroup {
        ProblemGroup {
            severity: severity.into(),
            headline: "it fails".to_owned(),
            facts: facts.iter().map(ToString::to_string).collect(),
            fix: fix.to_owned(),
            problems: vec![Problem::default()],
            ..ProblemGroup::default()
        }
    }

    #[test]
    fn a_cause_is_a_headline_its_facts_and_one_step() {
        let note = group(Severity::Note, &["minor"], "wait");
        let groups = [group(Severity::Critical, &["92% used"], "run `kuorum quota set 3MiB`"), note.clone(), note];
        assert_eq!(
            lines(&groups, Detail::Brief).join("\n"),
            "\ncritical: it fails\n  92% used\n  fix: kuorum quota set 3MiB\n\nnote: it fails\nnote: it fails\n\
             For the details and other remedies, add --verbose."
        );
    }

    #[test]
    fn long_facts_take_two_lines_and_keep_their_start_and_their_end() {
        for filler in ["word ", "é", "\n"] {
            let long = format!("start {} end", filler.repeat(300));
            for facts in [vec![long.clone()], vec![long.clone(), long]] {
                let lines = fact_lines(&facts);
                assert!(lines.len() == 2 && lines.iter().all(|line| line.chars().count() <= COLUMNS), "{lines:?}");
                assert!(lines[0].starts_with("  start") && lines[1].ends_with(" end"), "{lines:?}");
            }
        }
    }

    #[test]
    fn no_clause_ends_inside_parentheses() {
        let text = "it waits; backups exist (of cluster 1; at revision 9); restore them";
        assert_eq!(leading_clauses(text, 60), "it waits; backups exist (of cluster 1; at revision 9)");
        assert_eq!(leading_clauses(text, 45), "it waits");
    }

    #[test]
    fn a_long_error_keeps_its_reason_and_loses_its_advice() {
        let facts = [format!("/mnt/backups: not found; {}", "mount it ".repeat(20)), "related: lag".to_owned()];
        assert_eq!(fact_lines(&facts), ["  /mnt/backups: not found", "  related: lag"]);
    }

    #[test]
    fn a_command_is_never_broken() {
        let command = format!("kuorum top{}", " --flag".repeat(20));
        assert_eq!(labelled("fix", &format!("see `{command}`, then wait"))[1].trim(), format!("`{command}`,"));
        assert_eq!(body(&group(Severity::Note, &[], &format!("run `{command}`")), Detail::Brief).len(), 1);
    }

    #[test]
    fn a_terminal_gets_the_steps_only_on_request() {
        let mut lost = group(Severity::Critical, &[], "start b");
        lost.problems[0].steps = vec!["force a".to_owned()];
        let has_step = |detail| body(&lost, detail).contains(&"    1. force a".to_owned());
        assert_eq!([Detail::Brief, Detail::BriefWithSteps, Detail::Full].map(has_step), [false, true, true]);
    }
}
