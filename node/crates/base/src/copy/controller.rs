//! Decides how long copies rest. Nothing here reads a clock.
//!
//! The controller compares the clients' requests while copies work with those while they rest. The difference is the
//! harm. So it needs no idea of a normal rate or fsync time, and it ignores load that the copies do not cause.
//!
//! ```text
//!   clients lose 40% of their rate while copies work  ->  copies work 25% of the time  ->  clients lose 10%
//! ```
//!
//! A wait for the network harms nobody, and so earns no rest.

use std::time::Duration;

use super::CopyKind;

/// The share of their requests that clients may lose.
const LOSS_MAX: f64 = 0.1;
/// The time that copies may add to the mean wait for the WAL, in seconds.
const WAL_WAIT_MAX: f64 = 0.003;
/// The bounds of the time in which copies work. The rest above the upper one is what they are compared with.
const SHARE_MIN: f64 = 0.1;
const SHARE_MAX: f64 = 0.95;
/// Copies keep the process below this share of its CPU quota. At the quota, the kernel stops all its threads.
const QUOTA_SHARE: f64 = 0.8;
/// The share of a small quota that copies get however busy the process is. [`SHARE_MIN`] of a core could be all of it.
const QUOTA_SHARE_MIN: f64 = 0.2;
/// A shorter rest would measure the aftermath of the work.
const REST_MIN: Duration = Duration::from_millis(30);
/// No peer and no target takes a rest of this length for a timeout.
const REST_MAX: Duration = Duration::from_secs(1);
/// The weight of a measurement falls to 1/e in this many seconds.
const MEMORY_SECONDS: f64 = 3.0;
/// A transfer ends before clients have written this much. The leader's WAL must retain all that, and holds 8 GiB at
/// most. Small entries take more there than in the store.
const TRANSFER_WAL_BYTES_MAX: u64 = 4 << 30;
/// The bounds of what clients may write while a scan rests. The spool of backups holds 1 GiB at least.
const SCAN_WRITTEN_BYTES_MIN: u64 = 128 << 20;
const SCAN_WRITTEN_BYTES_MAX: u64 = 1 << 30;

/// The measurements of a stretch of work, or of a rest.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Span {
    pub(super) seconds: f64,
    /// Calls of clients, and entries in the WAL. A follower may see only the latter.
    pub(super) requests: f64,
    /// The time that a new entry would have waited for the running WAL write, integrated over the span.
    pub(super) wal_wait: f64,
    /// The CPU time of the process and its child.
    pub(super) cpu_seconds: f64,
}

pub(super) struct Controller {
    /// The CPU quota in cores.
    pub(super) quota: Option<f64>,
    /// The weighted sums of recent spans.
    working: Span,
    resting: Span,
    owed: Duration,
}

/// The minimum rate of a copy that has come this far: it rests only until clients have written these bytes during it.
pub(super) fn written_bytes_max(kind: CopyKind, done_bytes: u64, total_bytes: u64) -> u64 {
    let beaten = done_bytes - done_bytes / 5;
    let in_time = u128::from(TRANSFER_WAL_BYTES_MAX) * u128::from(done_bytes) / u128::from(total_bytes.max(1));
    if matches!(kind, CopyKind::Transfer(_)) { beaten.min(in_time.try_into().unwrap_or(u64::MAX)) } else { beaten }
}

/// The same for a scan of the store that precedes a copy. With it, clients write less than the store's size meanwhile.
pub(super) fn written_bytes_max_in_scan(store_bytes: u64) -> u64 {
    (store_bytes / 5).clamp(SCAN_WRITTEN_BYTES_MIN, SCAN_WRITTEN_BYTES_MAX)
}

impl Controller {
    pub(super) fn new(quota: Option<f64>) -> Self {
        Self { quota, working: Span::default(), resting: Span::default(), owed: Duration::ZERO }
    }

    /// Takes a stretch of work. Returns the rest that follows it, which is usually none.
    pub(super) fn worked(&mut self, span: Span) -> Duration {
        self.age(span.seconds);
        self.working.add(span);
        let rest_at = |share: f64| span.seconds * (1.0 - share) / share;
        self.owed = (self.owed + Duration::from_secs_f64(rest_at(self.share()))).min(REST_MAX);
        let for_clients = if self.owed >= REST_MIN { self.owed } else { Duration::ZERO };
        let above_quota = self.quota.map_or(0.0, |quota| span.cpu_seconds / (quota * QUOTA_SHARE) - span.seconds);
        let share_min = self.quota.map_or(SHARE_MIN, |quota| SHARE_MIN.min(quota * QUOTA_SHARE_MIN));
        let for_quota = Duration::from_secs_f64(above_quota.clamp(0.0, rest_at(share_min)));
        let rest = for_clients.max(for_quota).min(REST_MAX);
        self.owed = self.owed.saturating_sub(rest);
        rest
    }

    pub(super) fn rested(&mut self, span: Span) {
        self.age(span.seconds);
        // Once the load has dropped, what is left of its many requests would outweigh the few new ones for long.
        let expected = self.resting.requests * span.seconds / self.resting.seconds;
        if span.requests + 2.0 * expected.sqrt() < expected / 2.0 {
            self.age(MEMORY_SECONDS);
        }
        self.resting.add(span);
    }

    /// Takes a time without copies. It shows that there are clients, but may be long past, so it counts as a short
    /// rest.
    pub(super) fn idled(&mut self, mut span: Span) {
        self.age(span.seconds);
        span.scale((REST_MIN.as_secs_f64() / span.seconds).min(1.0));
        self.resting.add(span);
    }

    #[cfg(test)]
    pub(super) fn has_rested(&self) -> bool {
        self.resting.seconds > 0.0
    }

    fn age(&mut self, seconds: f64) {
        let weight = (-seconds / MEMORY_SECONDS).exp();
        self.working.scale(weight);
        self.resting.scale(weight);
    }

    /// The share of the time in which copies may work.
    fn share(&self) -> f64 {
        let Self { working, resting, .. } = self;
        if working.requests + resting.requests < 1.0 {
            return 1.0;
        }
        if resting.seconds < f64::EPSILON || working.seconds < f64::EPSILON {
            return SHARE_MAX;
        }
        // Two standard deviations less, so that a few requests more by chance are no harm.
        let undisturbed = (resting.requests - 2.0 * resting.requests.sqrt()) / resting.seconds;
        let loss = if undisturbed > 0.0 { 1.0 - working.requests / working.seconds / undisturbed } else { 0.0 };
        let wal_wait = working.wal_wait / working.seconds - resting.wal_wait / resting.seconds;
        let harm = (loss / LOSS_MAX).max(wal_wait / WAL_WAIT_MAX).max(1.0);
        harm.recip().clamp(SHARE_MIN, SHARE_MAX)
    }
}

impl Span {
    fn add(&mut self, other: Self) {
        self.seconds += other.seconds;
        self.requests += other.requests;
        self.wal_wait += other.wal_wait;
    }

    fn scale(&mut self, weight: f64) {
        self.seconds *= weight;
        self.requests *= weight;
        self.wal_wait *= weight;
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    /// A machine with one copy, which takes a core.
    #[derive(Clone, Copy)]
    struct Model {
        /// Requests in a second of rest, and in one of work.
        rest_rate: f64,
        work_rate: f64,
        /// The mean wait for the WAL, likewise.
        rest_wait: f64,
        work_wait: f64,
        /// The wait for the network after each 10 ms of work.
        network_seconds: f64,
        quota: Option<f64>,
    }

    const IDLE: Model =
        Model { rest_rate: 0.0, work_rate: 0.0, rest_wait: 0.0, work_wait: 0.0, network_seconds: 0.0, quota: None };
    const SATURATED: Model = Model { rest_rate: 20_000.0, work_rate: 10_000.0, ..IDLE };

    struct Outcome {
        /// The share of the time without a rest, and of the requests that were served.
        share: f64,
        served: f64,
    }

    /// Runs each model for 20 seconds, with requests that arrive at random. Returns the outcome of the last.
    fn simulate(models: &[Model], seed: u64) -> Outcome {
        let (mut random, mut controller) = (StdRng::seed_from_u64(seed), Controller::new(models[0].quota));
        let mut arrivals = |mean: f64| (0..100).map(|_| (mean / 100.0 + random.random::<f64>()).floor()).sum::<f64>();
        controller.idled(Span { seconds: 1.0, requests: models[0].rest_rate, ..Span::default() });
        let outcome = |model: &Model| {
            let (mut seconds, mut worked, mut requests) = (0.0, 0.0, 0.0);
            while seconds < 20.0 {
                let work = Span {
                    seconds: 0.01 + model.network_seconds,
                    requests: arrivals(model.work_rate * 0.01 + model.rest_rate * model.network_seconds),
                    wal_wait: model.work_wait * 0.01 + model.rest_wait * model.network_seconds,
                    cpu_seconds: 0.01,
                };
                let rest = controller.worked(work).as_secs_f64();
                let during = arrivals(model.rest_rate * rest);
                let wal_wait = model.rest_wait * rest;
                controller.rested(Span { seconds: rest, requests: during, wal_wait, cpu_seconds: 0.0 });
                seconds += work.seconds + rest;
                worked += work.seconds;
                requests += work.requests + during;
            }
            Outcome { share: worked / seconds, served: requests / (model.rest_rate * seconds) }
        };
        models.iter().map(outcome).fold(None, |_, last| Some(last)).unwrap()
    }

    #[track_caller]
    fn check(models: &[Model], shares: std::ops::RangeInclusive<f64>) {
        for seed in 0..5 {
            let Outcome { share, served } = simulate(models, seed);
            assert!(shares.contains(&share), "seed {seed}: the copy works {share} of the time");
            assert!(served.is_nan() || served > 0.84, "seed {seed}: {served} of the requests are served");
        }
    }

    #[test]
    fn a_copy_that_harms_nobody_hardly_rests() {
        check(&[IDLE], 1.0..=1.0);
        for rate in [20.0, 100.0, 20_000.0] {
            check(&[Model { rest_rate: rate, work_rate: rate, ..IDLE }], 0.9..=1.0);
        }
        let slow_disk = Model { rest_rate: 100.0, work_rate: 100.0, rest_wait: 0.05, work_wait: 0.05, ..IDLE };
        check(&[slow_disk], 0.9..=1.0);
    }

    #[test]
    fn a_copy_backs_off_for_clients_and_comes_back() {
        check(&[SATURATED], 0.18..=0.3);
        check(&[IDLE, SATURATED], 0.18..=0.33);
        check(&[Model { work_rate: 0.0, ..SATURATED }], 0.09..=0.15);
        check(&[SATURATED, Model { rest_rate: 100.0, work_rate: 100.0, ..IDLE }], 0.85..=1.0);
        check(&[SATURATED, IDLE], 0.85..=1.0);
    }

    #[test]
    fn a_copy_backs_off_while_it_stalls_the_wal() {
        check(&[Model { rest_rate: 100.0, work_rate: 100.0, work_wait: 0.015, ..IDLE }], 0.18..=0.25);
    }

    #[test]
    fn a_wait_for_the_network_is_no_work() {
        check(&[Model { network_seconds: 0.08, ..SATURATED }], 0.9..=1.0);
        check(&[Model { network_seconds: 0.08, quota: Some(0.5), ..IDLE }], 1.0..=1.0);
    }

    #[test]
    fn a_copy_stays_below_the_cpu_quota() {
        check(&[Model { quota: Some(0.5), ..IDLE }], 0.39..=0.41);
        check(&[Model { quota: Some(2.0), ..IDLE }], 1.0..=1.0);
        check(&[Model { quota: Some(0.1), ..IDLE }], 0.075..=0.085);
        check(&[Model { quota: Some(0.01), ..IDLE }], 0.009..=0.01);
    }

    #[test]
    fn the_minimum_rate_beats_the_writes_and_ends_a_transfer_before_the_wal_is_full() {
        assert_eq!([0, 500].map(|done| written_bytes_max(CopyKind::FullBackup, done, 100 << 30)), [0, 400]);
        assert_eq!(written_bytes_max(CopyKind::Transfer(1), 500, 1 << 20), 400);
        assert_eq!(written_bytes_max(CopyKind::Transfer(1), 100 << 30, 100 << 30), TRANSFER_WAL_BYTES_MAX);
        assert_eq!([0, 1_000 << 20, 1 << 40].map(written_bytes_max_in_scan), [128 << 20, 200 << 20, 1 << 30]);
    }
}
