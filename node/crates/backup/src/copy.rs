//! Copies backups from one target to another, byte for byte. It needs no secret key and no member.
//!
//! ```text
//!   list both --> plan --> for each object: read, check, write, read back --> plan again
//!             --> read back the chain that stays --> delete --> report what a restore reaches
//! ```
//!
//! An *object* is a backup, a marker or a tail segment. Its *original* is in the source, and its *copy* is at the
//! destination. A *run* is one pass through the steps above. To *read back* a copy is to download it and check it.
//!
//! The two listings are all the state that a copy needs, so a run may be killed at any time. The source is only read. A
//! backup that vanishes from it stays at the destination until the copy's own retention deletes it, see [`plan`].

mod place;
mod plan;
mod reach;
mod run;
#[cfg(test)]
mod tests;
mod transfer;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use kuorum_base::clock::{Stopwatch, date, unix_ms};
use kuorum_base::command::Command;
use kuorum_policy::backup_id::{BackupId, BackupKind};

pub use self::place::CopyLocation;
use self::place::LockError;
use self::run::Run;
pub use self::transfer::OnCall;
use self::transfer::{READING, READING_BACK, Transfer};
use crate::history::segments::SegmentId;
use crate::target::{ListedObject, PAGE_OBJECTS, TargetError};

/// How long a finding is remembered. After that, a corrupt backup is read and reported again.
const FINDINGS_INTERVAL: Duration = Duration::from_hours(1);
/// The age of a source's newest backup that is worth a warning: the default interval of full backups, and two hours.
const NEWEST_AGE_MS_MAX: u64 = 26 * 3_600_000;

/// The options of a copy.
#[derive(Clone, Copy, Debug)]
pub struct CopySettings {
    /// The retention at the destination. With `None`, no backup is deleted.
    pub keep_ms: Option<u64>,
    /// True if the tail segments are copied too.
    pub copies_tail: bool,
}

/// The outcome of one run.
#[derive(Default, Debug)]
pub struct CopyReport {
    pub copied: Vec<CopiedBackup>,
    /// The ids of the expired backups that were deleted at the destination.
    pub deleted: Vec<String>,
    pub copied_segments: usize,
    pub removed_segments: usize,
    /// The number of expired backups that stay until the source has a new one.
    pub held: usize,
    /// The last point that a restore of the destination reaches, in the branches of the source.
    pub newest: Option<NewestCopy>,
    /// The backups and tail segments that are corrupt or missing, and that neither side can replace. Another attempt
    /// would not help.
    pub faults: Vec<String>,
    /// All other reasons why a backup did not reach the destination. Another attempt may help.
    pub failures: Vec<String>,
    pub warnings: Vec<String>,
    /// The number of pages that the longer listing has in an object store.
    pub pages: u32,
}

/// A backup that a run has copied and read back.
#[derive(Debug)]
pub struct CopiedBackup {
    pub id: String,
    pub bytes: u64,
}

/// The revision and the time at which a backup or a tail segment ends.
#[derive(Clone, Copy, Debug)]
pub struct NewestCopy {
    pub revision: i64,
    pub taken_ms: u64,
}

/// The facts that a process remembers between runs, so that it repeats no download and no message. The listings bound
/// their number. Objects are named by their ids.
#[derive(Default)]
struct Findings {
    /// The source's objects that were reported as corrupt, incomplete or missing.
    faulty_originals: BTreeSet<String>,
    /// The source's objects that the current run could not read.
    unreadable_originals: BTreeSet<String>,
    /// The destination's objects that were found corrupt, and are not replaced yet.
    corrupt_copies: BTreeSet<String>,
    /// The copies that were read back intact before a deletion, which the destination then refused.
    intact_copies: BTreeSet<String>,
    /// A copy that may not have been read back.
    unchecked_copy: Option<String>,
    /// All other findings that were reported.
    reported: BTreeSet<Notice>,
    has_warned_of_age: bool,
}

/// A finding that each later run would report again.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Notice {
    /// The destination is ahead of the source in this branch.
    DestinationAhead(u64),
    /// The copy with this id differs from its original.
    Difference(String),
    /// A tail segment is lost after the object with this id.
    Hole(String),
    /// The destination has lost the backup with this id.
    Loss(String),
    /// The marker with this id says that a cluster has moved to another target.
    Move(String),
}

/// The reason why a run can't use the source or the destination.
#[derive(Debug)]
enum RunError {
    ListSource(TargetError),
    EmptySource,
    Lock(LockError),
    ListDestination(TargetError),
    /// The destination had backups after the last run, and has none now.
    EmptiedDestination,
}

/// Copies the backups of one source to one destination, in one run or in many.
pub struct Copier<'a> {
    source: CopyLocation<'a>,
    destination: CopyLocation<'a>,
    settings: CopySettings,
    findings: Findings,
    findings_since: Stopwatch,
    /// The ids of the backups at the destination after the last run. `None` before the first listing.
    known_backups: Option<BTreeSet<String>>,
}

impl<'a> Copier<'a> {
    /// Makes a copier. It opens nothing until its first run.
    pub fn new(source: CopyLocation<'a>, destination: CopyLocation<'a>, settings: CopySettings) -> Self {
        Self {
            source,
            destination,
            settings,
            findings: Findings::default(),
            findings_since: Stopwatch::start(),
            known_backups: None,
        }
    }

    /// Brings the destination up to date, and blocks until that is done. The report has all failures.
    pub fn run(&mut self, on_call: OnCall<'_>) -> CopyReport {
        if self.findings_since.elapsed() >= FINDINGS_INTERVAL {
            self.findings.faulty_originals.clear();
            self.findings.reported.clear();
            self.findings.has_warned_of_age = false;
            self.findings_since = Stopwatch::start();
        }
        self.findings.unreadable_originals.clear();

        let mut report = CopyReport { pages: 1, ..CopyReport::default() };
        if let Err(error) = self.try_run(on_call, &mut report) {
            report.failures.push(error.to_string());
        }
        report
    }

    /// Lists both sides, and does one run. An error means that the run could not begin. Later failures are in `report`.
    fn try_run(&mut self, on_call: OnCall<'_>, report: &mut CopyReport) -> Result<(), RunError> {
        if !on_call(READING) {
            return Ok(());
        }
        let source = self.source.open_source().map_err(RunError::ListSource)?;
        let newest = newest_object(&source.objects).ok_or(RunError::EmptySource)?;

        let is_stale = unix_ms().saturating_sub(newest.taken_ms) > NEWEST_AGE_MS_MAX;
        if is_stale && !self.findings.has_warned_of_age {
            self.findings.has_warned_of_age = true;
            let taken = date::text(newest.taken_ms);
            report.warnings.push(format!("the source has no backup since {taken}: check `{}`", Command::Status));
        }

        if !on_call(READING_BACK) {
            return Ok(());
        }
        let _lock = self.destination.lock().map_err(RunError::Lock)?;
        let destination = self.destination.open_destination().map_err(RunError::ListDestination)?;

        let longer_listing = source.objects.len().max(destination.objects.len());
        report.pages = u32::try_from(longer_listing.div_ceil(PAGE_OBJECTS)).unwrap_or(u32::MAX);

        match &self.known_backups {
            Some(known) => {
                let listed = complete_backup_ids(&destination.objects);
                report.warnings.extend(check_losses(known, &listed)?);
            }
            // An earlier process may have been killed before it read its last copy back.
            None => self.findings.unchecked_copy = possibly_unchecked_copy(&destination.objects),
        }

        let transfer = Transfer { on_call, new: BTreeSet::new() };
        let mut run =
            Run { source, destination, settings: self.settings, transfer, findings: &mut self.findings, report };
        // The report has the reason for an early end.
        run.execute().ok();
        run.report_destination();

        self.known_backups = Some(complete_backup_ids(&run.destination.objects));
        Ok(())
    }
}

impl Findings {
    /// Returns true if this object of the source was already reported as faulty or unreadable.
    fn has_reported_original(&self, id: &str) -> bool {
        self.faulty_originals.contains(id) || self.unreadable_originals.contains(id)
    }
}

impl fmt::Display for RunError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ListSource(error) => write!(f, "the source can't be listed: {error}"),
            Self::EmptySource => {
                f.write_str("the source has no backup: check its path or URL, and that its disk is mounted")
            }
            Self::Lock(error) => write!(f, "{error}"),
            Self::ListDestination(error) => write!(f, "the destination can't be listed: {error}"),
            Self::EmptiedDestination => f.write_str(
                "the destination has lost all its backups since the last run, so nothing is copied: mount its disk. \
                 If you emptied it on purpose, restart this command",
            ),
        }
    }
}

/// Returns true if `id` names a full or an incremental backup, and not a marker or a tail segment.
fn is_backup(id: &str) -> bool {
    BackupId::parse(id).is_some_and(|name| name.kind != BackupKind::Marker)
}

/// Returns the ids of the complete backups in a listing.
fn complete_backup_ids(objects: &[ListedObject]) -> BTreeSet<String> {
    let complete = objects.iter().filter(|object| object.is_complete && is_backup(&object.meta.id));
    complete.map(|object| object.meta.id.clone()).collect()
}

/// Returns the end of the newest complete backup or tail segment in a sorted listing, or `None` if it has neither.
fn newest_object(objects: &[ListedObject]) -> Option<NewestCopy> {
    for object in objects.iter().rev().filter(|object| object.is_complete) {
        let revision = object.meta.revision;
        if let Some(backup) = BackupId::parse(&object.meta.id)
            && backup.kind != BackupKind::Marker
        {
            return Some(NewestCopy { revision, taken_ms: backup.taken_ms });
        }
        if let Some(segment) = SegmentId::parse(&object.meta.id) {
            return Some(NewestCopy { revision, taken_ms: segment.taken_ms });
        }
    }
    None
}

/// Returns the id of the destination's newest backup, unless the listing shows that it was read back.
fn possibly_unchecked_copy(destination: &[ListedObject]) -> Option<String> {
    let newest = complete_backup_ids(destination).pop_last()?;

    // A marker is copied only after its backup was read back.
    let has_marker = destination.iter().any(|object| object.meta.base.as_ref() == Some(&newest));
    if has_marker { None } else { Some(newest) }
}

/// Compares the destination's backups after the last run with those that it lists now. Returns a warning if some are
/// lost, and an error if all are.
fn check_losses(known: &BTreeSet<String>, listed: &BTreeSet<String>) -> Result<Option<String>, RunError> {
    let lost: Vec<&String> = known.difference(listed).collect();
    let Some(first) = lost.first() else { return Ok(None) };

    // The destination's disk may be unmounted, and a copy would fill the disk below the mount point.
    if listed.is_empty() {
        return Err(RunError::EmptiedDestination);
    }

    Ok(Some(format!(
        "backups at the destination are missing or incomplete since the last run ({} in all, such as {first}): check \
         what else deletes files there",
        lost.len()
    )))
}
