//! Restores a store from a snapshot.
//!
//! The file is only read. Its MVCC history is sorted by key, which shows what each change replaced. The changes are then sorted
//! back by revision. Finally the new store's whole history is compared with the file's.

use std::io;
use std::path::Path;

use bytes::Bytes;
use kuorum_base::bounds::KEY_BYTES_MAX;
use kuorum_base::clock::{date, rest};
use kuorum_base::files;
use kuorum_base::progress::Progress;
use kuorum_proto::etcdserverpb::{AlarmMember, AlarmType};
use kuorum_proto::leasepb::Lease;
use kuorum_proto::mvccpb::KeyValue;
use kuorum_state::alarm::{self, Alarms};
use kuorum_state::apply;
use kuorum_state::auth::{self, Auth};
use kuorum_state::cluster::{self, ClusterId, Identity, Members, VERSIONS_ROW};
use kuorum_state::lease::{Granted, LeaseId};
use kuorum_store::mvcc::revision::{ChangeId, Revision};
use kuorum_store::mvcc::row::{self, RevRow, Version};
use kuorum_store::mvcc::{self, AppliedMark, InitialState, MvccOptions, Past, Store};
use kuorum_store::sorted::{Rows, Sorted, Sorter};
use kuorum_store::storage::{Row, Space, StorageError};
use kuorum_wal::{Index, Term};
use prost::Message;
use sha2::{Digest as _, Sha256};

use super::bolt::{Bucket, ReadError, Reader};
use super::etcd::{self, InForce};
use super::replay::Replay;
use super::stopped::Stopped;
use super::unfit::Unfit;
use crate::encryption::{Keys, Plaintext};

/// Where an etcd data directory has its database and its WAL.
const SNAP_DIR: &str = "member/snap";
const LOG_DIR: &str = "member/wal";
/// The size of each cache of the new store. Hardly anything is read twice before the restore closes the store.
const CACHE_BYTES: u64 = 4 << 20;

/// The source of a restore: an open snapshot, or the database of a stopped etcd.
pub struct Incoming {
    reader: Reader,
    later: Option<Later>,
}

/// Replays the Raft entries that follow a snapshot.
pub(crate) type Later = Box<dyn FnOnce(&mut Replay) -> Result<(), Unfit>>;

/// The member that the store is restored for.
pub struct Owner<'a> {
    pub identity: Identity,
    /// Whether the restore founds a new cluster. The cluster id is then derived from the snapshot.
    pub is_new_cluster: bool,
    pub members: &'a Members,
    /// The applied index and term of the new store.
    pub applied: AppliedMark,
    /// The minimum lease TTL in the member's cluster.
    pub ttl_seconds_min: i64,
}

/// A summary of the restored store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Restored {
    pub revision: Revision,
    /// -1 where nothing was compacted.
    pub compacted: Revision,
    pub keys: u64,
    /// HashKV at the newest revision.
    pub hash: u32,
    pub cluster_id: ClusterId,
    /// The newest revision at which the store's hash matched its source's. 0 for none.
    pub proven: Revision,
    /// The revision before a bump.
    pub(crate) source_revision: Revision,
    /// The Unix time of the restored state. Only backups record it.
    pub at_ms: Option<u64>,
    /// True if the backups may lack some of what happened between that revision and the next.
    pub is_partial: bool,
    pub is_auth_enabled: bool,
}

impl Restored {
    /// Lines for the operator: the restore point, whether authentication is on, and what was not restored.
    pub fn report(&self) -> Vec<String> {
        let revision = self.source_revision;
        let time = self.at_ms.map(|at_ms| format!(" as of {}", date::exact(at_ms))).unwrap_or_default();
        let auth = if self.is_auth_enabled { "on" } else { "off" };
        let mut lines = vec![format!("Restored revision {revision}{time}. Authentication is {auth}.")];
        if self.is_partial {
            lines.push(format!(
                "The backups that follow revision {revision} are missing or corrupt. Later changes of users, leases and alarms \
                 at this revision may be missing."
            ));
        }
        lines.push("Plugins and the quota of `kuorum quota set` are not restored: set them again.".to_owned());
        lines
    }
}

/// The MVCC history of a file.
struct History {
    /// Records of the keyspace `kv`.
    versions: Sorted,
    newest: Revision,
    digest: RowsDigest,
}

/// The compactions that the bucket `meta` names. -1 stands for none.
struct Compactions {
    asked: Revision,
    carried_out: Revision,
}

impl Incoming {
    /// Opens a snapshot, a copied database, or the data directory of a stopped etcd. A file must end with a matching hash, unless
    /// `skip_hash_check` is set. `keys` decrypt an encrypted snapshot.
    pub fn open(path: &Path, skip_hash_check: bool, keys: &Keys) -> Result<Incoming, Unfit> {
        if path.is_dir() {
            return Ok(Stopped::open(&path.join(SNAP_DIR), &path.join(LOG_DIR), 0)?.into_incoming());
        }
        let reader = match Plaintext::open(files::named::open(path).map_err(Unfit::Open)?, keys).map_err(Unfit::Open)? {
            Plaintext::Unencrypted(file) => Reader::open(file)?,
            decrypted @ Plaintext::Decrypted { .. } => Reader::of(decrypted)?,
        };
        if !skip_hash_check && !reader.check_hash()? {
            return Err(Unfit::NoHash);
        }
        Incoming::new(reader)
    }

    /// Opens the database of a stopped etcd, which has no trailing hash.
    pub(super) fn database(path: &Path) -> Result<Incoming, Unfit> {
        Incoming::new(Reader::open(files::named::open(path).map_err(Unfit::Open)?)?)
    }

    fn new(reader: Reader) -> Result<Incoming, Unfit> {
        let incoming = Incoming { reader, later: None };
        if incoming.bucket(etcd::META)?.is_none() || incoming.bucket(etcd::KEY)?.is_none() {
            return Err(Unfit::Foreign);
        }
        incoming.check_version()?;
        Ok(incoming)
    }

    /// The last Raft index in the snapshot. 0 if it is not recorded.
    pub fn index(&self) -> Result<Index, Unfit> {
        Ok(Index::new(self.number(etcd::CONSISTENT_INDEX)?.unwrap_or(0)))
    }

    /// The term of that entry. etcd records it since 3.5.
    pub(super) fn term(&self) -> Result<Option<Term>, Unfit> {
        Ok(self.number(etcd::TERM)?.map(Term::new))
    }

    /// The voters and learners. etcd records them in the database since 3.5.
    pub(super) fn in_force(&self) -> Result<Option<InForce>, Unfit> {
        let Some(row) = self.row(etcd::META, etcd::CONF_STATE)? else { return Ok(None) };
        let in_force = etcd::parse_conf_state(&row);
        in_force.map(Some).ok_or_else(|| Unfit::Row { bucket: etcd::META, key: etcd::CONF_STATE.into() })
    }

    fn number(&self, name: &[u8]) -> Result<Option<u64>, Unfit> {
        let row = self.row(etcd::META, name)?;
        Ok(row.as_deref().and_then(|row| row.try_into().ok()).map(u64::from_be_bytes))
    }

    /// Sets the entries to replay once the store is built.
    pub(crate) fn followed_by(self, later: Later) -> Incoming {
        Incoming { later: Some(later), ..self }
    }

    /// Builds a store in the empty `store_dir`, with temporary sort files in `dir`. A bump raises the revision by that amount and
    /// marks all earlier revisions as compacted. The store is durable when this returns.
    pub fn restore(
        self,
        owner: &Owner<'_>,
        bump: u64,
        (dir, store_dir): (&Path, &Path),
        options: MvccOptions,
    ) -> Result<Restored, Unfit> {
        let history = self.history(dir)?;
        let Compactions { asked, carried_out } = self.compactions()?;
        let last = history.newest.max(asked).max(carried_out).max(Revision::INITIAL);
        if last > Revision::RESTORED_MAX {
            return Err(Unfit::UsedUp { revision: last });
        }
        // Entries that follow the snapshot are replayed at their own revisions, so the bump comes after them.
        let revision = if self.later.is_some() { last } else { bumped(last, bump)? };
        let compacted = if revision > last { revision } else { asked.max(carried_out) };
        let (changes, written_bytes) = changes(&history.versions, dir)?;
        let state = InitialState { applied: owner.applied, revision, compacted, removed: carried_out, written_bytes };
        let others = self.others(owner, state)?;
        let mut rows = StoreRows {
            dir,
            versions: history.versions.rows()?,
            changes: changes.rows()?,
            others: others.into_iter(),
            progress: Progress::new("writing the store", written_bytes),
        };
        // Values do not affect the cluster id. The corruption check compares them once the members serve.
        let figures = [revision.0.unsigned_abs(), history.digest.rows, written_bytes];
        let mut cluster_id = match owner.is_new_cluster {
            true => owner.identity.cluster_id.restored(figures),
            false => owner.identity.cluster_id,
        };
        let own_row = (cluster::IDENTITY_ROW, Identity { cluster_id, ..owner.identity }.to_row());
        let options = MvccOptions { value_cache_bytes: CACHE_BYTES, block_cache_bytes: CACHE_BYTES, ..options };
        let (store, writer, _) = mvcc::import(store_dir, own_row, options, &mut || rows.next())?;
        if digest_of(&store)? != history.digest {
            return Err(Unfit::Differs);
        }
        let (mut proven, mut source_revision, mut at_ms, mut is_partial) = (Revision(0), last, None, false);
        if let Some(later) = self.later {
            let mut replay = Replay::new(&store, writer, owner.applied, owner.ttl_seconds_min)?;
            later(&mut replay)?;
            (proven, source_revision) = (replay.proven, replay.revision());
            (at_ms, is_partial) = (replay.at_ms, replay.is_partial);
            if owner.is_new_cluster {
                // Members restored to different points must get different cluster ids, though they began with the same file.
                let hash = replay.hash().map_err(unhashed)?;
                cluster_id = cluster_id.restored([hash.revision.0.unsigned_abs(), hash.hash.into(), bump]);
                // The hash covers keys alone.
                cluster_id = replay.unrevised.map_or(cluster_id, |index| cluster_id.restored([index.get(), 0, 0]));
                replay.identify(Identity { cluster_id, ..owner.identity }.to_row());
            }
            if bump > 0 {
                replay.raise(bumped(replay.revision(), bump)?);
            }
            replay.finish()?;
        }
        Ok(Restored {
            revision: store.revision(),
            compacted: store.compacted(),
            keys: store.key_count(),
            hash: hash(&store)?,
            cluster_id,
            proven,
            source_revision,
            at_ms,
            is_partial,
            is_auth_enabled: is_auth_enabled(&store)?,
        })
    }

    fn bucket(&self, name: &str) -> Result<Option<Bucket<'_>>, ReadError> {
        self.reader.root()?.bucket(name.as_bytes())
    }

    fn row(&self, bucket: &str, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        self.bucket(bucket)?.map_or(Ok(None), |bucket| bucket.get(key))
    }

    /// Refuses a file of a newer etcd. Files before 3.6 do not record their version.
    fn check_version(&self) -> Result<(), Unfit> {
        let Some(version) = self.row(etcd::META, etcd::STORAGE_VERSION)? else { return Ok(()) };
        let version = String::from_utf8_lossy(&version).trim_end_matches('\0').to_owned();
        let mut numbers = version.split('.').map_while(|number| number.parse::<u32>().ok());
        match (numbers.next(), numbers.next()) {
            (Some(major), Some(minor)) if (major, minor) <= etcd::VERSION_MAX => Ok(()),
            _ => Err(Unfit::Newer { version }),
        }
    }

    fn history(&self, dir: &Path) -> Result<History, Unfit> {
        let mut history = Sorter::new(dir);
        let (mut newest, mut digest) = (Revision(0), RowsDigest::default());
        let bucket = self.bucket(etcd::KEY)?.ok_or(Unfit::Foreign)?;
        let mut progress = Progress::new("reading the history", self.reader.database_bytes());
        for found in bucket.rows() {
            let found = found?;
            rest::if_due();
            progress.add((found.key.len() + found.value.len()) as u64);
            let unreadable = || Unfit::Row { bucket: etcd::KEY, key: found.key.clone() };
            let (id, is_deletion) = etcd::parse_change_key(&found.key).ok_or_else(unreadable)?;
            newest = newest.max(id.main);
            if found.value.is_empty() {
                // A restore bumped the revision to this one without writing a key.
                continue;
            }
            let kv = KeyValue::decode(found.value.clone()).map_err(|_| unreadable())?;
            if kv.key.len() > KEY_BYTES_MAX {
                return Err(Unfit::LongKey { key: kv.key });
            }
            if kv.key.is_empty() || id.main.0 == 0 || (!is_deletion && kv.mod_revision != id.main.0) {
                return Err(unreadable());
            }
            let version = match is_deletion {
                true => Version::Tombstone,
                false => Version::Value {
                    created: Revision(kv.create_revision),
                    version: kv.version,
                    lease: kv.lease,
                    value: kv.value,
                },
            };
            digest.add(&found.key, &[&found.value]);
            history.push(&row::kv_key(&kv.key, id), &[&version.encode()])?;
        }
        Ok(History { versions: history.finish()?, newest, digest })
    }

    fn compactions(&self) -> Result<Compactions, Unfit> {
        let revision = |name: &'static [u8]| match self.row(etcd::META, name)? {
            None => Ok(Revision(-1)),
            Some(row) => match etcd::parse_change_key(&row) {
                Some((id, _)) => Ok(id.main),
                None => Err(Unfit::Row { bucket: etcd::META, key: name.into() }),
            },
        };
        let asked = revision(etcd::SCHEDULED_COMPACTION)?;
        Ok(Compactions { asked, carried_out: revision(etcd::FINISHED_COMPACTION)? })
    }

    /// The records of the keyspace `sys`, sorted.
    fn others(&self, owner: &Owner<'_>, state: InitialState) -> Result<Vec<Row>, Unfit> {
        let mut rows: Vec<Row> = Vec::new();
        rows.extend(state.to_rows().into_iter().map(|(name, row)| (Bytes::from_static(name), row.into())));
        rows.extend(owner.members.to_rows().into_iter().map(|(name, row)| (Bytes::from_static(name), row.into())));
        if !owner.is_new_cluster {
            rows.push((Bytes::from_static(VERSIONS_ROW), owner.members.versions().to_row().into()));
        }
        let alarms = Alarms::default();
        for alarm in self.messages::<AlarmMember>(etcd::ALARM, |key, _| key)? {
            // An alarm raised by a quota plugin is dropped: plugins are not restored, so nothing would disarm it.
            if (alarm.member_id, alarm.alarm()) != (alarm::NOBODY, AlarmType::Nospace) {
                alarms.activate(alarm.member_id, alarm.alarm);
            }
        }
        rows.push((Bytes::from_static(alarm::ROW), alarms.to_row().into()));
        for Lease { id, ttl, remaining_ttl } in self.messages(etcd::LEASE, |_, value| value)? {
            let granted = Granted { id: LeaseId(id), ttl_seconds: ttl, remaining_ttl_seconds: remaining_ttl };
            let row = granted.to_row();
            rows.push((row.name.into(), row.value.expect("a lease that was granted has a record").into()));
        }
        let users = self.users()?.to_rows();
        rows.extend(users.into_iter().map(|(name, row)| (name.into(), row.into())));
        rows.sort_unstable();
        Ok(rows)
    }

    fn users(&self) -> Result<auth::State, Unfit> {
        let is_enabled = self.row(etcd::AUTH, etcd::AUTH_ENABLED)?.is_some_and(|enabled| enabled != [0][..]);
        let unreadable = |bucket, key: &'static [u8]| Unfit::Row { bucket, key: key.into() };
        let revision = match self.row(etcd::AUTH, etcd::AUTH_REVISION)? {
            None => 0,
            Some(row) => {
                u64::from_be_bytes(row[..].try_into().map_err(|_| unreadable(etcd::AUTH, etcd::AUTH_REVISION))?)
            }
        };
        let users = self.messages(etcd::AUTH_USERS, |_, value| value)?;
        let roles = self.messages(etcd::AUTH_ROLES, |_, value| value)?;
        auth::State::from_etcd((is_enabled, revision), users, roles).ok_or(Unfit::Users)
    }

    /// All records of a bucket. Use it only for small buckets.
    pub(super) fn rows(&self, name: &str) -> Result<Vec<(Bytes, Bytes)>, Unfit> {
        let Some(bucket) = self.bucket(name)? else { return Ok(Vec::new()) };
        bucket.rows().map(|row| row.map(|row| (row.key, row.value)).map_err(Unfit::from)).collect()
    }

    /// Decodes the protobuf messages in a bucket. `part` picks the key or the value of each record.
    fn messages<M: Message + Default>(
        &self,
        name: &'static str,
        part: fn(Bytes, Bytes) -> Bytes,
    ) -> Result<Vec<M>, Unfit> {
        let Some(bucket) = self.bucket(name)? else { return Ok(Vec::new()) };
        let message = |found: Result<super::bolt::Row, ReadError>| {
            let found = found?;
            let key = found.key.clone();
            M::decode(part(found.key, found.value)).map_err(|_| Unfit::Row { bucket: name, key })
        };
        bucket.rows().map(message).collect()
    }
}

/// Adds a bump to a revision.
fn bumped(revision: Revision, bump: u64) -> Result<Revision, Unfit> {
    let higher = i64::try_from(bump).ok().and_then(|bump| revision.0.checked_add(bump)).map(Revision);
    higher.filter(|higher| *higher <= Revision::RESTORED_MAX).ok_or(Unfit::BumpTooLarge)
}

/// The records of the keyspace `rev`, and the total bytes of all versions.
fn changes(versions: &Sorted, dir: &Path) -> Result<(Sorted, u64), Unfit> {
    let mut changes = Sorter::new(dir);
    let mut written_bytes = 0;
    let mut rows = versions.rows()?;
    // The previous record, which is the next newer version if it has the same key. What it replaced is not known yet.
    let mut newer: Option<(ChangeId, Vec<u8>, RevRow)> = None;
    while let Some((row_key, value)) = rows.next()? {
        let (prefix, id) = row::split_kv_key(row_key).expect("the key was made here");
        let row_bytes =
            u32::try_from(row_key.len() + value.len()).map_err(|_| io::Error::other("a record of 4 GiB"))?;
        written_bytes += u64::from(row_bytes);
        let tombstone = row::is_tombstone(value);
        let is_replaced = newer.as_ref().is_some_and(|(_, key, _)| key == prefix) && !tombstone;
        push(&mut changes, newer.take(), if is_replaced { row_bytes } else { 0 })?;
        let change = RevRow { tombstone, row_bytes, superseded_bytes: 0, put: None, key: row::unescape(prefix).into() };
        newer = Some((id, prefix.to_vec(), change));
    }
    push(&mut changes, newer, 0)?;
    Ok((changes.finish()?, written_bytes))
}

fn push(changes: &mut Sorter, change: Option<(ChangeId, Vec<u8>, RevRow)>, superseded_bytes: u32) -> io::Result<()> {
    let Some((id, _, change)) = change else { return Ok(()) };
    changes.push(&row::rev_key(id), &[&RevRow { superseded_bytes, ..change }.encode()])
}

/// The records of a store, keyspace by keyspace.
struct StoreRows<'a> {
    /// The directory of the sort files, for error messages.
    dir: &'a Path,
    versions: Rows<'a>,
    changes: Rows<'a>,
    others: std::vec::IntoIter<Row>,
    progress: Progress,
}

impl StoreRows<'_> {
    fn next(&mut self) -> Result<Option<(Space, Row)>, StorageError> {
        for (space, rows) in [(Space::Kv, &mut self.versions), (Space::Rev, &mut self.changes)] {
            let row = rows.next().map_err(|source| StorageError::Io { path: self.dir.to_owned(), source })?;
            if let Some((key, value)) = row {
                rest::if_due();
                self.progress.add((key.len() + value.len()) as u64);
                return Ok(Some((space, (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)))));
            }
        }
        Ok(self.others.next().map(|row| (Space::Sys, row)))
    }
}

fn is_auth_enabled(store: &Store) -> Result<bool, StorageError> {
    let auth = Auth::default();
    apply::auth::recover(store, &auth)?;
    Ok(auth.is_enabled())
}

fn hash(store: &Store) -> Result<u32, Unfit> {
    store.hash(0).map(|hash| hash.hash).map_err(unhashed)
}

fn unhashed(error: mvcc::ReadError) -> Unfit {
    match error {
        mvcc::ReadError::Storage(error) => error.into(),
        error => io::Error::other(error.to_string()).into(),
    }
}

/// The digest of all versions in a store, in etcd's encoding.
fn digest_of(store: &Store) -> Result<RowsDigest, Unfit> {
    let (mut digest, mut encoded) = (RowsDigest::default(), etcd::KeyValue::default());
    let mut progress = Progress::new("verifying the store", store.in_use_bytes());
    store.export()?.visit_versions::<StorageError>(Revision(0), &mut |past: Past<'_>| {
        encoded.set(&past);
        let value = past.value.map_or(&[][..], |row| row.value);
        rest::if_due();
        progress.add((encoded.head.len() + value.len()) as u64);
        digest.add(&etcd::change_key(past.id, past.value.is_none()), &[&encoded.head, value, &encoded.tail]);
        Ok(())
    })?;
    Ok(digest)
}

/// An order-independent digest of records: the sum of the first half of each record's SHA-256.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct RowsDigest {
    rows: u64,
    sum: u128,
}

impl RowsDigest {
    fn add(&mut self, key: &[u8], value: &[&[u8]]) {
        let mut hash = Sha256::new();
        hash.update((key.len() as u64).to_be_bytes());
        hash.update(key);
        value.iter().for_each(|part| hash.update(part));
        let half = hash.finalize()[..16].try_into().expect("half of 32 bytes");
        self.rows += 1;
        self.sum = self.sum.wrapping_add(u128::from_be_bytes(half));
    }
}
