//! Grants of servers and directories, as the command line has them and as people read them.

use std::path::PathBuf;

use kuorum_plugin_host::Outside;
use kuorum_proto::kuorum::v1::{PluginFilesGrant, PluginHttpGrant, PluginOutside};
use serde_json::{Value, json};

/// Reads `--http NAME=URL`, `--credentials NAME=ENTRY` and `--files NAME=DIRECTORY`. `take_one` takes the next value of a
/// flag that may be given several times.
pub(super) fn parse(mut take_one: impl FnMut(&str) -> Result<Option<String>, String>) -> Result<PluginOutside, String> {
    let mut all = |flag: &str| {
        let mut pairs = Vec::new();
        while let Some(text) = take_one(flag)? {
            let pair = text.split_once('=').filter(|(name, value)| !name.is_empty() && !value.is_empty());
            let (name, value) = pair.ok_or_else(|| format!("--{flag} is NAME=VALUE, not {text:?}"))?;
            pairs.push((name.to_owned(), value.to_owned()));
        }
        Ok::<_, String>(pairs)
    };
    let server = |(name, url)| PluginHttpGrant { name, url, credentials: String::new() };
    let mut http: Vec<PluginHttpGrant> = all("http")?.into_iter().map(server).collect();
    for (name, entry) in all("credentials")? {
        let server = http.iter_mut().find(|grant| grant.name == name);
        server.ok_or_else(|| format!("--credentials names the server {name:?}, and --http does not"))?.credentials =
            entry;
    }
    let files = all("files")?.into_iter().map(|(name, directory)| PluginFilesGrant { name, directory }).collect();
    Ok(PluginOutside { http, files })
}

/// The grants of a plugin that runs on this machine alone. Its directories are named by their paths.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Lent {
    pub(super) granted: PluginOutside,
    pub(super) credentials: Option<PathBuf>,
}

impl Lent {
    /// Finds what stands behind the grants.
    pub(super) fn outside(&self) -> anyhow::Result<Outside> {
        let directory = |grant: &PluginFilesGrant| (grant.directory.clone(), PathBuf::from(&grant.directory));
        let directories = self.granted.files.iter().map(directory).collect();
        Outside::open(self.credentials.as_deref(), directories).map_err(anyhow::Error::msg)
    }
}

/// The grants on one line.
pub(super) fn text(outside: &PluginOutside) -> String {
    let server = |PluginHttpGrant { name, url, credentials }: &PluginHttpGrant| match credentials.as_str() {
        "" => format!("{name}={url}"),
        entry => format!("{name}={url} with credentials {entry}"),
    };
    let directory = |PluginFilesGrant { name, directory }: &PluginFilesGrant| format!("{name}=directory {directory}");
    let grants: Vec<String> = outside.http.iter().map(server).chain(outside.files.iter().map(directory)).collect();
    if grants.is_empty() { "nothing".to_owned() } else { grants.join(", ") }
}

pub(super) fn json(outside: &PluginOutside) -> Value {
    let server = |PluginHttpGrant { name, url, credentials }: &PluginHttpGrant| json!({ "name": name, "url": url, "credentials": credentials });
    let directory =
        |PluginFilesGrant { name, directory }: &PluginFilesGrant| json!({ "name": name, "directory": directory });
    json!({
        "http": outside.http.iter().map(server).collect::<Vec<_>>(),
        "files": outside.files.iter().map(directory).collect::<Vec<_>>(),
    })
}
