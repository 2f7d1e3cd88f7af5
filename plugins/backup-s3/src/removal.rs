//! Deletes objects. In a versioned bucket, a DELETE without a version id only hides the object behind a delete marker.

use kuorum_plugin_sdk::{Failure, host::log};

use crate::{
    answer::Answer,
    bucket::{Bucket, Call, escaped, unless_gone},
    lock::Retention,
    name::{self, Kind},
};

impl Bucket {
    /// Deletes a blob for good. A locked backup is refused, and a locked piece is hidden.
    pub(crate) fn remove(&self, name: &str) -> Result<(), Failure> {
        let (key, is_piece) = (self.key(name), name::kind(name) == Kind::Piece);
        // Only `lock` tells in advance that the bucket is versioned. Most others are not, and need no HEAD.
        if is_piece && self.0.lock.is_none() {
            let is_marker = |answer: &Answer| answer.header("x-amz-delete-marker") == Some("true");
            let Some(marker) = self.delete(&key, "")?.filter(is_marker) else { return Ok(()) };
            // Hidden pieces would pile up, cost money and slow every listing. The marker hides the version id too.
            if let Err(Failure::Transient((why, _)) | Failure::Permanent(why) | Failure::Internal(why)) =
                self.delete_version(&key, &marker)
            {
                log::warn("a removed piece stays as a noncurrent version", &[("reason", &why)]);
                return Ok(());
            }
        }
        let Some(object) = self.head(&key)? else { return Ok(()) };
        match Retention::of(&object).map(|lock| lock.until) {
            Some(until) if !is_piece => Err(Failure::Permanent(format!("{name} is locked until {}", until.text()))),
            Some(_) => self.delete(&key, "").map(drop),
            None => match self.delete_version(&key, &object) {
                // A legal hold, or a lock that the access key may not read.
                Err(Failure::Permanent(_)) if is_piece => self.delete(&key, "").map(drop),
                outcome => outcome,
            },
        }
    }

    /// Deletes the version that a response names, or else the object.
    fn delete_version(&self, key: &str, answer: &Answer) -> Result<(), Failure> {
        if let Some(version) = answer.header("x-amz-version-id") {
            let query = format!("?versionId={}", escaped(version, false));
            // Cloudflare R2 gives out version ids, and has no versions.
            let is_implemented = self.ask(&Call::new("DELETE", key, &query), |answer| match answer.0.status {
                501 => Ok(false),
                _ => unless_gone(answer).map(|_| true),
            })?;
            if is_implemented {
                return Ok(());
            }
        }
        self.delete(key, "").map(drop)
    }
}
