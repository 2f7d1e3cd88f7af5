//! The lessor: leases with their TTLs, their attached keys, and their expiry.
//!
//! Only apply grants leases, revokes them and attaches keys, so these are the same on every member. Expiry times are
//! local. The leader computes them from the `now_ms` that it is given, and proposes the revocation of an expired lease.
//! Apply reads no clock. A granted lease starts at the next expiry check, so it never expires before the promised time.
//!
//! A renewal updates the lease's expiry and leaves the schedule alone. The leader checks a lease at its last known
//! expiry, and reschedules it then. So a hundred thousand leases that are renewed constantly cost one lookup per
//! renewal.
//!
//! The TTL restarts in each leader's term, and a revocation is proposed only in the term that found the lease expired.
//! With the feature gate `LeaseCheckpoint`, the next leader inherits the remaining time instead. A renewal then clears
//! the checkpoint on every member before it is answered.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_proto::kuorum::v1::LeaseTtl;
use kuorum_store::mvcc::key_ranges::KeySet;
use kuorum_wal::Term;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use crate::refusal::Refusal;

/// Each member raises a short TTL to a minimum of its own. This is that minimum at the longest election timeout.
const TTL_SECONDS_MIN_MAX: i64 = 75;
/// The largest TTL of a lease in seconds (etcd: lease.MaxLeaseTTL).
pub const TTL_SECONDS_MAX: i64 = 9_000_000_000;
/// The age from which a quorum's confirmation of leadership reduces the TTL that a renewal reports. An election takes
/// longer.
const CONFIRMATION_FRESH_MS: u64 = 500;

/// Seconds to subtract from a renewed TTL when leadership was confirmed `confirmed_ago_ms` ago. Another member may lead
/// by now, and it counts the TTL from its own election.
pub fn ttl_reduction(confirmed_ago_ms: u64) -> i64 {
    let seconds = if confirmed_ago_ms < CONFIRMATION_FRESH_MS { 0 } else { confirmed_ago_ms.div_ceil(1_000) };
    i64::try_from(seconds).unwrap_or(i64::MAX)
}

/// How many leases one expiry check returns for revocation (etcd: half of defaultLeaseRevokeRate, twice a second).
const EXPIRED_MAX: usize = 500;
/// How many leases are handled under one hold of the lock. Apply and renewals wait some hundred microseconds for it.
const LEASES_PER_LOCK: usize = 512;
/// How long a revocation may take before the leader proposes it again (etcd: defaultExpiredleaseRetryInterval).
const REVOKE_RETRY_MS: u64 = 3_000;
/// How many keys of a lease are listed under one hold of the lock. That takes a tenth of a millisecond.
const KEYS_PER_LOCK: usize = 2_048;
/// How many checkpoints one check makes (etcd: maxLeaseCheckpointBatchSize).
pub const CHECKPOINTS_MAX: usize = 1_000;
/// The key prefix of lease records in the store's `sys` keyspace. The id follows, big-endian.
const RECORD_PREFIX: &[u8] = b"lease/";

/// The id of a lease. Never 0 for a real lease, because a key with lease 0 has none.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LeaseId(pub i64);

/// The TTLs of a lease, as clients see them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaseInfo {
    pub granted_ttl_seconds: i64,
    /// Negative for a lease that has expired and is not revoked yet.
    pub remaining_ttl_seconds: i64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Renewal {
    /// The lease now runs for its TTL, in seconds.
    Renewed(i64),
    /// A checkpoint of 0 must be applied first.
    ClearCheckpointFirst,
    /// The lease has expired. Its keys stay until the revocation is applied, or until the next leader restarts the
    /// lease.
    Expired,
    NotFound,
}

/// A changed lease record of the `sys` keyspace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaseRecord {
    pub name: Vec<u8>,
    /// `None` removes the record.
    pub value: Option<Vec<u8>>,
}

/// The leases of this member. Cheap to clone.
// A lock, because I/O workers renew leases while apply grants, revokes and attaches. It is held only for map
// operations.
#[derive(Clone)]
pub struct Leases(Arc<Mutex<Lessor>>);

#[derive(Default)]
struct Lessor {
    ttl_seconds_min: i64,
    leases: HashMap<LeaseId, Lease>,
    /// Every running lease, by the time of its next expiry check. No lease expires before that time.
    schedule: BTreeSet<(u64, LeaseId)>,
    /// How often the remaining TTL of a lease is checkpointed for the next leader. `None` for never.
    checkpoint_interval_ms: Option<u64>,
    /// Leases by the time of their next checkpoint. Those that expire earlier are omitted.
    checkpoints: BTreeSet<(u64, LeaseId)>,
    /// Leases that do not run yet, by [`Lease::start`]. The next expiry check starts them. Only a leader checks, so on
    /// other members granted leases stay here.
    unstarted: BTreeMap<u64, LeaseId>,
    /// The term in which this member computed the times of the leases.
    term: Term,
    /// The number of grants and renewals so far.
    starts: u64,
}

#[derive(Default)]
struct Lease {
    ttl_seconds: i64,
    /// The remaining time from the last checkpoint. 0 for none.
    remaining_ttl_seconds: i64,
    keys: BTreeSet<Bytes>,
    /// The expiry time. `None` until the lease has started.
    expiry_ms: Option<u64>,
    /// The time of the lease's entry in the schedule.
    check_ms: Option<u64>,
    /// Orders leases that expire in the same millisecond. The one that was granted or renewed later expires later.
    start: u64,
    /// The time of the next checkpoint.
    checkpoint_ms: Option<u64>,
    /// True from when a checkpoint is handed out for proposal until a renewal clears it.
    has_checkpoint: bool,
    /// True when the lease has expired and awaits its revocation. This is local, not replicated state.
    expired: bool,
}

impl Leases {
    /// Makes an empty set of leases. `ttl_seconds_min` is the minimum TTL that it grants, see [`ttl_seconds_min`].
    pub fn new(ttl_seconds_min: i64) -> Self {
        Self(Arc::new(Mutex::new(Lessor::new(ttl_seconds_min, None))))
    }

    /// Makes an empty set of leases with checkpoints at this interval. A new leader then need not start long leases
    /// from the beginning (etcd: the feature gate LeaseCheckpoint).
    pub fn with_checkpoints(ttl_seconds_min: i64, interval_ms: u64) -> Self {
        Self(Arc::new(Mutex::new(Lessor::new(ttl_seconds_min, Some(interval_ms)))))
    }

    // ---- applied commands

    /// Grants a lease. Returns the granted TTL and the lease's record.
    pub fn grant(&self, id: LeaseId, ttl_seconds: i64) -> Result<(i64, LeaseRecord), Refusal> {
        let mut lessor = self.0.lock();
        if lessor.leases.contains_key(&id) {
            return Err(Refusal::LeaseExists);
        }
        let ttl_seconds = ttl_seconds.max(lessor.ttl_seconds_min);
        lessor.insert(id, ttl_seconds, 0);
        Ok((ttl_seconds, StoredLease { id, ttl_seconds, remaining_ttl_seconds: 0 }.to_record()))
    }

    /// Revokes a lease. Returns its attached keys, in key order.
    pub(crate) fn revoke(&self, id: LeaseId) -> Result<(Vec<Bytes>, LeaseRecord), Refusal> {
        let mut lessor = self.0.lock();
        let lease = lessor.leases.remove(&id).ok_or(Refusal::LeaseNotFound)?;
        lessor.unstarted.remove(&lease.start);
        if let Some(checkpoint_ms) = lease.checkpoint_ms {
            lessor.checkpoints.remove(&(checkpoint_ms, id));
        }
        if let Some(check_ms) = lease.check_ms {
            lessor.schedule.remove(&(check_ms, id));
        }
        Ok((lease.keys.into_iter().collect(), LeaseRecord { name: record_name(id), value: None }))
    }

    /// Records the remaining TTL of a lease for the next leader.
    pub fn checkpoint(&self, id: LeaseId, remaining_ttl_seconds: i64) -> Option<LeaseRecord> {
        let mut lessor = self.0.lock();
        let lease = lessor.leases.get_mut(&id)?;
        lease.remaining_ttl_seconds = remaining_ttl_seconds;
        Some(StoredLease { id, ttl_seconds: lease.ttl_seconds, remaining_ttl_seconds }.to_record())
    }

    pub fn count(&self) -> usize {
        self.0.lock().leases.len()
    }

    pub fn exists(&self, id: LeaseId) -> bool {
        self.0.lock().leases.contains_key(&id)
    }

    /// A lease's granted TTL, for plugins.
    pub fn ttl_of(&self, id: LeaseId) -> LeaseTtl {
        LeaseTtl { id: id.0, ttl_s: self.0.lock().leases.get(&id).map_or(0, |lease| lease.ttl_seconds) }
    }

    /// Whether a lease is as a plugin saw it. All members agree on that, whatever their minimum TTL.
    pub(crate) fn still_has(&self, seen: &LeaseTtl) -> bool {
        let comparable = |ttl_s: i64| (ttl_s > 0).then_some(ttl_s.max(TTL_SECONDS_MIN_MAX));
        comparable(self.ttl_of(LeaseId(seen.id)).ttl_s) == comparable(seen.ttl_s)
    }

    pub(crate) fn has_keys(&self, id: LeaseId) -> bool {
        self.key_count(id) > 0
    }

    pub fn key_count(&self, id: LeaseId) -> usize {
        self.0.lock().leases.get(&id).map_or(0, |lease| lease.keys.len())
    }

    /// Whether `ranges` hold all keys of a lease. The cost depends on the number of ranges, not of keys.
    pub(crate) fn has_keys_within(&self, id: LeaseId, ranges: &impl KeySet) -> bool {
        self.0.lock().leases.get(&id).is_none_or(|lease| lease.is_within(ranges))
    }

    /// Moves a key from its old lease to a new one. 0 means no lease.
    pub(crate) fn reattach(&self, key: &Bytes, from: i64, to: i64) {
        if from == 0 && to == 0 {
            return;
        }
        let mut lessor = self.0.lock();
        if from != 0
            && from != to
            && let Some(lease) = lessor.leases.get_mut(&LeaseId(from))
        {
            lease.keys.remove(key);
        }
        if let Some(lease) = lessor.leases.get_mut(&LeaseId(to))
            && !lease.keys.contains(key)
        {
            // Copies the key. It may be a slice of a log entry, whose value would stay in memory with it.
            lease.keys.insert(Bytes::copy_from_slice(key));
        }
    }

    // ---- recovery

    pub(crate) fn clear(&self) {
        let mut lessor = self.0.lock();
        let term = lessor.term;
        *lessor = Lessor { term, ..Lessor::new(lessor.ttl_seconds_min, lessor.checkpoint_interval_ms) };
    }

    /// Loads a lease from its record. Returns false if the record is not a lease.
    pub(crate) fn recover_record(&self, name: &[u8], value: &[u8]) -> bool {
        let Some(stored) = StoredLease::from_record(name, value) else { return false };
        self.0.lock().insert(stored.id, stored.ttl_seconds, stored.remaining_ttl_seconds);
        true
    }

    /// The key prefix of the records for [`Leases::recover_record`].
    pub fn record_prefix() -> &'static [u8] {
        RECORD_PREFIX
    }

    // ---- expiry, on the leader

    /// Starts the leases that do not run yet. Returns the expired leases to revoke, oldest first. `term` is this
    /// leader's term. In a new term every lease restarts, because another leader may have renewed it meanwhile.
    pub fn expire(&self, now_ms: u64, term: Term) -> Vec<LeaseId> {
        self.0.lock().enter_term(term);
        let mut expired = Vec::new();
        while self.0.lock().check_expiry(now_ms, term, &mut expired) {}
        expired
    }

    /// Extends every lease. A leader does this after it stalled, because no client could renew a lease meanwhile.
    pub fn extend(&self, stalled_ms: u64) {
        let mut lessor = self.0.lock();
        for lease in lessor.leases.values_mut().filter(|lease| !lease.expired) {
            lease.expiry_ms = lease.expiry_ms.map(|expiry_ms| expiry_ms.saturating_add(stalled_ms));
        }
    }

    /// Returns the leases whose checkpoint is due, with their remaining time in whole seconds, rounded up.
    pub fn checkpoints_due(&self, now_ms: u64, term: Term) -> Vec<(LeaseId, i64)> {
        let mut lessor = self.0.lock();
        lessor.enter_term(term);
        let due: Vec<(u64, LeaseId)> =
            lessor.checkpoints.iter().take_while(|(at, _)| *at <= now_ms).take(CHECKPOINTS_MAX).copied().collect();
        let mut checkpoints = Vec::with_capacity(due.len());
        for (_, id) in due {
            let expiry_ms = lessor.leases.get(&id).and_then(|lease| lease.expiry_ms);
            lessor.schedule_checkpoint(id, now_ms);
            if let Some(left_ms) = expiry_ms.and_then(|expiry| expiry.checked_sub(now_ms)).filter(|left| *left > 0) {
                if let Some(lease) = lessor.leases.get_mut(&id) {
                    lease.has_checkpoint = true;
                }
                checkpoints.push((id, i64::try_from(left_ms.div_ceil(1_000)).unwrap_or(i64::MAX)));
            }
        }
        checkpoints
    }

    /// Renews leases. Returns the result for each, in order. A lease with a checkpoint must get a checkpoint of 0
    /// first, because the next leader would start the lease with that remaining time.
    pub fn keep_alive(&self, ids: &[LeaseId], now_ms: u64, term: Term) -> Vec<Renewal> {
        let mut renewals = Vec::with_capacity(ids.len());
        for ids in ids.chunks(LEASES_PER_LOCK) {
            let mut lessor = self.0.lock();
            lessor.enter_term(term);
            // Starts the older leases first, so that they also end first.
            lessor.start_unstarted(now_ms);
            renewals.extend(ids.iter().map(|id| lessor.renew(*id, now_ms)));
        }
        renewals
    }

    pub fn time_to_live(&self, id: LeaseId, now_ms: u64, term: Term) -> Option<LeaseInfo> {
        let mut lessor = self.0.lock();
        lessor.enter_term(term);
        lessor.leases.get(&id).map(|lease| lease.info(now_ms))
    }

    /// The keys that are attached to a lease, in order. There may be many.
    pub fn keys(&self, id: LeaseId) -> Option<Vec<Bytes>> {
        let mut keys: Vec<Bytes> = Vec::new();
        loop {
            let from = keys.last().cloned().map_or(Bound::Unbounded, Bound::Excluded);
            let known = keys.len();
            // Releases the lock between batches, because writes wait for it.
            let lessor = self.0.lock();
            keys.extend(lessor.leases.get(&id)?.keys.range((from, Bound::Unbounded)).take(KEYS_PER_LOCK).cloned());
            drop(lessor);
            if keys.len() < known + KEYS_PER_LOCK {
                return Some(keys);
            }
        }
    }

    /// Whether `ranges` hold the keys of all leases.
    pub fn all_keys_within(&self, ranges: &impl KeySet) -> bool {
        self.0.lock().leases.values().all(|lease| lease.is_within(ranges))
    }

    /// Returns every lease, sorted by expiry. Only the leader knows that order.
    pub fn list(&self, now_ms: u64) -> Vec<LeaseId> {
        let end = |lease: &Lease| lease.expiry_ms.unwrap_or_else(|| lease.expiry_from(now_ms));
        let mut leases: Vec<(u64, u64, LeaseId)> =
            self.0.lock().leases.iter().map(|(id, lease)| (end(lease), lease.start, *id)).collect();
        leases.sort_unstable();
        leases.into_iter().map(|(.., id)| id).collect()
    }
}

impl Lessor {
    fn new(ttl_seconds_min: i64, checkpoint_interval_ms: Option<u64>) -> Self {
        Self { ttl_seconds_min, checkpoint_interval_ms, ..Self::default() }
    }

    fn insert(&mut self, id: LeaseId, ttl_seconds: i64, remaining_ttl_seconds: i64) {
        self.starts += 1;
        self.leases.insert(id, Lease { ttl_seconds, remaining_ttl_seconds, start: self.starts, ..Lease::default() });
        self.unstarted.insert(self.starts, id);
    }

    /// Begins a new term. Forgets the times that an older term computed.
    fn enter_term(&mut self, term: Term) {
        if self.term == term {
            return;
        }
        self.term = term;
        self.schedule.clear();
        self.checkpoints.clear();
        for lease in self.leases.values_mut() {
            (lease.expiry_ms, lease.check_ms, lease.checkpoint_ms, lease.expired) = (None, None, None, false);
            // An earlier leader's checkpoint is in the log by now, or will never be.
            lease.has_checkpoint = false;
        }
        self.unstarted = self.leases.iter().map(|(id, lease)| (lease.start, *id)).collect();
    }

    /// Starts a batch of unstarted leases, or checks a batch for expiry. Returns true if more remain.
    fn check_expiry(&mut self, now_ms: u64, term: Term, expired: &mut Vec<LeaseId>) -> bool {
        // A renewal may have begun the next term meanwhile.
        if self.term != term {
            return false;
        }
        if !self.unstarted.is_empty() {
            self.start_unstarted(now_ms);
            return true;
        }
        for _ in 0..LEASES_PER_LOCK {
            let due = self.schedule.first().filter(|(check_ms, _)| *check_ms <= now_ms && expired.len() < EXPIRED_MAX);
            let Some((_, id)) = due.copied() else { return false };
            self.schedule.pop_first();
            let Some(lease) = self.leases.get_mut(&id) else { continue };
            let next_ms = match lease.expiry_ms {
                Some(expiry_ms) if expiry_ms > now_ms && !lease.expired => expiry_ms,
                end => {
                    assert!(end.is_some(), "lease {} has run out and was never started", id.0);
                    lease.expired = true;
                    expired.push(id);
                    // If the revocation is lost, the next check repeats it.
                    now_ms + REVOKE_RETRY_MS
                }
            };
            lease.check_ms = Some(next_ms);
            self.schedule.insert((next_ms, id));
        }
        let scheduled = self.schedule.len();
        let leases = self.leases.len();
        assert!(scheduled <= leases, "{scheduled} expiry checks are scheduled for {leases} leases");
        true
    }

    /// Starts some of the leases that do not run yet, oldest first.
    fn start_unstarted(&mut self, now_ms: u64) {
        for _ in 0..LEASES_PER_LOCK {
            let Some((_, id)) = self.unstarted.pop_first() else { return };
            // A lease that was renewed meanwhile runs already.
            if self.leases.get(&id).is_some_and(|lease| lease.expiry_ms.is_none()) {
                self.start(id, now_ms);
            }
        }
    }

    fn renew(&mut self, id: LeaseId, now_ms: u64) -> Renewal {
        let Some(lease) = self.leases.get_mut(&id) else { return Renewal::NotFound };
        // An expired lease stays expired, even while its revocation is in flight. Its holder must not continue.
        if lease.expired || lease.expiry_ms.is_some_and(|expiry_ms| expiry_ms <= now_ms) {
            return if is_enabled(Failpoint::GoneBeforeItsKeys) { Renewal::NotFound } else { Renewal::Expired };
        }
        // Covers a checkpoint that is still in flight, because apply would see it after the renewal.
        if std::mem::take(&mut lease.has_checkpoint) || lease.remaining_ttl_seconds != 0 {
            self.schedule_checkpoint(id, now_ms);
            return Renewal::ClearCheckpointFirst;
        }
        let ttl = lease.ttl_seconds;
        self.unstarted.remove(&lease.start);
        self.starts += 1;
        lease.start = self.starts;
        self.start(id, now_ms);
        Renewal::Renewed(ttl)
    }

    /// Starts the lease's time from now, or restarts it.
    fn start(&mut self, id: LeaseId, now_ms: u64) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        let expiry_ms = lease.expiry_from(now_ms);
        lease.expiry_ms = Some(expiry_ms);
        if lease.check_ms.is_none_or(|check_ms| check_ms > expiry_ms) {
            if let Some(check_ms) = lease.check_ms.replace(expiry_ms) {
                self.schedule.remove(&(check_ms, id));
            }
            self.schedule.insert((expiry_ms, id));
        }
        assert!(lease.check_ms <= lease.expiry_ms, "lease {} expires before its scheduled check", id.0);
        self.schedule_checkpoint(id, now_ms);
    }

    /// Schedules the next checkpoint of a lease, unless the lease expires first.
    fn schedule_checkpoint(&mut self, id: LeaseId, now_ms: u64) {
        let Some(interval_ms) = self.checkpoint_interval_ms else { return };
        let Some(lease) = self.leases.get_mut(&id) else { return };
        if let Some(earlier_ms) = lease.checkpoint_ms.take() {
            self.checkpoints.remove(&(earlier_ms, id));
        }
        let at_ms = now_ms.saturating_add(interval_ms);
        if lease.expiry_ms.is_some_and(|expiry_ms| expiry_ms > at_ms) {
            lease.checkpoint_ms = Some(at_ms);
            self.checkpoints.insert((at_ms, id));
        }
    }
}

impl Lease {
    /// The expiry time of the lease if it starts now.
    fn expiry_from(&self, now_ms: u64) -> u64 {
        let seconds = if self.remaining_ttl_seconds > 0 { self.remaining_ttl_seconds } else { self.ttl_seconds };
        let second_ms = if is_enabled(Failpoint::EarlyLeaseExpiry) { 500 } else { 1_000 };
        now_ms.saturating_add(u64::try_from(seconds).unwrap_or(0).saturating_mul(second_ms))
    }

    fn is_within(&self, ranges: &impl KeySet) -> bool {
        let mut rest = Bound::Unbounded;
        while let Some(key) = self.keys.range::<[u8], _>((rest, Bound::Unbounded)).next() {
            match ranges.containing_end(key) {
                None => return false,
                Some(None) => return true,
                Some(Some(end)) => rest = Bound::Included(end),
            }
        }
        true
    }

    fn info(&self, now_ms: u64) -> LeaseInfo {
        let expiry_ms = self.expiry_ms.unwrap_or_else(|| self.expiry_from(now_ms));
        let ms = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
        // Truncates to whole seconds, like etcd. etcd's clock is finer, so part of a millisecond has always passed:
        // hence the 1.
        let remaining_ttl_seconds = (ms(expiry_ms) - ms(now_ms) - 1) / 1_000;
        LeaseInfo { granted_ttl_seconds: self.ttl_seconds, remaining_ttl_seconds }
    }
}

fn record_name(id: LeaseId) -> Vec<u8> {
    [RECORD_PREFIX, &id.0.to_be_bytes()].concat()
}

/// A lease as stored in its record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoredLease {
    pub id: LeaseId,
    pub ttl_seconds: i64,
    /// The remaining time from the last checkpoint. 0 for none.
    pub remaining_ttl_seconds: i64,
}

impl StoredLease {
    pub fn from_record(name: &[u8], value: &[u8]) -> Option<Self> {
        let id = name.strip_prefix(RECORD_PREFIX)?.try_into().ok()?;
        let (ttl, remaining) = value.split_first_chunk::<8>()?;
        let number = |bytes: &[u8]| bytes.try_into().ok().map(i64::from_be_bytes);
        let ttl_seconds = i64::from_be_bytes(*ttl);
        let remaining_ttl_seconds = number(remaining)?;
        Some(Self { id: LeaseId(i64::from_be_bytes(id)), ttl_seconds, remaining_ttl_seconds })
    }

    pub fn to_record(self) -> LeaseRecord {
        let value = [self.ttl_seconds.to_be_bytes(), self.remaining_ttl_seconds.to_be_bytes()].concat();
        LeaseRecord { name: record_name(self.id), value: Some(value) }
    }
}

/// The minimum TTL of a lease: one and a half election timeouts, rounded up to seconds (etcd: minTTL).
pub fn ttl_seconds_min(election_ticks: u64, tick_ms: u64) -> i64 {
    let ms = 3 * election_ticks / 2 * tick_ms;
    i64::try_from(ms.div_ceil(1_000)).unwrap_or(i64::MAX)
}

/// Identifies a lease's sorted keys in a Raft entry. Never 0.
pub fn keys_digest(keys: &[Bytes]) -> u64 {
    let mut hasher = Sha256::new();
    for key in keys {
        hasher.update((key.len() as u64).to_be_bytes());
        hasher.update(key);
    }
    u64::from_be_bytes(*hasher.finalize().first_chunk().expect("a digest has 32 bytes")).max(1)
}

#[cfg(test)]
mod tests {
    use kuorum_store::mvcc::key_range::KeyRange;
    use kuorum_store::mvcc::key_ranges::KeyRanges;

    use super::*;

    const TERM: Term = Term::new(1);
    const A: LeaseId = LeaseId(10);

    fn granted(ttl_seconds: i64) -> Leases {
        let leases = Leases::new(2);
        leases.grant(A, ttl_seconds).unwrap();
        leases
    }

    fn renew(leases: &Leases, now_ms: u64, term: Term) -> Renewal {
        leases.keep_alive(&[A], now_ms, term)[0]
    }

    #[test]
    fn a_lease_starts_at_the_first_expiry_check() {
        let leases = granted(5);
        assert_eq!(leases.expire(100_000, TERM), []);
        assert_eq!(leases.expire(104_999, TERM), []);
        assert_eq!(leases.expire(105_000, TERM), [A]);
    }

    #[test]
    fn a_member_that_does_not_lead_forgets_leases_that_ended() {
        let leases = granted(5);
        for _ in 0..100 {
            leases.grant(LeaseId(11), 5).unwrap();
            leases.revoke(LeaseId(11)).unwrap();
        }
        assert_eq!(leases.0.lock().unstarted.len(), 1);
        renew(&leases, 0, TERM);
        assert!(leases.0.lock().unstarted.is_empty());
    }

    #[test]
    fn a_lost_revocation_is_retried() {
        let leases = granted(5);
        leases.expire(0, TERM);
        assert_eq!(leases.expire(5_000, TERM), [A]);
        assert_eq!(leases.expire(5_100, TERM), []);
        assert_eq!(leases.expire(5_000 + REVOKE_RETRY_MS, TERM), [A]);
    }

    #[test]
    fn an_expired_lease_is_not_renewed() {
        let leases = granted(5);
        leases.expire(0, TERM);
        assert_eq!(renew(&leases, 4_000, TERM), Renewal::Renewed(5));
        assert_eq!(leases.expire(8_999, TERM), []);
        assert_eq!(renew(&leases, 9_000, TERM), Renewal::Expired);
        assert_eq!(leases.expire(9_000, TERM), [A]);
        assert_eq!(renew(&leases, 9_001, TERM), Renewal::Expired);
        assert_eq!(leases.time_to_live(A, 9_001, TERM).unwrap().remaining_ttl_seconds, 0);
        assert_eq!(leases.time_to_live(A, 10_100, TERM).unwrap().remaining_ttl_seconds, -1);
        // The holder hears that the lease is gone only after its keys are.
        leases.revoke(A).unwrap();
        assert_eq!(renew(&leases, 9_002, TERM), Renewal::NotFound);
    }

    #[test]
    #[ignore = "slow"]
    fn a_hundred_thousand_leases_are_renewed_and_end_when_they_should() {
        let leases = Leases::new(2);
        let ids: Vec<LeaseId> = (1..=100_000).map(LeaseId).collect();
        ids.iter().for_each(|id| assert!(leases.grant(*id, 10).is_ok()));
        for now_ms in (0..30_000).step_by(5_000) {
            assert_eq!(leases.expire(now_ms, TERM), []);
            let kept = leases.keep_alive(&ids[1_000..], now_ms, TERM);
            assert!(kept.iter().all(|renewal| *renewal == Renewal::Renewed(10)), "at {now_ms}");
            if now_ms == 5_000 {
                assert_eq!(leases.expire(10_000, TERM).len(), EXPIRED_MAX);
                assert_eq!(leases.expire(10_000, TERM), &ids[EXPIRED_MAX..1_000]);
                ids[..1_000].iter().for_each(|id| assert!(leases.revoke(*id).is_ok()));
            }
        }
        assert_eq!(leases.expire(34_999, TERM), []);
        assert_eq!(leases.expire(35_000, TERM).len(), EXPIRED_MAX);
    }

    #[test]
    fn a_stalled_leader_extends_its_leases() {
        let leases = granted(5);
        leases.grant(LeaseId(11), 2).unwrap();
        leases.expire(0, TERM);
        assert_eq!(leases.expire(2_000, TERM), [LeaseId(11)]);
        leases.extend(15_000);
        assert_eq!(leases.expire(19_999, TERM), [LeaseId(11)], "its revocation is on the way");
        assert_eq!(leases.expire(20_000, TERM), [A]);
    }

    #[test]
    fn leases_are_listed_by_their_end() {
        let leases = granted(9);
        let grant = |id, ttl_seconds| leases.grant(LeaseId(id), ttl_seconds).unwrap();
        grant(3, 7);
        grant(1, 7);
        leases.expire(0, TERM);
        grant(2, 5);
        let listed = |now_ms| leases.list(now_ms).into_iter().map(|id| id.0).collect::<Vec<_>>();
        assert_eq!(listed(50), [2, 3, 1, 10]);
        leases.keep_alive(&[LeaseId(3)], 0, TERM);
        assert_eq!(listed(50), [2, 1, 3, 10]);
    }

    #[test]
    fn checkpoints_round_the_remaining_ttl_up() {
        let leases = Leases::with_checkpoints(2, 10_000);
        leases.grant(A, 25).unwrap();
        leases.grant(LeaseId(11), 10).unwrap();
        assert_eq!(leases.checkpoints_due(0, TERM), []);
        leases.expire(0, TERM);
        assert_eq!(leases.checkpoints_due(9_999, TERM), []);
        assert_eq!(leases.checkpoints_due(10_400, TERM), [(A, 15)], "the other runs out before");
        leases.checkpoint(A, 15);
        assert_eq!(leases.checkpoints_due(20_000, TERM), []);
        assert_eq!(leases.checkpoints_due(20_400, TERM), [(A, 5)]);
        leases.checkpoint(A, 5);
        assert_eq!(leases.checkpoints_due(24_000, TERM), []);
        // The next leader starts the lease with the remaining time.
        leases.expire(100_000, Term::new(2));
        assert_eq!(leases.expire(104_999, Term::new(2)), []);
        assert_eq!(leases.expire(105_000, Term::new(2)), [LeaseId(11), A][1..]);
    }

    #[test]
    fn a_renewed_lease_has_its_checkpoint_put_off() {
        let leases = Leases::with_checkpoints(2, 10_000);
        leases.grant(A, 25).unwrap();
        leases.expire(0, TERM);
        assert_eq!(renew(&leases, 9_000, TERM), Renewal::Renewed(25));
        assert_eq!(leases.checkpoints_due(18_999, TERM), []);
        assert_eq!(leases.checkpoints_due(19_000, TERM), [(A, 15)]);
        // This checkpoint would be applied after the renewal, so the caller must first propose a checkpoint of 0. No
        // new checkpoint is given out meanwhile.
        assert_eq!(renew(&leases, 19_100, TERM), Renewal::ClearCheckpointFirst);
        leases.checkpoint(A, 15);
        assert_eq!(leases.checkpoints_due(29_099, TERM), []);
        leases.checkpoint(A, 0);
        assert_eq!(renew(&leases, 19_200, TERM), Renewal::Renewed(25));
        leases.revoke(A).unwrap();
        assert_eq!(leases.checkpoints_due(50_000, TERM), []);
        // Without the interval there are no checkpoints.
        let leases = granted(1_000_000);
        leases.expire(0, TERM);
        assert_eq!(leases.checkpoints_due(900_000_000, TERM), []);
    }

    #[test]
    fn a_later_term_starts_every_lease_anew() {
        let leases = granted(5);
        leases.expire(0, TERM);
        assert_eq!(leases.expire(5_000, TERM), [A]);
        // Another member led meanwhile and renewed the lease.
        assert_eq!(leases.expire(60_000, Term::new(3)), []);
        assert_eq!(leases.time_to_live(A, 60_000, Term::new(3)).unwrap().remaining_ttl_seconds, 4);
        assert_eq!(leases.expire(65_000, Term::new(3)), [A]);
        assert_eq!(renew(&leases, 65_000, Term::new(3)), Renewal::Expired);
        assert_eq!(renew(&leases, 65_000, Term::new(4)), Renewal::Renewed(5));
    }

    #[test]
    fn a_key_follows_its_newest_lease_and_dies_with_it_alone() {
        let leases = granted(5);
        leases.grant(LeaseId(11), 5).unwrap();
        for key in ["b", "a"] {
            leases.reattach(&key.into(), 0, 10);
        }
        leases.reattach(&"b".into(), 10, 11);
        assert_eq!(leases.revoke(A).unwrap().0, ["a"]);
        assert_eq!(leases.revoke(LeaseId(11)).unwrap().0, ["b"]);
        assert_eq!(leases.revoke(A), Err(Refusal::LeaseNotFound));
    }

    #[test]
    fn keys_of_a_lease_are_compared_with_ranges() {
        let leases = granted(5);
        for key in ["a", "b", "c", "x"] {
            leases.reattach(&key.into(), 0, 10);
        }
        let mut ranges = KeyRanges::default();
        ranges.insert(KeyRange::Span(b"a", b"c"));
        ranges.insert(KeyRange::One(b"x"));
        assert!(leases.has_keys(A) && !leases.has_keys_within(A, &ranges) && !leases.all_keys_within(&ranges));
        ranges.insert(KeyRange::One(b"c"));
        assert!(leases.has_keys_within(A, &ranges) && leases.all_keys_within(&ranges));
        leases.reattach(&"y".into(), 0, 10);
        assert!(!leases.has_keys_within(A, &ranges));
        ranges.insert(KeyRange::From(b"c"));
        assert!(leases.has_keys_within(A, &ranges));
        assert!(!leases.has_keys(LeaseId(11)) && leases.has_keys_within(LeaseId(11), &KeyRanges::default()));
    }

    #[test]
    fn leases_are_recovered_with_their_remaining_ttl() {
        let leases = granted(1);
        let record = leases.checkpoint(A, 30).unwrap();
        let again = Leases::new(2);
        assert!(again.recover_record(&record.name, record.value.as_deref().unwrap()));
        assert!(!again.recover_record(b"members", b"[]"));
        again.expire(0, TERM);
        assert_eq!(again.time_to_live(A, 0, TERM).unwrap().remaining_ttl_seconds, 29);
        assert_eq!(again.time_to_live(A, 0, TERM).unwrap().granted_ttl_seconds, 2);
    }

    #[test]
    fn the_minimum_ttl_is_etcds() {
        assert_eq!(ttl_seconds_min(10, 100), 2);
    }
}
