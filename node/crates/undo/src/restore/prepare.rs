//! The steps of a restore up to its plan: open the source, check its origin, copy the past keys, and compare them with
//! the live keys. Nothing here writes to the cluster.

use anyhow::{Result, bail};
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_store::mvcc::key_ranges::KeyRanges;

use super::copy::PastCopy;
use super::flags::Subject;
use super::planner::{Planner, SpanFindings};
use super::quota::{self, Fit};
use super::{Restore, covering_range};
use crate::arguments::{PointInTime, Selection};
use crate::changes::ChangeSorter;
use crate::command::CommandLine;
use crate::deletions::Deletions;
use crate::kept_keys::KeptKeys;
use crate::kubernetes::{Review, Survey, Verdict};
use crate::origin;
use crate::plan::Plan;
use crate::printer::keys_text;
use crate::resume::Run;
use crate::source::Source;

const NO_JOURNAL: &str = "this user has no journal of that restore on this machine, so --reverse guesses by the \
    values. It takes back every key that got its past value after the plan, even if another client wrote it. For an \
    exact reverse, use the user and the machine that ran the restore";

/// A plan, and all that its writes need.
pub(super) struct Prepared<'a> {
    pub(super) run: Run,
    pub(super) plan: Plan,
    pub(super) copy: PastCopy,
    pub(super) deletions: Deletions<'a>,
    pub(super) survey: Option<Survey>,
    pub(super) verdict: Verdict,
    pub(super) kept: KeptKeys,
    pub(super) fit: Fit,
    pub(super) work: ScratchDir,
}

impl<'a> Restore<'a> {
    /// Opens the source of the past keys. For the undo of a span, it also returns the sorter that collects the span's
    /// changes. A reverse with a journal reads nothing from the source, and needs no sorter.
    pub(super) fn open_source(
        &self,
        point_in_time: PointInTime,
        work: &ScratchDir,
    ) -> Result<(Source<'a>, Option<ChangeSorter>)> {
        let flags = &self.arguments.past;

        if self.journal.is_some()
            && let PointInTime::Revision(revision) = point_in_time
        {
            return Ok((Source::unread(self.cluster, revision, flags), None));
        }

        if let Subject::Keys { from, .. } = &self.subject
            && let Some(span) = self.arguments.span()
        {
            let sorter = ChangeSorter::new(from.clone(), span, &work.0);
            let (source, sorter) = Source::of_span(flags, span, self.cluster, sorter)?;
            return Ok((source, Some(sorter)));
        }

        let source = Source::open(flags, point_in_time, Some(self.cluster))?;
        Ok((source, None))
    }

    /// Refuses to write from a source of another cluster, unless `--other-cluster` confirms that. Returns the command
    /// line to print, with that flag if it is needed, and the warnings.
    pub(super) fn check_origin(&self, source: &Source<'_>) -> Result<(CommandLine, Vec<String>)> {
        let arguments = self.arguments;
        let line = &self.invocation.line;
        let keys = match &self.subject {
            Subject::Keys { from, .. } => from.clone(),
            Subject::Objects(scope) => scope.all_keys(),
        };
        let Some(other) = origin::check(source, self.cluster, keys.range())? else {
            return Ok((line.clone(), Vec::new()));
        };

        // A mere doubt needs no confirmation if no live key can be lost.
        if !other.is_certain && arguments.writes().only_creates() {
            return Ok((line.clone(), vec![other.warning]));
        }
        if arguments.yes && !arguments.other_cluster {
            bail!("{}: if you mean that, add --other-cluster", other.warning);
        }
        Ok((line.with_switch("--other-cluster"), vec![other.warning]))
    }

    /// Copies the past keys, compares them with the live keys, and returns the plan. Adds its warnings to `warnings`.
    pub(super) fn prepare(
        &self,
        source: &Source<'_>,
        sorter: Option<ChangeSorter>,
        work: ScratchDir,
        warnings: &mut Vec<String>,
    ) -> Result<Prepared<'a>> {
        let Self { arguments, cluster, .. } = *self;
        let mut copy = PastCopy::make(self, source, sorter)?;
        warnings.append(&mut copy.warnings);
        warnings.extend(self.source_warning(source, &copy));

        let mut survey = None;
        if self.journal.is_none()
            && let Subject::Objects(scope) = &self.subject
        {
            survey = Some(Survey::of(scope, &copy.keys, cluster, arguments.pods())?);
        }

        // A new plan is made at the current revision. But the deletes after a span are read only up to the start of the
        // command, so the plan of an undo stays at that revision.
        let current = cluster.revision()?;
        let undoes_span = copy.changes.is_some();
        let planned_at = if self.has_earlier_plan || undoes_span { self.planned_at } else { current };
        let run = Run { cluster_id: cluster.id(), revision: source.revision(), planned_at };

        let watch_deletes_after = if arguments.reverse {
            // The deletes of the restore itself are not conflicts for its reverse.
            current
        } else if undoes_span && !arguments.mode().overwrites {
            // A kept copy has the deletes only up to its own plan.
            planned_at.min(copy.planned_at)
        } else {
            planned_at
        };
        let ranges = self.live_ranges(survey.as_ref());
        let watched_run = Run { planned_at: watch_deletes_after, ..run };
        let deletions = Deletions::since(cluster, covering_range(&ranges), watched_run)?;

        // Plain keys that are restored under their own names may be Kubernetes objects.
        let mut review = None;
        if survey.is_none() && !arguments.reverse && arguments.to_prefix.is_none() {
            review = Some(Review::new(cluster, arguments.kubernetes_root(), arguments.pods()));
        }

        let mut planner = Planner {
            restore: self,
            survey: survey.as_ref(),
            deletions: &deletions,
            planned_at,
            review,
            kept_before: if undoes_span { KeptKeys::read(cluster.id()) } else { KeptKeys::default() },
            findings: SpanFindings::default(),
        };
        let plan = planner.plan(&copy, &ranges, current, &work)?;
        let verdict = match planner.review {
            Some(review) => review.finish(source, &self.invocation.line)?,
            None => Verdict::default(),
        };

        warnings.extend(self.plan_warnings(&plan, run));
        warnings.extend(planner.findings.warnings(run.revision));
        let kept = planner.findings.kept;
        let fit = quota::check(cluster, &plan.counts)?;
        Ok(Prepared { run, plan, copy, deletions, survey, verdict, kept, fit, work })
    }

    /// Returns a warning if the plan rests on little: a reverse has no journal, or `--delete-new` has no past keys and
    /// so deletes all selected keys.
    fn source_warning(&self, source: &Source<'_>, copy: &PastCopy) -> Option<String> {
        if self.arguments.reverse {
            return if self.journal.is_none() { Some(NO_JOURNAL.to_owned()) } else { None };
        }

        let has_no_past_keys = copy.keys.is_empty() && copy.changes.is_none();
        if has_no_past_keys
            && self.arguments.delete_new
            && let Subject::Keys { from, .. } = &self.subject
        {
            return Some(format!("{}, so --delete-new deletes all selected keys", from.none_at(source.revision())));
        }
        None
    }

    /// Returns the warnings about a finished plan: keys that a reverse leaves alone, writes that the live history can't
    /// reverse, and deletes that the user has not asked for by `--delete-new`.
    fn plan_warnings(&self, plan: &Plan, run: Run) -> Vec<String> {
        let counts = plan.counts;
        let mut warnings = Vec::new();

        if let Some(journal) = &self.journal
            && counts.foreign > 0
        {
            warnings.push(format!(
                "some keys were written after the plan, but are not in the journal of the restore, so --reverse skips \
                 them. If the restore also ran on another machine, reverse it there too. To guess the restored keys by \
                 their values instead, delete {}",
                journal.path.display()
            ));
        }
        if self.arguments.reverse {
            return warnings;
        }

        let replaces_keys = counts.overwrite + counts.delete > 0;
        if replaces_keys && self.has_earlier_plan && !self.is_readable(run.planned_at) {
            warnings.push(format!(
                "revision {} of the plan is compacted, so only backups can reverse the overwrites and deletes. A new \
                 plan, without --planned-at, can be reversed until the next compaction",
                run.planned_at
            ));
        }

        if counts.delete > 0 && !self.arguments.delete_new {
            let keys = keys_text(counts.delete);
            warnings.push(format!(
                "this deletes {keys} that clients created in the undone revisions. To keep new keys, add --keep-new"
            ));
        }
        warnings
    }

    /// Returns the ranges of the keys that the restore may write.
    fn live_ranges(&self, survey: Option<&Survey>) -> KeyRanges {
        let mut ranges = KeyRanges::default();
        match (&self.subject, survey) {
            (Subject::Keys { to, .. }, _) => ranges.insert(to.range()),
            (Subject::Objects(_), Some(survey)) => return survey.ranges(),
            (Subject::Objects(scope), None) => ranges.insert(Selection::prefix(scope.root.clone()).range()),
        }
        ranges
    }
}
