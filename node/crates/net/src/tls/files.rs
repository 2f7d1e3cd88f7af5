//! The files that the flags name: certificates, keys, CAs and CRLs. Every error and warning names its file.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Error, Result, anyhow};
use kuorum_base::files;
use kuorum_config::{CertificateFiles, SecurityConfig};
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;

use super::certificate::CertificateError;
use super::crl::CrlSet;
use super::pem::{Pem, PemBlock};
use super::{Certificate, PrivateKey};

const CERTIFICATE: &str = "CERTIFICATE";

/// The bytes of all files that a configuration names.
#[derive(PartialEq, Eq)]
pub(super) struct TlsFiles(BTreeMap<PathBuf, Vec<u8>>);

/// Messages about parts of files that are skipped. They are logged once the files are in use.
pub(super) type TlsWarnings = Vec<String>;

/// The effect of a certificate in a CA file that can't be parsed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Unparsable {
    /// The file is refused. This applies to a member's listeners, as in etcd.
    Refused,
    /// For outgoing connections only. Their file is often a bundle of public CAs, and old bundles have a negative
    /// serial number.
    Skipped,
}

/// A certificate chain with its key.
#[derive(Clone)]
pub(super) struct TlsIdentity {
    pub(super) leaf: Certificate,
    pub(super) certified: Arc<CertifiedKey>,
}

impl TlsFiles {
    pub(super) fn read(settings: &SecurityConfig) -> Result<Self> {
        let pairs = [&settings.own, &settings.when_calling].into_iter().flatten();
        let paths = pairs.flat_map(|files| [&files.certificate, &files.key]);
        let paths = paths.chain(&settings.authorities).chain(&settings.revoked);
        paths.map(|path| Ok((path.clone(), read(path)?))).collect::<Result<_>>().map(TlsFiles)
    }

    fn get(&self, path: &Path) -> &[u8] {
        self.0.get(path).expect("all files that the configuration names were read")
    }

    /// Refuses a file that ends inside a PEM block, unless it did so before. It may be half written and lack CAs.
    pub(super) fn check_not_truncated(&self, before: &Self) -> Result<()> {
        let is_truncated = |file: &[u8]| Pem::parse(file).is_ok_and(|pem| pem.is_truncated);
        match self.0.iter().find(|(path, file)| is_truncated(file) && !is_truncated(before.get(path))) {
            Some((path, _)) => Err(file_error(path, "its last block has no END line; the file is truncated")),
            None => Ok(()),
        }
    }

    /// # Errors
    /// When a file can't be used, or the two don't belong together.
    pub(super) fn identity(&self, files: &CertificateFiles, warnings: &mut TlsWarnings) -> Result<TlsIdentity> {
        TlsIdentity::parse(files, self.get(&files.certificate), self.get(&files.key), warnings)
    }

    /// The certificates of a CA file.
    ///
    /// # Errors
    /// When it has none that can be parsed, or `unparsable` refuses one.
    pub(super) fn ca_certificates(
        &self,
        path: &Path,
        unparsable: Unparsable,
        warnings: &mut TlsWarnings,
    ) -> Result<Vec<Certificate>> {
        let pem = Pem::parse(self.get(path)).map_err(|error| file_error(path, error))?;
        let mut warn = |message: &str| warnings.push(with_path(path, message));
        pem.corrupt.iter().for_each(|problem| warn(&problem.to_string()));
        let mut certificates = Vec::new();
        let mut flaws = Vec::new();
        for block in &pem.blocks {
            match Certificate::parse(&block.der) {
                Ok(certificate) => {
                    if let Some(flaw) = certificate.key.flaw() {
                        warn(&format!("the certificate at line {} has {flaw}", block.line));
                    }
                    certificates.push(certificate);
                }
                Err(flaw) if block.label == CERTIFICATE => flaws.push(unusable(block, &flaw)),
                Err(_) => {
                    warn(&format!("the block {:?} at line {} is not a plain certificate", block.label, block.line))
                }
            }
        }
        if certificates.is_empty() || (unparsable == Unparsable::Refused && !flaws.is_empty()) {
            let flaw = flaws.into_iter().next().unwrap_or_else(|| pem.missing_message("certificate"));
            return Err(file_error(path, flaw));
        }
        flaws.iter().for_each(|flaw| warn(flaw));
        Ok(certificates)
    }

    pub(super) fn crls(&self, path: &Path) -> Result<CrlSet> {
        CrlSet::parse(self.get(path)).map_err(|error| file_error(path, error))
    }
}

impl TlsIdentity {
    /// Parses the contents of a certificate file and a key file. `files` names them in messages.
    pub(super) fn parse(
        files: &CertificateFiles,
        chain: &[u8],
        key: &[u8],
        warnings: &mut TlsWarnings,
    ) -> Result<Self> {
        let chain_file = &files.certificate;
        let pem = Pem::parse(chain).map_err(|error| file_error(chain_file, error))?;
        let blocks: Vec<&PemBlock> = pem.blocks.iter().filter(|block| block.label == CERTIFICATE).collect();
        let (first, others) =
            blocks.split_first().ok_or_else(|| file_error(chain_file, pem.missing_message("certificate")))?;
        let leaf = Certificate::parse(&first.der).map_err(|flaw| file_error(chain_file, unusable(first, &flaw)))?;
        if let Some(flaw) = leaf.key.flaw() {
            return Err(file_error(chain_file, format!("the certificate at line {} has {flaw}", first.line)));
        }
        let key = PrivateKey::from_pem(key).map_err(|error| file_error(&files.key, error))?;
        if !key.matches(&leaf) {
            // A corrupt leaf may have been skipped, so that its CA's certificate came first.
            return Err(pem.corrupt.first().map(|problem| file_error(chain_file, problem)).unwrap_or_else(|| {
                anyhow!(
                    "the key in {} does not match the first certificate in {}; name files that belong together",
                    files.key.display(),
                    files.certificate.display()
                )
            }));
        }
        warnings.extend(pem.corrupt.iter().map(|problem| with_path(chain_file, problem)));
        for block in others {
            warnings
                .extend(Certificate::parse(&block.der).err().map(|flaw| with_path(chain_file, unusable(block, &flaw))));
        }
        let chain = blocks.iter().map(|block| CertificateDer::from(block.der.clone())).collect();
        Ok(Self { leaf, certified: Arc::new(CertifiedKey::new(chain, key.into_signer())) })
    }
}

fn unusable(block: &PemBlock, flaw: &CertificateError) -> String {
    format!("the certificate at line {} can't be used: {flaw}; replace it", block.line)
}

fn file_error(path: &Path, problem: impl Display) -> Error {
    anyhow!(with_path(path, problem))
}

fn with_path(path: &Path, message: impl Display) -> String {
    format!("{}: {message}", path.display())
}

fn read(path: &Path) -> Result<Vec<u8>> {
    files::named::read(path).map_err(|error| file_error(path, format!("{error}; name a readable file")))
}
