//! Decides which member uploads the next piece, and where it begins.
//!
//! Each second, the members ask each other how far the tail reaches. All rank themselves in the same order, and the
//! first one uploads. It stays the first until it fails, lags or stops answering. The others wait for progress, each
//! longer than the one before, and then take over. Two members may upload the same entries, which costs a request and
//! does no harm.

use std::cmp::Reverse;
use std::collections::VecDeque;

use kuorum_base::backoff;
use kuorum_policy::backup_id::BackupId;
use kuorum_proto::kuorum::v1::TailProgress;

use crate::history::segments::LogPoint;

/// With this many pieces in the target no more are uploaded, since they would push backups out of the listing.
pub(crate) const SEGMENTS_MAX: usize = 10_000;
/// The time that a member gets to make progress before the next one takes over, in addition to the interval.
const TAKEOVER_MS: u64 = 3_000;
/// A member lags if it lacks entries that this one had so many rounds of questions ago.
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
    /// The same number on all members that share the target.
    pub(crate) catalog: u64,
    pub(crate) newest: BackupId,
    /// The end of the newest backup, or of the pieces that continue it.
    pub(crate) end: LogPoint,
    /// True if a piece after `end` is lost.
    pub(crate) has_hole: bool,
    /// True if the target has too many pieces to take another.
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

/// The permission to upload one piece.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SegmentOrder {
    pub(crate) anchor: Anchor,
    pub(crate) after: LogPoint,
    /// True if this member has uploaded the piece that ends there.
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
    /// This member lacks the entries, or its target is not ready.
    Unable,
    Failed {
        retry_ms: u32,
    },
}

/// A member's place in the order. The greatest one uploads.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Rank {
    is_able: bool,
    term: u64,
    is_follower: bool,
    member: Reverse<u64>,
}

#[derive(Default)]
pub(crate) struct Turn {
    member: u64,
    interval_ms: u64,
    anchor: Option<Anchor>,
    /// The furthest end of a piece that any member has reported, and of one that this member has uploaded.
    reported: LogPoint,
    own: LogPoint,
    /// When the tail last grew.
    grew_ms: u64,
    term: u64,
    /// The highest term that this member has heard of.
    known_term: u64,
    is_leader: bool,
    /// The members that have answered in the last round. `None` before the first one.
    peers: Option<Vec<Rank>>,
    /// This member's last collected index in the recent rounds, the oldest first.
    collected: VecDeque<u64>,
    /// The earliest time of the next upload, and the attempts that have failed in a row.
    next_ms: u64,
    failures: u32,
}

impl Turn {
    pub(crate) fn new(member: u64, interval_ms: u64) -> Self {
        Self { member, interval_ms, ..Self::default() }
    }

    /// `None` while the target has no backup to continue.
    pub(crate) fn set_anchor(&mut self, anchor: Option<Anchor>) {
        let tail_of = |anchor: Option<Anchor>| anchor.map(|anchor| (anchor.branch, anchor.settings));
        if tail_of(anchor) != tail_of(self.anchor) {
            *self = Self::new(self.member, self.interval_ms);
        }
        self.anchor = anchor;
    }

    pub(crate) fn claims(&self) -> Option<Claims> {
        Some(Claims { anchor: self.anchor?, own: self.own.index, reported: self.reported.index })
    }

    /// The last Raft index that a restore would reach.
    pub(crate) fn restorable_index(&self) -> u64 {
        self.anchor.map_or(0, |anchor| if anchor.has_hole { anchor.end.index } else { self.end(anchor).index })
    }

    /// The point at which the next piece begins.
    fn end(&self, anchor: Anchor) -> LogPoint {
        std::cmp::max_by_key(anchor.end, self.reported, |point| point.index)
    }

    pub(crate) fn report(&self, collected_index: u64) -> Option<TailProgress> {
        let anchor = self.anchor?;
        let end = self.end(anchor);
        Some(TailProgress {
            member_id: self.member,
            history: anchor.branch,
            catalog: anchor.catalog,
            term: self.term,
            saved_index: end.index,
            saved_checksum: end.checksum,
            collected_index,
            is_able: self.rank().is_able,
        })
    }

    /// Takes the answers of one round.
    pub(crate) fn hear(&mut self, answers: &[TailProgress], leader: u64, collected_index: u64, now_ms: u64) {
        let Some(anchor) = self.anchor else { return };
        self.is_leader = leader == self.member;
        self.collected.push_back(collected_index);
        let expected_index = if self.collected.len() > LAG_ROUNDS { self.collected.pop_front() } else { None };
        let member = self.member;
        let mut peers = Vec::new();
        let shares_tail = |answer: &&TailProgress| (answer.history, answer.catalog) == (anchor.branch, anchor.catalog);
        for answer in answers.iter().filter(shares_tail).filter(|answer| answer.member_id != member) {
            self.grow(LogPoint { index: answer.saved_index, checksum: answer.saved_checksum }, now_ms);
            self.known_term = self.known_term.max(answer.term);
            peers.push(Rank {
                is_able: answer.is_able && answer.collected_index >= expected_index.unwrap_or(0),
                term: answer.term,
                is_follower: answer.member_id != leader,
                member: Reverse(answer.member_id),
            });
        }
        self.peers = Some(peers);
    }

    fn grow(&mut self, end: LogPoint, now_ms: u64) {
        if end.index > self.reported.index {
            self.reported = end;
            self.grew_ms = now_ms;
        }
    }

    fn rank(&self) -> Rank {
        let is_able =
            self.failures == 0 && self.anchor.is_some_and(|anchor| !anchor.is_crowded && !anchor.has_other_keys);
        Rank { is_able, term: self.term, is_follower: !self.is_leader, member: Reverse(self.member) }
    }

    /// Whether this member uploads a piece now. `age_ms` is the age of the oldest write that no backup has.
    pub(crate) fn order(&mut self, age_ms: u64, now_ms: u64) -> Option<SegmentOrder> {
        let order = self.last_order().filter(|_| now_ms >= self.next_ms)?;
        let own = self.rank();
        let peers = self.peers.as_ref()?;
        let rank = peers.iter().filter(|peer| **peer > own).count() as u64;
        let waited_ms = age_ms.min(now_ms.saturating_sub(self.grew_ms));
        if rank > 0 && waited_ms < self.interval_ms.saturating_add(rank * TAKEOVER_MS) {
            return None;
        }
        // The term is chosen before the upload. So a slow upload that ends after a takeover does not undo it.
        let term = if self.term > self.known_term { self.term } else { self.known_term + 1 };
        self.next_ms = now_ms.saturating_add(self.interval_ms);
        Some(SegmentOrder { term, ..order })
    }

    /// The piece that a member uploads when it stops, whoever's turn it is.
    pub(crate) fn last_order(&self) -> Option<SegmentOrder> {
        let anchor = self.anchor.filter(|anchor| !anchor.is_crowded)?;
        let after = self.end(anchor);
        Some(SegmentOrder { anchor, after, follows_own: after == self.own, term: self.term })
    }

    pub(crate) fn record(&mut self, order: SegmentOrder, outcome: SegmentOutcome, now_ms: u64) {
        let is_same_tail = |now: Anchor| (now.branch, now.settings) == (order.anchor.branch, order.anchor.settings);
        if !self.anchor.is_some_and(is_same_tail) {
            return;
        }
        let retry_ms = match outcome {
            SegmentOutcome::Uploaded { end, is_cut } => {
                self.grow(end, now_ms);
                self.own = end;
                self.term = order.term;
                self.failures = 0;
                self.next_ms = if is_cut { now_ms } else { self.next_ms };
                return;
            }
            SegmentOutcome::Empty => return self.next_ms = now_ms,
            SegmentOutcome::Unable => 0,
            SegmentOutcome::Failed { retry_ms } => u64::from(retry_ms).min(RETRY_AFTER_MS_MAX),
        };
        let backoff_ms = backoff::doubled_ms(BACKOFF_MS, self.failures, BACKOFF_MS_MAX);
        self.next_ms = now_ms + backoff_ms.max(retry_ms);
        self.failures = self.failures.saturating_add(1);
    }
}

#[cfg(test)]
mod tests;
