//! Verdicts as a client sees them, and mistakes as an operator sees them.

mod kubernetes;
mod leases;
mod numbers;
mod old_values;
mod patterns;
mod time;

use admission_rules::Rules;
use kuorum_plugin_sdk::{
    admission::{Admission, Code, DeleteOp, LeaseGrantOp, Op, PutOp, Request, Verdict},
    host::delete_impact::Impact,
    testing,
};
use serde_json::{Value, json};

const README: &str = include_str!("../../README.md");
const TOO_EXPENSIVE: &str = "too expensive to check";

fn rules(config: Value) -> Rules {
    testing::plugin(&config.to_string())
}

fn rule(expression: &str) -> Rules {
    rules(json!({"rules": [{"expression": expression}]}))
}

fn schema(schema: Value) -> Rules {
    rules(json!({"schemas": [{"prefix": "", "schema": schema}]}))
}

/// The first operation of a request.
fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Op {
    testing::request_values::set(0, value.as_ref());
    PutOp::new(key.as_ref(), value.as_ref()).into()
}

fn delete(key: &str, range_end: Option<&str>) -> Op {
    Op::Delete(DeleteOp { key: key.into(), range_end: range_end.map(Into::into) })
}

fn lease(ttl_s: i64) -> Op {
    Op::LeaseGrant(LeaseGrantOp { id: 0, ttl_s })
}

/// The verdict on a request of alice, who is a writer.
fn verdict(rules: &mut Rules, ops: impl Into<Vec<Op>>) -> String {
    let request =
        Request { user: Some("alice".into()), roles: vec!["writer".into()], ops: ops.into(), ..Request::default() };
    match rules.check(&request).expect("the plugin has no way to fail") {
        Verdict::Allow => "allow".into(),
        Verdict::Warn(message) | Verdict::Deny(kuorum_plugin_sdk::admission::Denial { message, .. }) => message,
    }
}

#[track_caller]
fn check(rules: &mut Rules, op: Op, expected: &str) {
    let verdict = verdict(rules, [op]);
    let is_right = if expected == "allow" { verdict == expected } else { verdict.contains(expected) };
    assert!(is_right && verdict.len() < 1024, "expected {expected:?}, got {verdict:?}");
}

fn mistakes(config: Value) -> String {
    testing::config_errors::<Rules>(&config.to_string()).join("\n")
}

#[track_caller]
fn check_mistake(config: Value, expected: &str) {
    let mistakes = mistakes(config);
    assert!(mistakes.contains(expected), "expected {expected:?}, got {mistakes:?}");
}

/// The lines of the README's code block number `at` in a language.
fn readme_block(language: &str, at: usize) -> &'static str {
    README.split(&format!("```{language}\n")).nth(at + 1).and_then(|block| block.split("```").next()).expect("a block")
}

#[test]
fn the_readme_is_true() {
    let mut rules: Rules = testing::plugin(readme_block("json", 0));
    let refused = [
        put("/apps/web", r#"{"replicas": 11}"#),
        put("/apps/web", "{}"),
        put("/services/db", r#"{"port": "5432"}"#),
        delete("\0", Some("\0")),
    ];
    assert_eq!(refused.map(|op| verdict(&mut rules, [op]) + "\n").concat(), readme_block("text", 0));
    assert_eq!(testing::metrics::counter(r#"violations{rule="max-replicas"}"#), 2);
    check(&mut rules, put("/apps/web", r#"{"replicas": 10, "owner": "a"}"#), "allow");
    check(&mut rules, put("/apps/web", r#"{"replicas": 10}"#), r#"rule "owner" warns of a put of "/apps/web": has("#);
    check(&mut rules, put("/apps/Web", r#"{"replicas": 1}"#), "key-names");
    check(&mut rules, put("/other", "no JSON"), "allow");
    check(&mut rules, delete("/apps/", Some("/apps0")), "allow");
    check(&mut rules, lease(3600), "allow");
    check(&mut rules, lease(3601), "refuses a lease grant: ttl <= 3600 must be true");

    let mistakes = mistakes(json!({
        "rules": [{"name": "small", "expression": "size(key) < 99 && valeu.size < 5"}],
        "schemas": [{"prefix": "", "schema": {"properties": {"port": {"maximun": 1}}}}],
    }));
    assert_eq!(mistakes.lines().count(), 2);
    for (mistake, shown) in mistakes.lines().zip(readme_block("text", 1).lines()) {
        assert!(mistake.starts_with(shown), "{mistake}");
    }
}

#[test]
fn expressions_see_the_request() {
    let value = r#"{"n": 3, "f": 3.0, "neg": -1, "big": 18446744073709551615, "s": "a\nb", "l": [1, 2], "m": {"b": 1, "a": null}}"#;
    for expression in [
        "value.n == 3 && value.n <= 10 && value.n + 1 == 4 && value.n % 2 == 1 && value.n < 3.5 && value.neg < 0",
        "value.f == 3 && value.f >= 3 && value.f in [3] && value.big > value.n && type(value.n) == int",
        "value.l == [1, 2] && [1, 2] == value.l && value.m == {'a': null, 'b': 1} && value.l + [3] == [1, 2, 3]",
        "value.m.map(key, key) == ['a', 'b'] && value.m.exists(key, key.startsWith('b')) && 'a' in value.m",
        "value.l.all(x, x > 0) && value.l.exists_one(x, x == 2) && value.l.filter(x, x > 1) == [2] && value.l[0] == 1",
        "value.?none.orValue(1) <= 10 && (!has(value.none) || value.none <= 10) && value.?m.b.value() == 1",
        "value.m[?'c'].or(value.?n).hasValue() && value['s'] == 'a\\nb' && size(value.m) == 2 && dyn(1) == 1",
        "key == '/a/b' && key.split('/')[1] == 'a' && key.startsWith('/a/') && key.endsWith('b') && key.contains('a')",
        "key.upperAscii().lowerAscii().trim().substring(1, 2) == key.charAt(1) && key.replace('/', '') == 'ab'",
        "key.indexOf('/') == 0 && key.lastIndexOf('/') == 2 && roles.join(',') == 'writer' && matches(key, '^/\\\\w')",
        "user == 'alice' && 'writer' in roles && cert_cn == '' && operation == 'put' && lease == 0",
        "value_bytes == size(bytes(value_text)) && int('1') == uint(1) && double(1) == 1.0 && bool('true') && string(1) == '1'",
        r"!'٣'.matches('^\\d$') && '3'.matches('^[\\d]\\b') && 'é'.matches('^\\W$')",
    ] {
        assert_eq!(verdict(&mut rule(expression), [put("/a/b", value)]), "allow");
    }
}

#[test]
fn a_rule_without_a_result_is_violated() {
    let mut rules = rule("value.n <= 10");
    for (value, reason) in [
        ("", "the value is not JSON: EOF"),
        ("{} {}", "the value is not JSON: trailing characters at line 1 column 4"),
        ("5", "no matching overload"),
        (r#"{"n": "5"}"#, "(string, int)"),
        (r#"{"n": [5]}"#, "a number or a string is needed, not a list"),
        (r#"{"n": 99, "\u006e": 1}"#, r#"the value repeats "n""#),
        (&"[".repeat(100_000), "nested more than 100 deep"),
    ] {
        check(&mut rules, put("k", value), reason);
    }
    check(&mut rule("value.on"), put("k", r#"{"on": 1}"#), "the result has the type int, not bool");
    check(&mut rule("value_text != 'a'"), put("k", b"\xff"), "the value is not UTF-8");
    check(&mut rule("value.n == 1 || 'writer' in roles"), put("k", "no JSON"), "allow");
    check(
        &mut rule("operation == 'put' && value.n == 1 || value.n == 2"),
        delete("k", None),
        "a delete has no `value`",
    );
}

#[test]
fn keys_are_bytes() {
    let mut rules = rules(json!({"rules": [{"prefix": "hex:ff", "expression": "!key.endsWith('x')"}]}));
    check(&mut rules, put(b"\xff\n", ""), "allow");
    check(&mut rules, put(b"\xff\nx", ""), r#"a put of "\xff\nx""#);
    check(&mut rules, put([&[0xff; 9000][..], b"x"].concat(), ""), r#"\xff…""#);
}

#[test]
fn no_range_slips_past_a_rule_on_the_key() {
    let mut rules = rule("!key.startsWith('/prod/') || 'admin' in roles");
    check(&mut rules, delete("/prod/a", None), "must be true");
    check(&mut rules, delete("/prod/", Some("/prod0")), r#"the range from "/prod/" to "/prod0""#);
    check(&mut rules, delete("\0", Some("\0")), "this is a range");
    check(&mut rules, delete("/a", Some("/z")), "this is a range");
    check(&mut rules, delete("/tmp/", Some("/tmp0")), "allow");
    check(&mut rule("key != '/b'"), delete("/a", Some("/c")), "this is a range");
    check(&mut rule("key != '/b' || user == 'alice'"), delete("/a", Some("/c")), "allow");
    check(&mut rule("key.startsWith('/tmp/')"), delete("/tmp/a", Some("/tmp/b")), "allow");
    check(&mut rule("key.startsWith('/tmp/')"), delete("/tmp/a", Some("\0")), "this is a range");
    check(&mut rule("!is_range"), delete("/a", Some("")), "allow");
    check(&mut rule("!is_range"), delete("/a", Some("/b")), "must be true");
}

#[test]
fn a_bound_on_deletes_holds_for_the_sum_of_a_transaction() {
    let mut rules = rules(json!({"rules": [{"prefix": "/a/", "expression": "deleted_keys < 10"}]}));
    (0..3).for_each(|op| testing::delete_impact::set(op, Impact { keys: 4, bytes: 0 }));
    let deletes = |keys: [&str; 3]| keys.map(|key| delete(key, Some(&format!("{key}z"))));
    assert!(verdict(&mut rules, deletes(["/a/1", "/a/2", "/a/3"])).contains("must be true"));
    assert_eq!(verdict(&mut rules, deletes(["/a/1", "/b/2", "/a/3"])), "allow");
    assert_eq!(testing::delete_impact::limits(), [Impact::up_to_keys(9), Impact::NONE, Impact::NONE]);

    check(&mut rule("deleted_keys <= 5 && deleted_bytes / 2 <= 9"), delete("/a", None), "allow");
    assert_eq!(testing::delete_impact::limits(), [Impact { keys: 5, bytes: 0 }]);
}

#[test]
fn the_variables_select_the_operations() {
    for (expression, expected) in [
        ("false", [true, true, false]),
        ("value == 1", [true, false, false]),
        ("is_range", [false, true, false]),
        ("ttl < 0", [false, false, true]),
        ("operation == 'put' && value == 1", [true, true, false]),
        ("operation != 'lease-grant'", [false, false, true]),
    ] {
        let refused =
            [put("k", "2"), delete("k", None), lease(1)].map(|op| verdict(&mut rule(expression), [op]) != "allow");
        assert_eq!(refused, expected, "{expression}");
    }
}

#[test]
fn a_denial_wins_over_warnings_and_has_a_code() {
    let mut rules = rules(json!({"rules": [
        {"name": "a", "expression": "false", "action": "warn", "message": "A"},
        {"name": "b", "expression": "value.all(x, value.all(y, x == y))", "action": "warn", "message": "B"},
        {"prefix": "v", "expression": "value == 1"},
        {"prefix": "u", "expression": "user == 'root'"},
    ]}));
    let mut check = |ops: Vec<Op>| rules.check(&Request { ops, ..Request::default() }).expect("a verdict");
    let warned = check(vec![put("x", "[1, 2]"), put("y", "[1, 2]")]);
    let both = r#"rule "a" warns of a put of "x": A; rule "b" warns of a put of "x": B"#;
    assert!(matches!(&warned, Verdict::Warn(message) if message == both), "{warned:?}");
    let costly = || put("x", json!(vec![0; 2000]).to_string());
    assert!(matches!(check(vec![costly(), put("v", "1")]), Verdict::Warn(message) if message.contains(TOO_EXPENSIVE)));
    assert!(
        matches!(check(vec![costly(), put("v", "2")]), Verdict::Deny(denial) if denial.code == Code::InvalidArgument)
    );
    assert!(matches!(check(vec![put("u", "1")]), Verdict::Deny(denial) if denial.code == Code::PermissionDenied));
}

#[test]
fn a_large_value_is_checked_to_its_end() {
    let mut items =
        vec![json!({"name": "an-item-of-the-list", "image": "registry.example/app:1.2.3", "port": 80}); 19_000];
    items.push(json!({"name": "last", "port": 0}));
    let value = json!({"items": items}).to_string();
    assert!(value.len() > 1_400_000);
    check(&mut rule("value.items.all(it, it.port >= 0 && it.name.matches('^[a-z-]+$'))"), put("k", &value), "allow");
    check(&mut rule("value.items.all(it, it.port > 0)"), put("k", &value), "> 0) must be true");
    check(&mut rule("!value_text.matches('(?i)password|secret')"), put("k", &value), "allow");
    let ports = json!({"properties": {"items": {"items": {"properties": {"port": {"minimum": 1}}}}}});
    check(&mut schema(ports), put("k", &value), "at /items/19000/port: must be >=1");
}

#[test]
fn a_value_is_not_read_unless_a_rule_needs_it() {
    let unreadable = || Op::Put(PutOp { value: None, ..PutOp::new("k", "1234") });
    check(&mut rule("value_bytes == 4"), unreadable(), "allow");
    check(&mut rule("value == 1234"), unreadable(), "only 0 of the value's 4 bytes can be read");
}

#[test]
fn an_expensive_request_is_refused_and_the_next_is_not() {
    let value = json!({"l": vec![0; 4000], "s": "a".repeat(40_000)}).to_string();
    for expression in [
        "value.l.all(a, value.l.all(b, value.l.all(c, a + b == c)))",
        "size(value.l.map(a, value.l)) > 0",
        "value.l.all(a, !(value.l in [value.l, value.s]) || true) && value.l == value.l",
        "value.l.all(a, !value.s.contains('b'))",
        "value.l.all(a, !value.s.matches('b'))",
        "value.l.all(a, value.?l.hasValue())",
    ] {
        let mut rules = rule(expression);
        check(&mut rules, put("k", &value), TOO_EXPENSIVE);
        check(&mut rules, put("k", r#"{"l": [0], "s": ""}"#), "allow");
    }
    let twice = json!({"anyOf": [{"items": {"$ref": "#"}, "minItems": 2}, {"items": {"$ref": "#"}}]});
    check(&mut schema(twice.clone()), put("k", "[".repeat(60) + &"]".repeat(60)), TOO_EXPENSIVE);
    check(&mut schema(twice), put("k", "[[[]]]"), "allow");
    check(&mut schema(json!(true)), put("k", format!("[{}0]", r#"{"":0},"#.repeat(200_000))), TOO_EXPENSIVE);
}

#[test]
fn a_schema_names_the_place_and_not_the_string() {
    let mut rules = schema(json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "x-kubernetes-group": "a",
        "definitions": {"a name": {"type": "string", "pattern": "^\\w+$"}},
        "additionalProperties": false,
        "properties": {"names": {"items": {"$ref": "#/definitions/a%20name"}}, "ip": {"format": "ipv4"}, "n": {"format": "int32"}},
    }));
    check(&mut rules, put("k", r#"{"names": ["a"], "ip": "10.0.0.1", "n": 1}"#), "allow");
    check(
        &mut rules,
        put("k", r#"{"names": ["a", "se cret", 1]}"#),
        r#""k": at /names/1: does not match the pattern ^"#,
    );
    check(&mut rules, put("k", r#"{"ip": "10.0.0"}"#), "at /ip: is not a valid ipv4");
    check(&mut rules, put("k", r#"{"other": 1}"#), "at the top level: additionalProperties 'other' not allowed");
    check(&mut rules, put("k", "{"), "the value is not JSON");
    check(&mut rules, delete("k", None), "allow");
}

#[test]
fn a_mistake_in_an_expression_has_its_place() {
    for (expression, expected) in [
        ("", "line 1, column 1: syntax error"),
        ("value.a <= ", "line 1, column 12: syntax error"),
        ("value.a = 1", "line 1, column 9: syntax error: compare with =="),
        ("key == “a”", "line 1, column 8: syntax error: unexpected character"),
        ("key == 'é' &&\r\n  'é' == usr // why", "line 2, column 10: unknown variable `usr`"),
        ("roles.all(r, true) && r == ''", "column 23: unknown variable `r`"),
        ("key.startswith('a')", "column 5: unknown function `startswith`: write `startsWith`"),
        ("quantity(value.at) > 0", "column 1: unknown function `quantity`"),
        ("key.startsWith(1)", "column 5: `startsWith` takes a string and a string, not a string and a number"),
        ("has(value)", "syntax error: invalid argument to has"),
        ("roles.all(true)", "column 7: `all` has the wrong arguments"),
        ("key.matches('(')", "column 13: invalid regular expression: unclosed group"),
        ("key.matches('(a{1000}){1000}')", "it repeats too much"),
        ("key.matches(value.p)", "must be a string in quotes"),
        ("size(key)", "column 1: the result must be true or false, and this is a number"),
        ("value.a + 1", "column 9: the result must be true or false"),
        ("roles.map(r, r)", "the result must be true or false, and this is a list"),
        ("roles.all(r, r)", "column 14: a condition must be true or false, and this is a string"),
        ("roles != 'admin'", "column 7: `!=` does not apply to a list and a string"),
        ("user.name == 'a'", "column 5: a string has no field `name`"),
        ("operation in ['put', 'DELETE']", "column 22: `operation` is 'put', 'delete' or 'lease-grant'"),
        ("value.a == ttl", "no operation has all its variables"),
        ("A{a: 1} == 1", "there are no message types"),
        (&"(".repeat(9000), "column 25: brackets are nested more than 24 deep"),
        (&"1+".repeat(9000), "more than 500 operators"),
        (&format!("value{}", ".a".repeat(400)), "nested more than 64 deep"),
    ] {
        check_mistake(json!({"rules": [{"expression": "true"}, {"expression": expression}]}), expected);
    }
}

#[test]
fn a_mistake_in_a_schema_has_its_place() {
    let deep = (0..100).fold(json!(true), |schema, _| json!({"not": schema}));
    for (schema, expected) in [
        (json!({"properties": {"a": {"type": "int"}}}), "for the first, at /properties/a/type: value must be one of"),
        (json!({"required": "a"}), "at /required: want array, but got string"),
        (json!("{}"), "at the top level: want boolean or object"),
        (json!({"$ref": "https://schemas.example/a.json"}), "at /$ref: only references within the schema work"),
        (json!({"$schema": "https://schemas.example/meta"}), "https://schemas.example/meta"),
        (json!({"$ref": "#/$defs/a"}), "at /$ref: #/$defs/a is no subschema"),
        (json!({"$defs": {"a": {"not": {"$ref": "#/$defs/a"}}}}), "at /$defs/a: its references form a loop"),
        (json!({"items": {"$id": "a"}}), "at /items/$id: this keyword is not supported here"),
        (json!({"pattern": "(?=a)"}), "at /pattern: invalid regular expression: look-around"),
        (json!({"format": "emial"}), "at /format: unknown format"),
        (json!({"multipleOf": 0.01}), "at /multipleOf: decimal fractions"),
        (json!({"allOf": vec![true; 2000]}), "more than 2000 subschemas"),
        (json!({"pattern": "\\p{L}{200}"}), "at /pattern: invalid regular expression: it repeats too much"),
        (deep, "nested more than 32 deep"),
    ] {
        check_mistake(json!({"schemas": [{"prefix": "", "schema": schema}]}), expected);
    }
}

#[test]
fn a_keyword_that_would_be_ignored_is_a_mistake() {
    let draft = |number: u8| format!("http://json-schema.org/draft-0{number}/schema#");
    for (schema, expected) in [
        (json!({"$schema": draft(4), "properties": {"a": {"const": 1}}}), "at /properties/a/const: the draft of"),
        (json!({"$schema": draft(7), "unevaluatedProperties": false}), "ignores this keyword"),
        (
            json!({"$schema": draft(7), "definitions": {"a": {}}, "$ref": "#/definitions/a", "maximum": 1}),
            "beside $ref",
        ),
        (json!({"prefixItems": [{}], "additionalItems": false}), "use items"),
        (json!({"then": {"required": ["a"]}}), "without if"),
        (json!({"minContains": 1}), "without contains"),
    ] {
        check_mistake(json!({"schemas": [{"prefix": "", "schema": schema}]}), expected);
    }
    schema(json!({"$schema": draft(7), "definitions": {"a": {}}, "$ref": "#/definitions/a", "description": "a"}));
    let repeated = r#"{"schemas": [{"prefix": "", "schema": {"required": ["a"], "required": ["b"]}}]}"#;
    assert!(testing::config_errors::<Rules>(repeated)[0].contains(r#"repeats "required""#));
}

#[test]
fn a_mistake_in_a_field_is_named() {
    for (rule, expected) in [
        (json!({"expr": "true"}), "rules[0].expr: unknown field `expr`"),
        (json!({"expression": "true", "action": "block"}), "rules[0].action: unknown variant `block`"),
        (json!({"expression": "true", "operations": []}), "rules[0].operations: name put"),
        (json!({"expression": "value == 1", "operations": ["put", "delete"]}), "operations: a delete has no `value`"),
        (json!({"expression": "ttl < 9", "prefix": "/a/"}), "rules[0].prefix: a lease grant has no key"),
        (json!({"expression": "true", "name": "a"}), r#"rules[1].name: rule "a": another rule has this name"#),
    ] {
        check_mistake(json!({"rules": [rule, {"name": "a", "expression": "true"}]}), expected);
    }
}

#[test]
fn an_array_does_not_stand_for_an_object() {
    for config in [
        json!([]),
        json!([[], []]),
        json!({"rules": [["a", "", null, "true", null]]}),
        json!({"schemas": [["a", "", {}, null]]}),
    ] {
        check_mistake(config, "expected a JSON object");
    }
}

/// Joins random words, from a fixed seed.
fn babble(words: &str, count: usize) -> impl Iterator<Item = String> {
    let words: Vec<&str> = words.split(' ').collect();
    let mut state = 1_u64;
    let mut below = move |end: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) as usize % end
    };
    (0..count).map(move |_| (0..=below(9)).map(|_| words[below(words.len())]).collect())
}

#[test]
fn no_expression_panics() {
    let words = r#"value value key .a .l .all(x, .map(x, .filter( has( .matches( .split( .substring( x ( ) ) [ ] { } : , ? .? . + - * / % ! == < && || in 1 0x 1u 1e 9223372036854775807 'é' ' " ''' b r \ \u é ` // null"#;
    let mut valid = 0;
    for expression in babble(words, 8000) {
        let config = json!({"rules": [{"expression": expression}]});
        if mistakes(config.clone()).is_empty() {
            verdict(&mut rules(config), [put("é", r#"{"a": -9223372036854775808, "l": [{}, "é"]}"#)]);
            valid += 1;
        }
    }
    assert!(valid > 20, "{valid}");
}

#[test]
fn no_string_panics_a_format() {
    let formats = "date time date-time duration email hostname ipv4 ipv6 uri uri-reference uuid json-pointer";
    let all: Vec<Value> = formats.split(' ').map(|format| json!({"format": format})).collect();
    let mut rules = schema(json!({"allOf": all}));
    let words = r#"2024-02-29 2024- 23:59:60 00: 0 99 T Z z + - : . P 1 W D @ " [ ] IPv6: é € 😀 a / ~ % xn-- +24:00"#;
    for text in babble(words, 30_000) {
        check(&mut rules, put("k", json!(text).to_string()), "is not a valid");
    }
}
