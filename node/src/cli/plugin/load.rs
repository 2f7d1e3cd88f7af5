//! `load`: uploads a component to the cluster as a revision, and waits until the members have prepared it.
//!
//! Errors that can be found without compiling the file are reported before anything is uploaded.

use anyhow::{Result, anyhow};
use bytes::Bytes;
use kuorum_plugin_host::{Manifest, RequestedLimits, describe_component, read_interfaces};
use kuorum_proto::kuorum::v1::{PluginLimits, PluginLoadRequest, PluginOutside, PluginPreparation};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::arguments::{LoadArgs, PushArgs};
use crate::client::connection::MemberConnection;
use crate::client::output::{self, OutputFormat, hex};
use crate::policy_file::content::{fetch, read, read_signature};
use crate::policy_file::loading::{follow, is_ready, label, state, upload};
use crate::policy_file::{builtin, registry, unasked, wildcard};

pub(super) async fn load(
    connection: &mut MemberConnection,
    output: OutputFormat,
    load: &LoadArgs,
    granted: PluginOutside,
) -> Result<bool> {
    let (component, source) = fetch(&load.component).await?;
    let (manifest, not_granted) = check(&component, load, &granted)?;
    wildcard::check_manifest(&manifest);
    if output == OutputFormat::Table && !not_granted.is_empty() {
        let prefixes = output::prefixes_text(&not_granted);
        output::say(&format!("{} asks to read what it is not granted (--kv-read): {prefixes}", manifest.name));
    }
    let missing = manifest.external_not_granted(&granted);
    if output == OutputFormat::Table && !missing.is_empty() {
        let names = missing.join(" ");
        output::say(&format!("{} asks for servers or directories that it is not granted: {names}", manifest.name));
    }
    let external_not_granted: Vec<String> = missing.into_iter().map(str::to_owned).collect();
    let config = load.config.text()?;
    let signature = load.signature.as_deref().map(read_signature).transpose()?.unwrap_or_default();
    let sha256 = Bytes::copy_from_slice(&Sha256::digest(&component));
    let uploaded = upload(connection, output, component.clone(), &sha256).await?;
    let request = PluginLoadRequest {
        name: load.alias.clone().unwrap_or_else(|| manifest.name.clone()),
        sha256: sha256.clone(),
        config: config.clone(),
        kv_read: load.kv_read.clone(),
        limits: Some(load.limits.into()),
        signature,
        wait_ms: u64::try_from(load.wait.as_millis()).unwrap_or(u64::MAX),
        source: source.clone(),
        outside: (granted != PluginOutside::default()).then_some(granted),
    };
    let last = follow(connection, output, request).await.map_err(|error| builtin::explain_unsigned(error, &source))?;
    let ready = last.members.iter().all(is_ready);
    if ready {
        unasked::warn(&component, &manifest, &config);
    }
    match output {
        OutputFormat::Json => output::json(&json!({
            "name": last.name,
            "revision": last.revision,
            "was_there": last.was_there,
            "sha256": hex(&sha256),
            "source": source,
            "identity": hex(&last.identity),
            "uploaded": uploaded,
            "kv_read_not_granted": output::keys(&not_granted),
            "outside_not_granted": external_not_granted,
            "policy_epoch": last.policy_epoch,
            "ready": ready,
            "members": last.members.iter().map(member).collect::<Vec<_>>(),
        })),
        OutputFormat::Table if ready => {
            output::line(&format!("{}: revision {} is ready on every member", last.name, last.revision));
        }
        OutputFormat::Table => {}
    }
    if !ready {
        let members = last.members.iter().filter(|member| !is_ready(member));
        let missing: Vec<String> = members.map(|member| format!("{} {}", label(member), state(member))).collect();
        let (revision, name, missing) = (last.revision, &last.name, missing.join("; "));
        output::say(&format!(
            "kuorum plugin load: revision {revision} of {name} is not ready on every member: {missing}"
        ));
    }
    Ok(ready)
}

/// Pushes a component to a registry, after the checks that a member makes before it compiles one.
pub(super) async fn push(output: OutputFormat, push: &PushArgs) -> Result<bool> {
    let PushArgs { component: path, to } = push;
    let in_component = |problem: String| anyhow!("{}: {problem}", path.display());
    let component = read(path)?;
    let (manifest, _) = describe_component(&component).map_err(in_component)?;
    let interfaces = read_interfaces(&component).map_err(in_component)?;
    let pinned = registry::push(to, component, &manifest, &interfaces).await?;
    let value = json!({ "reference": to.to_string(), "pinned": pinned.to_string() });
    output::json_or_line(output, &value, &format!("{to} is {pinned}"));
    Ok(true)
}

/// Reads and checks the file's manifest. Returns it with the prefixes that it requests and is not granted.
fn check(component: &[u8], load: &LoadArgs, granted: &PluginOutside) -> Result<(Manifest, Vec<Bytes>)> {
    let LoadArgs { component: location, name, kv_read, limits, .. } = load;
    let limits = PluginLimits::from(*limits);
    let in_component = |problem: String| anyhow!("{location}: {problem}");
    let manifest = Manifest::of_file(component).map_err(in_component)?;
    if let Some(name) = name.as_ref().filter(|name| **name != manifest.name) {
        anyhow::bail!("{location}: the manifest names the plugin {}, and it was loaded as {name}", manifest.name);
    }
    let limits = RequestedLimits::set(limits.fuel, limits.memory_bytes, limits.deadline_ms);
    manifest.allow(kv_read, &limits).map_err(in_component)?;
    manifest.allow_external(granted).map_err(in_component)?;
    let not_granted = manifest.not_granted(kv_read).into_iter().map(Bytes::copy_from_slice).collect();
    Ok((manifest, not_granted))
}

fn member(member: &PluginPreparation) -> serde_json::Value {
    let state = match (member.acknowledged, member.failure.is_empty()) {
        (true, true) => "ready",
        (true, false) => "failed",
        (false, _) => "waiting",
    };
    json!({
        "id": format!("{:x}", member.member_id),
        "name": member.member_name,
        "is_learner": member.is_learner,
        "state": state,
        "failure": member.failure,
    })
}
