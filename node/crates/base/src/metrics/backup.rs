//! Backup metrics. They appear on members that take backups. Their names are Kuorum's own, because etcd has no such
//! feature.

use ::metrics::{Counter, Gauge};

use super::registrar::Registrar;

pub struct BackupMetrics {
    /// The newest complete backup, taken by any member.
    pub last: BackupGauges,
    /// The newest backup that passed verification.
    pub last_verified: BackupGauges,
    pub failures: Counter,
    pub gaps: Counter,
    pub target_lost: Gauge,
    pub held: Gauge,
    pub tail_segments: Counter,
    pub tail_failures: Counter,
    unsaved_age_seconds: Gauge,
    unsaved_age_limit_seconds: Gauge,
}

/// The gauges that describe one backup.
pub struct BackupGauges {
    taken_seconds: Gauge,
    revision: Gauge,
    bytes: Gauge,
}

impl BackupMetrics {
    pub(super) fn register(r: &Registrar) -> Self {
        let last = |state| {
            let gauge = |name, help| r.labelled_gauge(name, help, [("state", state)]);
            BackupGauges {
                taken_seconds: gauge(
                    "kuorum_backup_timestamp_seconds",
                    "Unix time of the newest backup, in seconds. \
                     The label state is whole for the newest of all backups, and verified for the newest verified one.",
                ),
                revision: gauge(
                    "kuorum_backup_revision",
                    "The last revision in the newest backup. \
                     The label state is whole for the newest of all backups, and verified for the newest verified one.",
                ),
                bytes: gauge(
                    "kuorum_backup_bytes",
                    "The size of the newest backup. \
                     The label state is whole for the newest of all backups, and verified for the newest verified one.",
                ),
            }
        };
        Self {
            last: last("whole"),
            last_verified: last("verified"),
            failures: r.counter("kuorum_backup_failures_total", "Failed backup attempts of this member."),
            gaps: r
                .counter("kuorum_backup_gaps_total", "Gaps between backups that this member found and could not fill."),
            target_lost: r.gauge("kuorum_backup_target_lost", "1 while backups are missing from the target, else 0."),
            held: r.gauge("kuorum_backup_held", "Backups that the schedule would delete, and that are held."),
            tail_segments: r.counter("kuorum_backup_tail_pieces_total", "Tail segments that this member uploaded."),
            tail_failures: r.counter(
                "kuorum_backup_tail_failures_total",
                "Failed attempts to upload a tail segment of the backups, plus the times that the target lost one. \
                 See --backup-tail-interval.",
            ),
            unsaved_age_seconds: r.gauge(
                "kuorum_backup_unsaved_age_seconds",
                "The age of the oldest write that no backup has, as far as this member knows. 0 if there is none.",
            ),
            unsaved_age_limit_seconds: r.gauge(
                "kuorum_backup_unsaved_age_limit_seconds",
                "The value of kuorum_backup_unsaved_age_seconds above which backups are behind their schedule. \
                 0 if neither the built-in schedule nor --backup-tail-interval is in effect.",
            ),
        }
    }

    #[expect(clippy::cast_precision_loss, reason = "a gauge is a float")]
    pub fn set_unsaved_age(&self, age_ms: u64, limit_ms: Option<u64>) {
        self.unsaved_age_seconds.set(age_ms as f64 / 1_000.0);
        self.unsaved_age_limit_seconds.set(limit_ms.unwrap_or(0) as f64 / 1_000.0);
    }
}

impl BackupGauges {
    #[expect(clippy::cast_precision_loss, reason = "a gauge is a float")]
    pub fn set(&self, taken_ms: u64, revision: i64, bytes: u64) {
        self.taken_seconds.set(taken_ms as f64 / 1_000.0);
        self.revision.set(revision as f64);
        self.bytes.set(bytes as f64);
    }
}
