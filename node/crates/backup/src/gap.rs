//! Revisions between two chains of backups that can't be restored.
//!
//! A *break* is a full backup that the chains before it do not reach. Tail segments may cover a break, wholly or in
//! part, and a restore then uses them. Only the rest is a *gap*.
//!
//! Gaps are computed from a target's listing alone, so every member and the offline commands find the same ones. A
//! member logs a gap once the other members have had the time to fill it, see [`GapWatch`]. Nothing here does I/O.

use std::collections::BTreeMap;
use std::fmt;

use kuorum_base::clock::date;
use kuorum_policy::backup_id::BackupId;
use kuorum_state::policy::backup::ExistingBackup;

use crate::history::segments::{LogPoint, SegmentId, Segments, Tail};
use crate::target::ListedObject;

/// The revisions between the last restore point of one chain and the next full backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupGap {
    /// The last backup or tail segment before the gap.
    pub before: ExistingBackup,
    /// The full backup after the gap.
    pub after: ExistingBackup,
}

/// A full backup that the chains before it do not reach, and the tail segments that lead towards it.
#[derive(Clone, Debug)]
pub(crate) struct ChainBreak {
    /// The last backup before the break.
    pub(crate) before: ExistingBackup,
    pub(crate) full: ExistingBackup,
    /// The tail segments that continue `before`, up to the first one that reaches the revision of `full`.
    pub(crate) segments: Vec<ExistingBackup>,
}

/// The breaks that a member could not fill, by the id of their full backup. It decides when their gaps are reported.
#[derive(Default)]
pub(crate) struct GapWatch(BTreeMap<String, WatchedBreak>);

struct WatchedBreak {
    /// The reason why this member could not fill the break.
    reason: String,
    state: BreakState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum BreakState {
    /// No listing shows a gap. That changes if the tail segments in the break are lost or removed.
    Covered,
    /// The listings have shown a gap since this monotonic time.
    Open {
        since_ms: u64,
    },
    Reported,
}

impl BackupGap {
    /// Describes a gap that a member has reported by the ids of its ends. The ends have only a revision and a time.
    /// Returns `None` if an id names neither a backup nor a tail segment.
    pub fn between(before_id: &str, after_id: &str) -> Option<Self> {
        Some(Self { before: end_in_id(before_id)?, after: end_in_id(after_id)? })
    }
}

impl fmt::Display for BackupGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "no point in time between {} and {} can be restored",
            describe_end(&self.before),
            describe_end(&self.after)
        )
    }
}

impl ChainBreak {
    /// Describes the break between two backups. `tail` has the tail segments that continue `before`.
    fn new(before: &ExistingBackup, full: &ExistingBackup, tail: &Tail<'_>) -> Self {
        let mut segments: Vec<ExistingBackup> = Vec::new();
        for segment in &tail.segments {
            let end = segments.last().unwrap_or(before);
            if end.revision >= full.revision {
                break;
            }
            segments.push(segment.as_increment_of(&end.id));
        }
        Self { before: before.clone(), full: full.clone(), segments }
    }

    /// Returns the revisions that the tail segments do not cover, or `None` if they cover the whole break.
    pub(crate) fn gap(&self) -> Option<BackupGap> {
        let end = self.segments.last().unwrap_or(&self.before);
        if end.revision >= self.full.revision {
            return None;
        }
        Some(BackupGap { before: end.clone(), after: self.full.clone() })
    }
}

impl GapWatch {
    /// Returns true if this member has already tried to fill the break.
    pub(crate) fn has(&self, chain_break: &ChainBreak) -> bool {
        self.0.contains_key(&chain_break.full.id)
    }

    /// Begins to watch a break that this member could not fill, for this reason.
    pub(crate) fn add(&mut self, chain_break: &ChainBreak, reason: String) {
        self.0.insert(chain_break.full.id.clone(), WatchedBreak { reason, state: BreakState::Covered });
    }

    /// Follows the listing of `listed_ms`, and forgets the watched breaks that are not among its `breaks`. Returns each
    /// gap that the listings have shown for `patience_ms`, once, with the reason why this member could not fill it.
    pub(crate) fn review(
        &mut self,
        breaks: &[ChainBreak],
        listed_ms: u64,
        patience_ms: u64,
    ) -> Vec<(BackupGap, String)> {
        self.0.retain(|id, _| breaks.iter().any(|chain_break| chain_break.full.id == *id));

        let mut to_report = Vec::new();
        for chain_break in breaks {
            let Some(watched) = self.0.get_mut(&chain_break.full.id) else { continue };
            let Some(gap) = chain_break.gap() else {
                watched.state = BreakState::Covered;
                continue;
            };

            let since_ms = match watched.state {
                BreakState::Covered => listed_ms,
                BreakState::Open { since_ms } => since_ms,
                BreakState::Reported => continue,
            };
            if listed_ms < since_ms.saturating_add(patience_ms) {
                watched.state = BreakState::Open { since_ms };
            } else {
                watched.state = BreakState::Reported;
                to_report.push((gap, watched.reason.clone()));
            }
        }
        to_report
    }

    /// Returns true if a gap waits for another member to fill it.
    pub(crate) fn is_waiting(&self) -> bool {
        self.0.values().any(|watched| matches!(watched.state, BreakState::Open { .. }))
    }

    /// Returns true if tail segments covered this break at the last review.
    pub(crate) fn was_covered(&self, chain_break: &ChainBreak) -> bool {
        self.0.get(&chain_break.full.id).is_some_and(|watched| watched.state == BreakState::Covered)
    }

    /// Returns true if the gap in this break was reported.
    pub(crate) fn has_reported(&self, chain_break: &ChainBreak) -> bool {
        self.0.get(&chain_break.full.id).is_some_and(|watched| watched.state == BreakState::Reported)
    }
}

/// Describes the revision and time at which a backup ends, in the form that a restore accepts.
pub(crate) fn describe_end(backup: &ExistingBackup) -> String {
    format!("revision {} at {}", backup.revision, date::exact(backup.taken_ms))
}

/// Reads the revision and the time from the id of a backup or a tail segment. Returns `None` for any other id.
fn end_in_id(id: &str) -> Option<ExistingBackup> {
    let (revision, taken_ms) = match BackupId::parse(id) {
        Some(backup) => (backup.revision, backup.taken_ms),
        None => SegmentId::parse(id).map(|segment| (segment.revision, segment.taken_ms))?,
    };
    Some(ExistingBackup {
        id: id.to_owned(),
        base: None,
        revision: revision.0,
        index: 0,
        branch: 0,
        taken_ms,
        bytes: 0,
        is_verified: false,
    })
}

/// Returns the breaks between the chains of each branch, in their order. `backups` is sorted by id. `objects` and
/// `segments` are from the same listing.
pub(crate) fn breaks(backups: &[ExistingBackup], objects: &[ListedObject], segments: &Segments) -> Vec<ChainBreak> {
    let mut chains = chains_of(backups);
    chains.sort_by_key(|chain| (chain.full.branch, chain.full.order()));

    let mut breaks = Vec::new();
    // The most advanced backup of the chains so far, within the current branch.
    let mut reached: Option<&ExistingBackup> = None;
    for ChainEnds { full, last } in chains {
        let Some(before) = reached.filter(|reached| reached.branch == full.branch) else {
            reached = Some(last);
            continue;
        };

        if before.revision < full.revision {
            let object = objects.iter().find(|object| object.meta.id == before.id);
            let start = object.map_or(LogPoint { index: before.index, checksum: None }, LogPoint::at_end_of);
            breaks.push(ChainBreak::new(before, full, &segments.after(before.branch, start)));
        }
        if last.order() >= before.order() {
            reached = Some(last);
        }
    }
    breaks
}

/// The two ends of a chain.
struct ChainEnds<'a> {
    full: &'a ExistingBackup,
    /// The most advanced backup of the chain.
    last: &'a ExistingBackup,
}

/// Groups backups into chains. An increment whose base is missing belongs to none. `backups` is sorted by id.
fn chains_of(backups: &[ExistingBackup]) -> Vec<ChainEnds<'_>> {
    let mut chains = Vec::new();
    let mut chain_by_id: BTreeMap<&str, usize> = BTreeMap::new();
    for backup in backups {
        let Some(base) = &backup.base else {
            chain_by_id.insert(&backup.id, chains.len());
            chains.push(ChainEnds { full: backup, last: backup });
            continue;
        };

        let Some(&number) = chain_by_id.get(base.as_str()) else { continue };
        chain_by_id.insert(&backup.id, number);
        let chain = &mut chains[number];
        if backup.order() >= chain.last.order() {
            chain.last = backup;
        }
    }
    chains
}

#[cfg(test)]
mod tests {
    use kuorum_policy::backup_id::BackupKind;

    use super::*;
    use crate::history::listing::complete_backups;
    use crate::history::segments::tests::segment;
    use crate::inventory::Inventory;
    use crate::restore::tests::{name, object};

    /// Full backups at the revisions 10 and 20, and tail segments between these entries. Each entry adds a revision.
    fn listing(spans: &[(u64, u64)]) -> Vec<ListedObject> {
        let mut objects = Vec::new();
        for index in [10_u64, 20] {
            let mut full = object(&name(index, index.cast_signed(), BackupKind::Full), None);
            full.meta.raft_index = index;
            full.meta.format = "a+h1".to_owned();
            objects.push(full);
        }
        objects.extend(spans.iter().map(|&(after, through)| segment(after, through)));
        objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));
        objects
    }

    fn breaks_with(spans: &[(u64, u64)]) -> Vec<ChainBreak> {
        let objects = listing(spans);
        breaks(&complete_backups(&objects, None), &objects, &Segments::of(&objects))
    }

    /// A watch that has seen the break without any tail segment.
    fn watch() -> GapWatch {
        let mut watch = GapWatch::default();
        watch.add(&breaks_with(&[])[0], "no entries".to_owned());
        watch
    }

    #[test]
    fn a_gap_is_what_the_tail_segments_do_not_cover() {
        let check = |spans: &[(u64, u64)]| {
            let gaps = Inventory::new(&listing(spans), None, &|_| false).gaps();
            Vec::from_iter(gaps.iter().map(|gap| (gap.before.revision, gap.after.revision)))
        };
        assert_eq!(check(&[]), [(10, 20)]);
        assert_eq!(check(&[(10, 15), (15, 20)]), []);
        assert_eq!(check(&[(8, 15), (15, 22), (22, 30)]), []);
        assert_eq!(check(&[(10, 15), (20, 25)]), [(15, 20)]);
        assert_eq!(check(&[(12, 25)]), [(10, 20)]);
    }

    #[test]
    fn the_ids_of_its_ends_describe_a_gap() {
        let gap = breaks_with(&[(10, 15)])[0].gap().unwrap();
        assert_eq!(BackupGap::between(&gap.before.id, &gap.after.id).unwrap().to_string(), gap.to_string());
    }

    #[test]
    fn a_gap_is_reported_once_when_the_other_members_have_had_their_time() {
        let mut watch = watch();
        let reported = [5, 104, 105, 300].map(|listed_ms| watch.review(&breaks_with(&[]), listed_ms, 100).len());
        assert_eq!(reported, [0, 0, 1, 0]);
    }

    #[test]
    fn a_gap_that_another_member_fills_is_not_reported() {
        let mut watch = watch();
        assert_eq!(watch.review(&breaks_with(&[]), 0, 100), []);
        assert_eq!(watch.review(&[], 200, 100), []);
        assert!(!watch.is_waiting());
    }

    #[test]
    fn a_covered_break_is_reported_when_it_loses_a_tail_segment() {
        let mut watch = watch();
        assert_eq!(watch.review(&breaks_with(&[(10, 15), (15, 20)]), 0, 0), []);
        let reported = watch.review(&breaks_with(&[(10, 15)]), 1, 0);
        assert_eq!(Vec::from_iter(reported.iter().map(|(gap, _)| gap.before.revision)), [15]);
    }
}
