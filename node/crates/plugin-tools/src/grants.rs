//! Grants of servers and directories: their flags and their output.

use std::path::PathBuf;

use clap::Args;
use kuorum_client::usage::{UsageError, redact};
use kuorum_external::ExternalConfig;
use kuorum_proto::kuorum::v1::{PluginFilesGrant, PluginHttpGrant, PluginOutside};
use serde_json::{Value, json};

#[derive(Args, Default, PartialEq, Debug)]
pub(super) struct GrantFlags {
    /// Let the plugin send requests to URL (https://host:port/path), which it knows as NAME. Repeatable.
    ///
    /// The names webhook and alertmanager get the notices of a compaction, quota or backup-schedule plugin. So do
    /// alertmanager-2 and so on, for replicas.
    #[arg(long, value_name = "NAME=URL", value_parser = pair)]
    http: Vec<(String, String)>,
    /// Add this entry of the credentials file (on members: --plugin-credentials) to requests to NAME. Repeatable.
    #[arg(long, value_name = "NAME=ENTRY", value_parser = pair)]
    credentials: Vec<(String, String)>,
    /// Let the plugin keep files in DIR, which it knows as NAME. With `plugin load`, DIR is not a path, but a name from
    /// the members' --plugin-dirs. Repeatable.
    #[arg(long, value_name = "NAME=DIR", value_parser = pair)]
    files: Vec<(String, String)>,
}

fn pair(text: &str) -> Result<(String, String), &'static str> {
    let pair = text.split_once('=').filter(|(name, value)| !name.is_empty() && !value.is_empty());
    pair.map(|(name, value)| (name.to_owned(), value.to_owned())).ok_or("expected NAME=VALUE")
}

impl GrantFlags {
    pub(super) fn granted(&self) -> Result<PluginOutside, UsageError> {
        let server = |(name, url)| PluginHttpGrant { name, url, credentials: String::new() };
        let mut http: Vec<PluginHttpGrant> = self.http.iter().cloned().map(server).collect();
        for (name, entry) in &self.credentials {
            let unknown = || {
                UsageError(format!(
                    "--credentials names the server '{}', which no --http flag grants: add --http NAME=URL for that \
                     server",
                    redact(name)
                ))
            };
            http.iter_mut().find(|grant| grant.name == *name).ok_or_else(unknown)?.credentials.clone_from(entry);
        }
        let files = self.files.iter().cloned().map(|(name, directory)| PluginFilesGrant { name, directory }).collect();
        Ok(PluginOutside { http, files })
    }
}

/// The grants of a plugin that runs locally. Its directories are named by their paths.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct LocalGrants {
    pub(super) granted: PluginOutside,
    pub(super) credentials: Option<PathBuf>,
}

impl LocalGrants {
    /// Opens the credentials and directories that the grants name.
    pub(super) fn open(&self) -> anyhow::Result<ExternalConfig> {
        let directory = |grant: &PluginFilesGrant| (grant.directory.clone(), PathBuf::from(&grant.directory));
        let directories = self.granted.files.iter().map(directory).collect();
        ExternalConfig::open(self.credentials.as_deref(), directories).map_err(anyhow::Error::msg)
    }
}

/// Returns the grants on one line.
pub(super) fn text(granted: &PluginOutside) -> String {
    let server = |PluginHttpGrant { name, url, credentials }: &PluginHttpGrant| match credentials.as_str() {
        "" => format!("{name}={url}"),
        entry => format!("{name}={url} with credentials {entry}"),
    };
    let directory = |PluginFilesGrant { name, directory }: &PluginFilesGrant| format!("{name}=directory {directory}");
    let grants: Vec<String> = granted.http.iter().map(server).chain(granted.files.iter().map(directory)).collect();
    if grants.is_empty() { "nothing".to_owned() } else { grants.join(", ") }
}

pub(super) fn json(granted: &PluginOutside) -> Value {
    let server = |PluginHttpGrant { name, url, credentials }: &PluginHttpGrant| {
        json!({
            "name": name,
            "url": url,
            "credentials": credentials
        })
    };
    let directory =
        |PluginFilesGrant { name, directory }: &PluginFilesGrant| json!({ "name": name, "directory": directory });
    json!({
        "http": granted.http.iter().map(server).collect::<Vec<_>>(),
        "files": granted.files.iter().map(directory).collect::<Vec<_>>(),
    })
}
