//! `shadow`, `activate`, `off`, `rollback`, `remove`: change what a plugin may do.

use anyhow::{Context as _, Result, bail};
use kuorum_proto::kuorum::v1::{
    Plugin, PluginChangeResponse, PluginListRequest, PluginListResponse, PluginMode, PluginRemoveRequest,
    PluginRevision, PluginRollbackRequest, PluginSetModeRequest,
};
use serde_json::json;

use super::arguments::{ChangeArgs, SetModeArgs};
use super::view;
use crate::client::connection::MemberConnection;
use crate::client::output::{self, OutputFormat, mode_text};
use crate::policy_file::rollout::warn_of_native_retention;

pub(super) async fn set(
    connection: &mut MemberConnection,
    output: OutputFormat,
    mode: PluginMode,
    set: &SetModeArgs,
) -> Result<bool> {
    let ChangeArgs { name, expected_epoch, allow_missing_members } = &set.change;
    let expected_policy_epoch = match (mode, *expected_epoch) {
        // Concurrent changes must not keep an operator from switching a plugin off.
        (PluginMode::Off, epoch) | (_, epoch @ Some(_)) => epoch,
        (PluginMode::Shadow | PluginMode::Enforce, None) => Some(plugins(connection).await?.policy_epoch),
    };
    let request = PluginSetModeRequest {
        name: name.clone(),
        mode: mode.into(),
        revision: set.revision.unwrap_or(0),
        expected_policy_epoch,
        allow_missing_members: *allow_missing_members,
    };
    let response = connection.call(async |client| client.set_mode(request).await).await?;
    if mode == PluginMode::Off {
        warn_of_native_retention(connection, name).await;
    }
    show(output, response)
}

pub(super) async fn roll_back(
    connection: &mut MemberConnection,
    output: OutputFormat,
    change: &ChangeArgs,
) -> Result<bool> {
    let epoch = match change.expected_epoch {
        Some(epoch) => epoch,
        None => {
            let plugins = plugins(connection).await?;
            let plugin = plugins.plugins.iter().find(|plugin| plugin.name == change.name);
            plugin.map_or(Ok(()), |plugin| refuse_second_rollback(plugin, plugins.policy_epoch))?;
            plugins.policy_epoch
        }
    };
    let request = PluginRollbackRequest {
        name: change.name.clone(),
        expected_policy_epoch: Some(epoch),
        allow_missing_members: change.allow_missing_members,
    };
    let response = connection.call(async |client| client.rollback(request).await).await?;
    show(output, response)
}

pub(super) async fn remove(connection: &mut MemberConnection, output: OutputFormat, name: &str) -> Result<bool> {
    let request = PluginRemoveRequest { name: name.to_owned(), withdraw: None };
    let response = connection.call(async |client| client.remove(request).await).await?;
    let value = json!({ "name": name, "policy_epoch": response.policy_epoch });
    output::json_or_line(output, &value, &format!("{name} is removed"));
    Ok(true)
}

/// Refuses a second rollback. If two operators roll back at once, the second would reactivate what the first has replaced.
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

async fn plugins(connection: &mut MemberConnection) -> Result<PluginListResponse> {
    let request = PluginListRequest { serializable: false };
    connection.call(async |client| client.list(request).await).await
}

fn show(output: OutputFormat, response: PluginChangeResponse) -> Result<bool> {
    let PluginChangeResponse { policy_epoch, plugin } = response;
    let plugin = plugin.context("the plugin was removed meanwhile")?;
    let value = json!({ "policy_epoch": policy_epoch, "plugin": view::plugin(&plugin, &[]) });
    output::json_or_line(output, &value, &format!("{} (policy epoch {policy_epoch})", summary(&plugin)));
    Ok(true)
}

fn summary(plugin: &Plugin) -> String {
    let slots = [("", &plugin.current), ("candidate ", &plugin.candidate)];
    let parts = slots.into_iter().filter_map(|(label, revision)| {
        let revision = revision.as_ref()?;
        Some(format!("{label}revision {} {}", revision.number, mode_text(revision.mode())))
    });
    format!("{}: {}", plugin.name, parts.collect::<Vec<_>>().join(", "))
}
