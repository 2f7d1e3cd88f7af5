//! Says what will happen after a change of the policies: the history that is compacted, the backups that are deleted,
//! and the writes that are refused.
//!
//! Every command that changes a plugin makes a [`Preview`] before it changes a mode. A dry run stops there.

use anyhow::{Result, bail};
use clap::Args;
use kuorum_client::connection::MemberConnection;
use kuorum_client::output::{self, OutputFormat};
use kuorum_plugin_host::PolicyKind;
use serde_json::Value;

use crate::effects::{Change, InForce, Scope};
use crate::preflight::{FailurePolicy, PreflightFlags, PreflightOutcome, PreflightRevision, Subject};

/// The last words of a dry run.
pub const DRY_RUN: &str = "dry run: nothing was changed";

#[derive(Args, Clone, Copy, Debug)]
pub struct DryRunFlag {
    /// Only show what would happen: the history that is compacted, the backups that are deleted, the writes that are
    /// refused.
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Args, Clone, Copy, Debug)]
pub struct LossFlag {
    /// Do not hold the history that the replaced compaction policy would keep. Also ends the hold of an earlier change.
    #[arg(long)]
    pub accept_loss: bool,
}

#[derive(Default)]
pub struct Preview {
    preflights: Vec<PreflightOutcome>,
    /// The kinds whose new policy keeps at least as much as the one that it replaces.
    safe_kinds: Vec<PolicyKind>,
    pub warnings: Vec<String>,
    /// Whether a plugin that the change enforces would refuse all writes. A warning says so.
    pub stops_writes: bool,
}

impl Preview {
    /// Runs the preflight checks of the revisions that a command names, and those that its change lets decide.
    ///
    /// # Errors
    /// If the change must not be made.
    pub async fn of(
        connection: &MemberConnection,
        change: &Change<'_>,
        mut subjects: Vec<Subject>,
        flags: PreflightFlags,
    ) -> Result<Self> {
        if let Some(loss) = change.unaccepted_loss().filter(|_| !flags.force) {
            bail!(loss);
        }
        for successor in successors(change) {
            if subjects.iter().all(|subject| subject.name != successor.name) {
                subjects.push(successor);
            }
        }
        let mut preview = Self::default();
        for subject in subjects {
            let mut tried = subject.run_preflight(connection, flags).await?;
            // A load is previewed in any case, since the other plugin may be switched off before its activation.
            if change.scope != Scope::Load {
                for (kind, _) in change.after.overruling(&tried.name) {
                    tried.drop_forecasts(kind);
                }
            }
            let is_enforced = change.scope != Scope::Load && change.after.0.contains_key(&tried.name);
            if is_enforced && let Some(warning) = tried.write_stop_warning() {
                preview.warnings.insert(0, warning);
                preview.stops_writes = true;
            }
            for kind in PolicyKind::ALL {
                let decides = change.after.decider(kind).is_some_and(|decider| decider.name == tried.name);
                if decides && tried.keeps_as_much(kind) {
                    preview.safe_kinds.push(kind);
                }
            }
            if change.holds_history() && !tried.keeps_as_much(PolicyKind::Compaction) {
                tried.mention_hold();
            }
            preview.warnings.append(&mut tried.warnings);
            preview.preflights.push(tried);
        }
        preview.warnings.extend(change.warnings(&preview.safe_kinds));
        Ok(preview)
    }

    /// Returns whether a plugin is enforced against an objection.
    pub fn is_forced(&self, name: &str) -> bool {
        self.preflights.iter().any(|tried| tried.name == name && tried.is_forced)
    }

    /// Returns whether the new compaction policy keeps all history that the earlier ones would keep.
    pub fn keeps_history(&self) -> bool {
        self.safe_kinds.contains(&PolicyKind::Compaction)
    }

    /// Prints the preview, and the warning of the command.
    pub fn show(&self, format: OutputFormat) {
        let lines = self.preflights.iter().flat_map(PreflightOutcome::lines);
        lines.filter(|_| format == OutputFormat::Table).for_each(|line| output::say(&line));
        output::warn(&self.warnings);
    }

    /// Adds the preview's fields to a command's JSON.
    pub fn add_to(&self, mut value: Value, is_dry_run: bool) -> Value {
        value["warnings"] = self.warnings.clone().into();
        value["first_plans"] = self.preflights.iter().flat_map(PreflightOutcome::plans_json).collect();
        value["existing_keys"] = self.preflights.iter().filter_map(PreflightOutcome::keys_json).collect();
        value["dry_run"] = is_dry_run.into();
        value
    }
}

/// Returns the enforced plugins that have had no effect, and decide once another has gone.
fn successors(Change { state, after, scope, .. }: &Change<'_>) -> Vec<Subject> {
    let before = InForce::of(state);
    let successor = |kind: PolicyKind| {
        let name = &after.decider(kind)?.name;
        let is_new = before.0.contains_key(name) && before.decider(kind).is_none_or(|old| old.name != *name);
        let current = state.get(name)?.current.as_ref().filter(|_| is_new && *scope != Scope::Load)?;
        Some(Subject::new(name, PreflightRevision::Loaded(current.number), FailurePolicy::Nothing))
    };
    PolicyKind::ALL.into_iter().filter(|kind| *kind != PolicyKind::Admission).filter_map(successor).collect()
}
