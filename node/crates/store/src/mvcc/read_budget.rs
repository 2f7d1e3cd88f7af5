//! The budget for the work and memory of a read.

use kuorum_base::clock::throttle;

use crate::mvcc::ReadError;

/// A long read checks whether to yield after this many keys, or after a value this large. A check costs some
/// nanoseconds.
const KEYS_BETWEEN_YIELDS: usize = 16;
const BYTES_BETWEEN_YIELDS: usize = 8 << 10;

/// The remaining budget of one request. All its reads share it.
#[derive(Clone, Copy, Debug)]
pub struct ReadBudget {
    /// Keys that may still be visited, or records and LSM tombstones in a scan.
    pub keys: usize,
    /// Bytes of keys and values that may still be visited.
    pub bytes: usize,
    /// Allows scans of the engine. Their cost is not known in advance, since they skip superseded records.
    pub allows_scans: bool,
    /// Bytes that the results may still take until they are sent.
    pub result_bytes: usize,
    /// If false, results are only measured: they are charged, but come back without their key-values.
    pub keeps_results: bool,
}

impl ReadBudget {
    pub const UNBOUNDED: Self =
        Self { keys: usize::MAX, bytes: usize::MAX, allows_scans: true, result_bytes: usize::MAX, keeps_results: true };

    /// Charges one key or record of this size.
    ///
    /// # Errors
    /// Returns `OverBudget` when the budget is used up.
    pub(super) fn charge(&mut self, bytes: usize) -> Result<(), ReadError> {
        self.keys = self.keys.checked_sub(1).ok_or(ReadError::OverBudget)?;
        self.charge_bytes(bytes)
    }

    /// Charges more bytes for the last key.
    pub(super) fn charge_bytes(&mut self, bytes: usize) -> Result<(), ReadError> {
        self.bytes = self.bytes.checked_sub(bytes).ok_or(ReadError::OverBudget)?;
        if self.keys.is_multiple_of(KEYS_BETWEEN_YIELDS) || bytes >= BYTES_BETWEEN_YIELDS {
            throttle::pause_if_due();
        }
        Ok(())
    }
}
