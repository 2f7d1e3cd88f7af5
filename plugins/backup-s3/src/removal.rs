//! Deletes objects. In a versioned bucket, a plain DELETE only hides the object behind a delete marker.
//!
//! So the version is deleted where the server allows that. Elsewhere it is left to a lifecycle rule.

use kuorum_plugin_sdk::{Failure, host::log};

use crate::{
    answer::Answer,
    bucket::{Bucket, version_query},
    lock::Retention,
    name::{self, PIECE_MARK},
};

pub(crate) const VERSION_HEADER: &str = "x-amz-version-id";

/// The removals of one instance of the plugin. The host removes hundreds of pieces with one.
#[derive(Default)]
pub(crate) struct Remover {
    /// True once a piece had no version that could be deleted. Each further one then takes a single request.
    skips_versions: bool,
}

impl Remover {
    /// Deletes a blob, or a file in a folder. A locked backup is refused, and a locked piece is hidden.
    pub(crate) fn remove(&mut self, bucket: &Bucket, name: &str) -> Result<(), Failure> {
        let key = bucket.key(name);
        let is_piece = name::id(name).contains(PIECE_MARK);
        if is_piece && self.skips_versions {
            return bucket.delete(&key, "").map(drop);
        }

        let Some(object) = bucket.head(&key)? else { return Ok(()) };
        if !is_piece {
            refuse_locked(name, &object)?;
        }
        if let Some(version) = object.header(VERSION_HEADER) {
            match bucket.delete(&key, &version_query(version)) {
                // The permission is missing, or the piece is locked. Cloudflare R2 has version ids, and no versions.
                Err(Failure::Permanent(_)) => {}
                outcome => return outcome.map(drop),
            }
        }
        self.skips_versions |= is_piece;

        let answer = bucket.delete(&key, "")?;
        let is_hidden = answer.is_some_and(|answer| answer.header("x-amz-delete-marker") == Some("true"));
        if is_hidden && name::is_id_of_full(name::id(name)) {
            let message = "an expired backup stays as a noncurrent version, until a lifecycle rule frees it";
            log::info(message, &[("id", name::id(name))]);
        }
        Ok(())
    }
}

/// Takes back an upload that has failed after it was stored. An object that can't be deleted is hidden, so that it
/// does not pass for a good backup.
pub(crate) fn discard(bucket: &Bucket, key: &str, version: Option<&str>) {
    let is_deleted = version.is_some_and(|version| bucket.delete(key, &version_query(version)).is_ok());
    if !is_deleted && let Err(failure) = bucket.delete(key, "") {
        let reason = failure.to_string();
        let fields = [("object", key), ("reason", &reason)];
        log::warn("a backup without its lock or encryption stays in the bucket", &fields);
    }
}

/// A plain DELETE would hide a locked backup.
fn refuse_locked(name: &str, object: &Answer) -> Result<(), Failure> {
    if let Some(lock) = Retention::of(object) {
        return Err(Failure::Permanent(format!("{name} is locked until {}", lock.until.text())));
    }
    if object.header("x-amz-object-lock-legal-hold") == Some("ON") {
        return Err(Failure::Permanent(format!("{name} is under a legal hold")));
    }
    Ok(())
}
