//! Binding the listeners, before anything is written to disk.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kuorum_config::{ListenConfig, Scheme, Url};
use kuorum_member::member_state::SharedMemberState;
use kuorum_net::tls::MemberTls;
use rustix::net::sockopt::set_ipv6_v6only;
use tokio::net::{TcpListener, TcpSocket};
use tokio::runtime::{Builder, Runtime};

use super::listener::{ListenEndpoint, Listener, ListenerRole};
use super::pending_connections::PendingConnections;

/// Connections that may wait to be accepted: a thousand clients that start at once are not turned away.
const BACKLOG: u32 = 1024;
/// Attempts to bind a port that is in use, and the pause between them: a second in all. An exiting process holds its
/// ports briefly, and its replacement may start sooner.
const BIND_ATTEMPTS_MAX: usize = 101;
const BIND_PAUSE: Duration = Duration::from_millis(10);

/// Listeners that are bound but do not serve yet.
pub struct BoundListeners {
    pub(super) pending_connections: Option<PendingConnections>,
    /// The runtime that the listeners are registered with; it accepts for all of them.
    pub(super) runtime: Arc<Runtime>,
    pub(super) listeners: Vec<(Arc<Listener>, ListenEndpoint)>,
}

impl BoundListeners {
    /// Lets the client URLs report this state from now on. [`super::serve`] does that otherwise.
    ///
    /// # Errors
    /// If the OS can't start a thread.
    pub fn telling(mut self, state: &SharedMemberState) -> io::Result<Self> {
        self.pending_connections = Some(PendingConnections::open(&self.runtime, &self.listeners, state)?);
        Ok(self)
    }
}

/// A failure to bind. It uses Go's wording, which operators search for.
#[derive(Debug)]
pub struct BindError {
    url: String,
    address: Option<SocketAddr>,
    source: io::Error,
}

impl BindError {
    /// Returns the TCP address, if the cause is that it is already in use.
    pub fn address_in_use(&self) -> Option<SocketAddr> {
        self.address.filter(|_| self.source.kind() == ErrorKind::AddrInUse)
    }
}

impl fmt::Display for BindError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { url, address, source } = self;
        let Some(address) = address else {
            return write!(f, "listen {url}: {source}");
        };
        let reason = match source.kind() {
            ErrorKind::AddrInUse => "address already in use".to_owned(),
            ErrorKind::AddrNotAvailable => "cannot assign requested address".to_owned(),
            ErrorKind::PermissionDenied => "permission denied".to_owned(),
            _ => source.to_string(),
        };
        write!(f, "listen tcp {address}: bind: {reason}")
    }
}

// The message includes the cause, so `source` does not repeat it.
impl std::error::Error for BindError {}

/// Binds every listener.
///
/// # Errors
/// The first bind failure. Listeners that were already bound are closed.
pub fn bind(listen: &ListenConfig, tls: &MemberTls) -> Result<BoundListeners, BindError> {
    let no_runtime = |source| BindError { url: "anywhere".into(), address: None, source };
    let runtime = Builder::new_current_thread().enable_all().thread_name("accept").build().map_err(no_runtime)?;
    let client = if listen.client_http.is_empty() { ListenerRole::Client } else { ListenerRole::Grpc };
    let of = |urls: &[Url], role: ListenerRole| urls.iter().cloned().map(|url| (url, role)).collect::<Vec<_>>();
    let wanted = [
        of(&listen.peer, ListenerRole::Peer),
        of(&listen.client, client),
        of(&listen.client_http, ListenerRole::ClientHttp),
        of(&listen.metrics, ListenerRole::Metrics),
    ];
    let entered = runtime.enter();
    let mut listeners: Vec<(Arc<Listener>, ListenEndpoint)> = Vec::new();
    let mut urls: Vec<Url> = Vec::new();
    let wanted: Vec<_> = wanted.into_iter().flatten().collect();
    let is_ipv6 = |url: &Url| matches!(url.socket_address(), Some(SocketAddr::V6(_)));
    let ipv6_ports: Vec<u16> = wanted.iter().filter(|(url, _)| is_ipv6(url)).map(|(url, _)| url.port()).collect();
    for (url, role) in wanted {
        // A dual-stack wildcard would collide with an IPv6 listener on the same port.
        let is_ipv4_only = ipv6_ports.contains(&url.port());
        let is_secure = matches!(url.scheme(), Scheme::Https | Scheme::Unixs);
        let credentials = if role == ListenerRole::Peer { &tls.peers } else { &tls.clients };
        let credentials = is_secure.then(|| credentials.clone());
        // One port may serve both http:// and https://.
        let is_bound = |other: &Url| url.port() != 0 && other.socket_address() == url.socket_address();
        match urls.iter().position(is_bound).filter(|index| listeners[*index].1.role == role) {
            Some(index) => {
                let endpoint = &mut listeners[index].1;
                endpoint.allows_plain |= !is_secure;
                endpoint.credentials = endpoint.credentials.take().or(credentials);
            }
            None => {
                let endpoint = ListenEndpoint { role, allows_plain: !is_secure, credentials };
                listeners.push((Arc::new(bind_when_free(&url, is_ipv4_only)?), endpoint));
                urls.push(url);
            }
        }
    }
    drop(entered);
    Ok(BoundListeners { pending_connections: None, runtime: Arc::new(runtime), listeners })
}

/// Retries while the port's previous owner exits.
fn bind_when_free(url: &Url, is_ipv4_only: bool) -> Result<Listener, BindError> {
    for _ in 1..BIND_ATTEMPTS_MAX {
        match bind_one(url, is_ipv4_only) {
            Err(error) if error.source.kind() == ErrorKind::AddrInUse => std::thread::sleep(BIND_PAUSE),
            bound => return bound,
        }
    }
    bind_one(url, is_ipv4_only)
}

fn bind_one(url: &Url, is_ipv4_only: bool) -> Result<Listener, BindError> {
    if matches!(url.scheme(), Scheme::Unix | Scheme::Unixs) {
        let error = |source| BindError { url: url.text().to_owned(), address: None, source };
        return Listener::bind_unix(Path::new(url.host())).map_err(error);
    }
    let Some(address) = url.socket_address() else {
        let source =
            io::Error::new(ErrorKind::Unsupported, "only http URLs with an IP address or localhost are served");
        return Err(BindError { url: url.text().to_owned(), address: None, source });
    };
    let error = |source| BindError { url: url.text().to_owned(), address: Some(address), source };
    let wildcard = SocketAddr::from((Ipv6Addr::UNSPECIFIED, address.port()));
    let listener = match address.ip() {
        // As in Go, 0.0.0.0 means all addresses, including IPv6. Some machines have no IPv6.
        IpAddr::V4(ip) if ip.is_unspecified() && !is_ipv4_only => {
            listen_on(wildcard).or_else(|failed| match failed.kind() {
                ErrorKind::AddrInUse => Err(failed),
                _ => listen_on(address),
            })
        }
        _ => listen_on(address),
    };
    listener.map(Listener::Tcp).map_err(error)
}

fn listen_on(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(address) => {
            let socket = TcpSocket::new_v6()?;
            // Set explicitly, since the OS default varies.
            set_ipv6_v6only(&socket, !address.ip().is_unspecified())?;
            socket
        }
    };
    // Allows a restart while old connections are in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_taken_port_is_reported_in_one_line() {
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap();
        let source = io::Error::from(ErrorKind::AddrInUse);
        let error = BindError { url: String::new(), address: Some(address), source };
        assert_eq!(error.to_string(), format!("listen tcp {address}: bind: address already in use"));
    }
}
