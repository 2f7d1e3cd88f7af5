//! Reads the data directory of an etcd, without changing it.
//!
//! ```text
//! db        the store as of some Raft entry. etcd commits it ten times a second.
//! wal       the entries since etcd's last snapshot. An entry is there before its write is acknowledged.
//! T-N.snap  the v2 store as of entry N, which has the members up to etcd 3.5 (see `v2`)
//! N.snap.db a Raft snapshot as of entry N, which etcd had received but not yet renamed to `db` when it was killed
//! ```

use std::path::Path;
use std::sync::Arc;

use kuorum_state::admission::validation;
use kuorum_state::cluster::{EtcdVersion, Member, MemberId, Members, VersionChange};
use kuorum_state::command::Command;
use kuorum_store::mvcc::LastApplied;
use kuorum_wal::{EntryKind, FileDisk, Index, LiveWal, Log, LogEntry, LogError, Recovered, SkippedItem, SnapshotMark};

use super::error::RestoreError;
use super::etcd::{self, Membership};
use super::replay::Replay;
use super::restore::RestoreSource;
use super::v2::{self, V2History};

/// The name of the database in `member/snap`.
pub const DATABASE_FILE: &str = "db";

/// The first etcd version whose database records the voters.
const CONF_STATE_SINCE: EtcdVersion = EtcdVersion::new(3, 5);

/// The current database, and the WAL that continues from it.
pub struct EtcdDataDir {
    pub database: RestoreSource,
    /// The last entry in the database.
    index: Index,
    pub log: Recovered,
    pub(crate) v2: v2::V2Store,
}

/// The membership records. After a restore by etcd 3.4 they also name the members of the old cluster.
struct MemberRecords {
    members: Vec<Member>,
    removed: Vec<MemberId>,
    versions: Vec<VersionChange>,
}

impl MemberRecords {
    /// Returns the ids of all members, current and removed.
    fn ids(&self) -> Vec<MemberId> {
        let mut ids: Vec<MemberId> = self.members.iter().map(|member| member.id).collect();
        ids.extend(&self.removed);
        ids
    }
}

impl EtcdDataDir {
    /// Opens the database and the WAL. Keeps at most `bytes_max` of the entries that the database has already applied.
    pub fn open(snap_dir: &Path, wal_dir: &Path, bytes_max: u64) -> Result<Self, RestoreError> {
        let database = RestoreSource::database(&snap_dir.join(DATABASE_FILE))?;
        Self::with_wal(database, snap_dir, wal_dir, |disk, index, visit| {
            Log::read_visiting(&disk, index, bytes_max, visit)
        })
    }

    /// Opens the WAL of a running etcd, whose database has just been copied. Also returns a reader of the entries that
    /// etcd appends later. Keeps at most `bytes_max` of the entries that the database has already applied.
    pub fn open_live(
        database: RestoreSource,
        snap_dir: &Path,
        wal_dir: &Path,
        bytes_max: u64,
    ) -> Result<(Self, LiveWal), RestoreError> {
        let mut live_wal = None;
        let dir = Self::with_wal(database, snap_dir, wal_dir, |disk, index, visit| {
            let (live, log) = LiveWal::open(Arc::new(disk), index, bytes_max, visit)?;
            live_wal = Some(live);
            Ok(log)
        })?;

        if !dir.wal_reaches_database() {
            return Err(RestoreError::Outpaced("etcd's database is ahead of its WAL"));
        }
        Ok((dir, live_wal.expect("the WAL was read")))
    }

    /// Reads the WAL by `read_wal`, checks that it continues from the database, and rebuilds the v2 store from it.
    fn with_wal(
        mut database: RestoreSource,
        snap_dir: &Path,
        wal_dir: &Path,
        read_wal: impl FnOnce(FileDisk, Index, &mut dyn FnMut(SkippedItem<'_>)) -> Result<Recovered, LogError>,
    ) -> Result<Self, RestoreError> {
        let mut index = database.index()?;
        let disk = FileDisk::open_to_read(wal_dir).map_err(|error| {
            RestoreError::NoWal(format!(
                "{} can't be read ({error}); if etcd had a --wal-dir, make this path a symbolic link to that directory",
                wal_dir.display()
            ))
        })?;

        let mut history = V2History::default();
        let log =
            read_wal(disk, index, &mut |item| history.observe(item)).map_err(|error| wal_error(wal_dir, &error))?;
        // Only Kuorum writes the id of a data directory into a WAL.
        if log.metadata.data_dir != 0 {
            return Err(RestoreError::NoWal(format!(
                "{} has the WAL of a member of Kuorum, which does not belong to this database; move that WAL away, and \
             restore with the --wal-dir that the member is started with",
                wal_dir.display()
            )));
        }
        for entry in &log.entries {
            history.observe(SkippedItem::Entry(entry));
        }

        let wal_start = log.snapshot.index;
        if wal_start > index {
            // etcd may have been killed before it renamed a received Raft snapshot to `db`.
            let received = snap_dir.join(format!("{:016x}.snap.db", wal_start.get()));
            if received.exists() {
                database = RestoreSource::database(&received)?;
                index = database.index()?;
            }
        }
        if wal_start > index {
            let reason = format!("the WAL begins after entry {wal_start}, and the database ends with entry {index}");
            return Err(RestoreError::Wal(reason));
        }

        let v2 = history.into_store(snap_dir, index);
        v2.warn_of_keys(snap_dir);
        Self { database, index, log, v2 }.without_unsupported()
    }

    /// Returns true if the WAL goes at least up to the last entry that the database has applied.
    fn wal_reaches_database(&self) -> bool {
        let last_index = self.log.entries.last().map_or(self.log.snapshot.index, |last| last.index);
        last_index >= self.index
    }

    /// Drops the entries up to the last one that Kuorum would apply differently. Other members then get a Raft snapshot
    /// instead of these entries. Fails if the database has not applied that entry yet.
    fn without_unsupported(mut self) -> Result<Self, RestoreError> {
        let log = &mut self.log;
        let Some(position) = log.entries.iter().rposition(is_unsupported) else { return Ok(self) };
        let LogEntry { index, term, .. } = log.entries[position];
        if index > self.index {
            return Err(RestoreError::UnsupportedTxn { index });
        }

        for entry in log.entries.drain(..=position) {
            log.snapshot.follow(&entry);
        }
        log.snapshot.index = index;
        log.snapshot.term = term;
        Ok(self)
    }

    /// Returns the applied index for a store restored from the database, and the members as of that index.
    pub fn applied_and_members(&self) -> Result<(LastApplied, Members), RestoreError> {
        let mut applied = self.applied()?;
        let records = self.member_records()?;

        // Up to etcd 3.5, the v2 store has the true membership.
        let uses_v2_store = self.wal_reaches_database() && self.v2.is_complete() && !self.has_storage_version()?;
        let members = if uses_v2_store {
            applied = self.last_covered_entry().unwrap_or(applied);
            self.v2.members(applied.index, &records.ids())
        } else {
            self.members_from_records(records.members, records.removed, &records.versions)?
        };

        for change in records.versions {
            drop(members.change_version(change));
        }
        Ok((applied, members))
    }

    /// Returns the last committed entry after the database's index up to which no entry would change the database.
    /// `None` if the next entry would change it, or is not committed.
    ///
    /// etcd 3.4 saves the index only with a write, so its database covers these entries too.
    fn last_covered_entry(&self) -> Option<LastApplied> {
        let mut covered = None;
        for entry in self.log.entries.iter().skip_while(|entry| entry.index <= self.index) {
            if entry.index > self.log.hard_state.commit || !v2::is_not_for_v3(entry) {
                break;
            }
            covered = Some(LastApplied { index: entry.index, term: entry.term });
        }
        covered
    }

    /// Returns true if etcd 3.6 or later wrote the database. Those versions keep the membership there.
    fn has_storage_version(&self) -> Result<bool, RestoreError> {
        Ok(self.database.buckets.records(etcd::META)?.iter().any(|(key, _)| key == etcd::STORAGE_VERSION))
    }

    /// Returns the database's applied index, and the term of that entry.
    fn applied(&self) -> Result<LastApplied, RestoreError> {
        let index = self.index;
        if index == self.log.snapshot.index {
            return Ok(LastApplied { index, term: self.log.snapshot.term });
        }
        if let Some(entry) = self.log.entries.iter().find(|entry| entry.index == index) {
            return Ok(LastApplied { index, term: entry.term });
        }

        // A killed etcd may have a write in its database that is missing from its WAL.
        match self.database.buckets.term()? {
            Some(term) => Ok(LastApplied { index, term }),
            None => Err(RestoreError::Wal(format!("the database ends with entry {index}, which is not in the WAL"))),
        }
    }

    /// Reads the members, the removed members and the cluster's versions from the database.
    fn member_records(&self) -> Result<MemberRecords, RestoreError> {
        let invalid = RestoreError::invalid_record;

        let mut members: Vec<Member> = Vec::new();
        for (key, value) in self.database.buckets.records(etcd::MEMBERS)? {
            members.push(etcd::parse_member(&value).ok_or_else(|| invalid(etcd::MEMBERS, &key))?);
        }

        let mut removed: Vec<MemberId> = Vec::new();
        for (key, _) in self.database.buckets.records(etcd::MEMBERS_REMOVED)? {
            removed.push(etcd::parse_member_key(&key).ok_or_else(|| invalid(etcd::MEMBERS_REMOVED, &key))?);
        }

        let mut versions = Vec::new();
        for (key, value) in self.database.buckets.records(etcd::CLUSTER)? {
            if let Some(change) = etcd::parse_version(&key, &value).ok_or_else(|| invalid(etcd::CLUSTER, &key))? {
                versions.push(change);
            }
        }
        Ok(MemberRecords { members, removed, versions })
    }

    /// Returns the members of the database's records, corrected by the voters and learners that Raft knows.
    fn members_from_records(
        &self,
        mut members: Vec<Member>,
        mut removed: Vec<MemberId>,
        versions: &[VersionChange],
    ) -> Result<Members, RestoreError> {
        let mut membership = self.membership_from_wal();
        if membership.is_none() {
            // An older etcd does not update a `confState` that a newer one wrote.
            if versions.iter().any(is_before_conf_state) {
                let reason =
                    "no intact .snap file says who the members are, and the WAL does not begin with the first entry";
                return Err(RestoreError::Wal(reason.to_owned()));
            }
            membership = self.database.buckets.membership()?;
        }

        // After a restore, `confState` is the old cluster's, and so does not name this member.
        if let Some(membership) = membership
            && membership.contains(self.log.metadata.node_id)
        {
            correct_members(&mut members, &mut removed, &membership);
        }
        Ok(Members::with_removed(members, removed))
    }

    /// Returns the voters and learners as of the database, according to the WAL. `None` if the WAL does not show them.
    fn membership_from_wal(&self) -> Option<Membership> {
        let mut mark = self.log.snapshot.clone();
        for entry in self.log.entries.iter().take_while(|entry| entry.index <= self.index) {
            mark.follow(entry);
        }

        let SnapshotMark { voters, learners, .. } = mark;
        if !self.wal_reaches_database() || voters.is_empty() {
            return None;
        }
        Some(Membership { voters, learners })
    }

    /// Returns the source for a new cluster, with all entries of the WAL. All count as committed, as with
    /// `--force-new-cluster`: some of them may be, and the other members of the old cluster are not asked.
    pub(crate) fn into_source(self) -> RestoreSource {
        let mut entries = self.log.entries;
        // The members of the new cluster do not follow from the old cluster's changes.
        entries.retain(|entry| entry.index > self.index && entry.kind == EntryKind::Normal && !entry.data.is_empty());
        if entries.is_empty() {
            return self.database;
        }

        let mut source = self.database.followed_by(Box::new(move |replay| replay_entries(entries, replay)));
        source.is_policy_stale = true;
        source
    }
}

/// Classifies an error from reading a WAL: its content is bad, or it can't be reached at all.
fn wal_error(wal_dir: &Path, error: &LogError) -> RestoreError {
    let text = format!("{}, {error}", wal_dir.display());
    if error.is_corruption() || error.is_unreadable() { RestoreError::Wal(text) } else { RestoreError::NoWal(text) }
}

/// Returns true for a cluster version whose etcd does not record the voters in its database.
fn is_before_conf_state(change: &VersionChange) -> bool {
    matches!(change, VersionChange::Cluster(version) if *version < CONF_STATE_SINCE)
}

/// Corrects member records that etcd 3.5 never updates. A promoted learner is still a learner there, and some
/// members that were removed are still members.
pub(crate) fn correct_members(members: &mut Vec<Member>, removed: &mut Vec<MemberId>, membership: &Membership) {
    for member in members.iter_mut() {
        if membership.learners.contains(&member.id.0) {
            member.is_learner = true;
        } else if membership.voters.contains(&member.id.0) {
            member.is_learner = false;
        }
    }

    for gone in members.extract_if(.., |member| !membership.contains(member.id.0)) {
        removed.push(gone.id);
    }
}

/// Returns true if an entry is a transaction that etcd applies and this release refuses.
pub fn is_unsupported(entry: &LogEntry) -> bool {
    if entry.kind != EntryKind::Normal || entry.data.is_empty() {
        return false;
    }
    let decoded = Command::decode(entry.kind, entry.data.clone());
    matches!(decoded, Ok((_, Command::Txn(txn))) if validation::check_txn(&txn, usize::MAX).is_err())
}

/// Applies the entries. Refusals are ignored, since the old etcd refused the same entries.
fn replay_entries(entries: Vec<LogEntry>, replay: &mut Replay) -> Result<(), RestoreError> {
    for entry in entries {
        replay.apply(entry.index, entry.data)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kuorum_proto::raftpb::ConfChange;
    use kuorum_wal::Term;
    use prost::Message as _;

    use super::*;

    #[test]
    fn the_conf_state_corrects_stale_member_records() {
        let member = |(id, is_learner)| Member::unstarted(MemberId(id), Vec::new(), is_learner);
        // 2 was promoted, 3 is still a learner, and 4 was removed.
        let mut members: Vec<Member> = [(1, false), (2, true), (3, true), (4, false)].map(member).into();
        let mut removed = vec![MemberId(9)];
        let membership = Membership { voters: vec![1, 2], learners: vec![3] };
        correct_members(&mut members, &mut removed, &membership);
        assert_eq!(members, [(1, false), (2, false), (3, true)].map(member));
        assert_eq!(removed, [MemberId(9), MemberId(4)]);
    }

    #[test]
    fn the_wal_gives_the_members() {
        let changes = [(0, 1), (0, 2), (3, 3), (2, 1), (0, 3), (1, 2)];
        let entries: Vec<LogEntry> = (1..)
            .zip(changes)
            .map(|(index, (kind, id))| {
                let change = ConfChange { r#type: Some(kind), node_id: Some(id), ..ConfChange::default() };
                let (index, term, kind) = (Index::new(index), Term::new(1), EntryKind::ConfChange);
                LogEntry { index, term, kind, data: change.encode_to_vec().into() }
            })
            .collect();
        let after = |count: usize, mut mark: SnapshotMark| {
            entries[..count].iter().for_each(|entry| mark.follow(entry));
            (mark.voters, mark.learners)
        };
        assert_eq!(after(4, SnapshotMark::default()), (vec![1, 2], vec![3]));
        assert_eq!(after(6, SnapshotMark::default()), (vec![1, 3], vec![]));
        let silent = SnapshotMark { index: Index::new(9), ..SnapshotMark::default() };
        assert_eq!(after(6, silent), (vec![], vec![]), "who was there before is not known");
    }
}
