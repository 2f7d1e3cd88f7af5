//! External resources of plugins: HTTP servers and directories, each under a name that the plugin chooses.
//!
//! ```text
//!  the manifest requests        an operator grants                    this member has
//!  [[http]]  name = "store"     --http store=https://s3.example/b     the credentials "s3"  (--plugin-credentials)
//!                               --credentials store=s3
//!  [[files]] name = "backups"   --files backups=archive               the path of "archive" (--plugin-dirs)
//! ```
//!
//! Grants are replicated. Secrets and paths are not, and a plugin never sees them. A member that cannot provide a grant
//! reports that when it prepares the plugin. Only backup target plugins have access, and only on background threads,
//! since network and disk I/O may take minutes. This crate knows nothing of Wasm.

mod aws;
mod azure;
mod backoff;
mod base_url;
mod client;
mod clock;
mod credentials;
mod directory;
mod download;
mod early_response;
mod error;
mod expiring;
mod https;
mod issuer;
mod login;
mod messages;
mod proxy;
mod read_ahead;
mod receiver;
mod redaction;
mod secret_fields;
mod server;
mod stall;
mod test_storage;
mod upload;
mod webdav;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kuorum_proto::kuorum::v1::{PluginFilesGrant, PluginHttpGrant, PluginOutside};

pub use self::aws::AwsSettings;
pub use self::backoff::RequestPacer;
pub use self::base_url::BaseUrl;
pub use self::client::HttpFailure;
pub use self::credentials::Provider;
use self::credentials::{Credential, CredentialSource, CredentialsFile};
pub use self::directory::{GrantedDirectory, Writer};
pub use self::download::StreamedDownload;
pub use self::error::{ConfigError, GrantError, UrlError};
pub use self::messages::{Entry, FsError, HttpError, Request, Response};
pub use self::read_ahead::ReadAhead;
pub use self::receiver::{NoticeError, NoticeFormat};
pub use self::server::GrantedServer;
pub use self::test_storage::{ForeignDelete, Listings, TEST_ID_PREFIX, TestStorage};
pub use self::upload::{StreamedUpload, UploadError};

/// The HTTP methods that a manifest asks for, by the name of the server.
pub type RequestedMethods = BTreeMap<String, Vec<String>>;

/// Looks up an environment variable. Tests pass their own.
type EnvLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Reads an environment variable, trimmed. An empty one counts as unset.
fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// Returns the text of the first XML element of this name, in an error response.
fn xml_element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    Some(rest.split_once(&format!("</{name}>"))?.0.trim())
}

/// The outcome if the machine's metadata service gives no key while a URL searches for credentials.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum MetadataOutage {
    #[default]
    Fatal,
    Tolerated,
}

/// The credentials and directories that this member can provide. Cheap to clone.
#[derive(Clone, Default)]
pub struct ExternalConfig {
    credentials: Option<CredentialsFile>,
    directories: BTreeMap<String, PathBuf>,
    /// For the grants that name no entry. Only the plugin behind a URL of backups has them.
    of_environment: Option<CredentialSource>,
    metadata_outage: MetadataOutage,
    test_storage: Option<Arc<TestStorage>>,
}

impl ExternalConfig {
    /// Reads the credentials file, if there is one. The error names the file and what is wrong with it.
    pub fn open(credentials: Option<&Path>, directories: BTreeMap<String, PathBuf>) -> Result<Self, ConfigError> {
        Ok(Self { credentials: credentials.map(CredentialsFile::open).transpose()?, directories, ..Self::default() })
    }

    /// Returns whether there is a credentials file.
    pub fn has_credentials_file(&self) -> bool {
        self.credentials.is_some()
    }

    /// Reloads the credentials file if it has changed. Returns why its present content is not in use, or else that
    /// of a token file which it names.
    pub fn credentials_refusal(&self) -> Option<String> {
        self.credentials.as_ref()?.refusal()
    }

    /// Returns a configuration with this credentials file, and other directories.
    #[must_use]
    pub fn with_directories(&self, directories: BTreeMap<String, PathBuf>) -> Self {
        Self { directories, ..self.clone() }
    }

    /// Adapts this configuration for `kuorum plugin test`: plugins can delete only what the test has written.
    #[must_use]
    pub fn for_test(self, listings: Listings) -> Self {
        Self { test_storage: Some(Arc::new(TestStorage::new(listings))), ..self }
    }

    /// Adapts this configuration for a member with data, which must serve even if the machine's metadata service gives
    /// no key.
    #[must_use]
    pub fn tolerating_metadata_outage(self) -> Self {
        Self { metadata_outage: MetadataOutage::Tolerated, ..self }
    }

    /// Adds the credentials from a provider's usual sources, for one server. May wait some seconds for EC2's instance
    /// metadata.
    pub fn with_environment(self, server: &str, provider: Provider<'_>) -> Result<Self, ConfigError> {
        let credential = Credential::of_environment(server, provider, self.metadata_outage, &env_var)?;
        let source = CredentialSource::Environment { credential: Arc::new(credential), location: Arc::default() };
        Ok(Self { of_environment: Some(source), ..self })
    }

    /// Names the credentials of the first granted server that has any.
    pub fn credentials_source(&self, granted: &PluginOutside) -> Option<String> {
        let mut servers = granted.http.iter().filter(|grant| NoticeFormat::of(grant).is_none());
        servers.find_map(|grant| match (grant.credentials.as_str(), &self.of_environment) {
            ("", Some(CredentialSource::Environment { credential, .. })) => credential.source_name.clone(),
            ("", _) => None,
            (entry, _) => Some(format!("entry {entry} of --plugin-credentials")),
        })
    }

    /// Resolves the grants that a plugin has asked for. The error describes the first that this member cannot provide.
    ///
    /// A receiver of notices is resolved at each post. A policy must go on deciding without it.
    pub fn resolve(&self, granted: &PluginOutside, requested: &RequestedMethods) -> Result<ExternalAccess, GrantError> {
        let server = |grant: &PluginHttpGrant| {
            let methods = requested.get(&grant.name)?;
            Some(self.server(grant, methods.clone()).map(|server| (grant.name.clone(), Arc::new(server))))
        };
        let directory = |grant: &PluginFilesGrant| Ok((grant.name.clone(), self.directory(grant)?));
        Ok(ExternalAccess {
            servers: granted.http.iter().filter_map(server).collect::<Result<_, GrantError>>()?,
            directories: granted.files.iter().map(directory).collect::<Result<_, GrantError>>()?,
            test_storage: self.test_storage.clone(),
        })
    }

    fn server(&self, grant: &PluginHttpGrant, methods: Vec<String>) -> Result<GrantedServer, GrantError> {
        self.open_server(grant, methods).map_err(|source| GrantError::Server { name: grant.name.clone(), source })
    }

    fn open_server(&self, grant: &PluginHttpGrant, methods: Vec<String>) -> Result<GrantedServer, ConfigError> {
        let base_url = BaseUrl::parse(&grant.url)?;
        let secrets = match grant.credentials.as_str() {
            "" => self.of_environment.clone(),
            entry => {
                let Some(file) = &self.credentials else {
                    return Err(ConfigError::Invalid(format!(
                        "it has no credentials {entry:?}, since --plugin-credentials names no file"
                    )));
                };
                file.get(entry)?.check(&base_url)?;
                Some(CredentialSource::Entry { file: file.clone(), name: entry.to_owned() })
            }
        };
        GrantedServer::new(base_url, methods, secrets)
    }

    fn directory(&self, grant: &PluginFilesGrant) -> Result<GrantedDirectory, GrantError> {
        let PluginFilesGrant { name, directory } = grant;
        let Some(path) = self.directories.get(directory) else {
            return Err(GrantError::UnknownDirectory { name: name.clone(), directory: directory.clone() });
        };
        GrantedDirectory::open(path).map_err(|source| GrantError::OpenDirectory {
            name: name.clone(),
            path: path.clone(),
            source,
        })
    }
}

/// The resolved servers and directories of a plugin revision, by the plugin's names for them.
#[derive(Default)]
pub struct ExternalAccess {
    servers: BTreeMap<String, Arc<GrantedServer>>,
    directories: BTreeMap<String, GrantedDirectory>,
    pub test_storage: Option<Arc<TestStorage>>,
}

impl ExternalAccess {
    pub fn server(&self, name: &str) -> Option<&Arc<GrantedServer>> {
        self.servers.get(name)
    }

    pub fn directory(&self, name: &str) -> Option<&GrantedDirectory> {
        self.directories.get(name)
    }
}

#[cfg(test)]
mod tests {
    /// An environment with only these variables.
    pub(crate) fn env_of(set: &[(&str, &str)]) -> impl Fn(&str) -> Option<String> {
        |name| set.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
    }
}
