//! Metric handles, with one struct for each component that updates them.

use ::metrics::{Counter, Gauge, Histogram};

use super::registrar::Registrar;

/// Metrics of Raft, apply and the API layer. Gauges marked "set by the scrape" are updated only when metrics are requested.
pub struct ServerMetrics {
    /// Set by the scrape.
    pub has_leader: Gauge,
    /// Set by the scrape.
    pub is_leader: Gauge,
    /// Set by the scrape.
    pub is_learner: Gauge,
    pub auth_revision: Gauge,
    pub leader_changes_seen: Counter,
    /// Set by the scrape.
    pub proposals_committed: Gauge,
    /// Set by the scrape.
    pub proposals_applied: Gauge,
    pub proposals_pending: Gauge,
    pub proposals_failed: Counter,
    pub slow_applies: Counter,
    pub slow_read_indexes: Counter,
    pub read_indexes_failed: Counter,
    pub learner_promotions: Counter,
    pub quota_backend_bytes: Gauge,
    pub late_heartbeats: Counter,
    pub snapshot_applies: Gauge,
}

impl ServerMetrics {
    pub(super) fn register(r: &Registrar) -> Self {
        Self {
            has_leader: r.gauge("etcd_server_has_leader", "1 if this member knows a leader, else 0."),
            is_leader: r.gauge("etcd_server_is_leader", "1 if this member is the leader, else 0."),
            is_learner: r.gauge("etcd_server_is_learner", "1 if this member is a learner, else 0."),
            auth_revision: r.gauge("etcd_debugging_auth_revision", "The revision of the users and roles."),
            leader_changes_seen: r
                .counter("etcd_server_leader_changes_seen_total", "How often this member saw the leader change."),
            proposals_committed: r
                .gauge("etcd_server_proposals_committed_total", "The index of the last entry known to be committed."),
            proposals_applied: r.gauge("etcd_server_proposals_applied_total", "The index of the last entry applied."),
            proposals_pending: r.gauge("etcd_server_proposals_pending", "Proposals that wait for their result."),
            proposals_failed: r.counter("etcd_server_proposals_failed_total", "Proposals that were refused or lost."),
            slow_applies: r.counter("etcd_server_slow_apply_total", "Applies slower than --warning-apply-duration."),
            slow_read_indexes: r.counter(
                "etcd_server_slow_read_indexes_total",
                "Read index requests that took longer than the request timeout.",
            ),
            read_indexes_failed: r.counter("etcd_server_read_indexes_failed_total", "Failed read index requests."),
            learner_promotions: r
                .counter("etcd_server_learner_promote_successes", "Learners that this member promoted to voters."),
            quota_backend_bytes: r.gauge("etcd_server_quota_backend_bytes", "The space quota in bytes."),
            late_heartbeats: r.counter(
                "etcd_server_heartbeat_send_failures_total",
                "Heartbeats that this leader sent late because it or its machine was busy.",
            ),
            snapshot_applies: r.gauge(
                "etcd_server_snapshot_apply_in_progress_total",
                "1 while this member applies a Raft snapshot, else 0.",
            ),
        }
    }
}

pub struct MvccMetrics {
    pub ranges: Counter,
    pub puts: Counter,
    pub deletes: Counter,
    pub txns: Counter,
    pub put_bytes: Gauge,
    /// Set by the scrape.
    pub keys: Gauge,
    /// Set by the scrape.
    pub current_revision: Gauge,
    /// Set by the scrape. -1 until something is compacted, as in etcd.
    pub compact_revision: Gauge,
    /// Set by the scrape.
    pub db_bytes: Gauge,
    /// Set by the scrape.
    pub db_in_use_bytes: Gauge,
    pub compacted_keys: Counter,
    pub compaction_last_seconds: Gauge,
    pub compaction_pause_ms: Histogram,
    pub compaction_total_ms: Histogram,
    pub hash_seconds: Histogram,
    pub hash_revision_seconds: Histogram,
}

impl MvccMetrics {
    pub(super) fn register(r: &Registrar) -> Self {
        Self {
            ranges: r.per_worker(r.counter("etcd_mvcc_range_total", "Range reads served by this member.")),
            puts: r.counter("etcd_mvcc_put_total", "Puts applied by this member."),
            deletes: r.counter("etcd_mvcc_delete_total", "Keys deleted by requests that this member applied."),
            txns: r.counter("etcd_mvcc_txn_total", "Txns applied by this member."),
            put_bytes: r.gauge(
                "etcd_debugging_mvcc_total_put_size_in_bytes",
                "Bytes of the keys and values that this member put.",
            ),
            keys: r.gauge("etcd_debugging_mvcc_keys_total", "Keys that exist at the current revision."),
            current_revision: r.gauge("etcd_debugging_mvcc_current_revision", "The current revision."),
            compact_revision: r.gauge("etcd_debugging_mvcc_compact_revision", "The compacted revision, -1 if none."),
            db_bytes: r.gauge("etcd_mvcc_db_total_size_in_bytes", "Bytes that the database occupies on disk."),
            db_in_use_bytes: r
                .gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Bytes of the database that hold live records."),
            compacted_keys: r.counter("etcd_debugging_mvcc_db_compaction_keys_total", "Records removed by compaction."),
            compaction_last_seconds: r
                .gauge("etcd_debugging_mvcc_db_compaction_last", "Unix time of the last compaction in seconds."),
            compaction_pause_ms: r.histogram(
                "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
                "Duration of one batch of a compaction.",
            ),
            compaction_total_ms: r.histogram(
                "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
                "Duration of a whole compaction.",
            ),
            hash_seconds: r.histogram("etcd_mvcc_hash_duration_seconds", "Time to hash the whole store."),
            hash_revision_seconds: r
                .histogram("etcd_mvcc_hash_rev_duration_seconds", "Time to hash the store at a revision."),
        }
    }
}

/// Metrics of apply, lease expiry and keep-alives.
pub struct LeaseMetrics {
    pub granted: Counter,
    pub revoked: Counter,
    pub renewed: Counter,
    pub expired: Counter,
    pub ttl_seconds: Histogram,
}

impl LeaseMetrics {
    pub(super) fn register(r: &Registrar) -> Self {
        Self {
            granted: r.counter("etcd_debugging_lease_granted_total", "Leases granted."),
            revoked: r.counter("etcd_debugging_lease_revoked_total", "Leases revoked, by request or by expiry."),
            renewed: r.counter("etcd_debugging_lease_renewed_total", "Lease renewals on this member."),
            expired: r.counter("etcd_debugging_server_lease_expired_total", "Leases that this member expired."),
            ttl_seconds: r.histogram("etcd_debugging_lease_ttl_total", "TTL of the leases granted, in seconds."),
        }
    }
}

pub struct WatchMetrics {
    pub streams: Gauge,
    pub watchers: Gauge,
    /// Unsynced watchers, which are catching up from the store.
    pub slow_watchers: Gauge,
    pub events: Counter,
}

impl WatchMetrics {
    pub(super) fn register(r: &Registrar) -> Self {
        Self {
            streams: r.gauge("etcd_debugging_mvcc_watch_stream_total", "Open watch streams."),
            watchers: r.gauge("etcd_debugging_mvcc_watcher_total", "Open watchers."),
            slow_watchers: r.gauge("etcd_debugging_mvcc_slow_watcher_total", "Watchers that are catching up."),
            events: r.counter("etcd_debugging_mvcc_events_total", "Events sent to watchers."),
        }
    }
}

/// Metrics of the WAL, the store and maintenance.
pub struct DiskMetrics {
    pub wal_fsync_seconds: Histogram,
    pub wal_write_seconds: Histogram,
    pub wal_written_bytes: Gauge,
    pub backend_commit_seconds: Histogram,
    pub defrag_seconds: Histogram,
    pub snapshot_seconds: Histogram,
    pub defrag_inflight: Gauge,
}

impl DiskMetrics {
    pub(super) fn register(r: &Registrar) -> Self {
        Self {
            wal_fsync_seconds: r.histogram("etcd_disk_wal_fsync_duration_seconds", "Latency of WAL fsyncs."),
            wal_write_seconds: r
                .histogram("etcd_disk_wal_write_duration_seconds", "Latency of WAL writes, without the fsync."),
            wal_written_bytes: r.gauge("etcd_disk_wal_write_bytes_total", "Bytes written to the WAL."),
            backend_commit_seconds: r
                .histogram("etcd_disk_backend_commit_duration_seconds", "Time to commit a batch to the store."),
            defrag_seconds: r.histogram("etcd_disk_backend_defrag_duration_seconds", "Time of a defragmentation."),
            snapshot_seconds: r
                .histogram("etcd_disk_backend_snapshot_duration_seconds", "Time to send a snapshot to a client."),
            defrag_inflight: r.gauge("etcd_disk_defrag_inflight", "1 while the store is being defragmented, else 0."),
        }
    }
}

pub struct RepairMetrics {
    pub damaged_values: Gauge,
    pub repaired_values: Counter,
}

impl RepairMetrics {
    pub(super) fn register(r: &Registrar) -> Self {
        Self {
            damaged_values: r.gauge(
                "kuorum_disk_damaged_values",
                "Large values that this member can't read, and has not repaired yet.",
            ),
            repaired_values: r
                .counter("kuorum_disk_repaired_values_total", "Damaged values that were replaced with a peer's copy."),
        }
    }
}

pub struct ClientMetrics {
    pub received_bytes: Counter,
    pub sent_bytes: Counter,
}

impl ClientMetrics {
    pub(super) fn register(r: &Registrar) -> Self {
        r.describe_counter("etcd_server_client_requests_total", "Requests by the API version the client states.");
        Self {
            received_bytes: r.per_worker(r.counter(
                "etcd_network_client_grpc_received_bytes_total",
                "Bytes of the messages received from gRPC clients.",
            )),
            sent_bytes: r.per_worker(
                r.counter("etcd_network_client_grpc_sent_bytes_total", "Bytes of the messages sent to gRPC clients."),
            ),
        }
    }
}

/// Responses and watch events that are buffered until clients read them. Set by the scrape.
pub struct ClientBufferMetrics {
    pub bytes: Gauge,
    pub bytes_max: Gauge,
}

impl ClientBufferMetrics {
    pub(super) fn register(r: &Registrar) -> Self {
        Self {
            bytes: r.gauge(
                "kuorum_client_buffer_bytes",
                "Bytes of large responses and watch events that are buffered for clients.",
            ),
            bytes_max: r.gauge(
                "kuorum_client_buffer_limit_bytes",
                "The limit of the bytes buffered for clients; see --max-client-buffer-bytes.",
            ),
        }
    }
}

pub struct WatchLagMetrics {
    pub seconds: Gauge,
    pub slowest_seconds: Gauge,
    pub delayed_writes: Counter,
}

impl WatchLagMetrics {
    pub(super) fn register(r: &Registrar) -> Self {
        Self {
            seconds: r.gauge(
                "kuorum_watch_lag_seconds",
                "The longest time that this member has lately taken to prepare an event. Slow clients do not count.",
            ),
            slowest_seconds: r
                .gauge("kuorum_watch_slowest_seconds", "How far the slowest watcher is behind, for any reason."),
            delayed_writes: r.counter(
                "kuorum_watch_delayed_writes_total",
                "Writes that waited because this member was behind with reading previous values for watchers.",
            ),
        }
    }
}

/// Metrics of the health endpoints. The series of each check are in [`super::Metrics::count_health_check`].
pub struct HealthMetrics {
    pub successes: Counter,
    pub failures: Counter,
}

impl HealthMetrics {
    pub(super) fn register(r: &Registrar) -> Self {
        r.describe_counter("etcd_server_healthchecks_total", "Health checks by endpoint, check and outcome.");
        Self {
            successes: r.counter("etcd_server_health_success", "Healthy responses of /health."),
            failures: r.counter("etcd_server_health_failures", "Unhealthy responses of /health."),
        }
    }
}
