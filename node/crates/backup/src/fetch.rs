//! Downloads backups from a target into a directory, from which a restore reads them.
//!
//! A chain may have thousands of small backups, and each costs a round trip. So several are downloaded at once, while
//! the full backup still runs. A member's backup thread is throttled, and downloads one after the other.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use kuorum_base::clock::throttle;
use kuorum_base::files::disk_reserve;
use kuorum_base::files::unsynced::WriteBehind;
use kuorum_base::parallel::Threads;
use kuorum_base::progress::Progress;
use kuorum_snapshot::compression;
use kuorum_snapshot::encryption::{self, DecryptionKeys};
use kuorum_snapshot::fault::{Fault, FaultKind};
use kuorum_state::policy::backup::{ExistingBackup, chain};
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::content_check::TrailingHash;
use crate::decision::reading::{RestoreRequest, Unreadable};
use crate::directory::DirectoryTarget;
use crate::restore::{complete_backups, inventory_in, route_in, total_bytes, warn_of_others};
use crate::stream::{DownloadReader, UploadWriter};
use crate::target::{self, ListedObject, ObjectMeta, Target, TargetError};

/// The most downloads at a time. They wait for the network, so the number of cores does not matter. Each has a plugin
/// instance.
const DOWNLOADS_MAX: usize = 8;
/// The longest file name on common file systems.
const NAME_BYTES_MAX: usize = 255;
/// The characters that a format can't have in a file name of [`crate::blobs`].
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%').add(b'/').add(b'@');
/// The bytes of a temporary copy between two checks of the free space.
const CHUNK_BYTES: usize = 256 << 10;

/// How downloaded backups are stored.
#[derive(Clone, Copy)]
pub(crate) enum CopyForm<'a> {
    /// Byte for byte.
    Exact,
    /// Decrypted with these keys, and compressed. Such a copy takes about as much space as the store, and only serves a
    /// restore. It is not durable.
    Compressed(&'a DecryptionKeys),
    /// Decrypted with these keys, checked against their SHA-256, and not stored.
    Discarded(&'a DecryptionKeys),
}

/// Why one object was not downloaded.
enum DownloadError {
    /// The target refuses it, or it is corrupt, or no key opens it. Others may do.
    Unreadable(Fault),
    Other(Fault),
}

/// Copies the backups for a restore point into a directory, byte for byte. Returns their ids. The error is a message
/// for the user.
pub fn fetch(target: &mut dyn Target, request: RestoreRequest, dir: &Path) -> Result<Vec<String>, String> {
    let objects = target.list().map_err(|error| error.to_string())?;
    let inventory = inventory_in(target, &objects, request.cluster);
    let route = route_in(&inventory, request).map_err(|refusal| refusal.text)?;
    warn_of_others(&inventory, &route, request.flag_style);
    // An increment of another chain would count as broken without its bases.
    let listed = complete_backups(&objects, None);
    let mut wanted: BTreeMap<&str, &ExistingBackup> = BTreeMap::new();
    for backup in route.chain.iter().rev() {
        if wanted.insert(&backup.id, backup).is_none() {
            wanted.extend(chain(&listed, &backup.id).into_iter().flatten().map(|base| (base.id.as_str(), base)));
        }
    }
    let wanted = Vec::from_iter(wanted.into_values().cloned());
    copy(target, &objects, &wanted, dir, CopyForm::Exact).map_err(|failure| failure.to_string())?;
    Ok(wanted.into_iter().map(|backup| backup.id).collect())
}

/// Like [`copy_readable`], and fails if an object can't be read.
pub(crate) fn copy(
    target: &mut dyn Target,
    objects: &[ListedObject],
    backups: &[ExistingBackup],
    dir: &Path,
    form: CopyForm<'_>,
) -> Result<(), Fault> {
    match copy_readable(target, objects, backups, dir, form)?.into_iter().next() {
        Some(Unreadable { backup, reason }) => Err(reason.in_backup(&backup.id)),
        None => Ok(()),
    }
}

/// Copies backups into a directory, and returns those that can't be read. Reads no more than the listed sizes, so that
/// a faulty target can't fill the disk. `objects` is the target's listing.
pub(crate) fn copy_readable(
    target: &mut dyn Target,
    objects: &[ListedObject],
    backups: &[ExistingBackup],
    dir: &Path,
    form: CopyForm<'_>,
) -> Result<Vec<Unreadable>, Fault> {
    if backups.is_empty() {
        return Ok(Vec::new());
    }
    let find = |backup: &ExistingBackup| {
        target::find(objects, &backup.id).ok_or_else(|| Fault::could_not_check(format!("backup {} is gone", backup.id)))
    };
    let mut wanted = backups.iter().map(find).collect::<Result<Vec<_>, _>>()?;
    // A running cluster soon removes the pieces at the end of the chain, so they go first.
    wanted.reverse();
    let more = Threads::up_to(DOWNLOADS_MAX.min(wanted.len())).count() - 1;
    let mut others: Vec<_> = std::iter::from_fn(|| target.another()).take(more).collect();
    if !others.is_empty() {
        // The full backup takes longest, and runs beside them.
        wanted.rotate_right(1);
    }
    let threads = Threads::up_to(others.len() + 1);
    let mut idle: Vec<&mut dyn Target> = vec![target];
    for other in &mut others {
        idle.push(&mut **other);
    }
    // A lock, since any thread takes any handle. There is one for each thread.
    let idle = Mutex::new(idle);
    let progress = Mutex::new(Progress::new("downloading", total_bytes(backups)));
    let copies = Copies { dir, form, progress, has_failed: AtomicBool::new(false) };
    let download = |object: &&ListedObject| {
        let target = idle.lock().pop().expect("each thread has a handle");
        let copied = copies.download(target, object);
        idle.lock().push(target);
        match copied {
            Ok(()) => Ok(None),
            Err(DownloadError::Unreadable(reason)) => Ok(Some((object.meta.id.clone(), reason))),
            // The first such failure breaks off the other downloads, and is the one to report.
            Err(DownloadError::Other(_)) if copies.has_failed.swap(true, Ordering::Relaxed) => Ok(None),
            Err(DownloadError::Other(failure)) => Err(failure.in_backup(&object.meta.id)),
        }
    };
    let mut reasons: BTreeMap<String, Fault> =
        threads.map("download", &wanted, download)?.into_iter().flatten().collect();
    let unreadable =
        |backup: &ExistingBackup| Some(Unreadable { reason: reasons.remove(&backup.id)?, backup: backup.clone() });
    Ok(backups.iter().filter_map(unreadable).collect())
}

impl DownloadError {
    fn of_target(error: TargetError) -> Self {
        match error {
            TargetError::Permanent(reason) => Self::Unreadable(Fault::could_not_check(reason)),
            transient @ TargetError::Transient { .. } => Self::Other(Fault::could_not_check(transient)),
        }
    }

    /// The error may come from either end of the copy.
    fn of_copy(error: io::Error) -> Self {
        let error = match error.downcast() {
            Ok(of_target) => return Self::of_target(of_target),
            Err(error) => error,
        };
        let fault = Fault::of_read(&error);
        if fault.kind == FaultKind::CouldNotCheck || encryption::needs_keys(&error) {
            return Self::Other(fault);
        }
        Self::Unreadable(fault)
    }
}

/// The destination of all downloads.
struct Copies<'a> {
    dir: &'a Path,
    form: CopyForm<'a>,
    // A lock, since all threads report to one bar.
    progress: Mutex<Progress>,
    has_failed: AtomicBool,
}

impl Copies<'_> {
    fn download(&self, target: &mut dyn Target, object: &ListedObject) -> Result<(), DownloadError> {
        let ListedObject { meta, bytes, .. } = object;
        let download = DownloadReader::new(target.open(&meta.id).map_err(DownloadError::of_target)?);
        let mut source = ListedDownload { download, listed_bytes: *bytes, read_bytes: 0, copies: self };
        let keys = match self.form {
            CopyForm::Exact => None,
            CopyForm::Compressed(keys) => Some(keys),
            CopyForm::Discarded(keys) => return check_plaintext(source, keys),
        };
        let mut write = |sink: &mut dyn Write| match keys {
            None => io::copy(&mut source, sink).map(drop),
            Some(keys) => compression::compress(&mut encryption::plaintext_of(&mut source, keys)?, sink),
        };
        let is_exact = keys.is_none();
        if let Some(name) = file_name(meta).filter(|_| !is_exact) {
            return write_temporary(self.dir, &name, &mut write).map_err(DownloadError::of_copy);
        }
        // The size of a compressed copy is not known yet.
        let meta = ObjectMeta { size_hint_bytes: if is_exact { *bytes } else { 0 }, ..meta.clone() };
        let mut directory = DirectoryTarget::new(self.dir);
        let mut sink = UploadWriter::new(
            directory.begin(&meta).map_err(|error| DownloadError::Other(Fault::could_not_check(error)))?,
            &|_| true,
        );
        if let Err(error) = write(&mut sink) {
            sink.abort();
            return Err(DownloadError::of_copy(error));
        }
        sink.finish().map(drop).map_err(|error| DownloadError::Other(Fault::could_not_check(error)))
    }
}

fn check_plaintext(source: impl Read, keys: &DecryptionKeys) -> Result<(), DownloadError> {
    let mut hash = TrailingHash::default();
    let read = encryption::plaintext_of(source, keys).and_then(|mut plaintext| io::copy(&mut plaintext, &mut hash));
    match read {
        Ok(_) => hash.check().map_err(|reason| DownloadError::Unreadable(Fault::corrupt(reason))),
        // Other backups may need no key.
        Err(error) if encryption::is_key_missing(&error) => Err(DownloadError::Unreadable(Fault::of_read(&error))),
        Err(error) => Err(DownloadError::of_copy(error)),
    }
}

/// The name of a backup in the layout of [`crate::blobs`], which needs only one file and no sync. `None` if it is too
/// long.
fn file_name(meta: &ObjectMeta) -> Option<String> {
    let ObjectMeta { id, base, revision, raft_index, cluster, format, .. } = meta;
    let format = utf8_percent_encode(format, ESCAPED);
    let base = base.as_deref().unwrap_or_default();
    Some(format!("{id}@{revision}@{raft_index}@{cluster:x}@{format}@{base}"))
        .filter(|name| name.len() <= NAME_BYTES_MAX)
}

/// Writes a new file that need not outlast this process. Removes it after an error.
fn write_temporary(dir: &Path, name: &str, write: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
    let path = dir.join(name);
    // Other users must not read the file, since it holds keys and values.
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path).map_err(in_dir(dir))?;
    let unsynced = throttle::is_enabled().then(WriteBehind::default);
    // Best effort: the directory is temporary too.
    write(&mut TemporaryCopy { dir, file, unsynced }).inspect_err(|_| drop(fs::remove_file(&path)))
}

struct TemporaryCopy<'a> {
    dir: &'a Path,
    file: File,
    /// Only a member syncs, to keep the write-back from stalling its WAL.
    unsynced: Option<WriteBehind>,
}

impl Write for TemporaryCopy<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        disk_reserve::check(self.dir, chunk.len() as u64).map_err(in_dir(self.dir))?;
        let written = self.file.write_all(chunk).and_then(|()| {
            self.unsynced.as_mut().map_or(Ok(()), |unsynced| unsynced.add(chunk.len() as u64, &self.file))
        });
        throttle::pause_if_due();
        written.map(|()| chunk.len()).map_err(in_dir(self.dir))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn in_dir(dir: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", dir.display()))
}

/// A download that fails unless it has its listed size.
struct ListedDownload<'a, 'b> {
    download: DownloadReader<'a>,
    listed_bytes: u64,
    read_bytes: u64,
    copies: &'b Copies<'b>,
}

impl Read for ListedDownload<'_, '_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.copies.has_failed.load(Ordering::Relaxed) {
            return Err(io::Error::other("another download has failed"));
        }
        let length = self.download.read(out)?;
        self.read_bytes += length as u64;
        self.copies.progress.lock().add(length as u64);
        let has_ended = length == 0 && !out.is_empty();
        if self.read_bytes > self.listed_bytes || (has_ended && self.read_bytes < self.listed_bytes) {
            let text = format!("it does not have its listed size of {} bytes", self.listed_bytes);
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::sync::{Arc, Barrier};

    use kuorum_policy::backup_id::BackupKind;
    use kuorum_snapshot::encryption::Plaintext;

    use super::*;
    use crate::restore::tests::{name, object};
    use crate::target::{Download, Upload};

    type Content = dyn Fn(&str) -> Result<&'static [u8], TargetError> + Send + Sync;

    /// A target that returns the bytes that a function gives for an id, whatever its listing says.
    #[derive(Clone)]
    struct ScriptedTarget(Arc<Content>);

    impl Download for &[u8] {
        fn read(&mut self, max: usize) -> Result<Vec<u8>, TargetError> {
            let (chunk, rest) = self.split_at(max.min(self.len()));
            *self = rest;
            Ok(chunk.to_vec())
        }
    }

    impl Target for ScriptedTarget {
        fn begin(&mut self, _: &ObjectMeta) -> Result<Box<dyn Upload + '_>, TargetError> {
            unreachable!("nothing is written there")
        }

        fn list(&mut self) -> Result<Vec<ListedObject>, TargetError> {
            unreachable!("the list is known")
        }

        fn open(&mut self, id: &str) -> Result<Box<dyn Download + '_>, TargetError> {
            Ok(Box::new(self.0(id)?))
        }

        fn remove(&mut self, _: &str) -> Result<(), TargetError> {
            unreachable!("nothing is removed")
        }

        fn another(&self) -> Option<Box<dyn Target>> {
            Some(Box::new(self.clone()))
        }
    }

    /// A full backup and its increments, each of one byte.
    fn chain(length: u64) -> Vec<ListedObject> {
        let id = |number| name(10 + number, 100, if number == 0 { BackupKind::Full } else { BackupKind::Increment });
        (0..length).map(|number| object(&id(number), number.checked_sub(1).map(id).as_deref())).collect()
    }

    fn check(objects: &[ListedObject], dir: &Path, form: CopyForm<'_>, content: Arc<Content>) -> Result<(), Fault> {
        let backups = complete_backups(objects, None);
        copy(&mut ScriptedTarget(content), objects, &backups, dir, form)
    }

    #[test]
    fn no_more_is_copied_than_the_list_names() {
        let keys = DecryptionKeys::default();
        for (bytes, is_fine) in [(&b""[..], false), (b"1", true), (b"12", false), (&[7; 1 << 20], false)] {
            for form in [CopyForm::Exact, CopyForm::Compressed(&keys)] {
                let dir = tempfile::tempdir().unwrap();
                let copied = check(&chain(1), dir.path(), form, Arc::new(move |_| Ok(bytes)));
                assert_eq!(copied.is_ok(), is_fine, "{} bytes: {copied:?}", bytes.len());
                assert_eq!(fs::read_dir(dir.path()).unwrap().count(), usize::from(is_fine));
            }
        }
    }

    #[test]
    fn the_newest_backups_are_downloaded_beside_the_full_one() {
        let dir = tempfile::tempdir().unwrap();
        let keys = DecryptionKeys::default();
        let mut objects = chain(30);
        objects[3].meta.format = "a/b@c%20ä".to_owned();
        objects[4].meta.format = "x".repeat(NAME_BYTES_MAX);
        let first = objects.iter().rev().take(DOWNLOADS_MAX - 1).chain(&objects[..1]);
        let first: Vec<String> = first.map(|object| object.meta.id.clone()).collect();
        let all_open = Barrier::new(DOWNLOADS_MAX);
        let opened = AtomicUsize::new(0);
        let content = move |id: &str| {
            let number = opened.fetch_add(1, Ordering::Relaxed) + 1;
            if number <= DOWNLOADS_MAX {
                all_open.wait();
            }
            let is_in_turn = (number <= DOWNLOADS_MAX) == first.iter().any(|first| first == id);
            if is_in_turn { Ok(&b"1"[..]) } else { Err(TargetError::Permanent(format!("{id} is download {number}"))) }
        };
        check(&objects, dir.path(), CopyForm::Compressed(&keys), Arc::new(content)).unwrap();
        let mut copies = DirectoryTarget::for_reading(dir.path()).unwrap();
        let listed = copies.list().unwrap();
        assert_eq!(listed.len(), objects.len());
        for (copy, object) in listed.into_iter().zip(objects) {
            assert_eq!(ObjectMeta { size_hint_bytes: 0, ..copy.meta }, object.meta);
            let file = File::open(copies.file(&object.meta.id).unwrap()).unwrap();
            assert_eq!(Plaintext::open(file, &keys).unwrap().bytes().unwrap(), 1);
        }
    }

    #[test]
    fn the_failure_that_ends_the_other_downloads_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let objects = chain(30);
        let lost = objects[25].meta.id.clone();
        let content = move |id: &str| {
            if id == lost { Err(TargetError::Transient { text: "lost".into(), retry_ms: 0 }) } else { Ok(&b"1"[..]) }
        };
        let failure = check(&objects, dir.path(), CopyForm::Exact, Arc::new(content)).unwrap_err();
        assert_eq!(failure.to_string(), format!("backup {}: lost", objects[25].meta.id));
    }

    #[test]
    fn a_throttled_thread_downloads_everything_itself() {
        let download = || {
            throttle::enable_yielding();
            let dir = tempfile::tempdir().unwrap();
            let own = std::thread::current().id();
            let content = move |_: &str| Ok(if std::thread::current().id() == own { &b"1"[..] } else { b"" });
            check(&chain(20), dir.path(), CopyForm::Compressed(&DecryptionKeys::default()), Arc::new(content))
        };
        std::thread::spawn(download).join().unwrap().unwrap();
    }
}
