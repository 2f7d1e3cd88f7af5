//! Fails one read, write or sync of the files below a directory.
//!
//! This library defines `write`, `pwrite64` and `pread64` too. Appends to value files do not go through libc. Their
//! failure only keeps a value in its record.

use std::ffi::{c_int, c_void};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

/// One for each running test.
static ARMED: Mutex<Vec<Armed>> = Mutex::new(Vec::new());
/// Until a fault is armed, a write takes no lock. A member writes in its signal handler, where a lock could hang.
static WAS_ARMED: AtomicBool = AtomicBool::new(false);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Call {
    Read,
    Write,
    Sync,
}

struct Armed {
    root: PathBuf,
    errno: c_int,
    /// The steps that succeed before the one that fails.
    skipped: usize,
    /// The calls so far. Those of one kind on one file are a step, until the next sync.
    seen: Vec<(Call, PathBuf)>,
    failed: Option<(Call, PathBuf)>,
}

/// Runs `work`, in which the step after `skipped` others fails with `errno`. Also returns that call, if it came. Reads
/// never meet a full disk.
pub fn inject<T>(root: &Path, errno: c_int, skipped: usize, work: impl FnOnce() -> T) -> (T, Option<(Call, PathBuf)>) {
    let root = root.canonicalize().unwrap();
    WAS_ARMED.store(true, Ordering::SeqCst);
    ARMED.lock().push(Armed { root: root.clone(), errno, skipped, seen: Vec::new(), failed: None });
    let outcome = work();
    (outcome, ARMED.lock().extract_if(.., |armed| armed.root == root).next().unwrap().failed)
}

/// Whether this call fails. If so, `errno` is set.
pub(crate) fn fails(call: Call, descriptor: c_int) -> bool {
    if !WAS_ARMED.load(Ordering::SeqCst) {
        return false;
    }
    let mut all = ARMED.lock();
    let Some(path) = (!all.is_empty()).then(|| fs::read_link(format!("/proc/self/fd/{descriptor}")).ok()).flatten()
    else {
        return false;
    };
    let Some(armed) = all.iter_mut().find(|armed| path.starts_with(&armed.root)) else { return false };
    let step = (call, path);
    if armed.failed.is_some() || armed.seen.contains(&step) || (call == Call::Read && armed.errno == libc::ENOSPC) {
        return false;
    }
    match call {
        Call::Sync => armed.seen.retain(|(call, _)| *call == Call::Read),
        Call::Read | Call::Write => armed.seen.push(step.clone()),
    }
    if let Some(fewer) = armed.skipped.checked_sub(1) {
        armed.skipped = fewer;
        return false;
    }
    armed.failed = Some(step);
    #[expect(unsafe_code, reason = "libc returns the address of this thread's errno")]
    unsafe {
        *libc::__errno_location() = armed.errno;
    }
    true
}

#[expect(unsafe_code, reason = "it replaces libc's function, with the same signature and contract")]
#[unsafe(no_mangle)]
unsafe extern "C" fn write(descriptor: c_int, bytes: *const c_void, count: usize) -> isize {
    if fails(Call::Write, descriptor) {
        return -1;
    }
    let written = unsafe { libc::syscall(libc::SYS_write, descriptor, bytes, count) };
    isize::try_from(written).expect("a long has the size of a pointer")
}

#[expect(unsafe_code, reason = "it replaces libc's function, with the same signature and contract")]
#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(descriptor: c_int, bytes: *const c_void, count: usize, offset: i64) -> libc::c_long {
    match fails(Call::Write, descriptor) {
        true => -1,
        false => unsafe { libc::syscall(libc::SYS_pwrite64, descriptor, bytes, count, offset) },
    }
}

#[expect(unsafe_code, reason = "it replaces libc's function, with the same signature and contract")]
#[unsafe(no_mangle)]
unsafe extern "C" fn pread64(descriptor: c_int, bytes: *mut c_void, count: usize, offset: i64) -> libc::c_long {
    match fails(Call::Read, descriptor) {
        true => -1,
        false => unsafe { libc::syscall(libc::SYS_pread64, descriptor, bytes, count, offset) },
    }
}
