//! Takeover: a member replaces an etcd member, with the same flags and in the same data directory.
//!
//! ```text
//! member/snap, member/wal    etcd's database and WAL (or --wal-dir), which are read once
//! member/takeover/           the staging directory for Kuorum's store and WAL (the WAL may be in <wal-dir>/takeover)
//! member/store               the copy that --follow-etcd makes, if the staging directory has the follower's marker
//! kuorum/                    the legacy directory of an older release (the WAL may be in <wal-dir>/kuorum)
//! ```
//!
//! A *relocated* configuration has the staging or the legacy directory as its data directory. A *fingerprint*
//! identifies the state of etcd's database at the takeover.
//!
//! Operators and their tools know only `member`. So before anything is served, Kuorum's files replace etcd's there (see
//! `move_in`). Until then etcd's files are unchanged, and a lock keeps etcd from starting on them.
//!
//! The member keeps etcd's id, term, vote and Raft log, and its store has the applied index of etcd's database. To Raft
//! this is only a restart, and Raft reconciles the members: an entry that only some have is kept or overwritten as it
//! would be by etcd. No member decides on its own what was committed.
//!
//! The database may carry the policy of a Kuorum snapshot. It is restored only if no etcd cluster has run on the data,
//! as right after `etcdutl snapshot restore`. The cluster id then changes with it, so a member that decides otherwise
//! is refused.
//!
//! The readers of etcd's files are beside the code of each format: [`EtcdDataDir`],
//! [`kuorum_snapshot::LiveDatabase`] and [`kuorum_wal::LiveWal`].

pub mod move_in;

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use kuorum_backup::restore_input::{InitialRaftState, RestoreInput};
use kuorum_base::files::pinned;
use kuorum_base::{info, warn};
use kuorum_config::{Config, Predecessor};
use kuorum_member::takeover_layout::{LEGACY_DIR, STAGING};
use kuorum_snapshot::{DATABASE_FILE, EtcdDataDir, RestoreError, RestoreSource, RestoreSummary, SnapshotStatus};
use kuorum_state::cluster::{ClusterId, MemberId, MemberIdentity};
use kuorum_store::mvcc::LastApplied;
use kuorum_wal::Recovered;

use self::move_in::DirMove;
use crate::dir::{self, LOCK_TIMEOUT, Marker, MemberDir, current};
use crate::error::CorruptionError;
use crate::restore;
use crate::salvage::SalvageSource;

/// The memory for entries that etcd had already applied. They are kept for members that were stopped earlier. The limit
/// equals that of a running member's Raft log.
const OLD_ENTRIES_BYTES_MAX: u64 = 64 << 20;

/// The directories that hold a member's files.
pub struct DataLocation {
    /// The configuration with those directories. Its `predecessor` is set if they differ from the flags.
    pub config: Config,
    /// Locks that keep etcd and other processes out while this value lives.
    _locks: Vec<File>,
}

impl DataLocation {
    /// Returns the location that the flags name, without any lock.
    pub fn of_flags(config: &Config) -> Self {
        Self { config: config.clone(), _locks: Vec::new() }
    }
}

/// Brings the member's data into `member`, and takes over etcd's data if the directory holds that. Returns where the
/// data is afterwards. It stays in the staging or the legacy directory if it can't be moved.
pub fn settle_data_dir(config: &Config) -> Result<DataLocation> {
    let location = find(config)?;
    let relocated = &location.config;
    let Some(etcd) = &relocated.predecessor else { return Ok(location) };
    let dir = MemberDir::of(relocated);
    let database = etcd.snap_dir.join(DATABASE_FILE);

    if !relocated.cluster.force_new
        && let Some(identity) = dir.unfinished_rebuild()?
    {
        let _lock = dir.lock(LOCK_TIMEOUT)?;
        dir.finish_rebuild(relocated, identity)?;
    }
    if has_data(relocated)? {
        check_unchanged(relocated, etcd)?;
        check_is_not_wiped(relocated, etcd)?;
    }

    dir.make()?;
    let _lock = dir.lock(LOCK_TIMEOUT)?;
    let dir_move = DirMove::new(relocated, config);
    dir.discard_unfinished_restore()?;

    if !has_data(relocated)? {
        if !database.exists() {
            dir_move.remove_source();
            return Ok(DataLocation::of_flags(config));
        }
        if let Err(error) = take_over(relocated, etcd) {
            // Best effort: the next start finds the marker.
            dir.discard_unfinished_restore().ok();
            dir_move.remove_source();
            return Err(error);
        }
    }

    if !dir.has_wal()? {
        // The start will be refused, and the operator must find the files where they were.
        return Ok(location);
    }
    if !dir_move.is_possible() {
        warn!(
            "the data can't be moved into `member`, which is on another file system or not writable; the data stays \
             at this path, so tools that copy, delete or replace `member` miss it",
            path = dir.path().display().to_string()
        );
        if !dir.has(Marker::Predecessor) {
            // Best effort: the database may be missing or corrupt, or the disk full.
            record_fingerprint(&dir, &database).ok();
        }
        return Ok(location);
    }

    dir_move.begin()?;
    dir_move.finish()?;
    Ok(DataLocation::of_flags(config))
}

/// Locates the member's files, or their staging directory while `member` holds etcd's. Completes an interrupted move,
/// and removes a staging directory that was never served.
///
/// # Errors
/// If etcd is running, or there is data in two locations.
pub fn find(config: &Config) -> Result<DataLocation> {
    let member_dir = MemberDir::of(config);
    let etcd = Predecessor { snap_dir: member_dir.path().join(dir::SNAP), wal_dir: config.member.wal_dir() };
    let database = etcd.snap_dir.join(DATABASE_FILE);
    let legacy = legacy(config, &etcd);
    let staged = staged(config, &etcd);

    // This is the usual case: there is no trace of a takeover. The order of the checks matters, since another process
    // may be moving files.
    if !database.exists() && !has_member_dir(&legacy) && !staged.member.data_dir.exists() {
        check_no_wal_is_left(&legacy, &member_dir)?;
        return Ok(DataLocation::of_flags(config));
    }

    let mut locks = vec![lock_path(&config.member.data_dir, File::try_lock, "another process serves")?];
    if database.exists() {
        locks.push(lock_path(&database, File::try_lock_shared, "an etcd runs on")?);
    }
    // On NFS, the lock of a directory is known only to its own host.
    for place in [config, &legacy, &staged] {
        MemberDir::of(place).check_is_unused()?;
    }

    for relocated in [&legacy, &staged] {
        let dir_move = DirMove::new(relocated, config);
        if dir_move.is_started() {
            check_unchanged(relocated, &etcd)?;
            dir_move.finish()?;
        }
    }

    let staged_dir = MemberDir::of(&staged);
    let is_staging_unserved = has_member_dir(&legacy) || !has_member_dir(&staged) || staged_dir.has(Marker::Following);
    if is_staging_unserved {
        member_dir.discard_staging(&staged_dir)?;
    }
    let relocated = if has_member_dir(&legacy) {
        legacy
    } else {
        check_no_wal_is_left(&legacy, &member_dir)?;
        staged
    };

    if member_dir.has_stores()? {
        check_no_second_store(&member_dir, &relocated, &etcd)?;
        DirMove::new(&relocated, config).remove_source();
        return Ok(DataLocation::of_flags(config));
    }

    // etcd has no file `lock`, so a takeover does not read etcd's whole WAL here.
    let is_rebuilt = member_dir.path().join(dir::LOCK).exists() && awaits_first_entry(&member_dir)?;
    if is_rebuilt && database.exists() && describe_written_database(&database).is_none() {
        put_empty_database_aside(&member_dir)?;
    }
    if database.exists() || has_member_dir(&relocated) {
        return Ok(DataLocation { config: relocated, _locks: locks });
    }
    Ok(DataLocation::of_flags(config))
}

/// Returns whether the data directory of this configuration has a directory `member`.
fn has_member_dir(config: &Config) -> bool {
    MemberDir::of(config).path().exists()
}

/// Refuses other data next to the store in `member`: a relocated store, or a database of etcd with writes. An empty
/// database of etcd is put aside.
fn check_no_second_store(member_dir: &MemberDir, relocated: &Config, etcd: &Predecessor) -> Result<()> {
    if has_data(relocated)? {
        let other_dir = &relocated.member.data_dir;
        let revision = revision_text(&MemberDir::of(relocated));
        let other = format!("{} has another one, {revision}", other_dir.display());
        bail!(two_stores_message(member_dir, &other, other_dir));
    }

    let database = etcd.snap_dir.join(DATABASE_FILE);
    if !database.exists() {
        return Ok(());
    }
    if let Some(revision) = describe_written_database(&database) {
        let other = format!("{} has a database of etcd, {revision}", etcd.snap_dir.display());
        bail!(two_stores_message(member_dir, &other, &etcd.snap_dir));
    }
    put_empty_database_aside(member_dir)
}

/// Describes the revision of a database of etcd that may hold writes, for a message. Returns `None` if the database is
/// empty, as etcd makes it when it is started on Kuorum's WAL.
fn describe_written_database(database: &Path) -> Option<String> {
    // An etcd that is killed at once has not written the first page.
    let is_empty_file = fs::metadata(database).is_ok_and(|file| file.len() == 0);

    match SnapshotStatus::read(database) {
        // A store without writes is at revision 1.
        Ok(status) if status.revision.0 <= 1 => None,
        Ok(status) => Some(format!("at revision {}", status.revision.0)),
        Err(_) if is_empty_file => None,
        Err(error) => Some(format!("whose revision can't be read ({error})")),
    }
}

/// Returns whether the WAL is Kuorum's and has no entry yet, as after a rebuild.
fn awaits_first_entry(member_dir: &MemberDir) -> Result<bool> {
    // Only Kuorum's WAL has the id of a data directory.
    let is_kuorum_wal = member_dir.read_wal().is_some_and(|log| log.metadata.data_dir != 0);
    Ok(is_kuorum_wal && !member_dir.has_used_wal()?)
}

/// Renames etcd's directory `snap` to `before-takeover.N`, durably. The caller has found its database empty.
fn put_empty_database_aside(member_dir: &MemberDir) -> Result<()> {
    let snap_dir = member_dir.path().join(dir::SNAP);
    let kept = move_in::unused_path_for_etcd_files(member_dir.path());
    fs::rename(&snap_dir, &kept).with_context(|| snap_dir.display().to_string())?;
    warn!("etcd was started on this data directory of Kuorum; its empty database is put aside", path = kept);
    Ok(member_dir.sync()?)
}

/// Returns the error text for a store in `member` next to other data. `other` describes that data, and `other_dir`
/// holds it.
fn two_stores_message(member_dir: &MemberDir, other: &str, other_dir: &Path) -> String {
    let store = match current::read(member_dir) {
        Ok(in_use) => in_use.store,
        Err(_) => current::FIRST.to_owned(),
    };
    format!(
        "{}: a store of Kuorum is here, {}, and {other}. Delete neither: each may have the only copy of writes. To \
         keep using the first store, for example after etcd was started by mistake, move {} out of the data \
         directory. To serve a restored snapshot, move all of {} away, and put a newly restored `member` in its place",
        member_dir.path().join(store).display(),
        revision_text(member_dir),
        other_dir.display(),
        member_dir.path().display()
    )
}

/// Describes the revision of a member's data for a message, without changing the data. After a crash the store lags
/// behind the WAL, so the text counts the later entries too.
fn revision_text(dir: &MemberDir) -> String {
    match SalvageSource::new(dir.data_dir(), Some(dir.wal_dir())).and_then(|source| source.extent()) {
        Ok((revision, 0)) => format!("at revision {revision}"),
        Ok((revision, entries)) => format!("at revision {revision} with {entries} later entries in its WAL"),
        Err(_) => "whose revision can't be read".to_owned(),
    }
}

/// Returns the configuration of a member whose files are in the legacy directory `kuorum`.
fn legacy(config: &Config, etcd: &Predecessor) -> Config {
    let wal_dir = config.member.wal_dir.as_ref().map(|dir| dir.join(LEGACY_DIR));
    with_dirs(config, etcd, config.member.data_dir.join(LEGACY_DIR), wal_dir)
}

/// Returns the configuration of a member whose files are in the staging directory `member/takeover`.
pub fn staged(config: &Config, etcd: &Predecessor) -> Config {
    let member_dir = pinned::name_of(MemberDir::of(config).path());

    // The staged WAL is later renamed into etcd's WAL directory, so it must be on that file system.
    let is_wal_separate = move_in::is_separate(&etcd.wal_dir, &member_dir);
    let wal_dir = if is_wal_separate { Some(etcd.wal_dir.join(STAGING)) } else { None };
    with_dirs(config, etcd, member_dir.join(STAGING), wal_dir)
}

/// Returns a copy of `config` with these directories, and with `etcd` as its predecessor.
fn with_dirs(config: &Config, etcd: &Predecessor, data_dir: PathBuf, wal_dir: Option<PathBuf>) -> Config {
    let mut relocated = config.clone();
    relocated.member.data_dir = data_dir;
    relocated.member.wal_dir = wal_dir;
    relocated.predecessor = Some(etcd.clone());
    relocated
}

/// Returns whether a member has a store or a WAL that is not left from an interrupted takeover.
pub fn has_data(relocated: &Config) -> Result<bool> {
    let dir = MemberDir::of(relocated);
    Ok((dir.has_stores()? || dir.has_wal()?) && !dir.has(Marker::Restoring))
}

/// Refuses to start from etcd's WAL while Kuorum's newer WAL is still in `<wal-dir>/kuorum`. Call it if the legacy
/// directory is gone.
fn check_no_wal_is_left(legacy: &Config, member_dir: &MemberDir) -> Result<()> {
    let Some(wal_dir) = &legacy.member.wal_dir else { return Ok(()) };

    if dir::has_wal(wal_dir)? && !member_dir.has_stores()? {
        bail!(
            "{}: the WAL of a member whose directory {} is gone: put that directory back, or mount its volume. If you \
             move this WAL away too, this member loses every write since the takeover from etcd, and the earlier ones \
             as well if etcd's files are gone. Only other members or a backup may still have those writes",
            wal_dir.display(),
            legacy.member.data_dir.display()
        );
    }
    Ok(())
}

/// Locks a file or a directory with `lock`, until the returned file is dropped. `holder` is the start of the error
/// message if another process keeps it locked.
pub fn lock_path(path: &Path, lock: fn(&File) -> Result<(), TryLockError>, holder: &str) -> Result<File> {
    let file = File::open(path).with_context(|| path.display().to_string())?;
    match dir::retry_while(LOCK_TIMEOUT, || lock(&file), |locked| matches!(locked, Err(TryLockError::WouldBlock))) {
        Err(TryLockError::WouldBlock) => bail!("{}: {holder} this data directory: stop it first", path.display()),
        // Some file systems have no locks. Then the operator must know whether etcd runs.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(file),
    }
}

/// Creates a member's store and WAL from the database and the WAL of a stopped etcd.
fn take_over(config: &Config, from: &Predecessor) -> Result<()> {
    let database = from.snap_dir.join(DATABASE_FILE);
    if config.restore.is_some() {
        bail!(
            "{}: this is etcd's data, and --restore-from names other data: remove --restore-from to take over etcd's \
             data, or name a new --data-dir",
            database.display()
        );
    }
    info!(
        "taking over the data of etcd",
        path = database,
        bytes = fs::metadata(&database).map_or(0, |file| file.len())
    );

    let opened = EtcdDataDir::open(&from.snap_dir, &from.wal_dir, OLD_ENTRIES_BYTES_MAX);
    let (incoming, initial) = match opened.and_then(initial_state) {
        Ok(state) => state,
        Err(error) if error.is_corruption() => {
            return Err(CorruptionError(format!("{}: {error}", database.display())).into());
        }
        Err(error) => return Err(anyhow::Error::new(error).context(database.display().to_string())),
    };
    record_fingerprint(&MemberDir::of(config), &database)?;

    let member_id = initial.identity.member_id;
    let applied_index = initial.applied.index;
    let source = RestoreInput { incoming, name: &database, bump_revision: 0 };
    let RestoreSummary { revision, compacted, keys, hash, cluster_id, policy, .. } =
        restore::of_etcd(config, source, initial)?;

    info!(
        "took over the data of etcd",
        warm = false,
        path = database.display().to_string(),
        "local-member-id" = member_id.to_string(),
        "cluster-id" = cluster_id.to_string(),
        "applied-index" = applied_index.get(),
        revision = revision.0,
        "compact-revision" = compacted.0,
        keys = keys,
        hash = hash
    );
    if !policy.is_empty() {
        info!("restored the policy of a snapshot", report = policy.lines().join(" | "));
        restore::warn_of_plugins(&policy);
    }
    Ok(())
}

/// Returns etcd's database, and the Raft state with which a member continues from it.
pub fn initial_state(etcd: EtcdDataDir) -> Result<(RestoreSource, InitialRaftState), RestoreError> {
    let (applied, members) = etcd.applied_and_members()?;
    let EtcdDataDir { mut database, log, .. } = etcd;
    let Recovered { metadata, mut hard_state, snapshot, mut entries, .. } = log;

    // A policy in the database counts only if no etcd cluster has run on the data.
    if restore::has_had_leader(applied, &entries) {
        if database.has_policy()? {
            warn!(
                "etcd's data has the plugins and the quota of an earlier Kuorum cluster; they are not restored, \
                 because etcd has run since: load and set them again"
            );
        }
        database = database.without_policy();
    }

    let last_index = entries.last().map_or(snapshot.index, |entry| entry.index);
    let mut before = LastApplied { index: snapshot.index, term: snapshot.term };
    if last_index < applied.index {
        // This WAL is dropped: everything that this member acknowledged is in the database.
        before = applied;
        entries = Vec::new();
    }

    // The commit index can't be beyond the Raft log, and all that is applied is committed.
    hard_state.commit = hard_state.commit.min(last_index).max(applied.index);
    if hard_state.term < applied.term {
        // The saved vote belongs to the older term.
        hard_state.term = applied.term;
        hard_state.vote = 0;
    }

    let identity = MemberIdentity { cluster_id: ClusterId(metadata.cluster_id), member_id: MemberId(metadata.node_id) };
    let initial = InitialRaftState { identity, is_new_cluster: false, members, applied, before, entries, hard_state };
    Ok((database, initial))
}

/// Saves the fingerprint of etcd's database, so that a later start notices if etcd has run on it again.
pub fn record_fingerprint(dir: &MemberDir, database: &Path) -> Result<()> {
    Ok(dir.write(Marker::Predecessor, fingerprint(database)?)?)
}

fn fingerprint(database: &Path) -> Result<String> {
    kuorum_snapshot::fingerprint(database).with_context(|| database.display().to_string())
}

/// Returns whether two fingerprints agree in all fields that both have. The last field, the checksum, is optional: old
/// fingerprints do not have it, and neither does that of a corrupt database.
fn is_same(recorded: &str, found: &str) -> bool {
    recorded.split(' ').zip(found.split(' ')).all(|(recorded, found)| recorded == found)
}

/// Refuses to continue if etcd's data has changed since the takeover: the operator ran etcd again for a while, or
/// restored a snapshot there.
fn check_unchanged(relocated: &Config, from: &Predecessor) -> Result<()> {
    let member_dir = MemberDir::of(relocated);
    let database = from.snap_dir.join(DATABASE_FILE);
    let recorded = member_dir.read(Marker::Predecessor)?.unwrap_or_default();
    if recorded.is_empty() || !database.exists() {
        // This member's data is not from a takeover, or the operator has removed etcd's files.
        return Ok(());
    }

    let finding = if !is_same(&recorded, &fingerprint(&database)?) {
        "etcd has run here again since this member took its place, or a snapshot was restored"
    } else if is_newer_than_last_start(&database, &member_dir).with_context(|| database.display().to_string())? {
        "the same snapshot was restored again since this member last started, or the directory was copied without its \
         file timestamps"
    } else {
        return Ok(());
    };

    let mut kuorum_dirs = vec![relocated.member.data_dir.display().to_string()];
    if let Some(wal_dir) = &relocated.member.wal_dir {
        kuorum_dirs.push(wal_dir.display().to_string());
    }
    // An interrupted move may have put the store next to etcd's files.
    let moved_store = from.snap_dir.with_file_name(current::FIRST);
    if moved_store.exists() {
        kuorum_dirs.push(moved_store.display().to_string());
    }
    bail!(
        "{}: {finding}: move {} away to take over etcd's data as it is now, or remove {} to keep Kuorum's data and \
         ignore etcd's",
        database.display(),
        kuorum_dirs.join(" and "),
        member_dir.marker_path(Marker::Predecessor).display()
    )
}

/// Warns if relocated data has outlived etcd's database in `member`, which may have been deleted to free space or to
/// wipe the member. With `--restore-from` this is an error, since it is unclear which data is meant.
fn check_is_not_wiped(relocated: &Config, from: &Predecessor) -> Result<()> {
    if from.snap_dir.join(DATABASE_FILE).exists() {
        return Ok(());
    }

    let path = relocated.member.data_dir.display().to_string();
    if relocated.restore.is_some() {
        bail!(
            "{path}: this member has data here, and --restore-from names other data: leave that flag out, or move this \
             directory away"
        );
    }
    warn!("`member` has no data, but this member has some in another directory, and goes on with that", path = path);
    Ok(())
}

/// Returns whether etcd's database was written or created after the member's last start.
fn is_newer_than_last_start(database: &Path, member_dir: &MemberDir) -> io::Result<bool> {
    let database = fs::metadata(database)?;
    let fingerprint_file = fs::metadata(member_dir.marker_path(Marker::Predecessor))?;

    // The takeover wrote the fingerprint, and each later start wrote the lock.
    let recorded_at = fingerprint_file.modified()?;
    let locked_at = fs::metadata(member_dir.path().join(dir::LOCK)).and_then(|lock| lock.modified());
    let started_at = locked_at.unwrap_or(recorded_at).max(recorded_at);
    if database.modified()? > started_at {
        return Ok(true);
    }

    // A copy may keep the mtime. Its birth time then reveals it, unless the fingerprint file is such a copy too.
    let is_fingerprint_original = fingerprint_file.created().is_ok_and(|created_at| created_at <= recorded_at);
    Ok(is_fingerprint_original && database.created().is_ok_and(|created_at| created_at > started_at))
}

#[cfg(test)]
mod tests;
