//! What a member knows of the recoveries on other machines, so that its own next one comes after them.

use serde::{Deserialize, Serialize};

/// A revision that has risen by less is not worth an fsync. A bump leaves a margin of five times as much.
const REVISIONS_UNSAVED_MAX: i64 = 100_000_000;

/// The highest revision and [generation](crate::history::ForcedStart) that any side is known to have reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HighWater {
    pub revision: i64,
    pub generation: u64,
}

impl HighWater {
    /// Returns the higher revision and the higher generation of both.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self { revision: self.revision.max(other.revision), generation: self.generation.max(other.generation) }
    }

    /// Returns true if this mark is far enough above the `saved` one to be written to disk.
    pub fn is_worth_saving_over(self, saved: Self) -> bool {
        self.generation > saved.generation || self.revision.saturating_sub(saved.revision) > REVISIONS_UNSAVED_MAX
    }
}
