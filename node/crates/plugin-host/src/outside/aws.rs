//! The `aws` table of the credentials file: which access key signs requests, and for which region.
//!
//! The key is in the file, or `from` names its one source. There is no default provider chain, so a member never uses the
//! identity of its pod or machine by accident. EC2 instance metadata (IMDS) is not supported.

mod temporary;

use std::path::PathBuf;
use std::sync::Arc;

use kuorum_base::clock;
use serde::Deserialize;

use self::temporary::{Issuer, Temporary};
use super::Variables;
use super::client::Trouble;
use super::credentials::Credential;
use super::signature::{AccessKey, Scope, Unsigned};
use crate::bindings::kuorum::policy::outbound_http::Response;

const SOURCES: &str = r#"from = "environment", "web-identity" or "container""#;
const NO_IMDS: &str = "EC2 instance metadata (IMDS) is not supported";
/// Error codes by which a server says that a temporary key is no longer valid.
const EXPIRED: [&str; 3] = ["ExpiredToken", "TokenRefreshRequired", "InvalidToken"];

/// The table as it is written. It has no `Debug`, so that no secret gets into a log.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct Aws {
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
enum Source {
    File,
    Environment,
    WebIdentity,
    Container,
}

/// Signs requests with SigV4, using the current access key.
pub(super) struct Signer {
    scope: Scope,
    key: Key,
}

enum Key {
    Fixed(Arc<AccessKey>),
    Temporary(Box<Temporary>),
}

impl Aws {
    /// Checks that the fields fit together. The error is a sentence.
    pub(super) fn check_form(&self) -> Result<(), String> {
        use Source::{Container, File, WebIdentity};
        let source = self.source()?;
        let fields: [(&str, bool, &[Source]); 6] = [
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

    fn source(&self) -> Result<Source, String> {
        match self.from.as_deref() {
            None => Ok(Source::File),
            Some("environment") => Ok(Source::Environment),
            Some("web-identity") => Ok(Source::WebIdentity),
            Some("container") => Ok(Source::Container),
            Some(_) => Err(format!("aws takes {SOURCES}; {NO_IMDS}")),
        }
    }

    /// Resolves the key source without sending a request. `entry` holds this table. The error is a sentence.
    pub(super) fn signer(&self, entry: &Credential, variables: Variables<'_>) -> Result<Signer, String> {
        let region =
            self.region.clone().or_else(|| variables("AWS_REGION")).or_else(|| variables("AWS_DEFAULT_REGION"));
        let region = region.ok_or("its credentials have no aws.region, and AWS_REGION is not set")?;
        let temporary = |issuer| Temporary::new(issuer, entry, variables).map(Box::new).map(Key::Temporary);
        let key = match self.source()? {
            Source::File => Key::Fixed(Arc::new(AccessKey {
                id: self.access_key_id.clone().unwrap_or_default(),
                secret: self.secret_access_key.clone().unwrap_or_default(),
                session_token: self.session_token.clone(),
            })),
            Source::Environment => Key::Fixed(Arc::new(AccessKey {
                id: required("AWS_ACCESS_KEY_ID", variables)?,
                secret: required("AWS_SECRET_ACCESS_KEY", variables)?,
                session_token: variables("AWS_SESSION_TOKEN"),
            })),
            Source::WebIdentity => temporary(Issuer::sts(self, &region, variables)?)?,
            Source::Container => temporary(Issuer::container(self, variables)?)?,
        };
        Ok(Signer { scope: Scope { region, service: self.service.clone().unwrap_or_else(|| "s3".to_owned()) }, key })
    }
}

fn required(name: &str, variables: Variables<'_>) -> Result<String, String> {
    variables(name).ok_or_else(|| format!("its credentials need the environment variable {name}, which is not set"))
}

impl Signer {
    /// Returns the SigV4 headers for a request. May have to fetch a key first.
    pub(super) fn sign(&self, request: &Unsigned<'_>) -> Result<Vec<(String, String)>, Trouble> {
        let key = match &self.key {
            Key::Fixed(key) => Arc::clone(key),
            Key::Temporary(temporary) => temporary.key()?,
        };
        Ok(key.sign(&self.scope, request, clock::unix_ms()))
    }

    /// Discards a temporary key that the server reports as expired, whatever this member's clock says.
    pub(super) fn note(&self, response: &Response) {
        if let (Key::Temporary(temporary), 400 | 401 | 403) = (&self.key, response.status)
            && element(&String::from_utf8_lossy(&response.body), "Code").is_some_and(|code| EXPIRED.contains(&code))
        {
            temporary.forget();
        }
    }
}

/// The text of the first XML element of this name.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    Some(rest.split_once(&format!("</{name}>"))?.0.trim())
}
