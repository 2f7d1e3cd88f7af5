//! The key of a storage account. It is never sent: it signs a service SAS for one container.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use reqsign_azure_storage::{ServiceSasResource, ServiceSharedAccessSignature};
use reqsign_crypto_rustcrypto::RustCryptoProvider;

use super::SasToken;
use crate::base_url::percent_encode;
use crate::error::ConfigError;
use crate::issuer::timestamp;

pub(super) const VARIABLE: &str = "AZURE_STORAGE_KEY";
/// The version of the API that defines the string to sign.
const VERSION: &str = "2021-12-02";
/// Read, write, delete and list.
const PERMISSIONS: &str = "rwdl";
/// Each request gets a new token. It lasts so long that a clock which is behind does no harm.
const LIFETIME_MS: u64 = 86_400_000;
/// A SAS expiration policy demands a start. It lies in the past, since this machine's clock may be ahead.
const BACKDATED_MS: u64 = 3_600_000;

/// An account key, with the container that it signs for. It has no `Debug`, so that no secret gets into a log.
pub(crate) struct AccountKey {
    /// In Base64.
    key: String,
    account: String,
    container: String,
}

impl AccountKey {
    /// Parses a key in Base64. The error quotes none of the key.
    pub(super) fn parse(text: &str, account: &str, container: &str) -> Result<Self, ConfigError> {
        STANDARD.decode(text).map_err(|_| {
            ConfigError::Invalid(format!("{VARIABLE} is not a valid account key: copy the whole Base64 key again"))
        })?;
        Ok(Self { key: text.to_owned(), account: account.to_owned(), container: container.to_owned() })
    }

    /// Signs a new SAS token for the container.
    pub(super) fn sign(&self, now_ms: u64) -> Result<SasToken, ConfigError> {
        let start_ms = now_ms.saturating_sub(BACKDATED_MS);
        let signature = ServiceSharedAccessSignature::new(
            self.account.clone(),
            self.key.clone(),
            ServiceSasResource::Container { container: self.container.clone() },
            PERMISSIONS.to_owned(),
            timestamp(start_ms + LIFETIME_MS),
        );
        let pairs = signature.with_start(timestamp(start_ms)).with_version(VERSION).token(&RustCryptoProvider::new());

        let mut query = String::new();
        let pairs =
            pairs.map_err(|error| ConfigError::Invalid(format!("{VARIABLE} can't sign a SAS token: {error}")))?;
        for (name, value) in pairs {
            query += &format!("&{name}=");
            percent_encode(value.as_bytes(), &mut query);
        }
        SasToken::parse(&query, VARIABLE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base_url::RequestTarget;

    #[test]
    fn a_token_began_an_hour_ago_and_lasts_a_day() {
        let token = AccountKey::parse("a2V5", "a", "c").unwrap().sign(7_200_123).unwrap();
        let mut target = RequestTarget { path: "/c".to_owned(), query: String::new() };
        token.add_to(&mut target).unwrap();
        for pair in ["st=1970-01-01T01%3A00%3A00Z", "se=1970-01-02T01%3A00%3A00Z", "sp=rwdl", "sr=c"] {
            assert!(target.query.split('&').any(|sent| sent == pair), "{}", target.query);
        }
    }
}
