//! Reads the writes in backups or a snapshot, and not only the keys at one revision.
//!
//! A replay compacts as the cluster did. So a [`HistorySink`] reads the scratch store before each compaction, and the
//! store is never larger than the cluster's was.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;

use anyhow::Result;
use kuorum_backup::{HashTiming, RestorePoint, Segment};
use kuorum_proto::kuorum::v1::BackupCluster;
use kuorum_snapshot::{DatedRevisions, HistoryReader};
use kuorum_store::bursts::Write;
use kuorum_store::mvcc::Store;
use kuorum_store::mvcc::revision::{ChangeId, Revision};

use super::backups::{ArchiveReader, Listing, backups_and_segments};
use super::{Archive, ArchiveRequest, is_disk_full, snapshot};
use crate::arguments::PointInTime;

pub(crate) trait HistorySink: 'static {
    /// Gets the parts in their order. A part begins later than the one before ends if the source has a gap.
    fn read(&mut self, part: HistoryPart<'_>) -> Result<()>;

    /// The revisions after the last part, up to this one, were skipped by a bump. They have no writes, and are no gap.
    fn pass_bump(&mut self, through: i64);
}

/// The revisions after `after`, up to `through`. The store has their writes, and the keys at `after`.
#[derive(Clone, Copy)]
pub(crate) struct HistoryPart<'a> {
    pub(crate) store: &'a Store,
    pub(crate) after: i64,
    pub(crate) through: i64,
    times: &'a [DatedRevisions],
}

pub(crate) struct ArchivedChanges<'a>(Kind<'a>);

enum Kind<'a> {
    Backups(Box<Backups<'a>>),
    /// `None` once it is handed out.
    Snapshot(Option<Box<Archive>>),
}

struct Backups<'a> {
    reader: ArchiveReader<'a>,
    listing: Listing,
    /// The branch to read, and then its ancestors. Never empty.
    line: Vec<Segment>,
}

/// The revisions from one full backup to the next. Reading them takes one restore.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Section {
    pub(crate) after: i64,
    pub(crate) through: i64,
    /// The revision and the time of its full backup. The time is 0 for a snapshot.
    pub(crate) full_revision: i64,
    pub(crate) taken_ms: u64,
    /// The size of its backups.
    pub(crate) bytes: u64,
}

/// The sink, and how far it has read.
struct Position<S> {
    sink: S,
    after: i64,
    through: i64,
    /// The sink's own error. A replay passes on only its text.
    failure: Option<anyhow::Error>,
}

impl HistoryPart<'_> {
    /// Visits the writes, the newest first.
    pub(crate) fn visit(&self, visit: &mut dyn FnMut(Write<'_>) -> Result<()>) -> Result<()> {
        let (mut next, mut visited) = (Some(ChangeId::end_of(Revision(self.through))), Ok(()));
        while let Some(from) = next.filter(|_| visited.is_ok()) {
            let position = self.store.visit_changes_back(from, Revision(self.after), &mut |revision, key, change| {
                if visited.is_ok() {
                    visited = visit(Write { revision, key, change });
                }
            });
            next = position?.next;
        }
        visited
    }

    /// The same store, for some of the revisions.
    pub(crate) fn within(self, after: i64, through: i64) -> Self {
        Self { after: after.max(self.after), through: through.min(self.through), ..self }
    }

    /// `None` if it is unknown, as for the history within a full backup.
    pub(crate) fn time_of(&self, revision: i64) -> Option<&DatedRevisions> {
        let dated = self.times.partition_point(|dated| dated.first.0 <= revision);
        self.times[..dated].last()
    }
}

impl<'a> ArchivedChanges<'a> {
    pub(super) fn open(request: ArchiveRequest<'a>) -> Result<Self> {
        if !request.has_backups() {
            let archive = snapshot::open(ArchiveRequest { point_in_time: PointInTime::Newest, ..request })?;
            return Ok(Self(Kind::Snapshot(Some(Box::new(archive)))));
        }
        let (reader, listing) = ArchiveReader::open(request)?;
        let full = reader.find_branch(&listing)?;
        let revision = if let PointInTime::Revision(revision) = request.point_in_time { revision } else { i64::MAX };
        let line = listing.line_with(full.branch, revision);
        assert!(!line.is_empty(), "the branch of backup {} is listed", full.id);
        Ok(Self(Kind::Backups(Box::new(Backups { reader, listing, line }))))
    }

    /// The newest first.
    pub(crate) fn sections(&self) -> Vec<Section> {
        match &self.0 {
            Kind::Backups(backups) => backups.line.iter().flat_map(|segment| backups.sections(*segment)).collect(),
            Kind::Snapshot(archive) => {
                let section = |through| Section {
                    after: Revision::INITIAL.0,
                    through,
                    full_revision: through,
                    taken_ms: 0,
                    bytes: 0,
                };
                Vec::from_iter(archive.as_ref().map(|archive| section(archive.revision)))
            }
        }
    }

    /// The value of `--cluster` that selects these backups, if there are others beside them.
    pub(crate) fn cluster_name(&self) -> Option<u64> {
        let Kind::Backups(backups) = &self.0 else { return None };
        let mut names = backups.listing.inventory.cluster_names();
        names.remove(&backups.line[0].branch).filter(|_| !names.is_empty())
    }

    /// The cluster that most likely has the writes before this history, where the backups name no parent.
    pub(crate) fn predecessor(&self) -> Option<BackupCluster> {
        let Kind::Backups(backups) = &self.0 else { return None };
        let branches = &backups.listing.all.all_branches;
        branches.summary(branches.predecessor(backups.line.last()?.branch)?)
    }

    /// Shows a sink what the source has of the revisions after `after`, up to `through`. Returns it, and the last store
    /// that was read.
    pub(crate) fn read<S: HistorySink>(&mut self, after: i64, through: i64, sink: S) -> Result<(S, Option<Archive>)> {
        let mut position = Position { sink, after, through, failure: None };
        match &mut self.0 {
            Kind::Backups(backups) => backups.read_line(position),
            Kind::Snapshot(archive) => {
                let archive = archive.take().expect("a snapshot has one section");
                position.read(&archive.store, &[])?;
                Ok((position.sink, Some(*archive)))
            }
        }
    }
}

impl Backups<'_> {
    fn sections(&self, segment: Segment) -> Vec<Section> {
        let own = || backups_and_segments(&self.listing.all).filter(|backup| backup.branch == segment.branch);
        let mut fulls = Vec::from_iter(own().filter(|backup| backup.base.is_none()));
        fulls.sort_by_key(|full| std::cmp::Reverse((full.revision, full.taken_ms)));
        // An ancestor's backups may end before the last revision that was inherited. That is a gap.
        let end = own().map(|backup| backup.revision).max().unwrap_or_default();
        let mut through = if segment == self.line[0] { end } else { segment.through };
        let mut sections = Vec::new();
        for (newer, full) in fulls.iter().enumerate() {
            // The oldest full backup has some history of its own.
            let after = if newer + 1 == fulls.len() { segment.after.max(Revision::INITIAL.0) } else { full.revision };
            let increments =
                own().filter(|backup| backup.base.is_some() && (after + 1..=through).contains(&backup.revision));
            let bytes = increments.map(|backup| backup.bytes).fold(full.bytes, u64::saturating_add);
            sections.extend((after < through).then_some(Section {
                after,
                through,
                full_revision: full.revision,
                taken_ms: full.taken_ms,
                bytes,
            }));
            through = through.min(full.revision);
        }
        sections
    }

    /// Reads each part of the wanted revisions from the branch that has written it.
    fn read_line<S: HistorySink>(&mut self, mut position: Position<S>) -> Result<(S, Option<Archive>)> {
        let through = position.through;
        let mut last = None;
        let mut parent_through = None;
        for segment in self.line.clone().into_iter().rev() {
            if parent_through == Some(position.after) && position.after < segment.after.min(through) {
                position.after = segment.after.min(through);
                position.sink.pass_bump(position.after);
            }
            parent_through = Some(segment.through);
            if segment.after < through {
                let archive;
                (position, archive) =
                    self.read(segment.branch, Position { through: through.min(segment.through), ..position })?;
                last = archive.or(last);
            }
        }
        Ok((position.sink, last))
    }

    /// After a gap, it goes on with the next full backup.
    fn read<S: HistorySink>(&mut self, branch: u64, position: Position<S>) -> Result<(Position<S>, Option<Archive>)> {
        let (through, position, mut last) = (position.through, Rc::new(RefCell::new(position)), None);
        let mut timing = HashTiming::BesideImport;
        while position.borrow().after < through {
            let (after, shared) = (position.borrow().after, position.clone());
            let reader: HistoryReader = Box::new(move |store, times| {
                let mut position = shared.borrow_mut();
                position
                    .read(store, times)
                    .map_err(|error| io::Error::other(position.failure.insert(error).to_string()))
            });
            let point = RestorePoint::Span { after: Revision(after), through: Revision(through) };
            let replayed = self.reader.replay(branch, point, reader, timing);
            let mut position = position.borrow_mut();
            position.failure.take().map_or(Ok(()), Err)?;
            match replayed {
                Ok(Some(built)) if position.after > after => last = Some(built),
                Ok(_) => break,
                // The full backup may be corrupt, and another route may avoid it.
                Err(error) if timing == HashTiming::BesideImport && !is_disk_full(&error) => timing = HashTiming::First,
                Err(error) => return Err(error),
            }
        }
        let position = Rc::into_inner(position).expect("a replay drops its reader");
        let archive = last.map(|built| {
            let revision = built.store.revision().0;
            Archive::new(built, revision, None, self.listing.origin_of(branch, revision))
        });
        Ok((position.into_inner(), archive))
    }
}

impl<S: HistorySink> Position<S> {
    fn read(&mut self, store: &Store, times: &[DatedRevisions]) -> Result<()> {
        let through = store.revision().0.min(self.through);
        if through > self.after {
            let after = self.after.max(store.compacted().0).min(through);
            self.sink.read(HistoryPart { store, after, through, times })?;
            self.after = through;
        }
        Ok(())
    }
}
