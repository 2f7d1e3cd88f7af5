//! Decides which backup is due, and which member takes it.
//!
//! The members elect nobody for this. Each lists the target to see what is due. Then each waits for its turn,
//! and lists the target again before it begins:
//!
//! ```text
//!   at once       the member that took the newest backup
//!   30 seconds    the first follower
//!   60 seconds    the next one ...
//!   last          the leader
//! ```
//!
//! The turns start again while a member reports [progress](crate::work) with that backup. So the next
//! member takes over when one is down or hangs. It builds on the other's last backup, because all members spool the
//! entries. While the tail waits for a backup, a turn takes three seconds in place of thirty.
//!
//! Builds below feature level 6 report no progress. Beside them, each turn is longer by the time that the backup may
//! take.

use kuorum_base::backoff;
use kuorum_base::failpoint::{self, Failpoint};
use kuorum_policy::jobs::backup_plan::URGENT_BYTES;
use kuorum_state::cluster::MemberId;
use kuorum_state::policy::backup::{BackupAction, BackupAges, BuiltinBackupSchedule, ExistingBackup};

use crate::cluster_view::{Peer, RaftView};
use crate::format::Keys;

/// The time without progress that a member gets before the next one takes over.
const TURN_MS: u64 = 30_000;
const SHORT_TURN_MS: u64 = 3_000;
/// How long the first backup waits for the history ID. Members that begin at the same time must choose the same branch.
/// A new cluster records that ID within a second, unless a member is missing or the feature level stays below 12.
const HISTORY_ID_WAIT_MS: u64 = 5_000;
/// The most time that a member gets for a backup before the turns of the others begin.
const TURN_MS_MAX: u64 = 600_000;
/// Half the rate that a build below feature level 6 reaches under constant writes.
const BYTES_PER_MS: u64 = 3_000;
/// By this much another member may have seen a slot earlier.
const SLOT_SKEW_MS_MAX: u64 = 10_000;
/// How many entries a member may lag behind and still take backups. With the same lag a leader refuses proposals.
const LAG_MAX: u64 = 5_000;
/// A tail of this many tail segments is replaced by an increment, whatever the schedule says. That bounds listings and
/// restores.
const TAIL_SEGMENTS_MAX: u64 = 1_000;
/// The member that takes the backups looks after the tail segments. The others wait this many times as long.
const STANDBY_FACTOR: u64 = 3;
/// A tail is stalled once a write has waited this much longer than the interval. A takeover takes less.
const STALL_MS: u64 = 7_000;

/// The facts that the decisions need, as one member sees them.
pub(crate) struct Situation<'a> {
    pub(crate) schedule: BuiltinBackupSchedule,
    pub(crate) scheduler: Scheduler,
    /// The last backup of the newest chain.
    pub(crate) newest: Option<&'a ExistingBackup>,
    /// True if the branch follows from the cluster's [history record](crate::history::record).
    pub(crate) has_history_id: bool,
    pub(crate) ages: BackupAges,
    /// The reason why this member's next backup must be a full one. `None` if an increment will do, or without backups.
    pub(crate) chain_end: Option<ChainEnd>,
    /// False for a while after this member has begun a chain unasked.
    pub(crate) may_begin_chain: bool,
    /// The newest chains in a row that were found corrupt.
    pub(crate) failures: u32,
    /// See [`super::checking::Failure::calls_for_full`].
    pub(crate) is_uncheckable: bool,
    pub(crate) tail: TailFacts,
    /// True if a restore would take another cluster or another target for this one's successor.
    pub(crate) is_overshadowed: bool,
    /// True if no full backup records this member's bootstrap flags, by which an empty member looks for its backups.
    pub(crate) has_unrecorded_flags: bool,
    /// True if this member took the newest backup, and so should take the next one.
    pub(crate) owns_newest: bool,
    /// True if increments of the previous chain have overtaken this member's full backup while it was written.
    pub(crate) trails_old_chain: bool,
    pub(crate) peer_work: PeerWork,
    pub(crate) member: MemberId,
    pub(crate) members: Vec<Peer>,
    pub(crate) raft: RaftView,
    pub(crate) store_bytes: u64,
    pub(crate) spool_bytes: u64,
    /// The part of the spool that is not in the newest backup.
    pub(crate) backlog_bytes: u64,
    pub(crate) unix_ms: u64,
}

/// The backups that other members are taking.
#[derive(Clone, Copy, Default)]
pub(crate) struct PeerWork {
    /// True if all members report their progress.
    pub(crate) do_all_report: bool,
    /// The time since one was last heard to make progress. `None` if none is running.
    pub(crate) full_idle_ms: Option<u64>,
    pub(crate) increment_idle_ms: Option<u64>,
}

/// The source of the plan.
#[derive(Clone, Copy)]
pub(crate) enum Scheduler {
    Flags,
    /// With the wall-clock time since which it asks for a full backup.
    Plugin {
        full_due_ms: Option<u64>,
    },
}

/// Why this member's next backup must be a full one: it can't add an increment to the newest chain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ChainEnd {
    /// A backup of the chain is corrupt, or differs from the store.
    Corrupt,
    /// This member's recipients can't open the chain. They are new if the member has not seen a chain for them yet.
    OtherKeys { are_new: bool },
    /// The last backup of the chain is dated in the future.
    Misdated,
    /// This member is missing entries after the chain's end.
    Gap,
}

/// The state of the tail, as far as it makes a backup due.
#[derive(Clone, Copy, Default)]
pub(crate) struct TailFacts {
    /// `None` if only other members upload tail segments.
    pub(crate) interval_ms: Option<u64>,
    pub(crate) segments: u64,
    /// The age of the oldest write that no backup has.
    pub(crate) unsaved_ms: u64,
    /// True if a tail segment is lost, or is encrypted for other keys than its chain.
    pub(crate) needs_repair: bool,
    /// True if this member has found a tail segment corrupt, or can't check it. No listing shows that to the others.
    pub(crate) is_distrusted: bool,
}

/// A backup that is due.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Due {
    pub(crate) kind: Kind,
    pub(crate) urgency: Urgency,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Kind {
    Full,
    Increment,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Urgency {
    Scheduled,
    /// Several members may see the need, so they take short turns.
    Soon,
    /// Perhaps only this member sees the need, or can meet it.
    Now,
}

impl Situation<'_> {
    /// Returns true if restore points would be lost by waiting for the interval. The built-in schedule heeds that.
    pub(crate) fn is_urgent(&self) -> bool {
        let needs_new_chain = matches!(self.chain_end, Some(ChainEnd::Gap | ChainEnd::Misdated));
        self.owns_newest && (self.has_large_backlog() || (needs_new_chain && self.may_begin_chain))
    }

    /// Returns true if so many spooled bytes are in no backup that a backup should not wait for its interval.
    pub(crate) fn has_large_backlog(&self) -> bool {
        self.backlog_bytes > URGENT_BYTES
    }

    /// Returns the backup that is due, or `None` if there is none. `planned` is what the schedule asks for.
    pub(crate) fn due(&self, planned: &BackupAction) -> Option<Due> {
        let is_backing_off = self.failures > 0 && self.ages.full_ms < failure_backoff_ms(&self.schedule, self.failures);
        if is_backing_off {
            return None;
        }
        if self.newest.is_none() {
            return self.first_backup_due(planned);
        }
        if let Some(due) = self.unscheduled_due() {
            return Some(due);
        }

        let has_long_tail = self.tail.segments >= TAIL_SEGMENTS_MAX * patience(self.owns_newest);
        let kind = match planned {
            BackupAction::Full => Kind::Full,
            BackupAction::Increment(_) => self.next_kind(),
            BackupAction::Nothing if has_long_tail => self.next_kind(),
            BackupAction::Nothing => return None,
        };
        Some(Due { kind, urgency: Urgency::Scheduled })
    }

    /// Returns the backup that is due in a target without backups. The tail needs one, even if the schedule does not.
    fn first_backup_due(&self, planned: &BackupAction) -> Option<Due> {
        let is_wanted = *planned != BackupAction::Nothing || self.tail.interval_ms.is_some();
        if !is_wanted {
            return None;
        }

        let urgency =
            if failpoint::is_enabled(Failpoint::FirstBackupWaits) { Urgency::Scheduled } else { Urgency::Soon };
        Some(Due { kind: Kind::Full, urgency })
    }

    /// Returns the backup that is due whatever the schedule says, because the chain or its tail has a problem. Returns
    /// `None` if there is no such problem.
    fn unscheduled_due(&self) -> Option<Due> {
        let tail = self.tail;
        let can_continue_chain = self.chain_end.is_none();
        let has_gap = self.chain_end == Some(ChainEnd::Gap);

        let is_chain_unusable =
            matches!(self.chain_end, Some(ChainEnd::Corrupt | ChainEnd::OtherKeys { are_new: true }));
        let is_tail_stalled = tail.interval_ms.is_some_and(|interval_ms| tail.unsaved_ms > interval_ms + STALL_MS);
        let tail_waits_for_chain = has_gap && is_tail_stalled && self.may_begin_chain;
        if is_chain_unusable || self.is_uncheckable || tail_waits_for_chain {
            return Some(Due { kind: Kind::Full, urgency: Urgency::Soon });
        }

        if (can_continue_chain && tail.needs_repair) || tail.is_distrusted {
            return Some(Due { kind: self.next_kind(), urgency: Urgency::Now });
        }

        // A new backup shows a restore that this cluster is still alive.
        if (can_continue_chain || has_gap) && self.is_overshadowed {
            return Some(Due { kind: self.next_kind(), urgency: Urgency::Soon });
        }

        // The other members have released the entries that the new chain needs next.
        if can_continue_chain && self.trails_old_chain && self.owns_newest {
            return Some(Due { kind: Kind::Increment, urgency: Urgency::Now });
        }

        if (can_continue_chain || has_gap) && self.has_unrecorded_flags {
            return Some(Due { kind: Kind::Full, urgency: Urgency::Soon });
        }
        None
    }

    /// Returns the cheapest kind of backup that this member can take: an increment, if it can continue the chain.
    fn next_kind(&self) -> Kind {
        if self.chain_end.is_some() { Kind::Full } else { Kind::Increment }
    }

    /// Returns true if this member takes an increment now, while it is busy with a full backup, a verification or a
    /// read-back. `planned` is what the schedule asks for.
    pub(crate) fn wants_interim_increment(&self, planned: &BackupAction) -> bool {
        let can_continue_chain = self.owns_newest && self.chain_end.is_none();
        if !can_continue_chain {
            return false;
        }
        let Some(due) = self.due(planned) else { return false };

        let is_increment_due = due.kind == Kind::Increment || matches!(planned, BackupAction::Increment(_));
        // A full backup that is due hides the need for an increment from the schedule.
        let has_waited_too_long = self.waited_for_full_ms() >= self.schedule.increment_interval_ms;
        let is_wanted = is_increment_due || has_waited_too_long || self.has_large_backlog();
        is_wanted && self.wait_ms(due).is_some()
    }

    /// Returns the time for which a due full backup has kept the schedule from asking for an increment.
    fn waited_for_full_ms(&self) -> u64 {
        match self.scheduler {
            Scheduler::Flags => self.ages.tip_ms,
            // Before its call for the full backup, the plugin could have asked for increments, and did not.
            Scheduler::Plugin { full_due_ms: Some(due_ms) } => {
                self.ages.tip_ms.min(self.unix_ms.saturating_sub(due_ms))
            }
            Scheduler::Plugin { full_due_ms: None } => 0,
        }
    }

    /// Returns true if another member makes progress with the backup that is due, and this member leaves it to that
    /// one.
    pub(crate) fn is_under_way(&self, due: Due) -> bool {
        if self.owns_newest || due.urgency == Urgency::Now {
            return false;
        }

        let peer_idle_ms = match due.kind {
            Kind::Full => self.peer_work.full_idle_ms,
            Kind::Increment => self.peer_work.increment_idle_ms,
        };
        peer_idle_ms.is_some_and(|idle_ms| idle_ms < TURN_MS)
    }

    /// Returns how long this member waits for its turn once a backup is due. Returns `None` if it leaves the backup to
    /// the others: it knows no leader, it lags, or it is not a voter.
    pub(crate) fn wait_ms(&self, due: Due) -> Option<u64> {
        let leader = self.raft.leader?;
        if self.raft.committed.since(self.raft.applied) > LAG_MAX {
            return None;
        }

        // The followers come first, by id, and the leader last.
        let mut voters: Vec<&Peer> = self.members.iter().filter(|member| !member.is_learner).collect();
        voters.sort_by_key(|voter| (voter.id == leader, voter.id));
        let rank = voters.iter().position(|voter| voter.id == self.member)? as u64;
        if self.owns_newest || voters.len() == 1 {
            return Some(0);
        }

        let duration_ms = self.duration_ms(due.kind);
        let wait_ms = match due.urgency {
            Urgency::Now => 0,
            // The first backup has no owner to wait for.
            Urgency::Soon if self.newest.is_none() => {
                let history_wait_ms = if self.has_history_id { 0 } else { HISTORY_ID_WAIT_MS };
                rank * (SHORT_TURN_MS + duration_ms) + history_wait_ms
            }
            Urgency::Soon => (rank + 1) * SHORT_TURN_MS + rank * duration_ms,
            Urgency::Scheduled => (rank + 1) * (TURN_MS + duration_ms),
        };
        Some(wait_ms)
    }

    /// Returns true if this member leaves a scheduled backup to the owner, the member that took the newest backup.
    ///
    /// The owner takes an increment right before each full backup. So a recent backup suggests that it is at work.
    pub(crate) fn is_left_to_owner(&self, due: Due) -> bool {
        if self.owns_newest || due.urgency != Urgency::Scheduled {
            return false;
        }
        let Some(newest) = self.newest else { return false };

        match self.scheduler {
            Scheduler::Flags => {
                let recent_ms = self.schedule.increment_interval_ms.min(TURN_MS_MAX) + self.duration_ms(due.kind);
                // The owner may keep taking increments while each full backup fails.
                let is_full_late = due.kind == Kind::Full
                    && self.ages.full_ms > self.schedule.full_interval_ms.saturating_add(recent_ms);
                !is_full_late && self.ages.tip_ms < recent_ms
            }
            // A plugin's intervals are unknown. The sign is an increment that has followed its call for a full backup.
            Scheduler::Plugin { full_due_ms: Some(due_ms) } => {
                let increment_has_followed = newest.base.is_some() && newest.taken_ms + SLOT_SKEW_MS_MAX >= due_ms;
                let is_full_late = self.unix_ms.abs_diff(due_ms) > TURN_MS_MAX + self.duration_ms(Kind::Full);
                increment_has_followed && !is_full_late
            }
            Scheduler::Plugin { full_due_ms: None } => false,
        }
    }

    /// Returns how long a backup may take on a member that reports no progress. Returns 0 if all members report it.
    fn duration_ms(&self, kind: Kind) -> u64 {
        if self.peer_work.do_all_report {
            return 0;
        }

        match kind {
            // Perhaps no other member takes backups, so the wait for the first one is bounded.
            Kind::Full if self.newest.is_none() => (self.store_bytes / BYTES_PER_MS).min(TURN_MS_MAX),
            Kind::Full => self.store_bytes / BYTES_PER_MS,
            Kind::Increment => self.spool_bytes / BYTES_PER_MS,
        }
    }
}

/// Returns true if a member that encrypts for the recipients `own` may continue a chain. `chain` has the recipients of
/// each backup, beginning with the full one.
///
/// A member without recipients continues any chain: a new one would hold the whole store in plaintext.
pub(crate) fn fits_chain(own: Keys, mut chain: impl Iterator<Item = Keys>) -> bool {
    if own == Keys::Plain || failpoint::is_enabled(Failpoint::NewKeyContinuesChain) {
        return true;
    }

    let fits_full = chain.next().is_none_or(|full| own.may_equal(full));
    fits_full && chain.all(|increment| own.may_open(increment))
}

/// Returns the factor by which a member lengthens its waits before it acts on tail segments. The member that took the
/// newest backup acts first, and the others are standbys.
pub(crate) fn patience(owns_newest: bool) -> u64 {
    if owns_newest { 1 } else { STANDBY_FACTOR }
}

/// Returns the backoff between full backups after this many corrupt ones. The cause may be in this member or in the
/// target. Without exponential backoff those backups would fill any target.
fn failure_backoff_ms(schedule: &BuiltinBackupSchedule, failures: u32) -> u64 {
    let doublings = (failures - 1).min(16);
    backoff::doubled_ms(schedule.increment_interval_ms, doublings, schedule.full_interval_ms)
}

#[cfg(test)]
mod tests {
    use kuorum_wal::Index;

    use super::*;

    const FULL: Kind = Kind::Full;

    fn backup() -> ExistingBackup {
        let id = "a".to_owned();
        ExistingBackup { id, base: None, revision: 1, index: 1, branch: 1, taken_ms: 0, bytes: 1, is_verified: false }
    }

    /// Member 1 of three, of which 2 leads. A backup takes 7 ms.
    fn situation(newest: Option<&ExistingBackup>) -> Situation<'_> {
        Situation {
            schedule: BuiltinBackupSchedule { full_interval_ms: 1_000, increment_interval_ms: 100, keep_ms: 0 },
            scheduler: Scheduler::Flags,
            newest,
            has_history_id: true,
            ages: BackupAges { full_ms: 300, tip_ms: 300 },
            chain_end: None,
            may_begin_chain: true,
            failures: 0,
            is_uncheckable: false,
            tail: TailFacts { interval_ms: Some(5_000), ..TailFacts::default() },
            is_overshadowed: false,
            has_unrecorded_flags: false,
            owns_newest: false,
            trails_old_chain: false,
            peer_work: PeerWork::default(),
            member: MemberId(1),
            members: [3, 2, 1].map(|id| Peer { id: MemberId(id), is_learner: false, data_dir: id }).to_vec(),
            raft: RaftView { committed: Index::new(1), applied: Index::new(1), leader: Some(MemberId(2)) },
            store_bytes: 7 * BYTES_PER_MS,
            spool_bytes: 0,
            backlog_bytes: 0,
            unix_ms: 0,
        }
    }

    #[test]
    fn followers_come_first_and_the_first_backup_begins_at_once() {
        let waits = |newest, urgency| {
            let of = |id| Situation { member: MemberId(id), ..situation(newest) }.wait_ms(Due { kind: FULL, urgency });
            [1, 2, 3, 4].map(of)
        };
        let newest = backup();
        assert_eq!(waits(Some(&newest), Urgency::Scheduled), [Some(30_007), Some(90_021), Some(60_014), None]);
        assert_eq!(waits(None, Urgency::Soon), [Some(0), Some(6_014), Some(3_007), None]);
        let due = Due { kind: FULL, urgency: Urgency::Scheduled };
        assert_eq!(Situation { owns_newest: true, ..situation(Some(&newest)) }.wait_ms(due), Some(0));
        let bootstrap = Situation { has_history_id: false, ..situation(None) };
        assert_eq!(bootstrap.wait_ms(bootstrap.due(&BackupAction::Nothing).unwrap()), Some(HISTORY_ID_WAIT_MS));
    }

    #[test]
    fn unrecorded_flags_call_for_a_full_backup_unless_the_member_has_outdated_keys() {
        let newest = backup();
        let due = |chain_end| {
            Situation { has_unrecorded_flags: true, chain_end, ..situation(Some(&newest)) }.due(&BackupAction::Nothing)
        };
        let full = Some(Due { kind: FULL, urgency: Urgency::Soon });
        let chain_ends = [None, Some(ChainEnd::Gap), Some(ChainEnd::OtherKeys { are_new: false })];
        assert_eq!(chain_ends.map(due), [full, full, None]);
    }

    #[test]
    fn a_turn_lasts_as_long_as_its_progress_whatever_the_size_of_the_store() {
        let (newest, due) = (backup(), Due { kind: FULL, urgency: Urgency::Scheduled });
        let beside = |full_idle_ms| Situation {
            store_bytes: 20 << 30,
            peer_work: PeerWork { do_all_report: true, full_idle_ms, increment_idle_ms: Some(0) },
            ..situation(Some(&newest))
        };
        assert_eq!(beside(None).wait_ms(due), Some(TURN_MS));
        let idle_times = [Some(0), Some(TURN_MS - 1), Some(TURN_MS), None];
        assert_eq!(idle_times.map(|idle_ms| beside(idle_ms).is_under_way(due)), [true, true, false, false]);
        assert!(!Situation { owns_newest: true, ..beside(Some(0)) }.is_under_way(due), "its target may be another");
    }

    #[test]
    fn increments_keep_their_interval_during_a_full_backup() {
        let newest = backup();
        let owner = |tip_ms| Situation {
            owns_newest: true,
            ages: BackupAges { full_ms: 5_000, tip_ms },
            ..situation(Some(&newest))
        };
        let wants = |situation: Situation<'_>| situation.wants_interim_increment(&BackupAction::Full);
        assert_eq!([99, 100].map(|tip_ms| wants(owner(tip_ms))), [false, true]);
        assert!(wants(Situation { backlog_bytes: URGENT_BYTES + 1, ..owner(0) }));
        assert!(!wants(Situation { owns_newest: false, ..owner(100) }));
        assert!(!wants(Situation { chain_end: Some(ChainEnd::Corrupt), ..owner(100) }));
        assert!(!owner(100).wants_interim_increment(&BackupAction::Nothing));
        assert!(Situation { trails_old_chain: true, ..owner(0) }.wants_interim_increment(&BackupAction::Nothing));
    }

    #[test]
    fn a_plugin_that_asks_for_a_full_backup_during_a_check_gets_no_increment() {
        let newest = backup();
        let wants = |unix_ms| {
            let scheduler = Scheduler::Plugin { full_due_ms: Some(1_000) };
            let situation = Situation { scheduler, owns_newest: true, unix_ms, ..situation(Some(&newest)) };
            situation.wants_interim_increment(&BackupAction::Full)
        };
        assert_eq!([1_000, 1_099, 1_100].map(wants), [false, false, true]);
    }

    #[test]
    fn only_new_keys_a_corrupt_chain_and_a_stalled_tail_begin_a_chain_unasked() {
        let newest = backup();
        let due = |chain_end, unsaved_ms, planned: BackupAction| {
            let mut situation = Situation { chain_end: Some(chain_end), ..situation(Some(&newest)) };
            situation.tail.unsaved_ms = unsaved_ms;
            situation.due(&planned).map(|due| (due.kind, due.urgency))
        };
        let old_keys = ChainEnd::OtherKeys { are_new: false };
        assert_eq!(due(ChainEnd::OtherKeys { are_new: true }, 0, BackupAction::Nothing), Some((FULL, Urgency::Soon)));
        assert_eq!(due(old_keys, 0, BackupAction::Nothing), None);
        assert_eq!(due(old_keys, 0, BackupAction::Increment("a".into())), Some((FULL, Urgency::Scheduled)));
        assert_eq!(due(ChainEnd::Corrupt, 0, BackupAction::Nothing), Some((FULL, Urgency::Soon)));
        assert_eq!(due(ChainEnd::Gap, 12_000, BackupAction::Nothing), None);
        assert_eq!(due(ChainEnd::Gap, 12_001, BackupAction::Nothing), Some((FULL, Urgency::Soon)));
    }

    #[test]
    fn full_backups_after_corrupt_ones_back_off() {
        let schedule = situation(None).schedule;
        let backoffs = [1, 2, 3, 4, 5, 99].map(|failures| failure_backoff_ms(&schedule, failures));
        assert_eq!(backoffs, [100, 200, 400, 800, 1_000, 1_000]);
        let newest = backup();
        let is_due = |failures| Situation { failures, ..situation(Some(&newest)) }.due(&BackupAction::Full).is_some();
        assert_eq!([2, 3].map(is_due), [true, false]);
    }

    #[test]
    fn a_chain_fits_the_keys_that_open_all_of_it() {
        let [old, new, unknown] = [Some(1), Some(2), None].map(Keys::Encrypted);
        for (own, chain, fits) in [
            (new, &[new, Keys::Plain, unknown][..], true),
            (new, &[unknown, new], true),
            (new, &[old, new], false),
            (new, &[unknown, old], false),
            (new, &[Keys::Plain], false),
            (Keys::Plain, &[old], true),
        ] {
            assert_eq!(fits_chain(own, chain.iter().copied()), fits, "{own:?} {chain:?}");
        }
    }
}
