//! The scrub thread: reads all tables and value files of the store once a day, so that corruption on disk is found
//! early. It also repairs the corrupt values that it or any read has met, with the copies of other members.
//!
//! Each block of a table and each value of a value file has a checksum, so corrupt data is never served. A corrupt
//! table can't be repaired, but a read error may pass, so a table that has failed is read again. Each poll also looks
//! for files that another program has deleted or cut.

use std::collections::HashSet;
use std::time::Duration;

use kuorum_base::clock::{Stopwatch, throttle};
use kuorum_base::{error, info, metrics, warn};
use kuorum_store::mvcc::{CurrentStore, Store};
use kuorum_store::storage::{CorruptValue, StorageError};
use kuorum_wal::{LogError, Reader};

/// How often the thread looks for corruption that reads have met. Its other intervals are counted in these polls.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the whole store is read. The first time is right after the start.
const SCRUB_POLLS: u32 = 24 * 3_600;
/// How often a corrupt table is read again. A compaction may remove it, and an operator may put it back.
const CORRUPT_CHECK_POLLS: u32 = 30;
/// How often a table is read again after a read error, and how long that may last before the member needs a rebuild.
const UNREADABLE_CHECK_POLLS: u32 = 2;
const UNREADABLE_POLLS_MAX: u32 = 30;
/// How often the peers are asked again for values that none of them gave.
const REPAIR_POLLS: u32 = 5;
/// The read rate. A store of 2 GiB takes half a minute, and leaves disk bandwidth for requests.
const BYTES_PER_SECOND: u64 = 64 << 20;

/// The known corruption of the current store.
#[derive(Default)]
pub struct Findings {
    /// The error of a table or a WAL segment that is corrupt, missing or unreadable.
    pub table: Option<String>,
    /// The table's error, if only a rebuild helps. A read error must have lasted, and has just occurred again.
    pub rebuild_reason: Option<String>,
    pub values: Vec<CorruptValue>,
    /// Why the last repair has left values corrupt.
    pub repair_failure: Option<RepairFailure>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RepairFailure {
    NoCopy,
    /// The copies could not be written.
    Storage,
}

/// Starts the thread, which runs for as long as the process does. It calls `report` at each poll, which may end the
/// process.
pub fn start(store: CurrentStore, wal: Reader, report: impl FnMut(&Findings) + Send + 'static) -> std::io::Result<()> {
    std::thread::Builder::new().name("scrub".into()).spawn(move || run(&store, &wal, report)).map(|_| ())
}

/// Writes the files again that another program has deleted. A member that stops calls it last, since it needs their
/// descriptors.
pub fn rescue_deleted_files(store: &Store, wal: &Reader) {
    store.rescue_deleted_files();
    let table = store.rescue_deleted_tables().err().map(|error| error.to_string());
    for error in table.into_iter().chain(wal.rescue_deleted_segments().err().map(|error| error.to_string())) {
        error!("the data is corrupt", error = error);
    }
}

fn run(current: &CurrentStore, wal: &Reader, mut report: impl FnMut(&Findings)) -> ! {
    throttle::lower_priority(throttle::NICENESS);
    // Exports the zeros.
    metrics::get().repairs();
    loop {
        let store = current.get();
        let mut scrubber = Scrubber::new(store.clone(), wal.clone());
        // A Raft snapshot replaces the store, and its corruption with it. Its files may be deleted during a poll.
        while current.get() == store {
            scrubber.poll(&mut |findings| {
                if current.get() == store {
                    report(findings);
                }
            });
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// A table that has failed its last check.
struct TableFault {
    error: StorageError,
    /// The polls since its first failure.
    polls: u32,
}

impl TableFault {
    fn is_check_due(&self) -> bool {
        match self.error.is_unreadable() {
            true => self.polls >= UNREADABLE_POLLS_MAX || self.polls.is_multiple_of(UNREADABLE_CHECK_POLLS),
            false => self.polls.is_multiple_of(CORRUPT_CHECK_POLLS),
        }
    }

    /// A read error that has lasted is checked at every poll, so no member exits for one that has passed.
    fn needs_rebuild(&self) -> bool {
        !self.error.is_unreadable() || self.polls >= UNREADABLE_POLLS_MAX
    }
}

struct Scrubber {
    store: Store,
    wal: Reader,
    findings: Findings,
    table_fault: Option<TableFault>,
    wal_fault: Option<LogError>,
    is_scrub_due: bool,
    /// For one poll at a time, so that a stream of corrupt values does not prevent it.
    is_scrub_put_off: bool,
    polls_since_scrub: u32,
    polls_until_repair: u32,
    /// The revisions and sub-revisions of the corrupt values that the log has named.
    logged: HashSet<(i64, u32)>,
}

impl Scrubber {
    fn new(store: Store, wal: Reader) -> Self {
        Self {
            store,
            wal,
            findings: Findings::default(),
            table_fault: None,
            wal_fault: None,
            is_scrub_due: true,
            is_scrub_put_off: false,
            polls_since_scrub: 0,
            polls_until_repair: 0,
            logged: HashSet::new(),
        }
    }

    fn poll(&mut self, report: &mut impl FnMut(&Findings)) {
        self.polls_since_scrub += 1;
        self.is_scrub_due |= self.store.rescue_deleted_files();
        self.is_scrub_due |= self.store.take_corruption_flag() || self.polls_since_scrub >= SCRUB_POLLS;
        self.check_wal();
        // A scrub takes minutes. Values that reads have met are reported and repaired before it.
        let is_new = |value: &CorruptValue| !self.logged.contains(&(value.revision, value.sub));
        self.is_scrub_put_off = !self.is_scrub_put_off && self.store.corrupt_values().iter().any(is_new);
        // A scrub would end at the faulty table, so it waits until that has passed.
        match (self.store.rescue_deleted_tables(), self.table_fault.take()) {
            (_, Some(fault)) => self.check_again(fault),
            (Err(error), None) => self.note_table(error),
            (Ok(()), None) if self.is_scrub_due && !self.is_scrub_put_off => self.scrub(),
            (Ok(()), None) => {}
        }
        self.list_files();
        self.list_values();
        self.polls_until_repair = self.polls_until_repair.saturating_sub(1);
        if !self.findings.values.is_empty() && self.polls_until_repair == 0 {
            // A repair may wait for a defragmentation.
            report(&self.findings);
            // After the repair, the check of a table is too old to end the process.
            self.findings.rebuild_reason = None;
            self.repair(report);
        }
        report(&self.findings);
    }

    fn scrub(&mut self) {
        (self.is_scrub_due, self.polls_since_scrub) = (false, 0);
        match self.store.scrub(&mut pause) {
            Ok(()) if self.store.corrupt_values().is_empty() => {
                self.findings.values.clear();
                info!("all tables of the store are intact");
            }
            Ok(()) => {}
            Err(error) if error.is_corruption() => self.note_table(error),
            Err(error) => warn!("the store's tables can't all be read", error = error.to_string()),
        }
    }

    fn note_table(&mut self, error: StorageError) {
        error!("the data is corrupt", error = error.to_string());
        self.table_fault = Some(TableFault { error, polls: 0 });
    }

    fn check_again(&mut self, mut fault: TableFault) {
        fault.polls = fault.polls.saturating_add(1);
        match fault.is_check_due().then(|| self.store.scrub_again(&fault.error, &mut pause)) {
            Some(Ok(())) => {
                info!(
                    "a store table that failed a check is intact now, or no longer in use",
                    error = fault.error.to_string()
                );
                self.is_scrub_due = true;
                return;
            }
            Some(Err(error)) if error.is_corruption() => fault.error = error,
            Some(Err(_)) | None => {}
        }
        self.table_fault = Some(fault);
    }

    fn check_wal(&mut self) {
        let fault = self.wal.rescue_deleted_segments().err();
        if let Some(error) = fault.as_ref().filter(|_| self.wal_fault.is_none()) {
            error!(
                "the WAL is corrupt, so this member could not restart; save a snapshot now",
                error = error.to_string()
            );
        }
        self.wal_fault = fault;
    }

    fn list_files(&mut self) {
        let (table, wal) = (self.table_fault.as_ref(), self.wal_fault.as_ref());
        let first = |table: Option<&TableFault>, wal: Option<&LogError>| {
            table.map(|fault| fault.error.to_string()).or_else(|| wal.map(LogError::to_string))
        };
        self.findings.table = first(table, wal);
        self.findings.rebuild_reason =
            first(table.filter(|fault| fault.needs_rebuild()), wal.filter(|error| error.is_corruption()));
    }

    /// Updates the list of corrupt values, and logs the new ones.
    fn list_values(&mut self) {
        let values = self.store.corrupt_values();
        let version = |value: &CorruptValue| (value.revision, value.sub);
        for value in values.iter().filter(|value| !self.logged.contains(&version(value))) {
            error!("a value is corrupt", key = key_text(value), revision = value.revision, error = value.cause);
            self.polls_until_repair = 0;
        }
        self.logged = values.iter().map(version).collect();
        if values.is_empty() {
            // A scrub confirms that nothing is left.
            self.is_scrub_due |= !self.findings.values.is_empty();
            self.findings.repair_failure = None;
        }
        self.findings.values = values;
    }

    fn repair(&mut self, report: &mut impl FnMut(&Findings)) {
        let mut reported = Stopwatch::start();
        let repaired = self.store.repair_values(&mut || {
            if reported.elapsed() >= POLL_INTERVAL {
                self.findings.values = self.store.corrupt_values();
                report(&self.findings);
                reported = Stopwatch::start();
            }
        });
        for value in repaired.iter().flatten() {
            metrics::get().repairs().repaired_values.increment(1);
            metrics::get().recent.repaired_values.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            warn!("repaired a corrupt value", key = key_text(value), revision = value.revision, error = value.cause);
        }
        let asked = self.logged.clone();
        self.polls_until_repair = REPAIR_POLLS;
        self.list_values();
        // Reads may have met more corruption meanwhile.
        let is_left = self.findings.values.iter().any(|value| asked.contains(&(value.revision, value.sub)));
        self.findings.repair_failure = is_left.then_some(RepairFailure::NoCopy);
        if let Err(error) = repaired {
            warn!("corrupt values can't be repaired now", error = error.to_string());
            self.findings.repair_failure = is_left.then_some(RepairFailure::Storage);
        }
    }
}

/// Keeps the scrub at its read rate.
fn pause(read_bytes: usize) {
    std::thread::sleep(Duration::from_micros(read_bytes as u64 * 1_000_000 / BYTES_PER_SECOND));
}

/// The key of a corrupt value, for people.
pub fn key_text(value: &CorruptValue) -> String {
    value.key.escape_ascii().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_error_asks_for_a_rebuild_only_after_it_has_lasted_and_was_just_checked() {
        let unreadable = || StorageError::Io { path: "table".into(), source: std::io::Error::from_raw_os_error(5) };
        for polls in 0..100 {
            let fault = TableFault { error: unreadable(), polls };
            assert_eq!(fault.needs_rebuild(), polls >= 30);
            assert!(fault.is_check_due() || !fault.needs_rebuild());
        }
        assert!(TableFault { error: StorageError::CorruptRecord { what: "" }, polls: 0 }.needs_rebuild());
    }
}
