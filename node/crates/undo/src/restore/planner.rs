//! Reads the live keys, and makes the plan of a restore from them.

use anyhow::{Context as _, Result, bail};
use kuorum_client::output::key_text;
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_store::mvcc::key_ranges::KeyRanges;

use super::Restore;
use super::copy::PastCopy;
use super::flags::Subject;
use crate::arguments::PointInTime;
use crate::backups_hint::BackupsHint;
use crate::changes::Change;
use crate::cluster::{Fields, ReadAt};
use crate::cursor::Cursor;
use crate::deletions::Deletions;
use crate::journal;
use crate::kept_keys::KeptKeys;
use crate::kubernetes::{Review, Survey};
use crate::origin;
use crate::plan::{self, Compared, Decision, KeyAction, Mode, Plan, SinceSpan, Streams, Versions};
use crate::printer::Names;
use crate::source::{self, Source};
use crate::spool::Placed;

/// Decides about each key of a restore, and collects what the warnings need.
pub(super) struct Planner<'a> {
    pub(super) restore: &'a Restore<'a>,
    /// For `--namespace` and `--crd`: the objects to restore, and their stages.
    pub(super) survey: Option<&'a Survey>,
    pub(super) deletions: &'a Deletions<'a>,
    pub(super) planned_at: i64,
    /// For plain keys: the check of the Kubernetes objects among them.
    pub(super) review: Option<Review<'a>>,
    /// The keys that the undos of other rows have kept.
    pub(super) kept_before: KeptKeys,
    pub(super) findings: SpanFindings,
}

/// The keys of a span that need more than a count in the plan.
#[derive(Default)]
pub(super) struct SpanFindings {
    /// The keys that the span has created, and that this undo keeps.
    pub(super) kept: KeptKeys,
    /// The keys that are skipped only because they have a lease now.
    leased_since: Names,
    /// The keys that are restored although they were deleted again after the span.
    deleted_again: Names,
    /// The keys that are overwritten because the undo of a later row has kept them.
    replaced: Names,
}

impl SpanFindings {
    /// Returns a warning for each list of keys that is not empty. `revision` is the last one before the span.
    pub(super) fn warnings(&self, revision: i64) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some(names) = self.leased_since.text() {
            warnings.push(format!(
                "these keys are not restored, because they have a lease now: {names}. After the lease has ended, \
                 restore each key with --revision {revision}"
            ));
        }
        if let Some(names) = self.deleted_again.text() {
            warnings.push(format!(
                "these keys are restored, although a client or another undo has deleted them again: {names}"
            ));
        }
        if let Some(names) = self.replaced.text() {
            warnings.push(format!(
                "these keys are overwritten, because you have already undone the later writes that created them \
                 again: {names}"
            ));
        }
        warnings
    }
}

impl<'a> Planner<'a> {
    /// Makes the plan: compares the copy of the past keys with the live keys in `ranges`, at the revision `current`.
    ///
    /// A reverse may also need the keys from before the reversed restore. It reads them from the live history, or from
    /// the backups in `--from` if that revision is compacted.
    pub(super) fn plan(
        &mut self,
        copy: &PastCopy,
        ranges: &KeyRanges,
        current: i64,
        work: &ScratchDir,
    ) -> Result<Plan> {
        let Restore { arguments, cluster, journal, .. } = self.restore;
        let inputs = PlanInputs { copy, ranges, current, work };

        let needs_keys_before = match journal {
            Some(journal) => journal.has_replaced(),
            None => arguments.reverse,
        };
        if !needs_keys_before {
            return self.merge(&inputs, None);
        }

        let history_at_plan = Source::unread(cluster, self.planned_at, &arguments.past);
        match self.merge(&inputs, Some(&history_at_plan)) {
            Err(error) if source::is_too_old(&error) => {}
            result => return result,
        }

        // The revision of the plan is compacted. A restore that has only created keys can be reversed without it.
        let has_only_created = journal.is_none() && arguments.writes().only_creates();
        if has_only_created {
            return self.merge(&inputs, None);
        }
        let backups = self.backups_at_plan(ranges)?;
        self.merge(&inputs, Some(&backups))
    }

    /// Opens the sorted streams of past and live keys, and merges them into a plan. For a reverse, `before_source` has
    /// the keys from before the reversed restore.
    fn merge(&mut self, inputs: &PlanInputs<'_>, before_source: Option<&Source<'_>>) -> Result<Plan> {
        let PlanInputs { copy, ranges, current, work } = *inputs;
        let restore = self.restore;

        let past = Cursor::new(copy.keys.placed().map(|placed| Ok(apply_to_prefix(restore, placed?))))?;

        let mut before = None;
        if let Some(source) = before_source {
            before = Some(Cursor::new(ranges.iter().flat_map(|range| source.scan(range, Fields::All)))?);
        }

        let mut changes = None;
        if let Some(spool) = &copy.changes {
            changes = Some(Cursor::new(spool.iter())?);
        }

        let live = ranges.iter().flat_map(|range| restore.cluster.scan(range, ReadAt::Present(current), Fields::All));
        let streams = Streams { past, live: Cursor::new(live)?, before, changes };
        Plan::make(streams, &copy.keys, &work.0, |compared| self.decide(compared))
    }

    /// Opens `--from` at the revision of the plan, for a reverse that finds that revision compacted. Fails unless
    /// `--from` names backups of this cluster that have the revision.
    fn backups_at_plan(&self, ranges: &KeyRanges) -> Result<Source<'a>> {
        let Restore { arguments, cluster, invocation, .. } = self.restore;
        let point_in_time = PointInTime::Revision(self.planned_at);
        let problem = format!("revision {}, which has the keys from before the restore, is compacted", self.planned_at);

        if arguments.past.archive.from.is_none() {
            let advice = BackupsHint::of(cluster, point_in_time).advice(&invocation.line.without(&["--yes"]));
            bail!("{problem}. {advice}");
        }

        let backups = Source::open(&arguments.past, point_in_time, Some(cluster))
            .with_context(|| format!("{problem}, so --from must name backups that have this revision"))?;
        if let Some(other) = origin::other_cluster(&backups, cluster, super::covering_range(ranges))? {
            bail!("{problem}, and {}. Name this cluster's backups in --from", other.warning);
        }
        Ok(backups)
    }

    /// Decides what the restore does to one key, and in which stage.
    fn decide(&mut self, compared: Compared<'_>) -> Result<Decision> {
        let Compared { key, versions, change, .. } = compared;
        let arguments = self.restore.arguments;

        // The survey has no stage for an object that it leaves out.
        let stage = match self.survey {
            Some(survey) if versions.past.is_some() => survey.stage(key),
            Some(_) | None => Some(0),
        };

        let action = match self.decide_by_versions(compared) {
            KeyAction::Conflict if !arguments.reverse && self.was_restored_and_updated(versions)? => {
                KeyAction::Differing
            }
            KeyAction::Create | KeyAction::Delete | KeyAction::Conflict if stage.is_none() => KeyAction::LeftOut,
            KeyAction::Create | KeyAction::Overwrite if !self.passes_review(versions)? => KeyAction::LeftOut,
            action => action,
        };

        if action == KeyAction::Delete {
            let undoes_creation = change.is_some() && !arguments.keeps_new();
            assert!(
                arguments.reverse || arguments.delete_new || undoes_creation,
                "{key:?} would be deleted without --reverse, --delete-new, or a --through that deletes new keys"
            );
        }
        Ok(Decision { action, stage: stage.unwrap_or_default() })
    }

    /// Returns the action for a key by the rule for this kind of restore, without regard to Kubernetes.
    fn decide_by_versions(&mut self, compared: Compared<'_>) -> KeyAction {
        let Compared { key, versions, before, change } = compared;
        let arguments = self.restore.arguments;

        if let Some(journal) = &self.restore.journal {
            return journal::decide_reverse(journal.get(key), before, versions.live, self.planned_at);
        }
        if arguments.reverse {
            return plan::guess_reverse(arguments.reversed_writes(), versions, before, self.planned_at);
        }
        if let Some(change) = change {
            return self.decide_change(change, versions);
        }
        plan::decide(arguments.mode(), versions, self.planned_at, self.deletions.contains(key))
    }

    /// Returns the action for a key that the undone span has changed, and notes the key in the findings if needed.
    fn decide_change(&mut self, change: &Change, versions: Versions<'_>) -> KeyAction {
        let since = self.state_since_span(change, versions);
        let arguments = self.restore.arguments;
        let mode = Mode { deletes_new: !arguments.keeps_new(), ..arguments.mode() };
        let is_deleted = self.deletions.contains(&change.key);
        let action = plan::decide_change(mode, since, versions, self.planned_at, is_deleted);

        let findings = &mut self.findings;
        let name = || key_text(&change.key);
        match (action, versions.past, versions.live) {
            (KeyAction::Newer, _, Some(live)) if since == SinceSpan::AsLeft => findings.kept.add(live),
            (KeyAction::Leased, Some(past), _) if past.lease == 0 => findings.leased_since.add(&name()),
            (KeyAction::Create, _, _) if change.is_deleted_later => findings.deleted_again.add(&name()),
            (KeyAction::Overwrite, _, _) if since == SinceSpan::KeptByUndo => findings.replaced.add(&name()),
            (_, _, _) => {}
        }
        action
    }

    /// Returns what has happened to a key since the end of the span that changed it.
    fn state_since_span(&self, change: &Change, versions: Versions<'_>) -> SinceSpan {
        if change.matches_end_of_span(versions.live) {
            return SinceSpan::AsLeft;
        }

        let span_deleted_key = change.matches_end_of_span(None);
        if span_deleted_key && versions.live.is_some_and(|live| self.kept_before.contains(live)) {
            return SinceSpan::KeptByUndo;
        }
        SinceSpan::ChangedAgain
    }

    /// Returns false if the review finds that the past version is a Kubernetes object that must not be restored.
    fn passes_review(&mut self, versions: Versions<'_>) -> Result<bool> {
        match (&mut self.review, versions.past) {
            (Some(review), Some(past)) => review.admits(past),
            (_, _) => Ok(true),
        }
    }

    /// Returns true if an earlier attempt of this restore has created the key, and its owner has updated it since. That
    /// is not a conflict. Returns false if the key's first version is compacted.
    fn was_restored_and_updated(&self, versions: Versions<'_>) -> Result<bool> {
        let Versions { past: Some(past), live: Some(live) } = versions else { return Ok(false) };

        let is_created_since_plan = live.create_revision > self.planned_at;
        if !is_created_since_plan || live.version == 1 {
            return Ok(false);
        }

        match self.restore.cluster.get_at(&live.key, live.create_revision) {
            Ok(first_version) => Ok(first_version.is_some_and(|first| first.value == past.value)),
            Err(error) if source::is_too_old(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// The arguments of [`Planner::plan`], which each attempt to merge the streams needs.
struct PlanInputs<'a> {
    copy: &'a PastCopy,
    ranges: &'a KeyRanges,
    current: i64,
    work: &'a ScratchDir,
}

/// Returns a past key under the name that it is restored to: with `--to-prefix` in place of `--prefix`, if given.
fn apply_to_prefix(restore: &Restore<'_>, mut placed: Placed) -> Placed {
    if let Subject::Keys { from, to } = &restore.subject
        && restore.arguments.to_prefix.is_some()
    {
        let old_prefix = from.range().start();
        let new_prefix = to.range().start();
        let suffix = &placed.record.key[old_prefix.len()..];
        placed.record.key = [new_prefix, suffix].concat().into();
    }
    placed
}
