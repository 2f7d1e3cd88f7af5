//! Reads the live keys, and makes the plan of a restore from them.

use anyhow::{Result, anyhow};
use bytes::Bytes;
use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::mvcc::key_ranges::KeyRanges;

use super::Restore;
use super::flags::Subject;
use crate::cli::keys::cluster::{Fields, ReadAt};
use crate::cli::keys::cursor::Cursor;
use crate::cli::keys::deletions::Deletions;
use crate::cli::keys::journal::{self, Journal};
use crate::cli::keys::kubernetes::Survey;
use crate::cli::keys::plan::{self, Decision, Plan, Streams, Verdict, Versions};
use crate::cli::keys::source;
use crate::cli::keys::spool::{Placed, Spool};
use crate::client::scratch_dir::ScratchDir;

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
        let scan = |at| Cursor::new(ranges.iter().flat_map(move |range| cluster.scan(range, at, Fields::All)));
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
        let make = |before: Option<ReadAt>| {
            let (past, before) = (Cursor::new(copy.placed().map(renamed))?, before.map(scan).transpose()?);
            let streams = Streams { past, live: scan(ReadAt::Present(current))?, before };
            Plan::make(streams, copy, &work.0, |key, versions, before| self.decide(key, versions, before))
        };
        let needs_before = journal.as_ref().map_or(arguments.reverse, Journal::has_replaced);
        let plan = match make(needs_before.then_some(ReadAt::Revision(self.planned_at))) {
            Err(error) if source::is_too_old(&error) && arguments.mode().only_creates() => make(None),
            plan => plan,
        };
        plan.map_err(|error| match source::is_too_old(&error) {
            true => anyhow!(
                "revision {0}, which has the values from before the restore, is compacted: \
                 restore it from the backups, with --revision {0} --from BACKUPS --overwrite",
                self.planned_at
            ),
            false => error,
        })
    }

    fn decide(&self, key: &Bytes, versions: Versions<'_>, before: Option<&KeyValue>) -> Result<Decision> {
        let (arguments, planned_at) = (self.restore.arguments, self.planned_at);
        let stage = self.survey.filter(|_| versions.past.is_some()).map_or(Some(0), |survey| survey.stage(key));
        let verdict = match &self.restore.journal {
            Some(journal) => journal::decide_reverse(journal.get(key), before, versions.live, planned_at),
            None if arguments.reverse => plan::decide_reverse(arguments.mode(), versions, before, planned_at),
            None => plan::decide(arguments.mode(), versions, planned_at, self.deletions.contains(key)),
        };
        let verdict = match verdict {
            Verdict::Conflict if !arguments.reverse && self.was_restored(versions)? => Verdict::Differing,
            Verdict::Create | Verdict::Delete | Verdict::Conflict if stage.is_none() => Verdict::LeftOut,
            verdict => verdict,
        };
        Ok(Decision { verdict, stage: stage.unwrap_or_default() })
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
