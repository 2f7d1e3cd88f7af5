//! `load`: uploads a component to the cluster as a revision, and waits until the members have prepared it.
//!
//! Errors that can be found without compiling the file are reported before anything is uploaded. A revision that the
//! members refuse is withdrawn.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Result, anyhow};
use bytes::Bytes;
use kuorum_base::hex;
use kuorum_client::connection::MemberConnection;
use kuorum_client::exit_code;
use kuorum_client::output::{self, OutputFormat};
use kuorum_plugin_host::{
    FileError, Manifest, PluginScope, PolicyKind, RequestedLimits, describe_component, read_interfaces,
};
use kuorum_policy_file::content::{ComponentLocation, ConfigFlags, fetch, read, read_signature};
use kuorum_policy_file::diff::{self, FieldChange};
use kuorum_policy_file::effects::{Change, InForce, Scope};
use kuorum_policy_file::loading::{self, is_ready, label, state, upload};
use kuorum_policy_file::plan::{self, ClusterState};
use kuorum_policy_file::preflight::{FailurePolicy, PreflightRevision, Subject};
use kuorum_policy_file::preview::{DRY_RUN, Preview};
use kuorum_policy_file::rollout::read_plugins;
use kuorum_policy_file::{builtin, registry, unmatched, wildcard};
use kuorum_proto::kuorum::v1::{
    PluginHttpGrant, PluginLoad, PluginLoadProgress, PluginMode, PluginOutside, PluginPreparation, PluginRevision,
};
use kuorum_state::cluster::Feature;
use kuorum_state::policy::plugins::check_name;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::arguments::{LoadArgs, PushArgs};

pub(super) async fn load(
    connection: &mut MemberConnection,
    output: OutputFormat,
    load: &LoadArgs,
    granted: PluginOutside,
) -> Result<ExitCode> {
    let state = read_plugins(connection).await?;
    let read = read_component(&load.component).await;
    let of_file = || Some(Path::new(&load.component.to_string()).file_stem()?.to_str()?.to_owned());
    let own = read.as_ref().ok().map(|(_, _, manifest, _)| manifest.name.clone());
    let name = load.alias.clone().or(load.name.clone()).or(own).or_else(of_file).unwrap_or_default();
    let outcome = async {
        let (component, source, manifest, kinds) = read?;
        let given = PluginLoad {
            name: name.clone(),
            sha256: Bytes::copy_from_slice(&Sha256::digest(&component)),
            kv_read: load.kv_read.clone(),
            limits: Some(load.limits.into()),
            source,
            outside: Some(granted),
            ..PluginLoad::default()
        };
        let before =
            state.get(&name).and_then(plan::leading_revision).map(|revision| plan::content_of(&name, revision));
        let attempt = Attempt { output, load, component, manifest, kinds, state: &state, before };
        attempt.run(connection, given).await
    }
    .await;
    let is_bare = state.get(&name).is_some_and(|plugin| plugin.candidate.is_none());
    if outcome.is_err() && is_bare && !load.run.dry_run && state.level().require(Feature::WithdrawnLoads).is_ok() {
        // The note in the history keeps a following `shadow` from the enforced revision. The first error is the one to
        // report.
        loading::withdraw(connection, &state, &name, 0).await.ok();
    }
    outcome
}

/// Returns a component with its source, its manifest and its kinds.
async fn read_component(location: &ComponentLocation) -> Result<(Bytes, String, Manifest, Vec<PolicyKind>)> {
    let (component, source) = fetch(location).await?;
    let in_component = |problem: FileError| anyhow!("{location}: {problem}");
    let manifest = Manifest::of_file(&component).map_err(in_component)?;
    let scope = PluginScope::of(&component).map_err(in_component)?;
    Ok((component, source, manifest, PolicyKind::ALL.into_iter().filter(|kind| scope.declares(*kind)).collect()))
}

struct Attempt<'a> {
    output: OutputFormat,
    load: &'a LoadArgs,
    component: Bytes,
    manifest: Manifest,
    kinds: Vec<PolicyKind>,
    state: &'a ClusterState,
    /// The revision that stands for the plugin so far.
    before: Option<PluginLoad>,
}

impl Attempt<'_> {
    async fn run(&self, connection: &mut MemberConnection, given: PluginLoad) -> Result<ExitCode> {
        let content = self.complete(given)?;
        // An older member does not know why such a plugin fails.
        if PluginScope::of(&self.component).is_ok_and(|scope| scope.uses_state()) {
            self.state.level().require(Feature::PluginState).map_err(anyhow::Error::msg)?;
        }
        if self.output == OutputFormat::Table {
            let name = &content.name;
            let (not_granted, external_not_granted) = self.not_granted(&content);
            if !not_granted.is_empty() {
                let prefixes = output::prefixes_text(&not_granted);
                output::say(&format!("{name} asks to read prefixes that are not granted (add --kv-read): {prefixes}"));
            }
            if !external_not_granted.is_empty() && self.kinds.contains(&PolicyKind::BackupTarget) {
                let names = external_not_granted.join(" ");
                output::say(&format!(
                    "{name} asks for servers or directories that are not granted (add --http or --files): {names}"
                ));
            }
        }
        if self.load.run.dry_run {
            return self.dry_run(connection, &content).await.map(|()| ExitCode::SUCCESS);
        }
        let uploaded = upload(connection, self.output, self.component.clone(), &content.sha256).await?;
        let last = loading::load(connection, self.output, content.clone(), self.load.wait).await;
        let last = last.map_err(|error| builtin::explain_unsigned(error, &content.source))?;
        // A revision that some member has prepared, or is still preparing, may yet be activated.
        let is_refused = !last.members.iter().any(is_ready) && last.members.iter().any(|member| member.acknowledged);
        let preview =
            if is_refused { Preview::default() } else { self.preview_loaded(connection, &content, &last).await? };
        let ready = self.show(&content, &last, uploaded, &preview);
        if is_refused && !last.was_there {
            loading::withdraw(connection, self.state, &last.name, last.revision).await?;
        }
        Ok(exit_code(ready))
    }

    async fn dry_run(&self, connection: &mut MemberConnection, content: &PluginLoad) -> Result<()> {
        let _token = connection.keep_token_alive();
        let revision = PreflightRevision::Unloaded(Box::new(content.clone()), Some(self.component.clone()));
        let preview = self.preview(connection, content, Some(revision)).await;
        let mut preview = preview.map_err(|error| builtin::explain_unsigned(error, &content.source))?;
        let candidate = self.candidate(content).filter(|candidate| !plan::has_content(candidate, content));
        preview.warnings.extend(
            candidate.map(|other| format!("this load replaces the pending candidate, revision {}", other.number)),
        );
        preview.show(self.output);
        let value = preview.add_to(self.show_changes(content), true);
        output::json_or_line(self.output, &value, &format!("{}: {DRY_RUN}", content.name));
        Ok(())
    }

    /// Shows the preview of a revision that is loaded, and withdraws a new one that fails its preflight check.
    async fn preview_loaded(
        &self,
        connection: &mut MemberConnection,
        content: &PluginLoad,
        last: &PluginLoadProgress,
    ) -> Result<Preview> {
        let revision = last.members.iter().any(is_ready).then_some(PreflightRevision::Loaded(last.revision));
        let preview = self.preview(connection, content, revision).await;
        if let Some(refusal) = preview.as_ref().err().filter(|_| !last.was_there) {
            let withdrawn = loading::withdraw(connection, self.state, &last.name, last.revision).await;
            withdrawn.map_err(|error| anyhow!("{refusal:#}; undoing the load failed too: {error:#}"))?;
        }
        let mut preview = preview?;
        if let Some(other) = self.candidate(content).filter(|other| other.number != last.revision) {
            let stays = last.was_there && other.mode() == PluginMode::Shadow;
            let fate = if stays { "stays, and `activate` would enforce that one" } else { "is dropped" };
            preview.warnings.push(format!("the pending candidate, revision {}, {fate}", other.number));
        }
        preview.show(self.output);
        Ok(preview)
    }

    async fn preview(
        &self,
        connection: &MemberConnection,
        content: &PluginLoad,
        revision: Option<PreflightRevision>,
    ) -> Result<Preview> {
        unmatched::warn(&self.component, &self.manifest, &content.config);
        let (mut after, started) = (InForce::of(self.state), (content.clone(), self.kinds.clone()));
        after.0.insert(content.name.clone(), started.clone());
        let change = Change { state: self.state, after, started: vec![started], scope: Scope::Load };
        let subjects =
            Vec::from_iter(revision.map(|revision| Subject::new(&content.name, revision, FailurePolicy::Load)));
        Preview::of(connection, &change, subjects, self.load.preflight).await
    }

    fn candidate(&self, content: &PluginLoad) -> Option<&PluginRevision> {
        self.state.get(&content.name)?.candidate.as_ref()
    }

    /// Adds the files that the flags name, and what the plugin keeps. Checks the result against the manifest.
    fn complete(&self, mut content: PluginLoad) -> Result<PluginLoad> {
        let Self { load, manifest, .. } = self;
        let in_component = |problem: String| anyhow!("{}: {problem}", load.component);
        if let Some(name) = load.name.as_ref().filter(|name| **name != manifest.name) {
            let problem = format!("the manifest names the plugin {}, but --name is {name}", manifest.name);
            return Err(in_component(format!("{problem}: to load it under another name, use --as")));
        }
        check_name(&content.name).map_err(anyhow::Error::msg)?;
        wildcard::check_manifest(manifest);
        let kept = self.before.as_ref().filter(|_| !load.reset);
        content.config = match kept {
            Some(kept) if load.config == ConfigFlags::default() => kept.config.clone(),
            Some(_) | None => load.config.text()?,
        };
        content.signature = load.signature.as_deref().map(read_signature).transpose()?.unwrap_or_default();
        if let Some(kept) = kept {
            inherit(&mut content, kept, manifest, &self.kinds);
        }
        let limits = content.limits.unwrap_or_default();
        let limits = RequestedLimits::set(limits.fuel, limits.memory_bytes, limits.deadline_ms);
        manifest.allow(&content.kv_read, &limits).map_err(|error| in_component(error.to_string()))?;
        manifest
            .allow_external(content.outside.get_or_insert_default())
            .map_err(|error| in_component(error.to_string()))?;
        content.outside.take_if(|outside| *outside == PluginOutside::default());
        Ok(content)
    }

    /// Returns the prefixes, and the servers and directories, that the manifest asks for in vain.
    fn not_granted(&self, content: &PluginLoad) -> (Vec<Bytes>, Vec<&str>) {
        let prefixes = self.manifest.not_granted(&content.kv_read).into_iter().map(Bytes::copy_from_slice).collect();
        (prefixes, self.manifest.external_not_granted(&content.outside.clone().unwrap_or_default()))
    }

    /// Prints the diff. Returns the part of the JSON that a dry run has too.
    fn show_changes(&self, content: &PluginLoad) -> serde_json::Value {
        let PluginLoad { name, sha256, source, .. } = content;
        let output = self.output;
        let (not_granted, external_not_granted) = self.not_granted(content);
        let changes = self.before.as_ref().map(|before| diff::between(before, content)).unwrap_or_default();
        if output == OutputFormat::Table && self.before.is_some() {
            output::say(&format!(
                "{name} keeps its component, configuration, grants and limits{}",
                if changes.is_empty() { "" } else { ", except:" }
            ));
            changes.iter().for_each(|change| output::say(&change.line()));
        }
        json!({
            "name": name,
            "sha256": hex(sha256),
            "source": source,
            "kv_read_not_granted": output::keys(&not_granted),
            "outside_not_granted": external_not_granted,
            "policy_epoch": self.state.epoch,
            "changes": changes.into_iter().map(FieldChange::json).collect::<Vec<_>>(),
        })
    }

    /// Returns whether all members are ready.
    fn show(&self, content: &PluginLoad, last: &PluginLoadProgress, uploaded: bool, preview: &Preview) -> bool {
        let (mut value, ready) = (preview.add_to(self.show_changes(content), false), last.members.iter().all(is_ready));
        match self.output {
            OutputFormat::Json => {
                value["revision"] = last.revision.into();
                value["was_there"] = last.was_there.into();
                value["identity"] = hex(&last.identity).into();
                value["uploaded"] = uploaded.into();
                value["policy_epoch"] = last.policy_epoch.into();
                value["ready"] = ready.into();
                value["members"] = last.members.iter().map(member).collect();
                output::json(&value);
            }
            OutputFormat::Table if ready => {
                output::line(&format!("{}: revision {} is ready on every member", last.name, last.revision));
            }
            OutputFormat::Table => {}
        }
        if !ready {
            let members = last.members.iter().filter(|member| !is_ready(member));
            let missing: Vec<String> = members.map(|member| format!("{} {}", label(member), state(member))).collect();
            let revision = last.revision;
            let name = &last.name;
            let missing = missing.join("; ");
            output::say(&format!(
                "kuorum plugin load: revision {revision} of {name} is not ready on every member: {missing}"
            ));
        }
        ready
    }
}

/// Fills in the grants and limits that were not given, as far as the manifest still asks for them.
fn inherit(content: &mut PluginLoad, kept: &PluginLoad, manifest: &Manifest, kinds: &[PolicyKind]) {
    if content.kv_read.is_empty() {
        let is_asked = |grant: &&Bytes| manifest.kv_read.iter().any(|asked| grant.starts_with(&asked.0));
        content.kv_read = kept.kv_read.iter().filter(is_asked).cloned().collect();
    }
    if content.signature.is_empty() && content.sha256 == kept.sha256 {
        content.signature = kept.signature.clone();
    }
    let limits = content.limits.get_or_insert_default();
    let old = kept.limits.unwrap_or_default();
    let pairs = [
        (&mut limits.fuel, old.fuel),
        (&mut limits.memory_bytes, old.memory_bytes),
        (&mut limits.deadline_ms, old.deadline_ms),
    ];
    pairs.into_iter().filter(|(limit, _)| **limit == 0).for_each(|(limit, old)| *limit = old);
    let outside = content.outside.get_or_insert_default();
    let old = kept.outside.clone().unwrap_or_default();
    let is_used = |grant: &PluginHttpGrant| {
        manifest.server_names().any(|asked| asked == grant.name) || manifest.is_receiver(grant, kinds)
    };
    for grant in old.http.into_iter().filter(is_used) {
        match outside.http.iter_mut().find(|given| given.name == grant.name) {
            // Credentials never follow to another URL.
            Some(given) if given.url == grant.url && given.credentials.is_empty() => *given = grant,
            Some(_) => {}
            None => outside.http.push(grant),
        }
    }
    for grant in old.files.into_iter().filter(|grant| manifest.files.iter().any(|asked| asked.name == grant.name)) {
        if outside.files.iter().all(|given| given.name != grant.name) {
            outside.files.push(grant);
        }
    }
}

/// Pushes a component to a registry, after the checks that a member makes before it compiles one.
pub(super) async fn push(output: OutputFormat, push: &PushArgs) -> Result<()> {
    let PushArgs { component: path, to } = push;
    let in_component = |problem: FileError| anyhow!("{}: {problem}", path.display());
    let component = read(path)?;
    let (manifest, _) = describe_component(&component).map_err(in_component)?;
    let interfaces = read_interfaces(&component).map_err(in_component)?;
    let pinned = registry::push(to, component, &manifest, &interfaces).await?;
    let value = json!({ "reference": to.to_string(), "pinned": pinned.to_string() });
    output::json_or_line(output, &value, &format!("pushed {to} as {pinned}"));
    Ok(())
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
