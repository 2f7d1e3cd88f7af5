//! `kuorum upgrade finalize` while members are killed, and the previous release on a finalized directory.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use kuorum_tests::clock::Deadline;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::run_with;
use kuorum_tests::subject::{Subject, isolated};
use serde_json::Value;

use crate::{DONE_WITHIN, MEMBERS, POLL, serves, stop};

/// The members that are killed, each by its distance from the leader.
const VICTIMS: [(&str, &[usize]); 3] = [("the leader", &[0]), ("a follower", &[1]), ("all members", &[0, 1, 2])];
/// The rounds for each choice of victims.
const ROUNDS: usize = 6;

/// Returns true if this build knows a higher level than the cluster has.
pub(crate) fn is_due(cluster: &Cluster) -> bool {
    let status = status(cluster);
    let level = |field: &str| status[field].as_u64().unwrap_or_else(|| panic!("no {field}: {status}"));
    level("level") < level("level_max")
}

/// Finalizes again and again from the same data, and kills members meanwhile. Leaves the cluster finalized.
///
/// The steps of finalizing take a small part of the command's time. The rounds find them by bisection: a kill comes
/// later if the last one left the old level, and earlier otherwise.
pub(crate) async fn with_kills(cluster: &mut Cluster) {
    let before = status(cluster);
    let old = before["level"].clone();
    let new = before["level_max"].clone();
    for member in &mut cluster.members {
        member.kill();
        copy(member.data_dir(), &saved(member));
    }
    reset(cluster).await;
    let timer = Deadline::after(DONE_WITHIN);
    assert!(finalizing(cluster).wait().expect("a child can be waited for").success(), "finalizing fails");
    let undisturbed = timer.elapsed();

    for (victims, distances) in VICTIMS {
        let mut early = Duration::ZERO;
        let mut late = undisturbed * 2;
        for _ in 0..ROUNDS {
            reset(cluster).await;
            let moment = (early + late) / 2;
            kill_while_finalizing(cluster, distances, moment).await;
            let settled = at_one_level(cluster).await;
            let level = &settled["level"];
            let marks = of_members(&settled, "marked_level");
            let marked = marks.iter().filter(|mark| ***mark == new).count();
            eprintln!(
                "finalize: {victims} killed after {moment:.1?}: all at level {level}, {marked} directories marked"
            );
            assert!(*level == old || marked == MEMBERS, "the level rose before all were marked: {settled}");
            if *level == old {
                early = moment
            } else {
                late = moment
            }

            upgrade(cluster, "finalize");
            assert_eq!(at_one_level(cluster).await["level"], new);
        }
    }
}

/// Checks that the previous release refuses every finalized directory and changes nothing in it, even if it may rebuild.
pub(crate) async fn keeps_out(cluster: &mut Cluster, previous: &Subject) {
    for member in &mut cluster.members {
        stop(member).await;
        copy(member.data_dir(), &saved(member));
        let current = std::mem::replace(&mut member.subject, previous.clone());
        member.start_with(&[member.arguments(), vec!["--rebuild-if-damaged".into()]].concat());
        let ended = member.exited_within(DONE_WITHIN).expect("the previous release refuses a finalized directory");
        let log = member.log();
        let said = log.lines().last().unwrap_or_default();
        assert_eq!(ended.code(), Some(1), "{said}");
        assert!(said.contains(&*member.data_dir().to_string_lossy()), "the refusal is not about the directory: {said}");
        run(Command::new("diff").args(["--recursive", "--brief"]).arg(saved(member)).arg(member.data_dir()));
        eprintln!("finalized: the previous release changed nothing in {}, and said: {said}", member.name);
        member.subject = current;
        member.start();
        serves(member).await;
    }
    cluster.aligned().await;
}

/// Starts all members on the data from before finalizing.
async fn reset(cluster: &mut Cluster) {
    for member in &mut cluster.members {
        member.kill();
        copy(&saved(member), member.data_dir());
    }
    start_the_stopped(cluster).await;
}

async fn kill_while_finalizing(cluster: &mut Cluster, distances: &[usize], moment: Duration) {
    let leader = cluster.leader().await;
    let mut command = finalizing(cluster);
    std::thread::sleep(moment);
    for distance in distances {
        cluster.members[(leader + distance) % MEMBERS].kill();
    }
    // A retry of the command would hide the state that the kill has left. It may have ended already.
    command.kill().ok();
    command.wait().expect("a child can be waited for");
    start_the_stopped(cluster).await;
}

async fn start_the_stopped(cluster: &mut Cluster) {
    for member in &mut cluster.members {
        if !member.is_running() {
            member.start();
        }
    }
    for member in &mut cluster.members {
        serves(member).await;
    }
    cluster.aligned().await;
}

/// Waits until every member reports the level of the cluster as its own. Returns that status.
async fn at_one_level(cluster: &Cluster) -> Value {
    let deadline = Deadline::after(DONE_WITHIN);
    loop {
        let status = status(cluster);
        if status["level"].is_u64() && of_members(&status, "level") == [&status["level"]; MEMBERS] {
            return status;
        }
        assert!(!deadline.has_passed(), "the members stay at different levels: {status}");
        tokio::time::sleep(POLL).await;
    }
}

fn of_members<'a>(status: &'a Value, field: &str) -> Vec<&'a Value> {
    status["members"].as_array().expect("a status lists the members").iter().map(|member| &member[field]).collect()
}

fn status(cluster: &Cluster) -> Value {
    upgrade(cluster, "status")
}

fn upgrade(cluster: &Cluster, command: &str) -> Value {
    run_with(&[], &["upgrade", command, "--output", "json", "--endpoints", &cluster.members[0].endpoint()]).json()
}

fn finalizing(cluster: &Cluster) -> Child {
    let mut command = isolated(Subject::kuorum().binary);
    command.args(["upgrade", "finalize", "--endpoints", &cluster.members[0].endpoint()]);
    command.stdout(Stdio::null()).spawn().expect("the binary runs")
}

/// The place for a copy of a member's data directory.
fn saved(member: &Member) -> PathBuf {
    member.home().join("saved")
}

/// Replaces the directory `to` with a copy of `from`.
fn copy(from: &Path, to: &Path) {
    if to.exists() {
        std::fs::remove_dir_all(to).expect("the test's own directory can be removed");
    }
    run(Command::new("cp").args(["--archive", "--sparse=always"]).arg(from).arg(to));
}

fn run(command: &mut Command) {
    assert!(command.status().is_ok_and(|status| status.success()), "{command:?} failed");
}
