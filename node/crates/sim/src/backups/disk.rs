//! A member's backup directory, in memory.

use std::collections::BTreeMap;
use std::io::{self, Cursor, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kuorum_backup::stepped::{LocalFiles, ReadSeek};
use parking_lot::Mutex;

/// A clone has the same files.
#[derive(Clone, Default)]
pub(super) struct Disk(Arc<Mutex<BTreeMap<PathBuf, Vec<u8>>>>);

/// The disk as one process has it. A process that was killed in a slow call still runs that step to its end, and must
/// change nothing in it.
#[derive(Clone)]
pub(super) struct MountedDisk {
    pub(super) disk: Disk,
    pub(super) is_alive: Arc<AtomicBool>,
}

struct Appender {
    disk: MountedDisk,
    path: PathBuf,
}

impl Disk {
    pub(super) fn copy(&self) -> Self {
        Self(Arc::new(Mutex::new(self.0.lock().clone())))
    }
}

impl MountedDisk {
    fn with<T>(&self, work: impl FnOnce(&mut BTreeMap<PathBuf, Vec<u8>>) -> Option<T>) -> io::Result<T> {
        if !self.is_alive.load(Ordering::Relaxed) {
            return Err(io::Error::other("the process was killed"));
        }
        work(&mut self.disk.0.lock()).ok_or_else(|| ErrorKind::NotFound.into())
    }
}

impl LocalFiles for MountedDisk {
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.with(|files| Some(files.keys().filter(|path| path.starts_with(dir)).cloned().collect()))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn Write + Send>> {
        self.replace(path, &[])?;
        Ok(Box::new(Appender { disk: self.clone(), path: path.to_owned() }))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn ReadSeek>> {
        Ok(Box::new(Cursor::new(self.with(|files| files.get(path).cloned())?)))
    }

    fn truncate(&self, path: &Path, bytes: u64) -> io::Result<()> {
        let length = usize::try_from(bytes).expect("a length in memory");
        self.with(|files| files.get_mut(path).map(|file| file.truncate(length)))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.with(|files| Some(files.remove(path))).map(drop)
    }

    fn sync(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn replace(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        self.with(|files| Some(files.insert(path.to_owned(), content.to_vec()))).map(drop)
    }
}

impl Write for Appender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.disk.with(|files| files.get_mut(&self.path)?.write(bytes).ok())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
