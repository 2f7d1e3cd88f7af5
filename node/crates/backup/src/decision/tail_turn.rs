//! Decides which member uploads the next tail segment, and where it begins.
//!
//! Each second, the members ask each other how far the tail reaches. All rank themselves in the same order, and the
//! first one uploads. It stays the first until it fails, lags or stops answering. The others wait for progress, each
//! longer than the one before, and then take over. Two members may upload the same entries, which costs a request and
//! does no harm.
//!
//! Members share a tail only if they have the same target settings. While a cluster moves to a copy of its target, each
//! of the two targets thus has a tail of its own.

use std::cmp::Reverse;
use std::collections::VecDeque;

use kuorum_base::backoff;
use kuorum_policy::backup_id::BackupId;
use kuorum_proto::kuorum::v1::TailProgress;

use crate::history::segments::LogPoint;

/// With this many tail segments in the target no more are uploaded, since they would push backups out of the listing.
pub(crate) const SEGMENTS_MAX: usize = 10_000;
/// The time that a member gets to make progress before the next one takes over, in addition to the interval.
const TAKEOVER_MS: u64 = 3_000;
/// A member lags if it is missing entries that this member had so many rounds of questions ago.
const LAG_ROUNDS: usize = 2;
/// The backoff after a failed upload. It doubles up to the bound, which is also how long a target may ask to be left
/// alone.
const BACKOFF_MS: u64 = 1_000;
const BACKOFF_MS_MAX: u64 = 8_000;
const RETRY_AFTER_MS_MAX: u64 = 60_000;

/// The end of the backups, as the `backup` thread last saw it in the target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Anchor {
    pub(crate) branch: u64,
    /// The digest of the target's settings.
    pub(crate) settings: u64,
    /// The same number on all members that see the same backups, in one target or in copies of it.
    pub(crate) catalog: u64,
    pub(crate) newest: BackupId,
    /// The end of the newest backup, or of the tail segments that continue it.
    pub(crate) end: LogPoint,
    /// True if a tail segment after `end` is lost.
    pub(crate) has_hole: bool,
    /// True if the target has too many tail segments to take another.
    pub(crate) is_crowded: bool,
    /// True if this member has other recipients than the chain. It then uploads only if nobody else does.
    pub(crate) has_other_keys: bool,
}

/// The last Raft indexes that should be in a tail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Claims {
    pub(crate) anchor: Anchor,
    /// By this member's uploads.
    pub(crate) own: u64,
    /// By the report of any member.
    pub(crate) reported: u64,
}

/// The permission to upload one tail segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SegmentOrder {
    pub(crate) anchor: Anchor,
    pub(crate) after: LogPoint,
    /// True if this member has uploaded the tail segment that ends there.
    pub(crate) follows_own: bool,
    term: u64,
}

/// The outcome of an order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SegmentOutcome {
    Uploaded {
        end: LogPoint,
        /// True if more entries wait.
        is_cut: bool,
    },
    /// There was nothing to upload yet.
    Empty,
    /// This member does not have the entries, or its target is not ready.
    Unable,
    Failed {
        retry_ms: u32,
    },
}

/// A member's rank among the uploaders. The fields compare in their order, and the member with the greatest uploads.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Rank {
    /// False if the member's uploads fail, or if it lags.
    can_upload: bool,
    /// Rises with each takeover, so the member that took over last stays first. It is not the Raft term.
    term: u64,
    is_follower: bool,
    member: Reverse<u64>,
}

/// One member's knowledge of the tail, and of whose turn it is to upload.
#[derive(Default)]
pub(crate) struct Turn {
    member: u64,
    interval_ms: u64,
    anchor: Option<Anchor>,
    /// The furthest end of a tail segment that any member has reported.
    reported: LogPoint,
    /// The end of the last tail segment that this member uploaded.
    own: LogPoint,
    /// The time at which the tail last grew.
    grew_ms: u64,
    /// The term of this member's last upload, see [`Rank::term`].
    term: u64,
    /// The highest term that this member has heard of.
    known_term: u64,
    is_leader: bool,
    /// The members that have answered in the last round. `None` before the first one.
    peers: Option<Vec<Rank>>,
    /// This member's last collected index in the recent rounds, the oldest first.
    collected: VecDeque<u64>,
    /// The earliest time of the next upload.
    next_ms: u64,
    /// The attempts that have failed in a row.
    failures: u32,
}

impl Anchor {
    /// Returns the values that identify a tail: its branch, and the settings of its target.
    fn tail_id(self) -> (u64, u64) {
        (self.branch, self.settings)
    }

    /// Returns a number that is the same on the members that upload to one place.
    ///
    /// The catalog alone is not enough. A copy of a target has the same one, and a member that continued the tail of
    /// the original would leave a hole in the copy.
    fn place_id(self) -> u64 {
        self.catalog ^ self.settings
    }
}

impl Turn {
    pub(crate) fn new(member: u64, interval_ms: u64) -> Self {
        Self { member, interval_ms, ..Self::default() }
    }

    /// Sets the end of the backups that the tail continues, or `None` while the target has no backup. If the branch or
    /// the target has changed, all progress of the former tail is forgotten.
    pub(crate) fn set_anchor(&mut self, anchor: Option<Anchor>) {
        if anchor.map(Anchor::tail_id) != self.anchor.map(Anchor::tail_id) {
            *self = Self::new(self.member, self.interval_ms);
        }
        self.anchor = anchor;
    }

    /// Returns the Raft indexes that the tail should reach, or `None` while there is no backup to continue.
    pub(crate) fn claims(&self) -> Option<Claims> {
        Some(Claims { anchor: self.anchor?, own: self.own.index, reported: self.reported.index })
    }

    /// Returns the last Raft index that a restore would reach, or 0 while there is no backup.
    pub(crate) fn restorable_index(&self) -> u64 {
        match self.anchor {
            None => 0,
            // A restore can't use the segments after a hole.
            Some(anchor) if anchor.has_hole => anchor.end.index,
            Some(anchor) => self.tail_end(anchor).index,
        }
    }

    /// Returns the point at which the tail ends, and the next segment begins.
    fn tail_end(&self, anchor: Anchor) -> LogPoint {
        std::cmp::max_by_key(anchor.end, self.reported, |point| point.index)
    }

    /// Returns this member's answer to a peer that asks how far the tail reaches. Returns `None` while there is no
    /// backup to continue.
    pub(crate) fn report(&self, collected_index: u64) -> Option<TailProgress> {
        let anchor = self.anchor?;
        let end = self.tail_end(anchor);
        Some(TailProgress {
            member_id: self.member,
            history: anchor.branch,
            catalog: anchor.place_id(),
            term: self.term,
            saved_index: end.index,
            saved_checksum: end.checksum,
            collected_index,
            is_able: self.rank().can_upload,
        })
    }

    /// Records the peers' answers of one round: how far the tail reaches, and how each peer ranks. `collected_index` is
    /// the last Raft index that this member has collected for backups.
    pub(crate) fn hear(&mut self, answers: &[TailProgress], leader: u64, collected_index: u64, now_ms: u64) {
        let Some(anchor) = self.anchor else { return };
        self.is_leader = leader == self.member;

        // A peer lags if it has not collected what this member had some rounds ago.
        self.collected.push_back(collected_index);
        let expected_index = if self.collected.len() > LAG_ROUNDS { self.collected.pop_front() } else { None };

        let mut peers = Vec::new();
        for answer in answers {
            let shares_tail = answer.history == anchor.branch && answer.catalog == anchor.place_id();
            if !shares_tail || answer.member_id == self.member {
                continue;
            }

            self.extend_tail(LogPoint { index: answer.saved_index, checksum: answer.saved_checksum }, now_ms);
            self.known_term = self.known_term.max(answer.term);

            let is_lagging = expected_index.is_some_and(|expected| answer.collected_index < expected);
            peers.push(Rank {
                can_upload: answer.is_able && !is_lagging,
                term: answer.term,
                is_follower: answer.member_id != leader,
                member: Reverse(answer.member_id),
            });
        }
        self.peers = Some(peers);
    }

    /// Records that the tail reaches `end`, unless it is known to reach further.
    fn extend_tail(&mut self, end: LogPoint, now_ms: u64) {
        if end.index > self.reported.index {
            self.reported = end;
            self.grew_ms = now_ms;
        }
    }

    /// Returns this member's own rank among the uploaders.
    fn rank(&self) -> Rank {
        let may_continue_tail = self.anchor.is_some_and(|anchor| !anchor.is_crowded && !anchor.has_other_keys);
        Rank {
            can_upload: may_continue_tail && self.failures == 0,
            term: self.term,
            is_follower: !self.is_leader,
            member: Reverse(self.member),
        }
    }

    /// Returns the tail segment that this member uploads now, or `None` if it must wait. `age_ms` is the age of the
    /// oldest write that no backup has.
    pub(crate) fn order(&mut self, age_ms: u64, now_ms: u64) -> Option<SegmentOrder> {
        if now_ms < self.next_ms {
            return None;
        }
        let order = self.last_order()?;
        let peers = self.peers.as_ref()?;

        // Each member that ranks higher gets time to upload, before this member takes over.
        let own_rank = self.rank();
        let peers_ahead = peers.iter().filter(|peer| **peer > own_rank).count() as u64;
        let stalled_ms = age_ms.min(now_ms.saturating_sub(self.grew_ms));
        let takeover_ms = self.interval_ms.saturating_add(peers_ahead * TAKEOVER_MS);
        if peers_ahead > 0 && stalled_ms < takeover_ms {
            return None;
        }

        // The term is chosen before the upload. So a slow upload that ends after a takeover does not undo it.
        let term = if self.term > self.known_term { self.term } else { self.known_term + 1 };
        self.next_ms = now_ms.saturating_add(self.interval_ms);
        Some(SegmentOrder { term, ..order })
    }

    /// Returns the next tail segment without regard to turns, as a member uploads it when it stops. Returns `None` if
    /// there is no backup to continue, or if the target has too many segments.
    pub(crate) fn last_order(&self) -> Option<SegmentOrder> {
        let anchor = self.anchor?;
        if anchor.is_crowded {
            return None;
        }

        let after = self.tail_end(anchor);
        Some(SegmentOrder { anchor, after, follows_own: after == self.own, term: self.term })
    }

    /// Records the outcome of an upload, and sets the time of the next one. An outcome for a former tail is ignored.
    pub(crate) fn record(&mut self, order: SegmentOrder, outcome: SegmentOutcome, now_ms: u64) {
        if self.anchor.map(Anchor::tail_id) != Some(order.anchor.tail_id()) {
            return;
        }

        match outcome {
            SegmentOutcome::Uploaded { end, is_cut } => {
                self.extend_tail(end, now_ms);
                self.own = end;
                self.term = order.term;
                self.failures = 0;
                // More entries wait, so the next segment follows at once.
                if is_cut {
                    self.next_ms = now_ms;
                }
            }
            SegmentOutcome::Empty => self.next_ms = now_ms,
            SegmentOutcome::Unable => self.back_off(0, now_ms),
            SegmentOutcome::Failed { retry_ms } => self.back_off(retry_ms.into(), now_ms),
        }
    }

    /// Counts a failed attempt, and delays the next one. `retry_after_ms` is the delay that the target asked for.
    fn back_off(&mut self, retry_after_ms: u64, now_ms: u64) {
        let backoff_ms = backoff::doubled_ms(BACKOFF_MS, self.failures, BACKOFF_MS_MAX);
        let delay_ms = backoff_ms.max(retry_after_ms.min(RETRY_AFTER_MS_MAX));
        self.next_ms = now_ms + delay_ms;
        self.failures = self.failures.saturating_add(1);
    }
}

#[cfg(test)]
mod tests;
