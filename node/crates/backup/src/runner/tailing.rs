//! The `backup` thread's part in the [tail](crate::tail): it says where the backups end, and notices lost
//! pieces.

use kuorum_base::{error, metrics, warn};
use kuorum_policy::backup_id::BackupId;
use kuorum_proto::kuorum::v1::BackupTail;
use kuorum_snapshot::fault::FaultKind;

use super::BackupRunner;
use super::rereading::Finding;
use crate::context::Context;
use crate::decision::tail_turn::{Anchor, Claims};
use crate::decision::upload::TailFacts;
use crate::status::ListedReach;
use crate::tail::continuity::{self, MissingEnd, SEGMENTS_MAX};
use crate::tail::segments::{LogPoint, Tail};

#[derive(Default)]
pub(super) struct Tailing {
    /// The claims when the cached listing began.
    claims: Option<Claims>,
    missing_end: MissingEnd,
    /// The digest of the listed target's settings.
    settings: u64,
    /// The index after which a piece is lost.
    hole: Option<u64>,
    /// The pieces after the newest backup.
    length: usize,
    /// Whether one of them needs other keys than its chain.
    has_other_keys: bool,
    /// The last index of a piece that a check has not found intact, until the newest chain has it.
    distrusted: Option<u64>,
    /// True until the last listing has had its attempt of repair.
    may_repair: bool,
}

impl Tailing {
    pub(super) fn follow_listing(&mut self, settings: u64, claims: Option<Claims>) {
        (self.settings, self.claims, self.may_repair) = (settings, claims, true);
    }

    /// Whether a piece is missing: in the middle of the listed tail, or at its end.
    fn is_broken(&mut self, tail: &Tail<'_>, branch: u64, listed_ms: u64) -> bool {
        let claims =
            self.claims.filter(|claims| (claims.anchor.branch, claims.anchor.settings) == (branch, self.settings));
        let (own, reported) = claims.map_or((0, 0), |claims| (claims.own, claims.reported));
        self.missing_end.is_lost(tail.end.index, reported, listed_ms) || tail.end.index < own || tail.stranded.is_some()
    }

    /// Whether the last listing was of the target with these settings.
    pub(super) fn is_listed(&self, settings: u64) -> bool {
        self.settings == settings
    }

    pub(super) fn is_empty(&self) -> bool {
        self.length == 0
    }

    pub(super) fn has_hole(&self) -> bool {
        self.hole.is_some()
    }

    /// Leaves any further repair to the next listing, since an increment may not help.
    pub(super) fn forgo_repair(&mut self) {
        self.may_repair = false;
    }

    pub(super) fn facts(&self, deps: &Context) -> TailFacts {
        TailFacts {
            interval_ms: deps.settings.tail_interval_ms,
            segments: self.length as u64,
            unsaved_ms: deps.handle.tail.status().age_ms,
            needs_repair: self.may_repair && (self.has_hole() || self.has_other_keys),
            is_distrusted: self.may_repair && self.distrusted.is_some(),
        }
    }
}

impl BackupRunner {
    /// Tells the `tail` thread and the operators where the backups end. Call it after each listing and each backup.
    pub(super) fn publish_tail(&mut self) {
        let Self { deps, listing, tailing, state, record, keys, .. } = self;
        let base = continuity::base(&listing.backups);
        let start = base.and_then(|base| listing.object(&base.id)).map(LogPoint::at_end_of);
        let tail = start.map(|start| listing.segments.after(listing.branch, start));
        let listed_ms = listing.listed_ms.unwrap_or(0);
        let broken = tail.as_ref().filter(|tail| tailing.is_broken(tail, listing.branch, listed_ms));
        let hole = broken.map(|tail| tail.end.index);
        // A lost backup takes the base of the tail with it, and is reported by itself.
        if let Some(tail) = broken.filter(|_| hole != tailing.hole && state.loss().is_none()) {
            let revision = tail.segments.last().map_or(base.map_or(0, |base| base.revision), |last| last.revision);
            metrics::get().backups().tail_failures.increment(1);
            error!("the target has lost a piece of the backup tail", "after-revision" = revision);
            deps.handle.tail.report_loss(format!("the target has lost the piece after revision {revision}"));
        }
        (tailing.hole, tailing.length) = (hole, tail.as_ref().map_or(0, |tail| tail.segments.len()));
        tailing.has_other_keys =
            tail.iter().flat_map(|tail| &tail.segments).any(|segment| keys.should_replace(segment.keys));
        tailing.distrusted.take_if(|index| listing.newest.as_ref().is_none_or(|newest| newest.index >= *index));
        // A member that misses other backups than its peers may write to another disk, such as the one below a mount
        // point.
        let loss = state.loss().map_or(0, |loss| crc32c::crc32c(loss.id.as_bytes()));
        let newest = listing.newest.as_ref().and_then(|newest| BackupId::parse(&newest.id));
        deps.handle.tail.set_anchor(tail.as_ref().zip(newest).map(|(tail, newest)| Anchor {
            newest,
            branch: listing.branch,
            settings: tailing.settings,
            catalog: record.target.id ^ u64::from(loss),
            end: tail.end,
            has_hole: hole.is_some(),
            has_other_keys: keys.differ(),
            is_crowded: listing.segments.of_branch(listing.branch).count() >= SEGMENTS_MAX,
        }));
        let reach = base.zip(tail.as_ref()).map_or(ListedReach::NoBackup, |(base, tail)| ListedReach::Until {
            revision: tail.segments.last().map_or(base.revision, |last| last.revision),
            index: tail.end.index,
            branch: listing.branch,
        });
        deps.handle.set_listed_tail(tail.as_ref().and_then(summary), reach);
        self.publish_clutter();
    }

    /// Has a backup replace the tail, since a check has not found this part of it intact.
    pub(super) fn distrust_tail(&mut self, Finding { id, fault }: Finding) {
        if fault.kind == FaultKind::Corrupt {
            metrics::get().backups().tail_failures.increment(1);
            error!("the target has corrupted a piece of the backup tail", id = id.as_str(), reason = fault.to_string());
            self.deps.handle.tail.report_loss(format!("the target has corrupted {id}"));
        } else {
            let message = "a piece of the backup tail can't be checked, so a backup replaces it";
            warn!(message, id = id.as_str(), reason = fault.to_string());
        }
        self.tailing.distrusted = self.listing.object(&id).map(|object| object.meta.raft_index);
        self.listing.list_at_ms = 0;
    }

    /// After a change of target, no write counts as backed up until the new one is listed.
    pub(super) fn leave_former_target(&self, settings: u64) {
        if self.listing.listed_ms.is_some() && settings != self.tailing.settings {
            self.deps.handle.tail.set_anchor(None);
            self.deps.handle.set_listed_tail(None, ListedReach::Unknown);
        }
    }

    fn publish_clutter(&self) {
        let count = self.listing.segments.of_branch(self.listing.branch).count();
        let crowded =
            (count >= SEGMENTS_MAX).then(|| format!("the target has {count} pieces, so no more are uploaded"));
        let refusal = self.retention.refusal.as_ref().map(|refusal| format!("old pieces can't be removed: {refusal}"));
        let text = crowded.into_iter().chain(refusal).reduce(|all, text| format!("{all}; {text}"));
        if let (None, Some(text)) = (self.deps.handle.tail.set_clutter(text.clone()), text) {
            warn!("pieces of the backup tail pile up", reason = text);
        }
    }

    /// Whether the target has pieces with entries that this member has not applied.
    pub(super) fn is_behind_segments(&self) -> bool {
        let last = self.listing.segments.last(self.listing.branch);
        last.is_some_and(|last| last.end.index > self.deps.env.raft().applied.get())
    }
}

fn summary(tail: &Tail<'_>) -> Option<BackupTail> {
    let last = tail.segments.last()?;
    Some(BackupTail {
        pieces: u32::try_from(tail.segments.len()).unwrap_or(u32::MAX),
        bytes: tail.segments.iter().map(|segment| segment.bytes).sum(),
        revision: last.revision,
        taken_ms: last.taken_ms,
    })
}
