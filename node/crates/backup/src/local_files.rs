//! The files in a member's backup directory: the spool, the backup state, the held deletions and a local catalog.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kuorum_base::files;
use kuorum_base::files::unsynced::UnsyncedBytes;

use crate::ignore_not_found;

/// The file operations that backups need on a member's own disk. The simulation replaces them.
pub trait LocalFiles: Send + Sync {
    /// Returns the paths of a directory's entries. Makes the directory if it is missing.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;

    /// Opens a file for writing. Creates it, or empties it if it exists.
    fn create(&self, path: &Path) -> io::Result<Box<dyn Write + Send>>;

    /// Opens a file for reading.
    fn open(&self, path: &Path) -> io::Result<Box<dyn ReadSeek>>;

    /// Sets the length of a file.
    fn truncate(&self, path: &Path, bytes: u64) -> io::Result<()>;

    /// Deletes a file. A file that is gone already is not an error.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Makes a file or a directory durable.
    fn sync(&self, path: &Path) -> io::Result<()>;

    /// Replaces a file atomically and durably.
    fn replace(&self, path: &Path, content: &[u8]) -> io::Result<()>;
}

/// A file that is open for reading.
pub trait ReadSeek: Read + Seek {}

impl<T: Read + Seek> ReadSeek for T {}

/// A file or a directory among the local files. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LocalPath {
    pub(crate) files: Arc<dyn LocalFiles>,
    pub(crate) path: PathBuf,
}

/// The real file system.
struct DiskFiles;

/// A file that is synced in steps while it is written, so that its write-back stalls no WAL on the same disk.
struct SteadyFile {
    file: File,
    unsynced: UnsyncedBytes,
}

impl LocalPath {
    /// Returns a path in the real file system.
    pub(crate) fn on_disk(path: &Path) -> Self {
        Self { files: Arc::new(DiskFiles), path: path.to_owned() }
    }

    /// Returns the path of an entry in this directory.
    pub(crate) fn join(&self, name: impl AsRef<Path>) -> Self {
        Self { files: Arc::clone(&self.files), path: self.path.join(name) }
    }

    /// Returns the entries of this directory. Makes the directory if it is missing.
    pub(crate) fn list(&self) -> io::Result<Vec<Self>> {
        let paths = self.files.list(&self.path)?;
        Ok(paths.into_iter().map(|path| Self { files: Arc::clone(&self.files), path }).collect())
    }

    /// Opens this file for reading.
    pub(crate) fn open(&self) -> io::Result<Box<dyn ReadSeek>> {
        self.files.open(&self.path)
    }

    /// Returns the whole content of this file.
    pub(crate) fn read(&self) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        self.open()?.read_to_end(&mut content)?;
        Ok(content)
    }

    /// Deletes this file. A file that is gone already is not an error.
    pub(crate) fn remove(&self) -> io::Result<()> {
        self.files.remove(&self.path)
    }

    /// Makes this file or directory durable.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.files.sync(&self.path)
    }

    /// Replaces the content of this file atomically and durably.
    pub(crate) fn replace(&self, content: &[u8]) -> io::Result<()> {
        self.files.replace(&self.path, content)
    }
}

impl LocalFiles for DiskFiles {
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        files::create_private_dir(dir)?;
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
        let temporary = path.with_added_extension("part");
        files::replace(path, &temporary, content, true)?;
        self.sync(path.parent().expect("the path of a file has a parent"))
    }
}

impl Write for SteadyFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.unsynced.write(bytes, &self.file)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
