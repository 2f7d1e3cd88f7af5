//! Path building and validation by the rules of Go's crypto/x509.
//!
//! A leaf is accepted if it is in the CA file itself, or if any path leads from it to a certificate of that file and
//! passes every check. Such a root is checked like any other signer, except for its own signature. The other
//! certificates of a handshake are only candidates: their order does not matter, and unused ones are ignored.

use std::collections::HashMap;

use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::der::oid::db::rfc5280;

use super::refusal::{Alert, TlsRefusal};
use super::signature::Algorithm;
use super::{Certificate, policies};

/// The most issuers that are tried for one leaf (Go: maxChainSignatureChecks).
const CANDIDATES_MAX: usize = 100;
/// The most comparisons of a name with a name constraint for one leaf. They take about ten milliseconds.
const COMPARISONS_MAX: usize = 1_000_000;

/// The side of a connection that presents a certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum TlsSide {
    Client,
    Server,
}

/// Certificates by their subject.
#[derive(Default, Debug)]
pub(super) struct CertificatePool(HashMap<Vec<u8>, Vec<Certificate>>);

impl FromIterator<Certificate> for CertificatePool {
    fn from_iter<I: IntoIterator<Item = Certificate>>(certificates: I) -> Self {
        let mut pool = Self::default();
        for certificate in certificates {
            if !pool.contains(&certificate) {
                pool.0.entry(certificate.subject.der.clone()).or_default().push(certificate);
            }
        }
        pool
    }
}

impl CertificatePool {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Certificate> {
        self.0.values().flatten()
    }

    fn contains(&self, certificate: &Certificate) -> bool {
        self.0.get(&certificate.subject.der).into_iter().flatten().any(|known| known.signature == certificate.signature)
    }

    /// The certificates whose subject is the child's issuer. Those with a matching key id come first.
    pub(super) fn issuers_of(&self, child: &Certificate) -> Vec<&Certificate> {
        let wanted = &child.extensions.issuer_key_id;
        let mut issuers: Vec<_> = self.0.get(&child.issuer.der).into_iter().flatten().collect();
        issuers.sort_by_key(|issuer| {
            let id = &issuer.extensions.key_id;
            (id != wanted, !id.is_empty() && !wanted.is_empty())
        });
        issuers
    }
}

/// A search for one valid path.
pub(super) struct PathBuilder<'a> {
    roots: &'a CertificatePool,
    intermediates: &'a CertificatePool,
    side: TlsSide,
    now_unix_s: i64,
    candidates: usize,
    comparisons: usize,
    /// The attempt that got furthest. Its error is reported if no path is valid.
    furthest: Option<FailedAttempt>,
}

struct FailedAttempt {
    stage: FailureStage,
    refusal: TlsRefusal,
}

/// The point at which an attempt failed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FailureStage {
    Issuer,
    Signature,
    Signer,
    Path,
}

impl<'a> PathBuilder<'a> {
    pub(super) fn new(
        roots: &'a CertificatePool,
        intermediates: &'a CertificatePool,
        side: TlsSide,
        now_unix_s: i64,
    ) -> Self {
        PathBuilder { roots, intermediates, side, now_unix_s, candidates: 0, comparisons: 0, furthest: None }
    }

    /// Looks for a valid path from the leaf to a root.
    pub(super) fn verify(mut self, leaf: &'a Certificate) -> Result<(), TlsRefusal> {
        check_certificate(leaf, "its certificate", self.now_unix_s)?;
        if self.roots.contains(leaf) {
            return self.check_path(&[leaf]);
        }
        if self.extend(&mut vec![leaf]) {
            return Ok(());
        }
        Err(self.furthest.map_or_else(|| TlsRefusal::unknown_issuer(&leaf.issuer.text), |attempt| attempt.refusal))
    }

    /// Tries every issuer of the path's last certificate, roots first. Returns whether a valid path was found.
    fn extend(&mut self, path: &mut Vec<&'a Certificate>) -> bool {
        let child = path[path.len() - 1];
        let (roots, intermediates) = (self.roots.issuers_of(child), self.intermediates.issuers_of(child));
        let roots = roots.into_iter().map(|issuer| (issuer, SignerRole::Root));
        for (issuer, role) in roots.chain(intermediates.into_iter().map(|issuer| (issuer, SignerRole::Intermediate))) {
            self.candidates += 1;
            if self.candidates > CANDIDATES_MAX {
                let message = format!("no valid chain was found among the first {CANDIDATES_MAX} possible issuers");
                return self.fail(FailureStage::Path, TlsRefusal::bad(message));
            }
            if path.iter().any(|known| is_same_subject(known, issuer)) {
                continue;
            }
            let checked = check_signature(path, issuer).map_err(|refusal| (FailureStage::Signature, refusal));
            let checked = checked.and_then(|()| {
                check_signer(issuer, role, path.len() - 1, self.now_unix_s)
                    .map_err(|refusal| (FailureStage::Signer, refusal))
            });
            path.push(issuer);
            let is_valid = match (checked, role) {
                (Err((stage, refusal)), _) => self.fail(stage, refusal),
                (Ok(()), SignerRole::Intermediate) => self.extend(path),
                (Ok(()), SignerRole::Root) => match self.check_path(path) {
                    Ok(()) => true,
                    Err(refusal) => self.fail(FailureStage::Path, refusal),
                },
            };
            path.pop();
            if is_valid {
                return true;
            }
        }
        self.fail(FailureStage::Issuer, TlsRefusal::unknown_issuer(&child.issuer.text))
    }

    /// Records why an attempt failed. Returns false.
    fn fail(&mut self, stage: FailureStage, refusal: TlsRefusal) -> bool {
        if self.furthest.as_ref().is_none_or(|furthest| stage > furthest.stage) {
            self.furthest = Some(FailedAttempt { stage, refusal });
        }
        false
    }

    /// Checks the rules that span a whole path: extended key usage, policies and name constraints.
    fn check_path(&mut self, path: &[&Certificate]) -> Result<(), TlsRefusal> {
        let (usage, holders): (ObjectIdentifier, _) = match self.side {
            TlsSide::Client => (rfc5280::ID_KP_CLIENT_AUTH, "clients (extended key usage lacks clientAuth)"),
            TlsSide::Server => (rfc5280::ID_KP_SERVER_AUTH, "servers (extended key usage lacks serverAuth)"),
        };
        if let Some(at) = path.iter().position(|certificate| !certificate.extensions.allows(usage)) {
            return Err(TlsRefusal::bad(format!("{} is not valid for {holders}", describe_last(&path[..=at]))));
        }
        if !policies::are_valid(path) {
            return Err(TlsRefusal::bad(
                "its chain requires a certificate policy, and has none that is valid throughout",
            ));
        }
        for (at, ca) in path.iter().enumerate() {
            let Some(constraints) = &ca.extensions.name_constraints else { continue };
            for below in &path[..at] {
                self.comparisons += constraints.count().max(1) * below.names().count();
                if self.comparisons > COMPARISONS_MAX {
                    return Err(TlsRefusal::bad("its chain has too many names and name constraints to compare"));
                }
                if let Some(name) = constraints.first_violation(below.names()) {
                    let ca = describe_signer(ca);
                    return Err(TlsRefusal::bad(format!("the name constraints of {ca} do not allow the name {name}")));
                }
            }
        }
        Ok(())
    }
}

/// The role of a signer in a path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SignerRole {
    Intermediate,
    Root,
}

/// Returns true if two certificates represent the same CA, as cross-signed ones do. A path has each CA once.
fn is_same_subject(one: &Certificate, other: &Certificate) -> bool {
    one.subject.der == other.subject.der && one.key_der == other.key_der && one.names() == other.names()
}

/// Checks critical extensions and the validity period, as for every certificate of a path. The error calls it `name`.
pub(super) fn check_certificate(certificate: &Certificate, name: &str, now_unix_s: i64) -> Result<(), TlsRefusal> {
    if let Some(extension) = &certificate.extensions.unhandled {
        return Err(TlsRefusal::bad(format!("{name} has an unhandled critical {extension}")));
    }
    let message = match certificate.validity {
        [from, _] if now_unix_s < from => {
            format!(
                "{name} is not valid yet; its validity begins at {}, so compare the clocks",
                certificate.not_before()
            )
        }
        [_, until] if now_unix_s > until => format!("{name} has expired; it ended at {}", certificate.not_after()),
        _ => return Ok(()),
    };
    Err(TlsRefusal::new(Alert::Expired, message))
}

/// Checks that `issuer` has signed the path's last certificate.
fn check_signature(path: &[&Certificate], issuer: &Certificate) -> Result<(), TlsRefusal> {
    let signature = &path[path.len() - 1].signature;
    if issuer.key.verifies(signature.algorithm, &signature.message, &signature.bytes) {
        return Ok(());
    }
    let message = match (signature.algorithm, issuer.key.flaw()) {
        (Algorithm::Refused(algorithm), _) => format!("{} is signed with {algorithm}", describe_last(path)),
        (_, Some(flaw)) => format!("{} has {flaw}", describe_signer(issuer)),
        (_, None) => {
            return Err(TlsRefusal::untrusted(format!(
                "no trusted CA has signed {}: a CA has the issuer's name {:?}, but another key",
                describe_last(path),
                issuer.subject.text
            )));
        }
    };
    Err(TlsRefusal::new(Alert::UnknownCa, message))
}

/// Checks that a certificate may sign another, with `cas_below` intermediate CAs below it.
fn check_signer(issuer: &Certificate, role: SignerRole, cas_below: usize, now_unix_s: i64) -> Result<(), TlsRefusal> {
    let (name, extensions) = (describe_signer(issuer), &issuer.extensions);
    // Versions 1 and 2 have no basic constraints. They count as a CA only in the CA file.
    let is_old_root = role == SignerRole::Root && !issuer.is_version_3;
    let flaw = if !extensions.is_ca.unwrap_or(is_old_root) {
        "is not a CA (its basic constraints lack CA:TRUE)".to_owned()
    } else if extensions.lacks_cert_sign {
        "may not sign certificates (its key usage lacks keyCertSign)".to_owned()
    } else if let Some(length) = extensions.path_length.filter(|length| cas_below as u64 > *length) {
        format!("allows {length} intermediate CAs below it (path length), and the chain has {cas_below}")
    } else {
        return check_certificate(issuer, &name, now_unix_s);
    };
    Err(TlsRefusal::new(Alert::UnknownCa, format!("{name} {flaw}")))
}

/// Names the last certificate of a path in a refusal.
fn describe_last(path: &[&Certificate]) -> String {
    match path {
        [_, .., last] => describe_signer(last),
        _ => "its certificate".to_owned(),
    }
}

fn describe_signer(certificate: &Certificate) -> String {
    format!("the signer {:?}", certificate.subject.text)
}
