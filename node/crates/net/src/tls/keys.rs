//! Key files, for TLS and for JWT tokens.
//!
//! As in Go, the contents of a block decide its format (PKCS#1, PKCS#8 or SEC 1) and not its label, and a public key is
//! derived from the private one. ring signs handshakes where it can. The RustCrypto crates sign with P-521 and the
//! remaining RSA keys.

use std::sync::Arc;

use anyhow::anyhow;
use p521::ecdsa::signature::Signer as _;
use rsa::BoxedUint;
use rsa::pkcs1::RsaPrivateKeyRef;
use rsa::pkcs8::{EncodePrivateKey as _, EncodePublicKey as _};
use rsa::traits::PublicKeyParts as _;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::sign::{Signer, SigningKey};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};
use sha2::{Sha256, Sha384, Sha512};
use x509_cert::der::asn1::{AnyRef, ObjectIdentifier, UintRef};
use x509_cert::der::oid::db::{rfc5912, rfc8410};
use x509_cert::der::{Tag, Tagged as _};
use x509_cert::spki::AlgorithmIdentifierRef;

use super::pem::{Pem, PemBlock};
use super::signature::{Algorithm, Hash, PublicKey, SCHEMES};
use super::{Certificate, asn1, ring};

#[derive(Clone, Debug)]
pub enum PrivateKey {
    Rsa(Box<rsa::PrivateKey>),
    P256(p256::SecretKey),
    P384(p384::SecretKey),
    P521(p521::SecretKey),
    Ed25519(Box<ed25519_dalek::SigningKey>),
}

impl PrivateKey {
    /// Reads the first private key of a PEM file.
    ///
    /// # Errors
    /// A message fragment about the file.
    pub fn from_pem(file: &[u8]) -> anyhow::Result<Self> {
        let pem = Pem::parse(file)?;
        let Some(block) = pem.blocks.iter().find(|block| block.label.ends_with("PRIVATE KEY")) else {
            return pem
                .blocks
                .iter()
                .find_map(|block| parse(&block.der))
                .ok_or_else(|| anyhow!(pem.missing_message("key")));
        };
        parse(&block.der).ok_or_else(|| match block.is_encrypted || block.label.starts_with("ENCRYPTED") {
            true => anyhow!("the key at line {} is encrypted; decrypt it with `openssl pkey`", block.line),
            false => anyhow!(
                "the key at line {} is corrupt or of another kind than RSA, P-256, P-384, P-521 or Ed25519",
                block.line
            ),
        })
    }

    /// Returns true if this private key matches a certificate's public key.
    pub(super) fn matches(&self, certificate: &Certificate) -> bool {
        let public = match self {
            Self::Rsa(key) => key.to_public_key().to_public_key_der(),
            Self::P256(key) => key.public_key().to_public_key_der(),
            Self::P384(key) => key.public_key().to_public_key_der(),
            Self::P521(key) => key.public_key().to_public_key_der(),
            Self::Ed25519(key) => key.verifying_key().to_public_key_der(),
        };
        public.is_ok_and(|public| PublicKey::parse(public.as_bytes()).is_ok_and(|public| public == certificate.key))
    }

    /// Converts the key into a signer for handshakes.
    pub(super) fn into_signer(self) -> Arc<dyn SigningKey> {
        let pkcs8 = match &self {
            Self::Rsa(key) => key.to_pkcs8_der(),
            Self::P256(key) => key.to_pkcs8_der(),
            Self::P384(key) => key.to_pkcs8_der(),
            Self::P521(key) => key.to_pkcs8_der(),
            Self::Ed25519(key) => key.to_pkcs8_der(),
        };
        let pkcs8 = pkcs8.ok().map(|der| PrivatePkcs8KeyDer::from(der.as_bytes().to_vec()));
        let by_ring = pkcs8.and_then(|der| ring().key_provider.load_private_key(der.into()).ok());
        by_ring.unwrap_or_else(|| Arc::new(RustCryptoKey(Arc::new(self))))
    }
}

/// Reads the first public key of a PEM file that `parse` accepts. It gets the contents of each block, or the
/// SubjectPublicKeyInfo if the block is a certificate.
///
/// # Errors
/// A message fragment about the file.
pub fn public_key<K>(file: &[u8], parse: impl Fn(&[u8]) -> Option<K>) -> anyhow::Result<K> {
    let pem = Pem::parse(file)?;
    let of_block = |block: &PemBlock| match Certificate::parse(&block.der) {
        Ok(certificate) => parse(&certificate.key_der),
        Err(_) => parse(&block.der),
    };
    pem.blocks.iter().find_map(of_block).ok_or_else(|| anyhow!(pem.missing_message("public key of the right kind")))
}

fn parse(der: &[u8]) -> Option<PrivateKey> {
    let [_version, second, third, ..] = asn1::sequence(der)?[..] else { return None };
    match second.tag() {
        Tag::Integer => pkcs1(der),
        Tag::OctetString => sec1(der, None),
        _ => pkcs8(second.decode_as().ok()?, asn1::contents(third, Tag::OctetString)?),
    }
}

fn pkcs8(algorithm: AlgorithmIdentifierRef<'_>, key: &[u8]) -> Option<PrivateKey> {
    match algorithm.oid {
        rfc5912::RSA_ENCRYPTION => pkcs1(key),
        rfc5912::ID_EC_PUBLIC_KEY => sec1(key, algorithm.parameters_oid().ok()),
        rfc8410::ID_ED_25519 => {
            let seed = asn1::contents(asn1::first(key)?, Tag::OctetString)?.try_into().ok()?;
            Some(PrivateKey::Ed25519(Box::new(ed25519_dalek::SigningKey::from_bytes(seed))))
        }
        _ => None,
    }
}

fn pkcs1(der: &[u8]) -> Option<PrivateKey> {
    let key: RsaPrivateKeyRef<'_> = asn1::first(der)?;
    let number = |number: UintRef<'_>| BoxedUint::from_be_slice_vartime(number.as_bytes());
    let more_primes = key.other_prime_infos.iter().flatten().map(|other| other.prime);
    let primes: Vec<_> = [key.prime1, key.prime2].into_iter().chain(more_primes).map(number).collect();
    let [n, e, d] = [key.modulus, key.public_exponent, key.private_exponent].map(number);
    let balanced = rsa::PrivateKey::from_components(n.clone(), e.clone(), d.clone(), primes.clone());
    let key = balanced.or_else(|_| rsa::PrivateKey::from_components_with_wide_primes(n, e, d, primes));
    key.ok().map(|key| PrivateKey::Rsa(Box::new(key)))
}

/// `curve` is the one that a PKCS#8 wrapper names.
fn sec1(der: &[u8], curve: Option<ObjectIdentifier>) -> Option<PrivateKey> {
    let fields = asn1::sequence(der)?;
    let named = |field: &AnyRef<'_>| asn1::first(asn1::contents(*field, asn1::explicit(0))?);
    // Some tools write more leading zeros than the curve needs, and some write fewer.
    let scalar = asn1::trimmed(asn1::contents(*fields.get(1)?, Tag::OctetString)?);
    let padded = |size: usize| Some([&vec![0; size.checked_sub(scalar.len())?], scalar].concat());
    match curve.or_else(|| fields.iter().find_map(named))? {
        rfc5912::SECP_256_R_1 => p256::SecretKey::from_slice(&padded(32)?).ok().map(PrivateKey::P256),
        rfc5912::SECP_384_R_1 => p384::SecretKey::from_slice(&padded(48)?).ok().map(PrivateKey::P384),
        rfc5912::SECP_521_R_1 => p521::SecretKey::from_slice(&padded(66)?).ok().map(PrivateKey::P521),
        _ => None,
    }
}

/// A key that ring does not support, so that the slower RustCrypto crates sign with it.
#[derive(Debug)]
struct RustCryptoKey(Arc<PrivateKey>);

#[derive(Debug)]
struct RustCryptoSigner {
    key: Arc<PrivateKey>,
    scheme: SignatureScheme,
    algorithm: Algorithm,
}

impl SigningKey for RustCryptoKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let fits = |algorithm| match (&*self.0, algorithm) {
            // The padding holds a hash, a salt of the same size, and two more bytes.
            (PrivateKey::Rsa(key), Algorithm::RsaPss(Hash::Sha512)) => key.size() >= 2 * 64 + 2,
            (PrivateKey::Rsa(_), Algorithm::RsaPss(_) | Algorithm::RsaPkcs1(_))
            | (PrivateKey::P521(_), Algorithm::Ecdsa(Hash::Sha512)) => true,
            _ => false,
        };
        let (scheme, algorithm) =
            SCHEMES.into_iter().find(|(scheme, candidate)| offered.contains(scheme) && fits(*candidate))?;
        Some(Box::new(RustCryptoSigner { key: Arc::clone(&self.0), scheme, algorithm }))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        match *self.0 {
            PrivateKey::Rsa(_) => SignatureAlgorithm::RSA,
            PrivateKey::P256(_) | PrivateKey::P384(_) | PrivateKey::P521(_) => SignatureAlgorithm::ECDSA,
            PrivateKey::Ed25519(_) => SignatureAlgorithm::ED25519,
        }
    }
}

impl Signer for RustCryptoSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature = match (&*self.key, self.algorithm) {
            (PrivateKey::Rsa(key), Algorithm::RsaPss(Hash::Sha256)) => key.pss_sign::<Sha256>(message).ok(),
            (PrivateKey::Rsa(key), Algorithm::RsaPss(Hash::Sha384)) => key.pss_sign::<Sha384>(message).ok(),
            (PrivateKey::Rsa(key), Algorithm::RsaPss(Hash::Sha512)) => key.pss_sign::<Sha512>(message).ok(),
            (PrivateKey::Rsa(key), Algorithm::RsaPkcs1(Hash::Sha256)) => key.pkcs1v15_sign::<Sha256>(message).ok(),
            (PrivateKey::Rsa(key), Algorithm::RsaPkcs1(Hash::Sha384)) => key.pkcs1v15_sign::<Sha384>(message).ok(),
            (PrivateKey::Rsa(key), Algorithm::RsaPkcs1(Hash::Sha512)) => key.pkcs1v15_sign::<Sha512>(message).ok(),
            (PrivateKey::P521(key), _) => {
                let signature = p521::ecdsa::SigningKey::from(key).try_sign(message).ok();
                signature.map(|signature: p521::ecdsa::DerSignature| signature.as_bytes().to_vec())
            }
            _ => None,
        };
        signature.ok_or_else(|| Error::General("the key cannot sign the handshake".to_owned()))
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}
