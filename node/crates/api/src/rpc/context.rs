//! The settings and the state that all connections and calls share.

use std::sync::Arc;
use std::time::Duration;

use kuorum_config::Config;
use tokio::sync::{Semaphore, watch};

use super::client::CallCounter;
use crate::audit::AuditLog;
use crate::http;
use crate::service::Node;

/// A gRPC message may exceed --max-request-bytes by this much, as in etcd.
pub const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;

/// The settings for client connections.
#[derive(Clone)]
pub struct RpcOptions {
    pub(super) concurrent_streams_max: u32,
    pub(super) keepalive_interval: Option<Duration>,
    pub(super) keepalive_timeout: Duration,
    pub(super) message_bytes_max: usize,
    /// Unary calls that take longer are logged.
    pub(super) slow_unary: Duration,
    /// How often streams that require a leader check for one.
    pub(super) election_timeout: Duration,
    /// The origins and hosts that are served.
    pub(super) access: http::HttpAccess,
    pub(super) has_gateway: bool,
    /// `None` when the audit log is off.
    pub(super) audit: Option<AuditLog>,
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

/// The state that every call uses. Each I/O worker has its own copy in its own `Arc`, so that cores do not contend on
/// one reference count.
#[derive(Clone)]
pub(super) struct ApiContext {
    pub(super) node: Arc<Node>,
    pub(super) options: RpcOptions,
    /// Becomes true when the node stops.
    pub(super) stopping: watch::Receiver<bool>,
    /// True while there has been no leader for some time.
    pub(super) leaderless: watch::Receiver<bool>,
    pub(super) gateway_permits: Arc<Semaphore>,
    pub(super) calls: Arc<CallCounter>,
}

/// Resolves once the value is true or its sender is dropped.
pub(super) async fn becomes_true(mut value: watch::Receiver<bool>) {
    drop(value.wait_for(|value| *value).await);
}
