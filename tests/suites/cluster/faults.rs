//! Many faults under load. Whatever happens to members and links, clients must see one store.
//!
//! Each round starts clients and watchers, injects a fault, heals it, and lets every member take a write. Then three
//! things must hold. All members have the same hash, the clients' history is linearizable, and the watchers got all
//! of it in order and once. A failing round prints its kind, its seed and the path of its saved history.

use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::clock::Deadline;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::network::{Condition, Network};
use kuorum_tests::random::{Random, seed};
use kuorum_tests::recorder::{Load, Recorder};
use kuorum_tests::small_disk::SmallDisk;
use kuorum_tests::subject::{Subject, target_dir};
use kuorum_tests::{block_on, linearizability};
use kuorum_tests::{eventually, watches};

use crate::cluster::get;

const ROUNDS_VARIABLE: &str = "KUORUM_FAULT_ROUNDS";
/// The number of rounds of each kind. All kinds together take about a minute.
const ROUNDS: u64 = 2;
const MEMBERS: usize = 3;
/// The Raft log keeps far fewer entries for a missing member than a round writes, so some members need a Raft snapshot.
const FLAGS: [&str; 2] = ["--snapshot-count=200", "--snapshot-catchup-entries=100"];
/// The number of clients. Two that stay with each member would be enough to see a stale one. As many again ask any
/// member.
const CLIENTS: usize = 12;
/// The time of load before the fault, and again after it.
const QUIET: Duration = Duration::from_millis(400);
/// How many requests must be answered before the fault. On a busy machine that takes longer.
const ANSWERED_MIN: usize = 30;
/// The shortest and the longest fault. The short one goes unnoticed, and the long one lasts well beyond the election
/// timeout of a second.
const FAULT_MILLISECONDS: (u64, u64) = (200, 2_800);
/// A member that takes no write within this time after all faults are healed counts as hanging.
const MENDED_WITHIN: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(50);
/// The size of a small disk. It fits two WAL segments of 64 MiB and some data.
const DISK_MIB: u64 = 200;
/// The free space left on a full disk. A member keeps running with it, but needs more to accept writes.
const SPARED_BYTES: u64 = 16 << 20;

/// A cluster under test, with its network and disks.
struct Stage {
    cluster: Cluster,
    network: Network,
    random: Random,
    /// The members' disks, if they have their own. They must be dropped after the members.
    disks: Vec<SmallDisk>,
}

impl Stage {
    /// Waits while the fault lasts.
    async fn last(&mut self) {
        let (low, high) = FAULT_MILLISECONDS;
        tokio::time::sleep(Duration::from_millis(self.random.between(low, high))).await;
    }

    /// Chooses between cut connections and held ones.
    fn broken(&mut self) -> Condition {
        if self.random.one_in(2) { Condition::Cut } else { Condition::Held }
    }

    /// The load for the round with this name.
    fn load(&mut self, name: &str, first_revision: i64) -> Load {
        Load {
            endpoints: self.cluster.members.iter().map(|member| member.endpoint()).collect(),
            prefix: format!("{name}/"),
            first_revision,
            clients: CLIENTS,
            serializable: false,
            seed: self.random.number(),
            saved_as: target_dir().join("faults").join(name),
        }
    }

    fn slow(&mut self) -> Condition {
        let delay = Duration::from_millis(self.random.below(80));
        Condition::Slow { bytes: 1 << self.random.between(10, 16), delay }
    }

    /// All directions of all links, each as a sender and a receiver.
    fn links() -> impl Iterator<Item = (usize, usize)> {
        (0..MEMBERS).flat_map(|from| (0..MEMBERS).filter(move |to| *to != from).map(move |to| (from, to)))
    }

    /// Checks that no member refused another one's message. A refusal would cost the whole connection.
    fn no_member_was_refused(&self) {
        for member in &self.cluster.members {
            let log = member.log();
            let refused = log.lines().find(|line| {
                [
                    "\"invalid Raft message",
                    "\"dropped a Raft message",
                    "\"invalid peer frame",
                    "\"unexpected peer frame",
                ]
                .iter()
                .any(|words| line.contains(words))
            });
            assert!(refused.is_none(), "{} refused what another member said: {refused:?}", member.name);
        }
    }

    /// Writes through every member. Repeats each write until it works.
    async fn write_through_all(&mut self) {
        let deadline = HangDeadline::after(MENDED_WITHIN);
        for number in 0..MEMBERS {
            let client = self.cluster.client(number);
            while let Err(status) = client.put("mended", "").await {
                let member = &mut self.cluster.members[number];
                assert!(member.is_running(), "member {number} ended by itself\n{}", member.log_tail());
                assert!(!deadline.has_passed(), "member {number} takes no write: {status}\n{}", member.log_tail());
                tokio::time::sleep(POLL).await;
            }
        }
    }
}

/// Runs rounds of one kind on one cluster.
fn run_rounds(kind: &str, prepare: impl FnOnce(&mut Stage), fault: impl AsyncFn(&mut Stage)) {
    let rounds = kuorum_tests::random::count(ROUNDS_VARIABLE, ROUNDS);
    let seed = seed(kind);
    block_on(async {
        let mut stage = started(seed, prepare).await;
        for number in 0..rounds {
            eprintln!("{kind}: round {number} of seed {seed}");
            run_round(&mut stage, &format!("{kind}-{seed}-{number}"), &fault).await;
        }
        // The file systems must be idle before they can be unmounted.
        stage.cluster.kill();
    });
}

async fn started(seed: u64, prepare: impl FnOnce(&mut Stage)) -> Stage {
    let (cluster, network) = Cluster::in_network(&Subject::kuorum(), MEMBERS, &FLAGS);
    let mut stage = Stage { cluster, network, random: Random::new(seed), disks: Vec::new() };
    prepare(&mut stage);
    stage.cluster.start().await;
    stage.network.introduce(stage.cluster.ids().await);
    stage
}

/// Prepares nothing.
fn as_it_is(_: &mut Stage) {}

/// Runs one round: load, fault, load, and the checks.
async fn run_round(stage: &mut Stage, name: &str, fault: &impl AsyncFn(&mut Stage)) {
    stage.write_through_all().await;
    let (before, _) = stage.cluster.aligned().await;
    let mut recorder = Recorder::start(stage.load(name, before + 1));
    tokio::time::sleep(QUIET).await;
    eventually!(recorder.answered() >= ANSWERED_MIN, "{} requests are answered", recorder.answered());
    fault(stage).await;
    tokio::time::sleep(QUIET).await;
    recorder.stop().await;
    stage.write_through_all().await;
    stage.no_member_was_refused();
    let (revision, _) = stage.cluster.aligned().await;
    let answered = recorder.answered();
    recorder.read_all().await;
    let history = recorder.finish(revision).await;
    eprintln!("{answered} of {} requests were answered, revision {revision}", history.operations.len());
    assert!(!history.past.is_empty(), "no write happened in the whole round");
    if let Err(problem) = linearizability::check(&history).and_then(|()| watches::check(&history)) {
        panic!("{name}: {problem}");
    }
}

#[test]
#[ignore = "slow"]
fn clients_see_one_store_while_the_leader_is_killed() {
    run_rounds("leader_killed", as_it_is, async |stage| {
        let leader = stage.cluster.leader().await;
        stage.cluster.members[leader].kill();
        stage.last().await;
        stage.cluster.members[leader].start_ready().await;
    });
}

async fn stop_for_a_while(stage: &mut Stage, number: usize) {
    stage.cluster.members[number].signal("STOP");
    stage.last().await;
    stage.cluster.members[number].signal("CONT");
}

#[test]
#[ignore = "slow"]
fn clients_see_one_store_while_the_leader_stands_still() {
    run_rounds("leader_stopped", as_it_is, async |stage| {
        let leader = stage.cluster.leader().await;
        stop_for_a_while(stage, leader).await;
    });
}

#[test]
#[ignore = "slow"]
fn clients_see_one_store_while_a_follower_stands_still() {
    run_rounds("follower_stopped", as_it_is, async |stage| {
        let follower = stage.cluster.follower().await;
        stop_for_a_while(stage, follower).await;
    });
}

#[test]
#[ignore = "slow"]
fn clients_see_one_store_while_the_leader_is_cut_off() {
    run_rounds("leader_cut_off", as_it_is, async |stage| {
        let leader = stage.cluster.leader().await;
        let condition = stage.broken();
        for other in (0..MEMBERS).filter(|other| *other != leader) {
            stage.network.set(leader, other, condition);
            stage.network.set(other, leader, condition);
        }
        stage.last().await;
        stage.network.heal();
    });
}

#[test]
#[ignore = "slow"]
fn clients_see_one_store_while_links_are_cut_one_way() {
    run_rounds("cut_one_way", as_it_is, async |stage| {
        let leader = stage.cluster.leader().await;
        let follower = stage.cluster.follower().await;
        let other = MEMBERS - leader - follower;
        let links = match stage.random.below(5) {
            0 => vec![(leader, follower), (leader, other)],
            1 => vec![(follower, leader), (other, leader)],
            2 => vec![(leader, follower)],
            3 => vec![(follower, leader)],
            _ => vec![(leader, follower), (follower, other), (other, leader)],
        };
        let condition = stage.broken();
        for (from, to) in links {
            stage.network.set(from, to, condition);
        }
        stage.last().await;
        stage.network.heal();
    });
}

#[test]
#[ignore = "slow"]
fn clients_see_one_store_over_slow_links() {
    run_rounds("slow_links", as_it_is, async |stage| {
        for (from, to) in Stage::links() {
            let condition = stage.slow();
            stage.network.set(from, to, condition);
        }
        stage.last().await;
        stage.network.heal();
    });
}

#[test]
#[ignore = "needs the right to mount"]
fn clients_see_one_store_while_a_disk_is_full() {
    let mount = |stage: &mut Stage| {
        for member in &mut stage.cluster.members {
            let disk = SmallDisk::mount(member.home().join("disk"), DISK_MIB);
            member.set_data_dir(disk.path().join("data"));
            stage.disks.push(disk);
        }
    };
    run_rounds("disk_full", mount, async |stage| {
        let leader = stage.cluster.leader().await;
        // The leader's disk is full as often as any other one.
        let number = if stage.random.one_in(2) { leader } else { stage.cluster.follower().await };
        let disk = &stage.disks[number];
        // With less free space than its reserve, a member refuses writes. Without any space it falls behind.
        let spared_bytes = if stage.random.one_in(2) { SPARED_BYTES } else { 0 };
        disk.fill(spared_bytes);
        let (low, high) = FAULT_MILLISECONDS;
        tokio::time::sleep(Duration::from_millis(stage.random.between(low, high))).await;
        disk.clear();
        let mut client = stage.cluster.client(number);
        let member = &mut stage.cluster.members[number];
        let deadline = HangDeadline::after(MENDED_WITHIN);
        while get(&mut client, "mended", true).await.is_err() {
            assert!(
                member.is_running(),
                "a full disk has ended it
{}",
                member.log_tail()
            );
            assert!(!deadline.has_passed(), "it does not answer\n{}", member.log_tail());
            tokio::time::sleep(POLL).await;
        }
        disarm_all(stage).await;
    });
}

/// Disarms alarms until none is left. A member may raise its alarm once more before it notices the free space.
async fn disarm_all(stage: &mut Stage) {
    let deadline = HangDeadline::after(MENDED_WITHIN);
    let leader = stage.cluster.leader().await;
    let mut client = stage.cluster.client(leader);
    let mut calm = Deadline::after(QUIET);
    while !calm.has_passed() {
        assert!(!deadline.has_passed(), "alarms come back for ever");
        let list = pb::AlarmRequest { action: pb::alarm_request::AlarmAction::Get.into(), ..Default::default() };
        let Ok(list) = client.maintenance.alarm(list).await else { continue };
        for alarm in list.into_inner().alarms {
            calm = Deadline::after(QUIET);
            let action = pb::alarm_request::AlarmAction::Deactivate.into();
            let disarm = pb::AlarmRequest { action, member_id: alarm.member_id, alarm: alarm.alarm };
            if let Err(status) = client.maintenance.alarm(disarm).await {
                eprintln!("an alarm stays: {status}");
            }
        }
        tokio::time::sleep(POLL).await;
    }
    get(&mut client, "mended", false).await.unwrap();
}

/// Runs several faults at once. Each begins and ends at a random time.
#[test]
#[ignore = "slow"]
fn clients_see_one_store_while_everything_fails() {
    run_rounds("everything", as_it_is, async |stage| {
        let mut is_stopped = [false; MEMBERS];
        for _ in 0..stage.random.between(3, 9) {
            fail(stage, &mut is_stopped);
            tokio::time::sleep(Duration::from_millis(stage.random.below(900))).await;
        }
        stage.network.heal();
        for (number, member) in stage.cluster.members.iter_mut().enumerate() {
            match member.is_running() {
                true if is_stopped[number] => member.signal("CONT"),
                true => {}
                false => member.start(),
            }
        }
        for member in &mut stage.cluster.members {
            member.ready().await;
        }
    });
}

/// Begins or ends a random fault.
fn fail(stage: &mut Stage, is_stopped: &mut [bool; MEMBERS]) {
    let number = draw(&mut stage.random, MEMBERS);
    let other = (number + 1 + draw(&mut stage.random, MEMBERS - 1)) % MEMBERS;
    let member = &mut stage.cluster.members[number];
    if !member.is_running() {
        member.start();
        return;
    }
    match stage.random.below(5) {
        0 => {
            member.kill();
            is_stopped[number] = false;
        }
        1 => {
            is_stopped[number] = !is_stopped[number];
            member.signal(if is_stopped[number] { "STOP" } else { "CONT" });
        }
        kind => {
            let condition = match kind {
                2 => stage.broken(),
                3 => stage.slow(),
                _ => Condition::Open,
            };
            stage.network.set(number, other, condition);
        }
    }
}

fn draw(random: &mut Random, below: usize) -> usize {
    *random.pick(&[0, 1, 2][..below])
}

/// The checker must notice stale reads. Then the rounds above would notice a store that serves them.
#[tokio::test]
#[ignore = "slow"]
async fn stale_reads_are_seen_by_the_checker() {
    let seed = seed("stale_reads_are_seen_by_the_checker");
    let mut stage = started(seed, as_it_is).await;
    let (before, _) = stage.cluster.aligned().await;
    for (from, to) in Stage::links() {
        stage.network.set(from, to, Condition::Slow { bytes: 1 << 16, delay: Duration::from_millis(20) });
    }
    let load = stage.load("stale", before + 1);
    let mut recorder = Recorder::start(Load { serializable: true, ..load });
    kuorum_tests::eventually!(recorder.has_stale_read(), "none of {} answers is stale", recorder.answered());
    recorder.stop().await;
    stage.network.heal();

    let (revision, _) = stage.cluster.aligned().await;
    let history = recorder.finish(revision).await;
    let verdict = linearizability::check(&history).expect_err("the checker finds the stale read");
    assert!(verdict.contains("read a revision below that of"), "{verdict}");
}
