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
    fn ids(&self) -> Vec<MemberId> {
        self.members.iter().map(|member| member.id).chain(self.removed.iter().copied()).collect()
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

    /// Like [`EtcdDataDir::open`] for a running etcd, whose database has just been copied. Also returns the rest of its
    /// WAL.
    pub fn open_live(
        database: RestoreSource,
        snap_dir: &Path,
        wal_dir: &Path,
        bytes_max: u64,
    ) -> Result<(Self, LiveWal), RestoreError> {
        let mut rest = None;
        let dir = Self::with_wal(database, snap_dir, wal_dir, |disk, index, visit| {
            let (live, log) = LiveWal::open(Arc::new(disk), index, bytes_max, visit)?;
            rest = Some(live);
            Ok(log)
        })?;
        if dir.log.entries.last().map_or(dir.log.snapshot.index, |last| last.index) < dir.index {
            return Err(RestoreError::Outpaced("etcd's database is ahead of its WAL"));
        }
        Ok((dir, rest.expect("the WAL was read")))
    }

    fn with_wal(
        mut database: RestoreSource,
        snap_dir: &Path,
        wal_dir: &Path,
        read: impl FnOnce(FileDisk, Index, &mut dyn FnMut(SkippedItem<'_>)) -> Result<Recovered, LogError>,
    ) -> Result<Self, RestoreError> {
        let mut index = database.index()?;
        let unreadable = |error| {
            RestoreError::NoWal(format!(
                "{} can't be read ({error}); if etcd had a --wal-dir, make this a link to it",
                wal_dir.display()
            ))
        };
        let disk = FileDisk::open_to_read(wal_dir).map_err(unreadable)?;
        let mut history = V2History::default();
        let log = read(disk, index, &mut |item| history.observe(item)).map_err(|error| {
            let text = format!("{}, {error}", wal_dir.display());
            if error.is_corruption() || error.is_unreadable() {
                RestoreError::Wal(text)
            } else {
                RestoreError::NoWal(text)
            }
        })?;
        if log.metadata.data_dir != 0 {
            return Err(RestoreError::NoWal(format!(
                "{} has the WAL of a member of Kuorum, which does not belong to this database; move that away, and \
                 restore with the --wal-dir that the member is started with",
                wal_dir.display()
            )));
        }
        log.entries.iter().for_each(|entry| history.observe(SkippedItem::Entry(entry)));
        let first = log.snapshot.index;
        if first > index {
            let received = snap_dir.join(format!("{:016x}.snap.db", first.get()));
            if received.exists() {
                database = RestoreSource::database(&received)?;
                index = database.index()?;
            }
        }
        if first > index {
            let reason = format!("it begins after entry {first}, and the database ends with entry {index}");
            return Err(RestoreError::Wal(reason));
        }
        let v2 = history.into_store(snap_dir, index);
        v2.warn_of_keys(snap_dir);
        Self { database, index, log, v2 }.without_unsupported()
    }

    /// Drops the entries up to the last one that Kuorum would apply differently. The database has applied it, and other
    /// members get a Raft snapshot instead of these entries.
    fn without_unsupported(mut self) -> Result<Self, RestoreError> {
        let log = &mut self.log;
        if let Some(last) = log.entries.iter().rposition(is_unsupported) {
            let LogEntry { index, term, .. } = log.entries[last];
            if index > self.index {
                return Err(RestoreError::UnsupportedTxn { index });
            }
            log.entries.drain(..=last).for_each(|entry| log.snapshot.follow(&entry));
            (log.snapshot.index, log.snapshot.term) = (index, term);
        }
        Ok(self)
    }

    /// The applied index for a store restored from the database, and the members as of that index.
    pub fn applied_and_members(&self) -> Result<(LastApplied, Members), RestoreError> {
        let (mut applied, records) = (self.applied()?, self.member_records()?);
        let reaches = self.log.entries.last().map_or(self.log.snapshot.index, |last| last.index) >= self.index;
        let members = if reaches && self.v2.is_complete() && !self.has_storage_version()? {
            // etcd 3.4 saves the index only with a write. So its database also covers the later committed entries that
            // would not change it.
            let later = self.log.entries.iter().skip_while(|entry| entry.index <= self.index);
            let idle = later.take_while(|entry| entry.index <= self.log.hard_state.commit && v2::is_not_for_v3(entry));
            applied = idle.last().map_or(applied, |last| LastApplied { index: last.index, term: last.term });
            self.v2.members(applied.index, &records.ids())
        } else {
            self.members_from_records(records.members, records.removed, &records.versions)?
        };
        records.versions.into_iter().for_each(|change| drop(members.change_version(change)));
        Ok((applied, members))
    }

    /// Whether etcd 3.6 or later wrote the database. Those versions keep the membership there.
    fn has_storage_version(&self) -> Result<bool, RestoreError> {
        Ok(self.database.buckets.records(etcd::META)?.iter().any(|(key, _)| key == etcd::STORAGE_VERSION))
    }

    /// The database's applied index and term.
    fn applied(&self) -> Result<LastApplied, RestoreError> {
        let (index, first) = (self.index, &self.log.snapshot);
        let logged = match index == first.index {
            true => Some(first.term),
            false => self.log.entries.iter().find(|entry| entry.index == index).map(|entry| entry.term),
        };
        // A killed etcd may have a write in its database that its WAL lacks.
        let term = match logged {
            Some(term) => term,
            None => self.database.buckets.term()?.ok_or_else(|| {
                RestoreError::Wal(format!("the database ends with entry {index}, which is not in the WAL"))
            })?,
        };
        Ok(LastApplied { index, term })
    }

    fn member_records(&self) -> Result<MemberRecords, RestoreError> {
        let unreadable = RestoreError::invalid_record;
        let mut members: Vec<Member> = Vec::new();
        for (key, value) in self.database.buckets.records(etcd::MEMBERS)? {
            members.push(etcd::parse_member(&value).ok_or_else(|| unreadable(etcd::MEMBERS, &key))?);
        }
        let mut removed: Vec<MemberId> = Vec::new();
        for (key, _) in self.database.buckets.records(etcd::MEMBERS_REMOVED)? {
            removed.push(etcd::parse_member_key(&key).ok_or_else(|| unreadable(etcd::MEMBERS_REMOVED, &key))?);
        }
        let mut versions = Vec::new();
        for (key, value) in self.database.buckets.records(etcd::CLUSTER)? {
            versions.extend(etcd::parse_version(&key, &value).ok_or_else(|| unreadable(etcd::CLUSTER, &key))?);
        }
        Ok(MemberRecords { members, removed, versions })
    }

    /// The members of the cluster as the database has them.
    fn members_from_records(
        &self,
        mut members: Vec<Member>,
        mut removed: Vec<MemberId>,
        versions: &[VersionChange],
    ) -> Result<Members, RestoreError> {
        // An older etcd does not update a `confState` that a newer one wrote.
        let is_earlier =
            |change: &VersionChange| matches!(change, VersionChange::Cluster(version) if *version < CONF_STATE_SINCE);
        let membership = match self.membership_from_wal() {
            None if versions.iter().any(is_earlier) => {
                let reason =
                    "no intact .snap file says who the members are, and the WAL does not begin with the first entry";
                return Err(RestoreError::Wal(reason.to_owned()));
            }
            None => self.database.buckets.membership()?,
            from_wal => from_wal,
        };
        // After a restore, `confState` is the old cluster's.
        let local_id = self.log.metadata.node_id;
        if let Some(membership) =
            membership.filter(|found| [&found.voters, &found.learners].iter().any(|ids| ids.contains(&local_id)))
        {
            correct_members(&mut members, &mut removed, &membership);
        }
        Ok(Members::with_removed(members, removed))
    }

    /// The voters and learners as of the database, according to the WAL. `None` if the WAL does not tell.
    fn membership_from_wal(&self) -> Option<Membership> {
        let (mut mark, entries) = (self.log.snapshot.clone(), &self.log.entries);
        entries.iter().take_while(|entry| entry.index <= self.index).for_each(|entry| mark.follow(entry));
        let reaches = entries.last().map_or(mark.index, |last| last.index) >= self.index;
        let SnapshotMark { voters, learners, .. } = mark;
        (reaches && !voters.is_empty()).then_some(Membership { voters, learners })
    }

    /// The source for a new cluster, with all entries of the WAL. All count as committed, as with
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

/// Corrects member records that etcd 3.5 never updates. A promoted learner is still a learner there, and some
/// members that were removed are still members.
pub(crate) fn correct_members(members: &mut Vec<Member>, removed: &mut Vec<MemberId>, membership: &Membership) {
    for member in members.iter_mut() {
        let (votes, learns) = (membership.voters.contains(&member.id.0), membership.learners.contains(&member.id.0));
        member.is_learner = learns || (member.is_learner && !votes);
    }
    let known = [&membership.voters, &membership.learners];
    let is_gone = |member: &mut Member| !known.iter().any(|ids| ids.contains(&member.id.0));
    removed.extend(members.extract_if(.., is_gone).map(|member| member.id));
}

/// Whether an entry is a transaction that etcd applies and this release refuses.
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
