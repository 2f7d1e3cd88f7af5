//! Has a member try a revision, and refuses to go on with one that it objects to.

use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use kuorum_client::connection::MemberConnection;
use kuorum_client::output::{self, OutputFormat};
use kuorum_proto::kuorum::v1::{PluginNotice, PluginTrialPlan, PluginTrialRequest, PluginTrialResponse};
use serde_json::{Value, json};

use super::plan::Plan;

/// A trial lists the backup target, and makes calls of up to ten seconds.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args, Clone, Copy, Debug)]
pub struct TrialFlags {
    /// Proceed even if a compaction, quota or backup-schedule plugin fails on the cluster's input, or a plugin changes
    /// its kind.
    #[arg(long)]
    pub force: bool,
}

/// The outcome of a trial that does not stop the command.
#[derive(Default)]
pub struct Tried {
    pub name: String,
    pub plans: Vec<PluginTrialPlan>,
    pub warnings: Vec<String>,
    /// Whether it goes on against an objection. A quota plugin may then never decide.
    pub is_forced: bool,
}

impl TrialFlags {
    pub async fn try_revision(self, connection: &MemberConnection, name: &str, revision: u64) -> Result<Tried> {
        let PluginTrialResponse { plans, warnings, objections } =
            ask(connection, name, revision).await.unwrap_or_else(|error| PluginTrialResponse {
                objections: vec![format!("it could not be tried: {error:#}")],
                ..PluginTrialResponse::default()
            });
        let named = |text: &String| format!("{name}: {text}");
        if !self.force && !objections.is_empty() {
            output::warn(&Vec::from_iter(warnings.iter().map(named)));
            bail!("revision {revision} of {name} is refused: {}; --force goes on all the same", objections.join("; "));
        }
        Ok(Tried {
            is_forced: !objections.is_empty(),
            name: name.to_owned(),
            plans,
            warnings: objections.iter().chain(&warnings).map(named).collect(),
        })
    }

    /// The part of the trials that a dry run can make, which loads nothing: it refuses a change of kind.
    pub fn check_kinds(self, plan: &Plan<'_>) -> Result<()> {
        for plugin in plan.plugins.iter().filter(|plugin| !self.force && plugin.needs_load()) {
            let current = plugin.found.and_then(|found| found.current.as_ref());
            let old = current.map(|current| plan.state.kinds(plugin.name(), current)).unwrap_or_default();
            if !old.is_empty() && !plugin.wanted.kinds.is_empty() && old != plugin.wanted.kinds {
                bail!("{}: its kind changes, which needs --force", plugin.wanted.place);
            }
        }
        Ok(())
    }
}

async fn ask(connection: &MemberConnection, name: &str, revision: u64) -> Result<PluginTrialResponse> {
    let mut connection = connection.clone();
    let request = PluginTrialRequest { name: name.to_owned(), revision };
    connection.timeout += TIMEOUT;
    let untried = || vec!["it could not be tried, since the member that was asked runs an older build".to_owned()];
    let response = connection.call_if_known(async |client| client.trial(request).await).await?;
    Ok(response.unwrap_or_else(|| PluginTrialResponse { warnings: untried(), ..PluginTrialResponse::default() }))
}

impl Tried {
    /// Says what the revision would do first, in a line for each kind.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.plans.iter().map(|plan| format!("{} would first {}", self.name, plan.text))
    }

    pub fn show_plans(&self, format: OutputFormat) {
        self.lines().filter(|_| format == OutputFormat::Table).for_each(|line| output::say(&line));
    }

    pub fn plans_json(&self) -> Vec<Value> {
        let plan = |PluginTrialPlan { kind, text, compact_to, delete, notices }: &PluginTrialPlan| {
            let notices = Vec::from_iter(notices.iter().map(notice_json));
            json!({
                "plugin": self.name,
                "kind": kind,
                "text": text,
                "compact_to": compact_to,
                "delete": delete,
                "notices": notices
            })
        };
        self.plans.iter().map(plan).collect()
    }
}

pub fn notice_json(PluginNotice { name, severity, text }: &PluginNotice) -> Value {
    json!({ "name": name, "severity": severity, "text": text })
}
