//! Finds the settings and the credentials for an `s3://` URL in the environment, in `~/.aws` and on the machine.
//!
//! The first source that is present is used, and its failure is an error. No later source stands in for it, since that
//! would be another identity.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kuorum_base::warn;

use super::hosts::{self, FIPS_VARIABLE, Service};
use super::keys::Keys;
use super::profile::{self, Profile};
use super::sources::{METADATA_ENDPOINT, Sources};
use super::{AwsConfig, is_enabled};
use crate::client::HttpFailure;
use crate::clock;
use crate::credentials::Credential;
use crate::error::ConfigError;
use crate::messages::HttpError;
use crate::{EnvLookup, MetadataOutage, env_var};

const CA_VARIABLE: &str = "AWS_CA_BUNDLE";
/// Quick failures of the metadata service are retried for this long. With its timeout, the error comes within 4 s.
const PROBE_RETRY_TIME_MAX: Duration = Duration::from_millis(500);
const PROBE_PAUSE: Duration = Duration::from_millis(200);
/// One of these names Amazon on an instance: the first with Nitro, the second with Xen.
const VENDOR_FILES: [&str; 2] = ["/sys/class/dmi/id/sys_vendor", "/sys/class/dmi/id/bios_version"];

/// The region and endpoint that the variables or the profile give. The default value reads only variables.
#[derive(Default)]
pub struct AwsSettings {
    profile: Option<Profile>,
}

/// The first source that is present, in the order of precedence.
enum Found {
    Key,
    WebIdentity,
    Container,
    /// The instance role follows if the profile is neither named nor has an identity.
    Profile(Box<Profile>),
}

impl AwsSettings {
    /// Loads the settings. Reads the profile too, unless variables give the credentials.
    pub fn load() -> Result<Self, ConfigError> {
        match Found::first(&env_var)? {
            Found::Profile(profile) => Ok(Self { profile: Some(*profile) }),
            Found::Key | Found::WebIdentity | Found::Container => Ok(Self::default()),
        }
    }

    pub fn region(&self) -> Option<String> {
        self.get("AWS_REGION").or_else(|| self.get("AWS_DEFAULT_REGION"))
    }

    /// Returns the endpoint that replaces AWS's own.
    pub fn custom_endpoint(&self) -> Option<String> {
        self.get("AWS_ENDPOINT_URL_S3").or_else(|| self.get("AWS_ENDPOINT_URL"))
    }

    /// Returns AWS's own endpoint of S3.
    pub fn aws_endpoint(&self, region: &str) -> Result<String, ConfigError> {
        if let Some(profile) = &self.profile
            && (profile.get("services").is_some() || profile.get("s3").is_some_and(|s3| s3.contains("endpoint_url")))
        {
            return Err(ConfigError::Invalid(format!(
                "{profile} sets endpoints for single services, which Kuorum does not read: add ?endpoint=URL"
            )));
        }
        hosts::endpoint(Service::S3, region, &|name| self.get(name))
    }

    /// Returns whether AWS's own endpoint needs the bucket in its host name, as those for FIPS do.
    pub fn needs_virtual_host(&self) -> bool {
        is_enabled(FIPS_VARIABLE, &|name| self.get(name)).unwrap_or(false)
    }

    fn get(&self, variable: &str) -> Option<String> {
        env_var(variable).or_else(|| self.profile.as_ref()?.default_of(variable))
    }
}

impl Found {
    fn first(env: EnvLookup<'_>) -> Result<Self, ConfigError> {
        let is_set = |variable: &str| env(variable).is_some();
        if is_set("AWS_ACCESS_KEY_ID") || is_set("AWS_SECRET_ACCESS_KEY") {
            return Ok(Self::Key);
        }
        if is_set("AWS_WEB_IDENTITY_TOKEN_FILE") {
            return Ok(Self::WebIdentity);
        }
        if is_set("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") || is_set("AWS_CONTAINER_CREDENTIALS_FULL_URI") {
            return Ok(Self::Container);
        }
        Ok(Self::Profile(Box::new(Profile::select(None, env)?)))
    }
}

/// Puts the first source that is present into `entry`. Only the instance role needs a request.
pub(crate) fn discover(
    entry: &mut Credential,
    region: &str,
    outage: MetadataOutage,
    env: EnvLookup<'_>,
) -> Result<(), ConfigError> {
    let found = Found::first(env)?;
    let env = &|variable: &str| match &found {
        Found::Profile(profile) => env(variable).or_else(|| profile.default_of(variable)),
        Found::Key | Found::WebIdentity | Found::Container => env(variable),
    };
    entry.ca_file = env(CA_VARIABLE).map(PathBuf::from);
    entry.ca_setting = Some(CA_VARIABLE);

    let sources = Sources { aws: &AwsConfig::default(), entry, region, env };
    let (keys, name) = match &found {
        Found::Key => (sources.environment()?, "AWS_ACCESS_KEY_ID in the environment".to_owned()),
        Found::WebIdentity => (sources.web_identity()?, "AWS web identity (IRSA)".to_owned()),
        Found::Container => (sources.container()?, "AWS container endpoint (ECS or Pod Identity)".to_owned()),
        Found::Profile(profile) if profile.has_identity() || profile::named(env).is_some() => {
            (sources.profile(profile)?, format!("AWS profile {}", profile.name()))
        }
        Found::Profile(profile) => {
            let keys = probe_instance_role(&sources, outage).map_err(|problem| nothing_found(profile, &problem))?;
            for variable in profile.files.dangling_variables(env) {
                warn!("a file of AWS profiles is missing; using the EC2 instance role", variable = variable);
            }
            (keys, "EC2 instance role".to_owned())
        }
    };

    entry.aws =
        Some(AwsConfig { discovered: Some(Arc::new(keys)), region: Some(region.to_owned()), ..AwsConfig::default() });
    entry.source_name = Some(name);
    Ok(())
}

fn probe_instance_role(sources: &Sources<'_>, outage: MetadataOutage) -> Result<Keys, ConfigError> {
    let keys = sources.instance_role()?;
    let Err(HttpFailure { text, .. }) = fetch_with_retries(&keys) else { return Ok(keys) };

    // Where there is no such service, its silence means that the operator has forgotten the credentials.
    let has_service = (sources.env)(METADATA_ENDPOINT).is_some() || is_ec2();
    // A refusal may pass too: the service has no role while that is being replaced.
    if has_service && outage == MetadataOutage::Tolerated {
        warn!(
            "no AWS credentials are set, and the instance role has no key; backups fail until it has one",
            error = text
        );
        return Ok(keys);
    }
    Err(ConfigError::Invalid(text))
}

fn fetch_with_retries(keys: &Keys) -> Result<(), HttpFailure> {
    let deadline = clock::now() + PROBE_RETRY_TIME_MAX;
    loop {
        match keys.current() {
            Err(failure) if failure.error != HttpError::Denied && clock::now() < deadline => {
                std::thread::sleep(PROBE_PAUSE);
            }
            outcome => return outcome.map(drop),
        }
    }
}

fn is_ec2() -> bool {
    let mut vendors = VENDOR_FILES.iter().filter_map(|path| std::fs::read_to_string(path).ok());
    vendors.any(|vendor| vendor.to_ascii_lowercase().contains("amazon"))
}

fn nothing_found(profile: &Profile, instance_role_error: &ConfigError) -> ConfigError {
    ConfigError::Invalid(format!(
        "the environment has no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, set AWS_PROFILE, or \
         attach a role; tried those variables, web identity (IRSA), the container endpoint (ECS, Pod Identity), \
         {profile}, and the EC2 instance role ({instance_role_error})"
    ))
}
