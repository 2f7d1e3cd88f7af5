//! The constants of bbolt's format, version 2, and the file header (bbolt's meta page).

use std::fmt;

/// The size of a page header: the id, the kind, the number of entries and the number of overflow pages.
pub(super) const PAGE_HEADER_BYTES: usize = 16;
/// The size of an entry in the table of a leaf or a branch.
pub(super) const ENTRY_BYTES: usize = 16;
/// The size of a bucket's value. It has the bucket's root page and a counter that etcd leaves at 0.
pub(super) const BUCKET_BYTES: usize = 16;
/// The flag of a leaf's entry that is a bucket.
pub(super) const IS_BUCKET: u32 = 1;
/// Pages 0 and 1 hold headers.
pub(super) const HEADER_PAGES: u64 = 2;
/// The kind of pages 0 and 1.
pub(super) const HEADER_KIND: u16 = 4;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// The header value for "no freelist". bbolt then finds the free pages by a scan. etcd writes this value too.
const NO_FREE_LIST: u64 = u64::MAX;

/// The smallest page size that bbolt writes. It uses the page size of the machine, which is 4 to 64 KiB on Linux.
const PAGE_BYTES_MIN: u32 = 1 << 10;
/// The largest page size that bbolt writes.
const PAGE_BYTES_MAX: u32 = 64 << 10;

/// The kinds of pages with content. Headers and free pages have other kinds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PageKind {
    Branch = 1,
    Leaf = 2,
}

impl PageKind {
    pub(super) fn from_number(number: u16) -> Option<Self> {
        [Self::Branch, Self::Leaf].into_iter().find(|kind| *kind as u16 == number)
    }
}

/// The content of a file's header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct BoltHeader {
    pub(super) page_bytes: u32,
    /// The page with the list of buckets.
    pub(super) root: u64,
    /// The number of pages, with headers and free pages.
    pub(super) pages: u64,
    /// The transaction that wrote this header. The header with the higher number counts.
    pub(super) transaction: u64,
}

/// Why bytes are not a valid header. The text is worded to follow "the file".
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum HeaderError {
    NotBolt,
    UnknownVersion(u32),
    WrongChecksum,
    InvalidPageSize(u32),
}

impl fmt::Display for HeaderError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotBolt => f.write_str("is not an etcd snapshot or bbolt database"),
            Self::UnknownVersion(version) => {
                write!(f, "has version {version} of bbolt's format, and only {VERSION} is known")
            }
            Self::WrongChecksum => f.write_str("has a corrupt header: its checksum is wrong"),
            Self::InvalidPageSize(bytes) => write!(f, "has a corrupt header: {bytes} bytes is not a valid page size"),
        }
    }
}

impl BoltHeader {
    pub(super) const BYTES: usize = 64;
    /// The checksum comes last and does not cover itself.
    const CHECKED_BYTES: usize = Self::BYTES - 8;

    /// Encodes the header as bbolt's meta page has it, with its checksum.
    pub(super) fn encode(&self) -> [u8; Self::BYTES] {
        // The flags at bytes 12 to 16 and the root bucket's counter at 24 to 32 stay 0.
        let mut out = [0; Self::BYTES];
        out[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        out[4..8].copy_from_slice(&VERSION.to_le_bytes());
        out[8..12].copy_from_slice(&self.page_bytes.to_le_bytes());
        out[16..24].copy_from_slice(&self.root.to_le_bytes());
        out[32..40].copy_from_slice(&NO_FREE_LIST.to_le_bytes());
        out[40..48].copy_from_slice(&self.pages.to_le_bytes());
        out[48..56].copy_from_slice(&self.transaction.to_le_bytes());

        let checksum = fnv64a(&out[..Self::CHECKED_BYTES]);
        out[Self::CHECKED_BYTES..].copy_from_slice(&checksum.to_le_bytes());
        out
    }

    /// Decodes a header, after a check of its magic number, version, checksum and page size.
    pub(super) fn decode(bytes: &[u8; Self::BYTES]) -> Result<Self, HeaderError> {
        if u32_at(bytes, 0) != MAGIC {
            return Err(HeaderError::NotBolt);
        }
        let version = u32_at(bytes, 4);
        if version != VERSION {
            return Err(HeaderError::UnknownVersion(version));
        }
        if u64_at(bytes, Self::CHECKED_BYTES) != fnv64a(&bytes[..Self::CHECKED_BYTES]) {
            return Err(HeaderError::WrongChecksum);
        }
        let page_bytes = u32_at(bytes, 8);
        if !page_bytes.is_power_of_two() || !(PAGE_BYTES_MIN..=PAGE_BYTES_MAX).contains(&page_bytes) {
            return Err(HeaderError::InvalidPageSize(page_bytes));
        }

        Ok(Self { page_bytes, root: u64_at(bytes, 16), pages: u64_at(bytes, 40), transaction: u64_at(bytes, 48) })
    }

    /// Returns the offsets at which the second header may begin, one for each valid page size.
    pub(super) fn second_offsets() -> impl Iterator<Item = u64> {
        let sizes = std::iter::successors(Some(PAGE_BYTES_MIN), |size| Some(size * 2));
        sizes.take_while(|size| *size <= PAGE_BYTES_MAX).map(u64::from)
    }
}

/// Computes FNV-1a, the checksum of the headers.
fn fnv64a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

/// Reads a little-endian number. Panics if the offset is out of bounds.
pub(super) fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(bytes[at..at + 2].try_into().expect("two bytes"))
}

/// Reads a little-endian number. Panics if the offset is out of bounds.
pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

/// Reads a little-endian number. Panics if the offset is out of bounds.
pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
