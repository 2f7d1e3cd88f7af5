//! The state of the tail that the `backup`, `collect` and `tail` threads and the API share, and its status for
//! operators.

use std::sync::Arc;

use kuorum_base::metrics;
use kuorum_proto::kuorum::v1::TailProgress;
use kuorum_state::cluster::MemberId;
use parking_lot::Mutex;

use crate::decision::tail_turn::{Anchor, Claims, SegmentOrder, SegmentOutcome, Turn};
use crate::environment::Clock;

/// The backups count as behind when the oldest write without a backup is older than the interval plus this time. A
/// takeover by another uploader takes less.
const BEHIND_MS: u64 = 15_000;
/// How long a failed upload is reported, unless the next attempt runs or the backups are still behind.
const FAILURE_MS: u64 = 10_000;
/// How long a lost tail segment is reported, although a backup has replaced it.
const LOSS_MS: u64 = 600_000;

/// The shared state of the tail. Cheap to clone.
#[derive(Clone)]
pub struct TailHandle {
    // A lock, since four threads have a part in it. It is held for a few assignments, and never during I/O.
    state: Arc<Mutex<TailState>>,
    pub(super) clock: Arc<dyn Clock>,
}

#[derive(Default)]
struct TailState {
    /// `None` without `--backup-tail-interval`.
    interval_ms: Option<u64>,
    turn: Turn,
    target: TargetState,
    /// The age that a write may reach by the schedule alone. `None` if a plugin decides that.
    schedule_limit_ms: Option<u64>,
    /// The last Raft index in the spool.
    collected_index: u64,
    /// The Raft index after which `oldest` was looked for.
    saved_index: u64,
    oldest: Option<OldestWrite>,
    /// The start of the running upload. `None` between uploads.
    upload_began_ms: Option<u64>,
    /// The failure of the last upload.
    failure: Option<Incident>,
    /// The last loss or corruption of a tail segment.
    loss: Option<Incident>,
    /// The reason why old tail segments can't be removed from the target.
    clutter: Option<String>,
    /// The times since which the newest backups are known to be gone, and to be corrupt.
    gone_since_ms: Option<u64>,
    corrupt_since_ms: Option<u64>,
}

/// The reason why the listed backups would not restore the newest writes.
#[derive(Clone, Copy)]
pub(crate) enum Unusable {
    Gone,
    Corrupt,
}

/// The state of the backups in the target, as far as this member knows it.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum TargetState {
    /// This member has no target.
    #[default]
    Absent,
    /// The target has not been listed yet.
    Unlisted,
    /// The target has no backup of this cluster.
    Empty,
    /// A restore would reach this Raft index.
    Reaches(u64),
}

/// The oldest write that no backup has: its age at some monotonic time.
#[derive(Clone, Copy, Debug)]
pub(super) struct OldestWrite {
    pub(super) age_ms: u64,
    pub(super) seen_ms: u64,
}

/// A message for the operator, and the monotonic time until which the status shows it.
struct Incident {
    text: String,
    until_ms: u64,
}

/// How far the backups are behind.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TailStatus {
    /// The age of the oldest write that no backup has. 0 if there is none.
    pub age_ms: u64,
    /// The last Raft index that is backed up, as far as this member knows.
    pub saved_index: u64,
    /// The age above which the backups are behind. `None` if only a plugin knows the schedule.
    pub age_limit_ms: Option<u64>,
    /// The present problems of the tail, as one message for the operator.
    pub trouble: Option<String>,
}

impl OldestWrite {
    /// Returns the age of the write at the monotonic time `now_ms`.
    pub(super) fn age_at(self, now_ms: u64) -> u64 {
        self.age_ms + now_ms.saturating_sub(self.seen_ms)
    }
}

impl TailState {
    /// Returns the age of the oldest write that no backup has. It is 0 only if there is no such write.
    fn age_ms(&self, now_ms: u64) -> u64 {
        self.oldest.map_or(0, |oldest| oldest.age_at(now_ms).max(1))
    }

    /// Returns the lag that operators see. Backups that are gone or corrupt do not count, so it is at least the time
    /// since that was found.
    fn lag_ms(&self, now_ms: u64) -> u64 {
        let unusable_ms = self.unusable_since_ms().map_or(0, |since_ms| now_ms.saturating_sub(since_ms).max(1));
        self.age_ms(now_ms).max(unusable_ms)
    }

    fn unusable_since_ms(&self) -> Option<u64> {
        self.gone_since_ms.into_iter().chain(self.corrupt_since_ms).min()
    }

    /// Returns the age of a write above which the backups count as behind. Returns `None` if no limit is known.
    fn age_limit_ms(&self) -> Option<u64> {
        match self.interval_ms {
            // The tail's limit holds before the first backup too, because that backup is due at once.
            Some(interval_ms) if self.target != TargetState::Absent => Some(interval_ms + BEHIND_MS),
            _ => self.schedule_limit_ms,
        }
    }

    /// Returns the present problems of the tail as one message, or `None` if there are none.
    fn trouble(&self, now_ms: u64) -> Option<String> {
        let mut problems = Vec::new();
        if let Some(text) = self.upload_trouble(now_ms) {
            problems.push(text);
        }
        if let Some(loss) = &self.loss
            && now_ms < loss.until_ms
        {
            problems.push(loss.text.clone());
        }
        if let Some(text) = &self.clutter {
            problems.push(text.clone());
        }

        if problems.is_empty() { None } else { Some(problems.join("; ")) }
    }

    /// Returns a message if the running upload hangs, or else if the last upload failed and that still matters.
    fn upload_trouble(&self, now_ms: u64) -> Option<String> {
        if let Some(began_ms) = self.upload_began_ms {
            let running_ms = now_ms - began_ms;
            if running_ms > BEHIND_MS {
                let seconds = running_ms / 1_000;
                return Some(format!(
                    "an upload of the newest writes to the backup target has been running for {seconds} s"
                ));
            }
        }

        let failure = self.failure.as_ref()?;
        let is_recent = now_ms < failure.until_ms;
        let is_retrying = self.upload_began_ms.is_some();
        let is_behind = self.age_ms(now_ms) > self.interval_ms.unwrap_or(0) + FAILURE_MS;
        if is_recent || is_retrying || is_behind { Some(failure.text.clone()) } else { None }
    }
}

impl TailHandle {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { state: Arc::default(), clock }
    }

    /// Returns the monotonic time.
    pub(super) fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// Lets this member take part in uploading the tail, once in each `interval_ms`.
    pub(crate) fn enable(&self, member: MemberId, interval_ms: u64) {
        let mut state = self.state.lock();
        state.interval_ms = Some(interval_ms);
        state.turn = Turn::new(member.0, interval_ms);
    }

    /// Returns true if this member has `--backup-tail-interval`.
    pub fn is_enabled(&self) -> bool {
        self.state.lock().interval_ms.is_some()
    }

    /// Returns this member's answer to a peer that asks how far the tail reaches. Returns `None` if the tail is off, or
    /// if there is no backup to continue.
    pub fn progress(&self) -> Option<TailProgress> {
        let state = self.state.lock();
        state.interval_ms?;
        state.turn.report(state.collected_index)
    }

    /// Records how far the tail reaches according to the other members. Call it each second while [`Self::progress`]
    /// has a value.
    pub fn hear(&self, answers: &[TailProgress], leader: Option<MemberId>) {
        let leader_id = leader.map_or(0, |leader| leader.0);
        let state = &mut *self.state.lock();
        state.turn.hear(answers, leader_id, state.collected_index, self.now_ms());
    }

    /// Returns how far the backups are behind now, and the problems of the tail.
    pub fn status(&self) -> TailStatus {
        let state = self.state.lock();
        let now_ms = self.now_ms();
        TailStatus {
            age_ms: state.lag_ms(now_ms),
            saved_index: if state.unusable_since_ms().is_some() { 0 } else { state.saved_index },
            age_limit_ms: state.age_limit_ms(),
            trouble: state.trouble(now_ms),
        }
    }

    /// Returns the age of the oldest write that was not uploaded, whatever has become of the uploads since.
    pub(crate) fn pending_age_ms(&self) -> u64 {
        self.state.lock().age_ms(self.now_ms())
    }

    /// Returns true if the last upload of a tail segment has just failed.
    pub(crate) fn has_just_failed(&self) -> bool {
        self.state.lock().failure.as_ref().is_some_and(|failure| self.now_ms() < failure.until_ms)
    }

    /// Records whether the newest backups are unusable for this reason. That changes the lag, but no upload.
    pub(crate) fn set_unusable(&self, reason: Unusable, is_unusable: bool) {
        let mut state = self.state.lock();
        let since_ms = match reason {
            Unusable::Gone => &mut state.gone_since_ms,
            Unusable::Corrupt => &mut state.corrupt_since_ms,
        };
        *since_ms = is_unusable.then(|| since_ms.unwrap_or_else(|| self.now_ms()));
    }

    /// Records that this member has a target, and how long its schedule may leave a write without a backup.
    pub(crate) fn set_schedule(&self, limit_ms: Option<u64>) {
        let mut state = self.state.lock();
        state.schedule_limit_ms = limit_ms;
        if state.target == TargetState::Absent {
            state.target = TargetState::Unlisted;
        }
    }

    /// Records that this member has no target, and forgets all that was known of the former one.
    pub(crate) fn clear_target(&self) {
        let mut state = self.state.lock();
        if state.target == TargetState::Absent {
            return;
        }

        state.target = TargetState::Absent;
        state.turn.set_anchor(None);
        state.saved_index = 0;
        state.oldest = None;
        state.failure = None;
        state.loss = None;
        state.clutter = None;
        state.gone_since_ms = None;
        state.corrupt_since_ms = None;
        metrics::get().backups().set_unsaved_age(0, None);
    }

    /// Records where the backups in the target end. `None` means that the target has no backup of this cluster.
    pub(crate) fn set_anchor(&self, anchor: Option<Anchor>) {
        let mut state = self.state.lock();
        state.turn.set_anchor(anchor);
        // The 0 is a placeholder: `target` takes the present index from the turn.
        state.target = if anchor.is_some() { TargetState::Reaches(0) } else { TargetState::Empty };
    }

    /// Returns the Raft indexes that the tail should reach, or `None` while there is no backup to continue.
    pub(crate) fn claims(&self) -> Option<Claims> {
        self.state.lock().turn.claims()
    }

    /// Shows a message about a lost or corrupt tail segment in the status, for [`LOSS_MS`].
    pub(crate) fn report_loss(&self, text: String) {
        self.state.lock().loss = Some(Incident { text, until_ms: self.now_ms() + LOSS_MS });
    }

    /// Sets or clears the reason why old tail segments can't be removed. Returns the previous reason.
    pub(crate) fn set_clutter(&self, text: Option<String>) -> Option<String> {
        std::mem::replace(&mut self.state.lock().clutter, text)
    }

    /// Returns what is known of the backups in the target.
    pub(super) fn target(&self) -> TargetState {
        let state = self.state.lock();
        match state.target {
            TargetState::Reaches(_) => TargetState::Reaches(state.turn.restorable_index()),
            TargetState::Absent | TargetState::Unlisted | TargetState::Empty => state.target,
        }
    }

    /// Records the last Raft index in the spool, the last one in the backups, and the oldest write between the two.
    /// Updates the metric of the backup lag. Does nothing without a target.
    pub(super) fn set_collected(&self, collected_index: u64, saved_index: u64, oldest: Option<OldestWrite>) {
        let mut state = self.state.lock();
        if state.target == TargetState::Absent {
            return;
        }

        state.collected_index = collected_index;
        state.saved_index = saved_index;
        state.oldest = oldest;
        metrics::get().backups().set_unsaved_age(state.lag_ms(self.now_ms()), state.age_limit_ms());
    }

    /// Returns the tail segment that this member must upload now, and records that the upload begins. Returns `None` if
    /// all writes are backed up, or if it is not this member's turn. Call [`Self::record`] after the upload.
    pub(super) fn order(&self) -> Option<SegmentOrder> {
        let mut state = self.state.lock();
        let now_ms = self.now_ms();
        let age_ms = state.oldest?.age_at(now_ms);
        let order = state.turn.order(age_ms, now_ms)?;
        state.upload_began_ms = Some(now_ms);
        Some(order)
    }

    /// Returns the next tail segment without regard to turns, for a member that stops. Returns `None` if the target
    /// can't take one.
    pub(super) fn last_order(&self) -> Option<SegmentOrder> {
        self.state.lock().turn.last_order()
    }

    /// Records the outcome of an upload. `failure` is the message for the status, if the upload failed.
    pub(super) fn record(&self, order: SegmentOrder, outcome: SegmentOutcome, failure: Option<String>) {
        let mut state = self.state.lock();
        let now_ms = self.now_ms();
        state.turn.record(order, outcome, now_ms);
        state.upload_began_ms = None;

        // An attempt with nothing to upload does not show that the target works again.
        if outcome != SegmentOutcome::Empty {
            state.failure = failure.map(|text| Incident { text, until_ms: now_ms + FAILURE_MS });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_that_are_gone_or_corrupt_count_for_the_lag_but_cause_no_upload() {
        let lags = |state: TailState| (state.lag_ms(900), state.age_ms(900));
        assert_eq!(lags(TailState::default()), (0, 0));
        assert_eq!(lags(TailState { gone_since_ms: Some(900), ..TailState::default() }), (1, 0));
        assert_eq!(lags(TailState { corrupt_since_ms: Some(100), ..TailState::default() }), (800, 0));
    }
}
