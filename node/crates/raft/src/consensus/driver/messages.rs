//! Messages of other members, looked at before raft gets them: it would die of some.
//!
//! Whoever reaches the peer port without TLS can say what it likes in any member's name. So a message that does not fit is
//! dropped, and this member goes on. Only a leader that keeps contradicting the log here shows that the log is wrong.

use kuorum_state::cluster::MemberId;
use kuorum_wal::Term;
use raft::eraftpb::{Message, MessageType};

use super::{Driver, UNAPPLIED_BYTES_MAX};

/// How long a leader has to contradict the log before the log is taken to be wrong, in election timeouts. Somebody else who
/// speaks in the leader's name loses the connection as soon as the leader sends its next heartbeat.
const CONTRADICTED_TIMEOUTS: u64 = 5;
/// Terms up to here are taken whatever the time of day: an election each second leads there in 136 years.
const TERMS_UNQUESTIONED: u64 = 1 << 32;
/// Election timeouts between two lines in the log about messages that are dropped. Thousands may come in a second.
const REMARK_TIMEOUTS: u64 = 10;

/// Claims of other members that contradict this member's log.
#[derive(Default)]
pub(super) struct Doubts {
    /// Heartbeats that tell of a commit beyond the log's end.
    commit: Option<Contradiction>,
    /// Appends that differ from the committed entries here.
    entries: Option<Contradiction>,
    remarked_ticks: Option<u64>,
}

/// A leader that contradicts the log in every such message since then.
struct Contradiction {
    leader: MemberId,
    term: Term,
    since_ticks: u64,
}

impl Driver {
    /// Gives raft a message, unless raft would die of it.
    pub(super) fn step(&mut self, message: Message) {
        if message.to != self.options.member_id.0
            || !self.is_plausible(MemberId(message.from), Term::new(message.term))
            || !self.fits(&message)
        {
            return;
        }
        let asks_too_early = self.note_vote_request(&message);
        // What raft refuses (a stranger's answer, say) is meant to be dropped.
        self.node.step(message).ok();
        self.draw_election_timeout();
        if asks_too_early {
            self.stand_for_election();
        }
    }

    /// Whether members can have come to this term. They come to a new one by an election, which takes them more than a
    /// millisecond. So no honest term is larger than the time of day in milliseconds since 1970, and since that bound moves
    /// on faster than elections do, no false term below it can use up those that are left.
    pub(super) fn is_plausible(&mut self, from: MemberId, term: Term) -> bool {
        let unix_ms = self.options.started_unix_ms + self.now_ticks * self.options.tick_ms;
        if term.get() <= unix_ms.max(TERMS_UNQUESTIONED) {
            return true;
        }
        self.remark(|| format!("member {from} speaks of term {term}, which no member can have come to by now"));
        false
    }

    fn fits(&mut self, message: &Message) -> bool {
        let raft = &self.node.raft;
        let last = raft.raft_log.last_index();
        match message.get_msg_type() {
            // What is in no member's name raft takes for its own.
            _ if message.from == 0 || message.from == self.options.member_id.0 => false,
            MessageType::MsgHeartbeat if message.term >= raft.term => self.fits_commit(message),
            // An entry that raft does not have has no term for it, and would fit the end of any log.
            MessageType::MsgAppend if message.index > 0 && message.log_term == 0 => false,
            MessageType::MsgAppend if message.term >= raft.term => self.fits_entries(message) && self.has_room(message),
            MessageType::MsgAppendResponse => {
                message.index <= last && message.reject_hint <= last && message.request_snapshot == 0
            }
            // This member has asked for no vote yet: it does so once its log is written.
            MessageType::MsgRequestVoteResponse => raft.raft_log.persisted == last,
            MessageType::MsgTimeoutNow => self.may_stand(),
            // Raft would pass it on in the asker's name, which is refused. The asker asks the next leader by itself.
            MessageType::MsgReadIndex => self.leads() && self.may_confirm_reads(),
            _ => true,
        }
    }

    /// Whether the log holds all that a heartbeat says this member has acknowledged.
    fn fits_commit(&mut self, message: &Message) -> bool {
        let last = self.node.raft.raft_log.last_index();
        if message.commit <= last {
            self.doubts.commit = None;
            return true;
        }
        self.contradicted(message, |doubts| &mut doubts.commit, || {
            format!(
                "the leader {:x} knows of entry {} that this member acknowledged, but the log here ends at entry {last}",
                message.from, message.commit
            )
        });
        false
    }

    /// Whether the entries of an append are those that are committed here, as far as they are.
    fn fits_entries(&mut self, message: &Message) -> bool {
        let log = &self.node.raft.raft_log;
        let held = message.entries.iter().take_while(|entry| entry.index <= log.committed);
        let differs = held
            .into_iter()
            .find(|entry| log.term(entry.index).is_ok_and(|term| term != 0 && term != entry.term))
            .filter(|_| log.match_term(message.index, message.log_term));
        let Some(entry) = differs else {
            self.doubts.entries = None;
            return true;
        };
        self.contradicted(message, |doubts| &mut doubts.entries, || {
            format!(
                "entry {} that the leader {:x} sent differs from the one committed here: the logs do not belong together",
                entry.index, message.from
            )
        });
        false
    }

    /// Whether this member can take more entries. What is dropped here is as good as lost on the way: the leader finds out
    /// from the next append that is taken. A member that has nothing left to do takes them all the same: only with further
    /// entries can it be told what is committed.
    fn has_room(&self, message: &Message) -> bool {
        let log = &self.node.raft.raft_log;
        let is_idle = log.persisted == log.last_index() && log.applied == log.committed;
        message.entries.is_empty() || is_idle || self.node.store().unapplied_bytes() <= UNAPPLIED_BYTES_MAX
    }

    /// Notes that a leader contradicts the log here. After a while this member ends.
    fn contradicted(
        &mut self,
        message: &Message,
        place: fn(&mut Doubts) -> &mut Option<Contradiction>,
        what: impl FnOnce() -> String,
    ) {
        let (leader, term) = (MemberId(message.from), Term::new(message.term));
        let known = place(&mut self.doubts).take_if(|known| (known.leader, known.term) == (leader, term));
        let since_ticks = known.map_or(self.now_ticks, |known| known.since_ticks);
        *place(&mut self.doubts) = Some(Contradiction { leader, term, since_ticks });
        if self.node.raft.prs().get(leader.0).is_none() {
            return self.remark(what);
        }
        // It leads all the same: a log that is wrong is no reason to look for another.
        self.node.raft.election_elapsed = 0;
        if self.now_ticks - since_ticks < CONTRADICTED_TIMEOUTS * self.options.election_ticks {
            return self.remark(what);
        }
        self.effects.dead = Some(format!(
            "{}. The data directory was lost or put back from a copy. If a restart does not mend it, remove this member from \
             the cluster and add it anew",
            what()
        ));
    }

    /// Says in the log why a message is dropped, once in a while.
    fn remark(&mut self, what: impl FnOnce() -> String) {
        let pause_ticks = REMARK_TIMEOUTS * self.options.election_ticks;
        if self.doubts.remarked_ticks.is_none_or(|last| self.now_ticks - last >= pause_ticks) {
            self.doubts.remarked_ticks = Some(self.now_ticks);
            self.effects.remarks.push(what());
        }
    }
}
