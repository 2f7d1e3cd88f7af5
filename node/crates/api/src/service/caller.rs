//! The identity and per-connection load of a client. Every handler gets one `Caller` with each request.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// Keys that one client's reads may visit on its I/O worker per [`BUSY_WINDOW`], which takes a quarter of that time.
/// Bytes count as the number of keys that take as long.
const BUSY_KEYS_MAX: u64 = 5_000;
const BYTES_AS_KEY: usize = 512;
const BUSY_WINDOW: Duration = Duration::from_millis(10);
/// Reads of fewer keys don't count.
const BUSY_KEYS_MIN: u64 = 64;
/// Password checks that a connection gets before it moves to the low-priority pool, and how often it earns one more.
/// etcd's client logs in for each stream that it opens: watches, leases, and each single keep-alive.
const PASSWORDS_MAX: u64 = 4;
const PASSWORD_INTERVAL: Duration = Duration::from_secs(5);
/// Writes that one connection has in flight. Raft refuses those of all clients at four times as many.
const WRITES_MAX: usize = 4_096;

static NEXT_CONNECTION: AtomicU64 = AtomicU64::new(0);

#[derive(Clone)]
pub struct Caller {
    /// The address that the connection comes from.
    pub(crate) peer: SocketAddr,
    /// The name of the user; `None` for a request without one.
    pub(crate) user: Option<String>,
    pub(crate) roles: Vec<String>,
    /// The request's auth token. It is resolved to a user only when needed.
    pub(crate) token: Option<String>,
    /// The common name of the client certificate, which may be empty. `None` without a certificate.
    pub(crate) certificate: Option<String>,
    /// Set for cleanup that this member does after a caller has gone. No request can set it.
    has_cluster_rights: bool,
    /// Shared by all requests of a connection.
    load: Arc<ConnectionLoad>,
}

/// The load that one connection causes.
struct ConnectionLoad {
    number: u64,
    opened: Instant,
    /// The number of the last [`BUSY_WINDOW`] with counted reads, and the keys that they visited in it.
    window: AtomicU64,
    keys: AtomicU64,
    passwords: AtomicU64,
    writes: Semaphore,
    /// The peer's address for plugins, formatted once.
    peer_text: OnceLock<String>,
}

impl Caller {
    /// A caller with neither a user name nor a certificate.
    pub(crate) fn anonymous(peer: SocketAddr) -> Self {
        let [window, keys, passwords] = [const { AtomicU64::new(0) }; 3];
        let writes = Semaphore::new(WRITES_MAX);
        let number = NEXT_CONNECTION.fetch_add(1, Ordering::Relaxed);
        let load = ConnectionLoad {
            number,
            opened: Instant::now(),
            window,
            keys,
            passwords,
            writes,
            peer_text: OnceLock::new(),
        };
        Self {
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
    pub(crate) fn with_token(&self, token: String) -> Arc<Self> {
        Arc::new(Self { token: Some(token), ..self.clone() })
    }

    /// The same caller without its certificate, if that has no common name. The gateway does not authenticate by
    /// certificate, so it must not count as a login with an empty name.
    pub(crate) fn without_nameless_certificate(&self) -> Option<Arc<Self>> {
        let is_nameless = self.certificate.as_ref().is_some_and(String::is_empty);
        is_nameless.then(|| Arc::new(Self { certificate: None, ..self.clone() }))
    }

    /// The same caller, with its authenticated user and roles.
    pub(super) fn with_user(&self, user: String, roles: Vec<String>) -> Arc<Self> {
        Arc::new(Self { user: Some(user), roles, ..self.clone() })
    }

    /// The same caller without its token. It passes every permission check.
    pub(super) fn with_cluster_rights(&self, user: Option<String>, roles: Vec<String>) -> Arc<Self> {
        Arc::new(Self { user, roles, token: None, has_cluster_rights: true, ..self.clone() })
    }

    pub(super) fn peer_text(&self) -> &str {
        self.load.peer_text.get_or_init(|| self.peer.to_string())
    }

    /// Whether the request came with a token or a client certificate, valid or not.
    ///
    /// If apply refuses such a request as anonymous, this member has proposed it before it had published `AuthEnable`.
    /// It has published that by now, so a second attempt names the user.
    pub(super) fn has_credentials(&self) -> bool {
        self.token.is_some() || self.certificate.is_some()
    }

    pub(super) fn has_cluster_rights(&self) -> bool {
        self.has_cluster_rights
    }

    /// Records the cost of a read that ran on the I/O worker.
    pub(super) fn record_read(&self, keys: usize, bytes: usize) {
        let keys = (keys + bytes / BYTES_AS_KEY) as u64;
        if keys >= BUSY_KEYS_MIN {
            let window = self.load.current_window();
            if self.load.window.swap(window, Ordering::Relaxed) != window {
                self.load.keys.store(0, Ordering::Relaxed);
            }
            self.load.keys.fetch_add(keys, Ordering::Relaxed);
        }
    }

    /// Tells this connection from all others, even where their addresses are equal.
    pub(super) fn connection_number(&self) -> u64 {
        self.load.number
    }

    /// Waits until the connection may have another write in flight. Each ends within the request timeout.
    pub(super) async fn write_turn(&self) -> SemaphorePermit<'_> {
        match self.load.writes.try_acquire() {
            Ok(turn) => turn,
            // Boxed, since every write allocates and moves this future.
            Err(_) => Box::pin(self.load.writes.acquire()).await.expect("the semaphore is never closed"),
        }
    }

    /// Counts a password check. Returns true if the connection exceeds its rate limit.
    pub(super) fn logs_in_often(&self) -> bool {
        let share = PASSWORDS_MAX + self.load.opened.elapsed().as_secs() / PASSWORD_INTERVAL.as_secs();
        self.load.passwords.fetch_add(1, Ordering::Relaxed) >= share
    }

    /// Whether this client's reads have used up their share of the I/O worker. Further reads then go to a thread pool.
    pub(super) fn is_busy(&self) -> bool {
        let load = &self.load;
        load.keys.load(Ordering::Relaxed) >= BUSY_KEYS_MAX
            && load.window.load(Ordering::Relaxed) == load.current_window()
    }
}

impl ConnectionLoad {
    fn current_window(&self) -> u64 {
        u64::try_from(self.opened.elapsed().as_millis() / BUSY_WINDOW.as_millis()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_logins_exceed_the_rate_limit() {
        let caller = Caller::anonymous(([127, 0, 0, 1], 1).into());
        // All requests of a connection count together.
        let asked = [caller.clone(), caller].into_iter().cycle().take(6).map(|caller| caller.logs_in_often());
        assert_eq!(asked.collect::<Vec<_>>(), [false, false, false, false, true, true]);
    }
}
