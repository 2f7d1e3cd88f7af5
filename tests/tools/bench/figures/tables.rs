//! The tables of the manual and the README, and the rows of the benchmark that they quote.

use super::{MANUAL, README};
use crate::report::Measure;

pub(super) struct Table {
    pub(super) page: &'static str,
    /// The name of its place in the page.
    pub(super) name: &'static str,
    /// The heading of its first column.
    pub(super) heading: &'static str,
    pub(super) lines: Lines,
}

#[derive(Clone, Copy)]
pub(super) enum Lines {
    /// One figure in each line.
    Figures(&'static [Line]),
    /// The rate, the latency and the cost of each of these rows.
    Loads(&'static [&'static str]),
}

pub(super) struct Line {
    pub(super) label: &'static str,
    pub(super) row: &'static str,
    pub(super) figure: Figure,
}

/// One value of a row.
#[derive(Clone, Copy)]
pub(super) struct Figure {
    pub(super) value: fn(&Measure) -> Option<f64>,
    pub(super) unit: &'static str,
    pub(super) is_more_better: bool,
    /// False if etcd lacks the feature.
    pub(super) is_compared: bool,
}

impl Figure {
    pub(super) const RATE: Self =
        Self { value: |measure| measure.per_second, unit: "", is_more_better: true, is_compared: true };
    pub(super) const WAIT: Self = Self::cost(|measure| measure.p50_ms, " ms");
    pub(super) const P99: Self = Self::cost(|measure| measure.p99_ms, " ms");
    pub(super) const CPU: Self = Self::cost(|measure| measure.cpu_us, " µs");
    pub(super) const RSS: Self = Self::cost(|measure| measure.resident_mib, " MiB");
    const PAUSE: Self = Self::cost(|measure| measure.pause_ms, " ms");
    const WORST_RATE: Self = Self { value: |measure| measure.worst_per_second, ..Self::RATE };
    const DEVICE: Self = Self::cost(|measure| measure.device_kb, " KB");
    const OWN_CPU: Self = Self { is_compared: false, ..Self::CPU };
    const OWN_WAIT: Self = Self { is_compared: false, ..Self::WAIT };

    const fn cost(value: fn(&Measure) -> Option<f64>, unit: &'static str) -> Self {
        Self { value, unit, is_more_better: false, is_compared: true }
    }
}

const KILLED: &str = "3 members: pause of puts when the leader is killed";
const SILENT: &str = "3 members: pause of puts when the leader is silent";
const RESTART: &str = "restart after kill -9 under puts of 100 clients on 1,000,000 keys until the first get";
const LAG: &str = "lag without prev_kv: 100 clients put 15 KB on 50,000 keys, 3 members";
const SUSTAINED: &str = "sustained: 99 clients put 1 KB on 200,000 keys";
const SNAPSHOT: &str = "upkeep of 200,000 keys of 1024 bytes: snapshot";

pub(super) const TABLES: [Table; 7] = [
    Table { page: README, name: "summary", heading: "on two cores", lines: Lines::Figures(SUMMARY) },
    Table { page: MANUAL, name: "sustained", heading: "three members", lines: Lines::Figures(SUSTAINED_PUTS) },
    Table { page: MANUAL, name: "one member", heading: "Kuorum / etcd", lines: Lines::Loads(ONE_MEMBER) },
    Table { page: MANUAL, name: "recovery", heading: "time without service", lines: Lines::Figures(RECOVERY) },
    Table { page: MANUAL, name: "maintenance", heading: "while 100 clients put", lines: Lines::Figures(MAINTENANCE) },
    Table { page: MANUAL, name: "copies", heading: "1 GB of 15 KB values", lines: Lines::Figures(COPIES) },
    Table { page: MANUAL, name: "plugins", heading: "CPU per put", lines: Lines::Figures(PLUGINS) },
];

const SUMMARY: &[Line] = &[
    Line { label: "three members: sustained puts/s of 1 KB", row: SUSTAINED, figure: Figure::RATE },
    Line { label: "three members: CPU time per put", row: SUSTAINED, figure: Figure::CPU },
    Line { label: "three members: failover when the leader hangs", row: SILENT, figure: Figure::PAUSE },
    Line { label: "one member: puts/s from a single client", row: "put, 1 client", figure: Figure::RATE },
    Line {
        label: "one member: linearizable gets/s from 100 clients",
        row: "linearizable get, 100 clients",
        figure: Figure::RATE,
    },
    Line { label: "one member: snapshot of 200,000 keys under load", row: SNAPSHOT, figure: Figure::WAIT },
];

const SUSTAINED_PUTS: &[Line] = &[
    Line { label: "puts/s", row: SUSTAINED, figure: Figure::RATE },
    Line { label: "puts in the worst second", row: SUSTAINED, figure: Figure::WORST_RATE },
    Line { label: "p99 latency", row: SUSTAINED, figure: Figure::P99 },
    Line { label: "CPU time per put, all members", row: SUSTAINED, figure: Figure::CPU },
    Line { label: "disk writes per put and member", row: SUSTAINED, figure: Figure::DEVICE },
    Line { label: "RSS, all members", row: SUSTAINED, figure: Figure::RSS },
    Line { label: "p99 watch lag at the highest rate of 15 KB puts", row: LAG, figure: Figure::P99 },
];

const ONE_MEMBER: &[&str] = &[
    "put, 1 client",
    "put, 100 clients",
    "txn compare+put, 1,000 clients",
    "linearizable get, 100 clients",
    "range of 1,000 keys, 10 clients",
    "events to 1,000 watchers of one prefix",
];

const RECOVERY: &[Line] = &[
    Line { label: "failover when the leader crashes (SIGKILL)", row: KILLED, figure: Figure::PAUSE },
    Line { label: "failover when the leader hangs (SIGSTOP)", row: SILENT, figure: Figure::PAUSE },
    Line { label: "restart on a million keys, killed under load", row: RESTART, figure: Figure::WAIT },
];

const MAINTENANCE: &[Line] = &[
    Line {
        label: "compaction: duration",
        row: "upkeep of 200,000 keys of 1024 bytes: compaction",
        figure: Figure::WAIT,
    },
    Line {
        label: "compaction: longest pause of writes",
        row: "upkeep of 200,000 keys of 1024 bytes: put, 100 clients, beside compaction",
        figure: Figure::PAUSE,
    },
    Line {
        label: "defragmentation: longest pause of writes",
        row: "upkeep of 200,000 keys of 1024 bytes: put, 100 clients, beside defragmentation",
        figure: Figure::PAUSE,
    },
    Line { label: "snapshot: duration", row: SNAPSHOT, figure: Figure::WAIT },
    Line {
        label: "snapshot: puts/s meanwhile",
        row: "upkeep of 200,000 keys of 1024 bytes: put, 100 clients, beside snapshot",
        figure: Figure::RATE,
    },
];

const COPIES: &[Line] = &[
    Line { label: "snapshot", row: "copies: snapshot", figure: Figure::WAIT },
    Line { label: "full backup to a directory", row: "copies: full backup to a directory", figure: Figure::OWN_WAIT },
    Line {
        label: "new member, until it has caught up",
        row: "copies: new member until it has caught up",
        figure: Figure::WAIT,
    },
    Line { label: "restore, until the first get", row: "copies: restore until the first get", figure: Figure::WAIT },
];

const PLUGINS: &[Line] = &[
    Line { label: "no plugin", row: "put, 100 clients, no plugin", figure: Figure::OWN_CPU },
    Line {
        label: "Rust plugin",
        row: "put, 100 clients, a plugin that reads the value's size",
        figure: Figure::OWN_CPU,
    },
    Line { label: "Go plugin", row: "put, 100 clients, that plugin in Go", figure: Figure::OWN_CPU },
    Line { label: "JavaScript plugin", row: "put, 100 clients, that plugin as a script", figure: Figure::OWN_CPU },
];
