//! Each periodic recipe runs on a member and in the simulator, through the same eight days and writes. At each stop, both
//! must give it the same input, and get the same decision. `trace.js` says what is rounded and what is left out.

use std::collections::BTreeSet;
use std::time::Duration;

use kuorum_proto::kuorum::v1::plugins_client::PluginsClient;
use kuorum_proto::kuorum::v1::{PluginInspectRequest, PluginTailLine, PluginTailWhat, QuotaAlarm};
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{ask, run_with};
use kuorum_tests::random::Random;
use kuorum_tests::subject::Subject;
use kuorum_tests::{block_on, eventually};
use serde_json::{Value, json};

use super::{name_of, recipes};
use crate::backup::retention::backups;
use crate::plugin::simulate::{START_S, ShortenedClock, is_by};
use crate::plugin::workbench::{Workbench, events};
use crate::plugin::{POLL, load_script, put};

/// The quarters of an hour at which the recipes are called: hourly at first, and then about daily. No two are exactly a day
/// apart, so a member that is some seconds late decides the same. One write comes a quarter before each.
const STOPS: [u64; 17] = [0, 5, 9, 13, 17, 21, 25, 29, 33, 111, 209, 307, 405, 503, 601, 699, 793];
const QUARTER_S: u64 = 900;
const POLLS_PER_SKIP: u32 = 25;
const SKIPS_MAX: u32 = 5;
const VALUE_BYTES: usize = 1_000_000;
/// The fifteenth write takes the store above 70% of it.
const QUOTA_BYTES: u64 = 21_000_000;

/// Returns a recipe that reports its inputs and decisions, and pauses for at most `pause_ms`.
fn traced(recipe: &str, pause_ms: u32) -> String {
    let (head, rest) = recipe.split_once("export function ").unwrap();
    let (function, body) = rest.split_once('(').unwrap();
    let stops_ms = STOPS.map(|stop| (START_S + stop * QUARTER_S) * 1_000);
    let wrapper = include_str!("trace.js").replace("export function traced", &format!("export function {function}"));
    format!("{head}function recipe({body}const STOPS_MS = {stops_ms:?};\nconst PAUSE_MS = {pause_ms};\n{wrapper}")
}

fn simulate(script: &str, config: &str) -> Value {
    let mut load = format!(
        "start = 2024-01-01\nmembers = 1\nauto_compaction_retention = 0\nquota = {QUOTA_BYTES}\nkeys = 0\n\
         writes_per_second = 0\nvalue_size = {VALUE_BYTES}\n"
    );
    for stop in &STOPS[1..] {
        let from_s = (stop - 1) * QUARTER_S;
        load +=
            &format!("[[phase]]\nfrom = '{from_s}s'\nfor = '1s'\nwrites_per_second = 1\nnew_keys_per_day = 86400\n");
    }
    let bench = Workbench::new();
    bench.simulate(&bench.save("traced.js", script), &load, &["--for=9d", "--config-json", config]).json()
}

/// Returns the first whole trace of a stop in these texts.
fn trace<'a>(texts: impl Iterator<Item = &'a str>, stop: usize) -> Option<Value> {
    let mut joined = String::new();
    for text in texts {
        for part in text.split(&format!("<stop{stop}>")).skip(1) {
            joined += part.split_once("</stop>").unwrap().0;
            if let Ok(whole) = serde_json::from_str(&joined) {
                return Some(whole);
            }
        }
    }
    None
}

/// Waits for the member's first call at a stop. A jump of the clock may have interrupted the call before it, which then
/// begins a pause of a minute. So the clock skips a few minutes if the wait is long.
async fn await_trace(member: &Member, clock: &ShortenedClock, stop: usize) -> Value {
    let mut polls = 0;
    let mut logged = || {
        polls += 1;
        if polls % POLLS_PER_SKIP == 0 && polls / POLLS_PER_SKIP <= SKIPS_MAX {
            clock.jump_by(61);
        }
        let lines: Vec<Value> = member.log().lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        trace(lines.iter().filter_map(|line| line["msg"].as_str()), stop)
    };
    let mut found;
    eventually!(
        every = Duration::from_millis(100),
        {
            found = logged();
            found.is_some()
        },
        "no call at stop {stop}: {}",
        member.log_tail()
    );
    found.unwrap()
}

/// Waits until the member has accepted the plan of a stop, and applied its alarm. A recipe logs its trace before it
/// returns. A jump of the clock at that moment would time out the commit of its state, or bring the next call too soon.
async fn await_plan(member: &Member, name: &str, stop: usize, trace: &Value) {
    let alarm = if trace["decision"]["alarm"] == "warn" { QuotaAlarm::Warn } else { QuotaAlarm::None };
    let mut plugins = PluginsClient::new(member.client().channel);
    let request = PluginInspectRequest { name: name.into(), history_ms: QUARTER_S * 1_000, ..Default::default() };
    let is_of_stop =
        |line: &PluginTailLine| line.what() == PluginTailWhat::Plan && line.text.contains(&format!("<stop{stop}>"));
    let mut is_accepted = async || {
        let plugin = plugins.inspect(request.clone()).await.unwrap().into_inner();
        let has_alarm = plugin.decision.unwrap_or_default().alarm() == alarm;
        has_alarm && plugin.history.unwrap_or_default().lines.iter().any(is_of_stop)
    };
    eventually!(every = POLL, is_accepted().await, "{name}, stop {stop}: the plan is not accepted");
}

/// Returns each backup as `r2-full`, with whether it is verified.
fn summary<'a>(backups: impl Iterator<Item = &'a Value>) -> BTreeSet<(String, bool)> {
    let name = |backup: &Value| backup["id"].as_str().unwrap().split_once('-').unwrap().1.to_owned();
    backups.map(|backup| (name(backup), backup["verified"] == true)).collect()
}

/// Compares a recipe at each stop. Returns its decisions.
async fn compare(recipe: &str) -> Vec<Value> {
    let name = name_of(recipe);
    let config = if name == "once-a-day" { json!({ "revisions": 2 }) } else { json!({}) }.to_string();
    let report = simulate(&traced(recipe, 3_600_000), &config);

    let is_schedule = recipe.contains("planBackup");
    let reads_backups = recipe.contains("lastVerifiedBackup");
    let target = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[&format!("--quota-backend-bytes={QUOTA_BYTES}")]);
    if reads_backups {
        cluster.members[0].flags.extend(["--backup-interval=1000h".into(), "--backup-full-interval=1000h".into()]);
    }
    if is_schedule || reads_backups {
        cluster.members[0].flags.push(format!("--backup-dir={}", target.path().display()));
    }
    let clock = ShortenedClock::of(&mut cluster.members[0]);
    cluster.start().await;
    let member = &cluster.members[0];
    let grants: &[&str] = if name == "tenants" { &["--kv-read=/limits/"] } else { &[] };
    load_script(&cluster, 0, &traced(recipe, 60_000), &[&["--config-json", &config], grants].concat()).json();
    ask(member, &["activate", name]).json();
    let first = await_trace(member, &clock, 0).await;
    await_plan(member, name, 0, &first).await;

    let listed = || summary(backups(member, &["list"])["backups"].as_array().unwrap().iter());
    // A verification that seems to have taken hours is followed by a pause of hours, so none may run at a jump.
    let are_verified = || {
        let all = listed();
        !all.is_empty() && all.iter().all(|(_, is_verified)| *is_verified)
    };
    if reads_backups {
        eventually!(every = POLL, are_verified(), "{name}: the first backup is not verified");
    }

    let applied = async || cluster.client(0).status().await.raft_applied_index;
    let mut random = Random::new(1);
    let mut decisions = Vec::new();
    for (number, stop) in STOPS.iter().enumerate().skip(1) {
        if is_schedule {
            // The backups of the previous stop are complete before the clock jumps.
            let seconds = STOPS[number - 1] * QUARTER_S + 60;
            let exists =
                |backup: &&Value| is_by(&backup["taken_ms"], seconds) && !is_by(&backup["deleted_ms"], seconds);
            let simulated = summary(report["backups"].as_array().unwrap().iter().filter(exists));
            eventually!(
                every = POLL,
                listed() == simulated,
                "{name}, stop {number}: {:?}, not {simulated:?}",
                listed()
            );
        }

        clock.jump_to((stop - 1) * QUARTER_S);
        if reads_backups {
            backups(member, &["now"]);
            eventually!(every = POLL, are_verified(), "{name}, stop {number}: the backup is not verified");
            // Plugins learn of a verified backup when the member assesses its status.
            let status = || run_with(&[], &["status", "--output=json", "--endpoints", &member.endpoint()]).out;
            let is_saved =
                || serde_json::from_str::<Value>(&status()).unwrap()["last_verified_backup"]["revision"] == number;
            eventually!(every = POLL, is_saved(), "{name}, stop {number}: status lacks the verified backup");
        }
        let before = applied().await;
        put(&cluster, 0, &format!("/registry/{number}"), random.bytes(VALUE_BYTES)).await.unwrap();
        if recipe.contains("planCompaction") {
            eventually!(applied().await >= before + 2, "{name}, stop {number}: the timeline has no mark");
        }

        clock.jump_to(stop * QUARTER_S + 2);
        let real = await_trace(member, &clock, number).await;
        await_plan(member, name, number, &real).await;
        let notices = events(&report, "notice").map(|event| event["text"].as_str().unwrap());
        let simulated = trace(notices, number).unwrap();
        assert!(real == simulated, "{name}, stop {number}:\nmember    {real}\nsimulator {simulated}");

        if let Some(to) = real["decision"]["compactTo"].as_i64() {
            let is_compacted = || member.log().contains(&format!("\"compact-revision\":{to}"));
            eventually!(is_compacted(), "{name}, stop {number}: no compaction to {to}");
        }
        decisions.push(real["decision"].clone());
    }
    decisions
}

/// Compares all recipes of a kind at once, since they mostly wait. Returns their decisions.
fn compare_all(kind: &str) -> Vec<Value> {
    let of_kind = recipes().filter(|recipe| recipe.contains(&format!("kind = \"{kind}\"")));
    std::thread::scope(|scope| {
        let runs = Vec::from_iter(of_kind.map(|recipe| scope.spawn(|| block_on(compare(recipe)))));
        runs.into_iter().flat_map(|run| run.join().unwrap()).collect()
    })
}

#[test]
#[ignore = "slow"]
fn each_compaction_recipe_sees_and_decides_the_same_as_simulated() {
    assert!(compare_all("compaction").iter().any(|decision| decision["compactTo"] == 16));
}

#[test]
#[ignore = "slow"]
fn each_backup_recipe_sees_and_decides_the_same_as_simulated() {
    let decisions = compare_all("backup-schedule");
    for action in ["full", "incremental", "none"] {
        assert!(decisions.iter().any(|decision| decision["action"] == action), "{action}");
    }
}

#[test]
#[ignore = "slow"]
fn each_quota_recipe_sees_and_decides_the_same_as_simulated() {
    let decisions = compare_all("quota");
    for reason in ["70% of the quota is in use", "the quota will be full within a day"] {
        assert!(decisions.iter().any(|decision| decision["reason"] == reason), "{reason}");
    }
}
