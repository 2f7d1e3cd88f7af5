//! Pulls and pushes components over the OCI distribution API.
//!
//! ```text
//!   oci://REGISTRY/NAME:TAG --> manifest --> layer of the type application/wasm
//! ```
//!
//! A tag can be moved, so a pull also returns the digest that the tag stands for. Bytes that do not have the digest
//! that was asked for are refused. Components are pushed in the form that other WebAssembly tools read.

mod http;
mod login;

use std::fmt;

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use hyper::http::uri::Authority;
use hyper::{Method, Request, StatusCode, Uri};
use kuorum_base::hex;
use kuorum_plugin_host::{Interfaces, Manifest};
use kuorum_state::policy::plugins::COMPONENT_BYTES_MAX;
use serde::Deserialize;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use self::http::RegistryResponse;

const SCHEME: &str = "oci://";
const DEFAULT_TAG: &str = "latest";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const CONFIG: &str = "application/vnd.wasm.config.v0+json";
const COMPONENT: &str = "application/wasm";
const OCTET_STREAM: &str = "application/octet-stream";
/// The most HTTP calls for one request: a login, and some redirects.
const CALLS_MAX: usize = 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    /// Host, and port if there is one.
    registry: String,
    name: String,
    version: Version,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Version {
    Tag(String),
    Digest(String),
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (mark, version) = match &self.version {
            Version::Tag(tag) => (':', tag),
            Version::Digest(digest) => ('@', digest),
        };
        write!(f, "{SCHEME}{}/{}{mark}{version}", self.registry, self.name)
    }
}

impl Reference {
    /// Parses a reference. Returns `None` if the text has no scheme, and so is a file name.
    pub fn parse(text: &str) -> Option<Result<Self, String>> {
        let address = text.strip_prefix(SCHEME)?;
        Some(Self::read(address).ok_or_else(|| "expected oci://REGISTRY/NAME:TAG".to_owned()))
    }

    fn read(address: &str) -> Option<Self> {
        let (registry, rest) = address.split_once('/')?;
        let (tagged, digest) = rest.split_once('@').map_or((rest, None), |(tagged, digest)| (tagged, Some(digest)));
        let (name, tag) = tagged.split_once(':').unwrap_or((tagged, DEFAULT_TAG));
        let is_tag = !tag.is_empty() && tag.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
        let version = match digest {
            // Next to a digest, the tag is ignored.
            Some(digest) => {
                let digits = digest.strip_prefix("sha256:")?;
                let is_digest = digits.len() == 64 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
                is_digest.then(|| Version::Digest(digest.to_ascii_lowercase()))?
            }
            None => Version::Tag(tag.to_owned()),
        };
        let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"._-/".contains(&byte);
        let is_name = name.bytes().all(is_allowed) && name.split('/').all(|part| !part.trim_matches('.').is_empty());
        let is_host = registry.parse::<Authority>().is_ok_and(|address| !address.as_str().contains('@'));
        (is_name && is_tag && is_host).then(|| Self { registry: registry.to_owned(), name: name.to_owned(), version })
    }

    fn url(&self, what: &str) -> Result<Uri> {
        // Docker Hub's API host differs from its name.
        let host = if self.registry == "docker.io" { "registry-1.docker.io" } else { &self.registry };
        let scheme = if http::is_loopback(host) { "http" } else { "https" };
        format!("{scheme}://{host}/v2/{}/{what}", self.name).parse().with_context(|| self.to_string())
    }
}

/// The parts of a manifest that matter here.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ImageManifest {
    media_type: Option<String>,
    #[serde(default)]
    layers: Vec<Layer>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Layer {
    media_type: String,
    digest: String,
    size: u64,
}

/// Pulls a component. Returns it with a reference that names its digest.
pub(crate) async fn pull(reference: &Reference) -> Result<(Bytes, Reference)> {
    let mut session = RegistrySession { reference, authorization: None };
    let (Version::Tag(version) | Version::Digest(version)) = &reference.version;
    let manifest = session.get(&format!("manifests/{version}")).await?;
    let digest = digest_of(&manifest);
    if let Version::Digest(requested) = &reference.version
        && *requested != digest
    {
        bail!("{reference}: the registry sent a different manifest, with the digest {digest}");
    }
    let image: ImageManifest =
        serde_json::from_slice(&manifest).with_context(|| format!("{reference}: the image manifest is not valid"))?;
    if image.media_type.as_deref() == Some(INDEX) {
        bail!("{reference} is a list of images: name one of them by its digest");
    }
    let mut components = image.layers.into_iter().filter(|layer| layer.media_type == COMPONENT);
    let (Some(layer), None) = (components.next(), components.next()) else {
        bail!("{reference} is not a plugin: the image needs exactly one layer of the type {COMPONENT}");
    };
    if layer.size > COMPONENT_BYTES_MAX {
        bail!("{reference}: the component has {} bytes, and {COMPONENT_BYTES_MAX} are allowed", layer.size);
    }
    let component = session.get(&format!("blobs/{}", layer.digest)).await?;
    if digest_of(&component) != layer.digest {
        bail!("{reference}: the registry sent a component that does not match the digest in its manifest");
    }
    Ok((component, Reference { version: Version::Digest(digest), ..reference.clone() }))
}

/// Pushes a component. Returns the reference that names its digest.
pub async fn push(
    reference: &Reference,
    component: Bytes,
    manifest: &Manifest,
    interfaces: &Interfaces,
) -> Result<Reference> {
    let Version::Tag(tag) = &reference.version else { bail!("{reference} names a digest: push to a tag") };
    let digest = digest_of(&component);
    let config = json!({
        // A fixed date gives the same file the same digest on every push.
        "created": "1970-01-01T00:00:00Z",
        "architecture": "wasm",
        // This value marks a component, even one that does not use WASI.
        "os": "wasip2",
        "layerDigests": [digest],
        "component": { "exports": interfaces.exports, "imports": interfaces.imports },
    });
    let config = Bytes::from(config.to_string());
    let image = json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST,
        "config": { "mediaType": CONFIG, "digest": digest_of(&config), "size": config.len() },
        "layers": [{
            "mediaType": COMPONENT, "digest": digest, "size": component.len(),
            "annotations": { "org.opencontainers.image.title": format!("{}.wasm", manifest.name) },
        }],
        "annotations": {
            "org.opencontainers.image.title": manifest.name,
            "org.opencontainers.image.version": manifest.version,
            "org.opencontainers.image.description": manifest.description,
        },
    });
    let image = Bytes::from(image.to_string());
    let mut session = RegistrySession { reference, authorization: None };
    for blob in [config, component] {
        session.put_blob(blob).await?;
    }
    let url = reference.url(&format!("manifests/{tag}"))?;
    session.call(Method::PUT, url, Some((MANIFEST, image.clone()))).await?;
    Ok(Reference { version: Version::Digest(digest_of(&image)), ..reference.clone() })
}

fn digest_of(bytes: &[u8]) -> String {
    format!("sha256:{}", hex(&Sha256::digest(bytes)))
}

/// The calls for one reference, and their credentials.
struct RegistrySession<'a> {
    reference: &'a Reference,
    authorization: Option<HeaderValue>,
}

impl RegistrySession<'_> {
    async fn get(&mut self, what: &str) -> Result<Bytes> {
        Ok(self.call(Method::GET, self.reference.url(what)?, None).await?.body)
    }

    async fn put_blob(&mut self, blob: Bytes) -> Result<()> {
        let digest = digest_of(&blob);
        let blob_url = self.reference.url(&format!("blobs/{digest}"))?;
        if self.call(Method::HEAD, blob_url, None).await.is_ok() {
            return Ok(());
        }
        let uploads = self.reference.url("blobs/uploads/")?;
        let begun = self.call(Method::POST, uploads, Some((OCTET_STREAM, Bytes::new()))).await?;
        let address = location(&begun)?.to_string();
        let separator = if address.contains('?') { '&' } else { '?' };
        let address = format!("{address}{separator}digest={digest}").parse()?;
        self.call(Method::PUT, address, Some((OCTET_STREAM, blob))).await.map(drop)
    }

    /// Makes a call. Logs in if the registry requires it, and follows redirects. An upload follows only those that keep
    /// its method and body.
    async fn call(&mut self, method: Method, mut url: Uri, content: Option<(&str, Bytes)>) -> Result<RegistryResponse> {
        let registry_url = self.reference.url("")?;
        let mut has_logged_in = false;
        for _ in 0..CALLS_MAX {
            let mut request =
                Request::builder().method(&method).uri(&url).header(ACCEPT, format!("{MANIFEST}, {INDEX}, */*"));
            // The credentials go to the registry alone, never to the host of a redirect.
            if let Some(authorization) =
                self.authorization.as_ref().filter(|_| url.authority() == registry_url.authority())
            {
                request = request.header(AUTHORIZATION, authorization);
            }
            let body = match &content {
                Some((kind, bytes)) => {
                    // Some registries refuse an empty body without a Content-Length.
                    request = request.header(CONTENT_TYPE, *kind).header(CONTENT_LENGTH, bytes.len());
                    bytes.clone()
                }
                None => Bytes::new(),
            };
            let response = http::send(request.body(Full::new(body))?).await?;
            match response.status {
                status if status.is_success() => return Ok(response),
                StatusCode::UNAUTHORIZED if !has_logged_in && url.authority() == registry_url.authority() => {
                    self.authorization = Some(login::log_in(&self.reference.registry, &response.headers).await?);
                    has_logged_in = true;
                }
                StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT => url = location(&response)?,
                status if status.is_redirection() && content.is_none() => url = location(&response)?,
                _ => return Err(self.refusal(&response)),
            }
        }
        bail!("{}: the registry sends too many redirects", self.reference)
    }

    fn refusal(&self, response: &RegistryResponse) -> anyhow::Error {
        let message: serde_json::Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let message =
            message["errors"][0]["message"].as_str().map(|message| format!(": {message}")).unwrap_or_default();
        let hint = match response.status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                format!("; check the name of the repository, or log in with `docker login {}`", self.reference.registry)
            }
            _ => String::new(),
        };
        anyhow!("{}: the registry answers {}{message}{hint}", self.reference, response.status)
    }
}

/// Resolves the `Location` header, which may be relative to the request's URL.
fn location(response: &RegistryResponse) -> Result<Uri> {
    let from = &response.url;
    let address = response.headers.get(hyper::header::LOCATION).and_then(|address| address.to_str().ok());
    let address = address.with_context(|| format!("{from}: the response has no Location header"))?;
    let (scheme, host) = from.scheme_str().zip(from.authority()).context("the URL has no host")?;
    let (folder, _) = from.path().rsplit_once('/').unwrap_or_default();
    let whole = match address {
        _ if address.starts_with("http://") || address.starts_with("https://") => address.to_owned(),
        _ if address.starts_with("//") => format!("{scheme}:{address}"),
        _ if address.starts_with('/') => format!("{scheme}://{host}{address}"),
        _ if address.starts_with('?') => format!("{scheme}://{host}{}{address}", from.path()),
        _ => format!("{scheme}://{host}{folder}/{address}"),
    };
    whole.parse().with_context(|| format!("{from} redirects to {whole:?}, which is not a valid URL"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Reference {
        Reference::parse(text).expect("it has the scheme").unwrap()
    }

    #[test]
    fn references_are_read_as_other_tools_write_them() {
        let digest = format!("sha256:{}", "0a".repeat(32));
        for (text, registry, name, version) in [
            ("oci://ghcr.io/acme/guard:1.2", "ghcr.io", "acme/guard", Version::Tag("1.2".to_owned())),
            ("oci://localhost:5000/guard", "localhost:5000", "guard", Version::Tag("latest".to_owned())),
            (&format!("oci://[::1]:5000/a@{digest}"), "[::1]:5000", "a", Version::Digest(digest.clone())),
            (&format!("oci://a:5000/b/c:1.2@{digest}"), "a:5000", "b/c", Version::Digest(digest.clone())),
        ] {
            let reference = parsed(text);
            let expected = Reference { registry: registry.to_owned(), name: name.to_owned(), version };
            assert_eq!(reference, expected);
            assert_eq!(parsed(&reference.to_string()), reference);
        }
        assert_eq!(Reference::parse("guard.wasm"), None);
        for wrong in ["", "a", "a/", "a/B", "a/b:", "a/b:c/d", "a/b@sha256:0", "a/b@c", "a/../b", "u@a/b", "a//b"] {
            let refusal = Reference::parse(&format!("{SCHEME}{wrong}")).expect("it has the scheme").unwrap_err();
            assert!(refusal.contains("expected oci://REGISTRY/NAME:TAG"), "{wrong}");
        }
    }

    #[test]
    fn only_loopback_is_reached_without_tls() {
        let url = |text: &str| parsed(text).url("x").unwrap().to_string();
        assert_eq!(url("oci://127.0.0.1:5000/a/b"), "http://127.0.0.1:5000/v2/a/b/x");
        assert_eq!(url("oci://[::1]:5000/a"), "http://[::1]:5000/v2/a/x");
        assert_eq!(url("oci://localhost/a"), "http://localhost/v2/a/x");
        assert_eq!(url("oci://10.0.0.1:5000/a"), "https://10.0.0.1:5000/v2/a/x");
        assert_eq!(url("oci://docker.io/acme/a"), "https://registry-1.docker.io/v2/acme/a/x");
    }
}
