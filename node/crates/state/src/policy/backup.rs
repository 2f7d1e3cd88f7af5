//! Backup scheduling and retention: the built-in schedule, and the guard rails on every plan.
//!
//! A full backup comes first. Each increment builds on the previous backup, and together they form a chain:
//!
//! ```text
//!   full <-- increment <-- increment          full <-- increment
//!     a day                                     today
//! ```
//!
//! A backup is deleted only when no retained backup needs it. The newest verified backup and the newest backup of all
//! are always retained, whatever a plugin requests.
//!
//! The wall clock may be wrong for a while. So backups are ordered by their content, intervals use the monotonic clock
//! (see [`BackupAge`]), and retention has a clock of its own (see [`RetentionClock`]).

use std::collections::{BTreeMap, BTreeSet};

use super::held_back::{HeldBack, PlanPart};

/// The interval between plans, in milliseconds. It is also the precision of the schedule.
const NEXT_CALL_MS: u32 = 1_000;

/// The minimum interval between backups that a plugin requests.
const INTERVAL_MS_MIN: u64 = 60_000;
/// By this much the interval may be shorter once the next minute has begun. Otherwise a backup in each minute would
/// drift.
const INTERVAL_SLACK_MS: u64 = 5_000;

/// At this many backups the interval is stretched, so that at most twice as many are retained. A member lists all
/// backups repeatedly, which costs time and memory.
const BACKUPS_MAX: usize = 50_000;

/// The tolerated clock skew between members.
pub const CLOCK_SKEW_MS_MAX: u64 = 3_600_000;

/// How far a backup may be dated in the future. Past that a new chain begins, so that its times are right.
pub(crate) const MISDATED_MS_MAX: u64 = 60_000;

/// How long the wall clock must stay ahead of the retention clock before it is trusted. Then plugins may delete backups
/// again, and a long gap without backups is skipped. Operators have this long to notice a wrong clock.
pub(crate) const DISTRUST_MS: u64 = 43_200_000;

/// A complete backup in the target.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExistingBackup {
    /// Sorts by the wall-clock time of the backup, and always after its base.
    pub id: String,
    /// The backup that this one builds on. `None` for a full backup.
    pub base: Option<String>,
    pub revision: i64,
    /// The last log entry in it.
    pub index: u64,
    /// The branch of a history that it belongs to. It distinguishes clusters that have the same id.
    pub branch: u64,
    pub taken_ms: u64,
    pub bytes: u64,
    /// True once a restore has verified it, or a backup that builds on it.
    pub is_verified: bool,
}

impl ExistingBackup {
    /// The position of a backup in its history, independent of any clock.
    pub fn order(&self) -> (i64, u64, &str) {
        (self.revision, self.index, &self.id)
    }

    pub fn is_misdated(&self, clock_ms: u64) -> bool {
        self.taken_ms > clock_ms.saturating_add(MISDATED_MS_MAX)
    }
}

/// The age of a backup by the monotonic clock. The wall clock is used only when the backup is first seen.
#[derive(Default)]
pub struct BackupAge {
    id: Option<String>,
    /// The monotonic time at which it was first seen, and its age then.
    seen_ms: u64,
    age_ms: u64,
}

impl BackupAge {
    /// Tracks a backup. `now_ms` is the monotonic time, and `clock_ms` the wall clock. `since_ms` is the monotonic time
    /// of the last listing, which did not include the backup.
    pub fn track(&mut self, backup: Option<&ExistingBackup>, now_ms: u64, clock_ms: u64, since_ms: Option<u64>) {
        let Some(backup) = backup else { return *self = Self::default() };
        if self.id.as_ref() == Some(&backup.id) {
            return;
        }
        let by_clock_ms = clock_ms.saturating_sub(backup.taken_ms);
        let age_ms = since_ms.map_or(by_clock_ms, |since_ms| by_clock_ms.min(now_ms - since_ms));
        *self = Self { id: Some(backup.id.clone()), seen_ms: now_ms, age_ms };
    }

    /// The age at a monotonic time. `u64::MAX` without a backup.
    pub fn at(&self, now_ms: u64) -> u64 {
        if self.id.is_some() { self.age_ms.saturating_add(now_ms - self.seen_ms) } else { u64::MAX }
    }
}

/// The ages of the newest full backup, and of the last backup in its chain.
#[derive(Clone, Copy, Debug)]
pub struct BackupAges {
    pub full_ms: u64,
    pub tip_ms: u64,
}

impl BackupAges {
    /// The time until a plugin may have the next backup. `clock_ms` is the wall clock.
    pub fn wait_ms(self, clock_ms: u64) -> u64 {
        let late_ms = clock_ms.saturating_sub(self.tip_ms) % INTERVAL_MS_MIN;
        (INTERVAL_MS_MIN - late_ms.min(INTERVAL_SLACK_MS)).saturating_sub(self.tip_ms)
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackupAction {
    Full,
    /// An increment with this base.
    Increment(String),
    Nothing,
}

impl BackupAction {
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Full => "full",
            Self::Increment(_) => "increment",
            Self::Nothing => "nothing",
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupPlan {
    pub action: BackupAction,
    pub delete: Vec<String>,
    pub next_call_in_ms: u32,
    pub reason: String,
}

impl BackupPlan {
    /// Applies the minimum interval to a plugin's plan. A [hold](super::deletion_hold) decides on its deletions.
    pub fn clamp(self, ages: BackupAges, clock_ms: u64) -> Self {
        let action = if ages.wait_ms(clock_ms) > 0 { BackupAction::Nothing } else { self.action };
        Self { action, ..self }
    }

    /// The parts of a plugin's plan that are not executed now. `clock_ms` is the wall clock.
    pub fn held_back(
        &self,
        ages: BackupAges,
        retention: &RetentionClock,
        existing: &[ExistingBackup],
        clock_ms: u64,
    ) -> Vec<HeldBack> {
        let (allowed, mut held_back) = (self.clone().clamp(ages, clock_ms), Vec::new());
        let mut hold = |part, reason| held_back.push(HeldBack { part, reason });
        match &self.action {
            action if *action != allowed.action => hold(PlanPart::Backup, "backups are at least a minute apart"),
            BackupAction::Increment(base) if !is_base(existing, base, clock_ms) => {
                hold(PlanPart::Increment, "no backup can be its base");
            }
            BackupAction::Increment(_) | BackupAction::Full | BackupAction::Nothing => {}
        }
        let requested: BTreeSet<&String> = self.delete.iter().collect();
        let known = requested.iter().filter(|id| find(existing, id).is_some()).count();
        if known < requested.len() {
            hold(PlanPart::Deletion(requested.len() - known), "no backup has such an id");
        }
        let (staying, reason) = if retention.is_distrusted() {
            (known, "the wall clock has jumped ahead, and is not trusted for 12 hours")
        } else {
            let needed = known - deletable(existing, &self.delete).len();
            (needed, "the newest backup, the newest verified one and the bases of retained ones stay")
        };
        if staying > 0 {
            hold(PlanPart::Deletion(staying), reason);
        }
        held_back
    }
}

/// The retention clock. It follows the wall clock, but at most twice as fast as monotonic time.
///
/// ```text
///   the clock        12:00:00  12:00:01  17:00:02 (wrong)  17:00:03  12:00:04
///   backups age by   12:00:00  12:00:01  12:00:03          12:00:05  12:00:04
/// ```
///
/// So a clock that is ahead for some seconds deletes no history, and one that is ahead for a day deletes another day of
/// it. After a long downtime, old backups are deleted gradually.
#[derive(Clone, Default, Debug)]
pub struct RetentionClock {
    /// Unix milliseconds.
    pub time_ms: u64,
    /// The monotonic time of the last update.
    updated_ms: u64,
    /// The monotonic time since which the wall clock has been ahead.
    ahead_since_ms: Option<u64>,
}

impl RetentionClock {
    /// Resumes from the time that an earlier process reached.
    pub fn resume(time_ms: u64) -> Self {
        Self { time_ms, ..Self::default() }
    }

    /// Advances towards the wall clock. `monotonic_ms` is the time since the process started.
    pub fn advance(&mut self, monotonic_ms: u64, clock_ms: u64, keep_ms: u64, existing: &[ExistingBackup]) {
        let passed_ms = monotonic_ms.saturating_sub(self.updated_ms);
        self.updated_ms = monotonic_ms;
        let is_trusted = self.time_ms == 0 || (self.ahead_since_ms.is_some() && !self.is_distrusted());
        // No backup expires before this time, so the clock can safely jump over a long gap without backups.
        let safe_ms = match existing.first() {
            None => clock_ms,
            Some(oldest) if is_trusted => oldest.taken_ms.saturating_add(keep_ms),
            Some(_) => 0,
        };
        self.time_ms = self.time_ms.saturating_add(2 * passed_ms).max(safe_ms).min(clock_ms);
        let is_ahead = clock_ms - self.time_ms > CLOCK_SKEW_MS_MAX;
        self.ahead_since_ms = is_ahead.then(|| self.ahead_since_ms.unwrap_or(monotonic_ms));
    }

    /// Returns true if the wall clock is far ahead of this clock, and has not been so for long.
    pub fn is_distrusted(&self) -> bool {
        self.ahead_since_ms.is_some_and(|since_ms| self.updated_ms - since_ms < DISTRUST_MS)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BuiltinBackupSchedule {
    pub full_interval_ms: u64,
    pub increment_interval_ms: u64,
    pub keep_ms: u64,
}

impl BuiltinBackupSchedule {
    /// Plans the next step. A store that has not changed since the last backup needs no other one. `existing` is
    /// sorted.
    pub fn plan(
        &self,
        ages: BackupAges,
        retention: &RetentionClock,
        has_changes: bool,
        existing: &[ExistingBackup],
    ) -> BackupPlan {
        let is_at_limit = existing.len() >= BACKUPS_MAX;
        let pace_ms =
            if is_at_limit { self.keep_ms.saturating_add(self.full_interval_ms) / BACKUPS_MAX as u64 } else { 0 };
        let action = match tip(existing) {
            Some(_) if !has_changes => BackupAction::Nothing,
            Some(_) if ages.full_ms >= self.full_interval_ms.max(pace_ms) => BackupAction::Full,
            Some(_) if ages.tip_ms < self.increment_interval_ms.max(pace_ms) => BackupAction::Nothing,
            Some(tip) => BackupAction::Increment(tip.id.clone()),
            None => BackupAction::Full,
        };
        let old_ms = retention.time_ms.saturating_sub(self.keep_ms);
        let old = existing.iter().filter(|backup| backup.taken_ms < old_ms);
        let delete = old.map(|backup| backup.id.clone()).collect();
        BackupPlan { action, delete, next_call_in_ms: NEXT_CALL_MS, reason: String::new() }
    }
}

/// Returns the backups in `delete` that are safe to delete, in deletion order: a backup before its base.
pub fn deletable(existing: &[ExistingBackup], delete: &[String]) -> Vec<String> {
    // This runs every second, and usually nothing is to be deleted.
    if delete.is_empty() {
        return Vec::new();
    }
    let requested: BTreeSet<&str> = delete.iter().map(String::as_str).collect();
    let mut verified: Vec<&ExistingBackup> = existing.iter().filter(|backup| backup.is_verified).collect();
    verified.sort_by_key(|backup| backup.order());
    let newest_verified = verified.into_iter().rfind(|backup| chain(existing, &backup.id).is_some());
    let retained = existing.iter().filter(|backup| !requested.contains(backup.id.as_str()));
    let retained = retained.chain(newest_verified).chain(tip(existing)).chain(newest_full(existing));
    let mut needed: BTreeSet<&str> = BTreeSet::new();
    for backup in retained {
        // The bases of a needed backup were marked together with it.
        for base in bases(existing, backup) {
            if !needed.insert(&base.id) {
                break;
            }
        }
    }
    let unneeded = existing.iter().rev().filter(|backup| !needed.contains(backup.id.as_str()));
    unneeded.map(|backup| backup.id.clone()).collect()
}

/// The backups from a full one to this one. `None` if one of them is missing. Here and below, `existing` is sorted by
/// id.
pub fn chain<'a>(existing: &'a [ExistingBackup], id: &str) -> Option<Vec<&'a ExistingBackup>> {
    let mut chain: Vec<&ExistingBackup> = bases(existing, find(existing, id)?).collect();
    chain.reverse();
    chain.first().is_some_and(|first| first.base.is_none()).then_some(chain)
}

/// Records that a backup was restored. That verifies its bases too. Does nothing if one of them is missing.
pub fn mark_verified(existing: &mut [ExistingBackup], id: &str) {
    let chain = chain(existing, id).unwrap_or_default();
    let positions: Vec<usize> = chain.iter().filter_map(|backup| position(existing, &backup.id)).collect();
    for position in positions {
        existing[position].is_verified = true;
    }
}

/// The newest backup of the chain that the newest full backup begins.
pub fn tip(existing: &[ExistingBackup]) -> Option<&ExistingBackup> {
    chain_from(existing, newest_full(existing)?).pop()
}

/// Whether the next increment can build on this backup. `clock_ms` is the wall clock.
pub fn is_base(existing: &[ExistingBackup], id: &str, clock_ms: u64) -> bool {
    tip(existing).is_some_and(|tip| tip.id == id && !tip.is_misdated(clock_ms))
}

/// A full backup and the increments that follow it.
pub fn chain_from<'a>(existing: &'a [ExistingBackup], full: &'a ExistingBackup) -> Vec<&'a ExistingBackup> {
    let later = &existing[existing.partition_point(|backup| backup.id <= full.id)..];
    let increments = later.iter().filter_map(|backup| Some((backup.base.as_deref()?, backup)));
    // Of several increments with one base, the newest wins.
    let increment_of: BTreeMap<&str, &ExistingBackup> = increments.collect();
    let mut chain = vec![full];
    let mut last = full;
    while let Some(next) = increment_of.get(last.id.as_str()).filter(|next| next.id > last.id) {
        chain.push(next);
        last = next;
    }
    chain
}

/// The last full backup of one branch.
pub fn newest_full(existing: &[ExistingBackup]) -> Option<&ExistingBackup> {
    existing.iter().filter(|backup| backup.base.is_none()).max_by_key(|backup| backup.order())
}

fn find<'a>(existing: &'a [ExistingBackup], id: &str) -> Option<&'a ExistingBackup> {
    Some(&existing[position(existing, id)?])
}

fn position(existing: &[ExistingBackup], id: &str) -> Option<usize> {
    existing.binary_search_by(|backup| backup.id.as_str().cmp(id)).ok()
}

/// A backup and all its bases, newest first. Ends early if one is missing.
fn bases<'a>(existing: &'a [ExistingBackup], backup: &'a ExistingBackup) -> impl Iterator<Item = &'a ExistingBackup> {
    std::iter::successors(Some(backup), |last| {
        // A base is older than its increment, so no listing can make this loop.
        find(existing, last.base.as_ref()?).filter(|base| base.id < last.id)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCHEDULE: BuiltinBackupSchedule =
        BuiltinBackupSchedule { full_interval_ms: 100, increment_interval_ms: 10, keep_ms: 500 };

    /// Reads backups such as `100 150<100 200v`: the time, the base, and `v` for a verified one.
    fn backups(texts: &str) -> Vec<ExistingBackup> {
        let backup = |text: &str| {
            let (text, is_verified) = text.strip_suffix('v').map_or((text, false), |text| (text, true));
            let (id, base) = text.split_once('<').map_or((text, None), |(id, base)| (id, Some(base.to_owned())));
            let taken_ms = id.parse().unwrap();
            ExistingBackup {
                id: id.to_owned(),
                base,
                revision: 1,
                index: 0,
                branch: 0,
                taken_ms,
                bytes: 1,
                is_verified,
            }
        };
        texts.split_whitespace().map(backup).collect()
    }

    fn ages(now_ms: u64, existing: &[ExistingBackup]) -> BackupAges {
        let age_ms =
            |backup: Option<&ExistingBackup>| backup.map_or(u64::MAX, |backup| now_ms.saturating_sub(backup.taken_ms));
        BackupAges { full_ms: age_ms(newest_full(existing)), tip_ms: age_ms(tip(existing)) }
    }

    #[track_caller]
    fn check(now_ms: u64, texts: &str, action: BackupAction, deletable_then: &str) {
        let existing = backups(texts);
        let plan = SCHEDULE.plan(ages(now_ms, &existing), &RetentionClock::resume(now_ms), true, &existing);
        assert_eq!(plan.action, action);
        assert_eq!(deletable(&existing, &plan.delete).join(" "), deletable_then);
    }

    #[test]
    fn a_full_backup_is_followed_by_increments() {
        let increment = |base: &str| BackupAction::Increment(base.to_owned());
        check(100, "", BackupAction::Full, "");
        check(105, "100", BackupAction::Nothing, "");
        check(110, "100", increment("100"), "");
        check(125, "100 110<100", increment("110"), "");
        check(199, "100 110<100 195<110", BackupAction::Nothing, "");
        check(200, "100 110<100 195<110", BackupAction::Full, "");
        // The old chain got one more increment, which reaches over the new full backup.
        check(215, "100 110<100 200 202<110", increment("200"), "");
        // An increment without its base is of no use.
        check(215, "210<110", BackupAction::Full, "");
        let old = backups("100");
        assert_eq!(
            SCHEDULE.plan(ages(900, &old), &RetentionClock::default(), false, &old).action,
            BackupAction::Nothing
        );
    }

    #[test]
    fn a_backup_goes_when_nothing_kept_needs_it() {
        // The chain reaches into the retention period.
        check(700, "100 150<100 250<150 690", BackupAction::Increment("690".to_owned()), "");
        check(751, "100 150<100 250<150 690v", BackupAction::Increment("690".to_owned()), "250 150 100");
        // The newest verified chain stays, and the newest one.
        check(9_000, "100 150<100v 200 250<200", BackupAction::Full, "");
        check(9_000, "050 100 150<100v 180<150 200 250<200", BackupAction::Full, "180 050");
        let all: Vec<String> = ["100", "150"].map(str::to_owned).to_vec();
        assert_eq!(deletable(&backups("100 150<100v"), &all), Vec::<String>::new());
        let mut existing = backups("100v 200 300v 400v");
        existing[0].revision = 9;
        let all: Vec<String> = existing.iter().map(|backup| backup.id.clone()).collect();
        assert_eq!(deletable(&existing, &all).join(" "), "400 300 200", "the clock was set back before the newest");
        let all: Vec<String> = ["100", "150"].map(str::to_owned).to_vec();
        // A base alone is never deleted.
        assert_eq!(deletable(&backups("100 150<100 200v"), &all[..1]), Vec::<String>::new());
        assert_eq!(deletable(&backups("100 150<100 200v"), &["unknown".to_owned()]), Vec::<String>::new());
    }

    #[test]
    fn no_plugin_has_backups_taken_all_the_time() {
        let plan =
            BackupPlan { action: BackupAction::Full, delete: Vec::new(), next_call_in_ms: 0, reason: String::new() };
        let action = |now_ms| plan.clone().clamp(ages(now_ms, &backups("100")), now_ms).action;
        assert_eq!(
            [99, 59_999, 60_000].map(action),
            [BackupAction::Nothing, BackupAction::Nothing, BackupAction::Full]
        );
    }

    #[test]
    fn each_part_that_is_held_back_has_a_reason() {
        let existing = backups("100 150<100 200v");
        let held_back = |now_ms, action, delete: &str| {
            let delete = delete.split_whitespace().map(str::to_owned).collect();
            let plan = BackupPlan { action, delete, next_call_in_ms: 0, reason: String::new() };
            let held_back = plan.held_back(ages(now_ms, &existing), &RetentionClock::default(), &existing, now_ms);
            held_back.iter().map(|held_back| held_back.part).collect::<Vec<_>>()
        };
        let increment = |base: &str| BackupAction::Increment(base.to_owned());
        assert_eq!(held_back(70_000, increment("200"), "100 150 150"), []);
        assert_eq!(held_back(70_000, increment("150"), "100 200"), [PlanPart::Increment, PlanPart::Deletion(2)]);
        assert_eq!(held_back(300, BackupAction::Full, "150 999"), [PlanPart::Backup, PlanPart::Deletion(1)]);
    }

    #[test]
    fn intervals_and_order_do_not_follow_a_wrong_clock() {
        let (mut existing, mut age) = (backups("1000000 9000000"), BackupAge::default());
        age.track(existing.first(), 50, 1_000_300, None);
        // The clock is set ahead, and back.
        for clock_ms in [9_000_000, 5] {
            age.track(existing.first(), 60, clock_ms, Some(50));
            assert_eq!(age.at(70), 320);
        }
        // Another member took this one since the last listing, whatever its clock said.
        age.track(existing.last(), 80, 99_000_000, Some(60));
        assert_eq!(age.at(90), 30);
        age.track(None, 90, 0, Some(80));
        assert_eq!(age.at(90), u64::MAX);
        existing[0].index = 1;
        assert_eq!(tip(&existing), existing.first());
    }

    #[test]
    fn a_clock_that_jumps_deletes_nothing() {
        const DAY_MS: u64 = 86_400_000;
        let schedule =
            BuiltinBackupSchedule { full_interval_ms: DAY_MS, increment_interval_ms: 600_000, keep_ms: 5 * DAY_MS };
        let days: Vec<String> = (100..=106).map(|day| format!("{:011}", day * DAY_MS)).collect();
        let existing = backups(&days.join(" "));
        let now_ms = 106 * DAY_MS - 3_600_000;
        let mut retention = RetentionClock::default();
        let mut look = |monotonic_ms, clock_ms| {
            retention.advance(monotonic_ms, clock_ms, schedule.keep_ms, &existing);
            let by_plugin = usize::from(!retention.is_distrusted());
            (schedule.plan(ages(clock_ms, &existing), &retention, true, &existing).delete.len(), by_plugin)
        };
        // The process has just started, so its clock is not trusted yet.
        assert_eq!(look(0, now_ms), (0, 0));
        assert_eq!(look(DAY_MS / 2, now_ms + DAY_MS / 2), (1, 1));
        let now_ms = now_ms + DAY_MS;
        assert_eq!(look(DAY_MS, now_ms), (2, 1));
        // Ahead by years for some seconds, and behind.
        assert_eq!([look(DAY_MS + 1_000, 9 * now_ms), look(DAY_MS + 7_000, 9 * now_ms)], [(2, 0), (2, 0)]);
        assert_eq!([look(DAY_MS + 8_000, now_ms + 8_000), look(DAY_MS + 9_000, 5)], [(2, 1), (0, 1)]);
        // A clock that stays ahead is trusted in the end.
        assert_eq!([2, 3, 4].map(|day| look(day * DAY_MS, 9 * now_ms)), [(0, 0), (0, 1), (2, 1)]);
        // The jump does not age recent backups.
        let mut retention = RetentionClock::default();
        for (monotonic_ms, clock_ms) in [(0, 106 * DAY_MS), (1_000, 116 * DAY_MS), (7_000, 116 * DAY_MS)] {
            retention.advance(monotonic_ms, clock_ms, schedule.keep_ms, &existing[6..]);
        }
        assert_eq!(retention.time_ms, 106 * DAY_MS + 14_000);
    }

    #[test]
    fn a_month_of_increments_is_planned_quickly() {
        let backup = |number: u64| ExistingBackup {
            id: format!("{number:09}"),
            base: number.checked_sub(1).map(|base| format!("{base:09}")),
            revision: 1,
            index: 0,
            branch: 0,
            taken_ms: number,
            bytes: 1,
            is_verified: false,
        };
        // A quadratic step would make this take minutes.
        let existing: Vec<ExistingBackup> = (0..BACKUPS_MAX as u64).map(backup).collect();
        assert_eq!(tip(&existing), existing.last());
        assert_eq!(chain(&existing, &existing[BACKUPS_MAX - 1].id).unwrap().len(), BACKUPS_MAX);
        assert_eq!(deletable(&existing, &[existing[0].id.clone()]), Vec::<String>::new());
        // The number of backups per retention period is bounded, however short the intervals are.
        let schedule =
            BuiltinBackupSchedule { full_interval_ms: 5_000_000, increment_interval_ms: 1, keep_ms: 10_000_000 };
        let action =
            |now_ms, existing| schedule.plan(ages(now_ms, existing), &RetentionClock::default(), true, existing).action;
        assert_eq!(action(50_298, &existing), BackupAction::Nothing);
        assert_ne!(action(50_299, &existing), BackupAction::Nothing);
        assert_ne!(action(50_298, &existing[..BACKUPS_MAX - 1]), BackupAction::Nothing);
    }

    #[test]
    fn a_chain_leads_back_to_its_full_backup() {
        let existing = backups("100 150<100 170<150 200<999 300<300");
        let ids = |id| chain(&existing, id).map(|chain| chain.iter().map(|backup| backup.taken_ms).collect::<Vec<_>>());
        assert_eq!(ids("170"), Some(vec![100, 150, 170]));
        assert_eq!([ids("200"), ids("300"), ids("400")], [None, None, None]);
    }
}
