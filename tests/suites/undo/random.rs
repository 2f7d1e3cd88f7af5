//! Restores among racing writers, while the command, the leader, the history, a policy and the quota get in their way.
//!
//! Each fault hits while the gate holds the command with batches left to write. The seed picks the keys, modes, faults and
//! writes. The order in which they race is the machine's.
//!
//! Two deletes escape a restore. One hits a key whose own batch is in flight, and no writer here makes it. The other is compacted
//! before a run has seen it, and the command must warn of that.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use kuorum_proto::etcdserverpb::alarm_request::AlarmAction;
use kuorum_proto::etcdserverpb::request_op::Request;
use kuorum_proto::etcdserverpb::{AlarmRequest, CompactionRequest};
use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::plugin_command::{Printed, ask, quota};
use kuorum_tests::plugin_file::PluginFile;
use kuorum_tests::process::{KillOnDrop, signal};
use kuorum_tests::random::{self, Random};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};
use serde_json::json;
use tokio::task::JoinSet;

use super::gate::{Call, Gate, Hold, Stage};
use super::ledger::{Finished, Ledger, RACER_MARK};
use super::{Pairs, Shell, delete, keys_in, put, report, revision};

/// Three in four are missing, which makes 23 batches. A fault lets at most six through, and a round has three faults.
const KEYS: u64 = 4_000;
/// The keys of the last batch, which is not in flight at any fault.
const LAST_KEYS: Range<u64> = KEYS - 100..KEYS;
/// The policy refuses the past values of these keys. No writer touches them.
const LARGE_KEYS: Range<u64> = KEYS..KEYS + 3;
/// The keys that the batches in flight may have, behind the last one that is restored.
const FRONT_KEYS: u64 = 700;
const RACERS: usize = 3;
const WRITES_PER_RACER: usize = 12;
const MODES: [&str; 4] = ["", "--overwrite", "--delete-new", "--overwrite --delete-new"];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    /// A compaction after the copy of the past, before the live keys are read.
    EarlyCompaction,
    Compaction,
    Kill,
    /// The rerun finds the source revision and the plan's compacted.
    KillAndCompaction,
    Terminate,
    LeaderKill,
    FullQuota,
    /// It lets all other keys through, so no fault can follow it.
    Policy,
}

const REPEATABLE: [Fault; 6] =
    [Fault::Compaction, Fault::Kill, Fault::KillAndCompaction, Fault::Terminate, Fault::LeaderKill, Fault::FullQuota];

/// Four rounds have every mode and every fault. In one of them the writers stay outside the prefix.
#[tokio::test]
#[ignore = "slow"]
async fn a_restore_overwrites_no_racing_write_and_a_rerun_finishes_it() {
    let mut random = Random::new(random::seed("undo"));
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    let manifest = json!({"name": "guard", "version": "1", "admission": {"match": [{"ops": ["put"], "prefix": "/"}]}});
    let policy = cluster.members[0].home().join("guard.wasm");
    std::fs::write(&policy, PluginFile::golden("c-guard").with_manifest(&manifest).bytes()).unwrap();
    ask(&cluster.members[0], &["load", policy.to_str().unwrap()]).json();

    let mut deck = Vec::new();
    let mut quiet_mode = "";
    for (number, mode) in MODES.into_iter().cycle().take(random::count("KUORUM_UNDO_ROUNDS", 4)).enumerate() {
        if deck.is_empty() {
            deck = [&REPEATABLE[..], &[Fault::EarlyCompaction, Fault::Policy]].concat();
            deck.sort_by_cached_key(|_| random.number());
            quiet_mode = *random.pick(&MODES);
        }
        let mut faults = vec![deck.pop().unwrap(), *random.pick(&REPEATABLE), deck.pop().unwrap()];
        faults.sort_by_key(|fault| (*fault != Fault::EarlyCompaction, *fault == Fault::Policy));
        let scene = Scene { is_quiet: mode == quiet_mode, ..Scene::draw(format!("/{number}/app/"), &mut random) };
        let round = Round::prepare(&mut cluster, scene, mode, Random::new(random.number())).await;
        eprintln!("round {number}, quiet {}: {faults:?}: {}", round.scene.is_quiet, round.line);
        round.play(&faults).await;
    }
    cluster.aligned().await;
}

/// The keys of a round.
struct Scene {
    /// The prefix that the restore writes to.
    prefix: String,
    past: Pairs,
    /// The keys when the plan is made.
    live: Pairs,
    /// Whether the writers stay outside the prefix.
    is_quiet: bool,
}

impl Scene {
    fn draw(prefix: String, random: &mut Random) -> Scene {
        let mut scene = Scene { prefix, past: Pairs::new(), live: Pairs::new(), is_quiet: false };
        for number in 0..KEYS {
            let key = scene.key(number);
            let past = Bytes::from(format!("past {number}"));
            let (past, live) = match random.below(12) {
                0 => (Some(past.clone()), Some(past)),
                1 => (Some(past), Some("changed".into())),
                2 => (None, Some("new".into())),
                _ => (Some(past), None),
            };
            scene.past.extend(past.map(|value| (key.clone(), value)));
            scene.live.extend(live.map(|value| (key, value)));
        }
        for number in LARGE_KEYS {
            scene.past.insert(scene.key(number), vec![b'x'; 1_025].into());
        }
        scene
    }

    fn key(&self, number: u64) -> Bytes {
        format!("{}{number:04}", self.prefix).into()
    }

    fn number(&self, key: &[u8]) -> u64 {
        str::from_utf8(&key[self.prefix.len()..]).unwrap().parse().unwrap()
    }

    /// The keys that a restore has to write.
    fn due(&self, mode: &str) -> BTreeSet<Bytes> {
        let is_due = |key: &&Bytes| match (self.past.get(*key), self.live.get(*key)) {
            (Some(past), Some(live)) => past != live && mode.contains("--overwrite"),
            (None, _) => mode.contains("--delete-new"),
            (Some(_), None) => true,
        };
        self.past.keys().chain(self.live.keys()).filter(is_due).cloned().collect()
    }

    /// A write that may race with any batch. Half are aimed at the keys from `front` on.
    fn racing_write(&self, front: u64, random: &mut Random) -> Request {
        let number = if random.one_in(2) { random.below(KEYS) } else { (front + random.below(FRONT_KEYS)) % KEYS };
        let is_outside = random.one_in(4) || self.is_quiet;
        let is_delete = random.one_in(2);
        // The first key behind the prefix.
        let behind = format!("{}0", self.prefix.trim_end_matches('/'));
        let existing = self.live.range(self.key(number)..).next().map(|(key, _)| key.clone());
        match (is_outside, is_delete, existing) {
            (true, true, _) => delete(behind, ""),
            (true, false, _) => put(behind, "racer"),
            (false, true, Some(existing)) => delete(existing, ""),
            (false, ..) if random.one_in(4) => put(format!("{}{number:05}", self.prefix), "racer"),
            (false, ..) => put(self.key(number), "racer"),
        }
    }
}

struct Round<'a> {
    cluster: &'a mut Cluster,
    random: Random,
    scene: Scene,
    due: BTreeSet<Bytes>,
    gate: Gate,
    shell: Shell,
    /// The command of each run: the printed one, or the one that was typed first.
    line: String,
    command: Option<KillOnDrop>,
    racers: JoinSet<()>,
    ledger: Ledger,
    /// The number of the last key that was restored at the last fault.
    front: u64,
    compacted: i64,
    unseen_deletes_until: i64,
}

impl<'a> Round<'a> {
    async fn prepare(cluster: &'a mut Cluster, scene: Scene, mode: &str, mut random: Random) -> Round<'a> {
        let client = cluster.client(0);
        let source = if random.one_in(3) { scene.prefix.replace("app", "old") } else { scene.prefix.clone() };
        client.commit([delete("\0", "\0")]).await;
        let then = fill(&client, &scene.past, &source).await;
        client.commit([delete("\0", "\0")]).await;
        let planned_at = fill(&client, &scene.live, &scene.prefix).await;

        let mut gate = Gate::before(&cluster.members).await;
        gate.endpoints.sort_by_cached_key(|_| random.number());
        let shell = Shell::new(gate.endpoints.join(","));
        let copy = if source == scene.prefix { String::new() } else { format!("--to-prefix {}", scene.prefix) };
        let typed =
            shell.line(&format!("restore --prefix {source} {copy} {mode} --revision {then} --timeout 10m -o json"));
        let is_printed = random.one_in(2);
        let line = match is_printed {
            true => shell.run(&typed).await.json()["command"].as_str().unwrap().to_owned(),
            false => format!("{typed} --yes"),
        };
        let mut round = Round {
            cluster,
            random,
            due: scene.due(mode),
            scene,
            gate,
            shell,
            line,
            command: None,
            racers: JoinSet::new(),
            ledger: Ledger::after(planned_at),
            front: 0,
            compacted: 0,
            unseen_deletes_until: 0,
        };
        if is_printed {
            round.race();
        }
        round
    }

    async fn play(mut self, faults: &[Fault]) {
        for fault in faults {
            self.hold(*fault).await;
            self.inject(*fault).await;
        }
        let last_fault_at = self.ledger.revision;
        self.gate.open();
        self.go_on();
        let printed = self.ended().await;
        self.settle().await;

        let outcome = report(&printed);
        let conflicts: BTreeSet<Bytes> =
            keys_in(&outcome["conflicts"]).iter().map(|key| key.to_string().into()).collect();
        assert!(outcome["finished"] == true && outcome["refused"] == json!([]), "{printed:?}");
        assert_eq!((printed.code, conflicts.is_empty()), (i32::from(!self.scene.is_quiet), self.scene.is_quiet));
        assert!(self.ledger.last_restored_at() > last_fault_at, "the last fault came too late");
        let past = &self.scene.past;
        let due = &self.due;
        let unseen_deletes_until = self.unseen_deletes_until;
        self.ledger.check(&Finished { past, due, conflicts, unseen_deletes_until });
        let is_only_copy = self.compacted > 0 && !self.scene.is_quiet;
        assert_eq!(self.shell.scratch().len(), usize::from(is_only_copy), "the past of the conflicts stays readable");
        self.shell.assert_no_unfinished_run();
    }

    /// Lets the command run up to the point at which a fault is to hit.
    async fn hold(&mut self, fault: Fault) {
        let stage = *self.random.pick(&[Stage::Request, Stage::Response]);
        self.gate.close_at(match fault {
            Fault::EarlyCompaction => Hold { call: Call::Scan, after: 1, stage: Stage::Request },
            _ => Hold { call: Call::Batch, after: self.random.below(3), stage },
        });
        self.go_on();
        let command = &mut self.command.as_mut().unwrap().0;
        eventually!(self.gate.is_closed() || command.try_wait().unwrap().is_some(), "the command hangs");
        assert!(self.gate.is_closed(), "the command has ended before {fault:?}: {:?}", self.shell.output());
        self.shell.assert_private_scratch();
        self.settle().await;
        self.meddle().await;
    }

    /// Starts the command unless it runs. Writers race with it once its plan's revision is fixed.
    fn go_on(&mut self) {
        if !self.ledger.writes.is_empty() {
            self.race();
        }
        self.command.get_or_insert_with(|| self.shell.start(&self.line));
    }

    async fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::EarlyCompaction | Fault::Compaction => self.compact().await,
            Fault::Kill | Fault::KillAndCompaction => {
                self.command.as_mut().unwrap().0.kill().unwrap();
                assert_eq!(self.ended().await.code, -1);
                self.meddle().await;
                if fault == Fault::KillAndCompaction {
                    self.compact().await;
                }
            }
            Fault::Terminate => {
                signal(self.command.as_ref().unwrap().0.id(), "TERM");
                self.fails_with("interrupted").await;
                assert_eq!(self.shell.scratch().len(), 1, "a compaction must not stop the rerun");
            }
            Fault::LeaderKill => {
                let leader = self.cluster.leader().await;
                self.cluster.members[leader].kill();
                self.cluster.members[leader].start();
            }
            Fault::FullQuota => self.fill_quota().await,
            Fault::Policy => {
                ask(&self.cluster.members[0], &["activate", "guard"]).json();
                let printed = self.fails_with("refused").await;
                let outcome = report(&printed);
                let large = LARGE_KEYS.map(|number| self.scene.key(number));
                assert!(large.eq(BTreeSet::from_iter(keys_in(&outcome["refused"]))), "{printed:?}");
                ask(&self.cluster.members[0], &["off", "guard"]).json();
                self.compact().await;
            }
        }
    }

    async fn fill_quota(&mut self) {
        let mut client = self.cluster.client(0);
        quota(&self.cluster.members[0], &["set", "1MiB"]).json();
        let ballast = kv::put(RACER_MARK, self.random.bytes(256 << 10));
        eventually!(client.kv.put(ballast.clone()).await.is_err(), "the quota refuses nothing");
        let list = AlarmRequest { action: AlarmAction::Get.into(), ..AlarmRequest::default() };
        eventually!(!client.maintenance.alarm(list).await.unwrap().get_ref().alarms.is_empty(), "no alarm is raised");
        self.fails_with("database space exceeded").await;
        // The usual remedy.
        self.compact().await;
        quota(&self.cluster.members[0], &["reset"]).json();
        for alarm in client.maintenance.alarm(list).await.unwrap().into_inner().alarms {
            let action = AlarmAction::Deactivate.into();
            let member_id = alarm.member_id;
            let alarm = alarm.alarm;
            client.maintenance.alarm(AlarmRequest { action, alarm, member_id }).await.unwrap();
        }
    }

    /// Lets the command go on to its failure.
    async fn fails_with(&mut self, reason: &str) -> Printed {
        self.gate.open();
        let printed = self.ended().await;
        let outcome = report(&printed);
        assert!(printed.code == 1 && outcome["finished"] == false, "{printed:?}");
        assert!(outcome["error"].as_str().unwrap().contains(reason), "{printed:?}");
        self.settle().await;
        printed
    }

    async fn ended(&mut self) -> Printed {
        let printed = self.shell.wait(self.command.take().unwrap()).await;
        if printed.err.contains("the history since the plan is compacted") {
            self.unseen_deletes_until = self.compacted;
        }
        printed
    }

    async fn compact(&mut self) {
        let client = self.cluster.client(0);
        let revision = client.put(RACER_MARK, "").await.unwrap_or(self.ledger.revision);
        self.ledger.catch_up(&client).await;
        if revision > self.compacted {
            let request = CompactionRequest { revision, physical: false };
            client.kv.clone().compact(request).await.unwrap();
            self.compacted = revision;
        }
    }

    /// Starts writers through all members. A write may fail, since the ledger tells which were applied.
    fn race(&mut self) {
        for racer in 0..RACERS {
            let mut client = self.cluster.client(racer);
            let draw = || self.scene.racing_write(self.front, &mut self.random);
            let writes: Vec<Request> = std::iter::repeat_with(draw).take(WRITES_PER_RACER).collect();
            self.racers.spawn(async move {
                for write in writes {
                    client.kv.txn(kv::txn([put(RACER_MARK, ""), write])).await.ok();
                }
            });
        }
    }

    /// Waits for the writers and the members, and brings the ledger up to date.
    async fn settle(&mut self) {
        std::mem::take(&mut self.racers).join_all().await;
        for member in &mut self.cluster.members {
            let mut client = member.ready().await;
            eventually!(client.kv.range(kv::get(RACER_MARK)).await.is_ok(), "{} does not read", member.name);
        }
        self.ledger.catch_up(&self.cluster.client(0)).await;
        self.front = self.ledger.restored().map(|key| self.scene.number(key)).max().unwrap_or(0);
    }

    /// Makes the writes that compares alone would miss, and a sure conflict, while the command waits or is down.
    async fn meddle(&mut self) {
        if self.scene.is_quiet {
            return;
        }
        let missing = |key: &Bytes| !self.scene.live.contains_key(key) && !self.ledger.writes.contains_key(key);
        let last: Vec<Bytes> = LAST_KEYS.map(|number| self.scene.key(number)).filter(missing).collect();
        let [taken, fleeting] =
            [0, 1].map(|half| self.random.pick(last.chunks(last.len() / 2).nth(half).unwrap()).clone());
        let mut writes = vec![put(taken, "racer"), put(fleeting.clone(), "racer"), delete(fleeting, "")];
        let restored: Vec<&Bytes> = self.ledger.restored().collect();
        let places = [self.random.number(), self.random.number()];
        if let [Some(updated), Some(deleted)] =
            places.map(|seed| (!restored.is_empty()).then(|| *Random::new(seed).pick(&restored)))
        {
            writes.extend([put(updated.clone(), "racer"), delete(deleted.clone(), "")]);
        }
        let client = self.cluster.client(0);
        for write in writes {
            client.commit([put(RACER_MARK, ""), write]).await;
        }
        self.ledger.catch_up(&client).await;
    }
}

/// Puts the keys of a scene under a prefix of the same length. Returns the revision that has them all.
async fn fill(client: &Client, pairs: &Pairs, prefix: &str) -> i64 {
    let renamed =
        |(key, value): (&Bytes, &Bytes)| put([prefix.as_bytes(), &key[prefix.len()..]].concat(), value.clone());
    for batch in pairs.iter().map(renamed).collect::<Vec<_>>().chunks(128) {
        client.commit(batch.to_vec()).await;
    }
    revision(client).await
}
