//! `--audit-log` and `--audit-rules`: where calls are logged, and which ones.

use std::path::PathBuf;

use kuorum_base::method::Method;

use super::error::{Result, refused};
use super::settings::Settings;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditConfig {
    /// `None` for the standard output.
    pub file: Option<PathBuf>,
    /// A call is logged if any rule matches. Without rules every call is logged.
    pub rules: Vec<AuditRule>,
}

/// A rule matches a call that meets all of its conditions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditRule {
    /// A method such as `Put`, or a service such as `Auth`.
    pub call: Option<String>,
    pub user: Option<String>,
    /// The call names keys with this prefix.
    pub prefix: Option<String>,
    /// Says whether the call was refused, or failed.
    pub is_refused: Option<bool>,
    /// The sampling rate: one in this many matching calls is logged.
    pub one_in: u64,
}

pub(super) fn audit(settings: &mut Settings) -> Result<Option<AuditConfig>> {
    let rules = settings.list("audit-rules").into_iter().filter(|rule| !rule.is_empty());
    let rules = rules.map(|text| rule(&text)).collect::<Result<Vec<_>, _>>()?;
    for prefix in rules.iter().filter_map(|rule| rule.prefix.clone()).filter(|prefix| prefix.contains('*')) {
        settings.warn("* is not a wildcard in a prefix of --audit-rules", vec![("prefix", prefix)]);
    }
    match settings.text("audit-log") {
        "" if rules.is_empty() => Ok(None),
        "" => Err(refused("--audit-rules needs --audit-log, which says where calls are logged")),
        "stdout" => Ok(Some(AuditConfig { file: None, rules })),
        file => Ok(Some(AuditConfig { file: Some(PathBuf::from(file)), rules })),
    }
}

/// Parses conditions joined by `&`, such as `call=Put&user=alice`.
fn rule(text: &str) -> Result<AuditRule> {
    let mut rule = AuditRule { call: None, user: None, prefix: None, is_refused: None, one_in: 1 };
    for condition in text.split('&') {
        let invalid = |reason: &str| refused(format!("--audit-rules has {condition:?}: {reason}"));
        let (name, value) = condition.split_once('=').unwrap_or((condition, ""));
        match name {
            "call" if Method::ALL.iter().any(|method| method.has_name(value)) => rule.call = Some(value.to_owned()),
            "call" => return Err(invalid("there is no such method or service; name one such as Put or Auth")),
            "user" => rule.user = Some(value.to_owned()),
            "prefix" => rule.prefix = Some(value.to_owned()),
            "verdict" if matches!(value, "ok" | "refused") => rule.is_refused = Some(value == "refused"),
            "verdict" => return Err(invalid("the verdict must be ok or refused")),
            "one-in" => match value.parse() {
                Ok(count) if count > 0 => rule.one_in = count,
                _ => return Err(invalid("one-in must be a number above 0")),
            },
            _ => return Err(invalid("a condition must begin with call=, user=, prefix=, verdict= or one-in=")),
        }
    }
    Ok(rule)
}
