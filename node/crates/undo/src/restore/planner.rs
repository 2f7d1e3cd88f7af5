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
use crate::journal::{self, Journal};
use crate::kept_keys::KeptKeys;
use crate::kubernetes::{Review, Survey};
use crate::origin;
use crate::plan::{self, Compared, Decision, KeyAction, Mode, Plan, Since, Streams, Versions};
use crate::printer::Names;
use crate::source::{self, Source};
use crate::spool::Placed;

pub(super) struct Planner<'a> {
    pub(super) restore: &'a Restore<'a>,
    pub(super) survey: Option<&'a Survey>,
    pub(super) deletions: &'a Deletions<'a>,
    pub(super) planned_at: i64,
    pub(super) review: Option<Review<'a>>,
    /// The keys that the undos of other rows have kept.
    pub(super) kept_before: KeptKeys,
    pub(super) findings: SpanFindings,
}

/// The keys of a span that need more than a count in the plan.
#[derive(Default)]
pub(super) struct SpanFindings {
    pub(super) kept: KeptKeys,
    /// They stay only because they have a lease now.
    leased_since: Names,
    deleted_again: Names,
    replaced: Names,
}

impl SpanFindings {
    /// `revision` is the last one before the span.
    pub(super) fn warnings(&self, revision: i64) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some(names) = self.leased_since.text() {
            warnings.push(format!(
                "these have got a lease since, and stay: {names}. Once it has ended, a restore of the KEY at \
                 --revision {revision} brings the old value back"
            ));
        }
        if let Some(names) = self.deleted_again.text() {
            warnings.push(format!(
                "these return, although a client or the undo of a later row has deleted them again: {names}"
            ));
        }
        if let Some(names) = self.replaced.text() {
            warnings
                .push(format!("these are overwritten, since you have undone the row that created them again: {names}"));
        }
        warnings
    }
}

impl<'a> Planner<'a> {
    /// Compares the copy with the live keys in `ranges`, at the revision `current`.
    pub(super) fn plan(
        &mut self,
        copy: &PastCopy,
        ranges: &KeyRanges,
        current: i64,
        work: &ScratchDir,
    ) -> Result<Plan> {
        let Restore { arguments, cluster, subject, journal, .. } = self.restore;
        let renamed = |placed: Result<Placed>| {
            let mut placed = placed?;
            if let Subject::Keys { from, to } = subject
                && arguments.to_prefix.is_some()
            {
                placed.record.key =
                    [to.range().start(), &placed.record.key[from.range().start().len()..]].concat().into();
            }
            Ok(placed)
        };
        let make = |planner: &mut Self, before: Option<&Source<'_>>| {
            let keys =
                |before| Cursor::new(ranges.iter().flat_map(move |range| Source::scan(before, range, Fields::All)));
            let past = Cursor::new(copy.keys.placed().map(renamed))?;
            let before = before.map(keys).transpose()?;
            let live = ranges.iter().flat_map(|range| cluster.scan(range, ReadAt::Present(current), Fields::All));
            let changes = copy.changes.as_ref().map(|changes| Cursor::new(changes.iter())).transpose()?;
            let streams = Streams { past, live: Cursor::new(live)?, before, changes };
            Plan::make(streams, &copy.keys, &work.0, |compared| planner.decide(compared))
        };
        if !journal.as_ref().map_or(arguments.reverse, Journal::has_replaced) {
            return make(self, None);
        }
        let at_plan = Source::unread(cluster, self.planned_at, &arguments.past);
        let has_only_created = journal.is_none() && arguments.writes().only_creates();
        match make(self, Some(&at_plan)) {
            Err(error) if source::is_too_old(&error) && has_only_created => make(self, None),
            Err(error) if source::is_too_old(&error) => {
                let backups = self.backups_at_plan(ranges)?;
                make(self, Some(&backups))
            }
            plan => plan,
        }
    }

    /// Opens `--from` at the revision of the plan, for a reverse that finds it compacted.
    fn backups_at_plan(&self, ranges: &KeyRanges) -> Result<Source<'a>> {
        let Restore { arguments, cluster, invocation, .. } = self.restore;
        let point_in_time = PointInTime::Revision(self.planned_at);
        let problem = format!("revision {}, which has the keys from before the restore, is compacted", self.planned_at);
        if arguments.past.archive.from.is_none() {
            bail!(
                "{problem}. {}",
                BackupsHint::of(cluster, point_in_time).advice(&invocation.line.without(&["--yes"]))
            );
        }
        let backups = Source::open(&arguments.past, point_in_time, Some(cluster));
        let backups = backups.with_context(|| format!("{problem}, so --from must be backups that have it"))?;
        if let Some(other) = origin::other_cluster(&backups, cluster, super::hull(ranges))? {
            bail!("{problem}, and {}: name this cluster's backups by --from", other.warning);
        }
        Ok(backups)
    }

    fn decide(&mut self, Compared { key, versions, before, change }: Compared<'_>) -> Result<Decision> {
        let arguments = self.restore.arguments;
        let (mode, planned_at) = (arguments.mode(), self.planned_at);
        let stage = self.survey.filter(|_| versions.past.is_some()).map_or(Some(0), |survey| survey.stage(key));
        let is_deleted = self.deletions.contains(key);
        let action = match (&self.restore.journal, change) {
            (Some(journal), _) => journal::decide_reverse(journal.get(key), before, versions.live, planned_at),
            (None, _) if arguments.reverse => {
                plan::decide_reverse(arguments.reversed_writes(), versions, before, planned_at)
            }
            (None, Some(change)) => self.decide_change(change, versions),
            (None, None) => plan::decide(mode, versions, planned_at, is_deleted),
        };
        let action = match action {
            KeyAction::Conflict if !arguments.reverse && self.was_restored(versions)? => KeyAction::Differing,
            KeyAction::Create | KeyAction::Delete | KeyAction::Conflict if stage.is_none() => KeyAction::LeftOut,
            KeyAction::Create | KeyAction::Overwrite if !self.admits(versions)? => KeyAction::LeftOut,
            action => action,
        };
        Ok(Decision { action, stage: stage.unwrap_or_default() })
    }

    fn decide_change(&mut self, change: &Change, versions: Versions<'_>) -> KeyAction {
        let since = match versions.live {
            live if change.has_left(live) => Since::AsLeft,
            Some(live) if change.has_left(None) && self.kept_before.contains(live) => Since::KeptByUndo,
            Some(_) | None => Since::ChangedAgain,
        };
        let arguments = self.restore.arguments;
        let mode = Mode { deletes_new: !arguments.keeps_new(), ..arguments.mode() };
        let action = plan::decide_change(mode, since, versions, self.planned_at, self.deletions.contains(&change.key));

        let findings = &mut self.findings;
        let name = || key_text(&change.key);
        match (action, versions.past, versions.live) {
            (KeyAction::Newer, _, Some(live)) if since == Since::AsLeft => findings.kept.add(live),
            (KeyAction::Leased, Some(past), _) if past.lease == 0 => findings.leased_since.add(&name()),
            (KeyAction::Create, _, _) if change.is_deleted_later => findings.deleted_again.add(&name()),
            (KeyAction::Overwrite, _, _) if since == Since::KeptByUndo => findings.replaced.add(&name()),
            (_, _, _) => {}
        }
        action
    }

    fn admits(&mut self, versions: Versions<'_>) -> Result<bool> {
        self.review.as_mut().zip(versions.past).map_or(Ok(true), |(review, past)| review.admits(past))
    }

    /// Whether an earlier run has created the key, and its owner has updated it since. That is no conflict.
    fn was_restored(&self, Versions { past, live }: Versions<'_>) -> Result<bool> {
        let Some((past, live)) = past.zip(live) else { return Ok(false) };
        if live.create_revision <= self.planned_at || live.version == 1 {
            return Ok(false);
        }
        match self.restore.cluster.get_at(&live.key, live.create_revision) {
            Err(error) if source::is_too_old(&error) => Ok(false),
            first => Ok(first?.is_some_and(|first| first.value == past.value)),
        }
    }
}
