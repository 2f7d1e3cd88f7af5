//! The store's rows on their way between members: sent to one that lacks more than the log holds, and put in the place of
//! all that this one has. Raft deals in their index and members alone.

use kuorum_state::cluster::MemberId;
use kuorum_wal::{HardState, Index, LogEntry, SnapshotMark, Term};
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Progress, ProgressState, SnapshotStatus};

use super::{Driver, TAIL_BYTES_MAX};
use crate::consensus::effects::{Append, Committed, Release, SendSnapshot};

/// Payload of one append message. Raft joins those for one member without a bound.
const APPEND_BYTES_MAX: usize = 4 << 20;

/// Rows on their way to a member, or there already while it lacks entries that came after them.
pub(super) struct Sending {
    /// The entry as of which they are.
    mark: Index,
    has_arrived: bool,
}

/// The work that waits until rows have taken the place of the store.
pub(super) struct Installing {
    mark: Append,
    /// The appends that come after it.
    pub(super) appends: Vec<Append>,
    pub(super) committed: Vec<Committed>,
}

impl Driver {
    /// Rows are safe at another member, or will never be. `None`: no member wanted them.
    pub(super) fn snapshot_sent(&mut self, to: Option<MemberId>, arrived: bool) {
        self.node.mut_store().prepare(None);
        if let Some(to) = to {
            match self.sending.get_mut(&to) {
                Some(sending) if arrived => sending.has_arrived = true,
                _ => drop(self.sending.remove(&to)),
            }
            let status = if arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
            self.node.report_snapshot(to.0, status);
        }
    }

    /// Lets raft decide whether another member's rows are to take the place of this one's.
    pub(super) fn snapshot_arrived(&mut self, from: MemberId, term: Term, mark: &SnapshotMark) {
        let own = self.options.member_id.0;
        let is_member = mark.voters.contains(&own) || mark.learners.contains(&own);
        // An older leader's are dropped by raft. From a term that is not known here yet they are as good as any message.
        if self.installing.is_some() || !is_member || mark.voters.is_empty() || term < mark.term {
            return;
        }
        if !self.is_plausible(from, term) {
            return;
        }
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgSnapshot);
        (message.from, message.to, message.term) = (from.0, own, term.get());
        message.set_snapshot(mark.into());
        self.node.step(message).ok();
        self.draw_election_timeout();
    }

    /// Raft took another member's rows in place of all that this one has.
    pub(super) fn install(
        &mut self,
        number: u64,
        mark: SnapshotMark,
        entries: &[Entry],
        hard_state: Option<HardState>,
    ) {
        let index = mark.index;
        // The rows go further, and what takes them in writes down that they are committed.
        let passed = self.withheld.take_if(|withheld| withheld.index <= index);
        self.effects.committed.extend(passed.into_iter().flat_map(|withheld| withheld.committed));
        self.proposals.pass_over(index, &mut self.effects);
        (self.handed_on, self.installed, self.release_asked) = (index, index, index);
        self.appends.outstanding.push_back((number, self.now_ticks));
        let hard_state = hard_state.or(self.appends.commit_unsaved.take());
        let entries = entries.iter().map(LogEntry::from).collect();
        let mark = Append { number, mark: Some(mark), entries, hard_state, sync: true };
        self.installing = Some(Installing { mark, appends: Vec::new(), committed: Vec::new() });
        self.effects.install = Some(index);
    }

    /// Whether raft has been given rows that are not in place yet. It must not stand for election then: it would look for
    /// what is not applied in a log that begins behind it, and die.
    pub(super) fn is_installing(&self) -> bool {
        self.installed > self.applied()
    }

    /// The rows are in place: the log may say so, and what came after them follows.
    pub(super) fn installed(&mut self, index: Index) {
        let Some(done) =
            self.installing.take_if(|installing| installing.mark.mark.as_ref().is_some_and(|mark| mark.index == index))
        else {
            return;
        };
        self.effects.appends.push(done.mark);
        self.effects.appends.extend(done.appends);
        done.committed.into_iter().for_each(|committed| self.hand_on(committed));
    }

    /// Whether a message repeats what a member was probed with in this tick. Raft does so at each answer to a heartbeat, and reads bring
    /// thousands of them a second.
    fn repeats_probe(&mut self, message: &Message) -> bool {
        if message.get_msg_type() != MessageType::MsgAppend || message.entries.is_empty() {
            return false;
        }
        let progress = self.node.raft.prs().get(message.to);
        if progress.is_none_or(|progress| progress.state != ProgressState::Probe) {
            self.appends.probes.remove(&message.to);
            return false;
        }
        let probe = (message.index, self.now_ticks);
        self.appends.probes.insert(message.to, probe) == Some(probe)
    }

    pub(super) fn send(&mut self, mut messages: Vec<Message>) {
        messages.retain(|message| !self.repeats_probe(message));
        for mut message in messages.into_iter().flat_map(in_parts) {
            if message.get_msg_type() != MessageType::MsgSnapshot {
                if self.withholds_read(&message) {
                    continue;
                }
                self.withhold_commit(&mut message);
                match self.appends.own_term {
                    Some(number) => self.appends.hold_back(number, message),
                    None => self.effects.messages.push(message),
                }
                continue;
            }
            let mark = SnapshotMark::from(message.get_snapshot());
            let to = MemberId(message.to);
            self.sending.insert(to, Sending { mark: mark.index, has_arrived: false });
            self.effects.snapshot = Some(SendSnapshot { to, term: Term::new(message.term), mark });
        }
    }

    /// Entries that a member lacks were read from the log. Raft asks for them again.
    pub(super) fn take_read(&mut self, entries: Vec<LogEntry>) {
        if let Some(question) = self.node.mut_store().take_read(entries) {
            self.node.on_entries_fetched(question);
        }
    }

    /// Sets how much memory entries take before they are read from the disk for members that lack them.
    #[cfg(any(test, feature = "testing"))]
    pub fn set_lacked_bytes_max(&mut self, bytes: u64) {
        self.lacked_bytes_max = bytes;
    }

    /// Lets go of what the store holds durably up to `index`.
    pub(super) fn release(&mut self, index: Index) {
        // The log has to hear of rows that take the place of the store before it can let go of what they hold.
        if self.installing.is_some() {
            return;
        }
        let tail = self.node.store();
        // Asked for again after a later release: there is nothing left to let go of.
        let Some(term) = tail.term_of(index).filter(|_| index.next() >= tail.first()) else { return };
        let conf_state = tail.conf_state();
        let mark = SnapshotMark {
            index,
            term,
            voters: conf_state.get_voters().to_vec(),
            learners: conf_state.get_learners().to_vec(),
        };
        let held_bytes = tail.held_bytes();
        // Raft may hear only later in this round that all is applied, and stand for election before: it then looks for changes of
        // the members behind what it knows.
        let (unloaded, through) = self.releasable(index.min(self.applied()), held_bytes);
        self.node.mut_store().unload(unloaded);
        self.node.mut_store().release(through);
        // More may have left memory at an earlier release.
        let unloaded = self.node.store().first() - 1;
        self.effects.release = Some(Release { mark, through, unloaded });
    }

    /// Up to where entries can leave memory, and up to where the log can let go of them, with a store durable up to `index`. The
    /// log keeps what members that are there lack, and what follows rows on their way. So does memory, unless that is too much.
    /// A member whose next entry is gone needs rows first. The entries after that one are of no use to it, and go.
    fn releasable(&mut self, index: Index, held_bytes: u64) -> (Index, Index) {
        let (leads, now_ticks, raft) = (self.leads(), self.now_ticks, &self.node.raft);
        let (catch_up_entries, patience_ticks) = (self.options.catch_up_entries, self.request_ticks());
        let last = raft.raft_log.last_index();
        let progress = |to: &MemberId| raft.prs().get(to.0);
        let heard = &self.heard;
        let is_there = |id: u64| heard.get(&id).is_some_and(|heard| now_ticks - heard < patience_ticks);
        self.sending.retain(|to, sending| {
            // Few entries may be much.
            let is_large = held_bytes > TAIL_BYTES_MAX;
            let lags = || progress(to).is_some_and(|to| is_large || to.matched + catch_up_entries < last);
            !sending.has_arrived || (leads && is_there(to.0) && lags())
        });
        let matched = |to| progress(to).map_or(Index::new(0), |to| Index::new(to.matched));
        let sending = self.sending.iter().map(|(to, sending)| sending.mark.max(matched(to))).min().unwrap_or(index);
        let others = raft.prs().iter().filter(|(id, _)| **id != self.options.member_id.0);
        let first = raft.raft_log.first_index();
        let has_next = |progress: &Progress| progress.matched > 0 && progress.matched + 1 >= first;
        let lacking = others.filter(|(id, progress)| leads && is_there(**id) && has_next(progress));
        let matched = lacking.map(|(_, progress)| Index::new(progress.matched)).min().unwrap_or(index);
        let through = if held_bytes > TAIL_BYTES_MAX { index } else { index - catch_up_entries };
        let through = through.min(sending).min(matched);
        (if held_bytes > self.lacked_bytes_max { index } else { through }, through)
    }
}

/// The same message, in several if it is long. Each may be lost by itself, as on a network.
fn in_parts(mut message: Message) -> Vec<Message> {
    let bytes = |entries: &[Entry]| entries.iter().map(|entry| entry.data.len()).sum::<usize>();
    if message.get_msg_type() != MessageType::MsgAppend || bytes(&message.entries) <= APPEND_BYTES_MAX {
        return vec![message];
    }
    let (mut parts, mut part_bytes) = (Vec::<Message>::new(), APPEND_BYTES_MAX + 1);
    let mut before = (message.index, message.log_term);
    for entry in message.take_entries() {
        part_bytes += entry.data.len();
        if part_bytes > APPEND_BYTES_MAX {
            let mut part = message.clone();
            (part.index, part.log_term) = before;
            parts.push(part);
            part_bytes = entry.data.len();
        }
        before = (entry.index, entry.term);
        parts.last_mut().expect("the first entry begins one").entries.push(entry);
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_appends_go_in_parts_that_follow_each_other() {
        let mut message = Message { index: 4, log_term: 1, commit: 5, ..Message::default() };
        message.set_msg_type(MessageType::MsgAppend);
        let sizes = [0, APPEND_BYTES_MAX, 1, 2 * APPEND_BYTES_MAX, 5];
        for (index, size) in (5..).zip(sizes) {
            message.entries.push(Entry { index, term: 2, data: vec![0; size].into(), ..Entry::default() });
        }
        let parts = in_parts(message.clone());
        let shape = |part: &Message| (part.index, part.log_term, part.commit, part.entries.len());
        assert_eq!(
            parts.iter().map(shape).collect::<Vec<_>>(),
            [(4, 1, 5, 2), (6, 2, 5, 1), (7, 2, 5, 1), (8, 2, 5, 1)]
        );
        message.entries.truncate(1);
        assert_eq!(in_parts(message.clone()), [message]);
    }
}
