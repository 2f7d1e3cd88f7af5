//! Deletes objects. In a versioned bucket, a DELETE without a version id only hides the object behind a delete marker.

use kuorum_plugin_sdk::Failure;

use crate::{
    answer::Answer,
    bucket::{Bucket, escaped},
    moment::Moment,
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
            if !self.delete_version(&key, &marker)? {
                return Ok(());
            }
        }
        let Some(object) = self.head(&key)? else { return Ok(()) };
        let until = object.header("x-amz-object-lock-retain-until-date").and_then(Moment::of_list);
        match until.filter(|until| object.now().is_ok_and(|now| now < *until)) {
            Some(until) if !is_piece => Err(Failure::Permanent(format!("{name} is locked until {}", until.text()))),
            None if !is_piece => self.delete(&key, &version_query(&object).unwrap_or_default()).map(drop),
            None if self.delete_version(&key, &object)? => Ok(()),
            Some(_) | None => self.delete(&key, "").map(drop),
        }
    }

    /// Deletes the version that a response names. False if it names none, or if the server keeps that version.
    fn delete_version(&self, key: &str, answer: &Answer) -> Result<bool, Failure> {
        let Some(query) = version_query(answer) else { return Ok(false) };
        match self.delete(key, &query) {
            // A legal hold, or a lock that the key may not read.
            Err(Failure::Permanent(_)) => Ok(false),
            outcome => outcome.map(|_| true),
        }
    }
}

fn version_query(answer: &Answer) -> Option<String> {
    answer.header("x-amz-version-id").map(|version| format!("?versionId={}", escaped(version, false)))
}
