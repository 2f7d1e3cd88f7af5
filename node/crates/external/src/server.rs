//! Requests of plugins to a server that they were granted.
//!
//! The plugin chooses method, path, most headers and the body. The host checks them against the grant, adds
//! credentials, and sends the request to that server only: redirects are not followed. A total timeout bounds each
//! request, however slowly the server responds. A streamed body has that timeout for each chunk, see [`super::upload`]
//! and [`super::download`].
//!
//! If S3 reports that the bucket is in another region, the request is sent again for that region.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kuorum_base::clock;
use kuorum_plugin_support::headers;
use parking_lot::Mutex;

use crate::aws::{BucketLocation, ReportedLocation, SigV4Signer, UnsignedRequest, with_region_advice};
use crate::azure::{AzureLogin, SasToken};
use crate::base_url::{BaseUrl, RequestTarget};
use crate::client::{HttpClient, HttpFailure, HttpRoute, header};
use crate::credentials::{Credential, CredentialSource};
use crate::error::ConfigError;
use crate::login::Login;
use crate::messages::{Request, Response};
use crate::redaction::{Redactor, is_document};
use crate::secret_fields::refuse_header;
use crate::{env_var, proxy, webdav};

/// The request timeout, unless the credentials set one. A part of a backup has some megabytes.
const TIMEOUT: Duration = Duration::from_secs(60);
const HEADERS_MAX: usize = 32;
/// Headers that end with a secret.
const SECRET_HEADERS: [&str; 3] = ["authorization", "proxy-authorization", "x-amz-security-token"];
/// The shortest secret that is hidden in a successful response. A shorter one would damage tokens and names by chance.
const SUCCESS_SECRET_BYTES_MIN: usize = 6;
/// The methods that may download a backup. Dropbox, for one, uses POST.
const DOWNLOAD_METHODS: [&str; 2] = ["GET", "POST"];

/// A server that a plugin may send requests to.
pub struct GrantedServer {
    base_url: BaseUrl,
    methods: Vec<String>,
    secrets: Option<CredentialSource>,
    location: Arc<ReportedLocation>,
    // A lock, since a plugin may be called on several threads. It is held while a client is built, which needs no
    // network.
    session: Mutex<Option<Arc<ServerSession>>>,
}

/// The client and signer for a server, built from one version of the credentials.
struct ServerSession {
    /// The granted URL, or that of `location`.
    base_url: BaseUrl,
    location: Option<BucketLocation>,
    client: HttpClient,
    signer: Option<SigV4Signer>,
    azure: Option<AzureLogin>,
    credential: Option<Arc<Credential>>,
    /// The mtime of the CA file.
    ca_mtime: Option<SystemTime>,
}

/// A request that its grant covers, with the credentials among its headers or in its query.
pub(crate) struct AuthorizedRequest {
    session: Arc<ServerSession>,
    location: Arc<ReportedLocation>,
    /// Whether the credentials are an entry of the file, which only its own server may get.
    is_host_fixed: bool,
    sas: Option<Arc<SasToken>>,
    /// `None` unless the request is the login of the credentials.
    login_body: Option<Vec<u8>>,
    /// Whether the response may be a backup.
    may_download: bool,
    pub(crate) target: RequestTarget,
    pub(crate) headers: Vec<(String, String)>,
}

impl GrantedServer {
    /// Builds the client for a server, without connecting. Refuses plain HTTP beyond loopback without credentials.
    pub(crate) fn new(
        base_url: BaseUrl,
        methods: Vec<String>,
        secrets: Option<CredentialSource>,
    ) -> Result<Self, ConfigError> {
        if secrets.is_none() && !base_url.is_confidential() {
            let server = base_url.authority();
            return Err(ConfigError::Invalid(format!(
                "plain http is allowed only for loopback: use https, or add an entry with \
                 server = \"http://{server}\" to the credentials file"
            )));
        }
        let location = match &secrets {
            Some(CredentialSource::Environment { location, .. }) => Arc::clone(location),
            Some(CredentialSource::Entry { .. }) | None => Arc::default(),
        };
        let server = Self { base_url, methods, secrets, location, session: Mutex::new(None) };
        server.session().map(|_| server)
    }

    /// Returns the host and port that requests go to.
    pub fn authority(&self) -> String {
        self.location.get().map_or_else(|| self.base_url.authority(), |location| location.base_url.authority())
    }

    /// Returns the path of the granted URL.
    pub fn path(&self) -> &str {
        self.base_url.prefix()
    }

    /// Sends a request and waits for the response.
    pub(crate) fn send(&self, request: &Request) -> Result<Response, HttpFailure> {
        let location = self.reported_location();
        let response = self.send_once(request)?;
        if response.status >= 300 && self.reported_location() != location {
            return self.send_once(request);
        }
        Ok(response)
    }

    /// Returns the location of the bucket that S3 has reported. It changes when S3 refuses a request for its region.
    pub(crate) fn reported_location(&self) -> Option<BucketLocation> {
        self.location.get()
    }

    fn send_once(&self, request: &Request) -> Result<Response, HttpFailure> {
        let authorized = self.authorize(request, Some(&request.body))?;
        let AuthorizedRequest { target, headers, .. } = &authorized;
        let sent = authorized.client().send(&request.method, target, headers, authorized.body(request));
        let sent = sent.map_err(|failure| authorized.screen_failure(failure));
        let response = sent.map_err(|failure| with_region_advice(failure, &authorized.session.base_url))?;
        // The server decides whether a token has expired, since this member's clock may be wrong.
        let refused = authorized.sas.as_ref().filter(|_| response.status == 403);
        match refused.and_then(|sas| sas.expiry(clock::unix_ms())) {
            Some(expiry) => Err(HttpFailure::no_credentials(expiry)),
            None => Ok(authorized.screen(response)),
        }
    }

    /// Checks a request against the grant, and adds the credentials. `body` is `None` if it is streamed.
    pub(crate) fn authorize(&self, request: &Request, body: Option<&[u8]>) -> Result<AuthorizedRequest, HttpFailure> {
        let mut target = self.check(request)?;
        let mut headers = webdav::confine(&self.base_url, &request.headers)?;
        let session = self.session().map_err(HttpFailure::no_credentials)?;
        let (method, authority) = (request.method.as_str(), &session.base_url.authority());

        let mut login_body = None;
        if let Some(entry) = &session.credential {
            check_headers(entry, &headers)?;
            if let Some(login) = entry.login.as_ref().filter(|login| login.matches(method, &target)) {
                login_body = Some(login.complete(&mut target, &mut headers, body)?);
            }
            entry.headers.add_to(&mut headers)?;
            entry.query.add_to(&mut target)?;
        }
        let may_download = login_body.is_none() && body.is_some() && DOWNLOAD_METHODS.contains(&method);

        // A signature covers all of the above, so it comes last.
        let body = login_body.as_deref().or(body);
        let added =
            session.headers(&UnsignedRequest { method, authority, target: &target, headers: &headers, body })?;
        headers.extend(added);
        let sas = session.azure.as_ref().map(|azure| azure.authorize(&mut target, &mut headers)).transpose()?.flatten();
        let is_host_fixed = matches!(self.secrets, Some(CredentialSource::Entry { .. }));
        let location = Arc::clone(&self.location);
        Ok(AuthorizedRequest { session, location, is_host_fixed, sas, login_body, may_download, target, headers })
    }

    fn check(&self, request: &Request) -> Result<RequestTarget, HttpFailure> {
        let Request { method, path, headers, .. } = request;
        if !self.methods.contains(method) {
            return Err(HttpFailure::denied(format!("the method {method:?} is not granted")));
        }
        if let Some(name) = headers::refused(headers) {
            return Err(HttpFailure::denied(format!(
                "the header {name:?} is not allowed for plugins, or is set twice"
            )));
        }
        if headers.len() > HEADERS_MAX {
            return Err(HttpFailure::denied(format!("the request has more than {HEADERS_MAX} headers")));
        }
        self.base_url.target(path).ok_or_else(|| self.path_refusal(path))
    }

    /// Describes a path that is ambiguous, or lies outside of the granted URL.
    fn path_refusal(&self, path: &str) -> HttpFailure {
        let granted = self.base_url.prefix();
        if path.starts_with(granted) {
            return HttpFailure::denied(format!("the path {path:?} is not granted"));
        }
        HttpFailure::denied(format!(
            "the path {path:?} is not granted, since it is outside of {granted}: remove {granted} from the server's \
             URL, or configure the plugin to use that path"
        ))
    }

    /// Returns the session. Makes a new one if the credentials or the bucket's region have changed.
    fn session(&self) -> Result<Arc<ServerSession>, ConfigError> {
        let credential = self.secrets.as_ref().map(CredentialSource::get).transpose()?;
        let ca_file = credential.as_ref().and_then(|credential| credential.ca_file.as_deref());
        let ca_mtime = ca_file.and_then(|file| std::fs::metadata(file).ok()?.modified().ok());
        let location = self.location.get();

        let mut cached = self.session.lock();
        if let Some(session) = cached.as_ref()
            && session.credential.as_ref().map(Arc::as_ptr) == credential.as_ref().map(Arc::as_ptr)
            && session.ca_mtime == ca_mtime
            && session.location == location
        {
            return Ok(Arc::clone(session));
        }

        let entry = credential.as_deref();
        entry.iter().try_for_each(|entry| entry.check(&self.base_url))?;
        let base_url = location.as_ref().map_or(&self.base_url, |location| &location.base_url).clone();
        let proxy = proxy::choose(&base_url, entry.and_then(|entry| entry.proxy.as_deref()), &env_var)?;
        let seconds = entry.and_then(|entry| entry.timeout_seconds);
        let timeout = seconds.map_or(TIMEOUT, |seconds| Duration::from_secs(seconds.get().into()));
        let ca_setting = entry.and_then(|entry| entry.ca_setting);
        let client =
            HttpClient::new(&base_url, &HttpRoute { proxy, ca_file, ca_setting, keeps_system_cas: false, timeout })?;

        let mut signer = entry.and_then(|entry| Some(entry.aws.as_ref()?.signer(entry, &env_var))).transpose()?;
        if let (Some(signer), Some(location)) = (&mut signer, &location) {
            signer.region.clone_from(&location.region);
        }
        let azure = entry.and_then(|entry| Some(entry.azure.as_ref()?.login(entry, &env_var))).transpose()?;
        let session = ServerSession { base_url, location, client, signer, azure, credential, ca_mtime };
        Ok(Arc::clone(cached.insert(Arc::new(session))))
    }
}

impl AuthorizedRequest {
    pub(crate) fn client(&self) -> &HttpClient {
        &self.session.client
    }

    /// Returns the body to send: the login's, or else the plugin's.
    pub(crate) fn body<'a>(&'a self, request: &'a Request) -> &'a [u8] {
        self.login_body.as_deref().unwrap_or(&request.body)
    }

    /// Returns whether the request is signed with SigV4.
    pub(crate) fn is_signed(&self) -> bool {
        self.session.signer.is_some()
    }

    /// Removes secrets from the response, and shows it to the source of the credentials.
    pub(crate) fn screen(&self, mut response: Response) -> Response {
        self.session.signer.iter().for_each(|signer| signer.observe(&response));
        self.session.azure.iter().for_each(|azure| azure.observe(&response));
        self.adopt_region(&response);
        if let Some(sas) = &self.sas {
            // Any response may have a URL in a header.
            response.headers.iter_mut().for_each(|(_, value)| *value = sas.redact(value));
        }
        let is_error = response.status >= 300 || is_late_error(&response);
        let redactor = if is_error { self.error_redactor() } else { self.success_redactor() };
        if is_error || !self.may_be_backup(&response) {
            response.body = redactor.redact(response.body);
        }
        response.headers.iter_mut().for_each(|(_, value)| *value = redactor.redact_text(value));
        if let Some(sas) = self.sas.as_ref().filter(|_| is_error) {
            response.body = sas.redact(&String::from_utf8_lossy(&response.body)).into_bytes();
        }
        response
    }

    /// Removes secrets from a failure, whose text may quote the URL or a malformed response.
    pub(crate) fn screen_failure(&self, failure: HttpFailure) -> HttpFailure {
        HttpFailure { text: self.error_redactor().redact_text(&failure.text), ..failure }
    }

    /// Returns whether the body of a successful response may be a backup. That must stay intact, even if it contains a
    /// secret.
    pub(crate) fn may_be_backup(&self, response: &Response) -> bool {
        self.may_download && !is_document(response)
    }

    /// Returns the redactor for a successful response. It knows only the secrets that this request has.
    pub(crate) fn success_redactor(&self) -> Redactor {
        let Some(entry) = &self.session.credential else { return Redactor::default() };
        let login = entry.login.iter().filter(|_| self.login_body.is_some());
        let secrets = entry.secrets().into_iter().chain(login.flat_map(Login::secrets));
        Redactor::new(secrets.filter(|secret| secret.len() >= SUCCESS_SECRET_BYTES_MIN))
    }

    fn error_redactor(&self) -> Redactor {
        let sent = self.headers.iter().chain(self.client().headers());
        let sent = sent.filter(|(name, _)| SECRET_HEADERS.iter().any(|secret| secret.eq_ignore_ascii_case(name)));
        let last_words = sent.filter_map(|(_, value)| value.split_whitespace().last());
        let mut secrets = Vec::from_iter(last_words.map(str::to_owned));
        if let Some(entry) = &self.session.credential {
            secrets.extend(entry.secrets());
            secrets.extend(entry.login.iter().flat_map(Login::secrets));
        }
        Redactor::new(secrets)
    }

    fn adopt_region(&self, response: &Response) {
        let ServerSession { signer: Some(signer), base_url, .. } = &*self.session else { return };
        let Some(location) = BucketLocation::reported(response, &signer.region, base_url) else { return };
        if !self.is_host_fixed || location.base_url == *base_url {
            self.location.adopt(location);
        }
    }
}

impl ServerSession {
    /// Returns the authentication headers for a request.
    fn headers(&self, request: &UnsignedRequest<'_>) -> Result<Vec<(String, String)>, HttpFailure> {
        if let Some(signer) = &self.signer {
            return signer.sign(request);
        }
        let value = self.credential.as_ref().and_then(|credential| credential.authorization());
        Ok(value.map(|value| ("authorization".to_owned(), value)).into_iter().collect())
    }
}

/// Refuses the headers that a plugin may not send with these credentials.
fn check_headers(entry: &Credential, headers: &[(String, String)]) -> Result<(), HttpFailure> {
    if entry.sets_authorization() {
        refuse_header(headers, "Authorization")?;
    }
    let has_secret_fields = entry.headers.names().chain(entry.query.names()).next().is_some();
    if has_secret_fields && header(headers, "accept-encoding").is_some_and(|encoding| encoding != "identity") {
        return Err(HttpFailure::denied(
            "the header Accept-Encoding is not allowed: secrets can't be removed from a compressed response",
        ));
    }
    Ok(())
}

/// Returns whether a 200 holds an error of S3, which may send its status before it knows the outcome.
fn is_late_error(response: &Response) -> bool {
    let body = response.body.trim_ascii_start();
    let is_xml = response.status == 200 && (body.starts_with(b"<?xml") || body.starts_with(b"<Error"));
    is_xml && std::str::from_utf8(body).is_ok_and(|text| text.contains("<Error"))
}

#[cfg(test)]
mod secret_tests;

#[cfg(test)]
pub(crate) mod tests {
    use std::io::{BufRead as _, BufReader, Read as _, Write as _};
    use std::net::TcpListener;
    use std::os::unix::fs::PermissionsExt as _;
    use std::thread::JoinHandle;

    use super::*;
    use crate::credentials::CredentialsFile;
    use crate::download::StreamedDownload;
    use crate::messages::HttpError;

    /// Takes one request, answers it with `chunks`, a tenth of a second apart, and returns it.
    pub(crate) fn serve(chunks: Vec<String>) -> (u16, JoinHandle<String>) {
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
            for chunk in chunks {
                // The client may have gone.
                stream.write_all(chunk.as_bytes()).ok();
                std::thread::sleep(Duration::from_millis(100));
            }
            String::from_utf8(request).unwrap()
        });
        (port, served)
    }

    /// Takes one request for each status and body, and returns their heads. With `None`, a request gets no response.
    pub(crate) fn serve_each(replies: &[Option<(u16, &'static str)>]) -> (u16, JoinHandle<Vec<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (port, replies) = (listener.local_addr().unwrap().port(), replies.to_vec());
        let served = std::thread::spawn(move || {
            let (mut heads, mut silent) = (Vec::new(), Vec::new());
            for reply in replies {
                let (mut stream, _) = listener.accept().unwrap();
                let lines = BufReader::new(&stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty());
                heads.push(lines.collect::<Vec<_>>().join("\n"));
                match reply {
                    Some((status, body)) => {
                        write!(stream, "HTTP/1.1 {status} A\r\nConnection: close\r\n\r\n{body}").unwrap();
                    }
                    None => silent.push(stream),
                }
            }
            heads
        });
        (port, served)
    }

    /// A server with credentials, which a plugin may read and write to below "/a".
    pub(crate) fn server(dir: &tempfile::TempDir, port: u16, timeout_seconds: u32) -> GrantedServer {
        server_with(dir, port, &format!("bearer = \"s3cret\"\ntimeout_seconds = {timeout_seconds}"))
    }

    /// The same, with these fields in its credentials.
    pub(crate) fn server_with(dir: &tempfile::TempDir, port: u16, fields: &str) -> GrantedServer {
        let file = dir.path().join("credentials.toml");
        std::fs::write(&file, format!("[one]\nserver = \"http://127.0.0.1:{port}\"\n{fields}\n")).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
        let base_url = BaseUrl::parse(&format!("http://127.0.0.1:{port}/a")).unwrap();
        let secrets = CredentialSource::Entry { file: CredentialsFile::open(&file).unwrap(), name: "one".to_owned() };
        GrantedServer::new(base_url, ["GET", "PUT", "POST"].map(str::to_owned).to_vec(), Some(secrets)).unwrap()
    }

    pub(crate) fn request(method: &str, path: &str, headers: &[(&str, &str)]) -> Request {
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
    fn a_request_is_sent_once_more_for_the_region_that_s3_reports() {
        let dir = tempfile::tempdir().unwrap();
        let [two, three, four] = ["<Region>two</Region>", "<Region>three</Region>", "<Region>four</Region>"];
        let (port, served) =
            serve_each(&[(400, two), (200, ""), (301, three), (200, ""), (307, four), (400, two)].map(Some));
        let server = server_with(&dir, port, "aws = { access_key_id = 'a', secret_access_key = 'b', region = 'one' }");
        let get = request("GET", "/a", &[]);
        assert_eq!(server.send(&get).unwrap().status, 200);
        assert_eq!(StreamedDownload::open(&server, &get).unwrap().0.status, 200);
        assert_eq!(server.send(&get).unwrap().status, 400);
        for (head, region) in served.join().unwrap().iter().zip(["one", "two", "two", "three", "three", "four"]) {
            assert!(head.contains(&format!("/{region}/s3/")), "{region}: {head}");
        }
    }

    #[test]
    #[ignore = "slow"]
    fn a_lost_request_is_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let (port, _served) = serve_each(&[None, Some((201, "")), None, Some((200, ""))]);
        let server = server(&dir, port, 60);
        assert_eq!(server.send(&request("PUT", "/a", &[])).unwrap().status, 201);
        assert_eq!(StreamedDownload::open(&server, &request("GET", "/a", &[])).unwrap().0.status, 200);
    }

    #[test]
    #[ignore = "slow"]
    fn a_write_is_not_called_refused_because_of_its_own_first_attempt() {
        let dir = tempfile::tempdir().unwrap();
        let (port, _served) = serve_each(&[None, Some((412, ""))]);
        let failure = server(&dir, port, 60).send(&request("PUT", "/a", &[("if-none-match", "*")])).unwrap_err();
        assert_eq!(failure.error, HttpError::Timeout);
    }

    #[test]
    fn a_trickling_response_times_out() {
        let dir = tempfile::tempdir().unwrap();
        let head = "HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n".to_owned();
        let (port, served) = serve(std::iter::once(head).chain(vec!["x".to_owned(); 20]).collect());
        let failure = server(&dir, port, 1).send(&request("GET", "/a", &[])).unwrap_err();
        assert_eq!(failure.error, HttpError::Timeout, "{failure:?}");
        served.join().unwrap();
    }

    #[test]
    fn the_refusal_of_a_path_names_what_to_remove_from_the_url() {
        let dir = tempfile::tempdir().unwrap();
        let failure = server(&dir, 1, 60).send(&request("GET", "/b", &[])).unwrap_err();
        assert!(failure.text.contains("remove /a from the server's URL"), "{failure}");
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
            ("PUT", "/a", &[("Destination", "/b")]),
        ] {
            let failure = server.send(&request(method, path, headers)).unwrap_err();
            assert_eq!(failure.error, HttpError::Denied, "{method} {path} {headers:?}: {failure:?}");
        }
        assert_eq!(server.send(&request("GET", "/a", &[])).unwrap_err().error, HttpError::Connect);
        let open = BaseUrl::parse("http://example.com").unwrap();
        assert!(
            GrantedServer::new(open, Vec::new(), None)
                .err()
                .unwrap()
                .to_string()
                .starts_with("plain http is allowed only for loopback")
        );
    }

    #[test]
    fn error_responses_are_redacted() {
        let dir = tempfile::tempdir().unwrap();
        for (status, before) in [(403, ""), (200, "<Error>")] {
            let body = format!("{before}Bearer s3cret 73 33 63 72 65 74");
            let answer = format!("HTTP/1.1 {status} No\r\nWhy: s3cret\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            let (port, _served) = serve(vec![answer]);
            let response = server(&dir, port, 60).send(&request("GET", "/a", &[])).unwrap();
            assert_eq!(response.body, format!("{before}Bearer * *").as_bytes());
            assert!(response.headers.contains(&("why".to_owned(), "*".to_owned())));
        }
    }
}
