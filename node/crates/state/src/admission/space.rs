//! Space accounting: the cost of a request, the size of the store, and the free space on its disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kuorum_base::{error, info};
use kuorum_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op};

/// etcd's estimate for a lease, in bytes (quota.go: leaseOverhead).
pub(crate) const LEASE_COST: u64 = 64;
/// etcd's overhead for a KV pair, in bytes (quota.go: kvOverhead).
const KEY_COST: u64 = 256;

/// The last known sizes of the store and its disk. Background jobs measure them. Cheap to clone and to read.
#[derive(Clone, Default)]
pub struct Sizes(Arc<SizesState>);

#[derive(Default)]
struct SizesState {
    allocated_bytes: AtomicU64,
    /// The part of `allocated_bytes` that a running defragmentation frees.
    superfluous_bytes: AtomicU64,
    disk_free_bytes: AtomicU64,
}

impl Sizes {
    pub fn set_allocated_bytes(&self, bytes: u64) {
        self.0.allocated_bytes.store(bytes, Ordering::Release);
    }

    /// Sets how many allocated bytes a running defragmentation frees. 0 once it has ended.
    pub fn set_superfluous_bytes(&self, bytes: u64) {
        self.0.superfluous_bytes.store(bytes, Ordering::Release);
    }

    /// Sets the free space of the store's disk.
    pub fn set_disk_free_bytes(&self, bytes: u64) {
        self.0.disk_free_bytes.store(bytes, Ordering::Release);
    }

    pub fn disk_free_bytes(&self) -> u64 {
        self.0.disk_free_bytes.load(Ordering::Acquire)
    }

    /// Adds bytes that were just written to disk. This is an estimate until the next measurement.
    pub fn add_allocated_bytes(&self, bytes: u64) {
        self.0.allocated_bytes.fetch_add(bytes, Ordering::AcqRel);
    }

    /// The size of the store, less the bytes that a running defragmentation frees.
    pub fn allocated_bytes(&self) -> u64 {
        // They are subtracted twice between the swap of the tables and the end of the defragmentation. That admits a bit more.
        let superfluous_bytes = self.0.superfluous_bytes.load(Ordering::Acquire);
        self.0.allocated_bytes.load(Ordering::Acquire).saturating_sub(superfluous_bytes)
    }
}

/// The free space on the disk, less the writes admitted since it was measured. Cheap to clone.
#[derive(Clone, Default)]
pub struct Room(Arc<RoomState>);

struct RoomState {
    /// Free bytes above the reserve, as last measured.
    spare_bytes: AtomicU64,
    /// Bytes admitted since that measurement.
    admitted_bytes: AtomicU64,
    log_waits: AtomicBool,
    /// True after a refusal was logged, until there is ample free space again.
    said: AtomicBool,
    /// Whether the other members' free space was queried since the last measurement.
    asked: AtomicBool,
}

impl Default for RoomState {
    fn default() -> RoomState {
        // Everything is admitted until the first measurement.
        RoomState {
            spare_bytes: AtomicU64::new(u64::MAX),
            admitted_bytes: AtomicU64::new(0),
            log_waits: AtomicBool::new(false),
            said: AtomicBool::new(false),
            asked: AtomicBool::new(false),
        }
    }
}

/// Worst-case write amplification: an admitted byte goes to the WAL, to the store's journal and to a table.
const WRITTEN_TIMES: u64 = 3;

impl Room {
    /// Records a new measurement of the disk.
    pub fn look(&self, free_bytes: u64, reserve_bytes: u64) {
        let spare_bytes = free_bytes.saturating_sub(reserve_bytes);
        self.0.admitted_bytes.store(0, Ordering::Release);
        self.0.asked.store(false, Ordering::Release);
        self.0.spare_bytes.store(spare_bytes, Ordering::Release);
        if spare_bytes > reserve_bytes && self.0.said.swap(false, Ordering::AcqRel) {
            info!("the disk has free space again", free_bytes = free_bytes);
        }
    }

    /// Returns true when a request of this cost still fits.
    pub fn fits(&self, cost_bytes: u64) -> bool {
        if self.log_waits() {
            return false;
        }
        let admitted = self.0.admitted_bytes.load(Ordering::Acquire).saturating_add(cost_bytes);
        let spare_bytes = self.0.spare_bytes.load(Ordering::Acquire);
        let fits = admitted.saturating_mul(WRITTEN_TIMES) < spare_bytes;
        if !fits && !self.0.said.swap(true, Ordering::AcqRel) {
            error!(
                "writes are refused: the disk is nearly full; free up space, then disarm the alarm if there is one",
                spare_bytes = spare_bytes
            );
        }
        fits
    }

    pub(crate) fn may_ask(&self) -> bool {
        !self.0.asked.swap(true, Ordering::AcqRel)
    }

    /// Counts the cost of a request that is about to be proposed. It counts until the next measurement.
    pub fn take(&self, cost_bytes: u64) {
        self.0.admitted_bytes.fetch_add(cost_bytes, Ordering::AcqRel);
    }

    /// Sets whether a WAL write is blocked by a full disk. Returns the old value.
    pub fn set_log_waits(&self, waits: bool) -> bool {
        self.0.log_waits.swap(waits, Ordering::AcqRel)
    }

    pub fn log_waits(&self) -> bool {
        self.0.log_waits.load(Ordering::Acquire)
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
