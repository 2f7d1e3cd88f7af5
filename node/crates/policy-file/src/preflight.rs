//! Asks a member for the preflight check of a revision, and stops the command if the member objects.
//!
//! A preflight check calls the revision without acting on its answers.

use std::time::Duration;

use anyhow::{Result, bail};
use bytes::Bytes;
use clap::Args;
use kuorum_client::connection::MemberConnection;
use kuorum_client::output::{self, key_text};
use kuorum_plugin_host::PolicyKind;
use kuorum_proto::kuorum::v1::{
    HistoryOverflow, PluginKeyExample, PluginKeysTrial, PluginLoad, PluginNotice, PluginTrialPlan, PluginTrialRequest,
    PluginTrialResponse, PluginUploadBegin, PolicyForecast,
};
use serde_json::{Value, json};

use crate::loading;

/// The timeout of a preflight check. It lists the backup target, and makes calls of up to ten seconds.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of a preflight check that can't stop its command, which may be urgent.
const URGENT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time that a member may take to compile a component.
const COMPILE_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Args, Clone, Copy, Debug, Default)]
pub struct PreflightFlags {
    /// Proceed even if a plugin fails its preflight check, or changes its kind.
    #[arg(long)]
    pub force: bool,
}

/// A revision that gets a preflight check.
pub struct Subject {
    pub(crate) name: String,
    pub(crate) revision: PreflightRevision,
    pub(crate) failure_policy: FailurePolicy,
    /// Where the operator has named it, for messages.
    pub(crate) place: Option<String>,
}

pub enum PreflightRevision {
    Loaded(u64),
    /// A revision that is not loaded, with its component, unless the cluster has that.
    Unloaded(Box<PluginLoad>, Option<Bytes>),
}

/// The step that a failed preflight check stops.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum FailurePolicy {
    Enforcement,
    /// A load, if only another revision can mend the failure.
    Load,
    Nothing,
}

/// The outcome of a preflight check that does not stop the command.
pub(crate) struct PreflightOutcome {
    pub(crate) name: String,
    plans: Vec<PluginTrialPlan>,
    existing_keys: Option<PluginKeysTrial>,
    pub(crate) warnings: Vec<String>,
    /// Whether --force overrode an objection. A quota plugin may then never decide.
    pub(crate) is_forced: bool,
    is_history_held: bool,
}

impl Subject {
    pub fn new(name: &str, revision: PreflightRevision, failure_policy: FailurePolicy) -> Self {
        Self { name: name.to_owned(), revision, failure_policy, place: None }
    }

    pub(crate) async fn run_preflight(
        self,
        connection: &MemberConnection,
        flags: PreflightFlags,
    ) -> Result<PreflightOutcome> {
        let PluginTrialResponse { plans, warnings, objections, may_load, existing_keys } =
            self.ask(connection).await.unwrap_or_else(|error| PluginTrialResponse {
                objections: vec![format!("the preflight check could not run: {error:#}")],
                ..PluginTrialResponse::default()
            });
        let Self { name, revision, failure_policy, place } = self;
        let named = |text: &String| format!("{name}: {text}");
        let is_deferred = failure_policy == FailurePolicy::Load && may_load;
        let is_objected = !objections.is_empty() && failure_policy != FailurePolicy::Nothing && !is_deferred;
        if is_objected && !flags.force {
            output::warn(&Vec::from_iter(warnings.iter().map(named)));
            let which = match revision {
                PreflightRevision::Loaded(number) => format!("revision {number}"),
                PreflightRevision::Unloaded(..) => "the new revision".to_owned(),
            };
            let place = place.map(|place| format!("{place}: ")).unwrap_or_default();
            bail!("{place}{which} of {name} is refused: {}; to proceed anyway, add --force", objections.join("; "));
        }
        let later = if is_deferred { "; until that is fixed, enforcing the plugin needs --force" } else { "" };
        let warnings = objections.iter().map(|text| named(text) + later).chain(warnings.iter().map(named)).collect();
        Ok(PreflightOutcome { is_forced: is_objected, is_history_held: false, name, plans, existing_keys, warnings })
    }

    async fn ask(&self, connection: &MemberConnection) -> Result<PluginTrialResponse> {
        let mut connection = connection.clone();
        connection.timeout += if self.failure_policy == FailurePolicy::Nothing { URGENT_TIMEOUT } else { TIMEOUT };
        let response = match &self.revision {
            PreflightRevision::Loaded(revision) => {
                let request = PluginTrialRequest { name: self.name.clone(), revision: *revision };
                connection.call_if_known(async |client| client.trial(request).await).await?
            }
            PreflightRevision::Unloaded(content, component) => {
                connection.timeout += COMPILE_TIMEOUT;
                let (sha256, content) =
                    (content.sha256.clone(), Some(loading::request(*content.clone(), Duration::ZERO)));
                let begin = PluginUploadBegin { sha256, content, ..PluginUploadBegin::default() };
                let parts = tokio_stream::iter(loading::parts(begin, component.clone().unwrap_or_default(), |_| ()));
                connection.call_if_known(async |client| client.try_upload(parts).await).await?
            }
        };
        let warning = "the preflight check was skipped, since the member that was asked runs an older build, so the \
                       plugin's effects are unchecked: the check needs an upgraded member in --endpoints";
        let skipped = || vec![warning.to_owned()];
        Ok(response.unwrap_or_else(|| PluginTrialResponse { warnings: skipped(), ..PluginTrialResponse::default() }))
    }
}

impl PreflightOutcome {
    /// Returns whether the revision keeps at least as much as the policies of this kind that it replaces.
    pub(crate) fn keeps_as_much(&self, kind: PolicyKind) -> bool {
        self.plans.iter().any(|plan| plan.kind == kind.as_str() && plan.keeps_as_much)
    }

    /// Says that the first compaction, if there is one, is subject to a hold on history.
    pub(crate) fn mention_hold(&mut self) {
        self.is_history_held = true;
    }

    /// Says what the revision would do first, and sets its week beside that of the policy in force.
    pub(crate) fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for plan in &self.plans {
            let held = if !plan.delete.is_empty() {
                "; the deletion waits for a day, unless you run `kuorum backup now --accept-retention`"
            } else if plan.compact_to.is_some() && self.is_history_held {
                "; history that an earlier policy would keep is compacted only after its hold of an hour"
            } else {
                ""
            };
            lines.push(format!("{} would first {}{held}", self.name, plan.text));
            if let Some(before) = &plan.before {
                lines.push(format!("  before: {}", before.text));
            }
            if let Some(after) = &plan.after {
                lines.push(format!("  after:  {}", after.text));
            }
        }
        if let Some(keys) = self.existing_keys.as_ref().filter(|keys| keys.matched > 0) {
            lines.push(format!("{} would {}", self.name, keys.text));
        }
        lines
    }

    /// Returns the warning for a revision that would stop the writes of the whole cluster.
    pub(crate) fn write_stop_warning(&self) -> Option<String> {
        let name = &self.name;
        let raises = |side: &Option<PolicyForecast>| side.as_ref().is_some_and(|forecast| forecast.raises_no_space);
        if self.plans.iter().any(|plan| raises(&plan.after) && !raises(&plan.before)) {
            return Some(format!("writes will be refused: {name} raises the alarm NOSPACE at once"));
        }

        let keys = self.existing_keys.as_ref().filter(|keys| keys.stops_writes)?;
        Some(format!(
            "writes may be refused: {name} allowed no put of the preflight check, which tried new keys and {} of the \
             existing ones as a client without a user",
            keys.checked
        ))
    }

    /// Drops the forecasts of a kind, since the revision would not decide for it.
    pub(crate) fn drop_forecasts(&mut self, kind: PolicyKind) {
        for plan in self.plans.iter_mut().filter(|plan| plan.kind == kind.as_str()) {
            plan.before = None;
            if let Some(overflow) = plan.after.take().and_then(|after| after.overflow) {
                self.warnings.retain(|warning| !warning.ends_with(&overflow.text));
            }
        }
    }

    pub(crate) fn plans_json(&self) -> impl Iterator<Item = Value> {
        self.plans.iter().map(|PluginTrialPlan { kind, text, compact_to, delete, notices, before, after, .. }| {
            json!({
                "plugin": self.name,
                "kind": kind,
                "text": text,
                "compact_to": compact_to,
                "delete": delete,
                "before": before.as_ref().map(forecast_json),
                "after": after.as_ref().map(forecast_json),
                "notices": Vec::from_iter(notices.iter().map(notice_json))
            })
        })
    }

    pub(crate) fn keys_json(&self) -> Option<Value> {
        let PluginKeysTrial { matched, checked, refused, failed, examples, text, .. } = self.existing_keys.as_ref()?;
        let example = |PluginKeyExample { key, text }: &PluginKeyExample| json!({ "key": key_text(key), "text": text });
        Some(json!({
            "plugin": self.name,
            "text": text,
            "matched": matched,
            "checked": checked,
            "refused": refused,
            "failed": failed,
            "examples": Vec::from_iter(examples.iter().map(example))
        }))
    }
}

fn forecast_json(
    PolicyForecast { text, compact_at_ms, compact_to, delete, exceeded_limits, overflow, .. }: &PolicyForecast,
) -> Value {
    let overflow_json = |HistoryOverflow { text, at_ms, bytes_per_s }: &HistoryOverflow| json!({ "text": text, "at_ms": at_ms, "bytes_per_s": bytes_per_s });
    json!({
        "text": text,
        "compact_at_ms": compact_at_ms,
        "compact_to": compact_to,
        "delete": delete,
        "exceeded_limits": exceeded_limits,
        "overflow": overflow.as_ref().map(overflow_json)
    })
}

pub fn notice_json(PluginNotice { name, severity, text }: &PluginNotice) -> Value {
    json!({ "name": name, "severity": severity, "text": text })
}
