//! Checks a peer's source address against the SANs of its certificate, as etcd does.

use std::net::{IpAddr, ToSocketAddrs as _};

use anyhow::{Result, anyhow};

use super::names::AltNames;
use crate::dns;

/// Checks that a SAN matches the address. If no IP SAN does, DNS SANs are looked up, which may take seconds.
///
/// # Errors
/// A message that lists the SANs, when none of them matches.
pub fn check(names: &AltNames, address: IpAddr) -> Result<()> {
    let dns_names = &names.dns;
    let address = address.to_canonical();
    if names.has_address(address) || (names.ips.is_empty() && dns_names.is_empty()) {
        return Ok(());
    }
    // A wildcard can't be resolved, so it needs a reverse lookup of the address. Without a name server, that takes
    // longer than the handshake timeout.
    let is_named = |host: &String| dns_names.iter().any(|name| san_matches(name, host));
    let resolves_to_address = |name: &String| {
        let addresses = (name.as_str(), 0).to_socket_addrs();
        addresses.is_ok_and(|mut found| found.any(|found| found.ip().to_canonical() == address))
    };
    let host = if dns_names.is_empty() { None } else { dns_lookup::lookup_addr(&address).ok() };
    if host.as_ref().is_some_and(is_named)
        || dns_names.iter().filter(|name| !name.starts_with('*')).any(resolves_to_address)
        // The OS returns one name, but a Kubernetes pod has one for each of its services. If the OS finds none, a
        // second query would only delay the next connection.
        || (host.is_some() && dns::lookup_ptr(address).is_ok_and(|hosts| hosts.iter().any(is_named)))
    {
        return Ok(());
    }
    // The start of the message is Go's.
    Err(anyhow!(
        "x509: certificate is valid for {}, not {address}, its source address; add that address as a SAN, or set \
         --peer-skip-client-san-verification",
        names.hosts()
    ))
}

/// Returns true if a DNS SAN matches this host. As in etcd, a wildcard must precede a dot, and matches any number of
/// labels.
fn san_matches(name: &str, host: &str) -> bool {
    match name.strip_prefix('*').filter(|domain| domain.starts_with('.')) {
        Some(domain) => host.ends_with(domain),
        None => host == name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_source_address_must_match_a_san() {
        let check = |addresses: &[&str], names: &[&str]| {
            let mut own = AltNames::default();
            own.dns.extend(names.iter().map(ToString::to_string));
            own.ips.extend(addresses.iter().map(|address| address.parse::<IpAddr>().unwrap()));
            check(&own, "127.0.0.1".parse().unwrap()).map_err(|error| error.to_string())
        };
        assert_eq!(check(&[], &[]), Ok(()), "it names nobody");
        assert_eq!(check(&["10.0.0.1", "127.0.0.1"], &[]), Ok(()));
        assert_eq!(check(&["10.0.0.1"], &["localhost"]), Ok(()));
        let refused = check(&["10.0.0.1"], &["nowhere.invalid"]).unwrap_err();
        assert!(refused.starts_with("x509: certificate is valid for 10.0.0.1, nowhere.invalid, not 127.0.0.1"));
    }

    #[test]
    fn a_wildcard_matches_the_hosts_of_a_domain() {
        let matches = |name| san_matches(name, "m0.etcd.svc");
        assert!(matches("*.etcd.svc") && matches("*.svc") && matches("m0.etcd.svc"));
        assert!(!matches("*.other.svc") && !matches("*") && !matches("*cd.svc"));
    }
}
