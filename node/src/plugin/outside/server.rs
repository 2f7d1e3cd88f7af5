//! Requests of plugins to a server that they were granted.
//!
//! The plugin chooses method, path, most headers and the body. The host checks them against the grant, adds credentials, and
//! sends the request to that server and no other: it follows no redirect and no proxy of the environment. A request is over
//! within a bounded time, however slowly the server answers.

#[path = "../../../../plugin-sdk/src/testing/headers.rs"]
mod headers;

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Agent, AsSendBody, Body, http};

use super::credentials::{Credential, Credentials};
use super::place::{Place, Target};
use super::signature::Unsigned;
use crate::clock;
use crate::files;
use crate::plugin::bindings::kuorum::policy::outbound_http::{HttpError, Request, Response};
use crate::tls;

/// The longest time of a request, unless its credentials say otherwise. A part of a backup has some megabytes.
const TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes of an answer. The parts of a backup are read in pieces of 1 MiB, and a list of 1,000 objects has about half of that.
const RESPONSE_BYTES_MAX: u64 = 4 << 20;
const RESPONSE_HEADER_BYTES_MAX: usize = 32 << 10;
const HEADERS_MAX: usize = 32;
/// Headers that end with a secret.
const SECRET_HEADERS: [&str; 2] = ["authorization", "x-amz-security-token"];

/// A server that a plugin may send requests to.
pub(in crate::plugin) struct Server {
    place: Place,
    methods: Vec<String>,
    /// The file of credentials, and the entry in it that belongs to this server.
    secrets: Option<(Credentials, String)>,
    // A lock, since a plugin may be asked on several threads. It is held while a client is made, which waits for no server.
    client: Mutex<Option<Client>>,
}

/// Connections to a server, made by the credentials as they were at the time.
#[derive(Clone)]
struct Client {
    agent: Agent,
    credential: Option<Arc<Credential>>,
    /// When the file of authorities was last changed.
    authorities_of: Option<SystemTime>,
}

/// Why there is no answer.
#[derive(Debug)]
pub(in crate::plugin) struct Trouble {
    /// The part that the plugin is told.
    pub(in crate::plugin) error: HttpError,
    /// A sentence for the operator.
    pub(in crate::plugin) text: String,
}

impl Trouble {
    fn denied(text: impl Into<String>) -> Trouble {
        Trouble { error: HttpError::Denied, text: text.into() }
    }
}

impl Server {
    /// The error is a sentence that says why the server can't be reached from here.
    pub(super) fn new(
        place: Place,
        methods: Vec<String>,
        secrets: Option<(Credentials, String)>,
    ) -> Result<Server, String> {
        if secrets.is_none() && !place.is_private() {
            let server = place.authority();
            return Err(format!(
                "http is for this machine alone, unless an entry of the credentials is for http://{server}"
            ));
        }
        let server = Server { place, methods, secrets, client: Mutex::new(None) };
        server.client().map(|_| server)
    }

    /// Host and port.
    pub(in crate::plugin) fn authority(&self) -> String {
        self.place.authority()
    }

    /// Sends a request and waits for the answer.
    pub(in crate::plugin) fn send(&self, request: &Request) -> Result<Response, Trouble> {
        let target = self.check(request)?;
        let client = self.client().map_err(Trouble::denied)?;
        let Request { method, headers, body, .. } = request;
        let authority = self.place.authority();
        let added = client.credential.as_ref().map(|credential| {
            let unsigned = Unsigned { method, authority: &authority, target: &target, headers, body };
            credential.headers(&unsigned, clock::unix_ms())
        });
        let Target { path, query } = &target;
        let mark = if query.is_empty() { "" } else { "?" };
        let uri = format!("{}://{authority}{path}{mark}{query}", self.place.scheme());
        let mut built = http::Request::builder().method(method.as_str()).uri(uri);
        for (name, value) in headers.iter().chain(added.iter().flatten()) {
            built = built.header(name, value);
        }
        let mut response = match body.is_empty() && !["PUT", "POST", "PATCH"].contains(&method.as_str()) {
            true => ask(&client.agent, built.body(())),
            false => ask(&client.agent, built.body(body.as_slice())),
        }?;
        // A backup that comes back must stay as it is, even if a client has stored the secret in it.
        if response.status >= 300 {
            let secrets = added.iter().flatten().filter(|(name, _)| SECRET_HEADERS.contains(&name.as_str()));
            secrets
                .filter_map(|(_, value)| value.split_whitespace().last())
                .for_each(|secret| hide(secret, &mut response));
        }
        Ok(response)
    }

    fn check(&self, request: &Request) -> Result<Target, Trouble> {
        let Request { method, path, headers, .. } = request;
        if !self.methods.contains(method) {
            return Err(Trouble::denied(format!("the method {method:?} is not granted")));
        }
        if let Some(name) = headers::refused(headers) {
            return Err(Trouble::denied(format!("the header {name:?} is not for plugins, or is there twice")));
        }
        if headers.len() > HEADERS_MAX {
            return Err(Trouble::denied(format!("a request has {HEADERS_MAX} headers at most")));
        }
        self.place.target(path).ok_or_else(|| Trouble::denied(format!("the path {path:?} is not granted")))
    }

    /// Returns the client. Makes a new one if the credentials have changed.
    fn client(&self) -> Result<Client, String> {
        let credential = self.secrets.as_ref().map(|(credentials, entry)| credentials.get(entry)).transpose()?;
        let ca_file = credential.as_ref().and_then(|credential| credential.ca_file.as_ref());
        let authorities_of = ca_file.and_then(|file| std::fs::metadata(file).ok()?.modified().ok());
        let mut kept = self.client.lock();
        let is_same = |client: &&Client| match (&client.credential, &credential) {
            (Some(known), Some(now)) => Arc::ptr_eq(known, now) && client.authorities_of == authorities_of,
            (known, now) => known.is_none() && now.is_none(),
        };
        if let Some(client) = kept.as_ref().filter(is_same) {
            return Ok(client.clone());
        }
        if let Some(credential) = &credential {
            credential.check(&self.place)?;
        }
        let agent = agent(self.place.scheme() == "https", credential.as_deref())?;
        Ok(kept.insert(Client { agent, credential, authorities_of }).clone())
    }
}

/// Takes a secret out of a refusal. S3 repeats the request there, as text and as hexadecimal bytes.
fn hide(secret: &str, response: &mut Response) {
    let bytes = secret.bytes().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" ");
    let hidden = |text: &str| text.replace(&bytes, "*").replace(secret, "*");
    response.body = hidden(&String::from_utf8_lossy(&response.body)).into_bytes();
    response.headers.iter_mut().for_each(|(_, value)| *value = hidden(value));
}

fn agent(is_https: bool, credential: Option<&Credential>) -> Result<Agent, String> {
    let ca_file = credential.and_then(|credential| credential.ca_file.as_deref());
    let timeout = credential.and_then(|credential| credential.timeout_seconds);
    let mut secured = TlsConfig::builder().unversioned_rustls_crypto_provider(Arc::new(tls::ring()));
    if is_https {
        secured = secured.root_certs(RootCerts::Specific(authorities(ca_file)?));
    }
    let config = Agent::config_builder()
        .tls_config(secured.build())
        .proxy(None)
        .max_redirects(0)
        .max_redirects_will_error(false)
        .http_status_as_error(false)
        .user_agent("kuorum")
        .max_response_header_size(RESPONSE_HEADER_BYTES_MAX)
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_global(Some(timeout.map_or(TIMEOUT, |seconds| Duration::from_secs(seconds.into()))));
    Ok(config.build().into())
}

/// The authorities in a file, or else those of the system.
fn authorities(file: Option<&Path>) -> Result<Arc<Vec<Certificate<'static>>>, String> {
    static SYSTEM: OnceLock<Arc<Vec<Certificate<'static>>>> = OnceLock::new();
    let known = |list: Vec<CertificateDer<'_>>| {
        Arc::new(list.iter().map(|one| Certificate::from_der(one).to_owned()).collect::<Vec<_>>())
    };
    let found = match file {
        None => Arc::clone(SYSTEM.get_or_init(|| known(rustls_native_certs::load_native_certs().certs))),
        Some(file) => {
            let told = |problem: String| format!("the authorities in {}: {problem}", file.display());
            let text = files::named::read(file).map_err(|error| told(error.to_string()))?;
            let list = CertificateDer::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>();
            known(list.map_err(|error| told(error.to_string()))?)
        }
    };
    match found.is_empty() {
        true => {
            Err("no authority is known that signs certificates of servers; name a ca_file in its credentials"
                .to_owned())
        }
        false => Ok(found),
    }
}

fn ask(agent: &Agent, request: http::Result<http::Request<impl AsSendBody>>) -> Result<Response, Trouble> {
    let request = request.map_err(|error| Trouble::denied(error.to_string()))?;
    let mut response: http::Response<Body> = agent.run(request).map_err(|error| trouble(&error))?;
    let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec();
    let body = body.map_err(|error| trouble(&error))?;
    let text = |(name, value): (&http::HeaderName, &http::HeaderValue)| {
        Some((name.as_str().to_owned(), value.to_str().ok()?.to_owned()))
    };
    Ok(Response {
        status: response.status().as_u16(),
        headers: response.headers().iter().filter_map(text).collect(),
        body,
    })
}

fn trouble(error: &ureq::Error) -> Trouble {
    use std::io::ErrorKind;
    let kind = match error {
        ureq::Error::HostNotFound => HttpError::Dns,
        ureq::Error::Timeout(_) => HttpError::Timeout,
        ureq::Error::ConnectionFailed => HttpError::Connect,
        ureq::Error::Tls(_) | ureq::Error::Rustls(_) | ureq::Error::Pem(_) => HttpError::Tls,
        ureq::Error::BodyExceedsLimit(_) => HttpError::TooLarge,
        ureq::Error::Io(io) if io.get_ref().is_some_and(|inner| inner.is::<rustls::Error>()) => HttpError::Tls,
        ureq::Error::Io(io) if matches!(io.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock) => HttpError::Timeout,
        ureq::Error::Io(_) => HttpError::Connect,
        _ => HttpError::Protocol,
    };
    Trouble { error: kind, text: error.to_string() }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;
    use std::os::unix::fs::PermissionsExt as _;
    use std::thread::JoinHandle;

    use super::*;

    /// Takes one request, answers it with `pieces`, a tenth of a second apart, and returns it.
    fn serve(pieces: Vec<String>) -> (u16, JoinHandle<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let served = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = Vec::new();
            while !request.windows(4).any(|end| end == b"\r\n\r\n") {
                let mut bytes = [0; 1024];
                let length = stream.read(&mut bytes).unwrap();
                request.extend_from_slice(&bytes[..length]);
            }
            for piece in pieces {
                // The client may have gone.
                stream.write_all(piece.as_bytes()).ok();
                std::thread::sleep(Duration::from_millis(100));
            }
            String::from_utf8(request).unwrap()
        });
        (port, served)
    }

    /// A server with credentials, which a plugin may read and write to below "/a".
    fn server(dir: &tempfile::TempDir, port: u16, timeout_seconds: u32) -> Server {
        let file = dir.path().join("credentials.toml");
        let text = format!(
            "[one]\nserver = \"http://127.0.0.1:{port}\"\nbearer = \"s3cret\"\ntimeout_seconds = {timeout_seconds}\n"
        );
        std::fs::write(&file, text).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
        let place = Place::parse(&format!("http://127.0.0.1:{port}/a")).unwrap();
        let secrets = (Credentials::open(&file).unwrap(), "one".to_owned());
        Server::new(place, ["GET", "PUT"].map(str::to_owned).to_vec(), Some(secrets)).unwrap()
    }

    fn request(method: &str, path: &str, headers: &[(&str, &str)]) -> Request {
        let headers = headers.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Request { grant: String::new(), method: method.to_owned(), path: path.to_owned(), headers, body: Vec::new() }
    }

    #[test]
    fn credentials_are_added_and_a_redirect_is_an_answer_like_others() {
        let dir = tempfile::tempdir().unwrap();
        let answer = "HTTP/1.1 307 Moved\r\nLocation: http://127.0.0.1:1/\r\nContent-Length: 2\r\n\r\nno";
        let (port, served) = serve(vec![answer.to_owned()]);
        let response = server(&dir, port, 60).send(&request("PUT", "/a/b?c", &[("X-One", "1")])).unwrap();
        assert_eq!((response.status, &response.body[..]), (307, &b"no"[..]));
        let asked = served.join().unwrap().to_ascii_lowercase();
        assert!(asked.starts_with("put /a/b?c= http/1.1\r\n"), "{asked}");
        for line in
            [&format!("host: 127.0.0.1:{port}"), "authorization: bearer s3cret", "x-one: 1", "content-length: 0"]
        {
            assert_eq!(asked.lines().filter(|sent| *sent == line).count(), 1, "{line}: {asked}");
        }
    }

    #[test]
    fn a_server_that_trickles_is_left() {
        let dir = tempfile::tempdir().unwrap();
        let head = "HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n".to_owned();
        let (port, served) = serve(std::iter::once(head).chain(vec!["x".to_owned(); 20]).collect());
        let trouble = server(&dir, port, 1).send(&request("GET", "/a", &[])).unwrap_err();
        assert_eq!(trouble.error, HttpError::Timeout, "{trouble:?}");
        served.join().unwrap();
    }

    #[test]
    fn requests_beyond_the_grant_are_not_sent() {
        let dir = tempfile::tempdir().unwrap();
        let server = server(&dir, 1, 60);
        for (method, path, headers) in [
            ("DELETE", "/a", &[][..]),
            ("get", "/a", &[]),
            ("GET", "/b", &[]),
            ("GET", "/a/../b", &[]),
            ("GET", "/a", &[("Host", "b")]),
            ("GET", "/a", &[("AUTHORIZATION", "b")]),
            ("GET", "/a", &[("x", "1"), ("X", "2")]),
            ("GET", "/a", &[("x", "1\r\nHost: b")]),
            ("GET", "/a", &[("x y", "1")]),
        ] {
            let trouble = server.send(&request(method, path, headers)).unwrap_err();
            assert_eq!(trouble.error, HttpError::Denied, "{method} {path} {headers:?}: {trouble:?}");
        }
        assert_eq!(server.send(&request("GET", "/a", &[])).unwrap_err().error, HttpError::Connect);
        let open = Place::parse("http://example.com").unwrap();
        assert!(Server::new(open, Vec::new(), None).err().unwrap().starts_with("http is for this machine alone"));
    }

    #[test]
    fn a_refusal_does_not_show_the_secret() {
        let dir = tempfile::tempdir().unwrap();
        let answer = "HTTP/1.1 403 No\r\nWhy: s3cret\r\nContent-Length: 31\r\n\r\nBearer s3cret 73 33 63 72 65 74";
        let (port, _served) = serve(vec![answer.to_owned()]);
        let response = server(&dir, port, 60).send(&request("GET", "/a", &[])).unwrap();
        assert_eq!(response.body, b"Bearer * *");
        assert!(response.headers.contains(&("why".to_owned(), "*".to_owned())));
    }
}
