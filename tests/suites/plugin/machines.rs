//! Members and their plugins on machines of other sizes.
//!
//! A preloaded library shows the cores, so that the allocator and other libraries see them too. The memory is injected.

use std::path::Path;

use kuorum_tests::files::compile_library;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{ask, plugin};
use kuorum_tests::subject::Subject;
use serde_json::Value;

use crate::plugin::languages::{LONG_TIMEOUT, built};

/// Reports `CORES` cores. A member starts its children with an empty environment, so the library adds itself to that,
/// and the number of arenas that glibc would choose.
const SHOW_CORES: &str = r#"#define _GNU_SOURCE
#include <dlfcn.h>
#include <sched.h>
#include <spawn.h>
#include <stdio.h>
#include <stdlib.h>
int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *mask) {
    CPU_ZERO_S(size, mask);
    for (int left = CORES; left > 0; left--) CPU_SET_S(left - 1, size, mask);
    return 0;
}
typedef int Spawn(pid_t *, const char *, const posix_spawn_file_actions_t *, const posix_spawnattr_t *, char *const[], char *const[]);
int posix_spawnp(pid_t *pid, const char *program, const posix_spawn_file_actions_t *actions, const posix_spawnattr_t *options,
                 char *const arguments[], char *const given[]) {
    char preload[4096], arenas[64], *all[64] = {preload, arenas};
    snprintf(preload, sizeof preload, "LD_PRELOAD=%s", getenv("LD_PRELOAD"));
    snprintf(arenas, sizeof arenas, "MALLOC_ARENA_MAX=%d", 8 * CORES);
    for (int index = 0; index < 60 && given[index]; index++) all[2 + index] = given[index];
    return ((Spawn *)dlsym(RTLD_NEXT, "posix_spawnp"))(pid, program, actions, options, arguments, all);
}"#;

const MACHINE_VARIABLE: &str = "KUORUM_TEST_MACHINE";
const SMALL_MIB: u64 = 512;
const LARGE_MIB: u64 = 65_536;

/// Starts a member that has no compiled plugins.
async fn start_on(cores: u32, memory_mib: u64) -> Member {
    let mut member = Member::new(&Subject::shipped().with_own_compilation(), &[]);
    member.subject.require_test_variable(MACHINE_VARIABLE);
    let library = compile_library(member.home(), &format!("#define CORES {cores}\n{SHOW_CORES}"));
    let memory = format!("{MACHINE_VARIABLE}=memory-bytes={}", memory_mib << 20);
    member.wrapper = vec!["env".into(), format!("LD_PRELOAD={}", library.display()).into(), memory.into()];
    member.flags.push(format!("--plugin-dirs=archive={}", member.home().join("archive").display()));
    std::fs::create_dir(member.home().join("archive")).unwrap();
    member.start_ready().await;
    member.wait_for_log("measured the machine");
    let log = member.log();
    let line: Value =
        serde_json::from_str(log.lines().find(|line| line.contains("measured the machine")).unwrap()).unwrap();
    // A CPU quota of the machine that runs the tests lowers the number.
    assert!(line["cores"].as_u64().unwrap() <= cores.into() && line["memory-bytes"] == memory_mib << 20, "{line}");
    assert!(!log.contains(r#""logger":"lsm_tree"#), "the storage engine warns of a healthy machine: {log}");
    member
}

/// Loads a plugin, and asserts that the member has prepared it.
fn load(member: &Member, component: &str) {
    let server = "--http=store=http://127.0.0.1:1/backups";
    let template_config = format!("--config={}", Path::new(component).with_file_name("config.json").display());
    let settings: &[&str] = match component.strip_prefix("builtin:").unwrap_or_default() {
        "backup-azure" | "backup-webdav" => &[server],
        "backup-s3" => &[server, r#"--config-json={"bucket": "backups"}"#],
        "backup-dir" => &["--files=backups=archive"],
        "compaction-load-aware" => &[r#"--config-json={"keep": {"minutes": 60, "revisions": 10000}}"#],
        "quota-forecast" => &[r#"--config-json={"warn": {"quota_percent": 70}}"#],
        _ if component.ends_with(".wasm") => &[&template_config],
        _ => &[],
    };
    ask(member, &[&["load", component, LONG_TIMEOUT], settings].concat()).json();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_plugin_compiles_on_many_cores() {
    for memory_mib in [SMALL_MIB, LARGE_MIB] {
        load(&start_on(256, memory_mib).await, "builtin:quota-forecast");
    }
}

/// With `vm.overcommit_memory=2`, the kernel charges all private writable mappings. `VmData` is their sum.
#[tokio::test]
#[ignore = "slow"]
async fn plugins_commit_little_memory_on_many_cores() {
    let member = start_on(256, LARGE_MIB).await;
    let before = member.status_bytes("VmData:");
    for component in ["builtin:admission-guard", "builtin:quota-forecast"] {
        load(&member, component);
    }
    let after = member.status_bytes("VmData:");
    assert!(after < 1 << 30 && after < before + (128 << 20), "{before} bytes without plugins, {after} with them");
}

#[tokio::test]
#[ignore = "slow"]
async fn plugins_of_each_kind_load_on_machines_of_each_size() {
    let is_full = std::env::var("KUORUM_MACHINES").is_ok_and(|machines| machines == "all");
    let home = tempfile::tempdir().unwrap();
    let template = |language| built(home.path(), language, "admission", |_| ()).display().to_string();
    let mut components = vec![template("js")];
    if is_full {
        let builtins = plugin(&["builtins", "--output=json"]).json();
        components.extend(
            builtins["builtins"]
                .as_array()
                .unwrap()
                .iter()
                .map(|builtin| format!("builtin:{}", builtin["name"].as_str().unwrap())),
        );
        components.push(template("go"));
    }
    let machines: &[(u32, u64)] = match is_full {
        true => &[(1, SMALL_MIB), (2, LARGE_MIB), (64, LARGE_MIB), (256, LARGE_MIB), (256, SMALL_MIB)],
        false => &[(64, SMALL_MIB)],
    };
    for &(cores, memory_mib) in machines {
        let member = start_on(cores, memory_mib).await;
        components.iter().for_each(|component| load(&member, component));
        println!("{cores} cores, {memory_mib} MiB: {} plugins loaded", components.len());
    }
}

#[tokio::test]
async fn an_idle_member_on_256_cores_has_at_most_twice_the_memory_of_one_on_two() {
    let mut resident = Vec::new();
    for cores in [2, 256] {
        let member = start_on(cores, LARGE_MIB).await;
        // Connections go to the I/O workers in turn, so each has served some.
        for _ in 0..64 {
            member.client().put("key", "value").await.unwrap();
        }
        resident.push(member.resident_bytes());
    }
    println!("resident bytes on 2 and 256 cores: {resident:?}");
    assert!(resident[1] <= 2 * resident[0], "{resident:?}");
}
