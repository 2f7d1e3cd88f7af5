//! Builds the commands that the console shows, so that the page spells and quotes none.
//!
//! The answer depends only on the request. So it needs no login and no quorum, and `kuorum console` gives it for
//! members of any release.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use axum::body::Body;
use axum::http::{Response, StatusCode};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kuorum_backup::source_flags;
use kuorum_base::command::{
    BackupSource, ClusterRestore, Command, Keys, KeysRestore, PastPoint, PluginAction, WriteKinds,
};
use kuorum_base::method::Method;
use kuorum_proto::kuorum::v1::{PluginInspectResponse, PluginRevision};
use prost::Message as _;
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;

use crate::http::gateway::{self, from_json};

/// A request has a key in base64, and the settings of a plugin.
const REQUEST_BYTES_MAX: usize = 128 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// The type `Wanted` of `messages.d.ts`.
#[derive(Deserialize)]
struct Wanted {
    action: Action,
    endpoint: Option<String>,
    /// In base64.
    #[serde(default)]
    prefix: String,
    revision: Option<String>,
    time: Option<String>,
    through: Option<String>,
    kinds: Option<Kinds>,
    #[serde(default)]
    overwrites: bool,
    #[serde(default)]
    deletes_new: bool,
    /// The backups to read.
    target: Option<Target>,
    /// A part of the response of `Plugins/Inspect`, if the target is a plugin.
    inspected: Option<Box<RawValue>>,
    plugin: Option<String>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Action {
    Log,
    Undo,
    Restore,
    AcceptLoss,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Kinds {
    Deletes,
    Puts,
}

/// A `BackupTarget`. It is empty for a user who may not see it.
#[derive(Deserialize)]
struct Target {
    directory: Option<String>,
    flag: Option<String>,
    plugin: Option<String>,
    #[serde(default)]
    is_encrypted: bool,
}

pub(super) async fn serve(body: Body) -> Response<Body> {
    match read(body).await.and_then(|wanted| wanted.line()) {
        Ok(line) => super::success(json!({ "line": line }).to_string()),
        Err(error) => super::error(StatusCode::BAD_REQUEST, &format!("no command can be built: {error:#}")),
    }
}

async fn read(body: Body) -> Result<Wanted> {
    let json = tokio::time::timeout(REQUEST_TIMEOUT, axum::body::to_bytes(body, REQUEST_BYTES_MAX)).await??;
    Ok(serde_json::from_slice(&json)?)
}

impl Wanted {
    fn line(&self) -> Result<String> {
        let prefix = STANDARD.decode(&self.prefix).context("the prefix")?;
        let keys = Keys::Below(&prefix);
        let source = &self.source_words()?;

        let command = match self.action {
            Action::Log => Command::KeysLog { keys, is_deletes_only: self.kinds == Some(Kinds::Deletes), source },
            Action::Undo => Command::KeysRestore(KeysRestore {
                keys,
                point: self.point()?.context("an undo needs a revision or a time")?,
                through: self.through()?,
                overwrites: self.overwrites,
                deletes_new: self.deletes_new,
                rest: source,
            }),
            Action::Restore => return self.restore_line(),
            Action::AcceptLoss => {
                let name = self.plugin.as_deref().context("the plugin is not named")?;
                Command::Plugin { action: PluginAction::AcceptLoss, name }
            }
        };
        Ok(command.at(self.endpoint.as_slice()))
    }

    fn restore_line(&self) -> Result<String> {
        let target = self.target.as_ref().context("a restore needs a target")?;
        let source = match &target.plugin {
            Some(name) => {
                BackupSource::Plugin { component: &source_flags::component(name, &self.plugin_revision()?.source) }
            }
            None => {
                BackupSource::Place { flag: target.flag.as_deref().unwrap_or("--backup-to"), place: target.place() }
            }
        };
        let restore = ClusterRestore { source, is_encrypted: target.is_encrypted, point: self.point()? };
        Ok(Command::ClusterRestore(restore).to_string())
    }

    fn point(&self) -> Result<Option<PastPoint<'_>>> {
        match &self.revision {
            Some(revision) => Ok(Some(PastPoint::Revision(revision.parse().context("the revision")?))),
            None => Ok(self.time.as_deref().map(PastPoint::Time)),
        }
    }

    fn through(&self) -> Result<Option<(i64, WriteKinds)>> {
        let Some(through) = &self.through else { return Ok(None) };
        let kinds = match self.kinds {
            Some(Kinds::Deletes) => WriteKinds::Deletes,
            Some(Kinds::Puts) => WriteKinds::Puts,
            None => WriteKinds::Both,
        };
        Ok(Some((through.parse().context("the last revision")?, kinds)))
    }

    /// The words with which `kuorum keys` reads the target.
    fn source_words(&self) -> Result<Vec<String>> {
        let Some(target) = &self.target else { return Ok(Vec::new()) };
        let mut flags = match &target.plugin {
            Some(name) => source_flags::plugin_flags(name, self.plugin_revision()?),
            None => vec![("--from", target.place().to_owned())],
        };
        if target.is_encrypted {
            flags.push(("--identity", "KEY_FILE".to_owned()));
        }
        Ok(flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect())
    }

    fn plugin_revision(&self) -> Result<PluginRevision> {
        let json = self.inspected.as_ref().context("the settings of the target's plugin are missing")?;
        let (_, descriptor) = gateway::messages_of(Method::PluginInspect);
        let encoded = from_json::encode(&descriptor, json.get().as_bytes()).map_err(|error| anyhow!(error))?;
        let inspected = PluginInspectResponse::decode(&encoded[..])?;
        inspected.plugin.and_then(|plugin| plugin.current).context("the target's plugin is not loaded")
    }
}

impl Target {
    fn place(&self) -> &str {
        self.directory.as_deref().unwrap_or("BACKUPS")
    }
}
