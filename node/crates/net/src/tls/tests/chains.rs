//! Chain verification in both directions, with its messages. `tests/suites/wire/certificate_chains.rs` compares
//! many more cases with etcd.

use rcgen::{CustomExtension, GeneralSubtree, Issuer, NameConstraints};

use super::*;

/// A certificate that signs others, whatever its extensions allow.
struct TestSigner {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
    key: String,
}

type Change = fn(&mut CertificateParams);

/// Makes a CA for localhost, changes it, and has `by` sign it.
fn issue(name: &str, by: Option<&TestSigner>, change: Change) -> TestSigner {
    let mut parameters = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.distinguished_name.push(DnType::CommonName, name);
    change(&mut parameters);
    let key = KeyPair::generate().unwrap();
    let certificate = by.map_or_else(|| parameters.self_signed(&key), |by| parameters.signed_by(&key, &by.issuer));
    TestSigner { pem: certificate.unwrap().pem(), key: key.serialize_pem(), issuer: Issuer::new(parameters, key) }
}

/// Presents a chain to a member that trusts `roots`. Returns the results for it as a client and as a server.
fn check(chain: &[&TestSigner], roots: &[&TestSigner]) -> [Result<(), String>; 2] {
    let dir = tempfile::tempdir().unwrap();
    let joined = |list: &[&TestSigner]| list.iter().map(|one| one.pem.as_str()).collect::<String>();
    let good = issue("good", None, |_| {});
    let load = |name: &str, chain: &[&TestSigner], roots: &[&TestSigner]| {
        let own = Some(write_pair(dir.path(), name, joined(chain), &chain[0].key));
        let authorities = Some(write(dir.path(), &format!("{name}-ca.pem"), joined(roots)));
        TlsCredentials::load(&SecurityConfig { own, authorities, ..SecurityConfig::default() }).unwrap()
    };
    let holder = load("holder", chain, &[&good]);
    let verifier = load("judge", &[&good], roots);
    [handshake(&holder, &verifier).map(drop), handshake(&verifier, &holder).map(drop)]
}

fn assert_refused(results: [Result<(), String>; 2], expected: &str) {
    for result in results {
        assert!(result.as_ref().is_err_and(|refusal| refusal.contains(expected)), "{expected}: {result:?}");
    }
}

#[test]
fn a_flawed_signer_is_refused_as_root_and_as_intermediate() {
    let flaws: [(Change, &str); 9] = [
        (|ca| ca.is_ca = IsCa::ExplicitNoCa, "\"CN=flawed\" is not a CA"),
        (|ca| ca.is_ca = IsCa::NoCa, "\"CN=flawed\" is not a CA"),
        (|ca| ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)), "\"CN=flawed\" allows 0 intermediate CAs"),
        (|ca| ca.key_usages = vec![KeyUsagePurpose::DigitalSignature], "lacks keyCertSign"),
        (|ca| ca.not_after = date_time_ymd(2020, 1, 1), "\"CN=flawed\" has expired; it ended at 2020-01-01"),
        (|ca| ca.not_before = date_time_ymd(3000, 1, 1), "\"CN=flawed\" is not valid yet"),
        (|ca| ca.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning], "\"CN=flawed\" is not valid for"),
        (
            |ca| {
                ca.custom_extensions = vec![CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0])];
                ca.custom_extensions[0].set_criticality(true);
            },
            "\"CN=flawed\" has an unhandled critical extension 1.2.3.4",
        ),
        (
            |ca| {
                let permitted_subtrees = vec![GeneralSubtree::DnsName("other.test".to_owned())];
                ca.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
            },
            "\"CN=flawed\" do not allow the name localhost",
        ),
    ];
    let root = issue("root", None, |_| {});
    for (flaw, expected) in flaws {
        let flawed = issue("flawed", Some(&root), flaw);
        let below = issue("below", Some(&flawed), |_| {});
        let leaf = issue("leaf", Some(&below), |_| {});
        assert_refused(check(&[&leaf, &below], &[&flawed]), expected);
        assert_refused(check(&[&leaf, &below, &flawed], &[&root]), expected);
        assert_eq!(check(&[&leaf], &[&below]), [Ok(()), Ok(())], "a path ends at the first trusted certificate");
    }
}

#[test]
fn a_pinned_leaf_admits_its_holder_alone() {
    let root = issue("root", None, |_| {});
    let [ann, bob] = ["ann", "bob"].map(|name| issue(name, Some(&root), |leaf| leaf.is_ca = IsCa::NoCa));
    assert_eq!(check(&[&ann], &[&ann]), [Ok(()), Ok(())]);
    assert_refused(check(&[&bob], &[&ann]), "ends at the issuer \"CN=root\"");
    assert_refused(check(&[&issue("root", Some(&ann), |_| {})], &[&ann]), "\"CN=ann\" is not a CA");
}

#[test]
fn a_server_must_carry_the_name_by_which_it_is_called() {
    let root = issue("root", None, |_| {});
    let leaf = issue("localhost", Some(&root), |leaf| leaf.subject_alt_names.clear());
    let [as_client, as_server] = check(&[&leaf], &[&root]);
    assert_eq!(as_client, Ok(()));
    assert!(as_server.unwrap_err().ends_with("the common name does not count), not localhost"));
}

#[test]
fn the_search_among_many_possible_issuers_is_bounded() {
    let root = issue("root", None, |_| {});
    let ca = issue("ca", Some(&root), |_| {});
    let leaf = issue("leaf", Some(&ca), |_| {});
    let namesakes: Vec<TestSigner> = (0..100).map(|_| issue("ca", None, |_| {})).collect();
    let behind = |count| [&leaf].into_iter().chain(&namesakes[..count]).chain([&ca]).collect::<Vec<_>>();
    assert_eq!(check(&behind(98), &[&root]), [Ok(()), Ok(())]);
    assert_refused(check(&behind(100), &[&root]), "among the first 100 possible issuers");
}

#[test]
fn no_corruption_of_a_certificate_panics_or_leaves_it_valid() {
    let root = issue("root", None, |_| {});
    let der_of = |one: &TestSigner| pem::Pem::parse(one.pem.as_bytes()).unwrap().blocks.remove(0).der;
    let der = der_of(&issue("leaf", Some(&root), |leaf| {
        let subtrees = vec![GeneralSubtree::DnsName("a.test".to_owned()), GeneralSubtree::Rfc822Name("a@b".to_owned())];
        leaf.name_constraints = Some(NameConstraints { permitted_subtrees: subtrees, excluded_subtrees: Vec::new() });
    }));
    let roots = chain::CertificatePool::from_iter([Certificate::parse(&der_of(&root)).unwrap()]);
    let is_valid = |der: &[u8]| {
        let Ok(leaf) = Certificate::parse(der) else { return false };
        chain::PathBuilder::new(&roots, &chain::CertificatePool::default(), chain::TlsSide::Client, 1_800_000_000)
            .verify(&leaf)
            .is_ok()
    };
    assert!(is_valid(&der));
    for at in 0..der.len() {
        assert!(!is_valid(&der[..at]));
        for bits in [0x01, 0x20, 0x80] {
            let mut corrupt = der.clone();
            corrupt[at] ^= bits;
            assert!(!is_valid(&corrupt), "byte {at}, bits {bits}");
        }
    }
}
