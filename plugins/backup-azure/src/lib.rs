//! Stores backups as block blobs in the Azure container that is granted as "store". README.md has the configuration.

mod listing;
mod refusal;
mod request;
mod upload;

use kuorum_plugin_folders::{File, Storage, TopLevel};
use kuorum_plugin_sdk::backup_target::{Blobs, ListedBlob};
use kuorum_plugin_sdk::host::{log, outbound_http::Response};
use kuorum_plugin_sdk::{Failure, FieldError, Plugin};

use crate::listing::{Blob, Listed};
use crate::refusal::{error_code, unfit};
use crate::request::{Call, blob_path, md5};
use crate::upload::Upload;

/// The largest body that the host sends.
const BLOCK_MIB_MAX: u32 = 16;
/// The largest range for which Azure computes a checksum.
const RANGE_BYTES_MAX: u32 = 4 << 20;
/// A blob's name has 1,024 characters at most, and the rest is left for the backup's own name.
const PREFIX_BYTES_MAX: usize = 512;

/// The configuration.
#[derive(serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The prefix of all blob names.
    prefix: String,
    block_mib: u32,
}

impl Default for Config {
    fn default() -> Self {
        Self { prefix: String::new(), block_mib: 8 }
    }
}

/// The plugin.
pub struct Azure {
    config: Config,
    /// A blob of the last listing. A download and a deletion begin with such a list.
    listed: Option<Blob>,
}

impl Plugin for Azure {
    type Config = Config;

    fn validate(Config { prefix, block_mib }: &Config) -> Vec<FieldError> {
        let is_letter = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
        // Azure drops a dot at the end of a folder's name.
        let is_plain = !prefix.starts_with('/') && ["//", "..", "./"].iter().all(|part| !prefix.contains(part));
        let mut errors = Vec::new();
        if !(is_plain && prefix.bytes().all(is_letter) && prefix.len() <= PREFIX_BYTES_MAX) {
            errors.push(FieldError::new("prefix", "up to 512 letters, digits, - and _, with / between folders"));
        }
        if !(1..=BLOCK_MIB_MAX).contains(block_mib) {
            errors.push(FieldError::new("block_mib", "from 1 to 16 MiB"));
        }
        errors
    }

    fn new(config: Config) -> Result<Self, Failure> {
        Ok(Self { config, listed: None })
    }
}

impl Blobs for Azure {
    type Writer = Upload;

    /// Sends no request. If another blob has the name, the commit fails.
    fn create(&mut self, name: &str) -> Result<Upload, Failure> {
        Ok(Upload::new(blob_path(&self.config.prefix, name)?, (self.config.block_mib as usize) << 20))
    }

    fn list(&mut self, prefix: &str) -> Result<Vec<(String, u64)>, Failure> {
        Ok(self.top_level(prefix)?.blobs)
    }

    fn list_with_remains(&mut self, prefix: &str) -> Result<Vec<ListedBlob>, Failure> {
        kuorum_plugin_folders::list(self, prefix)
    }

    fn get(&mut self, name: &str, offset: u64, max: u32) -> Result<Vec<u8>, Failure> {
        if self.listed.as_ref().is_none_or(|blob| blob.name != name) {
            self.listed =
                listing::list_with_files(&self.config.prefix, name)?.into_iter().find(|blob| blob.name == name);
        }
        let blob = self.listed.as_ref().ok_or_else(|| Failure::Permanent(format!("{name} is not in the container")))?;
        if offset >= blob.bytes || max == 0 {
            return Ok(Vec::new());
        }
        // The last range reaches beyond the blob's end, as the host's read-ahead expects.
        let end = offset + u64::from(max.min(RANGE_BYTES_MAX));
        let (path, range) = (blob_path(&self.config.prefix, name)?, format!("bytes={offset}-{}", end - 1));
        let headers = [("range", range.as_str()), ("x-ms-range-get-content-md5", "true")];
        let call = Call { headers: &headers, ..Call::new("GET", &path, format!("read {name}")) };
        call.send(|response| range_of(blob, offset..end.min(blob.bytes), call.accepted(response)?))
    }

    fn delete(&mut self, name: &str) -> Result<(), Failure> {
        let path = blob_path(&self.config.prefix, name)?;
        // Without `x-ms-delete-snapshots`, Azure keeps a blob of which somebody has taken a snapshot.
        let call = Call::new("DELETE", &path, format!("delete {name}"));
        call.send(|response| match error_code(&response).as_str() {
            // An attempt whose response was lost may have deleted it.
            "BlobNotFound" => Ok(()),
            _ => call.accepted(response).map(drop),
        })?;
        if self.listed.take().is_some_and(|blob| blob.name == name && blob.is_archived) {
            log::warn(
                "a backup is deleted from the archive tier; Azure bills it for at least 180 days",
                &[("blob", name)],
            );
        }
        Ok(())
    }
}

impl Storage for Azure {
    fn top_level(&mut self, prefix: &str) -> Result<TopLevel, Failure> {
        let Listed { blobs, folders } = listing::list(&self.config.prefix, prefix)?;
        if prefix.is_empty()
            && let Some(archived) = blobs.iter().rfind(|blob| blob.is_archived)
        {
            let count = blobs.iter().filter(|blob| blob.is_archived).count().to_string();
            let fields = [("count", count.as_str()), ("newest", &archived.name)];
            log::warn("backups are in the archive tier; a restore needs them rehydrated, which takes hours", &fields);
        }
        self.listed = blobs.last().cloned();
        Ok(TopLevel { blobs: blobs.into_iter().map(|blob| (blob.name, blob.bytes)).collect(), folders })
    }

    fn files(&mut self, prefix: &str) -> Result<Vec<File>, Failure> {
        let blobs = listing::list_with_files(&self.config.prefix, prefix)?;
        self.listed = blobs.first().cloned();
        Ok(blobs.into_iter().map(|blob| File { key: blob.name, bytes: blob.bytes, etag: blob.etag }).collect())
    }
}

/// Returns the body of a response if it is exactly this range of the blob that was listed.
fn range_of(blob: &Blob, range: std::ops::Range<u64>, response: Response) -> Result<Vec<u8>, Failure> {
    let Blob { name, bytes, etag, .. } = blob;
    if response.header("etag").is_some_and(|now| !etag.is_empty() && now.trim_matches('"') != etag) {
        return Err(Failure::Permanent(format!("{name} was overwritten while it was read; find out who writes to it")));
    }
    let is_range = match response.header("content-range") {
        Some(sent) => sent == format!("bytes {}-{}/{bytes}", range.start, range.end - 1),
        None => response.status == 200 && range == (0..*bytes),
    };
    if !is_range || response.body.len() as u64 != range.end - range.start {
        return Err(unfit(&format!("is cut off, or is not the range of {name} at byte {}", range.start)));
    }
    if response.header("content-md5").is_some_and(|sum| sum != md5(&response.body)) {
        return Err(unfit(&format!("has a wrong checksum, for {name} at byte {}", range.start)));
    }
    Ok(response.body)
}

kuorum_plugin_sdk::export!(Azure: backup_target);
