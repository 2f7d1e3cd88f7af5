//! Restores a store from a snapshot.
//!
//! The file is only read. Its large values go straight to value files, and the rest of its MVCC history is sorted by
//! key, which shows what each change replaced. The changes are then sorted back by revision. Finally the new store's
//! whole history is compared with the file's. See [`super::history`].
//!
//! The sort files shrink while the store grows, so a restore needs little more disk space than the store.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kuorum_base::clock::date;
use kuorum_base::parallel::Threads;
use kuorum_base::progress::Progress;
use kuorum_base::{files, warn};
use kuorum_proto::leasepb::Lease;
use kuorum_state::alarm;
use kuorum_state::apply;
use kuorum_state::auth::Auth;
use kuorum_state::cluster::{self, ClusterId, MemberId, MemberIdentity, Members, VERSIONS_KEY};
use kuorum_state::lease::{LeaseId, StoredLease};
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{self, InitialState, LastApplied, MvccOptions, Store, StoreImport};
use kuorum_store::storage::{Record, StorageError};
use kuorum_wal::Index;

use super::bolt::{BoltReadError, BoltReader};
use super::buckets::{Buckets, key_bucket};
use super::error::RestoreError;
use super::etcd;
use super::etcd_dir::EtcdDataDir;
use super::history::{HistorySorter, HistoryTotals, StorePlan, VerifiedStore};
use super::policy::{CarriedPolicy, PolicyReport, PolicyState};
use super::replay::{HistoryReader, Replay, current_hash};
use crate::encryption::{DecryptionKeys, Plaintext};
use crate::parent::Parent;

/// Where an etcd data directory has its database and its WAL.
const SNAP_DIR: &str = "member/snap";
const WAL_DIR: &str = "member/wal";
/// The size of each cache of the new store. Hardly anything is read twice before the restore closes the store.
const CACHE_BYTES: u64 = 4 << 20;

/// The most backups that a report names.
const PASSED_OVER_SHOWN_MAX: usize = 10;

/// The source of a restore: an open snapshot, or the database of a stopped etcd.
pub struct RestoreSource {
    pub(crate) buckets: Buckets,
    /// The history, if it has been read already. `buckets` has it otherwise.
    history: Option<HistorySorter>,
    replay_fn: Option<ReplayFn>,
    history_reader: Option<HistoryReader>,
    skips_policy: bool,
    /// True if the restore has yet to verify the file's SHA-256.
    is_hash_pending: bool,
    /// True if etcd has run on the data, although the file may not show it.
    pub(crate) is_policy_stale: bool,
    /// The backups that it reads. `None` for a snapshot.
    pub backups: Option<SourceBackups>,
    /// The highest revision of any cluster whose backups are in the same target.
    pub highest_revision: i64,
    extra_bump: Option<ExtraBump>,
}

/// The facts that a listing gives about the backups that a restore reads.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SourceBackups {
    /// Their history ID.
    pub branch: u64,
    /// The data directories that they and the backups of their ancestors name.
    pub directories: Vec<u32>,
    /// The date of the newest backup or tail segment of any cluster in the same target.
    pub latest_ms: u64,
    pub end: SourceEnd,
}

/// The place at which the backups of one history end.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct SourceEnd {
    /// The last Raft index.
    pub index: u64,
    /// The checksum of the last change, if the backups record one.
    pub last_change: Option<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum HashCheck {
    /// A missing hash is accepted, and a wrong one only gives a warning.
    Skipped,
    /// The hash is verified when the file is opened.
    Now,
    /// The hash may be verified while the store is built.
    InRestore,
}

/// A file whose history is in the new store.
#[derive(Clone, Copy)]
struct ImportedFile {
    cluster_id: ClusterId,
    /// The file's revision, and that of its newest write.
    last: Revision,
    written: Revision,
    bump: u64,
}

/// The state that a restore has reached before any bump. [`RestoreSummary`] explains the fields.
struct ReachedPoint {
    revision: Revision,
    verified_revision: Revision,
    at_ms: Option<u64>,
    is_partial: bool,
    passed_over: Vec<String>,
}

impl ReachedPoint {
    /// Returns the state of a file at this revision, without a replay.
    fn of_file(revision: Revision) -> Self {
        Self { revision, verified_revision: Revision(0), at_ms: None, is_partial: false, passed_over: Vec::new() }
    }

    /// Returns the state at the end of a replay, and takes its list of skipped backups.
    fn take_from(replay: &mut Replay) -> Self {
        Self {
            revision: replay.revision(),
            verified_revision: replay.verified_revision,
            at_ms: replay.at_ms,
            is_partial: replay.is_partial,
            passed_over: std::mem::take(&mut replay.passed_over),
        }
    }
}

/// The arguments of [`RestoreSource::restore`] that shape the new store.
#[derive(Clone, Copy)]
struct Destination<'a> {
    target: &'a RestoreTarget<'a>,
    bump: u64,
    dir: &'a Path,
    /// All threads that the restore may use.
    threads: Threads,
}

/// Replays the Raft entries that follow a snapshot.
pub(crate) type ReplayFn = Box<dyn FnOnce(&mut Replay) -> Result<(), RestoreError>>;

/// Gives the [extra revisions](crate::bump), from the cluster id without them and the revision before any bump.
type ExtraBump = Box<dyn FnOnce(ClusterId, Revision) -> u64>;

/// The member that the store is restored for.
pub struct RestoreTarget<'a> {
    pub identity: MemberIdentity,
    /// True if the restore bootstraps a new cluster. The cluster id is then derived from the snapshot. A restored
    /// policy always changes it.
    pub is_new_cluster: bool,
    pub members: &'a Members,
    /// The applied index and term of the new store.
    pub applied: LastApplied,
    /// The minimum lease TTL in the member's cluster.
    pub ttl_seconds_min: i64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestoreSummary {
    pub revision: Revision,
    /// -1 where nothing was compacted.
    pub compacted: Revision,
    pub keys: u64,
    /// HashKV at the newest revision.
    pub hash: u32,
    pub cluster_id: ClusterId,
    /// The id that it would have without [extra revisions](crate::bump).
    pub base_cluster_id: ClusterId,
    /// The newest revision at which the store's hash matched its source's. 0 for none.
    pub verified_revision: Revision,
    /// The state that was restored, before any bump.
    pub parent: Parent,
    /// The revision of the newest write in the snapshot or the full backup.
    pub newest_write: Revision,
    /// The Unix time of the restored state. Only backups record it.
    pub at_ms: Option<u64>,
    /// True if the backups may be missing some of what happened between that revision and the next.
    pub is_partial: bool,
    /// For each backup that the restore has skipped, a text that says what is wrong with it.
    pub passed_over: Vec<String>,
    pub is_auth_enabled: bool,
    pub has_value_files: bool,
    pub policy: PolicyReport,
    /// The size of the source, if it is a file that etcd has written.
    pub etcd_bytes: Option<u64>,
}

impl RestoreSummary {
    /// Returns lines for the operator: the restore point, whether authentication is on, and the plugins and the quota.
    pub fn report(&self) -> Vec<String> {
        let revision = self.parent.revision;
        let time = self.at_ms.map(|at_ms| format!(" as of {}", date::exact(at_ms))).unwrap_or_default();
        let auth = if self.is_auth_enabled { "on" } else { "off" };
        let mut lines = vec![format!("Restored revision {revision}{time}. Authentication is {auth}.")];

        for fault in self.passed_over.iter().take(PASSED_OVER_SHOWN_MAX) {
            lines.push(format!("Passed over: {fault}"));
        }
        let not_shown = self.passed_over.len().saturating_sub(PASSED_OVER_SHOWN_MAX);
        if not_shown > 0 {
            lines.push(format!("Passed over {not_shown} more unusable backups."));
        }

        if self.is_partial {
            lines.push(format!(
                "The backups that follow revision {revision} are missing or corrupt. Changes of users, leases, alarms, \
             plugins or the quota between that revision and the next may be missing."
            ));
        }
        lines.extend(self.policy.lines());
        lines
    }
}

impl RestoreSource {
    /// Opens a snapshot, a copied database, or the data directory of a stopped etcd. A file must end with a matching
    /// hash, unless `skip_hash_check` is set. `keys` decrypt an encrypted snapshot.
    pub fn open(path: &Path, skip_hash_check: bool, keys: &DecryptionKeys) -> Result<Self, RestoreError> {
        Self::open_with(path, if skip_hash_check { HashCheck::Skipped } else { HashCheck::Now }, keys)
    }

    /// Opens a source whose file must end with a matching hash. To save time, [`Self::restore`] may verify that hash
    /// while it builds the store.
    pub fn open_for_restore(path: &Path, keys: &DecryptionKeys) -> Result<Self, RestoreError> {
        Self::open_with(path, HashCheck::InRestore, keys)
    }

    /// Opens a file or an etcd data directory. `check` says when a file's hash is verified.
    fn open_with(path: &Path, check: HashCheck, keys: &DecryptionKeys) -> Result<Self, RestoreError> {
        if path.is_dir() {
            return Ok(EtcdDataDir::open(&path.join(SNAP_DIR), &path.join(WAL_DIR), 0)?.into_source());
        }

        let file = files::named::open(path).map_err(RestoreError::Open)?;
        let reader = match Plaintext::open(file, keys).map_err(RestoreError::Open)? {
            Plaintext::Unencrypted(file) if check == HashCheck::InRestore => {
                let reader = BoltReader::open(file)?;
                let has_hash = reader.has_hash();
                return match Self::new(reader) {
                    Ok(source) if has_hash => Ok(Self { is_hash_pending: true, ..source }),
                    // A wrong or missing hash explains any other fault.
                    Ok(_) | Err(_) => Self::open_with(path, HashCheck::Now, keys),
                };
            }
            Plaintext::Unencrypted(file) => BoltReader::open(file)?,
            content @ (Plaintext::Decrypted { .. } | Plaintext::Compressed(_)) => BoltReader::open_unlocked(content)?,
        };

        let has_hash = reader.check_hash();
        if check == HashCheck::Skipped {
            if let Err(error) = has_hash {
                warn!("the snapshot fails its hash check, and may be corrupt", error = error.to_string());
            }
        } else if !has_hash? {
            return Err(RestoreError::NoHash);
        }
        Self::new(reader)
    }

    /// Opens the database of a stopped etcd, which has no trailing hash.
    pub(crate) fn database(path: &Path) -> Result<Self, RestoreError> {
        Self::new(crate::open_database(path)?)
    }

    /// Makes a source of an open file. Refuses a database that is not etcd's.
    fn new(reader: BoltReader) -> Result<Self, RestoreError> {
        key_bucket(&reader)?;
        Self::of(Buckets::File(reader), None)
    }

    /// Makes a source of these buckets. Refuses those of a newer etcd or Kuorum.
    pub(crate) fn of(buckets: Buckets, history: Option<HistorySorter>) -> Result<Self, RestoreError> {
        buckets.check_version()?;
        Ok(Self {
            buckets,
            history,
            replay_fn: None,
            history_reader: None,
            skips_policy: false,
            is_hash_pending: false,
            is_policy_stale: false,
            backups: None,
            highest_revision: 0,
            extra_bump: None,
        })
    }

    /// Returns true if the file has plugins or a quota.
    pub fn has_policy(&self) -> Result<bool, RestoreError> {
        self.buckets.has_policy()
    }

    /// Returns the ids of the members that the file names.
    pub fn member_ids(&self) -> Result<Vec<MemberId>, RestoreError> {
        let records = self.buckets.records(etcd::MEMBERS)?;
        Ok(records.iter().filter_map(|(key, _)| etcd::parse_member_key(key)).collect())
    }

    /// Returns the ids of the members that the file's cluster has had, including those that it has removed.
    pub fn former_member_ids(&self) -> Result<Vec<MemberId>, RestoreError> {
        let mut ids = self.member_ids()?;
        let removed = self.buckets.records(etcd::MEMBERS_REMOVED)?;
        ids.extend(removed.iter().filter_map(|(key, _)| etcd::parse_member_key(key)));
        Ok(ids)
    }

    /// Returns the file's compacted revision, before any replay. -1 where nothing was compacted.
    pub fn compacted(&self) -> Result<Revision, RestoreError> {
        Ok(self.buckets.compactions()?.newest())
    }

    /// Leaves out the plugins and the quota.
    #[must_use]
    pub fn without_policy(self) -> Self {
        Self { skips_policy: true, ..self }
    }

    /// Shows all of the history of backups to a reader, also what their replay compacts. Such a store serves no member,
    /// so the restore saves the scan for its HashKV, and reports that of the full backup.
    #[must_use]
    pub fn read_by(self, reader: HistoryReader) -> Self {
        Self { history_reader: Some(reader), ..self }
    }

    /// Raises the revision beyond the bump, once the store is built.
    #[must_use]
    pub fn with_extra_bump(self, extra_bump: ExtraBump) -> Self {
        Self { extra_bump: Some(extra_bump), ..self }
    }

    /// Returns the index of the last Raft entry in the snapshot. 0 if it is not recorded.
    pub fn index(&self) -> Result<Index, RestoreError> {
        self.buckets.index()
    }

    /// Sets the entries to replay once the store is built.
    pub fn followed_by(self, replay_fn: ReplayFn) -> Self {
        Self { replay_fn: Some(replay_fn), ..self }
    }

    /// Builds a store in the empty `store_dir`, with temporary sort files in `dir`. A bump raises the revision by that
    /// amount and marks all earlier revisions as compacted. The store is durable when this returns.
    pub fn restore(
        mut self,
        target: &RestoreTarget<'_>,
        bump: u64,
        dir: &Path,
        store_dir: &Path,
        options: MvccOptions,
    ) -> Result<RestoreSummary, RestoreError> {
        // A copy of a running etcd must leave the machine to that etcd.
        let threads = if matches!(self.buckets, Buckets::File(_)) { Threads::of_cores() } else { Threads::ONE };
        let checkpoint = options.checkpoint_path.clone();
        let options = MvccOptions { value_cache_bytes: CACHE_BYTES, block_cache_bytes: CACHE_BYTES, ..options };
        let import = StoreImport::for_restore(store_dir, options)?;
        let copied = self.history.take();

        let destination = Destination { target, bump, dir, threads };
        let build = |reading: Threads| self.import(copied, import, destination, reading);
        let (verified, file) = match &self.buckets {
            Buckets::File(reader) if self.is_hash_pending => beside_hash_check(reader, threads, build)?,
            Buckets::File(_) | Buckets::Copied(_) => build(threads)?,
        };

        let store = verified.store.clone();
        let summary = self.complete(verified, target, file, dir)?;

        // A replay may have written an index checkpoint, and a start takes that for a sign of other data.
        if checkpoint.exists() {
            std::fs::remove_file(checkpoint)?;
        }
        // A saved key index speeds up the first start. With a single thread nobody waits for that: the store is then
        // for the verification of a backup, or is the copy of a running etcd.
        if threads != Threads::ONE {
            store.leave_index();
        }
        Ok(summary)
    }

    /// Writes the history and the state into the new store, and verifies it.
    ///
    /// `copied` is the history of a running etcd. That of a file is read here, with the threads of `reading`.
    fn import(
        &self,
        copied: Option<HistorySorter>,
        mut import: StoreImport,
        Destination { target, bump, dir, threads }: Destination<'_>,
        reading: Threads,
    ) -> Result<(VerifiedStore, ImportedFile), RestoreError> {
        let sorter = match &self.buckets {
            Buckets::File(reader) => HistorySorter::of_file(reader, dir, &mut import, threads, reading)?,
            Buckets::Copied(_) => copied.unwrap_or_else(|| HistorySorter::new(dir)),
        };
        let history = sorter.finish()?;
        let HistoryTotals { newest, written, written_bytes, digest } = history.totals;

        let compactions = self.buckets.compactions()?;
        let last = newest.max(compactions.newest()).max(Revision::INITIAL);
        if last > Revision::RESTORED_MAX {
            return Err(RestoreError::RevisionsExhausted { revision: last });
        }

        // Entries that follow the snapshot are replayed at their own revisions, so the bump comes after them.
        let revision = if self.replay_fn.is_some() { last } else { bumped(last, bump)? };
        let compacted = if revision > last { revision } else { compactions.newest() };
        let state =
            InitialState { applied: target.applied, revision, compacted, removed: compactions.finished, written_bytes };
        let sys_records = self.sys_records(target, state)?;

        let mut cluster_id = target.identity.cluster_id;
        if target.is_new_cluster {
            // Values do not affect the cluster id. The corruption check compares them once the members serve.
            cluster_id = cluster_id.restored([revision.0.unsigned_abs(), digest.count, written_bytes]);
        }
        let identity_record = (cluster::IDENTITY_KEY, MemberIdentity { cluster_id, ..target.identity }.to_record());

        let plan = StorePlan { dir, import, state, sys_records, identity_record };
        let verified = history.into_store(plan, threads)?;
        Ok((verified, ImportedFile { cluster_id, last, written, bump }))
    }

    /// Adds the policy and the entries that follow the file to an imported store, and makes it durable.
    fn complete(
        self,
        VerifiedStore { ref store, mut writer, mut hash }: VerifiedStore,
        target: &RestoreTarget<'_>,
        ImportedFile { mut cluster_id, last, written, bump }: ImportedFile,
        dir: &Path,
    ) -> Result<RestoreSummary, RestoreError> {
        let mut policy = match &self.buckets {
            Buckets::File(reader) if !self.skips_policy => CarriedPolicy::copy(reader, &mut writer, target.applied)?,
            Buckets::File(_) | Buckets::Copied(_) => None,
        };
        writer.commit(target.applied)?;

        let mut reached = ReachedPoint::of_file(last);
        let needs_hash = self.history_reader.is_none();
        if let Some(replay_fn) = self.replay_fn {
            let mut replay = Replay::new(store, writer, dir, policy, target.applied, target.ttl_seconds_min)?;
            replay.last_hash = Some(hash);
            replay.history_reader = self.history_reader;
            replay_fn(&mut replay)?;
            replay.read_history()?;
            reached = ReachedPoint::take_from(&mut replay);

            if target.is_new_cluster && needs_hash {
                // Members restored to different points must get different cluster ids, though they began with the same
                // file.
                hash = replay.hash().map_err(hash_error)?;
                cluster_id = cluster_id.restored([hash.revision.0.unsigned_abs(), hash.hash.into(), bump]);
                // The hash covers keys alone.
                if let Some(index) = replay.last_non_kv_change {
                    cluster_id = cluster_id.restored([index.get(), 0, 0]);
                }
            }

            (writer, policy) = replay.finish()?;
            if bump > 0 {
                writer.bump_revision(bumped(reached.revision, bump)?);
            }
        }

        let (policy, base_cluster_id) = match policy {
            Some(policy) => {
                let state = if self.is_policy_stale { policy.stale() } else { policy.state(written) };
                policy.install(state, store, &mut writer, cluster_id)?
            }
            None if self.skips_policy => (PolicyReport::none(PolicyState::Skipped), cluster_id),
            None => (PolicyReport::none(PolicyState::Absent), cluster_id),
        };

        let extra = self.extra_bump.map_or(0, |extra_bump| extra_bump(base_cluster_id, reached.revision));
        if extra > 0 {
            writer.bump_revision(bumped(writer.revision(), extra)?);
        }
        let cluster_id = crate::bump::cluster_id(base_cluster_id, extra);
        writer.sys_put(cluster::IDENTITY_KEY, MemberIdentity { cluster_id, ..target.identity }.to_record());
        writer.commit(target.applied)?;
        store.persist()?;

        if needs_hash {
            hash = current_hash(store, Some(hash)).map_err(hash_error)?;
        }
        let branch = self.backups.map(|backups| backups.branch);
        Ok(RestoreSummary {
            revision: store.revision(),
            compacted: store.compacted(),
            keys: store.key_count(),
            hash: hash.hash,
            cluster_id,
            base_cluster_id,
            verified_revision: reached.verified_revision,
            parent: Parent { branch, revision: reached.revision.0, bump: bump + extra },
            newest_write: written,
            at_ms: reached.at_ms,
            is_partial: reached.is_partial,
            passed_over: reached.passed_over,
            is_auth_enabled: is_auth_enabled(store)?,
            has_value_files: store.has_value_files(),
            policy,
            etcd_bytes: self.buckets.etcd_bytes(written)?,
        })
    }

    /// Makes the sorted records of the keyspace `sys`: the new members, and the file's alarms, leases and users.
    fn sys_records(&self, target: &RestoreTarget<'_>, state: InitialState) -> Result<Vec<Record>, RestoreError> {
        let mut sys: Vec<Record> = Vec::new();
        for (key, value) in state.to_records() {
            sys.push((Bytes::from_static(key), value.into()));
        }
        for (key, value) in target.members.to_records() {
            sys.push((Bytes::from_static(key), value.into()));
        }
        if !target.is_new_cluster {
            sys.push((Bytes::from_static(VERSIONS_KEY), target.members.versions().to_record().into()));
        }

        sys.push((Bytes::from_static(alarm::RECORD_KEY), self.buckets.alarms()?.to_record().into()));
        for Lease { id, ttl, remaining_ttl } in self.buckets.leases()? {
            let granted = StoredLease { id: LeaseId(id), ttl_seconds: ttl, remaining_ttl_seconds: remaining_ttl };
            let record = granted.to_record();
            sys.push((record.name.into(), record.value.expect("a lease that was granted has a record").into()));
        }
        for (key, value) in self.buckets.users()?.to_records() {
            sys.push((key.into(), value.into()));
        }

        sys.sort_unstable();
        Ok(sys)
    }
}

/// Verifies a file's SHA-256 while `build` runs. A wrong hash explains any other fault, so it is reported first.
///
/// Without SHA instructions, the hash takes longer than all other work on large values. So it gets a core of its own,
/// and `build` gets the threads that are left for reading the file.
fn beside_hash_check<T>(
    reader: &BoltReader,
    threads: Threads,
    build: impl FnOnce(Threads) -> Result<T, RestoreError>,
) -> Result<T, RestoreError> {
    let is_built = AtomicBool::new(false);
    let check = || check_hash_in_background(reader, &is_built);
    let (checked, built) = threads.join("restore-hash", check, || {
        let built = build(Threads::up_to(threads.count() - 1));
        is_built.store(true, Ordering::Relaxed);
        built
    });

    checked?;
    built
}

/// Verifies a file's SHA-256 on one thread. Shows no progress until `is_built` is set, since the build shows its own.
fn check_hash_in_background(reader: &BoltReader, is_built: &AtomicBool) -> Result<(), BoltReadError> {
    let mut progress = Progress::new("checking the hash", reader.database_bytes());
    let mut done_bytes = 0;
    reader.compare_hash(Threads::ONE, &mut |bytes| {
        done_bytes += bytes;
        if is_built.load(Ordering::Relaxed) {
            progress.set(done_bytes);
        }
    })
}

/// Returns the revision raised by `bump`. Fails if that leaves too few revisions for writes.
fn bumped(revision: Revision, bump: u64) -> Result<Revision, RestoreError> {
    let bump = i64::try_from(bump).map_err(|_| RestoreError::BumpTooLarge)?;
    match revision.0.checked_add(bump).map(Revision) {
        Some(higher) if higher <= Revision::RESTORED_MAX => Ok(higher),
        Some(_) | None => Err(RestoreError::BumpTooLarge),
    }
}

fn is_auth_enabled(store: &Store) -> Result<bool, StorageError> {
    let auth = Auth::default();
    apply::auth::recover(store, &auth)?;
    Ok(auth.is_enabled())
}

/// Converts an error from computing the new store's HashKV.
fn hash_error(error: mvcc::ReadError) -> RestoreError {
    match error {
        mvcc::ReadError::Storage(error) => error.into(),
        error => io::Error::other(error.to_string()).into(),
    }
}
