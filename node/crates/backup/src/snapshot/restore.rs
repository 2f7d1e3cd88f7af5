//! Restores a store from a snapshot.
//!
//! The file is only read. Its MVCC history is sorted by key, which shows what each change replaced. The changes are then sorted
//! back by revision. Finally the new store's whole history is compared with the file's.
//!
//! The sort files shrink while the store grows, so a restore needs little more disk space than the store.

use std::io;
use std::path::Path;

use bytes::Bytes;
use kuorum_base::bounds::KEY_BYTES_MAX;
use kuorum_base::clock::{date, throttle};
use kuorum_base::files::{self, disk_reserve};
use kuorum_base::progress::Progress;
use kuorum_proto::leasepb::Lease;
use kuorum_proto::mvccpb::KeyValue;
use kuorum_state::alarm;
use kuorum_state::apply;
use kuorum_state::auth::Auth;
use kuorum_state::cluster::{self, ClusterId, MemberIdentity, Members, VERSIONS_KEY};
use kuorum_state::lease::{LeaseId, StoredLease};
use kuorum_store::external_sort::{ExternalSorter, SortedCursor, SortedRecords};
use kuorum_store::mvcc::record::{self, ChangeRecord, VersionRecord};
use kuorum_store::mvcc::revision::{ChangeId, Revision};
use kuorum_store::mvcc::{self, ExportedVersion, InitialState, LastApplied, MvccOptions, Store, StoreWriter};
use kuorum_store::storage::{Keyspace, Record, StorageError};
use kuorum_wal::Index;
use prost::Message;
use sha2::{Digest as _, Sha256};

use super::bolt::{BoltReader, BoltRecord};
use super::buckets::{Buckets, Compactions, key_bucket};
use super::error::RestoreError;
use super::etcd;
use super::etcd_dir::EtcdDataDir;
use super::policy::{CarriedPolicy, PolicyReport, PolicyState};
use super::replay::Replay;
use crate::encryption::{DecryptionKeys, Plaintext};

/// Where an etcd data directory has its database and its WAL.
const SNAP_DIR: &str = "member/snap";
const WAL_DIR: &str = "member/wal";
/// The size of each cache of the new store. Hardly anything is read twice before the restore closes the store.
const CACHE_BYTES: u64 = 4 << 20;
/// The bytes of records between two checks of the free space. A member's verification must leave the reserve alone.
const CHECKED_BYTES: u64 = 1 << 20;

/// The source of a restore: an open snapshot, or the database of a stopped etcd.
pub struct RestoreSource {
    pub(super) buckets: Buckets,
    /// The history, if it has been read already. `buckets` has it otherwise.
    history: Option<HistorySorter>,
    replay_fn: Option<ReplayFn>,
    skips_policy: bool,
    /// True if etcd has run on the data, although the file may not show it.
    pub(super) is_policy_stale: bool,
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

/// Replays the Raft entries that follow a snapshot.
pub(crate) type ReplayFn = Box<dyn FnOnce(&mut Replay) -> Result<(), RestoreError>>;

/// The member that the store is restored for.
pub struct RestoreTarget<'a> {
    pub identity: MemberIdentity,
    /// Whether the restore founds a new cluster. The cluster id is then derived from the snapshot. A restored policy always
    /// changes it.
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
    /// The newest revision at which the store's hash matched its source's. 0 for none.
    pub verified_revision: Revision,
    /// The revision before a bump.
    pub(crate) source_revision: Revision,
    /// The Unix time of the restored state. Only backups record it.
    pub at_ms: Option<u64>,
    /// True if the backups may lack some of what happened between that revision and the next.
    pub is_partial: bool,
    pub is_auth_enabled: bool,
    pub policy: PolicyReport,
    /// The size of the source, if it is a file that etcd has written.
    pub etcd_bytes: Option<u64>,
}

impl RestoreSummary {
    /// Lines for the operator: the restore point, whether authentication is on, and the plugins and the quota.
    pub fn report(&self) -> Vec<String> {
        let revision = self.source_revision;
        let time = self.at_ms.map(|at_ms| format!(" as of {}", date::exact(at_ms))).unwrap_or_default();
        let auth = if self.is_auth_enabled { "on" } else { "off" };
        let mut lines = vec![format!("Restored revision {revision}{time}. Authentication is {auth}.")];
        if self.is_partial {
            lines.push(format!(
                "The backups that follow revision {revision} are missing or corrupt. Later changes of users, leases and alarms, \
                 and of plugins and the quota, at this revision may be missing."
            ));
        }
        lines.extend(self.policy.lines());
        lines
    }
}

impl RestoreSource {
    /// Opens a snapshot, a copied database, or the data directory of a stopped etcd. A file must end with a matching hash, unless
    /// `skip_hash_check` is set. `keys` decrypt an encrypted snapshot.
    pub fn open(path: &Path, skip_hash_check: bool, keys: &DecryptionKeys) -> Result<Self, RestoreError> {
        if path.is_dir() {
            return Ok(EtcdDataDir::open(&path.join(SNAP_DIR), &path.join(WAL_DIR), 0)?.into_source());
        }
        let file = files::named::open(path).map_err(RestoreError::Open)?;
        let reader = match Plaintext::open(file, keys).map_err(RestoreError::Open)? {
            Plaintext::Unencrypted(file) => BoltReader::open(file)?,
            content @ (Plaintext::Decrypted { .. } | Plaintext::Compressed(_)) => BoltReader::of(content)?,
        };
        if !skip_hash_check && !reader.check_hash()? {
            return Err(RestoreError::NoHash);
        }
        Self::new(reader)
    }

    /// Opens the database of a stopped etcd, which has no trailing hash.
    pub(super) fn database(path: &Path) -> Result<Self, RestoreError> {
        Self::new(BoltReader::open(files::named::open(path).map_err(RestoreError::Open)?)?)
    }

    fn new(reader: BoltReader) -> Result<Self, RestoreError> {
        key_bucket(&reader)?;
        Self::of(Buckets::File(reader), None)
    }

    pub(super) fn of(buckets: Buckets, history: Option<HistorySorter>) -> Result<Self, RestoreError> {
        buckets.check_version()?;
        Ok(Self { buckets, history, replay_fn: None, skips_policy: false, is_policy_stale: false })
    }

    /// Whether the file has plugins or a quota.
    pub fn has_policy(&self) -> Result<bool, RestoreError> {
        self.buckets.has_policy()
    }

    /// Leaves out the plugins and the quota.
    #[must_use]
    pub fn without_policy(self) -> Self {
        Self { skips_policy: true, ..self }
    }

    /// The last Raft index in the snapshot. 0 if it is not recorded.
    pub(crate) fn index(&self) -> Result<Index, RestoreError> {
        self.buckets.index()
    }

    /// Sets the entries to replay once the store is built.
    pub(crate) fn followed_by(self, replay_fn: ReplayFn) -> Self {
        Self { replay_fn: Some(replay_fn), ..self }
    }

    /// Builds a store in the empty `store_dir`, with temporary sort files in `dir`. A bump raises the revision by that amount and
    /// marks all earlier revisions as compacted. The store is durable when this returns.
    pub fn restore(
        mut self,
        target: &RestoreTarget<'_>,
        bump: u64,
        (dir, store_dir): (&Path, &Path),
        options: MvccOptions,
    ) -> Result<RestoreSummary, RestoreError> {
        let mut history = self.history(dir)?.finish()?;
        let Compactions { scheduled, finished } = self.buckets.compactions()?;
        let last = history.newest.max(scheduled).max(finished).max(Revision::INITIAL);
        if last > Revision::RESTORED_MAX {
            return Err(RestoreError::RevisionsExhausted { revision: last });
        }
        // Entries that follow the snapshot are replayed at their own revisions, so the bump comes after them.
        let revision = if self.replay_fn.is_some() { last } else { bumped(last, bump)? };
        let compacted = if revision > last { revision } else { scheduled.max(finished) };
        let (mut changes, written_bytes) = changes(&history.versions, finished, dir)?;
        let state = InitialState { applied: target.applied, revision, compacted, removed: finished, written_bytes };
        let sys_records = self.sys_records(target, state)?;
        let mut records = StoreRecords {
            dir,
            versions: history.versions.drain()?,
            changes: changes.drain()?,
            unchecked_bytes: 0,
            sys_records: sys_records.into_iter(),
            progress: Progress::new("writing the store", written_bytes),
        };
        // Values do not affect the cluster id. The corruption check compares them once the members serve.
        let figures = [revision.0.unsigned_abs(), history.digest.count, written_bytes];
        let cluster_id = match target.is_new_cluster {
            true => target.identity.cluster_id.restored(figures),
            false => target.identity.cluster_id,
        };
        let identity_record = (cluster::IDENTITY_KEY, MemberIdentity { cluster_id, ..target.identity }.to_record());
        let checkpoint = options.checkpoint_path.clone();
        let options = MvccOptions { value_cache_bytes: CACHE_BYTES, block_cache_bytes: CACHE_BYTES, ..options };
        let (store, writer, _) = mvcc::import(store_dir, identity_record, options, &mut move || records.next())?;
        drop((history.versions, changes));
        if digest_of(&store)? != history.digest {
            return Err(RestoreError::Mismatch);
        }
        let imported = ImportedFile { cluster_id, last, written: history.written, bump };
        let summary = self.complete((&store, writer), target, imported, dir)?;
        // A replay may have written one, and a start takes that for a sign of other data.
        if checkpoint.exists() {
            std::fs::remove_file(checkpoint)?;
        }
        Ok(summary)
    }

    /// Adds the policy and the entries that follow the file to an imported store, and makes it durable.
    fn complete(
        self,
        (store, mut writer): (&Store, StoreWriter),
        target: &RestoreTarget<'_>,
        ImportedFile { mut cluster_id, last, written, bump }: ImportedFile,
        dir: &Path,
    ) -> Result<RestoreSummary, RestoreError> {
        let mut policy = match &self.buckets {
            Buckets::File(reader) if !self.skips_policy => CarriedPolicy::copy(reader, &mut writer, target.applied)?,
            Buckets::File(_) | Buckets::Copied(_) => None,
        };
        writer.commit(target.applied)?;
        let (mut verified_revision, mut source_revision, mut at_ms, mut is_partial) = (Revision(0), last, None, false);
        if let Some(replay_fn) = self.replay_fn {
            let mut replay = Replay::new((store, writer, dir), policy, target.applied, target.ttl_seconds_min)?;
            replay_fn(&mut replay)?;
            (verified_revision, source_revision) = (replay.verified_revision, replay.revision());
            (at_ms, is_partial) = (replay.at_ms, replay.is_partial);
            if target.is_new_cluster {
                // Members restored to different points must get different cluster ids, though they began with the same file.
                let hash = replay.hash().map_err(hash_error)?;
                cluster_id = cluster_id.restored([hash.revision.0.unsigned_abs(), hash.hash.into(), bump]);
                // The hash covers keys alone.
                cluster_id =
                    replay.last_non_kv_change.map_or(cluster_id, |index| cluster_id.restored([index.get(), 0, 0]));
            }
            (writer, policy) = replay.finish()?;
            if bump > 0 {
                writer.bump_revision(bumped(source_revision, bump)?);
            }
        }
        let (policy, cluster_id) = match policy {
            Some(policy) => {
                let state = if self.is_policy_stale { policy.stale() } else { policy.state(written) };
                policy.install(state, (store, &mut writer), cluster_id)?
            }
            None if self.skips_policy => (PolicyReport::none(PolicyState::Skipped), cluster_id),
            None => (PolicyReport::none(PolicyState::Absent), cluster_id),
        };
        writer.sys_put(cluster::IDENTITY_KEY, MemberIdentity { cluster_id, ..target.identity }.to_record());
        writer.commit(target.applied)?;
        store.persist()?;
        Ok(RestoreSummary {
            revision: store.revision(),
            compacted: store.compacted(),
            keys: store.key_count(),
            hash: store.hash(0).map_err(hash_error)?.hash,
            cluster_id,
            verified_revision,
            source_revision,
            at_ms,
            is_partial,
            is_auth_enabled: is_auth_enabled(store)?,
            policy,
            etcd_bytes: self.buckets.etcd_bytes(written)?,
        })
    }

    fn history(&mut self, dir: &Path) -> Result<HistorySorter, RestoreError> {
        let mut history = self.history.take().unwrap_or_else(|| HistorySorter::new(dir));
        if let Buckets::File(reader) = &self.buckets {
            let mut progress = Progress::new("reading the history", reader.database_bytes());
            for found in key_bucket(reader)?.records() {
                history.push(&found?, &mut progress)?;
            }
        }
        Ok(history)
    }

    /// The records of the keyspace `sys`, sorted.
    fn sys_records(&self, target: &RestoreTarget<'_>, state: InitialState) -> Result<Vec<Record>, RestoreError> {
        let mut sys: Vec<Record> = Vec::new();
        sys.extend(state.to_records().into_iter().map(|(key, value)| (Bytes::from_static(key), value.into())));
        sys.extend(target.members.to_records().into_iter().map(|(key, value)| (Bytes::from_static(key), value.into())));
        if !target.is_new_cluster {
            sys.push((Bytes::from_static(VERSIONS_KEY), target.members.versions().to_record().into()));
        }
        sys.push((Bytes::from_static(alarm::RECORD_KEY), self.buckets.alarms()?.to_record().into()));
        for Lease { id, ttl, remaining_ttl } in self.buckets.leases()? {
            let granted = StoredLease { id: LeaseId(id), ttl_seconds: ttl, remaining_ttl_seconds: remaining_ttl };
            let record = granted.to_record();
            sys.push((record.name.into(), record.value.expect("a lease that was granted has a record").into()));
        }
        let users = self.buckets.users()?.to_records();
        sys.extend(users.into_iter().map(|(key, value)| (key.into(), value.into())));
        sys.sort_unstable();
        Ok(sys)
    }
}

/// Sorts the MVCC history of a file by key. Takes the records in any order.
pub(super) struct HistorySorter {
    versions: ExternalSorter,
    newest: Revision,
    /// The revision of the newest write. A bump raises only `newest`.
    written: Revision,
    digest: RecordsDigest,
}

struct SortedHistory {
    /// Records of the keyspace `kv`.
    versions: SortedRecords,
    newest: Revision,
    written: Revision,
    digest: RecordsDigest,
}

impl HistorySorter {
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            versions: ExternalSorter::new(dir),
            newest: Revision(0),
            written: Revision(0),
            digest: RecordsDigest::default(),
        }
    }

    /// Adds a record of the bucket `key`.
    pub(super) fn push(&mut self, found: &BoltRecord, progress: &mut Progress) -> Result<(), RestoreError> {
        throttle::pause_if_due();
        progress.add((found.key.len() + found.value.len()) as u64);
        let unreadable = || RestoreError::InvalidRecord { bucket: etcd::KEY, key: found.key.clone() };
        let (id, is_deletion) = etcd::parse_change_key(&found.key).ok_or_else(unreadable)?;
        self.newest = self.newest.max(id.main);
        if found.value.is_empty() {
            // A restore bumped the revision to this one without writing a key.
            return Ok(());
        }
        self.written = self.written.max(id.main);
        let kv = KeyValue::decode(found.value.clone()).map_err(|_| unreadable())?;
        if kv.key.len() > KEY_BYTES_MAX {
            return Err(RestoreError::LongKey { key: kv.key });
        }
        if kv.key.is_empty() || id.main.0 == 0 || (!is_deletion && kv.mod_revision != id.main.0) {
            return Err(unreadable());
        }
        let version = match is_deletion {
            true => VersionRecord::Tombstone,
            false => VersionRecord::Value {
                created: Revision(kv.create_revision),
                version: kv.version,
                lease: kv.lease,
                value: kv.value,
            },
        };
        self.digest.add(&found.key, &[&found.value]);
        Ok(self.versions.push(&record::kv_key(&kv.key, id), &[&version.encode()])?)
    }

    fn finish(self) -> io::Result<SortedHistory> {
        Ok(SortedHistory {
            versions: self.versions.finish()?,
            newest: self.newest,
            written: self.written,
            digest: self.digest,
        })
    }
}

fn bumped(revision: Revision, bump: u64) -> Result<Revision, RestoreError> {
    let higher = i64::try_from(bump).ok().and_then(|bump| revision.0.checked_add(bump)).map(Revision);
    higher.filter(|higher| *higher <= Revision::RESTORED_MAX).ok_or(RestoreError::BumpTooLarge)
}

/// The records of the keyspace `rev`, and the total bytes of all versions. A store has no changes below its last physical
/// compaction, which is at `removed`.
fn changes(versions: &SortedRecords, removed: Revision, dir: &Path) -> Result<(SortedRecords, u64), RestoreError> {
    let mut changes = ExternalSorter::new(dir);
    let mut written_bytes = 0;
    let mut records = versions.records()?;
    // The previous record, which is the next newer version if it has the same key. What it replaced is not known yet.
    let mut newer: Option<(ChangeId, Vec<u8>, ChangeRecord)> = None;
    while let Some((kv_key, value)) = records.next()? {
        let (prefix, id) = record::split_kv_key(kv_key).expect("the key was made here");
        let record_bytes =
            u32::try_from(kv_key.len() + value.len()).map_err(|_| io::Error::other("a record of 4 GiB"))?;
        written_bytes += u64::from(record_bytes);
        let tombstone = record::is_tombstone(value);
        let is_replaced = newer.as_ref().is_some_and(|(_, key, _)| key == prefix) && !tombstone;
        push(&mut changes, newer.take(), if is_replaced { record_bytes } else { 0 })?;
        let key = record::unescape(prefix).into();
        let change = ChangeRecord { tombstone, record_bytes, superseded_bytes: 0, put: None, key };
        newer = (id.main >= removed).then(|| (id, prefix.to_vec(), change));
    }
    push(&mut changes, newer, 0)?;
    Ok((changes.finish()?, written_bytes))
}

fn push(
    changes: &mut ExternalSorter,
    change: Option<(ChangeId, Vec<u8>, ChangeRecord)>,
    superseded_bytes: u32,
) -> io::Result<()> {
    let Some((id, _, change)) = change else { return Ok(()) };
    changes.push(&record::rev_key(id), &[&ChangeRecord { superseded_bytes, ..change }.encode()])
}

/// The records of a store, keyspace by keyspace.
struct StoreRecords<'a> {
    /// The directory of the sort files and the store.
    dir: &'a Path,
    versions: SortedCursor<'a>,
    changes: SortedCursor<'a>,
    /// The bytes of records since the last check of the free space.
    unchecked_bytes: u64,
    sys_records: std::vec::IntoIter<Record>,
    progress: Progress,
}

impl StoreRecords<'_> {
    fn next(&mut self) -> Result<Option<(Keyspace, Record)>, StorageError> {
        let failed = |source| StorageError::Io { path: self.dir.to_owned(), source };
        if self.unchecked_bytes >= CHECKED_BYTES {
            disk_reserve::check(self.dir, std::mem::take(&mut self.unchecked_bytes)).map_err(failed)?;
        }
        for (keyspace, records) in [(Keyspace::Kv, &mut self.versions), (Keyspace::Rev, &mut self.changes)] {
            if let Some((key, value)) = records.next().map_err(failed)? {
                throttle::pause_if_due();
                let bytes = (key.len() + value.len()) as u64;
                self.progress.add(bytes);
                self.unchecked_bytes += bytes;
                return Ok(Some((keyspace, (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)))));
            }
        }
        Ok(self.sys_records.next().map(|record| (Keyspace::Sys, record)))
    }
}

fn is_auth_enabled(store: &Store) -> Result<bool, StorageError> {
    let auth = Auth::default();
    apply::auth::recover(store, &auth)?;
    Ok(auth.is_enabled())
}

fn hash_error(error: mvcc::ReadError) -> RestoreError {
    match error {
        mvcc::ReadError::Storage(error) => error.into(),
        error => io::Error::other(error.to_string()).into(),
    }
}

/// The digest of all versions in a store, in etcd's encoding.
fn digest_of(store: &Store) -> Result<RecordsDigest, RestoreError> {
    let (mut digest, mut encoded) = (RecordsDigest::default(), etcd::EncodedKeyValue::default());
    let mut progress = Progress::new("verifying the store", store.in_use_bytes());
    store.export()?.visit_versions::<StorageError>(Revision(0), &mut |version: ExportedVersion<'_>| {
        encoded.set(&version);
        let value = version.value.map_or(&[][..], |record| record.value);
        throttle::pause_if_due();
        progress.add((encoded.head.len() + value.len()) as u64);
        digest.add(&etcd::change_key(version.id, version.value.is_none()), &[&encoded.head, value, &encoded.tail]);
        Ok(())
    })?;
    Ok(digest)
}

/// An order-independent digest of records: the sum of the first half of each record's SHA-256.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct RecordsDigest {
    count: u64,
    sum: u128,
}

impl RecordsDigest {
    fn add(&mut self, key: &[u8], value: &[&[u8]]) {
        let mut hash = Sha256::new();
        hash.update((key.len() as u64).to_be_bytes());
        hash.update(key);
        value.iter().for_each(|part| hash.update(part));
        let half = hash.finalize()[..16].try_into().expect("half of 32 bytes");
        self.count += 1;
        self.sum = self.sum.wrapping_add(u128::from_be_bytes(half));
    }
}
