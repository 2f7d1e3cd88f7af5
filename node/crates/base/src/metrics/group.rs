//! Metric handles, with one struct for each component that updates them.

use ::metrics::{Counter, Gauge, Histogram};

use super::registrar::Registrar;

/// Declares structs of handles. Each field names the method of [`Registrar`] that registers it.
macro_rules! groups {
    ($($(#[$doc:meta])* $group:ident {
        $($(#[$field_doc:meta])* $field:ident: $handle:ty = $register:ident($name:literal, $help:literal),)*
    })*) => {$(
        $(#[$doc])*
        pub struct $group { $($(#[$field_doc])* pub $field: $handle,)* }

        impl $group {
            pub(super) fn register(registrar: &Registrar) -> Self {
                Self { $($field: registrar.$register($name, $help),)* }
            }
        }
    )*};
}

groups! {
    /// Metrics of Raft, apply and the API layer. Gauges marked "set by the scrape" are updated only when metrics are
    /// requested.
    ServerMetrics {
        /// Set by the scrape.
        has_leader: Gauge = gauge("etcd_server_has_leader", "1 if this member knows a leader, else 0."),
        /// Set by the scrape.
        is_leader: Gauge = gauge("etcd_server_is_leader", "1 if this member is the leader, else 0."),
        /// Set by the scrape.
        is_learner: Gauge = gauge("etcd_server_is_learner", "1 if this member is a learner, else 0."),
        auth_revision: Gauge = gauge("etcd_debugging_auth_revision", "The revision of the users and roles."),
        leader_changes_seen: Counter = counter("etcd_server_leader_changes_seen_total",
            "How often this member saw the leader change."),
        /// Set by the scrape.
        proposals_committed: Gauge = gauge("etcd_server_proposals_committed_total",
            "The index of the last entry known to be committed."),
        /// Set by the scrape.
        proposals_applied: Gauge = gauge("etcd_server_proposals_applied_total", "The index of the last entry applied."),
        proposals_pending: Gauge = gauge("etcd_server_proposals_pending", "Proposals that wait for their result."),
        proposals_failed: Counter = counter("etcd_server_proposals_failed_total",
            "Proposals that were refused or lost."),
        slow_applies: Counter = counter("etcd_server_slow_apply_total",
            "Applies slower than --warning-apply-duration."),
        slow_read_indexes: Counter = counter("etcd_server_slow_read_indexes_total",
            "Read index requests that took longer than the request timeout."),
        read_indexes_failed: Counter = counter("etcd_server_read_indexes_failed_total", "Failed read index requests."),
        learner_promotions: Counter = counter("etcd_server_learner_promote_successes",
            "Learners that this member promoted to voters."),
        quota_backend_bytes: Gauge = gauge("etcd_server_quota_backend_bytes", "The space quota in bytes."),
        late_heartbeats: Counter = counter("etcd_server_heartbeat_send_failures_total",
            "Heartbeats that this leader sent late because it or its machine was busy."),
        snapshot_applies: Gauge = gauge("etcd_server_snapshot_apply_in_progress_total",
            "1 while this member applies a Raft snapshot, else 0."),
    }

    MvccMetrics {
        ranges: Counter = per_worker_counter("etcd_mvcc_range_total", "Range reads served by this member."),
        puts: Counter = counter("etcd_mvcc_put_total", "Puts applied by this member."),
        deletes: Counter = counter("etcd_mvcc_delete_total", "Keys deleted by requests that this member applied."),
        txns: Counter = counter("etcd_mvcc_txn_total", "Txns applied by this member."),
        put_bytes: Gauge = gauge("etcd_debugging_mvcc_total_put_size_in_bytes",
            "Bytes of the keys and values that this member put."),
        /// Set by the scrape.
        keys: Gauge = gauge("etcd_debugging_mvcc_keys_total", "Keys that exist at the current revision."),
        /// Set by the scrape.
        current_revision: Gauge = gauge("etcd_debugging_mvcc_current_revision", "The current revision."),
        /// Set by the scrape. -1 until something is compacted, as in etcd.
        compact_revision: Gauge = gauge("etcd_debugging_mvcc_compact_revision", "The compacted revision, -1 if none."),
        /// Set by the scrape.
        db_bytes: Gauge = gauge("etcd_mvcc_db_total_size_in_bytes", "Bytes that the database occupies on disk."),
        /// Set by the scrape.
        db_in_use_bytes: Gauge = gauge("etcd_mvcc_db_total_size_in_use_in_bytes",
            "Bytes of the database that hold live records."),
        compacted_keys: Counter = counter("etcd_debugging_mvcc_db_compaction_keys_total",
            "Records removed by compaction."),
        compaction_last_seconds: Gauge = gauge("etcd_debugging_mvcc_db_compaction_last",
            "Unix time of the last compaction in seconds."),
        compaction_pause_ms: Histogram = histogram("etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
            "Duration of one batch of a compaction."),
        compaction_total_ms: Histogram = histogram("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
            "Duration of a whole compaction."),
        hash_seconds: Histogram = histogram("etcd_mvcc_hash_duration_seconds", "Time to hash the whole store."),
        hash_revision_seconds: Histogram = histogram("etcd_mvcc_hash_rev_duration_seconds",
            "Time to hash the store at a revision."),
    }

    /// Metrics of apply, lease expiry and keep-alives.
    LeaseMetrics {
        granted: Counter = counter("etcd_debugging_lease_granted_total", "Leases granted."),
        revoked: Counter = counter("etcd_debugging_lease_revoked_total", "Leases revoked, by request or by expiry."),
        renewed: Counter = counter("etcd_debugging_lease_renewed_total", "Lease renewals on this member."),
        expired: Counter = counter("etcd_debugging_server_lease_expired_total", "Leases that this member expired."),
        ttl_seconds: Histogram = histogram("etcd_debugging_lease_ttl_total", "TTL of the leases granted, in seconds."),
    }

    WatchMetrics {
        streams: Gauge = gauge("etcd_debugging_mvcc_watch_stream_total", "Open watch streams."),
        watchers: Gauge = gauge("etcd_debugging_mvcc_watcher_total", "Open watchers."),
        /// Unsynced watchers, which are catching up from the store.
        slow_watchers: Gauge = gauge("etcd_debugging_mvcc_slow_watcher_total", "Watchers that are catching up."),
        events: Counter = counter("etcd_debugging_mvcc_events_total", "Events sent to watchers."),
    }

    /// Metrics of the WAL, the store and maintenance.
    DiskMetrics {
        wal_fsync_seconds: Histogram = histogram("etcd_disk_wal_fsync_duration_seconds", "Latency of WAL fsyncs."),
        wal_write_seconds: Histogram = histogram("etcd_disk_wal_write_duration_seconds",
            "Latency of WAL writes, without the fsync."),
        wal_written_bytes: Gauge = gauge("etcd_disk_wal_write_bytes_total", "Bytes written to the WAL."),
        backend_commit_seconds: Histogram = histogram("etcd_disk_backend_commit_duration_seconds",
            "Time to commit a batch to the store."),
        defrag_seconds: Histogram = histogram("etcd_disk_backend_defrag_duration_seconds",
            "Time of a defragmentation."),
        snapshot_seconds: Histogram = histogram("etcd_disk_backend_snapshot_duration_seconds",
            "Time to send a snapshot to a client."),
        defrag_inflight: Gauge = gauge("etcd_disk_defrag_inflight", "1 while the store is being defragmented, else 0."),
    }

    RepairMetrics {
        corrupt_values: Gauge = gauge("kuorum_disk_damaged_values",
            "Values in value files that this member can't read, and has not repaired yet."),
        repaired_values: Counter = counter("kuorum_disk_repaired_values_total",
            "Corrupt values that were replaced with a peer's copy."),
    }

    ClientMetrics {
        received_bytes: Counter = per_worker_counter("etcd_network_client_grpc_received_bytes_total",
            "Bytes of the messages received from gRPC clients."),
        sent_bytes: Counter = per_worker_counter("etcd_network_client_grpc_sent_bytes_total",
            "Bytes of the messages sent to gRPC clients."),
    }

    /// Responses and watch events that are buffered until clients read them. Set by the scrape.
    ClientBufferMetrics {
        bytes: Gauge = gauge("kuorum_client_buffer_bytes",
            "Bytes of large responses and watch events that are buffered for clients."),
        bytes_max: Gauge = gauge("kuorum_client_buffer_limit_bytes",
            "The limit of the bytes buffered for clients; see --max-client-buffer-bytes."),
    }

    /// The use of the limits on what clients send. The gauges are set by the scrape.
    ClientLimitMetrics {
        connections: Gauge = gauge("kuorum_client_connections", "Open connections to the client URLs."),
        connections_max: Gauge = gauge("kuorum_client_connections_limit",
            "The most connections to the client URLs that this member accepts."),
        evicted_connections: Counter = counter("kuorum_client_connections_evicted_total",
            "Idle client connections that were closed to make room for new ones."),
        request_bytes: Gauge = gauge("kuorum_request_budget_bytes",
            "Bytes reserved for large requests that are being received or served."),
        request_bytes_max: Gauge = gauge("kuorum_request_budget_limit_bytes",
            "The reserved bytes at which further large requests wait."),
        waiting_requests: Gauge = gauge("kuorum_request_budget_waiting",
            "Large requests that wait for the request budget."),
    }

    WatchLagMetrics {
        seconds: Gauge = gauge("kuorum_watch_lag_seconds",
            "The longest time that this member recently took to prepare a watch event. Slow clients do not count."),
        slowest_seconds: Gauge = gauge("kuorum_watch_slowest_seconds",
            "How far the slowest watcher is behind, for any reason."),
        delayed_writes: Counter = counter("kuorum_watch_delayed_writes_total",
            "Writes that waited because this member was behind with reading previous values for watchers."),
    }

    /// Metrics of the health endpoints. The series of each check are in [`super::Metrics::count_health_check`].
    HealthMetrics {
        successes: Counter = counter("etcd_server_health_success", "Healthy responses of /health."),
        failures: Counter = counter("etcd_server_health_failures", "Unhealthy responses of /health."),
    }
}
