//! Files as tools and editors write them, corrupt files, and the CAs that a handshake names.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use p256::pkcs8::DecodePrivateKey as _;
use parking_lot::Mutex;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::sign::CertifiedKey;

use super::*;
use crate::tls::files::Unparsable;

fn block(label: &str, der: &[u8]) -> String {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", BASE64_STANDARD.encode(der))
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap()
}

fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{}", text.replace('\n', " \r\n")).encode_utf16().flat_map(u16::to_le_bytes).collect()
}

/// Runs a handshake with this certificate on both sides, in both TLS versions. The certificate is its own CA file.
fn assert_usable(files: &CertificateFiles) {
    for is_tls13_off in [false, true] {
        let (own, authorities) = (Some(files.clone()), Some(files.certificate.clone()));
        let both =
            TlsCredentials::load(&SecurityConfig { own, authorities, is_tls13_off, ..SecurityConfig::default() });
        let both = both.unwrap();
        assert_eq!(handshake(&both, &both).err(), None, "{files:?}");
    }
}

#[test]
fn keys_load_in_every_form_that_go_loads() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["rsa-1024", "rsa-4608", "rsa-3-primes"] {
        let [certificate, key] = ["pem", "key"].map(|ending| read(&fixture(&format!("{name}.{ending}"))));
        assert_usable(&write_pair(dir.path(), name, utf16(&certificate), utf16(&key.replace("RSA PRIV", "PRIV"))));
    }
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let certificate = CertificateParams::new(vec!["localhost".to_owned()]).unwrap().self_signed(&key).unwrap().pem();
    let scalar = p256::SecretKey::from_pkcs8_der(&key.serialize_der()).unwrap().to_bytes();
    // SEC 1 without the public key, and with a leading zero too many.
    let curve = b"\xa0\x0a\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
    let bare = [&b"\x30\x32\x02\x01\x01\x04\x21\x00"[..], &scalar[..], &curve[..]].concat();
    let key = block("EC PARAMETERS", &curve[2..]) + &block("PRIVATE KEY", &bare);
    assert_usable(&write_pair(dir.path(), "bare", certificate, key));
}

#[test]
fn a_fault_is_blamed_on_its_own_file() {
    let dir = tempfile::tempdir().unwrap();
    let ca = TestCa::new(dir.path(), "ca");
    let own = ca.server();
    let (certificate, key) = (read(&own.certificate), read(&own.key));
    let bad_base64 = certificate.replacen("\nM", "\n*", 1) + &ca.issuer.pem();
    for (certificate, key, expected) in [
        (&block("CERTIFICATE", b"\x30\x00"), &key, "own.pem: the certificate at line 1 can't be used"),
        (&bad_base64, &key, "own.pem: the block at line 1 is not valid base64"),
        (&certificate[..99].to_owned(), &key, "own.pem: the file has no certificate: the block at line 1 has no END"),
        (&certificate, &block("PRIVATE KEY", b"\x30\x00"), "own.key: the key at line 1 is corrupt"),
        (&certificate, &block("ENCRYPTED PRIVATE KEY", b"\x30\x00"), "own.key: the key at line 1 is encrypted"),
    ] {
        let own = Some(write_pair(dir.path(), "own", certificate, key));
        let refused =
            TlsCredentials::load(&SecurityConfig { own, ..SecurityConfig::default() }).err().unwrap().to_string();
        assert!(refused.contains(expected), "{refused}");
    }
}

#[test]
fn no_block_of_a_ca_file_is_skipped_silently() {
    let dir = tempfile::tempdir().unwrap();
    let ca = block("CERTIFICATE", TestCa::new(dir.path(), "ca").issuer.der());
    let load_as = |unparsable, more: &str| {
        let path = write(dir.path(), "all.pem", format!("{ca}{more}"));
        let rules = SecurityConfig { authorities: Some(path.clone()), ..SecurityConfig::default() };
        let mut warnings = TlsWarnings::new();
        let found = TlsFiles::read(&rules).unwrap().ca_certificates(&path, unparsable, &mut warnings);
        found.map(|found| (found.len(), warnings)).map_err(|error| error.to_string())
    };
    let load = |more: &str| load_as(Unparsable::Refused, more);
    assert_eq!(load(&ca.replace("CERTIFICATE", "X509 CERTIFICATE")), Ok((2, Vec::new())));
    for skipped in [&ca[..99], &block("PRIVATE KEY", b"key"), &ca.replace("\nM", "\n*")] {
        let (count, warnings) = load(skipped).unwrap();
        assert!(count == 1 && warnings.len() == 1, "{warnings:?}");
        assert!(warnings[0].contains("all.pem: the block") && warnings[0].contains("line 4"), "{warnings:?}");
    }
    let refused: String = load(&block("CERTIFICATE", b"junk")).unwrap_err();
    assert!(refused.contains("all.pem: the certificate at line 4 can't be used"), "{refused}");
    assert_eq!(load_as(Unparsable::Skipped, &block("CERTIFICATE", b"junk")), Ok((1, vec![refused])));
}

#[test]
fn a_crl_is_read_in_every_form_and_never_in_part() {
    let dir = tempfile::tempdir().unwrap();
    let ca = TestCa::new(dir.path(), "ca");
    let leaf =
        Certificate::parse(&pem::Pem::parse(read(&ca.signs(VALID).certificate).as_bytes()).unwrap().blocks[0].der);
    let is_revoked = |file: &[u8]| {
        let list = crl::CrlSet::parse(file).map_err(|error| error.to_string());
        list.map(|list| list.contains(leaf.as_ref().unwrap()))
    };
    let [listed, other] = [VALID.serial, 99].map(|serial| ca.crl(serial));
    let (listed_pem, other_pem) = (listed.pem().unwrap(), other.pem().unwrap());
    let version_1 =
        b"\x30\x2b\x30\x29\x30\x00\x30\x00\x17\x0d200101000000Z\x30\x14\x30\x12\x02\x01\x07\x17\x0d200101000000Z";
    for file in [utf16(&listed_pem), [&other.der()[..], &listed.der()[..]].concat(), version_1.to_vec()] {
        assert_eq!(is_revoked(&file), Ok(true));
    }
    assert_eq!(is_revoked(other_pem.as_bytes()), Ok(false));
    assert!(is_revoked(format!("{other_pem}{}", &listed_pem[..99]).as_bytes()).unwrap_err().contains("truncated"));
}

/// Counts the CAs that a server names, and presents no certificate.
#[derive(Default, Debug)]
struct CaNameCounter(Mutex<Option<usize>>);

impl ResolvesClientCert for CaNameCounter {
    fn resolve(&self, names: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        *self.0.lock() = Some(names.len());
        None
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[test]
fn a_handshake_names_the_cas_of_the_current_file_if_they_fit() {
    let dir = tempfile::tempdir().unwrap();
    let [first, second] = ["first", "second"].map(|name| TestCa::new(dir.path(), name));
    let file = write(dir.path(), "all.pem", first.issuer.pem());
    let rules = SecurityConfig { own: Some(first.server()), authorities: Some(file), ..SecurityConfig::default() };
    let called = TlsCredentials::load(&rules).unwrap();
    let named_with = |more: &str| {
        write(dir.path(), "all.pem", first.issuer.pem() + more);
        called.reload(&mut None);
        let listener = Arc::new(CaNameCounter::default());
        let mut config = ClientConfig::clone(&caller(&first, None).for_outgoing(&[b"h2"]));
        config.client_auth_cert_resolver = listener.clone();
        assert!(handshake_with(Arc::new(config), &called).is_err());
        assert!(handshake(&caller(&first, Some(first.signs(VALID))), &called).is_ok());
        listener.0.lock().unwrap()
    };
    assert_eq!(named_with(""), 1);
    assert_eq!(named_with(&second.issuer.pem()), 2);
    assert_eq!(named_with(&second.issuer.pem()[..99]), 2, "a file that is half written changes nothing");
    let long_named = |number| {
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name.push(DnType::CommonName, format!("{number:01000}"));
        parameters.self_signed(&KeyPair::generate().unwrap()).unwrap().pem()
    };
    assert_eq!(named_with(&(0..70).map(long_named).collect::<String>()), 0);
}
