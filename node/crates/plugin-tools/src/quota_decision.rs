//! The last decision of a quota plugin, as `plugin inspect` and `quota show` print it.

use kuorum_client::output::key_text;
use kuorum_proto::kuorum::v1::{PrefixLimit, QuotaAlarm, QuotaDecision};
use serde_json::{Value, json};

pub fn decision_text(decision: &QuotaDecision) -> String {
    let QuotaDecision { plugin, revision, reason, limits, .. } = decision;
    let alarm = alarm_text(decision.alarm());
    let limits = limits.len();
    format!("{plugin}/{revision} decided: alarm {alarm}; {limits} limits; {reason}")
}

pub fn decision_json(decision: &QuotaDecision) -> Value {
    let limit = |PrefixLimit { prefix, max_keys, max_bytes }: &PrefixLimit| {
        json!({
            "prefix": key_text(prefix),
            "max_keys": max_keys,
            "max_bytes": max_bytes
        })
    };
    json!({
        "plugin": decision.plugin,
        "revision": decision.revision,
        "alarm": alarm_text(decision.alarm()),
        "limits": decision.limits.iter().map(limit).collect::<Vec<_>>(),
        "reason": decision.reason,
        "unix_ms": decision.at_ms,
    })
}

fn alarm_text(alarm: QuotaAlarm) -> &'static str {
    match alarm {
        QuotaAlarm::None => "none",
        QuotaAlarm::Warn => "warn",
        QuotaAlarm::Nospace => "nospace",
    }
}
