//! The scrub thread: reads all tables and large values of the store once a day, so that corruption on disk is found early. It also
//! repairs the damaged values that it or any read has met, with the copies of other members.
//!
//! Each block of a table and each large value has a checksum, so corrupt data is never served. A corrupt table can't be repaired.

use std::collections::HashSet;
use std::time::Duration;

use kuorum_base::clock::throttle;
use kuorum_base::{error, info, metrics, warn};
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{CurrentStore, Store};
use kuorum_store::storage::DamagedValue;

/// How often the thread looks for damage that reads have met. Its other intervals are counted in these polls.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the whole store is read. The first time is right after the start.
const SCRUB_POLLS: u32 = 24 * 3_600;
/// The least time between two scrubs while a table is known to be corrupt.
const CORRUPT_SCRUB_POLLS: u32 = 60;
/// How often the peers are asked again for values that none of them gave.
const REPAIR_POLLS: u32 = 5;
/// The read rate. A store of 2 GiB takes half a minute, and leaves disk bandwidth for requests.
const BYTES_PER_SECOND: u64 = 64 << 20;

/// The known corruption of the current store.
#[derive(Default)]
pub struct Findings {
    /// The error of a corrupt table.
    pub table: Option<String>,
    pub values: Vec<DamagedValue>,
    /// Why the last repair has left values damaged.
    pub repair_failure: Option<RepairFailure>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RepairFailure {
    NoCopy,
    /// The copies could not be written.
    Storage,
}

/// Starts the thread, which runs for as long as the process does. It calls `report` at each poll, which may end the process.
pub fn start(store: CurrentStore, report: impl FnMut(&Findings) + Send + 'static) -> std::io::Result<()> {
    std::thread::Builder::new().name("scrub".into()).spawn(move || run(&store, report)).map(|_| ())
}

fn run(current: &CurrentStore, mut report: impl FnMut(&Findings)) -> ! {
    throttle::lower_priority(throttle::NICENESS);
    // Exports the zeros.
    metrics::get().repairs();
    loop {
        let mut scrubber = Scrubber::new(current.get());
        // A Raft snapshot replaces the store, and its corruption with it.
        while current.get() == scrubber.store {
            scrubber.poll(&mut report);
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

struct Scrubber {
    store: Store,
    findings: Findings,
    is_scrub_due: bool,
    polls_since_scrub: u32,
    polls_until_repair: u32,
    /// The compacted revision at the last scrub.
    compacted: Revision,
    /// The revisions and sub-revisions of the damaged values that the log has named.
    logged: HashSet<(i64, u32)>,
}

impl Scrubber {
    fn new(store: Store) -> Self {
        Self {
            compacted: store.compacted(),
            store,
            findings: Findings::default(),
            is_scrub_due: true,
            polls_since_scrub: 0,
            polls_until_repair: 0,
            logged: HashSet::new(),
        }
    }

    fn poll(&mut self, report: &mut impl FnMut(&Findings)) {
        let is_corrupt = self.findings.table.is_some();
        self.polls_since_scrub += 1;
        self.is_scrub_due |= self.store.rescue_deleted_files();
        // A compaction may have removed the corrupt table.
        self.is_scrub_due |= self.store.take_corruption_flag()
            || self.polls_since_scrub >= SCRUB_POLLS
            || (is_corrupt && self.store.compacted() != self.compacted);
        if self.is_scrub_due && (!is_corrupt || self.polls_since_scrub >= CORRUPT_SCRUB_POLLS) {
            self.scrub();
        }
        self.list_values();
        self.polls_until_repair = self.polls_until_repair.saturating_sub(1);
        if !self.findings.values.is_empty() && self.polls_until_repair == 0 {
            // A repair may wait for a defragmentation.
            report(&self.findings);
            self.repair();
        }
        report(&self.findings);
    }

    fn scrub(&mut self) {
        (self.is_scrub_due, self.polls_since_scrub, self.compacted) = (false, 0, self.store.compacted());
        let mut throttle = |bytes: usize| {
            std::thread::sleep(Duration::from_micros(bytes as u64 * 1_000_000 / BYTES_PER_SECOND));
        };
        match self.store.scrub(&mut throttle) {
            Ok(()) => {
                self.findings.table = None;
                if self.store.damaged_values().is_empty() {
                    self.findings.values.clear();
                    info!("all tables of the store are intact");
                }
            }
            Err(error) if error.is_corruption() => {
                error!("the data is corrupt", error = error.to_string());
                self.findings.table = Some(error.to_string());
            }
            Err(error) => warn!("the store's tables can't all be read", error = error.to_string()),
        }
    }

    /// Updates the list of damaged values, and logs the new ones.
    fn list_values(&mut self) {
        let values = self.store.damaged_values();
        let version = |value: &DamagedValue| (value.revision, value.sub);
        for value in values.iter().filter(|value| !self.logged.contains(&version(value))) {
            error!("a value is damaged", key = key_text(value), revision = value.revision, error = value.cause);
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

    fn repair(&mut self) {
        let repaired = self.store.repair_values();
        for value in repaired.iter().flatten() {
            metrics::get().repairs().repaired_values.increment(1);
            metrics::get().recent.repaired_values.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            warn!("repaired a damaged value", key = key_text(value), revision = value.revision, error = value.cause);
        }
        let asked = self.logged.clone();
        self.polls_until_repair = REPAIR_POLLS;
        self.list_values();
        // Reads may have met more damage meanwhile.
        let is_left = self.findings.values.iter().any(|value| asked.contains(&(value.revision, value.sub)));
        self.findings.repair_failure = is_left.then_some(RepairFailure::NoCopy);
        if let Err(error) = repaired {
            warn!("damaged values can't be repaired now", error = error.to_string());
            self.findings.repair_failure = is_left.then_some(RepairFailure::Storage);
        }
    }
}

/// The key of a damaged value, for people.
pub fn key_text(value: &DamagedValue) -> String {
    value.key.escape_ascii().to_string()
}
