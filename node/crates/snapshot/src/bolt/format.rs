//! The constants of bbolt's format, version 2, and the file header (bbolt's meta page).

/// The size of a page header: the id, the kind, the number of entries and the number of overflow pages.
pub(super) const PAGE_HEADER_BYTES: usize = 16;
/// The size of an entry in the table of a page. The same for leaf and branch.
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

impl BoltHeader {
    pub(super) const BYTES: usize = 64;
    /// The checksum comes last and does not cover itself.
    const CHECKED_BYTES: usize = Self::BYTES - 8;

    pub(super) fn encode(&self) -> [u8; Self::BYTES] {
        let mut out = [0; Self::BYTES];
        let mut at = 0;
        let mut put = |bytes: &[u8]| {
            out[at..at + bytes.len()].copy_from_slice(bytes);
            at += bytes.len();
        };
        put(&MAGIC.to_le_bytes());
        put(&VERSION.to_le_bytes());
        put(&self.page_bytes.to_le_bytes());
        put(&0_u32.to_le_bytes());
        put(&self.root.to_le_bytes());
        put(&0_u64.to_le_bytes());
        put(&NO_FREE_LIST.to_le_bytes());
        put(&self.pages.to_le_bytes());
        put(&self.transaction.to_le_bytes());
        let checksum = fnv64a(&out[..Self::CHECKED_BYTES]);
        out[Self::CHECKED_BYTES..].copy_from_slice(&checksum.to_le_bytes());
        out
    }

    /// The error describes the fault, worded to follow "the file" or "page 0".
    pub(super) fn decode(bytes: &[u8; Self::BYTES]) -> Result<Self, String> {
        if u32_at(bytes, 0) != MAGIC {
            return Err("is no bbolt database".to_owned());
        }
        if u32_at(bytes, 4) != VERSION {
            return Err(format!("has version {} of bbolt's format, and only {VERSION} is known", u32_at(bytes, 4)));
        }
        if u64_at(bytes, Self::CHECKED_BYTES) != fnv64a(&bytes[..Self::CHECKED_BYTES]) {
            return Err("has a corrupt header: its checksum is wrong".to_owned());
        }
        let page_bytes = u32_at(bytes, 8);
        if !page_bytes.is_power_of_two() || !(PAGE_BYTES_MIN..=PAGE_BYTES_MAX).contains(&page_bytes) {
            return Err(format!("says its pages have {page_bytes} bytes, which no machine writes"));
        }
        Ok(Self { page_bytes, root: u64_at(bytes, 16), pages: u64_at(bytes, 40), transaction: u64_at(bytes, 48) })
    }

    /// The possible offsets of the second header when the first one does not tell the page size.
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

/// Like [`u16_at`].
pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

/// Like [`u16_at`].
pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
