//! Writes full backups, increments, tail segments and markers to a target.

pub(crate) mod snapshot;

use std::cell::Cell;
use std::fmt;
use std::io::{self, Write as _};

use kuorum_base::copy::{CopyKind, RunningCopy};
use kuorum_config::age::Recipient;
use kuorum_snapshot::SnapshotError;
use kuorum_snapshot::encryption::FileKey;
use kuorum_snapshot::sha256::Sha256;
use kuorum_store::storage::StorageError;

use self::snapshot::Snapshot;
use crate::encrypted::EncryptedUpload;
use crate::format::Keys;
use crate::history::names::MemberNames;
use crate::history::origin::BackupOrigin;
use crate::increment::{self, IncrementHeader};
use crate::marker::Marker;
use crate::spool::{SpoolRun, SpoolSlice};
use crate::state::BackupRef;
use crate::stream::{MemoryUpload, UploadWriter};
use crate::target::{ListedObject, ObjectMeta, Target, TargetError, Upload, UploadReceipt};

/// The beginning of `meta.format` for a full backup.
const SNAPSHOT_FORMAT: &str = "etcd-snapshot";
/// The size of the SHA-256 that ends a snapshot.
const HASH_BYTES: u64 = 32;

/// The reason why a backup was not taken. A later attempt may succeed.
#[derive(Debug)]
pub enum BackupError {
    /// A call to the target failed.
    Target(TargetError),
    /// The spool can't be read, so it can't serve an increment.
    Spool(io::Error),
    /// Other I/O on this member failed.
    Io(io::Error),
    /// The store can't be read.
    Storage(StorageError),
    /// The snapshot for a full backup can't be prepared or written.
    Snapshot(SnapshotError),
    /// A Raft snapshot replaced the store while a full backup was reading it.
    StoreReplaced(SnapshotError),
    /// A cause that callers only report. The text is for people.
    Other(String),
}

impl BackupError {
    /// Makes an error that callers only report.
    pub fn new(text: impl Into<String>) -> Self {
        Self::Other(text.into())
    }

    /// Returns the delay that the target asks for before the next attempt. 0 leaves the delay to the caller.
    pub(crate) fn retry_ms(&self) -> u32 {
        if let Self::Target(TargetError::Transient { retry_ms, .. }) = self { *retry_ms } else { 0 }
    }

    /// Returns true if the target refused the call for good. After other errors, the outcome of an upload is unknown.
    pub(crate) fn is_permanent(&self) -> bool {
        matches!(self, Self::Target(TargetError::Permanent(_)))
    }
}

impl fmt::Display for BackupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Self::Target(error) => error.to_string(),
            Self::Spool(error) | Self::Io(error) => error.to_string(),
            Self::Storage(error) => error.to_string(),
            Self::Snapshot(error) => error.to_string(),
            Self::StoreReplaced(error) => format!("a Raft snapshot has replaced the store during the backup: {error}"),
            Self::Other(text) => text.clone(),
        };
        f.write_str(&kuorum_base::files::pinned::with_names(&text))
    }
}

impl From<TargetError> for BackupError {
    fn from(error: TargetError) -> Self {
        Self::Target(error)
    }
}

impl From<io::Error> for BackupError {
    fn from(error: io::Error) -> Self {
        // Uploads and downloads are streams, which wrap the target's errors in I/O errors.
        match error.downcast::<TargetError>() {
            Ok(error) => Self::Target(error),
            Err(error) => Self::Io(error),
        }
    }
}

impl From<SnapshotError> for BackupError {
    fn from(error: SnapshotError) -> Self {
        Self::Snapshot(error)
    }
}

impl From<StorageError> for BackupError {
    fn from(error: StorageError) -> Self {
        Self::Storage(error)
    }
}

/// Writes one backup to a target, and records what happened.
pub(crate) struct BackupWriter<'a> {
    target: &'a mut dyn Target,
    cluster: u64,
    /// The age recipients that backups are encrypted to.
    recipients: &'a [Recipient],
    pub(crate) record: UploadRecord,
    /// The names of the cluster's members. Full backups and markers carry them.
    pub(crate) names: MemberNames,
    /// Called for each chunk. Stops the backup by returning false.
    on_progress: &'a dyn Fn() -> bool,
}

/// The facts of an upload, even of a failed one.
#[derive(Default)]
pub(crate) struct UploadRecord {
    /// True if the upload has begun, so that the target may have a partial backup.
    pub(crate) has_begun: bool,
    /// The file key of the backup, if it was encrypted.
    pub(crate) key: Option<FileKey>,
    /// The hash of the backup that was written, as the target stores it.
    pub(crate) sha256: Option<[u8; 32]>,
    /// The backup that was written, as the target would list it.
    pub(crate) written: Option<ListedObject>,
}

/// An upload that remembers the SHA-256 with which it is finished.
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

    /// Writes `backup`, an increment on top of `base` that holds the entries of `run`.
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
            size_hint_bytes: run.bytes().map_err(BackupError::Spool)?,
            format: format!("{}{origin}", increment::FORMAT),
        };
        self.write_backup(meta, Some(CopyKind::Increment), |out| {
            increment::write_header(out, header)?;
            copy_entries(run, out)?;
            Ok(increment::write_trailer(out)?)
        })
    }

    /// Writes a tail segment that holds the entries of `slice`. A segment has the format of an increment.
    pub(crate) fn segment(&mut self, mut meta: ObjectMeta, slice: &SpoolSlice) -> Result<UploadReceipt, BackupError> {
        let header = IncrementHeader { cluster: self.cluster, member_hash: None };
        if self.recipients.is_empty() {
            return self.write_backup(meta, None, |out| write_segment_content(out, header, slice));
        }

        // A segment is small, so it is encrypted in memory first. Its metadata can then carry the hash of the
        // ciphertext, which lets a member check the segment without a key.
        let mut ciphertext = Vec::new();
        let (upload, _) = EncryptedUpload::new(Box::new(MemoryUpload(&mut ciphertext)), self.recipients);
        write_or_abort(Box::new(upload), &|_| true, |out| write_segment_content(out, header, slice))?;

        let mut hash = Sha256::default();
        hash.update(&ciphertext);
        meta.format += &crate::format::hash_part(&kuorum_base::hex(&hash.get()));
        meta.format += &Keys::of_recipients(self.recipients).suffix();

        let upload = self.target.begin(&meta)?;
        write_or_abort(upload, &|_| (self.on_progress)(), |out| Ok(out.write_all(&ciphertext)?))
    }

    /// Writes a marker, which is never encrypted. `text` is JSON, for people.
    pub(crate) fn marker(&mut self, marker: &Marker, text: &str) -> Result<(), BackupError> {
        let hash_part = marker.sha256.as_deref().map(crate::format::hash_part).unwrap_or_default();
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
        let receipt = write_or_abort(upload, &|_| (self.on_progress)(), |out| Ok(out.write_all(text.as_bytes())?))?;
        self.record_written(meta, &receipt);
        Ok(())
    }

    /// Uploads what `content` writes, encrypted if there are recipients, and fills in `self.record`. With a
    /// `copy_kind`, operators see the progress of the upload.
    fn write_backup(
        &mut self,
        mut meta: ObjectMeta,
        copy_kind: Option<CopyKind>,
        content: impl FnOnce(&mut UploadWriter<'_>) -> Result<(), BackupError>,
    ) -> Result<UploadReceipt, BackupError> {
        meta.format += &Keys::of_recipients(self.recipients).suffix();
        let copy = copy_kind.map(|kind| RunningCopy::begin(kind, meta.size_hint_bytes));

        // The hash is taken after encryption, so it covers the bytes that the target stores.
        let sha256 = Cell::new([0; 32]);
        let hashed = HashedUpload { upload: self.target.begin(&meta)?, sha256: &sha256 };
        self.record.has_begun = true;

        let mut upload: Box<dyn Upload + '_> = Box::new(hashed);
        let mut file_key = None;
        if !self.recipients.is_empty() {
            let (encrypted, key) = EncryptedUpload::new(upload, self.recipients);
            upload = Box::new(encrypted);
            file_key = Some(key);
        }

        let receipt = write_or_abort(
            upload,
            &|bytes| {
                if let Some(copy) = &copy {
                    copy.set(bytes);
                }
                (self.on_progress)()
            },
            content,
        )?;

        self.record.key = file_key;
        self.record.sha256 = Some(sha256.get());
        self.record_written(meta, &receipt);
        Ok(receipt)
    }

    fn record_written(&mut self, meta: ObjectMeta, receipt: &UploadReceipt) {
        self.record.written = Some(ListedObject { meta, bytes: receipt.bytes, is_complete: true });
    }
}

/// Copies the entries of `run` to the upload. An error says whether the spool or the upload failed.
fn copy_entries(run: &SpoolRun, out: &mut UploadWriter<'_>) -> Result<(), BackupError> {
    let mut upload_failed = false;
    let copied = run.visit(&mut |bytes, _| {
        let written = out.write_all(bytes);
        upload_failed |= written.is_err();
        written
    });

    match copied {
        Ok(_) => Ok(()),
        Err(error) if upload_failed => Err(error.into()),
        Err(error) => Err(BackupError::Spool(error)),
    }
}

fn write_segment_content(
    out: &mut UploadWriter<'_>,
    header: IncrementHeader,
    slice: &SpoolSlice,
) -> Result<(), BackupError> {
    increment::write_header(out, header)?;
    slice.copy_to(out)?;
    Ok(increment::write_trailer(out)?)
}

/// Runs `content` to fill the upload, and then finishes the upload. Aborts the upload if `content` fails.
fn write_or_abort(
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
