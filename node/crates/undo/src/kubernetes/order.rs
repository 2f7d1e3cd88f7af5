//! The order in which objects return, as a pure decision.
//!
//! 1. **The Namespace comes last.** While it is missing, the API server refuses to create or update anything in it. So
//!    no controller can make a ReplicaSet, a Pod or a default ServiceAccount before the old one is back.
//! 2. **Owners come before their dependents**, because the garbage collector deletes an object whose owners are
//!    missing.
//! 3. **Each further level of ownership comes after a pause.** The garbage collector remembers the UIDs of deleted
//!    owners, also once they are back. If it sees a Pod before that Pod's ReplicaSet, it checks the ReplicaSet,
//!    believes the Deployment to be gone, and deletes the ReplicaSet. One transaction does not help: each resource has
//!    its own watch.
//! 4. **An owner that has no owner shares a transaction with its direct dependents.** Rule 3 is not needed for them. In
//!    a namespace that exists, a Deployment then finds its ReplicaSet, and does not make another.
//!
//! Definitions come first. Objects whose owners can't be read come late. Of these, custom resources are in the order of
//! their creation, since an owner is usually the older one. Built-in resources follow, in their usual order of
//! ownership.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::graph::{self, Entry, OwnerState};
use super::{DEFINITIONS, NAMESPACES, SERVICES, Scope};

/// The time for controllers to see the writes before. Their watches usually lag by milliseconds.
pub(super) const PAUSE: Duration = Duration::from_secs(2);
/// The garbage collector looks for new resources every 30 seconds, and sees no object of one until then.
pub(super) const DISCOVERY_PAUSE: Duration = Duration::from_secs(35);
/// Real objects have up to about six levels of owners. Longer chains go on without pauses.
const PAUSES_MAX: u32 = 30;

/// The stages, in the order in which they are written. The numbers count the levels of owners above an object.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Level {
    Definition,
    /// An object without owners or dependents. Others may use it, as a Pod uses a Secret.
    Single,
    Decoded(u32),
    /// Custom resources that can't be decoded. Each resource has a level, and its watch keeps the order within.
    Custom(u32),
    Undecoded(u32),
    Namespace(u32),
}

/// The place of a key in the order. Slots compare in the order of the writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Slot {
    pub(crate) stage: u32,
    /// The keys of a stage that have the same group belong into one transaction.
    pub(crate) group: usize,
    position: usize,
}

pub(crate) struct Order {
    slots: HashMap<Bytes, Slot>,
    /// The pause before each stage.
    pauses: Vec<Duration>,
}

impl Order {
    /// Orders the entries that are not left out. Those that exist get a slot too, since they may be deleted before the
    /// plan is made.
    pub(super) fn of(scope: &Scope, entries: &[Entry]) -> Self {
        let dependents = graph::dependents(entries);
        let Levels { levels, sequence } = Levels::of(entries, &dependents);
        let groups = groups(&levels, &dependents, &sequence);

        // Only the stages that have an entry get a number.
        let used_stages: BTreeSet<Level> = levels.iter().map(|level| level.stage()).collect();
        let stage_numbers: BTreeMap<Level, u32> = used_stages.iter().copied().zip(0..).collect();
        let stages: Vec<u32> = levels.iter().map(|level| stage_numbers[&level.stage()]).collect();

        let mut slots = HashMap::new();
        for (position, &index) in sequence.iter().enumerate() {
            let entry = &entries[index];
            if entry.omission.is_none() {
                slots.insert(entry.key.clone(), Slot { stage: stages[index], group: groups[index], position });
            }
        }

        // Rule 3 works only if the garbage collector watches the owner's resource. If the CRD returns with this
        // restore, the collector must discover it first.
        let mut stages_of_unwatched_owners = Vec::new();
        for (index, entry) in entries.iter().enumerate() {
            let is_owned_owner = !entry.owners.is_empty() && !dependents[index].is_empty();
            let has_unknown_owners = matches!(levels[index], Level::Custom(_));
            if (is_owned_owner || has_unknown_owners) && does_definition_return(scope, entry, entries) {
                stages_of_unwatched_owners.push(stages[index]);
            }
        }
        let mut pauses: Vec<Duration> = used_stages.iter().map(|level| level.pause()).collect();
        if let Some(stage) = stages_of_unwatched_owners.into_iter().min()
            && let Some(pause) = pauses.get_mut(stage as usize + 1)
        {
            *pause = DISCOVERY_PAUSE;
        }

        Self { slots, pauses }
    }

    /// Returns the slot of a key, or `None` for a key that is left out.
    pub(crate) fn slot(&self, key: &[u8]) -> Option<Slot> {
        self.slots.get(key).copied()
    }

    /// Returns the time that must pass between two stages, if those between them have nothing to write.
    pub(crate) fn pause(&self, earlier: u32, later: u32) -> Duration {
        self.pauses[earlier as usize + 1..=later as usize].iter().copied().max().unwrap_or_default()
    }
}

/// Returns whether the restore writes back the CRD of an entry's resource. `entries` are in key order.
fn does_definition_return(scope: &Scope, entry: &Entry, entries: &[Entry]) -> bool {
    let Some(key) = scope.definition_key(&entry.resource) else { return false };
    entries.binary_search_by(|other| other.key.cmp(&key)).is_ok_and(|definition| entries[definition].returns())
}

impl Level {
    /// Returns the lowest level of an entry, which its returning owners may raise. `custom_depths` has the depth for
    /// each custom resource whose objects can't be decoded.
    fn lowest(entry: &Entry, entries: &[Entry], custom_depths: &HashMap<&str, u32>) -> Self {
        if !entry.returns() {
            return Self::Single;
        }
        match (entry.resource.as_str(), &entry.object) {
            (DEFINITIONS, _) => Self::Definition,
            (NAMESPACES, _) => Self::Namespace(0),
            (SERVICES | "serviceaccounts", None) => Self::Undecoded(0),
            (custom, None) if custom.contains('.') => Self::Custom(custom_depths[custom]),
            ("deployments" | "statefulsets" | "daemonsets" | "cronjobs" | "controllers", None) => Self::Undecoded(1),
            ("replicasets" | "jobs", None) => Self::Undecoded(2),
            (_, None) => Self::Undecoded(3),
            (_, Some(_)) => {
                // An owner from an earlier restore counts as a level: the garbage collector remembers its deletion.
                let has_restored_owner = entry.owner_states(entries).any(|owner| owner == OwnerState::Restored);
                Self::Decoded(u32::from(has_restored_owner))
            }
        }
    }

    /// Returns the level of an owner's dependents.
    fn below(self) -> Self {
        match self {
            Self::Definition | Self::Single => Self::Decoded(1),
            Self::Decoded(depth) => Self::Decoded(depth + 1),
            Self::Custom(depth) => Self::Custom(depth + 1),
            Self::Undecoded(depth) => Self::Undecoded(depth + 1),
            Self::Namespace(depth) => Self::Namespace(depth + 1),
        }
    }

    /// Returns the pause before the stage that begins with this level.
    fn pause(self) -> Duration {
        match self {
            Self::Definition | Self::Single | Self::Decoded(0) => Duration::ZERO,
            Self::Decoded(depth) | Self::Custom(depth) | Self::Undecoded(depth) | Self::Namespace(depth) => {
                if depth <= PAUSES_MAX { PAUSE } else { Duration::ZERO }
            }
        }
    }

    /// Returns the first level of the stage in which this one is written.
    fn stage(self) -> Self {
        match self {
            Self::Decoded(1) => Self::Decoded(0),
            Self::Namespace(1) => Self::Namespace(0),
            other => other,
        }
    }
}

struct Levels {
    /// The level of each entry.
    levels: Vec<Level>,
    /// The indexes of the entries, with owners before their dependents.
    sequence: Vec<usize>,
}

impl Levels {
    /// Sorts the entries topologically, and puts each below its owners. Cycles of owners, and all that is below them,
    /// come last and on one level.
    fn of(entries: &[Entry], dependents: &[Vec<usize>]) -> Self {
        let mut by_age: Vec<usize> = (0..entries.len()).collect();
        by_age.sort_by_key(|index| entries[*index].create_revision);
        let custom_depths = custom_depths(entries, &by_age);
        let mut levels: Vec<Level> =
            entries.iter().map(|entry| Level::lowest(entry, entries, &custom_depths)).collect();

        let mut unplaced_owners = vec![0_usize; entries.len()];
        for &dependent in dependents.iter().flatten() {
            unplaced_owners[dependent] += 1;
        }

        let mut ready: VecDeque<usize> = by_age.into_iter().filter(|index| unplaced_owners[*index] == 0).collect();
        let mut sequence = Vec::with_capacity(entries.len());
        while let Some(owner) = ready.pop_front() {
            sequence.push(owner);
            if levels[owner] == Level::Decoded(0) && dependents[owner].is_empty() {
                levels[owner] = Level::Single;
            }
            for &dependent in &dependents[owner] {
                levels[dependent] = levels[dependent].max(levels[owner].below());
                unplaced_owners[dependent] -= 1;
                if unplaced_owners[dependent] == 0 {
                    ready.push_back(dependent);
                }
            }
        }

        let cyclic: Vec<usize> = (0..entries.len()).filter(|index| unplaced_owners[*index] > 0).collect();
        if let Some(level) = cyclic.iter().map(|index| levels[*index]).max() {
            for &index in &cyclic {
                levels[index] = level;
            }
        }
        sequence.extend(cyclic);
        Self { levels, sequence }
    }
}

/// Numbers the custom resources by their oldest objects. `by_age` has the indexes of the entries, the oldest first.
fn custom_depths<'a>(entries: &'a [Entry], by_age: &[usize]) -> HashMap<&'a str, u32> {
    let mut depths = HashMap::new();
    let mut next_depth = 0;
    for &index in by_age {
        let resource = entries[index].resource.as_str();
        if resource.contains('.') && !depths.contains_key(resource) {
            depths.insert(resource, next_depth);
            next_depth += 1;
        }
    }
    depths
}

/// Returns the group of each entry. An owner and its dependent share a group if they are in the same stage. A group's
/// number is the position in `sequence` of its first entry.
fn groups(levels: &[Level], dependents: &[Vec<usize>], sequence: &[usize]) -> Vec<usize> {
    // This is a union-find forest, in which each entry begins as its own root.
    let mut parents: Vec<usize> = (0..levels.len()).collect();
    for (owner, dependents) in dependents.iter().enumerate() {
        for &dependent in dependents {
            if levels[dependent].stage() == levels[owner].stage() {
                let dependent_root = find_root(&mut parents, dependent);
                parents[dependent_root] = find_root(&mut parents, owner);
            }
        }
    }

    let mut groups = vec![0; levels.len()];
    let mut group_by_root = HashMap::new();
    for (position, &index) in sequence.iter().enumerate() {
        let root = find_root(&mut parents, index);
        groups[index] = *group_by_root.entry(root).or_insert(position);
    }
    groups
}

/// Returns the root of an element in a union-find forest, and shortens the path to it.
fn find_root(parents: &mut [usize], mut index: usize) -> usize {
    while parents[index] != index {
        parents[index] = parents[parents[index]];
        index = parents[index];
    }
    index
}
