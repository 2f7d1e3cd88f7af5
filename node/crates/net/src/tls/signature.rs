//! Public keys, and the signatures in certificates and handshakes that they verify.
//!
//! ring verifies what it supports. The RustCrypto crates verify the rest of what Go accepts, some milliseconds slower:
//! P-521, ECDSA with SHA-512, and RSA below 2048 or above 8192 bits.

use p256::ecdsa::signature::hazmat::PrehashVerifier as _;
use ring::signature::{self as fast, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use rsa::BoxedUint;
use rsa::pkcs1::{RsaPssParamsOwned, RsaPublicKeyRef};
use rustls::SignatureScheme;
use sha2::{Digest as _, Sha256, Sha384, Sha512};
use x509_cert::der::Decode as _;
use x509_cert::der::asn1::{Any, AnyRef, ObjectIdentifier};
use x509_cert::der::oid::db::{rfc5912, rfc8410};
use x509_cert::spki::{AlgorithmIdentifierOwned, AlgorithmIdentifierRef, SubjectPublicKeyInfoRef};

use super::asn1;
use super::certificate::CertificateError;

/// Go refuses smaller RSA keys.
const RSA_BITS_MIN: usize = 1_024;
/// Go refuses larger RSA keys in the certificates of a handshake.
pub(super) const RSA_BITS_SENT_MAX: usize = 8_192;
/// The largest RSA key of a root, and the largest that OpenSSL verifies with.
const RSA_BITS_MAX: usize = 16_384;
/// An older OID for SHA-1 with RSA, which Microsoft's tools wrote.
const ISO_SHA_1_WITH_RSA: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.14.3.2.29");
const ECDSA_WITH_SHA_1: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.4.1");

/// The signature schemes of a handshake, in order of preference. P-521 comes last: with TLS 1.2, holders of other
/// curves would choose its scheme too, and ring does not verify that.
pub(super) const SCHEMES: [(SignatureScheme, Algorithm); 10] = [
    (SignatureScheme::ECDSA_NISTP384_SHA384, Algorithm::Ecdsa(Hash::Sha384)),
    (SignatureScheme::ECDSA_NISTP256_SHA256, Algorithm::Ecdsa(Hash::Sha256)),
    (SignatureScheme::ED25519, Algorithm::Ed25519),
    (SignatureScheme::RSA_PSS_SHA256, Algorithm::RsaPss(Hash::Sha256)),
    (SignatureScheme::RSA_PSS_SHA384, Algorithm::RsaPss(Hash::Sha384)),
    (SignatureScheme::RSA_PSS_SHA512, Algorithm::RsaPss(Hash::Sha512)),
    (SignatureScheme::RSA_PKCS1_SHA256, Algorithm::RsaPkcs1(Hash::Sha256)),
    (SignatureScheme::RSA_PKCS1_SHA384, Algorithm::RsaPkcs1(Hash::Sha384)),
    (SignatureScheme::RSA_PKCS1_SHA512, Algorithm::RsaPkcs1(Hash::Sha512)),
    (SignatureScheme::ECDSA_NISTP521_SHA512, Algorithm::Ecdsa(Hash::Sha512)),
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Algorithm {
    RsaPkcs1(Hash),
    /// The salt is as long as the hash.
    RsaPss(Hash),
    Ecdsa(Hash),
    Ed25519,
    /// An algorithm that Go refuses, with its description for messages.
    Refused(&'static str),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum PublicKey {
    /// Big-endian, without leading zeros.
    Rsa {
        modulus: Vec<u8>,
        exponent: Vec<u8>,
    },
    P256(Vec<u8>),
    P384(Vec<u8>),
    P521(Vec<u8>),
    Ed25519(Vec<u8>),
    /// A key that verifies nothing, such as DSA. Its certificate may still appear in a CA file or a chain.
    Unsupported,
}

impl Algorithm {
    pub(super) fn from_id(id: AlgorithmIdentifierRef<'_>) -> Self {
        match id.oid {
            rfc5912::SHA_256_WITH_RSA_ENCRYPTION => Self::RsaPkcs1(Hash::Sha256),
            rfc5912::SHA_384_WITH_RSA_ENCRYPTION => Self::RsaPkcs1(Hash::Sha384),
            rfc5912::SHA_512_WITH_RSA_ENCRYPTION => Self::RsaPkcs1(Hash::Sha512),
            rfc5912::ECDSA_WITH_SHA_256 => Self::Ecdsa(Hash::Sha256),
            rfc5912::ECDSA_WITH_SHA_384 => Self::Ecdsa(Hash::Sha384),
            rfc5912::ECDSA_WITH_SHA_512 => Self::Ecdsa(Hash::Sha512),
            rfc8410::ID_ED_25519 if id.parameters.is_none() => Self::Ed25519,
            rfc5912::ID_RSASSA_PSS => id.parameters.and_then(pss_hash).map_or(
                Self::Refused("RSA-PSS, but not with SHA-256, SHA-384 or SHA-512 and a salt of that size"),
                Algorithm::RsaPss,
            ),
            rfc5912::SHA_1_WITH_RSA_ENCRYPTION | ISO_SHA_1_WITH_RSA | ECDSA_WITH_SHA_1 => {
                Self::Refused("SHA-1, which is insecure")
            }
            rfc5912::MD_5_WITH_RSA_ENCRYPTION => Self::Refused("MD5, which is insecure"),
            _ => Self::Refused("an unsupported algorithm"),
        }
    }
}

fn pss_hash(parameters: AnyRef<'_>) -> Option<Hash> {
    let RsaPssParamsOwned { hash, mask_gen, salt_len, .. } = parameters.decode_as().ok()?;
    let is_hash = |id: &AlgorithmIdentifierOwned| id.oid == hash.oid && id.parameters.as_ref().is_none_or(Any::is_null);
    (is_hash(&hash) && mask_gen.oid == rfc5912::ID_MGF_1 && mask_gen.parameters.as_ref().is_some_and(is_hash))
        .then_some(())?;
    match (hash.oid, salt_len) {
        (rfc5912::ID_SHA_256, 32) => Some(Hash::Sha256),
        (rfc5912::ID_SHA_384, 48) => Some(Hash::Sha384),
        (rfc5912::ID_SHA_512, 64) => Some(Hash::Sha512),
        _ => None,
    }
}

impl Hash {
    pub(super) fn digest(self, message: &[u8]) -> Vec<u8> {
        match self {
            Self::Sha256 => Sha256::digest(message).to_vec(),
            Self::Sha384 => Sha384::digest(message).to_vec(),
            Self::Sha512 => Sha512::digest(message).to_vec(),
        }
    }
}

impl PublicKey {
    /// Reads a SubjectPublicKeyInfo.
    pub(super) fn parse(der: &[u8]) -> Result<Self, CertificateError> {
        let bad = || CertificateError::Malformed("public key");
        let SubjectPublicKeyInfoRef { algorithm, subject_public_key } =
            SubjectPublicKeyInfoRef::from_der(der).map_err(|_| bad())?;
        let bytes = subject_public_key.as_bytes().ok_or_else(bad)?;
        let key = match algorithm.oid {
            rfc5912::RSA_ENCRYPTION => {
                let key = asn1::first(bytes).filter(|_| algorithm.parameters.is_some_and(AnyRef::is_null));
                key.map(|key: RsaPublicKeyRef<'_>| Self::Rsa {
                    modulus: asn1::trimmed(key.modulus.as_bytes()).to_vec(),
                    exponent: asn1::trimmed(key.public_exponent.as_bytes()).to_vec(),
                })
            }
            rfc5912::ID_EC_PUBLIC_KEY if bytes.first() != Some(&4) => {
                return Err(CertificateError::CompressedPoint);
            }
            rfc5912::ID_EC_PUBLIC_KEY => {
                let point = bytes.to_vec();
                match algorithm.parameters_oid() {
                    Ok(rfc5912::SECP_256_R_1) => {
                        p256::PublicKey::from_sec1_bytes(bytes).ok().map(|_| Self::P256(point))
                    }
                    Ok(rfc5912::SECP_384_R_1) => {
                        p384::PublicKey::from_sec1_bytes(bytes).ok().map(|_| Self::P384(point))
                    }
                    Ok(rfc5912::SECP_521_R_1) => {
                        p521::PublicKey::from_sec1_bytes(bytes).ok().map(|_| Self::P521(point))
                    }
                    Ok(rfc5912::SECP_224_R_1) => Some(Self::Unsupported),
                    _ => return Err(CertificateError::UnknownCurve),
                }
            }
            rfc8410::ID_ED_25519 => {
                (algorithm.parameters.is_none() && bytes.len() == 32).then(|| Self::Ed25519(bytes.to_vec()))
            }
            _ => Some(Self::Unsupported),
        };
        key.ok_or_else(bad)
    }

    /// The size of an RSA key. 0 for other keys.
    pub(super) fn rsa_bits(&self) -> usize {
        let Self::Rsa { modulus, .. } = self else { return 0 };
        modulus.first().map_or(0, |top| modulus.len() * 8 - top.leading_zeros() as usize)
    }

    /// The reason why this key cannot verify signatures, if there is one.
    pub(super) fn flaw(&self) -> Option<String> {
        match self {
            Self::Rsa { .. } if !(RSA_BITS_MIN..=RSA_BITS_MAX).contains(&self.rsa_bits()) => {
                Some(format!("an RSA key of {} bits; use 2048 to 4096", self.rsa_bits()))
            }
            // Go accepts odd exponents from 3 to 2^31 - 1.
            Self::Rsa { exponent, .. } => match exponent[..] {
                [] | [1] | [0x80..=0xff, _, _, _] | [_, _, _, _, _, ..] => {
                    Some("an RSA key with a bad exponent".to_owned())
                }
                [.., last] => (last & 1 == 0).then(|| "an RSA key with an even exponent".to_owned()),
            },
            Self::Unsupported => Some("a key that is not RSA, P-256, P-384, P-521 or Ed25519".to_owned()),
            Self::P256(_) | Self::P384(_) | Self::P521(_) | Self::Ed25519(_) => None,
        }
    }

    /// Returns true if TLS 1.3 allows this algorithm with this key. It ties each curve to one hash, and has no PKCS#1
    /// v1.5.
    pub(super) fn fits_tls13(&self, algorithm: Algorithm) -> bool {
        matches!(
            (self, algorithm),
            (Self::Rsa { .. }, Algorithm::RsaPss(_))
                | (Self::P256(_), Algorithm::Ecdsa(Hash::Sha256))
                | (Self::P384(_), Algorithm::Ecdsa(Hash::Sha384))
                | (Self::P521(_), Algorithm::Ecdsa(Hash::Sha512))
                | (Self::Ed25519(_), Algorithm::Ed25519)
        )
    }

    pub(super) fn verifies(&self, algorithm: Algorithm, message: &[u8], signature: &[u8]) -> bool {
        let by_ring = |method: &'static dyn VerificationAlgorithm, key: &[u8]| {
            UnparsedPublicKey::new(method, key).verify(message, signature).is_ok()
        };
        // The crates of the curves have the same names for different types.
        macro_rules! by_crate {
            ($curve:ident, $point:expr, $hash:expr) => {{
                let key = $curve::ecdsa::VerifyingKey::from_sec1_bytes($point).ok();
                let parsed = $curve::ecdsa::Signature::from_der(signature).ok();
                key.zip(parsed).is_some_and(|(key, parsed)| key.verify_prehash(&$hash.digest(message), &parsed).is_ok())
            }};
        }
        match (self, algorithm) {
            (Self::P256(point), Algorithm::Ecdsa(Hash::Sha256)) => by_ring(&fast::ECDSA_P256_SHA256_ASN1, point),
            (Self::P256(point), Algorithm::Ecdsa(Hash::Sha384)) => by_ring(&fast::ECDSA_P256_SHA384_ASN1, point),
            (Self::P384(point), Algorithm::Ecdsa(Hash::Sha256)) => by_ring(&fast::ECDSA_P384_SHA256_ASN1, point),
            (Self::P384(point), Algorithm::Ecdsa(Hash::Sha384)) => by_ring(&fast::ECDSA_P384_SHA384_ASN1, point),
            (Self::P256(point), Algorithm::Ecdsa(hash)) => by_crate!(p256, point, hash),
            (Self::P384(point), Algorithm::Ecdsa(hash)) => by_crate!(p384, point, hash),
            (Self::P521(point), Algorithm::Ecdsa(hash)) => by_crate!(p521, point, hash),
            (Self::Ed25519(key), Algorithm::Ed25519) => by_ring(&fast::ED25519, key),
            (Self::Rsa { modulus, exponent }, _) if self.flaw().is_none() => {
                let key = RsaPublicKeyComponents { n: &modulus[..], e: &exponent[..] };
                match self.rsa_bits() {
                    2_048..=8_192 => rsa_by_ring(key, algorithm, message, signature),
                    _ => rsa_by_crate(key, algorithm, message, signature),
                }
            }
            _ => false,
        }
    }
}

fn rsa_by_ring(key: RsaPublicKeyComponents<&[u8]>, algorithm: Algorithm, message: &[u8], signature: &[u8]) -> bool {
    let method = match algorithm {
        Algorithm::RsaPkcs1(Hash::Sha256) => &fast::RSA_PKCS1_2048_8192_SHA256,
        Algorithm::RsaPkcs1(Hash::Sha384) => &fast::RSA_PKCS1_2048_8192_SHA384,
        Algorithm::RsaPkcs1(Hash::Sha512) => &fast::RSA_PKCS1_2048_8192_SHA512,
        Algorithm::RsaPss(Hash::Sha256) => &fast::RSA_PSS_2048_8192_SHA256,
        Algorithm::RsaPss(Hash::Sha384) => &fast::RSA_PSS_2048_8192_SHA384,
        Algorithm::RsaPss(Hash::Sha512) => &fast::RSA_PSS_2048_8192_SHA512,
        Algorithm::Ecdsa(_) | Algorithm::Ed25519 | Algorithm::Refused(_) => return false,
    };
    key.verify(method, message, signature).is_ok()
}

fn rsa_by_crate(key: RsaPublicKeyComponents<&[u8]>, algorithm: Algorithm, message: &[u8], signature: &[u8]) -> bool {
    let [modulus, exponent] = [key.n, key.e].map(BoxedUint::from_be_slice_vartime);
    let parsed = rsa::PublicKey::new_with_size_limits(modulus, exponent, RSA_BITS_MIN..=RSA_BITS_MAX);
    let Some(key) = parsed.ok().filter(|_| signature.len() == key.n.len()) else { return false };
    let result = match algorithm {
        Algorithm::RsaPkcs1(Hash::Sha256) => key.pkcs1v15_verify::<Sha256>(message, signature),
        Algorithm::RsaPkcs1(Hash::Sha384) => key.pkcs1v15_verify::<Sha384>(message, signature),
        Algorithm::RsaPkcs1(Hash::Sha512) => key.pkcs1v15_verify::<Sha512>(message, signature),
        Algorithm::RsaPss(Hash::Sha256) => key.pss_verify::<Sha256>(message, signature),
        Algorithm::RsaPss(Hash::Sha384) => key.pss_verify::<Sha384>(message, signature),
        Algorithm::RsaPss(Hash::Sha512) => key.pss_verify::<Sha512>(message, signature),
        Algorithm::Ecdsa(_) | Algorithm::Ed25519 | Algorithm::Refused(_) => return false,
    };
    result.is_ok()
}
