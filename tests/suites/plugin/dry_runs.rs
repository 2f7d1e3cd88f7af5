//! Trying a plugin before it is enforced: `test`, `simulate` and `apply --dry-run`.

use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::run_with;
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::subject::Subject;
use serde_json::json;

use crate::plugin::workbench::{Workbench, answers};

const COUNTER: &str = r#"/* kuorum
name = "counter"
kind = "backup-schedule"
*/
export const planBackup = ({ state, members }) => ({ action: 'none', state: { sum: (state?.sum ?? 0) + members.length } });
"#;
const DELETES_ALL: &str = r#"/* kuorum
name = "all"
kind = "backup-schedule"
*/
export const planBackup = ({ existing }) => ({ action: 'none', delete: existing.map(({ id }) => id) });
"#;
const GAUGE: &str = r#"/* kuorum
name = "gauge"
kind = "quota"
*/
export const evaluate = ({ members, quotaBytes }) => ({
  alarm: members[0].inUseBytes * 10n > quotaBytes * 9n ? 'warn' : 'none',
  state: { seen: true },
});
"#;

/// One test, since each workbench compiles the script engine.
#[test]
#[ignore = "slow"]
fn the_tools_carry_a_state_and_tell_of_a_full_store() {
    let bench = Workbench::new();
    let counter = bench.save("counter.js", COUNTER);
    let members = json!([{ "id": 1 }, { "id": 2, "name": "b", "learner": true, "build": "0.4.0" }]);
    let cases = json!({ "backup_schedule": [
        { "members": members, "expect_state": { "sum": 2 } },
        { "members": members, "expect_state": { "sum": 4 } },
        { "members": members, "state": { "sum": 10 }, "expect_state": { "sum": 12 } },
        { "members": members, "state": null },
    ] });
    assert_eq!(bench.test(&counter, &json!({}), &cases).json()["questions"][3]["state"], json!({ "sum": 2 }));
    let wrong = bench.test(&counter, &json!({}), &json!({ "backup_schedule": [{ "expect_state": null }] }));
    assert!(wrong.code == 1 && wrong.out.contains("the state null was expected"), "{wrong:?}");

    // A base stays until its increments go, so a plan must be able to name all of a long chain.
    let existing = Vec::from_iter((0..10_000).map(|number| json!({ "id": format!("b{number}"), "taken_ms": number })));
    let cases = json!({ "backup_schedule": [{ "existing": existing }] });
    let answer = &bench.test(&bench.save("all.js", DELETES_ALL), &json!({}), &cases).json()["questions"][0]["answer"];
    assert!(answer.as_str().unwrap().contains(" b9999"), "the plan is cut off");

    let gauge = bench.save("gauge.js", GAUGE);
    assert!(answers(&bench.run(&["test", &gauge]))[2].starts_with("warn"), "a nearly full cluster is not");
    let simulated = bench.simulate(&gauge, "", &["--for=10m", "--quota=16MiB"]);
    let report = simulated.json();
    assert_eq!((&report["states"]["quota"], &report["state_changes"]), (&json!({ "seen": true }), &json!(1)));
    let warning = report["warnings"][0].as_str().unwrap();
    assert!(warning.contains("writes were refused") && simulated.err.contains(warning), "{simulated:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_dry_run_keeps_its_compiled_code() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let bench = Workbench::new();
    let entry = format!("[plugins.guard]\ncomponent = '{}'\nmode = 'off'\n", golden_path("c-guard").display());
    let file = bench.save("policies.toml", entry);
    let words = ["plugin", "apply", "--dry-run", "-f", &file, "--endpoints", &member.endpoint(), "--output=json"];
    run_with(&[("XDG_CACHE_HOME", &bench.path("cache"))], &words).json();
    assert_eq!(std::fs::read_dir(bench.path("cache/kuorum/code")).unwrap().count(), 1);
}
