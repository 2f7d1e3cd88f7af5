//! `plugin simulate`, and its agreement with a real member.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use kuorum_tests::clock::Stopwatch;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, Tail, ask, plugin};
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::subject::Subject;
use kuorum_tests::{block_on, eventually};
use serde_json::Value;

use crate::docs::cookbook::recipe;
use crate::plugin::workbench::{Workbench, events};
use crate::plugin::{load, load_script, put};

const DONE_WITHIN: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);

/// The start of both clocks: 2024-01-01T00:00:00Z. It is in the past, since the member's child processes have the true time.
pub(crate) const START_S: u64 = 1_704_067_200;
/// The member is looked at every 31 minutes, and gets one write 10 minutes after each look. Every decision of a plugin
/// is minutes away from both, so a slow machine changes none.
const ROUND_S: u64 = 31 * 60;
const WRITE_S: u64 = 10 * 60;
const ROUNDS: u64 = 7;
const LOAD: &str = r#"
    start = 2024-01-01
    members = 1
    auto_compaction_retention = 0
    writes_per_second = 0
    [[phase]]
    from = "10m"
    for = "1s"
    every = "31m"
    writes_per_second = 1
"#;
const COMPACTS: Configured = Configured {
    name: "compaction-load-aware",
    config: r#"{"keep": {"minutes": 0, "revisions": 0}, "windows": [{"from": "02:40", "to": "01:38"}], "check_seconds": 2}"#,
};
/// A full backup and the increment before it may have the same date, so `keep` must not separate them.
const BACKS_UP: Configured = Configured { name: "tiny-backup-schedule", config: r#"{"hours": 1, "keep": 2}"# };

/// Shifts the time of day by SHIFT seconds, and moves both clocks ahead by a second for each byte of the file AHEAD. Timed waits are
/// cut short, so that every thread notices a jump at once.
const CLOCK: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <linux/futex.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
static long (*real)(long, ...);
static long shift;
static long ahead(void) {
    struct stat file;
    return stat(AHEAD, &file) ? 0 : file.st_size;
}
long syscall(long number, long a, long b, long c, long d, long e, long f) {
    if (!real) real = dlsym(RTLD_NEXT, "syscall");
    struct timespec soon;
    if (number == SYS_futex && (b & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && d) {
        struct timespec until = *(struct timespec *)d;
        real(SYS_clock_gettime, CLOCK_MONOTONIC, &soon);
        long wanted = (until.tv_sec - ahead() - soon.tv_sec) * 1000000000 + until.tv_nsec - soon.tv_nsec;
        soon.tv_nsec += until.tv_sec - soon.tv_sec > 1000000 || wanted > 50000000 ? 50000000 : wanted < 0 ? 0 : wanted;
        soon.tv_sec += soon.tv_nsec / 1000000000;
        soon.tv_nsec %= 1000000000;
        d = (long)&soon;
    }
    return real(number, a, b, c, d, e, f);
}
int epoll_wait(int poll, struct epoll_event *events, int count, int ms) {
    return epoll_pwait(poll, events, count, ms > 50 ? 50 : ms, NULL);
}
int clock_gettime(clockid_t clock, struct timespec *time) {
    int failed = syscall(SYS_clock_gettime, clock, (long)time, 0, 0, 0, 0);
    if (clock == CLOCK_REALTIME) time->tv_sec += shift;
    if (clock == CLOCK_REALTIME || clock == CLOCK_MONOTONIC) time->tv_sec += ahead();
    return failed;
}
__attribute__((constructor)) static void begin(void) {
    shift = SHIFT;
    unsetenv("LD_PRELOAD");
}"#;

/// The clock of a member, which the test moves ahead.
pub(crate) struct ShortenedClock {
    ahead: File,
    started: Stopwatch,
}

impl ShortenedClock {
    /// A clock that starts at [`START_S`]. Call it right before the member starts.
    pub(crate) fn of(member: &mut Member) -> Self {
        Self::shifted(member, &format!("{START_S} - time(NULL)"))
    }

    /// A clock that shows the true time until it jumps. A restart of the member does not set it back.
    pub(crate) fn from_now(member: &mut Member) -> Self {
        Self::shifted(member, "0")
    }

    /// `shift` is an expression in C, which each start of the member evaluates.
    fn shifted(member: &mut Member, shift: &str) -> Self {
        let [source, library, ahead] = ["clock.c", "clock.so", "ahead"].map(|name| member.home().join(name));
        std::fs::write(&source, CLOCK).unwrap();
        let constants = [format!("-DSHIFT={shift}"), format!("-DAHEAD={ahead:?}")];
        let mut compiler = Command::new("cc");
        compiler.args(constants).args(["-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl");
        assert!(compiler.status().unwrap().success());
        // A jump between a keepalive ping and its answer would close the client's connection.
        let no_pings = "ETCD_GRPC_KEEPALIVE_INTERVAL=0s";
        member.wrapper = vec!["env".into(), format!("LD_PRELOAD={}", library.display()).into(), no_pings.into()];
        Self { ahead: File::create(ahead).unwrap(), started: Stopwatch::start() }
    }

    /// Jumps to about this many seconds after the start, and by a few seconds at least.
    pub(crate) fn jump_to(&self, seconds: u64) {
        let least = self.ahead.metadata().unwrap().len() + 3;
        self.ahead.set_len(least.max(seconds - self.started.elapsed_us() / 1_000_000)).unwrap();
    }

    pub(crate) fn jump_by(&self, seconds: u64) {
        self.ahead.set_len(self.ahead.metadata().unwrap().len() + seconds).unwrap();
    }
}

fn simulate(name: &str, words: &[&str]) -> Printed {
    plugin(&[&["simulate", golden_path(name).to_str().unwrap()], words].concat())
}

/// Whether a time of the simulation is at most this many seconds after the start.
pub(crate) fn is_by(time_ms: &Value, seconds: u64) -> bool {
    time_ms.as_u64().is_some_and(|ms| ms <= (START_S + seconds) * 1_000)
}

/// The compactions so far, and the backups that exist, each as `r2-full`.
#[derive(PartialEq, Debug)]
struct Decided {
    compactions: Vec<i64>,
    backups: Vec<String>,
    full_backups_verified: usize,
}

impl Decided {
    fn simulated(report: &Value, seconds: u64) -> Self {
        let compactions = events(report, "compaction").filter(|event| is_by(&event["at_ms"], seconds));
        let backups = report["backups"].as_array().unwrap().iter();
        let verified =
            backups.clone().filter(|backup| backup["verified"] == true && is_by(&backup["taken_ms"], seconds));
        let backups =
            backups.filter(|backup| is_by(&backup["taken_ms"], seconds) && !is_by(&backup["deleted_ms"], seconds));
        Self {
            compactions: compactions.map(|event| event["revision"].as_i64().unwrap()).collect(),
            backups: without_times(backups.map(|backup| backup["id"].as_str().unwrap().to_owned())),
            full_backups_verified: verified.count(),
        }
    }

    fn real(member: &Member, backups: &Path) -> Self {
        let log: Vec<Value> = member.log().lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        let lines = |message: &'static str| log.iter().filter(move |line| line["msg"] == message);
        let names = std::fs::read_dir(backups).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        Self {
            compactions: lines("finished scheduled compaction")
                .map(|line| line["compact-revision"].as_i64().unwrap())
                .collect(),
            backups: without_times(names.filter(|name| name.ends_with("-full") || name.ends_with("-increment"))),
            full_backups_verified: lines("verified backup").count(),
        }
    }
}

fn without_times(ids: impl Iterator<Item = String>) -> Vec<String> {
    let mut ids: Vec<String> = ids.collect();
    ids.sort();
    ids.iter().map(|id| id.split_once('-').unwrap().1.to_owned()).collect()
}

/// Waits for a plan of about this time or later that contains a text.
#[track_caller]
fn await_plan(tail: &Tail, seconds: u64, text: &str) {
    let deadline = HangDeadline::after(DONE_WITHIN);
    let mut last = Value::Null;
    while !last["text"].as_str().is_some_and(|said| said.contains(text)) || is_by(&last["unix_ms"], seconds - 300) {
        assert!(!deadline.has_passed(), "no plan at {seconds} s says {text:?}: {last}");
        last = tail.next_within(POLL).unwrap_or(last);
    }
}

/// Puts a key, and waits for the timeline mark that follows it.
async fn write(cluster: &Cluster) {
    let applied = async || cluster.client(0).status().await.raft_applied_index;
    let before = applied().await;
    put(cluster, 0, "key", "value").await.unwrap();
    eventually!(applied().await >= before + 2, "there is no mark");
}

/// The last thing that the simulation held back in the minute up to a time, as `tail` says it.
fn held_back(report: &Value, seconds: u64) -> String {
    let recent = |event: &&Value| is_by(&event["at_ms"], seconds) && !is_by(&event["at_ms"], seconds - 60);
    let last = events(report, "held-back").filter(recent).last();
    last.map_or(String::new(), |event| format!("; held back: {}", event["text"].as_str().unwrap()))
}

/// A plugin, and its configuration in JSON.
struct Configured {
    name: &'static str,
    config: &'static str,
}

/// Runs a plugin in the simulation and on a member, and compares both at every stop. Returns what was decided in the end.
async fn compare(Configured { name, config }: Configured) -> Decided {
    let home = tempfile::tempdir().unwrap();
    let [described, backups]: [PathBuf; 2] = ["load.toml", "backups"].map(|name| home.path().join(name));
    std::fs::write(&described, LOAD).unwrap();
    std::fs::create_dir(&backups).unwrap();
    let words = ["--for", "4h", "--load", described.to_str().unwrap(), "--config-json", config, "--output", "json"];
    let report = simulate(name, &words).json();
    assert!(events(&report, "held-back").count() > 0, "no guard rail is compared");

    let backs_up = name == BACKS_UP.name;
    let target = format!("--backup-dir={}", backups.display());
    let flags = [target.as_str()];
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, if backs_up { &flags } else { &[] });
    let clock = ShortenedClock::of(&mut cluster.members[0]);
    cluster.start().await;
    let member = &cluster.members[0];
    load(&cluster, 0, &golden_path(name), &["--config-json", config]).json();
    let tail = Tail::of(member, name);
    ask(member, &["activate", name]).json();
    let agree = async |seconds| {
        let simulated = Decided::simulated(&report, seconds);
        let deadline = HangDeadline::after(DONE_WITHIN);
        while Decided::real(member, &backups) != simulated && !deadline.has_passed() {
            tokio::time::sleep(POLL).await;
        }
        assert_eq!(Decided::real(member, &backups), simulated, "after {seconds} s\n{}", member.log_tail());
        simulated
    };
    agree(0).await;
    for round in 0..ROUNDS {
        let write_s = round * ROUND_S + WRITE_S;
        let look_s = (round + 1) * ROUND_S;
        clock.jump_to(write_s);
        agree(write_s).await;
        write(&cluster).await;
        if !backs_up {
            clock.jump_to(write_s);
            await_plan(&tail, write_s, &held_back(&report, write_s + 30));
        }
        clock.jump_to(look_s);
        agree(look_s).await;
        await_plan(&tail, look_s, &held_back(&report, look_s));
    }
    agree(ROUNDS * ROUND_S).await
}

#[test]
#[ignore = "slow"]
fn a_real_member_compacts_as_simulated() {
    // Revision 5 is written while the window is closed, and goes with the next.
    assert_eq!(block_on(compare(COMPACTS)).compactions, [2, 3, 4, 6, 7, 8]);
}

#[test]
#[ignore = "slow"]
fn a_real_member_backs_up_and_deletes_as_simulated() {
    // The plugin keeps two backups, and the host their bases too.
    assert_eq!(block_on(compare(BACKS_UP)).backups, ["r5-full", "r7-full", "r7-increment"]);
}

#[tokio::test]
#[ignore = "slow"]
async fn three_members_follow_a_schedule_as_simulated_across_a_failover() {
    const DAY_S: u64 = 86_400;
    let bench = Workbench::new();
    let script = recipe("nightly").replace("7 daily, 4 weekly, 12 monthly", "2 daily");
    let load = LOAD.replace("31m", "1d").replace("10m", "30m").replace("members = 1", "members = 3");
    let report = bench.simulate(&bench.save("nightly.js", &script), &load, &["--for=5d"]).json();
    let backups = tempfile::tempdir().unwrap();
    let flags = [&format!("--backup-dir={}", backups.path().display())];
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &flags.map(String::as_str));
    let clocks = Vec::from_iter(cluster.members.iter_mut().map(ShortenedClock::of));
    cluster.start().await;
    load_script(&cluster, 0, &script, &[]).json();
    ask(&cluster.members[0], &["activate", "nightly"]).json();
    let agree = async |cluster: &Cluster, seconds: u64| {
        clocks.iter().filter(|_| seconds > 0).for_each(|clock| clock.jump_to(seconds));
        let simulated = Decided::simulated(&report, seconds).backups;
        let real = || Decided::real(&cluster.members[0], backups.path()).backups;
        eventually!(real() == simulated, "after {seconds} s: {:?}, and not {simulated:?}", real());
        // A verification that the next jump interrupts seems to take a day, and so postpones the next one.
        let newest = simulated.iter().rfind(|id| id.ends_with("-full")).unwrap();
        let says_verified = |line: &str| line.contains("\"verified backup\"") && line.contains(newest);
        let is_verified = || cluster.members.iter().any(|member| member.log().lines().any(says_verified));
        eventually!(is_verified(), "after {seconds} s: {newest} is not verified");
    };
    agree(&cluster, 0).await;
    for day in 0..5 {
        agree(&cluster, day * DAY_S + 1_800).await;
        let leader = cluster.leader().await;
        put(&cluster, leader, "key", "value").await.unwrap();
        cluster.aligned().await;
        if day == 2 {
            cluster.members[leader].kill();
            cluster.leader().await;
        }
        agree(&cluster, day * DAY_S + 3_630).await;
    }
    let kept = Decided::real(&cluster.members[0], backups.path()).backups;
    assert_eq!(kept, ["r5-full", "r6-full", "r6-increment"]);
}

#[test]
#[ignore = "slow"]
fn a_plugin_that_loops_is_quarantined_and_the_quota_still_holds() {
    let home = tempfile::tempdir().unwrap();
    let image = home.path().join("month.svg");
    let words = ["--config-json", r#"{"quota": "loop"}"#, "--fuel", "100000", "--for", "1d", "--quota", "64MiB"];
    let printed = simulate("probe-quota", &[&words[..], &["--svg", image.to_str().unwrap()]].concat());
    let row =
        |name: &str| printed.out.lines().find(|line| line.starts_with(name)).unwrap_or_else(|| panic!("{printed:?}"));
    assert!(row("plugin failed").contains(" 1440 ") && row("plugin failed").contains("fuel of 100000"), "{printed:?}");
    assert!(row("quarantine").contains("+4m") && row("alarms").ends_with("NOSPACE"), "{printed:?}");
    assert!(std::fs::read_to_string(image).unwrap().contains("1440 × plugin failed: fuel"));
}

#[test]
fn other_kinds_are_sent_to_their_commands() {
    assert!(simulate("admission-guard", &[]).refusal().contains("kuorum plugin replay"));
    assert!(simulate("backup-dir", &["--output", "svg"]).refusal().contains("kuorum plugin test"));
}
