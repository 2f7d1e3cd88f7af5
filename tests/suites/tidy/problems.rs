//! No problem of `kuorum status` goes without a drill, an alert rule and a section of the manual. Notes need only the
//! section. No alert goes without a severity and a page of the manual.

use crate::documents::problem_of;
use crate::workspace;

const RULES: &str = "node/docs/grafana/alerts.yaml";
const PROBLEMS: &str = "node/crates/diagnosis/src/codes.rs";

fn read(path: &str) -> String {
    std::fs::read_to_string(workspace().join(path)).unwrap()
}

/// One row of the table of problem codes.
#[derive(Debug)]
struct Code {
    name: String,
    severity_max: String,
}

/// Reads the table of problem codes, whose rows have the form `Variant = "name", Severity;`.
fn problem_codes() -> Vec<Code> {
    let source = read(PROBLEMS);
    let (_, table) = source.split_once("\nproblem_codes! {\n").unwrap();

    let mut codes = Vec::new();
    for row in table.lines().take_while(|row| *row != "}") {
        let (_, values) = row.split_once('"').unwrap();
        let (name, severity_max) = values.trim_end_matches(';').split_once("\", ").unwrap();
        assert!(["Note", "Warning", "Critical"].contains(&severity_max), "{row}");
        codes.push(Code { name: name.to_owned(), severity_max: severity_max.to_owned() });
    }
    codes
}

/// Returns the text of each alert rule. The first line of each is its name.
fn alerts_of(rules: &str) -> Vec<&str> {
    rules.split("- alert: ").skip(1).collect()
}

/// Returns the rules that select this problem code.
fn alerts_for<'a>(rules: &'a str, code: &str) -> Vec<&'a str> {
    let selector = format!(r#"code="{code}""#);
    alerts_of(rules).into_iter().filter(|alert| alert.contains(&selector)).collect()
}

#[test]
fn each_problem_has_a_drill_a_rule_and_a_section() {
    let drills = read("tests/suites/monitoring/drills.rs") + &read("tests/suites/monitoring/drills/tls.rs");
    let rules = read(RULES);
    let manual = read("node/docs/troubleshooting.md");
    let codes = problem_codes();
    // The codes that the drills expect, as they stand in the source.
    let seen: String = drills.split("site.sees").skip(1).filter_map(|rest| rest.split(']').next()).collect();
    assert!(codes.len() > 20, "{codes:?}");

    for Code { name: code, severity_max } in codes {
        let (_, rest) = manual.split_once(&format!("### {code}\n")).unwrap_or_else(|| panic!("{code} has no section"));
        let section = rest.split("\n#").next().unwrap();
        // `status` prints this path, so the problem and its alerts lead to one entry.
        let url = format!("runbook_url: node/docs/troubleshooting.md#{code}\n");
        for alert in alerts_for(&rules, &code) {
            let name = alert.lines().next().unwrap();
            assert!(alert.contains(&url) && section.contains(name), "{name} and the section {code} do not match");
        }

        let is_note = severity_max == "Note";
        assert!(is_note || rules.contains(&format!(r#"kuorum_problem{{code="{code}"}}"#)), "{code} has no alert rule");
        assert!(is_note || seen.contains(&format!("{code:?}")), "{code} has no drill");
    }
}

#[test]
fn each_alert_has_a_severity_and_a_section() {
    let rules = read(RULES);
    let alerts = alerts_of(&rules);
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

    for Code { name: code, severity_max } in problem_codes() {
        if severity_max == "Critical" {
            let pages = alerts_for(&rules, &code).iter().any(|alert| alert.contains("severity: critical"));
            assert!(pages, "{code} is critical, but pages nobody");
        }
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
