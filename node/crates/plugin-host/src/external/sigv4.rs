//! AWS Signature Version 4 (SigV4), which S3-compatible servers require.

use hmac::{Hmac, KeyInit, Mac as _};
use kuorum_base::hex;
use sha2::{Digest as _, Sha256};
use time::OffsetDateTime;

use super::base_url::RequestTarget;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";

type Headers = Vec<(String, String)>;

/// An access key with its secret. It has no `Debug`, so that it gets into no log.
pub(super) struct AccessKey {
    pub(super) id: String,
    pub(super) secret: String,
    /// Comes with temporary keys.
    pub(super) session_token: Option<String>,
}

pub(super) struct CredentialScope {
    pub(super) region: String,
    pub(super) service: String,
}

pub(super) struct UnsignedRequest<'a> {
    pub(super) method: &'a str,
    /// The header `Host`.
    pub(super) authority: &'a str,
    pub(super) target: &'a RequestTarget,
    pub(super) headers: &'a [(String, String)],
    /// `None` for a streamed body, whose hash is not known in time. It is left out of the signature.
    pub(super) body: Option<&'a [u8]>,
}

impl AccessKey {
    /// Returns the SigV4 headers for a request. They are valid for some minutes from `unix_ms` on.
    pub(super) fn sign(&self, scope: &CredentialScope, request: &UnsignedRequest<'_>, unix_ms: u64) -> Headers {
        let timestamp = amz_date(unix_ms);
        let day = &timestamp[..8];
        // A body has megabytes. ring hashes it nearly twice as fast on a CPU without SHA instructions.
        let hash = |body| hex(ring::digest::digest(&ring::digest::SHA256, body).as_ref());
        let content = request.body.map_or_else(|| "UNSIGNED-PAYLOAD".to_owned(), hash);
        let mut added =
            vec![("x-amz-content-sha256".to_owned(), content.clone()), ("x-amz-date".to_owned(), timestamp.clone())];
        added.extend(self.session_token.iter().map(|token| ("x-amz-security-token".to_owned(), token.clone())));

        let host = ("host".to_owned(), request.authority.to_owned());
        let normalize = |(name, value): &(String, String)| (name.to_ascii_lowercase(), collapse_spaces(value));
        let mut signed: Headers = request.headers.iter().chain(&added).chain([&host]).map(normalize).collect();
        signed.sort();
        let names = signed.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(";");
        let lines: String = signed.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
        let RequestTarget { path, query } = request.target;
        let canonical = format!("{}\n{path}\n{query}\n{lines}\n{names}\n{content}", request.method);

        let CredentialScope { region, service } = scope;
        let scope = format!("{day}/{region}/{service}/aws4_request");
        let text = format!("{ALGORITHM}\n{timestamp}\n{scope}\n{}", hex(&Sha256::digest(canonical)));
        let first = mac(format!("AWS4{}", self.secret).as_bytes(), day);
        let key = [region, service, "aws4_request"].iter().fold(first, |key, part| mac(&key, part));
        let signature = hex(&mac(&key, &text));
        let id = &self.id;
        let authorization =
            format!("{ALGORITHM} Credential={id}/{scope}, SignedHeaders={names}, Signature={signature}");
        added.push(("authorization".to_owned(), authorization));
        added
    }
}

/// A time as `20130524T000000Z`.
fn amz_date(unix_ms: u64) -> String {
    let seconds = i64::try_from(unix_ms / 1000).unwrap_or_default();
    let at = OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (year, month, day) = (at.year(), u8::from(at.month()), at.day());
    format!("{year:04}{month:02}{day:02}T{:02}{:02}{:02}Z", at.hour(), at.minute(), at.second())
}

fn collapse_spaces(value: &str) -> String {
    value.split(' ').filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ")
}

pub(super) fn mac(key: &[u8], text: &str) -> Vec<u8> {
    let mut mac = <Hmac<Sha256> as KeyInit>::new_from_slice(key).expect("a key of this kind can have any length");
    mac.update(text.as_bytes());
    mac.finalize().into_bytes().to_vec()
}

#[cfg(test)]
mod tests {
    use super::super::base_url::BaseUrl;
    use super::*;

    /// The examples are those of Amazon's guide to S3.
    #[test]
    fn the_signatures_are_those_of_amazons_examples() {
        let key = AccessKey {
            id: "AKIAIOSFODNN7EXAMPLE".to_owned(),
            secret: "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY".to_owned(),
            session_token: None,
        };
        let scope = CredentialScope { region: "us-east-1".to_owned(), service: "s3".to_owned() };
        let base_url = BaseUrl::parse("https://examplebucket.s3.amazonaws.com").unwrap();
        let range = [("Range".to_owned(), "bytes=0-9".to_owned())];
        for (path, headers, expected) in [
            ("/test.txt", &range[..], "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41"),
            ("/?lifecycle", &[], "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543"),
            ("/?max-keys=2&prefix=J", &[], "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7"),
        ] {
            let target = base_url.target(path).unwrap();
            let authority = base_url.authority();
            let request =
                UnsignedRequest { method: "GET", authority: &authority, target: &target, headers, body: Some(b"") };
            let signed = key.sign(&scope, &request, 1_369_353_600_000);
            let (_, authorization) = signed.last().unwrap();
            assert!(authorization.ends_with(&format!("Signature={expected}")), "{path}: {authorization}");
        }
    }
}
