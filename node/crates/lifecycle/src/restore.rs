//! Creates a data directory from a snapshot.
//!
//! ```text
//! member/download      the backups of a plugin, while they are restored
//! member/restoring     a marker that exists from before the download, and holds the new WAL's data directory id
//! member/store.new     the store, which is renamed to member/store when it is complete
//! member/wal           a WAL that begins after the store's applied index
//! ```
//!
//! A leftover `restoring` means an interrupted restore, whose files are all unusable. A restored cluster is a new
//! cluster. All its members are made from the same snapshot with the same `--initial-cluster`, so their stores agree.
//! The cluster id depends on the snapshot, so the others refuse a member that was restored from another one. A takeover
//! creates its member in the same way (see `takeover`).

mod automatic_bump;

use std::fs::{self};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kuorum_backup::restore_input::{
    InitialRaftState, RestoreInput, input_of, is_backups, is_plugin, keys_of, make_store, open_snapshot, request_of,
};
use kuorum_backup::{BackupPlace, BackupReader, FlagStyle, InitialMembers, Target};
use kuorum_base::clock::date;
use kuorum_base::{info, warn};
use kuorum_config::{Config, Options, RestoreConfig};
use kuorum_member::flags::check_can_bootstrap;
use kuorum_member::takeover_layout;
use kuorum_snapshot::{PolicyReport, RestoreSource, RestoreSummary};
use kuorum_state::cluster::{ClusterId, Feature, RESTORED_TERM};
use kuorum_store::storage::{self};
use kuorum_wal::{Disk, FileDisk, Index, Log, LogError, LogOptions, Metadata};

pub(crate) use self::automatic_bump::AutomaticBump;
use self::automatic_bump::with_bump;
use crate::dir::{self, DOWNLOAD, FirstStart, Marker, MemberDir, STORE_TEMPORARY, current, fence};
use crate::open::record_initial_member;
use crate::plan::WaitReason;
use crate::wait_log::log_cluster_mismatch;

const ENTRIES_PER_APPEND: usize = 64;
/// The name of the restore's marker while it is written.
const MARKER_TEMPORARY: &str = "restoring.tmp";

/// Starts the plugin that a restore names, and calls [`download`] with it.
pub type Download<'a> = dyn Fn(&RestoreConfig, &Path) -> Result<RestoreSource> + 'a;

/// The state that a restore arrives at, without the extra revisions that pass earlier recoveries. The same source and
/// the same flags give the same one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Restored {
    pub cluster: ClusterId,
    pub revision: i64,
    /// The revision before any bump, if the source is a snapshot.
    pub snapshot_revision: Option<i64>,
}

/// The conditions on a restore at a member's first start.
#[derive(Clone, Copy)]
pub(crate) struct FirstRestore<'a> {
    /// The cluster id that the other members use, if they are already running.
    pub(crate) running: Option<ClusterId>,
    pub(crate) bump: Option<AutomaticBump>,
    /// Whether that cluster has existed before, and has gone on.
    pub(crate) is_stale: &'a dyn Fn(Restored) -> bool,
}

/// Restores a snapshot into the new data directory that `config` names. A failed restore leaves nothing behind.
pub fn into_new_dir(
    config: &Config,
    options: &Options,
    from: &RestoreConfig,
    flag_style: FlagStyle,
) -> Result<RestoreSummary> {
    check_is_new(config)?;
    let source = open_snapshot(from, Some(&InitialMembers::of(&config.cluster)), flag_style)?;
    let source = with_bump(source, config, options.has_automatic_bump.then(AutomaticBump::default));
    in_new_dir(config, |data_dir_id| make_marked(config, source, InitialRaftState::of_new_cluster(config), data_dir_id))
}

/// Like [`into_new_dir`], from a plugin. `download` gets a place in the new directory, and calls [`download`].
pub fn download_into_new_dir(
    config: &Config,
    options: &Options,
    from: &RestoreConfig,
    download: &Download<'_>,
) -> Result<RestoreSummary> {
    check_is_new(config)?;
    in_new_dir(config, |data_dir_id| {
        let source = input_of(from, download(from, &MemberDir::of(config).path().join(DOWNLOAD))?);
        let source = with_bump(source, config, options.has_automatic_bump.then(AutomaticBump::default));
        make_marked(config, source, InitialRaftState::of_new_cluster(config), data_dir_id)
    })
}

/// Makes and locks the data directory for an [`attempt`].
fn in_new_dir(config: &Config, restore: impl FnOnce(u64) -> Result<RestoreSummary>) -> Result<RestoreSummary> {
    check_marker_is_current(&MemberDir::of(config))?;
    let first_start = MemberDir::of(config).make_for_first_start()?;
    let restored = in_pinned_dir(&MemberDir::pin_data(config)?, first_start, restore);
    let displaced = MemberDir::displaced(config).filter(|_| restored.is_ok());
    MemberDir::unpin(config)?;
    if let Some(displaced) = displaced {
        bail!("{displaced} during the restore, and has not got its data: check the mounts, and restore again");
    }
    restored
}

fn in_pinned_dir(
    dir: &MemberDir,
    first_start: Option<FirstStart>,
    restore: impl FnOnce(u64) -> Result<RestoreSummary>,
) -> Result<RestoreSummary> {
    let lock = dir.lock(Duration::ZERO)?;
    dir.discard_restored_files()?;
    dir.discard_download()?;
    // Opening a large snapshot takes minutes, and another process may have started here meanwhile.
    if !has_only(dir.path(), &[dir::LOCK, Marker::Restoring.name(), MARKER_TEMPORARY]) || dir.has_wal()? {
        bail!(
            "data-dir {:?} or wal-dir {:?} has other data: name ones that are new or empty",
            dir.data_dir(),
            dir.wal_dir()
        );
    }
    let first_start = first_start.or(dir.make_for_first_start()?);
    let restored = attempt(dir, restore);
    match (&restored, first_start) {
        // Best effort: this only detects a later mistake. A file `lock` could not be copied over a fence.
        (Ok(_), _) => {
            dir.guard_against_etcd();
            dir.write(Marker::NeverStarted, "").and_then(|()| dir.remove_lock_file()).ok();
        }
        (Err(_), first_start) => first_start.iter().for_each(|first| dir.discard_first_start(first)),
    }
    // The lock is held until the cleanup is complete.
    drop(lock);
    restored
}

/// Marks the locked directory, and runs `restore` with the id from [`mark`]. A failure leaves nothing behind, except
/// the marker of an earlier restore that was cut short.
fn attempt(dir: &MemberDir, restore: impl FnOnce(u64) -> Result<RestoreSummary>) -> Result<RestoreSummary> {
    let was_interrupted = dir.has(Marker::Restoring);
    let restored = mark(dir).and_then(restore);
    // Best effort: the next start finds the download and the marker.
    dir.discard_download().ok();
    if restored.is_err() {
        if was_interrupted { dir.discard_restored_files() } else { dir.discard_unfinished_restore() }.ok();
    }
    restored
}

/// Refuses non-empty directories, and flags that describe no valid cluster. Leftovers of an interrupted restore are
/// accepted.
fn check_is_new(config: &Config) -> Result<()> {
    check_can_bootstrap(config)?;
    let data_dir = &config.member.data_dir;
    let has_entries = storage::has_entries(data_dir).with_context(|| data_dir.display().to_string())?;
    if has_entries && is_interrupted(data_dir) {
        return Ok(());
    }
    if has_entries {
        bail!("data-dir {data_dir:?} not empty or could not be read: name one that is new or empty");
    }
    if let Some(wal_dir) = config.member.wal_dir.as_ref().filter(|dir| dir.exists()) {
        bail!("wal-dir {wal_dir:?} exists: name one that is new");
    }
    Ok(())
}

/// Whether a data directory holds only the leftovers of an interrupted restore.
fn is_interrupted(data_dir: &Path) -> bool {
    let dir = MemberDir::within(data_dir);
    if dir.has(Marker::Restoring) {
        // etcd ignores the marker, and may have been started there since.
        return !dir.path().join(dir::SNAP).exists() && !data_dir.join(takeover_layout::LEGACY_DIR).exists();
    }
    has_only(data_dir, &["member"]) && has_only(dir.path(), &[dir::LOCK, DOWNLOAD, MARKER_TEMPORARY])
}

/// Whether a directory is readable and has no entry with another name.
fn has_only(dir: &Path, names: &[&str]) -> bool {
    let is_named = |entry: fs::DirEntry| names.iter().any(|name| entry.file_name() == *name);
    fs::read_dir(dir).is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_named)))
}

/// Refuses to take a member that has served for a restore that was cut short. A careless copy may have left the marker.
pub(crate) fn check_marker_is_current(dir: &MemberDir) -> Result<()> {
    let has_served = || dir.read_wal().is_some_and(|log| log.hard_state.term > RESTORED_TERM);
    if dir.has(Marker::Restoring) && dir.has_stores()? && has_served() {
        bail!(
            "{}: this marks a restore that was cut short, but the member has run since. To keep its data, delete this \
             file. To restore again, move the data directory away",
            dir.marker_path(Marker::Restoring).display()
        );
    }
    Ok(())
}

/// Restores the initial data of a new cluster's member into its locked, empty directory. If the result is stale, it is
/// removed again, and returned.
pub(crate) fn at_first_start(
    config: &Config,
    from: &RestoreConfig,
    guards: FirstRestore<'_>,
    download: &Download<'_>,
) -> Result<Option<Restored>> {
    let (dir, initial, mut stale) = (MemberDir::of(config), InitialRaftState::of_new_cluster(config), None);
    let restored = attempt(&dir, |data_dir_id| {
        let source = match is_plugin(&from.file) {
            true => {
                let downloaded = download(from, &dir.path().join(DOWNLOAD));
                input_of(from, downloaded.with_context(|| from.file.display().to_string())?)
            }
            false => open_snapshot(from, Some(&InitialMembers::of(&config.cluster)), FlagStyle::Restore)?,
        };
        let restored = begin(config, with_bump(source, config, guards.bump), &initial)?;
        if let Some(others) = guards.running.filter(|others| *others != restored.cluster_id) {
            log_cluster_mismatch(restored.cluster_id, others);
            bail!(WaitReason::OtherData { others, local: restored.cluster_id }.text(&dir.names()));
        }
        let is_snapshot = !is_plugin(&from.file) && !is_backups(&from.file);
        let result = Restored {
            cluster: restored.base_cluster_id,
            revision: restored.parent.revision.saturating_add_unsigned(from.bump_revision),
            snapshot_revision: is_snapshot.then_some(restored.parent.revision),
        };
        stale = (guards.is_stale)(result).then_some(result);
        ensure!(stale.is_none(), "the restored state is behind its own backups");
        finish(&dir, restored, &initial, data_dir_id)
    });
    let restored = match restored {
        Ok(restored) => restored,
        Err(_) if stale.is_some() => return Ok(stale),
        Err(error) => return Err(error),
    };
    let RestoreSummary { revision, compacted, keys, hash, .. } = restored;
    info!(
        "restored snapshot",
        path = from.file.display().to_string(),
        revision = revision.0,
        "compact-revision" = compacted.0,
        keys = keys,
        hash = hash,
        time = restored.at_ms.map(date::exact).unwrap_or_default(),
        "auth-enabled" = restored.is_auth_enabled,
        report = restored.report().join(" | ")
    );
    for fault in &restored.passed_over {
        warn!("the restore has passed over a backup", reason = fault.as_str());
    }
    if restored.is_partial {
        warn!("the backups may lack changes of users, leases and alarms at the restored revision");
    }
    warn_of_plugins(&restored.policy);
    Ok(None)
}

/// Logs each plugin that a restore has switched off.
pub fn warn_of_plugins(policy: &PolicyReport) {
    for revision in &policy.revisions {
        if let (Some(reason), Some(command)) = (revision.off_reason, revision.command()) {
            warn!("a restored plugin is off", plugin = revision.name.as_str(), reason = reason, "turn-on" = command);
        }
        if revision.was_target {
            let message = "the restored backup target gets no backups while it is off, so another restore from its \
                           place would lack all writes from now on";
            warn!(message, plugin = revision.name.as_str());
        }
    }
}

/// Downloads the backups that a restore needs into `dir`, and opens them there.
pub fn download(
    target: &mut dyn Target,
    config: &Config,
    from: &RestoreConfig,
    dir: &Path,
    flag_style: FlagStyle,
) -> Result<RestoreSource> {
    let keys = keys_of(from, flag_style)?;
    dir::make_dir(dir)?;
    let reader = BackupReader::new(BackupPlace::Plugin { target, downloads: dir }, keys);
    Ok(reader.restore(request_of(from, flag_style), Some(&InitialMembers::of(&config.cluster)))?)
}

/// Creates the store and the WAL of a member that has neither.
pub(crate) fn make(config: &Config, source: RestoreInput<'_>, initial: InitialRaftState) -> Result<RestoreSummary> {
    make_marked(config, source, initial, mark(&MemberDir::of(config))?)
}

/// Records that a restore has begun. Returns the data directory id for the new WAL.
fn mark(dir: &MemberDir) -> Result<u64> {
    assert!(!dir.has_wal()?, "a restore into {} would replace its WAL", dir.path().display());
    // An earlier attempt has cleared the directory, and its marker must stay until the new one replaces it.
    if !dir.has(Marker::Restoring) {
        // Leftovers of a store that was removed by hand would be attributed to the new one.
        dir.clear_stores()?;
    }
    dir.remove(Marker::ForcedOut)?;
    let data_dir_id = rand::random::<u64>().max(1);
    dir.write(Marker::Restoring, data_dir_id.to_string())?;
    Ok(data_dir_id)
}

/// Like [`make`], after [`mark`]. Removes the marker at the end.
fn make_marked(
    config: &Config,
    source: RestoreInput<'_>,
    initial: InitialRaftState,
    data_dir_id: u64,
) -> Result<RestoreSummary> {
    let restored = begin(config, source, &initial)?;
    // Any build may be the first to start here. The fence holds the lock until it is dropped.
    let fence = restored.has_value_files.then(|| fence::open(config)).transpose()?;
    fence.iter().try_for_each(|fence| fence::cover_store(config, fence, Feature::ValueFiles.level()))?;
    finish(&MemberDir::of(config), restored, &initial, data_dir_id)
}

/// Builds the store, which is not in use yet.
fn begin(config: &Config, source: RestoreInput<'_>, initial: &InitialRaftState) -> Result<RestoreSummary> {
    let dir = MemberDir::of(config);
    if initial.is_new_cluster {
        record_initial_member(config, &dir)?;
    }
    make_store(config, source, initial, dir.path())
}

/// Gives the store its name and its WAL, and removes the marker.
fn finish(
    dir: &MemberDir,
    restored: RestoreSummary,
    initial: &InitialRaftState,
    data_dir_id: u64,
) -> Result<RestoreSummary> {
    if let Some(bytes) = restored.etcd_bytes {
        dir.write(Marker::FromEtcd, bytes.to_string())?;
    }
    if initial.is_new_cluster {
        dir.record_restore(restored.cluster_id, restored.parent)?;
    }
    let renamed = fs::rename(dir.path().join(STORE_TEMPORARY), dir.path().join(current::FIRST));
    renamed.with_context(|| dir.path().display().to_string())?;
    let metadata =
        Metadata { node_id: initial.identity.member_id.0, cluster_id: restored.cluster_id.0, data_dir: data_dir_id };
    make_wal(dir.wal_dir(), metadata, LogOptions::default(), initial)?;
    dir.sync()?;
    dir.remove(Marker::Restoring)?;
    Ok(restored)
}

/// Creates a WAL with the initial state. Durable on return.
pub fn make_wal(wal_dir: &Path, metadata: Metadata, options: LogOptions, initial: &InitialRaftState) -> Result<Log> {
    let mut log = make_empty_wal(wal_dir, metadata, options)?;
    init_wal(&mut log, initial).with_context(|| wal_dir.display().to_string())?;
    Ok(log)
}

pub(crate) fn make_empty_wal(wal_dir: &Path, metadata: Metadata, options: LogOptions) -> Result<Log> {
    let context = || wal_dir.display().to_string();
    dir::make_dir(wal_dir)?;
    let disk: Arc<dyn Disk> = Arc::new(FileDisk::open(wal_dir).with_context(context)?);
    Log::create(disk, metadata, options).with_context(context)
}

fn init_wal(log: &mut Log, initial: &InitialRaftState) -> Result<(), LogError> {
    let InitialRaftState { members, before, entries, hard_state, .. } = initial;
    if before.index > Index::new(0) {
        log.restart_at(&members.snapshot_mark(before.index, before.term), Some(hard_state))?;
    }
    for entries in entries.chunks(ENTRIES_PER_APPEND) {
        log.append(entries, None, false)?;
    }
    log.append(&[], Some(hard_state), true).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_restore_removes_no_foreign_files() {
        let dir = tempfile::tempdir().unwrap();
        let (member_dir, wal_dir) = (dir.path().join("member"), dir.path().join("disk"));
        for made in [&member_dir.join(current::FIRST), &wal_dir] {
            fs::create_dir_all(made).unwrap();
        }
        let metadata = Metadata { node_id: 1, cluster_id: 1, data_dir: 7 };
        drop(Log::create(Arc::new(FileDisk::open(&wal_dir).unwrap()), metadata, LogOptions::default()).unwrap());
        for file in ["0.tmp", "of-others.tmp"] {
            fs::write(wal_dir.join(file), "").unwrap();
        }
        let clear_after = |data_dir_id: u64| {
            let flags = [format!("--data-dir={}", dir.path().display()), format!("--wal-dir={}", wal_dir.display())];
            let dir = MemberDir::of(&kuorum_member::testing::config(&[&flags[0], &flags[1]]));
            dir.write(Marker::Restoring, format!("{data_dir_id}")).unwrap();
            dir.discard_unfinished_restore().unwrap();
        };
        let left = |dir: &Path| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name()).collect::<Vec<_>>();
        clear_after(8);
        assert_eq!(left(&wal_dir).len(), 4, "the WAL is another member's");
        clear_after(7);
        assert_eq!((left(&wal_dir), left(&member_dir).len()), (vec!["of-others.tmp".into()], 0));
        fs::remove_file(wal_dir.join("of-others.tmp")).unwrap();
        clear_after(7);
        assert!(!wal_dir.exists());
    }

    #[test]
    fn a_download_is_marked_and_a_failed_one_keeps_only_an_earlier_marker() {
        for (is_first_start, was_interrupted) in [(false, false), (false, true), (true, false), (true, true)] {
            let home = tempfile::tempdir().unwrap();
            let flags = ["--data-dir", home.path().to_str().unwrap(), "--restore-from", "builtin:backup-dir"];
            let config = kuorum_member::testing::config(&flags);
            let (dir, from) = (MemberDir::of(&config), config.restore.as_ref().unwrap());
            dir.make().unwrap();
            if was_interrupted {
                dir.write(Marker::Restoring, "7").unwrap();
            }
            let download = |_: &RestoreConfig, to: &Path| {
                assert!(dir.has(Marker::Restoring) && kuorum_base::files::pinned::name_of(to).starts_with(dir.path()));
                fs::create_dir(to).unwrap();
                bail!("unreachable")
            };
            let failure = match is_first_start {
                true => at_first_start(
                    &config,
                    from,
                    FirstRestore { running: None, bump: None, is_stale: &|_| false },
                    &download,
                )
                .err(),
                false => download_into_new_dir(&config, &Options::default(), from, &download).err(),
            };
            assert!(format!("{:#}", failure.unwrap()).ends_with("unreachable"));
            assert_eq!((dir.has(Marker::Restoring), dir.path().join(DOWNLOAD).exists()), (was_interrupted, false));
        }
    }

    #[test]
    fn a_stale_marker_clears_no_member_that_has_run() {
        let dir = tempfile::tempdir().unwrap();
        let config =
            kuorum_member::testing::config(&["--data-dir", dir.path().to_str().unwrap(), "--restore-from", "gone.db"]);
        let member_dir = dir.path().join("member");
        fs::create_dir_all(member_dir.join(current::FIRST)).unwrap();
        let (metadata, initial) =
            (Metadata { node_id: 1, cluster_id: 1, data_dir: 7 }, InitialRaftState::of_new_cluster(&config));
        let mut log = make_wal(&config.member.wal_dir(), metadata, LogOptions::default(), &initial).unwrap();
        log.append(&[], Some(&kuorum_wal::HardState { term: kuorum_wal::Term::new(9), ..initial.hard_state }), true)
            .unwrap();
        drop(log);
        MemberDir::of(&config).write(Marker::Restoring, "7").unwrap();
        let refusal = check_marker_is_current(&MemberDir::of(&config)).unwrap_err().to_string();
        assert!(refusal.contains("the member has run since") && member_dir.join(current::FIRST).exists(), "{refusal}");
    }

    #[test]
    fn only_an_interrupted_restore_is_overwritten() {
        let is_taken = |entries: &[&str]| {
            let dir = tempfile::tempdir().unwrap();
            entries.iter().for_each(|entry| fs::create_dir_all(dir.path().join(entry)).unwrap());
            check_is_new(&kuorum_member::testing::config(&["--data-dir", dir.path().to_str().unwrap()])).is_ok()
        };
        assert!(
            is_taken(&["member"])
                && is_taken(&["member/lock", "member/download/a.part"])
                && is_taken(&["member/restoring", "member/store", "wal"])
        );
        assert!(
            !is_taken(&["member/store"])
                && !is_taken(&["member/restoring", "member/snap"])
                && !is_taken(&["member/restoring", "kuorum"])
        );
    }
}
