//! Reads the rows of the log from backups or a snapshot, one full backup after the other, the newest first.

use std::ops::RangeInclusive;

use anyhow::{Result, bail};
use kuorum_backup::describe_cluster;
use kuorum_base::clock::date;
use kuorum_client::output;
use kuorum_client::usage::UsageError;
use kuorum_proto::kuorum::v1::LogEntry;
use kuorum_snapshot::DatedRevisions;
use kuorum_store::bursts::{self, CERTAIN_MS_MAX, LogPage, Write};
use kuorum_store::mvcc::change_log::KeyChange;
use kuorum_store::mvcc::revision::Revision;

use super::{End, Log, Query, keep_newest};
use crate::archive::{ArchivedChanges, HistoryPart, HistorySink, Section};
use crate::arguments::Selection;
use crate::command::CommandLine;
use crate::source::{Warnings, revisions_text};

/// Each full backup costs a restore. Once there are rows, further ones are read up to this size, or for `--since`.
const UNASKED_BYTES_MAX: u64 = 256 << 20;
/// The revisions that are added to a page at once.
const STEP_REVISIONS: i64 = 4_096;

/// Makes the rows of one section.
struct Rows {
    query: Query,
    /// Whether the writes without a time may be later than `--since`.
    takes_undated: bool,
    page: LogPage,
    entries: Vec<LogEntry>,
    /// All revisions up to this one are read, or are in a gap.
    read_to: i64,
    gaps: Vec<RangeInclusive<i64>>,
}

pub(super) fn read(
    mut history: ArchivedChanges<'_>,
    query: &Query,
    line: &CommandLine,
    warnings: &Warnings,
) -> Result<Log> {
    let line = history.cluster_name().map_or_else(|| line.clone(), |name| line.with("--cluster", format!("{name:x}")));
    let sections = history.sections();
    if query.since.is_some() && sections.iter().any(|section| section.taken_ms == 0) {
        bail!(UsageError("a snapshot records no times: leave out --since".to_owned()));
    }
    let (mut entries, mut bytes, mut next) = (Vec::new(), 0, None);
    let (mut after, mut oldest_ms) = (Revision::INITIAL.0, 0);
    let mut has_read_all = sections.is_empty();
    for (number, section) in sections.iter().enumerate() {
        bytes += section.bytes;
        if query.since.is_none() && !entries.is_empty() && bytes > UNASKED_BYTES_MAX {
            // The oldest full backup has writes from before its own time.
            let since_ms = if section.after == Revision::INITIAL.0 { section.taken_ms - 1 } else { section.taken_ms };
            next = Some(line.with("--since", date::exact(since_ms)));
            break;
        }
        if number > 0 {
            output::say(&format!("Reading on from the full backup of {}.", date::text(section.taken_ms)));
        }
        let (older, mut gaps) =
            history.read(section.after, section.through, Rows::new(query, section))?.0.finish(section);
        match query.keys {
            Selection::Key(_) => entries.extend(older),
            Selection::Prefix { .. } => bursts::append_page(&mut entries, older),
        }
        // The history before the oldest backup is no gap.
        has_read_all = number + 1 == sections.len();
        let before_all = has_read_all && gaps.first().is_some_and(|gap| *gap.start() <= section.full_revision);
        after = if before_all { *gaps.remove(0).end() } else { section.after };
        oldest_ms = section.taken_ms;
        for gap in gaps {
            let lacking = revisions_text(*gap.start(), *gap.end());
            warnings.add(format!("the backups lack {lacking}, so the log does too; `kuorum backup list` shows why"));
        }
        let is_whole = |entry: &&LogEntry| !bursts::may_reach(entry, section.after, section.taken_ms);
        if entries.iter().filter(is_whole).count() > query.limit
            || query.since.is_some_and(|since| since >= section.taken_ms)
        {
            break;
        }
    }
    let has_more = keep_newest(&mut entries, query.limit);
    let mut text = match sections.first() {
        Some(newest) if after < newest.through => {
            let later = if newest.taken_ms > 0 { " `kuorum backup now` adds later ones." } else { "" };
            format!("This log is of {}.{later}", revisions_text(after + 1, newest.through))
        }
        Some(_) | None => "The source has no history.".to_owned(),
    };
    text.extend(next.iter().map(|next| format!(" Earlier writes are in older backups. Read those too: {next}")));
    if let Some(earlier) = history.predecessor().filter(|_| has_read_all) {
        let command = line.with("--cluster", format!("{:x}", earlier.id));
        let described = describe_cluster(&earlier);
        text += &format!(" An earlier cluster has backups here ({described}). Read those too: {command}");
        next = Some(command);
    }
    let compact_revision = if after > Revision::INITIAL.0 { after } else { 0 };
    Ok(Log { entries, has_more, end: End { compact_revision, oldest_ms, text, next }, warnings: Vec::new(), line })
}

impl Rows {
    fn new(query: &Query, section: &Section) -> Self {
        Self {
            query: query.clone(),
            takes_undated: query.since.is_none_or(|since| since < section.taken_ms),
            page: LogPage::default(),
            entries: Vec::new(),
            read_to: section.after,
            gaps: Vec::new(),
        }
    }

    fn finish(mut self, section: &Section) -> (Vec<LogEntry>, Vec<RangeInclusive<i64>>) {
        self.skip_to(section.through);
        self.close_page();
        (self.entries, self.gaps)
    }

    fn skip_to(&mut self, revision: i64) {
        if revision > self.read_to {
            let continued = self.gaps.pop_if(|gap| *gap.end() == self.read_to);
            self.gaps.push(continued.map_or(self.read_to + 1, |gap| *gap.start())..=revision);
        }
    }

    fn read_step(&mut self, part: HistoryPart<'_>) -> Result<()> {
        let (mut open, mut requests) = (None::<LogEntry>, Vec::new());
        part.visit(&mut |write: Write<'_>| {
            if self.query.keys.contains(write.key)
                && (write.change == KeyChange::Deleted || !self.query.is_deletes_only)
            {
                requests.extend(open.take_if(|request| request.last_revision != write.revision.0));
                write.count(&mut open, part.store)?;
            }
            Ok(())
        })?;
        for request in requests.into_iter().chain(open) {
            let dated = part.time_of(request.last_revision);
            let at_ms = dated.map_or(0, |dated| dated.at_ms);
            let uncertainty_ms =
                dated.map(DatedRevisions::uncertainty_ms).filter(|ms| *ms > CERTAIN_MS_MAX).unwrap_or(0);
            let is_wanted = if at_ms == 0 { self.takes_undated } else { self.query.since < Some(at_ms) };
            if is_wanted {
                self.page.push(LogEntry { first_ms: at_ms, last_ms: at_ms, uncertainty_ms, ..request });
            }
        }
        Ok(())
    }

    /// Keeps the newest rows, and those that may overlap them.
    fn close_page(&mut self) {
        let page = std::mem::take(&mut self.page);
        let older = std::mem::take(&mut self.entries);
        if let Selection::Key(_) = self.query.keys {
            self.entries = [page.requests(), older].concat();
        } else {
            self.entries = page.bursts();
            bursts::append_page(&mut self.entries, older);
        }
        let mut newest = self.entries.clone();
        keep_newest(&mut newest, self.query.limit.saturating_add(1));
        let first = newest.iter().map(|entry| entry.first_revision).min().unwrap_or_default();
        self.entries.retain(|entry| entry.last_revision >= first);
    }
}

impl HistorySink for Rows {
    fn pass_bump(&mut self, through: i64) {
        self.read_to = through;
    }

    fn read(&mut self, part: HistoryPart<'_>) -> Result<()> {
        self.skip_to(part.after);
        let mut after = part.after;
        while after < part.through {
            self.read_step(part.within(after, after + STEP_REVISIONS))?;
            if self.page.is_full() {
                self.close_page();
            }
            after += STEP_REVISIONS;
        }
        self.read_to = part.through;
        Ok(())
    }
}
