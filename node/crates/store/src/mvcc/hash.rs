//! HashKV: one number for the history up to a revision, equal to etcd's for the same history.
//!
//! etcd feeds every stored record, in revision order, into one CRC-32C. Our records are in key order. So a scan computes the CRC
//! and length of each record, and these are then combined in revision order: the CRC of a concatenation follows from the CRCs
//! and lengths of its parts. For a large store they are sorted on disk.
//!
//! The hash covers what etcd's covers (storage/mvcc/hash.go). At or below the compacted revision, that is only the version of
//! each key that is visible at the requested revision. It never covers a tombstone exactly at the compacted revision, which
//! older versions of etcd remove. When no key is visible at all, etcd skips nothing, and so hashes all that its compaction kept.

use bytes::Bytes;
use kuorum_proto::mvccpb::KeyValue;
use prost::Message as _;
use std::ops::Bound;
use std::sync::LazyLock;

use crate::mvcc::revision::{ChangeId, Revision};
use crate::mvcc::row::{self, Version};
use crate::mvcc::store::Inner;
use crate::mvcc::{compaction, long_scan};
use crate::sorted::Sorter;
use crate::storage::{Space, StorageError};

/// The hash starts with the name of etcd's bucket.
const SEED: &[u8] = b"key";

/// One record's part of the hash. These are sorted by change id.
#[derive(Clone, Copy)]
struct Piece {
    crc: u32,
    length: u32,
    kept: Kept,
}

impl Piece {
    const BYTES: usize = 9;

    fn encode(self) -> [u8; Piece::BYTES] {
        let mut bytes = [0; Piece::BYTES];
        bytes[..4].copy_from_slice(&self.crc.to_le_bytes());
        bytes[4..8].copy_from_slice(&self.length.to_le_bytes());
        bytes[8] = self.kept as u8;
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Piece> {
        let (crc, rest) = bytes.split_first_chunk()?;
        let (length, kept) = rest.split_first_chunk()?;
        let kept = [Kept::Always, Kept::Visible, Kept::Left].into_iter().find(|known| [*known as u8] == kept)?;
        Some(Piece { crc: u32::from_le_bytes(*crc), length: u32::from_le_bytes(*length), kept })
    }
}

/// Why a record may count for the hash. Records above the compacted revision always count.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kept {
    Always,
    /// The version is visible at the requested revision.
    Visible,
    /// A compaction keeps the version, but it is superseded at the requested revision.
    Left,
}

/// The purpose of a hash. A compaction keeps a tombstone exactly at its revision, a read at that revision does not
/// see one; so the two differ in whether anything at all is kept (etcd: keyIndex.compact and keyIndex.keep).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    Read,
    Compaction,
}

/// Hashes the history up to `at`. The caller must check afterwards that no later compaction ran meanwhile.
pub(super) fn hash(store: &Inner, compacted: Revision, at: Revision, purpose: Purpose) -> Result<u32, StorageError> {
    let sorting = |source| StorageError::Io { path: store.options.sorting_dir().to_owned(), source };
    let mut pieces = Sorter::new(store.options.sorting_dir());
    let mut any_visible = false;
    let mut scan = KeyScan { key: Vec::new(), visible_found: false, left_found: false };
    let mut record = Vec::new();
    long_scan::visit(&store.storage, Space::Kv, (Bound::Unbounded, Bound::Unbounded), &mut |_, row_key, value| {
        let damaged = StorageError::Damaged { what: "a version record is malformed" };
        let Some((prefix, id)) = row::split_kv_key(row_key) else { return Err(damaged) };
        if id.main > at {
            return Ok(());
        }
        let tombstone = row::is_tombstone(value);
        let (visible, left) = scan.look(prefix, id, tombstone, compacted);
        let tombstone_kept = purpose == Purpose::Compaction && tombstone && id.main == at;
        any_visible |= visible || tombstone_kept;
        let kept = match (id.main > compacted, visible, left) {
            (true, ..) => Kept::Always,
            (false, true, _) => Kept::Visible,
            (false, false, true) => Kept::Left,
            (false, false, false) => return Ok(()),
        };
        if tombstone && id.main == compacted {
            return Ok(());
        }
        let Some(version) = Version::decode(value) else { return Err(damaged) };
        encode(&mut record, row::unescape(prefix).into(), id, version);
        let length = u32::try_from(record.len()).map_err(|_| damaged)?;
        let piece = Piece { crc: crc32c::crc32c(&record), length, kept };
        pieces.push(&row::rev_key(id), &[&piece.encode()]).map_err(sorting)
    })?;
    let pieces = pieces.finish().map_err(sorting)?;
    let mut rows = pieces.rows().map_err(sorting)?;
    let mut hash = crc32c::crc32c(SEED);
    while let Some((_, piece)) = rows.next().map_err(sorting)? {
        let piece = Piece::decode(piece).expect("a piece was sorted");
        if piece.kept != Kept::Left || !any_visible {
            hash = combine(hash, piece.crc, piece.length);
        }
    }
    Ok(hash)
}

/// The CRC of a concatenation from those of its parts.
fn combine(first: u32, second: u32, second_length: u32) -> u32 {
    // The second part advances the first CRC as the same number of zero bytes would.
    let bits = (0..u32::BITS).filter(|bit| second_length & (1 << bit) != 0);
    bits.fold(first, |crc, bit| ZEROS[bit as usize].carry(crc)) ^ second
}

/// Tables that advance a CRC over zero bytes. Entry `n` is for `2^n` bytes.
static ZEROS: LazyLock<Vec<Zeros>> = LazyLock::new(|| {
    let one = Zeros::of(|crc| crc32c::crc32c_append(crc, &[0]) ^ crc32c::crc32c(&[0]));
    let twice = |zeros: &Zeros| Some(Zeros::of(|crc| zeros.carry(zeros.carry(crc))));
    std::iter::successors(Some(one), twice).take(u32::BITS as usize).collect()
});

/// A lookup table for each byte of a CRC. The function is linear, so the four results are XORed.
struct Zeros([[u32; 256]; 4]);

impl Zeros {
    fn of(carry: impl Fn(u32) -> u32) -> Zeros {
        let mut zeros = Zeros([[0; 256]; 4]);
        for (byte, table) in zeros.0.iter_mut().enumerate() {
            for (value, carried) in (0_u32..).zip(table) {
                *carried = carry(value << (8 * byte));
            }
        }
        zeros
    }

    fn carry(&self, crc: u32) -> u32 {
        crc.to_le_bytes().into_iter().zip(&self.0).fold(0, |sum, (byte, table)| sum ^ table[usize::from(byte)])
    }
}

/// The scan's state for the current key.
struct KeyScan {
    key: Vec<u8>,
    visible_found: bool,
    left_found: bool,
}

impl KeyScan {
    /// Whether this version is visible at the requested revision, and whether a compaction keeps it.
    fn look(&mut self, prefix: &[u8], id: ChangeId, tombstone: bool, compacted: Revision) -> (bool, bool) {
        if self.key != prefix {
            self.key.clear();
            self.key.extend_from_slice(prefix);
            self.visible_found = false;
            self.left_found = false;
        }
        // Versions come newest first, so the first one is current at the requested revision.
        let newest = !std::mem::replace(&mut self.visible_found, true);
        let left = id.main <= compacted && !std::mem::replace(&mut self.left_found, id.main <= compacted);
        (newest && !tombstone, left && !tombstone)
    }
}

/// etcd's record of a version: its revision as a key, then the key-value.
fn encode(out: &mut Vec<u8>, key: Bytes, id: ChangeId, version: Version) {
    out.clear();
    out.extend_from_slice(&id.main.0.to_be_bytes());
    out.push(b'_');
    out.extend_from_slice(&u64::from(id.sub).to_be_bytes());
    let kv = match version {
        Version::Tombstone => {
            out.push(b't');
            KeyValue { key, ..KeyValue::default() }
        }
        Version::Value { created, version, lease, value } => {
            KeyValue { key, create_revision: created.0, mod_revision: id.main.0, version, value, lease }
        }
    };
    kv.encode_raw(out);
}

/// The `sys` records that track this member's physical compaction. Each member compacts at its own pace.
const UPKEEP_ROWS: [&[u8]; 2] = [compaction::DONE_ROW, compaction::KEPT_ROW];

/// Hashes everything that members with equal history share, for tests that compare idle members (etcd: Hash).
/// Skips obsolete records that are not removed yet, and the `sys` records in `own_rows`.
pub(super) fn hash_all(
    store: &Inner,
    compacted: Revision,
    current: Revision,
    own_rows: &[&[u8]],
) -> Result<u32, StorageError> {
    let mut crc = hash(store, compacted, current, Purpose::Read)?;
    for row in store.storage.view().scan(Space::Sys, (Bound::Unbounded, Bound::Unbounded)) {
        let (name, value) = row?;
        if !UPKEEP_ROWS.contains(&name.as_ref()) && !own_rows.contains(&name.as_ref()) {
            crc = crc32c::crc32c_append(crc32c::crc32c_append(crc, &name), &value);
        }
    }
    Ok(crc)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::mvcc::AppliedMark;
    use crate::mvcc::store::tests::filled;

    proptest! {
        #[test]
        fn parts_make_the_whole(first: Vec<u8>, second in prop::collection::vec(any::<u8>(), 0..5_000)) {
            let whole = [first.as_slice(), &second].concat();
            let length = u32::try_from(second.len()).unwrap();
            let combined = combine(crc32c::crc32c(&first), crc32c::crc32c(&second), length);
            prop_assert_eq!(combined, crc32c::crc32c(&whole));
        }
    }

    #[test]
    fn members_of_equal_history_have_equal_hashes_whatever_their_upkeep() {
        const OWN: &[u8] = b"own";
        let member = |own: &str, lease: &str, tidy: bool| {
            let (_dir, store, mut writer) = filled(20);
            let current = writer.revision();
            writer.sys_put(OWN, own.into());
            writer.sys_put(b"lease", lease.into());
            writer.compact(current).unwrap();
            writer.commit(AppliedMark::default()).unwrap();
            if tidy {
                store.compact_physically(current, &mut || {}).unwrap();
                store.dump_index().unwrap();
                store.defragment().unwrap();
            }
            store.hash_all(&[OWN]).unwrap()
        };
        assert_eq!(member("first", "ttl", false), member("second", "ttl", true));
        assert_ne!(member("first", "ttl", false), member("first", "another ttl", false));
    }
}
