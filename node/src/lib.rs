//! Kuorum: a replicated key-value store that speaks the etcd v3.7 API.
//!
//! This crate assembles the layers in `node/crates` into a [`server`] and a command line ([`cli`]). The modules
//! [`config`], [`log`], [`plugin`] and [`trace`] export the stable parts of those layers. The layer crates themselves
//! are internal and may change in any release. `ARCHITECTURE.md` has the map.

pub mod cli;
pub mod server;

#[cfg(feature = "bench")]
pub mod bench;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;

pub use kuorum_base::{debug, error, fatal, info, log_at, warn};
#[cfg(feature = "sim")]
pub use kuorum_sim as sim;

/// The version of Kuorum, and the commit that `build.rs` found.
const VERSION: &str = env!("CARGO_PKG_VERSION");
const COMMIT: &str = env!("KUORUM_COMMIT");

/// The server's configuration, from flags, environment variables or a YAML file.
pub mod config {
    pub use kuorum_config::{
        AuditConfig, AuditRule, AuthConfig, AutoCompaction, BackupConfig, CertificateFiles, ClusterConfig, Command,
        CompactionConfig, Config, ConfigError, Discovery, DnsConfig, ETCD_VERSION, FeatureGates, FollowMode,
        GrpcConfig, HttpConfig, LimitConfig, ListenConfig, MemberConfig, MetricsDetail, Options, PluginConfig,
        Predecessor, RaftConfig, RegistryConfig, RestoreConfig, RestoreMoment, Scheme, SecurityConfig, SelfSigned,
        TlsConfig, TokenConfig, UpkeepConfig, Url, Warning, parse, parse_with_options, socket_addresses,
    };

    /// The text that `--version` prints.
    pub fn version_text() -> String {
        kuorum_config::version_text(super::COMMIT)
    }
}

/// The write-ahead log, in etcd's WAL format.
pub mod log {
    pub use kuorum_wal::{
        AppendStats, Disk, DiskFile, EntryKind, FileDisk, HardState, Index, Log, LogEntry, LogError, LogOptions,
        MemDisk, Metadata, Position, Reader, Recovered, SnapshotMark, Term, TornTail,
    };
}

/// The entry point of the child process that compiles plugins.
pub mod plugin {
    pub use kuorum_plugin_host::{COMPILE_ARGUMENT, compile_child};
}

/// Logging, in the format of etcd's log lines.
pub mod trace {
    pub use kuorum_base::logging::{
        Caller, Field, FieldValue, Level, LogConfig, LogFormat, LogOutput, Rotation, Shown, flush, init, is_enabled,
        write,
    };
}

// Only the benches use it. It is no dev-dependency, since those can't be optional.
#[cfg(feature = "bench")]
use criterion as _;
