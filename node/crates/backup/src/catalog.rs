//! The rules of the catalog: which backups should exist, and which schedule may delete them. Nothing here does I/O.
//!
//! The catalog has one entry for each chain. A chain is *lost* while its last backup can't be restored. Retention
//! shortens an entry before it deletes anything, so no member takes a deletion for a loss.
//!
//! An entry also names the rules that have kept its chain. A backup that the present rule would delete and an earlier
//! one may not is *held*, until an operator agrees.

use std::collections::{BTreeMap, BTreeSet};

use kuorum_proto::kuorum::v1::CatalogChain;
use kuorum_state::policy::backup::{ExistingBackup, deletable, newest_full};

/// The chains of one target, at about 100 bytes each in a Raft entry. Further ones are not deleted until they have an
/// entry.
const CHAINS_MAX: usize = 4_096;
/// Values of `CatalogChain::schedule` that are no digest.
pub(crate) const NO_SCHEDULE: u64 = 0;
const SEVERAL_SCHEDULES: u64 = 1;

/// The rule by which backups are deleted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Rule {
    Native {
        keep_ms: u64,
    },
    /// The digest of a schedule's component and configuration.
    Plugin(u64),
}

impl Rule {
    /// Records that this rule has kept a chain.
    pub(crate) fn stamp(self, chain: &mut CatalogChain) {
        match self {
            Self::Native { keep_ms } if chain.schedule == NO_SCHEDULE => chain.keep_ms = chain.keep_ms.max(keep_ms),
            Self::Native { .. } => {}
            Self::Plugin(digest) => chain.schedule = if self.owns(chain) { digest } else { SEVERAL_SCHEDULES },
        }
    }

    fn owns(self, chain: &CatalogChain) -> bool {
        chain.schedule == NO_SCHEDULE || self == Self::Plugin(chain.schedule)
    }
}

/// The backups of a listing that can be restored.
#[derive(Default)]
pub(crate) struct Restorable<'a> {
    /// Each backup's full backup, and the length of the chain up to it.
    places: BTreeMap<&'a str, (&'a str, u32)>,
    /// Each full backup's last backup, and the same length.
    ends: BTreeMap<&'a str, (&'a str, u32)>,
}

impl<'a> Restorable<'a> {
    /// Indexes backups that are sorted by id.
    pub(crate) fn of(backups: impl IntoIterator<Item = &'a ExistingBackup>) -> Self {
        let mut restorable = Self::default();
        for ExistingBackup { id, base, .. } in backups {
            let before = base.as_deref().map_or(Some((id.as_str(), 0)), |base| restorable.places.get(base).copied());
            let Some((full, length)) = before else { continue };
            restorable.places.insert(id, (full, length + 1));
            restorable.ends.insert(full, (id, length + 1));
        }
        restorable
    }

    pub(crate) fn has(&self, id: &str) -> bool {
        self.places.contains_key(id)
    }

    pub(crate) fn full_of(&self, id: &str) -> Option<&'a str> {
        Some(self.places.get(id)?.0)
    }

    /// The number of a chain's backups that should be restorable, and are not.
    pub(crate) fn lost(&self, chain: &CatalogChain) -> u32 {
        let is_whole = chain.length == 0 || self.has(&chain.last);
        if is_whole { 0 } else { chain.length.saturating_sub(self.end(chain).1).max(1) }
    }

    /// Makes an entry say what there is.
    pub(crate) fn adopt(&self, chain: &mut CatalogChain) {
        let (last, length) = self.end(chain);
        (chain.last, chain.length) = (last.to_owned(), length);
    }

    fn end(&self, chain: &CatalogChain) -> (&'a str, u32) {
        self.ends.get(chain.full.as_str()).copied().unwrap_or_default()
    }

    /// Adds the new backups of this member's branch, and drops the chains that retention has deleted.
    pub(crate) fn update(&self, chains: &mut Vec<CatalogChain>, own: &[ExistingBackup]) {
        let newest = newest_full(own).map(|full| full.id.as_str());
        let fulls = own.iter().filter(|backup| backup.base.is_none());
        chains.extend(fulls.map(|full| CatalogChain { full: full.id.clone(), ..CatalogChain::default() }));
        // The sort is stable, so the known entries stay.
        chains.sort_by(|one, other| one.full.cmp(&other.full));
        chains.dedup_by(|later, earlier| later.full == earlier.full);
        for chain in chains.iter_mut().filter(|chain| self.lost(chain) == 0) {
            if !chain.is_trimmed || Some(chain.full.as_str()) == newest {
                self.adopt(chain);
            }
        }
        chains.retain(|chain| chain.length > 0 || self.ends.contains_key(chain.full.as_str()));
        if chains.len() > CHAINS_MAX {
            chains.drain(CHAINS_MAX - 1..chains.len() - 1);
        }
    }
}

/// The outcome of a plan's deletions.
#[derive(Default, PartialEq, Debug)]
pub(crate) struct Deletions {
    /// In the order of deletion.
    pub(crate) ids: Vec<String>,
    pub(crate) held: u32,
}

/// Decides which of the requested backups a rule may delete at this time of the retention clock.
pub(crate) fn deletions(
    chains: &[CatalogChain],
    backups: &[ExistingBackup],
    requested: &[String],
    rule: Rule,
    time_ms: u64,
) -> Deletions {
    let due: BTreeSet<String> = deletable(backups, requested).into_iter().collect();
    if due.is_empty() {
        return Deletions::default();
    }
    let restorable = Restorable::of(backups);
    let entries: BTreeMap<&str, &CatalogChain> = chains.iter().map(|chain| (chain.full.as_str(), chain)).collect();
    // The remains of a lost chain are of use again if its missing part comes back.
    let lost: Vec<&CatalogChain> = chains.iter().filter(|chain| restorable.lost(chain) > 0).collect();
    let (mut allowed, mut with_consent) = (Vec::new(), Vec::new());
    for backup in backups.iter().filter(|backup| due.contains(&backup.id)) {
        let is_allowed = match restorable.places.get(backup.id.as_str()).map(|(full, _)| entries.get(full)) {
            Some(Some(chain)) if restorable.lost(chain) == 0 => {
                rule.owns(chain) && (chain.keep_ms == 0 || backup.taken_ms.saturating_add(chain.keep_ms) < time_ms)
            }
            None if !lost.iter().any(|chain| (&chain.full..=&chain.last).contains(&&backup.id)) => true,
            Some(_) | None => continue,
        };
        allowed.extend(is_allowed.then(|| backup.id.clone()));
        with_consent.push(backup.id.clone());
    }
    let ids = deletable(backups, &allowed);
    let held = deletable(backups, &with_consent).len() - ids.len();
    Deletions { ids, held: u32::try_from(held).unwrap_or(u32::MAX) }
}

/// Takes backups out of the catalog, before they are deleted.
pub(crate) fn trim(chains: &mut [CatalogChain], backups: &[ExistingBackup], ids: &[String]) {
    let ids: BTreeSet<&String> = ids.iter().collect();
    let staying = Restorable::of(backups.iter().filter(|backup| !ids.contains(&backup.id)));
    for chain in chains.iter_mut().filter(|chain| ids.contains(&chain.last)) {
        staying.adopt(chain);
        chain.is_trimmed = true;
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

    fn delete_all(chains: &[CatalogChain], ids: &str, rule: Rule) -> (String, u32) {
        let requested: Vec<String> = ids.split(' ').map(str::to_owned).collect();
        let Deletions { ids, held } = deletions(chains, &listing(ids), &requested, rule, 200);
        (ids.join(" "), held)
    }

    #[test]
    fn any_part_of_any_chain_is_missed_until_it_is_back() {
        let mut chains = Vec::new();
        for (ids, lost) in
            [("a0 a1 a2 b0", 0), ("a0 a1 b0", 1), ("a0 a2 b0", 2), ("b0", 3), ("", 4), ("a0 a1 a2 b0", 0)]
        {
            assert_eq!(list(&mut chains, ids), lost, "{ids}");
        }
        assert_eq!(delete_all(&chains, "a0 a2 b0", Rule::Plugin(7)), (String::new(), 0));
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
    fn a_rule_deletes_only_what_no_earlier_rule_keeps() {
        let (short, long) = (Rule::Native { keep_ms: 10 }, Rule::Native { keep_ms: 1_000 });
        let (one, other) = (Rule::Plugin(7), Rule::Plugin(8));
        let after = |rules: &[Rule]| {
            let mut chains = Vec::new();
            list(&mut chains, "a0 a1 b0");
            rules.iter().for_each(|rule| chains.iter_mut().for_each(|chain| rule.stamp(chain)));
            delete_all(&chains, "a0 a1 b0", rules[rules.len() - 1])
        };
        for rules in [&[short][..], &[one], &[short, one], &[one, long, one]] {
            assert_eq!(after(rules), ("a1 a0".to_owned(), 0), "{rules:?}");
        }
        for rules in [&[one, short][..], &[one, other], &[one, other, one], &[long, short], &[long, one]] {
            assert_eq!(after(rules), (String::new(), 2), "{rules:?}");
        }
    }
}
