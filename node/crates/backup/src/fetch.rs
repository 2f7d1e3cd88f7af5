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

use crate::content_check::{Corruption, TrailingHash};
use crate::decision::reading::{RestoreRequest, Unreadable};
use crate::directory::DirectoryTarget;
use crate::history::listing::{complete_backups, total_bytes};
use crate::restore::{inventory_in, route_in, warn_of_others};
use crate::stream::{DownloadReader, UploadWriter};
use crate::target::{self, ListedObject, ObjectMeta, Target, TargetError};

/// The most downloads at a time. They wait for the network, so the number of cores does not matter. Each has a plugin
/// instance.
const DOWNLOADS_MAX: usize = 8;
/// The longest file name on common file systems.
const NAME_BYTES_MAX: usize = 255;
/// The characters of a backup's format that must be escaped in a file name of [`crate::blobs`].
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
    /// The target refuses the object, or it is corrupt, or no key decrypts it. Other objects may still be readable.
    Unreadable(Fault),
    /// A failure that says nothing about the object, such as a timeout or a full disk. It ends all downloads.
    Other(Fault),
}

/// Copies the backups for a restore point into a directory, byte for byte. Returns their ids.
pub fn fetch(target: &mut dyn Target, request: RestoreRequest, dir: &Path) -> Result<Vec<String>, Fault> {
    let objects = target.list().map_err(Fault::could_not_check)?;
    let inventory = inventory_in(target, &objects, request.cluster);
    let route = route_in(&inventory, request).map_err(|refusal| Fault { kind: refusal.kind, text: refusal.text })?;
    warn_of_others(&inventory, &route, request.flag_style);

    let wanted = with_bases(&route.chain, &complete_backups(&objects, None));
    copy(target, &objects, &wanted, dir, CopyForm::Exact)?;
    Ok(wanted.into_iter().map(|backup| backup.id).collect())
}

/// Returns the objects of a route and all their bases in `listed`, sorted by id. A route may use an increment of
/// another chain, and a copy of that increment would count as incomplete without its bases.
fn with_bases(route: &[ExistingBackup], listed: &[ExistingBackup]) -> Vec<ExistingBackup> {
    let mut wanted: BTreeMap<&str, &ExistingBackup> = BTreeMap::new();

    // The newest comes first, so that each chain is walked only once.
    for backup in route.iter().rev() {
        let is_new = wanted.insert(&backup.id, backup).is_none();
        if is_new && let Some(bases) = chain(listed, &backup.id) {
            for base in bases {
                wanted.insert(&base.id, base);
            }
        }
    }
    wanted.into_values().cloned().collect()
}

/// Copies backups into a directory, and fails if any of them can't be read. `objects` is the target's listing.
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

/// Copies backups into a directory, and returns those that can't be read. `objects` is the target's listing.
///
/// No more than the listed sizes is read, so that a faulty target can't fill the disk. An error is a failure that says
/// nothing about a backup, such as a timeout.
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

    let mut wanted = Vec::new();
    for backup in backups {
        let Some(object) = target::find(objects, &backup.id) else {
            return Err(Fault::could_not_check(format!("backup {} is no longer in the target", backup.id)));
        };
        wanted.push(object);
    }
    // A running cluster soon removes the tail segments at the end of the chain, so they go first.
    wanted.reverse();

    // Each further thread needs its own handle to the target.
    let threads_max = Threads::up_to(DOWNLOADS_MAX.min(wanted.len())).count();
    let mut extra_handles: Vec<_> = std::iter::from_fn(|| target.another()).take(threads_max - 1).collect();
    if !extra_handles.is_empty() {
        // The full backup takes longest, so it starts first and runs beside the others.
        wanted.rotate_right(1);
    }
    let mut handles: Vec<&mut dyn Target> = vec![target];
    for handle in &mut extra_handles {
        handles.push(&mut **handle);
    }

    let progress = Mutex::new(Progress::new("downloading", total_bytes(backups)));
    let copies = Copies { dir, form, progress, has_failed: AtomicBool::new(false) };
    let mut reasons = copies.download_all(handles, &wanted)?;

    let mut unreadable = Vec::new();
    for backup in backups {
        if let Some(reason) = reasons.remove(&backup.id) {
            unreadable.push(Unreadable { backup: backup.clone(), reason });
        }
    }
    Ok(unreadable)
}

impl DownloadError {
    /// Classifies a failed call to the target. Only a permanent error makes the object unreadable.
    fn of_target(error: TargetError) -> Self {
        match error {
            TargetError::Permanent(reason) => Self::Unreadable(Fault::could_not_check(reason)),
            transient @ TargetError::Transient { .. } => Self::Other(Fault::could_not_check(transient)),
        }
    }

    /// Classifies an error of a running download. It may come from the target, from the content or from the local disk.
    fn of_copy(error: io::Error) -> Self {
        let error = match error.downcast::<TargetError>() {
            Ok(target_error) => return Self::of_target(target_error),
            Err(error) => error,
        };

        // If no key was given at all, other encrypted backups can't be read either.
        let fault = Fault::of_read(&error);
        if fault.kind == FaultKind::CouldNotCheck || encryption::needs_keys(&error) {
            return Self::Other(fault);
        }
        Self::Unreadable(fault)
    }

    /// Wraps a failure of the local directory, which says nothing about the object.
    fn local(error: impl ToString) -> Self {
        Self::Other(Fault::could_not_check(error))
    }
}

/// The destination of all downloads.
struct Copies<'a> {
    dir: &'a Path,
    form: CopyForm<'a>,
    // A lock, since all threads report to one bar.
    progress: Mutex<Progress>,
    /// Set by the first [`DownloadError::Other`]. The running downloads then stop.
    has_failed: AtomicBool,
}

impl Copies<'_> {
    /// Downloads objects in their order, on one thread for each handle. Returns the id of each unreadable object, with
    /// the reason. Any other failure ends all downloads.
    fn download_all(
        &self,
        handles: Vec<&mut dyn Target>,
        objects: &[&ListedObject],
    ) -> Result<BTreeMap<String, Fault>, Fault> {
        let threads = Threads::up_to(handles.len());
        // A lock, since any thread takes any handle.
        let idle_handles = Mutex::new(handles);

        let outcomes = threads.map("download", objects, |object| {
            let target = idle_handles.lock().pop().expect("each thread has a handle");
            let copied = self.download(target, object);
            idle_handles.lock().push(target);

            match copied {
                Ok(()) => Ok(None),
                Err(DownloadError::Unreadable(reason)) => Ok(Some((object.meta.id.clone(), reason))),
                Err(DownloadError::Other(failure)) => {
                    // The first failure makes the other downloads fail too, so only the first is reported.
                    let is_first = !self.has_failed.swap(true, Ordering::Relaxed);
                    if is_first { Err(failure.in_backup(&object.meta.id)) } else { Ok(None) }
                }
            }
        })?;
        Ok(outcomes.into_iter().flatten().collect())
    }

    /// Downloads one object, and stores it in the form that was asked for.
    fn download(&self, target: &mut dyn Target, object: &ListedObject) -> Result<(), DownloadError> {
        let meta = &object.meta;
        let download = DownloadReader::new(target.open(&meta.id).map_err(DownloadError::of_target)?);
        let mut source = ListedDownload { download, listed_bytes: object.bytes, read_bytes: 0, copies: self };

        match self.form {
            CopyForm::Exact => {
                let meta = ObjectMeta { size_hint_bytes: object.bytes, ..meta.clone() };
                write_durable(self.dir, &meta, &mut |sink| io::copy(&mut source, sink).map(drop))
            }
            CopyForm::Compressed(keys) => {
                let write: WriteContent<'_> = &mut |sink| {
                    let mut plaintext = encryption::plaintext_of(&mut source, keys)?;
                    compression::compress(&mut plaintext, sink)
                };
                if let Some(name) = file_name(meta) {
                    return write_temporary(self.dir, &name, write).map_err(DownloadError::of_copy);
                }

                // The metadata does not fit into a file name. The size of a compressed copy is not known yet.
                write_durable(self.dir, &ObjectMeta { size_hint_bytes: 0, ..meta.clone() }, write)
            }
            CopyForm::Discarded(keys) => check_plaintext(source, keys),
        }
    }
}

/// Writes the content of one copy to the sink that it is given.
type WriteContent<'a> = &'a mut dyn FnMut(&mut dyn Write) -> io::Result<()>;

/// Stores a copy in `dir`, in the layout of a backup directory. Removes the partial copy after an error.
fn write_durable(dir: &Path, meta: &ObjectMeta, write: WriteContent<'_>) -> Result<(), DownloadError> {
    let mut directory = DirectoryTarget::new(dir);
    let upload = directory.begin(meta).map_err(DownloadError::local)?;
    let mut sink = UploadWriter::new(upload, &|_| true);

    if let Err(error) = write(&mut sink) {
        sink.abort();
        return Err(DownloadError::of_copy(error));
    }
    sink.finish().map_err(DownloadError::local)?;
    Ok(())
}

/// Decrypts a download, and verifies the SHA-256 that ends its plaintext. Stores nothing.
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

/// Returns the file name of a backup in the layout of [`crate::blobs`], which needs only one file and no sync. Returns
/// `None` if the name would be too long.
fn file_name(meta: &ObjectMeta) -> Option<String> {
    let ObjectMeta { id, base, revision, raft_index, cluster, format, .. } = meta;
    let format = utf8_percent_encode(format, ESCAPED);
    let base = base.as_deref().unwrap_or_default();

    let name = format!("{id}@{revision}@{raft_index}@{cluster:x}@{format}@{base}");
    if name.len() <= NAME_BYTES_MAX { Some(name) } else { None }
}

/// Writes a new file that need not outlast this process. Removes the file after an error.
fn write_temporary(dir: &Path, name: &str, write: WriteContent<'_>) -> io::Result<()> {
    let path = dir.join(name);
    // Other users must not read the file, since it holds keys and values.
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path).map_err(in_dir(dir))?;
    let unsynced = if throttle::is_enabled() { Some(WriteBehind::default()) } else { None };

    let written = write(&mut TemporaryCopy { dir, file, unsynced });
    if written.is_err() {
        // `create_new` has proven that the file is this call's own. If the removal fails, the file goes with the
        // directory, which is temporary too.
        fs::remove_file(&path).ok();
    }
    written
}

/// A downloaded file whose writes fail before they use up the disk's reserve.
struct TemporaryCopy<'a> {
    dir: &'a Path,
    file: File,
    /// Only a member syncs, to keep the write-back from stalling its WAL.
    unsynced: Option<WriteBehind>,
}

impl TemporaryCopy<'_> {
    /// Appends a chunk to the file. On a member, it also syncs in steps.
    fn append(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.file.write_all(chunk)?;
        if let Some(unsynced) = &mut self.unsynced {
            unsynced.add(chunk.len() as u64, &self.file)?;
        }
        Ok(())
    }
}

impl Write for TemporaryCopy<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        disk_reserve::check(self.dir, chunk.len() as u64).map_err(in_dir(self.dir))?;

        let written = self.append(chunk);
        throttle::pause_if_due();
        written.map_err(in_dir(self.dir))?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns a function that puts the directory's name in front of an error's text.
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
    /// Reads the next bytes. Fails if the size differs from the listing, or if another download has failed.
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.copies.has_failed.load(Ordering::Relaxed) {
            return Err(io::Error::other("the download was stopped, because another download failed"));
        }

        let length = self.download.read(out)?;
        self.read_bytes += length as u64;
        self.copies.progress.lock().add(length as u64);

        let has_ended = length == 0 && !out.is_empty();
        let is_too_short = has_ended && self.read_bytes < self.listed_bytes;
        let is_too_long = self.read_bytes > self.listed_bytes;
        if is_too_short || is_too_long {
            let corruption = Corruption::WrongSize { listed_bytes: self.listed_bytes };
            return Err(io::Error::new(io::ErrorKind::InvalidData, corruption.to_string()));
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
