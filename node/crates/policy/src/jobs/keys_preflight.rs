//! Asks a guard about the keys that exist, as if they were written again.
//!
//! The result names keys, and a guard's message may quote values. So only root may ask for a preflight check.

use std::time::Duration;

use bytes::Bytes;
use kuorum_base::clock::Stopwatch;
use kuorum_plugin_host::{
    KvError, KvPair, KvReader, PluginFailure, PreparedPlugin, SampleRequest, Surroundings, TestInstance, Verdict,
};
use kuorum_proto::kuorum::v1::{PluginKeyExample, PluginKeysTrial};
use kuorum_state::lease::{LeaseId, Leases};
use kuorum_store::mvcc::CurrentStore;

use crate::loaded_plugins::reader::StoreKvReader;

/// The preflight check ends at the first of these bounds. Each prefix of the guard gets an equal share of what is left.
const KEYS_MAX: u64 = 10_000;
const TIME_MAX: Duration = Duration::from_secs(5);
/// Keys that are read at once. Each value may have 1.5 MiB.
const PAGE_KEYS: usize = 32;
/// The fewest refused keys that show a guard of some prefixes to refuse everything. Fewer may simply be wrong.
const TELLING_KEYS_MIN: u64 = 10;
const EXAMPLES_MAX: usize = 3;
const SHOWN_CHARS_MAX: usize = 200;

pub(super) struct KeysPreflight<'a> {
    pub(super) plugin: &'a PreparedPlugin,
    pub(super) store: &'a CurrentStore,
    pub(super) leases: &'a Leases,
    pub(super) surroundings: Surroundings,
    /// Whether the guard has allowed a generated put.
    pub(super) has_allowed_put: bool,
}

/// How far the keys of one prefix are tried.
struct Share {
    began: Stopwatch,
    time: Duration,
    keys: u64,
}

/// The keys of the whole store, and whether the guard matches every possible key.
#[derive(Clone, Copy)]
struct StoreCoverage {
    keys: u64,
    is_all_matched: bool,
}

impl<'a> KeysPreflight<'a> {
    /// Calls the plugin for the existing keys. Returns `None` if the plugin checks no put. The error is a sentence.
    pub(super) fn run(&self) -> Result<Option<PluginKeysTrial>, String> {
        let (prefixes, began) = (self.plugin.put_prefixes(), Stopwatch::start());
        if prefixes.is_empty() {
            return Ok(None);
        }
        let mut counted =
            Vec::from_iter(prefixes.iter().map(|prefix| (self.store.get().usage_below(prefix).keys, *prefix)));
        // Small prefixes come first, and leave more for the large ones.
        counted.sort_unstable();
        let mut result = PluginKeysTrial { matched: counted.iter().map(|(keys, _)| keys).sum(), ..Default::default() };
        for (done, (_, prefix)) in counted.iter().enumerate() {
            let left = u32::try_from(counted.len() - done).expect("a manifest has few rules");
            let (time, keys) =
                (TIME_MAX.saturating_sub(began.elapsed()) / left, (KEYS_MAX - result.checked) / u64::from(left));
            self.try_prefix(prefix, &Share { began: Stopwatch::start(), time, keys }, &mut result).map_err(
                |error| {
                    let cause =
                        if let KvError::Failed(cause) = &error { cause } else { "they were compacted meanwhile" };
                    format!("the preflight check could not read the existing keys: {cause}")
                },
            )?;
        }
        result.matched = result.matched.max(result.checked);
        let store = StoreCoverage { keys: self.store.get().usage_below(b"").keys, is_all_matched: prefixes == [b""] };
        result.stops_writes = !self.has_allowed_put && refuses_the_store(&result, store);
        Ok(Some(PluginKeysTrial { text: text_of(&result), ..result }))
    }

    fn try_prefix(&self, prefix: &[u8], share: &Share, result: &mut PluginKeysTrial) -> Result<(), KvError> {
        let (reader, checked_max) = (StoreKvReader(self.store.clone()), result.checked + share.keys);
        let (mut after, mut instance) = (None::<Bytes>, None);
        loop {
            let page = reader.scan(prefix, after.as_deref(), PAGE_KEYS, false, self.surroundings.ctx.revision)?;
            for pair in &page {
                if result.checked >= checked_max || share.began.elapsed() >= share.time {
                    return Ok(());
                }
                count(result, pair, self.ask(&mut instance, pair));
            }
            let Some(last) = page.last() else { return Ok(()) };
            after = Some(last.key.clone());
        }
    }

    /// Asks the guard about one key. A guard may limit a rate. So only the refusal of a new instance counts.
    fn ask(&self, instance: &mut Option<TestInstance<'a>>, pair: &KvPair) -> Result<Verdict, PluginFailure> {
        let request = SampleRequest::rewrite_of(pair, self.leases.ttl_of(LeaseId(pair.lease)));
        loop {
            let used = instance.take();
            let may_remember = used.is_some() && self.plugin.may_keep_state();
            let mut asked = used.map_or_else(|| self.plugin.preflight_instance(), Ok)?;
            let verdict = request.with(self.surroundings, |input| asked.admission(input))?.verdict;
            if !(may_remember && matches!(verdict, Verdict::Deny { .. })) {
                *instance = Some(asked);
                return Ok(verdict);
            }
        }
    }
}

/// Returns whether the guard matches most of the store, and has refused every key that it was asked about. A guard that
/// freezes a small part of the store is doing its job.
fn refuses_the_store(trial: &PluginKeysTrial, store: StoreCoverage) -> bool {
    let checked_min = if store.is_all_matched { 1 } else { TELLING_KEYS_MIN };
    trial.checked >= checked_min && trial.refused == trial.checked && trial.matched > store.keys / 2
}

fn count(result: &mut PluginKeysTrial, pair: &KvPair, answer: Result<Verdict, PluginFailure>) {
    result.checked += 1;
    let (count, text) = match answer {
        Ok(Verdict::Allow | Verdict::Warn(_)) => return,
        Ok(Verdict::Deny { message, .. }) => (&mut result.refused, message),
        Err(failure) => (&mut result.failed, format!("the plugin fails: {}", failure.reason())),
    };
    *count += 1;
    if *count <= EXAMPLES_MAX as u64 {
        let key = Bytes::copy_from_slice(&pair.key[..pair.key.len().min(SHOWN_CHARS_MAX)]);
        result.examples.push(PluginKeyExample { key, text: text.chars().take(SHOWN_CHARS_MAX).collect() });
    }
}

fn text_of(PluginKeysTrial { matched, checked, refused, failed, examples, .. }: &PluginKeysTrial) -> String {
    if *matched == 0 {
        return "match no existing key".to_owned();
    }
    let failures = if *failed > 0 { format!(" and fail on {failed}") } else { String::new() };
    let mut text =
        format!("refuse {refused}{failures} of {checked} existing keys, if a client without a user wrote them again");
    if checked < matched {
        let seconds = TIME_MAX.as_secs();
        text += &format!(
            "; the plugin matches {matched} keys, but a preflight check stops after {KEYS_MAX} keys or {seconds} s"
        );
    }
    let example = |PluginKeyExample { key, text }: &PluginKeyExample| format!("{} ({text})", key.escape_ascii());
    if !examples.is_empty() {
        text += &format!("; for example {}", Vec::from_iter(examples.iter().map(example)).join(", "));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_guard_that_refuses_most_of_the_store_stops_its_writes() {
        for (matched, checked, refused, keys, is_all_matched, expected) in [
            (1, 1, 1, 1, true, true),
            (50_000, 10_000, 10_000, 50_010, false, true),
            (50_000, 10_000, 9_999, 50_010, false, false),
            (100, 100, 100, 50_000, false, false),
            (1, 1, 1, 1, false, false),
            (0, 0, 0, 0, true, false),
        ] {
            let trial = PluginKeysTrial { matched, checked, refused, ..PluginKeysTrial::default() };
            assert_eq!(refuses_the_store(&trial, StoreCoverage { keys, is_all_matched }), expected, "{trial:?}");
        }
    }
}
