//! A lease deletes its keys.

use super::*;

const WHY: &str = "with a lease, whose end would delete the key";

fn leased(key: &str, value: &str) -> Op {
    Op::Put(PutOp { lease: 7, ..PutOp::new(key, value) })
}

#[test]
fn a_rule_against_deletes_keeps_leases_off() {
    let mut rules =
        rules(json!({"rules": [{"prefix": "/a/", "operations": ["delete"], "expression": "user == 'root'"}]}));
    check(&mut rules, put("/a/1", ""), "allow");
    check(&mut rules, leased("/a/1", ""), WHY);
    check(&mut rules, leased("/b/1", ""), "allow");
    check(&mut rule("operation != 'delete'"), leased("k", ""), WHY);
}

#[test]
fn the_delete_is_of_one_key_with_the_new_value() {
    let mut rules = rule("!is_range && deleted_keys == 1 && deleted_bytes == 3 && exists && old_value == 12");
    testing::kv_read::grant(&[]);
    assert_eq!(verdict(&mut rules, [leased("a", "12"), leased("b", "12")]), "allow");
    check(&mut rules, leased("a", "13"), WHY);
    assert_eq!(testing::delete_impact::limits(), []);
}

#[test]
fn a_rule_that_fails_both_ways_counts_once() {
    for action in ["warn", "deny"] {
        let mut rules = rules(json!({"rules": [{"name": "a", "expression": "false", "action": action}]}));
        assert!(!verdict(&mut rules, [leased("k", "")]).contains(WHY));
        assert_eq!(testing::metrics::counter(r#"violations{rule="a"}"#), 1);
    }
}

#[test]
fn a_large_revocation_fits_the_budget() {
    let rule = json!({"prefix": "/a/", "expression": "deleted_keys <= 2000 && old_value.owner == user"});
    let mut rules = rules(json!({"rules": vec![rule; 20]}));
    let keys: Vec<String> = (1..1024).map(|number| format!("/a/{number}")).chain(["/b".into()]).collect();
    let value = json!({"owner": "alice", "notes": "n".repeat(30_000)}).to_string();
    keys.iter().for_each(|key| testing::kv_read::put(key.as_str(), value.as_str()));
    assert_eq!(verdict(&mut rules, keys.iter().map(|key| delete(key, None)).collect::<Vec<_>>()), "allow");
}
