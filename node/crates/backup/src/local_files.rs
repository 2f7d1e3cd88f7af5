//! The files in a member's backup directory: the spool, the backup state and a local catalog.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kuorum_base::files::unsynced::UnsyncedBytes;

use crate::ignore_not_found;

pub trait LocalFiles: Send + Sync {
    /// Makes the directory, if it is missing.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;
    fn create(&self, path: &Path) -> io::Result<Box<dyn Write + Send>>;
    fn open(&self, path: &Path) -> io::Result<Box<dyn ReadSeek>>;
    fn truncate(&self, path: &Path, bytes: u64) -> io::Result<()>;
    /// A file that is gone already is no error.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes a file or a directory durable.
    fn sync(&self, path: &Path) -> io::Result<()>;
    /// Replaces a file atomically and durably.
    fn replace(&self, path: &Path, content: &[u8]) -> io::Result<()>;
}

pub trait ReadSeek: Read + Seek {}

impl<T: Read + Seek> ReadSeek for T {}

/// A file or a directory among the local files. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LocalPath {
    pub(crate) files: Arc<dyn LocalFiles>,
    pub(crate) path: PathBuf,
}

struct DiskFiles;

/// Syncs in steps, so that its write-back stalls no WAL on the same disk.
struct SteadyFile {
    file: File,
    unsynced: UnsyncedBytes,
}

impl LocalPath {
    pub(crate) fn on_disk(path: &Path) -> Self {
        Self { files: Arc::new(DiskFiles), path: path.to_owned() }
    }

    pub(crate) fn join(&self, name: impl AsRef<Path>) -> Self {
        Self { files: Arc::clone(&self.files), path: self.path.join(name) }
    }

    pub(crate) fn list(&self) -> io::Result<Vec<Self>> {
        let paths = self.files.list(&self.path)?;
        Ok(paths.into_iter().map(|path| Self { files: Arc::clone(&self.files), path }).collect())
    }

    pub(crate) fn open(&self) -> io::Result<Box<dyn ReadSeek>> {
        self.files.open(&self.path)
    }

    pub(crate) fn read(&self) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        self.open()?.read_to_end(&mut content).map(|_| content)
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        self.files.remove(&self.path)
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.files.sync(&self.path)
    }

    pub(crate) fn replace(&self, content: &[u8]) -> io::Result<()> {
        self.files.replace(&self.path, content)
    }
}

impl LocalFiles for DiskFiles {
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        fs::create_dir_all(dir)?;
        fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn Write + Send>> {
        let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
        Ok(Box::new(SteadyFile { file, unsynced: UnsyncedBytes::default() }))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn ReadSeek>> {
        Ok(Box::new(File::open(path)?))
    }

    fn truncate(&self, path: &Path, bytes: u64) -> io::Result<()> {
        OpenOptions::new().write(true).open(path)?.set_len(bytes)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        ignore_not_found(fs::remove_file(path))
    }

    fn sync(&self, path: &Path) -> io::Result<()> {
        File::open(path)?.sync_all()
    }

    fn replace(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        kuorum_base::files::replace(path, &path.with_added_extension("part"), content, true).map(drop)
    }
}

impl Write for SteadyFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.unsynced.write(bytes, &self.file).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
