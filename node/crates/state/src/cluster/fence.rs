//! The fence: the feature level for which this member's data directory is marked. Builds that do not know that level
//! refuse the directory.
//!
//! The fence is local, and never below the cluster's level. The server supplies the function that writes it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;

use super::Level;

type MarkFn = Box<dyn FnMut(Level) -> io::Result<()> + Send>;

/// This member's fence. Cheap to clone.
#[derive(Clone)]
pub struct Fence(Arc<FenceState>);

struct FenceState {
    level_max: Level,
    marked: AtomicU32,
    // A lock, because peer connections and peer RPCs raise the fence from their own threads.
    mark: Mutex<MarkFn>,
}

impl Fence {
    /// Makes the fence of a directory that is marked for `marked`. `mark` must be durable when it returns.
    pub fn new(marked: Level, level_max: Level, mark: impl FnMut(Level) -> io::Result<()> + Send + 'static) -> Self {
        Self(Arc::new(FenceState { level_max, marked: AtomicU32::new(marked.0), mark: Mutex::new(Box::new(mark)) }))
    }

    /// Makes a fence at level 0 for a member without a directory.
    pub fn in_memory(level_max: Level) -> Self {
        Self::new(Level(0), level_max, |_| Ok(()))
    }

    /// The highest level that this member accepts: that of its build, or `--max-feature-level`.
    pub fn level_max(&self) -> Level {
        self.0.level_max
    }

    pub fn marked(&self) -> Level {
        Level(self.0.marked.load(Ordering::Acquire))
    }

    /// Marks the directory for this level, unless it is marked for that or a higher one. Waits for the disk.
    pub fn raise(&self, level: Level) -> io::Result<()> {
        let level_max = self.level_max();
        if level > level_max {
            return Err(io::Error::other(format!("this member accepts feature levels up to {level_max}, not {level}")));
        }
        let mut mark = self.0.mark.lock();
        if level > self.marked() {
            mark(level)?;
            self.0.marked.store(level.0, Ordering::Release);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fence_rises_only_when_it_is_written_and_never_falls() {
        let mut attempts = 0;
        let fence = Fence::new(Level(0), Level(2), move |_| {
            attempts += 1;
            if attempts == 2 { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
        });
        let raise = |level| (fence.raise(Level(level)).is_ok(), fence.marked().0);
        assert_eq!([3, 2, 2, 2, 1].map(raise), [(false, 0), (false, 0), (true, 2), (true, 2), (true, 2)]);
    }
}
