//! The current access key of a source. reqsign's providers fetch the temporary ones.
//!
//! Token files are reread for each key, since the kubelet rotates them.

use std::path::PathBuf;
use std::sync::Arc;

use kuorum_base::clock;
use reqsign_aws_v4::{
    AssumeRoleCredentialProvider, AssumeRoleWithWebIdentityCredentialProvider, Credential as AccessKey,
    ECSCredentialProvider, IMDSv2CredentialProvider, RequestSigner, StaticCredentialProvider,
};
use reqsign_core::Signer;

use super::profile::ProfileFiles;
use crate::client::HttpFailure;
use crate::expiring::{Expiring, ExpiringCache, read_token};
use crate::issuer::{self, Issuer, transient};
use crate::messages::HttpError;

/// The last key of a profile serves this long after its file has become invalid.
const PROFILE_GRACE_MS: u64 = 3_600_000;

pub(super) enum Keys {
    Fixed(Arc<AccessKey>),
    Rotating { provider: Box<KeyProvider>, cache: ExpiringCache<AccessKey> },
}

pub(super) enum KeyProvider {
    /// The key in a profile. It is read for each request, since tools rewrite it.
    Profile {
        files: ProfileFiles,
        name: String,
    },
    WebIdentity {
        role: Role,
        token_file: PathBuf,
    },
    AssumedRole {
        role: Role,
        source: Keys,
        external_id: Option<String>,
    },
    Container {
        agent: Issuer,
        token_file: Option<PathBuf>,
        token: Option<String>,
    },
    InstanceRole(Issuer),
}

/// An IAM role, with the STS that issues its keys.
pub(super) struct Role {
    pub(super) sts: Issuer,
    pub(super) region: String,
    pub(super) arn: String,
    pub(super) session_name: String,
}

impl Keys {
    pub(super) fn fixed(access_key_id: String, secret_access_key: String, session_token: Option<String>) -> Self {
        Self::Fixed(Arc::new(AccessKey { access_key_id, secret_access_key, session_token, expires_in: None }))
    }

    pub(super) fn rotating(provider: KeyProvider) -> Self {
        let cache = ExpiringCache::new(format!("access key from {}", provider.name()));
        Self::Rotating { provider: Box::new(provider), cache }
    }

    /// Returns a valid key. May have to fetch it.
    pub(super) fn current(&self) -> Result<Arc<AccessKey>, HttpFailure> {
        match self {
            Self::Fixed(key) => Ok(Arc::clone(key)),
            Self::Rotating { provider, cache } => cache.get(clock::unix_ms, || provider.fetch()),
        }
    }

    /// Makes the next request fetch a new key.
    pub(super) fn invalidate(&self) {
        if let Self::Rotating { cache, .. } = self {
            cache.invalidate();
        }
    }
}

impl KeyProvider {
    fn name(&self) -> String {
        match self {
            Self::Profile { name, .. } => format!("the AWS profile {name:?}"),
            Self::WebIdentity { role, .. } | Self::AssumedRole { role, .. } => {
                format!("STS at {}", role.sts.base_url.authority())
            }
            Self::Container { agent, .. } => format!("the container endpoint {}", agent.base_url.authority()),
            Self::InstanceRole(metadata) => format!("instance metadata at {}", metadata.base_url.authority()),
        }
    }

    fn fetch(&self) -> Result<Expiring<AccessKey>, HttpFailure> {
        let key = match self {
            Self::Profile { files, name } => {
                let key = files.load(name).and_then(|profile| profile.key()).map_err(HttpFailure::denied)?;
                let key = key.ok_or_else(|| HttpFailure::denied("the profile no longer has aws_access_key_id"))?;
                return Ok(Expiring::due_at_once(key, clock::unix_ms() + PROFILE_GRACE_MS));
            }
            Self::WebIdentity { role, token_file } => {
                role.assume_with_token(&read_token(token_file).map_err(HttpFailure::denied)?)?
            }
            Self::AssumedRole { role, source, external_id } => {
                role.assume_with_key(&*source.current()?, external_id.clone())?
            }
            Self::Container { agent, token_file, token } => {
                let of_file = token_file.as_deref().map(read_token).transpose().map_err(HttpFailure::denied)?;
                let mut provider = ECSCredentialProvider::new().with_endpoint(&agent.url);
                if let Some(token) = of_file.as_ref().or(token.as_ref()) {
                    provider = provider.with_auth_token(token);
                }
                agent.fetch(&provider, None)?
            }
            // A provider that is kept would keep its session token for hours, even if the service has forgotten it.
            Self::InstanceRole(metadata) => {
                let provider = IMDSv2CredentialProvider::new().with_endpoint(&metadata.url);
                metadata.fetch(&provider, None).map_err(with_metadata_advice)?
            }
        };
        with_expiry(key, clock::unix_ms())
    }
}

impl Role {
    fn assume_with_token(&self, token: &str) -> Result<AccessKey, HttpFailure> {
        let provider = AssumeRoleWithWebIdentityCredentialProvider::new()
            .with_sts_endpoint(&self.sts.url)
            .with_role_arn(&self.arn)
            .with_role_session_name(self.session_name.clone())
            .with_subject_token(token);
        self.sts.fetch(&provider, Some(token))
    }

    fn assume_with_key(&self, key: &AccessKey, external_id: Option<String>) -> Result<AccessKey, HttpFailure> {
        let mut source = StaticCredentialProvider::new(&key.access_key_id, &key.secret_access_key);
        if let Some(token) = &key.session_token {
            source = source.with_session_token(token);
        }
        let signer = Signer::new(issuer::offline_context(), source, RequestSigner::new("sts", &self.region));

        let mut provider = AssumeRoleCredentialProvider::new(self.arn.clone(), signer)
            .with_sts_endpoint(&self.sts.url)
            .with_region(self.region.clone())
            .with_role_session_name(self.session_name.clone());
        if let Some(id) = external_id {
            provider = provider.with_external_id(id);
        }
        self.sts.fetch(&provider, None)
    }
}

fn with_metadata_advice(mut failure: HttpFailure) -> HttpFailure {
    if failure.error == HttpError::Timeout {
        failure.text += "; on EC2, a container needs a metadata hop limit of 2";
    } else if failure.error == HttpError::Denied {
        failure.text += "; check that the instance has an IAM role";
    }
    failure
}

/// Checks an issued key. The cache takes over its expiry, since reqsign would not sign in a key's last seconds.
fn with_expiry(mut key: AccessKey, now_ms: u64) -> Result<Expiring<AccessKey>, HttpFailure> {
    if key.access_key_id.is_empty() || key.secret_access_key.is_empty() {
        return Err(transient("its response has no AccessKeyId or no SecretAccessKey"));
    }
    let expires_ms =
        key.expires_in.take().map(issuer::unix_ms).ok_or_else(|| transient("its response has no Expiration"))?;
    if expires_ms <= now_ms {
        return Err(transient(format!(
            "its key expired at {}; check this machine's clock",
            clock::date::text(expires_ms)
        )));
    }
    key.session_token.take_if(|token| token.is_empty());
    Ok(Expiring::new(key, now_ms, expires_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_refreshed_five_minutes_before_it_expires_or_after_half_of_a_short_life() {
        let refresh_ms = |expires_ms: u64| {
            let expires_in = Some(issuer::timestamp(expires_ms));
            let key =
                AccessKey { access_key_id: "a".into(), secret_access_key: "b".into(), session_token: None, expires_in };
            with_expiry(key, 60_000).map(|issued| issued.refresh_ms)
        };
        assert_eq!(refresh_ms(3_600_000).unwrap(), 3_300_000);
        assert_eq!(refresh_ms(180_000).unwrap(), 120_000);
        assert!(refresh_ms(59_000).unwrap_err().text.contains("check this machine's clock"));
    }
}
