//! The reasons for a failed handshake, as log messages and as TLS alerts for the other side.

use std::sync::Arc;
use std::{fmt, io};

use rustls::{AlertDescription, CertificateError, Error, OtherError, PeerIncompatible};

/// The refusal of the other side's certificate. The message calls that side "it".
#[derive(Clone)]
pub(super) struct TlsRefusal {
    alert: Alert,
    message: String,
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
        Self { alert, message: message.into() }
    }

    pub(super) fn bad(message: impl Into<String>) -> Self {
        Self::new(Alert::BadCertificate, message)
    }

    pub(super) fn unknown_issuer(issuer: &str) -> Self {
        let message = format!(
            "no trusted CA has signed its certificate: its chain ends at the issuer {issuer:?}, which is not a trusted \
             CA"
        );
        Self::new(Alert::UnknownCa, message)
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

/// Replaces an error of rustls, which prints most causes as Rust identifiers, by a readable one. Other errors pass
/// unchanged.
pub fn explain(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(reason) => io::Error::new(error.kind(), message(reason)),
        None => error,
    }
}

/// The readable reason, if TLS has caused this error, and not the network. It may have passed [`explain`].
pub fn failure_in(error: &anyhow::Error) -> Option<String> {
    let error = error.chain().find_map(|cause| cause.downcast_ref::<io::Error>())?;
    if error.kind() != io::ErrorKind::InvalidData {
        return None;
    }
    Some(error.get_ref().and_then(|inner| inner.downcast_ref()).map_or_else(|| error.to_string(), message))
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
