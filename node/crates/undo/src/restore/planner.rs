//! Reads the live keys, and makes the plan of a restore from them.

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::mvcc::key_ranges::KeyRanges;

use super::Restore;
use super::flags::Subject;
use crate::arguments::Moment;
use crate::backups_hint::BackupsHint;
use crate::cluster::{Fields, ReadAt};
use crate::cursor::Cursor;
use crate::deletions::Deletions;
use crate::journal::{self, Journal};
use crate::kubernetes::Survey;
use crate::origin;
use crate::plan::{self, Decision, KeyAction, Plan, Streams, Versions};
use crate::source::{self, Source};
use crate::spool::{Placed, Spool};

pub(super) struct Planner<'a> {
    pub(super) restore: &'a Restore<'a>,
    pub(super) survey: Option<&'a Survey>,
    pub(super) deletions: &'a Deletions<'a>,
    pub(super) planned_at: i64,
}

impl Planner<'_> {
    /// Compares the copy with the live keys in `ranges`, at the revision `current`.
    pub(super) fn plan(&self, copy: &Spool, ranges: &KeyRanges, current: i64, work: &ScratchDir) -> Result<Plan> {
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
        let make = |before: Option<&Source<'_>>| {
            let keys =
                |before| Cursor::new(ranges.iter().flat_map(move |range| Source::scan(before, range, Fields::All)));
            let past = Cursor::new(copy.placed().map(renamed))?;
            let before = before.map(keys).transpose()?;
            let live = ranges.iter().flat_map(|range| cluster.scan(range, ReadAt::Present(current), Fields::All));
            let streams = Streams { past, live: Cursor::new(live)?, before };
            Plan::make(streams, copy, &work.0, |key, versions, before| self.decide(key, versions, before))
        };
        if !journal.as_ref().map_or(arguments.reverse, Journal::has_replaced) {
            return make(None);
        }
        match make(Some(&Source::unread(cluster, self.planned_at, &arguments.past))) {
            Err(error) if source::is_too_old(&error) && arguments.mode().only_creates() => make(None),
            Err(error) if source::is_too_old(&error) => make(Some(&self.backups_at_plan(ranges)?)),
            plan => plan,
        }
    }

    /// Opens `--from` at the revision of the plan, for a reverse that finds it compacted.
    fn backups_at_plan(&self, ranges: &KeyRanges) -> Result<Source<'_>> {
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

    fn decide(&self, key: &Bytes, versions: Versions<'_>, before: Option<&KeyValue>) -> Result<Decision> {
        let arguments = self.restore.arguments;
        let planned_at = self.planned_at;
        let stage = self.survey.filter(|_| versions.past.is_some()).map_or(Some(0), |survey| survey.stage(key));
        let action = match &self.restore.journal {
            Some(journal) => journal::decide_reverse(journal.get(key), before, versions.live, planned_at),
            None if arguments.reverse => plan::decide_reverse(arguments.mode(), versions, before, planned_at),
            None => plan::decide(arguments.mode(), versions, planned_at, self.deletions.contains(key)),
        };
        let action = match action {
            KeyAction::Conflict if !arguments.reverse && self.was_restored(versions)? => KeyAction::Differing,
            KeyAction::Create | KeyAction::Delete | KeyAction::Conflict if stage.is_none() => KeyAction::LeftOut,
            action => action,
        };
        Ok(Decision { action, stage: stage.unwrap_or_default() })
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
