//! Certificate policies (RFC 5280, 6.1). A member requires no policy, so they matter only if a CA of the chain requires
//! one.
//!
//! The result depends only on whether the last level of the policy tree is empty. So one level is kept, as a set, and
//! the work is linear in the size of the chain.

use std::collections::BTreeSet;

use x509_cert::der::oid::db::rfc5280::ANY_POLICY;

use super::Certificate;
use super::asn1::{self, Oid};

/// The policy extensions of one certificate. Each number says how many certificates may follow before its rule holds.
#[derive(Clone, Default, Debug)]
pub(super) struct CertificatePolicies {
    asserted: BTreeSet<Oid>,
    /// Pairs of the issuer's policy and the subject's.
    mappings: Vec<(Oid, Oid)>,
    pub(super) require_explicit: Option<u32>,
    pub(super) inhibit_mapping: Option<u32>,
    pub(super) inhibit_any: Option<u32>,
}

impl CertificatePolicies {
    /// Reads certificatePolicies. `None` if it is malformed or names a policy twice.
    pub(super) fn parse_asserted(&mut self, der: &[u8]) -> Option<()> {
        for policy in asn1::sequence(der)? {
            self.asserted.insert(asn1::oid(*asn1::fields(policy)?.first()?)?).then_some(())?;
        }
        Some(())
    }

    /// Reads policyMappings. `None` if it is malformed.
    pub(super) fn parse_mappings(&mut self, der: &[u8]) -> Option<()> {
        for mapping in asn1::sequence(der)? {
            let [from, to, ..] = asn1::fields(mapping)?[..] else { return None };
            self.mappings.push((asn1::oid(from)?, asn1::oid(to)?));
        }
        Some(())
    }
}

/// Returns true if the policies of a chain are valid. The chain begins with the leaf. The root's extensions do not
/// count.
pub(super) fn are_valid(chain: &[&Certificate]) -> bool {
    let [leaf, intermediates @ .., _root] = chain else { return true };
    let any = ANY_POLICY.as_bytes().to_vec();
    // `None` once a certificate has asserted no policy.
    let mut level = Some(BTreeSet::from([any.clone()]));
    let [mut until_explicit, mut until_no_mapping, mut until_no_any] = [u32::MAX; 3];
    for ca in intermediates.iter().rev() {
        let policies = &ca.extensions.policies;
        let is_self_issued = ca.subject.der == ca.issuer.der;
        level =
            level.and_then(|level| next_level(level, policies, (until_no_any > 0 || is_self_issued).then_some(&any)));
        if let Some(level) = &mut level {
            let mut mapped = Vec::new();
            for (from, to) in policies.mappings.iter().filter(|_| until_no_mapping > 0) {
                if *from == any || *to == any {
                    return false;
                }
                mapped.extend((level.contains(from) || level.contains(&any)).then(|| to.clone()));
            }
            for (from, _) in &policies.mappings {
                level.remove(from);
            }
            level.extend(mapped);
        }
        for (count, limit) in [
            (&mut until_explicit, policies.require_explicit),
            (&mut until_no_mapping, policies.inhibit_mapping),
            (&mut until_no_any, policies.inhibit_any),
        ] {
            *count = count.saturating_sub(u32::from(!is_self_issued)).min(limit.unwrap_or(u32::MAX));
        }
    }
    let policies = &leaf.extensions.policies;
    let level = level.and_then(|level| next_level(level, policies, (until_no_any > 0).then_some(&any)));
    let is_required = until_explicit <= 1 || policies.require_explicit == Some(0);
    !is_required || level.is_some_and(|level| !level.is_empty())
}

/// The policies that are valid below a certificate. `wildcard` is anyPolicy, unless that is inhibited.
fn next_level(
    expected: BTreeSet<Oid>,
    policies: &CertificatePolicies,
    wildcard: Option<&Oid>,
) -> Option<BTreeSet<Oid>> {
    let any = ANY_POLICY.as_bytes();
    let is_valid = |policy: &&Oid| *policy != any && (expected.contains(*policy) || expected.contains(any));
    let mut level: BTreeSet<Oid> = policies.asserted.iter().filter(is_valid).cloned().collect();
    if wildcard.is_some_and(|any| policies.asserted.contains(any)) {
        level.extend(expected);
    }
    (!policies.asserted.is_empty()).then_some(level)
}
