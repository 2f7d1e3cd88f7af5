//! The value that a key has before the request.

use super::*;

#[test]
fn only_the_owner_changes_a_key() {
    let mut rules = rule("!exists || old_value.owner == user");
    testing::kv_read::put("a", r#"{"owner": "alice"}"#);
    testing::kv_read::put("b", r#"{"owner": "bob"}"#);
    testing::kv_read::put("c", "");
    for (key, expected) in [("a", "allow"), ("b", "must be true"), ("c", "the old value is not JSON"), ("d", "allow")] {
        check(&mut rules, put(key, r#"{"owner": "alice"}"#), expected);
        check(&mut rules, delete(key, None), expected);
    }
    check(&mut rules, delete("a", Some("b")), "a range has no single old value");
    check(&mut rule("!exists || 'writer' in roles"), delete("a", Some("b")), "allow");
}

#[test]
fn an_absent_key_has_an_empty_old_value() {
    let absent = "old_value == null && old_object == null && old_value_text == '' && old_value_bytes == 0";
    let mut rules = rule(&format!("exists ? old_value_text == 'é' && old_value_bytes == 2 : {absent}"));
    testing::kv_read::put("a", "é");
    assert_eq!(verdict(&mut rules, [put("a", ""), put("b", "")]), "allow");
}

#[test]
fn an_older_member_refuses_only_what_needs_the_old_value() {
    let mut rules = rule("key == 'a' || !exists");
    testing::kv_read::grant(&[]);
    check(&mut rules, put("a", ""), "allow");
    check(&mut rules, put("b", ""), "must be upgraded");
}

#[test]
fn a_macro_variable_hides_a_variable() {
    for name in ["now", "object", "exists", "old_value", "old_object"] {
        let mut rules = rule(&format!("[{{'spec': 'a'}}].exists({name}, {name}.spec == key)"));
        check(&mut rules, put("a", ""), "allow");
        check(&mut rules, delete("b", None), "must be true");
    }
}
