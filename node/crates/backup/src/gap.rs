//! Revisions between two chains of backups that can't be restored.
//!
//! Gaps are computed from a target's listing alone, so every member and the offline commands find the same ones.

use std::collections::BTreeMap;
use std::fmt;

use kuorum_base::clock::date;
use kuorum_state::policy::backup::ExistingBackup;

/// The revisions between the end of one chain and the next full backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupGap {
    /// The last backup before the gap.
    pub before: ExistingBackup,
    /// The full backup after the gap.
    pub after: ExistingBackup,
}

impl fmt::Display for BackupGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "no point in time between {} and {} can be restored",
            describe_end(&self.before),
            describe_end(&self.after)
        )
    }
}

/// Describes the revision and time at which a backup ends, in the form that a restore accepts.
pub(crate) fn describe_end(backup: &ExistingBackup) -> String {
    format!("revision {} at {}", backup.revision, date::exact(backup.taken_ms))
}

/// The two ends of a chain.
struct ChainEnds<'a> {
    full: &'a ExistingBackup,
    /// The most advanced backup of the chain.
    last: &'a ExistingBackup,
}

/// Returns the gaps between the chains of each branch, in their order. `backups` is sorted by id.
pub(crate) fn gaps(backups: &[ExistingBackup]) -> Vec<BackupGap> {
    let mut chains = chains_of(backups);
    chains.sort_by_key(|chain| (chain.full.branch, chain.full.order()));

    let mut gaps = Vec::new();
    // The most advanced backup of the chains so far, within the current branch.
    let mut reached: Option<&ExistingBackup> = None;
    for ChainEnds { full, last } in chains {
        let Some(before) = reached.filter(|reached| reached.branch == full.branch) else {
            reached = Some(last);
            continue;
        };

        if before.revision < full.revision {
            gaps.push(BackupGap { before: before.clone(), after: full.clone() });
        }
        if last.order() >= before.order() {
            reached = Some(last);
        }
    }
    gaps
}

/// Groups backups into chains. An increment whose base is missing belongs to none. `backups` is sorted by id.
fn chains_of(backups: &[ExistingBackup]) -> Vec<ChainEnds<'_>> {
    let mut chains = Vec::new();
    let mut chain_by_id: BTreeMap<&str, usize> = BTreeMap::new();
    for backup in backups {
        let Some(base) = &backup.base else {
            chain_by_id.insert(&backup.id, chains.len());
            chains.push(ChainEnds { full: backup, last: backup });
            continue;
        };

        let Some(&number) = chain_by_id.get(base.as_str()) else { continue };
        chain_by_id.insert(&backup.id, number);
        let chain = &mut chains[number];
        if backup.order() >= chain.last.order() {
            chain.last = backup;
        }
    }
    chains
}
