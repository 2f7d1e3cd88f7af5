//! Client connections, and gRPC on them. The handlers are in [`crate::service`].
//!
//! - [`listen`] binds the listeners. The I/O workers ([`serve`]) are single-threaded runtimes, one per core.
//! - [`connection_slots`] limits connections, [`establish`] does the TLS handshake, and [`client`] counts buffered bytes.
//! - [`connection`] separates gRPC from HTTP endpoints ([`crate::http`]). [`inbound`] and [`authority`] rewrite input for h2.
//! - [`grpc`] dispatches, decodes, enforces the deadline and encodes. [`gateway`] and [`console`] feed it calls in JSON.
//! - [`reply`] frames responses, and [`audited`] reports calls to the audit log.
//!
//! gRPC framing is our own, on top of hyper. Only the status type comes from tonic.
//!
//! Bounded: connections per kind (by the open file limit), streams per connection (flag), message size (flag), inbound bytes per
//! connection (flow control), sockets queued for an I/O worker, unread responses (flag), and partial requests ([`partial`]).

mod audited;
mod authority;
mod call;
mod client;
mod connection;
mod connection_slots;
mod console;
mod error;
mod establish;
mod frame;
mod gateway;
mod grpc;
mod inbound;
mod io_workers;
mod listen;
mod listener;
mod partial;
mod reply;

#[cfg(any(test, feature = "fuzz"))]
pub use inbound::fuzz;
use std::time::Duration;

use kuorum_config::Config;

use crate::audit::AuditLog;
use crate::http;

pub use self::io_workers::{ApiServer, ClientOpener, serve, workers};
pub use self::listen::{BoundListeners, bind};

/// A gRPC message may exceed --max-request-bytes by this much, as in etcd.
pub const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;

/// The settings for client connections.
#[derive(Clone)]
pub struct RpcOptions {
    concurrent_streams_max: u32,
    keepalive_interval: Option<Duration>,
    keepalive_timeout: Duration,
    message_bytes_max: usize,
    /// Unary calls that take longer are logged.
    slow_unary: Duration,
    /// How often streams that require a leader check for one.
    election_timeout: Duration,
    /// The origins and hosts that are served.
    access: http::HttpAccess,
    has_gateway: bool,
    /// `None` when the audit log is off.
    audit: Option<AuditLog>,
}

impl RpcOptions {
    pub fn new(config: &Config, audit: Option<AuditLog>) -> Self {
        Self {
            concurrent_streams_max: config.grpc.concurrent_streams_max,
            keepalive_interval: config.grpc.keepalive_interval,
            keepalive_timeout: config.grpc.keepalive_timeout,
            message_bytes_max: config.limits.request_bytes_max + MESSAGE_OVERHEAD_BYTES,
            slow_unary: config.upkeep.slow_unary_request,
            election_timeout: config.raft.election_timeout,
            access: http::HttpAccess::from(&config.http).with_advertised(&config.cluster.advertise_client_urls),
            has_gateway: config.http.gateway,
            audit,
        }
    }
}
