//! Raft snapshots and log compaction in the driver. A member that needs compacted entries gets the leader's whole
//! store, which replaces its own. raft-rs sees only the snapshot's index, term and configuration.

use kuorum_state::cluster::MemberId;
use kuorum_wal::{HardState, Index, LogEntry, SnapshotMark, Term};
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Progress, ProgressState, SnapshotStatus};

use super::{KEPT_BYTES_MAX, LOG_BYTES_MAX, OutstandingAppend, RaftDriver, SentProbe};
use crate::consensus::convert;
use crate::consensus::effects::{CommittedEntry, LogCompaction, SendSnapshot, WalAppend};

/// Payload of one append message. raft-rs batches appends to one member without a bound.
const APPEND_BYTES_MAX: usize = 4 << 20;

/// A Raft snapshot that is in flight, or whose receiver still lacks the entries after it.
pub(super) struct InflightSnapshot {
    index: Index,
    has_arrived: bool,
}

/// The work that waits until a Raft snapshot is installed.
pub(super) struct PendingInstall {
    /// The WAL append that records the snapshot.
    append: WalAppend,
    /// The WAL appends that follow the snapshot.
    pub(super) appends: Vec<WalAppend>,
    pub(super) committed: Vec<CommittedEntry>,
}

impl RaftDriver {
    /// Reports whether a snapshot is durable at its receiver. Raft ignores the report if it has not used the snapshot.
    pub(super) fn snapshot_sent(&mut self, to: MemberId, arrived: bool) {
        self.node.mut_store().withdraw_snapshot(to);
        match self.sending.get_mut(&to) {
            Some(sending) if arrived => sending.has_arrived = true,
            _ => drop(self.sending.remove(&to)),
        }
        let status = if arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.node.report_snapshot(to.0, status);
    }

    /// Lets Raft decide whether to install a received snapshot.
    pub(super) fn snapshot_arrived(&mut self, from: MemberId, term: Term, mark: &SnapshotMark) {
        let local_id = self.options.member_id.0;
        let is_member = mark.voters.contains(&local_id) || mark.learners.contains(&local_id);
        // Raft drops a snapshot from an older term. One from a later term is treated like any other message.
        if self.installing.is_some() || !is_member || mark.voters.is_empty() || term < mark.term {
            return;
        }
        if !self.is_plausible(from, term) {
            return;
        }
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgSnapshot);
        (message.from, message.to, message.term) = (from.0, local_id, term.get());
        message.set_snapshot(convert::to_snapshot(mark));
        self.node.step(message).ok();
        self.draw_election_timeout();
    }

    /// Begins to install a snapshot that Raft has accepted.
    pub(super) fn install(
        &mut self,
        number: u64,
        mark: SnapshotMark,
        entries: &[Entry],
        hard_state: Option<HardState>,
    ) {
        let index = mark.index;
        // The snapshot covers the withheld entries, and installing it persists their commit.
        let passed = self.withheld.take_if(|withheld| withheld.index <= index);
        self.effects.committed.extend(passed.into_iter().flat_map(|withheld| withheld.committed));
        self.proposals.skip_to(index, &mut self.effects);
        (self.dispatched, self.installed, self.compaction_requested) = (index, index, index);
        self.appends.outstanding.push_back(OutstandingAppend { number, since_ticks: self.now_ticks });
        let hard_state = hard_state.or(self.appends.take_commit());
        let entries = entries.iter().map(convert::from_entry).collect();
        let append = WalAppend { number, mark: Some(mark), entries, hard_state, sync: true };
        self.installing = Some(PendingInstall { append, appends: Vec::new(), committed: Vec::new() });
        self.effects.install = Some(index);
    }

    /// Whether Raft has accepted a snapshot that is not installed yet. It must not campaign then: it would look for
    /// unapplied entries before the start of its log, and panic.
    pub(super) fn is_installing(&self) -> bool {
        self.installed > self.applied()
    }

    /// The snapshot is installed. Records it in the WAL, and releases the work that waited for it.
    pub(super) fn finish_install(&mut self, index: Index) {
        let is_done = |next: &mut PendingInstall| next.append.mark.as_ref().is_some_and(|mark| mark.index == index);
        let Some(done) = self.installing.take_if(is_done) else { return };
        self.effects.appends.push(done.append);
        self.effects.appends.extend(done.appends);
        done.committed.into_iter().for_each(|committed| self.dispatch(committed));
    }

    /// Whether a message repeats a probe of this tick. raft-rs probes at each heartbeat response, and ReadIndex causes
    /// thousands of those a second.
    fn repeats_probe(&mut self, message: &Message) -> bool {
        if message.get_msg_type() != MessageType::MsgAppend || message.entries.is_empty() {
            return false;
        }
        let progress = self.node.raft.prs().get(message.to);
        if progress.is_none_or(|progress| progress.state != ProgressState::Probe) {
            self.appends.probes.remove(&message.to);
            return false;
        }
        let probe = SentProbe { index: message.index, sent_ticks: self.now_ticks };
        self.appends.probes.insert(message.to, probe) == Some(probe)
    }

    pub(super) fn send(&mut self, mut messages: Vec<Message>) {
        messages.retain(|message| !self.repeats_probe(message));
        for mut message in messages.into_iter().flat_map(split_append) {
            if message.get_msg_type() != MessageType::MsgSnapshot {
                if self.withholds_read(&message) {
                    continue;
                }
                self.withhold_commit(&mut message);
                match self.appends.self_elected {
                    Some(number) => self.appends.hold_back(number, message),
                    None => self.effects.messages.push(message),
                }
                continue;
            }
            let mark = convert::from_snapshot(message.get_snapshot());
            let to = MemberId(message.to);
            self.sending.insert(to, InflightSnapshot { index: mark.index, has_arrived: false });
            self.effects.snapshots.push(SendSnapshot { to, term: Term::new(message.term), mark });
        }
    }

    /// Takes entries that were read from the WAL for a lagging member, and has Raft fetch them again.
    pub(super) fn entries_fetched(&mut self, entries: Vec<LogEntry>) {
        if let Some(context) = self.node.mut_store().finish_read(entries) {
            self.node.on_entries_fetched(context);
        }
    }

    /// Sets how much memory entries may take before lagging members are served from the WAL.
    #[cfg(any(test, feature = "testing"))]
    pub fn set_retained_bytes_max(&mut self, bytes: u64) {
        self.retained_bytes_max = bytes;
    }

    /// Compacts the Raft log, given a store that is durable up to `index`.
    pub(super) fn compact_log(&mut self, index: Index) {
        // The WAL must record a snapshot before it can drop the entries that the snapshot covers.
        if self.installing.is_some() {
            return;
        }
        let tail = self.node.store();
        // A later compaction has passed this index already.
        let Some(term) = tail.term_of(index).filter(|_| index >= self.marked) else { return };
        let mark = convert::to_mark(index, term, tail.conf_state());
        // A few entries may be large.
        let is_large = tail.log_bytes() > LOG_BYTES_MAX;
        self.forget_sent_snapshots(is_large);
        // Raft may learn the applied index only later in this round, and campaign before. It then scans for ConfChanges
        // after the applied index that it knows, so those entries must stay.
        let durable = index.min(self.applied());
        let through = self.not_lacked(if is_large { durable } else { durable - self.options.catch_up_entries });
        self.node.mut_store().compact(through);
        let evicted = durable.min(self.node.store().first() - 1);
        self.marked = index;
        self.effects.compaction = Some(LogCompaction { mark, through, evicted });
    }

    /// Bounds the memory of applied entries, and drops those that must not be sent.
    pub(super) fn evict_applied(&mut self) {
        let applied = self.applied();
        if let Some(index) = self.node.mut_store().withheld.take_if(|index| *index <= applied) {
            self.node.mut_store().compact(index);
        }
        if self.installing.is_none() && self.node.store().held_bytes() > KEPT_BYTES_MAX.min(self.retained_bytes_max) {
            let (applied, not_lacked) = (self.applied(), self.not_lacked(self.applied()));
            self.node.mut_store().evict(not_lacked, KEPT_BYTES_MAX);
            self.node.mut_store().evict(applied, self.retained_bytes_max);
        }
    }

    /// Forgets the snapshots whose receivers have caught up, or are gone.
    fn forget_sent_snapshots(&mut self, is_large: bool) {
        let last = self.node.raft.raft_log.last_index();
        let lags = |to: &Progress| is_large || to.matched + self.options.catch_up_entries < last;
        let is_followed = |to: MemberId| self.leads_active(to.0) && self.node.raft.prs().get(to.0).is_some_and(lags);
        let done = self.sending.iter().filter(|(to, sending)| sending.has_arrived && !is_followed(**to));
        for to in done.map(|(to, _)| *to).collect::<Vec<_>>() {
            self.sending.remove(&to);
        }
    }

    /// Whether this member leads, and has heard from the other one within a request timeout.
    fn leads_active(&self, id: u64) -> bool {
        let is_recent = |last_active: &u64| self.now_ticks - last_active < self.request_ticks();
        self.is_leader() && self.last_active.get(&id).is_some_and(is_recent)
    }

    /// The last entry up to `index` that no active member lacks, and that follows no snapshot in flight. A member whose
    /// next entry is compacted needs a snapshot anyway, so nothing is retained for it.
    fn not_lacked(&self, index: Index) -> Index {
        let raft = &self.node.raft;
        let matched = |to: &MemberId| Index::new(raft.prs().get(to.0).map_or(0, |to| to.matched));
        let sending = self.sending.iter().map(|(to, sending)| sending.index.max(matched(to)));
        let others = raft.prs().iter().filter(|(id, _)| **id != self.options.member_id.0);
        let has_next =
            |progress: &Progress| progress.matched > 0 && progress.matched + 1 >= raft.raft_log.first_index();
        let lacking = others.filter(|(id, progress)| self.leads_active(**id) && has_next(progress));
        lacking.map(|(_, progress)| Index::new(progress.matched)).chain(sending).fold(index, Index::min)
    }
}

/// Splits a large append into several. Each may be lost by itself, as on a network.
fn split_append(mut message: Message) -> Vec<Message> {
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
    fn large_appends_are_split_into_consecutive_parts() {
        let mut message = Message { index: 4, log_term: 1, commit: 5, ..Message::default() };
        message.set_msg_type(MessageType::MsgAppend);
        let sizes = [0, APPEND_BYTES_MAX, 1, 2 * APPEND_BYTES_MAX, 5];
        for (index, size) in (5..).zip(sizes) {
            message.entries.push(Entry { index, term: 2, data: vec![0; size].into(), ..Entry::default() });
        }
        let parts = split_append(message.clone());
        let shape = |part: &Message| (part.index, part.log_term, part.commit, part.entries.len());
        assert_eq!(
            parts.iter().map(shape).collect::<Vec<_>>(),
            [(4, 1, 5, 2), (6, 2, 5, 1), (7, 2, 5, 1), (8, 2, 5, 1)]
        );
        message.entries.truncate(1);
        assert_eq!(split_append(message.clone()), [message]);
    }
}
