//! `configure`: gives a plugin another configuration, and keeps the rest of its revision and its mode.

use anyhow::{Result, anyhow, bail};
use clap::{ArgGroup, Args};
use kuorum_plugin_host::Manifest;
use kuorum_proto::kuorum::v1::{PluginLoad, PluginMode, PluginRevision};
use kuorum_state::policy::plugins::PluginChangeError;
use serde_json::json;

use super::view;
use crate::cli::plugin::export;
use crate::client::connection::MemberConnection;
use crate::client::output::{self, OutputFormat};
use crate::policy_file::content::ConfigFlags;
use crate::policy_file::plan::{self, Plan, Unnamed};
use crate::policy_file::policies::{self, Policies, WantedPlugin};
use crate::policy_file::rollout::{self, NotPrepared, Rollout, RolloutFlags};
use crate::policy_file::{diff, unasked};

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("new").args(["config", "config_json"]).required(true)))]
pub(super) struct ConfigureArgs {
    /// The name of the plugin.
    name: String,
    /// A file with the whole new configuration, in JSON.
    #[arg(long, value_name = "FILE")]
    config: Option<std::path::PathBuf>,
    /// The whole new configuration, inline.
    #[arg(long, value_name = "TEXT")]
    config_json: Option<String>,
    #[command(flatten)]
    rollout: RolloutFlags,
}

pub(super) async fn configure(
    connection: &mut MemberConnection,
    format: OutputFormat,
    ConfigureArgs { name, config, config_json, rollout: flags }: &ConfigureArgs,
) -> Result<bool> {
    let config = policies::config_text(&ConfigFlags { config: config.clone(), config_json: config_json.clone() })?;
    let state = flags.read_state(connection).await?;
    let missing = || anyhow!(PluginChangeError::NoPlugin(name.clone()));
    let before = state.get(name).and_then(plan::leading_revision).ok_or_else(missing)?;
    let content = PluginLoad { config, ..plan::content_of(name, before) };
    let is_changed = !plan::has_content(before, &content);
    let policies = only(content, before.mode());
    let mut plan = Plan::of(&policies, &state, Unnamed::Keep);
    (plan.others, plan.warnings) = (Vec::new(), Vec::new());
    let mut changes = json!([]);
    if is_changed {
        let _token = connection.keep_token_alive();
        let rollout = Rollout { flags: *flags, before_step: &|_| Ok(()) };
        if let Err(error) = rollout.run(connection, &policies, &plan).await {
            let lost = plan.plugins[0].stray_candidate().filter(|lost| lost.number != before.number);
            let lost = lost.filter(|_| error.is::<NotPrepared>()).map(|lost| lost.number);
            let lost = lost.map(|number| format!("; the pending candidate, revision {number}, is dropped"));
            bail!("{:#}{}", put_back(connection, *flags, (name, before), error).await, lost.unwrap_or_default());
        }
        changes = diff::json(&plan)["plugins"][0]["changes"].take();
        if format == OutputFormat::Table {
            diff::lines(&plan).iter().for_each(|line| output::line(line));
        }
    }
    let state = rollout::read_state(connection).await?;
    let plugin = state.get(name).ok_or_else(missing)?;
    let (now, epoch) = (plan::leading_revision(plugin).ok_or_else(missing)?, state.epoch);
    // A member of an older build exports nothing. The change is made all the same.
    if let Ok(component) = export::component_of(connection, name, now).await
        && let Ok(manifest) = Manifest::of_file(&component)
    {
        unasked::warn(&component, &manifest, &now.config);
    }
    let outcome = match (is_changed, now.mode()) {
        (false, _) => "has this configuration already".to_owned(),
        (true, PluginMode::Enforce) => format!("is enforced; `kuorum plugin rollback {name}` undoes that"),
        (true, PluginMode::Shadow) => "is in shadow; to undo that, configure it again".to_owned(),
        (true, PluginMode::Off) => format!("is off, as before; `kuorum plugin activate {name}` enforces it"),
    };
    let value = json!({
        "changed": is_changed,
        "changes": changes,
        "revision": now.number,
        "policy_epoch": epoch,
        "plugin": view::plugin(plugin, &state.standings),
    });
    output::json_or_line(format, &value, &format!("{name}: revision {} {outcome} (policy epoch {epoch})", now.number));
    Ok(true)
}

/// Policies of one plugin, whose component the cluster has.
fn only(content: PluginLoad, mode: PluginMode) -> Policies {
    let wanted = WantedPlugin { place: format!("plugin {}", content.name), content, mode, ..WantedPlugin::default() };
    Policies { plugins: vec![wanted], ..Policies::default() }
}

/// Takes back a revision that the members did not prepare. It may have replaced a candidate that was in shadow. Returns the
/// error to report.
async fn put_back(
    connection: &mut MemberConnection,
    flags: RolloutFlags,
    (name, before): (&str, &PluginRevision),
    error: anyhow::Error,
) -> anyhow::Error {
    if !error.is::<NotPrepared>() {
        return error;
    }
    let policies = only(plan::content_of(name, before), before.mode());
    let rollout = Rollout { flags: RolloutFlags { allow_missing_members: true, ..flags }, before_step: &|_| Ok(()) };
    let restored = async {
        let state = rollout::read_state(connection).await?;
        let leading = state.get(name).and_then(plan::leading_revision);
        let is_enforced_anew =
            |now: &PluginRevision| now.mode() == PluginMode::Enforce && now.identity != before.identity;
        let was_switched_off =
            before.mode() == PluginMode::Enforce && leading.is_none_or(|now| now.mode() != before.mode());
        // Another operator's change stays.
        if leading.is_some_and(is_enforced_anew) || was_switched_off {
            return Ok(state.epoch);
        }
        rollout.run(connection, &policies, &Plan::of(&policies, &state, Unnamed::Keep)).await
    };
    match restored.await {
        Ok(_) => error,
        Err(second) => anyhow!("{error:#}; the earlier revision could not be put back: {second:#}"),
    }
}
