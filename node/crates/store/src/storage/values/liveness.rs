//! The live values of a file, as far as this process knows them. None of this is stored.
//!
//! A value counts as live until a scan has not found it, or a compaction has named it as dead. So whatever is
//! forgotten here only keeps garbage until the next scan.

use std::sync::atomic::Ordering;

use super::choice::PERCENT_DIVISOR;
use super::file::Extent;
use super::{Pointer, ValueDir, ValueFile, ValueFiles, ValueSpan};

#[derive(Default)]
pub(super) struct Liveness {
    /// The values that the last scan has found. `None` if no scan has covered the file.
    found: Option<Box<[Extent]>>,
    /// The values that have died since.
    dead: Vec<ValueSpan>,
    /// The garbage that the scan has left out, and those values.
    garbage_bytes: u64,
    /// Whether the scan has met a live pointer without a value, between the previous file and the end of this one.
    follows_lost_values: bool,
}

impl ValueDir {
    /// Takes the result of a scan of `sealed`. `live` has the pointers of all their live versions, by address.
    pub(in crate::storage) fn mark(&self, sealed: &ValueFiles, mut live: &[Pointer]) {
        assert!(live.is_sorted(), "the live pointers are not in the order of their addresses");
        let mut has_all_values = true;
        for file in sealed.0.iter() {
            let pointers;
            (pointers, live) = live.split_at(live.partition_point(|pointer| pointer.address < file.addresses().end));
            file.mark(pointers);
            has_all_values &= !file.follows_lost_values();
        }
        self.has_all_values.store(has_all_values && live.is_empty(), Ordering::Relaxed);
    }
}

impl ValueFiles {
    /// Takes values that a durable compaction has made obsolete. Returns the bytes that are garbage now.
    pub(in crate::storage) fn mark_dead(&self, dead: &[ValueSpan]) -> u64 {
        let mut dead_bytes = 0;
        for value in dead {
            if let Some(file) = self.covering(value.address) {
                let mut liveness = file.liveness.lock();
                liveness.dead.push(*value);
                liveness.garbage_bytes += u64::from(value.bytes);
                file.publish_garbage(&liveness);
                dead_bytes += u64::from(value.bytes);
            }
        }
        dead_bytes
    }
}

impl ValueFile {
    /// Pointers to values that the file lacks are skipped: a read or a scrub reports those.
    fn mark(&self, pointers: &[Pointer]) {
        let mut found = Vec::new();
        let mut follows_lost_values = false;
        for &pointer in pointers {
            match self.offset_of(pointer).and_then(|offset| u32::try_from(offset).ok()) {
                Some(offset) => {
                    add_extent(&mut found, Extent { address: pointer.address, offset, bytes: pointer.stored_bytes });
                }
                None => follows_lost_values = true,
            }
        }
        let garbage_bytes = self.value_bytes().saturating_sub(bytes_of(&found));

        let mut liveness = self.liveness.lock();
        *liveness = Liveness { found: Some(found.into()), dead: Vec::new(), garbage_bytes, follows_lost_values };
        self.publish_garbage(&liveness);
    }

    fn publish_garbage(&self, liveness: &Liveness) {
        let garbage_bytes = liveness.garbage_bytes.min(self.value_bytes());
        let counts = garbage_bytes > self.value_bytes() / PERCENT_DIVISOR;
        self.garbage_bytes.store(if counts { garbage_bytes } else { 0 }, Ordering::Relaxed);
    }

    /// The count that chooses files. Only [`ValueFile::live_extents`] says what may be freed.
    pub(super) fn counted_garbage_bytes(&self) -> u64 {
        self.liveness.lock().garbage_bytes.min(self.value_bytes())
    }

    pub(super) fn follows_lost_values(&self) -> bool {
        self.liveness.lock().follows_lost_values
    }

    /// All bytes of a sealed file that are not known to be dead, by address.
    pub(super) fn live_extents(&self) -> Vec<Extent> {
        let Liveness { found, dead, .. } = &mut *self.liveness.lock();
        match (found, &self.copy) {
            (Some(found), _) => without(found, dead),
            (None, Some(copy)) => without(&copy.extents, dead),
            (None, None) => {
                let bytes = u32::try_from(self.bytes()).expect("a file is smaller than 4 GiB");
                without(&[Extent { address: self.start, offset: 0, bytes }], dead)
            }
        }
    }
}

pub(super) fn bytes_of(extents: &[Extent]) -> u64 {
    extents.iter().map(|extent| u64::from(extent.bytes)).sum()
}

/// Adds an extent, or lengthens the last one if the new one continues it.
pub(super) fn push_extent(extents: &mut Vec<Extent>, next: Extent) {
    match extents.last_mut() {
        Some(last) if last.end() == next.address && last.offset + last.bytes == next.offset => last.bytes += next.bytes,
        Some(_) | None => extents.push(next),
    }
}

/// Like [`push_extent`], but joins extents that overlap. The pointer of a lost value may overlap newer values.
fn add_extent(extents: &mut Vec<Extent>, next: Extent) {
    match extents.last_mut() {
        Some(last) if next.address < last.end() => {
            last.bytes += u32::try_from(next.end().saturating_sub(last.end())).expect("it is a part of an extent");
        }
        Some(_) | None => push_extent(extents, next),
    }
}

/// Cuts the dead values out of extents that are sorted by address. A value that lies in no extent changes nothing.
fn without(extents: &[Extent], dead: &mut [ValueSpan]) -> Vec<Extent> {
    dead.sort_by_key(|value| value.address);
    let mut dead = dead.iter().peekable();
    let mut live = Vec::new();
    for extent in extents {
        let mut rest = *extent;
        while let Some(value) = dead.next_if(|value| value.address < rest.end()) {
            if value.address < rest.address || value.end() > rest.end() {
                continue;
            }
            let before_bytes = u32::try_from(value.address - rest.address).expect("it lies within the extent");
            if before_bytes > 0 {
                live.push(Extent { bytes: before_bytes, ..rest });
            }
            let passed_bytes = before_bytes + value.bytes;
            rest =
                Extent { address: value.end(), offset: rest.offset + passed_bytes, bytes: rest.bytes - passed_bytes };
        }
        if rest.bytes > 0 {
            live.push(rest);
        }
    }
    live
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_that_is_named_twice_or_lies_in_no_extent_frees_nothing_more() {
        let extents = [Extent { address: 100, offset: 0, bytes: 30 }, Extent { address: 200, offset: 30, bytes: 20 }];
        let mut dead = [210, 110, 110, 150, 125, 90].map(|address| ValueSpan { address, bytes: 10 });
        let live = without(&extents, &mut dead).into_iter().map(|extent| (extent.address, extent.offset, extent.bytes));
        assert_eq!(Vec::from_iter(live), [(100, 0, 10), (120, 20, 10), (200, 30, 10)]);
    }
}
