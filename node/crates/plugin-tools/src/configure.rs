//! `configure`: gives a plugin another configuration, and keeps the rest of its revision and its mode.

use anyhow::{Result, anyhow};
use clap::{ArgGroup, Args};
use kuorum_base::command::{Command, PluginAction};
use kuorum_client::connection::MemberConnection;
use kuorum_client::output::{self, OutputFormat};
use kuorum_plugin_host::Manifest;
use kuorum_policy_file::content::ConfigFlags;
use kuorum_policy_file::effects::Scope;
use kuorum_policy_file::plan::{self, Plan, Unnamed};
use kuorum_policy_file::policies::{Policies, WantedPlugin};
use kuorum_policy_file::preview::{DRY_RUN, DryRunFlag, LossFlag, Preview};
use kuorum_policy_file::rollout::{self, Rollout, RolloutFlags};
use kuorum_policy_file::{diff, unmatched};
use kuorum_proto::kuorum::v1::{PluginLoad, PluginMode};
use kuorum_state::policy::plugins::PluginChangeError;
use serde_json::json;

use super::view;
use crate::export;

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("new").args(["config", "config_json"]).required(true)))]
pub(super) struct ConfigureArgs {
    /// The name of the plugin.
    name: String,
    /// A file with the whole new configuration, in JSON.
    #[arg(long, value_name = "FILE")]
    pub(super) config: Option<std::path::PathBuf>,
    /// The whole new configuration, inline.
    #[arg(long, value_name = "TEXT")]
    config_json: Option<String>,
    #[command(flatten)]
    rollout: RolloutFlags,
    #[command(flatten)]
    loss: LossFlag,
    #[command(flatten)]
    run: DryRunFlag,
}

pub(super) async fn configure(
    connection: &mut MemberConnection,
    format: OutputFormat,
    ConfigureArgs { name, config, config_json, rollout: flags, loss, run }: &ConfigureArgs,
) -> Result<()> {
    let config = ConfigFlags { config: config.clone(), config_json: config_json.clone() }.text()?;
    let state = flags.read_state(connection).await?;
    let missing = || anyhow!(PluginChangeError::NoPlugin(name.clone()));
    let before = state.get(name).and_then(plan::leading_revision).ok_or_else(missing)?;
    let content = PluginLoad { config, ..plan::content_of(name, before) };
    let is_changed = !plan::has_content(before, &content);
    let place = format!("plugin {name}");
    let kinds = state.kinds(name, before);
    let wanted = WantedPlugin { place, content, mode: before.mode(), kinds, ..WantedPlugin::default() };
    let policies = Policies { plugins: vec![wanted], ..Policies::default() };
    let mut plan = Plan::of(&policies, &state, Unnamed::Keep);
    (plan.others, plan.warnings) = (Vec::new(), Vec::new());
    if loss.accept_loss {
        plan.scope = Scope::AcceptedLoss(name);
    }
    let _token = connection.keep_token_alive();
    // A member of an older build exports nothing. The change is made all the same.
    let component = export::component_of(connection, name, before).await.ok();
    // A refused configuration gets no preview, and no warning about its rules.
    let on_preview = &|preview: &Preview| {
        if let Some(component) = &component
            && let Ok(manifest) = Manifest::of_file(component)
        {
            unmatched::warn(component, &manifest, &policies.plugins[0].content.config);
        }
        preview.show(format);
    };
    let preview = if is_changed && !run.dry_run {
        Rollout { flags: *flags, before_step: &|_| Ok(()), on_preview }.run(connection, &policies, &plan).await?.preview
    } else {
        flags.dry_run(connection, &plan).await.inspect(on_preview)?
    };
    if let Some(released) = plan.change().released().filter(|_| !run.dry_run) {
        rollout::release_history(connection, &state, &released).await?;
    }
    let changes = if is_changed { diff::json(&plan)["plugins"][0]["changes"].take() } else { json!([]) };
    if is_changed && format == OutputFormat::Table {
        diff::lines(&plan).iter().for_each(|line| output::line(line));
    }
    let state = rollout::read_plugins(connection).await?;
    let plugin = state.get(name).ok_or_else(missing)?;
    let now = plan::leading_revision(plugin).ok_or_else(missing)?;
    let epoch = state.epoch;
    let command = |action| Command::Plugin { action, name };
    let outcome = match (is_changed, now.mode()) {
        (false, _) => "has this configuration already".to_owned(),
        (true, _) if run.dry_run => format!("is unchanged; {DRY_RUN}"),
        (true, PluginMode::Enforce) if plan.change().risks_history() && !preview.keeps_history() => {
            format!(
                "is enforced; `{}` undoes that, but does not restore compacted history",
                command(PluginAction::Rollback)
            )
        }
        (true, PluginMode::Enforce) => format!("is enforced; `{}` undoes that", command(PluginAction::Rollback)),
        (true, PluginMode::Shadow) => "is in shadow; to undo that, configure it again".to_owned(),
        (true, PluginMode::Off) => {
            format!("is off, as before; `{}` enforces it", command(PluginAction::Activate(None)))
        }
    };
    let value = json!({
        "changed": is_changed,
        "changes": changes,
        "revision": now.number,
        "policy_epoch": epoch,
        "plugin": view::plugin(plugin, &state.standings),
    });
    let value = preview.add_to(value, run.dry_run);
    output::json_or_line(format, &value, &format!("{name}: revision {} {outcome} (policy epoch {epoch})", now.number));
    Ok(())
}
