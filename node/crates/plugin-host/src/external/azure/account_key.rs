//! The key of a storage account. It is never sent: it signs a service SAS for one container.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kuorum_base::clock::date;

use super::SasToken;
use crate::external::base_url::percent_encode;
use crate::external::sigv4::mac;

pub(super) const VARIABLE: &str = "AZURE_STORAGE_KEY";
/// The version of the API that defines the string to sign.
const VERSION: &str = "2021-12-02";
/// Read, write, delete and list.
const PERMISSIONS: &str = "rwdl";
/// Each request gets a new token. It lasts so long that a clock which is behind does no harm.
const LIFETIME_MS: u64 = 86_400_000;

/// It has no `Debug`, so that no secret gets into a log.
pub(in crate::external) struct AccountKey {
    key: Vec<u8>,
    /// The canonical name of the container.
    resource: String,
}

impl AccountKey {
    /// The error quotes none of the key.
    pub(super) fn parse(text: &str, account: &str, container: &str) -> Result<Self, String> {
        let key = STANDARD.decode(text).map_err(|_| format!("{VARIABLE} is no account key, which is in Base64"))?;
        Ok(Self { key, resource: format!("/blob/{account}/{container}") })
    }

    pub(super) fn sign(&self, now_ms: u64) -> SasToken {
        let expiry = date::text(now_ms + LIFETIME_MS);
        // The empty lines are optional fields: the start, a stored policy, addresses, protocols and response headers.
        let signed = format!("{PERMISSIONS}\n\n{expiry}\n{}\n\n\n\n{VERSION}\nc\n\n\n\n\n\n\n", self.resource);
        let mut query = format!("sv={VERSION}&sr=c&sp={PERMISSIONS}&se={expiry}&sig=");
        percent_encode(STANDARD.encode(mac(&self.key, &signed)).as_bytes(), &mut query);
        SasToken::parse(&query, VARIABLE).expect("it has all parts of a token")
    }
}
