//! Reads the rows of the log from a member.

use anyhow::{Result, bail};
use bytes::Bytes;
use kuorum_base::clock::date;
use kuorum_base::progress::Progress;
use kuorum_proto::etcdserverpb::RangeRequest;
use kuorum_proto::kuorum::v1::keys_client::KeysClient;
use kuorum_proto::kuorum::v1::{HistoryRequest, LogEntry, LogRequest, MomentRequest, MomentResponse};
use kuorum_proto::mvccpb::event::EventType;
use kuorum_store::bursts;

use super::{End, Log, Query, keep_newest};
use crate::arguments::{PointInTime, Selection};
use crate::backups_hint::BackupsHint;
use crate::cluster::{self, Cluster};
use crate::command::CommandLine;
use crate::source::point_in_time;

/// The most entries that a member returns in one page.
const PAGE_ENTRIES_MAX: u32 = 1_000;

/// Reads the rows from the member's history. If older writes are compacted, the log names the backups that have them.
pub(super) fn read(cluster: &Cluster, query: &Query, line: &CommandLine) -> Result<Log> {
    // In the request, 0 means that no time is given.
    let at_ms = query.since.map_or(0, |since| since.max(1));
    let start = point_in_time(cluster, MomentRequest { at_ms, revision: 0 })?;
    if let Some(since) = query.since
        && since > start.now_ms
    {
        bail!(
            "--since {} is in the future: the member's clock is at {}; name an earlier time",
            date::exact(since),
            date::exact(start.now_ms)
        );
    }

    let after = if query.since.is_some() { start.revision } else { 0 };
    let reader = LogReader { cluster, after, start, is_deletes_only: query.is_deletes_only, limit: query.limit };
    let mut entries = match &query.keys {
        Selection::Key(key) => reader.versions(key)?,
        Selection::Prefix { prefix, .. } => reader.bursts(prefix)?,
    };
    let has_more = keep_newest(&mut entries, query.limit);

    let MomentResponse { compact_revision, oldest_ms, .. } = point_in_time(cluster, MomentRequest::default())?;
    let mut text = match compact_revision {
        0 => "The live history is complete: nothing is compacted.".to_owned(),
        _ => format!("The live history begins after revision {compact_revision} ({}).", date::text(oldest_ms)),
    };
    let mut next = None;
    if after < compact_revision {
        let hint = BackupsHint::of(cluster, PointInTime::Revision(compact_revision));
        if entries.iter().any(|entry| bursts::may_reach(entry, compact_revision, oldest_ms)) {
            text += " The oldest rows may have begun before that.";
        }
        text += &format!(" Earlier writes are only in backups. {}", hint.advice(line));
        next = Some(hint.applied_to(line));
    }

    let mut warnings = Vec::new();
    if has_unreadable_row(cluster, &query.keys, &entries)? {
        warnings.push(
            "you may read only a part of these keys, so the commands of some rows will be refused. Run them with a \
             KEY or --prefix that you may read"
                .to_owned(),
        );
    }
    Ok(Log { entries, has_more, end: End { compact_revision, oldest_ms, text, next }, warnings, line: line.clone() })
}

/// Returns whether the user may not read the whole prefix of some row. The log shows the keys that the user may read,
/// but a restore must read its whole prefix.
fn has_unreadable_row(cluster: &Cluster, keys: &Selection, entries: &[LogEntry]) -> Result<bool> {
    if may_read(cluster, keys)? {
        return Ok(false);
    }
    for entry in entries {
        if !may_read(cluster, &Selection::prefix(entry.common_prefix.clone()))? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether the user has read permission for all selected keys. It finds out by counting them.
fn may_read(cluster: &Cluster, keys: &Selection) -> Result<bool> {
    let request = RangeRequest { count_only: true, ..cluster::range_request(keys.range()) };
    match cluster.call(async |service| cluster::kv(service).range(request.clone()).await) {
        Ok(_) => Ok(true),
        Err(error) if cluster::is_denied(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Reads until it has more than `limit` entries, or the history ends.
struct LogReader<'a> {
    cluster: &'a Cluster,
    start: MomentResponse,
    after: i64,
    is_deletes_only: bool,
    limit: usize,
}

impl LogReader<'_> {
    /// Returns the rows of `keys log` for a prefix, the newest first. A row is a burst: a group of related writes.
    fn bursts(&self, prefix: &Bytes) -> Result<Vec<LogEntry>> {
        let newest = self.start.current_revision;
        let total = (newest - self.after.max(self.start.compact_revision)).unsigned_abs();
        let mut progress = Progress::of_items("reading revisions", total);

        let mut entries = Vec::new();
        let mut request = LogRequest {
            prefix: prefix.clone(),
            revision: newest,
            after_revision: self.after,
            limit: PAGE_ENTRIES_MAX,
            deletes_only: self.is_deletes_only,
        };
        loop {
            let page = self.cluster.call(async |service| KeysClient::new(service).log(request.clone()).await)?;
            bursts::append_page(&mut entries, page.entries);
            request.revision = page.next_revision;
            if request.revision == 0 || self.has_enough(&entries, request.revision)? {
                return Ok(entries);
            }
            progress.set((newest - request.revision).unsigned_abs());
        }
    }

    /// Returns whether more than `limit` rows are complete. A row is incomplete if it may continue at `next_revision`,
    /// where the next, older page begins.
    fn has_enough(&self, entries: &[LogEntry], next_revision: i64) -> Result<bool> {
        if entries.len() <= self.limit {
            return Ok(false);
        }
        let at_ms = self.time_of(next_revision)?.at_ms;
        let complete_rows = entries.iter().filter(|entry| !bursts::may_reach(entry, next_revision, at_ms)).count();
        Ok(complete_rows > self.limit)
    }

    /// Returns a row for each write of one key, the newest first.
    fn versions(&self, key: &Bytes) -> Result<Vec<LogEntry>> {
        let newest = self.start.current_revision;
        let mut progress = Progress::of_items("reading versions", 0);
        let mut entries: Vec<LogEntry> = Vec::new();
        let mut has_just_added_delete = false;
        let mut request = HistoryRequest { key: key.clone(), revision: newest, limit: PAGE_ENTRIES_MAX };
        let client = |service| KeysClient::new(service).max_decoding_message_size(usize::MAX);

        while request.revision > self.after && entries.len() <= self.limit {
            let page = match self.cluster.call(async |service| client(service).history(request.clone()).await) {
                Err(error) if cluster::refusal(&error).is_some_and(cluster::is_compacted) => break,
                page => page?,
            };

            for event in page.events {
                let is_delete = event.r#type() == EventType::Delete;
                let kv = event.kv.unwrap_or_default();
                progress.add(1);

                // A delete has no lease of its own. This older version is the one that it deleted.
                if has_just_added_delete && let Some(delete) = entries.last_mut() {
                    delete.is_leased = kv.lease != 0;
                }
                has_just_added_delete = false;

                let is_in_range = kv.mod_revision > self.after.max(page.compact_revision);
                let is_wanted_kind = is_delete || !self.is_deletes_only;
                if !is_in_range || !is_wanted_kind || entries.len() > self.limit {
                    continue;
                }

                let MomentResponse { at_ms, uncertainty_ms, .. } = self.time_of(kv.mod_revision)?;
                entries.push(LogEntry {
                    first_revision: kv.mod_revision,
                    last_revision: kv.mod_revision,
                    first_ms: at_ms,
                    last_ms: at_ms,
                    uncertainty_ms,
                    created: u64::from(kv.version == 1),
                    changed: u64::from(kv.version > 1),
                    deleted: u64::from(is_delete),
                    common_prefix: key.clone(),
                    is_leased: false,
                });
                has_just_added_delete = is_delete;
            }
            request.revision = page.next_revision;
        }
        Ok(entries)
    }

    /// Asks the member when a revision was written.
    fn time_of(&self, revision: i64) -> Result<MomentResponse> {
        point_in_time(self.cluster, MomentRequest { at_ms: 0, revision })
    }
}
