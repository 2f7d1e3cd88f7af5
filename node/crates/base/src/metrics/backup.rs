//! Metrics of backups. They appear on members that take backups. Their names are Kuorum's own, because etcd takes none.

use ::metrics::{Counter, Gauge};

use super::registrar::Registrar;

pub struct Backups {
    /// The newest whole backup, whoever took it.
    pub last: Last,
    /// The newest backup that was restored and compared.
    pub last_verified: Last,
    pub failures: Counter,
    pub gaps: Counter,
    pub target_lost: Gauge,
}

/// The facts of one backup.
pub struct Last {
    taken_seconds: Gauge,
    revision: Gauge,
    bytes: Gauge,
}

impl Backups {
    pub(super) fn register(r: &Registrar) -> Backups {
        let last = |state| {
            let gauge = |name, help| r.labelled_gauge(name, help, [("state", state)]);
            Last {
                taken_seconds: gauge(
                    "kuorum_backup_timestamp_seconds",
                    "When the newest backup was taken, since 1970.",
                ),
                revision: gauge("kuorum_backup_revision", "The revision with which the newest backup ends."),
                bytes: gauge("kuorum_backup_bytes", "The size of the newest backup."),
            }
        };
        Backups {
            last: last("whole"),
            last_verified: last("verified"),
            failures: r.counter("kuorum_backup_failures_total", "Attempts of this member to back up that failed."),
            gaps: r
                .counter("kuorum_backup_gaps_total", "Gaps between backups that this member found and could not fill."),
            target_lost: r.gauge("kuorum_backup_target_lost", "1 while the target lacks backups that it should have."),
        }
    }
}

impl Last {
    #[expect(clippy::cast_precision_loss, reason = "a gauge is a float")]
    pub fn set(&self, taken_ms: u64, revision: i64, bytes: u64) {
        self.taken_seconds.set(taken_ms as f64 / 1_000.0);
        self.revision.set(revision as f64);
        self.bytes.set(bytes as f64);
    }
}
