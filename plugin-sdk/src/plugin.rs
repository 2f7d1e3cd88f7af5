//! The trait that all plugin kinds share: validating a configuration and constructing the plugin from it.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, de::DeserializeOwned};

use crate::{Ctx, Failure, FieldError, duration};

/// A plugin. Each instance of the component holds one value of this type. The host calls it through the traits of the
/// kinds that it exports.
///
/// An instance may be dropped between two calls, and a member may run several. State in the value is therefore only a
/// hint, like a cache or a rate. A compaction, quota or schedule plugin can keep a
/// [replicated state](crate::host::plugin_state).
pub trait Plugin: Sized + 'static {
    /// The operator's configuration, as JSON. Take [`NoConfig`] if there is nothing to configure. Put
    /// `#[serde(deny_unknown_fields)]` on structs, so that a misspelt name is an error.
    type Config: DeserializeOwned;

    /// Finds errors in a configuration that deserialized successfully. The default finds none.
    ///
    /// Every member calls this before the plugin is activated, and shows the operator all errors at once.
    fn validate(config: &Self::Config) -> Vec<FieldError> {
        let _ = config;
        Vec::new()
    }

    /// Constructs the plugin from a configuration in which [`Plugin::validate`] found no error.
    fn new(config: Self::Config) -> Result<Self, Failure>;
}

/// The configuration of a plugin that has none: an empty object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NoConfig {}

/// Parses the configuration of `T` from `json`, or returns all its errors. An empty string counts as an empty object.
pub(crate) fn parse<T: Plugin>(json: &str) -> Result<T::Config, Vec<FieldError>> {
    let json = if json.trim().is_empty() { "{}" } else { json };
    // serde reads a struct from a list too, so `[]` would pass for a configuration without rules.
    let wants_object =
        || serde_json::from_str::<T::Config>("0").is_err_and(|error| error.to_string().contains("expected struct"));
    if json.trim_start().starts_with('[') && wants_object() {
        return Err(vec![FieldError::new(".", "expected an object, not a list")]);
    }
    let mut reader = serde_json::Deserializer::from_str(json);
    let config: T::Config = serde_path_to_error::deserialize(&mut reader).map_err(|error| {
        let path = error.path().to_string();
        vec![FieldError::new(path, error.into_inner())]
    })?;
    reader.end().map_err(|error| vec![FieldError::new(".", error)])?;

    let errors = T::validate(&config);
    if errors.is_empty() { Ok(config) } else { Err(errors) }
}

/// Constructs a plugin from `json`. The host has validated it already, so an error here is one that validation missed.
pub(crate) fn make<T: Plugin>(json: &str) -> Result<T, Failure> {
    let config = parse::<T>(json).map_err(|errors| {
        let errors: Vec<String> = errors.iter().map(|error| format!("{}: {}", error.path, error.message)).collect();
        Failure::Permanent(errors.join("; "))
    })?;
    T::new(config)
}

impl FieldError {
    /// An error of the field at `path`, written as in `limits[2].prefix`. `.` stands for the whole configuration.
    pub fn new(path: impl Into<String>, message: impl ToString) -> Self {
        Self { path: path.into(), message: message.to_string() }
    }
}

impl Ctx {
    /// The time of this call, by the calling member's clock. Use it in place of `SystemTime::now`, which panics in a plugin.
    ///
    /// After a failover it may be earlier than the time of the last call.
    pub fn now(&self) -> SystemTime {
        duration::from_unix_ms(self.now_ms)
    }

    /// The time that this call may take.
    pub fn deadline(&self) -> Duration {
        Duration::from_millis(self.deadline_ms.into())
    }
}

impl Default for Ctx {
    /// A context for tests: member 1 is the leader, at revision 1, never compacted, in November 2023, with a one-second timeout.
    fn default() -> Self {
        Self {
            now_ms: 1_700_000_000_000,
            seed: 0,
            revision: 1,
            compact_revision: -1,
            raft_term: 1,
            raft_index: 1,
            member: 1,
            leader: true,
            policy_epoch: 1,
            deadline_ms: 1000,
        }
    }
}
