//! Deterministic simulation: a cluster with its clients in one process, on one thread, from one seed.
//!
//! The members consist of the server's own parts (Raft rounds, WAL, apply, MVCC, leases, watches). Five seams make them
//! deterministic: time is passed in, the network is data, the WAL's disk and the storage engine are in memory and can
//! lose power, and all randomness comes from the seed. A checker verifies the invariants after each step.
//!
//! - `world` is the event queue: thread steps, frames, faults, clients.
//! - `process` has a member's parts, thread by thread. `member` has its disk and store, which outlive a process.
//! - `environment` is the environment of a Raft round. `snapshots` has Raft snapshots in transit.
//! - `client`, `watching` and `operator` send requests, watch, and change members and plugins.
//! - `network` and `faults` inject faults, and `firewall` closes peer ports. `world::upgrade` mixes builds, and raises
//!   the feature level.
//! - `world::recovery` has the seeds from 1,000,000. Volumes are lost, unmounted, rolled back and corrupted there, and
//!   the decisions of the crate `lifecycle` start, heal and replace the members. `unreadable` stops apply at an entry
//!   that needs a corrupt value.
//! - `backups` has the seeds from 3,000,000, and a world of its own. So have `leadership`, from 4,000,000, and
//!   `sites`, from 5,000,000.
//! - `checker` and `replies` verify the invariants, with `history` and `policies` as the reference model.
//! - `self_check` injects bugs, which they must find.
//!
//! A run is a function of its seed: calling [`run`] twice gives the same trace. A violation is reported with its seed,
//! which `sim --seed N` replays. The crate `kuorum` has that program, behind its feature `sim`.

mod backups;
mod checker;
mod client;
mod environment;
mod faults;
mod firewall;
mod history;
mod leadership;
mod member;
mod network;
mod operator;
mod plan;
mod policies;
mod process;
mod random;
mod replies;
mod self_check;
mod sites;
mod snapshots;
mod unreadable;
mod watching;
mod world;

#[cfg(test)]
mod tests;

use std::panic::{AssertUnwindSafe, catch_unwind};

use kuorum_base::metrics;
pub use self_check::SelfCheck;
use world::World;

/// How a run ended.
pub struct Outcome {
    /// The violated invariant, if any.
    pub violation: Option<String>,
    /// The events, one per line. Empty unless requested.
    pub trace: String,
}

/// Runs one seed.
pub fn run(seed: u64, traces: bool) -> Outcome {
    if leadership::SEEDS.contains(&seed) {
        let (trace, outcome) = leadership::run(seed);
        return Outcome { violation: outcome.err(), trace: if traces { trace } else { String::new() } };
    }
    if sites::SEEDS.contains(&seed) {
        let mut sites = sites::Sites::new(seed);
        let violation = violation_of(|| sites.run());
        return Outcome { violation, trace: if traces { sites.trace } else { String::new() } };
    }
    if !backups::SEEDS.contains(&seed) {
        return run_world(&mut World::new(seed, traces));
    }
    let mut trace = String::new();
    let violation = violation_of(|| {
        let run = backups::run(seed, traces);
        trace = run.trace;
        run.violation.map_or(Ok(()), Err)
    });
    Outcome { violation, trace }
}

fn run_world(world: &mut World) -> Outcome {
    Outcome { violation: violation_of(|| world.run()), trace: world.take_trace() }
}

fn violation_of(run: impl FnOnce() -> Result<(), String>) -> Option<String> {
    // A failed assertion in the server counts as a violation. With `panic = "abort"` this catches nothing.
    let ended = catch_unwind(AssertUnwindSafe(run));
    let violation = ended.map_or_else(
        |panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            Some(format!("a member panicked: {}", text.unwrap_or("no message")))
        },
        Result::err,
    );
    // Metric samples accumulate until they are scraped, and nothing scrapes them here.
    metrics::get().fold_samples();
    violation
}
