//! Stores backups as files in the directory that is granted as "backups". README.md has the configuration.

use kuorum_plugin_sdk::{Failure, FieldError, Plugin, backup_target::Blobs, host::files};
use serde::Deserialize;

const GRANT: &str = "backups";

/// The configuration.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// A folder in the directory, for clusters that share it.
    #[serde(default)]
    folder: Option<String>,
}

/// The plugin. It holds the prefix of all paths, which is empty or ends with a slash.
pub struct Folder(String);

impl Plugin for Folder {
    type Config = Config;

    fn validate(config: &Config) -> Vec<FieldError> {
        let is_fit = |folder: &String| {
            let is_letter = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
            !folder.is_empty() && folder.bytes().all(is_letter)
        };
        match &config.folder {
            Some(folder) if !is_fit(folder) => {
                vec![FieldError::new("folder", "a folder's name has letters, digits, - and _")]
            }
            Some(_) | None => Vec::new(),
        }
    }

    fn new(config: Config) -> Result<Self, Failure> {
        Ok(Self(config.folder.map(|folder| format!("{folder}/")).unwrap_or_default()))
    }
}

impl Blobs for Folder {
    type Writer = files::Writer;

    fn create(&mut self, name: &str) -> Result<files::Writer, Failure> {
        Ok(files::create(GRANT, &self.path(name))?)
    }

    fn list(&mut self, prefix: &str) -> Result<Vec<(String, u64)>, Failure> {
        let entries = files::list_entries(GRANT, &self.path(prefix))?.into_iter();
        let blob = |entry: files::Entry| Some((entry.path.strip_prefix(&self.0)?.to_string(), entry.bytes));
        Ok(entries.filter_map(blob).collect())
    }

    fn get(&mut self, name: &str, offset: u64, max: u32) -> Result<Vec<u8>, Failure> {
        Ok(files::read(GRANT, &self.path(name), offset, max)?)
    }

    fn delete(&mut self, name: &str) -> Result<(), Failure> {
        Ok(files::remove(GRANT, &self.path(name))?)
    }
}

impl Folder {
    fn path(&self, name: &str) -> String {
        format!("{}{name}", self.0)
    }
}

kuorum_plugin_sdk::export!(Folder: backup_target);
