//! `kuorum keys restore --namespace` and `--crd`, on objects as an API server stores them in JSON. `make kubernetes-undo` has a real one.

use std::collections::BTreeMap;

use kuorum_proto::etcdserverpb::request_op::Request;
use kuorum_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest};
use kuorum_proto::mvccpb::KeyValue;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, run_printed_keys_command, run_with};
use kuorum_tests::subject::Subject;
use kuorum_tests::{kv, login};
use serde_json::{Value, json};

use crate::backup::automatic::PUBLIC_KEY;
use crate::backup::restore_points::{Target, now};

const DEFINITIONS: &str = "apiextensions.k8s.io/customresourcedefinitions";

/// An object, and its key below `/registry/`. Its UID is `Kind name`.
#[derive(Clone)]
struct Object {
    path: String,
    value: Value,
}

impl Object {
    /// `place` is `namespace/name`, or `name`.
    fn new(kind: &str, resource: &str, place: &str) -> Self {
        let (namespace, name) = place.split_once('/').unwrap_or(("", place));
        let metadata = json!({ "name": name, "namespace": namespace, "uid": format!("{kind} {name}") });
        Self {
            path: format!("{resource}/{place}"),
            value: json!({ "apiVersion": "v1", "kind": kind, "metadata": metadata }),
        }
    }

    fn namespace(name: &str) -> Self {
        Self::new("Namespace", "namespaces", name)
    }

    fn definition(plural: &str, version: &str) -> Self {
        let object = Self::new("CustomResourceDefinition", DEFINITIONS, &format!("{plural}.example.com"));
        object.spec(json!({ "versions": [{ "name": version }] }))
    }

    fn owned_by(mut self, uid: &str) -> Self {
        let (kind, name) = uid.split_once(' ').unwrap();
        self.value["metadata"]["ownerReferences"] =
            json!([{ "kind": kind, "name": name, "uid": uid, "controller": true }]);
        self
    }

    fn terminating(mut self) -> Self {
        self.value["metadata"]["deletionTimestamp"] = json!("2026-01-01T12:00:10Z");
        self
    }

    fn anew(mut self) -> Self {
        self.value["metadata"]["uid"] = json!("another");
        self
    }

    fn spec(mut self, spec: Value) -> Self {
        self.value["spec"] = spec;
        self
    }

    fn request(&self) -> PutRequest {
        kv::put(format!("/registry/{}", self.path), self.value.to_string())
    }
}

async fn put(member: &Member, objects: &[Object]) -> i64 {
    member.client().commit(objects.iter().map(|object| Request::RequestPut(object.request()))).await
}

/// Deletes the keys that begin with these paths.
async fn delete(member: &Member, paths: &[&str]) -> i64 {
    let delete = |path| {
        let key = format!("/registry/{path}").into();
        let range_end = format!("/registry/{path}~").into();
        Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
    };
    member.client().commit(paths.iter().map(delete)).await
}

async fn stored(member: &Member) -> BTreeMap<String, KeyValue> {
    let kvs = member.client().kv.range(kv::range("/registry/", "/registry0")).await.unwrap().into_inner().kvs;
    kvs.into_iter().map(|kv| (String::from_utf8_lossy(&kv.key["/registry/".len()..]).into_owned(), kv)).collect()
}

fn restore(member: &Member, words: &str) -> Printed {
    let line = format!("keys restore --output json --limit 0 --endpoints {} {words}", member.endpoint());
    run_with(&[], &line.split_whitespace().collect::<Vec<_>>())
}

fn planned_paths(plan: &Value) -> Vec<&str> {
    plan["keys"].as_array().unwrap().iter().map(|step| &step["key"].as_str().unwrap()["/registry/".len()..]).collect()
}

#[track_caller]
fn assert_warned(plan: &Value, why: &str, names: &str) {
    let mut warnings = plan["warnings"].as_array().unwrap().iter().map(|warning| warning.as_str().unwrap());
    assert!(warnings.any(|warning| warning.contains(why) && warning.contains(names)), "{why}: {names}: {plan:#}");
}

#[tokio::test]
async fn a_namespace_returns_alone_with_owners_first_and_its_own_key_last() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let mut shop = vec![
        Object::namespace("shop"),
        Object::definition("widgets", "v1"),
        Object::new("Widget", "example.com/widgets", "shop/cart"),
        Object::new("Service", "services/specs", "shop/web"),
        Object::new("Pod", "pods", "shop/web0").owned_by("ReplicaSet web0"),
    ];
    // More than a batch holds, and a batch of 128 would end inside a family of three.
    for name in (0..50).map(|number| format!("web{number}")) {
        let set = |suffix| Object::new("ReplicaSet", "replicasets", &format!("shop/{name}{suffix}"));
        shop.extend(["", "-old"].map(|suffix| set(suffix).owned_by(&format!("Deployment {name}"))));
        shop.push(Object::new("Deployment", "deployments", &format!("shop/{name}")));
    }
    let others = [
        Object::namespace("shop2"),
        Object::definition("shop", "v1"),
        Object::new("Shop", "example.com/shop", "one"),
        Object::new("Tenant", "example.com/tenants", "shop"),
        Object::new("Pod", "pods", "shop2/shop"),
        Object::new("Widget", "example.com/widgets", "other/shop"),
        // A cluster-scoped object of an API server whose prefix is /registry/nested.
        Object::new("Shop", "nested/shop", "one"),
    ];
    put(&member, &others).await;
    put(&member, &shop[..100]).await;
    let revision = put(&member, &shop[100..]).await;
    delete(&member, &[""]).await;

    let done = restore(&member, &format!("--namespace shop --revision {revision} --yes")).json();
    assert_eq!(done["reverse"], "kubectl delete namespace shop");
    let stored = stored(&member).await;
    assert!(
        stored.len() == shop.len() && shop.iter().all(|object| stored[&object.path].value == object.request().value)
    );
    let at = |path: &str| stored[path].mod_revision;
    let definition = format!("{DEFINITIONS}/widgets.example.com");
    let order = [
        definition.as_str(),
        "example.com/widgets/shop/cart",
        "replicasets/shop/web0",
        "pods/shop/web0",
        "namespaces/shop",
    ];
    assert!(order.map(at).is_sorted_by(|a, b| a < b), "{:?}", order.map(at));
    assert_eq!(stored.values().filter(|kv| kv.mod_revision >= at("namespaces/shop")).count(), 1);
    for number in 0..50 {
        let sets = ["", "-old"].map(|suffix| at(&format!("replicasets/shop/web{number}{suffix}")));
        assert_eq!(sets, [at(&format!("deployments/shop/web{number}")); 2]);
    }
}

#[tokio::test]
async fn a_moment_after_the_deletion_began_is_answered_with_a_command_that_works() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    put(&member, &[Object::namespace("shop"), Object::namespace("default")]).await;
    let whole = put(&member, &[Object::new("Secret", "secrets", "shop/key")]).await;
    put(&member, &[Object::namespace("shop").terminating()]).await;
    let waiting = restore(&member, &format!("--namespace shop --revision {whole} --yes"));
    assert!(waiting.refusal().contains("is still being deleted"), "{waiting:?}");
    let emptied = delete(&member, &["secrets/"]).await;
    let gone = delete(&member, &["namespaces/shop"]).await;
    for moment in [format!("--revision {emptied}"), format!("--revision {gone}"), String::new()] {
        let plan = run_printed_keys_command(&restore(&member, &format!("--namespace shop {moment} --yes"))).json();
        assert_eq!(
            (plan["revision"].as_i64(), planned_paths(&plan)),
            (Some(whole), vec!["namespaces/shop", "secrets/shop/key"])
        );
    }
    for (words, advice) in [
        ("--namespace shpo", "only shop, default"),
        ("--namespace shop/key", "there is no namespace \"shop/key\""),
        ("--namespace shop --kubernetes-prefix /k8s", "the API server's --etcd-prefix"),
    ] {
        let refused = restore(&member, &format!("{words} --revision {whole}"));
        assert!(refused.refusal().contains(advice), "{refused:?}");
    }
    compact(&member, emptied).await;
    let refused = restore(&member, "--namespace shop");
    assert!(refused.refusal().contains(&format!("--revision {whole} --from")), "{refused:?}");
    assert_eq!(stored(&member).await.len(), 1);
}

/// Progress and warnings may come before a refusal.
fn last_line(printed: Printed) -> Printed {
    Printed { out: String::new(), err: printed.err.lines().last().unwrap().to_owned(), ..printed }
}

async fn compact(member: &Member, revision: i64) {
    member.client().kv.compact(CompactionRequest { revision, physical: true }).await.unwrap();
}

#[tokio::test]
async fn without_a_moment_the_last_state_before_the_deletion_is_named() {
    let target = Target::new();
    let member = target.member().await;
    put(&member, &[Object::namespace("shop"), Object::namespace("default")]).await;
    let refused = restore(&member, "--namespace shop");
    assert!(refused.refusal().contains("exists: name a point in time"), "{refused:?}");
    now(&member, &[]);
    // The copy has no tail that could grow.
    let stale = target.home.path().join("stale");
    std::fs::create_dir(&stale).unwrap();
    for entry in std::fs::read_dir(&target.dir).unwrap().map(Result::unwrap) {
        if ["-full", "-increment"].iter().any(|kind| entry.file_name().to_str().unwrap().ends_with(kind)) {
            assert!(
                std::process::Command::new("cp").arg("-r").args([&entry.path(), &stale]).status().unwrap().success()
            );
        }
    }
    let whole = put(&member, &[Object::new("Secret", "secrets", "shop/key")]).await;
    put(&member, &[Object::namespace("shop").terminating()]).await;
    delete(&member, &["secrets/", "namespaces/shop"]).await;
    put(&member, &[Object::namespace("shop").anew()]).await;
    let assert_leads_to_secret = |printed: &Printed| {
        let plan = run_printed_keys_command(printed).json();
        assert_eq!((plan["revision"].as_i64(), planned_paths(&plan)), (Some(whole), vec!["secrets/shop/key"]));
    };
    assert_leads_to_secret(&restore(&member, "--namespace shop --yes"));
    now(&member, &[]);
    for (from, why) in [(&stale, "The live history has it"), (&target.dir, "deleted and created again")] {
        let plan = restore(&member, &format!("--namespace shop --from {}", from.display())).json();
        let mut warnings = plan["warnings"].as_array().unwrap().iter().map(|warning| warning.as_str().unwrap());
        let err = warnings.find(|warning| warning.contains(why)).unwrap_or_else(|| panic!("{plan:#}")).to_owned();
        assert_leads_to_secret(&Printed { code: 1, out: String::new(), err });
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_compacted_deletion_leads_to_the_backups() {
    let target = Target::new();
    let member = target.member().await;
    put(&member, &[Object::namespace("shop"), Object::namespace("default")]).await;
    let whole = put(&member, &[Object::new("Secret", "secrets", "shop/key")]).await;
    put(&member, &[Object::namespace("shop").terminating()]).await;
    compact(&member, put(&member, &[Object::namespace("shop").terminating()]).await).await;
    delete(&member, &["secrets/", "namespaces/shop"]).await;
    now(&member, &[]);
    // The live history knows only the second step of the deletion. The backups know the first.
    let mut second = run_printed_keys_command(&restore(&member, "--namespace shop"));
    second.err = second.err.lines().last().unwrap().to_owned();
    assert_eq!(run_printed_keys_command(&second).json()["revision"], whole);

    compact(&member, put(&member, &[Object::namespace("default")]).await).await;
    now(&member, &[]);
    for words in [String::new(), format!("--from {}", target.dir.display())] {
        let log = run_printed_keys_command(&last_line(restore(&member, &format!("--namespace shop {words}")))).json();
        let mut printed = Printed {
            code: 1,
            out: String::new(),
            err: format!(": {} -o json --yes", log["command"].as_str().unwrap()),
        };
        // Each refusal names an earlier moment.
        while printed.code != 0 {
            printed = run_printed_keys_command(&last_line(printed));
        }
        assert_eq!(printed.json()["revision"], whole);
    }
}

#[tokio::test]
async fn refusals_explain_the_identity_and_the_permission() {
    let target = Target::new();
    let flags = [&target.flag, &format!("--backup-recipients={PUBLIC_KEY}")[..], "--bcrypt-cost=4"];
    let member = Member::started(&Subject::kuorum(), &flags).await;
    compact(&member, put(&member, &[Object::namespace("shop").terminating()]).await).await;
    let refused = restore(&member, "--namespace shop");
    assert!(refused.refusal().contains("--identity takes the file with the age secret key"), "{refused:?}");
    let calls = [
        login::add_user("root", "secret"),
        login::add_role("root"),
        login::grant_role("root", "root"),
        login::add_user("ann", "password"),
        login::enable(),
    ];
    login::make_all(&member.client().channel, &calls, None).await;
    let words = ["keys", "restore", "--namespace", "shop", "--endpoints", &member.endpoint()];
    let refused = run_with(&[("KUORUM_USER", "ann:password")], &words);
    assert!(refused.refusal().contains("read permission for the whole prefix /registry/"), "{refused:?}");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_is_not_taken_for_an_older_release() {
    let etcd = Member::started(&Subject::etcd(), &[]).await;
    let refused = restore(&etcd, "--namespace shop");
    assert!(refused.refusal().contains("is an etcd"), "{refused:?}");
}

#[tokio::test]
async fn the_plan_says_what_is_left_out_and_what_does_not_return() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let service = |place, ip, port| {
        Object::new("Service", "services/specs", place)
            .spec(json!({ "clusterIP": ip, "ports": [{ "nodePort": port }] }))
    };
    let claim = |name| {
        Object::new("PersistentVolumeClaim", "persistentvolumeclaims", &format!("shop/{name}"))
            .spec(json!({ "volumeName": name }))
    };
    let volume = |name, uid| {
        let spec = json!({ "claimRef": { "uid": uid }, "persistentVolumeReclaimPolicy": "Retain" });
        Object::new("PersistentVolume", "persistentvolumes", name).spec(spec)
    };
    let map = |place| Object::new("ConfigMap", "configmaps", place);
    let tenant = |name| Object::new("Tenant", "a.b/tenants", name);
    let lease =
        member.client().lease.lease_grant(LeaseGrantRequest { ttl: 3_600, id: 0 }).await.unwrap().into_inner().id;
    member.client().put_for_sure(PutRequest { lease, ..Object::new("Event", "events", "shop/e").request() }).await;
    member.client().put("/registry/secrets/shop/key", "k8s:enc:aescbc:v1:key1:hidden").await.unwrap();
    let past = [
        Object::namespace("shop"),
        Object::definition("widgets", "v1"),
        Object::new("Widget", "example.com/widgets", "shop/old"),
        Object::new("StatefulSet", "statefulsets", "shop/db"),
        Object::new("Pod", "pods", "shop/db-9").owned_by("StatefulSet db"),
        map("shop/dying").terminating(),
        map("shop/heir").owned_by("ConfigMap dying"),
        map("shop/kept").owned_by("Tenant same"),
        map("shop/stray").owned_by("Tenant changed"),
        service("shop/free", "10.0.0.1", 0),
        service("shop/ip", "10.0.0.2", 0),
        service("shop/port", "10.0.0.3", 30_000),
        claim("lost"),
        claim("retained"),
        claim("taken"),
        tenant("same"),
    ];
    let revision = put(&member, &past).await;
    delete(&member, &["configmaps/", "events/", "example.com/", "persistent", "pods/", "secrets/", "services/"]).await;
    let volumes = [volume("retained", "PersistentVolumeClaim retained"), volume("taken", "another")];
    let now = [Object::namespace("shop").anew(), Object::definition("widgets", "v2"), tenant("changed").anew()];
    put(&member, &[&volumes[..], &now, &[service("other/web", "10.0.0.2", 30_000)]].concat()).await;

    let printed = restore(&member, &format!("--namespace shop --revision {revision}"));
    let plan = printed.json();
    let claims = ["lost", "retained", "taken"].map(|name| claim(name).path);
    let rest = ["secrets/shop/key", "services/specs/shop/free"];
    assert_eq!(
        planned_paths(&plan),
        [&["configmaps/shop/kept"][..], &claims.each_ref().map(String::as_str), &rest].concat()
    );
    assert_warned(&plan, "were being deleted", "ConfigMap dying");
    assert_warned(
        &plan,
        "their owners are gone",
        "ConfigMap heir (of ConfigMap dying), ConfigMap stray (of Tenant changed)",
    );
    assert_warned(&plan, "cluster IP or node port", "Service ip, Service port");
    assert_warned(&plan, "no longer defines their version", "Widget old");
    assert_warned(&plan, "their controller still exists", "Pod db-9");
    assert_warned(&plan, "lease", "1 Event");
    assert_warned(&plan, "created anew", "Namespace shop");
    assert_warned(&plan, "contents do not return", ": PersistentVolumeClaim lost.");
    assert_warned(&plan, "are bound to other claims now", "PersistentVolumeClaim taken");
    assert_warned(&plan, "encryption configuration", "aescbc:v1:key1.");
    assert!(plan["summary"].to_string().contains("volumes back: PersistentVolumeClaim retained."), "{plan:#}");
    assert!(plan["reverse"].as_str().unwrap().contains("--reverse") && !printed.out.contains("hidden"), "{plan:#}");
}

#[tokio::test]
async fn a_conflict_does_not_hold_the_namespace_back_but_a_refusal_does() {
    let mut member = Member::started(&Subject::kuorum(), &[]).await;
    let account = Object::new("ServiceAccount", "serviceaccounts", "shop/default");
    let set = Object::new("ReplicaSet", "replicasets", "shop/web").owned_by("Deployment web");
    let large = Object::new("Deployment", "deployments", "shop/web").spec(json!("x".repeat(20_000)));
    let revision = put(&member, &[Object::namespace("shop"), account.clone(), large, set]).await;
    let planned_at = delete(&member, &[""]).await;
    put(&member, &[account.anew()]).await;
    let words = format!("--namespace shop --revision {revision} --planned-at {planned_at} --yes");
    let arguments = member.arguments();
    for (limit, expected) in [(10_000, 1), (100_000, 4)] {
        member.stop();
        member.start_with(&[&arguments[..], &[format!("--max-request-bytes={limit}").into()]].concat());
        member.ready().await;
        let printed = restore(&member, &words);
        let outcome: Value = serde_json::from_str(&printed.out).unwrap();
        assert_eq!(
            (printed.code, &outcome["conflicts"]),
            (1, &json!([{ "key": "/registry/serviceaccounts/shop/default" }]))
        );
        assert_eq!(
            (stored(&member).await.len(), outcome["finished"].as_bool()),
            (expected, Some(expected == 4)),
            "{printed:?}"
        );
    }
}

#[tokio::test]
async fn an_object_that_was_restored_and_deleted_again_is_named() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let revision = put(&member, &[Object::namespace("shop"), Object::new("Secret", "secrets", "shop/key")]).await;
    let planned_at = delete(&member, &["secrets/"]).await;
    put(&member, &[Object::new("Secret", "secrets", "shop/key")]).await;
    delete(&member, &["secrets/"]).await;
    let printed = restore(&member, &format!("--namespace shop --revision {revision} --planned-at {planned_at} --yes"));
    assert!(printed.code == 1 && printed.err.contains("missing again after the restore: Secret key."), "{printed:?}");
}

#[tokio::test]
async fn a_deleted_definition_returns_with_its_objects_and_never_as_terminating() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let definition = Object::definition("widgets", "v1");
    let widget = |place| Object::new("Widget", "example.com/widgets", place);
    let kept = [Object::namespace("a"), Object::namespace("b"), Object::new("Deployment", "deployments", "b/web")];
    put(&member, &kept).await;
    let widgets = [widget("a/w"), widget("b/v").owned_by("Deployment web"), widget("gone/u")];
    let others = [definition.clone(), Object::new("Gadget", "example.com/gadgets", "a/g")];
    let whole = put(&member, &[&widgets[..], &others].concat()).await;
    for _ in 0..2 {
        put(&member, &[definition.clone().terminating()]).await;
    }
    let waiting = restore(&member, &format!("--crd widgets.example.com --revision {whole} --yes"));
    assert!(waiting.refusal().contains("kubectl describe crd widgets.example.com"), "{waiting:?}");
    let emptied = delete(&member, &["example.com/"]).await;
    let doomed = restore(&member, &format!("--prefix /registry/example.com/widgets/ --revision {whole} --yes"));
    assert!(doomed.code == 1 && doomed.err.contains("Wait until the CRD widgets.example.com is gone"), "{doomed:?}");
    let gone = delete(&member, &[DEFINITIONS]).await;

    let objects = restore(&member, &format!("--prefix /registry/example.com/widgets/a --revision {whole}")).json();
    assert_warned(&objects, "is missing", "--crd widgets.example.com");
    let row = restore(&member, &format!("--all --deletes --revision {emptied} --through {gone} --yes"));
    assert!(row.code == 1 && row.out.contains(r#""finished":false"#), "{row:?}");
    assert_eq!(stored(&member).await.len(), kept.len());
    for refused in [last_line(row), restore(&member, "--crd widgets.example.com")] {
        assert_eq!(run_printed_keys_command(&refused).json()["revision"], whole);
    }
    let done = restore(&member, &format!("--crd widgets.example.com --revision {whole} --yes")).json();
    assert_eq!(planned_paths(&done), [&definition.path, &widgets[0].path, &widgets[1].path]);
    assert_warned(&done, "their namespace is gone", "Widget gone/u");
    assert_eq!(done["reverse"], "kubectl delete crd widgets.example.com");
    let stored = stored(&member).await;
    assert!(stored[&definition.path].value == definition.request().value);
    assert!(stored[&definition.path].mod_revision < stored[&widgets[0].path].mod_revision);
}

#[tokio::test]
async fn a_restore_by_prefix_fails_for_terminating_objects_and_names_their_moment() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let claim =
        |place| Object::new("PersistentVolumeClaim", "persistentvolumeclaims", place).owned_by("StatefulSet db");
    let whole =
        put(&member, &[Object::namespace("shop"), claim("shop/a"), claim("shop/b"), claim("shop/leaked")]).await;
    put(&member, &[claim("shop/a").terminating()]).await;
    delete(&member, &["persistentvolumeclaims/shop/leaked"]).await;
    let later = put(&member, &[claim("shop/new")]).await;
    let marked = put(&member, &[claim("shop/new").terminating()]).await;
    let through = delete(&member, &["persistent"]).await;
    let failed = restore(&member, &format!("--all --deletes --revision {marked} --through {through} --yes"));
    assert!(
        failed.code == 1 && failed.err.contains("were being deleted") && failed.err.contains("have owners"),
        "{failed:?}"
    );
    assert_eq!(stored(&member).await.len(), 2);
    let commands =
        Vec::from_iter(failed.err.lines().filter(|line| line.starts_with("kuorum keys restore: restore this object")));
    assert_eq!(commands.len(), 2, "{failed:?}");
    for (line, (revision, name)) in commands.into_iter().zip([(whole, "a"), (later, "new")]) {
        let plan = run_printed_keys_command(&Printed { code: 1, out: String::new(), err: line.to_owned() }).json();
        assert_eq!(plan["revision"], revision);
        assert_eq!(planned_paths(&plan), [format!("persistentvolumeclaims/shop/{name}")]);
    }
}

#[tokio::test]
async fn an_encrypted_namespace_without_objects_is_not_restored_as_a_success() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let encrypted = || Request::RequestPut(kv::put("/registry/namespaces/shop", "k8s:enc:aescbc:v1:key1:x"));
    member.client().commit([encrypted()]).await;
    let whole = put(&member, &[Object::new("Secret", "secrets", "shop/key")]).await;
    member.client().commit([encrypted()]).await;
    let emptied = delete(&member, &["secrets/"]).await;
    delete(&member, &["namespaces/"]).await;
    let refused = restore(&member, &format!("--namespace shop --revision {emptied} --yes"));
    assert_eq!(run_printed_keys_command(&refused).json()["revision"], whole);
}

#[tokio::test]
async fn a_namespace_in_another_encoding_is_decoded_or_left_out() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let cbor = b"\xd9\xd9\xf7\xa3\x4aapiVersion\x42v1\x44kind\x49Namespace\
        \x48metadata\xa2\x43uid\x41u\x51deletionTimestamp\x542026-01-01T12:00:10Z";
    for (value, why) in [
        (&cbor[..], "were being deleted"),
        (&cbor[..30], "can't be read"),
        (b"\0k8s\x02an unknown algorithm", "can't be read"),
        (b"k8s:enc:aescbc:v1:key1:x", "can't be read"),
        (b"a format of the future", "can't be read"),
    ] {
        put(&member, &[Object::namespace("shop")]).await;
        let marked = member.client().commit([Request::RequestPut(kv::put("/registry/namespaces/shop", value))]).await;
        delete(&member, &["namespaces/"]).await;

        let failed = restore(&member, &format!("--all --revision {marked} --yes"));
        assert!(failed.code == 1 && failed.err.contains(why), "{failed:?}");
        assert_eq!(restore(&member, &format!("--namespace shop --revision {marked} --yes")).code, 1);
        assert!(stored(&member).await.is_empty());

        restore(&member, &format!("--all --revision {marked} --kubernetes-prefix /none --yes")).json();
        assert_eq!(stored(&member).await["namespaces/shop"].value, value);
    }
}

#[tokio::test]
async fn pods_that_can_not_simply_return_are_named_or_left_to_their_controllers() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let pod = |name| Object::new("Pod", "pods", &format!("shop/{name}"));
    let objects = [
        Object::namespace("shop"),
        Object::new("Job", "jobs", "shop/once"),
        pod("bare"),
        pod("claim").owned_by("ReplicaSet web").spec(json!({ "resourceClaims": [{ "name": "gpu" }] })),
        pod("gpu")
            .owned_by("ReplicaSet web")
            .spec(json!({ "containers": [{ "resources": { "limits": { "example.com/gpu": "1" } } }] })),
        pod("once").owned_by("Job once").spec(json!({ "containers": [{ "resources": { "limits": { "cpu": "1" } } }] })),
        Object::new("ReplicaSet", "replicasets", "shop/web"),
        Object::new("ResourceClaim", "resourceclaims", "shop/gpu").owned_by("Pod claim"),
    ];
    let whole = put(&member, &objects).await;
    delete(&member, &[""]).await;
    for keys in ["--namespace shop", "--prefix /registry/"] {
        let plan = restore(&member, &format!("{keys} --revision {whole}")).json();
        ["claim", "gpu"].iter().for_each(|name| assert_warned(&plan, "have a device", name));
        assert_warned(&plan, "belong to a Job", "once. --without-pods");
        let last_warning = plan["warnings"].as_array().unwrap().last().unwrap().as_str().unwrap();
        assert!(last_warning.starts_with("running processes do not return"), "it must not be the headline: {plan}");
        let plan = restore(&member, &format!("{keys} --revision {whole} --without-pods")).json();
        let pods = planned_paths(&plan).into_iter().filter(|path| path.starts_with("pods/"));
        assert_eq!(Vec::from_iter(pods), ["pods/shop/bare"]);
        assert!(!plan["warnings"].to_string().contains("device"), "{plan}");
    }
    let plan = restore(&member, &format!("--namespace shop --revision {whole} --without-pods")).json();
    assert_warned(&plan, "their owners are gone", "ResourceClaim gpu");
}
