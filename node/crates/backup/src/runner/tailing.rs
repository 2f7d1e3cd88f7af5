//! The `backup` thread's part in the [tail](crate::tail). It gives the `tail` thread its anchor, which says where the
//! listed backups and tail segments end. It also notices holes: tail segments that the target has lost.

use kuorum_base::{error, metrics, warn};
use kuorum_policy::backup_id::BackupId;
use kuorum_proto::kuorum::v1::BackupTail;
use kuorum_snapshot::fault::FaultKind;
use kuorum_state::policy::backup::ExistingBackup;

use super::BackupRunner;
use super::rereading::Finding;
use crate::context::Context;
use crate::decision::tail_turn::{Anchor, Claims, SEGMENTS_MAX};
use crate::decision::upload::TailFacts;
use crate::history::segments::{LogPoint, Tail};
use crate::status::ListedReach;
use crate::tail::continuity;
use crate::tail::continuity::MissingEnd;

#[derive(Default)]
pub(super) struct Tailing {
    /// How far the members claimed to have uploaded the tail, when the cached listing began.
    claims: Option<Claims>,
    missing_end: MissingEnd,
    /// The digest of the listed target's settings.
    settings: u64,
    /// The Raft index after which a tail segment is lost.
    hole: Option<u64>,
    /// The number of tail segments after the newest backup.
    length: usize,
    /// True if one of those segments needs other keys than its chain.
    has_other_keys: bool,
    /// The last Raft index of a tail segment that a check has not found intact, until the newest chain has that index.
    distrusted: Option<u64>,
    /// The id of the last tail segment that a check has found corrupt.
    corrupt_id: Option<String>,
    /// True until an increment was attempted after the last listing. Each listing allows one repair of the tail.
    may_repair: bool,
}

impl Tailing {
    /// Records a new listing of the target with these settings. `claims` date from the start of that listing.
    pub(super) fn follow_listing(&mut self, settings: u64, claims: Option<Claims>) {
        self.settings = settings;
        self.claims = claims;
        self.may_repair = true;
    }

    /// Returns true if a tail segment is missing, in the middle of the listed tail or at its end.
    fn is_broken(&mut self, tail: &Tail<'_>, branch: u64, listed_ms: u64) -> bool {
        // Claims about another branch or target say nothing about this tail.
        let claims =
            self.claims.filter(|claims| claims.anchor.branch == branch && claims.anchor.settings == self.settings);
        let own_end = claims.map_or(0, |claims| claims.own);
        let reported_end = claims.map_or(0, |claims| claims.reported);

        let misses_reported_segment = self.missing_end.is_lost(tail.end.index, reported_end, listed_ms);
        let misses_own_segment = tail.end.index < own_end;
        misses_reported_segment || misses_own_segment || tail.stranded.is_some()
    }

    /// Returns true if the last listing was of the target with these settings.
    pub(super) fn is_listed(&self, settings: u64) -> bool {
        self.settings == settings
    }

    pub(super) fn is_empty(&self) -> bool {
        self.length == 0
    }

    pub(super) fn has_hole(&self) -> bool {
        self.hole.is_some()
    }

    /// Returns true if this member has found the tail segment corrupt. No listing shows that.
    pub(super) fn is_corrupt(&self, id: &str) -> bool {
        self.corrupt_id.as_deref() == Some(id)
    }

    /// Forgets a distrusted tail segment once the newest backup has its entries, or there is no backup at all.
    fn end_distrust(&mut self, newest: Option<&ExistingBackup>) {
        self.distrusted.take_if(|index| newest.is_none_or(|newest| newest.index >= *index));
    }

    /// Leaves any further repair to the next listing, since an increment may not help.
    pub(super) fn forgo_repair(&mut self) {
        self.may_repair = false;
    }

    /// Returns the facts about the tail that decide whether an increment is due.
    pub(super) fn facts(&self, deps: &Context) -> TailFacts {
        TailFacts {
            interval_ms: deps.settings.tail_interval_ms,
            segments: self.length as u64,
            unsaved_ms: deps.handle.tail.pending_age_ms(),
            needs_repair: self.may_repair && (self.has_hole() || self.has_other_keys),
            is_distrusted: self.may_repair && self.distrusted.is_some(),
        }
    }
}

impl BackupRunner {
    /// Publishes up to which write the target can restore, by its backups and the tail segments after them, for the
    /// `tail` thread and for operators. Reports a lost tail segment. Call it after each listing and each backup.
    pub(super) fn publish_tail(&mut self) {
        let Self { deps, listing, tailing, state, record, keys, .. } = self;
        let base = continuity::base(&listing.backups);
        let start = base.and_then(|base| listing.object(&base.id)).map(LogPoint::at_end_of);
        let (Some(base), Some(start)) = (base, start) else {
            self.publish_no_tail();
            return;
        };
        let tail = listing.segments.after(listing.branch, start);
        let revision = tail.segments.last().map_or(base.revision, |last| last.revision);

        let is_broken = tailing.is_broken(&tail, listing.branch, listing.listed_ms.unwrap_or(0));
        let hole = is_broken.then_some(tail.end.index);
        // A lost backup takes the base of the tail with it, and is reported by itself.
        if is_broken && hole != tailing.hole && state.loss().is_none() {
            metrics::get().backups().tail_failures.increment(1);
            error!("the target has lost a segment of the backup tail", "after-revision" = revision);
            deps.handle.tail.report_loss(format!("the target has lost the tail segment after revision {revision}"));
        }

        tailing.hole = hole;
        tailing.length = tail.segments.len();
        tailing.has_other_keys = tail.segments.iter().any(|segment| keys.should_replace(segment.keys));
        tailing.end_distrust(listing.newest.as_ref());

        // A member that misses other backups than its peers may write to another disk, such as the one below a mount
        // point.
        let loss_digest = state.loss().map_or(0, |loss| crc32c::crc32c(loss.id.as_bytes()));
        let newest = listing.newest.as_ref().and_then(|newest| BackupId::parse(&newest.id));
        let anchor = newest.map(|newest| Anchor {
            newest,
            branch: listing.branch,
            settings: tailing.settings,
            catalog: record.target.id ^ u64::from(loss_digest),
            end: tail.end,
            has_hole: is_broken,
            has_other_keys: keys.differ(),
            is_crowded: listing.segments.of_branch(listing.branch).count() >= SEGMENTS_MAX,
        });
        deps.handle.tail.set_anchor(anchor);

        let reach = ListedReach::Until { revision, index: tail.end.index, branch: listing.branch };
        deps.handle.set_listed_tail(summary(&tail), reach);
        self.publish_clutter();
    }

    /// Publishes that there is no tail, because the target has no backup for it to build on.
    fn publish_no_tail(&mut self) {
        self.tailing.hole = None;
        self.tailing.length = 0;
        self.tailing.has_other_keys = false;
        self.tailing.end_distrust(self.listing.newest.as_ref());

        self.deps.handle.tail.set_anchor(None);
        self.deps.handle.set_listed_tail(None, ListedReach::NoBackup);
        self.publish_clutter();
    }

    /// Reports a part of the tail that a check has not found intact, and makes the next increment replace the tail.
    pub(super) fn distrust_tail(&mut self, Finding { id, fault }: Finding) {
        if fault.kind == FaultKind::Corrupt {
            metrics::get().backups().tail_failures.increment(1);
            error!(
                "a segment of the backup tail is corrupt in the target, so a new backup replaces it",
                id = id.as_str(),
                reason = fault.to_string()
            );
            self.deps.handle.tail.report_loss(format!("{id} is corrupt in the target"));
            self.tailing.corrupt_id = Some(id.clone());
        } else {
            warn!(
                "a segment of the backup tail can't be checked, so a new backup replaces it",
                id = id.as_str(),
                reason = fault.to_string()
            );
        }

        self.tailing.distrusted = self.listing.object(&id).map(|object| object.meta.raft_index);
        // Only a new listing allows another repair.
        self.listing.list_at_ms = 0;
    }

    /// Stops counting writes as backed up if the configured target has changed, until the new target is listed.
    pub(super) fn withdraw_tail_from_former_target(&self, settings: u64) {
        if self.listing.listed_ms.is_some() && settings != self.tailing.settings {
            self.deps.handle.tail.set_anchor(None);
            self.deps.handle.set_listed_tail(None, ListedReach::Unknown);
        }
    }

    /// Publishes why tail segments pile up in the target, if they do. Logs a warning when that begins.
    fn publish_clutter(&self) {
        let mut reasons = Vec::new();
        let count = self.listing.segments.of_branch(self.listing.branch).count();
        if count >= SEGMENTS_MAX {
            reasons.push(format!("the target has {count} tail segments, so no more are uploaded"));
        }
        if let Some(refusal) = &self.retention.refusal {
            reasons.push(format!("old tail segments can't be removed: {refusal}"));
        }
        if reasons.is_empty() {
            self.deps.handle.tail.set_clutter(None);
            return;
        }

        let reason = reasons.join("; ");
        let previous = self.deps.handle.tail.set_clutter(Some(reason.clone()));
        if previous.is_none() {
            warn!("segments of the backup tail pile up in the target", reason = reason);
        }
    }

    /// Returns true if the target has tail segments with entries that this member has not applied.
    pub(super) fn is_behind_segments(&self) -> bool {
        let last = self.listing.segments.last(self.listing.branch);
        last.is_some_and(|last| last.end.index > self.deps.env.raft().applied.get())
    }
}

/// Returns the size and the end of the tail, for the status. `None` if the tail has no segment.
fn summary(tail: &Tail<'_>) -> Option<BackupTail> {
    let last = tail.segments.last()?;
    Some(BackupTail {
        pieces: u32::try_from(tail.segments.len()).unwrap_or(u32::MAX),
        bytes: tail.segments.iter().map(|segment| segment.bytes).sum(),
        revision: last.revision,
        taken_ms: last.taken_ms,
    })
}
