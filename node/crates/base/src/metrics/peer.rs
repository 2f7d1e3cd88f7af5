//! Metrics of each peer. The series appear when the peer does, as in etcd.

use ::metrics::{Counter, Gauge, Histogram};

use super::registrar::{Described, Registrar};
use crate::clock::Stopwatch;

const SENT: Described = ("etcd_network_peer_sent_bytes_total", "Bytes sent to the peer.");
const SENT_FAILURES: Described =
    ("etcd_network_peer_sent_failures_total", "Messages to the peer that were dropped before they were sent.");
const RECEIVED: Described = ("etcd_network_peer_received_bytes_total", "Bytes received from the peer.");
const RECEIVED_FAILURES: Described =
    ("etcd_network_peer_received_failures_total", "Connections from the peer that ended with an error.");
pub(super) const KNOWN: Described = ("etcd_network_known_peers", "1 for each member, including this one.");
const DISCONNECTED: Described =
    ("etcd_network_disconnected_peers_total", "How often the connection to the peer was lost.");

/// Metrics of the connections to one peer.
#[derive(Clone)]
pub struct PeerMetrics {
    pub sent_bytes: Counter,
    pub sent_failures: Counter,
    pub received_bytes: Counter,
    pub received_failures: Counter,
    pub round_trip_seconds: Histogram,
    pub active: Gauge,
    pub disconnected: Counter,
    pub known: Gauge,
}

impl PeerMetrics {
    /// Registers the series of one peer. `local` and `remote` are member ids in hexadecimal.
    pub(super) fn register(r: &Registrar, local: &str, remote: &str) -> Self {
        let (to, both) = ([("To", remote)], [("Local", local), ("Remote", remote)]);
        Self {
            sent_bytes: r.labelled_counter(SENT, to),
            sent_failures: r.labelled_counter(SENT_FAILURES, to),
            received_bytes: r.labelled_counter(RECEIVED, [("From", remote)]),
            received_failures: r.labelled_counter(RECEIVED_FAILURES, [("From", remote)]),
            round_trip_seconds: r.labelled_histogram(
                "etcd_network_peer_round_trip_time_seconds",
                "Time from a heartbeat to the peer's response.",
                to,
            ),
            active: r.labelled_gauge("etcd_network_active_peers", "1 while the peer is connected, else 0.", both),
            disconnected: r.labelled_counter(DISCONNECTED, both),
            known: r.labelled_gauge(KNOWN.0, KNOWN.1, both),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TransferDirection {
    Outgoing,
    Incoming,
}

/// Metrics of Raft snapshot transfers to or from one peer. The series appear with the first transfer.
pub struct TransferMetrics {
    successes: Counter,
    failures: Counter,
    in_flight: Gauge,
    seconds: Histogram,
}

impl TransferMetrics {
    /// Registers the series of one peer. `remote` is its id in hexadecimal.
    pub(super) fn register(r: &Registrar, direction: TransferDirection, remote: &str) -> Self {
        let [successes, failures, in_flight, seconds] = match direction {
            TransferDirection::Outgoing => [
                "etcd_network_snapshot_send_success",
                "etcd_network_snapshot_send_failures",
                "etcd_network_snapshot_send_inflights_total",
                "etcd_network_snapshot_send_total_duration_seconds",
            ],
            TransferDirection::Incoming => [
                "etcd_network_snapshot_receive_success",
                "etcd_network_snapshot_receive_failures",
                "etcd_network_snapshot_receive_inflights_total",
                "etcd_network_snapshot_receive_total_duration_seconds",
            ],
        };
        let member = [(if direction == TransferDirection::Outgoing { "To" } else { "From" }, remote)];
        Self {
            successes: r.labelled_counter((successes, "Raft snapshot transfers that completed."), member),
            failures: r.labelled_counter((failures, "Raft snapshot transfers that failed."), member),
            in_flight: r.labelled_gauge(in_flight, "Raft snapshot transfers in progress.", member),
            seconds: r.labelled_histogram(seconds, "Duration of completed Raft snapshot transfers.", member),
        }
    }

    /// Runs a transfer and records its outcome and duration.
    pub fn measure<T, E>(&self, transfer: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        let stopwatch = Stopwatch::start();
        self.in_flight.increment(1.0);
        let outcome = transfer();
        self.in_flight.decrement(1.0);
        if outcome.is_ok() {
            self.successes.increment(1);
            self.seconds.record(stopwatch.elapsed().as_secs_f64());
        } else {
            self.failures.increment(1);
        }
        outcome
    }
}
