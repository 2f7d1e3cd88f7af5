//! The `aws` table of the credentials file: which access key signs requests, and for which region.
//!
//! The key is in the file, or `from` names its one source. So no plugin that the cluster loads gets the identity of a
//! pod or machine by accident. Only a URL of backups searches for a source, see [`discovery`].

mod discovery;
mod hosts;
mod keys;
mod profile;
mod region;
mod signer;
mod sources;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;

use serde::Deserialize;

pub use self::discovery::AwsSettings;
pub(crate) use self::discovery::discover;
use self::keys::Keys;
use self::profile::Profile;
pub(crate) use self::region::{BucketLocation, ReportedLocation, with_region_advice};
pub(crate) use self::signer::{SigV4Signer, UnsignedRequest};
use self::sources::Sources;
use crate::EnvLookup;
use crate::credentials::Credential;
use crate::error::ConfigError;

const SOURCES: &str = r#"from = "environment", "web-identity", "container", "profile" or "instance-role""#;

/// The table as it is written. It has no `Debug`, so that no secret gets into a log.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct AwsConfig {
    /// The source that was found for a URL of backups.
    #[serde(skip)]
    discovered: Option<Arc<Keys>>,
    from: Option<String>,
    access_key_id: Option<String>,
    secret_access_key: Option<String>,
    session_token: Option<String>,
    region: Option<String>,
    service: Option<String>,
    /// Overrides `AWS_PROFILE`.
    profile: Option<String>,
    /// Overrides `AWS_ROLE_ARN`.
    role_arn: Option<String>,
    /// Overrides the variable that names the token file of the source.
    token_file: Option<PathBuf>,
    /// Overrides the variables with the URL of STS, the container endpoint or the metadata service.
    endpoint: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum KeySource {
    File,
    Environment,
    WebIdentity,
    Container,
    Profile,
    InstanceRole,
}

impl AwsConfig {
    /// Checks that the fields fit together.
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        use KeySource::{Container, File, InstanceRole, WebIdentity};
        let source = self.source()?;
        let fields: [(&str, bool, &[KeySource]); 7] = [
            ("profile", self.profile.is_some(), &[KeySource::Profile]),
            ("access_key_id", self.access_key_id.is_some(), &[File]),
            ("secret_access_key", self.secret_access_key.is_some(), &[File]),
            ("session_token", self.session_token.is_some(), &[File]),
            ("role_arn", self.role_arn.is_some(), &[WebIdentity]),
            ("token_file", self.token_file.is_some(), &[WebIdentity, Container]),
            ("endpoint", self.endpoint.is_some(), &[WebIdentity, Container, InstanceRole]),
        ];
        if let Some((name, ..)) = fields.iter().find(|(_, is_set, sources)| *is_set && !sources.contains(&source)) {
            let from = self.from.as_ref().map_or("without `from`".to_owned(), |from| format!("with from = {from:?}"));
            return Err(ConfigError::Invalid(format!("aws.{name} has no effect {from}; remove it")));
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
                Err(ConfigError::Invalid(format!("aws needs access_key_id and secret_access_key, or {SOURCES}")))
            }
            (File, _, _, None) => {
                Err(ConfigError::Invalid("aws needs a region: set aws.region, such as \"eu-west-1\"".to_owned()))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn has_secret(&self) -> bool {
        self.secret_access_key.is_some()
    }

    fn source(&self) -> Result<KeySource, ConfigError> {
        match self.from.as_deref() {
            None => Ok(KeySource::File),
            Some("environment") => Ok(KeySource::Environment),
            Some("web-identity") => Ok(KeySource::WebIdentity),
            Some("container") => Ok(KeySource::Container),
            Some("profile") => Ok(KeySource::Profile),
            Some("instance-role") => Ok(KeySource::InstanceRole),
            Some(_) => Err(ConfigError::Invalid(format!("aws.from is not valid: aws takes {SOURCES}"))),
        }
    }

    /// Resolves the key source without sending a request. `entry` holds this table.
    pub(crate) fn signer(&self, entry: &Credential, env: EnvLookup<'_>) -> Result<SigV4Signer, ConfigError> {
        let source = self.source()?;
        let profile = (source == KeySource::Profile).then(|| Profile::select(self.profile.clone(), env)).transpose()?;
        let env = &|variable: &str| env(variable).or_else(|| profile.as_ref()?.default_of(variable));

        let region = self.region.clone().or_else(|| env("AWS_REGION")).or_else(|| env("AWS_DEFAULT_REGION"));
        let region = region.ok_or_else(|| {
            ConfigError::Invalid("its credentials have no aws.region, and AWS_REGION is not set".to_owned())
        })?;
        let service = self.service.clone().unwrap_or_else(|| "s3".to_owned());
        if let Some(keys) = self.discovered.clone() {
            return Ok(SigV4Signer { region, service, keys });
        }

        let sources = Sources { aws: self, entry, region: &region, env };
        let keys = match source {
            KeySource::File => Keys::fixed(
                self.access_key_id.clone().unwrap_or_default(),
                self.secret_access_key.clone().unwrap_or_default(),
                self.session_token.clone(),
            ),
            KeySource::Environment => sources.environment()?,
            KeySource::WebIdentity => sources.web_identity()?,
            KeySource::Container => sources.container()?,
            KeySource::Profile => sources.profile(profile.as_ref().expect("it was loaded for this source"))?,
            KeySource::InstanceRole => sources.instance_role()?,
        };
        Ok(SigV4Signer { region, service, keys: Arc::new(keys) })
    }
}

/// Reads a Boolean variable.
fn is_enabled(variable: &str, env: EnvLookup<'_>) -> Result<bool, ConfigError> {
    match env(variable).map(|value| value.to_ascii_lowercase()).as_deref() {
        None | Some("false" | "0") => Ok(false),
        Some("true" | "1") => Ok(true),
        Some(other) => Err(ConfigError::Invalid(format!("{variable} is {other:?}: set it to true or false"))),
    }
}
