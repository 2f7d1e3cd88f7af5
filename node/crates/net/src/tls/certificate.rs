//! A parsed X.509 certificate. A certificate that Go's parser refuses is refused here too.

use std::fmt;

use kuorum_base::clock::date;
use x509_cert::Version;
use x509_cert::certificate::Raw;
use x509_cert::der::asn1::{AnyRef, BitStringRef, ObjectIdentifier};
use x509_cert::der::oid::db::rfc4519;
use x509_cert::der::{Decode as _, Encode as _, Tag, Tagged as _};
use x509_cert::serial_number::SerialNumber;

use super::asn1;
use super::extensions::Extensions;
use super::names::AltNames;
use super::signature::{Algorithm, PublicKey};

/// The attributes of a distinguished name that log lines show.
const ATTRIBUTES: [(ObjectIdentifier, &str); 7] = [
    (rfc4519::CN, "CN"),
    (rfc4519::C, "C"),
    (rfc4519::L, "L"),
    (rfc4519::ST, "ST"),
    (rfc4519::O, "O"),
    (rfc4519::OU, "OU"),
    (rfc4519::SERIAL_NUMBER, "serialNumber"),
];

#[derive(Clone, Debug)]
pub struct Certificate {
    pub subject: X509Name,
    pub(super) issuer: X509Name,
    /// Big-endian, without leading zeros.
    pub(super) serial: Vec<u8>,
    /// The first and the last valid second, in Unix time.
    pub(super) validity: [i64; 2],
    pub(super) key: PublicKey,
    /// The key as SubjectPublicKeyInfo.
    pub(super) key_der: Vec<u8>,
    /// Only version 3 has extensions.
    pub(super) is_version_3: bool,
    pub(super) extensions: Extensions,
    pub(super) signature: IssuerSignature,
}

/// A distinguished name.
#[derive(Clone, Debug)]
pub struct X509Name {
    /// The whole name, such as `CN=root,O=etcd`.
    pub text: String,
    /// Empty when it has none.
    pub common_name: String,
    /// Names are compared by their bytes, as in Go.
    pub(super) der: Vec<u8>,
}

/// The issuer's signature. Two certificates are the same if these are equal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct IssuerSignature {
    pub(super) bytes: Vec<u8>,
    pub(super) algorithm: Algorithm,
    /// The signed part of the certificate.
    pub(super) message: Vec<u8>,
}

/// Why a certificate is refused by the parser. The message is a fragment that says which part is wrong.
#[derive(Debug)]
pub(super) enum CertificateError {
    NotX509,
    /// The name of the part.
    Malformed(&'static str),
    TwoAlgorithms,
    NegativeSerial,
    CompressedPoint,
    UnknownCurve,
    /// This case and the next two have the name of the extension.
    MalformedExtension(String),
    RepeatedExtension(String),
    CriticalExtension(String),
}

impl fmt::Display for CertificateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotX509 => write!(f, "it is not X.509 in DER"),
            Self::Malformed(part) => write!(f, "its {part} is malformed"),
            Self::TwoAlgorithms => write!(f, "it names two different signature algorithms"),
            Self::NegativeSerial => write!(f, "its serial number is negative"),
            Self::CompressedPoint => write!(f, "its public key is not an uncompressed point"),
            Self::UnknownCurve => write!(f, "its key does not name the curve P-256, P-384 or P-521"),
            Self::MalformedExtension(name) => write!(f, "its {name} is malformed"),
            Self::RepeatedExtension(name) => write!(f, "it has the {name} twice"),
            Self::CriticalExtension(name) => write!(f, "its {name} must not be critical"),
        }
    }
}

impl Certificate {
    pub(super) fn parse(der: &[u8]) -> Result<Self, CertificateError> {
        let parts = AnyRef::from_der(der).ok().and_then(asn1::fields).ok_or(CertificateError::NotX509)?;
        let [signed, outer_algorithm, signature, ..] = parts[..] else { return Err(CertificateError::NotX509) };
        let fields = asn1::fields(signed).ok_or(CertificateError::NotX509)?;
        let (version, fields) = match fields.split_first() {
            Some((version, rest)) if version.tag() == asn1::explicit(0) => {
                (asn1::first(version.value()).ok_or(CertificateError::Malformed("version"))?, rest)
            }
            _ => (Version::V1, &fields[..]),
        };
        let [serial, algorithm, issuer, validity, subject, key, ref optional @ ..] = *fields else {
            return Err(CertificateError::NotX509);
        };
        if algorithm != outer_algorithm {
            return Err(CertificateError::TwoAlgorithms);
        }
        let serial: SerialNumber<Raw> = serial.decode_as().map_err(|_| CertificateError::Malformed("serial number"))?;
        if serial.as_bytes().first().is_some_and(|byte| *byte >= 0x80) {
            return Err(CertificateError::NegativeSerial);
        }
        let is_version_3 = version == Version::V3;
        let extensions = optional.iter().find(|field| is_version_3 && field.tag() == asn1::explicit(3));
        let key_der = key.to_der().map_err(|_| CertificateError::NotX509)?;
        let signature: BitStringRef<'_> =
            signature.decode_as().map_err(|_| CertificateError::Malformed("signature"))?;
        Ok(Self {
            subject: X509Name::parse(subject).ok_or(CertificateError::Malformed("subject"))?,
            issuer: X509Name::parse(issuer).ok_or(CertificateError::Malformed("issuer"))?,
            serial: asn1::trimmed(serial.as_bytes()).to_vec(),
            validity: parse_validity(validity).ok_or(CertificateError::Malformed("validity"))?,
            key: PublicKey::parse(&key_der)?,
            key_der,
            is_version_3,
            extensions: extensions.map(|list| Extensions::parse(list.value())).transpose()?.unwrap_or_default(),
            signature: IssuerSignature {
                bytes: signature.as_bytes().unwrap_or_default().to_vec(),
                algorithm: Algorithm::from_id(
                    algorithm.decode_as().map_err(|_| CertificateError::Malformed("signature algorithm"))?,
                ),
                message: signed.to_der().map_err(|_| CertificateError::NotX509)?,
            },
        })
    }

    /// The subject alternative names (SAN).
    pub fn names(&self) -> &AltNames {
        &self.extensions.names
    }

    /// The start of the validity period, such as `2027-01-31T12:00:00Z`.
    pub(super) fn not_before(&self) -> String {
        time_text(self.validity[0])
    }

    /// The end of the validity period.
    pub fn not_after(&self) -> String {
        time_text(self.validity[1])
    }

    /// The first valid second, in Unix time.
    pub fn not_before_s(&self) -> i64 {
        self.validity[0]
    }

    /// The last valid second, in Unix time.
    pub fn not_after_s(&self) -> i64 {
        self.validity[1]
    }
}

impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, valid until {}", self.subject.text, self.not_after())
    }
}

impl X509Name {
    fn parse(name: AnyRef<'_>) -> Option<Self> {
        let mut labels = Vec::new();
        let mut common_name = String::new();
        for attribute in name.decode_as::<x509_cert::name::Name>().ok()?.iter() {
            let value = string(attribute.value.to_ref())?;
            if let Some((_, label)) = ATTRIBUTES.iter().find(|(oid, _)| *oid == attribute.oid) {
                labels.push(format!("{label}={value}"));
            }
            if attribute.oid == rfc4519::CN {
                // Go takes the last if there are several.
                common_name = value;
            }
        }
        Some(Self { text: labels.join(","), common_name, der: name.to_der().ok()? })
    }
}

fn parse_validity(validity: AnyRef<'_>) -> Option<[i64; 2]> {
    let [from, until, ..] = asn1::fields(validity)?[..] else { return None };
    Some([asn1::time(from)?, asn1::time(until)?])
}

fn time_text(unix_s: i64) -> String {
    date::text(u64::try_from(unix_s).unwrap_or(0).saturating_mul(1_000))
}

/// Decodes the value of an attribute. The common name is a user's name, so nothing is replaced or guessed.
fn string(value: AnyRef<'_>) -> Option<String> {
    let bytes = value.value();
    let latin_1 = |is_allowed: fn(&u8) -> bool| {
        bytes.iter().all(is_allowed).then(|| bytes.iter().copied().map(char::from).collect())
    };
    match value.tag() {
        Tag::Utf8String => String::from_utf8(bytes.to_vec()).ok(),
        // `*` and `&` violate the standard, but are common.
        Tag::PrintableString => latin_1(|byte| byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(byte)),
        Tag::Ia5String => latin_1(u8::is_ascii),
        Tag::NumericString => latin_1(|byte| byte.is_ascii_digit() || *byte == b' '),
        Tag::TeletexString => latin_1(|_| true),
        Tag::BmpString => {
            let (units, []) = bytes.strip_suffix(&[0, 0]).unwrap_or(bytes).as_chunks() else { return None };
            let units = units.iter().map(|unit| u32::from(u16::from_be_bytes(*unit)));
            units.map(|unit| char::from_u32(unit).filter(|_| !matches!(unit, 0xfdd0..=0xfdef | 0xfffe..))).collect()
        }
        _ => None,
    }
}
