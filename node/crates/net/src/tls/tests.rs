//! In-memory handshakes between a client and a server.

mod chains;
mod loading;

use std::path::{Path, PathBuf};

use kuorum_config::{CertificateFiles, SelfSigned};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationList, CertificateRevocationListParams, CertifiedIssuer,
    DnType, ExtendedKeyUsagePurpose, IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
    date_time_ymd,
};
use rustls::pki_types::ServerName;
use rustls::{AlertDescription, ClientConnection, Connection, ServerConnection};

use super::*;

/// A CA, and the directory with the files that it has issued.
struct TestCa {
    issuer: CertifiedIssuer<'static, KeyPair>,
    dir: PathBuf,
}

/// The contents of a certificate, as far as the tests vary them.
struct LeafSpec {
    name: &'static str,
    usage: ExtendedKeyUsagePurpose,
    until_year: i32,
    serial: u64,
}

const VALID: LeafSpec =
    LeafSpec { name: "fine", usage: ExtendedKeyUsagePurpose::ClientAuth, until_year: 4000, serial: 7 };

impl TestCa {
    fn new(dir: &Path, name: &str) -> Self {
        let mut parameters = CertificateParams::new(Vec::new()).unwrap();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        parameters.distinguished_name.push(DnType::CommonName, name);
        let issuer = CertifiedIssuer::self_signed(parameters, KeyPair::generate().unwrap()).unwrap();
        let dir = dir.join(name);
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(dir.join("ca.pem"), issuer.pem()).unwrap();
        Self { issuer, dir }
    }

    fn file(&self) -> Option<PathBuf> {
        Some(self.dir.join("ca.pem"))
    }

    /// Writes a certificate for localhost, and its key.
    fn signs(&self, spec: LeafSpec) -> CertificateFiles {
        let mut parameters = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        parameters.distinguished_name.push(DnType::CommonName, spec.name);
        parameters.extended_key_usages = vec![spec.usage];
        parameters.serial_number = Some(SerialNumber::from(spec.serial));
        parameters.not_after = date_time_ymd(spec.until_year, 1, 1);
        let key = KeyPair::generate().unwrap();
        let certificate = parameters.signed_by(&key, &self.issuer).unwrap();
        let files = |ending| self.dir.join(format!("{}.{ending}", spec.name));
        std::fs::write(files("pem"), certificate.pem()).unwrap();
        std::fs::write(files("key"), key.serialize_pem()).unwrap();
        CertificateFiles { certificate: files("pem"), key: files("key") }
    }

    fn server(&self) -> CertificateFiles {
        self.signs(LeafSpec { name: "server", usage: ExtendedKeyUsagePurpose::ServerAuth, ..VALID })
    }

    fn write_crl(&self, serial: u64) -> PathBuf {
        let path = self.dir.join("revoked.crl");
        std::fs::write(&path, self.crl(serial).der()).unwrap();
        path
    }

    fn crl(&self, serial: u64) -> CertificateRevocationList {
        let [this_update, next_update] = [2020, 4000].map(|year| date_time_ymd(year, 1, 1));
        let revoked = RevokedCertParams {
            serial_number: SerialNumber::from(serial),
            revocation_time: this_update,
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update,
            next_update,
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).unwrap()
    }
}

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/suites/wire/keys").join(name)
}

fn write(dir: &Path, name: &str, contents: impl AsRef<[u8]>) -> PathBuf {
    std::fs::write(dir.join(name), contents).unwrap();
    dir.join(name)
}

fn write_pair(dir: &Path, name: &str, chain: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> CertificateFiles {
    let certificate = write(dir, &format!("{name}.pem"), chain);
    CertificateFiles { certificate, key: write(dir, &format!("{name}.key"), key) }
}

/// Runs a handshake. Returns the certificate that the server saw, or the error of the side that refuses first.
fn handshake(caller: &TlsCredentials, called: &TlsCredentials) -> Result<Option<Certificate>, String> {
    handshake_with(caller.for_outgoing(&[b"h2"]), called)
}

fn handshake_with(caller: Arc<ClientConfig>, called: &TlsCredentials) -> Result<Option<Certificate>, String> {
    let (config, shown) = called.for_incoming(&[b"h2"]).unwrap();
    let mut server = Connection::from(ServerConnection::new(config).unwrap());
    let mut client =
        Connection::from(ClientConnection::new(caller, ServerName::try_from("localhost").unwrap()).unwrap());
    let carry = |from: &mut Connection, to: &mut Connection| {
        let mut wire = Vec::new();
        while from.write_tls(&mut wire).unwrap() > 0 {}
        let mut rest = &wire[..];
        while !rest.is_empty() {
            to.read_tls(&mut rest)?;
            to.process_new_packets().map_err(std::io::Error::other)?;
        }
        Ok(())
    };
    while client.is_handshaking() || server.is_handshaking() {
        carry(&mut client, &mut server).map_err(|error| format!("server: {}", shown.reason(error)))?;
        carry(&mut server, &mut client).map_err(|error| format!("client: {}", explain(error)))?;
    }
    assert_eq!(client.alpn_protocol(), Some(&b"h2"[..]));
    Ok(shown.certificate().cloned())
}

fn caller(ca: &TestCa, when_calling: Option<CertificateFiles>) -> TlsCredentials {
    let rules = SecurityConfig { when_calling, authorities: ca.file(), ..SecurityConfig::default() };
    TlsCredentials::load(&rules).unwrap()
}

#[test]
fn only_clients_with_a_valid_certificate_are_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let [ca, other] = ["good", "other"].map(|name| TestCa::new(dir.path(), name));
    let rules = SecurityConfig {
        own: Some(ca.server()),
        authorities: ca.file(),
        revoked: Some(ca.write_crl(99)),
        ..SecurityConfig::default()
    };
    let called = TlsCredentials::load(&rules).unwrap();
    let try_with = |files| handshake(&caller(&ca, files), &called);
    let certificate = try_with(Some(ca.signs(VALID))).unwrap().unwrap();
    assert_eq!(certificate.subject.common_name, "fine");
    assert_eq!(certificate.names().dns, ["localhost"]);
    assert_eq!(certificate.to_string(), "CN=fine, valid until 4000-01-01T00:00:00Z");
    for (files, expected) in [
        (None, "no certificate"),
        (Some(other.signs(VALID)), "no trusted CA"),
        (Some(ca.signs(LeafSpec { name: "late", until_year: 2020, ..VALID })), "expired"),
        (Some(ca.server()), "extended key usage"),
        (Some(ca.signs(LeafSpec { name: "revoked", serial: 99, ..VALID })), "revoked"),
    ] {
        let refused = try_with(files).unwrap_err();
        assert!(refused.starts_with("server: ") && refused.contains(expected), "{expected}: {refused}");
    }
    // A server is checked as well.
    let refused = handshake(&caller(&other, Some(ca.signs(VALID))), &called).unwrap_err();
    assert!(refused.starts_with("client: "), "{refused}");
}

#[test]
fn a_crl_that_is_joined_in_another_form_is_never_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let list = TestCa::new(dir.path(), "good").crl(99);
    let der = list.der().to_vec();
    let pem = list.pem().unwrap().into_bytes();
    let utf16: Vec<u8> = pem.iter().flat_map(|byte| [*byte, 0]).collect();
    let forms = [der, pem, utf16];
    for (one, first) in forms.iter().enumerate() {
        for (other, second) in forms.iter().enumerate() {
            let parsed = crl::CrlSet::parse(&[&first[..], second].concat());
            assert_eq!(parsed.is_ok(), one == other, "forms {one} and {other}");
        }
    }
}

#[test]
fn a_certificate_has_to_carry_a_name_that_is_allowed() {
    let dir = tempfile::tempdir().unwrap();
    let ca = TestCa::new(dir.path(), "ca");
    let client = caller(&ca, Some(ca.signs(VALID)));
    let try_with = |names: &[&str], hosts: &[&str]| {
        let list = |texts: &[&str]| texts.iter().map(ToString::to_string).collect();
        let own = Some(ca.server());
        let authorities = ca.file();
        let rules =
            SecurityConfig { own, authorities, names: list(names), hosts: list(hosts), ..SecurityConfig::default() };
        handshake(&client, &TlsCredentials::load(&rules).unwrap())
    };
    assert!(try_with(&["a", "fine"], &[]).is_ok() && try_with(&[], &["a", "localhost"]).is_ok());
    for refused in [try_with(&["a"], &[]), try_with(&[], &["a", "127.0.0.1"])] {
        let refused = refused.unwrap_err();
        assert!(refused.contains("no name that is allowed"), "{refused}");
    }
}

/// A member that is refused for its name gets this alert, and logs the same message as etcd.
#[test]
fn alerts_have_gos_messages() {
    let alert = AlertDescription::from(match TlsRefusal::bad("").as_alert() {
        rustls::Error::InvalidCertificate(reason) => reason,
        other => panic!("{other}"),
    });
    assert_eq!(alert_message(alert), "remote error: tls: bad certificate");
    assert_eq!(alert_message(AlertDescription::CertificateRequired), "remote error: tls: certificate required");
    assert_eq!(alert_message(AlertDescription::UnknownCA), "remote error: tls: unknown certificate authority");
}

#[test]
fn the_cause_of_a_failed_handshake_is_known_before_and_after_it_is_explained() {
    let received = rustls::Error::AlertReceived;
    for (reason, cause) in [
        (TlsRefusal::unknown_issuer("CN=ca").into_error(), HandshakeFailure::ServerUntrusted),
        (TlsRefusal::bad("it is malformed").into_error(), HandshakeFailure::Other),
        (received(AlertDescription::CertificateRequired), HandshakeFailure::ClientCertificateMissing),
        (received(AlertDescription::CertificateExpired), HandshakeFailure::ClientCertificateExpired),
        (received(AlertDescription::UnknownCA), HandshakeFailure::ClientUntrusted),
    ] {
        let error = || std::io::Error::new(std::io::ErrorKind::InvalidData, reason.clone());
        assert_eq!(HandshakeFailure::of(&anyhow::Error::new(error())), cause);
        assert_eq!(HandshakeFailure::of(&anyhow::Error::new(explain(error()))), cause);
    }
}

#[test]
fn a_self_signed_certificate_is_trusted_if_it_is_in_the_ca_file() {
    let dir = tempfile::tempdir().unwrap();
    let ca = TestCa::new(dir.path(), "ca");
    let mut parameters = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    // As `openssl req -x509` makes them.
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let [certificate, key_file] = ["own.pem", "own.key"].map(|name| dir.path().join(name));
    std::fs::write(&certificate, parameters.self_signed(&key).unwrap().pem()).unwrap();
    std::fs::write(&key_file, key.serialize_pem()).unwrap();
    let own = Some(CertificateFiles { certificate: certificate.clone(), key: key_file });
    let rules = SecurityConfig { own, authorities: Some(certificate), ..SecurityConfig::default() };
    let both = TlsCredentials::load(&rules).unwrap();
    assert!(handshake(&both, &both).unwrap().is_some());
    assert!(handshake(&caller(&ca, None), &both).is_err());
}

#[test]
fn clients_may_have_openssls_default_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let [ca, other] = ["good", "other"].map(|name| TestCa::new(dir.path(), name));
    let called = |authorities: Option<PathBuf>, is_tls13_off, revoked| {
        let own = Some(ca.server());
        TlsCredentials::load(&SecurityConfig { own, authorities, revoked, is_tls13_off, ..SecurityConfig::default() })
            .unwrap()
    };
    // A leaf with CA:TRUE.
    let mut parameters = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.serial_number = Some(SerialNumber::from(99));
    let signs = |by: &TestCa, parameters: &CertificateParams| {
        let key = KeyPair::generate().unwrap();
        let [certificate, key_file] = ["ca-like.pem", "ca-like.key"].map(|name| by.dir.join(name));
        std::fs::write(&certificate, parameters.signed_by(&key, &by.issuer).unwrap().pem()).unwrap();
        std::fs::write(&key_file, key.serialize_pem()).unwrap();
        caller(&ca, Some(CertificateFiles { certificate, key: key_file }))
    };
    let client = signs(&ca, &parameters);
    assert!(handshake(&client, &called(ca.file(), false, None)).unwrap().is_some());
    assert!(handshake(&client, &called(other.file(), false, None)).is_err());
    assert!(handshake(&client, &called(ca.file(), false, Some(ca.write_crl(99)))).is_err());
    assert!(handshake(&signs(&other, &parameters), &called(ca.file(), false, None)).is_err());
    parameters.not_after = date_time_ymd(2020, 1, 1);
    assert!(handshake(&signs(&ca, &parameters), &called(ca.file(), false, None)).is_err());
    // Version 1.
    let client = caller(&ca, Some(CertificateFiles { certificate: fixture("v1.pem"), key: fixture("v1.key") }));
    for is_tls13_off in [false, true] {
        let seen = handshake(&client, &called(Some(fixture("v1-ca.pem")), is_tls13_off, None)).unwrap();
        assert_eq!(seen.unwrap().subject.common_name, "old");
        assert!(handshake(&client, &called(ca.file(), is_tls13_off, None)).is_err());
    }
}

#[test]
fn each_ca_revokes_its_own_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let [one, other] = ["one", "other"].map(|name| TestCa::new(dir.path(), name));
    let [authorities, lists] = ["both.pem", "both.crl"].map(|name| dir.path().join(name));
    std::fs::write(&authorities, one.issuer.pem() + &other.issuer.pem()).unwrap();
    let revoked = [(&one, VALID.serial), (&other, 99)].map(|(by, serial)| by.crl(serial).pem().unwrap());
    std::fs::write(&lists, revoked.concat()).unwrap();
    let own = Some(one.server());
    let authorities = Some(authorities);
    let revoked = Some(lists);
    let called =
        TlsCredentials::load(&SecurityConfig { own, authorities, revoked, ..SecurityConfig::default() }).unwrap();
    assert!(handshake(&caller(&one, Some(one.signs(VALID))), &called).unwrap_err().contains("revoked"));
    assert!(handshake(&caller(&one, Some(other.signs(VALID))), &called).is_ok());
    assert!(handshake(&caller(&one, Some(other.signs(LeafSpec { serial: 99, ..VALID }))), &called).is_err());
}

#[test]
fn p521_certificates_are_verified() {
    let dir = tempfile::tempdir().unwrap();
    let other = TestCa::new(dir.path(), "other");
    let files = CertificateFiles { certificate: fixture("p521.pem"), key: fixture("p521.key") };
    for is_tls13_off in [false, true] {
        let rules = SecurityConfig {
            own: Some(files.clone()),
            authorities: Some(fixture("p521-ca.pem")),
            is_tls13_off,
            ..SecurityConfig::default()
        };
        let both = TlsCredentials::load(&rules).unwrap();
        assert_eq!(handshake(&both, &both).unwrap().unwrap().subject.common_name, "p521");
        assert!(handshake(&caller(&other, Some(other.signs(VALID))), &both).is_err());
    }
}

#[test]
fn new_files_are_used_once_they_fit_together() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new] = ["old", "new"].map(|name| TestCa::new(dir.path(), name));
    let rules = SecurityConfig { own: Some(old.server()), authorities: old.file(), ..SecurityConfig::default() };
    let called = TlsCredentials::load(&rules).unwrap();
    let [of_old, of_new] = [&old, &new].map(|ca| caller(ca, Some(ca.signs(VALID))));
    let put = |name: &str, into: &str| std::fs::copy(new.dir.join(name), old.dir.join(into)).map(drop).unwrap();
    new.server();
    let mut refused = None;
    put("server.pem", "server.pem");
    for is_logged in [false, true, true] {
        called.reload(&mut refused);
        assert_eq!(refused.as_ref().map(|refused: &ReloadError| refused.is_logged), Some(is_logged));
        assert_eq!(called.refusal().is_some(), is_logged);
        assert!(handshake(&of_old, &called).is_ok() && handshake(&of_new, &called).is_err());
    }
    put("server.key", "server.key");
    put("ca.pem", "ca.pem");
    called.reload(&mut refused);
    assert!(refused.is_none() && handshake(&of_new, &called).is_ok() && handshake(&of_old, &called).is_err());
    assert_eq!(called.refusal(), None);
}

#[test]
fn unusable_files_are_named() {
    let dir = tempfile::tempdir().unwrap();
    let ca = TestCa::new(dir.path(), "ca");
    let own = ca.server();
    let other = ca.signs(VALID);
    let load = |own: &CertificateFiles, authorities: Option<PathBuf>, revoked| {
        let rules = SecurityConfig { own: Some(own.clone()), authorities, revoked, ..SecurityConfig::default() };
        TlsCredentials::load(&rules).err().unwrap().to_string()
    };
    let mixed = CertificateFiles { certificate: own.certificate.clone(), key: other.key.clone() };
    assert!(load(&mixed, None, None).contains("name files that belong together"));
    let swapped = CertificateFiles { certificate: own.key.clone(), key: own.certificate.clone() };
    assert!(load(&swapped, None, None).contains("server.key: the file has no certificate"));
    let keyless = CertificateFiles { key: own.certificate.clone(), ..own.clone() };
    assert!(load(&keyless, None, None).contains("server.pem: the file has no key"));
    let gone = Some(PathBuf::from("/nonexistent"));
    assert!(load(&own, gone, None).starts_with("/nonexistent: "));
    assert!(load(&own, ca.file(), ca.file()).contains("is not a certificate revocation list"));
}

#[test]
fn a_self_signed_certificate_is_saved_and_reused() {
    let dir = tempfile::tempdir().unwrap();
    let made = |years| {
        let hosts = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
        let self_signed = Some(SelfSigned { dir: dir.path().join("fixtures"), hosts, years });
        let rules = SecurityConfig { self_signed, believes_anyone: true, ..SecurityConfig::default() };
        TlsCredentials::load(&rules).unwrap()
    };
    let shown =
        |credentials: &TlsCredentials| credentials.0.loaded.read().identity.as_ref().unwrap().certified.cert[0].clone();
    let first = made(1);
    assert!(handshake(&made(1), &first).is_ok());
    assert_ne!(shown(&first), shown(&made(1)), "nothing is on disk yet");
    first.save_self_signed().unwrap();
    assert_eq!(shown(&first), shown(&made(1)));
    std::fs::write(dir.path().join("fixtures/key.pem"), "of another time").unwrap();
    assert_ne!(shown(&first), shown(&made(u64::MAX)));
}
