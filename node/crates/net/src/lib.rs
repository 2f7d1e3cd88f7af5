//! TLS and outgoing connections.
//!
//! Owns certificates and their verification by Go's rules, DNS lookups for discovery, and gRPC channels to servers of etcd's API.
//!
//! Knows nothing of what is sent, or of what an authenticated caller may do.

pub mod channel;
pub mod dns;
pub mod tls;
