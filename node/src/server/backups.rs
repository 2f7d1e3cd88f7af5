//! Starts the backup threads.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Receiver;
use kuorum_config::{BackupConfig, Config};
use kuorum_maintenance::backup::{self, Parts, Places, Running};
use kuorum_state::policy::backup::Schedule;

use super::base::Base;

/// The directory for backups in progress, below `member`.
pub(super) const DIR: &str = "backup";

pub(super) fn start(config: &Config, base: &Base, stop: &Receiver<()>) -> std::io::Result<Running> {
    let BackupConfig { dir, recipients, full_interval, interval, keep } = &config.backup;
    let parts = Parts {
        store: base.state.store.clone(),
        consensus: base.links.handle.clone(),
        members: base.state.members.clone(),
        facts: Arc::clone(&base.facts),
        places: Places { dir: dir.clone(), roster: base.roster.clone() },
        recipients: recipients.clone(),
        schedule: Schedule {
            full_interval_ms: milliseconds(*full_interval),
            increment_interval_ms: milliseconds(*interval),
            keep_ms: milliseconds(*keep),
        },
        roster: base.roster.clone(),
        registry: base.state.plugins.clone(),
        handle: base.backups.clone(),
        is_forced_alone: config.cluster.force_new,
        started: base.started,
        stop: stop.clone(),
    };
    backup::start(parts, base.member_dir.join(DIR), (base.tap.clone(), base.wal.clone()), base.space.gate.clone())
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
