//! HTTP endpoints: health, version and metrics on client and metrics URLs; version and members on peer URLs.
//!
//! Paths, status codes, headers and texts are those of etcd 3.7.3, since probes and load balancers read them.
//! [`gateway`] has the JSON mapping of gRPC calls, and [`console`] the files and checks of Kuorum's web page.

pub mod console;
pub mod gateway;
pub mod health;
mod origin;
mod peer;
mod profile;
mod scrape;
mod variables;

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, ALLOW, CONTENT_TYPE, HOST,
    LOCATION, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use axum::middleware::{self, Next};
use axum::routing::any;
use kuorum_config::{ETCD_VERSION, HttpConfig, Url};
use kuorum_state::cluster::Members;
use serde::Serialize;

use self::origin::Origins;
use crate::service::Node;

pub use kuorum_lifecycle::peers::CLUSTER_ID;

pub use self::origin::ForeignOrigin;

const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const JSON: HeaderValue = HeaderValue::from_static("application/json");
const NOSNIFF: HeaderValue = HeaderValue::from_static("nosniff");

/// The wildcard in `--cors` and `--host-whitelist`.
const ALL: &str = "*";

/// The allowed origins and hosts, and whether profiling and the console are enabled.
#[derive(Clone, Debug)]
pub struct HttpAccess {
    origins: Origins,
    hosts: BTreeSet<String>,
    profiles: bool,
    console: bool,
    /// The hosts of the advertised client URLs.
    advertised: BTreeSet<String>,
}

impl From<&HttpConfig> for HttpAccess {
    fn from(config: &HttpConfig) -> Self {
        let (origins, hosts) = (Origins::new(&config.cors), config.host_whitelist.clone());
        Self { origins, hosts, profiles: config.profiles, console: config.console, advertised: BTreeSet::new() }
    }
}

impl HttpAccess {
    pub(crate) fn with_advertised(self, urls: &[Url]) -> Self {
        Self { advertised: urls.iter().map(|url| url.host().trim_matches(['[', ']']).to_owned()).collect(), ..self }
    }

    pub(crate) fn has_console(&self) -> bool {
        self.console
    }

    /// Whether the console is served under this host name without TLS. The wildcard of `--host-whitelist` names no host
    /// here.
    pub(crate) fn is_console_host(&self, name: &str) -> bool {
        let is_named = self.advertised.iter().chain(&self.hosts).any(|known| known.eq_ignore_ascii_case(name));
        self.is_whitelisted(name) && (console::is_loopback(name) || (is_named && name != ALL))
    }

    fn is_whitelisted(&self, name: &str) -> bool {
        self.hosts.is_empty() || self.hosts.iter().any(|known| known == ALL || known == name)
    }

    /// Refuses a request from a disallowed origin. Every listener calls this before it routes a request. The console
    /// has a stricter check of its own.
    pub(crate) fn check_origin(&self, path: &str, headers: &HeaderMap) -> Result<(), ForeignOrigin> {
        if console::has_path(path) { Ok(()) } else { self.origins.check(path, headers) }
    }
}

/// The HTTP routes of a client URL. `gateway` has the routes of the JSON gateway.
pub(crate) fn client_routes(node: Arc<Node>, access: &HttpAccess, gateway: Router) -> Router {
    let members = node.members.clone();
    let profiles = if access.profiles { profile::routes() } else { Router::new() };
    let debug = profiles.route("/debug/vars", any(variables::variables)).layer(middleware::from_fn(only_get));
    add_client_layers(routes(Arc::clone(&node)).merge(debug.with_state(node)).merge(gateway), members, access)
}

/// Adds the routes and access checks that only client URLs have.
fn add_client_layers(routes: Router, members: Members, access: &HttpAccess) -> Router {
    let routes = routes.merge(version_route(members)).layer(middleware::from_fn(redirect_to_clean_path));
    routes.layer(middleware::from_fn_with_state(Arc::new(access.clone()), check_access))
}

pub(crate) fn metrics_routes(node: Arc<Node>) -> Router {
    routes(node).layer(middleware::from_fn(redirect_to_clean_path))
}

/// The routes of a peer URL: version, members, and the endpoints that members call on each other.
pub(crate) fn peer_routes(node: Arc<Node>) -> Router {
    let members = Router::new().route("/members", any(members)).layer(middleware::from_fn(only_get));
    let routes = members.merge(version_route(node.members.clone())).merge(peer::routes()).fallback(not_found);
    routes.layer(middleware::from_fn(redirect_to_clean_path)).with_state(node)
}

fn version_route<S: Clone + Send + Sync + 'static>(members: Members) -> Router<S> {
    let version = async move || version(&members);
    Router::new().route("/version", any(version)).layer(middleware::from_fn(only_get))
}

fn routes(node: Arc<Node>) -> Router {
    let health = health::routes().layer(middleware::from_fn(only_get));
    // etcd answers every method on /metrics.
    health.route("/metrics", any(scrape::metrics)).fallback(not_found).with_state(node)
}

fn version(members: &Members) -> Response<Body> {
    let cluster = members.versions().cluster;
    let body = format!(r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{cluster}","storage":"{cluster}"}}"#);
    typed(JSON, body)
}

/// A member in etcd's JSON format for peers, which omits empty fields.
#[derive(Serialize)]
struct PeerMember {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(rename = "clientURLs", skip_serializing_if = "Vec::is_empty")]
    client_urls: Vec<String>,
}

async fn members(State(node): State<Arc<Node>>) -> Response<Body> {
    let members = node.members.list().into_iter().map(|member| PeerMember {
        id: member.id.0,
        peer_urls: member.peer_urls,
        is_learner: member.is_learner,
        name: member.name,
        client_urls: member.client_urls,
    });
    let text = serde_json::to_string(&members.collect::<Vec<_>>()).expect("numbers and texts are always JSON");
    let mut response = typed(JSON, format!("{text}\n"));
    response.headers_mut().insert(CLUSTER_ID, peer::cluster_id(&node));
    response
}

async fn not_found() -> Response<Body> {
    error(StatusCode::NOT_FOUND, "404 page not found")
}

async fn only_get(request: Request, next: Next) -> Response<Body> {
    if request.method() == Method::GET {
        return next.run(request).await;
    }
    let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    response
}

/// Redirects a path with empty, `.` or `..` segments to its clean form.
async fn redirect_to_clean_path(request: Request, next: Next) -> Response<Body> {
    let path = request.uri().path();
    let clean = clean(path);
    if clean == path {
        return next.run(request).await;
    }
    let query = request.uri().query().map_or_else(String::new, |query| format!("?{query}"));
    // Browsers treat a backslash as a slash, and two slashes as the start of a host.
    let location = format!("{clean}{query}").replace('\\', "%5C");
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    match location.try_into() {
        Ok(location) => response.headers_mut().insert(LOCATION, location),
        Err(_) => return error(StatusCode::BAD_REQUEST, "Bad Request"),
    };
    response
}

fn clean(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    let end = if path.ends_with('/') && !parts.is_empty() { "/" } else { "" };
    format!("/{}{end}", parts.join("/"))
}

#[derive(Clone, Copy)]
pub struct OverTls;

/// Enforces --host-whitelist against DNS rebinding (CVE-2018-5702), and adds the CORS headers.
async fn check_access(State(access): State<Arc<HttpAccess>>, request: Request, next: Next) -> Response<Body> {
    let host = request.headers().get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    // With TLS, the browser's certificate check already prevents DNS rebinding.
    if request.extensions().get::<OverTls>().is_none() && !access.is_whitelisted(host_name(host)) {
        let message = format!("host {host:?} is not in --host-whitelist");
        return error(StatusCode::MISDIRECTED_REQUEST, &message);
    }
    let origin = access.origins.allowed(request.headers());
    let mut response =
        if request.method() == Method::OPTIONS { Response::new(Body::empty()) } else { next.run(request).await };
    if let Some(origin) = origin {
        let headers = response.headers_mut();
        let allowed = HeaderValue::from_static("accept, content-type, authorization");
        headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, allowed);
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE"));
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    }
    response
}

/// The value of a `Host` header without its port and brackets.
fn host_name(host: &str) -> &str {
    let name = match host.rsplit_once(':') {
        // A colon inside brackets belongs to an IPv6 address.
        Some((name, port)) if !port.ends_with(']') => name,
        _ => host,
    };
    name.trim_matches(['[', ']'])
}

/// The response to a request from a disallowed origin.
pub(crate) fn forbidden(foreign: &ForeignOrigin) -> Response<Body> {
    error(StatusCode::FORBIDDEN, &foreign.to_string())
}

/// The response when too many requests are in flight.
pub(crate) fn busy() -> Response<Body> {
    error(StatusCode::SERVICE_UNAVAILABLE, "Too Many Requests Under Way")
}

/// An error response in the format of Go's `http.Error`.
fn error(code: StatusCode, text: &str) -> Response<Body> {
    let mut response = plain_text(format!("{text}\n"));
    *response.status_mut() = code;
    response
}

/// A 200 response with this content type.
fn typed(content_type: HeaderValue, body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

fn plain_text(text: String) -> Response<Body> {
    let mut response = typed(TEXT, text);
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, NOSNIFF);
    response
}

/// The values of a query parameter, in order. These endpoints use only plain words, so nothing is percent-decoded.
fn query_values<'a>(query: Option<&'a str>, name: &'a str) -> impl Iterator<Item = &'a str> {
    let pairs = query.unwrap_or_default().split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.filter(move |(key, _)| *key == name).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use axum::http::header::ORIGIN;
    use tower::Service as _;

    use super::*;

    /// The response of a client URL: status code, body and header names.
    fn check(access: &HttpAccess, request: Request) -> (u16, String, Vec<String>) {
        let mut routes = add_client_layers(Router::new().fallback(not_found), Members::new(Vec::new()), access);
        let response = futures::executor::block_on(routes.call(request)).unwrap();
        let (code, headers) =
            (response.status().as_u16(), response.headers().keys().map(ToString::to_string).collect());
        let body = futures::executor::block_on(axum::body::to_bytes(response.into_body(), 1 << 20)).unwrap();
        (code, String::from_utf8(body.to_vec()).unwrap(), headers)
    }

    fn access(origins: &[&str], hosts: &[&str]) -> HttpAccess {
        let set = |names: &[&str]| names.iter().map(ToString::to_string).collect();
        let (origins, hosts, advertised) = (Origins::new(&set(origins)), set(hosts), set(&["db"]));
        HttpAccess { origins, hosts, profiles: false, console: true, advertised }
    }

    fn request(method: &str, path: &str) -> Request {
        let request = Request::builder().method(method).uri(path).header(HOST, "[::1]:2379").header(ORIGIN, "http://a");
        request.body(Body::empty()).unwrap()
    }

    // Codes, texts and headers as seen on etcd 3.7.3.

    #[test]
    fn version_allows_only_get() {
        let access = access(&["*"], &["*"]);
        let version = r#"{"etcdserver":"3.7.3","etcdcluster":"3.7.0","storage":"3.7.0"}"#;
        let (code, text, headers) = check(&access, request("GET", "/version"));
        assert_eq!((code, text.as_str()), (200, version));
        for name in ["access-control-allow-headers", "access-control-allow-methods", "access-control-allow-origin"] {
            assert!(headers.iter().any(|header| header == name), "no {name} in {headers:?}");
        }
        let (code, text, headers) = check(&access, request("POST", "/version"));
        assert_eq!((code, text.as_str()), (405, "Method Not Allowed\n"));
        assert!(headers.iter().any(|header| header == "allow"));
    }

    #[test]
    fn unknown_paths_are_not_found() {
        let access = access(&["*"], &["*"]);
        for path in ["/", "/foo", "/version/", "/v2/keys"] {
            let (code, text, _) = check(&access, request("GET", path));
            assert_eq!((code, text.as_str()), (404, "404 page not found\n"), "{path}");
        }
    }

    #[test]
    fn paths_are_cleaned_as_by_go() {
        for (path, cleaned) in [
            ("/", "/"),
            ("//", "/"),
            ("/version/", "/version/"),
            ("//version", "/version"),
            ("/v3//kv/put", "/v3/kv/put"),
            ("/v3/./kv/", "/v3/kv/"),
            ("/v3/../../version", "/version"),
            ("/v3/kv/..", "/v3"),
            ("/..", "/"),
        ] {
            assert_eq!(clean(path), cleaned, "{path}");
        }
        let (code, _, headers) = check(&access(&["*"], &["*"]), request("POST", "//version?a=b"));
        assert!(code == 307 && headers.iter().any(|header| header == "location"), "{code} {headers:?}");
    }

    #[test]
    fn the_console_is_served_under_no_host_that_dns_rebinding_could_bring() {
        let served = |whitelist: &[&str]| {
            let hosts = ["localhost", "127.0.0.2", "::1", "db", "proxy", "localhost.evil.test", "*", ""];
            hosts.into_iter().filter(|host| access(&["*"], whitelist).is_console_host(host)).collect::<Vec<_>>()
        };
        assert_eq!(served(&["*"]), ["localhost", "127.0.0.2", "::1", "db"]);
        assert_eq!(served(&["proxy", "localhost"]), ["localhost", "proxy"]);
    }

    #[test]
    fn only_listed_hosts_and_origins_are_served() {
        let version = || request("GET", "/version");
        assert_eq!(check(&access(&["*"], &["localhost"]), version()).0, 421);
        assert_eq!(check(&access(&["*"], &["::1"]), version()).0, 200);
        let (_, _, headers) = check(&access(&["http://b"], &["*"]), version());
        assert!(!headers.iter().any(|header| header == "access-control-allow-origin"));
    }
}
