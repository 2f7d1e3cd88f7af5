//! No problem of `kuorum status` goes without a drill, an alert rule and a section of the manual. Notes need only the section.
//! No alert goes without a severity and a page of the manual.

use crate::documents::problem_of;
use crate::workspace;

const RULES: &str = "node/docs/grafana/alerts.yaml";
const PROBLEMS: &str = "node/crates/diagnosis/src/codes.rs";

fn read(path: &str) -> String {
    std::fs::read_to_string(workspace().join(path)).unwrap()
}

/// The code and the line of each problem in the table.
fn codes_of(source: &str) -> impl Iterator<Item = (&str, &str)> {
    let table =
        source.lines().skip_while(|line| !line.contains("const CODES")).skip(1).take_while(|line| *line != "];");
    table.map(|line| (line.split('"').nth(1).unwrap(), line))
}

#[test]
fn each_problem_has_a_drill_a_rule_and_a_section() {
    let source = read(PROBLEMS);
    let drills = read("tests/suites/cluster/drills.rs");
    let rules = read(RULES);
    let manual = read("node/docs/troubleshooting.md");
    let codes = Vec::from_iter(codes_of(&source).map(|(code, line)| (code, line.contains("Note"))));
    let seen: String = drills.split(".sees(&[").skip(1).filter_map(|rest| rest.split(']').next()).collect();
    assert!(codes.len() > 20, "{codes:?}");
    for (code, is_note) in codes {
        let (_, rest) = manual.split_once(&format!("### {code}\n")).unwrap_or_else(|| panic!("{code} has no section"));
        let section = rest.split("\n#").next().unwrap();
        // `status` prints this path, so the problem and its alerts lead to one entry.
        let url = format!("runbook_url: node/docs/troubleshooting.md#{code}\n");
        for alert in rules.split("- alert: ").filter(|alert| alert.contains(&format!(r#"code="{code}""#))) {
            let name = alert.lines().next().unwrap();
            assert!(alert.contains(&url) && section.contains(name), "{name} and the section {code} do not match");
        }
        assert!(is_note || rules.contains(&format!(r#"kuorum_problem{{code="{code}"}}"#)), "{code} has no alert rule");
        assert!(is_note || seen.contains(&format!("{code:?}")), "{code} has no drill");
    }
}

#[test]
fn each_alert_has_a_severity_and_a_section() {
    let rules = read(RULES);
    let alerts = Vec::from_iter(rules.split("- alert: ").skip(1));
    assert!(alerts.len() > 30, "there are {} alerts", alerts.len());
    for alert in &alerts {
        let name = alert.lines().next().unwrap();
        let has = |severity| alert.contains(&format!("labels:\n          severity: {severity}\n"));
        assert!(["critical", "warning", "info"].into_iter().any(has), "{name} has no severity");
        let (_, annotations) = alert.split_once("annotations:").unwrap_or_default();
        let url = annotations.lines().find_map(|line| line.trim().strip_prefix("runbook_url: ")).unwrap_or_default();
        assert!(url.starts_with("node/docs/") && url.contains(".md#"), "{name} names no section of the manual");
        assert_eq!(problem_of(&workspace().join("README.md"), url), None, "{name}");
    }
    for (code, _) in codes_of(&read(PROBLEMS)).filter(|(_, line)| line.contains("Critical")) {
        let pages = |alert: &&str| alert.contains(&format!(r#"code="{code}""#)) && alert.contains("severity: critical");
        assert!(alerts.iter().any(pages), "{code} is critical, but pages nobody");
    }
}

#[test]
fn the_dashboard_lists_no_idle_method_and_its_top_row_needs_no_plugin() {
    for panel in read("node/docs/grafana/kuorum.json").lines() {
        let query =
            panel.split(r#""expr": ""#).nth(1).and_then(|rest| rest.split(r#"", ""#).next()).unwrap_or_default();
        assert!(!query.contains("grpc_method") || query.ends_with(" > 0"), "{query}");
        assert!(
            !panel.contains(r#""type": "stat""#) || !query.contains("plugin_") || query.contains(" or "),
            "{query}"
        );
    }
}
