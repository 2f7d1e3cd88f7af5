//! Which HTTP proxy a server is reached through, by the rules of Go and of the AWS SDK for Go.
//!
//! `HTTPS_PROXY` is for `https://` and `HTTP_PROXY` for `http://`. Neither applies to loopback or to what `NO_PROXY`
//! lists. A proxy in the credentials file overrides all three. The URL of a proxy may hold a password, so no message
//! repeats it.

use std::net::IpAddr;

use ureq::unversioned::transport::{Buffers, ConnectionDetails, Connector, NextTimeout, Transport};
use ureq::{Proxy, ProxyProtocol};

use crate::EnvLookup;
use crate::base_url::BaseUrl;
use crate::error::ConfigError;

/// The value of `proxy` that turns the environment's proxies off.
pub(crate) const NONE: &str = "none";

/// Chooses the proxy for a server. `configured` is the `proxy` of its credentials.
pub(crate) fn choose(
    server: &BaseUrl,
    configured: Option<&str>,
    env: EnvLookup<'_>,
) -> Result<Option<Proxy>, ConfigError> {
    if let Some(configured) = configured {
        return (configured != NONE).then(|| parse("proxy", configured)).transpose();
    }
    let either = |name: &str| env(name).or_else(|| env(&name.to_ascii_lowercase()));
    let exceptions = either("NO_PROXY").unwrap_or_default().to_ascii_lowercase();
    if server.is_loopback() || exceptions.split([',', ' ']).any(|entry| covers(entry, server)) {
        return Ok(None);
    }
    let name = if server.scheme() == "https" { "HTTPS_PROXY" } else { "HTTP_PROXY" };
    either(name).map(|url| parse(name, &url)).transpose()
}

/// Reads the URL of a proxy. Without a scheme it is `http://`.
pub(crate) fn parse(name: &str, url: &str) -> Result<Proxy, ConfigError> {
    let is_http = |proxy: &Proxy| matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https);
    let proxy = Proxy::new(url).ok().filter(is_http);
    proxy.ok_or_else(|| {
        ConfigError::Invalid(format!(
            "{name} must be http://[USER:PASSWORD@]HOST:PORT or https://...; SOCKS is not supported"
        ))
    })
}

/// Returns whether an entry of `NO_PROXY` covers a server: `*`, a CIDR range, or an address or domain with an optional
/// port.
fn covers(entry: &str, server: &BaseUrl) -> bool {
    let address = server.host().parse::<IpAddr>().ok();
    if let Some((network, bits)) = entry.split_once('/') {
        return address.is_some_and(|address| is_in_range(address, network, bits).unwrap_or(false));
    }
    let (host, port) = match entry.rsplit_once(':') {
        Some((host, port)) if entry.parse::<IpAddr>().is_err() && !entry.ends_with(']') => (host, Some(port)),
        _ => (entry, None),
    };
    let host = host.trim_matches(['[', ']']).trim_end_matches('.');
    let is_host = match (address, host.trim_start_matches('*')) {
        _ if host == "*" => true,
        (Some(address), _) => host.parse() == Ok(address),
        (None, subdomains) if subdomains.starts_with('.') => server.host().ends_with(subdomains),
        (None, domain) => server.host() == domain || server.host().ends_with(&format!(".{domain}")),
    };
    is_host && port.is_none_or(|port| port.parse() == Ok(server.port()))
}

fn is_in_range(address: IpAddr, network: &str, bits: &str) -> Option<bool> {
    let common = match (address, network.parse().ok()?) {
        (IpAddr::V4(one), IpAddr::V4(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
        (IpAddr::V6(one), IpAddr::V6(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
        _ => return None,
    };
    Some(common >= bits.parse::<u32>().ok()?)
}

/// Puts `http://HOST` before the path in each request line, as a proxy wants it for plain HTTP. ureq would use CONNECT,
/// which proxies such as Squid allow for port 443 only.
#[derive(Debug)]
pub(crate) struct AbsoluteForm(pub(crate) String);

#[derive(Debug)]
pub(crate) struct Forwarded<T> {
    inner: T,
    origin: String,
    /// Whether the next output begins a request. It does after each response.
    is_at_start: bool,
}

impl<T: Transport> Connector<T> for AbsoluteForm {
    type Out = Forwarded<T>;

    fn connect(&self, _: &ConnectionDetails<'_>, chained: Option<T>) -> Result<Option<Forwarded<T>>, ureq::Error> {
        Ok(chained.map(|inner| Forwarded { inner, origin: self.0.clone(), is_at_start: true }))
    }
}

impl<T: Transport> Transport for Forwarded<T> {
    fn buffers(&mut self) -> &mut dyn Buffers {
        self.inner.buffers()
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), ureq::Error> {
        if !std::mem::take(&mut self.is_at_start) {
            return self.inner.transmit_output(amount, timeout);
        }
        let output = self.inner.buffers().output();
        let (method, rest) =
            output[..amount].split_at(output[..amount].iter().take_while(|byte| **byte != b'/').count());
        let (head, capacity) = ([method, self.origin.as_bytes(), rest].concat(), output.len());
        head.chunks(capacity).try_for_each(|chunk| {
            self.inner.buffers().output()[..chunk.len()].copy_from_slice(chunk);
            self.inner.transmit_output(chunk.len(), timeout)
        })
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, ureq::Error> {
        self.is_at_start = true;
        self.inner.await_input(timeout)
    }

    fn is_open(&mut self) -> bool {
        self.inner.is_open()
    }

    fn is_tls(&self) -> bool {
        self.inner.is_tls()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The host of the proxy that is chosen. Nothing is sent.
    fn check(url: &str, configured: Option<&str>, set: &[(&str, &str)]) -> Result<Option<String>, ConfigError> {
        let env = |name: &str| set.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned());
        Ok(choose(&BaseUrl::parse(url).unwrap(), configured, &env)?.map(|proxy| proxy.host().to_owned()))
    }

    #[test]
    fn each_scheme_has_its_variable_and_the_file_overrides_both() {
        let set = [("HTTPS_PROXY", "http://secure:1"), ("https_proxy", "http://small:1"), ("http_proxy", "plain:1")];
        for (url, configured, expected) in [
            ("https://s3.example", None, Some("secure")),
            ("http://s3.example", None, Some("plain")),
            ("http://127.0.0.2:9000", None, None),
            ("https://localhost", None, None),
            ("https://s3.example", Some("none"), None),
            ("http://[::1]", Some("https://own:1"), Some("own")),
        ] {
            assert_eq!(check(url, configured, &set).unwrap().as_deref(), expected, "{url}");
        }
        assert_eq!(check("https://s3.example", None, &set[2..]).unwrap(), None);
        let refused =
            check("https://s3.example", None, &[("HTTPS_PROXY", "socks5://a:s3cret@b:1")]).unwrap_err().to_string();
        assert!(refused.starts_with("HTTPS_PROXY must be") && !refused.contains("s3cret"), "{refused}");
    }

    #[test]
    fn no_proxy_names_domains_addresses_ranges_and_ports() {
        for (list, covered, other) in [
            ("other, Example.com", "example.com", "myexample.com"),
            ("example.com,", "s3.example.com", "example.com.cn"),
            (".example.com", "s3.example.com", "example.com"),
            ("*.example.com", "a.b.example.com", "example.com"),
            ("minio:9000", "minio:9000", "minio"),
            ("10.0.0.0/8", "10.200.0.1", "11.0.0.1"),
            ("10.0.0.1", "10.0.0.1:9000", "110.0.0.1"),
            ("fd00::/8", "[fd12::1]", "[fe00::1]"),
            ("fd00::1", "[fd00:0::1]", "[fd00::2]"),
            ("[fd00::1]:443", "[fd00::1]", "[fd00::1]:444"),
        ] {
            let set = [("HTTPS_PROXY", "proxy:1"), ("no_proxy", list)];
            let is_direct = |host: &str| check(&format!("https://{host}"), None, &set).unwrap().is_none();
            assert!(is_direct(covered) && !is_direct(other), "{list}");
        }
        assert_eq!(check("https://a", None, &[("HTTPS_PROXY", "proxy:1"), ("NO_PROXY", "*")]).unwrap(), None);
    }
}
