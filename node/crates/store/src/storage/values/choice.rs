//! Decides which files a garbage collection copies. Nothing here does I/O.
//!
//! A file that is more than half garbage is due. If the other files together have too much garbage, the emptiest of
//! them are due too. Without that bound, files of the same age would all reach the half at once.
//!
//! A copy is wasted on values that the next compaction makes obsolete. Under steady updates most are such values: their
//! keys have newer versions already. A file that waits for one more compaction then has a fraction of them left.

use std::collections::BTreeMap;

use super::{ValueFiles, ValueSpan};

/// A file counts as free of garbage unless that exceeds its size divided by this.
pub(super) const PERCENT_DIVISOR: u64 = 100;
/// Routinely, files keep garbage up to this percentage of their live bytes. Under random updates, that is just above
/// the amount at which the oldest files are half garbage. Each written byte is then copied about once.
const ROUTINE_PERCENT: u64 = 40;
/// They may also keep this many full files of garbage, which spares a small store most copies.
const ROUTINE_FILES: u64 = 4;

/// How much garbage may stay in the value files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tolerance {
    /// Two fifths of the live bytes, and more in files of which the next compaction frees most of the rest.
    Routine,
    /// Half of any file, and this many bytes in all files together.
    AtMost(u64),
    /// A hundredth of any file.
    Percent,
}

/// The bytes of the live values whose keys have newer versions, by the first address of their file.
#[derive(Default)]
pub(crate) struct SupersededBytes(BTreeMap<u64, u64>);

#[derive(Clone, Copy, Debug)]
pub(super) struct FileFacts {
    pub(super) live_bytes: u64,
    /// The part of the live bytes that is superseded.
    pub(super) superseded_bytes: u64,
    pub(super) garbage_bytes: u64,
    pub(super) is_corrupt: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Keep,
    Copy,
    /// It is due, and waits for the next collection.
    Postpone,
}

impl Tolerance {
    /// Half of any file, so that a copy frees more than it writes.
    pub const HALF: Self = Self::AtMost(u64::MAX);
}

impl SupersededBytes {
    pub(crate) fn add(&mut self, files: &ValueFiles, value: ValueSpan) {
        if let Some(file) = files.covering(value.address) {
            *self.0.entry(file.start).or_default() += u64::from(value.bytes);
        }
    }

    pub(super) fn in_file_at(&self, start: u64) -> u64 {
        self.0.get(&start).copied().unwrap_or(0)
    }
}

impl FileFacts {
    fn has_garbage_above(&self, divisor: u64) -> bool {
        self.garbage_bytes > (self.live_bytes + self.garbage_bytes) / divisor
    }

    /// The garbage for each live byte, in thousandths.
    fn emptiness(&self) -> u64 {
        self.garbage_bytes * 1_000 / self.live_bytes.max(1)
    }
}

/// Returns a verdict for each file. `file_bytes` is the size of a full file.
pub(super) fn choose(files: &[FileFacts], tolerance: Tolerance, file_bytes: u64) -> Vec<Verdict> {
    let live_bytes: u64 = files.iter().map(|file| file.live_bytes).sum();
    let (divisor, kept_bytes_max) = match tolerance {
        Tolerance::Routine => (2, (live_bytes * ROUTINE_PERCENT / 100).max(ROUTINE_FILES * file_bytes)),
        Tolerance::AtMost(bytes) => (2, bytes),
        Tolerance::Percent => (PERCENT_DIVISOR, u64::MAX),
    };
    let mut fullest_first: Vec<usize> = (0..files.len()).collect();
    fullest_first.sort_by_key(|position| files[*position].emptiness());

    // The fullest files cost the most to copy, for the least garbage. So they are the first to stay.
    let mut verdicts = vec![Verdict::Copy; files.len()];
    let mut kept_bytes = 0;
    for position in fullest_first {
        let file = &files[position];
        let is_due = file.has_garbage_above(divisor);
        let is_shrinking = 2 * file.superseded_bytes > file.live_bytes;
        let bytes_with_file = kept_bytes + file.garbage_bytes;
        if file.is_corrupt {
            continue;
        } else if !file.has_garbage_above(PERCENT_DIVISOR) || (!is_due && bytes_with_file <= kept_bytes_max) {
            verdicts[position] = Verdict::Keep;
        } else if tolerance == Tolerance::Routine && is_shrinking && bytes_with_file <= live_bytes {
            verdicts[position] = Verdict::Postpone;
        } else {
            continue;
        }
        kept_bytes = bytes_with_file;
    }
    verdicts
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::Verdict::{Copy, Keep, Postpone};
    use super::*;

    /// Files of 100 bytes, each given by its live and its superseded bytes.
    fn files(shares: &[(u64, u64)]) -> Vec<FileFacts> {
        let file = |&(live_bytes, superseded_bytes): &(u64, u64)| FileFacts {
            live_bytes,
            superseded_bytes,
            garbage_bytes: 100 - live_bytes,
            is_corrupt: false,
        };
        shares.iter().map(file).collect()
    }

    #[test]
    fn only_a_file_whose_values_are_mostly_superseded_waits() {
        let files = files(&[(40, 30), (40, 20), (100, 90), (100, 0)]);
        assert_eq!(choose(&files, Tolerance::Routine, 100), [Postpone, Copy, Keep, Keep]);
        assert_eq!(choose(&files, Tolerance::HALF, 100), [Copy, Copy, Keep, Keep]);
    }

    #[test]
    fn the_emptiest_files_are_copied_when_there_is_too_much_garbage() {
        let superseded = files(&[(5, 5), (40, 40), (20, 20), (100, 0)]);
        assert_eq!(choose(&superseded, Tolerance::Routine, 100), [Copy, Postpone, Postpone, Keep]);
        let under_half = files(&[(55, 0), (80, 0), (60, 0), (99, 0)]);
        assert_eq!(choose(&under_half, Tolerance::HALF, 100), [Keep; 4]);
        assert_eq!(choose(&under_half, Tolerance::AtMost(70), 100), [Copy, Keep, Keep, Keep]);
        assert_eq!(choose(&under_half, Tolerance::AtMost(0), 100), [Copy, Copy, Copy, Keep]);
    }

    #[test]
    fn files_of_one_age_are_copied_a_few_at_a_time() {
        let verdicts = choose(&files(&[(70, 0); 100]), Tolerance::Routine, 100);
        assert_eq!(verdicts.iter().filter(|verdict| **verdict == Copy).count(), 7);
    }

    proptest! {
        #[test]
        fn at_most_half_of_all_files_is_garbage(shares in prop::collection::vec((0..=100_u64, 0..=100_u64), 0..40)) {
            let files = files(&Vec::from_iter(shares.into_iter().map(|(live, percent)| (live, live * percent / 100))));
            let verdicts = choose(&files, Tolerance::Routine, 100);
            let staying = files.iter().zip(verdicts).filter(|(_, verdict)| *verdict != Copy);
            let garbage_bytes: u64 = staying.map(|(file, _)| file.garbage_bytes).sum();
            prop_assert!(garbage_bytes <= files.iter().map(|file| file.live_bytes).sum());
        }
    }
}
