//! The console's files, its list of calls, and the checks that keep other web pages out. A member and `kuorum console`
//! share them.
//!
//! ```text
//!  GET  /console/FILE                 a file of node/console
//!  POST /console/api/SERVICE/METHOD   a gRPC call in the gateway's JSON
//!  POST /console/api/command          the line of a command that the page shows
//! ```
//!
//! These routes send no CORS headers, whatever `--cors` says, and set no cookie. They are no stable API: programs use
//! gRPC.

mod command;

use std::net::IpAddr;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CONTENT_TYPE, HOST, LOCATION, ORIGIN};
use axum::http::{HeaderMap, HeaderValue, Method as HttpMethod, Response, StatusCode};
use bytes::Bytes;
use kuorum_base::method::Method;
use serde_json::value::RawValue;

use super::gateway::to_json::JsonWriter;
use super::gateway::{self, ErrorBody, from_json};
use super::{error, host_name, typed};

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../../../../console/", $name)))),*]
    };
}

const FILES: &[(&str, &str)] = files![
    "index.html",
    "icon.svg",
    "console.css",
    "app.js",
    "api.js",
    "bytes.js",
    "chart.js",
    "command.js",
    "diff.js",
    "format.js",
    "kubernetes.js",
    "problems.js",
    "route.js",
    "ui.js",
    "value.js",
    "views/activity.js",
    "views/backups.js",
    "views/changes.js",
    "views/edit.js",
    "views/key.js",
    "views/keys.js",
    "views/leases.js",
    "views/login.js",
    "views/member.js",
    "views/overview.js",
    "views/policies.js",
    "views/search.js",
    "views/space.js",
    "views/undo.js",
    "views/upload.js",
    "vendor/LICENSE-htm",
    "vendor/LICENSE-preact",
    "vendor/hooks.js",
    "vendor/htm.js",
    "vendor/preact.js",
];

/// The calls that the page makes. It can make no other, so a fault in it can't change members or users.
pub(super) const METHODS: [Method; 28] = [
    Method::Authenticate,
    Method::Range,
    Method::Txn,
    Method::Watch,
    Method::LeaseLeases,
    Method::LeaseTimeToLive,
    Method::KeysChildren,
    Method::KeysSearch,
    Method::KeysHistory,
    Method::KeysMoment,
    Method::KeysLog,
    Method::KeysDiff,
    Method::MonitorStatus,
    Method::MonitorTop,
    Method::MonitorRefusals,
    Method::MonitorIdentity,
    Method::PluginUpload,
    Method::PluginDescribe,
    Method::PluginTrial,
    Method::PluginLoad,
    Method::PluginList,
    Method::PluginInspect,
    Method::PluginSetMode,
    Method::PluginRollback,
    Method::PluginTail,
    Method::PluginExport,
    Method::BackupTake,
    Method::BackupList,
];

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; \
    frame-ancestors 'none'; base-uri 'none'; form-action 'none'; require-trusted-types-for 'script'";

const HEADERS: [(&str, &str); 7] = [
    ("content-security-policy", POLICY),
    ("x-frame-options", "DENY"),
    ("x-content-type-options", "nosniff"),
    ("cache-control", "no-store"),
    ("referrer-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];

pub(super) fn has_path(path: &str) -> bool {
    path == "/console" || path.starts_with("/console/")
}

/// Whether no DNS server can give this host name to a foreign page.
pub fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Serves a request. `call` gets a call that has passed all checks, with its name, such as `Keys/Search`.
pub async fn serve<F: Future<Output = Response<Body>>>(
    request: Request,
    is_known_host: impl FnOnce(&str) -> bool,
    call: impl FnOnce(String, Request) -> F,
) -> Response<Body> {
    // HTTP/2 has the host in the URI.
    let host = request.headers().get(HOST).and_then(|host| host.to_str().ok());
    let host = host.or(request.uri().authority().map(|authority| authority.as_str())).unwrap_or_default().to_owned();
    let path = request.uri().path().to_owned();
    let mut response = match path.strip_prefix("/console/api/") {
        _ if !is_known_host(host_name(&host)) => {
            let text = format!(
                "the console is not served under the host {host:?}; use localhost, an advertised client URL, or a name \
                 in --host-whitelist"
            );
            error(StatusCode::MISDIRECTED_REQUEST, &text)
        }
        Some(name) => match check_call(request.method(), request.headers(), &host) {
            Ok(()) if name == "command" => command::serve(request.into_body()).await,
            Ok(()) => call(name.to_owned(), request).await,
            Err((status, text)) => error(status, text),
        },
        None if ![HttpMethod::GET, HttpMethod::HEAD].contains(request.method()) => {
            error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed")
        }
        None => file(&path),
    };
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Refuses a call from a page of another origin. Browsers send `Sec-Fetch-Site` only to HTTPS and loopback, and else
/// `Origin`. A request with neither is not from a browser.
fn check_call(method: &HttpMethod, headers: &HeaderMap, host: &str) -> Result<(), (StatusCode, &'static str)> {
    let is_own = |origin: &HeaderValue| {
        origin
            .to_str()
            .ok()
            .and_then(|url| url.split_once("://"))
            .is_some_and(|(_, authority)| authority.eq_ignore_ascii_case(host))
    };
    let is_same_origin = match headers.get("sec-fetch-site") {
        Some(site) => site == "same-origin",
        None => headers.get_all(ORIGIN).iter().all(is_own),
    };
    let media_type = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()?.split(';').next());
    if !is_same_origin {
        Err((StatusCode::FORBIDDEN, "the console takes no calls from pages of another origin"))
    } else if method != HttpMethod::POST {
        Err((StatusCode::METHOD_NOT_ALLOWED, "a call of the console is a POST"))
    } else if !media_type.is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/json")) {
        Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, "a call of the console has the content type application/json"))
    } else {
        Ok(())
    }
}

fn file(path: &str) -> Response<Body> {
    if matches!(path, "/" | "/console") {
        let mut response = error(StatusCode::TEMPORARY_REDIRECT, "the console is at /console/");
        // Relative, for a reverse proxy that adds a path.
        response.headers_mut().insert(LOCATION, HeaderValue::from_static("console/"));
        return response;
    }
    let name = path.strip_prefix("/console/").map(|name| if name.is_empty() { "index.html" } else { name });
    let Some((name, text)) = FILES.iter().find(|(known, _)| Some(*known) == name) else {
        return error(StatusCode::NOT_FOUND, "404 page not found");
    };
    let content_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    typed(HeaderValue::from_static(content_type), *text)
}

/// The method with this name, such as `Keys/Search`.
pub fn method_named(name: &str) -> Option<Method> {
    let (service, name) = name.split_once('/')?;
    METHODS.into_iter().find(|method| method.name() == name && method.service().rsplit('.').next() == Some(service))
}

/// Converts the JSON objects of a call to protobuf.
///
/// # Errors
/// The text for the client.
pub fn requests_of(method: Method, json: &[u8]) -> Result<Vec<Bytes>, String> {
    let (input, _) = gateway::messages_of(method);
    let encoded = |object: serde_json::Result<&RawValue>| {
        from_json::encode(&input, object.map_err(|error| error.to_string())?.get().as_bytes()).map(Bytes::from)
    };
    serde_json::Deserializer::from_slice(json).into_iter().map(encoded).collect()
}

/// Converts a response to JSON. `None` if it has a field that this build does not know.
pub fn json_of(method: Method, message: &[u8]) -> Option<Vec<u8>> {
    let mut json = Vec::new();
    JsonWriter::new(gateway::messages_of(method).1, message.len(), &mut json).push(message, &mut json).ok()?;
    Some(json)
}

/// The response for a gRPC status code.
pub fn refusal(code: i32, message: &str) -> Response<Body> {
    ErrorBody { code, message }.response()
}

/// The last line of a stream that has failed.
pub fn refusal_line(code: i32, message: &str) -> String {
    ErrorBody { code, message }.line()
}

pub fn success(body: impl Into<Body>) -> Response<Body> {
    gateway::json_response(StatusCode::OK, body)
}

/// The response of a member without `--enable-console`.
pub(crate) fn disabled() -> Response<Body> {
    error(StatusCode::NOT_FOUND, "the console is off: start the member with --enable-console, or run `kuorum console`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_consoles_own_page_may_call() {
        let check = |pairs: &[(&'static str, &'static str)]| {
            let json = [("content-type", "application/json")];
            let mut headers = HeaderMap::new();
            for (name, value) in json.iter().chain(pairs) {
                headers.insert(*name, HeaderValue::from_static(value));
            }
            check_call(&HttpMethod::POST, &headers, "db:2379").map_or_else(|(status, _)| status.as_u16(), |()| 200)
        };
        for own in [&[][..], &[("sec-fetch-site", "same-origin")], &[("origin", "http://DB:2379")]] {
            assert_eq!(check(own), 200, "{own:?}");
        }
        for site in ["cross-site", "same-site", "none", ""] {
            assert_eq!(check(&[("sec-fetch-site", site), ("origin", "http://db:2379")]), 403, "{site}");
        }
        for origin in ["null", "", "http://db", "http://db:2380", "http://db:2379.evil.test"] {
            assert_eq!(check(&[("origin", origin)]), 403, "{origin}");
        }
        assert_eq!(check(&[("content-type", "text/plain; application/json")]), 415);
    }

    #[test]
    fn only_listed_methods_can_be_called() {
        assert_eq!(method_named("Monitor/Status"), Some(Method::MonitorStatus));
        for name in ["Maintenance/Status", "Cluster/MemberAdd", "Auth/UserAdd", "Status", ""] {
            assert_eq!(method_named(name), None, "{name}");
        }
    }
}
