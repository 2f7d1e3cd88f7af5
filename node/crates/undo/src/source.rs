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

/// The name of the cluster's own MVCC history in messages.
const LIVE_HISTORY: &str = "the live history";
/// The most versions of one key that are read.
const VERSIONS_MAX: u32 = 1_000;
/// A page of a scratch store ends at either bound.
const PAGE_KEYS_MAX: usize = 4_096;
const PAGE_BYTES_MAX: usize = 1 << 20;
/// A smaller difference between the member's clock and the local one causes no warning.
const CLOCK_SKEW_MS_MAX: u64 = 5_000;

/// The keys as they were at one revision.
pub(super) struct Source<'a> {
    keys: Keys<'a>,
    revision: i64,
    /// The time of the revision, if it is known.
    at_ms: Option<u64>,
    /// How much earlier the revision may have been written.
    uncertainty_ms: u64,
    /// The name of the source in messages.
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
            output::warn_later(warning.clone());
            all.push(warning);
        }
    }

    pub(super) fn to_vec(&self) -> Vec<String> {
        self.0.lock().clone()
    }
}

/// The place that a [`Source`] reads from.
enum Keys<'a> {
    Live(&'a Cluster),
    Archive(Box<Archive>),
}

/// The error for a point in time before the first one that the history knows.
#[derive(Debug)]
pub(super) struct BeforeHistory;

impl fmt::Display for BeforeHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the history does not reach back to that time")
    }
}

impl std::error::Error for BeforeHistory {}

impl<'a> Source<'a> {
    /// Opens the source that the flags name. `cluster` may be `None` only with `--from`.
    pub(super) fn open(flags: &PastFlags, point_in_time: PointInTime, cluster: Option<&'a Cluster>) -> Result<Self> {
        let warnings = Warnings::default();
        let archive = flags.archive_source(point_in_time, cluster, &warnings).open()?;
        let (Some(archive), Some(from)) = (archive, &flags.archive.from) else {
            let cluster = cluster.expect("a command without --from has connected");
            return Self::open_live(cluster, point_in_time, warnings);
        };

        Ok(Self {
            revision: archive.revision,
            at_ms: archive.at_ms,
            keys: Keys::Archive(Box::new(archive)),
            uncertainty_ms: 0,
            name: from.display().to_string(),
            is_point_named: point_in_time != PointInTime::Newest,
            warnings,
        })
    }

    /// Opens the source for undoing a span of revisions. With `--from`, `sorter` reads the archive's writes at once: to
    /// the end of the span or, if later deletes matter, to where the live history begins.
    pub(super) fn of_span(
        flags: &PastFlags,
        span: Span,
        cluster: &'a Cluster,
        sorter: ChangeSorter,
    ) -> Result<(Self, ChangeSorter)> {
        let Some(from) = &flags.archive.from else {
            let source = Self::open(flags, PointInTime::Revision(span.after), Some(cluster))?;
            return Ok((source, sorter));
        };

        let compacted = live_compact_revision(cluster)?;
        let through = if span.needs_later_deletes() { span.through.max(compacted) } else { span.through };
        let warnings = Warnings::default();
        let archive_source = flags.archive_source(PointInTime::Revision(span.through), Some(cluster), &warnings);
        let read = archive_source.with_history(|mut history| history.read(span.after, through, sorter))?;
        let (sorter, archive) = read.expect("there is a --from");
        sorter.check_whole()?;

        let source = Self {
            keys: Keys::Archive(Box::new(archive.expect("a store had the span"))),
            revision: span.after,
            at_ms: None,
            uncertainty_ms: 0,
            name: from.display().to_string(),
            is_point_named: true,
            warnings,
        };
        Ok((source, sorter))
    }

    /// Opens the cluster's own history at a point in time.
    fn open_live(cluster: &'a Cluster, point_in_time: PointInTime, warnings: Warnings) -> Result<Self> {
        let MomentResponse { revision, at_ms, uncertainty_ms, .. } = match point_in_time {
            PointInTime::Time(at_ms) => revision_at(cluster, at_ms, &warnings)?,
            PointInTime::Newest => dated_revision(cluster, cluster.revision()?)?,
            PointInTime::Revision(revision) => {
                let current = cluster.revision()?;
                if revision > current {
                    bail!(
                        "revision {revision} is in the future: the cluster is at revision {current}; name a revision \
                         of at most {current}"
                    );
                }
                dated_revision(cluster, revision)?
            }
        };

        Ok(Self {
            keys: Keys::Live(cluster),
            revision,
            at_ms: (at_ms > 0).then_some(at_ms),
            uncertainty_ms,
            name: LIVE_HISTORY.to_owned(),
            is_point_named: point_in_time != PointInTime::Newest,
            warnings,
        })
    }

    /// Returns whether the user gave `--time` or `--revision`. Without them, the source's newest revision is read.
    pub(super) fn is_point_named(&self) -> bool {
        self.is_point_named
    }

    /// Returns the revision up to which the source's history is compacted. It is below 1 if nothing is compacted.
    pub(super) fn compacted(&self) -> Result<i64> {
        match &self.keys {
            Keys::Live(cluster) => live_compact_revision(cluster),
            Keys::Archive(archive) => Ok(archive.store.compacted().0),
        }
    }

    /// Returns the live history at `revision`, without checking that the revision exists. This is for a caller that may
    /// never read it. Messages call it by the name of `--from`, if that is given.
    pub(super) fn unread(cluster: &'a Cluster, revision: i64, flags: &PastFlags) -> Self {
        let name = match &flags.archive.from {
            Some(from) => from.display().to_string(),
            None => LIVE_HISTORY.to_owned(),
        };
        Self {
            keys: Keys::Live(cluster),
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

    /// Returns the revision that [`Self::scan`] reads. It is a later one if backups were read for a span.
    pub(super) fn scanned_revision(&self) -> i64 {
        match &self.keys {
            Keys::Live(_) => self.revision,
            Keys::Archive(archive) => archive.revision,
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the cluster that the backups or the snapshot were taken from. `None` for the live history.
    pub(super) fn origin(&self) -> Option<&Origin> {
        match &self.keys {
            Keys::Live(_) => None,
            Keys::Archive(archive) => Some(&archive.origin),
        }
    }

    /// Reads the keys of a range in key order, page by page.
    pub(super) fn scan(&self, range: KeyRange<'_>, fields: Fields) -> Box<dyn Iterator<Item = Result<KeyValue>> + '_> {
        match &self.keys {
            Keys::Live(cluster) => Box::new(cluster.scan(range, ReadAt::Revision(self.revision), fields)),
            Keys::Archive(archive) => Box::new(scan_store(&archive.store, range, archive.revision, fields)),
        }
    }

    /// Returns the puts and deletes of a key up to the source's revision, the newest first. Old ones may be missing.
    pub(super) fn versions(&self, key: &[u8]) -> Result<Vec<Event>> {
        self.versions_through(key, self.revision)
    }

    /// Returns the puts and deletes of a key up to `revision`, the newest first. Old ones may be missing.
    pub(super) fn versions_through(&self, key: &[u8], revision: i64) -> Result<Vec<Event>> {
        match &self.keys {
            Keys::Live(cluster) => live_versions(cluster, key, revision),
            Keys::Archive(archive) if revision < archive.store.compacted().0 => Err(BeforeHistory.into()),
            Keys::Archive(archive) => {
                let versions = archive.store.versions(key, Some(Revision(revision)), VERSIONS_MAX as usize);
                Ok(versions.map_err(|error| anyhow!("{error}"))?.events)
            }
        }
    }

    /// Returns the fields that every command's JSON begins with.
    pub(super) fn json(&self) -> Value {
        let from = if self.origin().is_some() { Some(&self.name) } else { None };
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

/// Returns the puts and deletes of a key in the live history up to `revision`, the newest first. Revision 0 stands for
/// the current one.
pub(super) fn live_versions(cluster: &Cluster, key: &[u8], revision: i64) -> Result<Vec<Event>> {
    let request = HistoryRequest { key: Bytes::copy_from_slice(key), revision, limit: VERSIONS_MAX };
    let client = |service| KeysClient::new(service).max_decoding_message_size(usize::MAX);
    Ok(cluster.call(async |service| client(service).history(request.clone()).await)?.events)
}

/// Returns whether the server does not implement the call, because it is etcd or an older release.
pub(super) fn is_unimplemented(error: &anyhow::Error) -> bool {
    cluster::refusal(error).is_some_and(|status| status.code() == Code::Unimplemented)
}

/// Asks the member for the revision at a time, or the time of a revision, and for the bounds of its history.
pub(super) fn point_in_time(cluster: &Cluster, request: MomentRequest) -> Result<MomentResponse> {
    cluster.call(async |service| KeysClient::new(service).moment(request).await)
}

/// Calls [`point_in_time`]. Returns `None` if the server does not implement that call.
pub(super) fn find_point(cluster: &Cluster, request: MomentRequest) -> Result<Option<MomentResponse>> {
    match point_in_time(cluster, request) {
        Err(error) if is_unimplemented(&error) => Ok(None),
        found => found.map(Some),
    }
}

/// Returns the revision up to which the live history is compacted. It is 0 if the server can't report it.
fn live_compact_revision(cluster: &Cluster) -> Result<i64> {
    let found = find_point(cluster, MomentRequest::default())?;
    Ok(found.map_or(0, |found| found.compact_revision))
}

/// Returns a revision with the time at which it was written. The time is 0 if the server can't report it.
fn dated_revision(cluster: &Cluster, revision: i64) -> Result<MomentResponse> {
    let found = find_point(cluster, MomentRequest { at_ms: 0, revision })?;
    Ok(MomentResponse { revision, ..found.unwrap_or_default() })
}

/// Finds the newest revision that is known to have existed at a time. Fails with [`BeforeHistory`] if there is none.
fn revision_at(cluster: &Cluster, at_ms: u64, warnings: &Warnings) -> Result<MomentResponse> {
    // In the request, 0 would mean that no time is given.
    let request = MomentRequest { at_ms: at_ms.max(1), revision: 0 };
    let Some(found) = find_point(cluster, request)? else {
        bail!(
            "the server is an etcd or an older release of Kuorum, and can't find the revision of a time: use --revision"
        );
    };

    let skew_ms = found.now_ms.abs_diff(unix_ms());
    if skew_ms > CLOCK_SKEW_MS_MAX {
        warnings.add(format!("the member's clock differs from this machine's by {}", time_text(skew_ms / 1_000)));
    }
    if at_ms > found.now_ms + CLOCK_SKEW_MS_MAX {
        bail!(
            "{} is in the future: the member's clock is at {}; name an earlier time",
            date::exact(at_ms),
            date::text(found.now_ms)
        );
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

/// Returns whether an error means that the history does not reach back to the point in time.
pub(super) fn is_too_old(error: &anyhow::Error) -> bool {
    error.is::<BeforeHistory>() || cluster::refusal(error).is_some_and(cluster::is_compacted)
}

/// Turns an error for which [`is_too_old`] holds into one with the command that reads the backups. Returns any other
/// error unchanged.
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
        PointInTime::Newest => return anyhow!("the revision was compacted while it was read: run the command again"),
    };
    let history_start = history_start_text(cluster);

    // The user has not seen a plan from the backups yet.
    let line = line.without(&["--yes"]);
    let advice = BackupsHint::of(cluster, point_in_time).advice(&line);
    anyhow!("{problem}.{history_start} {advice}")
}

/// Says where the live history begins, as a sentence after a space. Empty if the server does not report it.
fn history_start_text(cluster: &Cluster) -> String {
    let Ok(Some(found)) = find_point(cluster, MomentRequest::default()) else { return String::new() };
    let first = found.compact_revision.max(1);
    if found.oldest_ms == 0 {
        return format!(" The history begins at revision {first}.");
    }
    format!(" The history begins at revision {first}, and has times from {}.", date::exact(found.oldest_ms))
}

/// Reads the keys of a range from a scratch store, page by page. An error ends the iteration.
fn scan_store<'a>(
    store: &'a Store,
    range: KeyRange<'_>,
    revision: i64,
    fields: Fields,
) -> impl Iterator<Item = Result<KeyValue>> + use<'a> {
    let request = cluster::range_request(range);
    let mut next_query = Some(RangeQuery {
        key: request.key,
        range_end: request.range_end,
        limit: PAGE_KEYS_MAX as i64,
        revision,
        keys_only: fields == Fields::KeysOnly,
        ..RangeQuery::default()
    });

    let pages = std::iter::from_fn(move || {
        let query = next_query.take()?;
        let mut page = Page::default();
        if let Err(error) = store.visit_uncounted(&query, &mut ReadBudget::UNBOUNDED.clone(), &mut page) {
            return Some(vec![Err(anyhow!("the temporary store restored for --from can't be read: {error}"))]);
        }

        let is_single_key = query.range_end.is_empty();
        if page.is_full()
            && !is_single_key
            && let Some(last) = page.keys.last()
        {
            let key_after_last = [&last.key[..], &[0]].concat();
            next_query = Some(RangeQuery { key: key_after_last.into(), ..query });
        }
        Some(page.keys.into_iter().map(Ok).collect())
    });
    pages.flatten()
}

/// The keys from one read of a scratch store.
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
