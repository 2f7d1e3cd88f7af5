//! The `azure` table of the credentials file: a SAS token for Azure Storage, or an identity of Entra ID.
//!
//! An entry names one source, so no plugin that the cluster loads gets the identity of a pod or machine by accident.
//! Only a URL of backups looks for a source in the environment, which may also have an account key. Even there, the
//! managed identity is used only if a variable asks for it.

mod account_key;
mod identity;
mod sas;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use kuorum_base::clock;
use serde::Deserialize;

use self::account_key::AccountKey;
use self::identity::Identity;
use self::sas::SasSource;
pub(crate) use self::sas::SasToken;
use crate::EnvLookup;
use crate::base_url::RequestTarget;
use crate::client::HttpFailure;
use crate::credentials::{Credential, check_value};
use crate::error::ConfigError;
use crate::messages::Response;

const SAS_VARIABLE: &str = "AZURE_STORAGE_SAS_TOKEN";
const TOKEN_FILE_VARIABLE: &str = "AZURE_FEDERATED_TOKEN_FILE";
const SECRET_VARIABLE: &str = "AZURE_CLIENT_SECRET";
/// The variable and the value by which Azure's SDKs select the managed identity.
const CHOICE_VARIABLE: &str = "AZURE_TOKEN_CREDENTIALS";
const MANAGED_CHOICE: &str = "ManagedIdentityCredential";
const SOURCES: &str = "azure takes one of sas, sas_file and from = \"workload-identity\", \"client-secret\" or \
    \"managed-identity\"; account keys are not supported";
/// Headers that would let a request exceed its grant: they move other blobs, or give others access.
const HEADERS_BEYOND: [&str; 6] =
    ["x-ms-rename-source", "x-ms-blob-public-access", "x-ms-acl", "x-ms-permissions", "x-ms-owner", "x-ms-group"];
/// Operations that give others access, or return a key that signs SAS tokens.
const OPERATIONS_BEYOND: [&str; 2] = ["comp=acl", "comp=userdelegationkey"];

/// The table as it is written. It has no `Debug`, so that no secret gets into a log.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct AzureConfig {
    #[serde(skip)]
    of_environment: Option<EnvironmentLogin>,
    sas: Option<String>,
    sas_file: Option<PathBuf>,
    /// The token of `sas_file`, once a plugin has needed it.
    #[serde(skip)]
    sas_of_file: OnceLock<Arc<SasSource>>,
    from: Option<String>,
    /// Overrides `AZURE_CLIENT_ID`.
    client_id: Option<String>,
    /// Overrides `AZURE_TENANT_ID`.
    tenant_id: Option<String>,
    /// Overrides `AZURE_FEDERATED_TOKEN_FILE`.
    token_file: Option<String>,
    /// Overrides `AZURE_CLIENT_SECRET`.
    client_secret: Option<String>,
    /// Overrides `AZURE_AUTHORITY_HOST`, or `AZURE_IMDS_ENDPOINT` for a managed identity.
    endpoint: Option<String>,
}

enum EnvironmentLogin {
    Sas(String),
    AccountKey(Arc<AccountKey>),
    Identity(IdentityKind),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum IdentityKind {
    Workload,
    ClientSecret,
    Managed,
}

/// Adds the current credentials to requests.
pub(crate) enum AzureLogin {
    Sas(Arc<SasSource>),
    AccountKey(Arc<AccountKey>),
    Identity(Box<Identity>),
}

impl AzureConfig {
    /// Returns the first source that the environment has, and its name.
    pub(crate) fn of_environment(
        account: &str,
        container: &str,
        env: EnvLookup<'_>,
    ) -> Result<(Self, &'static str), ConfigError> {
        let (login, name) = if let Some(sas) = env(SAS_VARIABLE) {
            (EnvironmentLogin::Sas(sas), "AZURE_STORAGE_SAS_TOKEN in the environment")
        } else if let Some(key) = env(account_key::VARIABLE) {
            let key = AccountKey::parse(&key, account, container)?;
            (EnvironmentLogin::AccountKey(key.into()), "AZURE_STORAGE_KEY in the environment")
        } else if env(TOKEN_FILE_VARIABLE).is_some() {
            (EnvironmentLogin::Identity(IdentityKind::Workload), "Azure workload identity")
        } else if env(CHOICE_VARIABLE).is_some_and(|choice| choice.eq_ignore_ascii_case(MANAGED_CHOICE)) {
            (EnvironmentLogin::Identity(IdentityKind::Managed), "Azure managed identity")
        } else if env(SECRET_VARIABLE).is_some() {
            (EnvironmentLogin::Identity(IdentityKind::ClientSecret), "Azure client secret")
        } else {
            return Err(ConfigError::Invalid(format!(
                "the environment has no credentials: set {SAS_VARIABLE} or {}, the variables of workload identity, \
                 {SECRET_VARIABLE}, or {CHOICE_VARIABLE}={MANAGED_CHOICE} for this machine's managed identity",
                account_key::VARIABLE
            )));
        };
        Ok((Self { of_environment: Some(login), ..Self::default() }, name))
    }

    /// Checks that the fields fit together.
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        use IdentityKind::{ClientSecret, Managed, Workload};
        let kind = self.identity_kind()?;
        match (&self.sas, &self.sas_file, kind) {
            (Some(sas), None, None) => drop(SasToken::parse(sas, "azure.sas")?),
            (None, Some(path), None) if path.to_string_lossy().contains("sig=") => {
                return Err(ConfigError::Invalid(
                    "azure.sas_file is the path of a file; the token itself goes into azure.sas".to_owned(),
                ));
            }
            (None, Some(_), None) | (None, None, Some(_)) => {}
            _ => return Err(no_single_source()),
        }

        for (name, value, kinds) in [
            ("client_id", &self.client_id, &[Workload, ClientSecret, Managed][..]),
            ("tenant_id", &self.tenant_id, &[Workload, ClientSecret]),
            ("token_file", &self.token_file, &[Workload]),
            ("client_secret", &self.client_secret, &[ClientSecret]),
            ("endpoint", &self.endpoint, &[Workload, ClientSecret, Managed]),
        ] {
            if value.is_some() && kind.is_none_or(|kind| !kinds.contains(&kind)) {
                let source = self.from.as_ref().map_or("a SAS token".to_owned(), |from| format!("from = {from:?}"));
                return Err(ConfigError::Invalid(format!("azure.{name} has no effect with {source}; remove it")));
            }
        }
        check_value("azure.client_secret", &self.client_secret)
    }

    pub(crate) fn has_secret(&self) -> bool {
        self.sas.is_some() || self.client_secret.is_some()
    }

    /// Resolves the source without sending a request. `entry` holds this table.
    pub(crate) fn login(&self, entry: &Credential, env: EnvLookup<'_>) -> Result<AzureLogin, ConfigError> {
        let kind = match &self.of_environment {
            Some(EnvironmentLogin::Sas(sas)) => {
                return Ok(AzureLogin::Sas(SasSource::inline(SasToken::parse(sas, SAS_VARIABLE)?)));
            }
            Some(EnvironmentLogin::AccountKey(key)) => return Ok(AzureLogin::AccountKey(Arc::clone(key))),
            Some(EnvironmentLogin::Identity(kind)) => Some(*kind),
            None => self.identity_kind()?,
        };
        Ok(match (&self.sas, &self.sas_file) {
            (Some(sas), _) => AzureLogin::Sas(SasSource::inline(SasToken::parse(sas, "azure.sas")?)),
            (None, Some(path)) => {
                AzureLogin::Sas(Arc::clone(self.sas_of_file.get_or_init(|| Arc::new(SasSource::file(path.clone())))))
            }
            (None, None) => {
                AzureLogin::Identity(Box::new(Identity::new(kind.ok_or_else(no_single_source)?, self, entry, env)?))
            }
        })
    }

    /// Reads `sas_file` again. Returns why its present content is not in use, if an earlier token is.
    pub(crate) fn refusal(&self) -> Option<String> {
        self.sas_of_file.get()?.refusal()
    }

    fn identity_kind(&self) -> Result<Option<IdentityKind>, ConfigError> {
        match self.from.as_deref() {
            None => Ok(None),
            Some("workload-identity") => Ok(Some(IdentityKind::Workload)),
            Some("client-secret") => Ok(Some(IdentityKind::ClientSecret)),
            Some("managed-identity") => Ok(Some(IdentityKind::Managed)),
            Some(_) => Err(no_single_source()),
        }
    }
}

/// Returns the error for a table that does not name exactly one known source.
fn no_single_source() -> ConfigError {
    ConfigError::Invalid(SOURCES.to_owned())
}

impl AzureLogin {
    /// Adds the credentials to a request. Returns the SAS token, if the query now has one. May have to fetch a token
    /// first.
    pub(crate) fn authorize(
        &self,
        target: &mut RequestTarget,
        headers: &mut Vec<(String, String)>,
    ) -> Result<Option<Arc<SasToken>>, HttpFailure> {
        let mut names = headers.iter().map(|(name, _)| name.to_ascii_lowercase());
        let mut pairs = target.query.split('&').map(str::to_ascii_lowercase);
        let header = names.find(|name| HEADERS_BEYOND.contains(&name.as_str()));
        if let Some(beyond) = header.or_else(|| pairs.find(|pair| OPERATIONS_BEYOND.contains(&pair.as_str()))) {
            return Err(HttpFailure::denied(format!("{beyond} is not allowed for plugins")));
        }
        let token = match self {
            Self::Sas(source) => source.current().map_err(HttpFailure::no_credentials)?,
            Self::AccountKey(key) => Arc::new(key.sign(clock::unix_ms()).map_err(HttpFailure::no_credentials)?),
            Self::Identity(identity) => return identity.add_to(headers).map(|()| None),
        };
        token.add_to(target)?;
        Ok(Some(token))
    }

    /// Discards an access token that the server refuses, whatever this member's clock says.
    pub(crate) fn observe(&self, response: &Response) {
        if let (Self::Identity(identity), 401) = (self, response.status) {
            identity.invalidate();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::tests::{request, serve, server_with};

    const SAS: &str = "azure.sas = '?sv=1&se=2001-02-03&sig=s3cretAB%2Bs3cretCD%2Fs3cretEF%3D'";

    #[test]
    fn a_table_names_one_source() {
        for (table, part) in [
            ("", "azure takes one of"),
            ("from = 'cli'", "azure takes one of"),
            ("from = 'managed-identity'\nclient_secret = 's3cret'", "azure.client_secret has no effect"),
            ("sas = 'sv=1&sig=s3cret'\nsas_file = 'a'", "azure takes one of"),
            ("sas = 'sv=1&sig=s3cret'\nclient_id = 'a'", "azure.client_id has no effect"),
            ("sas = 's3cret=='", "azure.sas is not a SAS token"),
            ("sas_file = 'sv=1&sig=s3cret'", "the token itself goes into azure.sas"),
        ] {
            let error = toml::from_str::<AzureConfig>(table).unwrap().validate().unwrap_err().to_string();
            assert!(error.contains(part) && !error.contains("s3cret"), "{error}");
        }
    }

    #[test]
    fn a_sas_token_goes_into_the_query_and_does_not_come_back() {
        let dir = tempfile::tempdir().unwrap();
        for status in [200, 307, 400] {
            let location = "Location: http://127.0.0.1:1/?sig=s3cretAB%2bs3cretCD";
            let body = if status == 200 { "data" } else { "<Error>'s3cretAB s3cretCD/s3...'</Error>" };
            let answer = format!("HTTP/1.1 {status} A\r\n{location}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            let (port, served) = serve(vec![answer]);
            let response = server_with(&dir, port, SAS).send(&request("GET", "/a?comp=list", &[])).unwrap();
            let shown = format!("{:?} {}", response.headers, String::from_utf8_lossy(&response.body));
            assert!(response.status == status && shown.contains("/?sig=*") && !shown.contains("cret"), "{shown}");
            let sent = "GET /a?comp=list&sv=1&se=2001-02-03&sig=s3cretAB%2Bs3cretCD%2Fs3cretEF%3D HTTP/1.1\r\n";
            assert!(served.join().unwrap().starts_with(sent));
        }
    }

    #[test]
    fn a_refusal_of_an_expired_token_says_what_to_do() {
        let dir = tempfile::tempdir().unwrap();
        let (port, _served) = serve(vec!["HTTP/1.1 403 No\r\nContent-Length: 0\r\n\r\n".to_owned()]);
        let failure = server_with(&dir, port, SAS).send(&request("GET", "/a", &[])).unwrap_err();
        assert!(
            failure.text.starts_with("the SAS token in azure.sas expired at 2001-02-03T00:00:00Z; "),
            "{failure:?}"
        );
    }

    #[test]
    fn requests_that_would_widen_access_are_not_sent() {
        let login = AzureLogin::Sas(SasSource::inline(SasToken::parse("sv=1&sig=s3cret", "a").unwrap()));
        for (query, header) in [("SIG=a", "x"), ("comp=ACL", "x"), ("", "X-Ms-Rename-Source")] {
            let mut target = RequestTarget { path: "/a".to_owned(), query: query.to_owned() };
            let failure = login.authorize(&mut target, &mut vec![(header.to_owned(), String::new())]).err().unwrap();
            assert!(failure.text.ends_with("is not allowed for plugins"), "{failure:?}");
        }
    }
}
