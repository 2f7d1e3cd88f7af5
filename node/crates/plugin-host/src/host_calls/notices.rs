//! `notices`: adds notices to the result of a periodic call. Nothing is sent from here.

use kuorum_base::text::one_line;
use kuorum_proto::kuorum::v1::PluginNotice;
use wasmtime::Error;

use crate::bindings::kuorum::policy::notices::{Host, Severity};
use crate::instance::{CallKind, HostState};

const NOTICES_MAX: usize = 16;
const NAME_BYTES_MAX: usize = 63;

/// Returns the end of a line about an answer with these notices.
pub fn notices_text(notices: &[PluginNotice]) -> String {
    notices
        .iter()
        .map(|PluginNotice { name, severity, text }| format!("; notice {name} ({severity}): {text}"))
        .collect()
}

/// Returns whether two notices differ at most in the figures of their texts. Those may change at every call.
pub fn is_same_notice(one: &PluginNotice, other: &PluginNotice) -> bool {
    one.name == other.name && one.severity == other.severity && words(&one.text).eq(words(&other.text))
}

/// Returns the words of a text, without the figures at their starts. The digits in a name such as `etcd-2` stay.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let is_of_figure = |character: char| character.is_ascii_digit() || matches!(character, '.' | ',' | '-' | '+');
    text.split([' ', '(', '=']).map(move |word| word.trim_start_matches(is_of_figure))
}

impl Host for HostState {
    fn raise(&mut self, name: String, severity: Severity, text: String) -> wasmtime::Result<()> {
        self.count_host_call(name.len() + text.len())?;
        if self.call.kind != CallKind::Periodic {
            return Err(Error::msg("only a compaction, quota or backup-schedule call can raise a notice"));
        }
        let is_part = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_part) {
            return Err(Error::msg(format!(
                "the name of the notice '{name:.80}' must have 1 to {NAME_BYTES_MAX} letters, digits, dashes or \
                 underscores"
            )));
        }
        if self.call.notices.iter().any(|notice| notice.name == name) {
            return Err(Error::msg(format!("it raised the notice {name} twice: give each a name of its own")));
        }
        if self.call.notices.len() == NOTICES_MAX {
            return Err(Error::msg(format!("it raised more than {NOTICES_MAX} notices: join them into fewer")));
        }
        let severity = match severity {
            Severity::Info => "info",
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        };
        self.call.notices.push(PluginNotice { name, severity: severity.to_owned(), text: one_line(&text) });
        Ok(())
    }
}
