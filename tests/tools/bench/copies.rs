//! Benchmark rows for copies of a store: a snapshot, a new member, a restore and a full backup, beside a plain copy.
//!
//! One member has values that compress by half, written in random key order. A client puts 100 small keys a second
//! meanwhile. Both servers are asked for their snapshot by `etcdctl`. Each copy is on the store's disk, and is synced.

mod increments;

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kuorum_proto::etcdserverpb::{MemberPromoteRequest, MemberRemoveRequest};
use kuorum_tests::client::Client;
use kuorum_tests::clock::now;
use kuorum_tests::kv;
use kuorum_tests::member::Member;
use kuorum_tests::process::peak_bytes;
use kuorum_tests::subject::{Subject, isolated, oracle};

use super::large_store::contents::{Contents, Objects};
use super::large_store::steps::{add_learner, compact, until_accepted, wait_for_backup, wait_until_caught_up};
use super::load::{Length, block_on};
use super::report::{Measure, Report, median};
use super::stages::{End, Plan, SETTLE, in_row, process, restart_member, run_load, start_until_get};
use super::traffic::Resource;
use super::upkeep::{CLIENTS, Upkeep, run_beside};
use super::workloads::{Keys, Source};
use super::{restore, servers};

/// The largest value that a [`Source`] draws.
pub(crate) const VALUE_BYTES_MAX: usize = 32 << 10;
const SMALL_PUT: Puts = Puts { per_second: 100, value_bytes: 256 };
/// The keys of the steady puts.
const STEADY_KEYS: Keys = Keys { prefix: "/bench/w/", count: 10_000 };

const PLAIN: &str = "copies: plain copy of the directory";
const SNAPSHOT: &str = "copies: snapshot";
const NEW_MEMBER: &str = "copies: new member until it has caught up";
const RESTORE: &str = "copies: restore until the first get";
const BACKUP: &str = "copies: full backup to a directory";
const WRITERS_ALONE: &str = "copies: saturating writers without a backup";
const WRITERS_BESIDE: &str = "copies: saturating writers during a backup";

#[derive(Clone, Copy)]
struct Puts {
    per_second: u32,
    value_bytes: usize,
}

/// One server's store, and the place of its copies.
struct Original<'a> {
    plan: &'a Plan,
    member: Member,
    keys: Keys,
    place: tempfile::TempDir,
}

/// Runs the wanted rows on each server in turn.
///
/// # Errors
/// A sentence naming the row and what went wrong in it.
pub(crate) fn run(plan: &Plan, report: &mut Report) -> Result<(), String> {
    let rows = [PLAIN, SNAPSHOT, NEW_MEMBER, RESTORE, BACKUP, WRITERS_ALONE, WRITERS_BESIDE];
    if rows.iter().any(|row| plan.wants(row)) {
        let (megabytes, value_bytes) = (plan.copies_bytes / 1_000_000, plan.copies_value_bytes);
        report.say(format!("copies: {megabytes} MB in values of {value_bytes} bytes."));
        for subject in plan.subjects() {
            Original::fill(plan, &subject)?.measure(report)?;
        }
    }
    increments::run(plan, report)
}

impl<'a> Original<'a> {
    fn fill(plan: &'a Plan, subject: &Subject) -> Result<Self, String> {
        let (member, value_bytes) = (servers::member(subject, None), plan.copies_value_bytes);
        let keys = Keys { prefix: "/bench/c/", count: (plan.copies_bytes / value_bytes as u64).max(1) };
        let mut objects = Objects::all_of(Resource { keys, value_bytes }, plan.seed);
        run_load(&member, CLIENTS, &mut objects, Length::Whole).map_err(in_row("copies", &member))?;
        let place = tempfile::tempdir().map_err(|error| format!("no room for copies: {error}"))?;
        Ok(Self { plan, member, keys, place })
    }

    fn measure(&mut self, report: &mut Report) -> Result<(), String> {
        let plan = self.plan;
        self.time(PLAIN, report, Self::copy_plainly)?;
        let snapshot = self.time(SNAPSHOT, report, Self::save_snapshot)?;
        if snapshot.is_none() && plan.wants(RESTORE) {
            self.save_snapshot()?;
        }
        self.time(RESTORE, report, Self::restore)?;
        self.time(NEW_MEMBER, report, Self::add_member)?;
        let wants_writers = plan.wants(WRITERS_ALONE) || plan.wants(WRITERS_BESIDE);
        if self.member.subject.is_etcd || !(plan.wants(BACKUP) || wants_writers) {
            return Ok(());
        }
        self.begin_backups().map_err(in_row(BACKUP, &self.member))?;
        if let Some((backup, snapshot)) = self.time(BACKUP, report, Self::back_up)?.zip(snapshot) {
            report.say(format!("{BACKUP}: {:.2} of the snapshot's time.", backup / snapshot));
        }
        if wants_writers { self.saturate(report).map_err(in_row(WRITERS_BESIDE, &self.member)) } else { Ok(()) }
    }

    /// Measures a row, if it is wanted. Returns its median in seconds.
    fn time(
        &self,
        row: &str,
        report: &mut Report,
        copy: fn(&Self) -> Result<Duration, String>,
    ) -> Result<Option<f64>, String> {
        let mut times = Vec::new();
        for _ in (0..self.plan.alternations).filter(|_| self.plan.wants(row)) {
            // The write-back of one turn must not slow the next.
            rustix::fs::sync();
            std::thread::sleep(SETTLE);
            let took = under_puts(&self.member, SMALL_PUT, || copy(self)).map_err(in_row(row, &self.member))?;
            report.add(row, self.member.subject.name, Measure::of_wait(took, peak_bytes(process(&self.member))));
            times.push(took.as_secs_f64());
        }
        // Kuorum comes last, so the row is whole now.
        if !self.member.subject.is_etcd {
            report.print_row(row);
        }
        Ok(median(times))
    }

    /// Files may vanish meanwhile, so the exit code of `cp` does not count.
    fn copy_plainly(&self) -> Result<Duration, String> {
        let (begun, copy) = (now(), self.place.path().join("plain"));
        let mut cp = Command::new("cp");
        cp.arg("-r").arg(self.member.data_dir()).arg(&copy).output().map_err(|error| format!("cp: {error}"))?;
        rustix::fs::sync();
        let took = now() - begun;
        std::fs::remove_dir_all(&copy).map_err(|error| format!("{}: {error}", copy.display()))?;
        Ok(took)
    }

    fn save_snapshot(&self) -> Result<Duration, String> {
        let path = self.place.path().join("snapshot");
        // The first turn has none.
        std::fs::remove_file(&path).ok();
        let mut save = isolated(oracle("etcdctl"));
        time_command(save.args(["snapshot", "save", "--endpoints", &self.member.endpoint()]).arg(path))
    }

    fn restore(&self) -> Result<Duration, String> {
        let (mut restored, begun) = (Member::new(&self.member.subject, &servers::FLAGS), now());
        restore::restore(&restored, &self.place.path().join("snapshot"))?;
        start_until_get(&mut restored, self.keys, self.plan.seed)?;
        let took = now() - begun;
        self.check_keys(&restored).map(|()| took)
    }

    fn add_member(&self) -> Result<Duration, String> {
        let (mut joining, id) = add_learner(&self.member)?;
        let begun = now();
        joining.start();
        block_on(wait_until_caught_up(&mut joining, &self.member))?;
        let took = now() - begun;
        if !self.member.subject.is_etcd {
            until_accepted(async || self.member.client().cluster.member_promote(MemberPromoteRequest { id }).await)?;
            Contents::of(&self.member, self.keys)?.check(&joining, self.keys)?;
        }
        until_accepted(async || self.member.client().cluster.member_remove(MemberRemoveRequest { id }).await)?;
        Ok(took)
    }

    /// A copy that loses keys would look fast.
    fn check_keys(&self, copy: &Member) -> Result<(), String> {
        let count = block_on(async { Ok(copy.client().count(kv::range(self.keys.prefix, self.keys.end())).await) })?;
        if count.unsigned_abs() == self.keys.count { Ok(()) } else { Err(format!("the copy has {count} keys")) }
    }

    /// Waits until the first backup is verified. No further verification is due for a while then.
    fn begin_backups(&mut self) -> Result<(), String> {
        std::fs::remove_file(self.place.path().join("snapshot")).ok();
        self.member.flags.push(format!("--backup-dir={}", self.place.path().display()));
        restart_member(&mut self.member, End::Terminated, self.keys, self.plan.seed)?;
        wait_for_backup(&self.member, "verified")
    }

    fn back_up(&self) -> Result<Duration, String> {
        back_up_fully(&self.member.subject.binary, self.member.client_port)
    }

    /// Turns without a backup stand before and after each one. A compaction keeps the store from growing.
    fn saturate(&self, report: &mut Report) -> Result<(), String> {
        let (mut alone, mut beside) = (Vec::new(), Vec::new());
        for turn in 0..=2 * self.plan.alternations {
            let (row, upkeep, rates) = match turn % 2 {
                0 => (WRITERS_ALONE, Upkeep::Nothing, &mut alone),
                _ => (WRITERS_BESIDE, Upkeep::FullBackup, &mut beside),
            };
            compact(&self.member)?;
            let source = Source::new(STEADY_KEYS, self.plan.seed);
            let (run, took) = run_beside(&self.member, CLIENTS, source, upkeep, self.plan)?;
            if row == WRITERS_BESIDE {
                report.say(format!("{row}: the backup took {took:.1?}."));
            }
            let measure = Measure::of(&run);
            rates.extend(measure.per_second);
            report.add(row, self.member.subject.name, measure);
        }
        [WRITERS_ALONE, WRITERS_BESIDE].iter().for_each(|row| report.print_row(row));
        let (alone, beside) = median(alone).zip(median(beside)).ok_or("no turn was run")?;
        report.say(format!("{WRITERS_BESIDE}: {:.2} of their rate without.", beside / alone));
        Ok(())
    }
}

/// Runs `kuorum backup now --full`.
pub(crate) fn back_up_fully(binary: &Path, port: u16) -> Result<Duration, String> {
    time_command(isolated(binary).args(["backup", "now", "--full", &format!("--endpoints=127.0.0.1:{port}")]))
}

fn time_command(command: &mut Command) -> Result<Duration, String> {
    let begun = now();
    let output = command.output().map_err(|error| format!("{}: {error}", command.get_program().display()))?;
    if output.status.success() { Ok(now() - begun) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

/// Runs a job while a client puts at a steady rate, however long each put takes.
fn under_puts<T>(member: &Member, puts: Puts, job: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    /// A server that falls this far behind slows the client down.
    const IN_FLIGHT_MAX: usize = 1_000;
    let (endpoint, is_over) = (member.endpoint(), AtomicBool::new(false));
    let put_steadily = async || {
        let (client, mut in_flight) = (Client::new(&endpoint), tokio::task::JoinSet::new());
        let mut source = Source::with_values_of(puts.value_bytes, STEADY_KEYS, 1);
        let mut ticks = tokio::time::interval(Duration::from_secs(1) / puts.per_second);
        while !is_over.load(Ordering::Acquire) {
            ticks.tick().await;
            let value = source.values.draw(&mut source.random);
            let (mut kv, put) = (client.kv.clone(), kv::put(source.any_key(), value));
            in_flight.spawn(async move { kv.put(put).await.map(drop) });
            let ended = if in_flight.len() < IN_FLIGHT_MAX { None } else { in_flight.join_next().await };
            let mut ended = ended.into_iter().chain(std::iter::from_fn(|| in_flight.try_join_next())).flatten();
            ended.try_for_each(|put| put.map_err(|status| format!("a put failed: {status}")))?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let client = scope.spawn(|| block_on(put_steadily()));
        let outcome = job();
        is_over.store(true, Ordering::Release);
        let puts = client.join().expect("the client does not panic");
        // etcd lets puts time out while its disk is busy. Kuorum must not.
        if member.subject.is_etcd { outcome } else { puts.and(outcome) }
    })
}
