//! A leaf, which holds some neighbouring keys and their states in one packed page.
//!
//! ```text
//! prefix | entry 0 | entry 1 | ... | entry n-1 | offset 0 .. offset n-1
//! entry  = suffix length (varint) | suffix | packed state
//! offset = u16, from the end of the prefix
//! ```
//!
//! All keys of the leaf share the prefix, which is stored once. Entries lie in key order without gaps, so a change is
//! a splice and a scan runs straight through the page. The offsets serve the binary search. They come last, because
//! an append then moves only them.
//!
//! Index checkpoints hold the pages as they are. A change of their layout must raise `FORMAT_VERSION` in `checkpoint`.
//!
//! Invariant: a leaf of two keys or more is at most [`UPDATE_BYTES_MAX`] long. A key too large for that has a leaf to
//! itself, so an offset always fits 16 bits. A full leaf refuses the change and stays unchanged. `inner` then splits
//! it.

use std::cmp::Ordering;
use std::ops::{ControlFlow, Range};
use std::sync::OnceLock;

use super::field_bounds::FieldBounds;
use super::key_order::{common_prefix_len, head, head_within};
use super::state::{KeyState, SizedState, has_lease};
use super::varint;
use crate::mvcc::record;

/// The size up to which a leaf takes further keys. It is one page of the operating system. Larger leaves make each
/// splice more expensive, and smaller ones repeat the prefix and the separators more often.
pub(super) const INSERT_BYTES_MAX: usize = 4096;

/// The size up to which a leaf takes longer states for its keys. A full leaf has some 110 keys, and the first update of
/// each needs 4 to 6 more bytes. The headroom above [`INSERT_BYTES_MAX`] covers that, so these updates split no leaf.
pub(super) const UPDATE_BYTES_MAX: usize = INSERT_BYTES_MAX + 1024;

/// Two neighbours are merged when they fit this size together. It is below the size at which a leaf splits. So a key
/// that is removed and inserted again does not merge and split leaves each time.
pub(super) const MERGE_BYTES_MAX: usize = INSERT_BYTES_MAX / 4 * 3;

/// The size of the steps in which a page grows. On average 3 % of a full leaf is unused.
const GROWTH_BYTES: usize = 256;

/// The unused capacity at which a page shrinks.
const SPARE_BYTES_MAX: usize = 1024;

const OFFSET_BYTES: usize = size_of::<u16>();

/// A key to insert into a leaf.
#[derive(Clone, Copy)]
pub(super) struct LeafEntry<'a> {
    pub(super) key: &'a [u8],
    /// The packed state.
    pub(super) value: &'a [u8],
    /// The bytes of the key and its value in the store.
    pub(super) bytes: u64,
}

#[derive(Default)]
pub(super) struct Leaf {
    page: Vec<u8>,
    /// The bytes of all keys and their values in the store.
    bytes: u64,
    prefix_len: u32,
    len: u16,
    /// The slot right after the last inserted key. The next key of an ascending run goes there.
    run_end: u16,
    /// False only if no key here has a lease.
    may_have_leases: bool,
    /// The field bounds of all keys in the leaf. Computed on the first call.
    field_bounds: OnceLock<Option<Box<FieldBounds>>>,
}

impl Leaf {
    pub(super) fn single(entry: LeafEntry<'_>) -> Self {
        let LeafEntry { key, value, bytes } = entry;
        let mut builder = LeafBuilder::new(key, key.len() + value.len() + 1 + OFFSET_BYTES);
        builder.push(&[], &[], value);
        builder.finish(bytes)
    }

    pub(super) fn len(&self) -> usize {
        usize::from(self.len)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn may_have_leases(&self) -> bool {
        self.may_have_leases
    }

    /// Appends the keys from index `first` on to a block of a checkpoint. There must be at least one.
    pub(super) fn encode_into(&self, first: usize, block: &mut Vec<u8>) {
        if first > 0 {
            let rest = first..self.len();
            return self.part(rest.clone(), self.prefix_len(), self.bytes_of(rest)).encode_into(0, block);
        }
        for number in [self.page.len(), self.prefix_len(), self.len(), usize::from(self.may_have_leases)] {
            varint::push(block, number);
        }
        block.extend_from_slice(&self.bytes.to_le_bytes());
        block.extend_from_slice(&self.page);
    }

    /// Decodes a leaf from the start of a checkpoint's block. `None` if there is none. Checks only its first and last
    /// entry.
    pub(super) fn decode_from(block: &mut &[u8]) -> Option<Self> {
        let mut at = 0;
        let mut number = || varint::read(block, &mut at);
        let (page_len, prefix_len, len, leases) = (number()?, number()?, number()?, number()?);
        let (bytes, rest) = block[at..].split_first_chunk()?;
        let (page, rest) = rest.split_at_checked(page_len.try_into().ok()?)?;
        *block = rest;
        let leaf = Self {
            page: page.to_vec(),
            bytes: u64::from_le_bytes(*bytes),
            prefix_len: prefix_len.try_into().ok()?,
            len: len.try_into().ok()?,
            may_have_leases: leases != 0,
            ..Self::default()
        };
        let last = leaf.len().checked_sub(1)?;
        let entries = &page[..page.len().checked_sub(OFFSET_BYTES * leaf.len())?];
        for edge in [0, last] {
            let (entry, mut at) = (entries.get(leaf.position(edge)..leaf.position(edge + 1))?, 0);
            let suffix_len = usize::try_from(varint::read(entry, &mut at)?).ok()?;
            KeyState::unpack(entry[at..].get(suffix_len..)?, &mut 0)?;
        }
        Some(leaf)
    }

    /// The index of `key`. If the key is missing, the index at which it belongs.
    #[inline]
    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let (prefix, entries) = self.page.split_at(self.prefix_len());
        let Some(suffix) = key.strip_prefix(prefix) else {
            return Err(if key < prefix { 0 } else { self.len() });
        };
        let (entries, offsets) = entries.split_at(entries.len() - OFFSET_BYTES * self.len());
        let (offsets, []) = offsets.as_chunks::<OFFSET_BYTES>() else {
            unreachable!("the offsets take a multiple of their size");
        };
        let head = head(suffix);
        let (mut low, mut high) = (0, offsets.len());
        while low < high {
            let middle = low.midpoint(high);
            let start = usize::from(u16::from_le_bytes(offsets[middle]));
            let (len, rest) = suffix_len_at(entries, start);
            let other = head_within(rest, len);
            let order = other.cmp(&head).then_with(|| rest[..len].cmp(suffix));
            match order {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// The number of keys in the leaf below `key`.
    pub(super) fn rank(&self, key: &[u8]) -> usize {
        self.search(key).unwrap_or_else(|at| at)
    }

    pub(super) fn state(&self, at: usize) -> KeyState {
        unpack(self.entry(at).1)
    }

    /// The bytes of the keys at `range` and their values.
    pub(super) fn bytes_of(&self, range: Range<usize>) -> u64 {
        let escapes = record::escapes(self.prefix());
        let pair_bytes = |at| {
            let (suffix, value) = self.entry(at);
            unpack(value).pair_bytes(escapes + record::escapes(suffix))
        };
        range.map(pair_bytes).sum()
    }

    /// The whole key at `at`.
    pub(super) fn key(&self, at: usize) -> Vec<u8> {
        [self.prefix(), self.entry(at).0].concat()
    }

    pub(super) fn last_key(&self) -> Vec<u8> {
        self.key(self.len() - 1)
    }

    /// The field bounds of the keys from `start` up to but not including `end`.
    pub(super) fn field_bounds(&self, start: Option<&[u8]>, end: Option<&[u8]>) -> Option<FieldBounds> {
        let of = |range: Range<usize>| range.map(|at| FieldBounds::from(self.state(at))).reduce(FieldBounds::merge);
        if start.is_none() && end.is_none() {
            return self.field_bounds.get_or_init(|| of(0..self.len()).map(Box::new)).as_deref().copied();
        }
        of(self.slots(start, end))
    }

    /// The slots of the keys from `start` up to but not including `end`.
    pub(super) fn slots(&self, start: Option<&[u8]>, end: Option<&[u8]>) -> Range<usize> {
        start.map_or(0, |start| self.rank(start))..end.map_or(self.len(), |end| self.rank(end))
    }

    /// Calls `f` with the keys at `range`, in order. `key` is the buffer for each key.
    pub(super) fn visit(
        &self,
        range: Range<usize>,
        key: &mut Vec<u8>,
        f: &mut impl FnMut(&[u8], &KeyState) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        key.clear();
        key.extend_from_slice(self.prefix());
        for at in range {
            let (suffix, value) = self.entry(at);
            key.truncate(self.prefix_len());
            key.extend_from_slice(suffix);
            f(key, &unpack(value))?;
        }
        ControlFlow::Continue(())
    }

    /// Inserts a key at the index from [`Leaf::search`]. Returns false and changes nothing when the leaf is full.
    #[must_use]
    pub(super) fn insert(&mut self, at: usize, entry: LeafEntry<'_>) -> bool {
        if self.len == 0 {
            *self = Self::single(entry);
            return true;
        }
        let LeafEntry { key, value, bytes } = entry;
        let prefix_len = match key.starts_with(self.prefix()) {
            true => self.prefix_len(),
            false => common_prefix_len(self.prefix(), key),
        };
        let suffix = &key[prefix_len..];
        let entry_len = varint::len(suffix.len()) + suffix.len() + value.len();
        if self.len_with_prefix(prefix_len) + entry_len + OFFSET_BYTES > INSERT_BYTES_MAX {
            return false;
        }
        if prefix_len < self.prefix_len() {
            *self = self.part(0..self.len(), prefix_len, self.bytes);
        }
        self.splice_in(at, suffix, value, entry_len);
        self.bytes += bytes;
        true
    }

    /// Replaces the state at `at`. Returns the old one. Returns `None` and changes nothing when the leaf is full.
    #[must_use]
    pub(super) fn replace(&mut self, at: usize, entry: LeafEntry<'_>) -> Option<SizedState> {
        let LeafEntry { key, value, bytes } = entry;
        let previous = self.state(at);
        let previous = SizedState { state: previous, bytes: previous.pair_bytes(record::escapes(key)) };
        self.field_bounds.take();
        let end = self.position(at + 1);
        let old_len = self.entry(at).1.len();
        let start = end - old_len;
        if value.len() > old_len {
            let grown = value.len() - old_len;
            let page_len = self.page.len();
            if page_len + grown > UPDATE_BYTES_MAX && self.len > 1 {
                return None;
            }
            self.grow(grown);
            self.page.copy_within(end..page_len, end + grown);
        } else {
            self.page.drain(start + value.len()..end);
            self.shrink_spare();
        }
        self.page[start..start + value.len()].copy_from_slice(value);
        self.shift_offsets(at + 1, value.len(), old_len);
        self.may_have_leases |= has_lease(value);
        self.bytes = self.bytes - previous.bytes + bytes;
        Some(previous)
    }

    /// Removes the key at `at`. Returns its state.
    pub(super) fn remove(&mut self, at: usize) -> SizedState {
        let removed = SizedState { state: self.state(at), bytes: self.bytes_of(at..at + 1) };
        self.field_bounds.take();
        let (start, end) = (self.position(at), self.position(at + 1));
        let offset = self.offsets_start() + OFFSET_BYTES * at;
        self.shift_offsets(at + 1, 0, end - start);
        self.page.drain(offset..offset + OFFSET_BYTES);
        self.page.drain(start..end);
        self.len -= 1;
        self.run_end = 0;
        self.bytes -= removed.bytes;
        self.shrink_spare();
        removed
    }

    /// The index at which a full leaf is split for a key at `slot`. This is `slot` if the key continues an ascending
    /// run, which then leaves full leaves behind. Otherwise it is the middle.
    pub(super) fn split_slot(&self, slot: usize) -> usize {
        if slot > 0 && slot == usize::from(self.run_end) { slot } else { self.middle() }
    }

    /// The first key of the upper half of the bytes. If the leaf has two keys or more, neither half is empty.
    pub(super) fn middle(&self) -> usize {
        let middle = self.prefix_len().midpoint(self.offsets_start());
        let mut slots = 1..self.len() - 1;
        slots.find(|&at| self.position(at) >= middle).unwrap_or(self.len() - 1)
    }

    /// Keeps the keys before `at` and returns the others. Both parts must have keys.
    pub(super) fn split(&mut self, at: usize) -> Self {
        let bytes = self.bytes_of(at..self.len());
        let right = self.part(at..self.len(), self.common_len(at, self.len() - 1), bytes);
        *self = self.part(0..at, self.common_len(0, at - 1), self.bytes - bytes);
        right
    }

    /// Makes one leaf of both, if it is small enough. `left` must come right before `right`.
    pub(super) fn merge(left: &Self, right: &Self) -> Option<Self> {
        // Decides the common case without reading either page.
        if left.body_len() + right.body_len() > MERGE_BYTES_MAX {
            return None;
        }
        let prefix_len = common_prefix_len(left.prefix(), right.prefix());
        let len = left.len_with_prefix(prefix_len) + right.len_with_prefix(prefix_len) - prefix_len;
        if len > MERGE_BYTES_MAX {
            return None;
        }
        let mut builder = LeafBuilder::new(&left.prefix()[..prefix_len], len);
        builder.copy(left, 0..left.len());
        builder.copy(right, 0..right.len());
        Some(builder.finish(left.bytes + right.bytes))
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.page.shrink_to_fit();
    }

    #[cfg(test)]
    pub(super) fn resident_bytes(&self) -> usize {
        self.page.capacity()
    }

    fn prefix_len(&self) -> usize {
        self.prefix_len as usize
    }

    fn prefix(&self) -> &[u8] {
        &self.page[..self.prefix_len()]
    }

    fn body_len(&self) -> usize {
        self.page.len() - self.prefix_len()
    }

    /// The longest page that this leaf could have with only the first `prefix_len` bytes of its prefix.
    fn len_with_prefix(&self, prefix_len: usize) -> usize {
        let body = self.body_len() - OFFSET_BYTES * self.len();
        prefix_len + self.part_len(self.len(), body, prefix_len)
    }

    /// The greatest length of `count` entries of `body` bytes, with their offsets, under a prefix of another length.
    fn part_len(&self, count: usize, body: usize, prefix_len: usize) -> usize {
        let offsets = OFFSET_BYTES * count;
        match self.prefix_len().checked_sub(prefix_len) {
            Some(0) => body + offsets,
            // A longer suffix may need more bytes for its length.
            Some(longer) => body + count * (longer + varint::len(longer)) + offsets,
            None => body - count * (prefix_len - self.prefix_len()) + offsets,
        }
    }

    /// The length of the common prefix of the keys from `first` to `last`.
    fn common_len(&self, first: usize, last: usize) -> usize {
        self.prefix_len() + common_prefix_len(self.entry(first).0, self.entry(last).0)
    }

    /// Makes a leaf of the entries at `range`, with another prefix length. `bytes` is the sum over them.
    fn part(&self, range: Range<usize>, prefix_len: usize, bytes: u64) -> Self {
        let body = self.position(range.end) - self.position(range.start);
        let capacity = prefix_len + self.part_len(range.len(), body, prefix_len);
        let mut builder = LeafBuilder::new(&self.key(range.start)[..prefix_len], capacity);
        builder.copy(self, range);
        builder.finish(bytes)
    }

    fn offsets_start(&self) -> usize {
        self.page.len() - OFFSET_BYTES * self.len()
    }

    /// The page offset at which entry `at` starts. For an index past the last entry, the end of the last one.
    fn position(&self, at: usize) -> usize {
        let slot = self.offsets_start() + OFFSET_BYTES * at;
        match self.page[slot..].first_chunk() {
            Some(&offset) => self.prefix_len() + usize::from(u16::from_le_bytes(offset)),
            None => self.offsets_start(),
        }
    }

    /// The suffix and the packed state at `at`.
    fn entry(&self, at: usize) -> (&[u8], &[u8]) {
        let (len, rest) = suffix_len_at(&self.page[..self.position(at + 1)], self.position(at));
        rest.split_at(len)
    }

    fn splice_in(&mut self, at: usize, suffix: &[u8], value: &[u8], entry_len: usize) {
        self.field_bounds.take();
        let start = self.position(at);
        let offset = u16::try_from(start - self.prefix_len()).expect("a leaf that takes another key is a few KiB long");
        let page_len = self.page.len();
        let slot = self.offsets_start() + OFFSET_BYTES * at;
        self.grow(entry_len + OFFSET_BYTES);
        self.page.copy_within(slot..page_len, slot + entry_len + OFFSET_BYTES);
        self.page.copy_within(start..slot, start + entry_len);
        self.page[slot + entry_len..][..OFFSET_BYTES].copy_from_slice(&offset.to_le_bytes());
        let mut write = start;
        varint::write(&mut self.page, &mut write, suffix.len() as u64);
        self.page[write..][..suffix.len()].copy_from_slice(suffix);
        self.page[write + suffix.len()..][..value.len()].copy_from_slice(value);
        self.len += 1;
        self.may_have_leases |= has_lease(value);
        self.run_end = u16::try_from(at + 1).expect("a slot is at most the number of keys");
        self.shift_offsets(at + 1, entry_len, 0);
    }

    fn grow(&mut self, bytes: usize) {
        let len = self.page.len() + bytes;
        if len > self.page.capacity() {
            self.page.reserve_exact(len.next_multiple_of(GROWTH_BYTES) - self.page.len());
        }
        self.page.resize(len, 0);
    }

    fn shrink_spare(&mut self) {
        if self.page.capacity() > self.page.len() + SPARE_BYTES_MAX {
            self.page.shrink_to(self.page.len() + GROWTH_BYTES);
        }
    }

    /// Corrects the offsets from entry `at` on, after the bytes before them have grown or shrunk.
    fn shift_offsets(&mut self, at: usize, grown: usize, shrunk: usize) {
        if at == self.len() || grown == shrunk {
            return;
        }
        let expectation = "an entry of a leaf of two keys is a few KiB long";
        let grown = u16::try_from(grown).expect(expectation);
        let shift = grown.wrapping_sub(u16::try_from(shrunk).expect(expectation));
        let slot = self.offsets_start() + OFFSET_BYTES * at;
        for offset in self.page[slot..].as_chunks_mut().0 {
            *offset = u16::from_le_bytes(*offset).wrapping_add(shift).to_le_bytes();
        }
    }
}

/// The suffix length of the entry at `at`, and all bytes from the suffix on.
#[inline]
fn suffix_len_at(entries: &[u8], mut at: usize) -> (usize, &[u8]) {
    let len = varint::read(entries, &mut at).expect("every entry starts with a length");
    (usize::try_from(len).expect("a suffix fits the memory it lies in"), &entries[at..])
}

fn unpack(value: &[u8]) -> KeyState {
    KeyState::unpack(value, &mut 0).expect("every entry ends with a packed state")
}

struct LeafBuilder {
    page: Vec<u8>,
    prefix_len: usize,
    offsets: Vec<u16>,
    has_leases: bool,
}

impl LeafBuilder {
    fn new(prefix: &[u8], capacity: usize) -> Self {
        let mut page = Vec::with_capacity(capacity);
        page.extend_from_slice(prefix);
        Self { page, prefix_len: prefix.len(), offsets: Vec::new(), has_leases: false }
    }

    /// Appends an entry. Its suffix comes in two parts.
    fn push(&mut self, head: &[u8], tail: &[u8], value: &[u8]) {
        let offset =
            u16::try_from(self.page.len() - self.prefix_len).expect("a leaf of several keys is a few KiB long");
        self.offsets.push(offset);
        self.has_leases |= has_lease(value);
        varint::push(&mut self.page, head.len() + tail.len());
        for chunk in [head, tail, value] {
            self.page.extend_from_slice(chunk);
        }
    }

    /// Appends entries of `source`. Their keys must all start with the prefix of the new page.
    fn copy(&mut self, source: &Leaf, range: Range<usize>) {
        for at in range {
            let (suffix, value) = source.entry(at);
            match self.prefix_len.checked_sub(source.prefix_len()) {
                Some(longer) => self.push(&[], &suffix[longer..], value),
                None => self.push(&source.prefix()[self.prefix_len..], suffix, value),
            }
        }
    }

    fn finish(mut self, bytes: u64) -> Leaf {
        self.page.extend(self.offsets.iter().flat_map(|offset| offset.to_le_bytes()));
        Leaf {
            page: self.page,
            bytes,
            prefix_len: u32::try_from(self.prefix_len).expect("a key is far below 4 GiB"),
            len: u16::try_from(self.offsets.len()).expect("an entry takes at least 4 bytes"),
            run_end: 0,
            may_have_leases: self.has_leases,
            field_bounds: OnceLock::new(),
        }
    }
}

#[cfg(test)]
impl Leaf {
    /// Checks the order and the size of the leaf. Returns its first and last key.
    pub(super) fn check(&self) -> (Vec<u8>, Vec<u8>) {
        assert!(self.len == 1 || self.page.len() <= UPDATE_BYTES_MAX, "{} bytes", self.page.len());
        assert!(self.page.capacity() <= self.page.len() + SPARE_BYTES_MAX);
        assert_eq!(self.position(0), self.prefix_len());
        for at in 1..self.len() {
            assert!(self.key(at - 1) < self.key(at), "key {at} of {}", self.len);
        }
        for at in 0..self.len() {
            assert_eq!(self.search(&self.key(at)), Ok(at));
            assert!(self.may_have_leases || self.state(at).lease == 0);
            assert_eq!(self.state(at).pack().as_slice(), self.entry(at).1);
        }
        assert_eq!(self.bytes, self.bytes_of(0..self.len()));
        (self.key(0), self.last_key())
    }
}
