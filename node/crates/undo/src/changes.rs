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
use kuorum_api::service::keys::bursts::Write;
use kuorum_base::progress::Progress;
use kuorum_client::output::key_text;
use kuorum_proto::etcdserverpb::WatchCreateRequest;
use kuorum_proto::etcdserverpb::watch_create_request::FilterType;
use kuorum_proto::mvccpb::event::EventType;
use kuorum_proto::mvccpb::{Event, KeyValue};
use kuorum_store::external_sort::ExternalSorter;
use kuorum_store::mvcc::change_log::KeyChange;
use kuorum_store::mvcc::record;
use kuorum_store::mvcc::revision::{ChangeId, Revision};
use prost::Message as _;

use super::archive::{HistoryPart, HistorySink};
use super::arguments::Selection;
use super::cluster::Cluster;
use super::cursor::Keyed;
use super::printer::Names;
use super::source::{BeforeHistory, revisions_text};
use super::spool::SpoolWriter;
use super::watch::{self, Reading};

/// The mod revision of a [`Change`] whose key was deleted after the span. No key has it.
const DELETED_LATER: i64 = -1;
const SORT_FAILED: &str = "the changes can't be sorted; name a directory with more space by --work-dir";

/// The writes to undo: those of the revisions after `after`, up to `through`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Span {
    pub(super) after: i64,
    pub(super) through: i64,
    pub(super) kinds: Kinds,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kinds {
    Both,
    Deletes,
    Puts,
}

/// A key that the span has changed.
#[derive(Clone, prost::Message)]
pub(super) struct Change {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    /// The mod revision that the key has if nothing has changed it again. 0 if it is missing then.
    #[prost(int64, tag = "2")]
    pub(super) mod_revision: i64,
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
            Kinds::Both => "writes",
            Kinds::Deletes => "deletes",
            Kinds::Puts => "puts",
        };
        format!("the {noun} of {}", revisions_text(self.after + 1, self.through))
    }

    /// A key that is put has a mod revision, which shows any later write. A missing key does not.
    pub(super) fn needs_later_deletes(self) -> bool {
        self.kinds != Kinds::Puts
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
                Kinds::Both => None,
                Kinds::Deletes => Some(FilterType::Noput),
                Kinds::Puts => Some(FilterType::Nodelete),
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
            open.get_or_insert_with(|| KeyWrites::new(key.into(), &write, self.span)).add(write, self.span);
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
        self.add(&kv.key, &KeyWrite { revision: kv.mod_revision, is_delete, previous: event.prev_kv })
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
                 returns too. `kuorum backup now` adds the newest writes to the backups",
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
            let is_wanted =
                if is_delete { kinds != Kinds::Puts } else { kinds != Kinds::Deletes && revision.0 <= through };
            if !is_wanted || !self.keys.contains(key) {
                return Ok(());
            }
            let previous = (revision.0 <= through).then(|| part.store.get_at(key, Revision(revision.0 - 1)));
            let previous = previous.transpose().map_err(|error| anyhow!("the scratch store: {error}"))?.flatten();
            self.add(key, &KeyWrite { revision: revision.0, is_delete, previous })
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
    fn new(key: Bytes, newest: &KeyWrite, span: Span) -> Self {
        let mod_revision = match newest {
            _ if newest.revision > span.through => DELETED_LATER,
            KeyWrite { is_delete: true, .. } => 0,
            KeyWrite { revision, .. } => *revision,
        };
        Self { change: Change { key, mod_revision }, oldest: None, is_interleaved: false }
    }

    fn add(&mut self, write: KeyWrite, span: Span) {
        if write.revision > span.through {
            return;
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
