//! Collects the notices that a plugin raises.

use std::cell::RefCell;

use crate::host::notices::Severity;

/// A raised notice.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Notice {
    /// Its identity from call to call.
    pub name: String,
    /// How urgent it is.
    pub severity: Severity,
    /// The text for people.
    pub text: String,
}

thread_local! {
    static RAISED: RefCell<Vec<Notice>> = const { RefCell::new(Vec::new()) };
}

/// Returns the notices that were raised since the last call of this function.
pub fn take() -> Vec<Notice> {
    RAISED.take()
}

pub(crate) fn raise(name: &str, severity: Severity, text: &str) {
    RAISED.with_borrow_mut(|raised| raised.push(Notice { name: name.into(), severity, text: text.into() }));
}
