//! A page under construction.

use super::format::{ENTRY_BYTES, IS_BUCKET, PAGE_HEADER_BYTES, PageKind};
use super::plan::pages_of;

/// The entries of a leaf or a branch until the page is complete. The buffers are reused for the next page.
#[derive(Default)]
pub(super) struct PageBuilder {
    entries: Vec<PageEntry>,
    /// All keys and values, one after the other.
    data: Vec<u8>,
}

struct PageEntry {
    key_bytes: u32,
    value_bytes: u32,
    content: EntryContent,
}

#[derive(Clone, Copy)]
pub(super) enum EntryContent {
    Value,
    Bucket,
    /// The number of a child page. The entry has no value.
    Child(u64),
}

impl PageBuilder {
    /// Appends an entry to the page.
    pub(super) fn add(&mut self, key: &[u8], value: &[u8], content: EntryContent) {
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
        self.entries.push(PageEntry {
            key_bytes: length_u32(key.len()),
            value_bytes: length_u32(value.len()),
            content,
        });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the first key. Panics on an empty page.
    pub(super) fn first_key(&self) -> &[u8] {
        &self.data[..self.entries[0].key_bytes as usize]
    }

    /// Returns the number of pages that the content needs.
    pub(super) fn pages(&self) -> u64 {
        pages_of(PAGE_HEADER_BYTES + self.entries.len() * ENTRY_BYTES + self.data.len())
    }

    /// Writes the page into `out`, up to its last byte in use. Replaces the old content of `out` and empties the
    /// builder.
    pub(super) fn encode_into(&mut self, kind: PageKind, id: u64, out: &mut Vec<u8>) {
        let count = u16::try_from(self.entries.len()).expect("a plan ends pages long before they have 65,536 entries");
        let overflow = u32::try_from(self.pages() - 1).expect("a record is shorter than 4 GiB");
        out.clear();

        // The page header.
        out.extend_from_slice(&id.to_le_bytes());
        out.extend_from_slice(&(kind as u16).to_le_bytes());
        out.extend_from_slice(&count.to_le_bytes());
        out.extend_from_slice(&overflow.to_le_bytes());

        // An entry holds the offset from itself to its key. Between them lie the rest of the table and the data of
        // earlier entries.
        let mut distance = length_u32(self.entries.len() * ENTRY_BYTES);
        for PageEntry { key_bytes, value_bytes, content } in self.entries.drain(..) {
            match content {
                EntryContent::Value => put_fields(out, [0, distance, key_bytes, value_bytes]),
                EntryContent::Bucket => put_fields(out, [IS_BUCKET, distance, key_bytes, value_bytes]),
                EntryContent::Child(page) => {
                    put_fields(out, [distance, key_bytes]);
                    out.extend_from_slice(&page.to_le_bytes());
                }
            }
            distance = distance + key_bytes + value_bytes - length_u32(ENTRY_BYTES);
        }

        out.append(&mut self.data);
    }
}

/// Appends the 32-bit fields of an entry, in little-endian order.
fn put_fields<const N: usize>(out: &mut Vec<u8>, fields: [u32; N]) {
    for field in fields {
        out.extend_from_slice(&field.to_le_bytes());
    }
}

/// Converts a length to the format's 32 bits. The writer refuses longer keys and values.
fn length_u32(length: usize) -> u32 {
    u32::try_from(length).expect("a page of the writer is shorter than 4 GiB")
}
