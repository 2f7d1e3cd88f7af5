//! Revisions between two chains of backups that can't be restored.
//!
//! Gaps are computed from a target's listing alone, so every member and the offline commands find the same ones.

use std::collections::BTreeMap;
use std::fmt;

use kuorum_base::clock::date;
use kuorum_state::policy::backup::ExistingBackup;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupGap {
    /// The last backup before the gap.
    pub before: ExistingBackup,
    /// The full backup after the gap.
    pub after: ExistingBackup,
}

impl fmt::Display for BackupGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "no moment between {} and {} can be restored", describe_end(&self.before), describe_end(&self.after))
    }
}

/// The revision and time at which a backup ends, in the form that a restore accepts.
pub(crate) fn describe_end(backup: &ExistingBackup) -> String {
    format!("revision {} at {}", backup.revision, date::exact(backup.taken_ms))
}

/// Finds the gaps in each branch, in their order. `backups` is sorted by id.
pub(crate) fn gaps(backups: &[ExistingBackup]) -> Vec<BackupGap> {
    // The first and the last backup of each chain, and the chain of each backup.
    let (mut chains, mut chain_of) = (Vec::<(&ExistingBackup, &ExistingBackup)>::new(), BTreeMap::<&str, usize>::new());
    for backup in backups {
        let number = match &backup.base {
            None => {
                chains.push((backup, backup));
                chains.len() - 1
            }
            Some(base) if chain_of.contains_key(base.as_str()) => chain_of[base.as_str()],
            Some(_) => continue,
        };
        chain_of.insert(&backup.id, number);
        chains[number].1 = std::cmp::max_by_key(chains[number].1, backup, |backup| backup.order());
    }
    chains.sort_by_key(|(full, _)| (full.branch, full.order()));
    let (mut gaps, mut reached) = (Vec::new(), None::<&ExistingBackup>);
    for (full, last) in chains {
        let before = reached.filter(|reached| reached.branch == full.branch);
        if let Some(before) = before.filter(|before| before.revision < full.revision) {
            gaps.push(BackupGap { before: before.clone(), after: full.clone() });
        }
        reached = before.into_iter().chain([last]).max_by_key(|backup| backup.order());
    }
    gaps
}
