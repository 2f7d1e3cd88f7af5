//! Tells whether the calling thread is an I/O worker. Those serve peers too, so they must never wait for one.

use std::cell::Cell;

thread_local! {
    static IS_IO_WORKER: Cell<bool> = const { Cell::new(false) };
}

/// Marks the calling thread as an I/O worker.
pub fn enter() {
    IS_IO_WORKER.set(true);
}

pub fn is_current() -> bool {
    IS_IO_WORKER.get()
}
