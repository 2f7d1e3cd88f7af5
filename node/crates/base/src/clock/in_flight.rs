//! The age of unfinished work. A histogram learns of an operation only at its end, so it never shows one that hangs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::Stopwatch;

#[derive(Default)]
pub struct InFlight(Arc<Operations>);

#[derive(Default)]
struct Operations {
    /// Spares readers the lock while nothing runs.
    is_any: AtomicBool,
    // A lock, since others must see an operation age while its own thread is blocked.
    begun: Mutex<BTreeMap<u64, Stopwatch>>,
}

/// Counts an operation as unfinished until it is dropped.
pub struct Operation {
    all: Arc<Operations>,
    number: u64,
    pub begun: Stopwatch,
}

impl InFlight {
    pub fn begin(&self) -> Operation {
        let mut running = self.0.begun.lock();
        let (number, begun) = (running.last_key_value().map_or(0, |(last, _)| last + 1), Stopwatch::start());
        running.insert(number, begun);
        self.0.is_any.store(true, Ordering::Relaxed);
        Operation { all: Arc::clone(&self.0), number, begun }
    }

    /// Zero if nothing runs.
    pub fn oldest(&self) -> Duration {
        if !self.0.is_any.load(Ordering::Relaxed) {
            return Duration::ZERO;
        }
        self.0.begun.lock().first_key_value().map_or(Duration::ZERO, |(_, begun)| begun.elapsed())
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        let mut running = self.all.begun.lock();
        running.remove(&self.number);
        self.all.is_any.store(!running.is_empty(), Ordering::Relaxed);
    }
}
