//! Starts the backup threads.

use crossbeam_channel::Receiver;
use kuorum_backup::{BackupDir, BackupParts, BackupSettings, BackupTargets, BackupThreads, InitialMembers};
use kuorum_config::{BackupConfig, Config, Options};
use kuorum_lifecycle::dir::MemberDir;
use kuorum_state::policy::backup::BuiltinBackupSchedule;

use super::handles::SharedHandles;
use super::millis;

pub(super) fn start(
    config: &Config,
    options: &Options,
    handles: &SharedHandles,
    stop: &Receiver<()>,
) -> std::io::Result<BackupThreads> {
    let BackupConfig { dir, recipients, .. } = &config.backup;
    let cluster_id = handles.header_fields.cluster_id;
    let settings = BackupSettings {
        cluster_id,
        member_id: handles.header_fields.member_id,
        recipients: recipients.clone(),
        schedule: schedule(&config.backup),
        tail_interval_ms: options.backup_tail_interval.map(millis),
        restored_from: MemberDir::of(config).restored_from(cluster_id),
        founding: handles.founding,
        known_directories: handles.links.membership.history().directories.iter().map(|known| known.random).collect(),
        has_restore_flag: config.restore.is_some(),
        initial_members: InitialMembers::of(&config.cluster),
        may_bootstrap: !config.cluster.joins_existing,
        wal_end: handles.wal_end,
    };
    let parts = BackupParts {
        settings,
        store: handles.state.store.clone(),
        consensus: handles.links.handle.clone(),
        members: handles.state.members.clone(),
        targets: BackupTargets {
            dir: dir.as_ref().map(|dir| BackupDir::new(dir, cluster_id.0)),
            plugins: handles.loaded_plugins.clone(),
            plugin_dirs: config.plugins.directories.clone(),
        },
        registry: handles.state.plugins.clone(),
        handle: handles.backups.clone(),
        stop: stop.clone(),
    };
    kuorum_backup::start(
        parts,
        handles.member_dir.join(kuorum_lifecycle::dir::BACKUP),
        handles.tap.clone(),
        handles.wal.clone(),
        handles.space.admitter.clone(),
    )
}

/// The schedule that the flags give.
pub(super) fn schedule(config: &BackupConfig) -> BuiltinBackupSchedule {
    BuiltinBackupSchedule {
        full_interval_ms: millis(config.full_interval),
        increment_interval_ms: millis(config.interval),
        keep_ms: millis(config.keep),
    }
}
