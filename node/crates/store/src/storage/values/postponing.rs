//! Decides which copies a garbage collection postpones.
//!
//! A copy is wasted on values that the next compaction makes obsolete. Under steady updates most are such values: their
//! keys have newer versions already. A file that waits for one more compaction then has a fraction of them left.

use std::collections::BTreeMap;

use super::{Pointer, ValueFiles};

/// The bytes of the live values whose keys have newer versions, by the first address of their file.
#[derive(Default)]
pub(crate) struct SupersededBytes(BTreeMap<u64, u64>);

/// The result of the scan for one file.
#[derive(Clone, Copy, Debug)]
pub(super) struct FileFacts {
    pub(super) live_bytes: u64,
    /// The part of the live bytes that is superseded.
    pub(super) superseded_bytes: u64,
    pub(super) garbage_bytes: u64,
    /// Whether it would be copied for its garbage alone.
    pub(super) is_due: bool,
}

impl SupersededBytes {
    pub(crate) fn add(&mut self, files: &ValueFiles, pointer: Pointer) {
        if let Some((file, _)) = files.locate(pointer) {
            *self.0.entry(file.start).or_default() += u64::from(pointer.stored_bytes);
        }
    }

    pub(super) fn in_file_at(&self, start: u64) -> u64 {
        self.0.get(&start).copied().unwrap_or(0)
    }
}

/// The positions of the due files that are not copied yet. All files together keep no more garbage than live bytes.
pub(super) fn postponed(files: &[FileFacts]) -> Vec<usize> {
    let live_bytes: u64 = files.iter().map(|file| file.live_bytes).sum();
    let kept_bytes: u64 = files.iter().filter(|file| !file.is_due).map(|file| file.garbage_bytes).sum();
    let mut allowed_bytes = live_bytes.saturating_sub(kept_bytes);

    let is_shrinking = |file: &FileFacts| file.is_due && 2 * file.superseded_bytes > file.live_bytes;
    let mut candidates: Vec<usize> = (0..files.len()).filter(|position| is_shrinking(&files[*position])).collect();
    // The fullest files come first. They cost the most to copy, for the least garbage.
    candidates.sort_by_key(|position| files[*position].garbage_bytes * 16 / files[*position].live_bytes.max(1));

    let mut postponed = Vec::new();
    for position in candidates {
        let Some(left_bytes) = allowed_bytes.checked_sub(files[position].garbage_bytes) else { break };
        allowed_bytes = left_bytes;
        postponed.push(position);
    }
    postponed
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn file(live_bytes: u64, superseded_bytes: u64) -> FileFacts {
        FileFacts { live_bytes, superseded_bytes, garbage_bytes: 100 - live_bytes, is_due: live_bytes < 50 }
    }

    #[test]
    fn only_a_file_whose_values_are_mostly_superseded_waits() {
        let files = [file(40, 30), file(40, 20), file(100, 90), file(100, 0)];
        assert_eq!(postponed(&files), [0]);
    }

    #[test]
    fn the_emptiest_files_are_copied_when_there_is_too_much_garbage() {
        let files = [file(5, 5), file(40, 40), file(20, 20), file(100, 0)];
        assert_eq!(postponed(&files), [1, 2]);
    }

    proptest! {
        #[test]
        fn at_most_half_of_all_files_is_garbage(shares in prop::collection::vec((0..=100_u64, 0..=100_u64), 0..40)) {
            let files = Vec::from_iter(shares.into_iter().map(|(live, percent)| file(live, live * percent / 100)));
            let postponed = postponed(&files);
            let stays = |(position, file): &(usize, &FileFacts)| !file.is_due || postponed.contains(position);
            let garbage_bytes: u64 = files.iter().enumerate().filter(stays).map(|(_, file)| file.garbage_bytes).sum();
            prop_assert!(garbage_bytes <= files.iter().map(|file| file.live_bytes).sum());
        }
    }
}
