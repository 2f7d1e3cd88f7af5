//! Test CAs, the certificates that they sign, and mTLS settings for members and clients.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use hyper_util::rt::TokioIo;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::client::CALL_TIMEOUT;

/// A CA that writes the certificates that it signs to a directory.
pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    dir: PathBuf,
    /// The file with its own certificate.
    pub file: PathBuf,
}

/// The files of a certificate and its key.
#[derive(Clone, Debug)]
pub struct Pair {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// The role of a certificate's holder.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Holder {
    /// Valid for both serverAuth and clientAuth.
    Member,
    Client,
    /// A client whose certificate expired in 2020.
    LateClient,
    /// A member whose certificate expires at this Unix time.
    MemberUntil(u64),
    /// A member whose certificate is valid between these Unix times.
    MemberBetween(u64, u64),
    /// Valid for serverAuth only.
    Server,
}

impl Authority {
    /// Makes a directory below `dir`.
    pub fn new(dir: &Path, name: &str) -> Authority {
        let mut parameters = CertificateParams::new(Vec::new()).expect("no name is wrong");
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        parameters.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().expect("a key can be made");
        let issuer = CertifiedIssuer::self_signed(parameters, key).expect("an authority signs its own certificate");
        let dir = dir.join(name);
        std::fs::create_dir(&dir).expect("the test's directory is writable");
        let file = dir.join("ca.pem");
        std::fs::write(&file, issuer.pem()).expect("the test's directory is writable");
        Authority { issuer, dir, file }
    }

    /// Signs a certificate with this common name, for this machine.
    pub fn sign(&self, name: &str, holder: Holder) -> Pair {
        let hosts = ["localhost", "127.0.0.1"].map(str::to_owned).to_vec();
        let mut parameters = CertificateParams::new(hosts).expect("these are names");
        parameters.distinguished_name.push(DnType::CommonName, name);
        let client = ExtendedKeyUsagePurpose::ClientAuth;
        let server = ExtendedKeyUsagePurpose::ServerAuth;
        parameters.extended_key_usages = match holder {
            Holder::Member | Holder::MemberUntil(_) | Holder::MemberBetween(..) => vec![client, server],
            Holder::Client | Holder::LateClient => vec![client],
            Holder::Server => vec![server],
        };
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let time = |seconds| date_time_ymd(1970, 1, 1) + std::time::Duration::from_secs(seconds);
        if let Holder::MemberUntil(end) | Holder::MemberBetween(_, end) = holder {
            parameters.not_after = time(end);
        }
        if let Holder::MemberBetween(start, _) = holder {
            parameters.not_before = time(start);
        }
        if holder == Holder::LateClient {
            parameters.not_after = date_time_ymd(2020, 1, 1);
        }
        let key = KeyPair::generate().expect("a key can be made");
        let certificate = parameters.signed_by(&key, &self.issuer).expect("an authority signs");
        let [certificate_file, key_file] = ["pem", "key"].map(|ending| self.dir.join(format!("{name}.{ending}")));
        std::fs::write(&certificate_file, certificate.pem()).expect("the test's directory is writable");
        std::fs::write(&key_file, key.serialize_pem()).expect("the test's directory is writable");
        Pair { certificate: certificate_file, key: key_file }
    }
}

/// The TLS files with which the members of a test authenticate each other and their clients.
#[derive(Clone, Debug)]
pub struct Secured {
    pub authorities: PathBuf,
    pub member: Pair,
    pub client: Pair,
}

impl Secured {
    /// Has one CA sign a certificate for all members, and one for clients.
    pub fn by(authority: &Authority) -> Secured {
        let member = authority.sign("member", Holder::Member);
        let client = authority.sign("client", Holder::Client);
        Secured { authorities: authority.file.clone(), member, client }
    }

    /// Flags with which a member demands certificates of its clients and of other members.
    pub fn flags(&self) -> Vec<String> {
        let Secured { authorities, member, .. } = self;
        let of = |prefix: &str| {
            [
                format!("--{prefix}cert-file={}", member.certificate.display()),
                format!("--{prefix}key-file={}", member.key.display()),
                format!("--{prefix}trusted-ca-file={}", authorities.display()),
                format!("--{prefix}client-cert-auth"),
            ]
        };
        [of(""), of("peer-")].concat()
    }

    /// Connects at the first call, with the files as they are now.
    pub fn channel(&self, endpoint: &str) -> Channel {
        let connector = TlsConnector::from(Arc::new(self.client_config(&[b"h2"])));
        let secured = move |uri: Uri| {
            let connector = connector.clone();
            async move {
                let port = uri.port_u16().expect("an endpoint has a port");
                let socket = TcpStream::connect(("127.0.0.1", port)).await?;
                socket.set_nodelay(true)?;
                let host = ServerName::try_from("127.0.0.1").expect("an address is a name");
                connector.connect(host, socket).await.map(TokioIo::new)
            }
        };
        let endpoint = Endpoint::from_shared(format!("https://{endpoint}")).expect("host:port makes a URI");
        // h2 closes a connection whose unread frames, at 256 bytes each, fill half of this window. A test leaves 20,000 unread.
        let endpoint = endpoint.initial_connection_window_size(16 << 20);
        endpoint.connect_timeout(CALL_TIMEOUT).connect_with_connector_lazy(tower::service_fn(secured))
    }

    /// The settings of one connection for one of these protocols.
    pub fn client_config(&self, protocols: &[&[u8]]) -> ClientConfig {
        let mut roots = RootCertStore::empty();
        for authority in CertificateDer::pem_file_iter(&self.authorities).expect("authorities can be read") {
            roots.add(authority.expect("an authority is PEM")).expect("an authority is a certificate");
        }
        let chain = CertificateDer::pem_file_iter(&self.client.certificate).expect("a certificate can be read");
        let chain = chain.collect::<Result<Vec<_>, _>>().expect("a certificate is PEM");
        let key = PrivateKeyDer::from_pem_file(&self.client.key).expect("a key is PEM");
        #[expect(deprecated, reason = "the node has the same provider")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.expect("the provider speaks all versions").with_root_certificates(roots);
        let mut config = builder.with_client_auth_cert(chain, key).expect("the key is that of the certificate");
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        config
    }
}

/// Replaces a file atomically, as certificate renewal tools do.
pub fn replace(file: &Path, from: &[&Path]) {
    let text: Vec<u8> = from.iter().flat_map(|path| std::fs::read(path).expect("a file can be read")).collect();
    let part = file.with_extension("part");
    std::fs::write(&part, text).expect("the test's directory is writable");
    std::fs::rename(&part, file).expect("the test's directory is writable");
}
