//! Rules about the source that the compiler does not check. They say which module may use which name, and what no
//! file may contain.
//!
//! The rules look at code only, so comments are cut. The unit tests at the end of a file are left out where they do
//! not matter.

#![cfg(test)]

mod deletions;
mod documents;
mod error_texts;
mod interface;
mod layers;
mod problems;

use std::path::{Path, PathBuf};

/// The most lines of a file without its tests.
const LINES_MAX: usize = 800;

/// A name that only some modules of the node may use.
struct Edge {
    name: &'static str,
    /// The modules that may use it, as prefixes of [`Source::module`].
    allowed: &'static [&'static str],
}

const EDGES: [Edge; 8] = [
    // Wire protocols end at the API layer.
    Edge {
        name: "tonic",
        allowed: &["net/channel", "node/cli", "undo", "plugin-tools", "client", "api/rpc", "api/service/errors"],
    },
    Edge {
        name: "axum",
        allowed: &["api/rpc", "api/http", "lifecycle/peers", "lifecycle/hashes", "node/server", "node/cli/console"],
    },
    Edge {
        name: "hyper",
        allowed: &[
            "net/http1",
            "api/rpc",
            "api/http",
            "node/server",
            "node/cli/console",
            "client",
            "policy-file/registry",
        ],
    },
    // The state machine, the Raft driver and the services reach the disk only through the store and the WAL.
    Edge {
        name: "std::fs",
        allowed: &[
            "base/files",
            "base/logging",
            "base/machine",
            "base/metrics/process",
            "net/tls/self_signed",
            "wal",
            "store/storage",
            "store/external_sort",
            "store/mvcc/startup",
            "raft/snapshot_transfer",
            "plugin-host/cache",
            "external",
            "snapshot",
            "backup",
            "maintenance/background",
            "member/takeover_layout",
            "lifecycle/dir",
            "lifecycle/open",
            "lifecycle/rebuild",
            "lifecycle/restore",
            "lifecycle/takeover",
            "lifecycle/salvage",
            "lifecycle/coverage",
            "api/audit/writer",
            "node/cli",
            "undo",
            "plugin-tools",
            "client",
            "policy-file",
            "node/server",
        ],
    },
    // The core is synchronous. Its few exceptions wake a task that waits for them.
    Edge {
        name: "tokio",
        allowed: &[
            "base/budget",
            "net/channel",
            "net/http1",
            "lifecycle/discovery",
            "lifecycle/hashes",
            "lifecycle/peers",
            "lifecycle/running",
            "raft/consensus/pending",
            "maintenance/background",
            "policy/jobs",
            "policy/loaded_plugins/tail",
            "policy/loaded_plugins/recorder",
            "policy/loaded_plugins/unloaded",
            "api/rpc",
            "api/service",
            "api/http",
            "node/cli",
            "undo",
            "plugin-tools",
            "client",
            "policy-file",
            "node/server",
        ],
    },
    // All other code gets the time as an argument, so that the simulation controls it.
    Edge {
        name: "Instant::now",
        allowed: &[
            "base/clock",
            "wal/disk",
            "raft/consensus/runner",
            "raft/apply_thread",
            "raft/transport/link",
            "raft/snapshot_transfer",
            "external/clock",
            "plugin-host/engine",
            "maintenance/background",
            "api/rpc",
            "api/service",
            "node/server",
        ],
    },
    Edge { name: "SystemTime::now", allowed: &["base/clock", "base/logging", "maintenance/background/disk"] },
    Edge {
        name: "rand",
        allowed: &[
            "raft/consensus",
            "policy/jobs",
            "backup/member",
            "lifecycle/dir",
            "lifecycle/restore",
            "lifecycle/running/reconcile",
            "lifecycle/start",
            "lifecycle/salvage",
            "api/service",
            "node/server",
            "node/cli/check",
            "node/cli/console",
            "plugin-tools",
            "client/scratch_dir",
        ],
    },
];

/// Modules whose result depends on their input alone. Those of `backup` may import no other module of that crate.
const PURE: &[&str] = &[
    "api/service/wait_queue/candidate",
    "api/service/wait_queue/removal",
    "backup/block",
    "backup/catalog",
    "backup/cluster_view",
    "backup/decision",
    "backup/format",
    "backup/gap",
    "backup/history",
    "backup/inventory",
    "backup/marker",
    "backup/restore_point",
    "backup/target",
    "snapshot/bump",
    "base/copy/controller",
    "diagnosis",
    "lifecycle/plan",
    "lifecycle/disposal",
    "lifecycle/dropped",
    "member/high_water",
    "member/history",
    "lifecycle/divergence",
    "lifecycle/exit",
    "lifecycle/fault",
    "lifecycle/give_up",
    "lifecycle/repair",
    "lifecycle/replacement",
    "store/mvcc",
    "state/apply",
    "state/lease",
    "state/auth",
    "state/alarm",
];
/// Names that would make the result depend on something else.
const IMPURE: [&str; 6] = ["tokio", "async", ".await", "rand", "SystemTime", "Instant"];

/// Files of the node that have only tests.
const TEST_FILES: [&str; 5] = ["/tests.rs", "_tests.rs", "/fuzz.rs", "/model.rs", "/state_scripts.rs"];

/// A source file, with its code and its unit tests apart.
struct Source {
    /// The path below the workspace.
    path: String,
    code: Vec<String>,
    tests: Vec<String>,
}

impl Source {
    fn of_text(path: &str, text: &str) -> Source {
        let lines: Vec<String> = text.lines().map(str::to_owned).collect();
        let is_tests = path.starts_with("node/")
            && (path.contains("/tests/") || TEST_FILES.iter().any(|name| path.ends_with(name)));
        let tests_start = match is_tests {
            true => 0,
            // Looks for a module with a body. A mere declaration may stand at the head of the file, with the code
            // behind it.
            false => lines
                .windows(2)
                .position(|pair| pair[0] == "#[cfg(test)]" && pair[1].ends_with('{'))
                .unwrap_or(lines.len()),
        };
        let (code, tests) = lines.split_at(tests_start);
        Source { path: path.to_owned(), code: code.to_vec(), tests: tests.to_vec() }
    }

    /// The crate's folder and the path below its `src`, as in `store/mvcc/hash.rs`. `None` outside of the node.
    fn module(&self) -> Option<String> {
        let (package, below) = self.path.strip_prefix("node/")?.split_once("src/")?;
        Some(format!("{}{below}", package.strip_prefix("crates/").unwrap_or("node/")))
    }

    /// Lines of code without comments, numbered from 1.
    fn statements(&self) -> impl Iterator<Item = (usize, &str)> {
        self.code.iter().enumerate().map(|(index, line)| {
            let code = line.split_once("//").map_or(line.as_str(), |(code, _)| code);
            (index + 1, code)
        })
    }
}

/// Returns true when `module` is the file of one of `prefixes` or lies below its folder.
fn is_under(module: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| module.strip_prefix(prefix).is_some_and(|rest| rest.starts_with('/') || rest == ".rs"))
}

/// Returns true when `code` uses `name` as a path of its own, as in `tonic::Status` or `use tonic;`. `super::tonic`
/// and `my_tonic` do not count.
fn names(code: &str, name: &str) -> bool {
    code.match_indices(name).any(|(start, _)| {
        let before = code[..start].chars().next_back();
        let after = &code[start + name.len()..];
        let begins = before.is_none_or(|letter| !(letter.is_alphanumeric() || matches!(letter, '_' | ':')));
        let is_call = name.contains("::") || name.starts_with('.');
        let ends = after.starts_with("::")
            || (is_call && !after.starts_with(|letter: char| letter.is_alphanumeric() || letter == '_'))
            || (code.trim_start().starts_with("use ") && after.starts_with([';', ' ']));
        begins && ends
    })
}

/// Like `names`, for words that need no path behind them.
fn has_word(code: &str, word: &str) -> bool {
    code.match_indices(word).any(|(start, _)| {
        let is_part = |letter: char| letter.is_alphanumeric() || letter == '_';
        let before = code[..start].chars().next_back();
        let after = code[start + word.len()..].chars().next();
        (word.starts_with('.') || !before.is_some_and(is_part)) && !after.is_some_and(is_part)
    })
}

fn edges_of(source: &Source) -> Vec<String> {
    let Some(module) = source.module() else {
        return Vec::new();
    };
    // A module of its own hides a crate of the same name.
    let is_own = |name: &str| source.statements().any(|(_, code)| code.trim() == format!("mod {name};"));
    let mut problems = Vec::new();
    for (number, code) in source.statements() {
        for edge in &EDGES {
            if names(code, edge.name) && !is_under(&module, edge.allowed) && !is_own(edge.name) {
                problems.push(format!("{}:{number}: only {:?} may name {}", source.path, edge.allowed, edge.name));
            }
        }
    }
    problems
}

fn impurities_of(source: &Source) -> Vec<String> {
    let is_pure = source.module().is_some_and(|module| is_under(&module, PURE));
    if !is_pure {
        return Vec::new();
    }
    let mut problems = Vec::new();
    for (number, code) in source.statements() {
        for word in IMPURE.iter().filter(|word| has_word(code, word)) {
            problems.push(format!("{}:{number}: {word} in a pure module", source.path));
        }
    }
    problems
}

/// Finds values that differ between a test build and a release. A feature may only add test doubles and hooks.
fn conditional_values_of(source: &Source) -> Vec<String> {
    if source.path.starts_with("tests/") {
        return Vec::new();
    }
    let code = source.statements().map(|(_, code)| code).collect::<Vec<_>>().join("\n");
    let mut problems = Vec::new();
    for (start, opening) in code.match_indices("cfg!(").chain(code.match_indices("#[cfg(")) {
        let (condition, rest) = split_at_closing(&code[start + opening.len()..]);
        let is_conditional = has_word(condition, "test") || has_word(condition, "feature");
        if is_conditional && (opening == "cfg!(" || is_constant(rest)) {
            let number = code[..start].matches('\n').count() + 1;
            problems.push(format!("{}:{number}: a value depends on `test` or a feature; pass an option", source.path));
        }
    }
    problems
}

/// Finds test variables that a release would obey. The node may name one only in the first line of a function that
/// is compiled for tests alone.
fn test_variables_of(source: &Source) -> Vec<String> {
    const ONLY_FOR_TESTS: &str = r#"#[cfg(any(test, feature = "testing"))]"#;
    if !source.path.starts_with("node/") {
        return Vec::new();
    }

    let mut problems = Vec::new();
    for (number, code) in source.statements() {
        // The attribute is two lines above, before the signature.
        let is_only_for_tests = number > 2 && source.code[number - 3].trim() == ONLY_FOR_TESTS;
        if code.contains("KUORUM_TEST_") && !is_only_for_tests {
            problems.push(format!(
                "{}:{number}: a release would obey this test variable; return its name from a function with \
                 {ONLY_FOR_TESTS}",
                source.path
            ));
        }
    }
    problems
}

/// Splits the text after an opening parenthesis at the matching closing one.
fn split_at_closing(text: &str) -> (&str, &str) {
    let mut depth = 1;
    let is_closing = |letter: char| {
        depth += i32::from(letter == '(') - i32::from(letter == ')');
        depth == 0
    };
    text.split_once(is_closing).unwrap_or((text, ""))
}

/// Whether the item after an attribute is a constant or a static. A feature may choose the allocator.
fn is_constant(rest: &str) -> bool {
    let is_skipped = |line: &&str| line.is_empty() || (line.starts_with("#[") && *line != "#[global_allocator]");
    let item = rest.trim_start_matches(']').lines().map(str::trim).find(|line| !is_skipped(line)).unwrap_or_default();
    item.split(' ').any(|word| matches!(word, "const" | "static")) && !item.contains("fn ")
}

/// Finds modules that are compiled from another directory. Shared code belongs in a crate, where Cargo sees it.
fn path_attributes_of(source: &Source) -> Vec<String> {
    let mut problems = Vec::new();
    for (number, code) in source.statements() {
        if code.trim_start().starts_with("#[path") {
            problems.push(format!("{}:{number}: a module is included by #[path]; depend on its crate", source.path));
        }
    }
    problems
}

fn length_of(source: &Source) -> Vec<String> {
    match source.code.len() {
        lines if lines > LINES_MAX => {
            vec![format!("{}: {lines} lines without tests, {LINES_MAX} at most", source.path)]
        }
        _ => Vec::new(),
    }
}

/// The forbidden words. An ignored test needs a reason.
fn banned() -> [String; 4] {
    ["todo!", "unimplemented!", "dbg!", "#[ignore]"].map(str::to_owned)
}

fn leftovers_of(source: &Source) -> Vec<String> {
    let mut problems = Vec::new();
    let lines = source.code.iter().chain(&source.tests);
    for (index, line) in lines.enumerate() {
        let number = index + 1;
        for word in
            banned().iter().filter(|word| line.trim_start().starts_with(*word) || line.contains(&format!(" {word}")))
        {
            problems.push(format!("{}:{number}: {word}", source.path));
        }
        let marks = ["TODO", "FIXME", "XXX"];
        let mark = marks.iter().find(|mark| has_word(line, mark));
        if let Some(mark) = mark.filter(|_| line.contains("//") && !line.contains('#')) {
            problems.push(format!("{}:{number}: {mark} without an issue number", source.path));
        }
    }
    problems
}

fn problems_of(source: &Source) -> Vec<String> {
    [edges_of, impurities_of, conditional_values_of, test_variables_of, path_attributes_of, length_of, leftovers_of]
        .iter()
        .flat_map(|rule| rule(source))
        .collect()
}

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").canonicalize().unwrap()
}

/// Every Rust file of the workspace except this one, which quotes the forbidden words.
fn sources() -> Vec<Source> {
    let root = workspace();
    let mut sources = Vec::new();
    for package in ["node", "plugin-sdk", "plugins", "proto", "tests"] {
        walk(&root.join(package), &mut |path| {
            let below = path.strip_prefix(&root).expect("a walk stays below its root");
            let below = below.to_string_lossy().into_owned();
            if below.ends_with(".rs") && below != "tests/suites/tidy/main.rs" {
                let text = std::fs::read_to_string(path).expect("a source file is text");
                sources.push(Source::of_text(&below, &text));
            }
        });
    }
    assert!(sources.len() > 50, "the walk found {} files", sources.len());
    sources
}

fn walk(directory: &Path, visit: &mut impl FnMut(&Path)) {
    let Ok(entries) = std::fs::read_dir(directory) else {
        return;
    };
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("a directory can be listed").path()).collect();
    paths.sort();
    for path in paths {
        if path.is_dir() && !path.ends_with("target") && !path.ends_with("proto/src/generated") {
            walk(&path, visit);
        } else if path.is_file() {
            visit(&path);
        }
    }
}

#[test]
fn the_source_keeps_its_rules() {
    let problems: Vec<String> = sources().iter().flat_map(problems_of).collect();
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn every_directory_of_scripts_has_scripts() {
    for directory in ["node/crates/state/testscripts", "tests/suites/wire/edges"] {
        for entry in std::fs::read_dir(workspace().join(directory)).unwrap() {
            let path = entry.expect("a directory can be listed").path();
            let mut files = 0;
            walk(&path, &mut |_| files += 1);
            assert!(files > 0, "{} holds no script", path.display());
        }
    }
}

#[test]
fn bad_text_is_seen_by_the_rules() {
    let bad = [
        ("node/crates/store/src/mvcc/store.rs", "use tonic::Status;"),
        ("node/crates/state/src/apply.rs", "    let now = std::time::Instant::now();"),
        ("node/crates/state/src/lease.rs", "pub(crate) async fn grant() {}"),
        ("node/crates/state/src/alarm.rs", "    answer.await"),
        ("node/crates/state/src/watch.rs", "use tonic::Status;"),
        ("node/crates/store/src/mvcc.rs", "use tokio;"),
        ("node/crates/state/src/command.rs", "    std::fs::read(path)?;"),
        ("node/crates/store/src/storage_other.rs", "use std::fs;"),
        ("node/src/main.rs", "const A: u8 = if cfg!(test) { 1 } else { 2 };"),
        ("node/src/main.rs", "if cfg!(any(\n    not(unix),\n    feature = \"testing\"\n)) {}"),
        ("node/src/main.rs", "#[cfg(not(feature = \"testing\"))]\n/// A limit.\npub(super) const A: u8 = 2;"),
        ("node/src/main.rs", "#[cfg(test)]\nstatic A: u8 = 1;"),
        ("node/src/main.rs", "fn f() {\n    std::env::var(\"KUORUM_TEST_A\")"),
        ("node/src/main.rs", "    todo!()"),
        ("node/src/main.rs", "    let x = unimplemented!();"),
        ("node/src/main.rs", "    dbg!(x);"),
        ("node/crates/plugin-host/src/lib.rs", "#[path = \"../calendar.rs\"]\nmod calendar;"),
        ("plugin-sdk/src/lib.rs", "#[ignore]"),
        ("tests/harness/lib.rs", "// TODO: later"),
    ];
    for (path, text) in bad {
        let problems = problems_of(&Source::of_text(path, text));
        assert!(!problems.is_empty(), "{path}: {text}: no rule minds");
    }
    let below_a_declaration = "#[cfg(test)]\nmod tests;\n\nuse tonic::Status;\n";
    assert_eq!(problems_of(&Source::of_text("node/crates/wal/src/lib.rs", below_a_declaration)).len(), 1);
    let long = "let a = 1;\n".repeat(LINES_MAX + 1);
    assert_eq!(problems_of(&Source::of_text("node/src/main.rs", &long)).len(), 1);
    let ignored_test = "fn f() {}\n#[cfg(test)]\nmod tests {\n    #[ignore]\n}\n";
    assert_eq!(problems_of(&Source::of_text("node/src/main.rs", ignored_test)).len(), 1);
}

#[test]
fn good_text_is_left_alone() {
    let good = [
        ("node/crates/store/src/storage.rs", "use std::fs;"),
        ("node/crates/store/src/storage/batch.rs", "use std::fs::File;"),
        ("node/src/cli.rs", "mod rand;\nlet seed = rand::seed();"),
        ("node/crates/store/src/mvcc.rs", "// std::fs would be named in storage"),
        ("node/crates/store/src/mvcc.rs", "use crate::tonic::nothing; let my_tokio = 1;"),
        ("node/crates/state/src/apply.rs", "let operand = random_access(asynchronous);"),
        ("node/src/main.rs", "if cfg!(unix) { test() }"),
        ("node/src/main.rs", "#[cfg(feature = \"testing\")]\npub const fn hook() {}"),
        ("node/src/main.rs", "#[cfg(feature = \"jemalloc\")]\n#[global_allocator]\nstatic A: B = B;"),
        ("node/src/main.rs", "#[cfg(any(test, feature = \"testing\"))]\nfn f() {\n    \"KUORUM_TEST_A\""),
        ("tests/harness/lib.rs", "// TODO(#12): later"),
    ];
    for (path, text) in good {
        let problems = problems_of(&Source::of_text(path, text));
        assert!(problems.is_empty(), "{problems:?}");
    }
    let long_tests = format!("fn f() {{}}\n#[cfg(test)]\nmod tests {{\n{}", "let a = 1;\n".repeat(2 * LINES_MAX));
    assert!(problems_of(&Source::of_text("node/src/main.rs", &long_tests)).is_empty());
}
