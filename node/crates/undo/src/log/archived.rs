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
    includes_undated: bool,
    page: LogPage,
    entries: Vec<LogEntry>,
    /// All revisions up to this one are read, or are in a gap.
    read_to: i64,
    gaps: Vec<RangeInclusive<i64>>,
}

/// Reads sections of the archive, the newest first, until there are enough rows.
pub(super) fn read(
    mut history: ArchivedChanges<'_>,
    query: &Query,
    line: &CommandLine,
    warnings: &Warnings,
) -> Result<Log> {
    let line = match history.cluster_name() {
        Some(name) => line.with("--cluster", format!("{name:x}")),
        None => line.clone(),
    };
    let sections = history.sections();
    if query.since.is_some() && sections.iter().any(|section| section.taken_ms == 0) {
        bail!(UsageError("a snapshot records no times: leave out --since".to_owned()));
    }

    let mut entries = Vec::new();
    let mut bytes = 0;
    // The log lists the writes after this revision.
    let mut after = Revision::INITIAL.0;
    let mut oldest_ms = 0;
    let mut next = None;
    let mut has_read_all = sections.is_empty();
    for (index, section) in sections.iter().enumerate() {
        bytes += section.bytes;
        if query.since.is_none() && !entries.is_empty() && bytes > UNASKED_BYTES_MAX {
            // The oldest full backup has writes from before its own time.
            let since_ms = if section.after == Revision::INITIAL.0 { section.taken_ms - 1 } else { section.taken_ms };
            next = Some(line.with("--since", date::exact(since_ms)));
            break;
        }
        if index > 0 {
            output::say(&format!("Reading older writes from the full backup of {}.", date::text(section.taken_ms)));
        }

        let (rows, _) = history.read(section.after, section.through, Rows::new(query, section))?;
        let (older, mut gaps) = rows.finish(section);
        match query.keys {
            Selection::Key(_) => entries.extend(older),
            Selection::Prefix { .. } => bursts::append_page(&mut entries, older),
        }

        // The history before the oldest backup is not a gap.
        has_read_all = index + 1 == sections.len();
        let begins_before_backups =
            has_read_all && gaps.first().is_some_and(|gap| *gap.start() <= section.full_revision);
        after = if begins_before_backups { *gaps.remove(0).end() } else { section.after };
        oldest_ms = section.taken_ms;
        for gap in gaps {
            let missing = revisions_text(*gap.start(), *gap.end());
            warnings.add(format!(
                "the backups lack {missing}, so those writes are not listed; `kuorum backup list` shows why"
            ));
        }

        // A row that may continue in the older section is not complete yet.
        let complete_rows =
            entries.iter().filter(|entry| !bursts::may_reach(entry, section.after, section.taken_ms)).count();
        let has_reached_since = query.since.is_some_and(|since| since >= section.taken_ms);
        if complete_rows > query.limit || has_reached_since {
            break;
        }
    }
    let has_more = keep_newest(&mut entries, query.limit);

    let mut text = coverage_text(&sections, after);
    if let Some(next) = &next {
        text += &format!(" Earlier writes are in older backups. Read those too: {next}");
    }
    if has_read_all && let Some(earlier) = history.predecessor() {
        let command = line.with("--cluster", format!("{:x}", earlier.history));
        let described = describe_cluster(&earlier);
        text += &format!(" An earlier cluster has backups here ({described}). Read those too: {command}");
        next = Some(command);
    }

    let compact_revision = if after > Revision::INITIAL.0 { after } else { 0 };
    Ok(Log { entries, has_more, end: End { compact_revision, oldest_ms, text, next }, warnings: Vec::new(), line })
}

/// Says which revisions the log covers: those after `after`, up to the end of the newest section.
fn coverage_text(sections: &[Section], after: i64) -> String {
    match sections.first() {
        Some(newest) if after < newest.through => {
            let later = if newest.taken_ms > 0 { " `kuorum backup now` adds later ones." } else { "" };
            format!("This log covers {}.{later}", revisions_text(after + 1, newest.through))
        }
        Some(_) | None => "The backups or the snapshot in --from have no history of writes.".to_owned(),
    }
}

impl Rows {
    fn new(query: &Query, section: &Section) -> Self {
        Self {
            query: query.clone(),
            includes_undated: query.since.is_none_or(|since| since < section.taken_ms),
            page: LogPage::default(),
            entries: Vec::new(),
            read_to: section.after,
            gaps: Vec::new(),
        }
    }

    /// Returns the section's rows, and the ranges of revisions that the archive does not have.
    fn finish(mut self, section: &Section) -> (Vec<LogEntry>, Vec<RangeInclusive<i64>>) {
        self.record_gap_through(section.through);
        self.close_page();
        (self.entries, self.gaps)
    }

    /// Records the unread revisions up to `revision` as a gap. It extends the previous gap if the two touch.
    fn record_gap_through(&mut self, revision: i64) {
        if revision <= self.read_to {
            return;
        }
        let first = match self.gaps.pop_if(|gap| *gap.end() == self.read_to) {
            Some(previous) => *previous.start(),
            None => self.read_to + 1,
        };
        self.gaps.push(first..=revision);
    }

    /// Adds to the page one entry for each request in `part` that has writes which the query asks for.
    fn read_step(&mut self, part: HistoryPart<'_>) -> Result<()> {
        let mut requests = Vec::new();
        let mut current: Option<LogEntry> = None;
        part.visit(&mut |write: Write<'_>| {
            let is_wanted_kind = write.change == KeyChange::Deleted || !self.query.is_deletes_only;
            if !is_wanted_kind || !self.query.keys.contains(write.key) {
                return Ok(());
            }
            // The writes of one request have the same revision.
            if let Some(finished) = current.take_if(|request| request.last_revision != write.revision.0) {
                requests.push(finished);
            }
            write.count(&mut current, part.store)?;
            Ok(())
        })?;
        requests.extend(current);

        for request in requests {
            let dated = part.time_of(request.last_revision);
            let at_ms = dated.map_or(0, |dated| dated.at_ms);
            let uncertainty_ms = dated.map_or(0, DatedRevisions::uncertainty_ms);
            let uncertainty_ms = if uncertainty_ms > CERTAIN_MS_MAX { uncertainty_ms } else { 0 };
            let is_wanted =
                if at_ms == 0 { self.includes_undated } else { self.query.since.is_none_or(|since| since < at_ms) };
            if is_wanted {
                self.page.push(LogEntry { first_ms: at_ms, last_ms: at_ms, uncertainty_ms, ..request });
            }
        }
        Ok(())
    }

    /// Turns the page into rows. Of all rows so far, it keeps the newest, and those that may overlap them.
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
        self.record_gap_through(part.after);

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
