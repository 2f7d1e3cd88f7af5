//! An empty configuration is usually the output of a step that failed, so every command refuses it.

use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{ask, plugin};
use kuorum_tests::subject::Subject;

const GUARD: &str = "builtin:admission-guard";
const COMPACTION: &str = "builtin:compaction-load-aware";

#[tokio::test]
async fn every_command_refuses_an_empty_configuration() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let file = member.home().join("empty").display().to_string();
    for content in ["", "\u{feff}", " \r\n"] {
        std::fs::write(&file, content).unwrap();
        for printed in [
            ask(&member, &["load", GUARD, "--config", &file]),
            ask(&member, &["load", GUARD, "--config-json", content]),
            ask(&member, &["load", GUARD, "--config=/dev/stdin"]),
            plugin(&["test", GUARD, "--config", &file]),
            plugin(&["bench", GUARD, "--config", &file]),
            plugin(&["simulate", COMPACTION, "--config", &file]),
        ] {
            assert!(printed.refusal().contains(" is empty: "), "{content:?}: {printed:?}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn an_empty_load_description_gets_a_warning() {
    let keep = r#"--config-json={"keep": {"minutes": 60, "revisions": 10000}}"#;
    let simulated = plugin(&["simulate", COMPACTION, keep, "--load=/dev/null"]);
    assert!(simulated.code == 0 && simulated.err.contains("warning: /dev/null is empty"), "{simulated:?}");
}
