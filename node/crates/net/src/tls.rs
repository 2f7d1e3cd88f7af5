//! TLS: the certificates that this member presents, and those that it trusts.
//!
//! [`Credentials`] serve one kind of connection: client or peer. They are loaded from files, which [`Security::keep`] polls
//! every second. A new connection uses the latest files, including new CAs. Established connections are not affected.
//! Unusable files are logged and change nothing.
//!
//! Session resumption is off. Each connection is verified anew, so that an expired or revoked certificate is useless.
//!
//! Certificates are verified by Go's rules, not by those of the Web PKI, so that etcd and Kuorum accept the same ones.
//!
//! - [`files`]: the files that the flags name, read by [`pem`], [`keys`] and [`revoked`]
//! - [`trust`]: verification of the other side of a handshake, and [`refusal`]: its errors
//! - [`chain`]: path building and validation, with [`names`], [`policies`] and [`signature`]
//! - [`certificate`]: the parser, with [`extensions`] and [`asn1`]
//! - [`address`]: the check of a peer's source address against its SANs
//! - [`self_signed`]: certificates that a member generates
//!
//! Most cryptography is ring's, which builds in seconds with a C compiler alone.

pub mod address;
mod asn1;
mod certificate;
mod chain;
mod extensions;
mod files;
mod keys;
mod names;
mod pem;
mod policies;
mod refusal;
mod revoked;
mod self_signed;
mod signature;
mod trust;

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub use certificate::Certificate;
use files::{Contents, Identity, Warnings};
pub use keys::{PrivateKey, public_key};
use kuorum_base::{info, warn};
use kuorum_config::{Scheme, SecurityConfig, TlsConfig, Url};
use parking_lot::RwLock;
use refusal::Refusal;
pub use refusal::{explain, told};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::ServerName;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion, version};
use self_signed::Made;
use trust::{Called, Caller, Trust};

/// The interval at which the files are polled for changes.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The credentials for all connections of this member.
pub struct Security {
    /// Also used by the HTTP and metrics endpoints.
    pub clients: Credentials,
    pub peers: Credentials,
}

/// The certificates and CAs for one kind of connection. Cheap to clone.
#[derive(Clone)]
pub struct Credentials(Arc<Inner>);

struct Inner {
    rules: SecurityConfig,
    provider: Arc<CryptoProvider>,
    /// The self-signed certificate, with auto TLS.
    made: Option<Made>,
    // A lock: connections begin on many threads while another reloads the files. Held only to clone the pointer.
    loaded: RwLock<Arc<Loaded>>,
}

/// The contents of the files, ready for use.
struct Loaded {
    contents: Contents,
    own: Option<Identity>,
    when_calling: Option<Identity>,
    trust: Arc<Trust>,
}

/// The certificate that a client presented in its handshake, and why it was refused. Each is set at most once.
#[derive(Clone, Default, Debug)]
pub struct Shown(Arc<(OnceLock<Certificate>, OnceLock<Refusal>)>);

impl Shown {
    fn note(&self, certificate: Certificate) -> &Certificate {
        self.0.0.get_or_init(|| certificate)
    }

    /// Records a refusal, and returns the error that ends the handshake.
    fn refuse(&self, refusal: Refusal) -> rustls::Error {
        self.0.1.get_or_init(|| refusal).as_alert()
    }

    /// The certificate, whether or not it was accepted. `None` if none was presented, or it can't be parsed.
    pub fn certificate(&self) -> Option<&Certificate> {
        self.0.0.get()
    }

    /// Explains why the handshake ended with this error.
    pub fn reason(&self, error: std::io::Error) -> String {
        self.0.1.get().map_or_else(|| explain(error).to_string(), ToString::to_string)
    }
}

impl Security {
    /// Reads the files.
    ///
    /// # Errors
    /// A message that names the file, what is wrong with it, and what to do.
    pub fn load(config: &TlsConfig) -> Result<Security, String> {
        Ok(Security { clients: Credentials::load(&config.clients)?, peers: Credentials::load(&config.peers)? })
    }

    /// Saves self-signed certificates in the data directory, so that they survive a restart. Then polls all files until the
    /// process exits. Polling has its own thread, so that a hanging disk blocks nothing else.
    ///
    /// # Errors
    /// When a file can't be written, or the thread can't be started.
    pub fn keep(self) -> Result<(), String> {
        let mut all = [(self.clients, None), (self.peers, None)];
        for (credentials, _) in &all {
            credentials.keep()?;
        }
        let look = move || {
            loop {
                std::thread::sleep(LOOK_EVERY);
                for (credentials, refused) in &mut all {
                    credentials.look(refused);
                }
            }
        };
        let thread = std::thread::Builder::new().name("certificates".into()).spawn(look);
        thread.map(drop).map_err(|error| format!("cannot start the thread that reloads certificates: {error}"))
    }
}

impl Credentials {
    /// Reads the files.
    ///
    /// # Errors
    /// A message that names the file, what is wrong with it, and what to do.
    pub fn load(rules: &SecurityConfig) -> Result<Credentials, String> {
        let provider = Arc::new(provider(&rules.suites));
        let made = rules.self_signed.as_ref().map(Made::find_or_make).transpose()?;
        let contents = Contents::read(rules)?;
        let loaded = RwLock::new(Arc::new(Loaded::new(contents, rules, made.as_ref())?));
        Ok(Credentials(Arc::new(Inner { rules: rules.clone(), provider, made, loaded })))
    }

    /// # Errors
    /// A message that names the file that can't be written.
    fn keep(&self) -> Result<(), String> {
        match (&self.0.made, &self.0.rules.self_signed) {
            (Some(made), Some(rules)) => made.keep(&rules.dir),
            _ => Ok(()),
        }
    }

    /// Whether the source address of an incoming connection must match the SANs of its certificate.
    pub fn checks_address(&self) -> bool {
        self.0.rules.checks_address
    }

    /// The TLS configuration for one incoming connection, and a handle to the certificate that its client will present.
    /// `None` if this member has no server certificate.
    pub fn for_caller(&self, protocols: &[&[u8]]) -> Option<(Arc<ServerConfig>, Shown)> {
        let loaded = Arc::clone(&self.0.loaded.read());
        let own = Arc::clone(&loaded.own.as_ref()?.certified);
        let shown = Shown::default();
        let builder = ServerConfig::builder_with_provider(Arc::clone(&self.0.provider))
            .with_protocol_versions(&self.versions())
            .expect("the flags leave a version, and each version a suite");
        let verifier: Arc<dyn ClientCertVerifier> = match loaded.trust.has_ca_file() {
            true => Arc::new(Caller { trust: Arc::clone(&loaded.trust), shown: shown.clone() }),
            false => WebPkiClientVerifier::no_client_auth(),
        };
        let mut config =
            builder.with_client_cert_verifier(verifier).with_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Some((Arc::new(config), shown))
    }

    /// The TLS configuration for one outgoing connection.
    pub fn for_called(&self, protocols: &[&[u8]]) -> Arc<ClientConfig> {
        let loaded = Arc::clone(&self.0.loaded.read());
        self.client_config(&loaded, Called { trust: Arc::clone(&loaded.trust), keeps_system_cas: false }, protocols)
    }

    /// Like [`Self::for_called`] without ALPN, but trusts the OS's CAs in addition to those of the CA file.
    pub fn for_called_with_system_cas(&self) -> Arc<ClientConfig> {
        let loaded = Arc::clone(&self.0.loaded.read());
        self.client_config(&loaded, Called { trust: Arc::clone(&loaded.trust), keeps_system_cas: true }, &[])
    }

    fn client_config(&self, loaded: &Loaded, verifier: Called, protocols: &[&[u8]]) -> Arc<ClientConfig> {
        let builder = ClientConfig::builder_with_provider(Arc::clone(&self.0.provider))
            .with_protocol_versions(&self.versions())
            .expect("the flags leave a version, and each version a suite")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match &loaded.when_calling {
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
    pub fn calls_from(&self) -> Option<IpAddr> {
        self.0.rules.calls_from
    }

    /// The name that the certificate of the server at this URL must have.
    ///
    /// # Errors
    /// When the URL's host is not a valid server name.
    pub fn name_at(&self, url: &Url) -> Result<ServerName<'static>, String> {
        let host = match (&self.0.rules.called_as, url.scheme()) {
            (Some(name), _) => name,
            // A unix socket is always local.
            (None, Scheme::Unix | Scheme::Unixs) => "localhost",
            (None, Scheme::Http | Scheme::Https) => url.host(),
        };
        ServerName::try_from(host.to_owned()).map_err(|error| format!("{host}: {error}"))
    }

    fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        let rules = &self.0.rules;
        let all = [(rules.is_tls13_off, &version::TLS13), (rules.is_tls12_off, &version::TLS12)];
        all.into_iter().filter(|(is_off, _)| !is_off).map(|(_, version)| version).collect()
    }

    /// Reloads the files if they have changed. `refused` carries the error of the previous poll.
    fn look(&self, refused: &mut Option<Refused>) {
        let contents = Contents::read(&self.0.rules);
        let before = Arc::clone(&self.0.loaded.read());
        if contents.as_ref().is_ok_and(|contents| *contents == before.contents) {
            *refused = None;
            return;
        }
        let loaded = contents.and_then(|contents| {
            contents.check_whole(&before.contents)?;
            Loaded::new(contents, &self.0.rules, self.0.made.as_ref())
        });
        match loaded {
            Ok(loaded) => {
                *refused = None;
                info!(
                    "certificates have changed; new connections use them",
                    certificate = loaded.own.as_ref().map_or_else(String::new, |own| own.leaf.to_string())
                );
                *self.0.loaded.write() = Arc::new(loaded);
            }
            Err(words) => match refused {
                // Warn only at the second failure: a certificate and its key are rarely replaced at the same moment.
                Some(before) if before.words == words => before.tell(),
                _ => *refused = Some(Refused { words, is_told: false }),
            },
        }
    }
}

/// The error of the last reload, and whether it was logged.
struct Refused {
    words: String,
    is_told: bool,
}

impl Refused {
    fn tell(&mut self) {
        if !std::mem::replace(&mut self.is_told, true) {
            warn!("new certificates can't be used; the previous ones stay in use", error = self.words);
        }
    }
}

impl Loaded {
    /// Parses the files. If they can be used, it logs each part of them that is skipped.
    fn new(contents: Contents, rules: &SecurityConfig, made: Option<&Made>) -> Result<Loaded, String> {
        let mut warnings = Warnings::new();
        let own = match (&rules.own, made) {
            (Some(files), _) => Some(contents.identity(files, &mut warnings)?),
            (None, Some(made)) => Some(made.identity()?),
            (None, None) => None,
        };
        let when_calling = match &rules.when_calling {
            Some(files) => Some(contents.identity(files, &mut warnings)?),
            None => own.clone(),
        };
        let trust = Arc::new(Trust::new(&contents, rules, &mut warnings)?);
        for warning in warnings {
            warn!("a part of a TLS file is not used", error = warning);
        }
        Ok(Loaded { contents, own, when_calling, trust })
    }
}

#[expect(
    deprecated,
    reason = "rustls advises its other provider for post-quantum key exchange, but that one takes minutes to build"
)]
fn ring() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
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
