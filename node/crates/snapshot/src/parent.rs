//! The parent of a cluster, and its text in the format of a backup.

use std::fmt;

use kuorum_config::NOTIFY_BUMP;
use serde::{Deserialize, Serialize};

/// The state from which a restore or a forced start has begun.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Parent {
    /// `None` for a snapshot.
    pub branch: Option<u64>,
    pub revision: i64,
    /// The number of revisions that were skipped after it.
    pub bump: u64,
}

impl Parent {
    /// Returns the revision at which the child cluster began.
    pub fn bumped_revision(self) -> i64 {
        self.revision.saturating_add_unsigned(self.bump)
    }

    /// Returns true if a client may resume a watch of the parent on the child without an error. The child then uses the
    /// parent's later revisions again. A store at revision 1 has never had a key.
    pub fn leaves_watchers_stale(self) -> bool {
        self.bump == 0 && self.revision > 1
    }

    /// Parses the text that `Display` writes. `None` if its revision or its bump is invalid.
    pub fn parse(text: &str) -> Option<Self> {
        let parts: Vec<&str> = text.split('-').collect();
        let [branch, revision, bump] = parts[..] else { return None };

        let revision = parse_hex(revision)?.try_into().ok()?;
        let bump = match bump.strip_prefix('g') {
            Some(steps) => parse_hex(steps)?.checked_mul(NOTIFY_BUMP)?,
            None => parse_hex(bump)?,
        };
        // The branch of a snapshot is empty.
        Some(Self { branch: parse_hex(branch), revision, bump })
    }
}

fn parse_hex(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok()
}

/// Writes `BRANCH-REVISION-BUMP` in hex. The text must fit into a file name, so a bump of whole steps is `g` and their
/// number.
impl fmt::Display for Parent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(branch) = self.branch {
            write!(f, "{branch:x}")?;
        }
        if self.bump.is_multiple_of(NOTIFY_BUMP) {
            write!(f, "-{:x}-g{:x}", self.revision, self.bump / NOTIFY_BUMP)
        } else {
            write!(f, "-{:x}-{:x}", self.revision, self.bump)
        }
    }
}
