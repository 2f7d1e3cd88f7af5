//! The rows, grouped into stages. Each stage starts both servers anew, fills them with the same content, and measures
//! its rows in turn, first etcd, then Kuorum, then etcd again.

use std::time::Duration;

use kuorum_proto::etcdserverpb::CompactionRequest;
use kuorum_tests::certificates::Secured;
use kuorum_tests::clock::Deadline;
use kuorum_tests::member::Member;
use kuorum_tests::process::{Process, resident_bytes};
use kuorum_tests::subject::Subject;

use super::clusters;
use super::large_values;
use super::load::{self, Endpoint, Length, Run, Target, Workload, block_on};
use super::plugins;
use super::profile::Recording;
use super::report::{Measure, Report};
use super::servers;
use super::upkeep;
use super::watchers::{self, Audience};
use super::workloads::{Count, Fill, Keys, Mixed, Puts, Reads, Source, Updates};

/// The pause between two turns, so that late writes of one server do not count for the other.
pub(crate) const SETTLE: Duration = Duration::from_millis(300);
/// The number of clients that fill a store.
pub(crate) const FILLING_CLIENTS: usize = 500;

/// The sizes and times of a run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) alternations: usize,
    pub(crate) warm_up: Duration,
    pub(crate) measured: Duration,
    /// The number of keys for the reading rows.
    pub(crate) read_keys: u64,
    /// The number of keys in the large store.
    pub(crate) large_keys: u64,
    /// The size of the values in the larger store of [`super::large_store`].
    pub(crate) large_store_bytes: u64,
    /// The number of revisions that the compaction removes.
    pub(crate) old_revisions: u64,
    /// The entries that a member misses in its long pause. Servers keep some 15,000, and this is more.
    pub(crate) missed_entries: u64,
    /// The number of keys for the maintenance rows.
    pub(crate) upkeep_keys: u64,
    pub(crate) upkeep_value_bytes: usize,
    /// The number of clients that put during maintenance.
    pub(crate) upkeep_clients: usize,
    /// The size of all values in the rows of [`super::copies`], and that of one.
    pub(crate) copies_bytes: u64,
    pub(crate) copies_value_bytes: usize,
    /// The number of keys in the largest row of watch lag.
    pub(crate) pods: u64,
    /// The length of a turn in the rows of [`super::sustained`], the keys of its puts, and the turns of each server.
    pub(crate) sustained: Duration,
    pub(crate) sustained_keys: u64,
    pub(crate) sustained_turns: usize,
    /// Whether all those keys are written before a turn.
    pub(crate) fills_sustained: bool,
    pub(crate) seed: u64,
    /// Runs only rows whose name contains one of these texts, if there are any. `^` and `$` stand for the ends of a name.
    pub(crate) only: Vec<String>,
    /// Leaves out etcd.
    pub(crate) kuorum_alone: bool,
    /// Draws a flame graph of each row that runs for a fixed time.
    pub(crate) profile: bool,
    /// Writes the results into the manual.
    pub(crate) writes_figures: bool,
    /// The certificates that both servers demand of clients. Then only rows of one member run.
    pub(crate) secured: Option<Secured>,
}

impl Plan {
    pub(crate) fn set_turns(&mut self, turns: usize) {
        self.alternations = turns;
        self.sustained_turns = turns;
    }

    pub(crate) fn leave_out_etcd(&mut self) {
        self.kuorum_alone = true;
        self.set_turns(1);
    }

    pub(crate) fn wants(&self, row: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| format!("^{row}$").contains(only.as_str()))
    }

    pub(crate) fn length(&self) -> Length {
        Length::Time { warm_up: self.warm_up, measured: self.measured }
    }

    /// Runs `row` on a member. Draws a flame graph meanwhile if the plan says so.
    pub(crate) fn profiled<T>(
        &self,
        row: &str,
        member: &Member,
        run: impl FnOnce() -> Result<T, String>,
    ) -> Result<T, String> {
        self.profiled_for(self.warm_up + self.measured, row, member, run)
    }

    /// Like [`Plan::profiled`], for a row of another length.
    pub(crate) fn profiled_for<T>(
        &self,
        time: Duration,
        row: &str,
        member: &Member,
        run: impl FnOnce() -> Result<T, String>,
    ) -> Result<T, String> {
        if !self.profile {
            return run();
        }
        let recording = Recording::start(process(member), row, time)?;
        let result = run()?;
        eprintln!("drawn as {}", recording.draw()?.display());
        Ok(result)
    }

    pub(crate) fn subjects(&self) -> Vec<Subject> {
        let etcd = (!self.kuorum_alone).then(Subject::etcd);
        etcd.into_iter().chain([Subject::shipped()]).collect()
    }
}

/// A row with one workload.
pub(crate) struct Row {
    pub(crate) name: String,
    pub(crate) clients: usize,
    pub(crate) workload: Box<dyn Fn(Source) -> Box<dyn Workload>>,
}

impl Row {
    pub(crate) fn new<W: Workload + 'static>(
        name: &str,
        clients: usize,
        workload: impl Fn(Source) -> W + 'static,
    ) -> Row {
        Row { name: name.to_owned(), clients, workload: Box::new(move |source| Box::new(workload(source))) }
    }
}

/// Runs all stages with a wanted row.
///
/// # Errors
/// Returns a sentence that names the row and the problem.
pub(crate) fn run(plan: &Plan, report: &mut Report) -> Result<(), String> {
    let written = Keys { prefix: "/bench/w/", count: 10_000 };
    run_stage(plan, report, written, writes())?;
    let read = Keys { prefix: "/bench/r/", count: plan.read_keys };
    run_stage(plan, report, read, reads(plan.read_keys))?;
    measure_watches(plan, report)?;
    measure_large(plan, report)?;
    measure_compaction(plan, report)?;
    if plan.secured.is_some() {
        return Ok(());
    }
    clusters::run(plan, report)?;
    super::sustained::run(plan, report)?;
    super::consistent_reads::run(plan, report)?;
    super::tail::run(plan, report)?;
    super::sites::run(plan, report)?;
    large_values::run(plan, report)?;
    super::lag::run(plan, report)?;
    plugins::run(plan, report)?;
    super::cold_reads::run(plan, report)?;
    upkeep::run(plan, report)?;
    super::restore::run(plan, report)?;
    super::undo::run(plan, report)?;
    super::browse::run(plan, report)?;
    upkeep::run_backup(plan, report)?;
    super::copies::run(plan, report)?;
    super::large_store::run(plan, report)
}

fn writes() -> Vec<Row> {
    let mut rows = Vec::new();
    for (clients, named) in [(1, "1 client"), (100, "100 clients"), (1_000, "1,000 clients")] {
        rows.push(Row::new(&format!("put, {named}"), clients, |source| Puts { source, left: u64::MAX }));
        rows.push(Row::new(&format!("txn compare+put, {named}"), clients, move |source| Updates::new(source, clients)));
    }
    rows.push(Row::new("mixed 80/20, 100 clients", 100, |source| {
        Mixed(Reads { source, span: 1, serializable: false })
    }));
    rows
}

fn reads(keys: u64) -> Vec<Row> {
    let get = |serializable| move |source| Reads { source, span: 1, serializable };
    let range = |span: u64| move |source| Reads { source, span, serializable: false };
    vec![
        Row::new("linearizable get, 100 clients", 100, get(false)),
        Row::new("serializable get, 100 clients", 100, get(true)),
        Row::new("range of 10 keys, 100 clients", 100, range(10)),
        Row::new("range of 1,000 keys, 10 clients", 10, range(1_000)),
        Row::new("range of 10,000 keys, 1 client", 1, range(10_000)),
        Row::new(&format!("count of {} keys, 10 clients", thousands(keys)), 10, |source| Count(source.keys)),
    ]
}

/// Runs a stage whose rows each take a fixed time on the same content.
fn run_stage(plan: &Plan, report: &mut Report, keys: Keys, rows: Vec<Row>) -> Result<(), String> {
    let rows: Vec<Row> = rows.into_iter().filter(|row| plan.wants(&row.name)).collect();
    if rows.is_empty() {
        return Ok(());
    }
    let mut members = start(plan);
    for member in &mut members {
        fill(member, keys, plan.seed)?;
    }
    for row in rows {
        for turn in 0..plan.alternations {
            for member in &members {
                std::thread::sleep(SETTLE);
                let mut workload = (row.workload)(Source::new(keys, plan.seed + u64::try_from(turn).unwrap_or(0)));
                let run = || run_load(member, row.clients, workload.as_mut(), plan.length());
                let run = plan.profiled(&row.name, member, run);
                report.add(&row.name, member.subject.name, Measure::of(&run.map_err(in_row(&row.name, member))?));
            }
        }
        report.print_row(&row.name);
    }
    Ok(())
}

fn measure_watches(plan: &Plan, report: &mut Report) -> Result<(), String> {
    let keys = Keys { prefix: "/bench/e/", count: 10_000 };
    let prefix = Audience { watchers: 1_000, own_keys: false, keys };
    let own_keys = Audience { watchers: 10_000, own_keys: true, keys };
    let rows = [("events to 1,000 watchers of one prefix", prefix), ("events to 10,000 watchers of a key", own_keys)];
    for (name, audience) in rows {
        if !plan.wants(name) {
            continue;
        }
        let members = start(plan);
        for turn in 0..plan.alternations {
            for member in &members {
                std::thread::sleep(SETTLE);
                let mut source = Source::new(keys, plan.seed + u64::try_from(turn).unwrap_or(0));
                let endpoint = Endpoint::of(member);
                let process = process(member);
                let run = || watchers::run(&endpoint, process, audience, &mut source, plan.warm_up, plan.measured);
                let run = plan.profiled(name, member, run);
                report.add(name, member.subject.name, Measure::of(&run.map_err(in_row(name, member))?));
            }
        }
        report.print_row(name);
    }
    Ok(())
}

/// Runs the rows of the large store, with its load, memory, counts and restarts.
fn measure_large(plan: &Plan, report: &mut Report) -> Result<(), String> {
    let keys = Keys { prefix: "/bench/l/", count: plan.large_keys };
    let count = thousands(plan.large_keys);
    let [load, counting, putting, restart, recovery, replay] = [
        format!("load of {count} keys, {FILLING_CLIENTS} clients"),
        format!("count of all {count} keys, 1 client"),
        format!("put, 100 clients, on {count} keys"),
        format!("restart on {count} keys until the first get"),
        format!("restart after kill -9 on {count} keys until the first get"),
        format!("restart after kill -9 under puts of 100 clients on {count} keys until the first get"),
    ];
    if ![&load, &counting, &putting, &restart, &recovery, &replay].into_iter().any(|row| plan.wants(row)) {
        return Ok(());
    }
    let mut members = start(plan);
    for member in &mut members {
        let run = fill(member, keys, plan.seed).map_err(in_row(&load, member))?;
        report.add(&load, member.subject.name, Measure::of(&run));
    }
    report.print_row(&load);
    for _ in 0..plan.alternations {
        for member in &members {
            let run = run_load(member, 1, &mut Count(keys), plan.length()).map_err(in_row(&counting, member))?;
            report.add(&counting, member.subject.name, Measure::of(&run));
        }
    }
    report.print_row(&counting);
    for (row, end) in [(&restart, End::Terminated), (&recovery, End::Killed)] {
        for _ in 0..plan.alternations {
            for member in &mut members {
                let took = restart_member(member, end, keys, plan.seed).map_err(in_row(row, member))?;
                report.add(row, member.subject.name, Measure::of_wait(took, resident_bytes(&[process(member)])));
            }
        }
        report.print_row(row);
    }
    for _ in 0..plan.alternations {
        for member in &members {
            let mut puts = Puts { source: Source::new(keys, plan.seed), left: u64::MAX };
            let run = run_load(member, 100, &mut puts, plan.length()).map_err(in_row(&putting, member))?;
            report.add(&putting, member.subject.name, Measure::of(&run));
        }
    }
    report.print_row(&putting);
    for _ in 0..plan.alternations {
        for member in &mut members {
            kill_under_puts(member, 100, Source::new(keys, plan.seed), plan).map_err(in_row(&replay, member))?;
            let took = restart_member(member, End::Killed, keys, plan.seed).map_err(in_row(&replay, member))?;
            report.add(&replay, member.subject.name, Measure::of_wait(took, resident_bytes(&[process(member)])));
        }
    }
    report.print_row(&replay);
    Ok(())
}

/// The way in which a member ends before its restart.
#[derive(Clone, Copy)]
pub(crate) enum End {
    Terminated,
    Killed,
}

/// Measures puts during a compaction of many old revisions, and the same puts without one.
fn measure_compaction(plan: &Plan, report: &mut Report) -> Result<(), String> {
    let old = thousands(plan.old_revisions);
    let with = format!("put, 100 clients, while {old} revisions are compacted");
    let without = "put, 100 clients, on the same store before".to_owned();
    if !plan.wants(&with) && !plan.wants(&without) {
        return Ok(());
    }
    let keys = Keys { prefix: "/bench/c/", count: 100_000 };
    let mut members = start(plan);
    for member in &mut members {
        let mut puts = Puts { source: Source::new(keys, plan.seed), left: plan.old_revisions };
        run_load(member, FILLING_CLIENTS, &mut puts, Length::Whole).map_err(in_row(&with, member))?;
    }
    for member in &members {
        let puts = || Puts { source: Source::new(keys, plan.seed), left: u64::MAX };
        let run = run_load(member, 100, &mut puts(), plan.length()).map_err(in_row(&without, member))?;
        report.add(&without, member.subject.name, Measure::of(&run));
        compact(member).map_err(in_row(&with, member))?;
        let length = Length::Time { warm_up: Duration::ZERO, measured: plan.measured };
        let run = run_load(member, 100, &mut puts(), length).map_err(in_row(&with, member))?;
        report.add(&with, member.subject.name, Measure::of(&run));
    }
    report.print_row(&without);
    report.print_row(&with);
    Ok(())
}

/// Asks for a compaction at the current revision. Does not wait for its end on disk.
fn compact(member: &Member) -> Result<(), String> {
    block_on(async {
        let mut client = member.client();
        let count = kuorum_proto::etcdserverpb::RangeRequest { key: "x".into(), ..Default::default() };
        let answer = client.kv.range(count).await.map_err(|status| status.to_string())?;
        let revision = answer.into_inner().header.map_or(0, |header| header.revision);
        let compact = CompactionRequest { revision, physical: false };
        client.kv.compact(compact).await.map(drop).map_err(|status| status.to_string())
    })
}

fn start(plan: &Plan) -> Vec<Member> {
    plan.subjects().iter().map(|subject| servers::member(subject, plan.secured.as_ref())).collect()
}

fn fill(member: &mut Member, keys: Keys, seed: u64) -> Result<Run, String> {
    run_load(member, FILLING_CLIENTS, &mut Fill::new(Source::new(keys, seed)), Length::Whole)
}

/// Kills the member after a turn of puts, while they still come. Its next start has to replay the WAL.
pub(crate) fn kill_under_puts(member: &mut Member, clients: usize, source: Source, plan: &Plan) -> Result<(), String> {
    let target = Target::of([&*member]);
    std::thread::scope(|scope| {
        let putting = scope.spawn(|| load::run(&target, clients, &mut Puts { source, left: u64::MAX }, Length::Whole));
        std::thread::sleep(plan.warm_up + plan.measured);
        let has_failed_early = putting.is_finished();
        member.kill();
        let ended = putting.join().expect("the clients do not panic");
        if has_failed_early { ended.map(drop) } else { Ok(()) }
    })
}

/// Ends the member and starts it. Waits for its answer to one linearizable get.
pub(crate) fn restart_member(member: &mut Member, end: End, keys: Keys, seed: u64) -> Result<Duration, String> {
    const STOP_WITHIN: Duration = Duration::from_secs(60);
    match end {
        End::Terminated => {
            member.signal("TERM");
            member.exited_within(STOP_WITHIN).ok_or("no end after SIGTERM")?;
        }
        End::Killed => member.kill(),
    }
    start_until_get(member, keys, seed)
}

/// Starts the member. Returns the time until its answer to one linearizable get.
pub(crate) fn start_until_get(member: &mut Member, keys: Keys, seed: u64) -> Result<Duration, String> {
    const ANSWER_WITHIN: Duration = Duration::from_secs(600);
    const POLL: Duration = Duration::from_millis(2);
    member.start();
    let deadline = Deadline::after(ANSWER_WITHIN);
    loop {
        let mut get = Reads { source: Source::new(keys, seed), span: 1, serializable: false };
        let mut once = Once(Some(&mut get));
        match load::run(&Target::of([&*member]), 1, &mut once, Length::Whole) {
            Ok(_) => return Ok(deadline.elapsed()),
            Err(problem) if deadline.has_passed() => return Err(problem),
            Err(_) => std::thread::sleep(POLL),
        }
    }
}

/// Sends only the first request of another workload.
struct Once<'a>(Option<&'a mut dyn Workload>);

impl Workload for Once<'_> {
    fn next(&mut self, client: usize, message: &mut Vec<u8>) -> Option<&'static str> {
        self.0.take()?.next(client, message)
    }
}

pub(crate) fn run_load(
    member: &Member,
    clients: usize,
    workload: &mut dyn Workload,
    length: Length,
) -> Result<Run, String> {
    load::run(&Target::of([member]), clients, workload, length)
}

pub(crate) fn process(member: &Member) -> Process {
    Process(member.id())
}

pub(crate) fn in_row(row: &str, member: &Member) -> impl Fn(String) -> String {
    let row = row.to_owned();
    let name = member.subject.name;
    let log = member.log_tail();
    move |problem| format!("{row}: {name}: {problem}\n{log}")
}

pub(crate) fn thousands(number: u64) -> String {
    let digits = number.to_string();
    let groups: Vec<&str> =
        digits.as_bytes().rchunks(3).rev().map(|group| std::str::from_utf8(group).expect("digits are text")).collect();
    groups.join(",")
}
