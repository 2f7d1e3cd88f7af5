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
use super::watch::{self, ReadOutcome};

const SORT_FAILED: &str =
    "the changes can't be sorted on disk; if the disk is full, name another directory with --work-dir";

/// The writes to undo: those of the revisions after `after`, up to and including `through`.
///
/// The `Debug` text of this type identifies journals and kept copies on disk, so it must not change.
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
    /// Whether the key was deleted after the span.
    #[prost(bool, tag = "4")]
    pub(super) is_deleted_later: bool,
}

impl Change {
    /// Returns true if the live key is in the state that it had at the end of the span. `None` stands for a missing
    /// key. A later write of the same value, as by the undo of a later row, does not count as a difference.
    pub(super) fn matches_end_of_span(&self, live: Option<&KeyValue>) -> bool {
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
    /// The version that this write replaced. Not read for a delete after the span.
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
    write_count: u32,
    /// All revisions up to this one are read.
    read_to: i64,
    /// The warning that some deletes after the span are unknown, because their revisions can't be read.
    gap_warning: Option<String>,
}

impl Span {
    /// Describes the span in words, such as `the deletes of revisions 4 to 9`.
    pub(super) fn text(self) -> String {
        let noun = match self.kinds {
            WriteKinds::Both => "writes",
            WriteKinds::Deletes => "deletes",
            WriteKinds::Puts => "puts",
        };
        format!("the {noun} of {}", revisions_text(self.after + 1, self.through))
    }

    /// Returns true if the deletes after the span must be read too. The plan uses them to warn of keys that it restores
    /// although somebody has deleted them again.
    pub(super) fn needs_later_deletes(self) -> bool {
        self.kinds != WriteKinds::Puts
    }
}

impl ChangeSorter {
    /// Creates a sorter for the writes of `keys` in `span`. Its scratch files go into `dir`.
    pub(super) fn new(keys: Selection, span: Span, dir: &Path) -> Self {
        Self { keys, span, sorter: ExternalSorter::new(dir), write_count: 0, read_to: span.after, gap_warning: None }
    }

    /// Reads from the live history what is not read yet: the rest of the span, and then the deletes after it, up to the
    /// revision `planned_at`. Fails with [`BeforeHistory`] if a part of the span is compacted.
    pub(super) fn read_live(&mut self, cluster: &Cluster, planned_at: i64) -> Result<()> {
        let through = self.span.through;
        if self.read_to < through {
            if through > planned_at {
                bail!(
                    "--through {through} is after the plan, which is made at revision {planned_at}: \
                     use a --through of at most {planned_at}"
                );
            }
            self.read_live_span(cluster)?;
        }

        if self.span.needs_later_deletes() {
            self.read_live_deletes(cluster, planned_at)?;
        }
        Ok(())
    }

    /// Reads the unread writes of the span from the live history, each with the version that it replaced.
    fn read_live_span(&mut self, cluster: &Cluster) -> Result<()> {
        let mut request = watch::request_for(self.keys.range(), self.read_to + 1);
        request.prev_kv = true;
        match self.span.kinds {
            WriteKinds::Both => {}
            WriteKinds::Deletes => request.filters.push(FilterType::Noput.into()),
            WriteKinds::Puts => request.filters.push(FilterType::Nodelete.into()),
        }

        let mut progress = Progress::of_items("reading the changes", 0);
        let outcome = watch::read(cluster, request, self.span.through, &mut |event| {
            progress.add(1);
            self.add_event(event)
        })?;
        if outcome != ReadOutcome::Complete {
            return Err(BeforeHistory.into());
        }

        self.read_to = self.span.through;
        Ok(())
    }

    /// Reads the deletes after the span from the live history, up to the revision `through`. Compacted revisions are
    /// skipped with a warning.
    fn read_live_deletes(&mut self, cluster: &Cluster, through: i64) -> Result<()> {
        while self.read_to < through {
            let mut request = watch::request_for(self.keys.range(), self.read_to + 1);
            request.filters.push(FilterType::Noput.into());

            match watch::read(cluster, request, through, &mut |event| self.add_event(event))? {
                ReadOutcome::Complete => self.read_to = through,
                ReadOutcome::Compacted(compacted) => {
                    // Skip at least one revision, so that the loop ends.
                    let last_skipped = (compacted - 1).max(self.read_to + 1);
                    self.skip_to(last_skipped);
                }
            }
        }
        Ok(())
    }

    /// Fails unless the whole span has been read from backups or a snapshot.
    pub(super) fn check_whole(&self) -> Result<()> {
        if self.read_to < self.span.through {
            return Err(self.missing_writes_error(self.span.through));
        }
        Ok(())
    }

    /// Returns the error that `--from` does not have the unread writes of the span, up to the revision `through`.
    fn missing_writes_error(&self, through: i64) -> anyhow::Error {
        let revisions = revisions_text(self.read_to + 1, through.min(self.span.through));
        anyhow!(
            "the source in --from does not have the writes of {revisions}. To list the writes that it has, run \
             `kuorum keys log` with the same --from"
        )
    }

    /// Sorts the collected writes, and writes the result in key order: a [`Change`] for each key to `changes`, and the
    /// key's version from before the span, if it had one, to `past`. Returns the warnings for the user.
    pub(super) fn finish(self, past: &mut SpoolWriter, changes: &mut SpoolWriter<Change>) -> Result<Vec<String>> {
        assert!(
            self.read_to >= self.span.through,
            "the span ends at revision {}, but is read only up to {}",
            self.span.through,
            self.read_to
        );
        let mut sorted = self.sorter.finish().context(SORT_FAILED)?;
        let mut records = sorted.drain().context(SORT_FAILED)?;

        let mut current: Option<KeyWrites> = None;
        let mut interleaved = Names::default();
        while let Some((sort_key, encoded)) = records.next().context(SORT_FAILED)? {
            let (escaped_key, _) = record::split_kv_key(sort_key).context(SORT_FAILED)?;
            let key = record::unescape(escaped_key);

            // The writes of a key are adjacent, so a new key completes the one before.
            if let Some(complete) = current.take_if(|writes| writes.change.key != key) {
                complete.finish(past, changes, &mut interleaved)?;
            }

            let write = KeyWrite::decode(encoded).context(SORT_FAILED)?;
            let writes = current.get_or_insert_with(|| KeyWrites::new(key.into()));
            writes.add(write, self.span);
        }
        if let Some(last) = current {
            last.finish(past, changes, &mut interleaved)?;
        }

        let mut warnings = Vec::new();
        if let Some(warning) = self.gap_warning {
            warnings.push(warning);
        }
        if let Some(names) = interleaved.text() {
            warnings.push(format!(
                "these keys go back to their state before {}, although they were also written in between: {names}. \
                 To see each write of a key, run `kuorum keys log KEY`",
                self.span.text()
            ));
        }
        Ok(warnings)
    }

    /// Adds the write of a watch event. Fails with [`BeforeHistory`] if the write is in the span, and the version that
    /// it replaced is compacted.
    fn add_event(&mut self, event: Event) -> Result<()> {
        let is_delete = event.r#type() == EventType::Delete;
        let kv = event.kv.unwrap_or_default();

        // A member leaves out a previous version that is compacted.
        let is_in_span = kv.mod_revision <= self.span.through;
        let had_previous = is_delete || kv.version > 1;
        if is_in_span && had_previous && event.prev_kv.is_none() {
            return Err(BeforeHistory.into());
        }

        let digest = if is_delete { Vec::new() } else { digest(&kv.value) };
        let write = KeyWrite { revision: kv.mod_revision, is_delete, previous: event.prev_kv, digest };
        self.add(&kv.key, &write)
    }

    /// Adds a write of the scratch store that `part` has, unless it is of another key or kind, or a put after the span.
    fn add_archived(&mut self, part: &HistoryPart<'_>, write: Write<'_>) -> Result<()> {
        let Write { revision, key, change } = write;
        let is_delete = change == KeyChange::Deleted;
        let is_in_span = revision.0 <= self.span.through;
        let is_wanted = if is_delete {
            self.span.kinds != WriteKinds::Puts
        } else {
            self.span.kinds != WriteKinds::Deletes && is_in_span
        };
        if !is_wanted || !self.keys.contains(key) {
            return Ok(());
        }

        let mut write = KeyWrite { revision: revision.0, is_delete, previous: None, digest: Vec::new() };
        if is_in_span {
            write.previous = archived_version(part, key, Revision(revision.0 - 1))?;
        }
        if !is_delete && let Some(written) = archived_version(part, key, revision)? {
            write.digest = digest(&written.value);
        }
        self.add(key, &write)
    }

    /// Passes one write of `key` to the external sorter.
    fn add(&mut self, key: &[u8], write: &KeyWrite) -> Result<()> {
        self.write_count = self.write_count.wrapping_add(1);

        // This is the store's own order: by key, and then the newest first.
        let sort_key = record::kv_key(key, ChangeId { main: Revision(write.revision), sub: self.write_count });
        self.sorter.push(&sort_key, &[&write.encode_to_vec()]).context(SORT_FAILED)
    }

    /// Skips the revisions after the span that can't be read, up to `revision`. Only the first gap causes a warning.
    fn skip_to(&mut self, revision: i64) {
        if self.gap_warning.is_none() {
            let revisions = revisions_text(self.read_to + 1, revision);
            self.gap_warning = Some(format!(
                "neither the source nor the live history has {revisions}. If a key was created and deleted again in \
                 that gap, it is restored without a warning. To add the newest writes to the backups, run \
                 `kuorum backup now`"
            ));
        }
        self.read_to = revision;
    }
}

/// Reads `key` at `revision` from the scratch store of `part`. Returns `None` if the key did not exist then.
fn archived_version(part: &HistoryPart<'_>, key: &[u8], revision: Revision) -> Result<Option<KeyValue>> {
    part.store.get_at(key, revision).map_err(|error| anyhow!("the temporary copy of --from can't be read: {error}"))
}

impl HistorySink for ChangeSorter {
    fn pass_bump(&mut self, through: i64) {
        self.read_to = through;
    }

    /// Collects the writes of one part of the archived history. A gap before the part is an error within the span, and
    /// only a warning after it.
    fn read(&mut self, part: HistoryPart<'_>) -> Result<()> {
        let has_gap = part.after > self.read_to;
        if has_gap {
            if self.read_to < self.span.through {
                return Err(self.missing_writes_error(part.after));
            }
            self.skip_to(part.after);
        }

        part.visit(&mut |write| self.add_archived(&part, write))?;
        self.read_to = part.through;
        Ok(())
    }
}

/// Reduces the writes of one key, the newest first, to its [`Change`] and its version from before the span.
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

    /// Adds the next older write of the key.
    fn add(&mut self, write: KeyWrite, span: Span) {
        // Only deletes are collected after the span.
        if write.revision > span.through {
            self.change.is_deleted_later = true;
            return;
        }

        let is_last_of_span = self.oldest.is_none();
        if is_last_of_span && !write.is_delete {
            self.change.mod_revision = write.revision;
            self.change.digest.clone_from(&write.digest);
        }

        if let Some(newer) = &self.oldest
            && !write.directly_precedes(newer)
        {
            self.is_interleaved = true;
        }
        self.oldest = Some(write);
    }

    /// Writes the key's version from before the span to `past`, and its change to `changes`. Adds the key to
    /// `interleaved` if it needs that warning. A key without a write in the span is left out.
    fn finish(self, past: &mut SpoolWriter, changes: &mut SpoolWriter<Change>, interleaved: &mut Names) -> Result<()> {
        let Some(oldest) = self.oldest else { return Ok(()) };

        if self.is_interleaved {
            interleaved.add(&key_text(&self.change.key));
        }
        if let Some(previous) = &oldest.previous {
            past.push(previous)?;
        }
        changes.push(&self.change)
    }
}

impl KeyWrite {
    /// Returns true if the key had no other write between this one and `newer`.
    fn directly_precedes(&self, newer: &Self) -> bool {
        // A watch that was resumed may have delivered the same write twice.
        if newer.revision == self.revision {
            return true;
        }
        match &newer.previous {
            Some(previous) => previous.mod_revision == self.revision,
            None => self.is_delete,
        }
    }
}
