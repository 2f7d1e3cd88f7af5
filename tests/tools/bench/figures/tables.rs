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
const LAG: &str = "lag: 100 clients put 15 KB on 50,000 keys, 1 member";
const LAG_WITHOUT_PREV_KV: &str = "lag without prev_kv: 100 clients put 15 KB on 50,000 keys, 3 members";
const SUSTAINED: &str = "sustained: 99 clients put 1 KB on 200,000 keys";
const GET_AT_STEADY_LOAD: &str = "consistent get on a follower, beside 2,000 puts/s";
const GET_AT_FULL_LOAD: &str = "consistent get on a follower, beside 99 clients that put";
const SNAPSHOT: &str = "upkeep of 200,000 keys of 1024 bytes: snapshot";

pub(super) const TABLES: [Table; 11] = [
    Table {
        page: README,
        name: "summary",
        heading: "default flags, but a larger quota",
        lines: Lines::Figures(SUMMARY),
    },
    Table { page: MANUAL, name: "summary", heading: "figure", lines: Lines::Figures(SUMMARY) },
    Table { page: MANUAL, name: "sustained", heading: "99 clients put 1 KB", lines: Lines::Figures(SUSTAINED_PUTS) },
    Table { page: MANUAL, name: "consistent get", heading: "on a follower", lines: Lines::Figures(CONSISTENT_GETS) },
    Table { page: MANUAL, name: "one member", heading: "Kuorum / etcd", lines: Lines::Loads(ONE_MEMBER) },
    Table { page: MANUAL, name: "three members", heading: "Kuorum / etcd", lines: Lines::Loads(THREE_MEMBERS) },
    Table { page: MANUAL, name: "recovery", heading: "time without service", lines: Lines::Figures(RECOVERY) },
    Table { page: MANUAL, name: "lag", heading: "100 clients put 15 KB", lines: Lines::Figures(WATCHERS) },
    Table { page: MANUAL, name: "maintenance", heading: "while 100 clients put", lines: Lines::Figures(MAINTENANCE) },
    Table { page: MANUAL, name: "copies", heading: "duration", lines: Lines::Figures(COPIES) },
    Table { page: MANUAL, name: "plugins", heading: "CPU per put", lines: Lines::Figures(PLUGINS) },
];

const SUMMARY: &[Line] = &[
    Line { label: "sustained puts/s of 1 KB, three members", row: SUSTAINED, figure: Figure::RATE },
    Line { label: "watch lag, p99, at the top rate of 15 KB puts", row: LAG_WITHOUT_PREV_KV, figure: Figure::P99 },
    Line { label: "burst: puts/s, 100 clients", row: "put, 100 clients", figure: Figure::RATE },
    Line { label: "burst: puts/s, one client", row: "put, 1 client", figure: Figure::RATE },
    Line {
        label: "burst: linearizable gets/s, 100 clients",
        row: "linearizable get, 100 clients",
        figure: Figure::RATE,
    },
    Line { label: "failover, the leader is killed", row: KILLED, figure: Figure::PAUSE },
    Line { label: "failover, the leader is silent", row: SILENT, figure: Figure::PAUSE },
    Line { label: "restart on a million keys, killed under load", row: RESTART, figure: Figure::WAIT },
    Line { label: "snapshot of small values, under load", row: SNAPSHOT, figure: Figure::WAIT },
];

const SUSTAINED_PUTS: &[Line] = &[
    Line { label: "puts/s", row: SUSTAINED, figure: Figure::RATE },
    Line { label: "puts in the worst second", row: SUSTAINED, figure: Figure::WORST_RATE },
    Line { label: "latency, p99", row: SUSTAINED, figure: Figure::P99 },
    Line { label: "CPU per put, all members", row: SUSTAINED, figure: Figure::CPU },
    Line { label: "bytes at the device, per put and member", row: SUSTAINED, figure: Figure::DEVICE },
    Line { label: "RSS, all members", row: SUSTAINED, figure: Figure::RSS },
];

const CONSISTENT_GETS: &[Line] = &[
    Line { label: "beside 2,000 puts/s: p50", row: GET_AT_STEADY_LOAD, figure: Figure::WAIT },
    Line { label: "beside 2,000 puts/s: p99", row: GET_AT_STEADY_LOAD, figure: Figure::P99 },
    Line { label: "beside 99 clients at the top rate: p50", row: GET_AT_FULL_LOAD, figure: Figure::WAIT },
    Line { label: "beside 99 clients at the top rate: p99", row: GET_AT_FULL_LOAD, figure: Figure::P99 },
];

const ONE_MEMBER: &[&str] = &[
    "put, 1 client",
    "put, 100 clients",
    "txn compare+put, 1,000 clients",
    "linearizable get, 100 clients",
    "range of 1,000 keys, 10 clients",
    "events to 1,000 watchers of one prefix",
    "put, 100 clients, on 1,000,000 keys",
    "count of all 1,000,000 keys, 1 client",
];

const THREE_MEMBERS: &[&str] = &["3 members: put, 99 clients", "3 members: linearizable get, 99 clients"];

const RECOVERY: &[Line] = &[
    Line { label: "failover, the leader is killed (SIGKILL)", row: KILLED, figure: Figure::PAUSE },
    Line { label: "failover, the leader is silent (SIGSTOP)", row: SILENT, figure: Figure::PAUSE },
    Line {
        label: "failover, the leader shuts down (SIGTERM)",
        row: "3 members: pause of puts when the leader is told to stop",
        figure: Figure::PAUSE,
    },
    Line { label: "restart on a million keys, killed while 100 clients put", row: RESTART, figure: Figure::WAIT },
    Line {
        label: "restart on a million keys, killed while idle",
        row: "restart after kill -9 on 1,000,000 keys until the first get",
        figure: Figure::WAIT,
    },
];

const WATCHERS: &[Line] = &[
    Line { label: "three members, without `prev_kv`: puts/s", row: LAG_WITHOUT_PREV_KV, figure: Figure::RATE },
    Line { label: "the same: lag, p50", row: LAG_WITHOUT_PREV_KV, figure: Figure::WAIT },
    Line { label: "the same: lag, p99", row: LAG_WITHOUT_PREV_KV, figure: Figure::P99 },
    Line { label: "the same: RSS, all members", row: LAG_WITHOUT_PREV_KV, figure: Figure::RSS },
    Line { label: "one member, with `prev_kv`: puts/s", row: LAG, figure: Figure::RATE },
    Line { label: "the same: lag, p50", row: LAG, figure: Figure::WAIT },
    Line { label: "the same: lag, p99", row: LAG, figure: Figure::P99 },
    Line { label: "the same: RSS", row: LAG, figure: Figure::RSS },
];

const MAINTENANCE: &[Line] = &[
    Line {
        label: "puts/s without maintenance",
        row: "upkeep of 200,000 keys of 1024 bytes: put, 100 clients, beside nothing",
        figure: Figure::RATE,
    },
    Line {
        label: "compaction: duration",
        row: "upkeep of 200,000 keys of 1024 bytes: compaction",
        figure: Figure::WAIT,
    },
    Line {
        label: "compaction: puts/s",
        row: "upkeep of 200,000 keys of 1024 bytes: put, 100 clients, beside compaction",
        figure: Figure::RATE,
    },
    Line {
        label: "compaction: longest pause",
        row: "upkeep of 200,000 keys of 1024 bytes: put, 100 clients, beside compaction",
        figure: Figure::PAUSE,
    },
    Line {
        label: "defragmentation: duration",
        row: "upkeep of 200,000 keys of 1024 bytes: defragmentation",
        figure: Figure::WAIT,
    },
    Line {
        label: "defragmentation: puts/s",
        row: "upkeep of 200,000 keys of 1024 bytes: put, 100 clients, beside defragmentation",
        figure: Figure::RATE,
    },
    Line {
        label: "defragmentation: longest pause",
        row: "upkeep of 200,000 keys of 1024 bytes: put, 100 clients, beside defragmentation",
        figure: Figure::PAUSE,
    },
    Line { label: "snapshot: duration", row: SNAPSHOT, figure: Figure::WAIT },
    Line {
        label: "snapshot: puts/s",
        row: "upkeep of 200,000 keys of 1024 bytes: put, 100 clients, beside snapshot",
        figure: Figure::RATE,
    },
    Line {
        label: "snapshot: longest pause",
        row: "upkeep of 200,000 keys of 1024 bytes: put, 100 clients, beside snapshot",
        figure: Figure::PAUSE,
    },
];

const COPIES: &[Line] = &[
    Line { label: "1 GB of large values: snapshot", row: "copies: snapshot", figure: Figure::WAIT },
    Line {
        label: "the same: new member, until it has caught up",
        row: "copies: new member until it has caught up",
        figure: Figure::WAIT,
    },
    Line {
        label: "the same: restore, until the first get",
        row: "copies: restore until the first get",
        figure: Figure::WAIT,
    },
    Line {
        label: "the same: full backup to a directory",
        row: "copies: full backup to a directory",
        figure: Figure::OWN_WAIT,
    },
    Line {
        label: "a million keys of 1 KiB: restore, until the first get",
        row: "restore of 1,000,000 keys of 1024 bytes until the first get",
        figure: Figure::WAIT,
    },
];

const PLUGINS: &[Line] = &[
    Line { label: "no plugin", row: "put, 100 clients, no plugin", figure: Figure::OWN_CPU },
    Line {
        label: "a plugin that matches none of them",
        row: "put, 100 clients, a plugin that does not match",
        figure: Figure::OWN_CPU,
    },
    Line {
        label: "a plugin in Rust",
        row: "put, 100 clients, a plugin that reads the value's size",
        figure: Figure::OWN_CPU,
    },
    Line { label: "the same in Go", row: "put, 100 clients, that plugin in Go", figure: Figure::OWN_CPU },
    Line { label: "the same as a script", row: "put, 100 clients, that plugin as a script", figure: Figure::OWN_CPU },
];
