//! The part of the layering that Cargo does not enforce.
//!
//! Cargo refuses a cycle between crates. It does not know their intended order, which heavy dependencies a lower crate must
//! avoid, or whether the modules of one crate form a cycle.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use super::{PURE, Source, sources, workspace};

/// Libraries that only one crate may depend on, so that they can be replaced.
const OWNERS: [(&str, &str); 5] = [
    ("fjall", "store"),
    ("lsm-tree", "store"),
    ("raft", "raft"),
    ("wasmtime", "plugin-host"),
    ("wasmparser", "plugin-host"),
];

/// Crates that build and test without [`HEAVY`].
const LIGHT: [&str; 5] = ["base", "config", "wal", "store", "state"];
const HEAVY: [&str; 3] = ["wasmtime", "rustls", "hyper"];

/// Imports that close a cycle on purpose. Two modules report their results to the Raft thread, which gives them their work.
const CYCLES: [(&str, &str); 2] =
    [("raft/apply_thread", "raft/consensus"), ("raft/snapshot_transfer", "raft/consensus")];

/// Crates that are one component. Their files share the types of `lib.rs` and may import each other.
const FLAT: [&str; 5] = ["config", "wal", "external", "plugin-host", "sim"];

/// The crates in the order of the table in `ARCHITECTURE.md`, highest first.
fn layers() -> Vec<String> {
    let page = std::fs::read_to_string(workspace().join("node/ARCHITECTURE.md")).unwrap();
    let first_cells = page.lines().filter_map(|line| line.strip_prefix('|')?.split('|').next());
    first_cells.filter_map(|cell| Some(cell.split_once("](crates/")?.1.split_once(')')?.0.to_owned())).collect()
}

/// The packages that `cargo tree` lists, each with its features.
fn tree(arguments: &[&str]) -> BTreeMap<String, String> {
    packages(&tree_lines(arguments))
}

fn packages(lines: &[String]) -> BTreeMap<String, String> {
    let package = |line: &String| Some((line.split_once(' ')?.0.to_owned(), line.split_once('|')?.1.to_owned()));
    lines.iter().filter_map(package).collect()
}

fn tree_lines(arguments: &[&str]) -> Vec<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(workspace()).args(["tree", "--prefix=none", "--format={p}|{f}"]).args(arguments);
    let output = cargo.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().lines().map(|line| line.replace(" (*)", "")).collect()
}

#[test]
fn the_architecture_lists_every_crate_above_those_that_it_depends_on() {
    let layers = layers();
    let folders = std::fs::read_dir(workspace().join("node/crates")).unwrap();
    let folders: BTreeSet<String> = folders.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    assert_eq!(layers.iter().cloned().collect::<BTreeSet<_>>(), folders);
    // Each package is followed by its direct dependencies, and then by an empty line.
    let lines = tree_lines(&["--workspace", "--depth=1", "--all-features", "--no-dedupe"]);
    for (height, layer) in layers.iter().enumerate() {
        let is_own = |lines: &&[String]| lines[0].starts_with(&format!("kuorum-{layer} "));
        let direct = packages(lines.split(String::is_empty).find(is_own).unwrap());
        for above in &layers[..height] {
            assert!(!direct.contains_key(&format!("kuorum-{above}")), "{layer} depends on {above}, which is above it");
        }
        for (library, owner) in OWNERS {
            assert_eq!(direct.contains_key(library), layer == owner, "{layer}: only {owner} depends on {library}");
        }
    }
}

#[test]
fn lower_crates_build_and_test_without_heavy_libraries() {
    for layer in LIGHT {
        let all = tree(&["--package", &format!("kuorum-{layer}"), "--all-features"]);
        assert!(all.contains_key("kuorum-base"), "{all:?}");
        assert!(HEAVY.iter().all(|library| !all.contains_key(*library)), "{layer} needs one of {HEAVY:?}");
    }
}

#[test]
fn the_server_and_the_commands_do_not_use_each_other() {
    let server = ["api", "diagnosis", "lifecycle", "maintenance"];
    let commands = ["undo", "plugin-tools", "policy-file", "client", "embedded"];
    for (top, others) in [("api", &commands[..]), ("undo", &server[..])] {
        let used = tree(&["--package", &format!("kuorum-{top}")]);
        assert!(used.contains_key("kuorum-base"), "{used:?}");
        for other in others {
            assert!(!used.contains_key(&format!("kuorum-{other}")), "{top} depends on {other}");
        }
    }
}

#[test]
fn a_release_has_no_failpoints_or_test_doubles() {
    let release = tree(&["--package=kuorum", "--edges=normal,build"]);
    let tests = tree(&["--package=kuorum", "--edges=normal,build,dev"]);
    // These two also have the test variables.
    for package in ["kuorum-base", "kuorum-plugin-host"] {
        assert!(!release[package].contains("testing"), "{package}");
        assert!(tests[package].contains("testing"), "{package}");
    }
}

/// CI compiles the dependencies only with the features of the whole workspace.
#[test]
fn the_tests_turn_on_no_feature_of_a_library_that_the_node_uses() {
    let lines = |selection: &[&str]| BTreeSet::from_iter(tree_lines(selection));
    let of_release = lines(&["--package=kuorum", "--edges=normal,no-proc-macro"]);
    let of_tests = lines(&["--workspace", "--all-features"]);
    let direct = tree(&["--workspace", "--depth=1", "--edges=normal"]);
    let is_used = |line: &&String| !line.starts_with("kuorum") && direct.contains_key(line.split(' ').next().unwrap());
    let differing: Vec<_> = of_release.difference(&of_tests).filter(is_used).collect();
    assert!(differing.is_empty(), "a release has fewer features of these, and may not compile: {differing:#?}");
}

#[test]
fn make_check_reuses_the_dependencies_of_make_test() {
    let lines = |selection: &str| BTreeSet::from_iter(tree_lines(&[selection, "--no-default-features"]));
    let of_check = lines("--package=kuorum-features");
    let of_test = lines("--workspace");
    let differing: Vec<_> = of_check.difference(&of_test).collect();
    assert!(
        differing.is_empty(),
        "add to tests/tools/features/Cargo.toml what gives these more features: {differing:#?}"
    );
}

/// Pairs of a top module and a top module that it imports by `crate::`, both as `CRATE/MODULE`.
fn imports_of(source: &Source) -> Vec<(String, String)> {
    let mut path = source.module().unwrap_or_default().split(['/', '.']).map(str::to_owned).collect::<Vec<_>>();
    path.resize(2, String::new());
    let layer = &path[0];
    let module = &path[1];
    let code: String = source.statements().map(|(_, code)| code).collect();
    let paths = code.split("crate::").skip(1).filter(|_| !FLAT.contains(&layer.as_str()));
    let imported = paths.flat_map(first_segments).filter(|imported| imported != module);
    imported.map(|imported| (format!("{layer}/{module}"), format!("{layer}/{imported}"))).collect()
}

/// The first segment of a path, or of each path in a group.
fn first_segments(path: &str) -> Vec<&str> {
    let segment = |at: usize| path[at..].trim_start().split(|c: char| !c.is_alphanumeric() && c != '_').next();
    if !path.starts_with('{') {
        return segment(0).into_iter().collect();
    }
    let mut segments = Vec::new();
    let mut depth = 0;
    for (at, character) in path.char_indices() {
        depth += i32::from(character == '{') - i32::from(character == '}');
        match (depth, character) {
            (0, _) => break,
            (1, '{' | ',') => segments.extend(segment(at + 1)),
            _ => {}
        }
    }
    segments
}

/// The imports that lie on a cycle, or between two.
fn cycles_of(sources: &[Source]) -> BTreeSet<(String, String)> {
    let mut imports: BTreeSet<_> = sources.iter().flat_map(imports_of).collect();
    loop {
        let (importing, imported): (BTreeSet<_>, BTreeSet<_>) = imports.iter().cloned().unzip();
        let before = imports.len();
        imports.retain(|(from, to)| imported.contains(from) && importing.contains(to) && !CYCLES.contains(&(from, to)));
        if imports.len() == before {
            return imports;
        }
    }
}

#[test]
fn the_modules_of_a_crate_form_no_cycle() {
    assert_eq!(cycles_of(&sources()), BTreeSet::new());
}

/// Returns the imports by which a pure module of `backup` reaches a module that is not pure. Since every pure module
/// is checked, none can reach I/O through another.
fn impure_imports_of(sources: &[Source]) -> BTreeSet<(String, String)> {
    let mut imports: BTreeSet<_> = sources.iter().flat_map(imports_of).collect();
    imports.retain(|(from, _)| from.starts_with("backup/") && PURE.contains(&from.as_str()));
    imports.retain(|(_, to)| !PURE.contains(&to.as_str()));
    imports
}

#[test]
fn the_pure_modules_of_backup_import_only_pure_modules() {
    assert_eq!(impure_imports_of(&sources()), BTreeSet::new());
}

#[test]
fn an_impure_import_is_seen() {
    let check = |path: &str, text: &str| {
        impure_imports_of(&[Source::of_text(&format!("node/crates/backup/src/{path}"), text)]).len()
    };
    assert_eq!(check("decision/reading.rs", "use crate::directory::DirectoryTarget;"), 1);
    assert_eq!(check("history.rs", "use crate::{marker, spool::Spool};"), 1);
    assert_eq!(check("inventory.rs", "use crate::BackupReader;"), 1, "the crate's root re-exports I/O");
    assert_eq!(check("decision/reading.rs", "use crate::inventory::Inventory;"), 0);
    assert_eq!(check("reader.rs", "use crate::directory::DirectoryTarget;"), 0);
}

/// The files below a top module of `api`, rewritten as if its children were the top modules of the crate.
fn lifted(parent: &str, sources: &[Source]) -> Vec<Source> {
    let lift = |source: &Source| {
        let module = source.module()?.strip_prefix(&format!("api/{parent}/"))?.to_owned();
        let code: String = source.statements().map(|(_, code)| code).collect();
        let code = code.replace("crate::", "other::").replace(&format!("other::{parent}::"), "crate::");
        let up_to_parent = "super::".repeat(module.split('/').count());
        Some(Source::of_text(&format!("node/crates/api/src/{module}"), &code.replace(&up_to_parent, "crate::")))
    };
    sources.iter().filter_map(lift).collect()
}

#[test]
fn the_modules_of_rpc_form_no_cycle() {
    let modules = lifted("rpc", &sources());
    assert!(modules.iter().flat_map(imports_of).any(|(from, to)| from == "api/grpc" && to == "api/call"));
    assert_eq!(cycles_of(&modules), BTreeSet::new());
}

#[test]
fn the_modules_of_service_form_no_cycle() {
    let modules = lifted("service", &sources());
    assert!(modules.iter().flat_map(imports_of).any(|(from, to)| from == "api/lease" && to == "api/peer_rpc"));
    assert_eq!(cycles_of(&modules), BTreeSet::new());
}

#[test]
fn a_cycle_below_a_top_module_is_seen() {
    let check = |path: &str, text: &str| {
        let lease = Source::of_text("node/crates/api/src/service/lease.rs", "use super::peer_rpc::PeerMethod;");
        let other = Source::of_text(&format!("node/crates/api/src/service/{path}"), text);
        cycles_of(&lifted("service", &[lease, other])).len()
    };
    assert_eq!(check("peer_rpc.rs", "use super::{Node, lease};"), 2);
    assert_eq!(check("peer_rpc/codes.rs", "use super::super::lease;"), 2);
    assert_eq!(check("peer_rpc/codes.rs", "use crate::service::lease;"), 2);
    assert_eq!(check("peer_rpc/codes.rs", "use super::lease; use crate::lease;"), 0);
}

#[test]
fn a_cycle_is_seen_however_it_is_written() {
    let check = |text: &str| {
        let command = Source::of_text("node/crates/state/src/command.rs", "use crate::lease::LeaseId;");
        cycles_of(&[command, Source::of_text("node/crates/state/src/lease/expiry.rs", text)]).len()
    };
    for bad in ["let c = crate::command::decode();", "use crate::{\n    auth::{self, User},\n    command,\n};"] {
        assert_eq!(check(bad), 2, "{bad}");
    }
    for good in ["use crate::{auth::{self, command}};", "use crate::lease::Ttl; // not crate::command"] {
        assert_eq!(check(good), 0, "{good}");
    }
}
