//! JSON Web Tokens (RFC 7519): issuing and verifying.
//!
//! The claims are etcd's: `username`, `revision` and `exp`. A token holds the auth revision, so any change to users or
//! roles invalidates all tokens, and clients log in again. A member with only a public key verifies tokens but issues
//! none.
//!
//! Signing and verifying take up to some milliseconds, so verified tokens are cached.

use anyhow::{Context as _, Result, anyhow, bail};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use hmac::Hmac;
use kuorum_net::tls::{self, PrivateKey};
use kuorum_state::auth::{ANY_REVISION, AuthError, Author};
use quick_cache::sync::Cache;
use rsa::pkcs1::DecodeRsaPublicKey as _;
use rsa::pkcs8::DecodePublicKey as _;
use rsa::signature::{SignatureEncoding, Signer, Verifier};
use rsa::{pkcs1v15, pss};
use serde::{Deserialize, Serialize};
use sha2::{Sha256, Sha384, Sha512};

/// Capacity of the cache. Only tokens with a valid signature enter it, so an attacker cannot choose their size.
const CACHED_MAX: usize = 4_096;
/// A token that is younger than this was most likely issued for the call that it comes with.
const FRESH_SECONDS_MAX: u64 = 10;
/// Signed and verified at startup, to check that the two keys match.
const SAMPLE: &[u8] = b"kuorum";

type Sign = Box<dyn Fn(&[u8]) -> Option<Vec<u8>> + Send + Sync>;
type Verify = Box<dyn Fn(&[u8], &[u8]) -> bool + Send + Sync>;

/// The signing and verifying functions. `sign` needs a private key.
struct JwtKeys {
    sign: Option<Sign>,
    verify: Verify,
}

/// Issues and verifies JWTs.
pub struct Jwt {
    method: String,
    keys: JwtKeys,
    ttl_seconds: u64,
    verified: Cache<String, Claims>,
}

#[derive(Serialize, Deserialize)]
struct JwtHeader {
    alg: String,
    #[serde(default)]
    typ: String,
}

/// The claims that a member writes. Numbers are integers, as in etcd's tokens.
#[derive(Serialize)]
struct IssuedClaims<'a> {
    exp: u64,
    revision: u64,
    username: &'a str,
}

/// The claims that a member reads. Numbers may be floats, as for etcd.
#[derive(Clone, Deserialize)]
struct Claims {
    /// Unix seconds. Other issuers may omit the expiry.
    #[serde(default, deserialize_with = "number")]
    exp: Option<f64>,
    #[serde(default, deserialize_with = "number")]
    nbf: Option<f64>,
    revision: f64,
    username: String,
}

/// Deserializes a time claim. It may be absent, but not `null`.
fn number<'de, D: serde::Deserializer<'de>>(claim: D) -> Result<Option<f64>, D::Error> {
    f64::deserialize(claim).map(Some)
}

impl Jwt {
    /// # Errors
    /// When the method is unknown or a key does not fit it.
    pub fn new(method: &str, private: Option<&[u8]>, public: Option<&[u8]>, ttl_seconds: u64) -> Result<Self> {
        let keys = keys_of(method, private, public)?;
        if let Some(sign) = &keys.sign
            && !sign(SAMPLE).is_some_and(|signature| (keys.verify)(SAMPLE, &signature))
        {
            bail!("the public key is not that of the private key");
        }
        Ok(Self { method: method.to_owned(), keys, ttl_seconds, verified: Cache::new(CACHED_MAX) })
    }

    pub(crate) fn sign(&self, author: &Author, now_unix_s: u64) -> Result<String, AuthError> {
        let sign = self.keys.sign.as_ref().ok_or(AuthError::CannotSign)?;
        let exp = now_unix_s.saturating_add(self.ttl_seconds);
        let claims = IssuedClaims { exp, revision: author.revision, username: &author.user };
        let header = JwtHeader { alg: self.method.clone(), typ: "JWT".to_owned() };
        let mut token = format!("{}.{}", encode(&header), encode(&claims));
        let signature = sign(token.as_bytes()).ok_or(AuthError::CannotSign)?;
        token.push('.');
        BASE64_URL_SAFE_NO_PAD.encode_string(signature, &mut token);
        Ok(token)
    }

    pub(crate) fn is_cached(&self, token: &str) -> bool {
        self.verified.get(token).is_some()
    }

    /// Whether a verified token was issued within the last seconds.
    pub(crate) fn is_fresh(&self, token: &str, now_unix_s: u64) -> bool {
        let Some(exp) = self.verified.get(token).and_then(|claims| claims.exp) else { return false };
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a time that is none is 0")]
        let issued_unix_s = (exp as u64).saturating_sub(self.ttl_seconds);
        issued_unix_s.abs_diff(now_unix_s) <= FRESH_SECONDS_MAX
    }

    /// Returns the token's user and auth revision. `None` if it is forged, expired or not yet valid.
    pub(crate) fn author_of(&self, token: &str, now_unix_s: u64) -> Option<Author> {
        let claims = match self.verified.get(token) {
            Some(claims) => claims,
            None => {
                let claims = self.verify(token)?;
                self.verified.insert(token.to_owned(), claims.clone());
                claims
            }
        };
        #[expect(clippy::cast_precision_loss, reason = "a time, far below 2^53")]
        let now = now_unix_s as f64;
        let is_valid =
            claims.exp.is_none_or(|exp| exp.abs() < 1.0 || now < exp) && claims.nbf.is_none_or(|nbf| now >= nbf);
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a revision that is none is 0")]
        let revision = (claims.revision as u64).min(ANY_REVISION - 1);
        is_valid.then_some(Author { user: claims.username, revision })
    }

    fn verify(&self, token: &str) -> Option<Claims> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        // A token must not choose its own algorithm.
        if decode::<JwtHeader>(header)?.alg != self.method {
            return None;
        }
        let signature = BASE64_URL_SAFE_NO_PAD.decode(signature).ok()?;
        if !(self.keys.verify)(signed.as_bytes(), &signature) {
            return None;
        }
        decode(claims)
    }
}

fn encode(part: &impl Serialize) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(serde_json::to_vec(part).expect("numbers and texts are always JSON"))
}

fn decode<T: for<'a> Deserialize<'a>>(part: &str) -> Option<T> {
    serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

/// Reads ECDSA keys. A macro, because each curve's crate has its own types under the same names.
macro_rules! curve {
    ($curve:ident, $kind:ident, $private:expr, $public:expr) => {{
        let private = private_key($private, |key| match key {
            PrivateKey::$kind(key) => Some($curve::ecdsa::SigningKey::from(key)),
            _ => None,
        })?;
        let public = public_key($public, |der| $curve::ecdsa::VerifyingKey::from_public_key_der(der).ok())?;
        let public = public.or_else(|| private.as_ref().map(|key| *key.verifying_key()));
        pair::<$curve::ecdsa::Signature>(private, public)
    }};
}

/// Reads the keys for an algorithm, named as in RFC 7518.
fn keys_of(method: &str, private: Option<&[u8]>, public: Option<&[u8]>) -> Result<JwtKeys> {
    match method {
        "HS256" => secret::<Hmac<Sha256>>(private),
        "HS384" => secret::<Hmac<Sha384>>(private),
        "HS512" => secret::<Hmac<Sha512>>(private),
        "ES256" => curve!(p256, P256, private, public),
        "ES384" => curve!(p384, P384, private, public),
        "ES512" => curve!(p521, P521, private, public),
        "EdDSA" => {
            let private = private_key(private, |key| match key {
                PrivateKey::Ed25519(key) => Some(*key),
                _ => None,
            })?;
            let public = public_key(public, |der| ed25519_dalek::VerifyingKey::from_public_key_der(der).ok())?;
            let public = public.or_else(|| private.as_ref().map(ed25519_dalek::SigningKey::verifying_key));
            pair::<ed25519_dalek::Signature>(private, public)
        }
        _ => {
            let RsaKeys { private, public } = rsa_keys(private, public)?;
            match method {
                "RS256" => pkcs1::<Sha256>(private, public),
                "RS384" => pkcs1::<Sha384>(private, public),
                "RS512" => pkcs1::<Sha512>(private, public),
                "PS256" => rsa_pss::<Sha256>(private, public),
                "PS384" => rsa_pss::<Sha384>(private, public),
                "PS512" => rsa_pss::<Sha512>(private, public),
                _ => bail!(
                    "{method:?} is not a valid sign-method; use EdDSA, or HS, RS, PS or ES followed by 256, 384 or 512"
                ),
            }
        }
    }
}

struct RsaKeys {
    private: Option<rsa::PrivateKey>,
    public: Option<rsa::PublicKey>,
}

fn rsa_keys(private: Option<&[u8]>, public: Option<&[u8]>) -> Result<RsaKeys> {
    let private = private_key(private, |key| match key {
        PrivateKey::Rsa(key) => Some(*key),
        _ => None,
    })?;
    let public = public_key(public, |der| {
        rsa::PublicKey::from_public_key_der(der).ok().or_else(|| rsa::PublicKey::from_pkcs1_der(der).ok())
    })?;
    let public = public.or_else(|| private.as_ref().map(rsa::PrivateKey::to_public_key));
    Ok(RsaKeys { private, public })
}

fn pkcs1<D>(private: Option<rsa::PrivateKey>, public: Option<rsa::PublicKey>) -> Result<JwtKeys>
where
    pkcs1v15::SigningKey<D>: From<rsa::PrivateKey> + Signer<pkcs1v15::Signature> + Send + Sync + 'static,
    pkcs1v15::VerifyingKey<D>: From<rsa::PublicKey> + Verifier<pkcs1v15::Signature> + Send + Sync + 'static,
    D: sha2::Digest,
{
    pair(private.map(pkcs1v15::SigningKey::<D>::from), public.map(pkcs1v15::VerifyingKey::<D>::from))
}

fn rsa_pss<D>(private: Option<rsa::PrivateKey>, public: Option<rsa::PublicKey>) -> Result<JwtKeys>
where
    pss::SigningKey<D>: From<rsa::PrivateKey> + Signer<pss::Signature> + Send + Sync + 'static,
    pss::VerifyingKey<D>: Verifier<pss::Signature> + Send + Sync + 'static,
    D: sha2::Digest,
{
    pair(private.map(pss::SigningKey::<D>::from), public.map(pss::VerifyingKey::<D>::new_with_auto_salt_len))
}

/// HMAC signs and verifies with one secret. As in etcd, that is the file's exact bytes, with any BOM and newline.
fn secret<M: hmac::Mac + hmac::KeyInit + Clone + Send + Sync + 'static>(key: Option<&[u8]>) -> Result<JwtKeys> {
    let key = key.filter(|key| !key.is_empty()).context("priv-key names no file with a secret")?;
    let signing = <M as hmac::KeyInit>::new_from_slice(key).map_err(anyhow::Error::msg)?;
    let verifying = signing.clone();
    Ok(JwtKeys {
        sign: Some(Box::new(move |message| {
            Some(signing.clone().chain_update(message).finalize().into_bytes().to_vec())
        })),
        verify: Box::new(move |message, signature| {
            verifying.clone().chain_update(message).verify_slice(signature).is_ok()
        }),
    })
}

/// Reads the file of `priv-key`. `of_kind` returns the key if the sign-method can use it.
fn private_key<K>(file: Option<&[u8]>, of_kind: impl Fn(PrivateKey) -> Option<K>) -> Result<Option<K>> {
    let read =
        |file| of_kind(PrivateKey::from_pem(file)?).context("its key is not of the kind that the sign-method needs");
    file.map(read).transpose().map_err(|problem| anyhow!("priv-key: {problem}"))
}

fn public_key<K>(file: Option<&[u8]>, parse: impl Fn(&[u8]) -> Option<K>) -> Result<Option<K>> {
    file.map(|file| tls::public_key(file, parse)).transpose().map_err(|problem| anyhow!("pub-key: {problem}"))
}

fn pair<S: SignatureEncoding + 'static>(
    private: Option<impl Signer<S> + Send + Sync + 'static>,
    public: Option<impl Verifier<S> + Send + Sync + 'static>,
) -> Result<JwtKeys> {
    let public = public.context("neither priv-key nor pub-key names a file with a key")?;
    let sign = move |key: Box<dyn Signer<S> + Send + Sync>| -> Sign {
        Box::new(move |message| Some(key.try_sign(message).ok()?.to_bytes().as_ref().to_vec()))
    };
    Ok(JwtKeys {
        sign: private.map(|key| sign(Box::new(key))),
        verify: Box::new(move |message, signature| {
            S::try_from(signature).is_ok_and(|signature| public.verify(message, &signature).is_ok())
        }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_null_time_claim_is_invalid() {
        let jwt = Jwt::new("HS256", Some(b"secret"), None, 60).unwrap();
        let sign = jwt.keys.sign.as_ref().unwrap();
        let user = |claims: &str| {
            let signed = format!(
                "{}.{}",
                encode(&JwtHeader { alg: "HS256".into(), typ: "JWT".into() }),
                BASE64_URL_SAFE_NO_PAD.encode(claims)
            );
            let signature = BASE64_URL_SAFE_NO_PAD.encode(sign(signed.as_bytes()).unwrap());
            jwt.author_of(&format!("{signed}.{signature}"), 1).map(|author| author.user)
        };
        assert_eq!(user(r#"{"username":"ann","revision":5}"#).as_deref(), Some("ann"));
        assert_eq!(user(r#"{"username":"ann","revision":5,"exp":2}"#).as_deref(), Some("ann"));
        assert_eq!(user(r#"{"username":"ann","revision":5.0,"exp":2.0}"#).as_deref(), Some("ann"));
        assert_eq!(user(r#"{"username":"ann","revision":5,"exp":null}"#), None);
        assert_eq!(user(r#"{"username":"ann","revision":5,"exp":0}"#).as_deref(), Some("ann"), "it has no end");
    }

    #[test]
    fn claims_are_written_as_integers() {
        let jwt = Jwt::new("HS256", Some(b"secret"), None, 60).unwrap();
        let token = jwt.sign(&Author { user: "ann".to_owned(), revision: 5 }, 1_800_000_000).unwrap();
        let claims = BASE64_URL_SAFE_NO_PAD.decode(token.split('.').nth(1).unwrap()).unwrap();
        assert_eq!(claims, br#"{"exp":1800000060,"revision":5,"username":"ann"}"#);
    }

    #[test]
    fn key_files_are_read_however_they_were_saved() {
        let saved = |text: &str| -> Vec<u8> {
            let text = text.replace("RSA PRIVATE", "PRIVATE").replace("EC PRIVATE", "PRIVATE").replace('\n', " \r\n");
            format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
        };
        macro_rules! pair {
            ($name:literal) => {
                [
                    include_str!(concat!("../../../../../tests/suites/wire/keys/", $name, ".pem")),
                    include_str!(concat!("../../../../../tests/suites/wire/keys/", $name, ".pub")),
                ]
                .map(saved)
            };
        }
        for (method, [private, public]) in
            [("RS256", pair!("rsa")), ("ES256", pair!("es256")), ("ES512", pair!("es512")), ("EdDSA", pair!("ed25519"))]
        {
            Jwt::new(method, Some(&private), Some(&public), 60).expect(method);
            let swapped = Jwt::new(method, Some(&public), None, 60).err().unwrap().to_string();
            assert!(swapped.starts_with("priv-key: the file has no key"), "{swapped}");
            let other = Jwt::new("ES384", None, Some(&public), 60).err().unwrap().to_string();
            assert!(other.starts_with("pub-key: the file has no public key of the right kind"), "{other}");
        }
    }
}
