//! Builds a source of access keys from its fields and variables. Sends no request.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::time::Duration;

use kuorum_base::clock;
use serde_json::{Map, Value};

use super::hosts::{self, Service};
use super::keys::{KeyProvider, Keys, Role};
use super::profile::Profile;
use super::{AwsConfig, is_enabled};
use crate::EnvLookup;
use crate::credentials::Credential;
use crate::error::ConfigError;
use crate::expiring::REFRESH_BEFORE_MS;
use crate::issuer::Issuer;

pub(super) const METADATA_ENDPOINT: &str = "AWS_EC2_METADATA_SERVICE_ENDPOINT";
pub(super) const METADATA_MODE: &str = "AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE";
const METADATA_DISABLED: &str = "AWS_EC2_METADATA_DISABLED";
/// Outside EC2 the address of the metadata service often hangs. On EC2 it answers in milliseconds.
const METADATA_TIMEOUT: Duration = Duration::from_secs(3);
/// The address of the ECS agent, the base of a relative URI.
const ECS: Ipv4Addr = Ipv4Addr::new(169, 254, 170, 2);
/// Besides loopback, the AWS SDKs allow plain HTTP only to these container endpoints: ECS and EKS Pod Identity.
const AGENTS: [IpAddr; 3] = [
    IpAddr::V4(ECS),
    IpAddr::V4(Ipv4Addr::new(169, 254, 170, 23)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x23)),
];
/// The longest chain of `source_profile`. It also ends a cycle.
const ROLES_MAX: usize = 4;

/// All that configures a source.
pub(super) struct Sources<'a> {
    pub(super) aws: &'a AwsConfig,
    pub(super) entry: &'a Credential,
    pub(super) region: &'a str,
    pub(super) env: EnvLookup<'a>,
}

impl Sources<'_> {
    pub(super) fn environment(&self) -> Result<Keys, ConfigError> {
        let id = self.required("AWS_ACCESS_KEY_ID")?;
        let secret = self.required("AWS_SECRET_ACCESS_KEY")?;
        Ok(Keys::fixed(id, secret, (self.env)("AWS_SESSION_TOKEN")))
    }

    pub(super) fn web_identity(&self) -> Result<Keys, ConfigError> {
        let arn = self.aws.role_arn.clone().map_or_else(|| self.required("AWS_ROLE_ARN"), Ok)?;
        let named = || self.required("AWS_WEB_IDENTITY_TOKEN_FILE").map(PathBuf::from);
        let token_file = self.aws.token_file.clone().map_or_else(named, Ok)?;
        let role = self.role(arn, (self.env)("AWS_ROLE_SESSION_NAME"))?;
        Ok(Keys::rotating(KeyProvider::WebIdentity { role, token_file }))
    }

    pub(super) fn container(&self) -> Result<Keys, ConfigError> {
        let Self { aws, env, .. } = self;
        let relative = env("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI");
        let url = (aws.endpoint.clone())
            .or_else(|| relative.map(|path| format!("http://{ECS}/{}", path.trim_start_matches('/'))))
            .or_else(|| env("AWS_CONTAINER_CREDENTIALS_FULL_URI"))
            .ok_or_else(|| {
                ConfigError::Invalid(
                    "neither AWS_CONTAINER_CREDENTIALS_FULL_URI nor AWS_CONTAINER_CREDENTIALS_RELATIVE_URI is set"
                        .to_owned(),
                )
            })?;
        let mut agent = Issuer::local(&url, self.entry)?;
        agent.normalize = complete_container_key;

        let is_known = agent.base_url.host().parse().is_ok_and(|address| AGENTS.contains(&address));
        if !is_known && !agent.base_url.is_confidential() {
            let server = agent.base_url.authority();
            return Err(ConfigError::Invalid(format!(
                "the container endpoint {server} must have https; plain http is allowed only for loopback and for \
                 the ECS and EKS agents"
            )));
        }

        let token_file =
            aws.token_file.clone().or_else(|| env("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE").map(Into::into));
        let token = env("AWS_CONTAINER_AUTHORIZATION_TOKEN");
        Ok(Keys::rotating(KeyProvider::Container { agent, token_file, token }))
    }

    pub(super) fn instance_role(&self) -> Result<Keys, ConfigError> {
        let Self { aws, env, .. } = self;
        if is_enabled(METADATA_DISABLED, env)? {
            return Err(ConfigError::Invalid(format!("{METADATA_DISABLED} turns instance metadata off")));
        }
        let is_ipv6 = env(METADATA_MODE).is_some_and(|mode| mode.eq_ignore_ascii_case("ipv6"));
        let usual = if is_ipv6 { "http://[fd00:ec2::254]" } else { "http://169.254.169.254" };
        let named = aws.endpoint.clone().or_else(|| env(METADATA_ENDPOINT));

        let mut metadata = Issuer::local(named.as_deref().unwrap_or(usual).trim_end_matches('/'), self.entry)?;
        metadata.timeout = METADATA_TIMEOUT;
        Ok(Keys::rotating(KeyProvider::InstanceRole(metadata)))
    }

    pub(super) fn profile(&self, profile: &Profile) -> Result<Keys, ConfigError> {
        self.chained_profile(profile, 0)
    }

    /// Builds the key source of a profile. `roles` counts the profiles that led here by `source_profile`.
    fn chained_profile(&self, profile: &Profile, roles: usize) -> Result<Keys, ConfigError> {
        // As in the AWS CLI, the key of a source profile comes before its role. So a profile can be its own source.
        let ends_chain = roles > 0 && profile.key()?.is_some();
        let Some(arn) = profile.get("role_arn").filter(|_| !ends_chain) else {
            profile.require_key()?;
            let name = profile.name().to_owned();
            return Ok(Keys::rotating(KeyProvider::Profile { files: profile.files.clone(), name }));
        };
        profile.refuse_any_of(&["mfa_serial"])?;
        if roles == ROLES_MAX {
            return Err(ConfigError::Invalid(format!(
                "{profile} is in a cycle of source_profile, or in a chain of more than {ROLES_MAX} roles"
            )));
        }

        let role = self.role(arn, profile.get("role_session_name"))?;
        if let Some(token_file) = profile.get("web_identity_token_file") {
            return Ok(Keys::rotating(KeyProvider::WebIdentity { role, token_file: token_file.into() }));
        }
        let source = match (profile.get("source_profile"), profile.get("credential_source").as_deref()) {
            (Some(name), None) => self.chained_profile(&profile.files.load(&name)?, roles + 1)?,
            (None, Some("Environment")) => self.environment()?,
            (None, Some("EcsContainer")) => self.container()?,
            (None, Some("Ec2InstanceMetadata")) => self.instance_role()?,
            _ => {
                return Err(ConfigError::Invalid(format!(
                    "{profile} has role_arn, so it needs either source_profile, or credential_source with Environment, \
                     EcsContainer or Ec2InstanceMetadata"
                )));
            }
        };
        Ok(Keys::rotating(KeyProvider::AssumedRole { role, source, external_id: profile.get("external_id") }))
    }

    fn role(&self, arn: String, session_name: Option<String>) -> Result<Role, ConfigError> {
        let Self { aws, entry, region, env } = *self;
        let named = aws.endpoint.clone().or_else(|| env("AWS_ENDPOINT_URL_STS")).or_else(|| env("AWS_ENDPOINT_URL"));
        let url = named.map_or_else(|| hosts::endpoint(Service::Sts, region, env), Ok)?;
        let sts = Issuer::remote(&url, entry, env)?;
        if !sts.base_url.is_confidential() && aws.endpoint.is_none() {
            return Err(ConfigError::Invalid(format!(
                "STS at {} needs https, unless aws.endpoint names it",
                sts.base_url.authority()
            )));
        }
        let session_name = session_name.unwrap_or_else(|| "kuorum".to_owned());
        Ok(Role { sts, region: region.to_owned(), arn, session_name })
    }

    fn required(&self, name: &str) -> Result<String, ConfigError> {
        (self.env)(name).ok_or_else(|| {
            ConfigError::Invalid(format!("its credentials need the environment variable {name}, which is not set"))
        })
    }
}

/// Adds a token and an expiry to the static key that a container endpoint may return, so that it is refreshed too.
fn complete_container_key(fields: &mut Map<String, Value>) {
    fields.retain(|_, value| value.as_str().is_some_and(|text| !text.is_empty()));
    if let Some(token) = fields.remove("SessionToken") {
        fields.insert("Token".to_owned(), token);
    }
    if !fields.contains_key("Token") {
        fields.insert("Token".to_owned(), "".into());
        let expiry = clock::date::text(clock::unix_ms() + 2 * REFRESH_BEFORE_MS);
        fields.entry("Expiration").or_insert(expiry.into());
    }
}
