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

use super::backups::ArchiveReader;
use super::listing::{Listing, backups_and_segments};
use super::{Archive, ArchiveRequest, is_disk_full, snapshot};
use crate::arguments::PointInTime;

/// Receives the history of an archive, part by part.
pub(crate) trait HistorySink: 'static {
    /// Reads the next part. If the archive has a gap, the part begins later than the previous one ended.
    fn read(&mut self, part: HistoryPart<'_>) -> Result<()>;

    /// Notes that a restore's revision bump skipped the revisions from the last part up to `through`. They have no
    /// writes, and are not a gap.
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

/// The writes in backups or a snapshot.
pub(crate) struct ArchivedChanges<'a>(Kind<'a>);

enum Kind<'a> {
    Backups(Box<Backups<'a>>),
    /// The restored snapshot. `None` once [`ArchivedChanges::read`] has returned it.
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
    /// Calls `visit` for each write, the newest first, until a call fails.
    pub(crate) fn visit(&self, visit: &mut dyn FnMut(Write<'_>) -> Result<()>) -> Result<()> {
        let mut next = Some(ChangeId::end_of(Revision(self.through)));
        while let Some(from) = next {
            // The store's callback can't fail, so the first error waits here until the batch ends.
            let mut visited = Ok(());
            let position = self.store.visit_changes_back(from, Revision(self.after), &mut |revision, key, change| {
                if visited.is_ok() {
                    visited = visit(Write { revision, key, change });
                }
            });
            next = position?.next;
            visited?;
        }
        Ok(())
    }

    /// Narrows this part to the revisions after `after`, up to `through`.
    pub(crate) fn within(self, after: i64, through: i64) -> Self {
        Self { after: after.max(self.after), through: through.min(self.through), ..self }
    }

    /// Returns when a revision was written. `None` if that is unknown, as for the history within a full backup.
    pub(crate) fn time_of(&self, revision: i64) -> Option<&DatedRevisions> {
        let dated = self.times.partition_point(|dated| dated.first.0 <= revision);
        self.times[..dated].last()
    }
}

impl<'a> ArchivedChanges<'a> {
    /// Restores a snapshot at once. For backups, it only lists them and chooses the branch.
    pub(super) fn open(request: ArchiveRequest<'a>) -> Result<Self> {
        if !request.has_backups() {
            let archive = snapshot::open(ArchiveRequest { point_in_time: PointInTime::Newest, ..request })?;
            return Ok(Self(Kind::Snapshot(Some(Box::new(archive)))));
        }

        let (reader, listing) = ArchiveReader::open(request)?;
        let full = reader.find_branch(&listing)?;
        let revision = match request.point_in_time {
            PointInTime::Revision(revision) => revision,
            PointInTime::Newest | PointInTime::Time(_) => i64::MAX,
        };
        let line = listing.line_with(full.branch, revision);
        assert!(!line.is_empty(), "the branch of backup {} is listed", full.id);
        Ok(Self(Kind::Backups(Box::new(Backups { reader, listing, line }))))
    }

    /// Returns the sections of the history, the newest first.
    pub(crate) fn sections(&self) -> Vec<Section> {
        match &self.0 {
            Kind::Backups(backups) => backups.line.iter().flat_map(|segment| backups.sections(*segment)).collect(),
            Kind::Snapshot(Some(archive)) => vec![Section {
                after: Revision::INITIAL.0,
                through: archive.revision,
                full_revision: archive.revision,
                taken_ms: 0,
                bytes: 0,
            }],
            Kind::Snapshot(None) => Vec::new(),
        }
    }

    /// Returns the value of `--cluster` that selects these backups. `None` if there are no others to choose from.
    pub(crate) fn cluster_name(&self) -> Option<u64> {
        let Kind::Backups(backups) = &self.0 else { return None };
        let history_ids = backups.listing.inventory.history_ids();
        if history_ids.len() < 2 {
            return None;
        }
        history_ids.get(&backups.line[0].branch).copied()
    }

    /// Returns the cluster that most likely has the writes before this history, where the backups name no parent.
    pub(crate) fn predecessor(&self) -> Option<BackupCluster> {
        let Kind::Backups(backups) = &self.0 else { return None };
        let branches = &backups.listing.all.all_branches;
        let oldest = backups.line.last()?;
        let predecessor = branches.predecessor(oldest.branch)?;
        branches.summary(predecessor)
    }

    /// Passes to `sink` what the archive has of the revisions after `after`, up to `through`. Returns the sink, and the
    /// last store that was read, if any.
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
    /// Splits the revisions of one branch at its full backups. Returns the sections, the newest first.
    fn sections(&self, segment: Segment) -> Vec<Section> {
        let backups: Vec<_> =
            backups_and_segments(&self.listing.all).filter(|backup| backup.branch == segment.branch).collect();
        let mut fulls: Vec<_> = backups.iter().filter(|backup| backup.base.is_none()).collect();
        fulls.sort_by_key(|full| std::cmp::Reverse((full.revision, full.taken_ms)));

        // An ancestor's backups may end before the last revision that was inherited. That is a gap.
        let newest_revision = backups.iter().map(|backup| backup.revision).max().unwrap_or_default();
        let mut through = if segment == self.line[0] { newest_revision } else { segment.through };

        let mut sections = Vec::new();
        for (index, full) in fulls.iter().enumerate() {
            // The oldest full backup has some history of its own.
            let is_oldest = index + 1 == fulls.len();
            let after = if is_oldest { segment.after.max(Revision::INITIAL.0) } else { full.revision };
            if after < through {
                let revisions = after + 1..=through;
                let increments =
                    backups.iter().filter(|backup| backup.base.is_some() && revisions.contains(&backup.revision));
                let bytes = increments.map(|backup| backup.bytes).fold(full.bytes, u64::saturating_add);
                sections.push(Section { after, through, full_revision: full.revision, taken_ms: full.taken_ms, bytes });
            }
            through = through.min(full.revision);
        }
        sections
    }

    /// Reads each part of the wanted revisions from the branch that wrote it, the oldest branch first.
    fn read_line<S: HistorySink>(&mut self, mut position: Position<S>) -> Result<(S, Option<Archive>)> {
        let through = position.through;
        let mut last_archive = None;
        let mut parent_through = None;
        for segment in self.line.clone().into_iter().rev() {
            // The revisions between the parent's end and this branch's start were skipped by a revision bump.
            let is_parent_read = parent_through == Some(position.after);
            let bump_through = segment.after.min(through);
            if is_parent_read && position.after < bump_through {
                position.after = bump_through;
                position.sink.pass_bump(bump_through);
            }
            parent_through = Some(segment.through);

            if segment.after < through {
                position.through = through.min(segment.through);
                let (advanced, archive) = self.read_branch(segment.branch, position)?;
                position = advanced;
                last_archive = archive.or(last_archive);
            }
        }
        Ok((position.sink, last_archive))
    }

    /// Replays the backups of one branch for the sink. After a gap, it continues with the next full backup. Returns
    /// the new position, and the last store that was read.
    fn read_branch<S: HistorySink>(
        &mut self,
        branch: u64,
        position: Position<S>,
    ) -> Result<(Position<S>, Option<Archive>)> {
        let through = position.through;
        let shared = Rc::new(RefCell::new(position));
        let mut last_store = None;
        let mut timing = HashTiming::BesideImport;

        while shared.borrow().after < through {
            let after = shared.borrow().after;
            let point = RestorePoint::Span { after: Revision(after), through: Revision(through) };
            let replayed = self.reader.replay(branch, point, history_reader(Rc::clone(&shared)), timing);

            let mut position = shared.borrow_mut();
            if let Some(sink_error) = position.failure.take() {
                return Err(sink_error);
            }
            match replayed {
                Ok(Some(built)) if position.after > after => last_store = Some(built),
                Ok(_) => break,
                // The full backup may be corrupt. Checking its hash first lets another route avoid it.
                Err(error) if timing == HashTiming::BesideImport && !is_disk_full(&error) => timing = HashTiming::First,
                Err(error) => return Err(error),
            }
        }

        let position = Rc::into_inner(shared).expect("a replay drops its reader").into_inner();
        let Some(built) = last_store else { return Ok((position, None)) };
        let revision = built.store.revision().0;
        let archive = Archive::new(built, revision, None, self.listing.origin_of(branch, revision));
        Ok((position, Some(archive)))
    }
}

/// Returns the callback through which a replay feeds the sink. It saves the sink's error in [`Position::failure`].
fn history_reader<S: HistorySink>(shared: Rc<RefCell<Position<S>>>) -> HistoryReader {
    Box::new(move |store, times| {
        let mut position = shared.borrow_mut();
        let Err(error) = position.read(store, times) else { return Ok(()) };
        let text = error.to_string();
        position.failure = Some(error);
        Err(io::Error::other(text))
    })
}

impl<S: HistorySink> Position<S> {
    /// Passes to the sink the wanted revisions of `store` that it has not read yet, and advances past them.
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
