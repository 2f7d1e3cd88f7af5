//! Creates a data directory from a snapshot.
//!
//! ```text
//! member/restoring     a marker that exists during the whole restore, and holds the new WAL's data directory id
//! member/store.new     the store, which is renamed to member/store when it is complete
//! member/wal           a WAL that begins after the store's applied index
//! ```
//!
//! A leftover `restoring` means an interrupted restore, whose files are all unusable. A restored cluster is a new cluster. All
//! its members are made from the same snapshot with the same `--initial-cluster`, so their stores agree. The cluster id depends
//! on the snapshot, so the others refuse a member that was restored from another one. A takeover creates its member in the same
//! way (see `takeover`).

use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use kuorum_backup::backup::{self, RestorePoint, RestoreRequest};
use kuorum_backup::encryption::DecryptionKeys;
use kuorum_backup::snapshot::{PolicyReport, RestoreSource, RestoreSummary, RestoreTarget};
use kuorum_base::clock::date;
use kuorum_base::{info, warn};
use kuorum_config::{Config, RestoreConfig};
use kuorum_state::cluster::{ClusterId, MemberIdentity, Members, RESTORED_TERM};
use kuorum_store::mvcc::{LastApplied, MvccOptions};
use kuorum_store::{external_sort, storage};
use kuorum_wal::{Disk, FileDisk, HardState, Index, Log, LogEntry, LogError, LogOptions, Metadata, Recovered};

use super::corruption::CorruptionError;
use super::data_dir::{self, STORE_TEMPORARY};
use super::takeover::inherited_quota;
use super::{backups, current, founding, join, takeover, ttl_seconds_min, write_synced};

pub(super) const MARKER: &str = "restoring";
const ENTRIES_PER_APPEND: usize = 64;

/// The source of a new store's content.
pub(crate) struct RestoreInput<'a> {
    pub(crate) incoming: RestoreSource,
    /// The file or directory, for errors.
    pub(crate) name: &'a Path,
    pub(crate) bump_revision: u64,
}

/// The initial Raft state and membership of a restored member.
pub(super) struct InitialRaftState {
    pub(super) identity: MemberIdentity,
    /// Whether the cluster is new. Its id then depends on the snapshot.
    pub(super) is_new_cluster: bool,
    /// The cluster id that the other members use, if they are already running.
    pub(super) running_cluster: Option<ClusterId>,
    pub(super) members: Members,
    /// The store's applied index and term.
    pub(super) applied: LastApplied,
    /// The entry that precedes the first one in the WAL.
    pub(super) before: LastApplied,
    pub(super) entries: Vec<LogEntry>,
    pub(super) hard_state: HardState,
}

impl InitialRaftState {
    /// The initial state of a new cluster, whose members come from the flags.
    fn of_new_cluster(config: &Config) -> Self {
        let members = Members::new(data_dir::members_from_flags(config));
        // One entry for each member, as in the Raft log of a new etcd cluster.
        let applied = LastApplied { index: Index::new(members.list().len() as u64), term: RESTORED_TERM };
        Self {
            identity: data_dir::identity_from_flags(config),
            is_new_cluster: true,
            running_cluster: None,
            members,
            applied,
            before: applied,
            entries: Vec::new(),
            hard_state: HardState { term: RESTORED_TERM, vote: 0, commit: applied.index },
        }
    }
}

/// Restores a snapshot into the new data directory that `config` names. A failed restore leaves nothing behind.
pub(crate) fn into_new_dir(config: &Config, from: &RestoreConfig) -> Result<RestoreSummary> {
    check_is_new(config)?;
    check_marker_is_current(config)?;
    let source = open_snapshot(from)?;
    let data_dir = &config.member.data_dir;
    let existed = data_dir.exists();
    let member_dir = data_dir.join("member");
    data_dir::make_dir(&member_dir)?;
    let lock = data_dir::lock(&member_dir.join("lock"), Duration::ZERO)?;
    let wal_dir = config.member.wal_dir();
    if member_dir.join(MARKER).exists() {
        clear(&member_dir, &wal_dir).with_context(|| member_dir.display().to_string())?;
    }
    // Opening a large snapshot takes minutes, and another process may have started here meanwhile.
    if !has_only(&member_dir, "lock") || (wal_dir.exists() && Log::exists(&FileDisk::open(&wal_dir)?)?) {
        bail!("data-dir {data_dir:?} or wal-dir {wal_dir:?} has other data: name ones that are new or empty");
    }
    let restored = make(config, source, InitialRaftState::of_new_cluster(config), &member_dir);
    if restored.is_err() {
        // Best effort: leftovers are marked, and refused at startup. The WAL may have its own directory.
        clear(&member_dir, &config.member.wal_dir()).ok();
        fs::remove_dir_all(if existed { &member_dir } else { data_dir }).ok();
    }
    // Best effort: this only detects a later mistake. A file `lock` could not be copied over a fence.
    File::create(member_dir.join(current::NEVER_STARTED)).ok();
    fs::remove_file(member_dir.join("lock")).ok();
    // The lock is held until the cleanup is complete.
    drop(lock);
    restored
}

/// Refuses non-empty directories, and flags that describe no valid cluster. Leftovers of an interrupted restore are accepted.
pub(crate) fn check_is_new(config: &Config) -> Result<()> {
    data_dir::check_can_bootstrap(config)?;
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
    let member_dir = data_dir.join("member");
    if member_dir.join(MARKER).exists() {
        // etcd ignores the marker, and may have been started there since.
        return !member_dir.join("snap").exists() && !data_dir.join(takeover::LEGACY_DIR).exists();
    }
    has_only(data_dir, "member") && has_only(&member_dir, "lock")
}

/// Whether a directory is readable and has no entry with another name.
fn has_only(dir: &Path, name: &str) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == name)))
}

/// Restores a store without a WAL into `dir`, to verify its source.
pub(crate) fn store_alone(config: &Config, source: RestoreInput<'_>, dir: &Path) -> Result<RestoreSummary> {
    make_store(config, source, &InitialRaftState::of_new_cluster(config), dir)
}

/// Applies --restore-from at a member's first start, with the directory locked. A member that has data keeps it, so that it
/// can always be started with the same flags.
pub(super) fn at_first_start(config: &Config, member_dir: &Path) -> Result<()> {
    let marker = member_dir.join(MARKER);
    check_marker_is_current(config)?;
    let Some(from) = &config.restore else {
        if marker.exists() {
            bail!("{}: a restore into this directory was cut short: restore again", config.member.data_dir.display());
        }
        return Ok(());
    };
    let wal_dir = config.member.wal_dir();
    if marker.exists() {
        clear(member_dir, &wal_dir).with_context(|| member_dir.display().to_string())?;
    }
    let has_store = storage::has_entries(&member_dir.join(current::read(member_dir)?.store))?;
    let has_data = has_store || (wal_dir.exists() && Log::exists(&FileDisk::open(&wal_dir)?)?);
    let is_used = |log: &Recovered| !log.entries.is_empty() || log.snapshot.index > Index::new(0);
    if has_data && !has_store && is_used(&Log::read(&FileDisk::open(&wal_dir)?)?) {
        // This counts as corruption if there are other members: this one has voted and acknowledged the entries in its WAL.
        let (log, data) = (wal_dir.display(), config.member.data_dir.display());
        let advice = "for a new cluster, move the WAL away";
        return Err(CorruptionError(format!("{data} has no data, and {log} has a member's WAL: {advice}")).into());
    }
    if !has_data {
        return restore_initial_data(config, from, member_dir);
    }
    info!("the data directory is in use already; the snapshot is ignored", "restore-from" = from.file);
    Ok(())
}

/// Refuses to take a member that has served for a restore that was cut short. A careless copy may have left the marker.
fn check_marker_is_current(config: &Config) -> Result<()> {
    let member_dir = config.member.data_dir.join("member");
    let marker = member_dir.join(MARKER);
    let has_served = || {
        let log = FileDisk::open(&config.member.wal_dir()).ok().and_then(|disk| Log::read(&disk).ok());
        log.is_some_and(|log| log.hard_state.term > RESTORED_TERM)
    };
    if marker.exists() && current::has_stores(&member_dir)? && has_served() {
        bail!(
            "{}: this marks a restore that was cut short, but the member has run since. To keep its data, delete this file. To \
             restore again, move the data directory away",
            marker.display()
        );
    }
    Ok(())
}

/// Restores the initial data of a new cluster's member.
fn restore_initial_data(config: &Config, from: &RestoreConfig, member_dir: &Path) -> Result<()> {
    data_dir::check_can_bootstrap(config)?;
    let founder = data_dir::identity_from_flags(config);
    let running_cluster = join::check_not_bootstrapped(config, founder.member_id)?;
    // The others may have added their own backups since they were restored, or deleted the old ones.
    if let Some(cluster_id) = running_cluster.filter(|running| *running != founder.cluster_id)
        && is_backups(&from.file)
        && join::has_served(config, cluster_id)
    {
        warn!(
            "the other members have restored the cluster already; this one gets their data, and reads no backup",
            "restore-from" = from.file,
            "cluster-id" = cluster_id.to_string()
        );
        let (wal_dir, metadata) =
            (config.member.wal_dir(), data_dir::new_wal_metadata(MemberIdentity { cluster_id, ..founder }));
        founding::record(config, member_dir).with_context(|| member_dir.display().to_string())?;
        return make_empty_wal(&wal_dir, metadata, LogOptions::default()).map(drop);
    }
    let initial = InitialRaftState { running_cluster, ..InitialRaftState::of_new_cluster(config) };
    let restored = make(config, open_snapshot(from)?, initial, member_dir);
    // Best effort: the next start finds the marker.
    let restored = restored.inspect_err(|_| drop(clear(member_dir, &config.member.wal_dir())))?;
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
    if restored.is_partial {
        warn!("the backups may lack changes of users, leases and alarms at the restored revision");
    }
    warn_of_plugins(&restored.policy);
    Ok(())
}

/// Logs each plugin that a restore has switched off.
pub(super) fn warn_of_plugins(policy: &PolicyReport) {
    for revision in &policy.revisions {
        if let (Some(reason), Some(command)) = (revision.off_reason, revision.command()) {
            warn!("a restored plugin is off", plugin = revision.name.as_str(), reason = reason, "turn-on" = command);
        }
    }
}

/// Opens what `from` names: a snapshot file, a directory of backups, or a stopped etcd's data directory.
pub(crate) fn open_snapshot(from: &RestoreConfig) -> Result<RestoreInput<'_>> {
    let source = |incoming: RestoreSource| RestoreInput {
        incoming: if from.without_policy { incoming.without_policy() } else { incoming },
        name: &from.file,
        bump_revision: from.bump_revision,
    };
    let context = || from.file.display().to_string();
    if from.file.to_string_lossy().starts_with("builtin:") {
        bail!(
            "{0} is a plugin, which needs its configuration and grants: run `kuorum snapshot restore --from {0}` with them \
             and this member's flags, and then start the member. `kuorum backup verify {0}` checks its backups",
            context()
        );
    }
    takeover::check_source(&from.file)?;
    let wanted = RestoreRequest { point: from.moment.into(), cluster: from.cluster };
    let keys = DecryptionKeys::read(from.identity.as_deref()).map_err(anyhow::Error::msg)?;
    if is_backups(&from.file) {
        return backup::open(&from.file, wanted, keys).with_context(context).map(source);
    }
    if wanted.point != RestorePoint::Newest {
        bail!("{}: a point in time can be chosen only from a directory of backups", context());
    }
    RestoreSource::open(&from.file, from.skip_hash_check, &keys).with_context(context).map(source)
}

fn is_backups(source: &Path) -> bool {
    source.is_dir() && !source.join("member").exists()
}

/// Creates the store and the WAL of a member that has neither.
pub(super) fn make(
    config: &Config,
    source: RestoreInput<'_>,
    initial: InitialRaftState,
    member_dir: &Path,
) -> Result<RestoreSummary> {
    let context = || member_dir.display().to_string();
    let data_dir_id = rand::random::<u64>().max(1);
    write_marker(member_dir, data_dir_id).with_context(context)?;
    // Leftovers of a store that was removed by hand would be attributed to the new one.
    remove_stores(member_dir, &[]).with_context(context)?;
    if initial.is_new_cluster {
        founding::record(config, member_dir).with_context(context)?;
    }
    let restored = make_store(config, source, &initial, member_dir)?;
    join::check_same_cluster_id(initial.running_cluster, restored.cluster_id)?;
    if let Some(bytes) = restored.etcd_bytes {
        inherited_quota::record(member_dir, bytes).with_context(context)?;
    }
    fs::rename(member_dir.join(STORE_TEMPORARY), member_dir.join(current::FIRST)).with_context(context)?;
    let metadata =
        Metadata { node_id: initial.identity.member_id.0, cluster_id: restored.cluster_id.0, data_dir: data_dir_id };
    make_wal(&config.member.wal_dir(), metadata, LogOptions::default(), &initial)?;
    File::open(member_dir).and_then(|dir| dir.sync_all()).with_context(context)?;
    fs::remove_file(member_dir.join(MARKER)).with_context(context)?;
    File::open(member_dir).and_then(|dir| dir.sync_all()).with_context(context)?;
    Ok(restored)
}

/// Builds a store under its temporary name.
pub(super) fn make_store(
    config: &Config,
    source: RestoreInput<'_>,
    initial: &InitialRaftState,
    member_dir: &Path,
) -> Result<RestoreSummary> {
    let InitialRaftState { identity, is_new_cluster, applied, ref members, .. } = *initial;
    let target = RestoreTarget { identity, is_new_cluster, members, applied, ttl_seconds_min: ttl_seconds_min(config) };
    let temporary = member_dir.join(STORE_TEMPORARY);
    let options = MvccOptions::new(member_dir.join("index"), config.compaction.batch_revisions_max);
    let restored = source.incoming.restore(&target, source.bump_revision, (member_dir, &temporary), options);
    restored.with_context(|| source.name.display().to_string())
}

/// Creates a WAL with the initial state. Durable on return.
pub(super) fn make_wal(
    wal_dir: &Path,
    metadata: Metadata,
    options: LogOptions,
    initial: &InitialRaftState,
) -> Result<Log> {
    let mut log = make_empty_wal(wal_dir, metadata, options)?;
    init_wal(&mut log, initial).with_context(|| wal_dir.display().to_string())?;
    Ok(log)
}

fn make_empty_wal(wal_dir: &Path, metadata: Metadata, options: LogOptions) -> Result<Log> {
    let context = || wal_dir.display().to_string();
    data_dir::make_dir(wal_dir)?;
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

/// Writes the marker of a running restore, with the id that identifies its WAL.
fn write_marker(member_dir: &Path, data_dir_id: u64) -> std::io::Result<()> {
    write_synced(&member_dir.join(MARKER), data_dir_id.to_string().as_bytes())?;
    File::open(member_dir)?.sync_all()
}

/// Removes all stores with their related files, and the entries named in `others`.
pub(super) fn remove_stores(member_dir: &Path, others: &[&str]) -> std::io::Result<()> {
    for entry in fs::read_dir(member_dir)? {
        let entry = entry?;
        let is_match = |name: &str| {
            let is_temporary = name == STORE_TEMPORARY || name.starts_with(external_sort::FILE_PREFIX);
            let is_related = [backups::DIR, inherited_quota::MARKER].contains(&name);
            current::is_known(name) || is_temporary || is_related || others.contains(&name)
        };
        if entry.file_name().to_str().is_some_and(is_match) {
            match entry.file_type()?.is_dir() {
                true => fs::remove_dir_all(entry.path())?,
                false => fs::remove_file(entry.path())?,
            }
        }
    }
    Ok(())
}

/// Removes a restore's files, the marker last. Keeps the WAL of another member, which may have started there meanwhile.
pub(super) fn clear(member_dir: &Path, wal_dir: &Path) -> Result<()> {
    let marker = member_dir.join(MARKER);
    let marked = fs::read(&marker)?;
    remove_stores(member_dir, &[])?;
    if wal_dir.exists() {
        let disk = FileDisk::open(wal_dir)?;
        let is_own = match Log::read(&disk) {
            Ok(log) => log.metadata.data_dir.to_string().as_bytes() == marked,
            Err(_) => wal_dir.starts_with(member_dir) || !Log::exists(&disk)?,
        };
        if is_own {
            data_dir::remove_wal(wal_dir)?;
            // The directory may have existed before, and hold foreign files.
            fs::remove_dir(wal_dir).ok();
        }
    }
    Ok(fs::remove_file(marker)?)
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
        let clear_after = |data_dir_id| {
            write_marker(&member_dir, data_dir_id).unwrap();
            clear(&member_dir, &wal_dir).unwrap();
        };
        let left = |dir: &Path| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name()).collect::<Vec<_>>();
        clear_after(8);
        assert_eq!(left(&wal_dir).len(), 3, "the WAL is another member's");
        clear_after(7);
        assert_eq!((left(&wal_dir), left(&member_dir).len()), (vec!["of-others.tmp".into()], 0));
        fs::remove_file(wal_dir.join("of-others.tmp")).unwrap();
        clear_after(7);
        assert!(!wal_dir.exists());
    }

    #[test]
    fn a_stale_marker_clears_no_member_that_has_run() {
        let dir = tempfile::tempdir().unwrap();
        let config =
            crate::server::tests::config(&["--data-dir", dir.path().to_str().unwrap(), "--restore-from", "gone.db"]);
        let member_dir = dir.path().join("member");
        fs::create_dir_all(member_dir.join(current::FIRST)).unwrap();
        let (metadata, initial) =
            (Metadata { node_id: 1, cluster_id: 1, data_dir: 7 }, InitialRaftState::of_new_cluster(&config));
        let mut log = make_wal(&config.member.wal_dir(), metadata, LogOptions::default(), &initial).unwrap();
        log.append(&[], Some(&HardState { term: kuorum_wal::Term::new(9), ..initial.hard_state }), true).unwrap();
        drop(log);
        write_marker(&member_dir, 7).unwrap();
        let refusal = at_first_start(&config, &member_dir).unwrap_err().to_string();
        assert!(refusal.contains("the member has run since") && member_dir.join(current::FIRST).exists(), "{refusal}");
    }

    #[test]
    fn only_an_interrupted_restore_is_overwritten() {
        let is_taken = |entries: &[&str]| {
            let dir = tempfile::tempdir().unwrap();
            entries.iter().for_each(|entry| fs::create_dir_all(dir.path().join(entry)).unwrap());
            check_is_new(&crate::server::tests::config(&["--data-dir", dir.path().to_str().unwrap()])).is_ok()
        };
        assert!(
            is_taken(&["member"])
                && is_taken(&["member/lock"])
                && is_taken(&["member/restoring", "member/store", "wal"])
        );
        assert!(
            !is_taken(&["member/store"])
                && !is_taken(&["member/restoring", "member/snap"])
                && !is_taken(&["member/restoring", "kuorum"])
        );
    }
}
