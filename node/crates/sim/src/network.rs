//! The simulated network: decides whether and when a frame arrives.
//!
//! Raft messages may be lost, delayed, reordered and duplicated, which is worse than real peer connections. Forwarded
//! proposals and their replies behave as on a TCP connection: in order, and never duplicated.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use kuorum_raft::transport::FrameKind;

use crate::firewall::Firewall;
use crate::plan::RunParams;
use crate::random::Random;

/// The normal delay of a frame, in microseconds.
const DELAY_US: RangeInclusive<u64> = 100..=3_000;
/// The delay of a slow frame.
const SLOW_DELAY_US: RangeInclusive<u64> = 20_000..=4_000_000;

/// A frame's arrival times: none, one or two.
pub(super) type Arrivals = Vec<u64>;

#[derive(Default)]
pub(super) struct Network {
    /// The links that are cut, as (from, to).
    cut: BTreeMap<(u64, u64), ()>,
    /// When the last frame of a request connection arrives.
    last_request_us: BTreeMap<(u64, u64), u64>,
    pub(super) firewall: Firewall,
}

impl Network {
    /// Whether no frame gets from one member to the other.
    pub(super) fn is_cut(&self, from: u64, to: u64) -> bool {
        self.cut.contains_key(&(from, to)) || self.firewall.blocks(from, to)
    }

    /// Whether one member can open a connection to the other's peer port.
    pub(super) fn can_dial(&self, from: u64, to: u64) -> bool {
        !self.cut.contains_key(&(from, to)) && !self.cut.contains_key(&(to, from)) && !self.firewall.is_closed(to)
    }

    /// Cuts the link in one direction.
    pub(super) fn cut(&mut self, from: u64, to: u64) {
        self.cut.insert((from, to), ());
    }

    pub(super) fn heal(&mut self) {
        self.cut.clear();
    }

    /// Decides when a frame sent now arrives.
    pub(super) fn send(
        &mut self,
        from: u64,
        to: u64,
        kind: FrameKind,
        now_us: u64,
        plan: &RunParams,
        random: &mut Random,
    ) -> Arrivals {
        if self.is_cut(from, to) || random.permille(plan.loss_permille) {
            return Vec::new();
        }
        let delay_us = if random.permille(plan.slow_permille) { SLOW_DELAY_US } else { DELAY_US };
        let arrival = now_us + random.within(delay_us);
        if kind != FrameKind::Message {
            let last = self.last_request_us.entry((from, to)).or_default();
            *last = arrival.max(*last + 1);
            return vec![*last];
        }
        let mut arrivals = vec![arrival];
        if random.permille(plan.twice_permille) {
            arrivals.push(now_us + random.between(*DELAY_US.start(), *SLOW_DELAY_US.end()));
        }
        arrivals
    }
}
