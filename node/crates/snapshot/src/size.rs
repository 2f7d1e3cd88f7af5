//! Estimates the size that a store's data has in etcd, which compresses nothing.

use kuorum_store::mvcc::Store;

use super::bolt::PAGE_BYTES;

/// The overhead of a version beside its key and value: in the store, and in a leaf of etcd's database.
const STORE_OVERHEAD_BYTES: u64 = 20;
const ETCD_OVERHEAD_BYTES: u64 = 47;
const PAGE_HEADER_BYTES: u64 = 16;
/// etcd fills a leaf to nine tenths, and with at least two records.
const LEAF_BYTES: u64 = PAGE_BYTES as u64 * 9 / 10 - PAGE_HEADER_BYTES;
const LEAF_RECORDS_MIN: u64 = 2;
/// The leaves below one branch.
const BRANCH_LEAVES: u64 = 100;
/// The pages of an empty database.
const EMPTY_PAGES: u64 = 5;

/// Estimates the size of a defragmented etcd database with the store's keys and their history.
pub fn etcd_bytes(store: &Store) -> u64 {
    let bytes = store.in_use_bytes();
    let current = store.usage_below(b"");

    // The store does not count its versions. Each revision has one at least, and old ones resemble the current ones.
    let kept_revisions = store.revision().0.abs_diff(store.compacted().0.max(1));
    let versions_by_revisions = current.keys.max(kept_revisions);
    let versions_by_size = match current.bytes.checked_div(current.keys) {
        Some(mean_bytes) => bytes / (mean_bytes + STORE_OVERHEAD_BYTES),
        None => 0,
    };

    estimate(bytes, versions_by_revisions.max(versions_by_size).max(1))
}

/// Estimates the size that etcd needs for this many versions of equal size, which take `bytes` in the store.
fn estimate(bytes: u64, versions: u64) -> u64 {
    let page_bytes = PAGE_BYTES as u64;
    let record_bytes = (bytes / versions).saturating_sub(STORE_OVERHEAD_BYTES) + ETCD_OVERHEAD_BYTES;
    let leaf_records = (LEAF_BYTES / record_bytes).max(LEAF_RECORDS_MIN);
    let leaf_pages = (PAGE_HEADER_BYTES + leaf_records * record_bytes).div_ceil(page_bytes);
    let leaves = versions.div_ceil(leaf_records);
    (EMPTY_PAGES + leaves * leaf_pages + leaves / BRANCH_LEAVES) * page_bytes
}
