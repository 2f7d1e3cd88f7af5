//! Peer ports that nobody can dial. Such a member offers its peers connections, by the rules of the transport's
//! `route`.

use std::collections::{BTreeMap, BTreeSet};

use kuorum_raft::transport::route::{DialBack, Route};

use crate::checker::Violation;
use crate::world::World;

#[derive(Default)]
pub(super) struct Firewall {
    /// The members whose peer port is closed.
    closed: BTreeSet<u64>,
    /// Their connections to peers, by (member, peer).
    calls: BTreeMap<(u64, u64), Call>,
}

struct Call {
    dial_back: DialBack,
    /// The route of the peer's frames to the member, if it has a connection.
    inbound: Option<Route>,
}

impl Firewall {
    pub(super) fn is_closed(&self, id: u64) -> bool {
        self.closed.contains(&id)
    }

    /// Whether `from` has no connection to write to, because it can't dial `to` and has taken no offer.
    pub(super) fn blocks(&self, from: u64, to: u64) -> bool {
        self.is_closed(to) && self.calls.get(&(to, from)).is_none_or(|call| call.inbound.is_none())
    }

    /// Ends the connections of a process.
    pub(super) fn disconnect(&mut self, id: u64) {
        self.calls.retain(|(member, peer), _| *member != id && *peer != id);
    }
}

impl World {
    /// Closes a member's peer port, or opens it.
    pub(super) fn toggle_port(&mut self, id: u64) {
        let firewall = &mut self.network.firewall;
        let closes = !firewall.closed.remove(&id);
        firewall.closed.extend(closes.then_some(id));
        firewall.calls.retain(|(member, _), _| *member != id);
        self.note(format_args!("the peer port of m{id} is {}", if closes { "closed" } else { "open" }));
    }

    /// Opens the ports with which the cluster need not converge. Two closed members can't talk to each other, and
    /// recovery needs the peers' HTTP endpoints.
    pub(super) fn open_ports(&mut self) {
        let kept = usize::from(!self.plan.recovers);
        let opened: Vec<u64> = self.network.firewall.closed.iter().skip(kept).copied().collect();
        opened.into_iter().for_each(|id| self.toggle_port(id));
    }

    /// Lets a member whose port is closed look after its connections. It learns of the members that its log lacks from
    /// its peers.
    pub(super) fn offer_connections(&mut self, id: u64) -> Result<(), Violation> {
        if !self.network.firewall.is_closed(id) {
            return Ok(());
        }
        let now_ms = self.now_ms();
        for peer in self.ids().into_iter().filter(|peer| *peer != id) {
            let is_connected = self.network.can_dial(id, peer) && self.member(peer).process.is_some();
            let calls = &mut self.network.firewall.calls;
            if !is_connected {
                calls.remove(&(id, peer));
                continue;
            }
            let call = calls.entry((id, peer)).or_insert(Call { dial_back: DialBack::new(now_ms), inbound: None });
            if call.dial_back.needs_offer(call.inbound, now_ms) && Route::Reversed.replaces(call.inbound) {
                call.inbound = Some(Route::Reversed);
                self.note(format_args!("m{peer} takes a connection that m{id} offers"));
                self.member(peer).process.as_ref().inspect(|process| process.reached(id));
                self.wake_pending(peer)?;
            }
        }
        Ok(())
    }
}
