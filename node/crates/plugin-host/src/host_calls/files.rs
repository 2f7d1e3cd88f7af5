//! `files`: files in the directories that a plugin was granted.

use kuorum_external::{FsError, GrantedDirectory};
use wasmtime::component::Resource;

use crate::bindings::kuorum::policy::files::{self, Entry, Host, HostWriter};
use crate::instance::HostState;

/// A file that is being written. `None` once it is committed.
#[expect(unreachable_pub, reason = "the generated code exports it again, from a module that nobody else sees")]
pub struct Writer(Option<kuorum_external::Writer>);

/// The overhead that is charged for each entry of a listing.
const ENTRY_BYTES: usize = 32;

type FsResult<T> = wasmtime::Result<Result<T, files::FsError>>;

impl HostState {
    /// Runs an operation in a granted directory. It is denied if there is no such grant.
    fn in_directory<T>(
        &mut self,
        grant: &str,
        path: &str,
        work: impl FnOnce(&GrantedDirectory) -> Result<T, FsError>,
    ) -> FsResult<T> {
        self.count_host_call(grant.len() + path.len())?;
        let done = self.external_io(|state| state.plugin.access.directory(grant).map(work))?;
        Ok(self.logged(path, done.flatten().unwrap_or(Err(FsError::Denied))))
    }

    /// Logs an error that an operator can do something about.
    fn logged<T>(&self, path: &str, done: Result<T, FsError>) -> Result<T, files::FsError> {
        let problem = match &done {
            Ok(_) | Err(FsError::NotFound | FsError::Exists) => return done.map_err(Into::into),
            Err(FsError::Denied) => "the directory is not granted, or the path is not permitted",
            Err(FsError::NoSpace) => "the disk is full",
            Err(FsError::TooLarge) => "the file is too large",
            Err(FsError::Io) => "the disk reports an I/O error",
        };
        self.log_io_error("a plugin can't use a file", &format!("{path:?}: {problem}"));
        done.map_err(Into::into)
    }
}

impl Host for HostState {
    fn create(&mut self, grant: String, path: String) -> FsResult<Resource<Writer>> {
        self.plugin.access.test_storage.iter().for_each(|test| test.note_write(&path));
        match self.in_directory(&grant, &path, |directory| directory.create(&path))? {
            // The resource table is bounded. Exceeding it traps the plugin.
            Ok(writer) => Ok(Ok(self.writers.push(Writer(Some(writer)))?)),
            Err(error) => Ok(Err(error)),
        }
    }

    fn read(&mut self, grant: String, path: String, offset: u64, max: u32) -> FsResult<Vec<u8>> {
        let read = self.in_directory(&grant, &path, |directory| directory.read(&path, offset, max))?;
        self.count_copied(read.as_ref().map_or(0, Vec::len))?;
        Ok(read)
    }

    fn list_entries(&mut self, grant: String, under: String) -> FsResult<Vec<Entry>> {
        let under = self.plugin.access.test_storage.as_ref().map_or(&*under, |test| test.listed_prefix(&under));
        let entries = self.in_directory(&grant, under, |directory| directory.list(under))?;
        self.count_copied(entries.iter().flatten().map(|entry| entry.path.len() + ENTRY_BYTES).sum())?;
        Ok(entries.map(|entries| entries.into_iter().map(Entry::from).collect()))
    }

    fn remove(&mut self, grant: String, path: String) -> FsResult<()> {
        self.plugin.access.test_storage.iter().try_for_each(|test| test.check_delete(&path))?;
        self.in_directory(&grant, &path, |directory| directory.remove(&path))
    }
}

impl HostWriter for HostState {
    fn append(&mut self, writer: Resource<Writer>, chunk: Vec<u8>) -> FsResult<()> {
        self.count_host_call(chunk.len())?;
        let append = |state: &mut Self| -> wasmtime::Result<Result<(), FsError>> {
            let file = state.writers.get_mut(&writer)?.0.as_mut();
            Ok(file.map_or(Err(FsError::Denied), |file| file.append(&chunk)))
        };
        let done = self.external_io(append)?.unwrap_or(Ok(Err(FsError::Denied)))?;
        Ok(self.logged("a file that is written", done))
    }

    fn commit(&mut self, writer: Resource<Writer>) -> FsResult<()> {
        self.count_host_call(0)?;
        let Some(file) = self.writers.get_mut(&writer)?.0.take() else { return Ok(Err(files::FsError::Denied)) };
        let done = self.external_io(|_| file.commit())?.unwrap_or(Err(FsError::Denied));
        Ok(self.logged("a file that is written", done))
    }

    fn drop(&mut self, writer: Resource<Writer>) -> wasmtime::Result<()> {
        self.writers.delete(writer)?;
        Ok(())
    }
}
