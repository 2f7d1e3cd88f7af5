//! Object Lock for chains of backups. A base is locked at least as long as everything that builds on it.
//!
//! A full backup is locked for a good day longer than `days`, and each increment takes over the lock of its base. Only when that
//! is less than `days` ahead is the whole chain extended, oldest first. So an interruption leaves the rule intact.
//!
//! The plugin's own dates lie on a grid. Such a date shows that all bases of the backup are locked as long. Other dates, such as
//! those of a bucket's default retention, promise nothing. The grid also gives an interrupted extension the same date again, so
//! that it can go on where it stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kuorum_plugin_sdk::{Failure, host::log};

use crate::{
    answer::Answer,
    bucket::{Bucket, Call, Headers},
    config::{Lock, Mode},
    confirm,
    listing::Listed,
    moment::Moment,
    name::{self, Kind},
};

pub(crate) const MODE_HEADER: &str = "x-amz-object-lock-mode";
pub(crate) const UNTIL_HEADER: &str = "x-amz-object-lock-retain-until-date";
const HOUR_SECONDS: i64 = 3600;
/// The least time by which a new lock exceeds `days`: the default interval of full backups, and an hour for delays.
const SLACK_SECONDS: i64 = 25 * HOUR_SECONDS;
const GRID_SECONDS: i64 = 6 * HOUR_SECONDS;
/// Requests that extend locks in one call of the plugin. The host allows 10,000, and retries count.
const CALL_REQUESTS_MAX: usize = 8_000;
/// The time for those requests. The host allows 300 seconds.
const CALL_SECONDS_MAX: i64 = 200;
/// The pause before an unfinished extension goes on.
const RESUME_AFTER: Duration = Duration::from_secs(1);

/// The lock of one object.
#[derive(Clone, Copy)]
pub(crate) struct Retention {
    pub(crate) mode: Mode,
    pub(crate) until: Moment,
}

/// The lock for a new object, and the bases that must get it first.
pub(crate) struct ChainLock {
    pub(crate) retention: Retention,
    /// Their keys, the oldest last.
    pending: Vec<String>,
}

/// The requests that one call has sent to extend locks.
#[derive(Default)]
struct Effort {
    requests: usize,
    began: Option<Moment>,
    seconds: i64,
}

impl Retention {
    /// The lock in the response to a HEAD, unless it has ended.
    pub(crate) fn of(object: &Answer) -> Option<Self> {
        let until = object.header(UNTIL_HEADER).and_then(Moment::of_list)?;
        let is_compliance = object.header(MODE_HEADER) == Some(Mode::Compliance.as_str());
        let mode = if is_compliance { Mode::Compliance } else { Mode::Governance };
        object.now().is_some_and(|now| now < until).then_some(Self { mode, until })
    }

    pub(crate) fn headers(self) -> Headers {
        vec![(MODE_HEADER.into(), self.mode.as_str().into()), (UNTIL_HEADER.into(), self.until.text())]
    }

    /// Whether the object and all its bases are locked until `moment`.
    fn holds_chain(self, moment: Moment) -> bool {
        self.until >= moment && self.until.0 % GRID_SECONDS == 0
    }
}

impl ChainLock {
    /// Chooses the lock for a new blob. `None` if it gets none.
    pub(crate) fn plan(bucket: &Bucket, name: &str, now: Moment) -> Result<Option<Self>, Failure> {
        let Some(Lock { mode, days }) = bucket.0.lock else { return Ok(None) };
        let needed = now.plus_days(days);
        let until = Moment((needed.0 + SLACK_SECONDS) / GRID_SECONDS * GRID_SECONDS + GRID_SECONDS);
        let alone = |retention| Self { retention, pending: Vec::new() };
        let Some(base) = name::base(name) else { return Ok(Some(alone(Retention { mode, until }))) };
        let found = match bucket.objects(&format!("{base}@"))?.blobs.last() {
            Some((base, _)) => retention(bucket, &bucket.key(base))?,
            None => None,
        };
        // After `days` was lowered, the base is locked for longer than a new object may be.
        let inherited = found.map(|found| Retention { until: found.until.min(until), ..found });
        if name::kind(name) == Kind::Marker {
            // A marker is useless without its base, and no reason to keep that. Servers refuse a date that has just passed.
            return Ok(inherited.filter(|lock| lock.until.0 > now.0 + HOUR_SECONDS).map(alone));
        }
        // Servers refuse to change the mode of a lock.
        if found.is_some_and(|found| found.mode != mode) {
            log::warn("the new lock mode applies from the next full backup on", &[("mode", mode.as_str())]);
        }
        if found.is_some_and(|found| found.holds_chain(needed)) {
            return Ok(inherited.map(alone));
        }
        let retention = Retention { mode: found.map_or(mode, |found| found.mode), until };
        Ok(Some(Self { retention, pending: pending_bases(bucket, base, until)? }))
    }

    /// Extends the locks of as many bases as one call of the plugin can.
    pub(crate) fn advance(&mut self, bucket: &Bucket) -> Result<(), Failure> {
        let mut effort = Effort::default();
        while let Some(key) = self.pending.last().filter(|_| !effort.is_spent()) {
            let is_first = effort.requests == 0;
            extend(bucket, key, self.retention, &mut effort)?;
            // A server that ignores one extension ignores all.
            if is_first {
                confirm::reported_lock(bucket, key)?.require_until(key, self.retention.until)?;
            }
            self.pending.pop();
        }
        Ok(())
    }

    /// Extends the locks of the remaining bases, or fails. The next backup then goes on from there.
    pub(crate) fn finish(&mut self, bucket: &Bucket) -> Result<(), Failure> {
        self.advance(bucket)?;
        if self.pending.is_empty() {
            return Ok(());
        }
        let why = format!(
            "the locks of {} earlier backups are still to be extended; the next attempt goes on, or take a full backup",
            self.pending.len()
        );
        Err(Failure::transient(why, RESUME_AFTER))
    }
}

impl Effort {
    fn is_spent(&self) -> bool {
        self.requests >= CALL_REQUESTS_MAX || self.seconds >= CALL_SECONDS_MAX
    }

    fn note(&mut self, answer: Option<&Answer>) {
        self.requests += 1;
        if let Some(now) = answer.and_then(Answer::now) {
            self.seconds = now.0 - self.began.get_or_insert(now).0;
        }
    }
}

/// The keys of a backup and its bases, newest first, without those that are known to be locked until `until`.
fn pending_bases(bucket: &Bucket, id: &str, until: Moment) -> Result<Vec<String>, Failure> {
    let Listed { blobs, folders, .. } = bucket.objects("")?;
    let mut names: BTreeMap<&str, &str> = blobs.iter().map(|(name, _)| (name::id(name), name.as_str())).collect();
    let (mut chain, mut next) = (Vec::new(), Some(id));
    // Each backup is taken once, even if the names form a cycle.
    while let Some(found) = next.and_then(|id| names.remove(id)) {
        chain.push(bucket.key(found));
        next = name::base(found);
    }
    if let Some(id) = next.filter(|id| folders.contains(*id)) {
        chain.extend(copied_bases(bucket, &folders, id)?);
    }
    // A backup that holds its chain vouches for all older ones, so a binary search finds where an extension has stopped.
    let (mut least, mut count) = (0, chain.len());
    while least < count {
        let middle = least.midpoint(count);
        match retention(bucket, &chain[middle])? {
            Some(found) if found.holds_chain(until) => count = middle,
            Some(_) | None => least = middle + 1,
        }
    }
    chain.truncate(count);
    Ok(chain)
}

/// The keys of a backup in a copied directory and of its bases, newest first. A folder's name tells no base, so these
/// are all backups since the last full one.
fn copied_bases(mut bucket: &Bucket, folders: &BTreeSet<String>, id: &str) -> Result<Vec<String>, Failure> {
    let mut chain = BTreeSet::new();
    for folder in folders.range(..=id.to_owned()).rev().filter(|folder| !folder.contains(name::PIECE_MARK)) {
        chain.insert(folder.clone());
        if name::is_id_of_full(folder) {
            break;
        }
    }
    let files = kuorum_plugin_folders::files_in(&mut bucket, &chain)?;
    Ok(files.iter().rev().map(|file| bucket.key(&file.key)).collect())
}

fn retention(bucket: &Bucket, key: &str) -> Result<Option<Retention>, Failure> {
    Ok(bucket.head(key)?.as_ref().and_then(Retention::of))
}

/// Locks an object until the wanted date or longer.
fn extend(bucket: &Bucket, key: &str, wanted: Retention, effort: &mut Effort) -> Result<(), Failure> {
    let refusal = match put_retention(bucket, key, wanted, effort) {
        Err(refusal @ Failure::Permanent(_)) => refusal,
        outcome => return outcome,
    };
    // Servers refuse to shorten a lock, and to change its mode.
    let object = bucket.head(key)?;
    effort.note(object.as_ref());
    match object.as_ref().and_then(Retention::of) {
        Some(found) if found.until >= wanted.until => Ok(()),
        Some(Retention { mode, .. }) if mode != wanted.mode => {
            put_retention(bucket, key, Retention { mode, ..wanted }, effort)
        }
        Some(_) | None => Err(refusal),
    }
}

fn put_retention(bucket: &Bucket, key: &str, retention: Retention, effort: &mut Effort) -> Result<(), Failure> {
    let (mode, until) = (retention.mode.as_str(), retention.until.text());
    let body = format!("<Retention><Mode>{mode}</Mode><RetainUntilDate>{until}</RetainUntilDate></Retention>");
    let body = body.as_bytes();
    let call = Call { headers: bucket.checksum(body), body, ..Call::new("PUT", key, "?retention") };
    let answer = bucket.ask(&call, Answer::accepted);
    effort.note(answer.as_ref().ok());
    answer.map(drop)
}
