//! The copy of the past keys in a scratch directory, where no compaction reaches them.
//!
//! A copy of the live history may become the only one at any time. So it outlasts a plan, and a restore that is
//! left half done. A later run reads it only if the history is compacted.

use std::fs;

use anyhow::{Result, bail};
use kuorum_base::progress::Progress;
use kuorum_client::output;
use kuorum_client::scratch_dir::{KEPT_DAYS_MAX, ScratchDir};
use kuorum_client::units::time_text;

use super::Restore;
use super::flags::Subject;
use crate::changes::{Change, ChangeSorter};
use crate::cluster::Fields;
use crate::kubernetes;
use crate::show::pair_bytes;
use crate::source::{self, Source};
use crate::spool::{Spool, SpoolWriter};

const FILE: &str = "keys";
const CHANGES: &str = "changes";
/// The file with [`PastCopy::planned_at`]. Earlier releases did not write it.
const PLANNED_AT: &str = "planned-at";
/// The file that says which restore has kept the copy. A restore of the same keys to another prefix may read it too.
const OWNER: &str = "restore";

pub(super) struct PastCopy {
    pub(super) keys: Spool,
    /// For `--through`: the keys that the span has changed.
    pub(super) changes: Option<Spool<Change>>,
    pub(super) warnings: Vec<String>,
    /// The revision of the plan for which the copy was made. Later deletes are not in `changes`.
    pub(super) planned_at: i64,
    dir: ScratchDir,
    /// Names the cluster, the revision and the keys. `None` for a copy that is not of the history, and is never kept.
    label: Option<String>,
    /// The copy that an earlier run has kept, if this run has read its own.
    earlier: Option<ScratchDir>,
    /// Whether an earlier run had kept a copy, for writes that this one makes too.
    is_continued: bool,
    /// True with `--work-dir`, and for the copy of another restore.
    is_always_kept: bool,
}

/// How a run has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Ending {
    Finished,
    /// The restore is finished, but some keys have other values, or were left out as terminating.
    Conflicts,
    /// Every write was refused.
    Refused,
    Stopped,
}

/// Whether a copy of the history outlasts its run. `is_readable` says that the history is known to still have the keys.
fn is_needed(ending: Ending, is_continued: bool, is_readable: impl FnOnce() -> bool) -> bool {
    match ending {
        Ending::Finished => false,
        Ending::Conflicts => !is_readable(),
        Ending::Refused => is_continued || !is_readable(),
        Ending::Stopped => true,
    }
}

impl PastCopy {
    /// `sorter` is there for a span, and may have read backups.
    pub(super) fn make(restore: &Restore<'_>, source: &Source<'_>, sorter: Option<ChangeSorter>) -> Result<Self> {
        let keys = match &restore.subject {
            Subject::Keys { from, .. } => format!("{from:?}"),
            Subject::Objects(scope) => format!("{scope:?}"),
        };
        let span = restore.arguments.span().filter(|_| sorter.is_some());
        let keys = span.map_or_else(|| keys.clone(), |span| format!("{keys}, {span:?}"));
        // The number is that of the file format.
        let label = format!("keys 1, cluster {:x}, revision {}, {keys}", restore.cluster.id(), source.revision());
        let parent = restore.arguments.work_dir();
        let is_always_kept = restore.arguments.past.work_dir.is_some();
        let earlier = ScratchDir::kept(&parent, &label);
        let dir = ScratchDir::within(&parent)?;
        let label = (source.origin().is_none() && restore.journal.is_none()).then_some(label);
        let identity = |mode| restore.arguments.identity(&restore.subject, mode);
        let mode = restore.arguments.mode();
        let is_covered = |dir: &ScratchDir| {
            let owner = fs::read_to_string(dir.0.join(OWNER)).unwrap_or_default();
            mode.with_lesser().any(|mode| identity(mode) == owner)
        };
        let is_continued = earlier.as_ref().is_some_and(is_covered);
        let open = |dir: &ScratchDir| -> Result<_> {
            Ok((Spool::open(dir.0.join(FILE))?, span.map(|_| Spool::open(dir.0.join(CHANGES))).transpose()?))
        };
        let read = match sorter {
            Some(sorter) => read_changes(restore, sorter, &dir),
            None => read(restore, source, SpoolWriter::create(dir.0.join(FILE))?).map(|_| Vec::new()),
        };
        match (read, earlier) {
            (Ok(warnings), earlier) => {
                let planned_at = restore.planned_at;
                fs::write(dir.0.join(PLANNED_AT), planned_at.to_string())?;
                let (keys, changes) = open(&dir)?;
                fs::write(dir.0.join(OWNER), identity(mode))?;
                let earlier = earlier.filter(|_| is_continued || is_always_kept);
                let mut copy =
                    Self { keys, changes, warnings, planned_at, dir, label, earlier, is_continued, is_always_kept };
                if is_always_kept {
                    copy.keep()?;
                    copy.say_kept();
                }
                Ok(copy)
            }
            (Err(error), Some(dir)) if source::is_too_old(&error) => {
                let planned_at = fs::read_to_string(dir.0.join(PLANNED_AT)).ok().and_then(|text| text.parse().ok());
                let planned_at = planned_at.unwrap_or(source.revision());
                // A cluster that was founded again has the same id.
                if planned_at > restore.cluster.revision()? {
                    return Err(error);
                }
                let age = fs::metadata(dir.0.join(FILE))?.modified()?.elapsed().unwrap_or_default();
                output::say(&format!(
                    "The history is compacted. Reading the copy in {}, which was made {} ago.",
                    dir.0.display(),
                    time_text(age.as_secs().max(1))
                ));
                let (keys, changes) = open(&dir)?;
                let is_always_kept = is_always_kept || !is_continued;
                Ok(Self {
                    keys,
                    changes,
                    warnings: Vec::new(),
                    planned_at,
                    dir,
                    label,
                    earlier: None,
                    is_continued,
                    is_always_kept,
                })
            }
            (Err(error), _) => Err(error),
        }
    }

    /// Lets a copy of the history outlast the command, in place of an earlier one.
    pub(super) fn keep(&mut self) -> Result<()> {
        let Some(label) = &self.label else { return Ok(()) };
        self.dir.keep(label)?;
        self.earlier.take().into_iter().for_each(|mut earlier| earlier.discard());
        Ok(())
    }

    /// Ends a command that has only made a plan. Returns what the user should know of the copy.
    pub(super) fn keep_for_plan(&mut self, may_be_compacted: bool) -> Result<Option<String>> {
        if self.label.is_none() || self.is_always_kept {
            return Ok(None);
        }
        if !may_be_compacted {
            let text = "Nothing compacts this history so far. If that may change before --yes, add --work-dir, which \
                        keeps a copy.";
            return Ok(Some(text.to_owned()));
        }
        self.keep()?;
        Ok(Some(format!(
            "A compaction may take these keys, so a copy stays in {} until they are restored, for up to \
             {KEPT_DAYS_MAX} days.",
            self.dir.root().display()
        )))
    }

    /// Removes the copy, unless a later run may need it.
    pub(super) fn release(mut self, ending: Ending, is_readable: impl FnOnce() -> bool) {
        if self.is_always_kept {
            return;
        }
        if self.label.is_some() && is_needed(ending, self.is_continued, is_readable) {
            return self.say_kept();
        }
        self.dir.discard();
        if matches!(ending, Ending::Finished | Ending::Conflicts) {
            self.earlier.iter_mut().for_each(ScratchDir::discard);
        }
    }

    fn say_kept(&self) {
        if self.label.is_some() {
            let dir = self.dir.0.display();
            output::say(&format!(
                "A copy of the past keys stays in {dir} for up to {KEPT_DAYS_MAX} days. A later restore reads it if \
                 the history is compacted."
            ));
        }
    }
}

/// Returns the warnings.
fn read_changes(restore: &Restore<'_>, mut sorter: ChangeSorter, dir: &ScratchDir) -> Result<Vec<String>> {
    sorter.read_live(restore.cluster, restore.planned_at)?;
    let (mut keys, mut changes) = (SpoolWriter::create(dir.0.join(FILE))?, SpoolWriter::create(dir.0.join(CHANGES))?);
    let warnings = sorter.finish(&mut keys, &mut changes)?;
    keys.finish()?;
    match (changes.finish()?.is_empty(), &restore.subject, restore.arguments.span()) {
        (true, Subject::Keys { from, .. }, Some(span)) => {
            let log = restore.invocation.line.log_of(from);
            bail!("none of these keys is among {}. To see their changes: {log}", span.text())
        }
        (_, _, _) => Ok(warnings),
    }
}

fn read(restore: &Restore<'_>, source: &Source<'_>, mut copy: SpoolWriter) -> Result<Spool> {
    let from = match &restore.subject {
        _ if restore.journal.is_some() => return copy.finish(),
        Subject::Keys { from, .. } => from,
        Subject::Objects(scope) => {
            kubernetes::check_point_in_time(source, scope, restore.cluster, &restore.invocation.line)?;
            kubernetes::copy(source, scope, &mut copy)?;
            return copy.finish();
        }
    };
    let mut progress = Progress::new("reading the past keys", 0);
    for kv in source.scan(from.range(), Fields::All) {
        let kv = kv?;
        progress.add(pair_bytes(&kv));
        copy.push(&kv)?;
    }
    let copy = copy.finish()?;
    if copy.is_empty() && !restore.arguments.delete_new {
        let log = restore.invocation.line.log_of(from);
        bail!("{}. To see when keys were deleted: {log}", from.none_at(source.revision()));
    }
    Ok(copy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_removed_only_if_all_is_restored_or_the_history_has_it_and_nothing_is_half_done() {
        for ending in [Ending::Finished, Ending::Conflicts, Ending::Refused, Ending::Stopped] {
            for (is_continued, is_readable) in [(false, false), (false, true), (true, false), (true, true)] {
                let is_half_done = ending == Ending::Stopped || (ending == Ending::Refused && is_continued);
                let may_go = ending == Ending::Finished || (is_readable && !is_half_done);
                assert_eq!(is_needed(ending, is_continued, || is_readable), !may_go);
            }
        }
    }
}
