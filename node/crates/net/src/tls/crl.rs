//! Certificate revocation lists (CRL). As in etcd, the file is trusted as it is: signatures and dates are not checked.

use std::collections::HashSet;

use anyhow::{Result, anyhow, bail};
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{Encode as _, Reader as _, SliceReader, Tag, Tagged as _};

use super::pem::Pem;
use super::{Certificate, asn1};

/// The CRLs of one file.
#[derive(Default, Debug)]
pub(super) struct CrlSet(Vec<Crl>);

#[derive(Debug)]
struct Crl {
    issuer: Vec<u8>,
    serials: HashSet<Vec<u8>>,
}

impl CrlSet {
    /// Reads CRLs in DER or PEM.
    ///
    /// # Errors
    /// A message fragment about the file. A corrupt CRL is never skipped, since that would admit revoked certificates.
    pub(super) fn parse(file: &[u8]) -> Result<Self> {
        let lists = match from_der(file) {
            Some(lists) => Some(lists),
            None => {
                let pem = Pem::parse(file)?;
                if let Some(problem) = pem.corrupt.first() {
                    bail!("{problem}; write the CRL again");
                }
                let blocks = pem.blocks.iter().filter(|block| block.label.ends_with("CRL"));
                blocks.map(|block| Crl::parse(asn1::first(&block.der)?)).collect()
            }
        };
        let lists = lists.filter(|lists| !lists.is_empty());
        lists
            .map(CrlSet)
            .ok_or_else(|| anyhow!("is not a certificate revocation list (CRL); write one with `openssl ca -gencrl`"))
    }

    /// A single CRL applies to every issuer, as in etcd. With several CRLs, each applies to its own issuer.
    pub(super) fn contains(&self, certificate: &Certificate) -> bool {
        let mut lists = self.0.iter().filter(|list| self.0.len() == 1 || list.issuer == certificate.issuer.der);
        lists.any(|list| list.serials.contains(&certificate.serial))
    }
}

/// Parses one CRL in DER, or several concatenated ones. `None` if the file is something else.
fn from_der(file: &[u8]) -> Option<Vec<Crl>> {
    let mut reader = SliceReader::new(file).ok()?;
    let mut lists = vec![Crl::parse(reader.decode().ok()?)?];
    while Tag::peek(&reader).is_ok_and(|tag| tag == Tag::Sequence) {
        lists.push(Crl::parse(reader.decode().ok()?)?);
    }
    // etcd ignores trailing bytes. Here they must not be another CRL in PEM.
    let rest = reader.read_slice(reader.remaining_len()).ok()?;
    (!rest.contains(&b'-')).then_some(lists)
}

impl Crl {
    fn parse(list: AnyRef<'_>) -> Option<Self> {
        let fields = asn1::fields(*asn1::fields(list)?.first()?)?;
        // Version 1 has no field for its version.
        let versions = usize::from(fields.first()?.tag() == Tag::Integer);
        let [_algorithm, issuer, this_update, ref rest @ ..] = fields[versions..] else { return None };
        asn1::time(this_update)?;
        let entries = rest.iter().find(|field| field.tag() == Tag::Sequence);
        let serial =
            |entry| Some(asn1::trimmed(asn1::contents(*asn1::fields(entry)?.first()?, Tag::Integer)?).to_vec());
        let serials = entries.map_or(Some(Vec::new()), |entries| asn1::fields(*entries))?.into_iter().map(serial);
        Some(Self { issuer: issuer.to_der().ok()?, serials: serials.collect::<Option<_>>()? })
    }
}
