//! `load`: uploads a component to the cluster as a revision, and waits until the members have prepared it.
//!
//! Errors that can be found without compiling the file are reported before anything is uploaded.

use std::fs;
use std::io::{self, IsTerminal as _, Write as _};
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use kuorum_base::files;
use kuorum_plugin_host::{Manifest, RequestedLimits, describe_component, read_interfaces};
use kuorum_proto::kuorum::v1::{
    PluginLimits, PluginLoadProgress, PluginLoadRequest, PluginOutside, PluginPreparation, PluginUploadBegin,
    PluginUploadRequest, plugin_upload_request,
};
use kuorum_state::policy::plugins::{CONFIG_BYTES_MAX, PluginChangeError, SIGNATURE_BYTES, check_json};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::arguments::{ComponentLocation, ConfigFlags, LoadArgs, OutputFormat, PushArgs};
use super::connection::MemberConnection;
use super::output::{self, hex, member_label};
use super::{builtin, registry, wildcard};

/// The size of an upload message, which is what a member puts into one Raft log entry.
const MESSAGE_BYTES: usize = 256 << 10;
const MIB: usize = 1 << 20;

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
        name: manifest.name.clone(),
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
        super::unasked::warn(&component, &manifest, &config);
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

impl ConfigFlags {
    /// The JSON that the plugin is given. Empty if there is no configuration.
    pub(super) fn text(&self) -> Result<String> {
        let text = match &self.config {
            Some(path) => files::text::read(path).with_context(|| format!("configuration {}", path.display()))?,
            None => self.config_json.clone().unwrap_or_default(),
        };
        if text.len() > CONFIG_BYTES_MAX {
            bail!(PluginChangeError::ConfigTooLarge);
        }
        if !text.is_empty() {
            check_json(&text).map_err(|problem| match &self.config {
                Some(path) => anyhow!("{}: {problem}", path.display()),
                None => anyhow!(problem),
            })?;
            wildcard::check_config("", &serde_json::from_str(&text).unwrap_or_default());
        }
        Ok(text)
    }
}

/// Reads a component. Also returns its source: `builtin:NAME`, a reference by digest, or nothing for a file.
pub(super) async fn fetch(location: &ComponentLocation) -> Result<(Bytes, String)> {
    match location {
        ComponentLocation::File(path) if builtin::is_named(path) => Ok((read(path)?, location.to_string())),
        ComponentLocation::File(path) => Ok((read(path)?, String::new())),
        ComponentLocation::Registry(reference) => {
            let (component, pinned) = registry::pull(reference).await?;
            output::say(&format!("{reference} is {pinned}"));
            Ok((component, pinned.to_string()))
        }
    }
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

/// Reads the component in a file, or the one that `builtin:NAME` names.
pub(super) fn read(path: &Path) -> Result<Bytes> {
    if builtin::is_named(path) {
        return builtin::find(&path.to_string_lossy())?.component();
    }
    let component = fs::read(path).with_context(|| format!("component {}{}", path.display(), builtin::hint(path)))?;
    if component.is_empty() {
        bail!("component {} is empty", path.display());
    }
    Ok(component.into())
}

pub(super) fn read_signature(path: &Path) -> Result<Bytes> {
    let named = || format!("signature {}", path.display());
    let signature = fs::read(path).with_context(named)?;
    if signature.len() != SIGNATURE_BYTES {
        bail!("{}: {}", named(), PluginChangeError::BadSignature(signature.len()));
    }
    Ok(signature.into())
}

/// Reads and checks the file's manifest. Returns it with the prefixes that it requests and is not granted.
fn check(component: &[u8], load: &LoadArgs, granted: &PluginOutside) -> Result<(Manifest, Vec<Bytes>)> {
    let LoadArgs { component: location, name, kv_read, limits, .. } = load;
    let limits = PluginLimits::from(*limits);
    let in_component = |problem: String| anyhow!("{location}: {problem}");
    let manifest = Manifest::of_file(component).map_err(in_component)?;
    let name = name.as_ref().unwrap_or(&manifest.name);
    let limits = RequestedLimits::set(limits.fuel, limits.memory_bytes, limits.deadline_ms);
    manifest.allow(name, kv_read, &limits).map_err(in_component)?;
    manifest.allow_external(granted).map_err(in_component)?;
    let not_granted = manifest.not_granted(kv_read).into_iter().map(Bytes::copy_from_slice).collect();
    Ok((manifest, not_granted))
}

/// Uploads a component. Returns whether the cluster needed its bytes.
pub(super) async fn upload(
    connection: &mut MemberConnection,
    output: OutputFormat,
    component: Bytes,
    sha256: &Bytes,
) -> Result<bool> {
    let part = |part| PluginUploadRequest { part: Some(part) };
    let begin = PluginUploadBegin { sha256: sha256.clone(), component_bytes: component.len() as u64 };
    let total_bytes = component.len();
    let shows_progress = output == OutputFormat::Table && io::stderr().is_terminal();
    let chunks = (0..total_bytes).step_by(MESSAGE_BYTES).map(move |from| {
        let to = total_bytes.min(from + MESSAGE_BYTES);
        if shows_progress {
            write!(io::stderr(), "\ruploading {} of {} KiB", to >> 10, total_bytes >> 10).ok();
        }
        part(plugin_upload_request::Part::Chunk(component.slice(from..to)))
    });
    let begin = std::iter::once(part(plugin_upload_request::Part::Begin(begin)));
    // There is no client timeout here. The member reports when it gives up.
    let response = connection.client.upload(tokio_stream::iter(begin.chain(chunks))).await;
    if shows_progress {
        output::say("");
    }
    let response = response.map_err(|status| connection.error_of(&status))?.into_inner();
    if output == OutputFormat::Table {
        #[expect(clippy::cast_precision_loss, reason = "shown with one digit")]
        let mib = total_bytes as f64 / MIB as f64;
        match response.was_there {
            true => output::say(&format!("the cluster has the component already ({mib:.1} MiB)")),
            false => output::say(&format!("uploaded {mib:.1} MiB")),
        }
    }
    Ok(!response.was_there)
}

/// Follows the members until all have acknowledged or the wait is over. Returns their last state.
pub(super) async fn follow(
    connection: &mut MemberConnection,
    output: OutputFormat,
    request: PluginLoadRequest,
) -> Result<PluginLoadProgress> {
    let mut progress = connection.call(async |client| client.load(request).await).await?;
    let mut last: Option<PluginLoadProgress> = None;
    while let Some(next) = progress.message().await.map_err(|status| connection.error_of(&status))? {
        if output == OutputFormat::Table {
            show_progress(last.as_ref(), &next);
        }
        last = Some(next);
    }
    last.context("the member ended the answer before it said anything")
}

/// Prints the changes since the previous message.
fn show_progress(before: Option<&PluginLoadProgress>, now: &PluginLoadProgress) {
    if before.is_none() {
        let was_there = if now.was_there { ", which was there already" } else { "" };
        output::say(&format!("revision {} of {}{was_there}", now.revision, now.name));
    }
    for member in now.members.iter().filter(|member| member.acknowledged) {
        let is_shown = before.is_some_and(|before| before.members.contains(member));
        if !is_shown {
            output::say(&format!("  {} {}", label(member), state(member)));
        }
    }
}

pub(super) fn is_ready(member: &PluginPreparation) -> bool {
    member.acknowledged && member.failure.is_empty()
}

pub(super) fn label(member: &PluginPreparation) -> String {
    member_label(member.member_id, &member.member_name, member.is_learner)
}

pub(super) fn state(member: &PluginPreparation) -> String {
    match (member.acknowledged, member.failure.as_str()) {
        (true, "") => "is ready".to_owned(),
        (true, failure) => format!("can't prepare it: {failure}"),
        (false, _) => "has not answered".to_owned(),
    }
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
