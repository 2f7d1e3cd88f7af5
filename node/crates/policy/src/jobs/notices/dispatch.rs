//! Decides which notices are posted, and when. Nothing here does I/O or reads a clock.
//!
//! A notice is posted when it begins, changes and ends. It ends only on evidence: an answer without it, or the end
//! of its plugin or grant. A plugin that has not answered, or fails, ends none.
//!
//! An Alertmanager gets its alerts again and again, and each end for as long as the alert could still live there.

#[cfg(test)]
mod tests;

use kuorum_external::NoticeFormat;
use kuorum_plugin_host::is_same_notice;
use kuorum_proto::kuorum::v1::{NoticeOutbox, OutgoingNotice, PluginHttpGrant, PluginNotice};

use super::body::ALERT_LIFE_MS;
use crate::jobs::backup_plan::FailureStreak;

/// The size limit of the outbox. Three plugins with four receivers each have up to 216 active notices. Beyond the
/// bound, the oldest ends are dropped.
const OUTBOX_MAX: usize = 320;
/// Failures in a row, after which a webhook is given up. With the backoff, that is a day. An Alertmanager then
/// loses only the ends, since its alerts would expire without renewal.
const ATTEMPTS_MAX: usize = 300;
/// The time between two posts to an Alertmanager. It does not notify anybody again of an alert that it has already.
const RENEWAL_MS: u64 = 30_000;
/// The shortest time until a notice is posted again because only its figures have changed.
const NEW_FIGURES_MS: u64 = 3_600_000;

/// The plugin that decides for a kind.
pub(super) struct Source {
    pub(super) plugin: String,
    pub(super) kind: &'static str,
    /// The plugin's receivers. `None` until it is prepared.
    pub(super) receivers: Option<Vec<PluginHttpGrant>>,
    pub(super) notices: Vec<PluginNotice>,
    /// Whether all other notices of it have ended.
    pub(super) is_complete: bool,
}

pub(super) struct Batch {
    pub(super) receiver: PluginHttpGrant,
    pub(super) notices: Vec<OutgoingNotice>,
}

#[derive(Default)]
pub(super) struct Dispatch {
    outbox: NoticeOutbox,
    /// One for each receiver in the outbox.
    paces: Vec<SendRate>,
}

#[derive(Default)]
struct SendRate {
    receiver: PluginHttpGrant,
    failures: usize,
    backoff: FailureStreak,
    retry_at_ms: u64,
    /// When Alertmanager last got its alerts. `None` if this leader has posted none to it.
    renewed_ms: Option<u64>,
}

impl Dispatch {
    pub(super) fn resume(outbox: NoticeOutbox) -> Self {
        Self { outbox, paces: Vec::new() }
    }

    pub(super) fn outbox(&self) -> &NoticeOutbox {
        &self.outbox
    }

    pub(super) fn is_failing(&self, receiver: &PluginHttpGrant) -> bool {
        self.paces.iter().any(|pace| pace.receiver == *receiver && pace.failures > 0)
    }

    /// Brings the outbox to what the plugins say. `clock_ms` is the wall clock.
    pub(super) fn follow(&mut self, sources: &[Source], clock_ms: u64) {
        let raised = Vec::from_iter(sources.iter().flat_map(|source| source.outgoing(clock_ms)));
        let before = self.outbox.notices.clone();
        let all = &mut self.outbox.notices;
        for known in all.iter_mut().filter(|known| known.ended_ms == 0) {
            if !raised.iter().any(|new| is_about_same(known, new))
                && !sources.iter().any(|source| source.may_have(known))
            {
                (known.ended_ms, known.is_delivered) = (clock_ms.max(1), false);
            }
        }
        for new in raised {
            match all.iter_mut().find(|known| is_about_same(known, &new)) {
                Some(known) if known.ended_ms == 0 && !has_news(known, &new) => known.receiver = new.receiver,
                Some(known) if known.ended_ms > 0 && known.is_delivered => *known = new,
                Some(known) => *known = OutgoingNotice { since_ms: known.since_ms, ..new },
                None => all.push(new),
            }
        }
        all.retain(|known| {
            known.ended_ms == 0 || !known.is_delivered || clock_ms.abs_diff(known.ended_ms) < ALERT_LIFE_MS
        });
        let excess = all.len().saturating_sub(OUTBOX_MAX);
        all.extract_if(.., |known| known.ended_ms > 0).take(excess).for_each(drop);
        self.paces.retain(|pace| all.iter().any(|known| pace.is_for(known)));
        for known in all.iter() {
            match self.paces.iter_mut().find(|pace| pace.is_for(known)) {
                // News gets attempts of its own.
                Some(pace) if !before.contains(known) => pace.failures = pace.failures.min(1),
                Some(_) => {}
                None => self
                    .paces
                    .extend(known.receiver.clone().map(|receiver| SendRate { receiver, ..SendRate::default() })),
            }
        }
    }

    /// Returns the batches to post at this monotonic time. A batch stays due until its outcome is reported.
    pub(super) fn due(&self, now_ms: u64) -> Vec<Batch> {
        let is_tried = |pace: &&SendRate| pace.failures < ATTEMPTS_MAX || pace.is_alertmanager();
        let ready = self.paces.iter().filter(is_tried).filter(|pace| now_ms >= pace.retry_at_ms);
        let batches = ready.filter_map(|pace| {
            let is_stale =
                pace.renewed_ms.is_none_or(|renewed_ms| now_ms - renewed_ms >= RENEWAL_MS) || pace.failures > 0;
            let renews = is_stale && pace.is_alertmanager();
            let mut notices = Vec::from_iter(
                self.outbox
                    .notices
                    .iter()
                    .filter(|known| pace.is_for(known) && (renews || !known.is_delivered))
                    .cloned(),
            );
            // A notice that the receiver refuses must not block the others.
            let first = pace.failures.checked_rem(notices.len())?;
            notices.rotate_left(first);
            Some(Batch { receiver: pace.receiver.clone(), notices })
        });
        batches.collect()
    }

    /// Records a post. A notice that has changed meanwhile stays due.
    pub(super) fn delivered(&mut self, posted: &OutgoingNotice, now_ms: u64) {
        self.outbox.notices.iter_mut().filter(|known| *known == posted).for_each(|known| known.is_delivered = true);
        let Some(pace) = self.paces.iter_mut().find(|pace| pace.is_for(posted)) else { return };
        let is_over = |known: &OutgoingNotice| pace.is_for(known) && known.ended_ms > 0 && known.is_delivered;
        self.outbox.notices.retain(|known| pace.is_alertmanager() || !is_over(known));
        pace.failures = 0;
        if posted.is_delivered {
            pace.renewed_ms = Some(now_ms);
        } else {
            pace.renewed_ms.get_or_insert(now_ms);
            pace.backoff = FailureStreak::default();
        }
    }

    /// Records a failed post. Returns whether it will be retried.
    pub(super) fn failed(&mut self, receiver: &PluginHttpGrant, now_ms: u64) -> bool {
        let Some(pace) = self.paces.iter_mut().find(|pace| pace.receiver == *receiver) else { return true };
        pace.failures += 1;
        let pause_ms = pace.backoff.next_ms(0);
        pace.retry_at_ms = now_ms + if pace.is_alertmanager() { pause_ms.min(RENEWAL_MS) } else { pause_ms };
        let will_retry = pace.failures < ATTEMPTS_MAX;
        self.outbox.notices.retain(|known| will_retry || known.ended_ms == 0 || !pace.is_for(known));
        will_retry || pace.is_alertmanager()
    }
}

impl SendRate {
    fn is_alertmanager(&self) -> bool {
        NoticeFormat::of(&self.receiver) == Some(NoticeFormat::Alertmanager)
    }

    fn is_for(&self, notice: &OutgoingNotice) -> bool {
        notice.receiver.as_ref() == Some(&self.receiver)
    }
}

impl Source {
    fn outgoing(&self, since_ms: u64) -> impl Iterator<Item = OutgoingNotice> {
        self.receivers.iter().flatten().flat_map(move |receiver| {
            self.notices.iter().map(move |notice| OutgoingNotice {
                plugin: self.plugin.clone(),
                kind: self.kind.to_owned(),
                receiver: Some(receiver.clone()),
                notice: Some(notice.clone()),
                since_ms,
                ended_ms: 0,
                is_delivered: false,
                text_ms: since_ms,
            })
        })
    }

    /// Returns whether a notice may still be active, although it is not among these.
    fn may_have(&self, known: &OutgoingNotice) -> bool {
        let is_granted =
            |receivers: &Vec<PluginHttpGrant>| receivers.iter().any(|receiver| is_sent_to(known, receiver));
        !self.is_complete
            && self.plugin == known.plugin
            && self.kind == known.kind
            && self.receivers.as_ref().is_none_or(is_granted)
    }
}

/// Returns whether a notice goes to this receiver. A change of credentials does not make it another receiver.
fn is_sent_to(notice: &OutgoingNotice, receiver: &PluginHttpGrant) -> bool {
    notice.receiver.as_ref().is_some_and(|own| own.name == receiver.name && own.url == receiver.url)
}

/// Returns whether two notices are the same alert. For Alertmanager the severity is a label, so another severity is
/// another alert.
fn is_about_same(known: &OutgoingNotice, new: &OutgoingNotice) -> bool {
    let (Some(receiver), Some(one), Some(other)) = (&new.receiver, &known.notice, &new.notice) else { return false };
    let has_same_labels =
        one.severity == other.severity || NoticeFormat::of(receiver) != Some(NoticeFormat::Alertmanager);
    known.plugin == new.plugin
        && known.kind == new.kind
        && is_sent_to(known, receiver)
        && one.name == other.name
        && has_same_labels
}

fn has_news(known: &OutgoingNotice, new: &OutgoingNotice) -> bool {
    let (Some(one), Some(other)) = (&known.notice, &new.notice) else { return true };
    let are_figures_due = new.text_ms.abs_diff(known.text_ms) >= NEW_FIGURES_MS;
    !is_same_notice(one, other) || (are_figures_due && one.text != other.text)
}
