//! The copy of the past keys in a scratch directory, where no compaction reaches them.
//!
//! A copy of the live history may become the only one at any time. So it outlasts a restore that is left half done. A
//! later run reads it only if the history is compacted.

use std::fs;

use anyhow::{Result, bail};
use kuorum_base::progress::Progress;
use kuorum_client::output;
use kuorum_client::scratch_dir::{KEPT_DAYS_MAX, ScratchDir};

use super::Restore;
use super::flags::Subject;
use crate::cluster::Fields;
use crate::kubernetes;
use crate::show::pair_bytes;
use crate::source::{self, Source};
use crate::spool::{Spool, SpoolWriter};

const FILE: &str = "keys";
/// The file that says which restore has kept the copy. A restore of the same keys to another prefix may read it too.
const OWNER: &str = "restore";

pub(super) struct PastCopy {
    pub(super) keys: Spool,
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
    /// The restore is finished, but some keys have other values.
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
    pub(super) fn make(restore: &Restore<'_>, source: &Source<'_>) -> Result<Self> {
        let keys = match &restore.subject {
            Subject::Keys { from, .. } => format!("{from:?}"),
            Subject::Namespace(namespace) => format!("{namespace:?}"),
        };
        // The number is that of the file format.
        let label = format!("keys 1, cluster {:x}, revision {}, {keys}", restore.cluster.id(), source.revision());
        let parent = restore.arguments.work_dir();
        let is_always_kept = restore.arguments.past.work_dir.is_some();
        let earlier = ScratchDir::kept(&parent, &label);
        let dir = ScratchDir::within(&parent)?;
        let label = (source.origin().is_none() && restore.journal.is_none()).then_some(label);
        let subject = &restore.subject;
        let mode = restore.arguments.mode();
        let is_covered = |dir: &ScratchDir| {
            let owner = fs::read_to_string(dir.0.join(OWNER)).unwrap_or_default();
            mode.with_lesser().any(|mode| subject.identity(mode) == owner)
        };
        let is_continued = earlier.as_ref().is_some_and(is_covered);
        match (read(restore, source, SpoolWriter::create(dir.0.join(FILE))?), earlier) {
            (Ok(keys), earlier) => {
                fs::write(dir.0.join(OWNER), subject.identity(mode))?;
                let earlier = earlier.filter(|_| is_continued || is_always_kept);
                let mut copy = Self { keys, dir, label, earlier, is_continued, is_always_kept };
                if is_always_kept {
                    copy.keep()?;
                    copy.say_kept();
                }
                Ok(copy)
            }
            (Err(error), Some(dir)) if source::is_too_old(&error) => {
                output::say(&format!("The history is compacted. Reading the copy in {}.", dir.0.display()));
                let keys = Spool::open(dir.0.join(FILE))?;
                let is_always_kept = is_always_kept || !is_continued;
                Ok(Self { keys, dir, label, earlier: None, is_continued, is_always_kept })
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

fn read(restore: &Restore<'_>, source: &Source<'_>, mut copy: SpoolWriter) -> Result<Spool> {
    let from = match &restore.subject {
        _ if restore.journal.is_some() => return copy.finish(),
        Subject::Keys { from, .. } => from,
        Subject::Namespace(namespace) => {
            kubernetes::check_moment(source, namespace, restore.cluster, &restore.invocation.line)?;
            kubernetes::copy(source, namespace, &mut copy)?;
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
        let log = restore.invocation.line.keys_and_connection().renamed("log");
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
