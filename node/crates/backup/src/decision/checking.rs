//! Decides when a member checks the newest chain. A check reads the whole chain.
//!
//! The member that takes the backups checks a chain in a directory after each backup. From a server it downloads a
//! chain when it begins, and once more in the middle of its life. Retention reads each increment back once. So each
//! byte is downloaded at most twice.
//!
//! Besides, the chain is read once a day, whatever else happens. The [markers](crate::marker) show all members when it
//! was last read. The other members take turns if that member does not read it.

use kuorum_base::backoff;

const HOUR_MS: u64 = 3_600_000;
/// The interval of the daily read. The turns of the other members still end within a day.
pub(crate) const DAILY_MS: u64 = 22 * HOUR_MS;
/// The time that each member gets for the daily read, before the next one begins.
const TURN_MS: u64 = HOUR_MS / 3;
const TURNS_MAX: u64 = 5;
/// A day's downloads for further checks. They let the first backups of a new, small store be verified at once.
pub(crate) const ALLOWANCE_BYTES: u64 = 256 << 10;
/// Checks take at most one part in this many of the time.
const TIME_DIVISOR: u64 = 10;
/// The longest pause after a check. Its duration includes any time in which the process was suspended.
const PAUSE_MS_MAX: u64 = 6 * HOUR_MS;
/// The backoff after the first failure, and its bound while a retry downloads little.
const RETRY_MS: u64 = 10_000;
const CHEAP_RETRY_MS_MAX: u64 = 600_000;
/// After this time, failed downloads no longer count as transient.
const UNREADABLE_MS_MAX: u64 = HOUR_MS;

/// The facts that the decisions need, as one member sees them. Times are monotonic.
#[derive(Clone, Copy)]
pub(crate) struct Situation {
    pub(crate) now_ms: u64,
    /// 0 for the member that has taken the newest backup. The others follow.
    pub(crate) turn: u64,
    pub(crate) is_directory: bool,
    pub(crate) full_interval_ms: u64,
    pub(crate) full_age_ms: u64,
    /// True if the rest of [`ALLOWANCE_BYTES`] covers the chain.
    pub(crate) fits_allowance: bool,
    pub(crate) last_read: Option<LastRead>,
    /// True if this member has its store's hash for the newest backup, or can still compute it.
    pub(crate) can_compare: bool,
    pub(crate) paused_until_ms: u64,
    pub(crate) failure: Option<Failure>,
}

/// The last time that any member has read the chain.
#[derive(Clone, Copy)]
pub(crate) struct LastRead {
    pub(crate) age_ms: u64,
    pub(crate) extent: Extent,
}

/// The part of today's chain that a read has covered.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Extent {
    FullBackup,
    SomeIncrements,
    All,
}

/// This member's checks in a row that have failed in the same way, without a proof of corruption.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Failure {
    pub(crate) cause: Cause,
    count: u32,
    first_ms: u64,
    last_ms: u64,
}

/// The reason why a check failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Cause {
    /// The target fails to return an object.
    Download,
    /// The disk has no space for the test restore.
    NoSpace,
    /// The test restore did not run to its end.
    Restore,
    /// The test restore has found a fault, although all checksums are right. This machine may be the cause.
    Mismatch,
    /// Nobody knows the key or the SHA-256 of an encrypted object.
    KeyMissing,
}

impl Failure {
    /// Counts a check that failed at `now_ms`. It continues the series `last` only if it has the same cause.
    pub(crate) fn after(last: Option<Self>, cause: Cause, now_ms: u64) -> Self {
        match last {
            Some(last) if last.cause == cause => Self { count: last.count.saturating_add(1), last_ms: now_ms, ..last },
            Some(_) | None => Self { cause, count: 1, first_ms: now_ms, last_ms: now_ms },
        }
    }

    /// Returns true if a test restore found a mismatch twice in a row. The fault is then in the backups.
    pub(crate) fn proves_corruption(self) -> bool {
        self.cause == Cause::Mismatch && self.count > 1
    }

    /// Returns true if downloads of the chain have failed for so long that the failure is not transient.
    pub(crate) fn is_unreadable(self) -> bool {
        self.cause == Cause::Download && self.last_ms - self.first_ms >= UNREADABLE_MS_MAX
    }

    /// Returns true if a full backup is due because the chain can't be checked. That makes at most one a day. The
    /// chain may be intact, so it gets its last increment, and stays.
    pub(crate) fn calls_for_full(self, full_age_ms: u64) -> bool {
        let is_uncheckable = self.cause == Cause::KeyMissing || self.is_unreadable();
        is_uncheckable && full_age_ms >= DAILY_MS
    }
}

impl Situation {
    /// Returns true if this member should check the newest chain now.
    pub(crate) fn is_due(&self) -> bool {
        if let Some(failure) = self.failure
            && failure.cause == Cause::Download
        {
            return self.has_backed_off(failure);
        }
        if self.is_daily_read_due() {
            return true;
        }

        // All further checks are meant to compare a new backup with the store.
        if !self.can_compare || self.now_ms < self.paused_until_ms {
            return false;
        }
        if let Some(failure) = self.failure {
            return self.has_backed_off(failure);
        }

        let took_newest_backup = self.turn == 0;
        if !took_newest_backup {
            return false;
        }
        let Some(LastRead { age_ms, extent }) = self.last_read else { return true };
        let is_cheap_to_read = self.is_directory || self.fits_allowance;
        match extent {
            Extent::All => false,
            Extent::SomeIncrements => is_cheap_to_read,
            Extent::FullBackup => is_cheap_to_read || age_ms >= self.full_interval_ms / 2,
        }
    }

    /// Returns true if no member has read the chain for about a day, and this member's turn to read it has come.
    pub(crate) fn is_daily_read_due(&self) -> bool {
        let unread_ms = self.last_read.map_or(self.full_age_ms, |read| read.age_ms);
        let turn_delay_ms = self.turn.min(TURNS_MAX) * TURN_MS;
        unread_ms >= DAILY_MS + turn_delay_ms
    }

    /// Returns true if the backoff after the last failed check is over, so that the check may be retried.
    fn has_backed_off(&self, failure: Failure) -> bool {
        let repeats = (failure.count - 1).min(16);
        let backoff_ms = match failure.cause {
            Cause::KeyMissing => DAILY_MS,
            // Each attempt downloads the whole chain.
            Cause::Restore if !self.is_directory => backoff::doubled_ms(RETRY_MS, 2 * repeats, DAILY_MS),
            Cause::Download | Cause::NoSpace | Cause::Restore | Cause::Mismatch => {
                backoff::doubled_ms(RETRY_MS, repeats, CHEAP_RETRY_MS_MAX)
            }
        };
        self.now_ms - failure.last_ms >= backoff_ms
    }
}

/// Returns the pause after a check that took `took_ms`. It limits the share of the time that checks take.
pub(crate) fn pause_ms(took_ms: u64) -> u64 {
    (took_ms * (TIME_DIVISOR - 1)).min(PAUSE_MS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 24 * HOUR_MS;
    const WRITER: Situation = Situation {
        now_ms: 0,
        turn: 0,
        is_directory: false,
        full_interval_ms: DAY_MS,
        full_age_ms: 0,
        fits_allowance: false,
        last_read: None,
        can_compare: true,
        paused_until_ms: 0,
        failure: None,
    };

    /// The hours of the checks in two days. `extent` says what a read at an hour covers later on.
    fn hours(situation: Situation, extent: fn(u64) -> Extent) -> Vec<u64> {
        let mut hours = Vec::new();
        for hour in 0..48 {
            let last_read =
                hours.last().map(|last| LastRead { age_ms: (hour - last) * HOUR_MS, extent: extent(*last) });
            if (Situation { full_age_ms: hour * HOUR_MS, last_read, ..situation }).is_due() {
                hours.push(hour);
            }
        }
        hours
    }

    #[test]
    fn a_chain_is_downloaded_twice_and_then_daily() {
        let growing = |hour| if hour == 0 { Extent::FullBackup } else { Extent::SomeIncrements };
        assert_eq!(hours(WRITER, growing), [0, 12, 34]);
        assert_eq!(hours(WRITER, |_| Extent::All), [0, 22, 44]);
        assert_eq!(hours(Situation { is_directory: true, ..WRITER }, growing).len(), 48);
    }

    #[test]
    fn every_member_would_read_within_a_day() {
        let other = |turn| Situation { turn, can_compare: false, paused_until_ms: u64::MAX, ..WRITER };
        assert_eq!([0, 1, 99].map(|turn| hours(other(turn), |_| Extent::All)[0]), [22, 23, 24]);
    }

    #[test]
    fn a_suspension_during_a_verification_does_not_stop_verifications_for_days() {
        assert_eq!([60_000, DAY_MS].map(pause_ms), [540_000, 6 * HOUR_MS]);
    }

    #[test]
    fn only_a_repeated_mismatch_proves_corruption() {
        let twice = |cause, ms| Failure::after(Some(Failure::after(None, cause, 0)), cause, ms);
        let causes = [Cause::Download, Cause::NoSpace, Cause::Restore, Cause::KeyMissing, Cause::Mismatch];
        assert_eq!(causes.map(|cause| twice(cause, DAY_MS).proves_corruption()), [false, false, false, false, true]);
        assert!(!Failure::after(Some(twice(Cause::Restore, 1)), Cause::Mismatch, 2).proves_corruption());

        assert_eq!(causes.map(|cause| twice(cause, HOUR_MS).calls_for_full(DAY_MS)), [true, false, false, true, false]);
        assert!(causes.iter().all(|cause| !twice(*cause, HOUR_MS).calls_for_full(DAILY_MS - 1)));
        assert!(!twice(Cause::Download, HOUR_MS - 1).calls_for_full(DAY_MS));
    }

    #[test]
    fn a_restore_that_is_always_killed_is_repeated_ever_more_rarely() {
        let mut failure = Failure::after(None, Cause::Restore, 0);
        for now_ms in (0..DAY_MS).step_by(10_000) {
            if (Situation { now_ms, failure: Some(failure), ..WRITER }).is_due() {
                failure = Failure::after(Some(failure), Cause::Restore, now_ms);
            }
        }
        assert_eq!(failure.count, 8);
    }
}
