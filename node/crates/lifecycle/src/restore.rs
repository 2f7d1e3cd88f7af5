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

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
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
use kuorum_store::storage;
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
    /// Returns whether the restored cluster has existed before, and has taken writes since. The restore is then stale.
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
    let source = with_bump(source, config, AutomaticBump::of_command(options));
    in_new_dir(config, |data_dir_id| make_marked(config, source, InitialRaftState::of_new_cluster(config), data_dir_id))
}

/// Restores the backups of a plugin into the new data directory that `config` names. A failed restore leaves nothing
/// behind. `download` gets a place in the new directory, and calls [`download`].
pub fn download_into_new_dir(
    config: &Config,
    options: &Options,
    from: &RestoreConfig,
    download: &Download<'_>,
) -> Result<RestoreSummary> {
    check_is_new(config)?;

    in_new_dir(config, |data_dir_id| {
        let download_dir = MemberDir::of(config).path().join(DOWNLOAD);
        let source = input_of(from, download(from, &download_dir)?);
        let source = with_bump(source, config, AutomaticBump::of_command(options));
        make_marked(config, source, InitialRaftState::of_new_cluster(config), data_dir_id)
    })
}

/// Makes and pins the data directory, and runs `restore` in it. Fails if the directory was moved or mounted over
/// meanwhile, since the data is then not at the path that the operator named.
fn in_new_dir(config: &Config, restore: impl FnOnce(u64) -> Result<RestoreSummary>) -> Result<RestoreSummary> {
    check_marker_is_current(&MemberDir::of(config))?;
    let first_start = MemberDir::of(config).make_for_first_start()?;

    let dir = MemberDir::pin_data(config)?;
    let restored = in_pinned_dir(&dir, first_start, restore);
    let displaced = MemberDir::displaced(config);
    MemberDir::unpin(config)?;

    let summary = restored?;
    if let Some(displaced) = displaced {
        bail!(
            "{displaced} during the restore, so the restored data is not at that path: check the mounts, and restore \
             again"
        );
    }
    Ok(summary)
}

/// Locks the directory, clears the leftovers of an interrupted restore, and runs `restore` as an [`attempt`]. Refuses a
/// directory with other data. After a failure it removes the directories too, if they were empty before.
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
    // The directory may have become empty only now, without the leftovers.
    let first_start = first_start.or(dir.make_for_first_start()?);

    let restored = attempt(dir, restore);
    if restored.is_ok() {
        dir.guard_against_etcd();
        // Best effort: the marker only detects that this directory is later copied over a used one.
        if dir.write(Marker::NeverStarted, "").is_ok() {
            // A file `lock` could not be copied over a fence, which is a directory.
            dir.remove_lock_file().ok();
        }
    } else if let Some(first_start) = first_start {
        dir.discard_first_start(&first_start);
    }

    // The lock is held until the cleanup is complete.
    drop(lock);
    restored
}

/// Marks the locked directory, and runs `restore` with the id from [`mark`]. A failure leaves nothing behind, except
/// the marker of an earlier restore that was interrupted.
fn attempt(dir: &MemberDir, restore: impl FnOnce(u64) -> Result<RestoreSummary>) -> Result<RestoreSummary> {
    let was_interrupted = dir.has(Marker::Restoring);
    let restored = mark(dir).and_then(restore);

    // The cleanup is best effort: the next start finds the download and the marker.
    dir.discard_download().ok();
    if restored.is_err() {
        if was_interrupted {
            dir.discard_restored_files().ok();
        } else {
            dir.discard_unfinished_restore().ok();
        }
    }
    restored
}

/// Refuses non-empty directories, and flags that do not describe a valid cluster. Leftovers of an interrupted restore
/// are accepted.
fn check_is_new(config: &Config) -> Result<()> {
    check_can_bootstrap(config)?;

    let data_dir = &config.member.data_dir;
    let has_entries = storage::has_entries(data_dir).with_context(|| data_dir.display().to_string())?;
    if has_entries {
        if is_interrupted(data_dir) {
            return Ok(());
        }
        bail!("data-dir {data_dir:?} not empty or could not be read: name one that is new or empty");
    }

    if let Some(wal_dir) = &config.member.wal_dir
        && wal_dir.exists()
    {
        bail!("wal-dir {wal_dir:?} exists: name one that is new");
    }
    Ok(())
}

/// Returns whether a data directory holds only the leftovers of an interrupted restore.
fn is_interrupted(data_dir: &Path) -> bool {
    let dir = MemberDir::within(data_dir);
    if dir.has(Marker::Restoring) {
        // etcd ignores the marker, and may have been started there since.
        return !dir.path().join(dir::SNAP).exists() && !data_dir.join(takeover_layout::LEGACY_DIR).exists();
    }
    has_only(data_dir, &["member"]) && has_only(dir.path(), &[dir::LOCK, DOWNLOAD, MARKER_TEMPORARY])
}

/// Returns whether a directory is readable, and each of its entries has one of these names.
fn has_only(dir: &Path, names: &[&str]) -> bool {
    let Ok(entries) = fs::read_dir(dir) else { return false };
    for entry in entries {
        let Ok(entry) = entry else { return false };
        if !names.iter().any(|name| entry.file_name() == *name) {
            return false;
        }
    }
    true
}

/// Refuses a directory that has the marker of an interrupted restore, although its member has served. A careless copy
/// may have left the marker, and a cleanup would then delete real data.
pub(crate) fn check_marker_is_current(dir: &MemberDir) -> Result<()> {
    if !dir.has(Marker::Restoring) || !dir.has_stores()? {
        return Ok(());
    }

    // Only an election raises the term above that of a restored WAL.
    let has_served = dir.read_wal().is_some_and(|log| log.hard_state.term > RESTORED_TERM);
    if has_served {
        bail!(
            "{}: this file marks an interrupted restore, but the member has run since. To keep the member's data, \
             delete this file. To restore again, move the data directory away",
            dir.marker_path(Marker::Restoring).display()
        );
    }
    Ok(())
}

/// Restores the initial data of a new cluster's member into its locked, empty directory.
///
/// Returns `None` if the member now has the data. Returns the restored state if `guards` finds it stale. The data is
/// then removed again.
pub(crate) fn at_first_start(
    config: &Config,
    from: &RestoreConfig,
    guards: FirstRestore<'_>,
    download: &Download<'_>,
) -> Result<Option<Restored>> {
    let dir = MemberDir::of(config);
    let initial = InitialRaftState::of_new_cluster(config);
    let mut stale = None;

    let outcome = attempt(&dir, |data_dir_id| {
        let source = if is_plugin(&from.file) {
            let downloaded = download(from, &dir.path().join(DOWNLOAD));
            input_of(from, downloaded.with_context(|| from.file.display().to_string())?)
        } else {
            open_snapshot(from, Some(&InitialMembers::of(&config.cluster)), FlagStyle::Restore)?
        };
        let summary = begin(config, with_bump(source, config, guards.bump), &initial)?;

        if let Some(others) = guards.running
            && others != summary.cluster_id
        {
            log_cluster_mismatch(summary.cluster_id, others);
            bail!(WaitReason::OtherData { others, local: summary.cluster_id }.text(&dir.names()));
        }

        let state = restored_state(from, &summary);
        if (guards.is_stale)(state) {
            // The error only makes `attempt` remove the files. No user sees it.
            stale = Some(state);
            bail!("the restored state is behind its own backups");
        }
        finish(&dir, summary, &initial, data_dir_id)
    });
    if stale.is_some() {
        return Ok(stale);
    }

    log_restore(from, &outcome?);
    Ok(None)
}

/// Returns the cluster and the revision that a restore has arrived at, without the automatic bump.
fn restored_state(from: &RestoreConfig, summary: &RestoreSummary) -> Restored {
    let is_snapshot = !is_plugin(&from.file) && !is_backups(&from.file);
    Restored {
        cluster: summary.base_cluster_id,
        revision: summary.parent.revision.saturating_add_unsigned(from.bump_revision),
        snapshot_revision: is_snapshot.then_some(summary.parent.revision),
    }
}

/// Logs what a first start has restored, and warns of anything that may be missing.
fn log_restore(from: &RestoreConfig, summary: &RestoreSummary) {
    info!(
        "restored snapshot",
        path = from.file.display().to_string(),
        revision = summary.revision.0,
        "compact-revision" = summary.compacted.0,
        keys = summary.keys,
        hash = summary.hash,
        time = summary.at_ms.map(date::exact).unwrap_or_default(),
        "auth-enabled" = summary.is_auth_enabled,
        report = summary.report().join(" | ")
    );

    for fault in &summary.passed_over {
        warn!("the restore skipped a backup that it could not use", reason = fault.as_str());
    }
    if summary.is_partial {
        warn!(
            "the latest changes to users, leases and alarms before the restored revision may be missing from the \
             backups; check the users, leases and alarms"
        );
    }
    warn_of_plugins(&summary.policy);
}

/// Logs each plugin that a restore has switched off.
pub fn warn_of_plugins(policy: &PolicyReport) {
    for revision in &policy.revisions {
        if let (Some(reason), Some(command)) = (revision.off_reason, revision.command()) {
            warn!("a restored plugin is off", plugin = revision.name.as_str(), reason = reason, "turn-on" = command);
        }
        if revision.was_target {
            let message = "the restored backup target gets no backups while it is off, so new writes are not backed \
                           up there; turn this plugin on to resume the backups";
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
    let request = request_of(from, flag_style);
    let initial_members = InitialMembers::of(&config.cluster);
    Ok(reader.restore(request, Some(&initial_members))?)
}

/// Creates the store and the WAL of a member that has neither.
pub(crate) fn make(config: &Config, source: RestoreInput<'_>, initial: InitialRaftState) -> Result<RestoreSummary> {
    let data_dir_id = mark(&MemberDir::of(config))?;
    make_marked(config, source, initial, data_dir_id)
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

/// Creates the store and the WAL in a directory that [`mark`] has marked. Removes the marker at the end.
fn make_marked(
    config: &Config,
    source: RestoreInput<'_>,
    initial: InitialRaftState,
    data_dir_id: u64,
) -> Result<RestoreSummary> {
    let restored = begin(config, source, &initial)?;

    // Any build may be the first to start here, so one that does not know value files must be kept out. The fence holds
    // the lock until it is dropped, at the end of this function.
    let fence = if restored.has_value_files { Some(fence::open(config)?) } else { None };
    if let Some(fence) = &fence {
        fence::cover_store(config, fence, Feature::ValueFiles.level())?;
    }

    finish(&MemberDir::of(config), restored, &initial, data_dir_id)
}

/// Builds the store from `source` under a temporary name. [`finish`] puts it into use.
fn begin(config: &Config, source: RestoreInput<'_>, initial: &InitialRaftState) -> Result<RestoreSummary> {
    let dir = MemberDir::of(config);
    if initial.is_new_cluster {
        record_initial_member(config, &dir)?;
    }
    make_store(config, source, initial, dir.path())
}

/// Completes a restore: gives the store its final name, creates the WAL, and removes the marker `restoring`.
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

    // Everything must be durable before the marker goes, since a start trusts a directory without it.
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

/// Creates a WAL without entries, and its directory if that is missing.
pub(crate) fn make_empty_wal(wal_dir: &Path, metadata: Metadata, options: LogOptions) -> Result<Log> {
    let context = || wal_dir.display().to_string();
    dir::make_dir(wal_dir)?;
    let disk: Arc<dyn Disk> = Arc::new(FileDisk::open(wal_dir).with_context(context)?);
    Log::create(disk, metadata, options).with_context(context)
}

/// Writes the initial snapshot mark, entries and hard state into an empty WAL, and syncs it.
fn init_wal(log: &mut Log, initial: &InitialRaftState) -> Result<(), LogError> {
    let InitialRaftState { members, before, entries, hard_state, .. } = initial;
    if before.index > Index::new(0) {
        log.restart_at(&members.snapshot_mark(before.index, before.term), Some(hard_state))?;
    }

    for batch in entries.chunks(ENTRIES_PER_APPEND) {
        log.append(batch, None, false)?;
    }
    // Only this last append syncs.
    log.append(&[], Some(hard_state), true)?;
    Ok(())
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
