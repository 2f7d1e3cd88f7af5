//! `--through`: the keys that a span of revisions has changed, with their versions from just before.
//!
//! ```text
//! writes in the span, and later deletes --sort by key--> the past versions, and a Change for each key
//! ```
//!
//! A key goes back to before its first write that is undone. With `--deletes`, that is the version which its first
//! delete has removed, even if it was put within the span.

use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use kuorum_base::command::WriteKinds;
use kuorum_base::progress::Progress;
use kuorum_client::output::key_text;
use kuorum_proto::etcdserverpb::WatchCreateRequest;
use kuorum_proto::etcdserverpb::watch_create_request::FilterType;
use kuorum_proto::mvccpb::event::EventType;
use kuorum_proto::mvccpb::{Event, KeyValue};
use kuorum_store::bursts::Write;
use kuorum_store::external_sort::ExternalSorter;
use kuorum_store::mvcc::change_log::KeyChange;
use kuorum_store::mvcc::record;
use kuorum_store::mvcc::revision::{ChangeId, Revision};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::archive::{HistoryPart, HistorySink};
use super::arguments::Selection;
use super::cluster::Cluster;
use super::cursor::Keyed;
use super::printer::Names;
use super::source::{BeforeHistory, revisions_text};
use super::spool::SpoolWriter;
use super::watch::{self, Reading};

const SORT_FAILED: &str = "the changes can't be sorted; name a directory with more space by --work-dir";

/// The writes to undo: those of the revisions after `after`, up to `through`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Span {
    pub(super) after: i64,
    pub(super) through: i64,
    pub(super) kinds: WriteKinds,
}

/// A key that the span has changed.
#[derive(Clone, prost::Message)]
pub(super) struct Change {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    /// The mod revision that the span has left. 0 if it has left the key missing.
    #[prost(int64, tag = "2")]
    mod_revision: i64,
    /// The digest of the value that the span has left. Empty in the copies of release 0.4.0.
    #[prost(bytes = "vec", tag = "3")]
    digest: Vec<u8>,
    #[prost(bool, tag = "4")]
    pub(super) is_deleted_later: bool,
}

impl Change {
    /// Whether the key is as the span has left it. It may have been written since, as by the undo of a later row.
    pub(super) fn has_left(&self, live: Option<&KeyValue>) -> bool {
        match live {
            Some(live) => live.mod_revision == self.mod_revision || digest(&live.value) == self.digest,
            None => self.mod_revision == 0,
        }
    }
}

fn digest(value: &[u8]) -> Vec<u8> {
    Sha256::digest(value).to_vec()
}

impl Keyed for Change {
    fn key(&self) -> &Bytes {
        &self.key
    }
}

/// One write of a key.
#[derive(Clone, prost::Message)]
struct KeyWrite {
    #[prost(int64, tag = "1")]
    revision: i64,
    #[prost(bool, tag = "2")]
    is_delete: bool,
    /// The version that it has replaced. Not read for a delete after the span.
    #[prost(message, optional, tag = "3")]
    previous: Option<KeyValue>,
    /// The digest of the value of a put.
    #[prost(bytes = "vec", tag = "4")]
    digest: Vec<u8>,
}

/// Collects the writes of a span, from backups and from the live history.
pub(super) struct ChangeSorter {
    keys: Selection,
    span: Span,
    sorter: ExternalSorter,
    /// Counts the writes, and so keeps two of one key and revision apart.
    count: u32,
    /// All revisions up to this one are read.
    read_to: i64,
    /// Says which later deletes are unknown.
    gap_warning: Option<String>,
}

impl Span {
    /// Words such as `the deletes of revisions 4 to 9`.
    pub(super) fn text(self) -> String {
        let noun = match self.kinds {
            WriteKinds::Both => "writes",
            WriteKinds::Deletes => "deletes",
            WriteKinds::Puts => "puts",
        };
        format!("the {noun} of {}", revisions_text(self.after + 1, self.through))
    }

    /// The plan names the keys that return although somebody has deleted them again.
    pub(super) fn needs_later_deletes(self) -> bool {
        self.kinds != WriteKinds::Puts
    }
}

impl ChangeSorter {
    pub(super) fn new(keys: Selection, span: Span, dir: &Path) -> Self {
        Self { keys, span, sorter: ExternalSorter::new(dir), count: 0, read_to: span.after, gap_warning: None }
    }

    /// Reads from the live history what is not read yet, up to the revision `current`.
    pub(super) fn read_live(&mut self, cluster: &Cluster, current: i64) -> Result<()> {
        let (keys, Span { through, kinds, .. }) = (self.keys.clone(), self.span);
        let request = |after: i64, filter: Option<FilterType>| WatchCreateRequest {
            filters: Vec::from_iter(filter.map(Into::into)),
            ..watch::request_for(keys.range(), after + 1)
        };
        if self.read_to < through {
            if through > current {
                bail!("--through {through} is after the plan, which is of revision {current}");
            }
            let filter = match kinds {
                WriteKinds::Both => None,
                WriteKinds::Deletes => Some(FilterType::Noput),
                WriteKinds::Puts => Some(FilterType::Nodelete),
            };
            let mut progress = Progress::of_items("reading the changes", 0);
            let request = WatchCreateRequest { prev_kv: true, ..request(self.read_to, filter) };
            let reading = watch::read(cluster, request, through, &mut |event| {
                progress.add(1);
                self.add_event(event)
            })?;
            if reading != Reading::Whole {
                return Err(BeforeHistory.into());
            }
            self.read_to = through;
        }
        while self.span.needs_later_deletes() && self.read_to < current {
            let request = request(self.read_to, Some(FilterType::Noput));
            match watch::read(cluster, request, current, &mut |event| self.add_event(event))? {
                Reading::Whole => self.read_to = current,
                Reading::Compacted(compacted) => self.skip_to((compacted - 1).max(self.read_to + 1)),
            }
        }
        Ok(())
    }

    /// Fails unless backups or a snapshot have had the whole span.
    pub(super) fn check_whole(&self) -> Result<()> {
        if self.read_to < self.span.through {
            bail!("{}", self.lack_text(self.span.through));
        }
        Ok(())
    }

    fn lack_text(&self, through: i64) -> String {
        let lacking = revisions_text(self.read_to + 1, through.min(self.span.through));
        format!(
            "the source lacks the writes of {lacking}: `kuorum keys log` with the same --from lists those that it has"
        )
    }

    /// Writes the keys in their order. Returns the warnings.
    pub(super) fn finish(self, past: &mut SpoolWriter, changes: &mut SpoolWriter<Change>) -> Result<Vec<String>> {
        assert!(self.read_to >= self.span.through, "the span is read whole");
        let mut sorted = self.sorter.finish().context(SORT_FAILED)?;
        let mut records = sorted.drain().context(SORT_FAILED)?;
        let mut open: Option<KeyWrites> = None;
        let mut interleaved = Names::default();
        let mut close = |writes: Option<KeyWrites>| -> Result<()> {
            let Some(KeyWrites { change, oldest: Some(oldest), is_interleaved }) = writes else { return Ok(()) };
            if is_interleaved {
                interleaved.add(&key_text(&change.key));
            }
            oldest.previous.iter().try_for_each(|previous| past.push(previous))?;
            changes.push(&change)
        };
        while let Some((sort_key, encoded)) = records.next().context(SORT_FAILED)? {
            let key = record::unescape(record::split_kv_key(sort_key).context(SORT_FAILED)?.0);
            close(open.take_if(|writes| writes.change.key != key))?;
            let write = KeyWrite::decode(encoded).context(SORT_FAILED)?;
            open.get_or_insert_with(|| KeyWrites::new(key.into())).add(write, self.span);
        }
        close(open)?;
        let interleaved = interleaved.text().map(|names| {
            format!(
                "these were also written in between, and go back to before the first of {}: {names}. `kuorum keys log \
                 KEY` has a row for each write",
                self.span.text()
            )
        });
        Ok(self.gap_warning.into_iter().chain(interleaved).collect())
    }

    fn add_event(&mut self, event: Event) -> Result<()> {
        let is_delete = event.r#type() == EventType::Delete;
        let kv = event.kv.unwrap_or_default();
        // A member leaves out a previous version that is compacted.
        if kv.mod_revision <= self.span.through && event.prev_kv.is_none() && (is_delete || kv.version > 1) {
            return Err(BeforeHistory.into());
        }
        let digest = if is_delete { Vec::new() } else { digest(&kv.value) };
        self.add(&kv.key, &KeyWrite { revision: kv.mod_revision, is_delete, previous: event.prev_kv, digest })
    }

    fn add(&mut self, key: &[u8], write: &KeyWrite) -> Result<()> {
        self.count = self.count.wrapping_add(1);
        // The store's own order: by key, and then the newest first.
        let sort_key = record::kv_key(key, ChangeId { main: Revision(write.revision), sub: self.count });
        self.sorter.push(&sort_key, &[&write.encode_to_vec()]).context(SORT_FAILED)
    }

    fn skip_to(&mut self, revision: i64) {
        self.gap_warning.get_or_insert_with(|| {
            format!(
                "neither the source nor the live history has {}. A key that was created and deleted again by then \
                 returns without a warning. `kuorum backup now` adds the newest writes to the backups",
                revisions_text(self.read_to + 1, revision)
            )
        });
        self.read_to = revision;
    }
}

impl HistorySink for ChangeSorter {
    fn pass_bump(&mut self, through: i64) {
        self.read_to = through;
    }

    fn read(&mut self, part: HistoryPart<'_>) -> Result<()> {
        if part.after > self.read_to {
            if self.read_to < self.span.through {
                bail!("{}", self.lack_text(part.after));
            }
            self.skip_to(part.after);
        }
        let Span { through, kinds, .. } = self.span;
        part.visit(&mut |Write { revision, key, change }| {
            let is_delete = change == KeyChange::Deleted;
            let is_wanted = if is_delete {
                kinds != WriteKinds::Puts
            } else {
                kinds != WriteKinds::Deletes && revision.0 <= through
            };
            if !is_wanted || !self.keys.contains(key) {
                return Ok(());
            }

            let version_at = |at| part.store.get_at(key, at).map_err(|error| anyhow!("the scratch store: {error}"));
            let mut write = KeyWrite { revision: revision.0, is_delete, previous: None, digest: Vec::new() };
            if revision.0 <= through {
                write.previous = version_at(Revision(revision.0 - 1))?;
            }
            if !is_delete && let Some(written) = version_at(revision)? {
                write.digest = digest(&written.value);
            }
            self.add(key, &write)
        })?;
        self.read_to = part.through;
        Ok(())
    }
}

/// Takes the writes of one key, the newest first.
struct KeyWrites {
    change: Change,
    /// The oldest write so far that is undone.
    oldest: Option<KeyWrite>,
    /// Whether a write of the other kind lies between two that are undone.
    is_interleaved: bool,
}

impl KeyWrites {
    fn new(key: Bytes) -> Self {
        Self { change: Change { key, ..Change::default() }, oldest: None, is_interleaved: false }
    }

    fn add(&mut self, write: KeyWrite, span: Span) {
        if write.revision > span.through {
            self.change.is_deleted_later = true;
            return;
        }

        let is_last_of_span = self.oldest.is_none();
        if is_last_of_span && !write.is_delete {
            self.change.mod_revision = write.revision;
            self.change.digest.clone_from(&write.digest);
        }

        let precedes = |newer: &KeyWrite| match &newer.previous {
            // A watch that was resumed has repeated it.
            _ if newer.revision == write.revision => true,
            Some(previous) => previous.mod_revision == write.revision,
            None => write.is_delete,
        };
        self.is_interleaved |= !self.oldest.as_ref().is_none_or(precedes);
        self.oldest = Some(write);
    }
}
