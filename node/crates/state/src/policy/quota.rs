//! The replicated quota: the size that an operator has set, and the quota plugin's decision.
//!
//! Both change only through the Raft log and are stored in a `sys` record, so they survive leader changes, restarts and
//! Raft snapshots. The store enforces the prefix limits (`mvcc::limits`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kuorum_proto::kuorum::v1::{PrefixLimit, QuotaAlarm, QuotaDecision, QuotaSize, QuotaState};
use kuorum_store::mvcc::{self, PrefixLimits, Store};
use parking_lot::RwLock;
use prost::Message as _;

/// The key of the record in the store's `sys` keyspace. The record is missing until something is set or decided.
pub(crate) const RECORD_KEY: &[u8] = b"quota";
/// The smallest quota that can be set. A smaller one is a typo, and would stop all writes.
pub(crate) const SIZE_BYTES_MIN: u64 = 1 << 20;
/// The largest quota that can be set. The API reports it as a signed number.
const SIZE_BYTES_MAX: u64 = i64::MAX.cast_unsigned();
/// The low 16 bits of a size that a member has set for data from etcd. The mark is part of the number, since a cluster
/// begins at feature level 0 after a takeover. Builds that do not know it enforce the size like any other.
const INHERITED_MARK: u64 = 0xe7cd;

/// The state as of the last applied entry. Cheap to clone. Only apply changes it, but see [`Quota::anticipate`].
#[derive(Clone, Default)]
pub struct Quota(Arc<QuotaInner>);

#[derive(Default)]
struct QuotaInner {
    /// The size that is set. 0 if none is. Every write reads this, without a lock.
    size_bytes: AtomicU64,
    /// Whether any prefix has a limit. Every put reads this too.
    has_limits: AtomicBool,
    // A lock, because the quota job and operators read while apply writes. It is held for a copy.
    state: RwLock<QuotaState>,
}

impl Quota {
    /// The cluster-wide quota in bytes. `None` if each member uses its own flag.
    #[inline]
    pub fn size_bytes(&self) -> Option<u64> {
        Some(self.0.size_bytes.load(Ordering::Acquire)).filter(|bytes| *bytes > 0)
    }

    /// The quota in effect on a member with this flag. An inherited quota only ever raises the flag's.
    #[inline]
    pub fn effective_bytes(&self, flag_bytes: Option<u64>) -> Option<u64> {
        match self.size_bytes() {
            Some(bytes) if is_inherited(bytes) => flag_bytes.map(|flag_bytes| flag_bytes.max(bytes)),
            set => set.or(flag_bytes),
        }
    }

    /// Enforces a size on this member before its entry is applied. Any change of the state ends that.
    pub fn anticipate(&self, bytes: u64) {
        let state = self.0.state.read();
        if *state == QuotaState::default() {
            self.0.size_bytes.store(bytes, Ordering::Release);
        }
    }

    #[inline]
    pub fn has_limits(&self) -> bool {
        self.0.has_limits.load(Ordering::Acquire)
    }

    pub fn decision(&self) -> Option<QuotaDecision> {
        self.0.state.read().decision.clone()
    }

    /// The prefix limits of the current decision, in the store's form.
    pub(crate) fn limits(&self) -> PrefixLimits {
        let state = self.0.state.read();
        let limits = state.decision.iter().flat_map(|decision| &decision.limits);
        PrefixLimits::new(limits.map(limit_of).collect())
    }

    /// Sets the size. Returns the new record.
    pub(crate) fn resize(&self, size: QuotaSize) -> Vec<u8> {
        self.change(|state| state.size = Some(size).filter(|size| size.bytes.is_some()))
    }

    /// Replaces the decision. Returns the new record.
    pub(crate) fn decide(&self, decision: Option<QuotaDecision>) -> Vec<u8> {
        self.change(|state| state.decision = decision)
    }

    /// Loads the state from its record. Returns false and changes nothing if the record is corrupt.
    pub(crate) fn recover(&self, record: &[u8]) -> bool {
        let Ok(read) = QuotaState::decode(record) else { return false };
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

/// The size that marks a quota of about this many bytes as raised for data from etcd. `None` if no quota can have it.
pub fn inherited_size(bytes: u64) -> Option<u64> {
    Some((bytes & !0xffff) | INHERITED_MARK).filter(|bytes| check_size(QuotaSize { bytes: Some(*bytes) }).is_ok())
}

/// Whether a size is an [`inherited_size`].
#[inline]
pub fn is_inherited(bytes: u64) -> bool {
    bytes & 0xffff == INHERITED_MARK
}

/// Whether the store's cluster has never set or reset its quota. False if that can't be read.
pub fn was_never_set(store: &Store) -> bool {
    matches!(store.sys_get(RECORD_KEY), Ok(None))
}

/// Whether a decision says that the store is full.
pub(crate) fn is_full(decision: Option<&QuotaDecision>) -> bool {
    decision.is_some_and(|decision| decision.alarm() == QuotaAlarm::Nospace)
}

/// Seconds until a member reaches the quota at this growth rate. `None` if it never does.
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
