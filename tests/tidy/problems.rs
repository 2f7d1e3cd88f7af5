//! No problem of `kuorum status` goes without a drill, an alert rule and a section of the manual. Notes need only be explained.

use crate::workspace;

#[test]
fn each_problem_has_a_drill_a_rule_and_a_section() {
    let read = |path: &str| std::fs::read_to_string(workspace().join(path)).unwrap();
    let (source, drills) = (read("node/crates/api/src/service/monitor/problems.rs"), read("tests/cluster/drills.rs"));
    let (rules, manual) = (read("node/docs/grafana/alerts.yaml"), read("node/docs/troubleshooting.md"));
    let table =
        source.lines().skip_while(|line| !line.contains("const CODES")).skip(1).take_while(|line| *line != "];");
    let codes = Vec::from_iter(table.map(|line| (line.split('"').nth(1).unwrap(), line.contains("Note"))));
    let seen: String = drills.split(".sees(&[").skip(1).filter_map(|rest| rest.split(']').next()).collect();
    assert!(codes.len() > 20, "{codes:?}");
    for (code, is_note) in codes {
        assert!(
            manual.contains(&if is_note { format!("`{code}`") } else { format!("### {code}\n") }),
            "{code} has no section"
        );
        assert!(is_note || rules.contains(&format!(r#"kuorum_problem{{code="{code}"}}"#)), "{code} has no alert rule");
        assert!(is_note || seen.contains(&format!("{code:?}")), "{code} has no drill");
    }
}
