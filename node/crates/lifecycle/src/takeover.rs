//! Takeover: a member replaces an etcd member, with the same flags and in the same data directory.
//!
//! ```text
//! member/snap, member/wal    etcd's database and WAL (or --wal-dir), which are read once
//! member/takeover/           a staging data directory for Kuorum's store and WAL (the WAL may be in <wal-dir>/takeover)
//! member/store               also the copy of a process that follows etcd, if the staging directory has its marker (--follow-etcd)
//! kuorum/                    the same in the legacy layout (the WAL may be in <wal-dir>/kuorum)
//! ```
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
//! The readers of etcd's files are beside the code of each format: [`EtcdDataDir`], [`kuorum_snapshot::LiveDatabase`] and
//! [`kuorum_wal::LiveWal`].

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
use kuorum_wal::{HardState, Recovered, Term};

use self::move_in::DirMove;
use crate::dir::{self, LOCK_TIMEOUT, Marker, MemberDir, current};
use crate::error::CorruptionError;
use crate::restore;
use crate::salvage::SalvageSource;

/// The memory for entries that etcd had already applied. They are kept for members that were stopped earlier. The limit
/// equals that of a running member's Raft log.
const OLD_ENTRIES_BYTES_MAX: u64 = 64 << 20;
/// The term of the entries that `etcdutl snapshot restore` writes. Every leader has a higher one.
const BOOTSTRAP_TERM: Term = Term::new(1);

/// The directories that hold a member's files.
pub struct DataLocation {
    /// The configuration with those directories. Its `predecessor` is set if they differ from the flags.
    pub config: Config,
    /// Locks that keep etcd and other processes out while this value lives.
    _locks: Vec<File>,
}

impl DataLocation {
    pub fn of_flags(config: &Config) -> Self {
        Self { config: config.clone(), _locks: Vec::new() }
    }
}

/// Brings the member's data into `member`. Takes over etcd's data if the directory holds that.
pub fn settle_data_dir(config: &Config) -> Result<DataLocation> {
    let location = find(config)?;
    let relocated = &location.config;
    let Some(etcd) = &relocated.predecessor else { return Ok(location) };
    let dir = MemberDir::of(relocated);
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
    let moving = DirMove::new(relocated, config);
    dir.discard_unfinished_restore()?;
    if !has_data(relocated)? {
        if !etcd.snap_dir.join(DATABASE_FILE).exists() {
            moving.remove_source();
            return Ok(DataLocation::of_flags(config));
        }
        take_over(relocated, etcd).inspect_err(|_| {
            // Best effort: the next start finds the marker.
            dir.discard_unfinished_restore().ok();
            moving.remove_source();
        })?;
    }
    if !dir.has_wal()? {
        // The start will be refused, and the operator must find the files where they were.
        return Ok(location);
    }
    if !moving.is_possible() {
        warn!(
            "the data can't be moved into `member`, which is on another file system or not writable; tools that copy, \
             delete or replace `member` do not reach it",
            path = dir.path().display().to_string()
        );
        if !dir.has(Marker::Predecessor) {
            // Best effort: the database may be missing or corrupt, or the disk full.
            record_fingerprint(&dir, &etcd.snap_dir.join(DATABASE_FILE)).ok();
        }
        return Ok(location);
    }
    moving.begin()?;
    moving.finish()?;
    Ok(DataLocation::of_flags(config))
}

/// Locates the member's files, or their staging directory while `member` holds etcd's. Completes an interrupted move.
///
/// # Errors
/// If etcd is running, or there is data in two locations.
pub fn find(config: &Config) -> Result<DataLocation> {
    let member_dir = MemberDir::of(config);
    let snap_dir = member_dir.path().join(dir::SNAP);
    let database = snap_dir.join(DATABASE_FILE);
    let etcd = Predecessor { snap_dir, wal_dir: config.member.wal_dir() };
    let (legacy, staged) = (legacy(config, &etcd), staged(config, &etcd));
    let exists = |relocated: &Config| MemberDir::of(relocated).path().exists();
    // The order of the checks matters, since another process may be moving files.
    if !database.exists() && !exists(&legacy) && !staged.member.data_dir.exists() {
        check_no_wal_is_left(&legacy, &member_dir)?;
        return Ok(DataLocation::of_flags(config));
    }
    let mut locks = vec![lock_path(&config.member.data_dir, File::try_lock, "another process serves")?];
    if database.exists() {
        locks.push(lock_path(&database, File::try_lock_shared, "an etcd runs on")?);
    }
    for relocated in [&legacy, &staged].into_iter().filter(|relocated| DirMove::new(relocated, config).is_started()) {
        check_unchanged(relocated, &etcd)?;
        DirMove::new(relocated, config).finish()?;
    }
    if exists(&legacy) || !exists(&staged) || MemberDir::of(&staged).has(Marker::Following) {
        // Nothing was ever served from the staging directory.
        member_dir.discard_staging(&MemberDir::of(&staged))?;
    }
    if !exists(&legacy) {
        check_no_wal_is_left(&legacy, &member_dir)?;
    }
    let relocated = if exists(&legacy) { legacy } else { staged };
    if !member_dir.has_stores()? {
        // etcd has no such lock, so a takeover does not read its whole WAL here.
        let is_rebuilt = member_dir.path().join(dir::LOCK).exists() && awaits_first_entry(&member_dir)?;
        if is_rebuilt && database.exists() && written_database(&database).is_none() {
            put_empty_database_aside(&member_dir)?;
        }
        let is_apart = database.exists() || exists(&relocated);
        return Ok(if is_apart {
            DataLocation { config: relocated, _locks: locks }
        } else {
            DataLocation::of_flags(config)
        });
    }
    if has_data(&relocated)? {
        let other_dir = &relocated.member.data_dir;
        let other = format!("{} has another one, {}", other_dir.display(), revision_text(&MemberDir::of(&relocated)));
        bail!(two_stores(&member_dir, &other, other_dir));
    }
    if database.exists() {
        if let Some(found) = written_database(&database) {
            let other = format!("{} has a database of etcd, {found}", etcd.snap_dir.display());
            bail!(two_stores(&member_dir, &other, &etcd.snap_dir));
        }
        put_empty_database_aside(&member_dir)?;
    }
    DirMove::new(&relocated, config).remove_source();
    Ok(DataLocation::of_flags(config))
}

/// Describes a database of etcd that may be the data that is meant. `None` if it is empty, as etcd makes it on Kuorum's
/// WAL.
fn written_database(database: &Path) -> Option<String> {
    // An etcd that is killed at once has not written the first page.
    let is_unwritten = fs::metadata(database).is_ok_and(|file| file.len() == 0);
    match SnapshotStatus::read(database).map(|status| status.revision.0) {
        Ok(revision) => (revision > 1).then(|| format!("at revision {revision}")),
        Err(error) => (!is_unwritten).then(|| format!("whose revision can't be read ({error})")),
    }
}

/// Whether the WAL is Kuorum's and has no entry yet, as after a rebuild. Only Kuorum's has the id of a data directory.
fn awaits_first_entry(member_dir: &MemberDir) -> Result<bool> {
    Ok(member_dir.read_wal().is_some_and(|log| log.metadata.data_dir != 0) && !member_dir.has_used_wal()?)
}

fn put_empty_database_aside(member_dir: &MemberDir) -> Result<()> {
    let snap_dir = member_dir.path().join(dir::SNAP);
    let kept = move_in::free_name(member_dir.path());
    fs::rename(&snap_dir, &kept).with_context(|| snap_dir.display().to_string())?;
    warn!("etcd was started on this data directory of Kuorum; its empty database is put aside", path = kept);
    Ok(member_dir.sync()?)
}

/// The refusal for a store in `member` beside other data. `other` describes that, and `other_dir` holds it.
fn two_stores(member_dir: &MemberDir, other: &str, other_dir: &Path) -> String {
    let store = current::read(member_dir).map_or_else(|_| current::FIRST.to_owned(), |in_use| in_use.store);
    format!(
        "{}: a store of Kuorum is here, {}, and {other}. Delete neither: each may have the only copy of writes. To go \
         on with the first, as after a start of etcd by mistake, move {} out of the data directory. To serve a \
         restored snapshot, move all of {} away, and put a newly restored `member` in its place",
        member_dir.path().join(store).display(),
        revision_text(member_dir),
        other_dir.display(),
        member_dir.path().display()
    )
}

/// Says how far a member's data goes, without changing it. After a crash the store lags behind the WAL.
fn revision_text(dir: &MemberDir) -> String {
    match SalvageSource::new(dir.data_dir(), Some(dir.wal_dir())).and_then(|source| source.extent()) {
        Ok((revision, 0)) => format!("at revision {revision}"),
        Ok((revision, entries)) => format!("at revision {revision} with {entries} later entries in its WAL"),
        Err(_) => "whose revision can't be read".to_owned(),
    }
}

/// The configuration of a member whose files are in `kuorum`.
fn legacy(config: &Config, etcd: &Predecessor) -> Config {
    let wal_dir = config.member.wal_dir.as_ref().map(|dir| dir.join(LEGACY_DIR));
    with_dirs(config, etcd, config.member.data_dir.join(LEGACY_DIR), wal_dir)
}

/// The configuration of a member whose files are in `member/takeover`.
pub fn staged(config: &Config, etcd: &Predecessor) -> Config {
    let member_dir = pinned::name_of(MemberDir::of(config).path());
    let wal_dir = move_in::is_separate(&etcd.wal_dir, &member_dir).then(|| etcd.wal_dir.join(STAGING));
    with_dirs(config, etcd, member_dir.join(STAGING), wal_dir)
}

fn with_dirs(config: &Config, etcd: &Predecessor, data_dir: PathBuf, wal_dir: Option<PathBuf>) -> Config {
    let mut relocated = config.clone();
    (relocated.member.data_dir, relocated.member.wal_dir, relocated.predecessor) =
        (data_dir, wal_dir, Some(etcd.clone()));
    relocated
}

/// Whether a member has a store or a WAL that is not left from an interrupted takeover.
pub fn has_data(relocated: &Config) -> Result<bool> {
    let dir = MemberDir::of(relocated);
    Ok((dir.has_stores()? || dir.has_wal()?) && !dir.has(Marker::Restoring))
}

/// Refuses to start from etcd's WAL while Kuorum's newer WAL is still in --wal-dir.
fn check_no_wal_is_left(legacy: &Config, member_dir: &MemberDir) -> Result<()> {
    let Some(wal_dir) = legacy.member.wal_dir.as_ref().filter(|dir| dir.is_dir()) else { return Ok(()) };
    if dir::has_wal(wal_dir)? && !member_dir.has_stores()? {
        bail!(
            "{}: the WAL of a member whose directory {} is gone: put that back, or move this one away too",
            wal_dir.display(),
            legacy.member.data_dir.display()
        );
    }
    Ok(())
}

/// Locks a file or a directory. `holder` is the start of the error message if it is already locked.
pub fn lock_path(path: &Path, lock: fn(&File) -> Result<(), TryLockError>, holder: &str) -> Result<File> {
    let file = File::open(path).with_context(|| path.display().to_string())?;
    match dir::retry_lock(LOCK_TIMEOUT, || lock(&file)) {
        Err(TryLockError::WouldBlock) => bail!("{}: {holder} this data directory: stop it first", path.display()),
        // Some file systems have no locks. Then the operator must know whether etcd runs.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(file),
    }
}

/// Creates a member's store and WAL from etcd's.
fn take_over(config: &Config, from: &Predecessor) -> Result<()> {
    let database = from.snap_dir.join(DATABASE_FILE);
    if config.restore.is_some() {
        bail!(
            "{}: an etcd's data, and --restore-from names other data: leave that flag out to go on with etcd's, or \
             name a new --data-dir",
            database.display()
        );
    }
    info!(
        "taking over the data of etcd",
        path = database,
        bytes = fs::metadata(&database).map_or(0, |file| file.len())
    );
    let context = || database.display().to_string();
    let stopped = EtcdDataDir::open(&from.snap_dir, &from.wal_dir, OLD_ENTRIES_BYTES_MAX);
    let (incoming, initial) = stopped.and_then(initial_state).map_err(|error| match error.is_corruption() {
        true => anyhow::Error::new(CorruptionError(format!("{}: {error}", context()))),
        false => anyhow::Error::new(error).context(context()),
    })?;
    record_fingerprint(&MemberDir::of(config), &database)?;
    let (identity, applied) = (initial.identity, initial.applied);
    let source = RestoreInput { incoming, name: &database, bump_revision: 0 };
    let RestoreSummary { revision, compacted, keys, hash, cluster_id, policy, .. } =
        restore::make(config, source, initial)?;
    info!(
        "took over the data of etcd",
        warm = false,
        path = context(),
        "local-member-id" = identity.member_id.to_string(),
        "cluster-id" = cluster_id.to_string(),
        "applied-index" = applied.index.get(),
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

/// The database, and the Raft state with which a member continues from it.
pub fn initial_state(etcd: EtcdDataDir) -> Result<(RestoreSource, InitialRaftState), RestoreError> {
    let (applied, members) = etcd.applied_and_members()?;
    let EtcdDataDir { mut database, log, .. } = etcd;
    let Recovered { metadata, hard_state, snapshot, entries, .. } = log;
    let has_had_leader = applied.term > BOOTSTRAP_TERM || entries.iter().any(|entry| entry.term > BOOTSTRAP_TERM);
    if has_had_leader {
        if database.has_policy()? {
            warn!(
                "etcd's data has the plugins and the quota of an earlier Kuorum cluster; they are not restored, \
                 because etcd has run since: load and set them again"
            );
        }
        database = database.without_policy();
    }
    let last = entries.last().map_or(snapshot.index, |entry| entry.index);
    // A WAL that ends before the applied index is dropped: everything that this member acknowledged is in the database.
    let (before, entries) = match last < applied.index {
        true => (applied, Vec::new()),
        false => (LastApplied { index: snapshot.index, term: snapshot.term }, entries),
    };
    let commit = hard_state.commit.min(last).max(applied.index);
    let hard_state = match hard_state.term < applied.term {
        true => HardState { term: applied.term, vote: 0, commit },
        false => HardState { commit, ..hard_state },
    };
    let identity = MemberIdentity { cluster_id: ClusterId(metadata.cluster_id), member_id: MemberId(metadata.node_id) };
    let initial = InitialRaftState { identity, is_new_cluster: false, members, applied, before, entries, hard_state };
    Ok((database, initial))
}

pub fn record_fingerprint(dir: &MemberDir, database: &Path) -> Result<()> {
    Ok(dir.write(Marker::Predecessor, fingerprint(database)?)?)
}

fn fingerprint(database: &Path) -> Result<String> {
    kuorum_snapshot::fingerprint(database).with_context(|| database.display().to_string())
}

/// Compares two fingerprints. The checksum is optional: old fingerprints lack it, and so does that of a corrupt
/// database.
fn is_same(recorded: &str, found: &str) -> bool {
    recorded.split(' ').zip(found.split(' ')).all(|(recorded, found)| recorded == found)
}

/// Refuses to continue if etcd's data has changed: the operator ran etcd again for a while, or restored a snapshot
/// there.
fn check_unchanged(relocated: &Config, from: &Predecessor) -> Result<()> {
    let member_dir = MemberDir::of(relocated);
    let (path, database) = (member_dir.marker_path(Marker::Predecessor), from.snap_dir.join(DATABASE_FILE));
    let recorded = member_dir.read(Marker::Predecessor)?.unwrap_or_default();
    if recorded.is_empty() || !database.exists() {
        // This member's data is not from a takeover, or the operator has removed etcd's files.
        return Ok(());
    }
    let found = if !is_same(&recorded, &fingerprint(&database)?) {
        "etcd has run here again since this member took its place, or a snapshot was restored"
    } else if is_new(&database, &member_dir).with_context(|| database.display().to_string())? {
        "the same snapshot was restored again since this member last started, or the directory was copied without its \
         times"
    } else {
        return Ok(());
    };
    // An interrupted move may have put the store next to etcd's files.
    let moved_store = Some(from.snap_dir.with_file_name(current::FIRST)).filter(|store| store.exists());
    let others = relocated.member.wal_dir.iter().chain(&moved_store);
    let dirs_text = others
        .fold(relocated.member.data_dir.display().to_string(), |dirs, dir| format!("{dirs} and {}", dir.display()));
    bail!(
        "{}: {found}: move {dirs_text} away to take over etcd's data as it is now, or remove {} to go on without it",
        database.display(),
        path.display()
    )
}

/// Warns that data in `kuorum` has outlived `member`, which may have been deleted to free space or to wipe the member.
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

/// Whether the database appeared after the member's last start, which wrote the lock or the fingerprint.
fn is_new(database: &Path, member_dir: &MemberDir) -> io::Result<bool> {
    let (database, fingerprint_file) =
        (fs::metadata(database)?, fs::metadata(member_dir.marker_path(Marker::Predecessor))?);
    let recorded = fingerprint_file.modified()?;
    let started = fs::metadata(member_dir.path().join(dir::LOCK))
        .and_then(|lock| lock.modified())
        .unwrap_or(recorded)
        .max(recorded);
    // A copy may keep the mtime. Its birth time then reveals it, unless the fingerprint file is such a copy too.
    let is_original = fingerprint_file.created().is_ok_and(|born| born <= recorded);
    Ok(database.modified()? > started || (is_original && database.created().is_ok_and(|born| born > started)))
}

#[cfg(test)]
mod tests;
