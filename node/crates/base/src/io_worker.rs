//! Reports whether the calling thread is an I/O worker. Those serve peers too, so they must never wait for one.

use std::cell::Cell;

thread_local! {
    static NUMBER: Cell<Option<u16>> = const { Cell::new(None) };
}

/// Marks the calling thread as the I/O worker with this number.
pub fn enter(number: u16) {
    NUMBER.set(Some(number));
}

pub fn is_current() -> bool {
    number().is_some()
}

pub(crate) fn number() -> Option<u16> {
    NUMBER.get()
}
