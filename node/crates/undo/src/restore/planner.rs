//! Reads the live keys, and makes the plan of a restore from them.

use anyhow::{Context as _, Result, bail};
use kuorum_client::output::key_text;
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_store::mvcc::key_ranges::KeyRanges;

use super::Restore;
use super::copy::PastCopy;
use super::flags::Subject;
use crate::arguments::Moment;
use crate::backups_hint::BackupsHint;
use crate::cluster::{Fields, ReadAt};
use crate::cursor::Cursor;
use crate::deletions::Deletions;
use crate::journal::{self, Journal};
use crate::kubernetes::{Review, Survey};
use crate::origin;
use crate::plan::{self, Compared, Decision, KeyAction, Plan, Streams, Versions};
use crate::printer::Names;
use crate::source::{self, Source};
use crate::spool::Placed;

pub(super) struct Planner<'a> {
    pub(super) restore: &'a Restore<'a>,
    pub(super) survey: Option<&'a Survey>,
    pub(super) deletions: &'a Deletions<'a>,
    pub(super) planned_at: i64,
    pub(super) review: Option<Review<'a>>,
    /// The keys of a span that stay only because they have a lease now.
    pub(super) leased_since: Names,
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
        match make(self, Some(&at_plan)) {
            Err(error) if source::is_too_old(&error) && arguments.writes().only_creates() => make(self, None),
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
        let moment = Moment::Revision(self.planned_at);
        let problem = format!("revision {}, which has the keys from before the restore, is compacted", self.planned_at);
        if arguments.past.archive.from.is_none() {
            bail!("{problem}. {}", BackupsHint::of(cluster, moment).advice(&invocation.line.without(&["--yes"])));
        }
        let backups = Source::open(&arguments.past, moment, Some(cluster));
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
            (None, _) if arguments.reverse => plan::decide_reverse(arguments.writes(), versions, before, planned_at),
            (None, Some(change)) => plan::decide_change(mode, change.mod_revision, versions, planned_at, is_deleted),
            (None, None) => plan::decide(mode, versions, planned_at, is_deleted),
        };
        let action = match action {
            KeyAction::Conflict if !arguments.reverse && self.was_restored(versions)? => KeyAction::Differing,
            KeyAction::Create | KeyAction::Delete | KeyAction::Conflict if stage.is_none() => KeyAction::LeftOut,
            KeyAction::Create | KeyAction::Overwrite if !self.admits(versions)? => KeyAction::LeftOut,
            action => action,
        };
        if action == KeyAction::Leased && change.is_some() && versions.past.is_some_and(|past| past.lease == 0) {
            self.leased_since.add(&key_text(key));
        }
        Ok(Decision { action, stage: stage.unwrap_or_default() })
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
