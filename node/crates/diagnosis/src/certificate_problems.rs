//! The problems of a member's certificates and CAs.
//!
//! The warning begins at a share of the lifetime. So a certificate for a day is no problem until its renewal is
//! overdue.

use kuorum_base::clock::date;
use kuorum_proto::kuorum::v1::Severity::{Critical, Warning};
use kuorum_proto::kuorum::v1::{CertificateStatus, Problem};

use crate::codes::problem;

const DAY_S: i64 = 86_400;
const NOTICE_S_MAX: i64 = 30 * DAY_S;
/// The warning takes the last of this many parts of the lifetime. cert-manager renews when a third is left.
const LIFETIME_PARTS: i64 = 5;

/// One problem for each certificate that ends, however many roles it has.
pub(crate) fn find(certificates: &[CertificateStatus], now_ms: u64) -> Vec<Problem> {
    let mut all = Vec::new();
    for (at, certificate) in certificates.iter().enumerate() {
        let is_same = |other: &&CertificateStatus| identity(other) == identity(certificate);
        if !certificates[..at].iter().any(|earlier| is_same(&earlier)) {
            let roles = Vec::from_iter(certificates.iter().filter(is_same).map(|other| other.role.as_str()));
            all.extend(of_certificate(certificate, &joined(&roles), now_ms));
        }
    }
    all
}

fn identity(certificate: &CertificateStatus) -> (&str, &str, i64) {
    (&certificate.file, &certificate.subject, certificate.not_after_s)
}

/// Joins roles such as "client port's CA" and "peer port's CA". A port's first role stands for its others.
fn joined(roles: &[&str]) -> String {
    let mut parts = Vec::from_iter(roles.iter().filter_map(|role| role.split_once("'s ")));
    parts.dedup_by_key(|(port, _)| *port);
    match parts[..] {
        [(one, kind), (other, _)] => format!("{one}'s and {other}'s {kind}"),
        _ => roles[0].to_owned(),
    }
}

fn of_certificate(certificate: &CertificateStatus, role: &str, now_ms: u64) -> Option<Problem> {
    let CertificateStatus { file, subject, not_after_s, .. } = certificate;
    let now_s = (now_ms / 1_000).cast_signed();
    let text = |time_s: i64| date::text(u64::try_from(time_s).unwrap_or(0).saturating_mul(1_000));
    // A CA file may hold the next CA ahead of its time.
    if let Some(start_s) = certificate.not_before_s.filter(|start_s| *start_s > now_s && !role.ends_with("CA")) {
        let text = format!("its {role} ({subject}) is not valid before {}: new connections fail", text(start_s));
        let advice = "check the clocks of the members and of the CA, or put the previous certificate back until then";
        return Some(problem(Critical, "certificate-expired", text, advice));
    }
    let left_s = not_after_s.saturating_sub(now_s);
    let end = text(*not_after_s);
    let (severity, code, when) = match left_s / DAY_S {
        _ if left_s < 0 => (Critical, "certificate-expired", format!("expired at {end}: new connections fail")),
        _ if left_s >= notice_s(certificate) => return None,
        0 => (Warning, "certificate-ending", format!("expires within a day, at {end}")),
        days => (Warning, "certificate-ending", format!("expires within {} days, at {end}", days + 1)),
    };
    let advice = match file.as_str() {
        "" => "delete the generated certificate below fixtures/ in its data directory, and restart it".to_owned(),
        file => format!("replace {file}; the member reloads it without a restart"),
    };
    Some(problem(severity, code, format!("its {role} ({subject}) {when}"), advice))
}

/// How long before its end a certificate is a problem. An older build does not report the lifetime.
fn notice_s(certificate: &CertificateStatus) -> i64 {
    let lifetime_s = certificate.not_before_s.map(|start_s| certificate.not_after_s.saturating_sub(start_s));
    lifetime_s.map_or(NOTICE_S_MAX, |lifetime_s| NOTICE_S_MAX.min(lifetime_s / LIFETIME_PARTS))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_S: i64 = 1_000 * DAY_S;

    fn certificate(role: &str, file: &str, lifetime_s: Option<i64>, left_s: i64) -> CertificateStatus {
        let not_after_s = NOW_S + left_s;
        CertificateStatus {
            role: role.into(),
            file: file.into(),
            subject: "CN=a".into(),
            not_after_s,
            not_before_s: lifetime_s.map(|lifetime_s| not_after_s - lifetime_s),
        }
    }

    fn check(certificates: &[CertificateStatus]) -> Vec<Problem> {
        find(certificates, NOW_S.cast_unsigned() * 1_000)
    }

    #[test]
    fn the_warning_takes_a_fifth_of_the_lifetime_and_at_most_thirty_days() {
        let month_s = 30 * DAY_S;
        for (lifetime_s, notice_s) in
            [(Some(3_600), 720), (Some(month_s), 6 * DAY_S), (Some(365 * DAY_S), month_s), (None, month_s)]
        {
            let codes = [notice_s, notice_s - 1, 0, -1]
                .map(|left_s| check(&[certificate("", "", lifetime_s, left_s)]).pop().unwrap_or_default().code);
            assert_eq!(
                codes,
                ["", "certificate-ending", "certificate-ending", "certificate-expired"],
                "{lifetime_s:?}"
            );
        }
    }

    #[test]
    fn a_certificate_that_is_not_valid_yet_is_critical_unless_it_is_a_ca() {
        let severities = [("peer port's certificate", 1), ("peer port's certificate", 0), ("peer port's CA", 1)].map(
            |(role, ahead_s)| {
                check(&[certificate(role, "", Some(DAY_S), DAY_S + ahead_s)]).pop().map(|problem| problem.severity())
            },
        );
        assert_eq!(severities, [Some(Critical), None, None]);
    }

    #[test]
    fn a_file_with_several_roles_is_one_problem() {
        let all = [
            ("client port's certificate", "a.pem"),
            ("client port's CA", "ca.pem"),
            ("peer port's certificate", "a.pem"),
            ("peer port's certificate for outgoing connections", "a.pem"),
            ("peer port's CA", "peer-ca.pem"),
        ];
        let problems = check(&all.map(|(role, file)| certificate(role, file, None, DAY_S)));
        assert_eq!(
            Vec::from_iter(problems.iter().filter_map(|problem| problem.text.split(" (").next())),
            ["its client port's and peer port's certificate", "its client port's CA", "its peer port's CA"]
        );
    }
}
