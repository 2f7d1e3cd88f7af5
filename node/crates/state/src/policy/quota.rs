//! The quota as the members agree on it: the size that an operator has set, and what the plugin of quota decided.
//!
//! Both change only by entries of the log and are kept in a row of the `sys` space, so a new leader, a restart and a store
//! that another member sent all have them. The store enforces the limits (`mvcc::limits`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kuorum_proto::kuorum::v1::{PrefixLimit, QuotaAlarm, QuotaDecision, QuotaSize, QuotaState};
use kuorum_store::mvcc::{self, Limits};
use parking_lot::RwLock;
use prost::Message as _;

/// Name of the row in the store's `sys` space. The row is missing until something is set or decided.
pub const ROW: &[u8] = b"quota";
/// The smallest quota that can be set. A smaller one is a slip of the pen, and would stop all writes.
pub(crate) const SIZE_BYTES_MIN: u64 = 1 << 20;
/// The largest quota that can be set. Clients are told of it as a signed number.
const SIZE_BYTES_MAX: u64 = i64::MAX.cast_unsigned();

/// The state as of the last applied entry. Cheap to clone. Only apply changes it.
#[derive(Clone, Default)]
pub struct Quota(Arc<Inner>);

#[derive(Default)]
struct Inner {
    /// The size that is set. 0 if none is. Every write reads this, without a lock.
    size_bytes: AtomicU64,
    /// Whether any prefix has a limit. Every put reads this too.
    has_limits: AtomicBool,
    // A lock, since the thread that asks plugins and operators read while apply writes. It is held for a copy.
    state: RwLock<QuotaState>,
}

impl Quota {
    /// The quota that is set for all members, in bytes. `None` if each goes by its own flag.
    #[inline]
    pub fn size_bytes(&self) -> Option<u64> {
        Some(self.0.size_bytes.load(Ordering::Acquire)).filter(|bytes| *bytes > 0)
    }

    /// Whether any prefix has a limit.
    #[inline]
    pub fn has_limits(&self) -> bool {
        self.0.has_limits.load(Ordering::Acquire)
    }

    pub fn decision(&self) -> Option<QuotaDecision> {
        self.0.state.read().decision.clone()
    }

    /// The limits of the decision in force, as the store takes them.
    pub fn limits(&self) -> Limits {
        let state = self.0.state.read();
        let limits = state.decision.iter().flat_map(|decision| &decision.limits);
        Limits::new(limits.map(limit_of).collect())
    }

    /// Sets the size. Returns the row that keeps it.
    pub fn resize(&self, size: QuotaSize) -> Vec<u8> {
        self.change(|state| state.size = Some(size).filter(|size| size.bytes.is_some()))
    }

    /// Puts a decision in the place of the one before. Returns the row that keeps it.
    pub fn decide(&self, decision: Option<QuotaDecision>) -> Vec<u8> {
        self.change(|state| state.decision = decision)
    }

    /// Reads the state from its row. Returns false and changes nothing if the row is damaged.
    pub fn recover(&self, row: &[u8]) -> bool {
        let Ok(read) = QuotaState::decode(row) else { return false };
        self.change(|state| *state = read);
        true
    }

    fn change(&self, change: impl FnOnce(&mut QuotaState)) -> Vec<u8> {
        let mut state = self.0.state.write();
        change(&mut state);
        let size_bytes = state.size.and_then(|size| size.bytes).unwrap_or(0);
        self.0.size_bytes.store(size_bytes, Ordering::Release);
        let has_limits = state.decision.as_ref().is_some_and(|decision| !decision.limits.is_empty());
        self.0.has_limits.store(has_limits, Ordering::Release);
        state.encode_to_vec()
    }
}

fn limit_of(limit: &PrefixLimit) -> mvcc::PrefixLimit {
    let PrefixLimit { prefix, max_keys, max_bytes } = limit.clone();
    mvcc::PrefixLimit { prefix, keys_max: max_keys, bytes_max: max_bytes }
}

/// Whether a decision says that the store is full.
pub fn is_full(decision: Option<&QuotaDecision>) -> bool {
    decision.is_some_and(|decision| decision.alarm() == QuotaAlarm::Nospace)
}

/// The time until a member reaches the quota at this pace, in seconds. `None` if it never does.
pub fn full_in_s(quota_bytes: u64, db_bytes: u64, growth_bytes_per_s: i64) -> Option<u64> {
    let growth = u64::try_from(growth_bytes_per_s).ok()?;
    quota_bytes.saturating_sub(db_bytes).checked_div(growth)
}

/// Checks that a quota can have this size. The error is a sentence.
pub fn check_size(size: QuotaSize) -> Result<(), String> {
    match size.bytes {
        Some(bytes) if !(SIZE_BYTES_MIN..=SIZE_BYTES_MAX).contains(&bytes) => {
            Err(format!("a quota has {SIZE_BYTES_MIN} to {SIZE_BYTES_MAX} bytes, not {bytes}"))
        }
        Some(_) | None => Ok(()),
    }
}
