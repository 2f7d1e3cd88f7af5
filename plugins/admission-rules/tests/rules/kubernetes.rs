//! Kubernetes objects, as protobuf and as JSON.

use super::*;

fn varint(number: usize) -> Vec<u8> {
    let low = number.to_le_bytes()[0];
    if number < 0x80 { vec![low] } else { [vec![low | 0x80], varint(number >> 7)].concat() }
}

fn field(number: usize, bytes: impl AsRef<[u8]>) -> Vec<u8> {
    [varint(number * 8 + 2), varint(bytes.as_ref().len()), bytes.as_ref().into()].concat()
}

fn integer(number: usize, value: usize) -> Vec<u8> {
    [varint(number * 8), varint(value)].concat()
}

fn pair(number: usize, first: &str, second: &str) -> Vec<u8> {
    field(number, [field(1, first), field(2, second)].concat())
}

fn protobuf(metadata: &[Vec<u8>]) -> Vec<u8> {
    let raw = [field(1, metadata.concat()), field(2, b"\xff")].concat();
    [b"k8s\0".into(), pair(1, "v1", "Pod"), field(2, raw), field(3, ""), field(4, "")].concat()
}

fn as_json(metadata: Value) -> Vec<u8> {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"a": [1]}}).to_string().into()
}

fn full() -> Vec<u8> {
    let owner = [field(1, "Job"), field(3, "j"), field(4, "o"), field(5, "batch/v1"), integer(6, 1), integer(7, 0)];
    protobuf(&[
        [field(1, "a-1"), field(2, "a-"), field(3, "n"), field(4, ""), field(5, "u"), integer(7, 300)].concat(),
        [field(8, integer(1, 1_234_567_890)), field(9, integer(1, 0)), integer(10, 0)].concat(),
        [pair(11, "a", "é"), pair(11, "b", ""), pair(12, "c", "d"), field(13, owner.concat())].concat(),
        [field(14, "x"), field(14, "y"), field(17, "managed")].concat(),
    ])
}

#[test]
fn both_encodings_give_the_same_object() {
    let metadata = json!({
        "name": "a-1", "generateName": "a-", "namespace": "n", "uid": "u", "generation": 300, "managedFields": [{}],
        "creationTimestamp": "2009-02-13T23:31:30Z", "deletionTimestamp": "1970-01-01T00:00:00Z", "deletionGracePeriodSeconds": 0,
        "labels": {"a": "é", "b": ""}, "annotations": {"c": "d"}, "finalizers": ["x", "y"],
        "ownerReferences": [{"kind": "Job", "name": "j", "uid": "o", "apiVersion": "batch/v1", "controller": true, "blockOwnerDeletion": false}],
    });
    for expression in [
        "object == old_object && size(object.metadata) == 12 && object.kind == 'Pod' && object.apiVersion == 'v1'",
        "object.metadata.creationTimestamp == timestamp(1234567890) && object.metadata.labels.a == 'é'",
        "object.metadata.ownerReferences.all(it, it.controller && size(it) == 6) && 'y' in object.metadata.finalizers",
    ] {
        let mut rules = rule(expression);
        testing::kv_read::put("k", as_json(metadata.clone()));
        check(&mut rules, put("k", full()), "allow");
    }
    let mut rules = rule("object.metadata == {}");
    check(&mut rules, put("k", protobuf(&[field(3, ""), integer(7, 0), field(8, "")])), "allow");
    check(&mut rules, put("k", as_json(json!({"creationTimestamp": null, "labels": {}, "finalizers": []}))), "allow");
}

#[test]
fn the_readme_protects_namespaces_and_owners() {
    let mut rules: Rules = testing::plugin(readme_block("json", 1));
    let key = "/registry/namespaces/a";
    let label = |value| pair(11, "example.com/protected", value);
    check(&mut rules, delete(key, None), "allow");
    for (labels, expected) in [(label("true"), "is protected"), (label("false"), "allow"), (vec![], "allow")] {
        let namespace = protobuf(std::slice::from_ref(&labels));
        check(&mut rules, put(key, &namespace), "allow");
        testing::kv_read::put(key, namespace);
        check(&mut rules, put(key, protobuf(&[labels, field(9, integer(1, 5))])), expected);
        check(&mut rules, delete(key, None), expected);
    }
    let key = "/registry/configmaps/a/b";
    let owned = |owner| protobuf(&[pair(12, "example.com/owner", owner)]);
    for value in [protobuf(&[]), protobuf(&[pair(12, "a", "b")]), owned("ann"), owned("ann")] {
        check(&mut rules, put(key, &value), "allow");
        testing::kv_read::put(key, value);
    }
    for value in [protobuf(&[]), owned(""), owned("bob")] {
        assert!(verdict(&mut rules, [put(key, value)]).ends_with("cannot be changed or removed"));
    }
    check(&mut rules, delete(key, None), "allow");
}

#[test]
fn another_value_has_no_result() {
    let mut rules = rule("!object.?metadata.labels.z.hasValue()");
    for (value, expected) in [
        (b"k8s:enc:aescbc:v1:key:".into(), "is encrypted"),
        (br#"["v1", "Pod", {}]"#.into(), "neither protobuf nor a JSON object"),
        (b"{}".into(), "no kind"),
        (as_json(json!({"labels": {"a": 1}})), "`labels` has the wrong type"),
        (protobuf(&[pair(11, "a", "1"), pair(11, "a", "2")]), "malformed"),
        (full()[..40].into(), "malformed"),
        (protobuf(&[field(13, "").repeat(700_000)]), TOO_EXPENSIVE),
    ] {
        check(&mut rules, put("k", value), expected);
    }
    for (at, byte) in (0..full().len()).flat_map(|at| [0, 1, 0x0d, 0x7f, 0xff].map(|byte| (at, byte))) {
        let mut damaged = full();
        damaged[at] = byte;
        verdict(&mut rules, [put("k", damaged)]);
    }
    for mut rules in [rule("value.kind == 'Pod'"), rule("value_text != ''"), schema(json!(true))] {
        check(&mut rules, put("k", full()), "use `object`");
    }
}

#[test]
fn a_field_that_no_object_has_is_a_mistake() {
    for expression in [
        "object.spec.replicas < 3",
        "!has(old_object.metadata.lables)",
        "object.?metadata.?resourceVersion.hasValue()",
        "object['status'] == 1",
        "'spec' in (exists ? old_object : object)",
        "object.metadata.?ownerReferences.orValue([]).all(it, it.knd == 'Job')",
    ] {
        check_mistake(json!({"rules": [{"expression": expression}]}), "rules see no field");
    }
    check_mistake(json!({"rules": [{"expression": "object.metadata.labels.a != true"}]}), "a string and a bool");
}
