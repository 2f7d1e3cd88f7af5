//! The floors of `node/src`. A module may name only modules that stand below it.
//!
//! The order answers the question "where does this belong?". It also keeps a low module free of the modules above, so
//! the store can be read, tested and moved without the front door. `node/ARCHITECTURE.md` shows the same floors.

use std::collections::BTreeSet;

use super::{Source, sources, workspace};

/// The floors from the ground up. Within a floor, too, a module names only those before it.
const FLOORS: [(&str, &[&str]); 8] = [
    (
        "ground",
        &[
            "sabotage", "clock", "files", "dns", "age", "inbox", "budget", "method", "trace", "config", "tls",
            "metrics", "sorted",
        ],
    ),
    ("disk, wire", &["storage", "log", "cluster", "transport", "channel"]),
    ("state", &["mvcc", "policy", "auth", "refusal", "alarm", "lease", "command"]),
    ("changes", &["admission", "watch", "apply"]),
    ("agreement", &["catch_up", "consensus"]),
    ("upkeep", &["plugin", "roster", "snapshot", "maintenance", "backup"]),
    ("front door", &["service", "http", "audit", "rpc"]),
    ("start", &["server", "cli"]),
];

/// Intended exceptions that lead upward, each with its reason.
const WAYS_UP: [(&str, &str, &str); 3] = [
    ("apply", "consensus", "answers go back by the way that proposals came"),
    ("catch_up", "consensus", "the raft thread is told of rows that came or are ready"),
    ("watch", "bench", "one file of it is the part of the benches that sees private things"),
];

/// Modules only for tests and benches. They may name all others.
const BESIDE: [&str; 2] = ["bench", "sim"];

/// A module that names another.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Name {
    module: String,
    named: String,
    /// File and line.
    place: String,
}

/// The modules that a file names by `crate::`, without its own module.
fn names_of(source: &Source) -> Vec<Name> {
    let Some(path) = source.module() else { return Vec::new() };
    let module = path.split(['/', '.']).next().unwrap_or_default();
    let code: String = source.statements().map(|(_, code)| format!("{code}\n")).collect();
    let mut names = Vec::new();
    for (start, prefix) in code.match_indices("crate::") {
        let line = code[..start].matches('\n').count() + 1;
        for named in first_words(&code[start + prefix.len()..]) {
            if named != module {
                let place = format!("{}:{line}", source.path);
                names.push(Name { module: module.to_owned(), named: named.to_owned(), place });
            }
        }
    }
    names
}

/// The first word of a path, or of each path in a group.
fn first_words(path: &str) -> Vec<&str> {
    let word =
        |text: &'_ str| text.find(|letter: char| !letter.is_alphanumeric() && letter != '_').unwrap_or(text.len());
    let Some(group) = path.strip_prefix('{') else { return vec![&path[..word(path)]] };
    let (mut words, mut depth, mut is_first) = (Vec::new(), 0, true);
    for (at, letter) in group.char_indices() {
        match letter {
            '{' => depth += 1,
            '}' if depth == 0 => break,
            '}' => depth -= 1,
            ',' if depth == 0 => is_first = true,
            _ if is_first && !letter.is_whitespace() => {
                words.push(&group[at..at + word(&group[at..])]);
                is_first = false;
            }
            _ => {}
        }
    }
    words
}

/// The height of a module. `None` for a module that stands on no floor.
fn height(module: &str) -> Option<usize> {
    FLOORS.iter().flat_map(|(_, modules)| *modules).position(|known| *known == module)
}

/// Names that lead upward without a known reason, and modules without a floor.
fn problems_of(names: &[Name]) -> Vec<String> {
    let mut problems = Vec::new();
    for Name { module, named, place } in names {
        let is_meant = WAYS_UP.iter().any(|(from, to, _)| from == module && to == named);
        if is_meant || BESIDE.contains(&module.as_str()) {
            continue;
        }
        match (height(module), height(named)) {
            (Some(own), Some(other)) if own > other => {}
            (Some(_), Some(_)) => problems.push(format!("{place}: {module} names {named}, which stands above it")),
            (Some(_), None) if BESIDE.contains(&named.as_str()) => {
                problems.push(format!("{place}: {module} names {named}, which is there for tests alone"));
            }
            // Skips macros and other items at the top of the crate.
            (Some(_), None) => {}
            (None, _) => problems.push(format!("{place}: {module} stands on no floor; give it one in {}", file!())),
        }
    }
    problems
}

/// The floors in `ARCHITECTURE.md`, the highest first.
fn drawing() -> String {
    let line = |(floor, modules): &(&str, &[&str])| format!("{floor:<12}{}\n", modules.join("  "));
    FLOORS.iter().rev().map(line).collect()
}

#[test]
fn modules_name_only_what_stands_below_them() {
    let at_the_top = ["lib", "main", "bin"];
    let names: Vec<Name> = sources().iter().flat_map(names_of).collect();
    let names: Vec<Name> = names.into_iter().filter(|name| !at_the_top.contains(&name.module.as_str())).collect();
    let problems = problems_of(&names);
    assert!(problems.is_empty(), "{}", problems.join("\n"));
    for (from, to, reason) in WAYS_UP {
        let is_used = names.iter().any(|name| name.module == from && name.named == to);
        assert!(is_used, "{from} names {to} no more ({reason}); take the exception away");
    }
}

#[test]
fn every_module_has_one_floor_and_the_map_shows_it() {
    let listed: Vec<&str> = FLOORS.iter().flat_map(|(_, modules)| *modules).copied().collect();
    assert_eq!(listed.len(), listed.iter().collect::<BTreeSet<_>>().len(), "a module stands on two floors");
    for module in &listed {
        assert!(workspace().join(format!("node/src/{module}.rs")).exists(), "{module} is gone; take it off its floor");
    }
    let map = std::fs::read_to_string(workspace().join("node/ARCHITECTURE.md")).expect("the map is there");
    assert!(map.contains(&drawing()), "ARCHITECTURE.md is to show these floors:\n{}", drawing());
}

#[test]
fn a_new_way_up_is_seen_however_it_is_written() {
    let check = |path: &str, text: &str| problems_of(&names_of(&Source::of_text(path, text)));
    let bad = [
        ("node/src/lease.rs", "use crate::rpc::Options;"),
        ("node/src/mvcc/store.rs", "    let node = crate::service::Node::new();"),
        ("node/src/storage.rs", "use crate::{\n    files,\n    mvcc::{self, Store},\n};"),
        ("node/src/log.rs", "use crate::{files::{Share, Shares}, consensus};"),
        // The rule also holds within one floor.
        ("node/src/http/health.rs", "use crate::rpc::reply;"),
        ("node/src/watch.rs", "use crate::sim::World;"),
        ("node/src/brand_new.rs", "use crate::clock::now_ms;"),
    ];
    for (path, text) in bad {
        assert_eq!(check(path, text).len(), 1, "{path}: {text}: {:?}", check(path, text));
    }
    let good = [
        ("node/src/rpc/grpc.rs", "use crate::{metrics, service::{Node, kv}};"),
        ("node/src/lease.rs", "use crate::lease::Row; // not crate::rpc"),
        ("node/src/mvcc.rs", "crate::info!(\"opened\");"),
        ("node/src/apply.rs", "use crate::consensus::answers::Answer;"),
        ("node/src/sim/world.rs", "use crate::server::run;"),
        ("node/src/log.rs", "#[cfg(test)]\nmod tests {\n    use crate::rpc::Options;\n}"),
        ("tests/src/lib.rs", "use crate::cluster::Cluster;"),
    ];
    for (path, text) in good {
        assert!(check(path, text).is_empty(), "{path}: {text}: {:?}", check(path, text));
    }
}

#[test]
fn a_cycle_can_not_be_without_a_way_up() {
    let texts =
        [("node/src/lease.rs", "use crate::command::Command;"), ("node/src/command.rs", "use crate::lease::LeaseId;")];
    let names: Vec<Name> = texts.iter().flat_map(|(path, text)| names_of(&Source::of_text(path, text))).collect();
    assert_eq!(problems_of(&names), ["node/src/lease.rs:1: lease names command, which stands above it"]);
}
