//! Writes backups to a target.

use std::fmt;
use std::io::{self, Write as _};

use kuorum_config::age::Recipient;
use kuorum_store::storage::StorageError;

use super::increment::{self, Head};
use super::notes::Tip;
use super::origin::Origin;
use super::sealed::{self, EncryptedUpload};
use super::spool::Run;
use super::stream::{Sink, target_error};
use super::target::{Meta, Object, Stored, Target, TargetError, Upload};
use crate::encryption::FileKey;
use crate::snapshot::{self, Outgoing};

/// The beginning of `meta.format` for a full backup.
const SNAPSHOT_FORMAT: &str = "etcd-snapshot";
/// The size of the SHA-256 that ends a snapshot.
const HASH_BYTES: u64 = 32;

/// The reason why a backup was not taken. A later attempt may succeed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Failure {
    text: String,
    /// The earliest time for the next attempt, from now. 0 leaves it to the caller.
    pub(super) retry_ms: u32,
    /// Whether reading the spool failed.
    pub(super) is_of_spool: bool,
    /// Whether the target definitely has no valid backup, as opposed to an unknown outcome.
    pub(super) is_final: bool,
}

impl Failure {
    pub(super) fn new(text: impl Into<String>) -> Failure {
        Failure { text: text.into(), retry_ms: 0, is_of_spool: false, is_final: false }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl From<TargetError> for Failure {
    fn from(error: TargetError) -> Failure {
        match error {
            TargetError::Transient { text, retry_ms } => Failure { retry_ms, ..Failure::new(text) },
            TargetError::Permanent(text) => Failure { is_final: true, ..Failure::new(text) },
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        target_error(error).into()
    }
}

impl From<snapshot::Failure> for Failure {
    fn from(failure: snapshot::Failure) -> Failure {
        Failure::new(failure.to_string())
    }
}

impl From<StorageError> for Failure {
    fn from(error: StorageError) -> Failure {
        Failure::new(error.to_string())
    }
}

/// Writes one backup to a target, and records what happened.
pub(super) struct Writing<'a> {
    pub(super) target: &'a mut dyn Target,
    pub(super) cluster: u64,
    /// The age recipients that backups are encrypted to.
    pub(super) recipients: &'a [Recipient],
    /// Whether the upload has begun, so that the target may have a partial backup.
    pub(super) is_begun: bool,
    /// The file key of the backup, if it was encrypted.
    pub(super) key: Option<FileKey>,
    /// The backup that was written, as the target would list it.
    pub(super) written: Option<Object>,
    /// Gets the number of bytes written so far. Stops the backup by returning false.
    pub(super) goes_on: &'a dyn Fn(u64) -> bool,
}

impl Writing<'_> {
    /// Writes a full backup. It is the file that a client gets from `snapshot save`.
    pub(super) fn full(&mut self, backup: &Tip, origin: &Origin, outgoing: Outgoing) -> Result<Stored, Failure> {
        let meta = Meta {
            id: backup.id.clone(),
            base: None,
            revision: outgoing.revision.0,
            raft_index: backup.raft_index,
            cluster: self.cluster,
            size_hint_bytes: outgoing.file_bytes() + HASH_BYTES,
            format: format!("{SNAPSHOT_FORMAT}{origin}"),
        };
        self.write_backup(meta, |out| {
            let out = outgoing.write(out)?;
            let hash = out.hash();
            Ok(out.write_all(&hash)?)
        })
    }

    /// Writes an increment of a run of entries.
    pub(super) fn increment(
        &mut self,
        (base, backup): (&Tip, &Tip),
        (head, origin): (Head, &Origin),
        run: &Run,
    ) -> Result<Stored, Failure> {
        let meta = Meta {
            id: backup.id.clone(),
            base: Some(base.id.clone()),
            revision: run.end.revision.0,
            raft_index: backup.raft_index,
            cluster: self.cluster,
            size_hint_bytes: run.bytes(),
            format: format!("{}{origin}", increment::FORMAT),
        };
        self.write_backup(meta, |out| {
            increment::begin(out, head)?;
            let mut is_written = true;
            let visited = run.visit(&mut |bytes, _| out.write_all(bytes).inspect_err(|_| is_written = false));
            visited.map_err(|error| Failure { is_of_spool: is_written, ..Failure::from(error) })?;
            Ok(increment::end(out)?)
        })
    }

    /// Writes a small unencrypted marker next to a backup.
    pub(super) fn note(&mut self, id: String, about: &str, revision: i64, text: &str) -> Result<Stored, Failure> {
        let meta = Meta {
            id,
            base: Some(about.to_owned()),
            revision,
            raft_index: 0,
            cluster: self.cluster,
            size_hint_bytes: text.len() as u64,
            format: "json".to_owned(),
        };
        let upload = self.target.begin(&meta)?;
        let stored = write(upload, self.goes_on, |out| Ok(out.write_all(text.as_bytes())?))?;
        Ok(self.note_written(meta, stored))
    }

    fn write_backup(
        &mut self,
        mut meta: Meta,
        content: impl FnOnce(&mut Sink<'_>) -> Result<(), Failure>,
    ) -> Result<Stored, Failure> {
        if !self.recipients.is_empty() {
            meta.format.push_str(sealed::SUFFIX);
        }
        let upload = self.target.begin(&meta)?;
        self.is_begun = true;
        let (upload, key): (Box<dyn Upload + '_>, _) = if self.recipients.is_empty() {
            (upload, None)
        } else {
            let (encrypted, key) = EncryptedUpload::new(upload, self.recipients);
            (Box::new(encrypted), Some(key))
        };
        let stored = write(upload, self.goes_on, content)?;
        self.key = key;
        Ok(self.note_written(meta, stored))
    }

    fn note_written(&mut self, meta: Meta, stored: Stored) -> Stored {
        self.written = Some(Object { meta, bytes: stored.bytes, is_complete: true });
        stored
    }
}

fn write(
    upload: Box<dyn Upload + '_>,
    goes_on: &dyn Fn(u64) -> bool,
    content: impl FnOnce(&mut Sink<'_>) -> Result<(), Failure>,
) -> Result<Stored, Failure> {
    let mut sink = Sink::new(upload, goes_on);
    match content(&mut sink) {
        Ok(()) => Ok(sink.finish()?),
        Err(failure) => {
            sink.abort();
            Err(failure)
        }
    }
}
