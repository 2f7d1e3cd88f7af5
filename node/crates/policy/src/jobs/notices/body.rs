//! The JSON that a receiver gets.

use kuorum_base::clock::date;
use kuorum_plugin_host::NoticeFormat;
use kuorum_proto::kuorum::v1::{OutgoingNotice, PluginNotice};
use serde_json::{Value, json};

/// How long Alertmanager keeps an alert that is not renewed. A cluster that goes down must not look cured.
const ALERT_LIFE_MS: u64 = 86_400_000;

pub(super) fn of(outgoing: &OutgoingNotice, cluster_id: u64, clock_ms: u64) -> Value {
    let OutgoingNotice { plugin, kind, receiver, notice, since_ms, ended_ms, .. } = outgoing;
    let (PluginNotice { name, severity, text }, cluster_id) =
        (notice.clone().unwrap_or_default(), format!("{cluster_id:x}"));
    let ended = (*ended_ms > 0).then(|| date::exact(*ended_ms));
    // The clock of an earlier leader may have been ahead, and Alertmanager refuses an end before the start.
    let since = date::exact(*since_ms.min(if *ended_ms > 0 { ended_ms } else { &clock_ms }));
    match receiver.as_ref().and_then(NoticeFormat::of) {
        Some(NoticeFormat::Alertmanager) => json!([{
            "labels": {
                "alertname": name,
                "severity": severity,
                "plugin": plugin,
                "kind": kind,
                "cluster_id": cluster_id
            },
            "annotations": { "summary": text },
            "startsAt": since,
            "endsAt": ended.unwrap_or_else(|| date::exact(clock_ms + ALERT_LIFE_MS)),
        }]),
        Some(NoticeFormat::Json) | None => json!({
            "status": if ended.is_some() { "resolved" } else { "firing" },
            "name": name,
            "severity": severity,
            // Chat services show only this field.
            "text": if ended.is_some() { format!("resolved: {text}") } else { text },
            "plugin": plugin,
            "kind": kind,
            "cluster_id": cluster_id,
            "since": since,
            "ended": ended,
        }),
    }
}
