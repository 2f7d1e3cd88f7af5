//! Integers that a double cannot hold.

use super::*;

const INEXACT: &str = "too many digits";

/// Keeps the digits, which `json!` would round.
fn schema_of(keywords: &str) -> Rules {
    testing::plugin(&format!(r#"{{"schemas": [{{"prefix": "", "schema": {{{keywords}}}}}]}}"#))
}

#[test]
fn a_schema_compares_exactly_also_under_not() {
    let latest = "https://json-schema.org/draft/2020-12/schema";
    let [four, seven] = [4, 7].map(|number| format!("http://json-schema.org/draft-0{number}/schema#"));
    for (draft, keywords, good, bad) in [
        (latest, r#""format": "int64", "maximum": 9223372036854775807"#, "9223372036854775807", "9223372036854775808"),
        (latest, r#""format": "uuid", "maximum": 1e18"#, "1000000000000000000", "1000000000000000001"),
        (latest, r#""maximum": 18446744073709551615"#, "18446744073709551615", "18446744073709551616"),
        (&seven, r#""minimum": -9007199254740992"#, "-9007199254740992", "-9007199254740993"),
        (&seven, r#""exclusiveMinimum": 9007199254740992"#, "9007199254740993", "9007199254740992"),
        (latest, r#""exclusiveMaximum": 9007199254740993"#, "9007199254740992", "9007199254740993"),
        (&four, r#""maximum": 9007199254740993, "exclusiveMaximum": true"#, "9007199254740992", "9007199254740993"),
        (&four, r#""multipleOf": 3"#, "9007199254740993", "9223372036854775807"),
        (latest, r#""multipleOf": 1.5"#, "3e300", "9007199254740991"),
        (latest, r#""multipleOf": 2e30"#, "1e31", "2e29"),
        (latest, r#""const": [9007199254740993]"#, "[9007199254740993]", "[9007199254740992.0]"),
        (latest, r#""enum": ["a", 18446744073709551615]"#, r#""a""#, "18446744073709551616"),
        (latest, r#""uniqueItems": true"#, "[9007199254740993, 9007199254740992.0]", "[1e18, 1000000000000000000]"),
        (latest, r#""uniqueItems": true"#, "[]", "[0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16,17,18,19,-0]"),
    ] {
        for (keywords, expected) in [(keywords, [true, false]), (&format!(r#""not": {{{keywords}}}"#), [false, true])] {
            let mut rules = schema_of(&format!(r#""$schema": "{draft}", {keywords}"#));
            assert_eq!(
                [good, bad].map(|value| verdict(&mut rules, [put("k", value)]) == "allow"),
                expected,
                "{keywords}"
            );
        }
    }
    let mut rules = schema(json!({"items": {"maximum": i64::MAX}}));
    check(&mut rules, put("k", "[9223372036854775808]"), "at /0: must be <=9223372036854775807");
}

#[test]
fn a_schema_refuses_what_rounding_leaves_open() {
    for (keywords, value) in [
        (r#""minimum": -9223372036854775808"#, "-9223372036854775809"),
        (r#""maximum": 99999999999999999999"#, "100000000000000000000"),
        (r#""const": 1e20"#, "100000000000000000001"),
        (r#""multipleOf": 2"#, "9007199254740993.0"),
        (r#""uniqueItems": true"#, "[100000000000000000001, 100000000000000000002]"),
    ] {
        check(&mut schema_of(keywords), put("k", value), INEXACT);
        check(&mut schema_of(&format!(r#""not": {{{keywords}}}"#)), put("k", value), INEXACT);
    }
    check(&mut schema_of(r#""minimum": 1e19"#), put("k", "100000000000000000001"), "allow");
    let bounds: Vec<Value> = (0..99).map(|less| json!({"maximum": i64::MAX - less})).collect();
    let mut rules = schema(json!({"allOf": bounds}));
    check(&mut rules, put("k", "1"), "allow");
    check(&mut rules, put("k", (i64::MAX - 97).to_string()), INEXACT);
}

#[test]
fn an_expression_compares_exactly() {
    for (expression, value, expected) in [
        ("value > 9007199254740992.0 && value != 9007199254740992.0", "9007199254740993", "allow"),
        ("!(value in [1e18]) && {'a': [value]} != {'a': [1e18]}", "1000000000000000001", "allow"),
        ("value.?a != value.?b && value.a < value.b", r#"{"a": 1e18, "b": 1000000000000000001}"#, "allow"),
        ("value <= 18446744073709551615u", "18446744073709551616", "must be true"),
        ("value == 6.02e23 && value >= 6.02e23", "0.602E+24", "allow"),
        ("value > 1e19 && value * 2.0 > 1e20", "100000000000000000001", "allow"),
        ("value >= -9223372036854775808", "-9223372036854775809", INEXACT),
        ("int(value) <= 9007199254740992", "9007199254740993.0", INEXACT),
        ("value[3] == 1e20", r#"["\"1\\", true, -1.5e-3, 100000000000000000001]"#, INEXACT),
        ("value[3] == 1e20", r#"["\"2\\", true, -1.5e-3, 100000000000000000000]"#, "allow"),
    ] {
        check(&mut rule(expression), put("k", value), expected);
    }
}
