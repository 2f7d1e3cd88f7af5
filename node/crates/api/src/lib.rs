//! The API layer: etcd's gRPC services, Kuorum's own, the JSON gateway and the HTTP endpoints.
//!
//! - [`rpc`] owns the listeners, client connections, I/O workers and gRPC framing.
//! - [`service`] has the request handlers. Only [`service::errors`] maps refusals to gRPC codes and etcd's error texts.
//! - [`http`] has the health, metrics and peer endpoints, the JSON mapping, and the console.
//! - [`audit`] writes the audit log.
//!
//! This crate decides no rule of the store and knows no on-disk format. It changes replicated state only through
//! proposals.

pub mod audit;
pub mod http;
pub mod rpc;
pub mod service;
