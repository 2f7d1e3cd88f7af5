//! The live feed of what plugins decide and log on this member, for `kuorum plugin tail`.
//!
//! No plugin waits for a listener. A slow listener loses the oldest lines and learns how many. Without listeners, an
//! allowed write costs one atomic load. All other lines also go into the [`PluginLogHistory`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kuorum_base::clock;
use kuorum_plugin_host::{AdmissionInput, AdmissionResult, CallCost, Op, PluginLogListener, PolicyKind, Verdict};
use kuorum_proto::kuorum::v1::{PluginMode, PluginTailLine, PluginTailWhat, RefusedWrite};
use kuorum_state::policy::held_back::HeldBack;
use kuorum_state::policy::plugins::ActiveRevision;
use parking_lot::Mutex;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;

use super::history::PluginLogHistory;
use super::refusals::{self, RefusalLog};
use super::{ActivePlugin, Enforcement};

/// The lines that are buffered for a slow listener.
const LINES_MAX: usize = 1_024;
/// The rate limit for lines with the verdict "allow". Nobody can read more.
const ALLOWED_PER_SECOND_MAX: u32 = 200;
/// How many bytes of a key are shown.
pub(super) const KEY_BYTES_MAX: usize = 256;

/// Sends lines to all listeners. Cheap to clone.
#[derive(Clone)]
pub struct Broadcaster(Arc<BroadcastState>);

struct BroadcastState {
    listeners: AtomicUsize,
    lines: broadcast::Sender<Arc<PluginTailLine>>,
    // A lock, since every I/O worker sends lines. It is taken only while there are listeners, to update a small map.
    allowed: Mutex<AllowRateLimit>,
    shadow_denials: RefusalLog,
    history: PluginLogHistory,
    /// The plugin host, which writes log lines, does not know modes. A lock, since apply replaces the list.
    active: Mutex<Vec<ActiveMode>>,
}

struct ActiveMode {
    name: String,
    revision: u64,
    mode: PluginMode,
}

/// One call of a periodic plugin.
pub(crate) struct PlanLine {
    /// The main inputs, for people.
    pub(crate) inputs: String,
    /// The plan with what was held back of it, or why there is none.
    pub(crate) outcome: Result<(String, CallCost), String>,
    /// The time until the next call.
    pub(crate) pause_ms: u64,
}

/// The rate limiter for lines with the verdict "allow".
#[derive(Default)]
struct AllowRateLimit {
    /// The current second, in Unix time.
    second: u64,
    /// The lines in that second, by plugin, so that a busy plugin does not silence another.
    lines: BTreeMap<String, u32>,
    /// How many lines each plugin has lost since its last one.
    left_out: BTreeMap<String, u64>,
}

impl Default for Broadcaster {
    fn default() -> Self {
        let (lines, _) = broadcast::channel(LINES_MAX);
        let (allowed, shadow_denials, history, active) = Default::default();
        Self(Arc::new(BroadcastState {
            listeners: AtomicUsize::new(0),
            lines,
            allowed,
            shadow_denials,
            history,
            active,
        }))
    }
}

impl Broadcaster {
    #[inline]
    fn has_listeners(&self) -> bool {
        self.0.listeners.load(Ordering::Relaxed) > 0
    }

    /// Subscribes to a plugin's lines.
    pub fn listen(&self, plugin: String) -> TailListener {
        let lines = self.0.lines.subscribe();
        self.0.listeners.fetch_add(1, Ordering::Relaxed);
        TailListener { broadcaster: self.clone(), plugin, lines, left_out: 0 }
    }

    /// Returns the last writes that plugins in shadow would have refused. They are kept whether or not anybody listens.
    pub fn shadow_denials(&self) -> &RefusalLog {
        &self.0.shadow_denials
    }

    pub(super) fn follow_modes(&self, active: &[ActiveRevision]) {
        let mode = |ActiveRevision { name, revision }: &ActiveRevision| ActiveMode {
            name: name.clone(),
            revision: revision.number,
            mode: revision.mode(),
        };
        *self.0.active.lock() = active.iter().map(mode).collect();
    }

    pub fn history(&self) -> &PluginLogHistory {
        &self.0.history
    }

    pub(crate) fn add_shadow_denial(&self, plugin: &ActivePlugin, input: &AdmissionInput<'_>, message: String) {
        let PluginTailLine { operation, key, plugin, revision, .. } = line_about(plugin, input);
        let caller = input.peer.parse().ok().map(|peer| refusals::caller_name(input.user, input.cert_cn, peer));
        let denial = RefusedWrite { caller, operation, key, message, plugin, revision, ..RefusedWrite::default() };
        self.0.shadow_denials.add(denial);
    }

    /// Sends the verdict of an admission plugin.
    pub(crate) fn send_verdict(&self, plugin: &ActivePlugin, input: &AdmissionInput<'_>, result: &AdmissionResult) {
        if result.verdict == Verdict::Allow && !self.has_listeners() {
            return;
        }
        let mut line = line_about(plugin, input);
        line.what = PluginTailWhat::Verdict.into();
        set_cost(&mut line, result.spent);
        match &result.verdict {
            Verdict::Allow if !self.may_send_allowed(&plugin.name, input.ctx.now_ms / 1_000) => return,
            Verdict::Allow => set_verdict(&mut line, "allow", ""),
            Verdict::Warn(text) => set_verdict(&mut line, "warn", text),
            Verdict::Deny { code, message } => {
                set_verdict(&mut line, "deny", message);
                code.as_str().clone_into(&mut line.code);
            }
        }
        self.send(line);
    }

    /// Reports that an admission plugin could not be called, or gave no verdict.
    pub(crate) fn send_failure(&self, plugin: &ActivePlugin, input: &AdmissionInput<'_>, passes: bool, failure: &str) {
        let mut line = line_about(plugin, input);
        line.what = PluginTailWhat::Failure.into();
        set_verdict(&mut line, if passes { "allow" } else { "refuse" }, failure);
        self.send(line);
    }

    /// Sends the answer of a periodic plugin, or the reason why it gave none.
    pub(crate) fn send_plan(&self, kind: PolicyKind, plugin: &ActivePlugin, call: PlanLine) {
        let mut line = new_line(plugin, kind, clock::unix_ms());
        (line.inputs, line.next_call_ms) = (call.inputs, line.unix_ms.saturating_add_unsigned(call.pause_ms));
        line.set_what(if call.outcome.is_ok() { PluginTailWhat::Plan } else { PluginTailWhat::Failure });
        line.text = match call.outcome {
            Ok((text, cost)) => {
                set_cost(&mut line, cost);
                text
            }
            Err(failure) => failure,
        };
        self.send(line);
    }

    /// Adds to the history what the host has done with a plan later on. The live feed has only the plugin's own lines.
    pub(crate) fn remark(&self, plugin: &ActivePlugin, kind: PolicyKind, text: String) {
        let (what, level) = (PluginTailWhat::Log.into(), "host".to_owned());
        self.0.history.add(PluginTailLine { what, level, text, ..new_line(plugin, kind, clock::unix_ms()) });
    }

    fn send(&self, mut line: PluginTailLine) {
        if line.what() != PluginTailWhat::Verdict || line.verdict != "allow" {
            self.0.history.add(line.clone());
        }
        if self.has_listeners() {
            line.left_out = self.0.allowed.lock().left_out.remove(&line.plugin).unwrap_or(0);
            // The last listener may have just left.
            self.0.lines.send(Arc::new(line)).ok();
        }
    }

    fn may_send_allowed(&self, plugin: &str, second: u64) -> bool {
        let mut allowed = self.0.allowed.lock();
        if allowed.second != second {
            allowed.second = second;
            allowed.lines.clear();
        }
        let lines = allowed.lines.entry(plugin.to_owned()).or_default();
        *lines += 1;
        let may_send = *lines <= ALLOWED_PER_SECOND_MAX;
        if !may_send {
            *allowed.left_out.entry(plugin.to_owned()).or_default() += 1;
        }
        may_send
    }
}

impl PluginLogListener for Broadcaster {
    fn is_listening(&self) -> bool {
        self.has_listeners()
    }

    fn on_line(&self, plugin: &str, revision: u64, level: &'static str, text: String) {
        // A revision that is only in a preflight check has no number.
        if revision == 0 {
            return;
        }
        let is_writer = |active: &&ActiveMode| active.name == plugin && active.revision == revision;
        let mode = self.0.active.lock().iter().find(is_writer).map_or(PluginMode::Off, |active| active.mode);
        self.send(PluginTailLine {
            mode: mode.into(),
            what: PluginTailWhat::Log.into(),
            unix_ms: i64::try_from(clock::unix_ms()).unwrap_or(i64::MAX),
            plugin: plugin.to_owned(),
            revision,
            level: level.to_owned(),
            text,
            ..PluginTailLine::default()
        });
    }
}

/// A listener to one plugin.
pub struct TailListener {
    broadcaster: Broadcaster,
    plugin: String,
    lines: broadcast::Receiver<Arc<PluginTailLine>>,
    left_out: u64,
}

impl TailListener {
    /// Waits for the next line. Returns `None` when no more can come.
    pub async fn next(&mut self) -> Option<PluginTailLine> {
        loop {
            match self.lines.recv().await {
                Ok(line) if line.plugin == self.plugin => {
                    let mut line = PluginTailLine::clone(&line);
                    line.left_out += std::mem::take(&mut self.left_out);
                    return Some(line);
                }
                Ok(_) => {}
                Err(RecvError::Lagged(lines)) => self.left_out += lines,
                Err(RecvError::Closed) => return None,
            }
        }
    }
}

impl Drop for TailListener {
    fn drop(&mut self) {
        if self.broadcaster.0.listeners.fetch_sub(1, Ordering::Relaxed) == 1 {
            // The counts of lost lines were for the listeners that are gone.
            self.broadcaster.0.allowed.lock().left_out.clear();
        }
    }
}

/// Appends the parts that the guard rails held back to the text of a plan.
pub(crate) fn with_held_back(text: &str, held_back: impl IntoIterator<Item = HeldBack>) -> String {
    held_back.into_iter().fold(text.to_owned(), |text, held_back| format!("{text}; held back: {held_back}"))
}

fn new_line(plugin: &ActivePlugin, kind: PolicyKind, unix_ms: u64) -> PluginTailLine {
    let mode = match plugin.enforcement {
        Enforcement::Enforced => PluginMode::Enforce,
        Enforcement::Shadow => PluginMode::Shadow,
    };
    PluginTailLine {
        unix_ms: i64::try_from(unix_ms).unwrap_or(i64::MAX),
        plugin: plugin.name.clone(),
        revision: plugin.revision,
        mode: mode.into(),
        kind: kind.as_str().to_owned(),
        ..PluginTailLine::default()
    }
}

/// Returns a line about the first operation that the plugin matches.
fn line_about(plugin: &ActivePlugin, input: &AdmissionInput<'_>) -> PluginTailLine {
    let mut line = new_line(plugin, PolicyKind::Admission, input.ctx.now_ms);
    let mut matching = input.ops.iter().filter(|op| plugin.matches(op));
    if let Some(op) = matching.next() {
        let (operation, key) = match op {
            Op::Put { key, .. } => ("put", *key),
            Op::Delete { key, range_end: None } | Op::PlainDelete { key, range_end: None } => ("delete", *key),
            Op::Delete { key, .. } | Op::PlainDelete { key, .. } => ("delete-range", *key),
            Op::LeaseGrant { .. } => ("lease-grant", &[][..]),
        };
        operation.clone_into(&mut line.operation);
        line.key = key[..key.len().min(KEY_BYTES_MAX)].to_vec().into();
        line.more_operations = u32::try_from(matching.count()).unwrap_or(u32::MAX);
    }
    line
}

fn set_verdict(line: &mut PluginTailLine, verdict: &str, text: &str) {
    verdict.clone_into(&mut line.verdict);
    text.clone_into(&mut line.text);
}

fn set_cost(line: &mut PluginTailLine, CallCost { elapsed, fuel }: CallCost) {
    line.elapsed_us = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
    line.fuel = fuel;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_line(broadcaster: &Broadcaster, plugin: &str, text: &str) {
        broadcaster.on_line(plugin, 1, "info", text.to_owned());
    }

    #[tokio::test]
    async fn a_listener_gets_only_its_plugins_lines_and_a_count_of_lost_ones() {
        let broadcaster = Broadcaster::default();
        assert!(!broadcaster.has_listeners());
        let mut slow = broadcaster.listen("a".to_owned());
        assert!(broadcaster.has_listeners());
        log_line(&broadcaster, "b", "not for it");
        log_line(&broadcaster, "a", "first");
        let first = slow.next().await.unwrap();
        assert_eq!((first.text.as_str(), first.left_out), ("first", 0));
        for number in 0..LINES_MAX + 3 {
            log_line(&broadcaster, "a", &number.to_string());
        }
        let next = slow.next().await.unwrap();
        assert_eq!((next.text.as_str(), next.left_out), ("3", 3));
        drop(slow);
        assert!(!broadcaster.has_listeners());
    }

    #[test]
    fn allow_lines_are_rate_limited_and_the_excess_is_counted() {
        let broadcaster = Broadcaster::default();
        let _listener = broadcaster.listen("a".to_owned());
        let sent = (0..ALLOWED_PER_SECOND_MAX + 5).filter(|_| broadcaster.may_send_allowed("a", 7)).count();
        assert_eq!(sent, ALLOWED_PER_SECOND_MAX as usize);
        assert!(broadcaster.may_send_allowed("b", 7), "the lines of another plugin are still sent");
        assert_eq!(broadcaster.0.allowed.lock().left_out.get("a"), Some(&5));
        assert!(broadcaster.may_send_allowed("a", 8));
    }
}
