//! Compiled code that the processes of Kuorum's own tests share, so that a test run compiles each plugin once.
//!
//! It is used only if [`directory_variable`] names its directory, so never in a release. It stands in for the compiler,
//! behind the usual cache. So a member logs and stores the same as without it. The key includes the binary's size and
//! mtime, since another build may compile differently. A failure only costs a compilation, and is not logged.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use sha2::{Digest as _, Sha256};

use super::{CacheLookup, CodeCache};

/// Enough for all tests with two binaries. The entries of older binaries are evicted first.
const ENTRIES_MAX: usize = 512;
const LOCK_POLL: Duration = Duration::from_millis(20);

/// Names the variable with the shared directory. A member runs the native code that it finds there.
#[cfg(any(test, feature = "testing"))]
fn directory_variable() -> Option<&'static str> {
    Some("KUORUM_TEST_CODE_CACHE")
}

/// A release obeys no test variable.
#[cfg(not(any(test, feature = "testing")))]
fn directory_variable() -> Option<&'static str> {
    None
}

pub(crate) struct SharedCode(CodeCache);

impl SharedCode {
    /// `None` outside of tests.
    pub(crate) fn from_environment(engine_fingerprint: [u8; 32]) -> Option<Self> {
        let dir = std::env::var_os(directory_variable()?).filter(|dir| !dir.is_empty())?;
        Self::open(dir.into(), engine_fingerprint).ok()
    }

    fn open(dir: PathBuf, engine_fingerprint: [u8; 32]) -> io::Result<Self> {
        let binary = fs::metadata("/proc/self/exe")?;
        let build = format!("{} {}.{}", binary.len(), binary.mtime(), binary.mtime_nsec());
        let fingerprint = Sha256::new().chain_update(engine_fingerprint).chain_update(build).finalize().into();
        fs::create_dir_all(&dir)?;
        Ok(Self(CodeCache { dir, fingerprint, entries_max: ENTRIES_MAX }))
    }

    /// Returns the code of a plugin's file. Waits for another process that is compiling the same file.
    pub(crate) fn get_or_compile<E>(
        &self,
        file: &[u8],
        compile: impl FnOnce() -> Result<Vec<u8>, E>,
    ) -> Result<Vec<u8>, E> {
        let _lock = loop {
            let lock = self.try_lock(file);
            if let Ok(CacheLookup::Found(code)) = self.0.get(file) {
                return Ok(code);
            }
            match lock {
                Ok(lock) => break Some(lock),
                Err(TryLockError::WouldBlock) if !self.is_holder_stopped(file) => std::thread::sleep(LOCK_POLL),
                Err(_) => break None,
            }
        };
        let code = compile()?;
        // Killed members may have left temporary files.
        self.0.remove_temp_files().ok();
        self.0.put(file, &code).ok();
        Ok(code)
    }

    /// Takes the lock, and writes this process's id into it. The kernel releases the lock of a killed process.
    fn try_lock(&self, file: &[u8]) -> Result<File, TryLockError> {
        let path = self.lock_path(file);
        let lock = File::options().create(true).append(true).open(&path).map_err(TryLockError::Error)?;
        lock.try_lock()?;
        fs::write(path, std::process::id().to_string()).map_err(TryLockError::Error)?;
        Ok(lock)
    }

    /// Files share 256 locks, so that no lock has to be removed.
    fn lock_path(&self, file: &[u8]) -> PathBuf {
        self.0.dir.join(format!("{:02x}.lock", Sha256::digest(file)[0]))
    }

    /// Whether the lock's holder got SIGSTOP. Its test may then wait for this process.
    fn is_holder_stopped(&self, file: &[u8]) -> bool {
        let holder = fs::read_to_string(self.lock_path(file)).unwrap_or_default();
        fs::read_to_string(format!("/proc/{holder}/status")).is_ok_and(|status| status.contains("\nState:\tT"))
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use rustix::process::{Pid, Signal, kill_process};

    use super::*;

    fn open(dir: &tempfile::TempDir) -> SharedCode {
        SharedCode::open(dir.path().to_owned(), [1; 32]).unwrap()
    }

    fn code() -> Result<Vec<u8>, &'static str> {
        Ok(b"code".to_vec())
    }

    #[test]
    fn concurrent_users_compile_once() {
        let dir = tempfile::tempdir().unwrap();
        let compilations = AtomicUsize::new(0);
        let compile = || {
            compilations.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(2 * LOCK_POLL);
            code()
        };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| assert_eq!(open(&dir).get_or_compile(b"file", compile), code()));
            }
        });
        assert_eq!(compilations.into_inner(), 1);
    }

    #[test]
    fn a_failure_is_not_kept() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(open(&dir).get_or_compile(b"file", || Err("killed")), Err("killed"));
        assert_eq!(open(&dir).get_or_compile(b"file", code), code());
    }

    #[test]
    fn nobody_waits_for_a_stopped_process() {
        let dir = tempfile::tempdir().unwrap();
        let shared = open(&dir);
        let _lock = shared.try_lock(b"file").unwrap();
        let mut holder = Command::new("sleep").arg("3600").spawn().unwrap();
        kill_process(Pid::from_child(&holder), Signal::STOP).unwrap();
        fs::write(shared.lock_path(b"file"), holder.id().to_string()).unwrap();
        let compiled = shared.get_or_compile(b"file", code);
        holder.kill().unwrap();
        holder.wait().unwrap();
        assert_eq!(compiled, code());
    }
}
