//! Copies backups from one target to another, byte for byte. It needs no secret key and no member.
//!
//! ```text
//!   list both --> plan --> for each object: read, check, write, read back --> plan again
//!             --> read back the chain that stays --> delete --> report what a restore reaches
//! ```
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
use std::time::Duration;

use kuorum_base::clock::{Stopwatch, date, unix_ms};
use kuorum_policy::backup_id::BackupId;

pub use self::place::CopyLocation;
use self::run::{Run, is_backup};
pub use self::transfer::OnCall;
use self::transfer::{READING, READING_BACK, Transfer};
use crate::tail::segments::SegmentId;
use crate::target::{ListedObject, PAGE_OBJECTS};

/// How long a finding is good for. Then a corrupt backup is read and reported again.
const FINDINGS_INTERVAL: Duration = Duration::from_hours(1);
/// The age of a source's newest backup that is worth a warning: the default interval of full backups, and two hours.
const NEWEST_AGE_MS_MAX: u64 = 26 * 3_600_000;

#[derive(Clone, Copy, Debug)]
pub struct CopySettings {
    /// The retention at the destination. With `None`, no backup is deleted.
    pub keep_ms: Option<u64>,
    pub copies_tail: bool,
}

/// The outcome of one run.
#[derive(Default, Debug)]
pub struct CopyReport {
    pub copied: Vec<CopiedBackup>,
    pub deleted: Vec<String>,
    pub copied_segments: usize,
    pub removed_segments: usize,
    /// Expired backups that stay until the source has a new one.
    pub held: usize,
    /// The last point that a restore of the destination reaches, in the branches of the source.
    pub newest: Option<NewestCopy>,
    /// The backups and pieces that are corrupt or missing, and that neither side can replace. Another attempt would not
    /// help.
    pub faults: Vec<String>,
    /// All else that has kept a backup from the destination.
    pub failures: Vec<String>,
    pub warnings: Vec<String>,
    /// The pages that the longer listing has in an object store.
    pub pages: u32,
}

#[derive(Debug)]
pub struct CopiedBackup {
    pub id: String,
    pub bytes: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct NewestCopy {
    pub revision: i64,
    pub taken_ms: u64,
}

/// The knowledge that saves later runs of one process from repeating themselves. The listings bound its size.
#[derive(Default)]
struct Findings {
    /// The source's objects that were reported as corrupt or missing.
    corrupt: BTreeSet<String>,
    /// Those that this run could not read.
    unreadable: BTreeSet<String>,
    /// The destination's objects that were found corrupt, and are not replaced yet.
    bad_copies: BTreeSet<String>,
    /// All else that was reported.
    told: BTreeSet<Notice>,
    /// The copies that were read back for a deletion that the destination then refused.
    sound: BTreeSet<String>,
    /// A copy that may not have been read back.
    unverified: Option<String>,
    has_warned_of_age: bool,
}

/// A finding that later runs would repeat. A lead is named by its branch, the others by an id.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Notice {
    Lead(u64),
    /// A copy that is not like its original.
    Difference(String),
    Hole(String),
    Loss(String),
    Move(String),
}

pub struct Copier<'a> {
    source: CopyLocation<'a>,
    destination: CopyLocation<'a>,
    settings: CopySettings,
    findings: Findings,
    findings_since: Stopwatch,
    /// The backups at the destination after the last run. `None` before the first listing.
    known: Option<BTreeSet<String>>,
}

impl<'a> Copier<'a> {
    pub fn new(source: CopyLocation<'a>, destination: CopyLocation<'a>, settings: CopySettings) -> Self {
        let (findings, findings_since) = (Findings::default(), Stopwatch::start());
        Self { source, destination, settings, findings, findings_since, known: None }
    }

    /// Brings the destination up to date. Blocks.
    pub fn run(&mut self, on_call: OnCall<'_>) -> CopyReport {
        if self.findings_since.elapsed() >= FINDINGS_INTERVAL {
            self.findings.corrupt.clear();
            self.findings.told.clear();
            (self.findings.has_warned_of_age, self.findings_since) = (false, Stopwatch::start());
        }
        self.findings.unreadable.clear();
        let mut report = CopyReport { pages: 1, ..CopyReport::default() };
        if let Err(failure) = self.try_run(on_call, &mut report) {
            report.failures.push(failure);
        }
        report
    }

    fn try_run(&mut self, on_call: OnCall<'_>, report: &mut CopyReport) -> Result<(), String> {
        if !on_call(READING) {
            return Ok(());
        }
        let source = self.source.open_source().map_err(|error| format!("the source can't be listed: {error}"))?;
        let newest =
            newest(&source.objects).ok_or("the source has no backup: check its name, and that it is mounted")?;
        if unix_ms().saturating_sub(newest.taken_ms) > NEWEST_AGE_MS_MAX && !self.findings.has_warned_of_age {
            self.findings.has_warned_of_age = true;
            let taken = date::text(newest.taken_ms);
            report.warnings.push(format!("the source has no backup since {taken}: check `kuorum status`"));
        }
        if !on_call(READING_BACK) {
            return Ok(());
        }
        let _lock = self.destination.lock()?;
        let destination = self.destination.open_destination();
        let destination = destination.map_err(|error| format!("the destination can't be listed: {error}"))?;
        let pages = source.objects.len().max(destination.objects.len()).div_ceil(PAGE_OBJECTS);
        report.pages = u32::try_from(pages).unwrap_or(u32::MAX);
        match &self.known {
            Some(known) => report.warnings.extend(check_losses(known, &backups(&destination.objects))?),
            // An earlier process may have been killed before it read its last copy back.
            None => self.findings.unverified = last_copied(&destination.objects),
        }
        let transfer = Transfer { on_call, new: BTreeSet::new() };
        let mut run =
            Run { source, destination, settings: self.settings, transfer, findings: &mut self.findings, report };
        // The report has the reason for an early end.
        run.execute().ok();
        run.report_destination();
        self.known = Some(backups(&run.destination.objects));
        Ok(())
    }
}

fn backups(objects: &[ListedObject]) -> BTreeSet<String> {
    let complete = objects.iter().filter(|object| object.is_complete && is_backup(&object.meta.id));
    complete.map(|object| object.meta.id.clone()).collect()
}

fn newest(objects: &[ListedObject]) -> Option<NewestCopy> {
    objects.iter().rev().filter(|object| object.is_complete).find_map(|object| {
        let id = &object.meta.id;
        let of_backup = BackupId::parse(id).filter(|_| is_backup(id)).map(|name| name.taken_ms);
        let taken_ms = of_backup.or_else(|| Some(SegmentId::parse(id)?.taken_ms))?;
        Some(NewestCopy { revision: object.meta.revision, taken_ms })
    })
}

/// The newest backup, unless its marker has followed. That is copied only after the backup was read back.
fn last_copied(objects: &[ListedObject]) -> Option<String> {
    let is_base = |id: &String| objects.iter().any(|object| object.meta.base.as_ref() == Some(id));
    backups(objects).pop_last().filter(|id| !is_base(id))
}

/// Returns a warning if the destination has lost backups since the last run. If all are gone, its disk may be
/// unmounted, and a copy would fill the disk below.
fn check_losses(known: &BTreeSet<String>, listed: &BTreeSet<String>) -> Result<Option<String>, String> {
    let lost: Vec<&String> = known.difference(listed).collect();
    let Some(first) = lost.first() else { return Ok(None) };
    if listed.is_empty() {
        return Err(
            "the destination has lost all its backups: mount it, or start this command again to refill it".into()
        );
    }
    Ok(Some(format!(
        "something else has deleted or damaged {} backups at the destination, such as {first}",
        lost.len()
    )))
}
