//! Bounds the value files that a client's snapshot keeps.
//!
//! The snapshot reads its large values while it is sent. That costs no space until a garbage collection replaces their
//! files. From then on the client must keep reading, and the disk must have free space. The files are never more than
//! the store had when the snapshot began.

use std::fmt;

use crate::mvcc::export::StoreExport;
use crate::mvcc::store::Store;
use crate::storage::values::ValueReader;

/// A client that holds replaced files must read this much in each such period: half a mebibyte a second.
const PERIOD_MINUTES: u64 = 10;
const PERIOD_BYTES_MIN: u64 = 300 << 20;
/// On a low disk it has this long to finish.
const LOW_DISK_MS_MAX: u64 = 10_000;

/// The value files of an export.
pub struct HeldFiles {
    store: Store,
    values: ValueReader,
    /// `None` until a file is replaced.
    hold: Option<Hold>,
}

#[derive(Clone, Copy)]
struct Hold {
    since_ms: u64,
    /// The time and the bytes read when the present period began.
    period_ms: u64,
    period_bytes: u64,
}

/// Why a reader must give up its files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HoldEnd {
    TooSlow,
    LowDisk,
}

impl Store {
    /// `None` if the export has no value files.
    pub fn held_files(&self, export: &StoreExport) -> Option<HeldFiles> {
        let values = export.view.values();
        values.has_files().then(|| HeldFiles { store: self.clone(), values, hold: None })
    }
}

impl HeldFiles {
    /// Call it about once a second, with all bytes that the client has read.
    pub fn check(&mut self, now_ms: u64, read_bytes: u64) -> Result<(), HoldEnd> {
        if self.hold.is_none() && self.values.keeps_replaced_files() {
            self.hold = Some(Hold { since_ms: now_ms, period_ms: now_ms, period_bytes: read_bytes });
        }
        let Some(hold) = &mut self.hold else { return Ok(()) };
        if now_ms - hold.since_ms > LOW_DISK_MS_MAX && self.store.low_disk().is_some() {
            return Err(HoldEnd::LowDisk);
        }
        if now_ms - hold.period_ms >= PERIOD_MINUTES * 60_000 {
            if read_bytes - hold.period_bytes < PERIOD_BYTES_MIN {
                return Err(HoldEnd::TooSlow);
            }
            (hold.period_ms, hold.period_bytes) = (now_ms, read_bytes);
        }
        Ok(())
    }
}

impl fmt::Display for HoldEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("it keeps files that a compaction has replaced, and ")?;
        match self {
            Self::TooSlow => write!(
                f,
                "under {} MiB were read in {PERIOD_MINUTES} minutes; save it over a faster connection",
                PERIOD_BYTES_MIN >> 20
            ),
            Self::LowDisk => f.write_str("the member is low on disk space; try again, or use another member"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::large_values::tests::TestStore;

    const PERIOD_MS: u64 = PERIOD_MINUTES * 60_000;

    #[test]
    fn only_replaced_files_end_a_slow_reader() {
        let mut test = TestStore::new(true);
        let held = |test: &TestStore| test.store.held_files(&test.store.export().unwrap()).unwrap();
        let [mut slow, mut fast, mut crowded] = [(); 3].map(|()| held(&test));
        assert_eq!([0, 5 * PERIOD_MS].map(|now_ms| slow.check(now_ms, 0)), [Ok(()); 2]);
        assert!(test.churn(1_000).freed_bytes > 0);
        let checks = [6, 7].map(|periods| slow.check(periods * PERIOD_MS, periods));
        assert_eq!(checks, [Ok(()), Err(HoldEnd::TooSlow)]);
        assert!((0..9).all(|periods| fast.check(periods * PERIOD_MS, periods * PERIOD_BYTES_MIN).is_ok()));
        let mut later = held(&test);
        test.store.0.storage.set_free_bytes(0);
        assert_eq!([0, 10_000, 10_001].map(|now_ms| crowded.check(now_ms, 0)), [Ok(()), Ok(()), Err(HoldEnd::LowDisk)]);
        assert_eq!([0, PERIOD_MS].map(|now_ms| later.check(now_ms, 0)), [Ok(()); 2]);
    }
}
