//! Copies of the store that a member makes: their progress, and their [`pace`].

mod controller;
pub mod pace;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::Stopwatch;
use crate::progress;

/// The copies of this process, the oldest first. Their threads bound the number.
static RUNNING: Mutex<Vec<Arc<Counters>>> = Mutex::new(Vec::new());

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyKind {
    FullBackup,
    Increment,
    Verification,
    /// A backup is read from its target, to check its bytes.
    ReadBack,
    /// A snapshot for a client.
    Snapshot,
    /// A Raft snapshot for the member with this id.
    Transfer(u64),
}

/// Lists a copy in [`running`] until it is dropped. Use it on the thread that does the work.
pub struct RunningCopy(Arc<Counters>);

struct Counters {
    kind: CopyKind,
    total_bytes: u64,
    done_bytes: AtomicU64,
    began: Stopwatch,
    /// The bytes that the WAL had taken then.
    wal_bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CopyProgress {
    pub kind: CopyKind,
    pub done_bytes: u64,
    /// An estimate, and never below `done_bytes`. 0 for a step that counts no bytes.
    pub total_bytes: u64,
    pub elapsed: Duration,
    pub left: Option<Duration>,
}

pub fn running() -> Vec<CopyProgress> {
    let progress = |copy: &Arc<Counters>| {
        let (done_bytes, elapsed) = (copy.done_bytes.load(Ordering::Relaxed), copy.began.elapsed());
        let total_bytes = copy.total_bytes.max(done_bytes);
        let left = progress::time_left(done_bytes, total_bytes - done_bytes, elapsed);
        CopyProgress { kind: copy.kind, done_bytes, total_bytes, elapsed, left }
    };
    RUNNING.lock().iter().map(progress).collect()
}

impl CopyKind {
    /// Its name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::FullBackup => "full-backup",
            Self::Increment => "increment",
            Self::Verification => "verification",
            Self::ReadBack => "read-back",
            Self::Snapshot => "snapshot",
            Self::Transfer(_) => "transfer",
        }
    }
}

impl RunningCopy {
    pub fn begin(kind: CopyKind, total_bytes: u64) -> Self {
        let (began, wal_bytes) = (Stopwatch::start(), pace::wal_bytes());
        let counters = Arc::new(Counters { kind, total_bytes, done_bytes: AtomicU64::new(0), began, wal_bytes });
        RUNNING.lock().push(Arc::clone(&counters));
        Self(counters)
    }

    /// Sets the minimum rate of a scan of the store or a verification, which count no bytes.
    pub fn begin_scan(&self, store_bytes: u64) {
        pace::rest_until(pace::wal_bytes() + controller::written_bytes_max_in_scan(store_bytes));
    }

    /// Counts bytes. The calling thread takes no rest while the copy is below its minimum rate.
    pub fn add(&self, bytes: u64) {
        self.set(self.0.done_bytes.load(Ordering::Relaxed) + bytes);
    }

    pub fn set(&self, done_bytes: u64) {
        let Counters { kind, total_bytes, wal_bytes, .. } = &*self.0;
        self.0.done_bytes.store(done_bytes, Ordering::Relaxed);
        pace::rest_until(wal_bytes.saturating_add(controller::written_bytes_max(*kind, done_bytes, *total_bytes)));
    }
}

impl Drop for RunningCopy {
    fn drop(&mut self) {
        pace::rest_until(u64::MAX);
        RUNNING.lock().retain(|other| !Arc::ptr_eq(other, &self.0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_listed_while_it_runs() {
        let kind = CopyKind::Transfer(77);
        let own = || running().into_iter().find(|copy| copy.kind == kind);
        let figures = || own().map(|copy| (copy.done_bytes, copy.total_bytes));
        let copy = RunningCopy::begin(kind, 10);
        assert_eq!((figures(), own().unwrap().left), (Some((0, 10)), None));
        copy.add(12);
        assert_eq!(figures(), Some((12, 12)));
        drop(copy);
        assert_eq!(figures(), None);
    }
}
