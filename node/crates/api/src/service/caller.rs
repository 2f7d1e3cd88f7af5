//! Who asks. Every service gets one caller for each request, whichever way it came in.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// Reads of one client may keep its shard busy for so much of each [`BUSY_SPAN`]: a quarter of it. Keys are counted, and bytes as
/// the keys that take as long.
const BUSY_KEYS_MAX: u64 = 5_000;
const BYTES_AS_KEY: usize = 512;
const BUSY_SPAN: Duration = Duration::from_millis(10);
/// Reads of fewer keys don't count.
const BUSY_KEYS_MIN: u64 = 64;
/// Passwords that a connection may have looked at before it waits behind others, and how often it gets one more. etcd's client logs
/// in for each stream that it opens: for watches, for leases, and when a lease is renewed once.
const PASSWORDS_MAX: u64 = 4;
const PASSWORD_EVERY: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct Caller {
    /// The address that the connection comes from.
    pub peer: SocketAddr,
    /// The name of the user; `None` for a request without one.
    pub user: Option<String>,
    /// The roles of the user.
    pub roles: Vec<String>,
    /// The token that the request came with, as text. Whose it is is found out when that matters.
    pub token: Option<String>,
    /// The common name in the certificate of the client, empty if it has none; `None` for a client without a certificate.
    pub certificate: Option<String>,
    /// Set for what this member does for a caller that has gone. No request can set it.
    has_cluster_rights: bool,
    /// Shared by all requests of a connection.
    load: Arc<Load>,
}

/// How much others on the shard waited for a client's reads.
struct Load {
    opened: Instant,
    /// The number of the [`BUSY_SPAN`] since then in which reads last counted, and keys that they looked at in it.
    span: AtomicU64,
    keys: AtomicU64,
    passwords: AtomicU64,
    /// Bytes of large writes that wait or are under way.
    written_bytes: AtomicUsize,
}

/// A large write among those of its client, until this is dropped.
pub(super) struct Share {
    load: Arc<Load>,
    bytes: usize,
}

impl Share {
    /// Bytes of all writes of the client.
    pub(super) fn bytes(&self) -> usize {
        self.load.written_bytes.load(Ordering::Relaxed)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.load.written_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Caller {
    /// A caller who has shown neither a name nor a certificate.
    pub(crate) fn unnamed(peer: SocketAddr) -> Caller {
        let [span, keys, passwords] = [const { AtomicU64::new(0) }; 3];
        let load = Load { opened: Instant::now(), span, keys, passwords, written_bytes: AtomicUsize::new(0) };
        Caller {
            peer,
            user: None,
            roles: Vec::new(),
            token: None,
            certificate: None,
            has_cluster_rights: false,
            load: Arc::new(load),
        }
    }

    /// The same caller, for a request that came with a token.
    pub(crate) fn with_token(&self, token: String) -> Arc<Caller> {
        Arc::new(Caller { token: Some(token), ..self.clone() })
    }

    /// The same caller as one who has shown no certificate, if that has no name. Over the gateway nobody logs in by a
    /// certificate, so it can't be a login with an empty name there.
    pub(crate) fn without_nameless_certificate(&self) -> Option<Arc<Caller>> {
        let is_nameless = self.certificate.as_ref().is_some_and(String::is_empty);
        is_nameless.then(|| Arc::new(Caller { certificate: None, ..self.clone() }))
    }

    /// The same caller, once it is known who that is.
    pub(super) fn known_as(&self, user: String, roles: Vec<String>) -> Arc<Caller> {
        Arc::new(Caller { user: Some(user), roles, ..self.clone() })
    }

    /// The same caller without its login, whom every permission check lets pass.
    pub(super) fn with_cluster_rights(&self, user: Option<String>, roles: Vec<String>) -> Arc<Caller> {
        Arc::new(Caller { user, roles, token: None, has_cluster_rights: true, ..self.clone() })
    }

    pub(super) fn has_cluster_rights(&self) -> bool {
        self.has_cluster_rights
    }

    /// Notes what a read looked at on the shard, where others waited for it.
    pub(super) fn kept_busy(&self, keys: usize, bytes: usize) {
        let keys = (keys + bytes / BYTES_AS_KEY) as u64;
        if keys >= BUSY_KEYS_MIN {
            let span = self.load.current_span();
            if self.load.span.swap(span, Ordering::Relaxed) != span {
                self.load.keys.store(0, Ordering::Relaxed);
            }
            self.load.keys.fetch_add(keys, Ordering::Relaxed);
        }
    }

    /// Counts a large write.
    pub(super) fn writes_more(&self, bytes: usize) -> Share {
        self.load.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        Share { load: Arc::clone(&self.load), bytes }
    }

    /// Counts a password. Returns true when the connection has had its share of them.
    pub(super) fn logs_in_often(&self) -> bool {
        let share = PASSWORDS_MAX + self.load.opened.elapsed().as_secs() / PASSWORD_EVERY.as_secs();
        self.load.passwords.fetch_add(1, Ordering::Relaxed) >= share
    }

    /// Whether others on the shard have waited for this client's reads for long enough by now. Further ones are done beside it.
    pub(super) fn is_busy(&self) -> bool {
        let load = &self.load;
        load.keys.load(Ordering::Relaxed) >= BUSY_KEYS_MAX && load.span.load(Ordering::Relaxed) == load.current_span()
    }
}

impl Load {
    fn current_span(&self) -> u64 {
        u64::try_from(self.opened.elapsed().as_millis() / BUSY_SPAN.as_millis()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_that_logs_in_again_and_again_waits_behind_others() {
        let caller = Caller::unnamed(([127, 0, 0, 1], 1).into());
        // All requests of a connection count together.
        let asked = [caller.clone(), caller].into_iter().cycle().take(6).map(|caller| caller.logs_in_often());
        assert_eq!(asked.collect::<Vec<_>>(), [false, false, false, false, true, true]);
    }
}
