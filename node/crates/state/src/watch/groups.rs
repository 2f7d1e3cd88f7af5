//! Groups of watchers with the same keys. Finds the groups of a changed key.

use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;

use bytes::Bytes;

use crate::watch::excerpt::GroupChanges;
use crate::watch::intervals::IntervalTree;
use crate::watch::recent::CachedChange;
use crate::watch::watcher::WatchedKeys;

/// Tables with less capacity than this are never shrunk. Larger ones shrink at four times the capacity that they need.
const SPARE_MIN: usize = 4_096;

/// All groups of watchers. A hash table finds the group of a single key. An interval index over the distinct ranges
/// finds the groups of ranges, because many watchers tend to watch the same few. Each operation costs at most the
/// logarithm of the number of watchers.
#[derive(Default)]
pub(super) struct WatcherGroups {
    keys: HashMap<Bytes, u32>,
    ranges: HashMap<WatchedKeys, u32>,
    intervals: IntervalTree<u32>,
    /// The watchers of each group, indexed by the group's number.
    members: Vec<Vec<u64>>,
    /// Numbers of removed groups.
    free: Vec<u32>,
    len: usize,
}

/// The position of a watcher, by group and index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct GroupPosition {
    group: u32,
    at: u32,
}

impl WatcherGroups {
    /// The number of watchers in all groups.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn insert(&mut self, watcher: u64, watched: &WatchedKeys) -> GroupPosition {
        let group = self.group_of(watched);
        let members = &mut self.members[group as usize];
        members.push(watcher);
        self.len += 1;
        let at = u32::try_from(members.len() - 1).expect("memory ends before four thousand million watchers do");
        GroupPosition { group, at }
    }

    fn group_of(&mut self, watched: &WatchedKeys) -> u32 {
        let known = match watched {
            WatchedKeys::One(key) => self.keys.get(key),
            WatchedKeys::Range(..) => self.ranges.get(watched),
        };
        if let Some(group) = known {
            return *group;
        }
        let group = self.free.pop().unwrap_or_else(|| {
            self.members.push(Vec::new());
            u32::try_from(self.members.len() - 1).expect("memory ends before four thousand million groups do")
        });
        match watched {
            WatchedKeys::One(key) => {
                self.keys.insert(key.clone(), group);
            }
            WatchedKeys::Range(start, end) => {
                self.ranges.insert(watched.clone(), group);
                self.intervals.insert(start.clone(), end.clone(), group);
            }
        }
        group
    }

    /// Removes the watcher at this position. Returns the watcher that has moved there, if any.
    pub(super) fn remove(&mut self, watched: &WatchedKeys, position: GroupPosition) -> Option<u64> {
        let members = &mut self.members[position.group as usize];
        members.swap_remove(position.at as usize);
        self.len -= 1;
        if !members.is_empty() {
            return members.get(position.at as usize).copied();
        }
        *members = Vec::new();
        self.free.push(position.group);
        match watched {
            WatchedKeys::One(key) => {
                self.keys.remove(key);
            }
            WatchedKeys::Range(start, _) => {
                self.ranges.remove(watched);
                self.intervals.remove(start, position.group);
            }
        }
        None
    }

    /// Calls `found` with the number of every group that watches the key.
    pub(super) fn matching(&self, key: &[u8], found: &mut impl FnMut(u32)) {
        if let Some(group) = self.keys.get(key) {
            found(*group);
        }
        self.intervals.find_containing(key, found);
    }

    pub(super) fn watches(&self, key: &[u8]) -> bool {
        let mut is_watched = false;
        self.matching(key, &mut |_| is_watched = true);
        is_watched
    }

    /// Collects the changes for each group that has any. The order of the groups is fixed, so that simulations are
    /// reproducible.
    pub(super) fn changes_by_group(&self, changes: &[Rc<CachedChange>]) -> BTreeMap<u32, GroupChanges> {
        let mut by_group: BTreeMap<u32, GroupChanges> = BTreeMap::new();
        for change in changes {
            self.matching(change.key(), &mut |group| by_group.entry(group).or_default().push(Rc::clone(change)));
        }
        by_group
    }

    /// The watcher at this index of a group. `None` past the last.
    pub(super) fn watcher(&self, group: u32, at: usize) -> Option<u64> {
        self.members[group as usize].get(at).copied()
    }

    /// All groups with their watchers.
    pub(super) fn all(&self) -> impl Iterator<Item = (u32, &[u64])> {
        (0..).zip(self.members.iter().map(Vec::as_slice))
    }

    /// Frees the memory of removed watchers.
    pub(super) fn trim(&mut self) {
        trim(&mut self.keys);
        trim(&mut self.ranges);
    }
}

/// Frees the memory of removed entries, if there is much of it.
pub(super) fn trim<K: std::hash::Hash + Eq, V>(table: &mut HashMap<K, V>) {
    if table.capacity() > SPARE_MIN.max(4 * table.len()) {
        table.shrink_to(2 * table.len());
    }
}
