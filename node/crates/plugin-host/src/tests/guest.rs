//! Builds test plugins from WebAssembly text.

use super::*;

/// A builder for a plugin's core module and manifest.
#[derive(Clone)]
pub(crate) struct TestPlugin {
    name: &'static str,
    world: &'static str,
    /// Body of the policy function. Its result lies in memory from byte 64 on. Zeros there mean
    /// allow, or an empty plan.
    answer: String,
    /// Body of `validate-config`. Its result lies from byte 16 on. Zeros there mean that the configuration is valid.
    validate: String,
    /// Body of `configure`. Its result lies from byte 16 on too. Zeros there mean success.
    configure: String,
    /// Further items of the module.
    items: String,
    manifest: Vec<(&'static str, String)>,
    pub(crate) limits: RequestedLimits,
    grants: Vec<&'static str>,
}

impl TestPlugin {
    /// A plugin that matches puts below "/a/", and allows them.
    pub(crate) fn new(name: &'static str) -> Self {
        let admission = r#""match":[{"ops":["put"],"prefix":"/a/"}]"#.to_owned();
        Self { manifest: vec![("admission", format!("{{{admission}}}"))], ..Self::of("admission-check", name) }
    }

    /// A plugin that plans nothing.
    pub(crate) fn compaction(name: &'static str) -> Self {
        Self::of("compaction-policy", name)
    }

    /// A plugin that decides that there is space, and sets no limits.
    pub(crate) fn quota(name: &'static str) -> Self {
        Self::of("quota-policy", name)
    }

    fn of(world: &'static str, name: &'static str) -> Self {
        Self {
            name,
            world,
            answer: String::new(),
            validate: String::new(),
            configure: String::new(),
            items: String::new(),
            manifest: Vec::new(),
            // A slow machine must not reach the deadline before the limit or the answer under test.
            limits: RequestedLimits { deadline_ms: Some(limits::DEADLINE_MS_MAX), ..RequestedLimits::default() },
            grants: Vec::new(),
        }
    }

    pub(crate) fn check(mut self, body: &str) -> Self {
        body.clone_into(&mut self.answer);
        self
    }

    pub(crate) fn validate(mut self, body: &str) -> Self {
        body.clone_into(&mut self.validate);
        self
    }

    pub(crate) fn configure(mut self, body: &str) -> Self {
        body.clone_into(&mut self.configure);
        self
    }

    pub(crate) fn items(mut self, items: &str) -> Self {
        items.clone_into(&mut self.items);
        self
    }

    /// Sets how much of a value the plugin asks for.
    pub(crate) fn value(mut self, json: &str) -> Self {
        let admission = format!(r#"{{"match":[{{"ops":["put"],"prefix":"/a/"}}],"value":{json}}}"#);
        self.manifest = vec![("admission", admission)];
        self
    }

    pub(crate) fn kv_read(mut self, prefixes: &[&'static str]) -> Self {
        self.manifest.push(("kv_read", format!("{prefixes:?}")));
        self.grants = prefixes.to_vec();
        self
    }

    pub(crate) fn revision(&self) -> PluginSource {
        PluginSource {
            name: self.name.to_owned(),
            number: 1,
            component: self.file().into(),
            config: r#"{"colour":1}"#.to_owned(),
            grants: self.grants.iter().map(|grant| grant.as_bytes().to_vec()).collect(),
            external: PluginOutside::default(),
            limits: self.limits,
            urgency: Urgency::Background,
        }
    }

    /// The core module, with the interface and the manifest embedded.
    pub(crate) fn file(&self) -> Vec<u8> {
        embed(&self.text(), self.world)
    }

    fn text(&self) -> String {
        let (export, parameter) = match self.world {
            "admission-check" => ("admission@0.1.0#check", "(param $request i32)"),
            "quota-policy" => ("quota@0.1.0#evaluate", "(param $input i32)"),
            "backup-scheduler" => ("backup-schedule@0.1.0#plan-backup", "(param $input i32)"),
            _ => ("compaction@0.1.0#plan-compaction", "(param $input i32)"),
        };
        let mut manifest = format!(r#"{{"name":"{}","version":"1""#, self.name);
        for (field, json) in &self.manifest {
            manifest.push_str(&format!(r#","{field}":{json}"#));
        }
        let manifest = format!("{manifest}}}").replace('\\', "\\\\").replace('"', "\\\"");
        let Self { answer, validate, configure, items, .. } = self;
        format!(
            r#"(module
            (@custom "kuorum-manifest" "{manifest}")
            (import "kuorum:policy/kv-read@0.1.0" "get" (func $get (param i32 i32 i32)))
            (import "kuorum:policy/log@0.1.0" "write" (func $log (param i32 i32 i32 i32 i32)))
            {read_import}
            (memory (export "memory") 1)
            (global $heap (mut i32) (i32.const 4096))
            (func (export "cabi_realloc") (param i32 i32 i32 i32) (result i32)
                (global.set $heap (i32.and (i32.add (global.get $heap) (i32.const 7)) (i32.const -8)))
                (global.get $heap)
                (global.set $heap (i32.add (global.get $heap) (local.get 3))))
            (func (export "kuorum:policy/lifecycle@0.1.0#validate-config") (param $text i32) (param $bytes i32) (result i32)
                {validate}
                (i32.const 16))
            (func (export "kuorum:policy/lifecycle@0.1.0#configure") (param i32 i32) (result i32)
                {configure}
                (i32.const 16))
            (func (export "kuorum:policy/{export}") {parameter} (result i32) (local $i i32)
                {answer}
                (global.set $heap (i32.const 4096))
                (i32.const 64))
            {items})"#,
            read_import = match self.world {
                "admission-check" =>
                    r#"(import "kuorum:policy/request-values@0.1.0" "read" (func $read (param i32 i32 i32 i32)))"#,
                _ => "",
            },
        )
    }
}

/// A body that denies with `failed-precondition`.
pub(crate) fn deny(message: &str) -> String {
    let stores: String = message
        .bytes()
        .enumerate()
        .map(|(index, byte)| format!("(i32.store8 (i32.const {}) (i32.const {byte}))\n", 256 + index))
        .collect();
    // result: ok at 64; verdict: deny at 68; denial: code at 72, message at 76 and 80.
    format!(
        "{stores}
        (i32.store8 (i32.const 68) (i32.const 2))
        (i32.store8 (i32.const 72) (i32.const 2))
        (i32.store (i32.const 76) (i32.const 256))
        (i32.store (i32.const 80) (i32.const {}))",
        message.len()
    )
}

/// A body that denies with the inline part of the first put's value. The pointer to the operations is the second to
/// last word of the request. In a put, key and size come before the value.
pub(crate) const DENY_WITH_VALUE: &str = "
    (local.set $i (i32.load offset=152 (local.get $request)))
    (i32.store8 (i32.const 68) (i32.const 2))
    (if (i32.load8_u offset=20 (local.get $i)) (then
        (i32.store (i32.const 76) (i32.load offset=24 (local.get $i)))
        (i32.store (i32.const 80) (i32.load offset=28 (local.get $i)))))";

/// A body that denies with the part of a value that it read.
pub(crate) fn deny_with_read(op: u32, offset: u32, max: u32) -> String {
    format!(
        "(call $read (i32.const {op}) (i32.const {offset}) (i32.const {max}) (i32.const 128))
        (i32.store8 (i32.const 68) (i32.const 2))
        (i32.store (i32.const 76) (i32.load (i32.const 128)))
        (i32.store (i32.const 80) (i32.load (i32.const 132)))"
    )
}

/// A body that reads a key.
pub(crate) fn get(key: &str) -> String {
    // One instruction for each run of equal bytes keeps a long key quick to compile.
    let (mut stores, mut address) = (String::new(), 256);
    for run in key.as_bytes().chunk_by(u8::eq) {
        stores += &format!(
            "(memory.fill (i32.const {address}) (i32.const {}) (i32.const {}))
",
            run[0],
            run.len()
        );
        address += run.len();
    }
    format!("{stores} (call $get (i32.const 256) (i32.const {}) (i32.const 512))", key.len())
}

/// Makes a core module of a text, with the interface embedded.
pub(crate) fn embed(text: &str, world: &str) -> Vec<u8> {
    crate::testing::embed(wat::parse_str(text).unwrap_or_else(|error| panic!("{error}\n{text}")), world)
}
