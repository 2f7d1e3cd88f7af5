//! Finds the settings and the credentials for an `s3://` URL in the environment, in `~/.aws` and on the machine.
//!
//! The first source that is present is used, and its failure is an error. No later source stands in for it, since that
//! would be another identity. The order is: a key in variables, a profile that the environment names, the identity of
//! the pod or task, the default profile, and the instance role.
//!
//! The profile's other settings, such as its endpoint, apply whichever source gives the key.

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

/// What the environment and the profiles say.
struct Found {
    source: Source,
    /// Has no settings if `profile_problem` says that it is not used.
    profile: Profile,
    /// Why the profile is not used. Only beside variables that give the credentials.
    profile_problem: Option<ConfigError>,
}

/// The first source that is present.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Key,
    WebIdentity,
    Container,
    Profile,
    InstanceRole,
}

impl AwsSettings {
    /// Loads the settings from the variables and the profile.
    pub fn load() -> Result<Self, ConfigError> {
        Ok(Self { profile: Some(Found::first(&env_var)?.profile) })
    }

    pub fn region(&self) -> String {
        let named = self.get("AWS_REGION").or_else(|| self.get("AWS_DEFAULT_REGION"));
        named.unwrap_or_else(|| hosts::DEFAULT_REGION.to_owned())
    }

    /// Returns the endpoint that replaces AWS's own.
    pub fn custom_endpoint(&self) -> Option<String> {
        self.get("AWS_ENDPOINT_URL_S3").or_else(|| self.get("AWS_ENDPOINT_URL"))
    }

    /// Returns AWS's own endpoint of S3.
    pub fn aws_endpoint(&self, region: &str) -> Result<String, ConfigError> {
        self.profile.iter().try_for_each(Profile::refuse_service_endpoints)?;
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
        let is_named = profile::named(env).is_some();
        let Some(source) = Source::of_variables(env) else {
            let profile = Profile::select(None, env)?;
            // A name that finds nothing may be mistyped, so it does not lead to the machine's identity.
            let is_source = profile.has_identity() || (is_named && !profile.has_settings());
            let source = if is_source { Source::Profile } else { Source::InstanceRole };
            return Ok(Self { source, profile, profile_problem: None });
        };

        let may_replace_source = is_named && source != Source::Key;
        let usable = match Profile::select(None, env) {
            Ok(profile) if may_replace_source && profile.has_identity() => {
                return Ok(Self { source: Source::Profile, profile, profile_problem: None });
            }
            // The file may name another identity than the pod's.
            Err(error) if may_replace_source => return Err(error),
            Ok(profile) if is_named => profile.require_settings().map(|()| profile),
            Ok(profile) => profile.refuse_service_endpoints().map(|()| profile),
            Err(error) => Err(error),
        };
        // Files that the identity does not depend on must not keep a member from starting.
        Ok(match usable {
            Ok(profile) => Self { source, profile, profile_problem: None },
            Err(problem) => Self { source, profile: Profile::empty(env), profile_problem: Some(problem) },
        })
    }
}

impl Source {
    fn of_variables(env: EnvLookup<'_>) -> Option<Self> {
        let is_set = |variable: &str| env(variable).is_some();
        if is_set("AWS_ACCESS_KEY_ID") || is_set("AWS_SECRET_ACCESS_KEY") {
            return Some(Self::Key);
        }
        if is_set("AWS_WEB_IDENTITY_TOKEN_FILE") {
            return Some(Self::WebIdentity);
        }
        if is_set("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") || is_set("AWS_CONTAINER_CREDENTIALS_FULL_URI") {
            return Some(Self::Container);
        }
        None
    }
}

/// Puts the first source that is present into `entry`. Only the instance role needs a request.
pub(crate) fn discover(
    entry: &mut Credential,
    region: &str,
    outage: MetadataOutage,
    env: EnvLookup<'_>,
) -> Result<(), ConfigError> {
    let Found { source, profile, profile_problem } = Found::first(env)?;
    if let Some(problem) = profile_problem {
        warn!("the AWS profile is not used, and variables give the credentials", error = problem.to_string());
    }
    let env = &|variable: &str| env(variable).or_else(|| profile.default_of(variable));
    entry.ca_file = env(CA_VARIABLE).map(PathBuf::from);
    entry.ca_setting = Some(CA_VARIABLE);

    let sources = Sources { aws: &AwsConfig::default(), entry, region, env };
    let (keys, name) = match source {
        Source::Key => (sources.environment()?, "AWS_ACCESS_KEY_ID in the environment".to_owned()),
        Source::WebIdentity => (sources.web_identity()?, "AWS web identity (IRSA)".to_owned()),
        Source::Container => (sources.container()?, "AWS container endpoint (ECS or Pod Identity)".to_owned()),
        Source::Profile => (sources.profile(&profile)?, format!("AWS profile {}", profile.name())),
        Source::InstanceRole => {
            let keys = probe_instance_role(&sources, outage).map_err(|problem| nothing_found(&profile, &problem))?;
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
