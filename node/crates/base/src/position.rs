//! The two numbers that say where an entry stands: its index and its term.
//!
//! Both count up from 1, and 0 is the place before the first entry. They are types of their own, so that the compiler
//! refuses one where the other belongs. Plain numbers are made of them only at the borders: in bytes, in metrics, in
//! answers to clients and in the crate `raft`.

use std::fmt;
use std::ops::{Add, Sub};

/// The place of an entry in the log.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Index(u64);

/// The period in which one leader at most adds entries.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Term(u64);

impl Index {
    pub const fn new(number: u64) -> Index {
        Index(number)
    }

    pub const fn get(self) -> u64 {
        self.0
    }

    /// The index after this one. No log reaches the last of all, but damaged bytes may claim it.
    pub const fn next(self) -> Index {
        Index(self.0.saturating_add(1))
    }

    /// How many entries lie after `earlier`, up to this one. 0 when `earlier` is the later of the two.
    pub const fn since(self, earlier: Index) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<u64> for Index {
    type Output = Index;

    fn add(self, entries: u64) -> Index {
        Index(self.0.saturating_add(entries))
    }
}

/// Nothing stands before index 0.
impl Sub<u64> for Index {
    type Output = Index;

    fn sub(self, entries: u64) -> Index {
        Index(self.0.saturating_sub(entries))
    }
}

impl Term {
    pub const fn new(number: u64) -> Term {
        Term(number)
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
