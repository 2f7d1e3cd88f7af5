//! `shadow`, `activate`, `off`, `rollback`, `remove`: change what a plugin may do.

use anyhow::{Context as _, Result, bail};
use kuorum_client::connection::MemberConnection;
use kuorum_client::output::{self, OutputFormat, mode_text};
use kuorum_plugin_host::PolicyKind;
use kuorum_policy_file::effects::{self, InForce};
use kuorum_policy_file::plan::{self, ClusterState};
use kuorum_policy_file::rollout::{await_limits, read_plugins};
use kuorum_policy_file::trial::{TrialFlags, Tried};
use kuorum_proto::kuorum::v1::{
    Plugin, PluginChangeResponse, PluginMode, PluginRemoveRequest, PluginRevision, PluginRollbackRequest,
    PluginSetModeRequest,
};
use kuorum_state::policy::plugins::revision_to_shadow;
use serde_json::json;

use super::arguments::{ActivateArgs, ChangeArgs, SetModeArgs};
use super::view;

pub(super) async fn activate(
    connection: &mut MemberConnection,
    output: OutputFormat,
    args: &ActivateArgs,
) -> Result<()> {
    let SetModeArgs { revision, change } = &args.set;
    let before = read_plugins(connection).await?;
    let slots = before.get(&change.name).into_iter().flat_map(|plugin| [&plugin.candidate, &plugin.current]);
    let chosen = slots.flatten().find(|found| revision.is_none_or(|number| number == found.number));
    let tried = match chosen {
        Some(chosen) => {
            // A second run changes nothing, so it has nothing to refuse. It still waits for a quota plugin's limits.
            let force = args.trial.force || (chosen.mode() == PluginMode::Enforce && !args.dry_run);
            let tried = TrialFlags { force }.try_revision(connection, &change.name, chosen.number).await?;
            Tried { is_forced: tried.is_forced && args.trial.force, ..tried }
        }
        None if args.dry_run => bail!("{} has no such revision to try: see `kuorum plugin list`", change.name),
        // The member words the refusal.
        None => Tried::default(),
    };
    tried.show_plans(output);
    if args.dry_run {
        if output == OutputFormat::Table {
            output::say("dry run: nothing was changed");
        }
        return show_unchanged(output, &before, &change.name, &tried);
    }
    let request = PluginSetModeRequest {
        name: change.name.clone(),
        mode: PluginMode::Enforce.into(),
        // A candidate that is loaded meanwhile has not been tried.
        revision: chosen.map(|chosen| chosen.number).or(*revision).unwrap_or(0),
        expected_policy_epoch: change.expected_epoch.or(Some(before.epoch)),
        allow_missing_members: change.allow_missing_members,
    };
    let response = connection.call(async |client| client.set_mode(request).await).await?;
    finish(connection, output, &before, response, tried).await
}

pub(super) async fn set(
    connection: &mut MemberConnection,
    output: OutputFormat,
    mode: PluginMode,
    set: &SetModeArgs,
) -> Result<()> {
    let ChangeArgs { name, expected_epoch, allow_missing_members } = &set.change;
    let before = read_plugins(connection).await?;
    // Concurrent changes must not keep an operator from switching a plugin off.
    let expected_policy_epoch = expected_epoch.or((mode != PluginMode::Off).then_some(before.epoch));
    let mut revision = set.revision;
    if let (PluginMode::Shadow, None, Some(plugin)) = (mode, revision, before.get(name)) {
        revision = revision_to_shadow(plugin, before.level());
        if let (None, Some(PluginRevision { number, .. })) = (revision, &plugin.current) {
            let warning = format!(
                "{name} has no candidate to put in shadow, and revision {number} stays enforced; to end that, add \
                 --revision {number}"
            );
            return show_unchanged(output, &before, name, &Tried { warnings: vec![warning], ..Tried::default() });
        }
    }
    let request = PluginSetModeRequest {
        name: name.clone(),
        mode: mode.into(),
        revision: revision.unwrap_or(0),
        expected_policy_epoch,
        allow_missing_members: *allow_missing_members,
    };
    let response = connection.call(async |client| client.set_mode(request).await).await?;
    finish(connection, output, &before, response, Tried::default()).await
}

pub(super) async fn roll_back(
    connection: &mut MemberConnection,
    output: OutputFormat,
    change: &ChangeArgs,
) -> Result<()> {
    let before = read_plugins(connection).await?;
    if let (None, Some(plugin)) = (change.expected_epoch, before.get(&change.name)) {
        refuse_second_rollback(plugin, before.epoch)?;
    }
    let epoch = change.expected_epoch.unwrap_or(before.epoch);
    let request = PluginRollbackRequest {
        name: change.name.clone(),
        expected_policy_epoch: Some(epoch),
        allow_missing_members: change.allow_missing_members,
    };
    let response = connection.call(async |client| client.rollback(request).await).await?;
    finish(connection, output, &before, response, Tried::default()).await
}

pub(super) async fn remove(connection: &mut MemberConnection, output: OutputFormat, name: &str) -> Result<()> {
    let request = PluginRemoveRequest { name: name.to_owned(), withdraw: None };
    let response = connection.call(async |client| client.remove(request).await).await?;
    let value = json!({ "name": name, "policy_epoch": response.policy_epoch });
    output::json_or_line(output, &value, &format!("{name} is removed"));
    Ok(())
}

/// Refuses a second rollback. If two operators roll back at once, the second would reactivate what the first has
/// replaced.
fn refuse_second_rollback(plugin: &Plugin, epoch: u64) -> Result<()> {
    let number = |revision: &Option<PluginRevision>| revision.as_ref().map(|revision| revision.number);
    match (number(&plugin.current), number(&plugin.previous)) {
        (Some(current), Some(previous)) if previous > current => bail!(
            "plugin {} is back at revision {current} already: to put revision {previous} in force again, add \
             --expected-epoch {epoch}",
            plugin.name
        ),
        _ => Ok(()),
    }
}

/// Shows what a change has done, and returns when it is in force.
async fn finish(
    connection: &mut MemberConnection,
    output: OutputFormat,
    before: &ClusterState,
    response: PluginChangeResponse,
    mut tried: Tried,
) -> Result<()> {
    let Some(Plugin { name, current, candidate, .. }) = response.plugin.clone() else {
        return show(output, response, &tried);
    };
    let mut after = InForce::of(before);
    let mut warnings = Vec::new();
    let ended = current.as_ref().filter(|current| after.0.contains_key(&name) && current.mode() != PluginMode::Enforce);
    warnings.extend(ended.zip(candidate).map(|(ended, candidate)| {
        format!(
            "`activate` would enforce the candidate, revision {}: add --revision {} to go back",
            candidate.number, ended.number
        )
    }));
    let mut concerns_limits = after.0.remove(&name).is_some_and(|(_, kinds)| kinds.contains(&PolicyKind::Quota));
    if let Some(current) = current.filter(|current| current.mode() == PluginMode::Enforce) {
        let content = plan::content_of(&name, &current);
        let kinds = before.kinds(&name, &current);
        warnings = effects::of_revision(before, &after, &content, &kinds);
        concerns_limits |= kinds.contains(&PolicyKind::Quota);
        after.0.insert(name, (content, kinds));
    }
    warnings.extend(effects::of_change(before, &after));
    tried.warnings.extend(warnings);
    if concerns_limits && !tried.is_forced {
        await_limits(connection, connection.timeout, |_| true).await.inspect_err(|_| output::warn(&tried.warnings))?;
    }
    show(output, response, &tried)
}

fn show_unchanged(output: OutputFormat, state: &ClusterState, name: &str, tried: &Tried) -> Result<()> {
    show(output, PluginChangeResponse { policy_epoch: state.epoch, plugin: state.get(name).cloned() }, tried)
}

fn show(output: OutputFormat, response: PluginChangeResponse, tried: &Tried) -> Result<()> {
    output::warn(&tried.warnings);
    let PluginChangeResponse { policy_epoch, plugin } = response;
    let plugin = plugin.context("the plugin was removed meanwhile")?;
    let value = json!({
        "policy_epoch": policy_epoch,
        "plugin": view::plugin(&plugin, &[]),
        "warnings": tried.warnings,
        "first_plans": tried.plans_json(),
    });
    output::json_or_line(output, &value, &format!("{} (policy epoch {policy_epoch})", summary(&plugin)));
    Ok(())
}

fn summary(plugin: &Plugin) -> String {
    let slots = [("", &plugin.current), ("candidate ", &plugin.candidate)];
    let parts = slots.into_iter().filter_map(|(label, revision)| {
        let revision = revision.as_ref()?;
        Some(format!("{label}revision {} {}", revision.number, mode_text(revision.mode())))
    });
    format!("{}: {}", plugin.name, parts.collect::<Vec<_>>().join(", "))
}
