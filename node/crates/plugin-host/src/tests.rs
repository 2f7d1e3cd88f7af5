//! Tests of the whole host with well-behaved and hostile plugins, written in WebAssembly text. The host converts their
//! core modules to components, as it does for uploaded files.

pub(super) mod guest;
mod hostile;
mod simulated;

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use super::admission::ReadKey;
use super::*;
use guest::TestPlugin;

/// A host with a directory of its own.
pub(super) struct TestHost {
    pub(super) host: PluginHost,
    pub(super) dir: tempfile::TempDir,
}

impl TestHost {
    pub(super) fn new() -> Self {
        Self::with(MemoryKv::default())
    }

    pub(super) fn with(keys: MemoryKv) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let host = PluginHost::start(&dir.path().join("plugins"), Compiler::InProcess, Arc::new(keys)).unwrap();
        Self { host, dir }
    }

    pub(super) fn prepare(&self, guest: &TestPlugin) -> Result<PreparedPlugin, PrepareError> {
        self.host.prepare(&guest.revision())
    }

    /// The text of the refusal.
    pub(super) fn refusal(&self, guest: &TestPlugin) -> String {
        let text = self.prepare(guest).err().expect("the plugin was taken").to_string();
        assert!(!text.contains('\n'), "{text}");
        text
    }
}

pub(super) fn ctx() -> Ctx {
    Ctx {
        now_ms: 1,
        seed: 2,
        revision: 100,
        compact_revision: 3,
        raft_term: 4,
        raft_index: 5,
        member: 6,
        leader: true,
        policy_epoch: 7,
        deadline_ms: 0,
    }
}

pub(super) fn admission_input<'a>(ops: &'a [Op<'a>]) -> AdmissionInput<'a> {
    AdmissionInput {
        ctx: ctx(),
        user: Some("alice"),
        roles: &["reader", "writer"],
        cert_cn: None,
        peer: "127.0.0.1:4711",
        conditional: false,
        space: Space { db_bytes: 1, in_use_bytes: 1, quota_bytes: 2 << 30 },
        ops,
        last_verified_backup: None,
        deleted_before: Default::default(),
        lease_ttls: &[],
    }
}

pub(super) fn put<'a>(key: &'a str, value: &'a Bytes) -> Op<'a> {
    Op::Put { key: key.as_bytes(), value, lease: 0, prev_kv: false }
}

pub(super) fn call(prepared: &PreparedPlugin) -> Result<AdmissionResult, PluginFailure> {
    let value = Bytes::from_static(b"v");
    prepared.admission(&admission_input(&[put("/a/key", &value)]))
}

/// A compaction input with nothing in it.
pub(super) fn input() -> Input<'static> {
    Input {
        ctx: ctx(),
        timeline: &[Mark { revision: 10, at_ms: 1 }],
        live_keys: 1,
        versions: 1,
        db_bytes: 1,
        in_use_bytes: 1,
        quota_bytes: 1 << 30,
        writes_per_s: 0,
        slowest_watcher: None,
        backup_floor: None,
        members: &[],
        p99_write_us: 1,
        p99_fsync_us: 1,
        last: None,
    }
}

#[test]
fn a_plugin_is_prepared_and_called() {
    let test = TestHost::new();
    let prepared = test.prepare(&TestPlugin::new("asked")).unwrap();
    assert_eq!(prepared.kinds(), [PolicyKind::Admission]);
    let checked = call(&prepared).unwrap();
    assert_eq!(checked.verdict, Verdict::Allow);
    assert!(checked.spent.fuel > 0 && checked.spent.fuel < 10_000, "{checked:?}");
    assert_eq!(
        prepared.compaction(&input(), None, &mut crate::PluginState::default()).unwrap_err(),
        PluginFailure::NotImplemented
    );
    let key = Bytes::from_static(b"v");
    let other = Bytes::new();
    assert!(prepared.matches(&put("/a/key", &key)) && !prepared.matches(&put("/b/key", &other)));
}

#[test]
fn a_denial_carries_code_and_message() {
    let test = TestHost::new();
    let guest = TestPlugin::new("denies").check(&guest::deny("not here"));
    let checked = call(&test.prepare(&guest).unwrap()).unwrap();
    assert_eq!(checked.verdict, Verdict::Deny { code: Code::FailedPrecondition, message: "not here".to_owned() });
}

#[test]
fn denials_have_no_control_characters() {
    let test = TestHost::new();
    let guest = TestPlugin::new("steers").check(&guest::deny("\u{1b}[2J\u{1b}]0;title\u{7}not\nhere\u{9b}1m"));
    let Verdict::Deny { message, .. } = call(&test.prepare(&guest).unwrap()).unwrap().verdict else {
        panic!("allowed")
    };
    assert_eq!(message, " [2J ]0;title not here 1m");
}

#[test]
fn a_plugin_plans_compactions() {
    let test = TestHost::new();
    let prepared = test.prepare(&TestPlugin::compaction("plans")).unwrap();
    assert_eq!(prepared.kinds(), [PolicyKind::Compaction]);
    let planned = prepared.compaction(&input(), None, &mut crate::PluginState::default()).unwrap();
    assert_eq!(planned.plan.compact_to, None);
    assert_eq!(call(&prepared).unwrap_err(), PluginFailure::NotImplemented);
}

/// The quota input for a cluster of one member, which is nearly full.
fn nearly_full() -> quota::Input<'static> {
    let members = &[quota::MemberUsage { member: 1, db_bytes: 9, in_use_bytes: 8, disk_free_bytes: 7 }];
    let prefixes = &[quota::PrefixUsage { prefix: b"/a/", keys: 1, bytes: 6 }];
    let raised = quota::Alarm::Warn;
    quota::Input { ctx: ctx(), quota_bytes: 10, members, prefixes, growth_bytes_per_s: -1, raised }
}

#[test]
fn a_plugin_decides_about_the_quota() {
    let test = TestHost::new();
    let decides = |answer: &str| {
        test.prepare(&TestPlugin::quota("decides").check(answer))
            .unwrap()
            .quota(&nearly_full(), &mut crate::PluginState::default())
    };
    // More work than an admission plugin may do by default. The counter is in memory at 32.
    let counts = "(loop $again (i32.store (i32.const 32) (i32.add (i32.load (i32.const 32)) (i32.const 1))) \
                  (br_if $again (i32.lt_u (i32.load (i32.const 32)) (i32.const 3000000))))";
    assert!(decides(counts).unwrap().spent.fuel > limits::ADMISSION.fuel);

    let decided = decides("").unwrap().decision;
    assert_eq!((decided.alarm, decided.limits.len()), (quota::Alarm::None, 0));
    // result: ok at 64; decision: alarm at 68, limits at 72 and 76. Each limit takes 40 bytes, zeros being one on all
    // keys.
    let limits = |count: u32| {
        format!(
            "(i32.store8 (i32.const 68) (i32.const 2)) (i32.store (i32.const 72) (i32.const 8192)) (i32.store \
             (i32.const 76) (i32.const {count}))"
        )
    };
    let decided = decides(&limits(256)).unwrap().decision;
    assert_eq!((decided.alarm, decided.limits.len()), (quota::Alarm::Nospace, 256));
    assert_eq!(decided.limits[0].max_keys, None);
    let refused = decides(&limits(257)).unwrap_err();
    assert_eq!(refused, PluginFailure::Permanent("257 prefixes have limits, but at most 256 are allowed".to_owned()));
}

#[test]
fn kinds_are_known_before_compiling() {
    let golden = |name: &str| {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/data/golden");
        PluginScope::of(&std::fs::read(format!("{directory}/{name}.wasm")).unwrap()).unwrap()
    };
    for (name, kind) in [
        ("admission-guard", PolicyKind::Admission),
        ("c-guard", PolicyKind::Admission),
        ("compaction-load-aware", PolicyKind::Compaction),
        ("tiny-quota", PolicyKind::Quota),
        ("tiny-backup-schedule", PolicyKind::BackupSchedule),
        ("tiny-backup-target", PolicyKind::BackupTarget),
    ] {
        let scope = golden(name);
        let answered: Vec<PolicyKind> = PolicyKind::ALL.into_iter().filter(|kind| scope.declares(*kind)).collect();
        assert_eq!(answered, [kind], "{name}");
    }
}

#[test]
fn keys_that_a_check_reads_are_its_read_set() {
    let test = TestHost::with(MemoryKv::of([(&b"/quota/a"[..], &b"1"[..], 42)]));
    // "/quota/a" is there, "/quota/b" is not, and "/secret" was not granted.
    let reads = ["/quota/a", "/quota/b", "/quota/a", "/secret"].map(guest::get);
    let guest = TestPlugin::new("reads").check(&reads.join("\n")).kv_read(&["/quota/"]);
    let read = |key: &str, mod_revision| ReadKey { key: key.as_bytes().to_vec(), mod_revision };
    let expected = [read("/quota/a", 42), read("/quota/b", 0)];
    let prepared = test.prepare(&guest).unwrap();
    assert_eq!(call(&prepared).unwrap().read_set, expected);
    // The instance is warm now, and the second call begins with an empty set.
    assert_eq!(call(&prepared).unwrap().read_set, expected);
    // Keys that are too long, and reads beyond the budget, are no part of the read set.
    let long = "k".repeat(30 << 10);
    let reads: Vec<String> = ["/quota/a".to_owned(), format!("/quota/{long}")]
        .into_iter()
        .chain((0..9).map(|number| format!("/quota/{number}{}", &long[..20 << 10])))
        .collect();
    let guest =
        TestPlugin::new("reads-much").check(&reads.iter().map(|key| guest::get(key)).collect::<Vec<_>>().join("\n"));
    let read_set = call(&test.prepare(&guest.kv_read(&["/quota/"])).unwrap()).unwrap().read_set;
    assert_eq!(read_set.iter().map(|read| read.key.len()).collect::<Vec<_>>(), [&[8][..], &[20_488; 6]].concat());
}

#[test]
fn oversized_reads_are_charged_too() {
    let names = ["/quota/a", "/quota/b", "/quota/c", "/quota/d"];
    let value = vec![b'v'; 3 << 19];
    let test = TestHost::with(MemoryKv::of(names.map(|name| (name.as_bytes(), &value[..], 42))));
    // Each value is too large to return, but reading it is charged. So the fourth is not read.
    let guest = TestPlugin::new("reads-long").check(&names.map(guest::get).join("\n")).kv_read(&["/quota/"]);
    let read_set = call(&test.prepare(&guest).unwrap()).unwrap().read_set;
    assert_eq!(read_set.iter().map(|read| &read.key[..]).collect::<Vec<_>>(), [b"/quota/a", b"/quota/b", b"/quota/c"]);
}

#[test]
fn nothing_is_read_without_a_grant() {
    let test = TestHost::with(MemoryKv::of([(&b"/quota/a"[..], &b"1"[..], 42)]));
    let guest = TestPlugin::new("reads").check(&guest::get("/quota/a")).kv_read(&["/quota/"]);
    let mut revision = guest.revision();
    revision.grants.clear();
    assert_eq!(call(&test.host.prepare(&revision).unwrap()).unwrap().read_set, []);
}

#[test]
fn values_are_shown_as_the_manifest_asks() {
    let test = TestHost::new();
    let value = Bytes::from_static(b"0123456789");
    // The plugin returns the inline part of the value as the message of its denial.
    for (asked, expected) in [("\"none\"", ""), ("\"all\"", "0123456789"), ("{\"first\":4}", "0123")] {
        let guest = TestPlugin::new("values").value(asked).check(guest::DENY_WITH_VALUE);
        let checked = test.prepare(&guest).unwrap().admission(&admission_input(&[put("/a/key", &value)])).unwrap();
        assert_eq!(checked.verdict, Verdict::Deny { code: Code::PermissionDenied, message: expected.to_owned() });
    }
    // The rest can be read. The operation that does not match is not counted.
    let guest = TestPlugin::new("values").check(&guest::deny_with_read(0, 3, 4));
    let ops = [put("/unmatched", &value), put("/a/key", &value)];
    let checked = test.prepare(&guest).unwrap().admission(&admission_input(&ops)).unwrap();
    assert_eq!(checked.verdict, Verdict::Deny { code: Code::PermissionDenied, message: "3456".to_owned() });
}

#[test]
fn a_second_preparation_takes_the_compiled_code_from_the_cache() {
    let test = TestHost::new();
    let guest = TestPlugin::new("cached");
    test.prepare(&guest).unwrap();
    let entries: Vec<PathBuf> =
        std::fs::read_dir(test.dir.path().join("plugins")).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert_eq!(entries.len(), 1);
    // A rewritten entry would have another inode. The file is kept open, so that its inode is not reused.
    let kept = std::fs::File::open(&entries[0]).unwrap();
    test.prepare(&guest).unwrap();
    assert_eq!(std::fs::metadata(&entries[0]).unwrap().ino(), kept.metadata().unwrap().ino());
}

#[test]
fn plugins_share_the_memory_and_those_that_are_off_have_none() {
    let mut test = TestHost::new();
    test.host.memory = Arc::new(TotalMemory::new(24 << 20));
    // Each instance takes 16 MiB, so two do not fit.
    let mut guest = TestPlugin::new("fills").configure("(drop (memory.grow (i32.const 256)))");
    // A call waits for memory until its deadline.
    guest.limits.deadline_ms = None;
    let first = test.prepare(&guest).unwrap();
    let expected_text = "the member has no memory left for it, since all plugins together may take 24 MiB";
    assert_eq!(test.refusal(&guest), format!("the plugin does not start: {expected_text}"));
    first.free_instances();
    assert!(first.0.pool.take().is_none());
    let second = test.prepare(&guest).unwrap();
    assert_eq!(call(&first), Err(PluginFailure::OutOfMemory { bytes_max: 24 << 20 }));
    assert_eq!(call(&second).unwrap().verdict, Verdict::Allow);
    drop(second);
    assert_eq!(call(&first).unwrap().verdict, Verdict::Allow);
}

#[test]
fn calls_wait_for_each_other_where_there_is_memory_for_one() {
    let mut test = TestHost::new();
    test.host.memory = Arc::new(TotalMemory::new(24 << 20));
    // Counts its calls in its memory. Each instance is worn out after three of them.
    let body = "(i32.store (i32.const 1024) (i32.add (i32.load (i32.const 1024)) (i32.const 1)))
        (if (i32.gt_u (i32.load (i32.const 1024)) (i32.const 3)) (then unreachable))";
    let guest = TestPlugin::new("takes-turns").configure("(drop (memory.grow (i32.const 256)))").check(body);
    let prepared = test.prepare(&guest).unwrap();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..50).for_each(|_| assert_eq!(call(&prepared).unwrap().verdict, Verdict::Allow)));
        }
    });
}

#[test]
fn only_the_first_call_waits_for_memory() {
    let mut test = TestHost::new();
    test.host.memory = Arc::new(TotalMemory::new(24 << 20));
    let mut guest = TestPlugin::new("waits-in-vain").configure("(drop (memory.grow (i32.const 256)))");
    guest.limits.deadline_ms = Some(200);
    let prepared = test.prepare(&guest).unwrap();
    let busy = prepared.0.pool.take();
    let began = engine::now();
    assert!((0..100).all(|_| call(&prepared) == Err(PluginFailure::OutOfMemory { bytes_max: 24 << 20 })));
    assert!(began.elapsed() < Duration::from_secs(10), "each has waited");
    drop(busy);
    assert_eq!(call(&prepared).unwrap().verdict, Verdict::Allow);
}

#[test]
fn spare_instances_leave_memory_to_others() {
    let mut test = TestHost::new();
    // Each instance has a page of 64 KiB and a small table. The third one takes more than half of the memory.
    test.host.memory = Arc::new(TotalMemory::new(300 << 10));
    let prepared = test.prepare(&TestPlugin::new("spares")).unwrap();
    for _ in 0..3 {
        let started = prepared.0.template.start(SETUP).unwrap();
        prepared.0.pool.add(&prepared.0.template, started).unwrap();
    }
    assert_eq!(std::iter::from_fn(|| prepared.0.pool.take()).count(), 2);
}

#[test]
fn a_small_machine_keeps_many_small_instances_warm_but_few_large_ones() {
    let test = TestHost::new();
    let prepared = test.prepare(&TestPlugin::new("sizes")).unwrap();
    let template = &prepared.0.template;
    // Each instance has a page of 64 KiB, and its limit exceeds the memory of the pool.
    for (pool_bytes, kept) in [(1 << 20, 16), (512 << 10, 1)] {
        let pool = InstancePool::within(pool_bytes, template.plugin.limits.memory_bytes);
        for _ in 0..20 {
            pool.add(template, template.start(SETUP).unwrap()).unwrap();
        }
        assert_eq!(std::iter::from_fn(|| pool.take()).count(), kept);
    }
}

/// Prints the cost of a call. It asserts no bound, because unit tests are not optimized.
#[test]
fn a_warm_instance_is_reused() {
    let test = TestHost::new();
    let prepared = test.prepare(&TestPlugin::new("warm")).unwrap();
    let value = Bytes::from(vec![7; 256]);
    let ops = [put("/a/registry/pods/default/some-pod-name", &value)];
    let calls = 20_000_u32;
    let began = engine::now();
    for _ in 0..calls {
        assert_eq!(prepared.admission(&admission_input(&ops)).unwrap().verdict, Verdict::Allow);
    }
    println!("a warm admission call: {:?}", began.elapsed() / calls);
    let began = engine::now();
    for _ in 0..calls {
        assert!(!prepared.matches(&put("/b/registry/pods/default/some-pod-name", &value)));
    }
    println!("a key that no rule matches: {:?}", began.elapsed() / calls);
}
