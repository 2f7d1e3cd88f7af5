//! A fake of the stored state. It carries the state from call to call.
//!
//! It can't see where a call ends, so `plugin_state::set` takes effect at once. A member waits until the call has succeeded.

use std::cell::RefCell;

thread_local! {
    static JSON: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// The stored state, as JSON.
pub fn get() -> Option<String> {
    JSON.with_borrow(Clone::clone)
}

/// Stores JSON as the state, such as that of an older revision. `null` clears it.
pub fn set(json: &str) {
    JSON.set((json.trim() != "null").then(|| json.to_owned()));
}
