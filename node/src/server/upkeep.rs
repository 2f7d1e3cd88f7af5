//! Starts the time-driven background jobs: the clock thread, and the scheduler with its jobs.

use std::sync::Arc;
use std::thread::JoinHandle;

use crossbeam_channel::Receiver;
use kuorum_api::service::Node;
use kuorum_base::clock::now_ms;
use kuorum_config::{AutoCompaction, Config};
use kuorum_maintenance::maintenance::corruption::{self, CheckIntervals};
use kuorum_maintenance::maintenance::scheduler::{self, JobContext, Scheduler};
use kuorum_maintenance::maintenance::{clock, planning, quota};
use kuorum_state::policy::compaction::{Mode, Schedule};

use super::base::Base;
use super::hashes::OtherMembers;
use super::join;

pub(super) struct Running {
    clock: JoinHandle<()>,
    scheduler: Scheduler,
}

/// Starts both threads. The clock thread ends once `stop` is closed.
pub(super) fn start(config: &Config, base: &Base, node: &Arc<Node>, stop: &Receiver<()>) -> std::io::Result<Running> {
    let (state, space) = (&base.state, &base.space);
    let clock = clock::start(clock::Parts {
        store: state.store.clone(),
        consensus: base.links.handle.clone(),
        gate: space.gate.clone(),
        leases: state.leases.clone(),
        tokens: state.logins.tokens().cloned(),
        sizes: space.sizes.clone(),
        schedule: Schedule::new(mode(config.compaction.auto), now_ms(base.started)),
        stand_in: base.stand_in.clone(),
        roster: base.roster.clone(),
        registry: state.plugins.clone(),
        members: state.members.clone(),
        dirs: [base.member_dir.clone(), config.member.wal_dir()],
        room: space.room.clone(),
        started: base.started,
        stop: stop.clone(),
    })?;
    Ok(Running { clock, scheduler: start_scheduler(config, base, Arc::clone(node))? })
}

fn start_scheduler(config: &Config, base: &Base, node: Arc<Node>) -> std::io::Result<Scheduler> {
    let (member, cluster, stand_in) = (base.facts.member_id, base.facts.cluster_id, base.stand_in.clone());
    let context = Arc::new(JobContext {
        store: node.store.clone(),
        consensus: node.consensus.clone(),
        gate: node.gate.clone(),
        member,
        members: node.members.clone(),
        alarms: node.alarms.clone(),
        registry: node.plugins.clone(),
        roster: node.roster.clone(),
        upkeep: node.upkeep.clone(),
        started: base.started,
    });
    let others = OtherMembers::new(node.members.clone(), member, cluster, base.peer_credentials.clone());
    let compactions = config.gates.compact_hash_check.then_some(config.upkeep.compact_hash_check_interval);
    let intervals = CheckIntervals { compactions, full: config.upkeep.corrupt_check_interval };
    scheduler::start(async move || {
        tokio::join!(
            planning::run(Arc::clone(&context), Arc::clone(&node), stand_in),
            quota::run(Arc::clone(&context), node),
            corruption::run(context, others, intervals),
        );
    })
}

impl Running {
    /// Cancels the scheduled jobs, whose work the next leader takes up, and waits for the clock thread.
    pub(super) fn stop(self) {
        drop(self.scheduler);
        join(self.clock);
    }
}

fn mode(auto: AutoCompaction) -> Mode {
    match auto {
        AutoCompaction::Off => Mode::Off,
        AutoCompaction::Periodic(retention) => {
            Mode::Periodic { retention_ms: u64::try_from(retention.as_millis()).unwrap_or(u64::MAX) }
        }
        AutoCompaction::Revision(retention) => Mode::Revision { retention },
    }
}
