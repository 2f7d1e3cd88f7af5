//! Verifies the other side of a handshake. Its certificate needs a valid chain, must not be revoked, and must have an
//! allowed name. The other side must also prove that it holds the key.

use std::collections::HashSet;
use std::sync::{Arc, LazyLock};

use kuorum_config::SecurityConfig;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, ProtocolVersion, SignatureScheme};

use super::chain::{CertificatePool, PathBuilder, TlsSide};
use super::crl::CrlSet;
use super::files::{TlsFiles, TlsWarnings, Unparsable};
use super::refusal::{Alert, TlsRefusal};
use super::signature::{RSA_BITS_SENT_MAX, SCHEMES};
use super::{Certificate, ClientCertificate};

/// The most bytes of CA names in a handshake. Java refuses messages above 32 KiB, and Go those above 64 KiB.
const CA_NAMES_BYTES_MAX: usize = 32_000;

/// The OS's CAs, for connections without a CA file. Go also skips those that it cannot parse.
static SYSTEM_CAS: LazyLock<CertificatePool> = LazyLock::new(|| {
    rustls_native_certs::load_native_certs().certs.iter().filter_map(|der| Certificate::parse(der).ok()).collect()
});

/// The rules by which a certificate is checked.
#[derive(Debug)]
pub(super) struct TrustPolicy {
    /// `None` without a CA file.
    roots: Option<CertificatePool>,
    /// The subjects of the CA file. A client with several certificates chooses by them.
    ca_names: Vec<DistinguishedName>,
    revoked: CrlSet,
    allowed_cns: Vec<String>,
    allowed_hostnames: Vec<String>,
    insecure_skip_verify: bool,
}

impl TrustPolicy {
    /// The CA that the CA file stands for: the issuer of `leaf`, or else the one that ends last. A file may keep
    /// retired CAs.
    pub(super) fn main_ca(&self, leaf: Option<&Certificate>) -> Option<&Certificate> {
        let roots = self.roots.as_ref()?;
        let issuers = leaf.map(|leaf| roots.issuers_of(leaf)).unwrap_or_default();
        // The first issuers have the right key. Of those, a renewed one ends last.
        let same_key = issuers.iter().filter(|issuer| issuer.key_der == issuers[0].key_der).copied();
        same_key.max_by_key(|ca| ca.not_after_s()).or_else(|| roots.iter().max_by_key(|ca| ca.not_after_s()))
    }

    pub(super) fn new(
        contents: &TlsFiles,
        settings: &SecurityConfig,
        warnings: &mut TlsWarnings,
    ) -> anyhow::Result<Self> {
        let is_served = settings.own.is_some() || settings.self_signed.is_some();
        let unparsable = if is_served { Unparsable::Refused } else { Unparsable::Skipped };
        let roots = settings
            .authorities
            .as_ref()
            .map(|path| contents.ca_certificates(path, unparsable, warnings))
            .transpose()?;
        let mut seen = HashSet::new();
        let mut subjects: Vec<&[u8]> = roots.iter().flatten().map(|root| &root.subject.der[..]).collect();
        subjects.retain(|subject| seen.insert(*subject));
        // Each name has two bytes for its length. With only a part of the list, clients of the other CAs would send
        // nothing.
        if subjects.iter().map(|subject| subject.len() + 2).sum::<usize>() > CA_NAMES_BYTES_MAX {
            warnings.extend(settings.authorities.iter().filter(|_| is_served).map(|path| {
                let (path, count) = (path.display(), subjects.len());
                format!(
                    "{path}: the names of its {count} CAs do not fit into a handshake; all are trusted, but the \
                     handshake lists none of them"
                )
            }));
            subjects.clear();
        }
        Ok(Self {
            ca_names: subjects.into_iter().map(|subject| subject.to_vec().into()).collect(),
            roots: roots.map(CertificatePool::from_iter),
            revoked: settings.revoked.as_ref().map(|path| contents.crls(path)).transpose()?.unwrap_or_default(),
            allowed_cns: settings.names.clone(),
            allowed_hostnames: settings.hosts.clone(),
            insecure_skip_verify: settings.believes_anyone,
        })
    }

    /// Returns true if a CA file is set, so that clients must present a certificate.
    pub(super) fn has_ca_file(&self) -> bool {
        self.roots.is_some()
    }

    /// `roots` is `None` for the OS's CAs.
    fn check(
        &self,
        PresentedChain { leaf, others }: PresentedChain<'_>,
        roots: Option<&CertificatePool>,
        side: TlsSide,
        now: UnixTime,
    ) -> Result<(), TlsRefusal> {
        let others = others.iter().map(|der| parse_presented(der, "a certificate of its chain"));
        let others = others.collect::<Result<Vec<_>, _>>()?;
        let revoked = std::iter::once(leaf).chain(&others).find(|sent| self.revoked.contains(sent));
        let revoked = revoked.map(|sent| format!("its certificate was revoked: the CRL lists {:?}", sent.subject.text));
        let roots = roots.unwrap_or_else(|| &*SYSTEM_CAS);
        if roots.is_empty() {
            return Err(TlsRefusal::untrusted("the system has no CA certificates; name a CA file"));
        }
        let now_unix_s = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        PathBuilder::new(roots, &CertificatePool::from_iter(others), side, now_unix_s).verify(leaf)?;
        if let Some(reason) = revoked {
            return Err(TlsRefusal::new(Alert::Revoked, reason));
        }
        let is_allowed = (self.allowed_cns.is_empty() && self.allowed_hostnames.is_empty())
            || self.allowed_cns.contains(&leaf.subject.common_name)
            || self.allowed_hostnames.iter().any(|host| leaf.names().matches_host(host));
        if is_allowed {
            return Ok(());
        }
        // The start of the message is etcd's.
        let allowed = [&self.allowed_cns[..], &self.allowed_hostnames].concat().join(", ");
        Err(TlsRefusal::bad(format!(
            "client certificate authentication failed: the certificate has no name that is allowed ({allowed})"
        )))
    }
}

/// The certificates that the other side of a handshake has sent.
struct PresentedChain<'a> {
    leaf: &'a Certificate,
    others: &'a [CertificateDer<'a>],
}

/// Parses a certificate of a handshake. The error calls it `name`.
fn parse_presented(der: &[u8], name: &str) -> Result<Certificate, TlsRefusal> {
    let certificate =
        Certificate::parse(der).map_err(|flaw| TlsRefusal::bad(format!("{name} can't be parsed: {flaw}")))?;
    match certificate.key.rsa_bits() {
        ..=RSA_BITS_SENT_MAX => Ok(certificate),
        bits => Err(TlsRefusal::bad(format!("{name} has an RSA key of {bits} bits; the most is {RSA_BITS_SENT_MAX}"))),
    }
}

/// Checks that the holder of a certificate has signed the handshake.
fn check_handshake(
    version: ProtocolVersion,
    message: &[u8],
    certificate: &[u8],
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let key = parse_presented(certificate, "its certificate").map_err(TlsRefusal::into_error)?.key;
    let algorithm = SCHEMES.into_iter().find(|(scheme, _)| *scheme == signed.scheme).map(|(_, algorithm)| algorithm);
    let algorithm = algorithm.filter(|algorithm| version == ProtocolVersion::TLSv1_2 || key.fits_tls13(*algorithm));
    if algorithm.is_some_and(|algorithm| key.verifies(algorithm, message, signed.signature())) {
        return Ok(HandshakeSignatureValid::assertion());
    }
    let reason = match key.flaw() {
        Some(flaw) => format!("its certificate has {flaw}"),
        None => "it did not sign the handshake with the key of its certificate".to_owned(),
    };
    Err(TlsRefusal::bad(reason).into_error())
}

/// Verifies the client certificate of an incoming connection.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub(super) trust: Arc<TrustPolicy>,
    pub(super) presented: ClientCertificate,
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.trust.ca_names
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let leaf = parse_presented(certificate, "its certificate");
        let result = leaf.and_then(|leaf| {
            let chain = PresentedChain { leaf: self.presented.record(leaf), others };
            self.trust.check(chain, self.trust.roots.as_ref(), TlsSide::Client, now)
        });
        result.map(|()| ClientCertVerified::assertion()).map_err(|refusal| self.presented.refuse(refusal))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_handshake(ProtocolVersion::TLSv1_2, message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_handshake(ProtocolVersion::TLSv1_3, message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        SCHEMES.map(|(scheme, _)| scheme).to_vec()
    }
}

/// Verifies the server certificate of an outgoing connection.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    pub(super) trust: Arc<TrustPolicy>,
    /// Trust the OS's CAs in addition to those of the CA file.
    pub(super) trusts_system_cas: bool,
}

impl ServerVerifier {
    fn check(&self, leaf: &[u8], others: &[CertificateDer<'_>], host: &str, now: UnixTime) -> Result<(), TlsRefusal> {
        let leaf = parse_presented(leaf, "its certificate")?;
        let check = |roots| self.trust.check(PresentedChain { leaf: &leaf, others }, roots, TlsSide::Server, now);
        match check(self.trust.roots.as_ref()) {
            Err(refusal) if !self.trusts_system_cas || check(None).is_err() => return Err(refusal),
            _ => {}
        }
        match leaf.names().matches_host(host) {
            true => Ok(()),
            // The message is Go's.
            false => {
                Err(TlsRefusal::bad(format!("x509: certificate is valid for {}, not {host}", leaf.names().hosts())))
            }
        }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if !self.trust.insecure_skip_verify {
            self.check(certificate, others, &host.to_str(), now).map_err(TlsRefusal::into_error)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_handshake(ProtocolVersion::TLSv1_2, message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_handshake(ProtocolVersion::TLSv1_3, message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        SCHEMES.map(|(scheme, _)| scheme).to_vec()
    }
}
