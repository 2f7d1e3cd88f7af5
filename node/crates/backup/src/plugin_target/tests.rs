//! Tests target plugins, including ones that misreport what they store.

use std::sync::Arc;

use kuorum_plugin_host::{
    Compiler, MemoryKv, PluginFailure, PluginHost, PluginSource, PreparedPlugin, Urgency, testing,
};

use crate::target::{ObjectMeta, TargetError};
use crate::{PluginTarget, Target};

struct TestHost {
    host: PluginHost,
    _dir: tempfile::TempDir,
}

impl TestHost {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let host =
            PluginHost::start(&dir.path().join("plugins"), Compiler::InProcess, Arc::new(MemoryKv::default())).unwrap();
        Self { host, _dir: dir }
    }
}

/// A plugin that lists one backup, "b1" of three bytes. It answers "abc" to every read, and accepts every write.
/// The fields hold WAT code to run in those calls.
#[derive(Default)]
struct FakeTarget {
    write: &'static str,
    list: &'static str,
}

/// The list at 512. Zeros mean that the backup is a full one at revision 0.
const LIST: &str = r#"
    (data (i32.const 256) "b1abc")
    (data (i32.const 512) "\00\01\00\00\02\00\00\00")
    (data (i32.const 576) "\03\00\00\00\00\00\00\00\01")"#;

impl FakeTarget {
    fn prepare(&self, test: &TestHost) -> PreparedPlugin {
        let Self { write, list } = self;
        let text = format!(
            r#"(module
            (@custom "kuorum-manifest" "{{\"name\":\"keeps\",\"version\":\"1\",\"limits\":{{\"fuel\":20000000}}}}")
            (import "[export]kuorum:policy/backup-target@0.1.0" "[resource-new]upload" (func $upload (param i32) (result i32)))
            (import "[export]kuorum:policy/backup-target@0.1.0" "[resource-new]download" (func $download (param i32) (result i32)))
            (memory (export "memory") 1)
            {LIST}
            (func (export "cabi_realloc") (param i32 i32 i32 i32) (result i32) (i32.const 4096))
            (func (export "kuorum:policy/lifecycle@0.1.0#validate-config") (param i32 i32) (result i32) (i32.const 16))
            (func (export "kuorum:policy/lifecycle@0.1.0#configure") (param i32 i32) (result i32) (i32.const 16))
            (func (export "kuorum:policy/backup-target@0.1.0#begin")
                (param i32 i32 i32 i32 i32 i64 i64 i64 i64 i32 i32) (result i32)
                (i32.store (i32.const 68) (call $upload (i32.const 1)))
                (i32.const 64))
            (func (export "kuorum:policy/backup-target@0.1.0#list-objects") (result i32)
                (i32.store (i32.const 100) (i32.const 512))
                (i32.store (i32.const 104) (i32.const 1))
                {list}
                (i32.const 96))
            (func (export "kuorum:policy/backup-target@0.1.0#open") (param i32 i32) (result i32)
                (i32.store (i32.const 68) (call $download (i32.const 1)))
                (i32.const 64))
            (func (export "kuorum:policy/backup-target@0.1.0#remove") (param i32 i32) (result i32) (i32.const 16))
            (func (export "kuorum:policy/backup-target@0.1.0#[method]upload.write") (param i32 i64 i32 i32) (result i32)
                {write}
                (i32.const 16))
            (func (export "kuorum:policy/backup-target@0.1.0#[method]upload.finish") (param i32 i32 i32) (result i32)
                (i32.const 128))
            (func (export "kuorum:policy/backup-target@0.1.0#[method]upload.abort") (param i32))
            (func (export "kuorum:policy/backup-target@0.1.0#[method]download.read") (param i32 i64 i32) (result i32)
                (i32.store (i32.const 100) (i32.const 258))
                (i32.store (i32.const 104) (i32.const 3))
                (i32.const 96)))"#
        );
        let file = testing::embed(wat::parse_str(&text).unwrap(), "backup-sink");
        let source = PluginSource {
            name: "keeps".to_owned(),
            number: 1,
            component: file.into(),
            config: "{}".to_owned(),
            grants: Vec::new(),
            external: Default::default(),
            limits: Default::default(),
            urgency: Urgency::Background,
        };
        test.host.prepare(&source).unwrap()
    }

    fn target(&self, test: &TestHost) -> PluginTarget {
        PluginTarget::new(self.prepare(test))
    }
}

fn meta(id: &str) -> ObjectMeta {
    let (base, format) = (None, String::new());
    ObjectMeta { id: id.to_owned(), base, revision: 1, raft_index: 1, cluster: 1, size_hint_bytes: 3, format }
}

fn refused<T>(outcome: Result<T, TargetError>, part: &str) {
    let error = outcome.err().expect("it is refused").to_string();
    assert!(error.starts_with("keeps: ") && error.contains(part), "{error}");
}

#[test]
fn a_wrong_receipt_is_detected() {
    let test = TestHost::new();
    let mut target = FakeTarget::default().target(&test);
    assert_eq!(target.list().unwrap().len(), 1);
    // Its receipt is empty.
    let mut upload = target.begin(&meta("b2")).unwrap();
    upload.write(b"abc").unwrap();
    refused(upload.finish([0; 32]), "differs from what was uploaded");
}

#[test]
fn a_failing_plugin_fails_only_its_own_backup() {
    let test = TestHost::new();
    let mut loops = FakeTarget { write: "(loop (br 0))", ..FakeTarget::default() }.target(&test);
    let mut upload = loops.begin(&meta("b2")).unwrap();
    refused(upload.write(b"abc"), "it used up its fuel");
    drop(upload);
    assert_eq!(loops.list().unwrap().len(), 1);
    let endless = FakeTarget { list: "(i32.store (i32.const 104) (i32.const 100000000))", ..FakeTarget::default() };
    let mut endless = endless.target(&test);
    refused(endless.list(), "it trapped");
    let prepared = FakeTarget { list: "unreachable", ..FakeTarget::default() }.prepare(&test);
    for _ in 0..5 {
        assert!(matches!(prepared.list_backups(), Err(PluginFailure::Trapped { .. })));
    }
    assert_eq!(prepared.list_backups().err(), Some(PluginFailure::Quarantined));
}
