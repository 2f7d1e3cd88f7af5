//! Validates peer messages before raft-rs gets them, because some would make it panic.
//!
//! Without TLS, anyone who reaches the peer port can send any message in any member's name. So an invalid message is
//! dropped, and this member continues. Only a leader that keeps contradicting the local log proves that this log is
//! wrong.

use kuorum_state::cluster::MemberId;
use kuorum_wal::Term;
use raft::eraftpb::{Message, MessageType};

use super::{RaftDriver, UNAPPLIED_BYTES_MAX};
use crate::consensus::effects::LogConflict;

/// Election timeouts for which a leader must contradict the log before the log counts as wrong. An impostor loses its
/// connection as soon as the real leader sends its next heartbeat.
const CONTRADICTED_TIMEOUTS: u64 = 5;
/// Terms up to this are accepted whatever the wall clock says. One election a second reaches it in 136 years.
const TRUSTED_TERM_MAX: u64 = 1 << 32;
/// Election timeouts between two log lines about dropped messages. Thousands may come in a second.
const WARNING_TIMEOUTS: u64 = 10;

/// Claims of other members that contradict this member's log.
#[derive(Default)]
pub(super) struct Contradictions {
    /// Heartbeats whose commit index is beyond the end of the log.
    commit: Option<Contradiction>,
    /// Appends that differ from the committed entries here.
    entries: Option<Contradiction>,
    warned_ticks: Option<u64>,
}

/// A leader whose every such message has contradicted the log since `since_ticks`.
struct Contradiction {
    leader: MemberId,
    term: Term,
    since_ticks: u64,
}

impl RaftDriver {
    /// Steps raft-rs with a message, unless the message would make it panic.
    pub(super) fn step(&mut self, message: Message) {
        if message.to != self.options.member_id.0
            || !self.is_plausible(MemberId(message.from), Term::new(message.term))
            || !self.is_valid(&message)
        {
            return;
        }
        if self.is_read_confirmed_by_sender(&message) {
            return self.answer_read(message);
        }
        let candidate_lags = self.record_vote_request(&message);
        let needs_no_response = self.only_announces_commit(&message);
        // Messages that raft-rs refuses, such as a response from an unknown member, are meant to be dropped.
        let is_stepped = self.node.step(message).is_ok();
        if is_stepped && needs_no_response {
            self.drop_acknowledgement();
        }
        self.draw_election_timeout();
        if candidate_lags {
            self.campaign();
        }
    }

    /// Whether a cluster can have reached this term. Each term needs an election, which takes more than a millisecond.
    /// So no honest term exceeds the Unix time in milliseconds. That bound grows faster than terms do, so a forged term
    /// below it can't exhaust the remaining terms.
    pub(super) fn is_plausible(&mut self, from: MemberId, term: Term) -> bool {
        let unix_ms = self.options.started_unix_ms + self.now_ticks * self.options.tick_ms;
        if term.get() <= unix_ms.max(TRUSTED_TERM_MAX) {
            return true;
        }
        self.warn_dropped(|| format!("member {from} claims term {term}, which no member can have reached yet"));
        false
    }

    fn is_valid(&mut self, message: &Message) -> bool {
        let raft = &self.node.raft;
        let last = raft.raft_log.last_index();
        match message.get_msg_type() {
            // raft-rs treats a message without a sender as a local one.
            _ if message.from == 0 || message.from == self.options.member_id.0 => false,
            MessageType::MsgHeartbeat if message.term >= raft.term => self.is_commit_valid(message),
            // raft-rs reports term 0 for an entry that it lacks, so this append would match past the end of any log.
            MessageType::MsgAppend if message.index > 0 && message.log_term == 0 => false,
            MessageType::MsgAppend if message.term >= raft.term => {
                self.are_entries_valid(message) && self.has_capacity(message)
            }
            MessageType::MsgAppendResponse => {
                message.index <= last && message.reject_hint <= last && message.request_snapshot == 0
            }
            // This member has not requested votes yet. It does so once its log is persisted.
            MessageType::MsgRequestVoteResponse => raft.raft_log.persisted == last,
            MessageType::MsgTimeoutNow => self.can_campaign(),
            // raft-rs would forward it in the sender's name, which peers refuse. The sender retries with the next
            // leader itself.
            MessageType::MsgReadIndex => self.is_leader() && self.may_confirm_reads(),
            _ => true,
        }
    }

    /// Whether the log reaches a heartbeat's commit index, which covers only entries that this member has acknowledged.
    fn is_commit_valid(&mut self, message: &Message) -> bool {
        let last = self.node.raft.raft_log.last_index();
        if message.commit <= last {
            self.contradictions.commit = None;
            return true;
        }
        self.contradicted(
            message,
            |contradictions| &mut contradictions.commit,
            || {
                format!(
                    "the leader {:x} knows of entry {} that this member acknowledged, but the log here ends at entry \
                     {last}",
                    message.from, message.commit
                )
            },
        );
        self.effects.conflict = self.effects.fatal.as_ref().map(|_| LogConflict::LostEntries);
        false
    }

    /// Whether an append agrees with the entries that are committed here.
    fn are_entries_valid(&mut self, message: &Message) -> bool {
        let log = &self.node.raft.raft_log;
        let term_at = |index| log.term(index).ok().filter(|term| *term != 0);
        let differs = |&(index, term): &(u64, u64)| match term_at(index) {
            Some(own) => own != term,
            // The entry is compacted here. Its term was no higher than that of a later one.
            None => term_at(log.committed).is_some_and(|later| later < term),
        };
        let entries = message.entries.iter().map(|entry| (entry.index, entry.term));
        let sent = std::iter::once((message.index, message.log_term)).chain(entries);
        let Some((index, _)) = sent.take_while(|(index, _)| *index <= log.committed).find(differs) else {
            self.contradictions.entries = None;
            return true;
        };
        self.contradicted(message, |contradictions| &mut contradictions.entries, || {
            format!(
                "entry {index} that the leader {:x} sent differs from the one committed here: the logs do not belong \
                 together",
                message.from
            )
        });
        self.effects.conflict = self.effects.fatal.as_ref().map(|_| LogConflict::Fork(MemberId(message.from)));
        false
    }

    /// Whether this member can accept more entries. A dropped append looks like a lost one, which the leader detects at
    /// the next append. An idle member always accepts entries, because only further entries can advance its commit
    /// index.
    fn has_capacity(&self, message: &Message) -> bool {
        let log = &self.node.raft.raft_log;
        let is_idle = log.persisted == log.last_index() && log.applied == log.committed;
        message.entries.is_empty() || is_idle || self.node.store().unapplied_bytes() <= UNAPPLIED_BYTES_MAX
    }

    /// Records that a leader contradicts the local log. If that persists, this member exits.
    fn contradicted(
        &mut self,
        message: &Message,
        slot: fn(&mut Contradictions) -> &mut Option<Contradiction>,
        what: impl FnOnce() -> String,
    ) {
        let (leader, term) = (MemberId(message.from), Term::new(message.term));
        let known = slot(&mut self.contradictions).take_if(|known| (known.leader, known.term) == (leader, term));
        let since_ticks = known.map_or(self.now_ticks, |known| known.since_ticks);
        *slot(&mut self.contradictions) = Some(Contradiction { leader, term, since_ticks });
        // A stranger must not stop this member. But one with an empty log knows no member, and has nothing to lose.
        if self.node.raft.prs().get(leader.0).is_none() && self.node.raft.raft_log.last_index() > 0 {
            return self.warn_dropped(what);
        }
        // The leader is alive. A wrong local log is no reason to campaign.
        self.node.raft.election_elapsed = 0;
        if self.now_ticks - since_ticks < CONTRADICTED_TIMEOUTS * self.options.election_ticks {
            return self.warn_dropped(what);
        }
        self.effects.fatal = Some(format!(
            "{}. The data directory was lost or restored from a copy, or those of the others were. This one may then \
             have the only copy of acknowledged writes: save it with `kuorum snapshot salvage`. If a restart does not \
             fix it, run `kuorum member rebuild`, which sets the data aside",
            what()
        ));
    }

    /// Logs why a message is dropped, at a limited rate.
    fn warn_dropped(&mut self, what: impl FnOnce() -> String) {
        let pause_ticks = WARNING_TIMEOUTS * self.options.election_ticks;
        if self.contradictions.warned_ticks.is_none_or(|last| self.now_ticks - last >= pause_ticks) {
            self.contradictions.warned_ticks = Some(self.now_ticks);
            self.effects.warnings.push(what());
        }
    }
}
