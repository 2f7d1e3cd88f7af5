//! Whether a certificate that names hosts comes from one of them, as etcd checks it between members.

use std::net::{IpAddr, ToSocketAddrs as _};

use super::names::AltNames;
use crate::dns;

/// Asks the name server where the certificate names hosts and no addresses, and so may take seconds.
///
/// # Errors
/// A sentence with the names, when none of them is this address.
pub fn check(names: &AltNames, address: IpAddr) -> Result<(), String> {
    let dns_names = &names.dns;
    let address = address.to_canonical();
    if names.has_address(address) || (names.ips.is_empty() && dns_names.is_empty()) {
        return Ok(());
    }
    // A wildcard can't be looked up, so the names of the address are asked for. Where there is no name server, that takes longer
    // than a handshake may.
    let is_named = |host: &String| dns_names.iter().any(|name| is_name_of(name, host));
    let leads_here = |name: &String| {
        let addresses = (name.as_str(), 0).to_socket_addrs();
        addresses.is_ok_and(|mut found| found.any(|found| found.ip().to_canonical() == address))
    };
    let host = if dns_names.is_empty() { None } else { dns_lookup::lookup_addr(&address).ok() };
    if host.as_ref().is_some_and(is_named)
        || dns_names.iter().filter(|name| !name.starts_with('*')).any(leads_here)
        // The system tells one name, and a pod of Kubernetes has one for each of its services. Where it finds none, asking again would
        // only take time from the next who connects.
        || (host.is_some() && dns::names_of(address).is_ok_and(|hosts| hosts.iter().any(is_named)))
    {
        return Ok(());
    }
    // The first words are Go's.
    Err(format!(
        "x509: certificate is valid for {}, not {address}, from where it calls; name that address in it, or set \
         --peer-skip-client-san-verification",
        names.hosts()
    ))
}

/// Whether a name in a certificate stands for this host. A wildcard stands for any beginning, and only before a dot, as in etcd.
fn is_name_of(name: &str, host: &str) -> bool {
    match name.strip_prefix('*').filter(|domain| domain.starts_with('.')) {
        Some(domain) => host.ends_with(domain),
        None => host == name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_comes_from_where_it_says() {
        let check = |addresses: &[&str], names: &[&str]| {
            let mut own = AltNames::default();
            own.dns.extend(names.iter().map(ToString::to_string));
            own.ips.extend(addresses.iter().map(|address| address.parse::<IpAddr>().unwrap()));
            check(&own, "127.0.0.1".parse().unwrap())
        };
        assert_eq!(check(&[], &[]), Ok(()), "it names nobody");
        assert_eq!(check(&["10.0.0.1", "127.0.0.1"], &[]), Ok(()));
        assert_eq!(check(&["10.0.0.1"], &["localhost"]), Ok(()));
        let refused = check(&["10.0.0.1"], &["nowhere.invalid"]).unwrap_err();
        assert!(refused.starts_with("x509: certificate is valid for 10.0.0.1, nowhere.invalid, not 127.0.0.1"));
    }

    #[test]
    fn a_wildcard_stands_for_the_hosts_of_a_domain() {
        let stands_for = |name| is_name_of(name, "m0.etcd.svc");
        assert!(stands_for("*.etcd.svc") && stands_for("*.svc") && stands_for("m0.etcd.svc"));
        assert!(!stands_for("*.other.svc") && !stands_for("*") && !stands_for("*cd.svc"));
    }
}
