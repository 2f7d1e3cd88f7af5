//! Client connections, and gRPC on them. The handlers are in [`crate::service`].
//!
//! - [`listen`] binds the listeners. The I/O workers ([`serve`]) are single-threaded runtimes, one per core.
//! - [`pending_connections`] holds clients until the member serves them. Only a [`state_request`] is answered before
//!   that.
//! - [`crate::service::connection_slots`] limits connections, [`establish`] does the TLS handshake, and [`client`] counts buffered
//!   bytes.
//! - [`connection`] separates gRPC from HTTP endpoints ([`crate::http`]).
//! - [`http2`] runs h2. [`inbound`] and [`authority`] rewrite its input, and [`outbound`] buffers its output.
//! - [`arrival`] makes a large request wait for its memory, and [`flow_control`] its HTTP/2 client.
//! - [`grpc`] dispatches, decodes, enforces the deadline and encodes. [`gateway`] and [`console`] feed it calls in
//!   JSON.
//! - [`reply`] frames responses. [`recorder`] counts calls, also for [`audited`] and [`limit_log`].
//!
//! gRPC framing is our own, on top of h2. hyper serves HTTP/1.1. Only the status type comes from tonic.
//!
//! Bounded: connections per kind (by the open file limit), streams per connection (flag), message size (flag), inbound
//! bytes per connection (flow control), sockets queued for an I/O worker, unread responses (flag), and large requests
//! ([`arrival`]).

mod arrival;
mod audited;
mod authority;
mod call;
mod client;
mod connection;
mod console;
mod context;
mod error;
mod establish;
mod event_batch;
mod flow_control;
mod frame;
mod gateway;
mod grpc;
mod http2;
mod inbound;
mod io_workers;
mod limit_log;
mod listen;
mod listener;
mod outbound;
mod peek;
mod pending_connections;
mod recorder;
mod rejections;
mod reply;
mod request_body;
mod sender;
mod state_request;
mod unavailable;

#[cfg(any(test, feature = "fuzz"))]
pub use inbound::fuzz;

pub use self::context::{MESSAGE_OVERHEAD_BYTES, RpcOptions};
pub use self::io_workers::{ApiServer, ClientOpener, serve};
pub use self::listen::{BoundListeners, bind};
