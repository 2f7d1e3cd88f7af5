//! The extensions of a certificate that Go understands. Any other one makes the certificate invalid if it is critical.

use std::collections::BTreeSet;

use x509_cert::der::asn1::{AnyRef, ObjectIdentifier};
use x509_cert::der::oid::db::rfc5280;
use x509_cert::der::{Tag, Tagged as _};
use x509_cert::ext::pkix::name::DistributionPointName;
use x509_cert::ext::pkix::{
    AuthorityKeyIdentifier, CrlDistributionPoints, KeyUsage, PolicyConstraints, SubjectKeyIdentifier,
};

use super::asn1::{self, Oid};
use super::certificate::CertificateError;
use super::names::{AltNames, NameConstraints};
use super::policies::CertificatePolicies;

/// These must not be critical (RFC 5280, 4.2).
const NEVER_CRITICAL: [ObjectIdentifier; 3] = [
    rfc5280::ID_CE_SUBJECT_KEY_IDENTIFIER,
    rfc5280::ID_CE_AUTHORITY_KEY_IDENTIFIER,
    rfc5280::ID_PE_AUTHORITY_INFO_ACCESS,
];

#[derive(Clone, Default, Debug)]
pub(super) struct Extensions {
    /// `None` without basic constraints.
    pub(super) is_ca: Option<bool>,
    /// The most intermediate CAs below this one.
    pub(super) path_length: Option<u64>,
    /// The key usage is restricted, and lacks keyCertSign.
    pub(super) lacks_cert_sign: bool,
    /// The extended key usage. Empty when it is not restricted.
    pub(super) usages: Vec<Oid>,
    pub(super) names: AltNames,
    pub(super) name_constraints: Option<NameConstraints>,
    pub(super) policies: CertificatePolicies,
    /// Key ids only decide which issuer is tried first. Empty when there is none.
    pub(super) key_id: Vec<u8>,
    pub(super) issuer_key_id: Vec<u8>,
    /// The name of a critical extension that is not understood in full.
    pub(super) unhandled: Option<String>,
}

impl Extensions {
    pub(super) fn parse(der: &[u8]) -> Result<Self, CertificateError> {
        let mut extensions = Self::default();
        let mut seen = BTreeSet::new();
        for extension in asn1::sequence(der).ok_or(CertificateError::Malformed("list of extensions"))? {
            let RawExtension { oid, is_critical, value } =
                split(extension).ok_or(CertificateError::Malformed("list of extensions"))?;
            let known = ObjectIdentifier::from_bytes(&oid).ok();
            let name = || known.map_or_else(|| "extension".to_owned(), |oid| format!("extension {oid}"));
            if !seen.insert(oid) {
                return Err(CertificateError::RepeatedExtension(name()));
            }
            if is_critical && known.is_some_and(|oid| NEVER_CRITICAL.contains(&oid)) {
                return Err(CertificateError::CriticalExtension(name()));
            }
            let is_handled = known.map_or(Some(false), |oid| extensions.add(oid, value));
            if !is_handled.ok_or_else(|| CertificateError::MalformedExtension(name()))? && is_critical {
                extensions.unhandled = Some(name());
            }
        }
        Ok(extensions)
    }

    /// Returns whether the extension is understood in full, or `None` if it is malformed.
    fn add(&mut self, oid: ObjectIdentifier, value: &[u8]) -> Option<bool> {
        match oid {
            rfc5280::ID_CE_BASIC_CONSTRAINTS => {
                let fields = asn1::sequence(value)?;
                let (is_ca, rest) = optional_flag(&fields)?;
                let length = rest.first().filter(|length| length.tag() == Tag::Integer);
                self.is_ca = Some(is_ca);
                self.path_length = length.map(|length| length.decode_as()).transpose().ok()?;
            }
            rfc5280::ID_CE_KEY_USAGE => {
                let usage: KeyUsage = asn1::first(value)?;
                self.lacks_cert_sign = !usage.0.is_empty() && !usage.key_cert_sign();
            }
            rfc5280::ID_CE_EXT_KEY_USAGE => {
                self.usages = asn1::sequence(value)?.into_iter().map(asn1::oid).collect::<Option<_>>()?;
            }
            rfc5280::ID_CE_SUBJECT_ALT_NAME => {
                self.names = AltNames::parse(value)?;
                return Some(self.names.count() > 0);
            }
            rfc5280::ID_CE_NAME_CONSTRAINTS => {
                return Some(!self.name_constraints.insert(NameConstraints::parse(value)?).has_unknown_kind);
            }
            rfc5280::ID_CE_CERTIFICATE_POLICIES => self.policies.parse_asserted(value)?,
            rfc5280::ID_CE_POLICY_MAPPINGS => self.policies.parse_mappings(value)?,
            rfc5280::ID_CE_POLICY_CONSTRAINTS => {
                let constraints: PolicyConstraints = asn1::first(value)?;
                self.policies.require_explicit = constraints.require_explicit_policy;
                self.policies.inhibit_mapping = constraints.inhibit_policy_mapping;
            }
            rfc5280::ID_CE_INHIBIT_ANY_POLICY => self.policies.inhibit_any = Some(asn1::first(value)?),
            rfc5280::ID_CE_SUBJECT_KEY_IDENTIFIER => {
                self.key_id = asn1::first::<SubjectKeyIdentifier>(value)?.0.as_bytes().to_vec();
            }
            // Go parses the next three only in part, and verification does not depend on their contents.
            rfc5280::ID_CE_AUTHORITY_KEY_IDENTIFIER => {
                asn1::sequence(value)?;
                let id = asn1::first::<AuthorityKeyIdentifier>(value).and_then(|id| id.key_identifier);
                self.issuer_key_id = id.map_or_else(Vec::new, |id| id.as_bytes().to_vec());
            }
            rfc5280::ID_CE_CRL_DISTRIBUTION_POINTS => {
                asn1::sequence(value)?;
                let points = asn1::first::<CrlDistributionPoints>(value).map_or_else(Vec::new, |points| points.0);
                let mut names = points.iter().filter_map(|point| point.distribution_point.as_ref());
                return names.all(|name| matches!(name, DistributionPointName::FullName(_))).then_some(true);
            }
            rfc5280::ID_PE_AUTHORITY_INFO_ACCESS => return asn1::sequence(value).map(|_| true),
            _ => return Some(false),
        }
        Some(true)
    }

    /// Returns true if the extended key usage allows `usage`.
    pub(super) fn allows(&self, usage: ObjectIdentifier) -> bool {
        let has = |usage: ObjectIdentifier| self.usages.iter().any(|oid| oid == usage.as_bytes());
        self.usages.is_empty() || has(usage) || has(rfc5280::ANY_EXTENDED_KEY_USAGE)
    }
}

/// An extension whose value is not parsed yet.
struct RawExtension<'a> {
    oid: Oid,
    is_critical: bool,
    value: &'a [u8],
}

fn split(extension: AnyRef<'_>) -> Option<RawExtension<'_>> {
    let fields = asn1::fields(extension)?;
    let (oid, rest) = fields.split_first()?;
    let (is_critical, rest) = optional_flag(rest)?;
    Some(RawExtension { oid: asn1::oid(*oid)?, is_critical, value: asn1::contents(*rest.first()?, Tag::OctetString)? })
}

/// Reads a `BOOLEAN DEFAULT FALSE`, and returns the fields after it.
fn optional_flag<'a, 'der>(fields: &'a [AnyRef<'der>]) -> Option<(bool, &'a [AnyRef<'der>])> {
    match fields {
        [flag, rest @ ..] if flag.tag() == Tag::Boolean => Some((flag.decode_as().ok()?, rest)),
        _ => Some((false, fields)),
    }
}
