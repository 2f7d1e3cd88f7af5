//! Streams backups to the WebDAV server that is granted as "store". README.md has the configuration.

use kuorum_plugin_sdk::backup_target::{Blobs, ListedBlob, webdav};
use kuorum_plugin_sdk::{Failure, FieldError, Plugin};

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// A folder below the granted URL, for clusters that share it.
    folder: Option<String>,
}

pub struct WebDav(webdav::Collection);

impl Plugin for WebDav {
    type Config = Config;

    fn validate(config: &Config) -> Vec<FieldError> {
        let is_letter = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        let wrong = config.folder.iter().filter(|folder| folder.is_empty() || !folder.bytes().all(is_letter));
        wrong.map(|_| FieldError::new("folder", "a folder's name has letters, digits, - and _")).collect()
    }

    fn new(config: Config) -> Result<Self, Failure> {
        Ok(Self(webdav::Collection::new("store", config.folder)))
    }
}

impl Blobs for WebDav {
    type Writer = webdav::Upload;

    fn create(&mut self, name: &str) -> Result<webdav::Upload, Failure> {
        self.0.create(name)
    }

    fn list(&mut self, prefix: &str) -> Result<Vec<(String, u64)>, Failure> {
        let committed = self.0.list(prefix)?.into_iter().filter(|blob| blob.is_committed);
        Ok(committed.map(|blob| (blob.name, blob.bytes)).collect())
    }

    fn list_with_remains(&mut self, prefix: &str) -> Result<Vec<ListedBlob>, Failure> {
        self.0.list(prefix)
    }

    fn get(&mut self, name: &str, offset: u64, max: u32) -> Result<Vec<u8>, Failure> {
        self.0.read(name, offset, max)
    }

    fn delete(&mut self, name: &str) -> Result<(), Failure> {
        self.0.delete(name)
    }
}

kuorum_plugin_sdk::export!(WebDav: backup_target);
