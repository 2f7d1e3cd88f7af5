//! The problem of members that are connected, but could not connect again because a certificate is refused.
//!
//! Each member reports the peers with which a new TLS handshake fails. One machine with the wrong files thus appears in
//! all reports. The problem is assigned to the side that fails with more members, which is the one that a restart would
//! cut off.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use kuorum_proto::kuorum::v1::Severity::Critical;
use kuorum_proto::kuorum::v1::{ClusterStatusResponse, MemberStatus, Problem};

use crate::certificate_problems::CertificateRole;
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

    // One example of each direction is enough.
    let of_its_certificate = assigned.iter().find(|refusal| refusal.holder.id == member.id);
    let by_its_files = assigned.iter().find(|refusal| refusal.verifier.id == member.id);
    let mut details = Vec::new();
    let mut facts = Vec::new();
    let mut remedies = Vec::new();
    for refusal in of_its_certificate.into_iter().chain(by_its_files) {
        let Refusal { verifier, holder, reason, .. } = refusal;
        details.push(format!("{} refuses the peer certificate of {}: {reason}", verifier.name, holder.name));
        facts.push(format!("{} refuses {}: {reason}", verifier.name, holder.name));
        remedies.push(remedy(refusal, &all));
    }
    if facts.is_empty() {
        return None;
    }

    let text = format!("is still connected to its peers, but new connections fail: {}", details.join("; "));
    let advice = format!("restart no member yet; {}", remedies.join(", and "));
    let facts: Vec<&str> = facts.iter().map(String::as_str).collect();
    let found = problem(Critical, ProblemCode::CertificateRefused, text, &advice);
    Some(found.summary("a peer certificate is refused, so a restart is unsafe", &facts, advice))
}

/// Says which file to change. If both sides fail with equally many members, either side's file may be the wrong one.
fn remedy(refusal: &Refusal<'_>, all: &[Refusal<'_>]) -> String {
    let Refusal { verifier, holder, is_first_hand, .. } = refusal;
    let ca_file = peer_file(verifier, |role| role.is_ca()).unwrap_or("the peer CA file");
    let certificate = peer_file(holder, |role| !role.is_ca()).unwrap_or("the peer certificate");
    let correct_ca = format!("correct {ca_file} on {}", verifier.name);
    let replace = format!("replace {certificate} on {}", holder.name);

    let change = match compare_sides(refusal, all) {
        Ordering::Greater => correct_ca,
        Ordering::Less => replace,
        Ordering::Equal => format!("either {correct_ca}, or {replace}"),
    };
    if *is_first_hand { change } else { format!("{change} (the log of {} has the reason)", verifier.name) }
}

/// Returns the file of a certificate that a member's peer port uses, if exactly one has the wanted role. A member may
/// have a second certificate for outgoing connections, and a refusal does not say which of the two it concerns.
fn peer_file(member: &MemberStatus, is_wanted: impl Fn(&CertificateRole<'_>) -> bool) -> Option<&str> {
    let mut files = Vec::new();
    for certificate in &member.report.as_ref()?.certificates {
        let Some(role) = CertificateRole::parse(&certificate.role) else { continue };
        if role.port == "peer port" && is_wanted(&role) && !certificate.file.is_empty() {
            files.push(certificate.file.as_str());
        }
    }
    if let [file] = files[..] { Some(file) } else { None }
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
    if compare_sides(refusal, all) == Ordering::Greater { refusal.verifier } else { refusal.holder }
}

/// Compares the number of members with which the verifier fails to the number with which the holder fails.
fn compare_sides(refusal: &Refusal<'_>, all: &[Refusal<'_>]) -> Ordering {
    count_failing_peers(refusal.verifier, all).cmp(&count_failing_peers(refusal.holder, all))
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

    /// `refuses(verifier, holder)` describes the files of the members.
    fn status_of(count: u64, refuses: impl Fn(u64, u64) -> bool) -> ClusterStatusResponse {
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
        status
    }

    /// Returns the members that have the problem.
    fn check(count: u64, refuses: impl Fn(u64, u64) -> bool) -> Vec<(u64, Problem)> {
        let status = status_of(count, refuses);
        status.members.iter().filter_map(|member| Some((member.id, find(&status, member)?))).collect()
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
    fn the_advice_names_both_sides_unless_one_fails_with_more_members() {
        let advice = |refuses: fn(u64, u64) -> bool| {
            let [(_, found)] = &check(3, refuses)[..] else { panic!("there must be one problem") };
            found.advice.strip_prefix("restart no member yet; ").unwrap().to_owned()
        };
        assert_eq!(advice(|_, holder| holder == 1), "replace the peer certificate on n1");
        assert_eq!(advice(|verifier, _| verifier == 3), "correct the peer CA file on n3");
        assert_eq!(
            advice(|verifier, holder| (verifier, holder) == (3, 1)),
            "either correct the peer CA file on n3, or replace the peer certificate on n1"
        );
    }

    #[test]
    fn the_reason_comes_from_the_member_that_refuses_or_else_from_its_log() {
        let mut status = status_of(2, |_, holder| holder == 1);
        let found = find(&status, &status.members[0]).unwrap();
        assert_eq!(found.facts, ["n2 refuses n1: unknown issuer"]);
        assert!(!found.advice.contains("log"), "{found:?}");

        // A certificate without clientAuth is refused only when its holder dials.
        status.members[1].report = Some(MemberReport::default());
        let found = find(&status, &status.members[0]).unwrap();
        assert_eq!(found.facts, ["n2 refuses n1: alert"]);
        assert!(found.advice.ends_with("(the log of n2 has the reason)"), "{found:?}");
    }
}
