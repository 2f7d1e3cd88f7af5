//! What a plugin's file says about it before it is compiled.

use super::{Manifest, MatchRules, OnFailure, Op, OpKind, PolicyKind, inspect, interface};
use crate::error::FileError;

/// The requests and kinds that a plugin handles, as known from its file before it is compiled.
pub struct PluginScope {
    /// The admission rules. `None` if this is no admission plugin.
    rules: Option<MatchRules>,
    on_failure: OnFailure,
    /// The kinds whose interfaces the file exports.
    kinds: Vec<PolicyKind>,
    has_plain_deletes: bool,
    counts_deletes: bool,
    needs_runtime: bool,
    uses_helpers: bool,
    uses_lease_helpers: bool,
    uses_state: bool,
}

impl PluginScope {
    /// Reads the manifest of a file.
    pub fn of(file: &[u8]) -> Result<Self, FileError> {
        let inspected = inspect::inspect(file)?;
        let is_exported = |kind: &PolicyKind| inspected.interfaces.contains(&interface(kind.as_str()));
        let kinds = PolicyKind::ALL.into_iter().filter(is_exported).collect();
        let admission = Manifest::parse(&inspected.manifest)?.admission;
        let on_failure = admission.as_ref().map_or(OnFailure::Closed, |admission| admission.on_failure);
        let mut rules = admission.iter().flat_map(|admission| &admission.rules);
        let has_plain_deletes = rules.any(|rule| rule.selects(OpKind::PlainDelete));
        let rules = admission.map(|admission| MatchRules::of(&admission.rules));
        let needs_runtime = inspected.imports_wasi || inspected.format == inspect::WasmFormat::Script;
        Ok(Self {
            rules,
            on_failure,
            kinds,
            has_plain_deletes,
            needs_runtime,
            uses_helpers: inspected.uses_helpers,
            uses_lease_helpers: inspected.uses_lease_helpers,
            uses_state: inspected.uses_state,
            counts_deletes: inspected.counts_deletes,
        })
    }

    /// Returns whether the file imports `delete-impact`.
    pub fn counts_deletes(&self) -> bool {
        self.counts_deletes
    }

    /// Returns whether the plugin matches plain deletes or counts deletes. Older builds enforce neither.
    pub fn guards_deletes(&self) -> bool {
        self.has_plain_deletes || self.counts_deletes
    }

    /// Returns whether the file is a script or imports WASI. Older builds run neither.
    pub fn needs_runtime(&self) -> bool {
        self.needs_runtime
    }

    /// Returns whether the file is a strict script, or uses the calls for time, backups or notices. Older builds have
    /// none of them.
    pub fn uses_helpers(&self) -> bool {
        self.uses_helpers
    }

    /// Returns whether the file asks for the TTL of a lease, or is a script with another helper of that feature level.
    pub fn uses_lease_helpers(&self) -> bool {
        self.uses_lease_helpers
    }

    /// Returns whether the file uses its state, or asks for the members.
    pub fn uses_state(&self) -> bool {
        self.uses_state
    }

    /// Returns whether the file declares this kind.
    pub fn declares(&self, kind: PolicyKind) -> bool {
        match kind {
            // For admission the manifest decides, since it also says whether requests pass until the plugin is ready.
            PolicyKind::Admission => self.rules.is_some(),
            kind => self.kinds.contains(&kind),
        }
    }

    /// Returns whether the plugin must be called for a request with this operation.
    pub fn matches(&self, op: &Op<'_>) -> bool {
        self.rules.as_ref().is_some_and(|rules| rules.match_op(op))
    }

    /// Returns whether matching requests pass when the plugin cannot be called.
    pub fn fails_open(&self) -> bool {
        self.on_failure == OnFailure::Open
    }
}
