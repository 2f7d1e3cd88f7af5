//! The threads that act because time has passed: clock looks at leases, the schedule and the disk, plan and quota ask plugins.

use std::thread::JoinHandle;

use crossbeam_channel::Receiver;
use kuorum_api::service::Node;
use kuorum_base::clock::now_ms;
use kuorum_config::{AutoCompaction, Config};
use kuorum_maintenance::maintenance::{clock, planning, quota};
use kuorum_state::policy::compaction::{Mode, Schedule};

use super::base::Base;
use super::join;

pub(super) struct Running {
    clock: JoinHandle<()>,
}

/// Starts the threads, which end once `stop` is closed.
pub(super) fn start(config: &Config, base: &Base, node: &Node, stop: &Receiver<()>) -> std::io::Result<Running> {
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
    planning::start(planning::Parts {
        store: state.store.clone(),
        consensus: base.links.handle.clone(),
        gate: space.gate.clone(),
        member: base.facts.member_id,
        members: state.members.clone(),
        registry: state.plugins.clone(),
        roster: base.roster.clone(),
        upkeep: node.upkeep.clone(),
        neighbours: Box::new(node.errands.clone()),
        stand_in: base.stand_in.clone(),
        started: base.started,
        stop: stop.clone(),
    })?;
    quota::start(quota::Parts {
        store: state.store.clone(),
        consensus: base.links.handle.clone(),
        gate: space.gate.clone(),
        member: base.facts.member_id,
        members: state.members.clone(),
        alarms: state.alarms.clone(),
        registry: state.plugins.clone(),
        roster: base.roster.clone(),
        neighbours: Box::new(node.errands.clone()),
        started: base.started,
        stop: stop.clone(),
    })?;
    Ok(Running { clock })
}

impl Running {
    /// Waits for the clock thread alone. What the others wait for may take long, and the next leader asks anew.
    pub(super) fn stop(self) {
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
