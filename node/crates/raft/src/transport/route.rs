//! Decides which connection carries a member's frames to a peer. These are pure functions, which the simulation runs
//! too.
//!
//! A member normally writes to a connection that it has dialled. If a firewall or NAT keeps it from dialling a peer
//! that can dial it, that peer *offers* a connection. The member then makes the usual handshake on it, and writes to it
//! as if it had dialled. So each side checks the other as on any connection. The member goes on dialling, and returns
//! to its own connection when it can.

/// How long a connected peer may fail to dial back before it gets an offer. It redials within 50 ms of a call.
pub const OFFER_AFTER_MS: u64 = 1_000;

/// Who has dialled the connection that a member writes to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Route {
    /// The writer.
    Direct,
    /// The reader.
    Reversed,
}

/// Watches whether a peer dials back, while this member has a direct connection to it.
#[derive(Clone, Copy, Debug)]
pub struct DialBack {
    /// Since when no direct connection from the peer was seen.
    missing_since_ms: Option<u64>,
}

impl DialBack {
    /// Begins when this member has connected to the peer.
    pub fn new(now_ms: u64) -> Self {
        Self { missing_since_ms: Some(now_ms) }
    }

    /// Takes the route of the peer's connection to this member, if it has one. Returns whether to offer it a
    /// connection.
    pub fn needs_offer(&mut self, inbound: Option<Route>, now_ms: u64) -> bool {
        if inbound == Some(Route::Direct) {
            self.missing_since_ms = None;
            return false;
        }
        let since_ms = *self.missing_since_ms.get_or_insert(now_ms);
        inbound.is_none() && now_ms.saturating_sub(since_ms) >= OFFER_AFTER_MS
    }
}

impl Route {
    /// Whether a new connection of this route takes the place of the current one. Anyone can make an offer, so none
    /// displaces a direct connection.
    pub fn replaces(self, current: Option<Self>) -> bool {
        self == Self::Direct || current != Some(Self::Direct)
    }
}

#[cfg(test)]
mod tests {
    use super::Route::{Direct, Reversed};
    use super::*;

    #[test]
    fn a_peer_gets_time_to_dial_but_a_lost_reversed_connection_is_offered_again_at_once() {
        let mut dial_back = DialBack::new(0);
        let steps = [
            (999, None, false),
            (1_000, None, true),
            (1_100, Some(Reversed), false),
            (1_200, None, true),
            (1_300, Some(Direct), false),
            (9_000, None, false),
            (10_000, None, true),
        ];
        for (now_ms, inbound, expected) in steps {
            assert_eq!(dial_back.needs_offer(inbound, now_ms), expected, "at {now_ms} ms");
        }
    }

    #[test]
    fn only_a_direct_connection_replaces_a_direct_one() {
        assert_eq!([None, Some(Reversed), Some(Direct)].map(|current| Reversed.replaces(current)), [true, true, false]);
        assert_eq!([None, Some(Reversed), Some(Direct)].map(|current| Direct.replaces(current)), [true; 3]);
    }
}
