//! Registry credentials, as `docker login` stores them. Without any, an anonymous token is requested.

use std::collections::HashMap;
use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue, WWW_AUTHENTICATE};
use hyper::{Request, StatusCode};
use kuorum_base::files;
use kuorum_client::path_variable;
use serde::Deserialize;

use super::http;

const NOT_SUPPORTED: &str = "which is not supported: log in with a name and a password";
/// The key of Docker Hub in `config.json`.
const DOCKER_HUB: &str = "https://index.docker.io/v1/";

/// The credential settings of Docker's `config.json`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct DockerConfig {
    auths: Option<HashMap<String, AuthEntry>>,
    /// The credential helper for all other registries.
    creds_store: Option<String>,
    /// The credential helpers for single registries.
    cred_helpers: Option<HashMap<String, String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AuthEntry {
    /// `NAME:PASSWORD` in base64. Empty if a credential helper stores it.
    auth: String,
    /// Some tools write these two instead of `auth`.
    username: String,
    password: String,
    /// Replaces the password.
    identitytoken: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HelperOutput {
    username: String,
    secret: String,
}

/// Answers a registry's authentication challenge. Returns the `Authorization` header for the next calls.
pub(super) async fn log_in(registry: &str, refused: &HeaderMap) -> Result<HeaderValue> {
    let login = find(registry)?.map(|login| format!("Basic {}", STANDARD.encode(login)));
    for challenge in refused.get_all(WWW_AUTHENTICATE).iter().filter_map(|challenge| challenge.to_str().ok()) {
        let (scheme, fields) = challenge.split_once(' ').unwrap_or((challenge, ""));
        let header = match scheme.to_ascii_lowercase().as_str() {
            "bearer" => format!("Bearer {}", token(registry, fields, login.as_deref()).await?),
            "basic" => login.with_context(|| format!("{registry} requires a login: run `docker login {registry}`"))?,
            _ => continue,
        };
        let mut header =
            HeaderValue::from_str(&header).context("the registry credentials are not valid in an HTTP header")?;
        header.set_sensitive(true);
        return Ok(header);
    }
    bail!("{registry} requires an authentication scheme other than Basic or Bearer, which is not supported")
}

/// Fetches a bearer token from the realm that the challenge names.
async fn token(registry: &str, fields: &str, login: Option<&str>) -> Result<String> {
    let field = |name: &str| {
        let (_, rest) = fields.split_once(&format!("{name}=\""))?;
        rest.split_once('"').map(|(value, _)| value)
    };
    let mut url =
        field("realm").context("the registry's WWW-Authenticate header has no realm to get a token from")?.to_owned();
    for name in ["service", "scope"] {
        if let Some(value) = field(name) {
            let separator = if url.contains('?') { '&' } else { '?' };
            url = format!("{url}{separator}{name}={}", percent_encode(value));
        }
    }
    let mut request = Request::get(&url);
    if let Some(login) = login {
        request = request.header(AUTHORIZATION, login);
    }
    let response = http::send(request.body(Full::new(Bytes::new()))?).await?;
    if !response.status.is_success() {
        let is_refused = matches!(response.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
        let advice = if is_refused { format!("; log in with `docker login {registry}`") } else { String::new() };
        bail!("{url} returned no login token: {}{advice}", response.status);
    }
    let body: serde_json::Value = serde_json::from_slice(&response.body).with_context(|| url.clone())?;
    let token = body["token"].as_str().or_else(|| body["access_token"].as_str());
    token.map(str::to_owned).with_context(|| format!("{url} returned no login token"))
}

fn percent_encode(value: &str) -> String {
    let escape = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    value.bytes().map(escape).collect()
}

/// Returns the credentials for a registry, as `NAME:PASSWORD`. `None` if there are none.
fn find(registry: &str) -> Result<Option<Vec<u8>>> {
    let directory = path_variable("DOCKER_CONFIG").or_else(|| Some(path_variable("HOME")?.join(".docker")));
    let Some(file) = directory.map(|directory| directory.join("config.json")) else { return Ok(None) };
    let text = match files::named::read_text(&file) {
        Ok(text) if text.trim().is_empty() => return Ok(None),
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).with_context(|| file.display().to_string()),
    };
    let logins: DockerConfig = serde_json::from_str(&text).with_context(|| file.display().to_string())?;
    logins.of(registry).with_context(|| file.display().to_string())
}

impl DockerConfig {
    fn of(&self, registry: &str) -> Result<Option<Vec<u8>>> {
        let key = if registry == "docker.io" { DOCKER_HUB } else { registry };
        let helper = self.cred_helpers.as_ref().and_then(|helpers| helpers.get(key));
        // An empty helper name means that this file has the credentials.
        if let Some(program) = helper.or(self.creds_store.as_ref()).filter(|program| !program.is_empty()) {
            return run_helper(program, key);
        }
        // Old versions of Docker use whole URLs as keys.
        let is_meant = |(address, _): &(&String, &AuthEntry)| {
            let host = address.split_once("://").map_or(address.as_str(), |(_, rest)| rest).split('/').next();
            *address == key || host == Some(registry)
        };
        let entry = self.auths.iter().flatten().filter(is_meant).filter(|(_, entry)| !entry.is_empty());
        let Some((_, entry)) = entry.min_by_key(|(address, _)| (*address != key, *address)) else { return Ok(None) };
        if !entry.identitytoken.is_empty() {
            bail!("there is an identity token for {key}, {NOT_SUPPORTED}");
        }
        match entry.auth.as_str() {
            "" => Ok(Some(format!("{}:{}", entry.username, entry.password).into_bytes())),
            auth => STANDARD.decode(auth).map(Some).context("an auth entry is not base64"),
        }
    }
}

impl AuthEntry {
    fn is_empty(&self) -> bool {
        self.auth.is_empty() && self.username.is_empty()
    }
}

/// Gets credentials from a credential helper. The helper exits with an error if it has none.
fn run_helper(program: &str, key: &str) -> Result<Option<Vec<u8>>> {
    let program = format!("docker-credential-{program}");
    let mut command = Command::new(&program);
    command.arg("get").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().with_context(|| program.clone())?;
    child.stdin.take().expect("it is a pipe").write_all(key.as_bytes()).with_context(|| program.clone())?;
    let output = child.wait_with_output().with_context(|| program.clone())?;
    if !output.status.success() {
        return Ok(None);
    }
    let HelperOutput { username, secret } = serde_json::from_slice(&output.stdout).with_context(|| program.clone())?;
    if username == "<token>" {
        bail!("{program} has an identity token for {key}, {NOT_SUPPORTED}");
    }
    Ok(Some(format!("{username}:{secret}").into_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_is_found_as_docker_wrote_it() {
        let text = r#"{ "auths": {
            "ghcr.io": { "auth": "YTpi" }, "https://old.example/v1/": { "auth": "Yzpk" },
            "https://index.docker.io/v1/": { "auth": "ZTpm" }, "empty.example": {}, "broken.example": { "auth": "?" },
            "http://localhost:5000": { "username": "g", "password": "h" }
        }, "HttpHeaders": {}, "credsStore": "", "credHelpers": { "ghcr.io": "" } }"#;
        let logins: DockerConfig = serde_json::from_str(text).unwrap();
        let login = |registry: &str| logins.of(registry).unwrap().map(|login| String::from_utf8(login).unwrap());
        assert_eq!(login("ghcr.io").as_deref(), Some("a:b"));
        assert_eq!(login("old.example").as_deref(), Some("c:d"));
        assert_eq!(login("docker.io").as_deref(), Some("e:f"));
        assert_eq!(login("localhost:5000").as_deref(), Some("g:h"));
        assert_eq!((login("empty.example"), login("other.example")), (None, None));
        assert!(logins.of("broken.example").is_err());
        assert_eq!(percent_encode("repository:a/b:pull,push"), "repository%3Aa%2Fb%3Apull%2Cpush");
    }
}
