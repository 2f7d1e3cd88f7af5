//! `log`: writes a plugin's log lines to the node's log, with the plugin's name and revision.

use std::time::{Duration, Instant};

use kuorum_base::logging::{self, Caller, Field};
use kuorum_base::text::one_line;
use parking_lot::Mutex;

use super::bytes_of;
use crate::bindings::kuorum::policy::log::{Host, Level};
use crate::engine;
use crate::instance::{CallKind, HostState, RevisionShared};

pub(super) const LINE_BYTES_MAX: usize = 4 * 1024;
const FIELDS_MAX: usize = 16;
const LINES_PER_SECOND_MAX: u32 = 100;
/// A plugin's lines below the level error stop here. The rest of the limit is for its errors and for the member's lines
/// about it, so that a plugin that prints in every call does not hide its own panic.
const ORDINARY_LINES_PER_SECOND_MAX: u32 = 90;
/// Fields that the member writes itself.
const RESERVED: [&str; 6] = ["level", "ts", "caller", "msg", "plugin", "revision"];

/// A subscriber to the log lines of plugins.
pub trait PluginLogListener: Send + Sync {
    fn is_listening(&self) -> bool;

    /// Whether it wants a line of this level. A line that nobody wants takes nothing from the plugin's rate limit.
    ///
    /// By default it wants all lines from the level info on, and while it listens the others too.
    fn wants(&self, level: logging::Level) -> bool {
        level != logging::Level::Debug || self.is_listening()
    }

    fn on_line(&self, plugin: &str, revision: u64, level: &'static str, text: String);
}

/// Rate-limits a plugin's log lines per second.
// A lock, since several threads call the same plugin. It is held for one comparison.
#[derive(Default)]
pub(crate) struct LogRateLimit(Mutex<Option<RateWindow>>);

struct RateWindow {
    began: Instant,
    lines: u32,
}

impl LogRateLimit {
    /// Takes a line from the budget. Returns false if this second has had `lines_max` lines.
    fn take(&self, now: Instant, lines_max: u32) -> bool {
        let mut window = self.0.lock();
        match &mut *window {
            Some(RateWindow { began, lines }) if now.saturating_duration_since(*began) < Duration::from_secs(1) => {
                let has_room = *lines < lines_max;
                *lines += u32::from(has_room);
                has_room
            }
            other => {
                *other = Some(RateWindow { began: now, lines: 1 });
                true
            }
        }
    }
}

impl RevisionShared {
    /// Takes a line from the plugin's rate limit. Returns false, and counts a dropped line, if none is left.
    pub(crate) fn may_log(&self) -> bool {
        self.may_log_up_to(LINES_PER_SECOND_MAX)
    }

    fn may_log_up_to(&self, lines_max: u32) -> bool {
        let may = self.log_limit.take(engine::now(), lines_max);
        if !may {
            self.counts.lines_dropped.increment(1);
        }
        may
    }
}

impl Host for HostState {
    fn write(&mut self, level: Level, message: String, fields: Vec<(String, String)>) -> wasmtime::Result<()> {
        self.count_host_call(message.len() + bytes_of(&fields))?;
        self.write_line(level, &message, &fields);
        if self.call.kind == CallKind::BackupTarget && matches!(level, Level::Warn) {
            self.plugin.target_warnings.add(&message, engine::now());
        }
        if self.is_preflight && matches!(level, Level::Error) {
            self.call.unlogged_error = Some(one_line(&message));
        }
        Ok(())
    }
}

impl HostState {
    pub(super) fn write_line(&self, level: Level, message: &str, fields: &[(String, String)]) {
        let (level, level_text) = match level {
            Level::Trace => (logging::Level::Debug, "trace"),
            Level::Debug => (logging::Level::Debug, "debug"),
            Level::Info => (logging::Level::Info, "info"),
            Level::Warn => (logging::Level::Warn, "warn"),
            Level::Error => (logging::Level::Error, "error"),
        };
        let plugin = &self.plugin;
        let listener = plugin.listener.as_ref();
        let is_wanted = logging::is_enabled(level) || listener.is_some_and(|listener| listener.wants(level));
        let lines_max =
            if level == logging::Level::Error { LINES_PER_SECOND_MAX } else { ORDINARY_LINES_PER_SECOND_MAX };
        if self.is_preflight || !is_wanted || !plugin.may_log_up_to(lines_max) {
            return;
        }
        let mut bytes_left = LINE_BYTES_MAX;
        // Each text stays on one line, in the console too.
        let mut sanitize = |text: &str| cut(text, &mut bytes_left).replace(char::is_control, " ");
        let message = sanitize(message);
        let (name, number) = (plugin.name.as_str(), plugin.number);
        let mut line_fields = vec![Field::new("plugin", &name), Field::new("revision", &number)];
        let fields = fields.iter().take(FIELDS_MAX);
        let fields: Vec<_> = fields.map(|(name, value)| (safe_field_name(&sanitize(name)), sanitize(value))).collect();
        if let Some(listener) = listener {
            let fields = fields.iter().map(|(name, value)| format!(" {name}={value}"));
            listener.on_line(name, number, level_text, format!("{message}{}", fields.collect::<String>()));
        }
        if !logging::is_enabled(level) {
            return;
        }
        line_fields.extend(fields.iter().map(|(name, value)| Field::new(name, value)));
        logging::write(level, Caller { file: file!(), line: line!() }, &message, &line_fields);
    }
}

/// Prefixes a plugin's field name if it could be mistaken for one of the member's.
fn safe_field_name(name: &str) -> String {
    // The logger strips quotes from names, and some log parsers ignore case.
    let name = name.trim_matches('"');
    let is_reserved = RESERVED.iter().any(|reserved| reserved.eq_ignore_ascii_case(name));
    if is_reserved { format!("plugin-{name}") } else { name.to_owned() }
}

/// Truncates `text` to the remaining bytes at a character boundary, and subtracts its length from them.
fn cut<'a>(text: &'a str, bytes_left: &mut usize) -> &'a str {
    let head = &text[..text.floor_char_boundary(text.len().min(*bytes_left))];
    *bytes_left -= head.len();
    head
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_limited_per_second() {
        let (budget, now) = (LogRateLimit::default(), engine::now());
        let flood = |lines_max| (0..3 * LINES_PER_SECOND_MAX).filter(|_| budget.take(now, lines_max)).count();
        assert_eq!(flood(ORDINARY_LINES_PER_SECOND_MAX), 90);
        assert_eq!(flood(LINES_PER_SECOND_MAX), 10, "the dropped lines have left the room for errors");
        assert!(budget.take(now + Duration::from_secs(1), ORDINARY_LINES_PER_SECOND_MAX));
    }

    #[test]
    fn a_field_can_not_pass_for_one_of_the_member() {
        let names = ["level", "\"Msg\"", "levels", "key"].map(safe_field_name);
        assert_eq!(names, ["plugin-level", "plugin-Msg", "levels", "key"]);
    }

    #[test]
    fn a_line_is_cut_at_a_character_boundary() {
        let mut left = 4;
        assert_eq!(cut("ab", &mut left), "ab");
        assert_eq!(cut("aé", &mut left), "a");
        assert_eq!(left, 1);
    }
}
