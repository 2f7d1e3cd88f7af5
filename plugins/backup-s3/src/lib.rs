//! Stores backups in a bucket of S3 or of an S3-compatible server. README.md has the configuration.

mod answer;
mod bucket;
mod config;
mod listing;
mod lock;
mod moment;
mod name;
mod removal;
mod upload;

use std::rc::Rc;

use bucket::{Bucket, Call};
use config::Config;
use kuorum_plugin_sdk::{Failure, FieldError, Plugin, backup_target::Blobs, host::log};
use lock::ChainLock;
use name::Kind;
use upload::Upload;

/// The plugin.
pub struct S3 {
    bucket: Rc<Bucket>,
    /// The name and size of the last blob that was listed. A download begins with such a list.
    listed: Option<(String, u64)>,
}

impl Plugin for S3 {
    type Config = Config;

    fn validate(config: &Config) -> Vec<FieldError> {
        config.errors()
    }

    fn new(config: Config) -> Result<Self, Failure> {
        Ok(Self { bucket: Rc::new(Bucket(config)), listed: None })
    }
}

impl Blobs for S3 {
    type Writer = Upload;

    fn create(&mut self, name: &str) -> Result<Upload, Failure> {
        let (key, kind) = (self.bucket.key(name), name::kind(name));
        if kind == Kind::Piece {
            return Ok(Upload::of_piece(Rc::clone(&self.bucket), key));
        }
        let listed = self.bucket.objects(name)?;
        if listed.blobs.iter().any(|(known, _)| known == name) {
            return Err(Failure::Permanent(format!("{key} is there already")));
        }
        let now = listed.now?;
        // A failed cleanup must not prevent the backup.
        if matches!(kind, Kind::Full | Kind::Increment)
            && let Err(Failure::Transient((why, _)) | Failure::Permanent(why) | Failure::Internal(why)) =
                self.bucket.abort_unfinished(now)
        {
            log::warn("unfinished uploads can't be cleaned up", &[("reason", &why)]);
        }
        let mut lock = ChainLock::plan(&self.bucket, name, now)?;
        // The host limits each call, so a long chain is extended in two: here, and when the upload is committed.
        lock.iter_mut().try_for_each(|lock| lock.advance(&self.bucket))?;
        Ok(Upload::new(Rc::clone(&self.bucket), key, lock))
    }

    fn list(&mut self, prefix: &str) -> Result<Vec<(String, u64)>, Failure> {
        let blobs = self.bucket.objects(prefix)?.blobs;
        self.listed = blobs.last().cloned();
        Ok(blobs)
    }

    fn get(&mut self, name: &str, offset: u64, max: u32) -> Result<Vec<u8>, Failure> {
        let size_of = |(known, size): &(String, u64)| (known == name).then_some(*size);
        let size = match self.listed.as_ref().and_then(size_of) {
            Some(size) => Some(size),
            None => self.list(name)?.iter().find_map(size_of),
        };
        let size = size.ok_or_else(|| Failure::Permanent(format!("{name} is not in the bucket")))?;
        if offset >= size || max == 0 {
            return Ok(Vec::new());
        }
        let (key, max) = (self.bucket.key(name), u64::from(max));
        let headers = vec![("range".into(), format!("bytes={offset}-{}", offset + max - 1))];
        self.bucket.ask(&Call { headers, ..Call::new("GET", &key, "") }, |answer| answer.piece(offset, max, size))
    }

    fn delete(&mut self, name: &str) -> Result<(), Failure> {
        self.bucket.remove(name)
    }
}

kuorum_plugin_sdk::export!(S3: backup_target);
