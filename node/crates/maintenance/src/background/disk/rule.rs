//! Decides when garbage is reclaimed. Nothing here measures, reads a clock or does I/O.
//!
//! The decision depends only on the amount of garbage and on the *room*: the bytes by which the data in use could grow
//! before it meets the quota or the end of the disk. Garbage may take a third of the room. Apart from that, it is freed
//! once there is enough of it to pay for the work.

use kuorum_store::mvcc::StoreSizes;
use kuorum_store::storage::{Garbage, Tolerance};

/// A store with up to this many versions is scanned after each compaction. That takes about 0.1 s.
pub(super) const SMALL_STORE_VERSIONS_MAX: u64 = 50_000;
/// Beyond this many versions a scan takes seconds, and a client waits for it only if space is short.
const MEDIUM_STORE_VERSIONS_MAX: u64 = 1_000_000;
/// Garbage may take the room divided by this.
const ROOM_DIVISOR: u64 = 3;
/// A scan is due when the garbage that none has seen may be the store's size, or its room, divided by this.
const UNSCANNED_DIVISOR: u64 = 16;
/// It is also due after this many compacted changes for each version, so that the errors of estimates do not add up.
const CHANGES_PER_VERSION_MAX: u64 = 4;
/// Value files are collected when their new garbage is the store's size divided by this.
const NEW_VALUES_DIVISOR: u64 = 32;
/// An LSM tombstone weighs as much as this many bytes of garbage. A few scans that pass it cost as much as a merge of
/// these bytes.
const REMOVAL_BYTES: u64 = 1 << 10;
/// With room to spare, less garbage than this is left to the ordinary merges, and members need not take turns for it.
const MUCH_BYTES: u64 = 64 << 20;
/// The time in which only one member begins heavy work.
const TURN_MS: u64 = 2_000;

#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    pub(super) sizes: StoreSizes,
    pub(super) garbage: Garbage,
    /// About how many versions a scan would read.
    pub(super) versions: u64,
    pub(super) quota_bytes: Option<u64>,
    /// The free disk space that the store can take before writes are about to be refused.
    pub(super) disk_spare_bytes: u64,
    pub(super) load: Load,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Load {
    Idle,
    /// Clients write, and this member may begin heavy work.
    OwnTurn,
    /// Clients write, and another member may. If all did, no quorum would have a quiet disk.
    OtherTurn,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// Scan the store, to replace estimates by measurements.
    Measure,
    FreeValues(Tolerance),
    MergeTables,
}

/// The steps that are due, in their order. Each one changes the facts, so the caller asks again after it.
pub(super) fn due_steps(facts: &Facts) -> Vec<Step> {
    let Some(unscanned) = facts.garbage.unscanned else { return vec![Step::Measure] };
    let values = value_tolerance(facts);
    let is_merge_due = is_merge_due(facts);

    let unscanned_bytes_max = facts.sizes.allocated_bytes.min(facts.room_bytes()) / UNSCANNED_DIVISOR;
    let is_cheap = facts.is_small() || unscanned.changes / CHANGES_PER_VERSION_MAX >= facts.versions;
    // Nothing is rewritten on the strength of an estimate.
    let is_needed = unscanned.bytes > unscanned_bytes_max || is_merge_due || facts.has_too_much_garbage();

    let mut steps = Vec::new();
    if unscanned.changes > 0 && (is_cheap || is_needed) {
        steps.push(Step::Measure);
    }
    if let Some(tolerance) = values {
        steps.push(Step::FreeValues(tolerance));
    }
    if is_merge_due {
        steps.push(Step::MergeTables);
    }
    steps
}

/// How much garbage a collection of the value files may leave. `None` if no collection is due.
fn value_tolerance(facts: &Facts) -> Option<Tolerance> {
    let Garbage { value_bytes, new_value_bytes, has_new_scan, .. } = facts.garbage;
    let half_bytes = facts.allowed_garbage_bytes() / 2;
    if facts.has_too_much_garbage() && value_bytes > half_bytes {
        return Some(Tolerance::AtMost(half_bytes));
    }
    if !has_new_scan && new_value_bytes <= facts.sizes.allocated_bytes / NEW_VALUES_DIVISOR {
        return None;
    }
    if facts.is_short_of_space() {
        return Some(Tolerance::HALF);
    }
    let waits = facts.load == Load::OtherTurn && value_bytes > MUCH_BYTES;
    (!waits).then_some(Tolerance::Routine)
}

fn is_merge_due(facts: &Facts) -> bool {
    let Garbage { table_bytes, live_table_bytes, removals, .. } = facts.garbage;
    if facts.has_too_much_garbage() && table_bytes > facts.allowed_garbage_bytes() / 2 {
        return true;
    }
    let weight_bytes = table_bytes + removals * REMOVAL_BYTES;
    let weight_bytes_max = live_table_bytes.max(MUCH_BYTES);
    match facts.load {
        Load::Idle => weight_bytes > weight_bytes_max,
        // Under writes, the ordinary merges free most of the garbage soon.
        Load::OwnTurn => weight_bytes > 2 * weight_bytes_max,
        Load::OtherTurn => false,
    }
}

/// Whether a client that waits for the compaction also waits for this step.
pub(super) fn delays_reply(step: Step, facts: &Facts) -> bool {
    match step {
        Step::Measure => facts.versions <= MEDIUM_STORE_VERSIONS_MAX || facts.is_short_of_space(),
        Step::FreeValues(_) => true,
        // The garbage no longer counts against the quota, so the client can write already.
        Step::MergeTables => false,
    }
}

/// The load of a member while clients write. `rank` is its position among the members, by ID. The turns follow the wall
/// clock. Clocks that differ only make some turns overlap.
pub(super) fn turn(rank: u64, member_count: u64, unix_ms: u64) -> Load {
    if unix_ms / TURN_MS % member_count.max(1) == rank { Load::OwnTurn } else { Load::OtherTurn }
}

impl Facts {
    /// Whether reclaiming is urgent. Garbage that no scan has seen counts with its upper bound here, since its estimate
    /// may be far too low.
    pub(super) fn is_short_of_space(&self) -> bool {
        let garbage_bytes_max = self.garbage_bytes() + self.garbage.unscanned.map_or(0, |history| history.bytes);
        let room_bytes = self.room_bytes();
        room_bytes < self.sizes.in_use_bytes / ROOM_DIVISOR || garbage_bytes_max > room_bytes / ROOM_DIVISOR
    }

    /// Whether writes could be refused for garbage that this process has not measured yet.
    pub(super) fn may_count_garbage_against_quota(&self) -> bool {
        let allocated_bytes = self.sizes.allocated_bytes;
        let near_bytes = allocated_bytes + allocated_bytes / StoreSizes::COUNTED_GARBAGE_DIVISOR;
        self.garbage.unscanned.is_none() && self.quota_bytes.is_some_and(|quota_bytes| near_bytes >= quota_bytes)
    }

    fn is_small(&self) -> bool {
        self.versions <= SMALL_STORE_VERSIONS_MAX
    }

    fn garbage_bytes(&self) -> u64 {
        self.sizes.allocated_bytes - self.sizes.in_use_bytes
    }

    fn room_bytes(&self) -> u64 {
        let disk_bytes = self.disk_spare_bytes.saturating_add(self.garbage_bytes());
        let Some(quota_bytes) = self.quota_bytes else { return disk_bytes };
        disk_bytes.min(quota_bytes.saturating_sub(self.sizes.in_use_bytes))
    }

    fn allowed_garbage_bytes(&self) -> u64 {
        (self.room_bytes() / ROOM_DIVISOR).max(self.sizes.in_use_bytes / StoreSizes::COUNTED_GARBAGE_DIVISOR)
    }

    fn has_too_much_garbage(&self) -> bool {
        self.garbage_bytes() > self.allowed_garbage_bytes()
    }
}

#[cfg(test)]
mod tests;
