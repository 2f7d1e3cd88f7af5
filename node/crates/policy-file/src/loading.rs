//! Uploads a component, and follows the members while they prepare a revision.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use kuorum_client::connection::MemberConnection;
use kuorum_client::output::{self, OutputFormat, member_label};
use kuorum_proto::kuorum::v1::{
    PluginLoad, PluginLoadProgress, PluginLoadRequest, PluginMode, PluginPreparation, PluginRemoveRequest,
    PluginSetModeRequest, PluginUploadBegin, PluginUploadRequest, plugin_upload_request,
};
use kuorum_state::cluster::Feature;

use super::plan::{self, ClusterState};

/// The size of an upload message, which is what a member puts into one Raft log entry.
const MESSAGE_BYTES: usize = 256 << 10;

const MIB: usize = 1 << 20;
/// The shortest wait for the members. None at all would mean a minute.
pub(crate) const NO_WAIT: Duration = Duration::from_millis(1);

/// Uploads a component. Returns whether the cluster needed its bytes.
pub async fn upload(
    connection: &mut MemberConnection,
    output: OutputFormat,
    component: Bytes,
    sha256: &Bytes,
) -> Result<bool> {
    let total_bytes = component.len();
    let shows_progress = output == OutputFormat::Table && io::stderr().is_terminal();
    let show_progress = move |sent_bytes: usize| {
        if shows_progress {
            write!(io::stderr(), "\ruploading {} of {} KiB", sent_bytes >> 10, total_bytes >> 10).ok();
        }
    };
    let begin = PluginUploadBegin { sha256: sha256.clone(), ..PluginUploadBegin::default() };
    // There is no client timeout here. The member reports when it gives up.
    let response = connection.client.upload(tokio_stream::iter(parts(begin, component, show_progress))).await;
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

/// Returns the messages of an upload. `on_sent` gets the bytes so far.
pub(crate) fn parts(
    begin: PluginUploadBegin,
    component: Bytes,
    on_sent: impl Fn(usize),
) -> impl Iterator<Item = PluginUploadRequest> {
    let begin = PluginUploadBegin { component_bytes: component.len() as u64, ..begin };
    let chunks = (0..component.len()).step_by(MESSAGE_BYTES).map(move |from| {
        let to = component.len().min(from + MESSAGE_BYTES);
        on_sent(to);
        plugin_upload_request::Part::Chunk(component.slice(from..to))
    });
    std::iter::once(plugin_upload_request::Part::Begin(begin))
        .chain(chunks)
        .map(|part| PluginUploadRequest { part: Some(part) })
}

pub(crate) fn request(content: PluginLoad, wait: Duration) -> PluginLoadRequest {
    let PluginLoad { name, sha256, config, kv_read, limits, signature, source, outside } = content;
    let wait_ms = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
    PluginLoadRequest { name, sha256, config, kv_read, limits, signature, wait_ms, source, outside }
}

/// Loads a revision, and follows the members until all have acknowledged or the wait is over. Returns their last state.
pub async fn load(
    connection: &mut MemberConnection,
    output: OutputFormat,
    content: PluginLoad,
    wait: Duration,
) -> Result<PluginLoadProgress> {
    let request = request(content, wait);
    let mut progress = connection.call(async |client| client.load(request).await).await?;
    let mut last: Option<PluginLoadProgress> = None;
    while let Some(next) = progress.message().await.map_err(|status| connection.error_of(&status))? {
        if output == OutputFormat::Table {
            show_progress(last.as_ref(), &next);
        }
        last = Some(next);
    }
    last.context("the member closed the response without a result of the load: run the command again")
}

/// Takes back the load of a revision, so that the plugin is as in `before`.
pub async fn withdraw(
    connection: &mut MemberConnection,
    before: &ClusterState,
    name: &str,
    revision: u64,
) -> Result<()> {
    let withdraw = before.level().require(Feature::WithdrawnLoads).is_ok().then_some(revision);
    let newest = before.get(name).and_then(|plugin| plugin.candidate.as_ref().or(plugin.current.as_ref()));
    let (None, Some(newest)) = (withdraw, newest) else {
        let request = PluginRemoveRequest { name: name.to_owned(), withdraw };
        return connection.call(async |client| client.remove(request).await).await.map(drop);
    };
    // Below that feature level, the earlier content is loaded again. A candidate gets a new number.
    let loaded = load(connection, OutputFormat::Json, plan::content_of(name, newest), connection.timeout).await;
    let loaded = loaded.with_context(|| format!("revision {} of {name} can't be loaded again", newest.number))?;
    if newest.mode() == PluginMode::Shadow && !loaded.was_there {
        let request = PluginSetModeRequest {
            name: name.to_owned(),
            mode: newest.mode,
            revision: loaded.revision,
            expected_policy_epoch: Some(before.epoch),
            allow_missing_members: true,
        };
        connection.call(async |client| client.set_mode(request).await).await?;
    }
    Ok(())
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

pub fn is_ready(member: &PluginPreparation) -> bool {
    member.acknowledged && member.failure.is_empty()
}

pub fn label(member: &PluginPreparation) -> String {
    member_label(member.member_id, &member.member_name, member.is_learner)
}

pub fn state(member: &PluginPreparation) -> String {
    match (member.acknowledged, member.failure.as_str()) {
        (true, "") => "is ready".to_owned(),
        (true, failure) => format!("can't prepare it: {failure}"),
        (false, _) => "has not answered".to_owned(),
    }
}
