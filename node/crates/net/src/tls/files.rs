//! The files that the flags name: certificates, keys, CAs and CRLs. Every error and warning names its file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kuorum_base::files;
use kuorum_config::{CertificateFiles, SecurityConfig};
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;

use super::pem::{Block, Pem};
use super::revoked::Revoked;
use super::{Certificate, PrivateKey};

const CERTIFICATE: &str = "CERTIFICATE";

/// The bytes of all files that a configuration names.
#[derive(PartialEq, Eq)]
pub(super) struct Contents(BTreeMap<PathBuf, Vec<u8>>);

/// Messages about parts of files that are skipped. They are logged once the files are in use.
pub(super) type Warnings = Vec<String>;

/// The effect of a certificate in a CA file that can't be parsed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Unparsable {
    /// The file is refused. This applies to a member's listeners, as in etcd.
    Refused,
    /// For outgoing connections only. Their file is often a bundle of public CAs, and old bundles have a negative serial number.
    Skipped,
}

/// A certificate chain with its key.
#[derive(Clone)]
pub(super) struct Identity {
    pub(super) leaf: Certificate,
    pub(super) certified: Arc<CertifiedKey>,
}

impl Contents {
    /// # Errors
    /// A message about the first file that can't be read.
    pub(super) fn read(rules: &SecurityConfig) -> Result<Contents, String> {
        let pairs = [&rules.own, &rules.when_calling].into_iter().flatten();
        let paths = pairs.flat_map(|files| [&files.certificate, &files.key]);
        let paths = paths.chain(&rules.authorities).chain(&rules.revoked);
        paths.map(|path| Ok((path.clone(), read(path)?))).collect::<Result<_, String>>().map(Contents)
    }

    fn of(&self, path: &Path) -> &[u8] {
        self.0.get(path).expect("all files that the configuration names were read")
    }

    /// Refuses a file that ends inside a PEM block, unless it did so before. It may be half written and lack CAs.
    pub(super) fn check_whole(&self, before: &Contents) -> Result<(), String> {
        let is_cut = |file: &[u8]| Pem::parse(file).is_ok_and(|pem| pem.is_cut);
        match self.0.iter().find(|(path, file)| is_cut(file) && !is_cut(before.of(path))) {
            Some((path, _)) => Err(named(path, "its last block has no END line; the file was cut short")),
            None => Ok(()),
        }
    }

    /// # Errors
    /// When a file can't be used, or the two don't belong together.
    pub(super) fn identity(&self, files: &CertificateFiles, warnings: &mut Warnings) -> Result<Identity, String> {
        Identity::parse(files, self.of(&files.certificate), self.of(&files.key), warnings)
    }

    /// The certificates of a CA file.
    ///
    /// # Errors
    /// When it has none that can be parsed, or `unparsable` refuses one.
    pub(super) fn authorities(
        &self,
        path: &Path,
        unparsable: Unparsable,
        warnings: &mut Warnings,
    ) -> Result<Vec<Certificate>, String> {
        let pem = Pem::parse(self.of(path)).map_err(|words| named(path, &words))?;
        let mut warn = |words: &str| warnings.push(named(path, words));
        pem.damaged.iter().for_each(|damage| warn(damage));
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
            return Err(named(path, &flaws.into_iter().next().unwrap_or_else(|| pem.lacks("certificate"))));
        }
        flaws.iter().for_each(|flaw| warn(flaw));
        Ok(certificates)
    }

    /// # Errors
    /// When the file holds no CRL, or a corrupt one.
    pub(super) fn revoked(&self, path: &Path) -> Result<Revoked, String> {
        Revoked::parse(self.of(path)).map_err(|words| named(path, &words))
    }
}

impl Identity {
    /// Parses the contents of a certificate file and a key file. `files` names them in messages.
    pub(super) fn parse(
        files: &CertificateFiles,
        chain: &[u8],
        key: &[u8],
        warnings: &mut Warnings,
    ) -> Result<Identity, String> {
        let of_chain = |words: &str| named(&files.certificate, words);
        let pem = Pem::parse(chain).map_err(|words| of_chain(&words))?;
        let blocks: Vec<&Block> = pem.blocks.iter().filter(|block| block.label == CERTIFICATE).collect();
        let (first, others) = blocks.split_first().ok_or_else(|| of_chain(&pem.lacks("certificate")))?;
        let leaf = Certificate::parse(&first.der).map_err(|flaw| of_chain(&unusable(first, &flaw)))?;
        if let Some(flaw) = leaf.key.flaw() {
            return Err(of_chain(&format!("the certificate at line {} has {flaw}", first.line)));
        }
        let key = PrivateKey::from_pem(key).map_err(|words| named(&files.key, &words))?;
        if !key.belongs_to(&leaf) {
            // A corrupt leaf may have been skipped, so that its CA's certificate came first.
            return Err(pem.damaged.first().map(|damage| of_chain(damage)).unwrap_or_else(|| {
                format!(
                    "the key in {} is not that of the first certificate in {}; name files that belong together",
                    files.key.display(),
                    files.certificate.display()
                )
            }));
        }
        warnings.extend(pem.damaged.iter().map(|damage| of_chain(damage)));
        for block in others {
            warnings.extend(Certificate::parse(&block.der).err().map(|flaw| of_chain(&unusable(block, &flaw))));
        }
        let chain = blocks.iter().map(|block| CertificateDer::from(block.der.clone())).collect();
        Ok(Identity { leaf, certified: Arc::new(CertifiedKey::new(chain, key.into_signer())) })
    }
}

fn unusable(block: &Block, flaw: &str) -> String {
    format!("the certificate at line {} can't be used: {flaw}; replace it", block.line)
}

fn named(path: &Path, words: &str) -> String {
    format!("{}: {words}", path.display())
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    files::named::read(path).map_err(|error| named(path, &format!("{error}; name a readable file")))
}
