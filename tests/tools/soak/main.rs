//! `make soak` attacks three members, while well-behaved clients run and must not notice.
//!
//! Clients first work undisturbed, and then during one attack after the other, round after round. The soak fails in
//! four cases: a member exits, a member uses too much memory, the well-behaved clients' puts become slow, or one of these
//! clients loses an event or a lease.
//!
//! - [`workload`] has the clients that behave well, with their figures.
//! - [`attacks`] are the hostile clients.

mod attacks;
mod workload;

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kuorum_tests::clock::{self, Deadline};
use kuorum_tests::cluster::Cluster;
use kuorum_tests::process::{Process, resident_bytes};
use kuorum_tests::subject::Subject;

use attacks::{Attack, Ground};
use workload::{Seen, Workload};

const USAGE: &str = "usage: soak [--minutes NUMBER] [--only PART_OF_A_NAME] [--memory-mib NUMBER] [--etcd]";
const MEMBERS: usize = 3;
/// How long each attack lasts.
const ATTACK: Duration = Duration::from_secs(20);
/// The pause between two attacks.
const REST: Duration = Duration::from_secs(5);
/// The flag that limits the memory for clients, in bytes.
const BUFFER_BYTES: u64 = 512 << 20;
/// The memory that a member may take. It covers the bytes above and the member's own needs.
const MEMORY_MIB: u64 = 1_280;
/// The factor by which the p99 put latency may grow under attack.
const SLOWER_MAX: f64 = 3.0;
/// The least latency for that comparison. A quiet member on an idle machine answers so fast that noise alone would
/// make it three times slower.
const QUIET_P99_MIN: Duration = Duration::from_millis(5);
/// The priority of the attackers, from 0 (as the members) to 19 (the lowest).
const ATTACKER_NICE: i32 = 19;
const MEMORY_LOOK: Duration = Duration::from_millis(100);

struct Plan {
    length: Duration,
    only: Option<String>,
    memory_mib: u64,
    subject: Subject,
}

fn main() -> ExitCode {
    match plan(std::env::args().skip(1)).and_then(|plan| soak(&plan)) {
        Ok(0) => ExitCode::SUCCESS,
        Ok(faults) => {
            eprintln!("soak: {faults} faults");
            ExitCode::FAILURE
        }
        Err(problem) => {
            eprintln!("soak: {problem}");
            ExitCode::FAILURE
        }
    }
}

fn plan(mut arguments: impl Iterator<Item = String>) -> Result<Plan, String> {
    let mut plan =
        Plan { length: Duration::from_secs(30 * 60), only: None, memory_mib: MEMORY_MIB, subject: Subject::shipped() };
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().ok_or(format!("{argument} needs a value; {USAGE}"));
        let number = |text: String| text.parse::<u64>().map_err(|_| format!("{text} is not a number; {USAGE}"));
        match argument.as_str() {
            "--minutes" => plan.length = Duration::from_secs(60 * number(value()?)?),
            "--only" => plan.only = Some(value()?),
            "--memory-mib" => plan.memory_mib = number(value()?)?,
            "--etcd" => plan.subject = Subject::etcd(),
            _ => return Err(format!("{argument} is unknown; {USAGE}")),
        }
    }
    Ok(plan)
}

/// Runs all phases. Returns the number of faults.
fn soak(plan: &Plan) -> Result<usize, String> {
    let chosen = |attack: &&Attack| plan.only.as_ref().is_none_or(|part| attack.name.contains(part.as_str()));
    let attacks: Vec<&Attack> = attacks::ALL.iter().filter(chosen).collect();
    if attacks.is_empty() {
        return Err("no attack has this name".into());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|e| e.to_string())?;
    let buffer = format!("--max-client-buffer-bytes={BUFFER_BYTES}");
    let mut flags = vec!["--quota-backend-bytes=8000000000"];
    if !plan.subject.is_etcd {
        flags.push(&buffer);
    }
    let mut cluster = runtime.block_on(Cluster::started(&plan.subject, MEMBERS, &flags));
    let ground = Ground::prepare(&cluster)?;
    let memory = Memory::watch(cluster.members.iter().map(|member| Process(member.id())).collect());
    let workload = Workload::start(cluster.members.iter().map(|member| member.endpoint()).collect());
    println!("{}, {} attacks of {ATTACK:?} each\n\n{}", clock::date(), attacks.len(), Seen::header());
    std::thread::sleep(REST);
    workload.seen();
    std::thread::sleep(ATTACK);
    let quiet = workload.seen();
    println!("{}", quiet.row("nothing", memory.peak_mib()));
    let p99_max = quiet.p99().max(QUIET_P99_MIN).mul_f64(SLOWER_MAX);
    yield_to_members()?;
    let deadline = Deadline::after(plan.length);
    let mut faults = 0;
    for attack in attacks.iter().cycle() {
        if deadline.has_passed() {
            break;
        }
        memory.peak_mib();
        workload.seen();
        (attack.run)(&ground, Deadline::after(ATTACK));
        let seen = workload.seen();
        let peak_mib = memory.peak_mib();
        println!("{}", seen.row(attack.name, peak_mib));
        let mut problems = seen.problems(p99_max);
        if peak_mib > plan.memory_mib {
            problems.push(format!("a member took {peak_mib} MiB, more than {}", plan.memory_mib));
        }
        for member in &mut cluster.members {
            if !member.is_running() {
                return Err(format!("{}: {} ended\n{}", attack.name, member.name, member.log_tail()));
            }
        }
        for problem in &problems {
            println!("  FAULT: {problem}");
        }
        faults += problems.len();
        std::thread::sleep(REST);
    }
    let lost = workload.stop();
    for problem in &lost {
        println!("  FAULT: {problem}");
    }
    let (revision, hash) = runtime.block_on(cluster.aligned());
    println!("\nall members are at revision {revision} with hash {hash}");
    Ok(faults + lost.len())
}

/// Lowers the priority of this thread, which attacks. Real attackers have processors of their own. Here they share those
/// of the members, and would slow them down by their own work alone.
fn yield_to_members() -> Result<(), String> {
    rustix::process::setpriority_process(None, ATTACKER_NICE)
        .map_err(|error| format!("the attackers' priority can't be lowered: {error}"))
}

/// Measures the members' memory from time to time.
struct Memory {
    peak_bytes: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
}

impl Memory {
    fn watch(processes: Vec<Process>) -> Memory {
        let memory = Memory { peak_bytes: Arc::new(AtomicU64::new(0)), stop: Arc::new(AtomicBool::new(false)) };
        let peak_bytes = Arc::clone(&memory.peak_bytes);
        let stop = Arc::clone(&memory.stop);
        std::thread::spawn(move || {
            while !stop.load(Ordering::Acquire) {
                for process in &processes {
                    peak_bytes.fetch_max(resident_bytes(std::slice::from_ref(process)), Ordering::AcqRel);
                }
                std::thread::sleep(MEMORY_LOOK);
            }
        });
        memory
    }

    /// The most memory that one member took since the last call.
    fn peak_mib(&self) -> u64 {
        self.peak_bytes.swap(0, Ordering::AcqRel) >> 20
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
    }
}
