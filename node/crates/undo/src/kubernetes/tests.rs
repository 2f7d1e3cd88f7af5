use kuorum_proto::mvccpb::event::EventType;
use kuorum_proto::mvccpb::{Event, KeyValue};
use rand::prelude::*;
use serde_json::{Value, json};

use super::graph::{self, Entry, Live, Omission};
use super::object::{self, Service, Volume};
use super::order::{DISCOVERY_PAUSE, PAUSE};
use super::point_in_time::before_deletion;
use super::*;

const ENCRYPTED: &str = "k8s:enc:aescbc:v1:key1:secret:text";

fn shop() -> Scope {
    Scope { kind: ScopeKind::Namespace, name: "shop".to_owned(), root: "/registry/".into() }
}

/// A protobuf field with a length.
fn field(number: u32, content: impl AsRef<[u8]>) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, &content.as_ref().to_vec(), &mut encoded);
    encoded
}

fn integer(number: u32, value: u64) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::uint64::encode(number, &value, &mut encoded);
    encoded
}

fn protobuf(kind: &str, fields: &[Vec<u8>]) -> Vec<u8> {
    [b"k8s\0".to_vec(), field(1, [field(1, "v1"), field(2, kind)].concat()), field(2, fields.concat())].concat()
}

/// An object whose UID is its name. Its owners are given as `Kind name`.
fn owned(name: &str, owners: &[impl AsRef<str>]) -> Value {
    let reference = |owner: &str| {
        let (kind, name) = owner.split_once(' ').unwrap();
        json!({ "kind": kind, "name": name, "uid": name })
    };
    let references: Vec<Value> = owners.iter().map(|owner| reference(owner.as_ref())).collect();
    json!({ "apiVersion": "v1", "kind": "Any", "metadata": { "uid": name, "ownerReferences": references } })
}

fn entry(path: &str, value: String) -> Entry {
    let kv = KeyValue {
        key: format!("/registry/{path}").into(),
        value: value.into(),
        mod_revision: 10,
        ..KeyValue::default()
    };
    Entry::of(&shop(), &kv)
}

fn decoded(path: &str, owners: &[&str]) -> Entry {
    entry(path, owned(path.rsplit('/').next().unwrap(), owners).to_string())
}

/// The names in the order of the writes. `+` joins a group, `/` begins a stage, and a pause precedes that in seconds.
fn order_of(mut entries: Vec<Entry>) -> String {
    entries.sort_by(|a, b| a.key.cmp(&b.key));
    graph::link(&mut entries);
    graph::omit_ownerless(&mut entries);
    let order = Order::of(&shop(), &entries);
    let returning = entries.iter().filter(|entry| entry.returns());
    let mut slots: Vec<_> = returning.map(|entry| (order.slot(&entry.key).unwrap(), &entry.name)).collect();
    slots.sort();
    let mut text = slots[0].1.clone();
    for ((before, _), (slot, name)) in slots.iter().zip(&slots[1..]) {
        let separator = match order.pause(before.stage, slot.stage).as_secs() {
            _ if before.stage == slot.stage => if before.group == slot.group { "+" } else { " " }.to_owned(),
            0 => " / ".to_owned(),
            seconds => format!(" {seconds}/ "),
        };
        text = format!("{text}{separator}{name}");
    }
    text
}

#[test]
fn only_the_segment_after_the_resource_is_a_namespace() {
    for (key, expected) in [
        ("pods/shop/web", Some(("pods", Some("shop"), "web"))),
        ("pods/other/shop", Some(("pods", Some("other"), "shop"))),
        ("services/specs/shop/web", Some(("services/specs", Some("shop"), "web"))),
        ("example.com/widgets/shop/a.b", Some(("example.com/widgets", Some("shop"), "a.b"))),
        ("example.com/tenants/shop", Some(("example.com/tenants", None, "shop"))),
        ("example.com/shop/one", Some(("example.com/shop", None, "one"))),
        ("namespaces/shop", Some(("namespaces", None, "shop"))),
        ("pods/shop/web/more", None),
        ("pods/shop/", None),
        ("services/shop", None),
        ("health", None),
    ] {
        let expected = expected.map(|(resource, namespace, name)| Path { resource, namespace, name });
        assert_eq!(shop().path(format!("/registry/{key}").as_bytes()), expected, "{key}");
    }
}

#[test]
fn metadata_is_the_same_in_protobuf_and_json() {
    let account_name = "kubernetes.io/service-account.name";
    let account_uid = "kubernetes.io/service-account.uid";
    let metadata = [
        field(1, "token"),
        field(3, "shop"),
        field(5, "u1"),
        field(9, [integer(1, 1_798_761_600), integer(2, 0)].concat()),
        field(12, [field(1, account_name), field(2, "robot")].concat()),
        field(12, [field(1, account_uid), field(2, "u3")].concat()),
        field(13, [field(1, "Widget"), field(3, "cart"), field(4, "u2"), integer(6, 1)].concat()),
    ];
    let json = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": {
        "name": "token", "namespace": "shop", "uid": "u1", "creationTimestamp": null,
        "deletionTimestamp": "2027-01-01T00:00:00Z", "annotations": { account_name: "robot", account_uid: "u3" },
        "ownerReferences": [{ "kind": "Widget", "name": "cart", "uid": "u2", "controller": true }],
    }});
    for value in [protobuf("Secret", &[field(1, metadata.concat())]), json.to_string().into_bytes()] {
        let Object { api_version, kind, namespace, uid, deletion_ms, owners } = Object::decode(&value).unwrap();
        assert_eq!([api_version, kind, namespace, uid], ["v1", "Secret", "shop", "u1"]);
        assert_eq!(deletion_ms, Some(1_798_761_600_000));
        let owners: Vec<_> =
            owners.iter().map(|o| format!("{} {} {} {}", o.kind, o.name, o.uid, o.controller)).collect();
        assert_eq!(owners, ["Widget cart u2 true", "ServiceAccount robot u3 false"]);
        assert!((0..value.len()).all(|length| Object::decode(&value[..length]).is_none()));
    }
    for other in [ENCRYPTED.as_bytes(), b"\xd9\xd9\xf7\xa0", b"{}", b"[]"] {
        assert!(Object::decode(other).is_none());
    }
    assert_eq!(object::encryption_key(ENCRYPTED.as_bytes()).unwrap(), "aescbc:v1:key1");
}

#[test]
fn addresses_and_bindings_are_read_from_protobuf() {
    let spec = [
        field(1, integer(5, 30_080)),
        field(1, ""),
        field(3, "10.0.0.9"),
        field(4, "LoadBalancer"),
        integer(12, 30_081),
    ];
    let dual_stack = [spec.concat(), field(18, "10.0.0.9"), field(18, "fd00::9")].concat();
    let service = Service::decode(&protobuf("Service", &[field(2, dual_stack)])).unwrap();
    assert_eq!(service.cluster_ips, ["10.0.0.9", "fd00::9"]);
    assert_eq!((service.node_ports, service.is_load_balancer), (vec![30_080, 30_081], true));
    assert!(Service::decode(&protobuf("Service", &[field(2, field(3, "None"))])).unwrap().cluster_ips.is_empty());
    assert_eq!(
        object::claimed_volume(&protobuf("PersistentVolumeClaim", &[field(2, field(3, "disk"))])).unwrap(),
        "disk"
    );
    for (policy, phase, is_reclaimed) in
        [("Retain", "Released", false), ("Delete", "Released", true), ("Delete", "Bound", false)]
    {
        let spec = [field(4, field(4, "u1")), field(5, policy)].concat();
        let fields = [field(1, field(1, "disk")), field(2, spec), field(3, field(1, phase))];
        let volume = Volume::decode(&protobuf("PersistentVolume", &fields)).unwrap();
        assert_eq!((volume.claim_uid.as_str(), volume.is_reclaimed), ("u1", is_reclaimed), "{policy} {phase}");
    }
}

#[test]
fn the_earlier_revision_is_the_last_before_the_deletion_began() {
    let event = |kind: EventType, mod_revision, value: Vec<u8>| Event {
        r#type: kind.into(),
        kv: Some(KeyValue { mod_revision, value: value.into(), ..KeyValue::default() }),
        prev_kv: None,
    };
    let put = |revision, deletion: &[u8]| {
        event(EventType::Put, revision, protobuf("Namespace", &[field(1, [&field(5, "u1")[..], deletion].concat())]))
    };
    let terminating = field(9, integer(1, 100));
    let deleted = || event(EventType::Delete, 40, Vec::new());
    let versions = [deleted(), put(30, &terminating), put(20, &terminating), put(5, &[]), put(2, &[])];
    let found = |versions: &[Event]| before_deletion(versions).map(|earlier| (earlier.revision, earlier.is_known));
    assert_eq!([found(&versions), found(&versions[2..])], [Some((19, true)); 2]);
    assert_eq!(found(&versions[..3]), Some((19, false)));
    assert_eq!(found(&versions[..2]), Some((29, false)));
    assert_eq!(found(&versions[..1]), Some((39, false)));
    assert_eq!(found(&[deleted(), put(5, &[])]), Some((39, true)));
    assert_eq!(found(&[]), None);
    assert_eq!(before_deletion(&[deleted(), event(EventType::Put, 30, ENCRYPTED.into())]), None);
}

#[test]
fn definitions_come_first_then_owners_and_the_namespace_last() {
    let entries = vec![
        decoded("apiextensions.k8s.io/customresourcedefinitions/widgets.example.com", &[]),
        decoded("configmaps/shop/settings", &[]),
        decoded("deployments/shop/web", &[]),
        decoded("example.com/widgets/shop/cart", &[]),
        decoded("namespaces/shop", &[]),
        decoded("pods/shop/pod", &["ReplicaSet set"]),
        decoded("replicasets/shop/set", &["Deployment web"]),
        decoded("rolebindings/shop/admins", &["Namespace shop"]),
        entry("secrets/shop/password", ENCRYPTED.to_owned()),
    ];
    assert_eq!(order_of(entries), "widgets.example.com / settings cart / web+set 2/ pod 2/ password 2/ shop+admins");
}

#[test]
fn encrypted_owners_come_before_their_usual_dependents() {
    let encrypted = ["pods/shop/a", "replicasets/shop/b", "deployments/shop/c", "example.com/policies/shop/d"];
    let mut entries: Vec<Entry> = encrypted.iter().map(|path| entry(path, ENCRYPTED.to_owned())).collect();
    entries.extend([decoded("configmaps/shop/e", &["Policy d"]), decoded("configmaps/shop/f", &["Widget d"])]);
    assert_eq!(order_of(entries), "d 2/ e 2/ c 2/ b 2/ a");
}

#[test]
fn encrypted_custom_resources_return_in_the_order_of_their_creation() {
    let paths = ["widgets/shop/store", "widgets/shop/cart", "gadgets/shop/till", "widgets/shop/bag"];
    let created = |(path, create_revision)| Entry {
        create_revision,
        ..entry(&format!("example.com/{path}"), ENCRYPTED.to_owned())
    };
    assert_eq!(order_of(paths.into_iter().zip(1..).map(created).collect()), "store cart bag 2/ till");
}

#[test]
fn the_garbage_collector_gets_time_to_discover_a_resource_whose_objects_are_owned_and_own() {
    let entries = vec![
        decoded("apiextensions.k8s.io/customresourcedefinitions/widgets.example.com", &[]),
        decoded("example.com/widgets/shop/store", &[]),
        decoded("example.com/widgets/shop/cart", &["Widget store"]),
        decoded("secrets/shop/key", &["Widget cart"]),
    ];
    assert_eq!(order_of(entries), format!("widgets.example.com / store+cart {}/ key", DISCOVERY_PAUSE.as_secs()));
}

#[test]
fn an_owner_that_an_earlier_run_has_restored_counts_as_a_level() {
    for (create_revision, expected) in [(5, "set+pod"), (50, "set 2/ pod")] {
        let live = Some(Live { uid: Some("web".to_owned()), is_terminating: false, create_revision });
        let web = Entry { live, ..decoded("deployments/shop/web", &[]) };
        let set = decoded("replicasets/shop/set", &["Deployment web"]);
        let pod = decoded("pods/shop/pod", &["ReplicaSet set"]);
        assert_eq!(order_of(vec![web, set, pod]), expected);
    }
}

#[test]
fn a_long_chain_of_owners_has_few_pauses() {
    let link = |at: usize| {
        let owners: Vec<String> = at.checked_sub(1).iter().map(|owner| format!("Any n{owner}")).collect();
        entry(&format!("configmaps/shop/n{at}"), owned(&format!("n{at}"), &owners).to_string())
    };
    let order = order_of((0..2_000).map(link).collect());
    assert!(order.ends_with("n1998 / n1999") && (20..=30).contains(&order.matches(" 2/ ").count()), "{order}");
}

/// A namespace with random owners, some of which are missing, exist now or were being deleted.
fn random_entries(random: &mut StdRng, has_cycles: bool) -> Vec<Entry> {
    let count = random.random_range(1..12);
    let mut entries = Vec::new();
    for number in 0..count {
        let first = if has_cycles { 0 } else { number + 1 };
        let owners: Vec<String> =
            (0..random.random_range(0..3)).map(|_| format!("Any n{:02}", random.random_range(first..=count))).collect();
        let name = format!("n{number:02}");
        let mut entry = entry(&format!("configmaps/shop/{name}"), owned(&name, &owners).to_string());
        let live =
            |uid: &str, is_terminating| Some(Live { uid: Some(uid.to_owned()), is_terminating, create_revision: 1 });
        match random.random_range(0..16) {
            0 => entry.omission = Some(Omission::Terminating),
            1 => entry.live = live(&name, false),
            2 => entry.live = live(&name, true),
            3 => entry.live = live("another", false),
            _ => {}
        }
        entries.push(entry);
    }
    entries
}

#[test]
fn exactly_the_objects_with_an_owner_return_and_none_before_it() {
    let mut random = StdRng::seed_from_u64(kuorum_base::seed::one(1));
    let mut paused = 0;
    for round in 0..2_000 {
        let has_cycles = round % 2 == 0;
        let mut entries = random_entries(&mut random, has_cycles);
        graph::link(&mut entries);
        graph::omit_ownerless(&mut entries);
        let order = Order::of(&shop(), &entries);
        let exists = |entry: &&Entry| match &entry.live {
            Some(live) => live.uid.as_ref() == Some(&entry.name) && !live.is_terminating,
            None => order.slot(&entry.key).is_some(),
        };
        let owners_of = |entry: &Entry| -> Vec<&Entry> {
            entries
                .iter()
                .filter(exists)
                .filter(|owner| entry.references().iter().any(|one| one.uid == owner.name))
                .collect()
        };
        for entry in
            entries.iter().filter(|entry| entry.live.is_none() && entry.omission != Some(Omission::Terminating))
        {
            let owners = owners_of(entry);
            let slot = order.slot(&entry.key);
            assert_eq!(slot.is_some(), entry.references().is_empty() || !owners.is_empty(), "round {round}");
            for owner in owners.into_iter().filter(|owner| owner.live.is_none()) {
                let slot = slot.unwrap();
                let owner_slot = order.slot(&owner.key).unwrap();
                assert!(
                    owner_slot.stage < slot.stage || (owner_slot.stage, owner_slot.group) == (slot.stage, slot.group)
                );
                assert!(has_cycles || owner_slot < slot, "round {round}");
                if !has_cycles && owners_of(owner).iter().any(|above| above.live.is_none()) {
                    assert!(order.pause(owner_slot.stage, slot.stage) >= PAUSE, "round {round}");
                    paused += 1;
                }
            }
        }
    }
    assert!(paused > 200, "{paused}");
}

#[test]
fn the_traits_of_a_pod_are_read_from_protobuf() {
    let limit = |name: &str| field(2, field(8, field(1, [field(1, name), field(2, field(1, "1"))].concat())));
    let traits = |spec: Vec<u8>| {
        let pod = object::Pod::decode(&protobuf("Pod", &[field(2, spec)])).unwrap();
        (pod.has_device, pod.runs_once)
    };
    assert_eq!(traits([limit("cpu"), field(3, "Never")].concat()), (false, true));
    assert_eq!([limit("example.com/gpu"), field(39, field(1, "gpu"))].map(traits), [(true, false); 2]);
}

#[test]
fn the_journals_of_earlier_releases_have_this_name_for_a_namespace() {
    assert_eq!(format!("{:?}", shop()), r#"Namespace { name: "shop", root: b"/registry/" }"#);
}
