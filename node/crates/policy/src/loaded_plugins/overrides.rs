//! The compactions through this member that went beyond the compaction plugin. `status` reports the last one.

use kuorum_proto::kuorum::v1::CompactionOverride;
use kuorum_store::mvcc::revision::Revision;
use parking_lot::Mutex;

/// How long an override is reported. A nightly job is then always seen.
const SHOWN_MS: u64 = 86_400_000;

/// A compaction that a client has made.
pub struct ClientCompaction {
    /// The compacted revision before it.
    pub from: Revision,
    pub to: Revision,
    /// The client's IP address.
    pub client: String,
}

// Locks, since I/O workers and background jobs both read and write. Each is held for one copy.
#[derive(Default)]
pub struct Overrides {
    unchecked: Mutex<Option<ClientCompaction>>,
    last: Mutex<Option<CompactionOverride>>,
}

impl Overrides {
    /// Leaves a client's compaction for `jobs::client_compactions`. It replaces one that still waits.
    pub fn check_later(&self, compaction: ClientCompaction) {
        *self.unchecked.lock() = Some(compaction);
    }

    pub(crate) fn take_unchecked(&self) -> Option<ClientCompaction> {
        self.unchecked.lock().take()
    }

    pub fn record(&self, compaction: CompactionOverride) {
        *self.last.lock() = Some(compaction);
    }

    /// Returns the last override, if it is recent at this Unix time.
    pub fn recent(&self, clock_ms: u64) -> Option<CompactionOverride> {
        self.last.lock().clone().filter(|last| clock_ms.abs_diff(last.at_ms) < SHOWN_MS)
    }
}
