//! Moves values from one store to another as they are stored. Both ends verify each value.
//!
//! ```text
//! packed   for each value, by address: its pointer, its stored bytes
//! ```
//!
//! The receiver appends them to its own files, without the garbage between them. So their addresses change.

#[cfg(feature = "fuzz")]
pub mod fuzz;

use std::borrow::Cow;

use super::encoding::Encoded;
use super::{Pointer, ValueReader};
use crate::storage::error::{StorageError, corrupt_file};
use crate::storage::fjall_engine::FjallEngine;

/// LZ4 shrinks nothing by a larger factor. That bounds what a wrong pointer can allocate.
const RATIO_MAX: u32 = 255;
const MALFORMED: StorageError = StorageError::CorruptRecord { what: "received values are truncated or out of order" };
const CORRUPT: StorageError = StorageError::CorruptRecord { what: "a received value fails its checksum" };

/// Maps the sender's addresses to the receiver's.
#[derive(Default)]
pub(crate) struct MovedAddresses(Vec<MovedExtent>);

/// Values with consecutive addresses at both ends.
struct MovedExtent {
    from: u64,
    to: u64,
    bytes: u64,
}

impl ValueReader {
    /// Appends a verified value to `out`, or nothing. Corruption is not noted. `plain` is scratch space.
    pub(crate) fn pack(&self, pointer: Pointer, out: &mut Vec<u8>, plain: &mut Vec<u8>) -> Result<(), StorageError> {
        let (dir, files) = self.parts()?;
        let (file, offset) = files.locate(pointer).ok_or_else(|| dir.missing(pointer))?;
        let start = out.len();
        out.extend_from_slice(&pointer.encode());
        out.resize(out.len() + pointer.stored_bytes as usize, 0);
        let stored = &mut out[start + Pointer::BYTES..];
        let read = dir.read_at(file, stored, offset).and_then(|()| match is_intact(pointer, stored, plain) {
            true => Ok(()),
            false => Err(corrupt_file(&file.path, offset, "checksum mismatch")),
        });
        read.inspect_err(|_| out.truncate(start))
    }
}

impl FjallEngine {
    /// Verifies packed values, and appends them to a store that is being loaded.
    pub(in crate::storage) fn load_packed(
        &self,
        packed: &[u8],
        moved: &mut MovedAddresses,
    ) -> Result<(), StorageError> {
        let (sent, values): (Vec<_>, Vec<_>) = unpack(packed, moved.end())?.into_iter().unzip();
        if !values.is_empty() {
            sent.into_iter().zip(self.load_encoded(&values)?).for_each(|(from, to)| moved.add(from, to));
        }
        Ok(())
    }

    /// Appends a value to a store that is being loaded.
    pub(in crate::storage) fn load_value(&self, value: &[u8]) -> Result<Pointer, StorageError> {
        Ok(self.load_encoded(&[Encoded::of(value)])?[0])
    }

    fn load_encoded(&self, values: &[Encoded<'_>]) -> Result<Vec<Pointer>, StorageError> {
        self.appender.lock().load(values, &mut |file| self.add_value_file(file))
    }
}

impl MovedAddresses {
    /// The receiver's pointer for one of the sender's. `None` unless the value has arrived.
    pub(crate) fn get(&self, sent: Pointer) -> Option<Pointer> {
        let extent = &self.0[self.0.partition_point(|extent| extent.from <= sent.address).checked_sub(1)?];
        let within = sent.address - extent.from;
        let is_inside = within.checked_add(sent.stored_bytes.into())? <= extent.bytes;
        is_inside.then(|| Pointer { address: extent.to + within, ..sent })
    }

    fn end(&self) -> u64 {
        self.0.last().map_or(0, |last| last.from + last.bytes)
    }

    fn add(&mut self, from: Pointer, to: Pointer) {
        let bytes = u64::from(from.stored_bytes);
        match self.0.last_mut() {
            Some(last) if last.from + last.bytes == from.address && last.to + last.bytes == to.address => {
                last.bytes += bytes;
            }
            Some(_) | None => self.0.push(MovedExtent { from: from.address, to: to.address, bytes }),
        }
    }
}

/// Splits and verifies packed values. Those before them have ended at the address `end`.
fn unpack(mut packed: &[u8], mut end: u64) -> Result<Vec<(Pointer, Encoded<'_>)>, StorageError> {
    let (mut values, mut plain) = (Vec::new(), Vec::new());
    while !packed.is_empty() {
        let (pointer, rest) = packed.split_first_chunk().ok_or(MALFORMED)?;
        let pointer = Pointer::decode(pointer);
        let stored;
        (stored, packed) = rest.split_at_checked(pointer.stored_bytes as usize).ok_or(MALFORMED)?;
        let is_in_order = pointer.address >= end && !stored.is_empty();
        end = pointer.address.checked_add(stored.len() as u64).filter(|_| is_in_order).ok_or(MALFORMED)?;
        if !is_intact(pointer, stored, &mut plain) {
            return Err(CORRUPT);
        }
        let Pointer { value_bytes, crc, .. } = pointer;
        values.push((pointer, Encoded { stored: Cow::Borrowed(stored), value_bytes, crc }));
    }
    Ok(values)
}

fn is_intact(pointer: Pointer, stored: &[u8], plain: &mut Vec<u8>) -> bool {
    if pointer.stored_bytes == pointer.value_bytes {
        return crc32c::crc32c(stored) == pointer.crc;
    }
    if pointer.value_bytes / RATIO_MAX > pointer.stored_bytes {
        return false;
    }
    plain.resize(pointer.value_bytes as usize, 0);
    lz4_flex::block::decompress_into(stored, plain).is_ok_and(|bytes| bytes == plain.len())
        && crc32c::crc32c(plain) == pointer.crc
}
