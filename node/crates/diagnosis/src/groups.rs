//! Groups the problems by cause: merges the same problem on several members, and folds consequences under their cause.
//!
//! Every problem is in exactly one group, and no group is milder than a problem in it.

use kuorum_proto::kuorum::v1::{ClusterStatusResponse, Problem, ProblemGroup, Severity};

use crate::causes;
use crate::codes::{FACTS_MAX, ProblemCode};

/// With "critical: " before it, a headline fits 80 columns.
const HEADLINE_CHARS_MAX: usize = 70;

/// Returns one group for each cause among the problems of a status, the worst first.
pub fn group_by_cause(status: &ClusterStatusResponse) -> Vec<ProblemGroup> {
    let mut groups: Vec<ProblemGroup> = Vec::new();
    let roots: Vec<_> = status.problems.iter().map(|problem| root_cause(status, problem)).collect();

    for (problem, root) in status.problems.iter().zip(&roots) {
        if !std::ptr::eq(problem, *root) {
            continue;
        }
        match groups.iter_mut().find(|group| is_same_problem(&group.problems[0], problem)) {
            Some(group) => group.problems.push(problem.clone()),
            None => groups.push(ProblemGroup { problems: vec![problem.clone()], ..ProblemGroup::default() }),
        }
    }

    for (problem, root) in status.problems.iter().zip(&roots) {
        if !std::ptr::eq(problem, *root) {
            let group = groups.iter_mut().find(|group| is_same_problem(&group.problems[0], root));
            group.expect("every root cause has a group").consequences.push(problem.clone());
        }
    }

    groups.iter_mut().for_each(summarize);
    groups
}

/// Follows a problem back to the cause that has no cause itself. That may be the problem.
fn root_cause<'a>(status: &'a ClusterStatusResponse, problem: &'a Problem) -> &'a Problem {
    let mut root = problem;
    // The table of causes has no cycle, so no chain is longer than the list of codes.
    for _ in ProblemCode::ALL {
        match status.problems.iter().find(|cause| causes::follows(status, cause, root)) {
            Some(cause) => root = cause,
            None => break,
        }
    }
    root
}

/// Returns true if two problems differ only in their members and their figures.
fn is_same_problem(one: &Problem, other: &Problem) -> bool {
    one.code == other.code && one.severity == other.severity && headline_of(one) == headline_of(other)
}

/// A member of an older build sends no summary.
fn headline_of(problem: &Problem) -> &str {
    if problem.headline.is_empty() { &problem.text } else { &problem.headline }
}

fn fix_of(problem: &Problem) -> &str {
    if problem.fix.is_empty() { &problem.advice } else { &problem.fix }
}

/// Fills in the fields of a group from its problems.
fn summarize(group: &mut ProblemGroup) {
    let first = &group.problems[0];
    group.severity = first.severity;
    group.code = first.code.clone();
    // If the members need different steps, the next status has the step for the next member. The shortest step is for
    // the member that the operator's environment names.
    let fixes = group.problems.iter().map(fix_of);
    group.fix = fixes.min_by_key(|fix| fix.len()).unwrap_or_default().to_owned();

    for problem in &group.problems {
        if !problem.member.is_empty() && !group.members.contains(&problem.member) {
            group.members.push(problem.member.clone());
        }
    }

    let mut facts = Vec::new();
    let headline = headline_of(first);
    let members = members_text(&group.members);
    group.headline = if members.is_empty() { headline.to_owned() } else { format!("{headline} ({members})") };
    if group.headline.chars().count() > HEADLINE_CHARS_MAX {
        group.headline = shortened(headline);
        facts.extend((!members.is_empty()).then(|| format!("on {members}")));
    }

    let name_lines = facts.len();
    facts.extend(merged_facts(&group.problems));
    // The facts of a lost quorum already name each member that takes part in it.
    if ProblemCode::of(first) != Some(ProblemCode::NoQuorum)
        && let Some(related) = consequences_fact(&group.consequences)
    {
        // The facts of further members give way, so that no consequence is out of sight.
        facts.truncate(first.facts.len() + name_lines);
        facts.push(related);
    }
    facts.truncate(FACTS_MAX);
    group.facts = facts;
}

fn members_text(members: &[String]) -> String {
    match members {
        [] => String::new(),
        [name] => format!("member {name}"),
        _ => format!("members {}", members.join(", ")),
    }
}

fn shortened(headline: &str) -> String {
    if headline.chars().count() <= HEADLINE_CHARS_MAX {
        return headline.to_owned();
    }
    let start: String = headline.chars().take(HEADLINE_CHARS_MAX - 3).collect();
    format!("{start}...")
}

/// Returns the facts that all these problems share. If they differ, returns the first fact of each, with its member.
fn merged_facts(problems: &[Problem]) -> Vec<String> {
    let first = &problems[0];
    if problems.iter().all(|problem| problem.facts == first.facts) {
        return first.facts.clone();
    }

    let mut seen = Vec::new();
    let mut facts = Vec::new();
    for problem in problems {
        let Some(fact) = problem.facts.first() else { continue };
        if seen.contains(&fact) {
            continue;
        }
        seen.push(fact);
        facts.push(if problem.member.is_empty() { fact.clone() } else { format!("{}: {fact}", problem.member) });
    }
    facts
}

/// Names the consequences above a note, so that none is out of sight should it have a cause of its own.
fn consequences_fact(consequences: &[Problem]) -> Option<String> {
    let mut codes = Vec::new();
    for problem in consequences {
        if problem.severity() > Severity::Note && !codes.contains(&problem.code.as_str()) {
            codes.push(&problem.code);
        }
    }
    (!codes.is_empty()).then(|| format!("related: {}", codes.join(", ")))
}

#[cfg(test)]
mod tests {
    use kuorum_proto::kuorum::v1::ClusterAlarm;
    use kuorum_proto::kuorum::v1::Severity::{Critical, Note, Warning};
    use kuorum_state::alarm::LOW_DISKS;

    use super::*;

    fn found(severity: Severity, code: &str, member: &str) -> Problem {
        let (code, member) = (code.to_owned(), member.to_owned());
        Problem { severity: severity.into(), headline: code.clone(), code, member, ..Problem::default() }
    }

    fn groups(problems: Vec<Problem>) -> Vec<ProblemGroup> {
        group_by_cause(&ClusterStatusResponse { problems, ..Default::default() })
    }

    fn headlines(problems: &[(Severity, &str, &str)]) -> Vec<String> {
        let problems = problems.iter().map(|&(severity, code, member)| found(severity, code, member));
        groups(problems.collect()).into_iter().map(|group| group.headline).collect()
    }

    #[test]
    fn a_missing_backup_directory_is_one_problem() {
        let mut problems = Vec::new();
        for code in ["backup-failed", "backup-lost", "backup-tail"] {
            problems.extend(["a", "b", "c"].map(|member| found(Warning, code, member)));
        }
        problems.push(found(Warning, "backup-behind", ""));
        let [group] = &groups(problems)[..] else { panic!("not one group") };
        assert_eq!(group.headline, "backup-failed (members a, b, c)");
        assert_eq!(group.facts, ["related: backup-lost, backup-tail, backup-behind"]);
        assert_eq!((group.problems.len(), group.consequences.len()), (3, 7));
    }

    #[test]
    fn a_cause_on_one_member_explains_nothing_on_another() {
        let problems = [(Warning, "disk-hung", "a"), (Warning, "lag", "a"), (Warning, "lag", "b")];
        assert_eq!(headlines(&problems), ["disk-hung (member a)", "lag (member b)"]);
    }

    #[test]
    fn a_failing_target_explains_no_loss_on_a_member_that_reads_its_own() {
        let problems = [(Warning, "backup-failed", "a"), (Warning, "backup-lost", "a"), (Warning, "backup-lost", "c")];
        assert_eq!(headlines(&problems), ["backup-failed (member a)", "backup-lost (member c)"]);
    }

    #[test]
    fn the_facts_of_several_members_leave_room_for_the_consequences() {
        let hung = |member: &str| Problem { facts: vec![member.into()], ..found(Warning, "disk-hung", member) };
        let group = groups(vec![hung("a"), hung("b"), found(Warning, "lag", "b")]).remove(0);
        assert_eq!(group.facts, ["a: a", "related: lag"]);
    }

    #[test]
    fn a_note_hides_no_warning() {
        let problems = [(Warning, "lag", "a"), (Note, "slow-disk", "a")];
        assert_eq!(headlines(&problems), ["lag (member a)", "slow-disk (member a)"]);
    }

    #[test]
    fn a_full_disk_explains_only_its_own_alarm() {
        let count = |member_id| {
            let problems = vec![found(Critical, "alarm-nospace", ""), found(Critical, "disk-full", "a")];
            let alarms = vec![ClusterAlarm { alarm: "NOSPACE".into(), member_id }];
            group_by_cause(&ClusterStatusResponse { problems, alarms, ..Default::default() }).len()
        };
        assert_eq!([LOW_DISKS, 7].map(count), [1, 2]);
    }

    #[test]
    fn members_with_different_facts_are_named() {
        let with_fact = |member, fact: &str| Problem { facts: vec![fact.into()], ..found(Warning, "lag", member) };
        let facts = |last| groups(vec![with_fact("a", "x"), with_fact("b", "x"), with_fact("c", last)]).remove(0).facts;
        assert_eq!(facts("x"), ["x"]);
        assert_eq!(facts("y"), ["a: x", "c: y"]);
    }

    #[test]
    fn long_names_move_from_the_headline_into_the_facts() {
        let name = "é".repeat(63);
        let group = groups(vec![found(Warning, "lag", &name)]).remove(0);
        assert_eq!((group.headline, group.facts), ("lag".to_owned(), vec![format!("on member {name}")]));
    }

    #[test]
    fn a_problem_without_a_summary_gets_one() {
        let problem =
            Problem { code: "later".into(), text: "é".repeat(99), advice: "wait".into(), ..Default::default() };
        let group = groups(vec![problem]).remove(0);
        assert_eq!((group.headline.chars().count(), &*group.fix), (HEADLINE_CHARS_MAX, "wait"));
    }

    #[test]
    fn of_any_three_problems_none_is_lost_or_hidden_by_a_milder_one() {
        let all = ProblemCode::ALL.iter().enumerate();
        let all: Vec<_> =
            all.map(|(n, code)| found(code.severity_max(), code.as_str(), ["a", "a", "b"][n % 3])).collect();
        for (position, one) in all.iter().enumerate() {
            for (offset, other) in all[position..].iter().enumerate() {
                for third in &all[position + offset..] {
                    let groups = groups(vec![one.clone(), other.clone(), third.clone()]);
                    let mut count = 0;
                    for group in &groups {
                        count += group.problems.len() + group.consequences.len();
                        assert!(group.consequences.iter().all(|problem| problem.severity <= group.severity));
                    }
                    assert_eq!(count, 3, "{groups:?}");
                }
            }
        }
    }
}
