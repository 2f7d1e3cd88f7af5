//! The fuzz target for certificate parsing and path validation. An input is DER certificates: a leaf, intermediates and
//! a root.

use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, CustomExtension, DnType, ExtendedKeyUsagePurpose, GeneralSubtree,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints, SanType, SigningKey as _,
};
use x509_cert::der::{Reader as _, SliceReader};

use super::Certificate;
use super::chain::{PathBuilder, TlsSide};

const NOW_UNIX_S: i64 = 1_800_000_000;
/// So few certificates never reach the bound on the search, at which their order would matter.
const CERTIFICATES_MAX: usize = 5;
/// The Ed25519 key of all seeds, in PKCS #8.
const KEY: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20this key signs fuzz inputs alone";

fn key() -> KeyPair {
    KeyPair::try_from(KEY).expect("the key is valid")
}

pub fn seeds() -> Vec<Vec<u8>> {
    let [mut leaf, mut ca, mut root] = ["leaf", "ca", "root"].map(|name| {
        let mut params = CertificateParams::new(["m.a.test".into(), "10.0.0.1".into()]).expect("the names are valid");
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        // The certificate policy 1.2.3, and a constraint that requires one.
        params.custom_extensions = vec![
            CustomExtension::from_oid_content(&[2, 5, 29, 32], vec![0x30, 6, 0x30, 4, 6, 2, 42, 3]),
            CustomExtension::from_oid_content(&[2, 5, 29, 36], vec![0x30, 3, 0x80, 1, 0]),
        ];
        params
    });
    let ascii = |text: &str| text.try_into().expect("the text is ASCII");
    leaf.subject_alt_names.extend([SanType::Rfc822Name(ascii("m@a.test")), SanType::URI(ascii("spiffe://a.test/m"))]);
    (ca.is_ca, ca.key_usages) = (IsCa::Ca(BasicConstraints::Constrained(0)), vec![KeyUsagePurpose::KeyCertSign]);
    root.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    root.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName("a.test".into()), GeneralSubtree::Rfc822Name("a.test".into())],
        excluded_subtrees: vec![GeneralSubtree::IpAddress(CidrSubnet::from_v4_prefix([11, 0, 0, 0], 8))],
    });
    let [leaf, ca, root] = [(&leaf, &ca), (&ca, &root), (&root, &root)].map(|(subject, issuer)| {
        subject.signed_by(&key(), &Issuer::from_params(issuer, key())).expect("the parameters are valid").der().to_vec()
    });
    vec![[&leaf[..], &ca].concat(), [&leaf[..], &root, &ca, &root].concat()]
}

pub fn check(input: &[u8]) -> bool {
    let Ok(mut reader) = SliceReader::new(input) else { return false };
    let parsed = std::iter::from_fn(|| Certificate::parse(reader.tlv_bytes().ok()?).ok());
    let mut certificates: Vec<Certificate> = parsed.take(CERTIFICATES_MAX).collect();
    check_chain(&certificates);
    // With corrected signatures a mutation reaches the later checks.
    let key = key();
    for Certificate { signature, .. } in &mut certificates {
        signature.bytes = key.sign(&signature.message).expect("Ed25519 signs any message");
    }
    check_chain(&certificates)
}

fn check_chain(certificates: &[Certificate]) -> bool {
    let [leaf, others @ .., root] = certificates else { return false };
    let roots = [root.clone()].into_iter().collect();
    let verify =
        |intermediates| PathBuilder::new(&roots, &intermediates, TlsSide::Client, NOW_UNIX_S).verify(leaf).is_ok();
    let is_valid = verify(others.iter().cloned().collect());
    assert_eq!(is_valid, verify(others.iter().rev().cloned().collect()), "the order of the intermediates matters");
    assert!(!is_valid || reaches(leaf, &certificates[1..], root, 0), "a leaf without a valid path is accepted");
    is_valid
}

/// The least that a valid path needs: current certificates, each signed by a CA that allows the CAs below it.
fn reaches(child: &Certificate, issuers: &[Certificate], root: &Certificate, cas_below: u64) -> bool {
    let Certificate { signature, validity: [from, until], .. } = child;
    let is_next = |issuer: &Certificate| {
        issuer.subject.der == child.issuer.der
            && issuer.extensions.is_ca.unwrap_or(!issuer.is_version_3 && issuer.signature == root.signature)
            && !issuer.extensions.lacks_cert_sign
            && cas_below <= issuer.extensions.path_length.unwrap_or(u64::MAX).min(CERTIFICATES_MAX as u64)
            && issuer.key.verifies(signature.algorithm, &signature.message, &signature.bytes)
            && reaches(issuer, issuers, root, cas_below + 1)
    };
    (from..=until).contains(&&NOW_UNIX_S) && (*signature == root.signature || issuers.iter().any(is_next))
}
