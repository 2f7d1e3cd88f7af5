//! TLS: the certificates that this member presents, and those that it trusts.
//!
//! [`TlsCredentials`] serve one kind of connection: client or peer. They are loaded from files, which are polled every
//! second after [`MemberTls::start_reloading`]. A new connection uses the latest files, including new CAs. Established
//! connections are not affected. Unusable files are logged and change nothing.
//!
//! Session resumption is off. Each connection is verified anew, so that an expired or revoked certificate is useless.
//!
//! Certificates are verified by Go's rules, not by those of the Web PKI, so that etcd and Kuorum accept the same ones.
//!
//! - [`files`]: the files that the flags name, read by [`pem`], [`keys`] and [`crl`]
//! - [`trust`]: verification of the other side of a handshake, and [`refusal`]: its errors
//! - [`chain`]: path building and validation, with [`names`], [`policies`] and [`signature`]
//! - [`certificate`]: the parser, with [`extensions`] and [`asn1`]
//! - [`address`]: the check of a peer's source address against its SANs
//! - [`key_exchange`]: X25519MLKEM768, which ring lacks
//! - [`self_signed`]: certificates that a member generates
//!
//! Most cryptography is ring's, which builds in seconds with a C compiler alone.

pub mod address;
mod asn1;
mod certificate;
mod chain;
mod crl;
mod extensions;
mod files;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod key_exchange;
mod keys;
mod names;
mod pem;
mod policies;
mod refusal;
mod self_signed;
mod signature;
mod trust;

use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Result, anyhow};
pub use certificate::Certificate;
use files::{TlsFiles, TlsIdentity, TlsWarnings};
pub use keys::{PrivateKey, public_key};
use kuorum_base::{info, warn};
use kuorum_config::{Scheme, SecurityConfig, TlsConfig, Url};
use parking_lot::RwLock;
use refusal::TlsRefusal;
pub use refusal::{CertificateRefusal, HandshakeFailure, alert_message, explain, failure_in, is_unknown_ca};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::ServerName;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion, version};
use self_signed::GeneratedCertificate;
use trust::{ClientVerifier, ServerVerifier, TrustPolicy};

/// The interval at which the files are polled for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The credentials for all connections of this member. Cheap to clone.
#[derive(Clone)]
pub struct MemberTls {
    /// Also used by the HTTP and metrics endpoints.
    pub clients: TlsCredentials,
    pub peers: TlsCredentials,
}

/// The certificates and CAs for one kind of connection. Cheap to clone.
#[derive(Clone)]
pub struct TlsCredentials(Arc<CredentialsState>);

struct CredentialsState {
    settings: SecurityConfig,
    provider: Arc<CryptoProvider>,
    /// The self-signed certificate, with auto TLS.
    generated: Option<GeneratedCertificate>,
    // A lock: connections begin on many threads while another reloads the files. Held only to clone the pointer.
    loaded: RwLock<Arc<LoadedTls>>,
    /// Why the files as they are now can't be used.
    // A lock: the thread that reloads writes it, and any I/O worker may report it.
    refusal: RwLock<Option<String>>,
}

/// The contents of the files, ready for use.
struct LoadedTls {
    contents: TlsFiles,
    identity: Option<TlsIdentity>,
    client_identity: Option<TlsIdentity>,
    trust: Arc<TrustPolicy>,
}

/// The certificate that a client presented in its handshake, and why it was refused. Each is set at most once.
#[derive(Clone, Default, Debug)]
pub struct ClientCertificate(Arc<HandshakeRecord>);

#[derive(Default, Debug)]
struct HandshakeRecord {
    certificate: OnceLock<Certificate>,
    refusal: OnceLock<TlsRefusal>,
}

impl ClientCertificate {
    fn record(&self, certificate: Certificate) -> &Certificate {
        self.0.certificate.get_or_init(|| certificate)
    }

    /// Records a refusal, and returns the error that ends the handshake.
    fn refuse(&self, refusal: TlsRefusal) -> rustls::Error {
        self.0.refusal.get_or_init(|| refusal).as_alert()
    }

    /// The certificate, whether or not it was accepted. `None` if none was presented, or it can't be parsed.
    pub fn certificate(&self) -> Option<&Certificate> {
        self.0.certificate.get()
    }

    /// Explains why the handshake ended with this error.
    pub fn reason(&self, error: std::io::Error) -> String {
        self.0.refusal.get().map_or_else(|| explain(error).to_string(), ToString::to_string)
    }
}

impl MemberTls {
    /// Reads the files. An error names the file, what is wrong with it, and what to do.
    pub fn load(config: &TlsConfig) -> Result<Self> {
        Ok(Self { clients: TlsCredentials::load(&config.clients)?, peers: TlsCredentials::load(&config.peers)? })
    }

    /// Saves self-signed certificates in the data directory, so that they survive a restart.
    pub fn save_self_signed(&self) -> Result<()> {
        self.clients.save_self_signed()?;
        self.peers.save_self_signed()
    }

    /// Polls all files until the process exits. Polling has its own thread, so that a hanging disk blocks nothing else.
    pub fn start_reloading(self) -> Result<()> {
        let mut all = [(self.clients, None), (self.peers, None)];
        let reload = move || {
            loop {
                std::thread::sleep(RELOAD_INTERVAL);
                for (credentials, last_error) in &mut all {
                    credentials.reload(last_error);
                }
            }
        };
        let thread = std::thread::Builder::new().name("certificates".into()).spawn(reload);
        thread.map(drop).map_err(|error| anyhow!("cannot start the thread that reloads certificates: {error}"))
    }
}

impl TlsCredentials {
    /// Reads the files. An error names the file, what is wrong with it, and what to do.
    pub fn load(settings: &SecurityConfig) -> Result<Self> {
        let provider = Arc::new(provider(&settings.suites));
        let generated = settings.self_signed.as_ref().map(GeneratedCertificate::load_or_generate).transpose()?;
        let contents = TlsFiles::read(settings)?;
        let loaded = RwLock::new(Arc::new(LoadedTls::new(contents, settings, generated.as_ref())?));
        let refusal = RwLock::new(None);
        Ok(Self(Arc::new(CredentialsState { settings: settings.clone(), provider, generated, loaded, refusal })))
    }

    /// Returns why the present content of the files is not in use.
    pub fn refusal(&self) -> Option<String> {
        self.0.refusal.read().clone()
    }

    fn save_self_signed(&self) -> Result<()> {
        match (&self.0.generated, &self.0.settings.self_signed) {
            (Some(generated), Some(settings)) => generated.save(&kuorum_base::files::pinned::resolve(&settings.dir)),
            _ => Ok(()),
        }
    }

    /// Returns the common name of the certificate for outgoing connections, or `None` without such a certificate.
    pub fn client_common_name(&self) -> Option<String> {
        let loaded = self.0.loaded.read();
        Some(loaded.client_identity.as_ref()?.leaf.subject.common_name.clone())
    }

    /// The certificates whose expiry would break new connections, each with its role and file. A generated one has no
    /// file.
    pub fn in_use(&self) -> Vec<(&'static str, Option<&Path>, Certificate)> {
        let (loaded, settings) = (self.0.loaded.read(), &self.0.settings);
        let [own, calling] = [&settings.own, &settings.when_calling].map(|files| Some(&*files.as_ref()?.certificate));
        let leaf = loaded.identity.as_ref().map(|identity| &identity.leaf);
        let client_leaf = loaded.client_identity.as_ref().filter(|_| calling.is_some()).map(|identity| &identity.leaf);
        let all = [
            ("certificate", own, leaf),
            ("certificate for outgoing connections", calling, client_leaf),
            ("CA", settings.authorities.as_deref(), loaded.trust.main_ca(leaf)),
        ];
        all.into_iter().filter_map(|(role, file, certificate)| Some((role, file, certificate?.clone()))).collect()
    }

    /// Returns true if the source address of an incoming connection must match the SANs of its certificate.
    pub fn checks_address(&self) -> bool {
        self.0.settings.checks_address
    }

    /// The TLS configuration for one incoming connection, and a handle to the certificate that its client will present.
    /// `None` if this member has no server certificate.
    pub fn for_incoming(&self, protocols: &[&[u8]]) -> Option<(Arc<ServerConfig>, ClientCertificate)> {
        let loaded = Arc::clone(&self.0.loaded.read());
        let key = Arc::clone(&loaded.identity.as_ref()?.certified);
        let presented = ClientCertificate::default();
        let builder = ServerConfig::builder_with_provider(Arc::clone(&self.0.provider))
            .with_protocol_versions(&self.versions())
            .expect("the flags leave a version, and each version a suite");
        let verifier: Arc<dyn ClientCertVerifier> = match loaded.trust.has_ca_file() {
            true => Arc::new(ClientVerifier { trust: Arc::clone(&loaded.trust), presented: presented.clone() }),
            false => WebPkiClientVerifier::no_client_auth(),
        };
        let mut config =
            builder.with_client_cert_verifier(verifier).with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Some((Arc::new(config), presented))
    }

    /// The TLS configuration for one outgoing connection.
    pub fn for_outgoing(&self, protocols: &[&[u8]]) -> Arc<ClientConfig> {
        self.client_config(protocols, false)
    }

    /// Returns settings for outgoing connections without ALPN. They trust the OS's CAs and those of the CA file.
    pub fn for_outgoing_with_system_cas(&self) -> Arc<ClientConfig> {
        self.client_config(&[], true)
    }

    fn client_config(&self, protocols: &[&[u8]], trusts_system_cas: bool) -> Arc<ClientConfig> {
        let loaded = Arc::clone(&self.0.loaded.read());
        let verifier = ServerVerifier { trust: Arc::clone(&loaded.trust), trusts_system_cas };
        let builder = ClientConfig::builder_with_provider(Arc::clone(&self.0.provider))
            .with_protocol_versions(&self.versions())
            .expect("the flags leave a version, and each version a suite")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match &loaded.client_identity {
            Some(identity) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&identity.certified))))
            }
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        config.resumption = Resumption::disabled();
        Arc::new(config)
    }

    /// The source address of outgoing connections. `None` lets the OS choose.
    pub fn local_address(&self) -> Option<IpAddr> {
        self.0.settings.calls_from
    }

    /// The name that the certificate of the server at this URL must have.
    pub fn server_name(&self, url: &Url) -> Result<ServerName<'static>> {
        let host = match (&self.0.settings.called_as, url.scheme()) {
            (Some(name), _) => name,
            // A unix socket is always local.
            (None, Scheme::Unix | Scheme::Unixs) => "localhost",
            (None, Scheme::Http | Scheme::Https) => url.host(),
        };
        ServerName::try_from(host.to_owned()).map_err(|error| anyhow!("{host}: {error}"))
    }

    fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        let settings = &self.0.settings;
        let all = [(settings.is_tls13_off, &version::TLS13), (settings.is_tls12_off, &version::TLS12)];
        all.into_iter().filter(|(is_off, _)| !is_off).map(|(_, version)| version).collect()
    }

    /// Reloads the files if they have changed. `last_error` carries the error of the previous poll.
    fn reload(&self, last_error: &mut Option<ReloadError>) {
        let contents = TlsFiles::read(&self.0.settings);
        let before = Arc::clone(&self.0.loaded.read());
        if contents.as_ref().is_ok_and(|contents| *contents == before.contents) {
            *last_error = None;
            *self.0.refusal.write() = None;
            return;
        }
        let loaded = contents.and_then(|contents| {
            contents.check_not_truncated(&before.contents)?;
            LoadedTls::new(contents, &self.0.settings, self.0.generated.as_ref())
        });
        match loaded.map_err(|error| error.to_string()) {
            Ok(loaded) => {
                *last_error = None;
                *self.0.refusal.write() = None;
                info!(
                    "certificates have changed; new connections use them",
                    certificate = loaded.identity.as_ref().map_or_else(String::new, |new| new.leaf.to_string())
                );
                *self.0.loaded.write() = Arc::new(loaded);
            }
            Err(message) => match last_error {
                // Warn only at the second failure: a certificate and its key are rarely replaced at the same time.
                Some(before) if before.message == message => {
                    if !std::mem::replace(&mut before.is_logged, true) {
                        *self.0.refusal.write() = Some(message.clone());
                        warn!("new certificates can't be used; the previous ones stay in use", error = message);
                    }
                }
                _ => *last_error = Some(ReloadError { message, is_logged: false }),
            },
        }
    }
}

/// The error of the last reload, and whether it was logged.
struct ReloadError {
    message: String,
    is_logged: bool,
}

impl LoadedTls {
    /// Parses the files. If they can be used, it logs each part of them that is skipped.
    fn new(contents: TlsFiles, settings: &SecurityConfig, generated: Option<&GeneratedCertificate>) -> Result<Self> {
        let mut warnings = TlsWarnings::new();
        let identity = match (&settings.own, generated) {
            (Some(files), _) => Some(contents.identity(files, &mut warnings)?),
            (None, Some(generated)) => Some(generated.identity()?),
            (None, None) => None,
        };
        let client_identity = match &settings.when_calling {
            Some(files) => Some(contents.identity(files, &mut warnings)?),
            None => identity.clone(),
        };
        let trust = Arc::new(TrustPolicy::new(&contents, settings, &mut warnings)?);
        for warning in warnings {
            warn!("a part of a TLS file is not used", error = warning);
        }
        Ok(Self { contents, identity, client_identity, trust })
    }
}

#[expect(
    deprecated,
    reason = "rustls advises its other provider for post-quantum key exchange, but that one takes minutes to build"
)]
fn ring() -> CryptoProvider {
    let mut provider = rustls::crypto::ring::default_provider();
    provider.kx_groups.insert(0, &key_exchange::X25519MlKem768);
    provider
}

/// The ring provider with these TLS 1.2 cipher suites, or with all if the list is empty.
fn provider(suites: &[u16]) -> CryptoProvider {
    let mut provider = ring();
    provider
        .cipher_suites
        .retain(|suite| suites.is_empty() || suite.tls13().is_some() || suites.contains(&u16::from(suite.suite())));
    provider
}

#[cfg(test)]
mod tests;
