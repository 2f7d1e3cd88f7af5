//! TLS and outgoing connections.
//!
//! - [`tls`]: loads and reloads certificates, keys, CAs and CRLs, and verifies certificates by Go's rules
//! - [`dns`]: SRV lookups for discovery, and PTR lookups for the SAN check of peers
//! - [`http1`]: single HTTP/1.1 requests
//! - [`channel`]: gRPC client connections to servers of etcd's API, with login
//!
//! Opens no listener. Knows nothing of what is sent, or of what an authenticated caller may do.

pub mod channel;
pub mod dns;
pub mod http1;
pub mod tls;
