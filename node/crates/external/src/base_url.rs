//! The base URL of a grant: scheme, host, port and path prefix.
//!
//! The server must see exactly the path that was checked. So a path is compared, signed and sent in one canonical form,
//! and an ambiguous path is refused.

use std::net::{IpAddr, Ipv6Addr};

use crate::error::UrlError;

const HOST_BYTES_MAX: usize = 253;

/// A server and a path prefix on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BaseUrl {
    is_https: bool,
    /// In lower case, without a trailing dot, and without the brackets of an IPv6 address.
    host: String,
    port: u16,
    /// Empty, or segments that each begin with a slash.
    prefix: String,
}

/// The canonical path and query of a request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RequestTarget {
    pub(crate) path: String,
    /// Without its question mark. Empty if there is none.
    pub(crate) query: String,
}

impl BaseUrl {
    /// Parses a base URL.
    pub fn parse(url: &str) -> Result<Self, UrlError> {
        let (is_https, rest) = match (url.strip_prefix("https://"), url.strip_prefix("http://")) {
            (Some(rest), _) => (true, rest),
            (None, Some(rest)) => (false, rest),
            (None, None) => return Err(UrlError::Scheme),
        };
        let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        if authority.contains('@') {
            return Err(UrlError::HasUser);
        }
        if path.contains('?') {
            return Err(UrlError::HasQuery);
        }
        let (host, port) = split_port(authority).ok_or(UrlError::Port)?;
        let host = host_of(host).ok_or(UrlError::Host)?;
        let path = if path.is_empty() { "/" } else { path };
        let prefix = canonical_path(path).ok_or(UrlError::Path)?.trim_end_matches('/').to_owned();
        let port = port.unwrap_or(if is_https { 443 } else { 80 });
        Ok(Self { is_https, host, port, prefix })
    }

    /// Parses the URL of a single request, which may have a query.
    pub(crate) fn parse_request_url(url: &str) -> Result<(Self, RequestTarget), UrlError> {
        let host_start = url.find("://").map_or(0, |at| at + "://".len());
        let (origin, rest) = url.split_at(url[host_start..].find(['/', '?']).map_or(url.len(), |at| host_start + at));
        let base = Self::parse(origin)?;
        let target = base.target(&format!("/{}", rest.trim_start_matches('/')));
        Ok((base, target.ok_or_else(|| UrlError::RequestTarget { origin: origin.to_owned() })?))
    }

    pub fn scheme(&self) -> &'static str {
        if self.is_https { "https" } else { "http" }
    }

    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns this URL with another host, which must be in lower case.
    pub(crate) fn at_host(&self, host: String) -> Self {
        Self { host, ..self.clone() }
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the path prefix: empty, or segments that each begin with a slash.
    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns whether this URL's path prefix lies below `prefix`.
    pub fn is_below(&self, prefix: &str) -> bool {
        canonical_path(prefix).is_some_and(|prefix| begins_with(&self.prefix, prefix.trim_end_matches('/')))
    }

    /// Returns whether both URLs have the same scheme, host and port.
    pub(crate) fn is_same_server(&self, other: &Self) -> bool {
        (self.is_https, &self.host, self.port) == (other.is_https, &other.host, other.port)
    }

    /// Returns whether traffic is safe from eavesdropping: TLS or loopback.
    pub(crate) fn is_confidential(&self) -> bool {
        self.is_https || self.is_loopback()
    }

    pub(crate) fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }

    /// Returns host and port, as the header `Host` has them.
    pub(crate) fn authority(&self) -> String {
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        match (self.is_https, self.port) {
            (true, 443) | (false, 80) => host,
            (_, port) => format!("{host}:{port}"),
        }
    }

    /// Canonicalizes the path and query of a plugin's request. `None` if the grant does not cover them.
    pub(crate) fn target(&self, requested: &str) -> Option<RequestTarget> {
        let (path, query) = requested.split_once('?').unwrap_or((requested, ""));
        let path = canonical_path(path)?;
        begins_with(&path, &self.prefix).then_some(RequestTarget { path, query: canonical_query(query)? })
    }
}

/// Returns whether a path is `prefix` or lies below it. "/ab" does not lie below "/a".
fn begins_with(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Splits host and port. `None` if the port is invalid or 0.
fn split_port(authority: &str) -> Option<(&str, Option<u16>)> {
    let Some((host, port)) = authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) else {
        return Some((authority, None));
    };
    let port = Some(port).filter(|port| port.bytes().all(|byte| byte.is_ascii_digit()))?.parse().ok()?;
    (port != 0).then_some((host, Some(port)))
}

fn host_of(text: &str) -> Option<String> {
    if let Some(inside) = text.strip_prefix('[') {
        return Some(inside.strip_suffix(']')?.parse::<Ipv6Addr>().ok()?.to_string());
    }
    let host = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
    };
    (host.len() <= HOST_BYTES_MAX && host.split('.').all(is_label)).then_some(host)
}

/// Canonicalizes a path. `None` if it does not begin with a slash, or could allow path traversal.
pub(crate) fn canonical_path(path: &str) -> Option<String> {
    let segments: Vec<&str> = path.strip_prefix('/')?.split('/').collect();
    let mut canonical = String::with_capacity(path.len());
    for (at, segment) in segments.iter().enumerate() {
        let is_last = at + 1 == segments.len();
        let bytes = percent_decode(segment.as_bytes())?;
        // Some servers decode a path twice.
        let seems_plain = is_plain(&bytes) && percent_decode(&bytes).is_none_or(|twice| is_plain(&twice));
        if !seems_plain || (segment.is_empty() && !is_last) {
            return None;
        }
        canonical.push('/');
        percent_encode(&bytes, &mut canonical);
    }
    Some(canonical)
}

fn is_plain(segment: &[u8]) -> bool {
    segment != b"." && segment != b".." && !segment.iter().any(|byte| matches!(byte, b'/' | b'\\' | 0..0x20 | 0x7f))
}

/// Canonicalizes a query: names and values are percent-encoded and sorted.
fn canonical_query(query: &str) -> Option<String> {
    let mut pairs = Vec::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let mut text = [String::new(), String::new()];
        percent_encode(&percent_decode(name.as_bytes())?, &mut text[0]);
        percent_encode(&percent_decode(value.as_bytes())?, &mut text[1]);
        pairs.push(text);
    }
    pairs.sort();
    Some(pairs.iter().map(|[name, value]| format!("{name}={value}")).collect::<Vec<_>>().join("&"))
}

/// Percent-decodes a text. `None` for an invalid escape, or for a character that must be escaped.
pub(crate) fn percent_decode(text: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut input = text.iter();
    while let Some(byte) = input.next() {
        bytes.push(match byte {
            b'%' => {
                let mut digit = || char::from(*input.next()?).to_digit(16);
                u8::try_from(digit()? * 16 + digit()?).ok()?
            }
            b'#' | b'?' => return None,
            byte if byte.is_ascii_graphic() => *byte,
            _ => return None,
        });
    }
    Some(bytes)
}

/// Percent-encodes all but the unreserved characters, as SigV4 requires.
pub(crate) fn percent_encode(bytes: &[u8], text: &mut String) {
    for byte in bytes {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => text.push(char::from(*byte)),
            _ => text.push_str(&format!("%{byte:02X}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_urls_are_parsed_and_normalized() {
        let base = |url: &str| BaseUrl::parse(url).map(|base| (base.authority(), base.prefix));
        let read = |authority: &str, prefix: &str| Ok((authority.to_owned(), prefix.to_owned()));
        assert_eq!(base("https://S3.Example.:443/Bucket/"), read("s3.example", "/Bucket"));
        assert_eq!(base("http://[0:0::1]:9000"), read("[::1]:9000", ""));
        assert!(BaseUrl::parse("http://127.0.0.1:80").unwrap().is_confidential());
        assert!(!BaseUrl::parse("http://127.0.0.1.example").unwrap().is_confidential());
        for wrong in [
            "ftp://a",
            "https://",
            "https://a:0",
            "https://a:+1",
            "https://a:99999",
            "https://a b",
            "https://a..b",
            "https://a?x",
            "https://a/../b",
            "https://a/%2e%2e/b",
            "https://a//b",
            "https://[::1",
            "HTTPS://a",
        ] {
            assert!(BaseUrl::parse(wrong).is_err(), "{wrong}");
        }
        let refused = BaseUrl::parse("https://me:secret@a").unwrap_err().to_string();
        assert!(refused.contains("must not contain a user") && !refused.contains("secret"), "{refused}");
        let refused = BaseUrl::parse("https://a/b?sv=1&sig=hush").unwrap_err().to_string();
        assert!(refused.contains("must not contain a query") && !refused.contains("hush"), "{refused}");
    }

    #[test]
    fn a_path_that_leaves_the_grant_is_refused_however_it_is_written() {
        let base = BaseUrl::parse("https://a/bucket").unwrap();
        let target = |path: &str| base.target(path).map(|RequestTarget { path, query }| format!("{path}?{query}"));
        assert_eq!(target("/bucket").as_deref(), Some("/bucket?"));
        assert_eq!(
            target("/%62ucket/t%c3%a4@1?uploads&b=2&a=x%2Fy+").as_deref(),
            Some("/bucket/t%C3%A4%401?a=x%2Fy%2B&b=2&uploads=")
        );
        for wrong in [
            "",
            "bucket",
            "/",
            "/other",
            "/bucket2",
            "/bucket/../other",
            "/bucket/%2e%2e/other",
            "/bucket/.%2E/other",
            "/bucket/%252e%252e/other",
            "/bucket/..%2fother",
            "/bucket/..%5cother",
            "//bucket",
            "/bucket//a",
            "/bucket/./a",
            "/bucket/%0d%0aHost:b",
            "/bucket/a b",
            "/bucket/%",
            "/bucket/%4",
            "/bucket#a",
            "/bucket?a=\r\n",
            "http://b/bucket",
            "/bucket\\..\\other",
            "/bucket/é",
        ] {
            assert_eq!(target(wrong), None, "{wrong}");
        }
    }
}
