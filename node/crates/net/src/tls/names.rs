//! Subject alternative names (SAN): the hosts that they match, and the name constraints that CAs put on them.
//!
//! The rules are Go's. The common name is never a host name, and no constraint applies to it.

use std::net::IpAddr;

use x509_cert::der::{Decode as _, Tag, TagNumber, Tagged as _};
use x509_cert::ext::pkix::constraints::name::GeneralSubtrees;
use x509_cert::ext::pkix::name::GeneralName;

use super::asn1;

/// The most names that a message lists.
const LISTED_MAX: usize = 20;

#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct AltNames {
    pub dns: Vec<String>,
    pub ips: Vec<IpAddr>,
    emails: Vec<String>,
    uris: Vec<String>,
}

#[derive(Clone, Debug)]
pub(super) struct NameConstraints {
    permitted: Subtrees,
    excluded: Subtrees,
    /// A kind of name is constrained that Go does not check, such as a directory name.
    pub(super) has_unknown_kind: bool,
}

#[derive(Clone, Default, Debug)]
struct Subtrees {
    dns: Vec<String>,
    /// Each is an address followed by its mask.
    networks: Vec<Vec<u8>>,
    emails: Vec<String>,
    uris: Vec<String>,
}

impl AltNames {
    /// `None` if the extension is malformed. Other kinds of names are skipped unread.
    pub(super) fn parse(der: &[u8]) -> Option<Self> {
        let mut names = Self::default();
        for name in asn1::sequence(der)? {
            let Tag::ContextSpecific { constructed: false, number: TagNumber(kind) } = name.tag() else { continue };
            let bytes = name.value();
            let text = || String::from_utf8(bytes.to_vec()).ok().filter(|text| text.is_ascii());
            match kind {
                1 => names.emails.push(text()?),
                2 => names.dns.push(text()?),
                6 => names.uris.push(text().filter(|uri| uri_host(uri).is_some())?),
                7 => names.ips.push(match bytes.len() {
                    4 => <[u8; 4]>::try_from(bytes).ok()?.into(),
                    _ => <[u8; 16]>::try_from(bytes).ok()?.into(),
                }),
                _ => {}
            }
        }
        Some(names)
    }

    pub(super) fn count(&self) -> usize {
        self.dns.len() + self.ips.len() + self.emails.len() + self.uris.len()
    }

    pub(super) fn has_address(&self, address: IpAddr) -> bool {
        self.ips.iter().any(|ip| ip.to_canonical() == address.to_canonical())
    }

    /// Returns true if a SAN matches this host name or IP address.
    pub(super) fn matches_host(&self, host: &str) -> bool {
        let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        match bare.parse() {
            Ok(address) => self.has_address(address),
            Err(_) => self.dns.iter().any(|pattern| pattern_matches(pattern, host)),
        }
    }

    /// Lists the addresses and DNS names for a message.
    pub(super) fn hosts(&self) -> String {
        let hosts = self.ips.iter().map(ToString::to_string).chain(self.dns.iter().cloned());
        let listed = hosts.take(LISTED_MAX).collect::<Vec<_>>().join(", ");
        match self.ips.len() + self.dns.len() {
            0 => "no host (it has no SAN, and the common name does not count)".to_owned(),
            1..=LISTED_MAX => listed,
            count => format!("{listed} and {} more", count - LISTED_MAX),
        }
    }
}

/// A wildcard must be the whole first label, and matches one label. A pattern that is not a host name matches only
/// itself.
fn pattern_matches(pattern: &str, host: &str) -> bool {
    let relative = host.strip_suffix('.').unwrap_or(host);
    match pattern.strip_prefix("*.") {
        Some(domain) if is_host_name(domain) && is_host_name(relative) => {
            relative.split_once('.').is_some_and(|(_, parent)| parent.eq_ignore_ascii_case(domain))
        }
        _ if is_host_name(pattern) && is_host_name(relative) => pattern.eq_ignore_ascii_case(relative),
        _ => !relative.is_empty() && pattern.eq_ignore_ascii_case(host),
    }
}

fn is_host_name(name: &str) -> bool {
    let is_valid_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    name.split('.').all(|label| !label.is_empty() && !label.starts_with('-') && label.bytes().all(is_valid_byte))
}

impl NameConstraints {
    /// `None` if the extension is malformed or empty.
    pub(super) fn parse(der: &[u8]) -> Option<Self> {
        let raw = x509_cert::ext::pkix::NameConstraints::from_der(der).ok()?;
        let [permitted, excluded] = [raw.permitted_subtrees, raw.excluded_subtrees].map(Option::unwrap_or_default);
        let count = permitted.len() + excluded.len();
        let (permitted, excluded) = (Subtrees::parse(permitted)?, Subtrees::parse(excluded)?);
        let has_unknown_kind = permitted.count() + excluded.count() < count;
        (count > 0).then_some(Self { permitted, excluded, has_unknown_kind })
    }

    pub(super) fn count(&self) -> usize {
        self.permitted.count() + self.excluded.count()
    }

    /// Returns the first name that is not allowed. A name that cannot be parsed is never allowed.
    pub(super) fn first_violation(&self, names: &AltNames) -> Option<String> {
        let ip = names.ips.iter().find(|ip| !self.allows_ip(**ip)).map(ToString::to_string);
        let dns = names.dns.iter().find(|name| !self.allows_domain(name, |subtrees| &subtrees.dns));
        let uri = names.uris.iter().find(|uri| !self.allows_uri(uri));
        let email = names.emails.iter().find(|email| !self.allows_email(email));
        ip.or_else(|| dns.or(uri).or(email).cloned())
    }

    fn allows_ip(&self, ip: IpAddr) -> bool {
        let octets = match ip {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        };
        let contains = |network: &Vec<u8>| {
            let (base, mask) = network.split_at(network.len() / 2);
            base.len() == octets.len() && (0..base.len()).all(|at| (base[at] ^ octets[at]) & mask[at] == 0)
        };
        let (permitted, excluded) = (&self.permitted.networks, &self.excluded.networks);
        (permitted.is_empty() || permitted.iter().any(contains)) && !excluded.iter().any(contains)
    }

    fn allows_domain(&self, name: &str, kind: fn(&Subtrees) -> &Vec<String>) -> bool {
        let (permitted, excluded) = (kind(&self.permitted), kind(&self.excluded));
        is_domain(name)
            && (permitted.is_empty() || permitted.iter().any(|subtree| is_within(name, subtree)))
            && !excluded.iter().any(|subtree| may_be_within(name, subtree))
    }

    fn allows_uri(&self, uri: &str) -> bool {
        let is_name = |host: &&str| !host.is_empty() && !host.starts_with('[') && host.parse::<IpAddr>().is_err();
        uri_host(uri).filter(is_name).is_some_and(|host| self.allows_domain(host, |subtrees| &subtrees.uris))
    }

    fn allows_email(&self, email: &str) -> bool {
        let Some((local, domain)) = mailbox(email) else { return false };
        let covers = |subtree: &str, test: fn(&str, &str) -> bool| match mailbox(subtree) {
            Some((user, host)) => user == local && host.eq_ignore_ascii_case(domain),
            None => test(domain, subtree),
        };
        let (permitted, excluded) = (&self.permitted.emails, &self.excluded.emails);
        (permitted.is_empty() || permitted.iter().any(|subtree| covers(subtree, is_within)))
            && !excluded.iter().any(|subtree| covers(subtree, may_be_within))
    }
}

impl Subtrees {
    fn parse(list: GeneralSubtrees) -> Option<Self> {
        let mut subtrees = Self::default();
        let is_subtree = |name: &str| name != "." && is_domain(name.strip_prefix('.').unwrap_or(name));
        for subtree in list {
            let is_valid = match subtree.base {
                GeneralName::DnsName(name) => {
                    subtrees.dns.push(name.to_string());
                    is_subtree(name.as_str())
                }
                GeneralName::UniformResourceIdentifier(name) => {
                    subtrees.uris.push(name.to_string());
                    is_subtree(name.as_str()) && name.as_str().parse::<IpAddr>().is_err()
                }
                GeneralName::Rfc822Name(name) => {
                    subtrees.emails.push(name.to_string());
                    let name = name.as_str();
                    if name.contains('@') { mailbox(name).is_some() } else { is_subtree(name) }
                }
                GeneralName::IpAddress(network) => {
                    subtrees.networks.push(network.as_bytes().to_vec());
                    is_network(network.as_bytes())
                }
                _ => true,
            };
            is_valid.then_some(())?;
        }
        Some(subtrees)
    }

    fn count(&self) -> usize {
        self.dns.len() + self.networks.len() + self.emails.len() + self.uris.len()
    }
}

/// Returns true if these bytes are an address and a mask whose ones all come first.
fn is_network(bytes: &[u8]) -> bool {
    let mask = &bytes[bytes.len() / 2..];
    let mut bits =
        mask.iter().flat_map(|byte| (0..8).rev().map(move |bit| (byte >> bit) & 1)).skip_while(|bit| *bit == 1);
    matches!(bytes.len(), 8 | 32) && bits.all(|bit| bit == 0)
}

/// Returns true if a name can be compared with constraints: it is empty, or has only labels of visible ASCII.
fn is_domain(name: &str) -> bool {
    name.is_empty()
        || name.split('.').all(|label| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic()))
}

/// `a.test` covers itself and the names below it, `.a.test` only those below it, and the empty subtree all names.
fn is_within(name: &str, subtree: &str) -> bool {
    let Some((head, tail)) = name.len().checked_sub(subtree.len()).map(|at| name.split_at(at)) else { return false };
    let is_at_label = head.is_empty() || head.ends_with('.') || subtree.is_empty() || subtree.starts_with('.');
    is_at_label && tail.eq_ignore_ascii_case(subtree)
}

/// Returns true if a name is within a subtree, or is a wildcard that could match a name in it.
fn may_be_within(name: &str, subtree: &str) -> bool {
    let parents = name.split_once('.').zip(subtree.split_once('.'));
    is_within(name, subtree)
        || (name.starts_with('*') && parents.is_some_and(|((_, one), (_, other))| one.eq_ignore_ascii_case(other)))
}

/// Splits an email address into its local part, without quoting, and its domain.
fn mailbox(address: &str) -> Option<(String, &str)> {
    let quoted = address.strip_prefix('"');
    let mut characters = quoted.unwrap_or(address).chars();
    let mut local = String::new();
    loop {
        match (characters.next()?, quoted.is_some()) {
            ('\\', _) => local.push(characters.next()?),
            ('"', true) => break characters.next().filter(|character| *character == '@').map(drop)?,
            ('@', false) => break local.split('.').all(|atom| !atom.is_empty()).then_some(())?,
            ('\0' | '\t' | '\n' | '\r', true) => return None,
            (character, false) if !character.is_ascii_graphic() || "\"(),:;<>[]".contains(character) => return None,
            (character, _) => local.push(character),
        }
    }
    Some((local, characters.as_str())).filter(|(_, domain)| is_domain(domain))
}

/// The host of a URI without its port. Empty if the URI has no host, and `None` if it is malformed.
fn uri_host(uri: &str) -> Option<&str> {
    let is_escape = |after: &str| after.get(..2).is_some_and(|hex| hex.bytes().all(|byte| byte.is_ascii_hexdigit()));
    let is_scheme = |scheme: &str| {
        scheme.starts_with(|character: char| character.is_ascii_alphabetic())
            && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
    };
    (!uri.bytes().any(|byte| byte.is_ascii_control())).then_some(())?;
    let uri = uri.split(['#', '?']).next()?;
    let rest = match uri.split_once(':') {
        Some((scheme, rest)) if is_scheme(scheme) && !rest.starts_with('/') => return Some(""),
        Some((scheme, rest)) if is_scheme(scheme) => rest,
        Some((before, _)) if !before.contains('/') => return None,
        _ => uri,
    };
    rest.split('%').skip(1).all(is_escape).then_some(())?;
    let Some(rest) = rest.strip_prefix("//") else { return Some("") };
    let host_and_port = rest.split('/').next()?.rsplit('@').next()?;
    let (host, port) =
        host_and_port.rsplit_once(':').filter(|(_, port)| !port.contains(']')).unwrap_or((host_and_port, ""));
    let is_valid = is_domain(host_and_port)
        && !host.contains(['\\', '^', '`', '{', '|', '}'])
        && port.bytes().all(|byte| byte.is_ascii_digit());
    is_valid.then_some(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_matched_as_go_matches_them() {
        for (pattern, host, expected) in [
            ("*.etcd", "m0.etcd", true),
            ("*.ETCD", "M0.etcd.", true),
            ("*.etcd", "*.etcd", true),
            ("etcd_0.local", "etcd_0.local", true),
            ("m0.etcd.", "m0.etcd.", true),
            ("m0.etcd.", "m0.etcd", false),
            ("*.etcd", "etcd", false),
            ("*.etcd", "a.m0.etcd", false),
            ("m*.etcd", "m0.etcd", false),
            ("*.*", "m0.etcd", false),
            ("*", "etcd", false),
            ("127.0.0.1", "127.0.0.1", false),
            ("", "", false),
        ] {
            let names = AltNames { dns: vec![pattern.to_owned()], ..AltNames::default() };
            assert_eq!(names.matches_host(host), expected, "{pattern} for {host}");
        }
        let ips = ["::1", "::ffff:10.0.0.1"].map(|ip| ip.parse().unwrap()).to_vec();
        let names = AltNames { ips, ..AltNames::default() };
        assert!(names.matches_host("[::1]") && names.matches_host("10.0.0.1") && !names.matches_host("10.0.0.2"));
    }
}
