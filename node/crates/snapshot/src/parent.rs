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
    /// The revision at which the child began.
    pub fn bumped_revision(self) -> i64 {
        self.revision.saturating_add_unsigned(self.bump)
    }

    pub fn parse(text: &str) -> Option<Self> {
        let [branch, revision, bump] = Vec::from_iter(text.split('-'))[..] else { return None };
        let number = |text| u64::from_str_radix(text, 16).ok();
        let bump = match bump.strip_prefix('g') {
            Some(steps) => number(steps)?.checked_mul(NOTIFY_BUMP)?,
            None => number(bump)?,
        };
        Some(Self { branch: number(branch), revision: number(revision)?.try_into().ok()?, bump })
    }
}

/// `BRANCH-REVISION-BUMP` in hex. It must fit into a file name, so a bump of whole steps is `g` and their number.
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
