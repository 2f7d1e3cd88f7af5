//! The problems of a member's certificates and CAs.
//!
//! The warning begins at a share of the lifetime. So a certificate for a day is not a problem until its renewal is
//! overdue.

use std::fmt;

use kuorum_base::clock::date;
use kuorum_proto::kuorum::v1::Severity::{Critical, Warning};
use kuorum_proto::kuorum::v1::{CertificateStatus, Problem};

use crate::codes::{ProblemCode, problem};

const DAY_S: i64 = 86_400;
const NOTICE_S_MAX: i64 = 30 * DAY_S;
/// The warning takes the last of this many parts of the lifetime. cert-manager renews when a third is left.
const LIFETIME_PARTS: i64 = 5;

/// The field `role` of a reported certificate, such as "peer port's CA".
///
/// The report has no typed field for these parts, and older members send the same text. So this type both writes and
/// parses it.
pub struct CertificateRole<'a> {
    /// "client port" or "peer port".
    pub port: &'a str,
    /// The use that the port makes of the certificate, such as "certificate" or "CA".
    pub usage: &'a str,
}

impl<'a> CertificateRole<'a> {
    /// Parses what [`fmt::Display`] writes. Returns `None` for a text of another form.
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let (port, usage) = text.split_once("'s ")?;
        Some(Self { port, usage })
    }

    pub(crate) fn is_ca(&self) -> bool {
        self.usage == "CA"
    }
}

impl fmt::Display for CertificateRole<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}'s {}", self.port, self.usage)
    }
}

/// Returns a problem for each certificate that is not valid now or expires soon. A certificate with several roles gets
/// only one.
pub(crate) fn find(certificates: &[CertificateStatus], now_ms: u64) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (position, certificate) in certificates.iter().enumerate() {
        let was_checked = certificates[..position].iter().any(|earlier| is_same_certificate(earlier, certificate));
        if !was_checked {
            let roles = roles_text(certificate, certificates);
            problems.extend(check_validity(certificate, &roles, now_ms));
        }
    }
    problems
}

fn is_same_certificate(one: &CertificateStatus, other: &CertificateStatus) -> bool {
    one.file == other.file && one.subject == other.subject && one.not_after_s == other.not_after_s
}

/// Names the role of a certificate. If both ports use it, names both: "client port's and peer port's CA".
fn roles_text(certificate: &CertificateStatus, all: &[CertificateStatus]) -> String {
    let uses = all.iter().filter(|other| is_same_certificate(other, certificate));
    let mut roles: Vec<_> = uses.filter_map(|other| CertificateRole::parse(&other.role)).collect();
    // A port's first role stands for its others.
    roles.dedup_by_key(|role| role.port);

    match &roles[..] {
        [first, second] => format!("{}'s and {}'s {}", first.port, second.port, first.usage),
        _ => certificate.role.clone(),
    }
}

/// Returns a problem if the certificate is not valid yet, has expired, or expires soon. `roles` names it in the text.
fn check_validity(certificate: &CertificateStatus, roles: &str, now_ms: u64) -> Option<Problem> {
    let now_s = (now_ms / 1_000).cast_signed();
    let title = format!("{roles} ({})", certificate.subject);

    // A CA file may hold the next CA ahead of its time.
    let is_ca = CertificateRole::parse(&certificate.role).is_some_and(|role| role.is_ca());
    if let Some(start_s) = certificate.not_before_s
        && start_s > now_s
        && !is_ca
    {
        let fact = format!("{title} is not valid before {}", date_text(start_s));
        let advice = "check the clocks of the members and of the CA, or put the previous certificate back until then";
        let found =
            problem(Critical, ProblemCode::CertificateExpired, format!("its {fact}: new connections fail"), advice);
        let fix = "check the clocks of the members and of the CA";
        return Some(found.summary(
            "a certificate is not valid yet, and connections fail",
            &[&format!("the {fact}")],
            fix,
        ));
    }

    let end = date_text(certificate.not_after_s);
    let left_s = certificate.not_after_s.saturating_sub(now_s);
    let advice = renewal_advice(certificate);
    if left_s < 0 {
        let text = format!("its {title} expired at {end}: new connections fail");
        let found = problem(Critical, ProblemCode::CertificateExpired, text, &advice);
        let fact = format!("the {title} expired at {end}");
        return Some(found.summary("a certificate has expired, and connections fail", &[&fact], advice));
    }
    if left_s >= notice_s(certificate) {
        return None;
    }

    let fact = match left_s / DAY_S {
        0 => format!("{title} expires within a day, at {end}"),
        whole_days => format!("{title} expires within {} days, at {end}", whole_days + 1),
    };
    let found = problem(Warning, ProblemCode::CertificateExpiring, format!("its {fact}"), &advice);
    Some(found.summary("a certificate expires soon", &[&format!("the {fact}")], advice))
}

/// Says how to renew a certificate. One without a file was generated by the member.
fn renewal_advice(certificate: &CertificateStatus) -> String {
    match certificate.file.as_str() {
        "" => "delete the generated certificate below fixtures/ in the member's data directory (client/cert.pem or \
               peer/cert.pem), and restart the member, which generates a new one"
            .to_owned(),
        file => format!("replace {file}; the member reloads it without a restart"),
    }
}

/// Returns how many seconds before its expiry the warning for a certificate begins.
fn notice_s(certificate: &CertificateStatus) -> i64 {
    // An older build does not report when a certificate became valid.
    let Some(start_s) = certificate.not_before_s else { return NOTICE_S_MAX };

    let lifetime_s = certificate.not_after_s.saturating_sub(start_s);
    NOTICE_S_MAX.min(lifetime_s / LIFETIME_PARTS)
}

/// Formats a Unix time in seconds. A time before 1970 is shown as 1970.
fn date_text(time_s: i64) -> String {
    date::text(u64::try_from(time_s).unwrap_or(0).saturating_mul(1_000))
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
