//! The position of a Raft log entry: its index and its term.
//!
//! Both count from 1, and 0 is the position before the first entry. They are newtypes, so that the compiler refuses one
//! where the other belongs. They become plain numbers only at the boundaries: in encodings, metrics, responses to
//! clients and the crate `raft`.

use std::fmt;
use std::ops::{Add, Sub};

/// The index of an entry in the Raft log.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Index(u64);

/// A Raft term: a period with at most one leader.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Term(u64);

impl Index {
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    pub const fn get(self) -> u64 {
        self.0
    }

    /// The next index. It saturates, because corrupt data may claim `u64::MAX`.
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// The number of entries after `earlier`, up to and including this one. 0 if `earlier` is the later index.
    pub const fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<u64> for Index {
    type Output = Self;

    fn add(self, entries: u64) -> Self {
        Self(self.0.saturating_add(entries))
    }
}

/// Saturates at index 0.
impl Sub<u64> for Index {
    type Output = Self;

    fn sub(self, entries: u64) -> Self {
        Self(self.0.saturating_sub(entries))
    }
}

impl Term {
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    pub const fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
