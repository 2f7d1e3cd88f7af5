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
use crate::changes::{Change, ChangeSorter, Span};
use crate::cluster::Fields;
use crate::kubernetes;
use crate::show::pair_bytes;
use crate::source::{self, Source};
use crate::spool::{Spool, SpoolWriter};

/// The file with [`PastCopy::keys`].
const KEYS: &str = "keys";
/// The file with [`PastCopy::changes`].
const CHANGES: &str = "changes";
/// The file with [`PastCopy::planned_at`]. Earlier releases did not write it.
const PLANNED_AT: &str = "planned-at";
/// The file that says which restore has kept the copy. A restore of the same keys to another prefix may read it too.
const OWNER: &str = "restore";

/// The past keys that a restore writes from.
pub(super) struct PastCopy {
    pub(super) keys: Spool,
    /// For `--through`: the keys that the span has changed.
    pub(super) changes: Option<Spool<Change>>,
    pub(super) warnings: Vec<String>,
    /// The revision of the plan for which the copy was made. Later deletes are not in `changes`.
    pub(super) planned_at: i64,
    dir: ScratchDir,
    /// The text by which a later run finds this copy. `None` if the copy is not of the live history. Such a copy is
    /// never kept.
    label: Option<String>,
    /// The copy that an earlier run has kept, if this run has made a new one.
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
    /// A failure or a signal has stopped the run.
    Stopped,
}

/// Returns true if a copy of the live history must be kept after a run with this `ending`. `is_continued` says that the
/// run continued an earlier one. `is_readable` asks whether the history is known to still have the keys.
fn is_needed(ending: Ending, is_continued: bool, is_readable: impl FnOnce() -> bool) -> bool {
    match ending {
        Ending::Finished => false,
        Ending::Conflicts => !is_readable(),
        Ending::Refused => is_continued || !is_readable(),
        Ending::Stopped => true,
    }
}

impl PastCopy {
    /// Copies the past keys from the source into a new scratch directory. If the history is compacted, it falls back to
    /// the copy that an earlier run has kept.
    ///
    /// `sorter` is given for the undo of a span, and may already hold the writes that it read from backups.
    pub(super) fn make(restore: &Restore<'_>, source: &Source<'_>, sorter: Option<ChangeSorter>) -> Result<Self> {
        let arguments = restore.arguments;
        let has_changes = sorter.is_some();
        let span = if has_changes { arguments.span() } else { None };

        let label = copy_label(restore, source, span);
        let earlier = ScratchDir::kept(&arguments.work_dir(), &label);
        let dir = ScratchDir::within(&arguments.work_dir())?;
        let is_of_live_history = source.origin().is_none() && restore.journal.is_none();
        let label = if is_of_live_history { Some(label) } else { None };
        let is_continued = earlier.as_ref().is_some_and(|earlier| continues_owner_of(restore, earlier));

        let copied = match sorter {
            Some(sorter) => copy_changes(restore, sorter, &dir),
            None => copy_keys(restore, source, SpoolWriter::create(dir.0.join(KEYS))?).map(|()| Vec::new()),
        };
        let warnings = match copied {
            Ok(warnings) => warnings,
            Err(error) => {
                if source::is_too_old(&error)
                    && let Some(earlier) = earlier
                    && let Some(planned_at) = usable_plan_revision(restore, source, &earlier)?
                {
                    say_reading_kept_copy(&earlier)?;
                    let (keys, changes) = open_spools(&earlier, span)?;
                    return Ok(Self {
                        keys,
                        changes,
                        warnings: Vec::new(),
                        planned_at,
                        dir: earlier,
                        label,
                        earlier: None,
                        is_continued,
                        // The restore that owns the copy may still need it.
                        is_always_kept: arguments.past.work_dir.is_some() || !is_continued,
                    });
                }
                return Err(error);
            }
        };

        let planned_at = restore.planned_at;
        fs::write(dir.0.join(PLANNED_AT), planned_at.to_string())?;
        let (keys, changes) = open_spools(&dir, span)?;
        fs::write(dir.0.join(OWNER), arguments.identity(&restore.subject, arguments.mode()))?;

        // The copy of another restore is left alone, unless this one is sure to stay in its place.
        let is_always_kept = arguments.past.work_dir.is_some();
        let earlier = if is_continued || is_always_kept { earlier } else { None };

        let mut copy = Self { keys, changes, warnings, planned_at, dir, label, earlier, is_continued, is_always_kept };
        if is_always_kept {
            copy.keep()?;
            copy.say_kept();
        }
        Ok(copy)
    }

    /// Keeps this copy on disk after the command ends, and deletes the earlier copy that it replaces. Does nothing if
    /// the copy is not of the live history.
    pub(super) fn keep(&mut self) -> Result<()> {
        let Some(label) = &self.label else { return Ok(()) };
        self.dir.keep(label)?;

        // The earlier copy goes only after this one is kept, so that one of them always exists.
        if let Some(mut earlier) = self.earlier.take() {
            assert_ne!(earlier.root(), self.dir.root(), "a copy must not replace itself");
            earlier.discard();
        }
        Ok(())
    }

    /// Keeps the copy after a command that has only made a plan, if a compaction may remove the keys before `--yes`.
    /// Returns the note for the user, or `None` if the copy is kept always or never.
    pub(super) fn keep_for_plan(&mut self, may_be_compacted: bool) -> Result<Option<String>> {
        if self.label.is_none() || self.is_always_kept {
            return Ok(None);
        }
        if !may_be_compacted {
            let note = "Nothing compacts this history so far. If a compaction may run before you use --yes, add \
                        --work-dir to keep a copy of the past keys.";
            return Ok(Some(note.to_owned()));
        }

        self.keep()?;
        Ok(Some(format!(
            "A compaction may remove the past keys from the history, so a copy stays in {} until they are restored, \
             for up to {KEPT_DAYS_MAX} days.",
            self.dir.root().display()
        )))
    }

    /// Removes the copy at the end of a run, unless a later run may need it. `is_readable` asks whether the history is
    /// known to still have the keys.
    pub(super) fn release(mut self, ending: Ending, is_readable: impl FnOnce() -> bool) {
        if self.is_always_kept {
            return;
        }
        let is_of_live_history = self.label.is_some();
        if is_of_live_history && is_needed(ending, self.is_continued, is_readable) {
            self.say_kept();
            return;
        }

        let is_half_done = ending == Ending::Stopped || (ending == Ending::Refused && self.is_continued);
        assert!(
            !(is_of_live_history && is_half_done),
            "{} may be the only copy of the keys of a half-done restore, which ended as {ending:?}",
            self.dir.root().display()
        );
        self.dir.discard();

        // An earlier copy is still there only if this run has read backups or a journal.
        let is_finished = matches!(ending, Ending::Finished | Ending::Conflicts);
        if is_finished && let Some(earlier) = &mut self.earlier {
            assert!(self.is_continued, "{} is the copy of another restore", earlier.root().display());
            earlier.discard();
        }
    }

    /// Prints where a copy of the live history is kept. Prints nothing for other copies.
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

/// Returns the text by which a kept copy is found. It names the cluster, the revision, the keys and the span.
fn copy_label(restore: &Restore<'_>, source: &Source<'_>, span: Option<Span>) -> String {
    let mut keys = match &restore.subject {
        Subject::Keys { from, .. } => format!("{from:?}"),
        Subject::Objects(scope) => format!("{scope:?}"),
    };
    if let Some(span) = span {
        keys = format!("{keys}, {span:?}");
    }

    // The number is that of the file format.
    format!("keys 1, cluster {:x}, revision {}, {keys}", restore.cluster.id(), source.revision())
}

/// Returns true if `restore` makes all the writes of the restore that has kept the copy in `dir`.
fn continues_owner_of(restore: &Restore<'_>, dir: &ScratchDir) -> bool {
    let arguments = restore.arguments;
    let owner = fs::read_to_string(dir.0.join(OWNER)).unwrap_or_default();
    let modes = arguments.mode().with_weaker_modes();
    modes.into_iter().any(|mode| arguments.identity(&restore.subject, mode) == owner)
}

/// Returns the revision of the plan for which the kept copy in `dir` was made. Returns `None` if the cluster has not
/// reached that revision: it was then bootstrapped again with the same ID, and the copy is of another history.
fn usable_plan_revision(restore: &Restore<'_>, source: &Source<'_>, dir: &ScratchDir) -> Result<Option<i64>> {
    let stored = fs::read_to_string(dir.0.join(PLANNED_AT)).unwrap_or_default();
    let planned_at = stored.parse().unwrap_or(source.revision());

    if planned_at > restore.cluster.revision()? {
        return Ok(None);
    }
    Ok(Some(planned_at))
}

/// Prints that the kept copy in `dir` is read in place of the history, and how old it is.
fn say_reading_kept_copy(dir: &ScratchDir) -> Result<()> {
    let modified = fs::metadata(dir.0.join(KEYS))?.modified()?;
    let age = modified.elapsed().unwrap_or_default();
    output::say(&format!(
        "The history is compacted. Reading the copy in {}, which was made {} ago.",
        dir.0.display(),
        time_text(age.as_secs().max(1))
    ));
    Ok(())
}

/// Opens the files of the copy in `dir`: the past keys, and for a span also its changes.
fn open_spools(dir: &ScratchDir, span: Option<Span>) -> Result<(Spool, Option<Spool<Change>>)> {
    let keys = Spool::open(dir.0.join(KEYS))?;
    if span.is_none() {
        return Ok((keys, None));
    }

    let changes = Spool::open(dir.0.join(CHANGES))?;
    Ok((keys, Some(changes)))
}

/// Reads the rest of a span from the live history, and writes its changes and the past keys into `dir`. Returns the
/// warnings. Fails if the span has changed none of the selected keys.
fn copy_changes(restore: &Restore<'_>, mut sorter: ChangeSorter, dir: &ScratchDir) -> Result<Vec<String>> {
    sorter.read_live(restore.cluster, restore.planned_at)?;

    let mut keys = SpoolWriter::create(dir.0.join(KEYS))?;
    let mut changes = SpoolWriter::create(dir.0.join(CHANGES))?;
    let warnings = sorter.finish(&mut keys, &mut changes)?;
    keys.finish()?;
    let changes = changes.finish()?;

    if changes.is_empty()
        && let Subject::Keys { from, .. } = &restore.subject
        && let Some(span) = restore.arguments.span()
    {
        let log_command = restore.invocation.line.log_of(from);
        let writes = span.text();
        bail!("there is nothing to undo: none of these keys is among {writes}. To see their changes: {log_command}");
    }
    Ok(warnings)
}

/// Writes the past keys from the source into `copy`. Fails if none of the selected keys existed then, unless
/// `--delete-new` is given.
fn copy_keys(restore: &Restore<'_>, source: &Source<'_>, mut copy: SpoolWriter) -> Result<()> {
    // A reverse with a journal needs no past keys.
    if restore.journal.is_some() {
        copy.finish()?;
        return Ok(());
    }

    let from = match &restore.subject {
        Subject::Keys { from, .. } => from,
        Subject::Objects(scope) => {
            kubernetes::check_point_in_time(source, scope, restore.cluster, &restore.invocation.line)?;
            kubernetes::copy(source, scope, &mut copy)?;
            copy.finish()?;
            return Ok(());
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
        let log_command = restore.invocation.line.log_of(from);
        bail!("{}. To see when keys were deleted: {log_command}", from.none_at(source.revision()));
    }
    Ok(())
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
