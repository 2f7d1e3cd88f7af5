//! The signatures of plugins, over whole components, by keys that the operator of a member trusts.
//!
//! The signature is part of a revision and travels with it. Each member checks it by its own keys before it prepares
//! the revision. So an attacker who loads a plugin through a member without keys has gained nothing on the others.

use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ed25519_dalek::{Signature, VerifyingKey};
use kuorum_base::error_text::NOT_SIGNED;

const PEM_BEGIN: &str = "-----BEGIN PUBLIC KEY-----";
const PEM_END: &str = "-----END PUBLIC KEY-----";
/// The fixed DER prefix before the 32 bytes of an Ed25519 key in a SubjectPublicKeyInfo (RFC 8410).
const DER_PREFIX: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];

/// The keys that a member trusts. A member without keys accepts every component. Cheap to clone.
#[derive(Clone, Default)]
pub struct TrustedKeys(Arc<[VerifyingKey]>);

impl TrustedKeys {
    pub fn new(keys: Vec<VerifyingKey>) -> Self {
        Self(keys.into())
    }

    /// Checks that one of the keys has signed the component. The error is a sentence for the operator.
    pub fn check(&self, component: &[u8], signature: &[u8]) -> Result<(), String> {
        if self.0.is_empty() {
            return Ok(());
        }
        if signature.is_empty() {
            return Err(format!("{NOT_SIGNED}, and this member takes only those that a trusted key has signed"));
        }
        let signature = Signature::from_slice(signature).map_err(|_| {
            format!("an Ed25519 signature has {} bytes; this one has {}", Signature::BYTE_SIZE, signature.len())
        })?;
        match self.0.iter().any(|key| key.verify_strict(component, &signature).is_ok()) {
            true => Ok(()),
            false => Err(format!(
                "the plugin's signature matches none of the {} keys that this member trusts; sign this exact file \
                 with a trusted key",
                self.0.len()
            )),
        }
    }
}

/// Why a file of public keys is refused. The message is the end of a sentence about the file.
#[derive(Debug)]
pub enum PublicKeyError {
    NoKey,
    NoEnd,
    NotBase64(base64::DecodeError),
    NotEd25519,
}

impl fmt::Display for PublicKeyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoKey => write!(f, "there is no \"{PEM_BEGIN}\" in it"),
            Self::NoEnd => write!(f, "a public key has no \"{PEM_END}\" line"),
            Self::NotBase64(error) => write!(f, "a public key is not base64: {error}"),
            Self::NotEd25519 => write!(f, "a public key is not an Ed25519 key"),
        }
    }
}

impl std::error::Error for PublicKeyError {}

/// Reads the public keys in a file as `openssl pkey -pubout` writes it.
pub fn parse_public_keys(text: &str) -> Result<Vec<VerifyingKey>, PublicKeyError> {
    let mut keys = Vec::new();
    let mut rest = text;
    while let Some((_, after)) = rest.split_once(PEM_BEGIN) {
        let (body, after) = after.split_once(PEM_END).ok_or(PublicKeyError::NoEnd)?;
        let encoded: String = body.split_whitespace().collect();
        let der = STANDARD.decode(encoded).map_err(PublicKeyError::NotBase64)?;
        let bytes = der.strip_prefix(&DER_PREFIX).and_then(|bytes| <&[u8; 32]>::try_from(bytes).ok());
        let key = bytes.and_then(|bytes| VerifyingKey::from_bytes(bytes).ok());
        keys.push(key.filter(|key| !key.is_weak()).ok_or(PublicKeyError::NotEd25519)?);
        rest = after;
    }
    if keys.is_empty() { Err(PublicKeyError::NoKey) } else { Ok(keys) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Made by openssl 3: genpkey, pkey -pubout, pkeyutl -sign -rawin over these bytes.
    const COMPONENT: &[u8] = b"a component";
    const PEM: &str = "-----BEGIN PUBLIC \
        KEY-----\nMCowBQYDK2VwAyEAFGyemQ/pCmX1ON/boL4joiwK7wwumDkgjFpt6wNLUXk=\n-----END PUBLIC KEY-----";
    const OTHER_PEM: &str = "-----BEGIN PUBLIC \
        KEY-----\nMCowBQYDK2VwAyEAAAAihD0gpwqsaYTdzsphIFs0YO7Y/5GFoMuDOn5+ROs=\n-----END PUBLIC KEY-----";
    const SIGNATURE: &str = "x7BOVF+DEUSgrjbx9/Lrd4nFa9VNR6ulpRtTJTLxVke0Tnh8kZdcjRdQikqVxWnNuNZmB5ZfZGmZ/jvHqXAbCA==";

    fn keys(pem: &str) -> TrustedKeys {
        TrustedKeys::new(parse_public_keys(pem).unwrap())
    }

    fn signature() -> Vec<u8> {
        STANDARD.decode(SIGNATURE).unwrap()
    }

    #[test]
    fn what_a_trusted_key_has_signed_is_taken() {
        assert_eq!(keys(PEM).check(COMPONENT, &signature()), Ok(()));
        let both = keys(&format!("{OTHER_PEM}\n{PEM}"));
        assert_eq!(both.check(COMPONENT, &signature()), Ok(()));
        assert_eq!(TrustedKeys::default().check(COMPONENT, b""), Ok(()));
    }

    #[test]
    fn all_else_is_refused() {
        let refused = |pem, component: &[u8], signature: &[u8]| keys(pem).check(component, signature).unwrap_err();
        assert!(refused(PEM, COMPONENT, b"").starts_with("the plugin is not signed"));
        assert!(refused(OTHER_PEM, COMPONENT, &signature()).contains("matches none of the 1 keys"));
        assert!(refused(PEM, b"another component", &signature()).contains("sign this exact file"));
        assert_eq!(refused(PEM, COMPONENT, &signature()[..63]), "an Ed25519 signature has 64 bytes; this one has 63");
        let mut flipped = signature();
        flipped[10] ^= 1;
        assert!(refused(PEM, COMPONENT, &flipped).contains("matches none"));
        flipped[63] = 0xff;
        assert!(refused(PEM, COMPONENT, &flipped).contains("matches none"));
    }

    #[test]
    fn a_file_without_a_key_is_refused() {
        let problem = |text: &str| parse_public_keys(text).unwrap_err().to_string();
        assert_eq!(problem(""), "there is no \"-----BEGIN PUBLIC KEY-----\" in it");
        assert_eq!(
            problem(PEM.split_once("-----END").unwrap().0),
            "a public key has no \"-----END PUBLIC KEY-----\" line"
        );
        assert_eq!(problem(&PEM.replacen("MCow", "MCox", 1)), "a public key is not an Ed25519 key");
        assert!(problem(&PEM.replacen("MCow", "M!", 1)).starts_with("a public key is not base64"));
    }
}
