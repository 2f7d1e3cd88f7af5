//! The reasons for a failed handshake, as log messages and as TLS alerts for the other side.

use std::sync::Arc;
use std::{fmt, io};

use rustls::{AlertDescription, CertificateError, Error, OtherError, PeerIncompatible};

/// The refusal of the other side's certificate. The message calls that side "it".
#[derive(Clone)]
pub(super) struct TlsRefusal {
    alert: Alert,
    message: String,
    /// True if another CA file could make the certificate valid.
    is_untrusted: bool,
}

/// The alerts that Go sends for a certificate.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Alert {
    UnknownCa,
    Expired,
    Revoked,
    BadCertificate,
}

impl TlsRefusal {
    pub(super) fn new(alert: Alert, message: impl Into<String>) -> Self {
        Self { alert, message: message.into(), is_untrusted: false }
    }

    /// Refuses a certificate that no trusted CA has signed.
    pub(super) fn untrusted(message: impl Into<String>) -> Self {
        Self { is_untrusted: true, ..Self::new(Alert::UnknownCa, message) }
    }

    pub(super) fn bad(message: impl Into<String>) -> Self {
        Self::new(Alert::BadCertificate, message)
    }

    pub(super) fn unknown_issuer(issuer: &str) -> Self {
        let message = format!(
            "no trusted CA has signed its certificate: its chain ends at the issuer {issuer:?}, which is not a trusted \
             CA"
        );
        Self::untrusted(message)
    }

    /// An error for which rustls sends the right alert. It cannot carry the message.
    pub(super) fn as_alert(&self) -> Error {
        Error::InvalidCertificate(match self.alert {
            Alert::UnknownCa => CertificateError::UnknownIssuer,
            Alert::Expired => CertificateError::Expired,
            Alert::Revoked => CertificateError::Revoked,
            Alert::BadCertificate => CertificateError::BadEncoding,
        })
    }

    /// An error that carries the message to [`explain`]. rustls sends the alert "unknown certificate" for it.
    pub(super) fn into_error(self) -> Error {
        Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(self))))
    }
}

impl fmt::Display for TlsRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

// rustls displays a foreign error by its `Debug`.
impl fmt::Debug for TlsRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for TlsRefusal {}

/// An error of rustls that prints as a readable message.
#[derive(Debug)]
struct Explained(Error);

impl fmt::Display for Explained {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&message(&self.0))
    }
}

impl std::error::Error for Explained {}

/// The cause of a client's failed handshake, as far as it decides the next step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HandshakeFailure {
    /// No CA that the client trusts has signed the server's certificate.
    ServerUntrusted,
    /// The server requires a client certificate, and got none.
    ClientCertificateMissing,
    /// By the server's clock, the client's certificate or one of its CAs has expired, or is not valid yet.
    ClientCertificateExpired,
    /// The server finds no valid chain from the client's certificate to a CA that it trusts.
    ClientUntrusted,
    Other,
}

impl HandshakeFailure {
    /// Finds the cause in an error, which may have passed [`explain`].
    pub fn of(error: &anyhow::Error) -> Self {
        match error.chain().find_map(|cause| rustls_error(cause.downcast_ref::<io::Error>()?)) {
            Some(Error::InvalidCertificate(CertificateError::Other(other)))
                if other.0.downcast_ref::<TlsRefusal>().is_some_and(|refusal| refusal.is_untrusted) =>
            {
                Self::ServerUntrusted
            }
            Some(Error::AlertReceived(AlertDescription::CertificateRequired)) => Self::ClientCertificateMissing,
            Some(Error::AlertReceived(AlertDescription::CertificateExpired)) => Self::ClientCertificateExpired,
            Some(Error::AlertReceived(AlertDescription::UnknownCA)) => Self::ClientUntrusted,
            _ => Self::Other,
        }
    }
}

/// The refusal of a certificate that has ended a client's handshake, with its reason.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CertificateRefusal {
    ByClient(String),
    ByServer(String),
}

impl CertificateRefusal {
    /// Finds the refusal in an error, which may have passed [`explain`]. Returns `None` for an error of another kind.
    pub fn of(error: &anyhow::Error) -> Option<Self> {
        match error.chain().find_map(|cause| rustls_error(cause.downcast_ref::<io::Error>()?))? {
            refusal @ Error::InvalidCertificate(_) => Some(Self::ByClient(message(refusal))),
            Error::AlertReceived(alert) => Some(Self::ByServer(alert_message(*alert))),
            _ => None,
        }
    }
}

/// Returns the error of rustls inside an I/O error, which may have passed [`explain`].
fn rustls_error(error: &io::Error) -> Option<&Error> {
    let inner = error.get_ref()?;
    inner.downcast_ref::<Error>().or_else(|| inner.downcast_ref::<Explained>().map(|explained| &explained.0))
}

/// Replaces an error of rustls, which prints most causes as Rust identifiers, by a readable one. Other errors pass
/// unchanged.
pub fn explain(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(reason) => io::Error::new(error.kind(), Explained(reason.clone())),
        None => error,
    }
}

/// The readable reason, if TLS has caused this error, and not the network. It may have passed [`explain`].
pub fn failure_in(error: &anyhow::Error) -> Option<String> {
    let error = error.chain().find_map(|cause| cause.downcast_ref::<io::Error>())?;
    if error.kind() != io::ErrorKind::InvalidData {
        return None;
    }
    Some(rustls_error(error).map_or_else(|| error.to_string(), message))
}

/// Returns true if a handshake has failed because no trusted CA has signed the other side's certificate.
pub fn is_unknown_ca(error: &io::Error) -> bool {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => true,
        Some(Error::InvalidCertificate(CertificateError::Other(other))) => {
            other.0.downcast_ref::<TlsRefusal>().is_some_and(|refusal| refusal.alert == Alert::UnknownCa)
        }
        _ => false,
    }
}

fn message(error: &Error) -> String {
    match error {
        Error::NoCertificatesPresented => "it presents no certificate, but one is required".to_owned(),
        Error::AlertReceived(alert) => {
            format!("it refuses our certificate or TLS settings: {}", alert_message(*alert))
        }
        Error::InvalidCertificate(CertificateError::Other(refusal)) => refusal.to_string(),
        Error::InvalidCertificate(reason) => format!("its certificate is refused: {}", variant_words(reason)),
        Error::PeerIncompatible(
            PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls12NotOfferedOrEnabled
            | PeerIncompatible::SupportedVersionsExtensionRequired
            | PeerIncompatible::SignatureAlgorithmsExtensionRequired
            | PeerIncompatible::ServerDoesNotSupportTls12Or13
            | PeerIncompatible::ServerTlsVersionIsDisabledByOurConfig,
        ) => "it offers no TLS version that is allowed; see --tls-min-version and --tls-max-version".to_owned(),
        Error::PeerIncompatible(PeerIncompatible::NoKxGroupsInCommon | PeerIncompatible::NoCipherSuitesInCommon) => {
            "it offers no cipher suite that is allowed, or no key exchange with X25519MLKEM768, X25519, P-256 or P-384"
                .to_owned()
        }
        Error::PeerIncompatible(reason) => format!("its TLS settings are incompatible: {}", variant_words(reason)),
        Error::PeerMisbehaved(reason) => format!("it breaks the TLS protocol: {}", variant_words(reason)),
        Error::InvalidMessage(reason) => format!("it sends something that is not valid TLS: {}", variant_words(reason)),
        Error::InappropriateMessage { .. } | Error::InappropriateHandshakeMessage { .. } => {
            "it sends a TLS message out of order".to_owned()
        }
        other => other.to_string(),
    }
}

/// Go's message for an alert from the other side, which operators search for.
pub fn alert_message(alert: AlertDescription) -> String {
    let message = match alert {
        AlertDescription::UnknownCA => "unknown certificate authority",
        AlertDescription::CertificateExpired => "expired certificate",
        AlertDescription::CertificateRevoked => "revoked certificate",
        AlertDescription::CertificateUnknown => "unknown certificate",
        AlertDescription::BadRecordMac => "bad record MAC",
        AlertDescription::DecodeError => "error decoding message",
        AlertDescription::DecryptError => "error decrypting message",
        AlertDescription::ProtocolVersion => "protocol version not supported",
        AlertDescription::InsufficientSecurity => "insufficient security level",
        other => &variant_words(&other),
    };
    format!("remote error: tls: {message}")
}

/// Splits the name of a variant such as `BadCertificate` into lower-case words, and drops its fields.
fn variant_words(variant: &impl fmt::Debug) -> String {
    let mut message = String::new();
    for character in format!("{variant:?}").chars().take_while(char::is_ascii_alphanumeric) {
        if character.is_ascii_uppercase() && !message.is_empty() {
            message.push(' ');
        }
        message.push(character.to_ascii_lowercase());
    }
    message
}
