//! Space accounting: the cost of a request, the size of the store, and the free space on its disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kuorum_base::{error, info};
use kuorum_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op};
use kuorum_store::mvcc::StoreSizes;

/// etcd's estimate for a lease, in bytes (quota.go: leaseOverhead).
pub(crate) const LEASE_COST: u64 = 64;
/// etcd's overhead for a KV pair, in bytes (quota.go: kvOverhead).
const KEY_COST: u64 = 256;

/// The last known sizes of the store and its disk. Background jobs measure them. Cheap to clone and to read.
#[derive(Clone, Default)]
pub struct DiskUsage(Arc<DiskUsageState>);

#[derive(Default)]
struct DiskUsageState {
    /// The size that the quota limits, see [`StoreSizes::counted_bytes`].
    counted_bytes: AtomicU64,
    disk_free_bytes: AtomicU64,
    /// The free bytes and the ballast, of one measurement.
    disk_unused_bytes: AtomicU64,
}

impl DiskUsage {
    pub fn set_store_sizes(&self, sizes: StoreSizes) {
        self.0.counted_bytes.store(sizes.counted_bytes(), Ordering::Release);
    }

    pub fn set_disk_free_bytes(&self, bytes: u64) {
        self.0.disk_free_bytes.store(bytes, Ordering::Release);
    }

    pub fn set_disk_unused_bytes(&self, bytes: u64) {
        self.0.disk_unused_bytes.store(bytes, Ordering::Release);
    }

    pub(crate) fn disk_unused_bytes(&self) -> u64 {
        self.0.disk_unused_bytes.load(Ordering::Acquire)
    }

    pub(crate) fn disk_free_bytes(&self) -> u64 {
        self.0.disk_free_bytes.load(Ordering::Acquire)
    }

    /// Adds bytes that are about to be written to disk. This is an estimate until the next measurement.
    pub fn add_counted_bytes(&self, bytes: u64) {
        self.0.counted_bytes.fetch_add(bytes, Ordering::AcqRel);
    }

    pub(crate) fn counted_bytes(&self) -> u64 {
        self.0.counted_bytes.load(Ordering::Acquire)
    }
}

/// The free space on the disk, less the writes admitted since it was measured. Cheap to clone.
#[derive(Clone)]
pub struct FreeSpace(Arc<FreeSpaceState>);

#[derive(Default)]
struct FreeSpaceState {
    /// Free bytes above the reserve, as last measured.
    spare_bytes: AtomicU64,
    /// How many free bytes were missing to the reserve and [`FreeSpace::margin_bytes`].
    lacking_bytes: AtomicU64,
    /// Bytes admitted since that measurement.
    admitted_bytes: AtomicU64,
    is_wal_blocked: AtomicBool,
    /// True after a refusal was logged, until the disk is no longer low.
    is_logged: AtomicBool,
    /// Whether the other members' free space was queried since the last measurement.
    has_queried_peers: AtomicBool,
}

impl Default for FreeSpace {
    fn default() -> Self {
        // Everything is admitted until the first measurement.
        Self(Arc::new(FreeSpaceState { spare_bytes: AtomicU64::new(u64::MAX), ..FreeSpaceState::default() }))
    }
}

/// Worst-case write amplification: an admitted byte goes to the WAL, to a table, and to another one in a merge.
const WRITE_AMPLIFICATION: u64 = 3;
/// The largest ordinary write: etcd's default request limit.
pub(crate) const ORDINARY_WRITE_BYTES_MAX: u64 = 3 << 19;
/// The free bytes above the reserve from which the alarm for low disks is cleared. They exceed by far what the largest
/// ordinary write needs, so that the alarm does not flap. On a small disk they are 1/N of the reserve, and at least the
/// minimum.
const MARGIN_BYTES_MAX: u64 = 24 << 20;
const MARGIN_BYTES_MIN: u64 = 2 * WRITE_AMPLIFICATION * ORDINARY_WRITE_BYTES_MAX;
const MARGIN_DIVISOR: u64 = 8;

impl FreeSpace {
    /// The free bytes above the reserve from which a disk no longer counts as low.
    pub fn margin_bytes(reserve_bytes: u64) -> u64 {
        (reserve_bytes / MARGIN_DIVISOR).clamp(MARGIN_BYTES_MIN, MARGIN_BYTES_MAX)
    }

    /// Records a new measurement of the disk.
    pub fn update(&self, free_bytes: u64, reserve_bytes: u64) {
        let spare_bytes = free_bytes.saturating_sub(reserve_bytes);
        let lacking_bytes = (reserve_bytes + Self::margin_bytes(reserve_bytes)).saturating_sub(free_bytes);
        self.0.admitted_bytes.store(0, Ordering::Release);
        self.0.has_queried_peers.store(false, Ordering::Release);
        self.0.spare_bytes.store(spare_bytes, Ordering::Release);
        self.0.lacking_bytes.store(lacking_bytes, Ordering::Release);
        if !self.is_low() && self.0.is_logged.swap(false, Ordering::AcqRel) {
            info!("the disk has free space again", free_bytes = free_bytes);
        }
    }

    /// Whether the disk is full, or has too little above its reserve to take writes for long.
    pub fn is_low(&self) -> bool {
        self.lacking_bytes() > 0 || self.is_wal_blocked()
    }

    /// The bytes to free, so that the disk no longer counts as low.
    pub fn lacking_bytes(&self) -> u64 {
        self.0.lacking_bytes.load(Ordering::Acquire)
    }

    /// Whether a request of this cost fits, after those that were admitted since the last measurement.
    pub(crate) fn fits(&self, cost_bytes: u64) -> bool {
        self.has_space_for(self.0.admitted_bytes.load(Ordering::Acquire).saturating_add(cost_bytes))
    }

    /// Whether requests of this cost fit into the space that was last measured.
    pub(crate) fn has_space_for(&self, cost_bytes: u64) -> bool {
        if self.is_wal_blocked() {
            return false;
        }
        let spare_bytes = self.0.spare_bytes.load(Ordering::Acquire);
        let fits = cost_bytes.saturating_mul(WRITE_AMPLIFICATION) < spare_bytes;
        if !fits && !self.0.is_logged.swap(true, Ordering::AcqRel) {
            error!(
                "writes are refused: the disk is nearly full; free space on it, or delete keys and compact; writes \
                 then resume by themselves",
                spare_bytes = spare_bytes
            );
        }
        fits
    }

    pub(crate) fn may_query_peers(&self) -> bool {
        !self.0.has_queried_peers.swap(true, Ordering::AcqRel)
    }

    /// Counts the cost of a request that is about to be proposed. It counts until the next measurement.
    pub(crate) fn reserve(&self, cost_bytes: u64) {
        self.0.admitted_bytes.fetch_add(cost_bytes, Ordering::AcqRel);
    }

    /// Sets whether a WAL write is blocked by a full disk. Returns the old value.
    pub fn set_wal_blocked(&self, is_blocked: bool) -> bool {
        self.0.is_wal_blocked.swap(is_blocked, Ordering::AcqRel)
    }

    pub fn is_wal_blocked(&self) -> bool {
        self.0.is_wal_blocked.load(Ordering::Acquire)
    }
}

pub(crate) fn put_cost(request: &PutRequest) -> u64 {
    KEY_COST + request.key.len() as u64 + request.value.len() as u64
}

/// The greater cost of the two branches, like etcd's estimate. 0 for a transaction without puts.
pub(crate) fn txn_cost(request: &TxnRequest) -> u64 {
    let branch = |operations: &[RequestOp]| operations.iter().map(operation_cost).sum::<u64>();
    branch(&request.success).max(branch(&request.failure))
}

fn operation_cost(operation: &RequestOp) -> u64 {
    match &operation.request {
        Some(request_op::Request::RequestPut(put)) => put_cost(put),
        Some(request_op::Request::RequestTxn(txn)) => txn_cost(txn),
        Some(request_op::Request::RequestRange(_) | request_op::Request::RequestDeleteRange(_)) | None => 0,
    }
}
