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
struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    dir: PathBuf,
}

/// The contents of a certificate, as far as the tests vary them.
struct Says {
    name: &'static str,
    usage: ExtendedKeyUsagePurpose,
    until_year: i32,
    serial: u64,
}

const FINE: Says = Says { name: "fine", usage: ExtendedKeyUsagePurpose::ClientAuth, until_year: 4000, serial: 7 };

impl Authority {
    fn new(dir: &Path, name: &str) -> Authority {
        let mut parameters = CertificateParams::new(Vec::new()).unwrap();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        parameters.distinguished_name.push(DnType::CommonName, name);
        let issuer = CertifiedIssuer::self_signed(parameters, KeyPair::generate().unwrap()).unwrap();
        let dir = dir.join(name);
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(dir.join("ca.pem"), issuer.pem()).unwrap();
        Authority { issuer, dir }
    }

    fn file(&self) -> Option<PathBuf> {
        Some(self.dir.join("ca.pem"))
    }

    /// Writes a certificate for localhost, and its key.
    fn signs(&self, says: Says) -> CertificateFiles {
        let mut parameters = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        parameters.distinguished_name.push(DnType::CommonName, says.name);
        parameters.extended_key_usages = vec![says.usage];
        parameters.serial_number = Some(SerialNumber::from(says.serial));
        parameters.not_after = date_time_ymd(says.until_year, 1, 1);
        let key = KeyPair::generate().unwrap();
        let certificate = parameters.signed_by(&key, &self.issuer).unwrap();
        let files = |ending| self.dir.join(format!("{}.{ending}", says.name));
        std::fs::write(files("pem"), certificate.pem()).unwrap();
        std::fs::write(files("key"), key.serialize_pem()).unwrap();
        CertificateFiles { certificate: files("pem"), key: files("key") }
    }

    fn server(&self) -> CertificateFiles {
        self.signs(Says { name: "server", usage: ExtendedKeyUsagePurpose::ServerAuth, ..FINE })
    }

    fn revokes(&self, serial: u64) -> PathBuf {
        let path = self.dir.join("revoked.crl");
        std::fs::write(&path, self.list_of_revoked(serial).der()).unwrap();
        path
    }

    fn list_of_revoked(&self, serial: u64) -> CertificateRevocationList {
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
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/wire/keys").join(name)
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
fn meet(caller: &Credentials, called: &Credentials) -> Result<Option<Certificate>, String> {
    meet_with(caller.for_called(&[b"h2"]), called)
}

fn meet_with(caller: Arc<ClientConfig>, called: &Credentials) -> Result<Option<Certificate>, String> {
    let (config, shown) = called.for_caller(&[b"h2"]).unwrap();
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

fn caller(authority: &Authority, when_calling: Option<CertificateFiles>) -> Credentials {
    let rules = SecurityConfig { when_calling, authorities: authority.file(), ..SecurityConfig::default() };
    Credentials::load(&rules).unwrap()
}

#[test]
fn only_those_with_a_good_certificate_are_let_in() {
    let dir = tempfile::tempdir().unwrap();
    let [authority, other] = ["good", "other"].map(|name| Authority::new(dir.path(), name));
    let rules = SecurityConfig {
        own: Some(authority.server()),
        authorities: authority.file(),
        revoked: Some(authority.revokes(99)),
        ..SecurityConfig::default()
    };
    let called = Credentials::load(&rules).unwrap();
    let try_with = |files| meet(&caller(&authority, files), &called);
    let certificate = try_with(Some(authority.signs(FINE))).unwrap().unwrap();
    assert_eq!(certificate.subject.common_name, "fine");
    assert_eq!(certificate.names().dns, ["localhost"]);
    assert_eq!(certificate.to_string(), "CN=fine, valid until 4000-01-01T00:00:00Z");
    for (files, words) in [
        (None, "no certificate"),
        (Some(other.signs(FINE)), "no trusted CA"),
        (Some(authority.signs(Says { name: "late", until_year: 2020, ..FINE })), "expired"),
        (Some(authority.server()), "extended key usage"),
        (Some(authority.signs(Says { name: "revoked", serial: 99, ..FINE })), "revoked"),
    ] {
        let refused = try_with(files).unwrap_err();
        assert!(refused.starts_with("server: ") && refused.contains(words), "{words}: {refused}");
    }
    // A server is checked as well.
    let refused = meet(&caller(&other, Some(authority.signs(FINE))), &called).unwrap_err();
    assert!(refused.starts_with("client: "), "{refused}");
}

#[test]
fn a_crl_that_is_joined_in_another_form_is_never_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let list = Authority::new(dir.path(), "good").list_of_revoked(99);
    let (der, pem) = (list.der().to_vec(), list.pem().unwrap().into_bytes());
    let utf16: Vec<u8> = pem.iter().flat_map(|byte| [*byte, 0]).collect();
    let forms = [der, pem, utf16];
    for (one, first) in forms.iter().enumerate() {
        for (other, second) in forms.iter().enumerate() {
            let parsed = revoked::Revoked::parse(&[&first[..], second].concat());
            assert_eq!(parsed.is_ok(), one == other, "forms {one} and {other}");
        }
    }
}

#[test]
fn a_certificate_has_to_carry_a_name_that_is_allowed() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path(), "ca");
    let client = caller(&authority, Some(authority.signs(FINE)));
    let try_with = |names: &[&str], hosts: &[&str]| {
        let list = |texts: &[&str]| texts.iter().map(ToString::to_string).collect();
        let (own, authorities) = (Some(authority.server()), authority.file());
        let rules =
            SecurityConfig { own, authorities, names: list(names), hosts: list(hosts), ..SecurityConfig::default() };
        meet(&client, &Credentials::load(&rules).unwrap())
    };
    assert!(try_with(&["a", "fine"], &[]).is_ok() && try_with(&[], &["a", "localhost"]).is_ok());
    for refused in [try_with(&["a"], &[]), try_with(&[], &["a", "127.0.0.1"])] {
        let refused = refused.unwrap_err();
        assert!(refused.contains("no name that is allowed"), "{refused}");
    }
}

/// A member that is refused for its name gets this alert, and logs the same message as etcd.
#[test]
fn whoever_is_refused_is_told_in_the_words_of_go() {
    let alert = AlertDescription::from(match Refusal::bad("").as_alert() {
        rustls::Error::InvalidCertificate(reason) => reason,
        other => panic!("{other}"),
    });
    assert_eq!(told(alert), "remote error: tls: bad certificate");
    assert_eq!(told(AlertDescription::CertificateRequired), "remote error: tls: certificate required");
    assert_eq!(told(AlertDescription::UnknownCA), "remote error: tls: unknown certificate authority");
}

#[test]
fn one_who_signs_its_own_certificate_is_believed_where_that_is_the_authority() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path(), "ca");
    let mut parameters = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    // As `openssl req -x509` makes them.
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let [certificate, key_file] = ["own.pem", "own.key"].map(|name| dir.path().join(name));
    std::fs::write(&certificate, parameters.self_signed(&key).unwrap().pem()).unwrap();
    std::fs::write(&key_file, key.serialize_pem()).unwrap();
    let own = Some(CertificateFiles { certificate: certificate.clone(), key: key_file });
    let rules = SecurityConfig { own, authorities: Some(certificate), ..SecurityConfig::default() };
    let both = Credentials::load(&rules).unwrap();
    assert!(meet(&both, &both).unwrap().is_some());
    assert!(meet(&caller(&authority, None), &both).is_err());
}

#[test]
fn clients_may_have_certificates_that_openssl_makes_without_being_told_more() {
    let dir = tempfile::tempdir().unwrap();
    let [authority, other] = ["good", "other"].map(|name| Authority::new(dir.path(), name));
    let called = |authorities: Option<PathBuf>, is_tls13_off, revoked| {
        let own = Some(authority.server());
        Credentials::load(&SecurityConfig { own, authorities, revoked, is_tls13_off, ..SecurityConfig::default() })
            .unwrap()
    };
    // A leaf with CA:TRUE.
    let mut parameters = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.serial_number = Some(SerialNumber::from(99));
    let signs = |by: &Authority, parameters: &CertificateParams| {
        let key = KeyPair::generate().unwrap();
        let [certificate, key_file] = ["ca-like.pem", "ca-like.key"].map(|name| by.dir.join(name));
        std::fs::write(&certificate, parameters.signed_by(&key, &by.issuer).unwrap().pem()).unwrap();
        std::fs::write(&key_file, key.serialize_pem()).unwrap();
        caller(&authority, Some(CertificateFiles { certificate, key: key_file }))
    };
    let client = signs(&authority, &parameters);
    assert!(meet(&client, &called(authority.file(), false, None)).unwrap().is_some());
    assert!(meet(&client, &called(other.file(), false, None)).is_err());
    assert!(meet(&client, &called(authority.file(), false, Some(authority.revokes(99)))).is_err());
    assert!(meet(&signs(&other, &parameters), &called(authority.file(), false, None)).is_err());
    parameters.not_after = date_time_ymd(2020, 1, 1);
    assert!(meet(&signs(&authority, &parameters), &called(authority.file(), false, None)).is_err());
    // Version 1.
    let client = caller(&authority, Some(CertificateFiles { certificate: fixture("v1.pem"), key: fixture("v1.key") }));
    for is_tls13_off in [false, true] {
        let seen = meet(&client, &called(Some(fixture("v1-ca.pem")), is_tls13_off, None)).unwrap();
        assert_eq!(seen.unwrap().subject.common_name, "old");
        assert!(meet(&client, &called(authority.file(), is_tls13_off, None)).is_err());
    }
}

#[test]
fn each_authority_revokes_its_own_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let [one, other] = ["one", "other"].map(|name| Authority::new(dir.path(), name));
    let [authorities, lists] = ["both.pem", "both.crl"].map(|name| dir.path().join(name));
    std::fs::write(&authorities, one.issuer.pem() + &other.issuer.pem()).unwrap();
    let revoked = [(&one, FINE.serial), (&other, 99)].map(|(by, serial)| by.list_of_revoked(serial).pem().unwrap());
    std::fs::write(&lists, revoked.concat()).unwrap();
    let (own, authorities, revoked) = (Some(one.server()), Some(authorities), Some(lists));
    let called = Credentials::load(&SecurityConfig { own, authorities, revoked, ..SecurityConfig::default() }).unwrap();
    assert!(meet(&caller(&one, Some(one.signs(FINE))), &called).unwrap_err().contains("revoked"));
    assert!(meet(&caller(&one, Some(other.signs(FINE))), &called).is_ok());
    assert!(meet(&caller(&one, Some(other.signs(Says { serial: 99, ..FINE }))), &called).is_err());
}

#[test]
fn keys_with_a_large_curve_are_believed_and_others_as_before() {
    let dir = tempfile::tempdir().unwrap();
    let other = Authority::new(dir.path(), "other");
    let files = CertificateFiles { certificate: fixture("p521.pem"), key: fixture("p521.key") };
    for is_tls13_off in [false, true] {
        let rules = SecurityConfig {
            own: Some(files.clone()),
            authorities: Some(fixture("p521-ca.pem")),
            is_tls13_off,
            ..SecurityConfig::default()
        };
        let both = Credentials::load(&rules).unwrap();
        assert_eq!(meet(&both, &both).unwrap().unwrap().subject.common_name, "p521");
        assert!(meet(&caller(&other, Some(other.signs(FINE))), &both).is_err());
    }
}

#[test]
fn new_files_are_used_once_they_fit_together() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new] = ["old", "new"].map(|name| Authority::new(dir.path(), name));
    let rules = SecurityConfig { own: Some(old.server()), authorities: old.file(), ..SecurityConfig::default() };
    let called = Credentials::load(&rules).unwrap();
    let [of_old, of_new] = [&old, &new].map(|authority| caller(authority, Some(authority.signs(FINE))));
    let put = |name: &str, into: &str| std::fs::copy(new.dir.join(name), old.dir.join(into)).map(drop).unwrap();
    new.server();
    let mut refused = None;
    put("server.pem", "server.pem");
    for is_told in [false, true, true] {
        called.look(&mut refused);
        assert_eq!(refused.as_ref().map(|refused: &Refused| refused.is_told), Some(is_told));
        assert!(meet(&of_old, &called).is_ok() && meet(&of_new, &called).is_err());
    }
    put("server.key", "server.key");
    put("ca.pem", "ca.pem");
    called.look(&mut refused);
    assert!(refused.is_none() && meet(&of_new, &called).is_ok() && meet(&of_old, &called).is_err());
}

#[test]
fn files_that_are_of_no_use_are_named() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path(), "ca");
    let (own, other) = (authority.server(), authority.signs(FINE));
    let load = |own: &CertificateFiles, authorities: Option<PathBuf>, revoked| {
        let rules = SecurityConfig { own: Some(own.clone()), authorities, revoked, ..SecurityConfig::default() };
        Credentials::load(&rules).err().unwrap()
    };
    let mixed = CertificateFiles { certificate: own.certificate.clone(), key: other.key.clone() };
    assert!(load(&mixed, None, None).contains("name files that belong together"));
    let swapped = CertificateFiles { certificate: own.key.clone(), key: own.certificate.clone() };
    assert!(load(&swapped, None, None).contains("server.key: no certificate is in it"));
    let keyless = CertificateFiles { key: own.certificate.clone(), ..own.clone() };
    assert!(load(&keyless, None, None).contains("server.pem: no key is in it"));
    let gone = Some(PathBuf::from("/nonexistent"));
    assert!(load(&own, gone, None).starts_with("/nonexistent: "));
    assert!(load(&own, authority.file(), authority.file()).contains("is not a certificate revocation list"));
}

#[test]
fn a_certificate_of_its_own_making_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let made = |years| {
        let hosts = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
        let self_signed = Some(SelfSigned { dir: dir.path().join("fixtures"), hosts, years });
        let rules = SecurityConfig { self_signed, believes_anyone: true, ..SecurityConfig::default() };
        Credentials::load(&rules).unwrap()
    };
    let shown = |credentials: &Credentials| credentials.0.loaded.read().own.as_ref().unwrap().certified.cert[0].clone();
    let first = made(1);
    assert!(meet(&made(1), &first).is_ok());
    assert_ne!(shown(&first), shown(&made(1)), "nothing is on disk yet");
    first.keep().unwrap();
    assert_eq!(shown(&first), shown(&made(1)));
    std::fs::write(dir.path().join("fixtures/key.pem"), "of another time").unwrap();
    assert_ne!(shown(&first), shown(&made(u64::MAX)));
}
