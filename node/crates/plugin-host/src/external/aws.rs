//! The `aws` table of the credentials file: which access key signs requests, and for which region.
//!
//! The key is in the file, or `from` names its one source. So no plugin that the cluster loads gets the identity of a
//! pod or machine by accident. Only a URL of backups looks for a source in the environment. EC2 instance metadata
//! (IMDS) is not supported.

mod temporary;

use std::path::PathBuf;
use std::sync::Arc;

use kuorum_base::clock;
use serde::Deserialize;

use self::temporary::{KeyIssuer, TemporaryKeys};
use super::EnvLookup;
use super::client::HttpFailure;
use super::credentials::Credential;
use super::sigv4::{AccessKey, CredentialScope, UnsignedRequest};
use crate::bindings::kuorum::policy::outbound_http::Response;

const SOURCES: &str = r#"from = "environment", "web-identity" or "container""#;
const NO_IMDS: &str = "EC2 instance metadata (IMDS) is not supported";
/// Error codes by which a server says that a temporary key is no longer valid.
const EXPIRED: [&str; 3] = ["ExpiredToken", "TokenRefreshRequired", "InvalidToken"];

/// The table as it is written. It has no `Debug`, so that no secret gets into a log.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct AwsConfig {
    from: Option<String>,
    access_key_id: Option<String>,
    secret_access_key: Option<String>,
    session_token: Option<String>,
    region: Option<String>,
    service: Option<String>,
    /// Overrides `AWS_ROLE_ARN`.
    role_arn: Option<String>,
    /// Overrides the variable that names the token file of the source.
    token_file: Option<PathBuf>,
    /// Overrides the variables with the URL of STS or of the container endpoint.
    endpoint: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum KeySource {
    File,
    Environment,
    WebIdentity,
    Container,
}

/// Signs requests with SigV4, using the current access key.
pub(super) struct SigV4Signer {
    scope: CredentialScope,
    key: SigningKeySource,
}

enum SigningKeySource {
    Fixed(Arc<AccessKey>),
    Temporary(Box<TemporaryKeys>),
}

impl AwsConfig {
    /// The first source that the environment has, in the order of AWS's SDKs. The error is a sentence.
    pub(super) fn of_environment(region: &str, env: EnvLookup<'_>) -> Result<Self, String> {
        let sources = [
            ("AWS_ACCESS_KEY_ID", "environment"),
            ("AWS_SECRET_ACCESS_KEY", "environment"),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", "web-identity"),
            ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "container"),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "container"),
        ];
        let (_, from) = sources.into_iter().find(|(variable, _)| env(variable).is_some()).ok_or(
            "the environment has no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or the variables of \
             IRSA or Pod Identity; ~/.aws and EC2 instance metadata are not read",
        )?;
        Ok(Self { from: Some(from.to_owned()), region: Some(region.to_owned()), ..Self::default() })
    }

    /// Checks that the fields fit together. The error is a sentence.
    pub(super) fn validate(&self) -> Result<(), String> {
        use KeySource::{Container, File, WebIdentity};
        let source = self.source()?;
        let fields: [(&str, bool, &[KeySource]); 6] = [
            ("access_key_id", self.access_key_id.is_some(), &[File]),
            ("secret_access_key", self.secret_access_key.is_some(), &[File]),
            ("session_token", self.session_token.is_some(), &[File]),
            ("role_arn", self.role_arn.is_some(), &[WebIdentity]),
            ("token_file", self.token_file.is_some(), &[WebIdentity, Container]),
            ("endpoint", self.endpoint.is_some(), &[WebIdentity, Container]),
        ];
        if let Some((name, ..)) = fields.iter().find(|(_, is_set, sources)| *is_set && !sources.contains(&source)) {
            let from = self.from.as_ref().map_or("without `from`".to_owned(), |from| format!("with from = {from:?}"));
            return Err(format!("aws.{name} has no effect {from}; remove it"));
        }
        for (name, value) in [
            ("aws.access_key_id", &self.access_key_id),
            ("aws.secret_access_key", &self.secret_access_key),
            ("aws.session_token", &self.session_token),
            ("aws.region", &self.region),
        ] {
            super::credentials::check_value(name, value)?;
        }
        match (source, self.access_key_id.as_deref(), self.secret_access_key.as_deref(), &self.region) {
            (File, None | Some(""), ..) | (File, _, None | Some(""), _) => {
                Err(format!("aws needs access_key_id and secret_access_key, or {SOURCES}; {NO_IMDS}"))
            }
            (File, _, _, None) => Err("aws needs a region".to_owned()),
            _ => Ok(()),
        }
    }

    pub(super) fn has_secret(&self) -> bool {
        self.secret_access_key.is_some()
    }

    fn source(&self) -> Result<KeySource, String> {
        match self.from.as_deref() {
            None => Ok(KeySource::File),
            Some("environment") => Ok(KeySource::Environment),
            Some("web-identity") => Ok(KeySource::WebIdentity),
            Some("container") => Ok(KeySource::Container),
            Some(_) => Err(format!("aws takes {SOURCES}; {NO_IMDS}")),
        }
    }

    /// Resolves the key source without sending a request. `entry` holds this table. The error is a sentence.
    pub(super) fn signer(&self, entry: &Credential, env: EnvLookup<'_>) -> Result<SigV4Signer, String> {
        let region = self.region.clone().or_else(|| env("AWS_REGION")).or_else(|| env("AWS_DEFAULT_REGION"));
        let region = region.ok_or("its credentials have no aws.region, and AWS_REGION is not set")?;
        let temporary = |issuer| TemporaryKeys::new(issuer, entry, env).map(Box::new).map(SigningKeySource::Temporary);
        let key = match self.source()? {
            KeySource::File => SigningKeySource::Fixed(Arc::new(AccessKey {
                id: self.access_key_id.clone().unwrap_or_default(),
                secret: self.secret_access_key.clone().unwrap_or_default(),
                session_token: self.session_token.clone(),
            })),
            KeySource::Environment => SigningKeySource::Fixed(Arc::new(AccessKey {
                id: required("AWS_ACCESS_KEY_ID", env)?,
                secret: required("AWS_SECRET_ACCESS_KEY", env)?,
                session_token: env("AWS_SESSION_TOKEN"),
            })),
            KeySource::WebIdentity => temporary(KeyIssuer::sts(self, &region, env)?)?,
            KeySource::Container => temporary(KeyIssuer::container(self, env)?)?,
        };
        let service = self.service.clone().unwrap_or_else(|| "s3".to_owned());
        Ok(SigV4Signer { scope: CredentialScope { region, service }, key })
    }
}

fn required(name: &str, env: EnvLookup<'_>) -> Result<String, String> {
    env(name).ok_or_else(|| format!("its credentials need the environment variable {name}, which is not set"))
}

impl SigV4Signer {
    /// Returns the SigV4 headers for a request. May have to fetch a key first.
    pub(super) fn sign(&self, request: &UnsignedRequest<'_>) -> Result<Vec<(String, String)>, HttpFailure> {
        let key = match &self.key {
            SigningKeySource::Fixed(key) => Arc::clone(key),
            SigningKeySource::Temporary(temporary) => temporary.key()?,
        };
        Ok(key.sign(&self.scope, request, clock::unix_ms()))
    }

    /// Discards a temporary key that the server reports as expired, whatever this member's clock says.
    pub(super) fn observe(&self, response: &Response) {
        if let (SigningKeySource::Temporary(temporary), 400 | 401 | 403) = (&self.key, response.status)
            && element(&String::from_utf8_lossy(&response.body), "Code").is_some_and(|code| EXPIRED.contains(&code))
        {
            temporary.invalidate();
        }
    }
}

/// The text of the first XML element of this name.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    Some(rest.split_once(&format!("</{name}>"))?.0.trim())
}
