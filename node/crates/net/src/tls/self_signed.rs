//! Self-signed certificates for `--auto-tls` and `--peer-auto-tls`. They give encryption, but no authentication.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::{Result, anyhow};
use kuorum_base::warn;
use kuorum_config::{CertificateFiles, SelfSigned};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose};
use time::{Duration, OffsetDateTime};

use super::chain::check_certificate;
use super::files::{TlsIdentity, TlsWarnings};

/// etcd's file names.
const CERTIFICATE_FILE: &str = "cert.pem";
const KEY_FILE: &str = "key.pem";

/// A certificate and its key, in PEM.
pub(super) struct GeneratedCertificate {
    certificate: String,
    key: String,
    /// True if the certificate was loaded from the data directory.
    is_saved: bool,
}

impl GeneratedCertificate {
    /// Loads the saved certificate if it is still valid and usable, or generates a new one.
    ///
    /// # Errors
    /// When a host is not a valid SAN.
    pub(super) fn load_or_generate(settings: &SelfSigned) -> Result<Self> {
        let read = |file| fs::read_to_string(settings.dir.join(file)).ok();
        if let (Some(certificate), Some(key)) = (read(CERTIFICATE_FILE), read(KEY_FILE)) {
            let found = Self { certificate, key, is_saved: true };
            let now_unix_s = OffsetDateTime::now_utc().unix_timestamp();
            if found.identity().is_ok_and(|old| check_certificate(&old.leaf, CERTIFICATE_FILE, now_unix_s).is_ok()) {
                return Ok(found);
            }
        }
        Self::new(settings)
            .map_err(|error| anyhow!("cannot generate a certificate for {}: {error}", settings.hosts.join(", ")))
    }

    fn new(settings: &SelfSigned) -> Result<Self, rcgen::Error> {
        let mut parameters = CertificateParams::new(settings.hosts.clone())?;
        parameters.not_before = OffsetDateTime::now_utc();
        let days = i64::try_from(settings.years).unwrap_or(i64::MAX).saturating_mul(365);
        // On overflow the library's default stays, which is far in the future.
        if let Some(until) = parameters.not_before.checked_add(Duration::seconds(days.saturating_mul(24 * 60 * 60))) {
            parameters.not_after = until;
        }
        parameters.distinguished_name.remove(DnType::CommonName);
        parameters.distinguished_name.push(DnType::OrganizationName, "kuorum");
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate()?;
        let certificate = parameters.self_signed(&key)?;
        Ok(Self { certificate: certificate.pem(), key: key.serialize_pem(), is_saved: false })
    }

    pub(super) fn identity(&self) -> Result<TlsIdentity> {
        let files = CertificateFiles { certificate: CERTIFICATE_FILE.into(), key: KEY_FILE.into() };
        TlsIdentity::parse(&files, self.certificate.as_bytes(), self.key.as_bytes(), &mut TlsWarnings::new())
    }

    /// Saves the certificate and the key in a directory, unless they were loaded from there. An error names the file.
    pub(super) fn save(&self, dir: &Path) -> Result<()> {
        if self.is_saved {
            return Ok(());
        }
        let write = |file: &str, text: &str, mode| {
            let path = dir.join(file);
            let opened = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(&path);
            let outcome = opened.and_then(|mut file| file.write_all(text.as_bytes()));
            outcome
                .map_err(|error| anyhow!("{}: {error}; make the file writable for a new certificate", path.display()))
        };
        fs::create_dir_all(dir).map_err(|error| anyhow!("{}: {error}", dir.display()))?;
        write(KEY_FILE, &self.key, 0o600)?;
        write(CERTIFICATE_FILE, &self.certificate, 0o644)?;
        warn!("automatically generate certificates", path = dir.display().to_string());
        Ok(())
    }
}
