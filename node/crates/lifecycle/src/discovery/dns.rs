//! DNS discovery by SRV records: `_etcd-server-ssl._tcp` for members with TLS, `_etcd-server._tcp` for the others.

use std::collections::BTreeSet;
use std::net::{SocketAddr, ToSocketAddrs as _};

use anyhow::{Result, anyhow, bail};
use kuorum_base::warn;
use kuorum_config::{DnsConfig, Scheme, Url};
use kuorum_net::dns;

/// The SRV service names, each with the URL scheme that it implies.
const SERVICES: [(&str, &str); 2] = [("etcd-server-ssl", "https"), ("etcd-server", "http")];

/// The target of an SRV record, with the addresses that its host resolves to.
struct SrvMember {
    scheme: &'static str,
    host_port: String,
    addresses: Vec<SocketAddr>,
}

/// Looks up the members, and returns them in the format of `--initial-cluster`. `name` and `own_urls` are this
/// member's.
///
/// # Errors
/// If there is no SRV record, or none resolves to this member.
pub(super) fn members(dns: &DnsConfig, name: &str, own_urls: &[Url]) -> Result<String> {
    let suffix = if dns.service.is_empty() { String::new() } else { format!("-{}", dns.service) };
    let mut records = Vec::new();
    let mut last_error = None;
    for (service, scheme) in SERVICES {
        let query = format!("_{service}{suffix}._tcp.{}", dns.domain);
        match dns::lookup_srv(&query) {
            Ok(targets) => {
                records.extend(targets.iter().filter_map(|(host, port)| SrvMember::new(scheme, host, *port)));
            }
            Err(error) => last_error = Some(anyhow::Error::from(error).context(query)),
        }
    }
    if records.is_empty() {
        let cause = last_error.unwrap_or_else(|| anyhow!("no SRV record resolves to an address"));
        return Err(cause.context(format!("--discovery-srv: no member was found in the domain {}", dns.domain)));
    }

    let mut own_addresses = Vec::new();
    // The URL of a Unix socket has port 0.
    for url in own_urls.iter().filter(|url| url.port() != 0) {
        for address in resolve(url.host(), url.port()) {
            own_addresses.push((address, url.scheme()));
        }
    }
    initial_cluster(&records, name, &own_addresses)
}

impl SrvMember {
    /// Resolves the target of an SRV record. Returns `None` for a host without an address, which etcd skips too.
    fn new(scheme: &'static str, host: &str, port: u16) -> Option<Self> {
        let host_port = format!("{host}:{port}");
        let addresses = resolve(host, port);
        if addresses.is_empty() {
            warn!("an SRV record names a host without an address", record = host_port);
            return None;
        }
        Some(Self { scheme, host_port, addresses })
    }
}

/// Returns the addresses of a host, or none if the lookup fails.
fn resolve(host: &str, port: u16) -> Vec<SocketAddr> {
    match (host, port).to_socket_addrs() {
        Ok(addresses) => addresses.collect(),
        Err(_) => Vec::new(),
    }
}

/// Formats SRV records as a value of `--initial-cluster`. Records carry no names, so the one with this member's
/// address and scheme gets `name`, and the others get numbers.
///
/// # Errors
/// If no record has this member's address and scheme.
fn initial_cluster(records: &[SrvMember], name: &str, own_addresses: &[(SocketAddr, Scheme)]) -> Result<String> {
    let mut entries = BTreeSet::new();
    let mut has_own_record = false;
    for (number, SrvMember { scheme, host_port, addresses }) in records.iter().enumerate() {
        let Some((_, own_scheme)) = own_addresses.iter().find(|(address, _)| addresses.contains(address)) else {
            entries.insert(format!("{number}={scheme}://{host_port}"));
            continue;
        };

        let uses_tls = *own_scheme == Scheme::Https;
        let record_uses_tls = *scheme == "https";
        if uses_tls == record_uses_tls {
            has_own_record = true;
            entries.insert(format!("{name}={scheme}://{host_port}"));
        } else {
            // The other service may have a record with the right scheme.
            warn!(
                "an SRV record of this member is ignored: its scheme (http or https) differs from that of \
                 --initial-advertise-peer-urls",
                record = host_port
            );
        }
    }

    if !has_own_record {
        let urls: Vec<_> = records.iter().map(|record| format!("{}://{}", record.scheme, record.host_port)).collect();
        bail!(
            "cannot find local etcd member {name:?} in SRV records: they name {}. Set --initial-advertise-peer-urls to \
             one of these URLs",
            urls.join(", ")
        );
    }
    Ok(Vec::from_iter(entries).join(","))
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
        let listed = |address: &str, scheme| initial_cluster(&records[..], "me", &[(address.parse().unwrap(), scheme)]);
        let at_b = listed("10.0.0.2:2380", Scheme::Https).unwrap();
        assert_eq!(at_b, "0=https://a.example:2380,me=https://b.example:2380");
        for (address, scheme) in [("10.0.0.1:2380", Scheme::Http), ("10.0.0.2:2381", Scheme::Https)] {
            let refused = listed(address, scheme).unwrap_err().to_string();
            assert!(refused.starts_with("cannot find local etcd member \"me\" in SRV records"), "{refused}");
        }
    }
}
