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

use std::collections::{BTreeMap, HashMap, VecDeque};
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
    /// Orders the entries that are not left out. Those that exist get a place too, since they may go before the plan is
    /// made.
    pub(super) fn of(scope: &Scope, entries: &[Entry]) -> Self {
        let dependents = graph::dependents(entries);
        let Levels { levels, sequence } = Levels::of(entries, &dependents);
        let groups = groups(&levels, &dependents, &sequence);
        let mut stages: BTreeMap<Level, u32> = levels.iter().map(|level| (level.stage(), 0)).collect();
        stages.values_mut().zip(0..).for_each(|(stage, number)| *stage = number);
        let kept = sequence.iter().enumerate().filter(|(_, index)| entries[**index].omission.is_none());
        let slots = kept.map(|(position, &index)| {
            let slot = Slot { stage: stages[&levels[index].stage()], group: groups[index], position };
            (entries[index].key.clone(), slot)
        });
        let mut pauses: Vec<Duration> = stages.keys().map(|level| level.pause()).collect();
        let is_defined_anew = |entry: &Entry| {
            let key = scope.definition_key(&entry.resource);
            key.and_then(|key| entries.binary_search_by(|other| other.key.cmp(&key)).ok())
                .is_some_and(|definition| entries[definition].returns())
        };
        let may_be_owned_owner = |index: &usize| match levels[*index] {
            Level::Custom(_) => true,
            _ => !entries[*index].owners.is_empty() && !dependents[*index].is_empty(),
        };
        let unwatched_owners =
            (0..entries.len()).filter(may_be_owned_owner).filter(|index| is_defined_anew(&entries[*index]));
        if let Some(stage) = unwatched_owners.map(|index| stages[&levels[index].stage()]).min()
            && let Some(pause) = pauses.get_mut(stage as usize + 1)
        {
            *pause = DISCOVERY_PAUSE;
        }
        Self { slots: slots.collect(), pauses }
    }

    /// Returns `None` for a key that is left out.
    pub(crate) fn slot(&self, key: &[u8]) -> Option<Slot> {
        self.slots.get(key).copied()
    }

    /// The time that must pass between two stages, if those between them have nothing to write.
    pub(crate) fn pause(&self, earlier: u32, later: u32) -> Duration {
        self.pauses[earlier as usize + 1..=later as usize].iter().copied().max().unwrap_or_default()
    }
}

impl Level {
    /// The level of an entry, whatever its returning owners are. `customs` has the levels of custom resources.
    fn least(entry: &Entry, entries: &[Entry], customs: &HashMap<&str, u32>) -> Self {
        match (entry.resource.as_str(), &entry.object) {
            _ if !entry.returns() => Self::Single,
            (DEFINITIONS, _) => Self::Definition,
            (NAMESPACES, _) => Self::Namespace(0),
            (SERVICES | "serviceaccounts", None) => Self::Undecoded(0),
            (custom, None) if custom.contains('.') => Self::Custom(customs[custom]),
            ("deployments" | "statefulsets" | "daemonsets" | "cronjobs" | "controllers", None) => Self::Undecoded(1),
            ("replicasets" | "jobs", None) => Self::Undecoded(2),
            (_, None) => Self::Undecoded(3),
            (_, Some(_)) => Self::Decoded(entry.standings(entries).any(|owner| owner == OwnerState::Restored).into()),
        }
    }

    /// The level of an owner's dependents.
    fn below(self) -> Self {
        match self {
            Self::Definition | Self::Single => Self::Decoded(1),
            Self::Decoded(depth) => Self::Decoded(depth + 1),
            Self::Custom(depth) => Self::Custom(depth + 1),
            Self::Undecoded(depth) => Self::Undecoded(depth + 1),
            Self::Namespace(depth) => Self::Namespace(depth + 1),
        }
    }

    /// The pause before the stage that begins with this level.
    fn pause(self) -> Duration {
        match self {
            Self::Definition | Self::Single | Self::Decoded(0) => Duration::ZERO,
            Self::Decoded(depth) | Self::Custom(depth) | Self::Undecoded(depth) | Self::Namespace(depth) => {
                if depth <= PAUSES_MAX { PAUSE } else { Duration::ZERO }
            }
        }
    }

    /// The first level of the stage in which this one is written.
    fn stage(self) -> Self {
        match self {
            Self::Decoded(1) => Self::Decoded(0),
            Self::Namespace(1) => Self::Namespace(0),
            other => other,
        }
    }
}

struct Levels {
    /// For each entry.
    levels: Vec<Level>,
    /// The entries, with owners before their dependents.
    sequence: Vec<usize>,
}

impl Levels {
    /// Sorts topologically. Cycles of owners, and all that is below them, come last and on one level.
    fn of(entries: &[Entry], dependents: &[Vec<usize>]) -> Self {
        let mut by_age: Vec<usize> = (0..entries.len()).collect();
        by_age.sort_by_key(|index| entries[*index].create_revision);
        let mut customs = HashMap::new();
        let mut next = 0..;
        for entry in by_age.iter().map(|index| &entries[*index]).filter(|entry| entry.resource.contains('.')) {
            customs.entry(entry.resource.as_str()).or_insert_with(|| next.next().expect("the range has no end"));
        }
        let mut levels: Vec<Level> = entries.iter().map(|entry| Level::least(entry, entries, &customs)).collect();
        let mut unplaced_owners = vec![0_usize; entries.len()];
        dependents.iter().flatten().for_each(|dependent| unplaced_owners[*dependent] += 1);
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
                ready.extend((unplaced_owners[dependent] == 0).then_some(dependent));
            }
        }
        let cyclic: Vec<usize> = (0..entries.len()).filter(|index| unplaced_owners[*index] > 0).collect();
        if let Some(level) = cyclic.iter().map(|index| levels[*index]).max() {
            cyclic.iter().for_each(|index| levels[*index] = level);
        }
        sequence.extend(cyclic);
        Self { levels, sequence }
    }
}

/// Joins the entries of a stage that own each other. Groups are numbered as they first appear in `sequence`.
fn groups(levels: &[Level], dependents: &[Vec<usize>], sequence: &[usize]) -> Vec<usize> {
    fn find(parents: &mut [usize], mut index: usize) -> usize {
        while parents[index] != index {
            parents[index] = parents[parents[index]];
            index = parents[index];
        }
        index
    }
    let mut parents: Vec<usize> = (0..levels.len()).collect();
    for (owner, dependents) in dependents.iter().enumerate() {
        for &dependent in dependents.iter().filter(|dependent| levels[**dependent].stage() == levels[owner].stage()) {
            let root = find(&mut parents, dependent);
            parents[root] = find(&mut parents, owner);
        }
    }
    let mut groups = vec![0; levels.len()];
    let mut numbers = HashMap::new();
    for (position, &index) in sequence.iter().enumerate() {
        groups[index] = *numbers.entry(find(&mut parents, index)).or_insert(position);
    }
    groups
}
