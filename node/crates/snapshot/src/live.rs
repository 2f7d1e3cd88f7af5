//! Reads the database of a running etcd, without its help and without a lock.
//!
//! A read is consistent if no transaction commits during it, and is repeated otherwise. etcd commits about ten times a
//! second, so the history is copied in small chunks, each from another transaction. They fit together for three
//! reasons:
//!
//! - A record of the history never changes. etcd appends new ones, and a compaction deletes old ones in ascending
//!   order.
//! - The old records are read in descending order, and the new ones as they appear. So with each version of a key the
//!   copy has all later ones, and no deleted key can return. It may have versions that etcd has compacted meanwhile, as
//!   a snapshot from the middle of a compaction has.
//! - The other buckets come from the transaction of the last chunk.

mod hash;

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use crossbeam_channel::Sender;
use kuorum_base::progress::Progress;
use kuorum_state::alarm::{self, Alarms};
use kuorum_state::auth::{self, AuthState};
use kuorum_state::lease::{Leases, StoredLease};
use kuorum_store::mvcc::Store;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::{Index, Term};

use super::bolt::{BoltReader, BoltRecord, Direction};
use super::buckets::{self, Buckets, CopiedBuckets, key_bucket};
use super::error::RestoreError;
use super::etcd;
use super::history::HistorySorter;
use super::restore::RestoreSource;
use crate::encryption::Plaintext;

/// The bytes of history that one read takes from either end. That lasts a fraction of a millisecond.
const CHUNK_BYTES: usize = 256 << 10;
/// The chunks that may wait to be sorted. Half of the queue is for new records.
const QUEUED_CHUNKS_MAX: usize = 256;
/// How often a read is tried, and the pause in between.
const READ_ATTEMPTS_MAX: usize = 2_000;
const READ_PAUSE: Duration = Duration::from_millis(1);

const SMALL_BUCKETS: [&str; 9] = [
    etcd::META,
    etcd::LEASE,
    etcd::ALARM,
    etcd::MEMBERS,
    etcd::MEMBERS_REMOVED,
    etcd::CLUSTER,
    etcd::AUTH,
    etcd::AUTH_USERS,
    etcd::AUTH_ROLES,
];

/// The path of a database. A defragmentation or a Raft snapshot replaces the file.
#[derive(Clone)]
pub struct LiveDatabase(pub PathBuf);

/// The state of a database as of one entry, without the history.
pub struct LiveState {
    pub index: Index,
    /// etcd records it since 3.5.
    pub term: Option<Term>,
    revision: Revision,
    buckets: Buckets,
}

impl LiveDatabase {
    /// The index and, since etcd 3.5, the term of the last entry in the database.
    pub fn applied(&self) -> Result<(Index, Option<Term>), RestoreError> {
        let state = read(&self.open()?, |reader| LiveState::read(reader, &[etcd::META]))?;
        Ok((state.index, state.term))
    }

    pub fn state(&self) -> Result<LiveState, RestoreError> {
        read(&self.open()?, |reader| LiveState::read(reader, &SMALL_BUCKETS))
    }

    /// Copies the database, with temporary sort files in `dir`.
    pub fn copy(&self, dir: &Path) -> Result<RestoreSource, RestoreError> {
        let file = self.open()?;
        let (copy, bytes) = read(&file, |reader| Ok((HistoryCopy::begin(reader)?, reader.database_bytes())))?;
        let (chunks, unsorted) = crossbeam_channel::bounded::<Vec<BoltRecord>>(QUEUED_CHUNKS_MAX);
        // Sorting waits for the disk, and new records must be read before etcd compacts them.
        let sort = move || {
            let (mut history, mut progress) = (HistorySorter::new(dir), Progress::new("copying the history", bytes));
            unsorted.iter().flatten().try_for_each(|record| history.push(&record, &mut progress)).map(|()| history)
        };
        thread::scope(|scope| {
            let sorter = thread::Builder::new().name("follow-sort".into()).spawn_scoped(scope, sort)?;
            let buckets = copy.run(&file, chunks, &|| sorter.is_finished());
            let history = sorter.join().expect("a panic ends the process")?;
            RestoreSource::of(Buckets::Copied(buckets?), Some(history))
        })
    }

    fn open(&self) -> Result<File, RestoreError> {
        File::open(&self.0).map_err(RestoreError::Open)
    }
}

/// Repeats a read until no transaction commits during it.
fn read<T>(file: &File, read: impl Fn(&BoltReader) -> Result<T, RestoreError>) -> Result<T, RestoreError> {
    let mut error = None;
    for _ in 0..READ_ATTEMPTS_MAX {
        // The file may seem cut short while it grows.
        match BoltReader::of(Plaintext::Unencrypted(file.try_clone().map_err(RestoreError::Open)?)) {
            Ok(reader) => {
                let result = read(&reader);
                if reader.is_unchanged()? {
                    return result;
                }
                error = None;
            }
            Err(unreadable) => error = Some(unreadable.into()),
        }
        thread::sleep(READ_PAUSE);
    }
    Err(error.unwrap_or(RestoreError::Outpaced("etcd commits too often for a consistent read of its database")))
}

fn copy_buckets(reader: &BoltReader, names: &[&'static str]) -> Result<CopiedBuckets, RestoreError> {
    names.iter().map(|name| Ok((*name, buckets::records(reader, name)?))).collect()
}

impl LiveState {
    fn read(reader: &BoltReader, names: &[&'static str]) -> Result<Self, RestoreError> {
        let newest = key_bucket(reader)?.last()?.and_then(|last| etcd::parse_change_key(&last.key));
        let buckets = Buckets::Copied(copy_buckets(reader, names)?);
        let compactions = buckets.compactions()?;
        // A compaction may have removed the newest change, if that was a deletion.
        let revision = newest.map_or(Revision::INITIAL, |(id, _)| id.main);
        let revision = revision.max(compactions.scheduled).max(compactions.finished);
        Ok(Self { index: buckets.index()?, term: buckets.term()?, revision, buckets })
    }

    /// Names what differs in a store that has applied the same entries. Keys are left to the comparison of hashes.
    pub fn difference(&self, store: &Store) -> Result<Option<String>, RestoreError> {
        if store.revision() != self.revision {
            return Ok(Some(format!("the revision is {}, and {} in etcd", store.revision(), self.revision)));
        }
        let users = AuthState::from_records(store.sys_scan(auth::RECORD_PREFIX)?);
        if users.map(|users| users.to_records()) != Some(self.buckets.users()?.to_records()) {
            return Ok(Some("the users or roles differ".to_owned()));
        }
        if self.term.is_none() {
            // etcd 3.4 changes leases and alarms without recording the entry's index.
            return Ok(None);
        }
        let leases = store.sys_scan(Leases::record_prefix())?;
        let ids = leases.iter().filter_map(|(name, value)| Some(StoredLease::from_record(name, value)?.id.0));
        if ids.collect::<BTreeSet<_>>() != self.buckets.leases()?.iter().map(|lease| lease.id).collect() {
            return Ok(Some("the leases differ".to_owned()));
        }
        let alarms = Alarms::default();
        let is_same = alarms.recover(&store.sys_get(alarm::RECORD_KEY)?.unwrap_or_default())
            && alarms.to_record() == self.buckets.alarms()?.to_record();
        Ok((!is_same).then(|| "the alarms differ".to_owned()))
    }
}

/// A transaction of etcd's database, and the revision that it reached.
#[derive(Clone, Copy)]
struct CopiedTransaction {
    transaction: u64,
    revision: Revision,
}

/// How far the history has been copied.
#[derive(Clone)]
struct HistoryCopy {
    /// The records before this key are yet to be read. `None` once they all are.
    oldest: Option<Bytes>,
    /// The records after this key are yet to be read.
    newest: Bytes,
    /// The last transaction whose new records were all read.
    complete: CopiedTransaction,
    /// The last compaction that was finished when the copy began. The copy has no trace of what that one removed.
    finished: Revision,
}

struct CopyStep {
    records: Vec<BoltRecord>,
    next: HistoryCopy,
    /// The small buckets, if the history is complete.
    buckets: Option<CopiedBuckets>,
}

impl HistoryCopy {
    fn begin(reader: &BoltReader) -> Result<Self, RestoreError> {
        let state = LiveState::read(reader, &[etcd::META])?;
        let newest = key_bucket(reader)?.last()?.map(|last| last.key).unwrap_or_default();
        Ok(Self {
            oldest: Some([&newest[..], &[0]].concat().into()),
            newest,
            complete: CopiedTransaction { transaction: reader.transaction(), revision: state.revision },
            finished: state.buckets.compactions()?.finished,
        })
    }

    /// Sends the whole history. Returns the small buckets.
    fn run(
        mut self,
        file: &File,
        chunks: Sender<Vec<BoltRecord>>,
        sorter_has_ended: &dyn Fn() -> bool,
    ) -> Result<CopiedBuckets, RestoreError> {
        loop {
            let takes_older = chunks.len() < QUEUED_CHUNKS_MAX / 2;
            let CopyStep { records, next, buckets } = read(file, |reader| self.step(reader, takes_older))?;
            let is_idle = records.is_empty();
            // A sorter that has ended reports why.
            if (!is_idle && chunks.send(records).is_err()) || sorter_has_ended() {
                return Ok(CopiedBuckets::new());
            }
            if let Some(buckets) = buckets {
                return Ok(buckets);
            }
            if is_idle {
                thread::sleep(READ_PAUSE);
            }
            self = next;
        }
    }

    fn step(&self, reader: &BoltReader, takes_older: bool) -> Result<CopyStep, RestoreError> {
        let (state, history) = (LiveState::read(reader, &[etcd::META])?, key_bucket(reader)?);
        let CopiedTransaction { transaction, revision } = self.complete;
        // etcd commits the revision of a compaction before it deletes anything, so one transaction can't do both.
        if state.buckets.compactions()?.scheduled > revision && reader.transaction() > transaction + 1 {
            return Err(RestoreError::Outpaced("etcd has compacted its newest revisions before they were copied"));
        }
        let newer = history.chunk(&self.newest, Direction::Ascending, CHUNK_BYTES)?;
        let mut next = self.clone();
        next.newest = newer.records.last().map_or(next.newest, |last| last.key.clone());
        let mut records = newer.records;
        if !newer.is_last {
            return Ok(CopyStep { records, next, buckets: None });
        }
        next.complete = CopiedTransaction { transaction: reader.transaction(), revision: state.revision };
        if let Some(oldest) = &self.oldest {
            if !takes_older {
                return Ok(CopyStep { records, next, buckets: None });
            }
            let older = history.chunk(oldest, Direction::Descending, CHUNK_BYTES)?;
            next.oldest = older.records.last().filter(|_| !older.is_last).map(|last| last.key.clone());
            records.extend(older.records);
            return Ok(CopyStep { records, next, buckets: None });
        }
        let mut buckets = copy_buckets(reader, &SMALL_BUCKETS)?;
        let meta = buckets.entry(etcd::META).or_default();
        meta.retain(|(key, _)| key != etcd::FINISHED_COMPACTION);
        if self.finished.0 >= 0 {
            meta.push((Bytes::from_static(etcd::FINISHED_COMPACTION), etcd::revision(self.finished).into()));
        }
        Ok(CopyStep { records, next, buckets: Some(buckets) })
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use kuorum_store::mvcc::revision::ChangeId;

    use super::*;
    use crate::bolt::{BoltWriter, FileLayout, RecordSize};

    /// A database with these revisions, of which four fill a chunk.
    fn database(revisions: impl Iterator<Item = i64>, compacted: i64) -> BoltReader {
        let change =
            |main| (etcd::change_key(ChangeId { main: Revision(main), sub: 0 }, false), vec![0; CHUNK_BYTES / 4]);
        let compaction = |name: &[u8]| (name.to_vec(), etcd::revision(Revision(compacted)));
        let meta = vec![compaction(etcd::FINISHED_COMPACTION), compaction(etcd::SCHEDULED_COMPACTION)];
        let buckets = [(etcd::KEY, revisions.map(change).collect()), (etcd::META, meta)];
        let mut plan = FileLayout::default();
        for (name, records) in &buckets {
            plan.bucket(name);
            records.iter().for_each(|(key, value)| plan.record(RecordSize::of(key, value)));
        }
        let mut writer = BoltWriter::new(plan, Vec::new()).unwrap();
        for (name, records) in &buckets {
            writer.bucket(name).unwrap();
            records.iter().for_each(|(key, value)| writer.record(RecordSize::of(key, value), key, value).unwrap());
        }
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&writer.finish().unwrap()).unwrap();
        BoltReader::open(file).unwrap()
    }

    #[test]
    fn a_compaction_during_the_copy_leaves_no_gap_and_counts_as_unfinished() {
        let (before, after) = (database(2..=20, 1), database(19..=30, 19));
        let mut step = HistoryCopy::begin(&before).unwrap().step(&before, true).unwrap();
        let mut records = step.records.clone();
        while step.buckets.is_none() {
            step = step.next.step(&after, true).unwrap();
            records.extend(step.records.clone());
        }
        let mut copied: Vec<i64> =
            records.iter().map(|found| etcd::parse_change_key(&found.key).unwrap().0.main.0).collect();
        copied.sort_unstable();
        assert_eq!(copied, (17..=30).collect::<Vec<_>>());
        let compactions = Buckets::Copied(step.buckets.unwrap()).compactions().unwrap();
        assert_eq!((compactions.scheduled, compactions.finished), (Revision(19), Revision(1)));
    }

    #[test]
    fn a_compaction_of_unread_new_records_ends_the_copy() {
        let after = database(25..=30, 25);
        let copy = HistoryCopy::begin(&database(2..=20, 1)).unwrap();
        let complete = CopiedTransaction { transaction: after.transaction() - 2, revision: Revision(20) };
        let outpaced = HistoryCopy { complete, ..copy };
        assert!(matches!(outpaced.step(&after, true), Err(RestoreError::Outpaced(_))));
    }
}
