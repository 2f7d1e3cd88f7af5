//! `state`: the value that a periodic plugin keeps between its calls. The caller of the plugin stores it.

use std::fmt;

use kuorum_base::bounds::PLUGIN_STATE_BYTES_MAX;
use serde_json::Value;

use crate::bindings::kuorum::policy::state::Host;
use crate::instance::{CallKind, CallResult, HostState, PluginFailure};

/// The deepest nesting of a state. A recording wraps the state, and must stay within the 128 levels of its parser.
const DEPTH_MAX: usize = 64;

/// A plugin's state, as JSON text. Empty if it has none.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct PluginState(pub String);

/// The reason why the state that a call has set is refused.
#[derive(Debug)]
enum StateError {
    TooLarge { bytes: usize },
    NotJson(serde_json::Error),
    TooDeep,
}

impl fmt::Display for StateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooLarge { bytes } => {
                let kib = PLUGIN_STATE_BYTES_MAX >> 10;
                write!(f, "its new state is too large: it has {bytes} bytes, and the limit is {kib} KiB")
            }
            Self::NotJson(source) => write!(f, "its new state is not JSON: {source}"),
            Self::TooDeep => write!(f, "its new state is nested more than {DEPTH_MAX} levels deep"),
        }
    }
}

impl std::error::Error for StateError {}

impl PluginState {
    /// Returns the state with this value. `null` is none.
    pub fn of_value(value: &Value) -> Self {
        if value.is_null() { Self::default() } else { Self(value.to_string()) }
    }

    /// Returns the state's value. Text that is no JSON becomes a string.
    pub fn to_value(&self) -> Value {
        if self.0.is_empty() {
            return Value::Null;
        }
        serde_json::from_str(&self.0).unwrap_or_else(|_| Value::from(self.0.as_str()))
    }

    /// Takes the text that a call has set. Other spacing or another order of keys is no change.
    fn update(&mut self, json: String) -> Result<(), StateError> {
        if json.len() > PLUGIN_STATE_BYTES_MAX {
            return Err(StateError::TooLarge { bytes: json.len() });
        }
        let value: Value = serde_json::from_str(&json).map_err(StateError::NotJson)?;
        if depth(&value) > DEPTH_MAX {
            return Err(StateError::TooDeep);
        }
        if value.is_null() {
            self.0.clear();
        } else if value != self.to_value() {
            self.0 = json;
        }
        Ok(())
    }
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => 0,
    }
}

impl HostState {
    /// Takes the state that the call has set. This is the last step of a successful periodic call.
    pub(crate) fn accept_state(&mut self) -> CallResult<()> {
        let Some(json) = self.call.next_state.take() else { return Ok(()) };
        self.state.update(json).map_err(|problem| {
            PluginFailure::Permanent(format!("{problem}; its plan is dropped, and the last state stays"))
        })
    }

    fn begin_state_call(&mut self, copied_bytes: usize) -> wasmtime::Result<()> {
        self.count_host_call(copied_bytes)?;
        if self.call.kind != CallKind::Periodic {
            return Err(wasmtime::Error::msg("only a compaction, quota or backup-schedule call has a state"));
        }
        self.has_used_state = true;
        Ok(())
    }
}

impl Host for HostState {
    fn get(&mut self) -> wasmtime::Result<Option<String>> {
        self.begin_state_call(self.state.0.len())?;
        Ok(Some(self.state.0.clone()).filter(|json| !json.is_empty()))
    }

    fn set(&mut self, json: String) -> wasmtime::Result<()> {
        self.begin_state_call(json.len())?;
        self.call.next_state = Some(json);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: &str = r#"{"b":1,"a":2}"#;

    #[test]
    fn a_bad_state_is_refused_and_the_last_one_stays() {
        let text_of = |bytes: usize| format!("\"{}\"", "x".repeat(bytes - 2));
        let mut state = PluginState(FIRST.to_owned());
        for (json, why) in [
            (text_of(16_385), "it has 16385 bytes, and the limit is 16 KiB"),
            (String::new(), "is not JSON"),
            ("{a}".to_owned(), "line 1 column 2"),
            ("[".repeat(65) + &"]".repeat(65), "more than 64 levels"),
        ] {
            let problem = state.update(json).unwrap_err().to_string();
            assert!(problem.contains(why), "{problem}");
            assert_eq!(state.0, FIRST);
        }
        state.update(text_of(16_384)).unwrap();
    }

    #[test]
    fn only_another_value_changes_the_state() {
        let mut state = PluginState(FIRST.to_owned());
        state.update(r#"{ "a": 2, "b": 1 }"#.to_owned()).unwrap();
        assert_eq!(state.0, FIRST);
        state.update("null".to_owned()).unwrap();
        assert_eq!(state, PluginState::default());
    }
}
