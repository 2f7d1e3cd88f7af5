//! Stores backups in a bucket of S3 or of an S3-compatible server. README.md has the configuration.

mod answer;
mod bucket;
mod config;
mod confirm;
mod deleted;
mod listing;
mod lock;
mod moment;
mod name;
mod removal;
mod upload;
mod versions;

use std::rc::Rc;

use bucket::{Bucket, Call};
use config::Config;
use kuorum_plugin_sdk::{
    Failure, FieldError, Plugin,
    backup_target::{Blobs, ListedBlob},
    host::log,
};
use lock::ChainLock;
use name::Kind;
use removal::Remover;
use upload::Upload;

/// The plugin.
pub struct S3 {
    bucket: Rc<Bucket>,
    /// The blobs of the last id that was looked up. A download begins with that.
    found: Vec<ListedBlob>,
    remover: Remover,
}

impl S3 {
    /// A member that sees deleted backups would build on them, and delete them again and again.
    fn check_is_writable(&self) -> Result<(), Failure> {
        if self.bucket.0.read_deleted {
            return Err(Failure::Permanent("`read_deleted` is only for reading: leave it out".into()));
        }
        Ok(())
    }

    fn size(&self, key: &str) -> Result<u64, Failure> {
        if let Some(blob) = self.found.iter().find(|blob| blob.key == key) {
            return Ok(blob.bytes);
        }
        let listed = self.bucket.objects(key)?.blobs.into_iter().find(|(name, _)| name == key);
        listed.map(|(_, bytes)| bytes).ok_or_else(|| Failure::Permanent(format!("{key} is not in the bucket")))
    }
}

impl Plugin for S3 {
    type Config = Config;

    fn validate(config: &Config) -> Vec<FieldError> {
        config.errors()
    }

    fn new(config: Config) -> Result<Self, Failure> {
        Ok(Self { bucket: Rc::new(Bucket(config)), found: Vec::new(), remover: Remover::default() })
    }
}

impl Blobs for S3 {
    type Writer = Upload;

    fn create(&mut self, name: &str) -> Result<Upload, Failure> {
        self.check_is_writable()?;
        let (key, kind) = (self.bucket.key(name), name::kind(name));
        if kind == Kind::Piece {
            return Ok(Upload::of_piece(Rc::clone(&self.bucket), key));
        }
        let listed = self.bucket.objects(name)?;
        if listed.blobs.iter().any(|(known, _)| known == name) {
            return Err(Failure::Permanent(format!("{key} is there already")));
        }
        let now = listed.now.ok_or_else(|| Failure::Permanent("the server does not say what time it is".into()))?;
        // A failed cleanup must not prevent the backup.
        if matches!(kind, Kind::Full | Kind::Increment)
            && let Err(failure) = self.bucket.abort_unfinished(now)
        {
            log::warn("unfinished uploads can't be cleaned up", &[("reason", &failure.to_string())]);
        }
        let mut lock = ChainLock::plan(&self.bucket, name, now)?;
        // The host limits each call, so a long chain is extended in two: here, and when the upload is committed.
        lock.iter_mut().try_for_each(|lock| lock.advance(&self.bucket))?;
        Ok(Upload::new(Rc::clone(&self.bucket), key, lock))
    }

    fn list(&mut self, prefix: &str) -> Result<Vec<(String, u64)>, Failure> {
        Ok(self.bucket.objects(prefix)?.blobs)
    }

    fn list_with_remains(&mut self, prefix: &str) -> Result<Vec<ListedBlob>, Failure> {
        let mut bucket = &*self.bucket;
        let mut blobs = kuorum_plugin_folders::list(&mut bucket, prefix)?;
        if bucket.0.read_deleted && prefix.is_empty() {
            blobs.extend(deleted::list(bucket, &blobs)?);
        } else if bucket.0.read_deleted && blobs.is_empty() {
            blobs = deleted::find(bucket, prefix)?;
        }

        if !prefix.is_empty() {
            self.found.clone_from(&blobs);
        }
        Ok(blobs)
    }

    fn get(&mut self, key: &str, offset: u64, max: u32) -> Result<Vec<u8>, Failure> {
        let size = self.size(key)?;
        if offset >= size || max == 0 {
            return Ok(Vec::new());
        }

        let (name, version) = versions::split_key(key);
        let (key, max) = (self.bucket.key(name), u64::from(max));
        let headers = vec![("range".into(), format!("bytes={offset}-{}", offset + max - 1))];
        self.bucket.ask(&Call { headers, ..Call::new("GET", &key, version) }, |answer| {
            if answer.0.status == 403 && !version.is_empty() {
                return Err(versions::denied(&answer, "s3:GetObjectVersion"));
            }
            answer.piece(offset, max, size)
        })
    }

    fn delete(&mut self, name: &str) -> Result<(), Failure> {
        self.check_is_writable()?;
        self.remover.remove(&self.bucket, name)
    }
}

kuorum_plugin_sdk::export!(S3: backup_target);
