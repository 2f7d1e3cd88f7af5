//! TLS settings: the files for client and peer connections, and which certificates are accepted.
//!
//! This module only decides which files are needed. The server checks that they exist and match when it loads them. The
//! rules are etcd's, and so are the messages wherever etcd has the same check.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use super::ListenConfig;
use super::error::{Result, refused};
use super::settings::Settings;
use super::url::{self, Scheme, Url};

/// The TLS settings of all connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsConfig {
    /// Also used by the HTTP and metrics endpoints.
    pub clients: SecurityConfig,
    pub peers: SecurityConfig,
}

/// The TLS settings of one kind of connection.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SecurityConfig {
    /// The server certificate. Without it TLS is not served, unless `self_signed` is set.
    pub own: Option<CertificateFiles>,
    /// The client certificate for outgoing connections, if it differs from `own`.
    #[doc(alias = "client_certificate")]
    pub when_calling: Option<CertificateFiles>,
    /// The CA file. If set, every incoming connection needs a certificate that one of its CAs has signed.
    pub authorities: Option<PathBuf>,
    pub revoked: Option<PathBuf>,
    /// The allowed common names. Empty allows all.
    pub names: Vec<String>,
    /// The allowed host names and IP addresses, one of which must be a SAN. Empty allows all.
    pub hosts: Vec<String>,
    /// True if the source address of an incoming connection must match its certificate's SANs, if it has any.
    pub checks_address: bool,
    /// The source address of outgoing connections. `None` lets the OS choose.
    pub calls_from: Option<IpAddr>,
    pub self_signed: Option<SelfSigned>,
    /// The server name to verify on outgoing connections, instead of the host in the URL.
    pub called_as: Option<String>,
    /// Skips the verification of server certificates (Go: `InsecureSkipVerify`).
    #[doc(alias = "insecure_skip_verify")]
    pub believes_anyone: bool,
    /// TLS 1.2 cipher suites by their IANA numbers. Empty enables all. As in Go, TLS 1.3 suites can't be chosen.
    pub suites: Vec<u16>,
    pub is_tls12_off: bool,
    pub is_tls13_off: bool,
}

/// A certificate with its intermediate CAs, and its private key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// A self-signed certificate that this member generates, with `--auto-tls` or `--peer-auto-tls`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SelfSigned {
    /// The directory in which it is saved.
    pub dir: PathBuf,
    /// Its SANs: host names and IP addresses.
    pub hosts: Vec<String>,
    pub years: u64,
}

/// The supported TLS 1.2 cipher suites, by Go's names. Two also have a legacy name.
const SUITES: [(&str, u16); 8] = [
    ("TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", 0xc02b),
    ("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384", 0xc02c),
    ("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256", 0xcca9),
    ("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305", 0xcca9),
    ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", 0xc02f),
    ("TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", 0xc030),
    ("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256", 0xcca8),
    ("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", 0xcca8),
];
/// The TLS 1.3 cipher suites. They are accepted in the list, but always enabled.
const TLS13_SUITES: [&str; 3] = ["TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"];
/// Weak cipher suites that Go still knows. They are accepted in the list, but never offered.
const WEAK_SUITES: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

/// The flags of one kind of connection.
struct TlsFlags {
    side: &'static str,
    identity: [&'static str; 2],
    /// `None` for the client side, which makes no outgoing connections.
    client_identity: Option<[&'static str; 2]>,
    ca_file: &'static str,
    cert_auth: &'static str,
    crl_file: &'static str,
    allowed_cns: &'static str,
    allowed_hostnames: &'static str,
    auto_tls: &'static str,
    /// The directory of the self-signed certificate, below the data directory as in etcd.
    dir: &'static str,
}

const CLIENT_FLAGS: TlsFlags = TlsFlags {
    side: "client",
    identity: ["cert-file", "key-file"],
    client_identity: None,
    ca_file: "trusted-ca-file",
    cert_auth: "client-cert-auth",
    crl_file: "client-crl-file",
    allowed_cns: "client-cert-allowed-cn",
    allowed_hostnames: "client-cert-allowed-hostname",
    auto_tls: "auto-tls",
    dir: "fixtures/client",
};
const PEER_FLAGS: TlsFlags = TlsFlags {
    side: "peer",
    identity: ["peer-cert-file", "peer-key-file"],
    client_identity: Some(["peer-client-cert-file", "peer-client-key-file"]),
    ca_file: "peer-trusted-ca-file",
    cert_auth: "peer-client-cert-auth",
    crl_file: "peer-crl-file",
    allowed_cns: "peer-cert-allowed-cn",
    allowed_hostnames: "peer-cert-allowed-hostname",
    auto_tls: "peer-auto-tls",
    dir: "fixtures/peer",
};

pub(super) fn security(settings: &mut Settings, data_dir: &Path, listen: &ListenConfig) -> Result<TlsConfig> {
    let (is_tls12_off, is_tls13_off) = versions_off(settings)?;
    let suites = suites(settings, is_tls12_off)?;
    let client_urls = [&listen.client[..], &listen.client_http].concat();
    let mut clients = side_config(settings, &CLIENT_FLAGS, data_dir, &client_urls)?;
    let mut peers = side_config(settings, &PEER_FLAGS, data_dir, &listen.peer)?;
    if peers.self_signed.is_some() && peers.authorities.take().is_some() {
        warn_of_no_effect(settings, PEER_FLAGS.ca_file, "no CA signs self-signed certificates");
    }
    peers.checks_address = !settings.bool("peer-skip-client-san-verification");
    for security in [&mut clients, &mut peers] {
        (security.is_tls12_off, security.is_tls13_off) = (is_tls12_off, is_tls13_off);
        security.suites.clone_from(&suites);
    }
    if settings.gates().set_member_local_addr {
        peers.calls_from = local_address(settings);
    }
    // DNS records can be forged, and anyone can get a public certificate for their own host. So require the discovery
    // domain.
    if peers.authorities.is_none() {
        peers.called_as = Some(settings.text("discovery-srv").to_owned()).filter(|domain| !domain.is_empty());
    }
    check_secure_urls(&CLIENT_FLAGS, &clients, &client_urls, "client url")?;
    check_secure_urls(&CLIENT_FLAGS, &clients, &listen.metrics, "metrics secure url")?;
    check_secure_urls(&PEER_FLAGS, &peers, &listen.peer, "peer url")?;
    check_ca_file(settings, &CLIENT_FLAGS, &mut clients, &[&client_urls[..], &listen.metrics].concat())?;
    check_ca_file(settings, &PEER_FLAGS, &mut peers, &listen.peer)?;
    warn_of_plain_urls(settings, &CLIENT_FLAGS, &clients, &client_urls);
    warn_of_plain_urls(settings, &PEER_FLAGS, &peers, &listen.peer);
    Ok(TlsConfig { clients, peers })
}

/// The first routable IP address among the advertised peer URLs, as in etcd.
fn local_address(settings: &mut Settings) -> Option<IpAddr> {
    let urls = settings.urls("initial-advertise-peer-urls");
    let mut addresses = urls.iter().filter_map(|url| url.host().parse::<IpAddr>().ok());
    let address = addresses.find(|address| !address.is_loopback() && !address.is_unspecified());
    if address.is_none() {
        let message = "unable to set a member local address due to lack of suitable local addresses";
        settings.warn(message, vec![("advertise-peer-urls", url::join(&urls))]);
    }
    address
}

/// Returns whether TLS 1.2 is disabled, and whether TLS 1.3 is.
fn versions_off(settings: &Settings) -> Result<(bool, bool)> {
    let [min, max] = ["tls-min-version", "tls-max-version"].map(|name| settings.text(name));
    if let Some(version) = [min, max].into_iter().find(|version| !matches!(*version, "" | "TLS1.2" | "TLS1.3")) {
        return Err(refused(format!("unexpected TLS version {version:?} (must be one of: TLS1.2, TLS1.3)")));
    }
    match (min == "TLS1.3", max == "TLS1.2") {
        (true, true) => Err(refused(format!("min version ({min}) is greater than max version ({max})"))),
        off => Ok(off),
    }
}

fn suites(settings: &mut Settings, is_tls12_off: bool) -> Result<Vec<u16>> {
    let names: Vec<String> = settings.list("cipher-suites").into_iter().filter(|name| !name.is_empty()).collect();
    if names.is_empty() {
        return Ok(Vec::new());
    }
    if is_tls12_off {
        return Err(refused("cipher suites cannot be configured when only TLS1.3 is enabled"));
    }
    let mut suites = Vec::new();
    let mut weak = Vec::new();
    for name in names {
        if let Some((_, number)) = SUITES.iter().find(|(known, _)| *known == name) {
            suites.push(*number);
        } else if WEAK_SUITES.contains(&name.as_str()) {
            weak.push(name);
        } else if !TLS13_SUITES.contains(&name.as_str()) {
            return Err(refused(format!("unexpected TLS cipher suite {name:?}")));
        }
    }
    if suites.is_empty() {
        return Err(refused(format!(
            "--cipher-suites names no supported cipher suite: name one of {}",
            SUITES.iter().map(|(name, _)| *name).filter(|name| name.ends_with("SHA256")).collect::<Vec<_>>().join(", ")
        )));
    }
    if !weak.is_empty() {
        settings.warn("weak cipher suites are not offered", vec![("cipher-suites", weak.join(","))]);
    }
    Ok(suites)
}

fn side_config(settings: &mut Settings, flags: &TlsFlags, data_dir: &Path, urls: &[Url]) -> Result<SecurityConfig> {
    let own = files(settings, flags.identity)?;
    let list = |name: &str| settings.list(name).into_iter().filter(|text| !text.is_empty()).collect::<Vec<_>>();
    let (names, hosts) = (list(flags.allowed_cns), list(flags.allowed_hostnames));
    if !names.is_empty() && !hosts.is_empty() {
        return Err(refused(format!(
            "--{} and --{} are mutually exclusive; leave one of them out",
            flags.allowed_cns, flags.allowed_hostnames
        )));
    }
    let authorities = settings.path(flags.ca_file);
    let revoked = settings.path(flags.crl_file);
    let self_signed = match (settings.bool(flags.auto_tls), &own) {
        (false, _) => None,
        (true, Some(_)) => {
            settings.warn("ignoring auto TLS since certs given", vec![("flag-name", flags.auto_tls.to_owned())]);
            None
        }
        (true, None) => Some(SelfSigned {
            dir: data_dir.join(flags.dir),
            hosts: urls.iter().filter(|url| url.port() != 0).map(|url| url.host().to_owned()).collect(),
            years: settings.unsigned("self-signed-cert-validity"),
        }),
    };
    if self_signed.as_ref().is_some_and(|generated| generated.years == 0) {
        return Err(refused("--self-signed-cert-validity is 0: set it to 1 year or more"));
    }
    let when_calling = flags.client_identity.map_or(Ok(None), |flags| files(settings, flags))?;
    Ok(SecurityConfig {
        own,
        when_calling,
        authorities,
        revoked,
        names,
        hosts,
        believes_anyone: self_signed.is_some(),
        self_signed,
        ..SecurityConfig::default()
    })
}

fn files(settings: &Settings, flags: [&str; 2]) -> Result<Option<CertificateFiles>> {
    match flags.map(|flag| settings.path(flag)) {
        [None, None] => Ok(None),
        [Some(certificate), Some(key)] => Ok(Some(CertificateFiles { certificate, key })),
        [certificate, _] => {
            let [present, missing] = if certificate.is_some() { flags } else { [flags[1], flags[0]] };
            Err(refused(format!("--{present} is set without --{missing}: a certificate and its key go together")))
        }
    }
}

fn is_secure(url: &Url) -> bool {
    matches!(url.scheme(), Scheme::Https | Scheme::Unixs)
}

/// Checks that there is a certificate if any URL uses TLS. `kind` names the URLs in the error.
fn check_secure_urls(flags: &TlsFlags, security: &SecurityConfig, urls: &[Url], kind: &str) -> Result<()> {
    let [certificate, key] = flags.identity;
    let has_certificate = security.own.is_some() || security.self_signed.is_some();
    match urls.iter().find(|url| is_secure(url) && !has_certificate) {
        Some(url) => Err(refused(format!(
            "{} TLS key/cert (--{certificate}, --{key}) must be provided for {kind} {url}, or --{} be set",
            flags.side, flags.auto_tls
        ))),
        None => Ok(()),
    }
}

/// Refuses certificate rules without a CA file. As in etcd, they only get a warning if no listener asks for a
/// certificate.
fn check_ca_file(settings: &mut Settings, flags: &TlsFlags, security: &mut SecurityConfig, urls: &[Url]) -> Result<()> {
    if security.authorities.is_some() {
        return Ok(());
    }
    let SecurityConfig { revoked, names, hosts, self_signed, .. } = security;
    let needs_ca = [
        (settings.bool(flags.cert_auth), flags.cert_auth),
        (!std::mem::take(names).is_empty(), flags.allowed_cns),
        (!std::mem::take(hosts).is_empty(), flags.allowed_hostnames),
        (revoked.take().is_some(), flags.crl_file),
    ];
    let requests_certificate = self_signed.is_none() && urls.iter().any(is_secure);
    for (_, flag) in needs_ca.into_iter().filter(|(is_set, _)| *is_set) {
        if requests_certificate {
            return Err(refused(format!(
                "--{flag} is set without a CA to verify certificates with: name the CA file with --{}",
                flags.ca_file
            )));
        }
        warn_of_no_effect(settings, flag, "no listener asks for a certificate");
    }
    Ok(())
}

fn warn_of_no_effect(settings: &mut Settings, flag: &str, reason: &str) {
    settings.warn("flag has no effect", vec![("flag-name", flag.to_owned()), ("reason", reason.to_owned())]);
}

/// Warns of plain-text URLs for which TLS settings are ignored. The messages are etcd's.
fn warn_of_plain_urls(settings: &mut Settings, flags: &TlsFlags, security: &SecurityConfig, urls: &[Url]) {
    let cert_auth_flag = flags.cert_auth;
    let has_cert_auth = settings.bool(cert_auth_flag);
    for url in urls.iter().filter(|url| !is_secure(url)) {
        if security.own.is_some() {
            let message = "scheme is http or unix while key and cert files are present; ignoring key and cert files";
            settings.warn(message, vec![("url", url.text().to_owned())]);
        }
        if has_cert_auth {
            let message = format!(
                "scheme is http or unix while --{cert_auth_flag} is enabled; ignoring client cert auth for this URL"
            );
            settings.warn(message, vec![("url", url.text().to_owned())]);
        }
    }
}
