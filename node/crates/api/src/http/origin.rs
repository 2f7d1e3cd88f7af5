//! The Origin check, which protects against cross-site requests from browsers.
//!
//! A browser sends the `Origin` header with every POST and WebSocket, and a web page cannot suppress it. CORS headers
//! only control who may read a response, and a text/plain POST or a WebSocket needs no preflight. So a request from an
//! origin that `--cors` does not list is refused before routing. Requests without the header are not from browsers.
//!
//! The member's own origin gets no exception: after DNS rebinding a foreign page has the same origin as the member.

use std::collections::BTreeSet;
use std::fmt;

use axum::http::header::ORIGIN;
use axum::http::{HeaderMap, HeaderValue};

use kuorum_lifecycle::peers::REPLACE;

use super::ALL;

/// The path prefix of Kuorum's own gRPC services.
const OWN_SERVICES: &str = "/kuorum.";
/// Bytes of an origin that an error message quotes.
const QUOTED_BYTES_MAX: usize = 256;

/// The origins of `--cors`, as browsers write them.
#[derive(Clone, Debug)]
pub(super) struct Origins(BTreeSet<String>);

#[derive(PartialEq, Eq, Debug)]
pub struct ForeignOrigin {
    origin: String,
    is_own_service: bool,
}

impl Origins {
    pub(super) fn new(listed: &BTreeSet<String>) -> Self {
        Self(listed.iter().map(|origin| canonical(origin)).collect())
    }

    /// Refuses origins that are not listed. Kuorum's own services refuse every origin.
    pub(super) fn check(&self, path: &str, headers: &HeaderMap) -> Result<(), ForeignOrigin> {
        for origin in headers.get_all(ORIGIN) {
            let is_own_service = path.starts_with(OWN_SERVICES) || path == REPLACE;
            if is_own_service || !(self.0.contains(ALL) || self.is_listed(origin)) {
                let quoted = &origin.as_bytes()[..origin.len().min(QUOTED_BYTES_MAX)];
                return Err(ForeignOrigin { origin: quoted.escape_ascii().to_string(), is_own_service });
            }
        }
        Ok(())
    }

    /// The value of `Access-Control-Allow-Origin` in the response.
    pub(super) fn allowed(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        if self.0.contains(ALL) {
            return Some(HeaderValue::from_static(ALL));
        }
        headers.get(ORIGIN).filter(|origin| self.is_listed(origin)).cloned()
    }

    fn is_listed(&self, origin: &HeaderValue) -> bool {
        origin.to_str().is_ok_and(|origin| self.0.contains(&canonical(origin)))
    }
}

impl fmt::Display for ForeignOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.is_own_service {
            true => write!(f, "origin \"{}\" is refused: this service takes no calls from web pages", self.origin),
            false => write!(f, "origin \"{}\" is not in --cors", self.origin),
        }
    }
}

/// Lower case, without the default port. `--cors` demands a port, and browsers leave the default one out.
fn canonical(origin: &str) -> String {
    let origin = origin.to_ascii_lowercase();
    let default_port = if origin.starts_with("https://") { ":443" } else { ":80" };
    origin.strip_suffix(default_port).unwrap_or(&origin).to_owned()
}

#[cfg(test)]
mod tests {
    use kuorum_base::method::Method;

    use super::*;

    fn is_served(listed: &[&str], path: &str, origins: &[&[u8]]) -> bool {
        let headers = origins.iter().map(|origin| (ORIGIN, HeaderValue::from_bytes(origin).unwrap())).collect();
        Origins::new(&listed.iter().map(ToString::to_string).collect()).check(path, &headers).is_ok()
    }

    #[test]
    fn only_named_origins_are_served() {
        let listed = ["https://App.example:443", "http://b.example:80", "http://[::1]:8080"];
        let served = |origins: &[&[u8]]| is_served(&listed, "/v3/kv/put", origins);
        assert!(served(&[]));
        for origin in ["https://app.example", "https://app.example:443", "http://b.example", "http://[::1]:8080"] {
            assert!(served(&[origin.as_bytes()]), "{origin}");
        }
        let others = ["null", "", "*", "http://app.example", "http://b.example:443", "https://app.example.evil.test"];
        for origin in others {
            assert!(!served(&[origin.as_bytes()]), "{origin}");
        }
        assert!(!served(&[b"\xff"]) && !served(&[b"http://b.example", b"http://c.example"]));
    }

    #[test]
    fn own_services_take_no_origin_whatever_is_named() {
        for method in Method::ALL {
            let path = format!("/{}/{}", method.service(), method.name());
            let is_etcds = ["/etcdserverpb.", "/v3", "/grpc."].iter().any(|start| path.starts_with(start));
            for listed in ["*", "http://a:1"] {
                assert_eq!(is_served(&[listed], &path, &[b"http://a:1"]), is_etcds, "{path}");
                assert!(is_served(&[listed], &path, &[]));
            }
        }
        assert!(!is_served(&["*"], REPLACE, &[b"null"]));
    }
}
