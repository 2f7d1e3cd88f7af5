//! The steps that are measured on one large store.

use std::fs::File;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kuorum_proto::etcdserverpb::{CompactionRequest, MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest};
use kuorum_tests::clock::{Deadline, now};
use kuorum_tests::http1::Answer;
use kuorum_tests::member::Member;
use kuorum_tests::process::{KillOnDrop, Process, peak_bytes};
use kuorum_tests::subject::Subject;
use rustix::fs::{Advice, fadvise};
use tempfile::TempDir;

use super::contents::{Contents, Objects, revision};
use crate::clusters;
use crate::lag;
use crate::load::{Length, Target, block_on};
use crate::report::mebibytes;
use crate::restore;
use crate::servers;
use crate::stages::{End, Plan, SETTLE, process, restart_member, run_load, start_until_get};
use crate::traffic::{Duty, Resource, Trial};
use crate::upkeep::CLIENTS;

/// The nodes of the cluster. They make about 300 writes a second, with 2 MB.
const NODES: u32 = 1_000;
/// The compaction covers one update for each this many bytes of the large store, in the small one too.
const BYTES_PER_UPDATE: u64 = 1_000_000;
/// The restarts, of which the median counts.
const RESTARTS: usize = 3;
/// A call or an event of the traffic that takes longer fails the step.
const LAG_MAX: Duration = Duration::from_secs(20);
/// A step that takes longer counts as a hang.
const STEP_TIME_MAX: Duration = Duration::from_hours(6);
/// A change of the members is refused until they have been connected for some seconds.
const ACCEPTED_WITHIN: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);
const SLOW_POLL: Duration = Duration::from_millis(250);

/// The cost of a step.
pub(super) struct Cost {
    pub(super) took: Duration,
    /// The most memory that any of its processes has had since its start.
    pub(super) peak_bytes: u64,
    /// A sentence for below the table.
    pub(super) remark: String,
}

/// Whether the traffic has the API servers' compactions.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Compactions {
    Regular,
    None,
}

pub(super) struct LargeStore<'a> {
    plan: &'a Plan,
    member: Member,
    pods: Resource,
    /// The directory of the backup and the snapshot.
    copies: TempDir,
    /// The data that the snapshot has, once it is saved.
    saved: Option<Contents>,
}

impl<'a> LargeStore<'a> {
    /// Starts an empty member, for values of this total size.
    pub(super) fn start(plan: &'a Plan, bytes: u64) -> Result<Self, String> {
        let copies = tempfile::tempdir().map_err(|error| format!("no room for copies: {error}"))?;
        let pods = lag::pods(bytes / lag::POD_BYTES as u64);
        Ok(Self { plan, member: servers::member(&Subject::shipped(), None), pods, copies, saved: None })
    }

    pub(super) fn log_tail(&self) -> String {
        self.member.log_tail()
    }

    /// Writes each key of the traffic once.
    pub(super) fn load(&self) -> Result<Cost, String> {
        let begun = now();
        let mut filled = Vec::new();
        for resource in self.traffic(Compactions::None).roles.iter().map(|role| role.resource) {
            if resource.keys.count > 0 && !filled.contains(&resource.keys.prefix) {
                filled.push(resource.keys.prefix);
                run_load(&self.member, CLIENTS, &mut Objects::all_of(resource, self.plan.seed), Length::Whole)?;
            }
        }
        let took = now() - begun;
        // Otherwise a later step would pay for the one compaction that covers the whole store.
        compact(&self.member)?;
        let disk_bytes = block_on(async { Ok(self.member.client().status().await.db_size) })?;
        let remark = format!("the store has {:.0} MiB on disk", mebibytes(disk_bytes.unsigned_abs()));
        Ok(self.cost(took, remark))
    }

    /// Updates some pods, and compacts physically.
    pub(super) fn compact(&self) -> Result<Cost, String> {
        let mut updates = Objects::some_of(self.pods, self.plan.large_store_bytes / BYTES_PER_UPDATE, self.plan.seed);
        run_load(&self.member, CLIENTS, &mut updates, Length::Whole)?;
        self.time_under_traffic(Compactions::None, || compact(&self.member))
    }

    /// Kills the member in the middle of the traffic, and starts it.
    pub(super) fn restart(&mut self) -> Result<Cost, String> {
        let mut times = Vec::new();
        for _ in 0..RESTARTS {
            let trial = self.traffic(Compactions::Regular);
            let target = Target::of([&self.member]);
            std::thread::scope(|scope| {
                let traffic = scope.spawn(|| trial.run(&target));
                std::thread::sleep(self.plan.warm_up + self.plan.measured);
                let has_failed_early = traffic.is_finished();
                self.member.kill();
                let ended = traffic.join().expect("the clients do not panic");
                if has_failed_early { ended.map(drop) } else { Ok(()) }
            })?;
            times.push(start_until_get(&mut self.member, self.pods.keys, self.plan.seed)?);
        }
        let remark = format!("the restarts took {times:.2?}");
        times.sort();
        Ok(self.cost(times[RESTARTS / 2], remark))
    }

    /// Adds a learner, and waits until it has caught up. Then promotes it, checks its data, and removes it.
    pub(super) fn add_member(&self) -> Result<Cost, String> {
        let leader = &self.member;
        let (mut joining, id) = add_learner(leader)?;
        let cost = self.time_under_traffic(Compactions::Regular, || {
            joining.start();
            block_on(wait_until_caught_up(&mut joining, leader))
        })?;
        until_accepted(async || leader.client().cluster.member_promote(MemberPromoteRequest { id }).await)?;
        Contents::of(leader, self.pods.keys)?.check(&joining, self.pods.keys)?;
        let peak_bytes = cost.peak_bytes.max(peak_bytes(process(&joining)));
        until_accepted(async || leader.client().cluster.member_remove(MemberRemoveRequest { id }).await)?;
        Ok(Cost { peak_bytes, ..cost })
    }

    /// Gives the member a backup directory, and waits for its first backup. Then takes the directory away.
    pub(super) fn back_up(&mut self) -> Result<Cost, String> {
        let dir = self.copies.path().join("backups");
        let unusable = |error: std::io::Error| format!("{}: {error}", dir.display());
        std::fs::create_dir(&dir).map_err(unusable)?;
        self.member.flags.push(format!("--backup-dir={}", dir.display()));
        restart_member(&mut self.member, End::Terminated, self.pods.keys, self.plan.seed)?;
        let cost = self.time_under_traffic(Compactions::Regular, || wait_for_backup(&self.member, "whole"))?;
        self.member.flags.pop();
        // The kill ends the verification too, which needs the space of another store.
        restart_member(&mut self.member, End::Killed, self.pods.keys, self.plan.seed)?;
        std::fs::remove_dir_all(&dir).map_err(unusable)?;
        Ok(cost)
    }

    /// Saves a snapshot as a client does. No compaction runs, so it has the revision from before the step.
    pub(super) fn save_snapshot(&mut self) -> Result<Cost, String> {
        // The hash at a compacted revision is not that of a later read.
        run_load(&self.member, 1, &mut Objects::some_of(self.pods, 1, self.plan.seed), Length::Whole)?;
        self.saved = Some(Contents::of(&self.member, self.pods.keys)?);
        self.time_under_traffic(Compactions::None, || block_on(restore::save(&self.member, &self.snapshot_path())))
    }

    /// Replaces the member by one that is restored from the snapshot, and checks its data.
    pub(super) fn restore(&mut self) -> Result<Cost, String> {
        let saved = self.saved.take().ok_or("no snapshot was saved")?;
        let path = self.snapshot_path();
        let unusable = |error: std::io::Error| format!("{}: {error}", path.display());
        self.member = Member::new(&self.member.subject, &servers::FLAGS);
        // Otherwise only the small snapshot would come from the page cache.
        let evict = |file: File| Ok(fadvise(&file, 0, None, Advice::DontNeed)?);
        File::open(&path).and_then(evict).map_err(unusable)?;
        std::thread::sleep(SETTLE);
        let begun = now();
        let restore_peak_bytes = self.run_restore()?;
        let restoring = now() - begun;
        let starting = start_until_get(&mut self.member, self.pods.keys, self.plan.seed)?;
        let remark = format!("the restore took {restoring:.1?}, and the start {starting:.1?}");
        let cost = self.cost(restoring + starting, remark);
        std::fs::remove_file(&path).map_err(unusable)?;
        saved.check(&self.member, self.pods.keys)?;
        Ok(Cost { peak_bytes: cost.peak_bytes.max(restore_peak_bytes), ..cost })
    }

    /// Runs `kuorum snapshot restore`. Returns its peak memory.
    fn run_restore(&self) -> Result<u64, String> {
        let failed = |error: std::io::Error| format!("the restore: {error}");
        let log = File::create(self.member.log_path()).map_err(failed)?;
        let mut command = restore::command(&self.member, &self.snapshot_path());
        let mut child = KillOnDrop(command.stdout(Stdio::null()).stderr(log).spawn().map_err(failed)?);
        let mut bytes = 0;
        loop {
            bytes = bytes.max(peak_bytes(Process(child.0.id())));
            match child.0.try_wait().map_err(failed)? {
                Some(status) if status.success() => return Ok(bytes),
                Some(status) => return Err(format!("the restore ended with {status}")),
                None => std::thread::sleep(POLL),
            }
        }
    }

    fn snapshot_path(&self) -> PathBuf {
        self.copies.path().join("snapshot")
    }

    fn cost(&self, took: Duration, remark: String) -> Cost {
        Cost { took, peak_bytes: peak_bytes(process(&self.member)), remark }
    }

    /// The traffic of Kubernetes, with its updates spread over all pods. A list of them would grow with the store.
    fn traffic(&self, compactions: Compactions) -> Trial {
        let mut roles = lag::kubernetes(self.plan, NODES).roles;
        roles.retain(|role| match role.duties[..] {
            [Duty::Relist] => false,
            [Duty::CompactEvery(_)] => compactions == Compactions::Regular,
            _ => true,
        });
        for role in roles.iter_mut().filter(|role| role.resource.keys.prefix == self.pods.keys.prefix) {
            role.resource = self.pods;
        }
        Trial { roles, warm_up: Duration::ZERO, measured: STEP_TIME_MAX, lag_max: LAG_MAX, seed: self.plan.seed }
    }

    /// Measures a job. The traffic begins a little before it, and ends with it.
    fn time_under_traffic(
        &self,
        compactions: Compactions,
        job: impl FnOnce() -> Result<(), String>,
    ) -> Result<Cost, String> {
        let trial = self.traffic(compactions);
        let target = Target::of([&self.member]);
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let traffic = scope.spawn(|| trial.run_until(&target, &is_over));
            std::thread::sleep(self.plan.warm_up);
            let begun = now();
            let done = job().map(|()| now() - begun);
            is_over.store(true, Ordering::Release);
            let outcome = traffic.join().expect("the clients do not panic");
            let took = done?;
            let outcome = outcome.map_err(|problem| format!("the traffic failed: {problem}"))?;
            let longest = Duration::from_micros(outcome.latencies.write.max());
            Ok(self.cost(took, format!("{}; the longest write took {longest:.1?}", lag::summary(&outcome))))
        })
    }
}

/// Compacts at the current revision, and waits until that is done on disk.
pub(crate) fn compact(member: &Member) -> Result<(), String> {
    let request = CompactionRequest { revision: revision(member)?, physical: true };
    block_on(async { member.client().kv.compact(request).await.map(drop).map_err(|status| status.to_string()) })
}

/// Returns a learner that is not started yet, and its id.
pub(crate) fn add_learner(leader: &Member) -> Result<(Member, u64), String> {
    let mut joining = Member::new(&leader.subject, &servers::FLAGS);
    joining.name = "joining".to_owned();
    let members = [leader, &joining].map(|member| format!("{}={}", member.name, member.peer_url()));
    joining.flags.push(format!("--initial-cluster={}", members.join(",")));
    joining.flags.push("--initial-cluster-state=existing".to_owned());
    let request = MemberAddRequest { peer_ur_ls: vec![joining.peer_url()], is_learner: true };
    let added = until_accepted(async || leader.client().cluster.member_add(request.clone()).await)?;
    Ok((joining, added.into_inner().member.ok_or("no member was added")?.id))
}

/// Repeats a change of the members until the leader accepts it.
pub(crate) fn until_accepted<T>(change: impl AsyncFn() -> Result<T, tonic::Status>) -> Result<T, String> {
    let deadline = Deadline::after(ACCEPTED_WITHIN);
    block_on(async {
        loop {
            match change().await {
                Err(_) if !deadline.has_passed() => tokio::time::sleep(SLOW_POLL).await,
                outcome => return outcome.map_err(|status| status.to_string()),
            }
        }
    })
}

/// Waits until a member has the revision that the leader had a moment before.
pub(crate) async fn wait_until_caught_up(joining: &mut Member, leader: &Member) -> Result<(), String> {
    let deadline = Deadline::after(STEP_TIME_MAX);
    let leader = leader.client();
    while joining.is_running() && !deadline.has_passed() {
        let goal = clusters::revision(&leader).await;
        tokio::time::sleep(POLL).await;
        // Opens a new connection each time, because the member may not listen yet.
        if goal.is_some() && clusters::revision(&joining.client()).await >= goal {
            return Ok(());
        }
    }
    Err(format!("the new member has not caught up:\n{}", joining.log_tail()))
}

/// Waits for the backup that a member takes by itself, when it finds its target empty, to reach this state.
pub(crate) fn wait_for_backup(member: &Member, state: &str) -> Result<(), String> {
    let deadline = Deadline::after(STEP_TIME_MAX);
    while !deadline.has_passed() {
        let metrics = Answer::ask(member.client_port, "GET", "/metrics", "", b"").text();
        let is_set = |name: &str| metrics.lines().any(|line| line.starts_with(name) && !line.ends_with(" 0"));
        if is_set("kuorum_backup_failures_total") {
            return Err("the backup failed".to_owned());
        }
        if is_set(&format!("kuorum_backup_revision{{state=\"{state}\"}}")) {
            return Ok(());
        }
        std::thread::sleep(SLOW_POLL);
    }
    Err("no backup was taken".to_owned())
}
