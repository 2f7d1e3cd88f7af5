//! The problem of members that are connected, but could not connect again because a certificate is refused.
//!
//! Each member reports the peers with which a new TLS handshake fails. One machine with the wrong files thus appears in
//! all reports. The problem is assigned to the side that fails with more members, which is the one that a restart would
//! cut off.

use std::collections::BTreeSet;

use kuorum_proto::kuorum::v1::Severity::Critical;
use kuorum_proto::kuorum::v1::{ClusterStatusResponse, MemberStatus, Problem};

use crate::certificate_problems::peer_files;
use crate::codes::{ProblemCode, problem};

/// One member's refusal of another member's peer certificate.
struct Refusal<'a> {
    verifier: &'a MemberStatus,
    holder: &'a MemberStatus,
    reason: &'a str,
    /// True if the verifier has reported the reason. The holder only sees a TLS alert.
    is_first_hand: bool,
}

/// Returns a problem if refused certificates would cut this member off.
pub(crate) fn find(status: &ClusterStatusResponse, member: &MemberStatus) -> Option<Problem> {
    let all = refusals_in(status);
    let mut assigned: Vec<&Refusal<'_>> = all.iter().filter(|refusal| suspect(refusal, &all).id == member.id).collect();
    assigned.sort_by_key(|refusal| !refusal.is_first_hand);

    let of_its_certificate = assigned.iter().find(|refusal| refusal.holder.id == member.id);
    let by_its_files = assigned.iter().find(|refusal| refusal.verifier.id == member.id);
    let mut facts = Vec::new();
    for Refusal { verifier, holder, reason, .. } in of_its_certificate.into_iter().chain(by_its_files) {
        facts.push(format!("{} refuses the peer certificate of {}: {reason}", verifier.name, holder.name));
    }
    if facts.is_empty() {
        return None;
    }

    let files = member.report.as_ref().map(|report| peer_files(&report.certificates)).unwrap_or_default();
    let files = if files.is_empty() { "its peer TLS files".to_owned() } else { files.join(" and ") };
    let advice = format!(
        "restart no member yet; on {}, compare {files} with the files of the other members, and add the missing CA or \
         replace the certificate",
        member.name
    );
    let text = format!("is connected to its peers, but new connections fail: {}", facts.join("; "));
    let facts: Vec<&str> = facts.iter().map(String::as_str).collect();
    let found = problem(Critical, ProblemCode::CertificateRefused, text, &advice);
    Some(found.summary("a peer certificate is refused, so a restart is unsafe", &facts, advice))
}

/// Returns the refusals in all reports. Those about a member that has since been removed are left out.
fn refusals_in(status: &ClusterStatusResponse) -> Vec<Refusal<'_>> {
    let mut refusals = Vec::new();
    for caller in &status.members {
        let Some(report) = &caller.report else { continue };
        for refused in &report.refused_handshakes {
            let Some(called) = status.members.iter().find(|member| member.id == refused.id) else { continue };
            let (verifier, holder) = if refused.is_refused_by_peer { (called, caller) } else { (caller, called) };
            let is_first_hand = !refused.is_refused_by_peer;
            refusals.push(Refusal { verifier, holder, reason: &refused.reason, is_first_hand });
        }
    }
    refusals
}

/// Returns the side of a refusal that fails with more members. In a tie, that is the holder of the certificate.
fn suspect<'a>(refusal: &Refusal<'a>, all: &[Refusal<'_>]) -> &'a MemberStatus {
    if count_failing_peers(refusal.verifier, all) > count_failing_peers(refusal.holder, all) {
        refusal.verifier
    } else {
        refusal.holder
    }
}

/// Counts the members that refuse this one, or that it refuses.
fn count_failing_peers(member: &MemberStatus, all: &[Refusal<'_>]) -> usize {
    let mut peers = BTreeSet::new();
    for Refusal { verifier, holder, .. } in all {
        if verifier.id == member.id {
            peers.insert(holder.id);
        } else if holder.id == member.id {
            peers.insert(verifier.id);
        }
    }
    peers.len()
}

#[cfg(test)]
mod tests {
    use kuorum_proto::kuorum::v1::{MemberReport, RefusedHandshake};

    use super::*;

    /// Returns the members that have the problem, each with its facts. `refuses(verifier, holder)` describes the files.
    fn check(count: u64, refuses: impl Fn(u64, u64) -> bool) -> Vec<(u64, Vec<String>)> {
        let mut status = ClusterStatusResponse::default();
        for caller in 1..=count {
            let mut report = MemberReport::default();
            for id in (1..=count).filter(|id| *id != caller) {
                // A client verifies the server first.
                let (is_refused_by_peer, reason) = match (refuses(caller, id), refuses(id, caller)) {
                    (true, _) => (false, "unknown issuer"),
                    (false, true) => (true, "alert"),
                    (false, false) => continue,
                };
                report.refused_handshakes.push(RefusedHandshake { id, is_refused_by_peer, reason: reason.into() });
            }
            let name = format!("n{caller}");
            status.members.push(MemberStatus { id: caller, name, report: Some(report), ..MemberStatus::default() });
        }
        status.members.iter().filter_map(|member| Some((member.id, find(&status, member)?.facts))).collect()
    }

    fn suspects(count: u64, refuses: impl Fn(u64, u64) -> bool) -> Vec<u64> {
        check(count, refuses).into_iter().map(|(id, _)| id).collect()
    }

    #[test]
    fn the_problem_is_assigned_to_the_machines_whose_files_differ() {
        assert_eq!(suspects(3, |_, _| false), [0; 0]);
        assert_eq!(suspects(3, |_, holder| holder == 2), [2], "its certificate was missed");
        assert_eq!(suspects(3, |verifier, _| verifier == 2), [2], "its CA file was missed");
        assert_eq!(suspects(3, |verifier, holder| verifier == 2 || holder == 2), [2], "both were missed");
        assert_eq!(suspects(5, |verifier, holder| (verifier > 3) != (holder > 3)), [4, 5]);
        assert_eq!(suspects(2, |_, holder| holder == 2), [2]);
        assert_eq!(suspects(3, |_, _| true), [1, 2, 3], "all machines have a wrong CA file");
    }

    #[test]
    fn the_reason_comes_from_the_member_that_refuses() {
        let fact = "n2 refuses the peer certificate of n1: unknown issuer".to_owned();
        assert_eq!(check(3, |_, holder| holder == 1), [(1, vec![fact.clone()])]);
        assert_eq!(check(3, |verifier, _| verifier == 2), [(2, vec![fact])]);
    }
}
