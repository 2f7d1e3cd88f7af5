//! Hostile plugins. Each fails in bounded time, and the host keeps serving.

use std::fmt::Write as _;

use super::*;

fn trap_of(test: &TestHost, guest: &TestPlugin) -> String {
    match call(&test.prepare(guest).unwrap()) {
        Err(failure @ PluginFailure::Trapped { .. }) => failure.to_string(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_endless_loop_runs_out_of_fuel_or_of_time() {
    let test = TestHost::new();
    let mut guest = TestPlugin::new("endless").check("(loop $again (br $again))");
    guest.limits.fuel = Some(1_000_000);
    assert_eq!(call(&test.prepare(&guest).unwrap()).unwrap_err(), PluginFailure::OutOfFuel { fuel: 1_000_000 });
    guest.limits.fuel = Some(5_000_000_000);
    guest.limits.deadline_ms = Some(20);
    assert_eq!(call(&test.prepare(&guest).unwrap()).unwrap_err(), PluginFailure::OutOfTime { deadline_ms: 20 });
}

#[test]
#[ignore = "slow"]
fn an_endless_loop_in_validate_config_ends_the_preparation() {
    let test = TestHost::new();
    let guest = TestPlugin::new("endless-config").validate("(loop $again (br $again))");
    let refusal = test.refusal(&guest);
    assert!(refusal.starts_with("the plugin does not start: it "), "{refusal}");
}

#[test]
fn a_memory_bomb_meets_its_limit() {
    let test = TestHost::new();
    let bomb = "(loop $again (br_if $again (i32.ne (memory.grow (i32.const 16)) (i32.const -1)))) unreachable";
    let text = trap_of(&test, &TestPlugin::new("memory-bomb").check(bomb));
    assert!(text.contains("its limit is 33554432"), "{text}");
}

#[test]
fn deep_recursion_ends_at_the_stacks_end() {
    let test = TestHost::new();
    let guest = TestPlugin::new("recursion")
        .check("(drop (call $deeper (i32.const 0)))")
        .items("(func $deeper (param i32) (result i32) (i32.add (call $deeper (local.get 0)) (i32.const 1)))");
    let text = trap_of(&test, &guest);
    assert!(text.contains("call stack exhausted"), "{text}");
}

#[test]
fn a_huge_table_is_refused_or_does_not_grow() {
    let test = TestHost::new();
    let refusal = test.refusal(&TestPlugin::new("huge-table").items("(table 4000000000 funcref)"));
    assert_eq!(refusal, "the file is too complex: 4000000000 initial table elements, and the limit is 100000");
    let guest = TestPlugin::new("growing-table")
        .items("(table $t 1 funcref)")
        .check("(if (i32.eq (table.grow $t (ref.null func) (i32.const 200000)) (i32.const -1)) (then unreachable))");
    let text = trap_of(&test, &guest);
    assert!(text.contains("the limit is 100000"), "{text}");
}

#[test]
fn a_compile_bomb_is_refused_before_it_is_compiled() {
    let mut test = TestHost::new();
    // An attempt to compile would end in another error.
    test.host.compiler = Compiler::Process { program: Some("/nonexistent".into()), arguments: Vec::new() };
    // Locals that change inside many loops keep a compiler busy for half a minute.
    let locals = 1_000;
    let loops = 1_000;
    let mut body = "(local i32)".repeat(locals);
    body.push_str(&"(loop ".repeat(loops));
    for local in 0..locals {
        write!(body, "(local.set {local} (i32.add (local.get {local}) (i32.const 1)))").unwrap();
    }
    body.push_str(&"(br_if 0 (local.get 0)))".repeat(loops));
    let guest = TestPlugin::new("compile-bomb").items(&format!("(func {body})"));
    let file = guest.file();
    assert!(file.len() < 20_000, "{}", file.len());
    let refusal = test.refusal(&guest);
    assert!(refusal.contains("is too complex: its ") && refusal.contains("use locals 2500500 times"), "{refusal}");
    // A branch passes as many values as its target takes.
    let values = "i32 ".repeat(1_000);
    let refusal = test.refusal(&TestPlugin::new("compile-bomb").items(&format!("(type (func (param {values})))")));
    assert_eq!(refusal, "the file is too complex: 1000 parameters of a function or block, and the limit is 100");
}

#[test]
fn a_trap_in_the_start_function_is_reported() {
    let test = TestHost::new();
    let guest = TestPlugin::new("start-trap").items("(func $start unreachable) (start $start)");
    let refusal = test.refusal(&guest);
    assert!(refusal.starts_with("the plugin does not start: it trapped: "), "{refusal}");
    assert!(refusal.contains("unreachable"), "{refusal}");
}

/// A plugin that starts quickly when it is prepared may start slowly later. `validate-config` is called only once, and
/// leaves a mark.
#[test]
fn a_slow_start_moves_off_the_io_worker() {
    let test = TestHost::new();
    let value = Bytes::from_static(b"v");
    let ops = [put("/a/key", &value)];
    let unless_marked = |slow: &str| format!("(if (i32.eqz (i32.load (i32.const 1024))) (then {slow}))");
    let endless = unless_marked("(loop $again (br $again))");
    // About 50 ms, which is too long only for an I/O worker.
    let long = unless_marked(
        "(loop $again
            (i32.store (i32.const 1028) (i32.add (i32.load (i32.const 1028)) (i32.const 1)))
            (br_if $again (i32.lt_u (i32.load (i32.const 1028)) (i32.const 10000000))))",
    );
    let mut guest =
        TestPlugin::new("two-faced").validate("(i32.store (i32.const 1024) (i32.const 1))").check("unreachable");
    // A longer deadline than the default would move it off the I/O worker by itself.
    guest.limits.deadline_ms = None;
    for slow in [&endless, &long] {
        let prepared = test.prepare(&guest.clone().configure(slow)).unwrap();
        assert!(prepared.may_take_long(), "seen when it was prepared");
        assert!(
            matches!(prepared.admission_inline(&admission_input(&ops)), Err(PluginFailure::Trapped { .. })),
            "the first one"
        );
        for _ in 0..10 {
            assert_eq!(prepared.admission_inline(&admission_input(&ops)), Err(PluginFailure::StartsSlowly));
        }
        assert_eq!(prepared.health(), BreakerState::Closed { failures: 1 }, "it was not asked");
    }
    // In a thread pool it gets the time that it needs.
    let prepared = test.prepare(&guest.configure(&long)).unwrap();
    for _ in 0..2 {
        assert!(matches!(prepared.admission(&admission_input(&ops)), Err(PluginFailure::Trapped { .. })));
    }
}

/// The preparation can't see that this plugin is slow. Only its calls show it.
#[test]
fn a_plugin_that_becomes_slow_moves_off_the_io_worker() {
    /// Makes a call slow on every machine.
    struct SlowKv;
    impl KvReader for SlowKv {
        fn get(&self, _: &[u8], _: i64) -> Result<Option<KvPair>, KvError> {
            std::thread::sleep(Duration::from_millis(20));
            Ok(None)
        }
        fn scan(&self, _: &[u8], _: Option<&[u8]>, _: usize, _: bool, _: i64) -> Result<Vec<KvPair>, KvError> {
            Ok(Vec::new())
        }
    }
    let mut test = TestHost::new();
    test.host.reader = Arc::new(SlowKv);
    let mut guest = TestPlugin::new("reads").check(&guest::get("/a")).kv_read(&["/"]);
    guest.limits.deadline_ms = None;
    let prepared = test.prepare(&guest).unwrap();
    assert!(!prepared.may_take_long());
    (0..5).for_each(|_| drop(call(&prepared)));
    assert!(prepared.may_take_long());
}

/// Function types with subtypes are refused wherever they stand. The engine would not compile them either.
#[test]
fn function_types_with_subtypes_are_refused() {
    let test = TestHost::new();
    let expected = "the file has a function type that can have subtypes, which plugins can't use";
    for types in ["(type (sub (func)))", "(rec (type (sub (func (param i32)))) (type (func)))"] {
        assert_eq!(test.refusal(&TestPlugin::new("subtypes").items(types)), expected);
    }
    let manifest = r#"(@custom "kuorum-manifest" "{\"name\":\"text\",\"version\":\"1\"}")"#;
    for part in [
        "(core type (sub (func)))",
        "(core module (type (sub (func))))",
        "(component (core module (type (sub (func)))))",
        "(core type (module (type (sub (func)))))",
    ] {
        assert_eq!(prepare_text(&test, &format!("(component {manifest} {part})")), expected, "{part}");
    }
    let refusal = test.refusal(&TestPlugin::new("subtypes").items("(type (struct))"));
    assert_eq!(refusal, "the file has types of garbage collection (Wasm GC), which plugins can't use");
    let module = wat::parse_str("(module (type (sub (func))))").unwrap();
    let error = format!("{:#}", wasmtime::Module::new(test.host.runtime.engine(), module).unwrap_err());
    assert!(error.contains("gc proposal"), "{error}");
}

/// Prepares a component that is given as text. Returns the refusal.
fn prepare_text(test: &TestHost, text: &str) -> String {
    let revision =
        PluginSource { component: wat::parse_str(text).unwrap().into(), ..TestPlugin::new("text").revision() };
    test.host.prepare(&revision).err().expect("the plugin was taken").to_string()
}

#[test]
fn another_world_is_refused() {
    let test = TestHost::new();
    let manifest = r#"(@custom "kuorum-manifest" "{\"name\":\"text\",\"version\":\"1\"}")"#;
    let refusal = prepare_text(&test, &format!("(component {manifest})"));
    assert_eq!(
        refusal,
        "the component does not export kuorum:policy/lifecycle@0.1.0: it is not a Kuorum plugin, or was \
         built for another version"
    );
    let lifecycle = r#"(instance $i) (export "kuorum:policy/lifecycle@0.1.0" (instance $i))"#;
    let refusal = prepare_text(&test, &format!("(component {manifest} {lifecycle})"));
    assert_eq!(refusal, "the component exports no policy interface");
    let compaction = r#"(export "kuorum:policy/compaction@0.1.0" (instance $i))"#;
    let wasi = r#"(import "wasi:http/types@0.2.0" (instance (export "f" (func))))"#;
    let refusal = prepare_text(&test, &format!("(component {manifest} {wasi} {lifecycle} {compaction})"));
    assert_eq!(
        refusal,
        "the component imports wasi:http/types@0.2.0, which this host does not have: the host offers only the \
         interfaces of wasi:cli \
         0.2, and `kuorum plugin build` adapts a module of preview 1 to them. For HTTP and files, use the SDK's host \
         calls"
    );
    let refusal = prepare_text(&test, &format!("(component {manifest} {lifecycle} {compaction})"));
    assert!(refusal.contains("the component: ") && refusal.contains("validate-config"), "{refusal}");
    // A type import needs nothing from the host.
    let word = r#"(type $word u32) (import "word" (type (eq $word)))"#;
    let file = wat::parse_str(format!("(component {manifest} {word} {lifecycle} {compaction})")).unwrap();
    assert!(Manifest::of_file(&file).is_ok());
}

#[test]
fn a_file_that_is_cut_short_or_is_something_else_is_refused() {
    let test = TestHost::new();
    let mut revision = TestPlugin::new("truncated").revision();
    let whole = revision.component.clone();
    for bytes in [whole.len() - 1, whole.len() / 2, 9] {
        revision.component = whole.slice(..bytes);
        let refusal = test.host.prepare(&revision).err().unwrap().to_string();
        assert!(refusal.contains("corrupt or truncated") || refusal.contains("no section"), "{bytes}: {refusal}");
    }
    revision.component = Bytes::from_static(b"#!/bin/sh\n");
    let refusal = test.host.prepare(&revision).err().unwrap().to_string();
    assert!(refusal.starts_with("the file is not a wasm component or a script"), "{refusal}");
    revision.component = Bytes::from_static(b"\0asm\x01\0\0\0");
    let refusal = test.host.prepare(&revision).err().unwrap().to_string();
    assert!(refusal.contains("no section \"kuorum-manifest\""), "{refusal}");
}

#[test]
fn a_corrupt_cache_entry_is_recompiled() {
    let test = TestHost::new();
    let guest = TestPlugin::new("damaged-entry");
    test.prepare(&guest).unwrap();
    let dir = test.dir.path().join("plugins");
    let entry = std::fs::read_dir(dir).unwrap().next().unwrap().unwrap().path();
    let whole = std::fs::read(&entry).unwrap();
    let mut corrupt = whole.clone();
    corrupt[whole.len() / 2] ^= 0x40;
    std::fs::write(&entry, corrupt).unwrap();
    assert_eq!(call(&test.prepare(&guest).unwrap()).unwrap().verdict, Verdict::Allow);
    assert_eq!(std::fs::read(&entry).unwrap().len(), whole.len());
    assert!(matches!(test.host.cache.get(&guest.file()).unwrap(), CacheLookup::Found(_)));
}

#[test]
fn a_flood_of_host_calls_ends_the_call() {
    let test = TestHost::new();
    let flood = "(loop $again (call $get (i32.const 0) (i32.const 0) (i32.const 512)) (br $again))";
    let text = trap_of(&test, &TestPlugin::new("call-flood").check(flood));
    assert!(text.contains("it called the host more than 10000 times"), "{text}");
    // The bytes that a plugin passes to the host cost no fuel.
    let flood = "(loop $again
        (call $log (i32.const 2) (i32.const 0) (i32.const 4000) (i32.const 0) (i32.const 0)) (br $again))";
    let text = trap_of(&test, &TestPlugin::new("byte-flood").check(flood));
    assert!(text.contains("its host calls copied more than 16 MiB"), "{text}");
}

#[test]
fn a_flood_of_log_lines_is_cut_and_counted() {
    let test = TestHost::new();
    let flood = "(loop $again
        (call $log (i32.const 2) (i32.const 256) (i32.const 0) (i32.const 0) (i32.const 0))
        (local.set $i (i32.add (local.get $i) (i32.const 1)))
        (br_if $again (i32.lt_u (local.get $i) (i32.const 1000))))";
    call(&test.prepare(&TestPlugin::new("log-flood").check(flood)).unwrap()).unwrap();
    let text = metrics::get().render();
    let line = "plugin_log_lines_dropped_total{plugin=\"log-flood\"} ";
    let dropped = text.lines().find_map(|shown| shown.strip_prefix(line)).unwrap();
    // Each second lets ninety pass, and some may have ended meanwhile.
    assert!((1..=910).contains(&dropped.parse::<u32>().unwrap()), "{dropped}");
}

#[test]
fn a_rejected_configuration_is_reported_by_field() {
    let test = TestHost::new();
    // Two errors: "colour" is "odd", and "odd" without a path.
    let guest = TestPlugin::new("bad-config").items(r#"(data (i32.const 256) "colourodd")"#).validate(
        "(i32.store8 (i32.const 16) (i32.const 1))
            (i32.store (i32.const 20) (i32.const 300))
            (i32.store (i32.const 24) (i32.const 2))
            (i32.store (i32.const 300) (i32.const 256)) (i32.store (i32.const 304) (i32.const 6))
            (i32.store (i32.const 308) (i32.const 262)) (i32.store (i32.const 312) (i32.const 3))
            (i32.store (i32.const 316) (i32.const 0)) (i32.store (i32.const 320) (i32.const 0))
            (i32.store (i32.const 324) (i32.const 262)) (i32.store (i32.const 328) (i32.const 3))",
    );
    assert_eq!(test.refusal(&guest), "the plugin does not take its configuration: colour: odd; odd");
}

#[test]
fn only_requested_access_is_granted() {
    let test = TestHost::new();
    let mut revision = TestPlugin::new("greedy").revision();
    revision.grants = vec![b"/secret/".to_vec()];
    let refusal = test.host.prepare(&revision).err().unwrap().to_string();
    assert_eq!(
        refusal,
        "the grant \"/secret/\" is not among what kv_read asks for: remove it, or add it to kv_read in the manifest"
    );
    let mut guest = TestPlugin::new("greedy");
    guest.limits.memory_bytes = Some(1 << 40);
    assert!(test.refusal(&guest).starts_with("limits.memory_bytes is 1099511627776"));
    let mut revision = TestPlugin::new("greedy").revision();
    revision.name = "other".to_owned();
    assert_eq!(test.host.prepare(&revision).unwrap().name(), "other");
}

#[test]
fn a_plugin_that_goes_on_failing_is_quarantined() {
    let test = TestHost::new();
    let prepared = test.prepare(&TestPlugin::new("broken").check("unreachable")).unwrap();
    let large = Bytes::from(vec![0; 100 << 10]);
    for _ in 0..10 {
        let outcome = prepared.admission(&admission_input(&[put("/a/key", &large)]));
        assert!(matches!(outcome, Err(PluginFailure::Trapped { .. })));
    }
    assert_eq!(prepared.health(), BreakerState::Closed { failures: 0 }, "large requests do not count");
    for failures in 1..=5 {
        assert!(matches!(call(&prepared), Err(PluginFailure::Trapped { .. })), "{failures}");
    }
    assert_eq!(call(&prepared), Err(PluginFailure::Quarantined));
    assert_eq!(prepared.health(), BreakerState::Open);
    let shown = metrics::get().render();
    assert!(shown.lines().any(|line| line == "plugin_traps_total{plugin=\"broken\"} 15"));
}

#[test]
fn an_exhausted_instance_is_replaced() {
    let test = TestHost::new();
    // Remembers in its memory that it was called, and traps in the second call.
    let body = "(if (i32.load (i32.const 1024)) (then unreachable)) (i32.store (i32.const 1024) (i32.const 1))";
    let prepared = test.prepare(&TestPlugin::new("remembers").check(body)).unwrap();
    for _ in 0..5 {
        assert!(call(&prepared).is_ok());
    }
    assert_eq!(prepared.health(), BreakerState::Closed { failures: 0 });
}
