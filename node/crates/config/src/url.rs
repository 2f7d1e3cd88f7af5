//! The URLs of listeners and members: scheme, host and port, nothing else.
//!
//! The rules and error messages are those of etcd's `types.NewURLs`. A host is never resolved: `localhost` means
//! 127.0.0.1, and every other host of a listener must be an IP address.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use kuorum_base::logging::FieldValue;

/// The URL schemes that etcd accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scheme {
    Http,
    Https,
    Unix,
    Unixs,
}

/// One URL as the operator wrote it, and its parts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Url {
    /// First, so that URLs sort by their text as etcd sorts them.
    text: String,
    scheme: Scheme,
    host: String,
    port: u16,
}

impl Url {
    pub fn text(&self) -> &str {
        &self.text
    }

    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// Without the brackets of an IPv6 address; for a unix socket everything after the scheme.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// 0 for unix sockets.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The address to bind or dial. `None` for a host name other than `localhost`, and for unix sockets.
    pub fn socket_address(&self) -> Option<SocketAddr> {
        if matches!(self.scheme, Scheme::Unix | Scheme::Unixs) {
            return None;
        }
        let ip = match self.host.as_str() {
            "localhost" => IpAddr::V4(Ipv4Addr::LOCALHOST),
            // An empty host yields `None`. Go would listen on every address, but etcd refuses it first.
            host => host.parse().ok()?,
        };
        Some(SocketAddr::new(ip, self.port))
    }

    /// Returns true if two URLs name the same endpoint. `localhost` and 127.0.0.1 count as one host.
    pub fn is_same_endpoint(&self, other: &Self) -> bool {
        let is_same_address = self.socket_address().is_some_and(|address| other.socket_address() == Some(address));
        self.text == other.text || (self.scheme == other.scheme && is_same_address)
    }

    pub fn parse(text: &str) -> Result<Self, String> {
        Self::read(text).map_err(|error| error.to_string())
    }

    /// Parses a URL with a typed error. [`Url::parse`] is public, so its error must stay a `String`.
    pub(super) fn read(text: &str) -> Result<Self, UrlError> {
        let text = text.trim();
        let (scheme, rest) = split_scheme(text)?;
        let (host, port) = match scheme {
            Scheme::Unix | Scheme::Unixs => (rest.to_owned(), 0),
            Scheme::Http | Scheme::Https => split_authority(text, rest)?,
        };
        Ok(Self { text: text.to_owned(), scheme, host, port })
    }
}

impl FieldValue for Url {
    fn write_json(&self, out: &mut Vec<u8>) {
        self.text.write_json(out);
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// The reason why a text is not a valid URL. Each case has the text.
#[derive(Debug)]
pub(super) enum UrlError {
    Scheme(String),
    NoPort(String),
    /// `port` includes its colon.
    Port {
        text: String,
        port: String,
    },
    HasPath(String),
}

impl fmt::Display for UrlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Scheme(text) => write!(f, "URL scheme must be http, https, unix, or unixs: {text}"),
            Self::NoPort(text) => write!(f, "URL address does not have the form \"host:port\": {text}"),
            Self::Port { text, port } => write!(f, "parse {text:?}: invalid port {port:?} after host"),
            Self::HasPath(text) => write!(f, "URL must not contain a path: {text}"),
        }
    }
}

impl std::error::Error for UrlError {}

fn split_scheme(text: &str) -> Result<(Scheme, &str), UrlError> {
    let invalid = || UrlError::Scheme(text.to_owned());
    let (scheme, rest) = text.split_once(':').ok_or_else(invalid)?;
    let scheme = match scheme.to_ascii_lowercase().as_str() {
        "http" => Scheme::Http,
        "https" => Scheme::Https,
        "unix" => Scheme::Unix,
        "unixs" => Scheme::Unixs,
        _ => return Err(invalid()),
    };
    Ok((scheme, rest.strip_prefix("//").unwrap_or(rest)))
}

fn split_authority(text: &str, rest: &str) -> Result<(String, u16), UrlError> {
    let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
    let (authority, tail) = rest.split_at(end);
    let authority = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
    let no_port = || UrlError::NoPort(text.to_owned());
    let (host, port) = authority.rsplit_once(':').ok_or_else(no_port)?;
    let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(inside) => inside,
        None if host.contains(':') => return Err(no_port()),
        None => host,
    };
    let invalid_port = || UrlError::Port { text: text.to_owned(), port: format!(":{port}") };
    if !port.bytes().all(|byte| byte.is_ascii_digit()) {
        // Before an `@`, this is the start of a password, which the error must not repeat.
        return Err(if tail.contains('@') { no_port() } else { invalid_port() });
    }
    // Go reads an empty port as 0.
    let port = if port.is_empty() { 0 } else { port.parse().map_err(|_| invalid_port())? };
    if tail.starts_with('/') {
        return Err(UrlError::HasPath(text.to_owned()));
    }
    Ok((host.to_owned(), port))
}

/// Parses a comma-separated list. Like etcd, it sorts the URLs and removes duplicates.
pub(super) fn parse_list(text: &str) -> Result<Vec<Url>, UrlError> {
    let urls = text.split(',').map(Url::read).collect::<Result<Vec<Url>, UrlError>>();
    let mut urls = urls.map_err(|error| match error {
        // A comma may have cut a password, whose start then looks like a port.
        UrlError::Port { .. } if text.contains('@') => UrlError::NoPort(text.to_owned()),
        other => other,
    })?;
    urls.sort();
    urls.dedup();
    Ok(urls)
}

pub(super) fn join(urls: &[Url]) -> String {
    urls.iter().map(Url::text).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The messages are etcd 3.7.3's, after its prefix `invalid value "..." for flag -listen-client-urls: `.
    #[test]
    fn invalid_urls_are_refused_with_etcds_messages() {
        for (text, expected) in [
            ("foo", "URL scheme must be http, https, unix, or unixs: foo"),
            ("http://1.2.3.4", "URL address does not have the form \"host:port\": http://1.2.3.4"),
            ("http://1.2.3.4:2379/x", "URL must not contain a path: http://1.2.3.4:2379/x"),
            ("ftp://1.2.3.4:2379", "URL scheme must be http, https, unix, or unixs: ftp://1.2.3.4:2379"),
            ("http://1.2.3.4:abc", "parse \"http://1.2.3.4:abc\": invalid port \":abc\" after host"),
            ("", "URL scheme must be http, https, unix, or unixs: "),
        ] {
            assert_eq!(Url::parse(text).expect_err(text), expected);
        }
    }

    #[test]
    fn localhost_is_bound_without_a_name_server() {
        let address = |text: &str| Url::parse(text).expect("a URL").socket_address().map(|a| a.to_string());
        assert_eq!(address("http://localhost:2379").as_deref(), Some("127.0.0.1:2379"));
        assert_eq!(address("http://[::1]:0").as_deref(), Some("[::1]:0"));
        assert_eq!(address("http://example.com:1"), None);
        assert_eq!(address("unix://localhost:1"), None);
    }

    #[test]
    fn lists_are_sorted_and_unique() {
        let urls = parse_list("http://b:1, http://a:1,http://b:1").expect("URLs");
        assert_eq!(join(&urls), "http://a:1,http://b:1");
    }
}
