//! Access tokens to Azure Storage, for an identity of Microsoft Entra ID. reqsign's providers fetch them.

use std::path::PathBuf;

use kuorum_base::clock;
use reqsign_azure_storage::{
    ClientSecretCredentialProvider, Credential as Issued, ImdsCredentialProvider, WorkloadIdentityCredentialProvider,
};
use serde_json::{Map, Value};

use super::{AzureConfig, IdentityKind, SECRET_VARIABLE, TOKEN_FILE_VARIABLE};
use crate::EnvLookup;
use crate::client::HttpFailure;
use crate::credentials::Credential;
use crate::error::ConfigError;
use crate::expiring::{Expiring, ExpiringCache, read_token};
use crate::issuer::{self, Issuer, transient};
use crate::messages::HttpError;

/// The authority of Azure's public cloud.
const AUTHORITY: &str = "https://login.microsoftonline.com";
/// The metadata service of a virtual machine.
const METADATA_URL: &str = "http://169.254.169.254/metadata/identity/oauth2/token";
/// The metadata service answers with these while it is updated. Azure's SDKs retry them.
const METADATA_UPDATE_STATUSES: [u16; 2] = [404, 410];
/// The longest lifetime that is believed. Tokens of managed identities last for a day.
const LIFETIME_MS_MAX: u64 = 2 * 86_400_000;
const CLIENT_VARIABLE: &str = "AZURE_CLIENT_ID";
const TENANT_VARIABLE: &str = "AZURE_TENANT_ID";
const METADATA_VARIABLE: &str = "AZURE_IMDS_ENDPOINT";
const AKS_ADVICE: &str =
    "; on AKS, label the pod azure.workload.identity/use=true and annotate its service account with the client id";

/// Caches the access token of an identity until it is due for a refresh.
pub(crate) struct Identity {
    /// Its variables name the identity.
    issuer: Issuer,
    proof: Proof,
    cache: ExpiringCache<String>,
}

/// How the member proves that it has the identity.
enum Proof {
    FederatedToken(PathBuf),
    ClientSecret(String),
    Machine,
}

impl Identity {
    /// Reads the settings of an identity. Sends no request.
    pub(super) fn new(
        kind: IdentityKind,
        azure: &AzureConfig,
        entry: &Credential,
        env: EnvLookup<'_>,
    ) -> Result<Self, ConfigError> {
        let advice = if kind == IdentityKind::Workload { AKS_ADVICE } else { "" };
        let required = |value: Option<String>, field: &str, variable: &str| {
            let missing = || format!("its credentials have no azure.{field}, and {variable} is not set{advice}");
            value.or_else(|| env(variable)).ok_or_else(|| ConfigError::Invalid(missing()))
        };
        let of_application = || {
            let client = required(azure.client_id.clone(), "client_id", CLIENT_VARIABLE)?;
            let tenant = required(azure.tenant_id.clone(), "tenant_id", TENANT_VARIABLE)?;
            if tenant.is_empty() || !tenant.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte)) {
                return Err(ConfigError::Invalid(format!(
                    "the tenant id {tenant:?} is neither a GUID nor a domain name"
                )));
            }
            let mut issuer = authority(azure, entry, env)?;
            issuer.variables.extend([(CLIENT_VARIABLE.to_owned(), client), (TENANT_VARIABLE.to_owned(), tenant)]);
            Ok(issuer)
        };

        let (issuer, proof) = match kind {
            IdentityKind::Workload => {
                let file = required(azure.token_file.clone(), "token_file", TOKEN_FILE_VARIABLE)?;
                (of_application()?, Proof::FederatedToken(file.into()))
            }
            IdentityKind::ClientSecret => {
                let secret = required(azure.client_secret.clone(), "client_secret", SECRET_VARIABLE)?;
                (of_application()?, Proof::ClientSecret(secret))
            }
            IdentityKind::Managed => (metadata_service(azure, entry, env)?, Proof::Machine),
        };
        let cache = ExpiringCache::new(format!("access token from {}", issuer.base_url.authority()));
        Ok(Self { issuer, proof, cache })
    }

    /// Adds a valid access token to a request, and the date that Azure demands with it.
    pub(super) fn add_to(&self, headers: &mut Vec<(String, String)>) -> Result<(), HttpFailure> {
        let token = self.cache.get(clock::unix_ms, || with_expiry(self.fetch()?, clock::unix_ms()))?;
        headers.retain(|(name, _)| !name.eq_ignore_ascii_case("x-ms-date"));
        headers.push(("x-ms-date".to_owned(), issuer::timestamp(clock::unix_ms()).format_http_date()));
        headers.push(("authorization".to_owned(), format!("Bearer {token}")));
        Ok(())
    }

    pub(super) fn invalidate(&self) {
        self.cache.invalidate();
    }

    fn fetch(&self) -> Result<Issued, HttpFailure> {
        let Self { issuer, proof, .. } = self;
        let issued = match proof {
            Proof::FederatedToken(file) => {
                let token = read_token(file).map_err(HttpFailure::denied)?;
                let provider = WorkloadIdentityCredentialProvider::new().with_authority_host(&issuer.url);
                issuer.fetch(&provider.with_subject_token(&token), Some(&token))
            }
            Proof::ClientSecret(secret) => {
                let provider = ClientSecretCredentialProvider::new().with_authority_host(&issuer.url);
                issuer.fetch(&provider.with_client_secret(secret), Some(secret))
            }
            Proof::Machine => issuer.fetch(&ImdsCredentialProvider::new(), None),
        };
        issued.map_err(|failure| match failure.error {
            HttpError::Denied => HttpFailure::denied(format!("{}; {}", failure.text, proof.advice())),
            _ => failure,
        })
    }
}

impl Proof {
    /// Returns the advice after a refusal.
    fn advice(&self) -> &'static str {
        match self {
            Self::FederatedToken(_) => {
                "check the client id, the tenant id, and that the identity has a federated credential for this service \
                 account"
            }
            Self::ClientSecret(_) => "check the client id, the tenant id, and that the secret has not expired",
            Self::Machine => "assign an identity to this machine, and name a user-assigned one by AZURE_CLIENT_ID",
        }
    }
}

fn authority(azure: &AzureConfig, entry: &Credential, env: EnvLookup<'_>) -> Result<Issuer, ConfigError> {
    let host = azure.endpoint.clone().or_else(|| env("AZURE_AUTHORITY_HOST"));
    let host = host.as_deref().unwrap_or(AUTHORITY).trim_end_matches('/');
    // Azure's SDKs take a host without a scheme.
    let scheme = if host.contains("://") { "" } else { "https://" };

    let mut issuer = Issuer::remote(&format!("{scheme}{host}"), entry, env)?;
    if !issuer.base_url.is_confidential() && azure.endpoint.is_none() {
        let server = issuer.base_url.authority();
        return Err(ConfigError::Invalid(format!(
            "the authority {server} needs https, unless azure.endpoint names it"
        )));
    }
    issuer.normalize = unquote_lifetime;
    Ok(issuer)
}

fn metadata_service(azure: &AzureConfig, entry: &Credential, env: EnvLookup<'_>) -> Result<Issuer, ConfigError> {
    let named = azure.endpoint.clone().or_else(|| env(METADATA_VARIABLE));
    // App Service and Container Apps have an agent of their own.
    let agent = env("IDENTITY_ENDPOINT");
    let mut issuer = Issuer::local(named.as_deref().or(agent.as_deref()).unwrap_or(METADATA_URL), entry)?;
    issuer.transient_statuses = &METADATA_UPDATE_STATUSES;

    for (variable, value) in [
        (METADATA_VARIABLE, named),
        ("IDENTITY_ENDPOINT", agent),
        ("IDENTITY_HEADER", env("IDENTITY_HEADER")),
        (CLIENT_VARIABLE, azure.client_id.clone().or_else(|| env(CLIENT_VARIABLE))),
    ] {
        issuer.variables.extend(value.map(|value| (variable.to_owned(), value)));
    }
    Ok(issuer)
}

/// Makes `expires_in` a number, since some authorities give it as a string.
fn unquote_lifetime(fields: &mut Map<String, Value>) {
    if let Some(lifetime) = fields.get_mut("expires_in")
        && let Some(seconds) = lifetime.as_str().and_then(|text| text.parse::<u64>().ok())
    {
        *lifetime = seconds.into();
    }
}

fn with_expiry(issued: Issued, now_ms: u64) -> Result<Expiring<String>, HttpFailure> {
    let is_token = |token: &str| !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
    match issued {
        Issued::BearerToken { token, expires_in: Some(expiry) } if is_token(&token) => {
            Ok(Expiring::new(token, now_ms, issuer::unix_ms(expiry).min(now_ms + LIFETIME_MS_MAX)))
        }
        _ => Err(transient("its response has no access_token")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::tests::serve_each;
    use crate::tests::env_of;

    /// The URL that tokens would be fetched from. Nothing is sent.
    fn url(table: &str, set: &[(&str, &str)]) -> Result<String, ConfigError> {
        let azure = toml::from_str(table).unwrap();
        Ok(Identity::new(IdentityKind::Workload, &azure, &Credential::default(), &env_of(set))?.issuer.url)
    }

    #[test]
    fn a_metadata_service_that_is_updated_is_a_transient_failure() {
        let (port, _served) = serve_each(&[Some((404, "")), Some((410, "")), Some((400, ""))]);
        let azure = toml::from_str(&format!("endpoint = 'http://127.0.0.1:{port}/token'")).unwrap();
        let identity = Identity::new(IdentityKind::Managed, &azure, &Credential::default(), &env_of(&[])).unwrap();
        for error in [HttpError::Connect, HttpError::Connect, HttpError::Denied] {
            assert_eq!(identity.add_to(&mut Vec::new()).unwrap_err().error, error);
        }
    }

    #[test]
    fn the_authority_is_that_of_the_public_cloud_unless_another_is_named() {
        let pod = [("AZURE_CLIENT_ID", "c"), ("AZURE_TENANT_ID", "t"), ("AZURE_FEDERATED_TOKEN_FILE", "f")];
        let at = |table: &str, host| url(table, &[pod[0], pod[1], pod[2], ("AZURE_AUTHORITY_HOST", host)]);
        assert_eq!(url("", &pod).unwrap(), "https://login.microsoftonline.com");
        for host in ["https://a/", "https://a", "a"] {
            assert_eq!(at("", host).unwrap(), "https://a");
        }
        assert_eq!(
            at("", "http://a").unwrap_err().to_string(),
            "the authority a needs https, unless azure.endpoint names it"
        );
        assert_eq!(at("endpoint = 'http://b'", "a").unwrap(), "http://b");
        assert!(at("tenant_id = 'u/v'", "a").unwrap_err().to_string().contains("neither a GUID"));
        assert!(url("", &pod[..2]).unwrap_err().to_string().contains("AZURE_FEDERATED_TOKEN_FILE is not set; on AKS"));
    }
}
