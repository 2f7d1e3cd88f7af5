//! The receivers of notices. The host posts to them with a grant's credentials, and no plugin can reach them.

use std::fmt;

use kuorum_base::text::one_line;
use kuorum_proto::kuorum::v1::PluginHttpGrant;

use crate::client::HttpFailure;
use crate::error::{ConfigError, GrantError};
use crate::messages::Request;
use crate::{ExternalConfig, GrantedServer};

const ALERTS_PATH: &str = "/api/v2/alerts";
const ALERTMANAGER: &str = "alertmanager";

/// The API of a receiver. The name of its grant selects it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NoticeFormat {
    Json,
    Alertmanager,
}

/// The reason why a notice was not delivered. `receiver` names the grant and its server.
#[derive(Debug)]
pub enum NoticeError {
    Grant(GrantError),
    Credentials(ConfigError),
    /// The credentials of an Alertmanager have a `secret_path`.
    SecretPath {
        name: String,
    },
    Status {
        receiver: String,
        status: u16,
    },
    Request {
        receiver: String,
        source: HttpFailure,
    },
}

impl fmt::Display for NoticeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Grant(source) => write!(f, "{source}"),
            Self::Credentials(source) => write!(f, "{source}"),
            Self::SecretPath { name } => {
                write!(f, "{name}: secret_path is only for a webhook: remove it from the credentials")
            }
            Self::Status { receiver, status } => write!(f, "{receiver}: it answers with the status {status}"),
            Self::Request { receiver, source } => f.write_str(&one_line(&format!("{receiver}: {source}"))),
        }
    }
}

impl std::error::Error for NoticeError {}

impl NoticeFormat {
    pub fn of(grant: &PluginHttpGrant) -> Option<Self> {
        Self::named(&grant.name)
    }

    /// Returns whether a grant has a name such as `alertmanager-2`.
    pub fn is_further_alertmanager(name: &str) -> bool {
        name.strip_prefix(ALERTMANAGER).is_some_and(|rest| rest.starts_with('-'))
            && kuorum_base::bounds::check_plugin_name(name).is_ok()
    }

    pub fn named(name: &str) -> Option<Self> {
        match name {
            "webhook" => Some(Self::Json),
            ALERTMANAGER => Some(Self::Alertmanager),
            _ if Self::is_further_alertmanager(name) => Some(Self::Alertmanager),
            _ => None,
        }
    }
}

impl ExternalConfig {
    /// Checks that this member has the credentials of a receiver. Nothing is sent.
    pub fn check_receiver(&self, grant: &PluginHttpGrant) -> Result<(), GrantError> {
        self.server(grant, Vec::new()).map(drop)
    }

    /// Returns the secret that the credentials of a receiver append to its URL.
    fn secret_path(&self, grant: &PluginHttpGrant) -> Result<Option<String>, ConfigError> {
        let file = self.credentials.as_ref().filter(|_| !grant.credentials.is_empty());
        Ok(file.map(|file| file.get(&grant.credentials)).transpose()?.and_then(|entry| entry.secret_path.clone()))
    }

    /// Posts JSON to a receiver, and blocks up to the timeout of its credentials. The error is one line without the
    /// path, which may be a secret.
    pub fn post_notice(&self, grant: &PluginHttpGrant, json: String) -> Result<(), NoticeError> {
        let server: GrantedServer = self.server(grant, vec!["POST".to_owned()]).map_err(NoticeError::Grant)?;
        let secret_path = self.secret_path(grant).map_err(NoticeError::Credentials)?;
        let path = match NoticeFormat::of(grant) {
            Some(NoticeFormat::Alertmanager) if secret_path.is_some() => {
                return Err(NoticeError::SecretPath { name: grant.name.clone() });
            }
            _ if let Some(secret) = &secret_path => {
                let slash = if secret.starts_with('?') && server.path().is_empty() { "/" } else { "" };
                format!("{}{slash}{secret}", server.path())
            }
            Some(NoticeFormat::Alertmanager) => format!("{}{ALERTS_PATH}", server.path().trim_end_matches(ALERTS_PATH)),
            _ if grant.url.ends_with('/') || server.path().is_empty() => format!("{}/", server.path()),
            Some(NoticeFormat::Json) | None => server.path().to_owned(),
        };
        let headers = vec![("content-type".to_owned(), "application/json".to_owned())];
        let request =
            Request { grant: grant.name.clone(), method: "POST".to_owned(), path, headers, body: json.into_bytes() };
        let outcome = server.send(&request);
        let receiver = format!("{} at {}", grant.name, server.authority());
        match outcome {
            Ok(response) if (200..300).contains(&response.status) => Ok(()),
            Ok(response) => Err(NoticeError::Status { receiver, status: response.status }),
            Err(source) => Err(NoticeError::Request { receiver, source }),
        }
    }
}
