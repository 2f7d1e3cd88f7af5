//! A fake of the leases of a request's puts.

use std::cell::RefCell;
use std::collections::BTreeMap;

thread_local! {
    static TTLS: RefCell<BTreeMap<i64, i64>> = const { RefCell::new(BTreeMap::new()) };
}

/// Grants a lease with a TTL in seconds. By default there is none.
pub fn set(lease: i64, ttl_s: i64) {
    TTLS.with_borrow_mut(|ttls| ttls.insert(lease, ttl_s));
}

pub(crate) fn reset() {
    TTLS.take();
}

pub(crate) fn ttl_s(lease: i64) -> Option<i64> {
    TTLS.with_borrow(|ttls| ttls.get(&lease).copied())
}
