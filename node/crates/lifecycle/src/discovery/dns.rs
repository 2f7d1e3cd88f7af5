//! DNS discovery by SRV records: `_etcd-server-ssl._tcp` for members with TLS, `_etcd-server._tcp` for the others.

use std::collections::BTreeSet;
use std::net::{SocketAddr, ToSocketAddrs as _};

use anyhow::{Result, anyhow, bail};
use kuorum_base::warn;
use kuorum_config::{DnsConfig, Scheme, Url};
use kuorum_net::dns;

/// The SRV service names, each with the URL scheme that it implies.
const SERVICES: [(&str, &str); 2] = [("etcd-server-ssl", "https"), ("etcd-server", "http")];

struct SrvMember {
    scheme: &'static str,
    host_port: String,
    addresses: Vec<SocketAddr>,
}

/// Looks up the members. Returns them in the format of `--initial-cluster`.
///
/// # Errors
/// If there is no SRV record, or none resolves to this member.
pub(super) fn members(dns: &DnsConfig, name: &str, own: &[Url]) -> Result<String> {
    let mut found = Vec::new();
    let mut last = None;
    for (service, scheme) in SERVICES {
        let suffix = if dns.service.is_empty() { String::new() } else { format!("-{}", dns.service) };
        let query = format!("_{service}{suffix}._tcp.{}", dns.domain);
        match dns::lookup_srv(&query) {
            Ok(targets) => found.extend(targets.iter().filter_map(|(host, port)| SrvMember::new(scheme, host, *port))),
            Err(error) => last = Some(anyhow::Error::from(error).context(query)),
        }
    }
    if found.is_empty() {
        let reason = last.unwrap_or_else(|| anyhow!("no SRV record resolves to an address"));
        return Err(reason.context(format!("--discovery-srv: no member is found below {}", dns.domain)));
    }
    let mut own_addresses = Vec::new();
    for url in own.iter().filter(|url| url.port() != 0) {
        own_addresses.extend(lookup(url.host(), url.port()).into_iter().map(|address| (address, url.scheme())));
    }
    listed(&found, name, &own_addresses)
}

impl SrvMember {
    /// `None` for a host without an address, as in etcd.
    fn new(scheme: &'static str, host: &str, port: u16) -> Option<Self> {
        let (host_port, addresses) = (format!("{host}:{port}"), lookup(host, port));
        if addresses.is_empty() {
            warn!("an SRV record names a host without an address", record = host_port);
            return None;
        }
        Some(Self { scheme, host_port, addresses })
    }
}

fn lookup(host: &str, port: u16) -> Vec<SocketAddr> {
    (host, port).to_socket_addrs().map_or_else(|_| Vec::new(), Iterator::collect)
}

/// Names the members, since SRV records carry no names. This member is identified by its address.
fn listed(found: &[SrvMember], name: &str, own: &[(SocketAddr, Scheme)]) -> Result<String> {
    let mut listed = BTreeSet::new();
    let mut has_own = false;
    for (number, SrvMember { scheme, host_port, addresses }) in found.iter().enumerate() {
        let own = own.iter().find(|(address, _)| addresses.contains(address));
        let is_secure = *scheme == "https";
        match own {
            None => drop(listed.insert(format!("{number}={scheme}://{host_port}"))),
            Some((_, own)) if (*own == Scheme::Https) == is_secure => {
                has_own = true;
                listed.insert(format!("{name}={scheme}://{host_port}"));
            }
            // The other service may have a record with the right scheme.
            Some(_) => {
                warn!("an SRV record has another scheme than --initial-advertise-peer-urls", record = host_port)
            }
        }
    }
    if !has_own {
        bail!(
            "cannot find local etcd member {name:?} in SRV records: they name {}; --initial-advertise-peer-urls has to \
             lead to one of these addresses, with its scheme",
            found.iter().map(|found| format!("{}://{}", found.scheme, found.host_port)).collect::<Vec<_>>().join(", ")
        );
    }
    Ok(listed.into_iter().collect::<Vec<_>>().join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(scheme: &'static str, host: &str, address: &str) -> SrvMember {
        SrvMember { scheme, host_port: format!("{host}:2380"), addresses: vec![address.parse().unwrap()] }
    }

    #[test]
    fn a_member_knows_itself_by_its_address_and_scheme() {
        let records = [
            found("https", "a.example", "10.0.0.1:2380"),
            found("https", "b.example", "10.0.0.2:2380"),
            found("http", "b.example", "10.0.0.2:2380"),
        ];
        let listed = |address: &str, scheme| listed(&records[..], "me", &[(address.parse().unwrap(), scheme)]);
        let at_b = listed("10.0.0.2:2380", Scheme::Https).unwrap();
        assert_eq!(at_b, "0=https://a.example:2380,me=https://b.example:2380");
        for (address, scheme) in [("10.0.0.1:2380", Scheme::Http), ("10.0.0.2:2381", Scheme::Https)] {
            let refused = listed(address, scheme).unwrap_err().to_string();
            assert!(refused.starts_with("cannot find local etcd member \"me\" in SRV records"), "{refused}");
        }
    }
}
