//! Regular expressions.

use super::*;

fn matching(pattern: &str) -> Value {
    json!({"rules": [{"expression": format!("value_text.matches(r'{pattern}')")}]})
}

#[track_caller]
fn check_pattern(pattern: &str, matched: &str, other: &str) {
    let mut rules = rules(matching(pattern));
    assert_eq!(
        [matched, other].map(|value| verdict(&mut rules, [put("k", value)]) == "allow"),
        [true, false],
        "{pattern}"
    );
}

#[test]
fn a_pattern_means_what_it_means_in_go() {
    check_pattern("[;&&|]", "a;b", "ab");
    check_pattern("[+--]", ",", "a");
    check_pattern("[a~~b]", "~", "c");
    check_pattern("^[^[]+$", "a", "a[");
    check_pattern("^[a[b]]$", "[]", "b");
    check_pattern("^[]-a][[:^alpha:]]$", "^1", "-1");
    check_pattern(r"^[\w-.]+$", "a-b.c", "é");
    check_pattern("^{[a-z]+}$", "{a}", "a");
    check_pattern("^a{,2}b{01}c{1, 2}$", "a{,2}b{01}c{1, 2}", "abc");
    check_pattern(r"^\Qa.b\E+\Q[", "a.bb[", "axb[");
    check_pattern(r"\0\12\1011", "\0\nA1", "A1");
    check_pattern(r"\<a\>\b{start}|\<b\>", "<b>", "a b");
    check_pattern(r"\s", "\x0c", "\x0b\u{a0}");
    check_pattern(r"\B", "é", "aéa");
    check_pattern(r"^\pL\p{^Greek}\P{^Greek}$", "éaα", "éαα");
    check_pattern(r"[\x{d800}-\x{e000}\p{Cs}]", "\u{e000}", "a");
    check_pattern("^(a(?i)b|k)c$", "\u{212a}c", "aBC");
    check_pattern("^a(?ii)+(?)(?i-i)b", "aab", "aAb");
    check_pattern("(?ms)^a.b$", "\na\nb\n", "a\nbc");
    check_pattern("(?P<1>a)(?<1>b)", "ab", "a");
    check_pattern("^.{1,1000}$", "a", "");
}

#[test]
fn other_syntax_loads_only_if_it_has_one_meaning() {
    check_pattern(r"(?x) ^ a \d # a digit", "a1", "a 1");
    check_pattern(r"\u00e9\p{sc=Greek}", "éα", "éa");
    check_pattern("^a{2}{3}b{0,1001}$", "aaaaaa", "aa");
    for pattern in ["(?x)[a&&b]", r"(?x)\<a", "[a-z--b&&z-a]", "[[:letter:]]", r"(a)\1", "a{2,1}", "*", "[a", r"\pX"] {
        check_mistake(matching(pattern), "invalid regular expression");
    }
}

#[test]
fn a_schema_has_no_operators_within_a_class() {
    let mut rules = schema(json!({
        "not": {"type": "string", "pattern": r"[;&&|\s]"},
        "patternProperties": {"[a&&b]": {"patternProperties": {"[~~/]": {"$ref": "#/$defs/a"}}}, "c": {"minimum": 1}, r"\x63": {"maximum": 1}},
        "items": {"$ref": "#/patternProperties/%5Ba&&b%5D/patternProperties/%5B~0~0~1%5D"},
        "$defs": {"a": {"type": "null"}},
    }));
    for value in [json!("a;b"), json!("\u{a0}"), json!({"&": {"~": 1}}), json!({"c": 0}), json!({"c": 2}), json!([1])] {
        check(&mut rules, put("k", value.to_string()), "refuses");
    }
    for value in [json!("ab"), json!({"&": {"~": null}, "c": 1}), json!([null])] {
        check(&mut rules, put("k", value.to_string()), "allow");
    }
}
