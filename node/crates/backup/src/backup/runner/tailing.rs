//! The `backup` thread's part in the [tail](crate::backup::tail): it says where the backups end, replaces lost pieces,
//! and removes old ones.

use kuorum_base::{error, metrics, warn};
use kuorum_policy::backup_id::BackupId;
use kuorum_proto::kuorum::v1::BackupTail;

use super::BackupRunner;
use crate::backup::status::ListedReach;
use crate::backup::tail::pieces::{LogPoint, Tail};
use crate::backup::tail::upkeep::{self, MissingEnd, PIECES_MAX, TAIL_PIECES_MAX};
use crate::backup::tail::{Anchor, Claims};
use crate::backup::target::Target;

/// The longest time that a piece stays after a backup has replaced it.
const GRACE_MS_MAX: u64 = 600_000;
/// The member that takes the backups looks after the pieces. The others wait this many times as long.
const STANDBY_FACTOR: u64 = 3;
/// The pause after a target refused to remove a piece.
const REMOVE_RETRY_MS: u64 = 300_000;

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
    /// True if the last listing has not been searched for old pieces yet.
    may_have_old: bool,
    /// True until the hole in the last listing has had its attempt of repair.
    may_repair: bool,
    remove_at_ms: u64,
    refusal: Option<String>,
}

impl Tailing {
    pub(super) fn follow_listing(&mut self, settings: u64, claims: Option<Claims>) {
        (self.settings, self.claims, self.may_have_old, self.may_repair) = (settings, claims, true, true);
    }

    /// Whether a piece is missing: in the middle of the listed tail, or at its end.
    fn is_broken(&mut self, tail: &Tail<'_>, branch: u64, listed_ms: u64) -> bool {
        let claims =
            self.claims.filter(|claims| (claims.anchor.branch, claims.anchor.settings) == (branch, self.settings));
        let (own, reported) = claims.map_or((0, 0), |claims| (claims.own, claims.reported));
        self.missing_end.is_lost(tail.end.index, reported, listed_ms) || tail.end.index < own || tail.stranded.is_some()
    }

    /// Whether to replace a lost piece now. True once for each listing that shows a hole.
    pub(super) fn take_repair(&mut self) -> bool {
        std::mem::take(&mut self.may_repair) && self.hole.is_some()
    }
}

impl BackupRunner {
    /// Tells the `tail` thread and the operators where the backups end. Call it after each listing and each backup.
    pub(super) fn publish_tail(&mut self) {
        let Self { deps, listing, tailing, state, record, .. } = self;
        let base = upkeep::base(&listing.backups);
        let start = base.and_then(|base| listing.object(&base.id)).map(LogPoint::at_end_of);
        let tail = start.map(|start| listing.pieces.after(listing.branch, start));
        let listed_ms = listing.listed_ms.unwrap_or(0);
        let broken = tail.as_ref().filter(|tail| tailing.is_broken(tail, listing.branch, listed_ms));
        let hole = broken.map(|tail| tail.end.index);
        // A lost backup takes the base of the tail with it, and is reported by itself.
        if let Some(tail) = broken.filter(|_| hole != tailing.hole && state.loss().is_none()) {
            let revision = tail.pieces.last().map_or(base.map_or(0, |base| base.revision), |last| last.revision);
            metrics::get().backups().tail_failures.increment(1);
            error!("the target has lost a piece of the backup tail", "after-revision" = revision);
            deps.handle.tail.report_loss(format!("the target has lost the piece after revision {revision}"));
        }
        (tailing.hole, tailing.length) = (hole, tail.as_ref().map_or(0, |tail| tail.pieces.len()));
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
            is_crowded: listing.pieces.of_branch(listing.branch).count() >= PIECES_MAX,
        }));
        let reach = base.zip(tail.as_ref()).map_or(ListedReach::NoBackup, |(base, tail)| ListedReach::Until {
            revision: tail.pieces.last().map_or(base.revision, |last| last.revision),
            index: tail.end.index,
            branch: listing.branch,
        });
        deps.handle.set_listed_tail(tail.as_ref().and_then(summary), reach);
        self.publish_clutter();
    }

    fn publish_clutter(&self) {
        let count = self.listing.pieces.of_branch(self.listing.branch).count();
        let crowded = (count >= PIECES_MAX).then(|| format!("the target has {count} pieces, so no more are uploaded"));
        let refusal = self.tailing.refusal.as_ref().map(|refusal| format!("old pieces can't be removed: {refusal}"));
        let text = crowded.into_iter().chain(refusal).reduce(|all, text| format!("{all}; {text}"));
        if let (None, Some(text)) = (self.deps.handle.tail.set_clutter(text.clone()), text) {
            warn!("pieces of the backup tail pile up", reason = text);
        }
    }

    /// Whether the target has pieces with entries that this member has not applied.
    pub(super) fn is_behind_pieces(&self) -> bool {
        let last = self.listing.pieces.last(self.listing.branch);
        last.is_some_and(|last| last.end.index > self.deps.env.raft().applied.get())
    }

    pub(super) fn is_tail_long(&self) -> bool {
        self.tailing.length as u64 >= TAIL_PIECES_MAX as u64 * self.patience()
    }

    fn patience(&self) -> u64 {
        if self.owns_newest() { 1 } else { STANDBY_FACTOR }
    }

    /// Removes the pieces that backups have replaced. While backups are in doubt, they stay.
    pub(super) fn remove_old_pieces(&mut self, target: &mut dyn Target) {
        let is_in_doubt = self.verifier.failure.is_some() || self.state.needs_full() || self.tailing.hole.is_some();
        if is_in_doubt || self.now_ms() < self.tailing.remove_at_ms || !std::mem::take(&mut self.tailing.may_have_old) {
            return;
        }
        let grace_ms = self.deps.settings.schedule.increment_interval_ms.min(GRACE_MS_MAX) * self.patience();
        // The retention clock lags after an outage. A wrong wall clock only shortens the grace.
        let mut ids = upkeep::removable(
            &self.listing.pieces,
            &self.listing.backups,
            self.deps.unix_ms().saturating_sub(grace_ms),
        );
        if self.owns_newest() {
            let time_ms = self.clocks.retention.time_ms;
            ids.extend(upkeep::abandoned(&self.listing.objects, self.own_founding.own_since_ms, time_ms));
        }
        if ids.len() as u64 > self.listing.pages() {
            target.expect_removals();
        }
        // One piece shows whether the target allows it. A target that does not would refuse thousands.
        let (first, rest) = ids.split_at(ids.len().min(1));
        let refusal = self.remove(target, first).or_else(|| self.remove(target, rest));
        if refusal.is_some() {
            self.tailing.remove_at_ms = self.now_ms() + REMOVE_RETRY_MS;
        }
        self.tailing.refusal = refusal.map(|refusal| refusal.to_string());
        self.publish_tail();
    }
}

fn summary(tail: &Tail<'_>) -> Option<BackupTail> {
    let last = tail.pieces.last()?;
    Some(BackupTail {
        pieces: u32::try_from(tail.pieces.len()).unwrap_or(u32::MAX),
        bytes: tail.pieces.iter().map(|piece| piece.bytes).sum(),
        revision: last.revision,
        taken_ms: last.taken_ms,
    })
}
