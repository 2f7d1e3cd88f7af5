//! What comes from other members, on its way to the raft thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use kuorum_base::fatal;
use kuorum_base::inbox::Inbox;
use kuorum_state::cluster::MemberId;

use crate::catch_up;
use crate::consensus::event::Event;
use crate::consensus::proposals::{Declined, Placement};
use crate::consensus::wire;
use crate::transport::hello::Reason;
use crate::transport::{self, Conversation, Kind};

/// How often this member may be told that it was removed before it believes that and ends: some seconds of calling two others
/// over two streams each.
const REMOVALS_TOLD_MAX: u32 = 40;

/// Where frames of other members go that ask something of this process rather than of its log.
pub trait Questions: Send + Sync {
    /// Takes in a question or an answer.
    ///
    /// # Errors
    /// What is wrong with it.
    fn take(&self, from: MemberId, kind: Kind, payload: &[u8]) -> Result<(), String>;

    /// Tells that the last messages to this member may be lost, and its answers too.
    fn lost(&self, member: MemberId);
}

/// Hands frames to whom they concern.
pub struct Inlet {
    inbox: Arc<Inbox<Event>>,
    questions: Arc<dyn Questions>,
    snapshots: catch_up::Receiver,
    /// Whether this member's own log says that it was removed.
    is_removed: Box<dyn Fn() -> bool + Send + Sync>,
    /// How often other members have said that this one was removed.
    removals_told: AtomicU32,
}

impl Inlet {
    pub fn new(
        inbox: Arc<Inbox<Event>>,
        questions: Arc<dyn Questions>,
        snapshots: catch_up::Receiver,
        is_removed: Box<dyn Fn() -> bool + Send + Sync>,
    ) -> Inlet {
        Inlet { inbox, questions, snapshots, is_removed, removals_told: AtomicU32::new(0) }
    }
}

impl transport::Inlet for Inlet {
    fn frame(&self, from: MemberId, kind: Kind, payload: &[u8]) -> Result<(), String> {
        let named = |what: &'static str| move |error: &'static str| format!("{what} {error}");
        let event = match kind {
            Kind::Message => {
                let message = wire::decode(payload).map_err(named("a message"))?;
                if message.from != from.0 {
                    return Err(format!("a message in the name of member {:x}", message.from));
                }
                Event::Message(Box::new(message))
            }
            Kind::Forward => {
                let entries = wire::decode_forward(payload).map_err(named("commands"))?;
                Event::Forwarded { from, entries }
            }
            Kind::Placed => Event::Placed(wire::decode_placement(payload).map_err(named("a verdict"))?),
            Kind::Ask | Kind::Answer => return self.questions.take(from, kind, payload),
            Kind::Ping
            | Kind::Hello
            | Kind::Welcome
            | Kind::Refused
            | Kind::Head
            | Kind::Rows
            | Kind::End
            | Kind::Taken => {
                return Err(format!("a frame that has no place here: {kind:?}"));
            }
        };
        self.inbox.push_from_peer(event, payload.len());
        Ok(())
    }

    fn unsent(&self, _to: MemberId, kind: Kind, payload: &[u8]) {
        // Of everything else the loss is noticed by whoever waits for an answer.
        if kind == Kind::Forward
            && let Ok(entries) = wire::decode_forward(payload)
        {
            let numbers = entries.into_iter().map(|payload| payload.number).collect();
            self.inbox.push(Event::Placed(Placement { numbers, outcome: Err(Declined::NotLeader) }));
        }
    }

    fn converse(&self, from: MemberId, connection: Conversation) {
        self.snapshots.converse(from, connection);
    }

    fn reached(&self, member: MemberId) {
        self.inbox.push(Event::Reached { member });
    }

    fn lost(&self, member: MemberId) {
        self.questions.lost(member);
        self.inbox.push(Event::Lost { member });
    }

    fn gone(&self, member: MemberId) {
        self.inbox.push(Event::Gone { member });
    }

    fn unheard(&self, member: MemberId) {
        self.questions.lost(member);
    }

    fn refused(&self, by: MemberId, reason: Reason, sentence: &str) {
        let for_good = match reason {
            Reason::Wiped => true,
            // This member's own log may say so, or be about to. It then hands over and ends in order, which may take two
            // election timeouts.
            Reason::Removed => {
                !(self.is_removed)() && self.removals_told.fetch_add(1, Ordering::Relaxed) >= REMOVALS_TOLD_MAX
            }
            Reason::Stranger | Reason::Protocol => false,
        };
        if for_good && reason == Reason::Removed {
            // Start scripts wait for these words of etcd's.
            fatal!("the member has been permanently removed from the cluster", by = by.to_string(), reason = sentence);
        }
        if for_good {
            fatal!("another member refuses this one for good", by = by.to_string(), reason = sentence);
        }
    }
}
