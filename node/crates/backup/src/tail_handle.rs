//! The state of the tail that the `backup`, `collect` and `tail` threads and the API share, and its status for
//! operators.

use std::sync::Arc;

use kuorum_base::metrics;
use kuorum_proto::kuorum::v1::TailProgress;
use kuorum_state::cluster::MemberId;
use parking_lot::Mutex;

use crate::decision::tail_turn::{Anchor, Claims, SegmentOrder, SegmentOutcome, Turn};
use crate::environment::Clock;

/// By this much the oldest write without a backup may be older than the interval. A takeover takes less.
const BEHIND_MS: u64 = 15_000;
/// How long a failed upload is reported, unless the next attempt runs or the backups are still behind.
const FAILURE_MS: u64 = 10_000;
/// How long a lost piece is reported, although a backup has replaced it.
const LOSS_MS: u64 = 600_000;

/// Cheap to clone.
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
    upload_began_ms: Option<u64>,
    failure: Option<Incident>,
    loss: Option<Incident>,
    /// Why old pieces stay in the target.
    clutter: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum TargetState {
    #[default]
    Absent,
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
    pub trouble: Option<String>,
}

impl OldestWrite {
    pub(super) fn age_at(self, now_ms: u64) -> u64 {
        self.age_ms + now_ms.saturating_sub(self.seen_ms)
    }
}

impl TailState {
    /// Only a complete backup gives 0, whatever the clock says.
    fn age_ms(&self, now_ms: u64) -> u64 {
        self.oldest.map_or(0, |oldest| oldest.age_at(now_ms).max(1))
    }

    /// The limit of a tail holds before the first backup too, which is due at once.
    fn age_limit_ms(&self) -> Option<u64> {
        let of_tail = self.interval_ms.filter(|_| self.target != TargetState::Absent);
        of_tail.map(|interval_ms| interval_ms + BEHIND_MS).or(self.schedule_limit_ms)
    }

    fn trouble(&self, now_ms: u64) -> Option<String> {
        let upload_ms = self.upload_began_ms.map(|began_ms| now_ms - began_ms);
        let hang = upload_ms.filter(|upload_ms| *upload_ms > BEHIND_MS);
        let hang = hang.map(|upload_ms| format!("the upload of a piece has been running for {} s", upload_ms / 1_000));
        let is_needed = upload_ms.is_some() || self.age_ms(now_ms) > self.interval_ms.unwrap_or(0) + FAILURE_MS;
        let failure = self.failure.as_ref().filter(|failure| is_needed || now_ms < failure.until_ms);
        let loss = self.loss.as_ref().filter(|loss| now_ms < loss.until_ms);
        let all = [
            hang.or(failure.map(|failure| failure.text.clone())),
            loss.map(|loss| loss.text.clone()),
            self.clutter.clone(),
        ];
        all.into_iter().flatten().reduce(|all, text| format!("{all}; {text}"))
    }
}

impl TailHandle {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { state: Arc::default(), clock }
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    pub(crate) fn enable(&self, member: MemberId, interval_ms: u64) {
        let mut state = self.state.lock();
        (state.interval_ms, state.turn) = (Some(interval_ms), Turn::new(member.0, interval_ms));
    }

    /// Whether this member has `--backup-tail-interval`.
    pub fn is_enabled(&self) -> bool {
        self.state.lock().interval_ms.is_some()
    }

    /// This member's answer to the others. `None` unless it takes part in a tail.
    pub fn progress(&self) -> Option<TailProgress> {
        let state = self.state.lock();
        state.interval_ms.and_then(|_| state.turn.report(state.collected_index))
    }

    /// Takes the answers of the members. Call it each second while [`Self::progress`] has a value.
    pub fn hear(&self, answers: &[TailProgress], leader: Option<MemberId>) {
        let state = &mut *self.state.lock();
        state.turn.hear(answers, leader.map_or(0, |leader| leader.0), state.collected_index, self.now_ms());
    }

    pub fn status(&self) -> TailStatus {
        let state = self.state.lock();
        let now_ms = self.now_ms();
        TailStatus {
            age_ms: state.age_ms(now_ms),
            saved_index: state.saved_index,
            age_limit_ms: state.age_limit_ms(),
            trouble: state.trouble(now_ms),
        }
    }

    /// Records that this member has a target, and the age that its schedule allows.
    pub(crate) fn set_schedule(&self, limit_ms: Option<u64>) {
        let mut state = self.state.lock();
        state.schedule_limit_ms = limit_ms;
        if state.target == TargetState::Absent {
            state.target = TargetState::Unlisted;
        }
    }

    /// Records that this member has no target.
    pub(crate) fn clear_target(&self) {
        let mut state = self.state.lock();
        if std::mem::take(&mut state.target) != TargetState::Absent {
            state.turn.set_anchor(None);
            state.saved_index = 0;
            (state.oldest, state.failure, state.loss, state.clutter) = (None, None, None, None);
            metrics::get().backups().set_unsaved_age(0, None);
        }
    }

    pub(crate) fn set_anchor(&self, anchor: Option<Anchor>) {
        let mut state = self.state.lock();
        state.turn.set_anchor(anchor);
        state.target = if anchor.is_some() { TargetState::Reaches(0) } else { TargetState::Empty };
    }

    pub(crate) fn claims(&self) -> Option<Claims> {
        self.state.lock().turn.claims()
    }

    pub(crate) fn report_loss(&self, text: String) {
        self.state.lock().loss = Some(Incident { text, until_ms: self.now_ms() + LOSS_MS });
    }

    /// Returns the previous value.
    pub(crate) fn set_clutter(&self, text: Option<String>) -> Option<String> {
        std::mem::replace(&mut self.state.lock().clutter, text)
    }

    pub(super) fn target(&self) -> TargetState {
        let state = self.state.lock();
        match state.target {
            TargetState::Reaches(_) => TargetState::Reaches(state.turn.restorable_index()),
            TargetState::Absent | TargetState::Unlisted | TargetState::Empty => state.target,
        }
    }

    pub(super) fn set_collected(&self, index: u64, saved_index: u64, oldest: Option<OldestWrite>) {
        let mut state = self.state.lock();
        if state.target != TargetState::Absent {
            (state.collected_index, state.saved_index, state.oldest) = (index, saved_index, oldest);
            metrics::get().backups().set_unsaved_age(state.age_ms(self.now_ms()), state.age_limit_ms());
        }
    }

    /// The piece that this member is to upload now.
    pub(super) fn order(&self) -> Option<SegmentOrder> {
        let mut state = self.state.lock();
        let now_ms = self.now_ms();
        let age_ms = state.oldest?.age_at(now_ms);
        let order = state.turn.order(age_ms, now_ms)?;
        state.upload_began_ms = Some(now_ms);
        Some(order)
    }

    pub(super) fn last_order(&self) -> Option<SegmentOrder> {
        self.state.lock().turn.last_order()
    }

    /// Ends an order. `failure` says why it has failed.
    pub(super) fn record(&self, order: SegmentOrder, outcome: SegmentOutcome, failure: Option<String>) {
        let mut state = self.state.lock();
        let now_ms = self.now_ms();
        state.turn.record(order, outcome, now_ms);
        state.upload_began_ms = None;
        if outcome != SegmentOutcome::Empty {
            state.failure = failure.map(|text| Incident { text, until_ms: now_ms + FAILURE_MS });
        }
    }
}
