//! The keys at one earlier revision: in the cluster's history, or in a store that was built from backups or a snapshot.

use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;

use anyhow::{Result, anyhow, bail};
use bytes::Bytes;
use kuorum_base::clock::{date, unix_ms};
use kuorum_client::output;
use kuorum_client::units::time_text;
use kuorum_proto::kuorum::v1::keys_client::KeysClient;
use kuorum_proto::kuorum::v1::{HistoryRequest, MomentRequest, MomentResponse};
use kuorum_proto::mvccpb::{Event, KeyValue};
use kuorum_store::mvcc::key_range::KeyRange;
use kuorum_store::mvcc::query::RangeQuery;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::sink::{KeyValueRef, RangeSink};
use kuorum_store::mvcc::{ReadBudget, Store};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tonic::Code;

use super::archive::{Archive, Origin};
use super::arguments::{PastFlags, PointInTime};
use super::backups_hint::BackupsHint;
use super::changes::{ChangeSorter, Span};
use super::cluster::{self, Cluster, Fields, ReadAt};
use super::command::CommandLine;

const VERSIONS_MAX: u32 = 1_000;
/// A page of a scratch store ends at either bound.
const PAGE_KEYS_MAX: usize = 4_096;
const PAGE_BYTES_MAX: usize = 1 << 20;
/// Clocks that differ by less are not worth a word.
const CLOCK_SKEW_MS_MAX: u64 = 5_000;

pub(super) struct Source<'a> {
    keys: Keys<'a>,
    revision: i64,
    /// The time of the revision, if it is known.
    at_ms: Option<u64>,
    /// How much earlier it may have been written.
    uncertainty_ms: u64,
    /// For people.
    name: String,
    is_point_named: bool,
    pub(super) warnings: Warnings,
}

/// The warnings about a source. Each is printed at once, since an error may follow, and is kept for a JSON report.
#[derive(Clone, Default)]
pub(super) struct Warnings(Arc<Mutex<Vec<String>>>);

impl Warnings {
    pub(super) fn add(&self, warning: String) {
        let mut all = self.0.lock();
        if !all.contains(&warning) {
            output::warn(std::slice::from_ref(&warning));
            all.push(warning);
        }
    }

    pub(super) fn to_vec(&self) -> Vec<String> {
        self.0.lock().clone()
    }
}

enum Keys<'a> {
    ArchivedChanges(&'a Cluster),
    Archive(Box<Archive>),
}

/// The error for a moment before the first one that the history knows.
#[derive(Debug)]
pub(super) struct BeforeHistory;

impl fmt::Display for BeforeHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the history does not reach back to that time")
    }
}

impl std::error::Error for BeforeHistory {}

impl<'a> Source<'a> {
    /// Opens what the flags name. Only `--from` does without a cluster.
    pub(super) fn open(flags: &PastFlags, point_in_time: PointInTime, cluster: Option<&'a Cluster>) -> Result<Self> {
        let warnings = Warnings::default();
        let archive = flags.archive_source(point_in_time, cluster, &warnings).open()?;
        let Some((archive, from)) = archive.zip(flags.archive.from.as_ref()) else {
            return Self::history(cluster.expect("a command without --from has connected"), point_in_time, warnings);
        };
        let revision = archive.revision;
        let at_ms = archive.at_ms;
        let name = from.display().to_string();
        let is_point_named = point_in_time != PointInTime::Newest;
        Ok(Self {
            keys: Keys::Archive(Box::new(archive)),
            revision,
            at_ms,
            uncertainty_ms: 0,
            name,
            is_point_named,
            warnings,
        })
    }

    /// Opens what the flags name for the undo of a span. Backups or a snapshot are read by `sorter` at once, up to
    /// where the live history begins.
    pub(super) fn of_span(
        flags: &PastFlags,
        span: Span,
        cluster: &'a Cluster,
        sorter: ChangeSorter,
    ) -> Result<(Self, ChangeSorter)> {
        let Some(from) = &flags.archive.from else {
            return Ok((Self::open(flags, PointInTime::Revision(span.after), Some(cluster))?, sorter));
        };
        let compacted = find_point(cluster, MomentRequest::default())?.map_or(0, |found| found.compact_revision);
        let through = if span.needs_later_deletes() { span.through.max(compacted) } else { span.through };
        let warnings = Warnings::default();
        let source = flags.archive_source(PointInTime::Revision(span.through), Some(cluster), &warnings);
        let read = source.with_history(|mut history| history.read(span.after, through, sorter))?;
        let (sorter, archive) = read.expect("there is a --from");
        sorter.check_whole()?;
        let keys = Keys::Archive(Box::new(archive.expect("a store had the span")));
        let name = from.display().to_string();
        Ok((
            Self { keys, revision: span.after, at_ms: None, uncertainty_ms: 0, name, is_point_named: true, warnings },
            sorter,
        ))
    }

    fn history(cluster: &'a Cluster, point_in_time: PointInTime, warnings: Warnings) -> Result<Self> {
        let MomentResponse { revision, at_ms, uncertainty_ms, .. } = match point_in_time {
            PointInTime::Time(at_ms) => revision_at(cluster, at_ms, &warnings)?,
            PointInTime::Newest | PointInTime::Revision(_) => {
                let current = cluster.revision()?;
                let revision = if let PointInTime::Revision(revision) = point_in_time { revision } else { current };
                if revision > current {
                    bail!("revision {revision} is in the future: the cluster is at revision {current}");
                }
                let found = find_point(cluster, MomentRequest { at_ms: 0, revision })?;
                MomentResponse { revision, ..found.unwrap_or_default() }
            }
        };
        let at_ms = Some(at_ms).filter(|at_ms| *at_ms > 0);
        let name = "the live history".to_owned();
        let is_point_named = point_in_time != PointInTime::Newest;
        Ok(Self {
            keys: Keys::ArchivedChanges(cluster),
            revision,
            at_ms,
            uncertainty_ms,
            name,
            is_point_named,
            warnings,
        })
    }

    /// False if the source's newest revision is read for want of `--time` and `--revision`.
    pub(super) fn is_point_named(&self) -> bool {
        self.is_point_named
    }

    /// The revision up to which the source's history is compacted. Below 1 if it is whole.
    pub(super) fn compacted(&self) -> Result<i64> {
        Ok(match &self.keys {
            Keys::ArchivedChanges(cluster) => {
                find_point(cluster, MomentRequest::default())?.map_or(0, |found| found.compact_revision)
            }
            Keys::Archive(archive) => archive.store.compacted().0,
        })
    }

    /// The live history at a revision that is not checked, and may never be read. It has the name of `--from`.
    pub(super) fn unread(cluster: &'a Cluster, revision: i64, flags: &PastFlags) -> Self {
        let name = flags
            .archive
            .from
            .as_ref()
            .map_or_else(|| "the live history".to_owned(), |from| from.display().to_string());
        Self {
            keys: Keys::ArchivedChanges(cluster),
            revision,
            at_ms: None,
            uncertainty_ms: 0,
            name,
            is_point_named: true,
            warnings: Warnings::default(),
        }
    }

    pub(super) fn revision(&self) -> i64 {
        self.revision
    }

    /// The revision that [`Self::scan`] reads. It is a later one if backups were read for a span.
    pub(super) fn scanned_revision(&self) -> i64 {
        match &self.keys {
            Keys::ArchivedChanges(_) => self.revision,
            Keys::Archive(archive) => archive.revision,
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// The cluster that backups or a snapshot are of. `None` for the live history.
    pub(super) fn origin(&self) -> Option<&Origin> {
        match &self.keys {
            Keys::ArchivedChanges(_) => None,
            Keys::Archive(archive) => Some(&archive.origin),
        }
    }

    pub(super) fn scan(&self, range: KeyRange<'_>, fields: Fields) -> Box<dyn Iterator<Item = Result<KeyValue>> + '_> {
        match &self.keys {
            Keys::ArchivedChanges(cluster) => Box::new(cluster.scan(range, ReadAt::Revision(self.revision), fields)),
            Keys::Archive(archive) => Box::new(scan_store(&archive.store, range, archive.revision, fields)),
        }
    }

    /// The puts and deletes of a key up to the source's revision, the newest first. Early ones may be missing.
    pub(super) fn versions(&self, key: &[u8]) -> Result<Vec<Event>> {
        self.versions_through(key, self.revision)
    }

    /// Like [`Self::versions`], up to a later revision.
    pub(super) fn versions_through(&self, key: &[u8], revision: i64) -> Result<Vec<Event>> {
        match &self.keys {
            Keys::ArchivedChanges(cluster) => live_versions(cluster, key, revision),
            Keys::Archive(archive) if revision < archive.store.compacted().0 => Err(BeforeHistory.into()),
            Keys::Archive(archive) => {
                let versions = archive.store.versions(key, Some(Revision(revision)), VERSIONS_MAX as usize);
                Ok(versions.map_err(|error| anyhow!("{error}"))?.events)
            }
        }
    }

    /// The fields that every command's JSON begins with.
    pub(super) fn json(&self) -> Value {
        let from = self.origin().map(|_| &self.name);
        json!({ "revision": self.revision, "time": self.at_ms.map(date::exact), "from": from })
    }
}

impl fmt::Display for Source<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = match self.at_ms {
            None => "time unknown".to_owned(),
            Some(at_ms) if self.uncertainty_ms == 0 => date::exact(at_ms),
            Some(at_ms) if self.uncertainty_ms >= at_ms => format!("{} or earlier", date::exact(at_ms)),
            Some(at_ms) => format!("between {} and {}", date::exact(at_ms - self.uncertainty_ms), date::exact(at_ms)),
        };
        write!(f, "revision {} ({time}) of {}", self.revision, self.name)
    }
}

/// Like [`Source::versions`], for the live history. Revision 0 stands for the current one.
pub(super) fn live_versions(cluster: &Cluster, key: &[u8], revision: i64) -> Result<Vec<Event>> {
    let request = HistoryRequest { key: Bytes::copy_from_slice(key), revision, limit: VERSIONS_MAX };
    let client = |service| KeysClient::new(service).max_decoding_message_size(usize::MAX);
    Ok(cluster.call(async |service| client(service).history(request.clone()).await)?.events)
}

/// Whether the server lacks the call: it is an etcd, or of an older release.
pub(super) fn is_unimplemented(error: &anyhow::Error) -> bool {
    cluster::refusal(error).is_some_and(|status| status.code() == Code::Unimplemented)
}

pub(super) fn point_in_time(cluster: &Cluster, request: MomentRequest) -> Result<MomentResponse> {
    cluster.call(async |service| KeysClient::new(service).moment(request).await)
}

/// Like [`point_in_time`], but returns `None` if the server lacks the call.
pub(super) fn find_point(cluster: &Cluster, request: MomentRequest) -> Result<Option<MomentResponse>> {
    match point_in_time(cluster, request) {
        Err(error) if is_unimplemented(&error) => Ok(None),
        found => found.map(Some),
    }
}

/// Finds the newest revision that is known to have existed at a time.
fn revision_at(cluster: &Cluster, at_ms: u64, warnings: &Warnings) -> Result<MomentResponse> {
    let Some(found) = find_point(cluster, MomentRequest { at_ms: at_ms.max(1), revision: 0 })? else {
        bail!(
            "the server is an etcd or an older release of Kuorum, and can't find the revision of a time: use --revision"
        );
    };
    let skew_ms = found.now_ms.abs_diff(unix_ms());
    if skew_ms > CLOCK_SKEW_MS_MAX {
        warnings.add(format!("the member's clock differs from this machine's by {}", time_text(skew_ms / 1_000)));
    }
    if at_ms > found.now_ms + CLOCK_SKEW_MS_MAX {
        bail!("{} is in the future: the member's clock is at {}", date::exact(at_ms), date::text(found.now_ms));
    }
    if found.revision == 0 {
        return Err(BeforeHistory.into());
    }
    if found.uncertain_revision > found.revision.max(found.compact_revision) {
        warnings.add(format!(
            "the member does not know exactly when it wrote {}, which may be older than {}; see kuorum keys log",
            revisions_text(found.revision + 1, found.uncertain_revision),
            date::exact(at_ms)
        ));
    }
    Ok(found)
}

pub(super) fn revisions_text(first: i64, last: i64) -> String {
    if first == last { format!("revision {first}") } else { format!("revisions {first} to {last}") }
}

/// Whether the live history does not reach back to the moment.
pub(super) fn is_too_old(error: &anyhow::Error) -> bool {
    error.is::<BeforeHistory>() || cluster::refusal(error).is_some_and(cluster::is_compacted)
}

/// Turns an error for which [`is_too_old`] holds into one with the command that reads the backups.
pub(super) fn point_to_backups(
    error: anyhow::Error,
    cluster: &Cluster,
    point_in_time: PointInTime,
    line: &CommandLine,
) -> anyhow::Error {
    if !is_too_old(&error) {
        return error;
    }
    let (problem, line) = match point_in_time {
        PointInTime::Revision(revision) => {
            (format!("revision {revision} is compacted"), line.without(&["--time"]).with("--revision", revision))
        }
        PointInTime::Time(at_ms) => {
            let time = date::exact(at_ms);
            (format!("the history at {time} is compacted or unknown"), line.with("--time", time))
        }
        PointInTime::Newest => return anyhow!("a compaction has overtaken the read: run the command again"),
    };
    let begins = match find_point(cluster, MomentRequest::default()).ok().flatten() {
        Some(MomentResponse { compact_revision, oldest_ms, .. }) if oldest_ms > 0 => {
            format!(
                " The history has revision {} on, and times from {}.",
                compact_revision.max(1),
                date::exact(oldest_ms)
            )
        }
        Some(found) => format!(" The history has revision {} on.", found.compact_revision.max(1)),
        None => String::new(),
    };
    // The user has not seen a plan from that source.
    let line = line.without(&["--yes"]);
    anyhow!("{problem}.{begins} {}", BackupsHint::of(cluster, point_in_time).advice(&line))
}

fn scan_store<'a>(
    store: &'a Store,
    range: KeyRange<'_>,
    revision: i64,
    fields: Fields,
) -> impl Iterator<Item = Result<KeyValue>> + use<'a> {
    let wire = cluster::range_request(range);
    let keys_only = fields == Fields::KeysOnly;
    let key = wire.key;
    let range_end = wire.range_end;
    let limit = PAGE_KEYS_MAX as i64;
    let mut rest = Some(RangeQuery { key, range_end, limit, revision, keys_only, ..RangeQuery::default() });
    let pages = std::iter::from_fn(move || {
        let query = rest.take()?;
        let mut page = Page::default();
        if let Err(error) = store.visit_uncounted(&query, &mut ReadBudget::UNBOUNDED.clone(), &mut page) {
            return Some(vec![Err(anyhow!("the scratch store: {error}"))]);
        }
        if let Some(last) = page.keys.last().filter(|_| page.is_full() && !query.range_end.is_empty()) {
            rest = Some(RangeQuery { key: [&last.key[..], &[0]].concat().into(), ..query });
        }
        Some(page.keys.into_iter().map(Ok).collect())
    });
    pages.flatten()
}

#[derive(Default)]
struct Page {
    keys: Vec<KeyValue>,
    bytes: usize,
}

impl Page {
    fn is_full(&self) -> bool {
        self.keys.len() >= PAGE_KEYS_MAX || self.bytes >= PAGE_BYTES_MAX
    }
}

impl RangeSink for Page {
    fn restart(&mut self) {
        *self = Self::default();
    }

    fn push(&mut self, found: KeyValueRef<'_>) -> ControlFlow<()> {
        self.bytes += found.key.len() + found.value.len();
        self.keys.push(found.to_owned());
        if self.is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_revision_is_no_span() {
        assert_eq!([revisions_text(26, 26), revisions_text(26, 27)], ["revision 26", "revisions 26 to 27"]);
    }
}
