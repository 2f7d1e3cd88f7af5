//! The owner of a job: the client whose share it uses, and the connection within that share.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use crate::service::caller::Caller;

/// The client and the connection that a job is done for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct JobOwner {
    pub(super) client: ClientId,
    pub(super) connection: SocketAddr,
}

/// The holder of one share. `kuorum top` shows a caller by the same three parts: user, certificate and address.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum ClientId {
    /// A user, or the common name of a certificate. These are one kind, because a certificate logs in the user of its
    /// name. Otherwise its holder could add an invalid token, and get a second share.
    Name(Arc<str>),
    /// An IP address. Listeners report IPv4-mapped addresses as IPv4, and all Unix sockets as 0.0.0.0.
    Address(IpAddr),
    /// This member and its peers.
    Cluster,
}

impl JobOwner {
    /// The owner of the jobs that this member does for itself and for its peers.
    pub(crate) const CLUSTER: Self =
        Self { client: ClientId::Cluster, connection: SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0) };

    /// The owner of work that comes before authentication: the name in the caller's certificate, else its address.
    pub(crate) fn of_connection(caller: &Caller) -> Self {
        match caller.certificate.as_deref() {
            Some("") | None => Self { client: ClientId::Address(caller.peer.ip()), connection: caller.peer },
            Some(name) => Self::named(name, caller),
        }
    }

    pub(in crate::service) fn named(name: &str, caller: &Caller) -> Self {
        Self { client: ClientId::Name(name.into()), connection: caller.peer }
    }

    /// A connection from the loopback address 127.0.0.`host`.
    #[cfg(test)]
    pub(crate) fn loopback(host: u8, port: u16) -> Self {
        Self::of_connection(&Caller::anonymous(([127, 0, 0, host], port).into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(address: [u8; 4], port: u16, certificate: Option<&str>) -> ClientId {
        let mut caller = Caller::anonymous((address, port).into());
        caller.certificate = certificate.map(str::to_owned);
        JobOwner::of_connection(&caller).client
    }

    #[test]
    fn a_certificate_with_a_name_comes_before_the_address() {
        let here = [127, 0, 0, 1];
        let there = [127, 0, 0, 2];
        assert_eq!(client(here, 1, Some("ann")), client(there, 2, Some("ann")));
        assert_ne!(client(here, 1, Some("ann")), client(here, 2, Some("bob")));
        assert_eq!(client(here, 1, Some("")), client(here, 2, None));
        assert_ne!(client(here, 1, Some("")), client(there, 1, Some("")));
        assert_ne!(client(there, 1, Some("127.0.0.1")), client(here, 1, None));
    }

    #[test]
    fn unix_sockets_do_not_use_the_share_of_the_cluster() {
        assert_ne!(client([0, 0, 0, 0], 0, None), JobOwner::CLUSTER.client);
    }
}
