//! No call of a script sees another. The engine restores only the memory that its write barrier has marked, so here it
//! also compares its whole heap with the snapshot after each call.

use std::fs;

use flate2::read::GzDecoder;
use kuorum_tests::plugin_command::plugin;
use kuorum_tests::subject::workspace;
use serde_json::{Value, json};

use crate::plugin::FAR_DEADLINE;
use crate::plugin::languages::fixture;

/// The answer of `leaks.js` if it finds nothing of an earlier call.
const CLEAN: &str = r#"warn: [1,1,0,1,false,100,0,2,0,[],["ops"],6,1,0,false,false,"function",false,"function"]"#;

const LEAKS: [&str; 24] = [
    "globalThis.leaked = 1; delete kuorum.get; sweep = 0",
    "Object.prototype.leaked = 1",
    "Object.getPrototypeOf(ops[0]).leaked = 1",
    "Object.setPrototypeOf(ops[0], { leaked: 1 })",
    "ops[0].leaked = 1; delete ops[0].lease; ops.push(1); request.leaked = 1",
    "Object.freeze(ops[0]); Object.freeze(ops); Object.freeze(request)",
    "Object.defineProperty(ops[0], 'key', { set() { throw 1; } }); delete request.ops",
    "request.roles.push('root'); request.ctx.seed = 1",
    "config.leaked = 1",
    "weak.set(kept, new WeakRef(kept)); new FinalizationRegistry(counter).register(kept, 1)",
    "numbers.return(); kept.pattern.test('a1'); kept.pattern.compile('b')",
    "JSON.stringify = Object.keys = Array.prototype[Symbol.iterator] = null",
    "kept.list.length = 0; kept.map.clear()",
    "kept.list[100000] = 1",
    "kept.large[1099999] = 1",
    "kept.large.fill(1)",
    "kept.large.set(new Uint8Array(999).fill(1), 1099001)",
    "for (let at = 63; at < 1099000; at += 4099) new DataView(kept.large.buffer).setFloat64(at, Math.PI)",
    "kept.large.buffer.transfer()",
    "for (let at = 0; at < 2000; at++) { kept['name' + at] = Symbol.for('symbol' + at); kept.map.set(at, at); }",
    "for (let at = 0; at < 100; at++) { const cycle = [kept, new Uint8Array(50000)]; cycle.push(cycle); }",
    "try { (function recurse() { calls++; recurse(); })(); } catch {}",
    "Error.stackTraceLimit = 0; Error.prepareStackTrace = counter; new Error()",
    "((all, remove) => Reflect.ownKeys(all).forEach((name) => remove(all, name)))(globalThis, Reflect.deleteProperty)",
];

/// No object that `leaks.js` sweeps has more methods.
const METHODS_MAX: usize = 50;

#[test]
#[ignore = "slow"]
fn a_call_leaves_no_byte_of_the_heap_changed() {
    let home = tempfile::tempdir().unwrap();
    let [engine, questions] =
        ["engine.wasm", "questions.json"].map(|name| home.path().join(name).display().to_string());
    let compressed = fs::File::open(workspace().join("node/crates/plugin-host/script/engine.wasm.gz")).unwrap();
    std::io::copy(&mut GzDecoder::new(compressed), &mut fs::File::create(&engine).unwrap()).unwrap();

    let sweeps = (0..METHODS_MAX).map(|index| format!("sweep({index})"));
    let question = |code| json!({ "ops": [{ "put": { "key": "/a", "value": code } }], "expect": CLEAN });
    let all: Vec<Value> = LEAKS.map(str::to_owned).into_iter().chain(sweeps).map(question).collect();
    fs::write(&questions, json!({ "admission": all }).to_string()).unwrap();

    let config = json!({
        "file": "leaks.js", "kind": "admission", "source": fs::read_to_string(fixture("leaks.js")).unwrap(),
        "config": "{}", "counts_deletes": false, "is_strict": false, "audits_heap": true,
    });
    let words = ["test", &engine, "--questions", &questions, "--config-json", &config.to_string(), "--fuel=1000000000"];
    // The command asks new instances, and one that has answered all questions before. It fails if they differ.
    let printed = plugin(&[&words[..], &FAR_DEADLINE].concat());
    assert_eq!(printed.code, 0, "{}", printed.err);
}

#[test]
#[ignore = "slow"]
fn a_script_fits_into_the_memory_that_it_needed_without_a_write_barrier() {
    // The engine of 0.2.0 runs this in 8 MiB.
    const SCRIPT: &str = r#"/* kuorum
name = "half"
kind = "admission"
admission.match = [{ ops = ["put"], prefix = "/" }]
*/
let all = Array.from({ length: 6000 }, (_, at) => String(at).padEnd(1000, "x"));
const kept = all.filter((_, at) => at % 2);
all = null;
export function check() {}
"#;
    let home = tempfile::tempdir().unwrap();
    let [script, questions] = ["half.js", "questions.json"].map(|name| home.path().join(name).display().to_string());
    fs::write(&script, SCRIPT).unwrap();
    let question = json!({ "ops": [{ "put": { "key": "/a", "value": "1" } }], "expect": "allow" });
    fs::write(&questions, json!({ "admission": [question] }).to_string()).unwrap();
    let words = ["test", &script, "--questions", &questions, "--memory-bytes=8388608"];
    let printed = plugin(&[&words[..], &FAR_DEADLINE].concat());
    assert_eq!(printed.code, 0, "{}", printed.err);
}
