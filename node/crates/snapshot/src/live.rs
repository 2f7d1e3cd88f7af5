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
use crossbeam_channel::{Receiver, Sender};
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
    /// Returns the index and, since etcd 3.5, the term of the last entry in the database.
    pub fn applied(&self) -> Result<(Index, Option<Term>), RestoreError> {
        let state = read_consistently(&self.open()?, |reader| LiveState::read(reader, &[etcd::META]))?;
        Ok((state.index, state.term))
    }

    /// Reads all of the database but its history, from one transaction.
    pub fn state(&self) -> Result<LiveState, RestoreError> {
        read_consistently(&self.open()?, |reader| LiveState::read(reader, &SMALL_BUCKETS))
    }

    /// Copies the database, with temporary sort files in `dir`.
    pub fn copy(&self, dir: &Path) -> Result<RestoreSource, RestoreError> {
        let file = self.open()?;
        let (copy, bytes) =
            read_consistently(&file, |reader| Ok((HistoryCopy::begin(reader)?, reader.database_bytes())))?;

        // Sorting gets its own thread: it waits for the disk, and new records must be read before etcd compacts them.
        let (chunks, unsorted) = crossbeam_channel::bounded::<Vec<BoltRecord>>(QUEUED_CHUNKS_MAX);
        thread::scope(|scope| {
            let sort = move || sort_chunks(unsorted, dir, bytes);
            let sorter = thread::Builder::new().name("follow-sort".into()).spawn_scoped(scope, sort)?;
            let buckets = copy.run(&file, chunks, &|| sorter.is_finished());

            // An error of the sorter comes first, since it also ends the copy.
            let history = sorter.join().expect("a panic ends the process")?;
            RestoreSource::of(Buckets::Copied(buckets?), Some(history))
        })
    }

    fn open(&self) -> Result<File, RestoreError> {
        File::open(&self.0).map_err(RestoreError::Open)
    }
}

/// Sorts the chunks of the history until their sender is dropped. `total_bytes` is only for the progress bar.
fn sort_chunks(chunks: Receiver<Vec<BoltRecord>>, dir: &Path, total_bytes: u64) -> Result<HistorySorter, RestoreError> {
    let mut history = HistorySorter::new(dir);
    let mut progress = Progress::new("copying the history", total_bytes);
    for chunk in chunks {
        for record in chunk {
            history.push(&record, &mut progress)?;
        }
    }
    Ok(history)
}

/// Repeats a read until no transaction commits during it. Fails after [`READ_ATTEMPTS_MAX`] attempts.
fn read_consistently<T>(file: &File, read: impl Fn(&BoltReader) -> Result<T, RestoreError>) -> Result<T, RestoreError> {
    let mut open_error = None;
    for _ in 0..READ_ATTEMPTS_MAX {
        let file = file.try_clone().map_err(RestoreError::Open)?;
        match BoltReader::open_unlocked(Plaintext::Unencrypted(file)) {
            Ok(reader) => {
                // Even an error counts only if the file has not changed meanwhile.
                let result = read(&reader);
                if reader.is_unchanged()? {
                    return result;
                }
                open_error = None;
            }
            // The file may seem truncated while it grows.
            Err(error) => open_error = Some(error.into()),
        }
        thread::sleep(READ_PAUSE);
    }
    Err(open_error.unwrap_or(RestoreError::Outpaced("etcd commits too often for a consistent read of its database")))
}

/// Reads all records of the named small buckets.
fn copy_buckets(reader: &BoltReader, names: &[&'static str]) -> Result<CopiedBuckets, RestoreError> {
    let mut copied = CopiedBuckets::new();
    for &name in names {
        copied.insert(name, buckets::records(reader, name)?);
    }
    Ok(copied)
}

impl LiveState {
    /// Reads the revision and the named small buckets. The other buckets read as empty in the result.
    fn read(reader: &BoltReader, names: &[&'static str]) -> Result<Self, RestoreError> {
        let newest_change = key_bucket(reader)?.last()?.and_then(|last| etcd::parse_change_key(&last.key));
        let buckets = Buckets::Copied(copy_buckets(reader, names)?);

        // A compaction may have removed the newest change, if that was a deletion.
        let changed_at = newest_change.map_or(Revision::INITIAL, |(id, _)| id.main);
        let revision = changed_at.max(buckets.compactions()?.newest());
        Ok(Self { index: buckets.index()?, term: buckets.term()?, revision, buckets })
    }

    /// Names what differs in a store that has applied the same entries. `None` if nothing does. Keys are left to the
    /// comparison of hashes.
    pub fn difference(&self, store: &Store) -> Result<Option<String>, RestoreError> {
        if store.revision() != self.revision {
            return Ok(Some(format!("the revision is {} in Kuorum, and {} in etcd", store.revision(), self.revision)));
        }

        let users = AuthState::from_records(store.sys_scan(auth::RECORD_PREFIX)?);
        let etcd_users = self.buckets.users()?.to_records();
        if users.map(|users| users.to_records()) != Some(etcd_users) {
            return Ok(Some("the users or roles differ".to_owned()));
        }

        if self.term.is_none() {
            // etcd 3.4 changes leases and alarms without recording the entry's index.
            return Ok(None);
        }

        let mut lease_ids = BTreeSet::new();
        for (name, value) in &store.sys_scan(Leases::record_prefix())? {
            if let Some(lease) = StoredLease::from_record(name, value) {
                lease_ids.insert(lease.id.0);
            }
        }
        let etcd_lease_ids: BTreeSet<_> = self.buckets.leases()?.iter().map(|lease| lease.id).collect();
        if lease_ids != etcd_lease_ids {
            return Ok(Some("the leases differ".to_owned()));
        }

        let alarms = Alarms::default();
        let are_alarms_valid = alarms.recover(&store.sys_get(alarm::RECORD_KEY)?.unwrap_or_default());
        if !are_alarms_valid || alarms.to_record() != self.buckets.alarms()?.to_record() {
            return Ok(Some("the alarms differ".to_owned()));
        }
        Ok(None)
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
    /// Begins a copy at the newest record of the history. From there it reads in both directions.
    fn begin(reader: &BoltReader) -> Result<Self, RestoreError> {
        let state = LiveState::read(reader, &[etcd::META])?;
        let newest = key_bucket(reader)?.last()?.map(|last| last.key).unwrap_or_default();
        Ok(Self {
            // The smallest key above the newest record, so that the descending read includes that record.
            oldest: Some([&newest[..], &[0]].concat().into()),
            newest,
            complete: CopiedTransaction { transaction: reader.transaction(), revision: state.revision },
            finished: state.buckets.compactions()?.finished,
        })
    }

    /// Sends the whole history in chunks, and then returns the small buckets. Returns no buckets if the sorter ends
    /// early; the caller then reports the sorter's error.
    fn run(
        mut self,
        file: &File,
        chunks: Sender<Vec<BoltRecord>>,
        sorter_has_ended: &dyn Fn() -> bool,
    ) -> Result<CopiedBuckets, RestoreError> {
        loop {
            let takes_older = chunks.len() < QUEUED_CHUNKS_MAX / 2;
            let CopyStep { records, next, buckets } = read_consistently(file, |reader| self.step(reader, takes_older))?;
            let is_idle = records.is_empty();

            if !is_idle && chunks.send(records).is_err() {
                return Ok(CopiedBuckets::new());
            }
            if sorter_has_ended() {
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

    /// Reads the next records from one transaction: first the new ones, then older ones if `takes_older` is set. Once
    /// the history is complete, the step has the small buckets too.
    fn step(&self, reader: &BoltReader, takes_older: bool) -> Result<CopyStep, RestoreError> {
        let state = LiveState::read(reader, &[etcd::META])?;
        let history = key_bucket(reader)?;

        // etcd commits the revision of a compaction before it deletes anything, so one transaction can't do both.
        let compacts_unread_records = state.buckets.compactions()?.scheduled > self.complete.revision;
        if compacts_unread_records && reader.transaction() > self.complete.transaction + 1 {
            return Err(RestoreError::Outpaced("etcd has compacted its newest revisions before they were copied"));
        }

        let newer = history.chunk(&self.newest, Direction::Ascending, CHUNK_BYTES)?;
        let mut records = newer.records;
        let mut next = self.clone();
        if let Some(last) = records.last() {
            next.newest = last.key.clone();
        }
        if !newer.is_last {
            return Ok(CopyStep { records, next, buckets: None });
        }
        next.complete = CopiedTransaction { transaction: reader.transaction(), revision: state.revision };

        let Some(oldest) = &self.oldest else {
            return Ok(CopyStep { records, next, buckets: Some(self.copy_small_buckets(reader)?) });
        };
        if takes_older {
            let older = history.chunk(oldest, Direction::Descending, CHUNK_BYTES)?;
            next.oldest = if older.is_last { None } else { older.records.last().map(|last| last.key.clone()) };
            records.extend(older.records);
        }
        Ok(CopyStep { records, next, buckets: None })
    }

    /// Reads the small buckets at the end of the copy. A compaction that finished during the copy counts as unfinished
    /// in them, since the copy may have versions that it removed.
    fn copy_small_buckets(&self, reader: &BoltReader) -> Result<CopiedBuckets, RestoreError> {
        let mut buckets = copy_buckets(reader, &SMALL_BUCKETS)?;

        let meta = buckets.entry(etcd::META).or_default();
        meta.retain(|(key, _)| key != etcd::FINISHED_COMPACTION);
        if self.finished.0 >= 0 {
            meta.push((Bytes::from_static(etcd::FINISHED_COMPACTION), etcd::revision(self.finished).into()));
        }
        Ok(buckets)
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
