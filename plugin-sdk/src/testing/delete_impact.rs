//! A fake of what the deletes of an admission request would remove.

use std::{cell::RefCell, collections::BTreeMap};

use crate::host::delete_impact::Impact;

thread_local! {
    static IMPACTS: RefCell<BTreeMap<u32, Impact>> = const { RefCell::new(BTreeMap::new()) };
    static LIMITS: RefCell<Vec<Impact>> = const { RefCell::new(Vec::new()) };
}

/// Sets the impact of the delete at index `op` in the request's operations. The default is nothing. The impact of all deletes
/// is the sum.
pub fn set(op: u32, impact: Impact) {
    IMPACTS.with_borrow_mut(|impacts| impacts.insert(op, impact));
}

/// The limits that the plugin has passed, one for each call.
pub fn limits() -> Vec<Impact> {
    LIMITS.with_borrow(Vec::clone)
}

pub(super) fn reset() {
    IMPACTS.set(BTreeMap::new());
    LIMITS.set(Vec::new());
}

pub(crate) fn of(op: u32, limit: Impact) -> Impact {
    LIMITS.with_borrow_mut(|limits| limits.push(limit));
    IMPACTS.with_borrow(|impacts| impacts.get(&op).copied().unwrap_or(Impact::NONE))
}

pub(crate) fn of_all(limit: Impact) -> Impact {
    LIMITS.with_borrow_mut(|limits| limits.push(limit));
    let add = |sum: Impact, one: &Impact| Impact {
        keys: sum.keys.saturating_add(one.keys),
        bytes: sum.bytes.saturating_add(one.bytes),
    };
    IMPACTS.with_borrow(|impacts| impacts.values().fold(Impact::NONE, add))
}
