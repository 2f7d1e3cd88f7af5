//! The rules of the catalog: which backups should exist, and which retention rule may delete them. Nothing here does
//! I/O.
//!
//! A chain is a full backup and the increments that build on it. The catalog has one entry for each chain. A chain is
//! *lost* while its last backup can't be restored. Retention shortens (*trims*) an entry before it deletes anything, so
//! no member mistakes a deletion for a loss.
//!
//! An entry also names the rules that have kept its chain. The flags prune by the longest `--backup-keep` that any
//! member has had for the chain. All other deletions are reviewed by a [hold](kuorum_state::policy::deletion_hold).

use std::collections::{BTreeMap, BTreeSet};

use kuorum_proto::kuorum::v1::CatalogChain;
use kuorum_state::policy::backup::{ExistingBackup, deletable, newest_full};
use kuorum_state::policy::deletion_hold;

/// The most chains in the catalog of one target. Each takes about 100 bytes in a Raft entry. Further chains are not
/// deleted until they have an entry.
const CHAINS_MAX: usize = 4_096;
/// The value of `CatalogChain::schedule` if no schedule plugin has kept the chain.
pub(crate) const NO_SCHEDULE: u64 = 0;
/// The value of `CatalogChain::schedule` if different schedule plugins have kept the chain.
const SEVERAL_SCHEDULES: u64 = 1;

/// The rule by which backups are deleted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Rule {
    /// The built-in rule, which keeps backups for a fixed time.
    Native { keep_ms: u64 },
    /// A schedule plugin, identified by the digest of its component and configuration.
    Plugin(u64),
}

impl Rule {
    /// Records in a catalog entry that this rule has kept the chain.
    pub(crate) fn stamp(self, chain: &mut CatalogChain) {
        match self {
            Self::Native { keep_ms } => chain.keep_ms = chain.keep_ms.max(keep_ms),
            Self::Plugin(digest) => {
                // Members of older releases delete only by the plugin that is recorded here.
                let is_only_plugin = chain.schedule == NO_SCHEDULE || chain.schedule == digest;
                chain.schedule = if is_only_plugin { digest } else { SEVERAL_SCHEDULES };
            }
        }
    }

    /// Identifies the schedule for a hold. All flags count as one, since the catalog covers a change of them.
    pub(crate) fn schedule_id(self) -> u64 {
        match self {
            Self::Native { .. } => deletion_hold::FLAGS,
            Self::Plugin(digest) => digest,
        }
    }

    /// Decides on a backup of the chain that this rule wants to delete. `time_ms` is the time on the retention clock.
    fn judge(self, chain: &CatalogChain, backup: &ExistingBackup, time_ms: u64) -> Judgement {
        // A member has decided on it already, and the target has not deleted it yet, perhaps because it is locked.
        if chain.is_trimmed && backup.id > chain.last {
            return Judgement::Due;
        }
        let Self::Native { .. } = self else { return Judgement::ToReview };

        if backup.taken_ms.saturating_add(chain.keep_ms) >= time_ms {
            Judgement::Promised
        } else if chain.schedule == NO_SCHEDULE {
            Judgement::Due
        } else {
            Judgement::ToReview
        }
    }
}

/// What the catalog says about a requested deletion.
#[derive(Clone, Copy)]
enum Judgement {
    Due,
    ToReview,
    Promised,
}

/// The backups of a listing that can be restored: those whose bases are all listed.
#[derive(Default)]
pub(crate) struct Restorable<'a> {
    /// The position of each backup in its chain, by the backup's id.
    positions: BTreeMap<&'a str, ChainPosition<'a>>,
    /// The end of each chain, by the id of its full backup.
    ends: BTreeMap<&'a str, ChainEnd<'a>>,
}

#[derive(Clone, Copy)]
struct ChainPosition<'a> {
    /// The id of the chain's full backup.
    full: &'a str,
    /// The number of backups from the full backup up to this one.
    length: u32,
}

/// The last restorable backup of a chain. The default stands for a chain that has none.
#[derive(Clone, Copy, Default)]
struct ChainEnd<'a> {
    last: &'a str,
    /// The number of backups from the full backup up to the last one.
    length: u32,
}

impl<'a> Restorable<'a> {
    /// Finds the restorable ones among `backups`. They must be sorted by id, so that each comes after its base.
    pub(crate) fn of(backups: impl IntoIterator<Item = &'a ExistingBackup>) -> Self {
        let mut restorable = Self::default();
        for ExistingBackup { id, base, .. } in backups {
            let position = match base {
                None => ChainPosition { full: id, length: 1 },
                Some(base) => {
                    // An increment can't be restored without its base.
                    let Some(base) = restorable.positions.get(base.as_str()) else { continue };
                    ChainPosition { full: base.full, length: base.length + 1 }
                }
            };
            restorable.positions.insert(id, position);
            restorable.ends.insert(position.full, ChainEnd { last: id, length: position.length });
        }
        restorable
    }

    /// Returns true if the backup with this id can be restored.
    pub(crate) fn has(&self, id: &str) -> bool {
        self.positions.contains_key(id)
    }

    /// Returns the id of the full backup that a backup builds on. Returns `None` if the backup can't be restored.
    pub(crate) fn full_of(&self, id: &str) -> Option<&'a str> {
        Some(self.positions.get(id)?.full)
    }

    /// Returns the number of a chain's backups that the catalog expects, but that can't be restored.
    pub(crate) fn lost(&self, chain: &CatalogChain) -> u32 {
        let is_complete = chain.length == 0 || self.has(&chain.last);
        if is_complete {
            return 0;
        }

        // At least the last backup is lost, however many others there are.
        let restorable_length = self.end(chain).length;
        chain.length.saturating_sub(restorable_length).max(1)
    }

    /// Sets the end of a catalog entry to the chain's last restorable backup.
    pub(crate) fn adopt(&self, chain: &mut CatalogChain) {
        let end = self.end(chain);
        end.last.clone_into(&mut chain.last);
        chain.length = end.length;
    }

    fn end(&self, chain: &CatalogChain) -> ChainEnd<'a> {
        self.ends.get(chain.full.as_str()).copied().unwrap_or_default()
    }

    /// Updates the catalog from the listing: adds new backups, and drops the chains that retention has deleted. `own`
    /// are the backups of this member's branch. The entries of lost chains stay as they are.
    pub(crate) fn update(&self, chains: &mut Vec<CatalogChain>, own: &[ExistingBackup]) {
        // Give each full backup an entry. The sort is stable, so an existing entry wins over its new duplicate.
        for full in own.iter().filter(|backup| backup.base.is_none()) {
            chains.push(CatalogChain { full: full.id.clone(), ..CatalogChain::default() });
        }
        chains.sort_by(|one, other| one.full.cmp(&other.full));
        chains.dedup_by(|later, earlier| later.full == earlier.full);

        // A trimmed chain must not take back the backups that are being deleted. Only the newest chain still grows.
        let newest_id = newest_full(own).map(|full| full.id.as_str());
        for chain in chains.iter_mut() {
            let may_grow = !chain.is_trimmed || Some(chain.full.as_str()) == newest_id;
            if may_grow && self.lost(chain) == 0 {
                self.adopt(chain);
            }
        }

        // An entry that was trimmed to nothing stays until its full backup is gone.
        chains.retain(|chain| chain.length > 0 || self.ends.contains_key(chain.full.as_str()));

        // A full catalog keeps the oldest chains and the newest one.
        if chains.len() > CHAINS_MAX {
            chains.drain(CHAINS_MAX - 1..chains.len() - 1);
        }
    }
}

/// A plan's deletions, sorted by what the catalog says about them. Each list has a backup before its base.
#[derive(Default, PartialEq, Debug)]
pub(crate) struct Deletions {
    /// The backups that may be deleted now.
    pub(crate) due: Vec<String>,
    /// The backups that a plugin wants to delete, or has kept. A hold decides on them.
    pub(crate) to_review: Vec<String>,
    /// The backups that a longer `--backup-keep` has promised to keep. Only an operator's consent releases them.
    pub(crate) promised: Vec<String>,
}

/// Sorts the backups that a rule has `requested` to delete. `time_ms` is the time on the retention clock.
///
/// A backup is left out if its chain is lost or has no catalog entry.
pub(crate) fn deletions(
    chains: &[CatalogChain],
    backups: &[ExistingBackup],
    requested: &[String],
    rule: Rule,
    time_ms: u64,
) -> Deletions {
    let mut deletions = Deletions::default();
    let unneeded: BTreeSet<String> = deletable(backups, requested).into_iter().collect();
    if unneeded.is_empty() {
        return deletions;
    }

    let restorable = Restorable::of(backups);
    let chains_by_full: BTreeMap<&str, &CatalogChain> =
        chains.iter().map(|chain| (chain.full.as_str(), chain)).collect();
    let lost_chains: Vec<&CatalogChain> = chains.iter().filter(|chain| restorable.lost(chain) > 0).collect();

    // The newest backup comes first, because a promised backup keeps its bases.
    let mut promised_bases = BTreeSet::new();
    for backup in backups.iter().rev().filter(|backup| unneeded.contains(&backup.id)) {
        let judgement = if promised_bases.contains(&backup.id) {
            Judgement::Promised
        } else if let Some(full) = restorable.full_of(&backup.id) {
            let Some(chain) = chains_by_full.get(full) else { continue };
            if restorable.lost(chain) > 0 {
                continue;
            }
            rule.judge(chain, backup, time_ms)
        } else {
            // The remains of a lost chain are useful again if its missing part comes back.
            let is_in_lost_chain = lost_chains.iter().any(|chain| chain.full <= backup.id && backup.id <= chain.last);
            if is_in_lost_chain {
                continue;
            }
            Judgement::Due
        };

        match judgement {
            Judgement::Due => deletions.due.push(backup.id.clone()),
            Judgement::ToReview => deletions.to_review.push(backup.id.clone()),
            Judgement::Promised => {
                promised_bases.extend(&backup.base);
                deletions.promised.push(backup.id.clone());
            }
        }
    }
    deletions
}

/// Takes the backups `ids` out of the catalog, before they are deleted. Each affected chain then ends with its last
/// backup that stays.
pub(crate) fn trim(chains: &mut [CatalogChain], backups: &[ExistingBackup], ids: &[String]) {
    let deleted: BTreeSet<&String> = ids.iter().collect();
    let staying = Restorable::of(backups.iter().filter(|backup| !deleted.contains(&backup.id)));

    for chain in chains {
        if deleted.contains(&chain.last) {
            staying.adopt(chain);
            chain.is_trimmed = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Backups such as `a0 a1 b0`: a letter is a chain, and 0 its full backup. All were taken at the time 100.
    fn listing(ids: &str) -> Vec<ExistingBackup> {
        let backup = |id: &str| {
            let base = id[1..].parse::<u8>().unwrap().checked_sub(1).map(|number| format!("{}{number}", &id[..1]));
            ExistingBackup {
                id: id.into(),
                base,
                revision: 1,
                index: 1,
                branch: 0,
                taken_ms: 100,
                bytes: 1,
                is_verified: false,
            }
        };
        ids.split_whitespace().map(backup).collect()
    }

    /// Updates the catalog from a listing. Returns the number of lost backups.
    fn list(chains: &mut Vec<CatalogChain>, ids: &str) -> u32 {
        let backups = listing(ids);
        let restorable = Restorable::of(&backups);
        restorable.update(chains, &backups);
        chains.iter().map(|chain| restorable.lost(chain)).sum()
    }

    /// Returns the backups that are due, to be reviewed, and promised.
    fn delete_all(chains: &[CatalogChain], ids: &str, rule: Rule) -> [String; 3] {
        let requested: Vec<String> = ids.split(' ').map(str::to_owned).collect();
        let Deletions { due, to_review, promised } = deletions(chains, &listing(ids), &requested, rule, 200);
        [due, to_review, promised].map(|ids| ids.join(" "))
    }

    #[test]
    fn any_part_of_any_chain_is_missed_until_it_is_back() {
        let mut chains = Vec::new();
        for (ids, lost) in
            [("a0 a1 a2 b0", 0), ("a0 a1 b0", 1), ("a0 a2 b0", 2), ("b0", 3), ("", 4), ("a0 a1 a2 b0", 0)]
        {
            assert_eq!(list(&mut chains, ids), lost, "{ids}");
        }
        assert_eq!(delete_all(&chains, "a0 a2 b0", Rule::Plugin(7)), ["", "", ""]);
    }

    #[test]
    fn a_listing_during_a_deletion_finds_no_loss() {
        let (mut chains, all) = (Vec::new(), "a0 a1 b0 b1 c0");
        list(&mut chains, all);
        trim(&mut chains, &listing(all), &["b1", "a1", "a0"].map(str::to_owned));
        assert_eq!([all, "a0 b0 c0", "b0 c0", "c0"].map(|ids| list(&mut chains, ids)), [0, 0, 0, 1]);
        assert_eq!(chains.len(), 2);
    }

    #[test]
    fn a_deletion_that_has_begun_is_not_reviewed_again() {
        let (mut chains, all) = (Vec::new(), "a0 a1 b0 b1 c0");
        list(&mut chains, all);
        trim(&mut chains, &listing(all), &["b1", "a1", "a0"].map(str::to_owned));
        assert_eq!(delete_all(&chains, all, Rule::Plugin(7)), ["b1 a1 a0", "b0", ""]);
    }

    #[test]
    fn only_the_flags_prune_without_a_review_and_the_longest_applies() {
        let (short, long) = (Rule::Native { keep_ms: 10 }, Rule::Native { keep_ms: 1_000 });
        let (one, other) = (Rule::Plugin(7), Rule::Plugin(8));
        let after = |rules: &[Rule]| {
            let mut chains = Vec::new();
            list(&mut chains, "a0 a1 b0");
            rules.iter().for_each(|rule| chains.iter_mut().for_each(|chain| rule.stamp(chain)));
            delete_all(&chains, "a0 a1 b0", rules[rules.len() - 1])
        };
        assert_eq!(after(&[short]), ["a1 a0", "", ""]);
        for rules in [&[one][..], &[one, short], &[one, other], &[long, one]] {
            assert_eq!(after(rules), ["", "a1 a0", ""], "{rules:?}");
        }
        for rules in [&[long, short][..], &[one, long, short]] {
            assert_eq!(after(rules), ["", "", "a1 a0"], "{rules:?}");
        }
    }
}
