//! The front door: client connections, and gRPC on them. What a request does is in [`crate::service`].
//!
//! [`listen`] binds, [`shards`] serves: one single-threaded runtime a core, a connection stays on the shard that got
//! it. [`connection`] tells gRPC (HTTP/2) from pages (HTTP/1.1, see [`crate::http`]), and [`inflow`] joins small frames.
//! [`authority`] lets clients in that give their server an impossible name.
//! [`grpc`] finds the method, decodes, sets the deadline, counts, encodes. [`gateway`] brings it calls in JSON. [`reply`] frames
//! every answer. [`places`] are for connections, [`client`] is what others know of one, and [`noted`] what the audit log is told.
//!
//! Framing is hand-written over hyper; of tonic only the status type is used.
//!
//! Bounds: connections of each kind (from the limit on open files), streams of a connection (flag), bytes of a message (flag), bytes
//! in flight to this process on a connection, sockets waiting for their shard, bytes of answers that wait for clients (flag), and of
//! requests that wait for their end ([`unfinished`]).

mod authority;
mod call;
mod client;
mod connection;
mod entrance;
mod fault;
mod frame;
mod gateway;
mod grpc;
mod inflow;
mod listen;
mod listener;
mod noted;
mod places;
mod reply;
mod shards;
mod unfinished;

#[cfg(any(test, feature = "fuzz"))]
pub use inflow::fuzz;
use std::time::Duration;

use kuorum_config::Config;

use crate::audit::Audit;
use crate::http;

pub use self::listen::{Bound, bind};
pub use self::shards::{Opener, Serving, serve, shards};

/// etcd's overhead over --max-request-bytes: what a gRPC message may be larger than the request in it.
pub const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;

/// The settings for client connections.
#[derive(Clone)]
pub struct Options {
    concurrent_streams_max: u32,
    keepalive_interval: Option<Duration>,
    keepalive_timeout: Duration,
    message_bytes_max: usize,
    /// Calls of one message each way that take longer are logged.
    slow_unary: Duration,
    /// How often the standing of the leader is looked at for streams that require one.
    election_timeout: Duration,
    /// The origins and hosts that are served.
    access: http::Access,
    has_gateway: bool,
    /// `None` while calls are not noted.
    audit: Option<Audit>,
}

impl Options {
    pub fn new(config: &Config, audit: Option<Audit>) -> Options {
        Options {
            concurrent_streams_max: config.grpc.concurrent_streams_max,
            keepalive_interval: config.grpc.keepalive_interval,
            keepalive_timeout: config.grpc.keepalive_timeout,
            message_bytes_max: config.limits.request_bytes_max + MESSAGE_OVERHEAD_BYTES,
            slow_unary: config.upkeep.slow_unary_request,
            election_timeout: config.raft.election_timeout,
            access: (&config.http).into(),
            has_gateway: config.http.gateway,
            audit,
        }
    }
}
