//! Downloads backups from a target into a directory, from which a restore reads them.

use std::io::{self, Read};
use std::path::Path;

use kuorum_base::progress::Progress;
use kuorum_state::policy::backup::ExistingBackup;

use super::directory::DirectoryTarget;
use super::restore::{RestoreRequest, chain_to, inventory_of, total_bytes};
use super::stream::{DownloadReader, UploadWriter};
use super::target::{ListedObject, ObjectMeta, Target};
use super::writer::BackupError;
use crate::compression;
use crate::encryption::{self, DecryptionKeys};

/// How downloaded backups are stored.
#[derive(Clone, Copy)]
pub enum CopyForm<'a> {
    /// Byte for byte.
    Exact,
    /// Decrypted with these keys, and compressed. Such a copy takes about as much space as the store, and only serves a restore.
    Compressed(&'a DecryptionKeys),
}

/// Downloads the backups needed for a restore point into a directory. Returns their ids. The error is a message for the user.
pub fn fetch(
    target: &mut dyn Target,
    request: RestoreRequest,
    to: (&Path, CopyForm<'_>),
) -> Result<Vec<String>, String> {
    let objects = target.list().map_err(|error| error.to_string())?;
    let inventory = inventory_of(&objects, request.cluster);
    let chain = chain_to(&inventory, request)?;
    copy(target, &objects, &chain, to).map_err(|failure| failure.to_string())?;
    Ok(chain.iter().map(|backup| backup.id.clone()).collect())
}

/// Copies these backups into a directory. Reads no more than the listed size, so that a faulty target can't fill the disk.
pub(super) fn copy(
    target: &mut dyn Target,
    objects: &[ListedObject],
    backups: &[&ExistingBackup],
    (dir, form): (&Path, CopyForm<'_>),
) -> Result<(), BackupError> {
    let mut copies = DirectoryTarget::new(dir);
    let mut progress = Progress::new("downloading", total_bytes(backups.iter().copied()));
    for backup in backups {
        let object = objects.iter().find(|object| object.meta.id == backup.id);
        let ListedObject { meta, bytes, .. } =
            object.ok_or_else(|| BackupError::new(format!("backup {} is gone", backup.id)))?;
        let download = DownloadReader::new(target.open(&backup.id)?);
        let mut source = ListedDownload { download, listed_bytes: *bytes, read_bytes: 0, progress: &mut progress };
        // The size of a compressed copy is not known yet.
        let size_hint_bytes = if matches!(form, CopyForm::Exact) { *bytes } else { 0 };
        let mut sink = UploadWriter::new(copies.begin(&ObjectMeta { size_hint_bytes, ..meta.clone() })?, &|_| true);
        let copied = match form {
            CopyForm::Exact => io::copy(&mut source, &mut sink).map(drop),
            CopyForm::Compressed(keys) => encryption::plaintext_of(source, keys)
                .and_then(|mut plaintext| compression::compress(&mut plaintext, &mut sink)),
        };
        if let Err(error) = copied {
            sink.abort();
            return Err(BackupError::new(format!("backup {}: {error}", backup.id)));
        }
        sink.finish()?;
    }
    Ok(())
}

/// A download that fails unless it has its listed size.
pub(super) struct ListedDownload<'a, 'b> {
    pub(super) download: DownloadReader<'a>,
    pub(super) listed_bytes: u64,
    pub(super) read_bytes: u64,
    pub(super) progress: &'b mut Progress,
}

impl Read for ListedDownload<'_, '_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let length = self.download.read(out)?;
        self.read_bytes += length as u64;
        self.progress.add(length as u64);
        let has_ended = length == 0 && !out.is_empty();
        if self.read_bytes > self.listed_bytes || (has_ended && self.read_bytes < self.listed_bytes) {
            return Err(io::Error::other(format!("it does not have its listed size of {} bytes", self.listed_bytes)));
        }
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use kuorum_policy::backup_id::BackupKind;

    use super::super::restore::complete_backups;
    use super::super::restore::tests::{name, object};
    use super::super::target::{Download, TargetError, Upload};
    use super::*;

    /// A target that returns these bytes, whatever its listing says.
    struct LyingTarget(&'static [u8]);

    impl Target for LyingTarget {
        fn begin(&mut self, _: &ObjectMeta) -> Result<Box<dyn Upload + '_>, TargetError> {
            unreachable!("nothing is written there")
        }

        fn list(&mut self) -> Result<Vec<ListedObject>, TargetError> {
            unreachable!("the list is known")
        }

        fn open(&mut self, _: &str) -> Result<Box<dyn Download + '_>, TargetError> {
            Ok(Box::new(self.0))
        }

        fn remove(&mut self, _: &str) -> Result<(), TargetError> {
            unreachable!("nothing is removed")
        }
    }

    #[test]
    fn no_more_is_copied_than_the_list_names() {
        let id = name(10, 100, BackupKind::Full);
        let objects = [object(&id, None)];
        let complete_backups = complete_backups(&objects, None);
        for (bytes, is_fine) in [(&b""[..], false), (b"1", true), (b"12", false), (&[7; 1 << 20], false)] {
            let dir = tempfile::tempdir().unwrap();
            let copied =
                copy(&mut LyingTarget(bytes), &objects, &[&complete_backups[0]], (dir.path(), CopyForm::Exact));
            assert_eq!(copied.is_ok(), is_fine, "{} bytes: {copied:?}", bytes.len());
            assert_eq!(DirectoryTarget::new(dir.path()).list().unwrap().len(), usize::from(is_fine));
        }
    }
}
