//! Tells which values in value files a compaction makes obsolete, without a scan of `kv`.
//!
//! The writer reports the place of each new value, and each version that it supersedes. A compaction then takes the
//! values that were superseded at or below its revision. That is the rule of [`super::filter`].
//!
//! The ledger is only in memory, and may lack any value: those of an earlier process, those of a repair, and those
//! beyond its bound. Such a value is not freed before a scan, which also fills the ledger anew. A scan that meets two
//! pointers to one address, as after a loss of value files, leaves it empty: the end of one would free the other.

use parking_lot::Mutex;

use crate::mvcc::revision::{ChangeId, Revision};
use crate::storage::values::{SupersededBytes, ValueFiles, ValueSpan};

/// The entries take at most the memory of the machine divided by this.
const MEMORY_DIVISOR: u64 = 32;
/// Entries of superseded values are removed in bulk, once they are one in this many.
const VACATED_DIVISOR: usize = 8;

// Two locks, so that a commit never waits for a compaction.
pub(super) struct ValueLedger {
    reports: Mutex<Reports>,
    entries: Mutex<LedgerEntries>,
    entries_max: usize,
}

/// The writer's reports since the last compaction.
#[derive(Default)]
struct Reports {
    written: Vec<CurrentValue>,
    supersessions: Vec<Supersession>,
    /// The number of [`LedgerEntries`], which share the bound.
    entry_count: usize,
}

#[derive(Default)]
pub(super) struct LedgerEntries {
    /// By their change.
    current: Vec<CurrentValue>,
    /// How many of them are superseded, and so have no bytes.
    vacated: usize,
    superseded: Vec<SupersededValue>,
    /// The last scan has covered the values below this address.
    scanned_below: u64,
}

/// The fields of a [`ChangeId`] and a [`ValueSpan`], without their padding.
#[derive(Clone, Copy)]
struct CurrentValue {
    main: Revision,
    address: u64,
    sub: u32,
    bytes: u32,
}

/// The end of a version, by a put or a delete.
#[derive(Clone, Copy)]
pub(super) struct Supersession {
    main: Revision,
    /// The lowest floor at which the version is obsolete.
    obsolete_at: Revision,
    sub: u32,
    /// The size of its record with the value inline.
    record_bytes: u32,
}

struct SupersededValue {
    obsolete_at: Revision,
    address: u64,
    bytes: u32,
    record_bytes: u32,
}

/// The values that a compaction makes obsolete.
#[derive(Default)]
pub(super) struct DeadValues {
    pub(super) values: Vec<ValueSpan>,
    /// The size of their records with the values inline.
    pub(super) record_bytes: u64,
}

impl ValueLedger {
    pub(super) fn for_memory(memory_bytes: u64) -> Self {
        let entries_max = memory_bytes / MEMORY_DIVISOR / size_of::<CurrentValue>() as u64;
        let entries_max = usize::try_from(entries_max).unwrap_or(usize::MAX);
        Self { reports: Mutex::default(), entries: Mutex::default(), entries_max }
    }

    /// Takes what a commit has written. Whatever exceeds the bound is dropped.
    pub(super) fn report(&self, written: &[(ChangeId, ValueSpan)], supersessions: &[Supersession]) {
        if written.is_empty() && supersessions.is_empty() {
            return;
        }
        let mut reports = self.reports.lock();
        // New values get only half of the bound, so that the ledger still learns when its values end.
        if reports.entry_count + reports.written.len() < self.entries_max / 2 {
            reports.written.extend(written.iter().map(|(id, value)| CurrentValue::new(*id, *value)));
        }
        if reports.supersessions.len() < self.entries_max / 2 {
            reports.supersessions.extend_from_slice(supersessions);
        }
    }

    /// Removes and returns the values that are obsolete at this floor.
    pub(super) fn take_obsolete(&self, floor: Revision) -> DeadValues {
        let mut entries = self.entries.lock();
        self.enter_reports(&mut entries);
        let mut dead = DeadValues::default();
        for value in entries.superseded.extract_if(.., |value| value.obsolete_at <= floor) {
            dead.values.push(ValueSpan { address: value.address, bytes: value.bytes });
            dead.record_bytes += u64::from(value.record_bytes);
        }
        entries.shrink();
        self.reports.lock().entry_count = entries.len();
        dead
    }

    pub(super) fn superseded_bytes(&self, files: &ValueFiles) -> SupersededBytes {
        let mut entries = self.entries.lock();
        self.enter_reports(&mut entries);
        let mut bytes = SupersededBytes::default();
        for value in &entries.superseded {
            bytes.add(files, ValueSpan { address: value.address, bytes: value.bytes });
        }
        bytes
    }

    /// Forgets all entries, and returns empty ones for a scan to fill. The scan covers the values below this address.
    /// Nothing but reports may come before [`ValueLedger::end_scan`].
    pub(super) fn begin_scan(&self, scanned_below: u64) -> LedgerEntries {
        *self.entries.lock() = LedgerEntries::default();
        LedgerEntries { scanned_below, ..LedgerEntries::default() }
    }

    /// Adds a live value that a scan has found. `end` is the end of its version, if its key has a newer one.
    pub(super) fn add_scanned(
        &self,
        scanned: &mut LedgerEntries,
        (id, value): (ChangeId, ValueSpan),
        end: Option<Supersession>,
    ) {
        if value.end() > scanned.scanned_below || scanned.len() >= self.entries_max / 2 {
            return;
        }
        match end {
            Some(end) => scanned.superseded.push(SupersededValue::new(value, end)),
            None => scanned.current.push(CurrentValue::new(id, value)),
        }
    }

    pub(super) fn end_scan(&self, mut scanned: LedgerEntries) {
        scanned.current.sort_unstable_by_key(CurrentValue::id);
        let mut entries = self.entries.lock();
        *entries = scanned;
        self.enter_reports(&mut entries);
    }

    fn enter_reports(&self, entries: &mut LedgerEntries) {
        let mut reports = self.reports.lock();
        let written = std::mem::take(&mut reports.written);
        let mut supersessions = std::mem::take(&mut reports.supersessions);
        reports.entry_count = entries.len() + written.len();
        drop(reports);

        for value in written {
            let is_in_order = entries.current.last().is_none_or(|last| last.id() < value.id());
            if is_in_order && value.address >= entries.scanned_below {
                entries.current.push(value);
            }
        }
        // In this order, each search finds most of its path in the CPU cache.
        supersessions.sort_unstable_by_key(Supersession::id);
        for end in supersessions {
            entries.supersede(end);
        }
    }
}

impl LedgerEntries {
    fn len(&self) -> usize {
        self.current.len() + self.superseded.len()
    }

    fn supersede(&mut self, end: Supersession) {
        let Ok(position) = self.current.binary_search_by_key(&end.id(), CurrentValue::id) else { return };
        let current = &mut self.current[position];
        let value = ValueSpan { address: current.address, bytes: std::mem::take(&mut current.bytes) };
        if value.bytes > 0 {
            self.superseded.push(SupersededValue::new(value, end));
            self.vacated += 1;
        }
    }

    fn shrink(&mut self) {
        if self.vacated > self.current.len() / VACATED_DIVISOR {
            self.current.retain(|value| value.bytes > 0);
            self.vacated = 0;
        }
        self.current.shrink_to(2 * self.current.len());
        self.superseded.shrink_to(4 * self.superseded.len());
    }
}

impl CurrentValue {
    fn new(id: ChangeId, value: ValueSpan) -> Self {
        Self { main: id.main, address: value.address, sub: id.sub, bytes: value.bytes }
    }

    fn id(&self) -> ChangeId {
        ChangeId { main: self.main, sub: self.sub }
    }
}

impl Supersession {
    /// The version of the change `id` gets a successor at the revision `by`.
    pub(super) fn new(id: ChangeId, by: Revision, record_bytes: u32) -> Self {
        // A transaction may change a key twice, and a watch from the floor gets both events.
        Self { main: id.main, obsolete_at: by.max(id.main.next()), sub: id.sub, record_bytes }
    }

    fn id(&self) -> ChangeId {
        ChangeId { main: self.main, sub: self.sub }
    }
}

impl SupersededValue {
    fn new(value: ValueSpan, end: Supersession) -> Self {
        Self {
            obsolete_at: end.obsolete_at,
            address: value.address,
            bytes: value.bytes,
            record_bytes: end.record_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_ledger_takes_no_new_values_and_still_frees_its_own() {
        let ledger = ValueLedger::for_memory(20 * MEMORY_DIVISOR * size_of::<CurrentValue>() as u64);
        let id = |number: u32| ChangeId { main: Revision(number.into()), sub: 0 };
        for number in 0..100 {
            ledger.report(&[(id(number), ValueSpan { address: number.into(), bytes: 1 })], &[]);
        }
        ledger.report(&[], &[3, 50].map(|number| Supersession::new(id(number), Revision(200), 9)));
        assert_eq!(ledger.take_obsolete(Revision(199)).record_bytes, 0);
        assert_eq!(ledger.take_obsolete(Revision(200)).values, [ValueSpan { address: 3, bytes: 1 }]);
        assert!(ledger.entries.lock().len() <= 10);
    }
}
