//! Decides between value files that have the same addresses.
//!
//! A crash during a garbage collection leaves a copy beside the files that it replaces. An archive that is unpacked
//! over a used directory leaves files of another time, which look the same. So no name or generation is trusted: the
//! live pointers decide, by their checksums. Until they are known, nothing is deleted.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;

use kuorum_base::info;

use super::{Pointer, ValueDir, ValueFile, ValueFiles};
use crate::storage::error::{StorageError, corrupt_file, io_error};
use crate::storage::fjall_engine::FjallEngine;

pub(super) struct Candidate {
    pub(super) file: ValueFile,
    /// The live values that it has intact, by address. Empty if they were not read.
    pub(super) held: Vec<Pointer>,
}

impl Candidate {
    /// The addresses that no other file may have. Appended values may end in the bytes of a failed write, which have
    /// none.
    fn claim(&self) -> Range<u64> {
        let Range { start, end } = self.file.addresses();
        let last_held = self.held.last().map(|pointer| pointer.address + u64::from(pointer.stored_bytes));
        start..if self.file.copy.is_some() { end } else { last_held.unwrap_or(start + 1) }
    }
}

pub(super) struct Choice {
    pub(super) kept: Vec<Candidate>,
    pub(super) dropped: Vec<Candidate>,
}

/// Chooses files with disjoint claims. It prefers those that alone have a value, then those that have any, and then
/// newer copies.
pub(super) fn choose(mut candidates: Vec<Candidate>) -> Choice {
    let mut holders: BTreeMap<Pointer, usize> = BTreeMap::new();
    for pointer in candidates.iter().flat_map(|candidate| &candidate.held) {
        *holders.entry(*pointer).or_default() += 1;
    }
    candidates.sort_by_cached_key(|Candidate { file, held }| {
        let is_needed = held.iter().any(|pointer| holders[pointer] == 1);
        (Reverse(is_needed), held.is_empty(), Reverse(file.generation()), file.start)
    });
    let mut choice = Choice { kept: Vec::new(), dropped: Vec::new() };
    for candidate in candidates {
        match choice.kept.iter().any(|kept| overlap(&kept.claim(), &candidate.claim())) {
            true => choice.dropped.push(candidate),
            false => choice.kept.push(candidate),
        }
    }
    choice
}

impl Choice {
    /// A dropped file with a live value that no kept file has.
    fn needed(&self) -> Option<&ValueFile> {
        let is_kept = |pointer: &Pointer| self.kept.iter().any(|kept| kept.held.binary_search(pointer).is_ok());
        self.dropped.iter().find(|dropped| !dropped.held.iter().all(is_kept)).map(|dropped| &dropped.file)
    }
}

pub(super) fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start < other.end && other.start < one.end
}

/// Whether another of these files has one of this file's addresses. An empty file has its first one.
pub(super) fn is_contested(file: &ValueFile, all: &[ValueFile]) -> bool {
    let span = |file: &ValueFile| file.start..file.addresses().end.max(file.start + 1);
    all.iter().any(|other| !std::ptr::eq(other, file) && overlap(&span(file), &span(other)))
}

impl ValueDir {
    /// Those of the live values that a file has intact.
    fn held_by(&self, file: &ValueFile, live: &[Pointer]) -> Result<Vec<Pointer>, StorageError> {
        let mut held = Vec::new();
        for &pointer in live {
            match file.offset_of(pointer).map(|offset| self.read_value(file, offset, pointer, &[])) {
                Some(Ok(_)) => held.push(pointer),
                Some(Err(error)) if error.is_unreadable() || !error.is_corruption() => return Err(error),
                Some(Err(_)) | None => {}
            }
        }
        Ok(held)
    }
}

impl FjallEngine {
    /// Takes the files into use that have the live values, and deletes those that overlap them. No value may have been
    /// written since the store was opened.
    ///
    /// # Errors
    /// `CorruptFile` if two files with the same addresses are needed. No file is changed then, nor after a failed read.
    pub(in crate::storage) fn settle_overlaps(&self, live: &[Pointer]) -> Result<(), StorageError> {
        assert!(live.is_sorted(), "the live pointers are not in the order of their addresses");
        let mut found = ValueFiles::list(&self.values.path)?;
        let corrupt = found.extract_if(.., |file| file.is_corrupt()).collect();
        let held = |file| if is_contested(file, &found) { self.values.held_by(file, live) } else { Ok(Vec::new()) };
        let held = found.iter().map(held).collect::<Result<Vec<_>, _>>()?;
        let choice = choose(found.into_iter().zip(held).map(|(file, held)| Candidate { file, held }).collect());
        if let Some(needed) = choice.needed() {
            return Err(corrupt_file(&needed.path, 0, "another value file has its addresses, as in a mixed copy"));
        }
        for Candidate { file, .. } in choice.dropped {
            info!("removed a value file whose live values are in other files", path = file.path.to_path_buf());
            self.values.open.remove(&file.path);
            fs::remove_file(&file.path).map_err(io_error(&file.path))?;
        }
        let starts: Vec<u64> = choice.kept.iter().map(|kept| kept.file.start).collect();
        let mut kept = Vec::new();
        for Candidate { file, .. } in choice.kept {
            let next = starts.iter().copied().filter(|start| *start > file.start).min();
            kept.extend(file.cut(next.unwrap_or(u64::MAX))?);
        }
        self.publish(|sources| sources.value_files = ValueFiles::assemble(kept, corrupt));
        Ok(())
    }

    /// Takes the copies into use whose index a read error has hidden at the start. No garbage collection may run.
    pub(in crate::storage) fn reload_unread_copies(&self) {
        let files = self.sources().value_files.clone();
        for unread in files.0.iter().filter(|file| file.is_unread_copy() && file.is_index_intact()) {
            let Some(loaded) = unread.load_again().filter(|loaded| !loaded.is_corrupt()) else { continue };
            self.publish(|sources| {
                let files = &mut sources.value_files;
                if !files.0.iter().any(|other| overlap(&other.addresses(), &loaded.addresses())) {
                    *files = files.replaced(std::slice::from_ref(unread), Some(loaded.into()));
                }
            });
        }
    }
}
