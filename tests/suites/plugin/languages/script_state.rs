//! How a script's values become its state, and come back.

use serde_json::{Value, json};

use crate::plugin::workbench::Workbench;

/// Runs a strict compaction script with this body, and returns the report. Each case must be as it expects.
#[track_caller]
fn check(bench: &Workbench, body: &str, cases: &Value) -> Value {
    let manifest = "/* kuorum\nname = 'own'\nkind = 'compaction'\nstrict = true\n*/";
    let file = bench.save("own.js", format!("{manifest}\nexport function planCompaction(input) {{ {body} }}"));
    bench.test(&file, &json!({}), &json!({ "compaction": cases })).json()
}

#[test]
#[ignore = "slow"]
fn a_state_comes_back_exactly_until_it_is_cleared() {
    let body = r#"
        const values = [2n ** 64n - 1n, -1n, '1n', "'1n", "'a", 0.1 + 0.2, 1e20, 'é"', false, null];
        if (input.state === undefined) return { state: { values, ctx: input.ctx, absent: undefined } };
        if (input.state.ctx.revision !== input.ctx.revision) return { state: null };
        if (values.some((value, index) => value !== input.state.values[index])) throw new Error('a value has changed');
        return {};"#;
    let report = check(&Workbench::new(), body, &json!([{}, {}, { "ctx": { "revision": 9 }, "expect_state": null }]));
    let first = &report["questions"][0]["state"];
    assert_eq!(first["values"].as_array().unwrap()[..4], ["18446744073709551615n", "-1n", "'1n", "''1n"]);
    assert_eq!(report["questions"][1]["state"], *first);
    assert_eq!(report["warnings"], json!([]));
}

#[test]
#[ignore = "slow"]
fn a_state_that_would_not_come_back_fails_the_call_and_the_last_one_stays() {
    let bench = Workbench::new();
    let cases = json!([{ "state": { "count": 1 }, "expect": "no answer", "expect_state": { "count": 1 } }]);
    for (body, why) in [
        ("return { state: { a: new Map() } }", "state.a is an instance of Map"),
        ("return { state: { a: [new Date()] } }", "state.a[0] is an instance of Date"),
        ("return { state: new (class Mine {})() }", "state is an instance of Mine"),
        ("return { state: { a: 0 / 0 } }", "state.a is NaN"),
        ("return { state: { a() {} } }", "state.a is a function"),
        ("return { state: [1, , 2] }", "state[1] is undefined"),
        ("const state = {}; state.a = { state }; return { state }", "state.a.state is a cycle"),
        ("return { state: { a: 'x'.repeat(16384) } }", "16 KiB"),
        ("return { state: {}, compactTo: 'x' }", "compactTo must be"),
        ("input.state.count++; return {}", "input.state is changed, but the result has no state"),
    ] {
        let answer = check(&bench, body, &cases)["questions"][0]["answer"].to_string();
        assert!(answer.contains(why), "{body}: {answer}");
    }
}

#[test]
#[ignore = "slow"]
fn an_older_script_may_use_the_name_for_a_value_of_its_own() {
    let body = "input.state = Object.keys(input).includes('state') ? 2 : 1; return { compactTo: { ...input }.state }";
    let report = check(&Workbench::new(), body, &json!([{ "expect": "compact to 1", "expect_state": null }]));
    assert!(report["warnings"].to_string().contains("the result has no state"), "{report}");
}
