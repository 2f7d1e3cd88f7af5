//! The peer message handler. It decodes frames from peers, and routes them to the raft thread and other receivers.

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

/// How often peers must report this member's removal before it exits: some seconds of dialling two peers on two streams each.
const REMOVALS_TOLD_MAX: u32 = 40;

/// The receiver of peer RPCs: requests between members that do not go through the Raft log.
pub trait Questions: Send + Sync {
    /// Handles a request or a response.
    ///
    /// # Errors
    /// Why the payload is invalid.
    fn take(&self, from: MemberId, kind: Kind, payload: &[u8]) -> Result<(), String>;

    /// Reports that the last requests to this member, and their responses, may be lost.
    fn lost(&self, member: MemberId);
}

/// Routes each frame to its receiver.
pub struct Inlet {
    inbox: Arc<Inbox<Event>>,
    questions: Arc<dyn Questions>,
    snapshots: catch_up::Receiver,
    /// Whether this member's own log says that it was removed.
    is_removed: Box<dyn Fn() -> bool + Send + Sync>,
    /// How often peers have reported that this member was removed.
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
            Kind::Placed => {
                Event::Placed(wire::decode_placement(payload).map_err(named("a response to forwarded proposals"))?)
            }
            Kind::Ask | Kind::Answer => return self.questions.take(from, kind, payload),
            Kind::Ping
            | Kind::Hello
            | Kind::Welcome
            | Kind::Refused
            | Kind::Head
            | Kind::Rows
            | Kind::End
            | Kind::Taken => {
                return Err(format!("a frame of an unexpected kind: {kind:?}"));
            }
        };
        self.inbox.push_from_peer(event, payload.len());
        Ok(())
    }

    fn unsent(&self, _to: MemberId, kind: Kind, payload: &[u8]) {
        // The loss of any other frame is noticed by whoever waits for its response.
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
            // This member's own log may have the removal, or get it soon. It then transfers leadership and stops cleanly,
            // which may take two election timeouts.
            Reason::Removed => {
                !(self.is_removed)() && self.removals_told.fetch_add(1, Ordering::Relaxed) >= REMOVALS_TOLD_MAX
            }
            Reason::Stranger | Reason::Protocol => false,
        };
        if for_good && reason == Reason::Removed {
            // Start scripts wait for this text of etcd's.
            fatal!("the member has been permanently removed from the cluster", by = by.to_string(), reason = sentence);
        }
        if for_good {
            fatal!("another member permanently refuses this one", by = by.to_string(), reason = sentence);
        }
    }
}
