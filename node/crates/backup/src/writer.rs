//! Writes backups to a target.

pub(crate) mod snapshot;

use std::cell::Cell;
use std::fmt;
use std::io::{self, Write as _};

use kuorum_base::copy::{CopyKind, RunningCopy};
use kuorum_config::age::Recipient;
use kuorum_snapshot::encryption::FileKey;
use kuorum_snapshot::sha256::Sha256;
use kuorum_store::storage::StorageError;

use self::snapshot::Snapshot;
use crate::encrypted::{self, EncryptedUpload, Keys};
use crate::history::names::MemberNames;
use crate::history::origin::BackupOrigin;
use crate::increment::{self, IncrementHeader};
use crate::marker::Marker;
use crate::spool::{SpoolRun, SpoolSlice};
use crate::state::BackupRef;
use crate::stream::{MemoryUpload, UploadWriter, target_error};
use crate::target::{ListedObject, ObjectMeta, Target, TargetError, Upload, UploadReceipt};

/// The beginning of `meta.format` for a full backup.
const SNAPSHOT_FORMAT: &str = "etcd-snapshot";
/// The size of the SHA-256 that ends a snapshot.
const HASH_BYTES: u64 = 32;

/// The reason why a backup was not taken. A later attempt may succeed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupError {
    text: String,
    /// The earliest time for the next attempt, from now. 0 leaves it to the caller.
    pub(crate) retry_ms: u32,
    /// Whether reading the spool failed.
    pub(crate) is_spool_error: bool,
    /// Whether the target definitely has no valid backup, as opposed to an unknown outcome.
    pub(crate) is_permanent: bool,
}

impl BackupError {
    pub fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), retry_ms: 0, is_spool_error: false, is_permanent: false }
    }
}

impl fmt::Display for BackupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&kuorum_base::files::pinned::with_names(&self.text))
    }
}

impl From<TargetError> for BackupError {
    fn from(error: TargetError) -> Self {
        match error {
            TargetError::Transient { text, retry_ms } => Self { retry_ms, ..Self::new(text) },
            TargetError::Permanent(text) => Self { is_permanent: true, ..Self::new(text) },
        }
    }
}

impl From<io::Error> for BackupError {
    fn from(error: io::Error) -> Self {
        target_error(error).into()
    }
}

impl From<kuorum_snapshot::SnapshotError> for BackupError {
    fn from(failure: kuorum_snapshot::SnapshotError) -> Self {
        Self::new(failure.to_string())
    }
}

impl From<StorageError> for BackupError {
    fn from(error: StorageError) -> Self {
        Self::new(error.to_string())
    }
}

/// Writes one backup to a target, and records what happened.
pub(crate) struct BackupWriter<'a> {
    target: &'a mut dyn Target,
    cluster: u64,
    /// The age recipients that backups are encrypted to.
    recipients: &'a [Recipient],
    pub(crate) record: UploadRecord,
    /// Full backups and markers have them.
    pub(crate) names: MemberNames,
    /// Called for each chunk. Stops the backup by returning false.
    on_progress: &'a dyn Fn() -> bool,
}

/// The facts of an upload, also of one that has failed.
#[derive(Default)]
pub(crate) struct UploadRecord {
    /// Whether the upload has begun, so that the target may have a partial backup.
    pub(crate) has_begun: bool,
    /// The file key of the backup, if it was encrypted.
    pub(crate) key: Option<FileKey>,
    /// The hash of the backup that was written, as the target stores it.
    pub(crate) sha256: Option<[u8; 32]>,
    /// The backup that was written, as the target would list it.
    pub(crate) written: Option<ListedObject>,
}

/// Notes the hash that an upload is finished with.
struct HashedUpload<'a> {
    upload: Box<dyn Upload + 'a>,
    sha256: &'a Cell<[u8; 32]>,
}

impl Upload for HashedUpload<'_> {
    fn write(&mut self, chunk: &[u8]) -> Result<(), TargetError> {
        self.upload.write(chunk)
    }

    fn finish(self: Box<Self>, sha256: [u8; 32]) -> Result<UploadReceipt, TargetError> {
        self.sha256.set(sha256);
        self.upload.finish(sha256)
    }

    fn abort(self: Box<Self>) {
        self.upload.abort();
    }
}

impl<'a> BackupWriter<'a> {
    pub(crate) fn new(
        target: &'a mut dyn Target,
        cluster: u64,
        recipients: &'a [Recipient],
        on_progress: &'a dyn Fn() -> bool,
    ) -> Self {
        Self {
            target,
            cluster,
            recipients,
            record: UploadRecord::default(),
            names: MemberNames::default(),
            on_progress,
        }
    }

    /// Writes a full backup. It is the file that a client gets from `snapshot save`.
    pub(crate) fn full(
        &mut self,
        backup: &BackupRef,
        origin: &BackupOrigin,
        snapshot: Box<dyn Snapshot>,
    ) -> Result<UploadReceipt, BackupError> {
        let mut meta = ObjectMeta {
            id: backup.id.clone(),
            base: None,
            revision: snapshot.revision().0,
            raft_index: backup.raft_index,
            cluster: self.cluster,
            size_hint_bytes: snapshot.file_bytes() + HASH_BYTES,
            format: format!("{SNAPSHOT_FORMAT}{origin}"),
        };
        self.names.append_to(&mut meta, &Keys::of_recipients(self.recipients).suffix());
        self.write_backup(meta, Some(CopyKind::FullBackup), |out| {
            snapshot.write(out)?;
            let hash = out.hash();
            Ok(out.write_all(&hash)?)
        })
    }

    /// Writes an increment of a run of entries.
    pub(crate) fn increment(
        &mut self,
        (base, backup): (&BackupRef, &BackupRef),
        (header, origin): (IncrementHeader, &BackupOrigin),
        run: &SpoolRun,
    ) -> Result<UploadReceipt, BackupError> {
        let meta = ObjectMeta {
            id: backup.id.clone(),
            base: Some(base.id.clone()),
            revision: run.end.revision.0,
            raft_index: backup.raft_index,
            cluster: self.cluster,
            size_hint_bytes: run.bytes().map_err(|error| BackupError { is_spool_error: true, ..error.into() })?,
            format: format!("{}{origin}", increment::FORMAT),
        };
        self.write_backup(meta, Some(CopyKind::Increment), |out| {
            increment::write_header(out, header)?;
            let mut is_written = true;
            let visited = run.visit(&mut |bytes, _| out.write_all(bytes).inspect_err(|_| is_written = false));
            visited.map_err(|error| BackupError { is_spool_error: is_written, ..BackupError::from(error) })?;
            Ok(increment::write_trailer(out)?)
        })
    }

    /// Writes a piece of the tail, in the format of an increment.
    pub(crate) fn segment(&mut self, mut meta: ObjectMeta, slice: &SpoolSlice) -> Result<UploadReceipt, BackupError> {
        let header = IncrementHeader { cluster: self.cluster, member_hash: None };
        let content = |out: &mut UploadWriter<'_>| {
            increment::write_header(out, header)?;
            slice.copy_to(out)?;
            Ok(increment::write_trailer(out)?)
        };
        if self.recipients.is_empty() {
            return self.write_backup(meta, None, content);
        }

        // A piece is small. It is encrypted first, so that its format can have the hash that checks it without a key.
        let mut ciphertext = Vec::new();
        let (upload, _) = EncryptedUpload::new(Box::new(MemoryUpload(&mut ciphertext)), self.recipients);
        write(Box::new(upload), &|_| true, content)?;
        let mut hash = Sha256::default();
        hash.update(&ciphertext);
        meta.format += &encrypted::hash_part(&kuorum_base::hex(&hash.get()));
        meta.format += &Keys::of_recipients(self.recipients).suffix();
        write(self.target.begin(&meta)?, &|_| (self.on_progress)(), |out| Ok(out.write_all(&ciphertext)?))
    }

    /// Writes a marker, which is never encrypted. `text` is JSON, for people.
    pub(crate) fn marker(&mut self, marker: &Marker, text: &str) -> Result<(), BackupError> {
        let hash_part = marker.sha256.as_deref().map(encrypted::hash_part).unwrap_or_default();
        let successor = marker.successor.map(|end| end.to_string()).unwrap_or_default();
        let mut meta = ObjectMeta {
            id: marker.id.to_string(),
            base: Some(marker.base.clone()),
            revision: marker.id.revision.0,
            raft_index: 0,
            cluster: self.cluster,
            size_hint_bytes: text.len() as u64,
            format: format!("json{hash_part}{successor}"),
        };
        self.names.append_to(&mut meta, "");
        let upload = self.target.begin(&meta)?;
        let receipt = write(upload, &|_| (self.on_progress)(), |out| Ok(out.write_all(text.as_bytes())?))?;
        self.record_written(meta, &receipt);
        Ok(())
    }

    /// With a `kind`, operators see its progress.
    fn write_backup(
        &mut self,
        mut meta: ObjectMeta,
        kind: Option<CopyKind>,
        content: impl FnOnce(&mut UploadWriter<'_>) -> Result<(), BackupError>,
    ) -> Result<UploadReceipt, BackupError> {
        meta.format += &Keys::of_recipients(self.recipients).suffix();
        let copy = kind.map(|kind| RunningCopy::begin(kind, meta.size_hint_bytes));
        let on_progress = |bytes| {
            copy.iter().for_each(|copy| copy.set(bytes));
            (self.on_progress)()
        };
        let sha256 = Cell::new([0; 32]);
        let upload = Box::new(HashedUpload { upload: self.target.begin(&meta)?, sha256: &sha256 });
        self.record.has_begun = true;
        let (upload, key): (Box<dyn Upload + '_>, _) = if self.recipients.is_empty() {
            (upload, None)
        } else {
            let (encrypted, key) = EncryptedUpload::new(upload, self.recipients);
            (Box::new(encrypted), Some(key))
        };
        let receipt = write(upload, &on_progress, content)?;
        self.record.key = key;
        self.record.sha256 = Some(sha256.get());
        self.record_written(meta, &receipt);
        Ok(receipt)
    }

    fn record_written(&mut self, meta: ObjectMeta, receipt: &UploadReceipt) {
        self.record.written = Some(ListedObject { meta, bytes: receipt.bytes, is_complete: true });
    }
}

fn write(
    upload: Box<dyn Upload + '_>,
    on_progress: &dyn Fn(u64) -> bool,
    content: impl FnOnce(&mut UploadWriter<'_>) -> Result<(), BackupError>,
) -> Result<UploadReceipt, BackupError> {
    let mut sink = UploadWriter::new(upload, on_progress);
    match content(&mut sink) {
        Ok(()) => Ok(sink.finish()?),
        Err(failure) => {
            sink.abort();
            Err(failure)
        }
    }
}
