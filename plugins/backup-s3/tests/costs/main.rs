//! Counts the requests of each operation, and checks the locks that they leave.

mod bucket;
mod deleted;

use std::{cell::RefCell, rc::Rc};

use backup_s3::S3;
use bucket::{Bucket, DAY, HOUR, Lock};
use kuorum_plugin_sdk::{
    Failure,
    backup_target::{BackupTarget, Meta},
    testing,
};

const PIECE: &str = "20261219T182000123Z-r4711-tail-9f3a01bc";
const MARKER: &str = "20261220T000000000Z-r1-proof";
/// The host's limits for one call of a plugin.
const CALL_REQUESTS_MAX: usize = 10_000;
const CALL_SECONDS_MAX: i64 = 300;

/// The plugin, and a bucket with one chain.
struct Chain {
    s3: S3,
    bucket: Rc<RefCell<Bucket>>,
    /// The days of `lock`.
    days: Option<i64>,
    length: usize,
}

impl Chain {
    fn new(bucket: Bucket, days: Option<i64>) -> Self {
        Self { s3: plugin(days, "governance"), bucket: bucket.serve(), days, length: 0 }
    }

    fn configure(&mut self, days: Option<i64>, mode: &str) {
        (self.s3, self.days) = (plugin(days, mode), days);
        let bucket = self.bucket.take();
        let now_ms = bucket.now_ms;
        self.bucket = bucket.serve();
        self.bucket.borrow_mut().now_ms = now_ms;
    }

    fn wait(&self, seconds: i64) {
        self.bucket.borrow_mut().now_ms += seconds * 1000;
    }

    /// Makes one call of the plugin, within the host's limits.
    fn call<T>(&mut self, call: impl FnOnce(&mut S3) -> T) -> T {
        let (requests, began) = (self.bucket.borrow().requests.len(), self.bucket.borrow().now());
        let outcome = call(&mut self.s3);
        let bucket = self.bucket.borrow();
        assert!(bucket.requests.len() - requests < CALL_REQUESTS_MAX && bucket.now() - began < CALL_SECONDS_MAX);
        outcome
    }

    /// Uploads chunks of 256 KiB, or one byte. Returns the requests.
    fn upload(&mut self, meta: Meta, chunks: usize) -> Result<Vec<&'static str>, Failure> {
        self.bucket.borrow_mut().requests.clear();
        let mut upload = self.call(|s3| s3.begin(meta))?;
        let chunk = vec![0; if chunks == 1 { 1 } else { 256 << 10 }];
        for at in 0..chunks {
            self.s3.write(&mut upload, (at * chunk.len()) as u64, &chunk)?;
        }
        self.call(|s3| s3.finish(upload, &[0; 32]))?;
        Ok(self.bucket.borrow().requests.clone())
    }

    fn piece(&mut self, chunks: usize) -> Vec<&'static str> {
        let meta = Meta { id: PIECE.into(), format: "kuorum-tail-1".into(), ..Meta::default() };
        self.upload(meta, chunks).expect("all is answered")
    }

    fn remove(&mut self, id: &str) -> Result<Vec<&'static str>, Failure> {
        self.bucket.borrow_mut().requests.clear();
        self.s3.remove(id).map(|()| self.bucket.borrow().requests.clone())
    }

    /// Shows the plugin whether it can delete versions.
    fn remove_first_piece(&mut self) {
        self.piece(1);
        self.remove(PIECE).expect("all is answered");
    }

    /// Adds a backup, and checks how long it is locked.
    fn try_back_up(&mut self) -> Result<Vec<&'static str>, Failure> {
        let (began, base) = (self.bucket.borrow().now(), self.length.checked_sub(1).map(id));
        let requests = self.upload(Meta { id: id(self.length), base, ..Meta::default() }, 1)?;
        if let Some(days) = self.days {
            let left = self.lock(self.length).expect("a lock").until - began;
            assert!((days * DAY..=(days + 2) * DAY).contains(&left), "{left} seconds");
        }
        self.length += 1;
        Ok(requests)
    }

    fn back_up(&mut self) -> Vec<&'static str> {
        self.try_back_up().expect("all is answered")
    }

    /// Adds backups with a pause before each.
    fn grow(&mut self, count: usize, pause_seconds: i64) {
        for _ in 0..count {
            self.wait(pause_seconds);
            self.back_up();
        }
    }

    fn lock(&self, number: usize) -> Option<Lock> {
        self.bucket.borrow().objects[&name(number)].clone()
    }

    /// Checks that no backup is locked for longer than its base.
    fn check_bases(&self) {
        let dates: Vec<_> = (0..self.length).map(|number| self.lock(number).map(|lock| lock.until)).collect();
        assert!(dates.iter().rev().is_sorted(), "{dates:?}");
    }
}

fn plugin(days: Option<i64>, mode: &str) -> S3 {
    let lock = days.map(|days| format!(r#", "lock": {{"mode": "{mode}", "days": {days}}}"#)).unwrap_or_default();
    testing::plugin(&format!(r#"{{"bucket": "backups", "part_mib": 5{lock}}}"#))
}

fn versioned() -> Bucket {
    Bucket { is_versioned: true, ..Bucket::default() }
}

fn id(number: usize) -> String {
    format!("20261219T{number:09}Z-r1-{}", if number == 0 { "full" } else { "increment" })
}

fn name(number: usize) -> String {
    format!("{}@0@0@0@@{}", id(number), number.checked_sub(1).map(id).unwrap_or_default())
}

fn extensions(requests: &[&str]) -> usize {
    requests.iter().filter(|kind| **kind == "RETENTION").count()
}

#[test]
fn requests_are_the_same_after_ten_and_after_ten_thousand_backups() {
    for (bucket, days, increment, removal) in [
        (Bucket::default(), None, &["LIST", "UPLOADS", "PUT"][..], &["LIST", "DELETE"][..]),
        (versioned(), Some(7), &["LIST", "UPLOADS", "LIST", "HEAD", "PUT", "HEAD"], &["LIST", "HEAD", "DELETE"]),
    ] {
        let mut chain = Chain::new(bucket, days);
        assert_eq!(chain.back_up(), ["LIST", "UPLOADS", "PUT", "HEAD"][..3 + days.iter().len()]);
        chain.remove_first_piece();
        for length in [10, 10_000] {
            chain.grow(length - chain.length, 8);
            assert_eq!(chain.back_up(), increment, "after {length}");
            assert_eq!(chain.piece(1), ["PUT"], "after {length}");
            assert_eq!(chain.remove(PIECE).as_deref(), Ok(removal), "after {length}");
        }
        chain.check_bases();
    }
}

#[test]
fn a_listed_piece_is_removed_without_another_listing() {
    let mut chain = Chain::new(Bucket::default(), None);
    chain.remove_first_piece();
    chain.piece(1);
    assert_eq!(chain.s3.list_objects().map(|objects| objects.len()), Ok(1));
    assert_eq!((chain.remove(PIECE), chain.remove(PIECE)), (Ok(vec!["DELETE"]), Ok(vec!["LIST", "LIST"])));
}

#[test]
fn a_piece_that_is_larger_than_a_part_is_one_request() {
    assert_eq!(Chain::new(Bucket::default(), None).piece(63), ["PUT"]);
}

#[test]
fn a_removed_piece_is_gone_or_hidden_if_the_bucket_locks_it() {
    for days in [None, Some(7)] {
        for default_retention_days in [None, Some(1)] {
            let mut chain = Chain::new(Bucket { default_retention_days, ..versioned() }, days);
            chain.piece(1);
            assert_eq!(chain.remove(PIECE).map(|requests| requests.len()), Ok(3 + default_retention_days.iter().len()));
            let bucket = chain.bucket.borrow();
            assert_eq!((bucket.objects.len(), bucket.hidden.len()), (0, default_retention_days.iter().len()));
        }
    }
}

#[test]
fn a_backup_is_removed_only_when_its_lock_has_ended() {
    let mut chain = Chain::new(versioned(), Some(7));
    chain.back_up();
    let why = format!("{} is locked until 2026-12-28T00:00:00Z", name(0));
    assert_eq!(chain.remove(&id(0)), Err(Failure::Permanent(why)));
    chain.wait(9 * DAY);
    assert_eq!(chain.remove(&id(0)), Ok(vec!["LIST", "HEAD", "DELETE"]));
    assert!(chain.bucket.borrow().objects.is_empty() && chain.bucket.borrow().hidden.is_empty());
}

#[test]
fn a_chain_of_one_day_is_never_extended_and_a_longer_one_once_a_day() {
    for start_hours in 0..6 {
        let mut chain = Chain::new(versioned(), Some(1));
        chain.wait(start_hours * HOUR);
        let mut extended_hours = vec![0];
        for hour in 0..7 * 24 {
            extended_hours.extend((extensions(&chain.back_up()) > 0).then_some(hour));
            chain.check_bases();
            chain.wait(HOUR);
        }
        assert!(extended_hours.len() > 5, "{extended_hours:?}");
        assert!(extended_hours.windows(2).all(|pair| pair[1] - pair[0] > 25), "{extended_hours:?}");
    }
}

#[test]
fn an_extension_that_is_interrupted_anywhere_keeps_the_order_and_goes_on() {
    for answered in 0.. {
        let mut chain = Chain::new(versioned(), Some(7));
        chain.grow(20, 60);
        chain.wait(2 * DAY);
        chain.bucket.borrow_mut().denies_from = Some(answered);
        if chain.try_back_up().is_ok() {
            return assert!(answered > 20);
        }
        chain.check_bases();
        let done = extensions(&chain.bucket.borrow().requests[..answered]);
        chain.bucket.borrow_mut().denies_from = None;
        chain.wait(60);
        assert_eq!(done + extensions(&chain.back_up()), 20, "{answered} requests were answered");
        chain.check_bases();
    }
}

#[test]
fn an_extension_that_the_server_ignores_fails_the_backup() {
    let mut chain = Chain::new(Bucket { ignores_extensions: true, ..versioned() }, Some(7));
    chain.grow(3, 60);
    chain.wait(2 * DAY);
    let failure = chain.try_back_up();
    assert!(matches!(&failure, Err(Failure::Permanent(why)) if why.contains("its lock ends at")), "{failure:?}");
    assert_eq!(chain.bucket.borrow().objects.len(), 3);
}

#[test]
fn a_long_chain_is_extended_within_the_limits_of_the_host() {
    let mut chain = Chain::new(versioned(), Some(7));
    chain.grow(8_640, 10);
    for (latency_ms, expected_failures) in [(1, 0), (40, 0), (100, 2)] {
        chain.wait(2 * DAY);
        chain.bucket.borrow_mut().latency_ms = latency_ms;
        let mut failures = 0;
        while let Err(failure) = chain.try_back_up() {
            assert!(matches!(&failure, Failure::Transient((why, _)) if why.contains("still to be")), "{failure:?}");
            failures += 1;
            assert!(failures <= expected_failures, "at {latency_ms} ms");
        }
        assert_eq!(failures, expected_failures, "at {latency_ms} ms");
        chain.check_bases();
    }
}

#[test]
fn a_chain_with_other_locks_or_none_is_extended_once() {
    // The last case is that of a release that gave the whole chain the date of its newest backup.
    for (default_retention_days, common_days) in [(None, None), (Some(8), None), (Some(30), None), (None, Some(7))] {
        let mut chain = Chain::new(Bucket { default_retention_days, ..versioned() }, None);
        chain.grow(10, 8 * HOUR);
        if let Some(days) = common_days {
            let lock = Lock { mode: "GOVERNANCE".into(), until: chain.bucket.borrow().now() + days * DAY };
            chain.bucket.borrow_mut().objects.values_mut().for_each(|known| *known = Some(lock.clone()));
        }
        chain.configure(Some(7), "governance");
        chain.wait(600);
        assert_eq!(extensions(&chain.back_up()), 10);
        let until = |number| chain.lock(number).expect("a lock").until;
        assert!((0..10).all(|number| until(number) >= until(10)), "{default_retention_days:?}");
        assert_eq!(chain.back_up().len(), 6);
    }
}

#[test]
fn changed_days_apply_at_once() {
    let mut chain = Chain::new(versioned(), Some(7));
    chain.grow(10, 60);
    for (days, pause_seconds, extended) in [(30, 60, 10), (3, 60, 0), (3, 2 * DAY, 1)] {
        chain.configure(Some(days), "governance");
        chain.wait(pause_seconds);
        assert_eq!(extensions(&chain.back_up()), extended, "{days} days");
        chain.check_bases();
    }
}

#[test]
fn a_chain_keeps_its_mode_and_says_so() {
    for (first, then) in [("governance", "compliance"), ("compliance", "governance")] {
        let mut chain = Chain::new(versioned(), None);
        chain.configure(Some(7), first);
        chain.grow(3, 60);
        chain.configure(Some(7), then);
        chain.grow(3, DAY);
        chain.check_bases();
        assert!((0..6).all(|number| chain.lock(number).expect("a lock").mode == first.to_uppercase()));
        assert!(format!("{:?}", testing::log::lines()).contains("applies from the next full backup"));
    }
}

#[test]
fn a_chain_of_mixed_modes_is_extended() {
    let mut chain = Chain::new(Bucket { default_retention_days: Some(3), ..versioned() }, None);
    chain.back_up();
    chain.bucket.borrow_mut().default_retention_days = None;
    chain.back_up();
    chain.configure(Some(7), "compliance");
    chain.grow(2, 2 * DAY);
    chain.check_bases();
    assert_eq!([0, 1].map(|number| chain.lock(number).expect("a lock").mode), ["GOVERNANCE", "COMPLIANCE"]);
}

#[test]
fn a_marker_is_locked_as_long_as_its_base_and_extends_nothing() {
    for (pause_days, is_locked) in [(0, true), (3, true), (9, false)] {
        let mut chain = Chain::new(versioned(), Some(7));
        chain.grow(3, 60);
        chain.wait(pause_days * DAY);
        let requests = chain.upload(Meta { id: MARKER.into(), base: Some(id(2)), ..Meta::default() }, 1);
        assert_eq!(requests, Ok(["LIST", "LIST", "HEAD", "PUT", "HEAD"][..4 + usize::from(is_locked)].to_vec()));
        let marker = chain.bucket.borrow_mut().objects.pop_last().expect("the marker").1;
        assert_eq!(marker, chain.lock(2).filter(|_| is_locked));
    }
}

#[test]
fn a_server_that_takes_no_version_ids_deletes_without_them() {
    let mut chain = Chain::new(Bucket { has_idle_version_ids: true, ..Bucket::default() }, None);
    chain.back_up();
    assert_eq!(chain.remove(&id(0)), Ok(vec!["LIST", "HEAD", "DELETE", "DELETE"]));
    assert!(chain.bucket.borrow().objects.is_empty());
}

#[test]
fn a_key_that_may_not_delete_versions_hides_what_has_expired() {
    let mut chain = Chain::new(Bucket { keeps_versions: true, ..versioned() }, None);
    chain.remove_first_piece();
    chain.piece(1);
    assert_eq!(chain.remove(PIECE), Ok(vec!["LIST", "DELETE"]));
    assert!(testing::log::lines().is_empty());

    chain.back_up();
    assert_eq!(chain.remove(&id(0)), Ok(vec!["LIST", "HEAD", "DELETE", "DELETE"]));
    assert_eq!(chain.s3.list_objects(), Ok(Vec::new()));
}
