//! The JSON that a receiver gets.

use kuorum_base::clock::date;
use kuorum_external::NoticeFormat;
use kuorum_proto::kuorum::v1::{OutgoingNotice, PluginNotice};
use serde_json::{Value, json};

/// How long Alertmanager keeps an alert that is not renewed. So an end that gets lost costs no more than this.
pub(super) const ALERT_LIFE_MS: u64 = 300_000;

pub(super) fn of(outgoing: &OutgoingNotice, cluster_id: u64, clock_ms: u64) -> Value {
    let OutgoingNotice { plugin, kind, receiver, notice, since_ms, ended_ms, is_delivered, .. } = outgoing;
    let (PluginNotice { name, severity, text }, cluster_id) =
        (notice.clone().unwrap_or_default(), format!("{cluster_id:x}"));
    // Alertmanager ignores an end that its own clock has not reached yet. So the repetitions of an end are dated back.
    let back_ms = if *is_delivered { ALERT_LIFE_MS } else { 0 };
    let ended_ms = (*ended_ms > 0).then(|| ended_ms.saturating_sub(back_ms));
    let ended = ended_ms.map(date::exact);
    // The clock of an earlier leader may have been ahead, and Alertmanager refuses an end before the start.
    let since = date::exact(ended_ms.unwrap_or(clock_ms).min(*since_ms));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_repetition_of_an_end_is_dated_back() {
        let receiver =
            kuorum_proto::kuorum::v1::PluginHttpGrant { name: "alertmanager-2".into(), ..Default::default() };
        let firing = OutgoingNotice { receiver: Some(receiver), since_ms: 900_000, ..OutgoingNotice::default() };
        let times = |notice| ["startsAt", "endsAt"].map(|field| of(&notice, 1, 960_000)[0][field].clone());
        let ended = OutgoingNotice { ended_ms: 930_000, ..firing.clone() };
        assert_eq!(times(firing), [900_000, 1_260_000].map(date::exact));
        assert_eq!(times(ended.clone()), [900_000, 930_000].map(date::exact));
        assert_eq!(times(OutgoingNotice { is_delivered: true, ..ended }), [630_000, 630_000].map(date::exact));
    }
}
