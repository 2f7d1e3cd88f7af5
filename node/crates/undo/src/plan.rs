//! The plan of a restore: for each key, a pure decision from its past and its live version.
//!
//! The *past* version of a key is the one in the source, and the *live* version is the one in the cluster. For a
//! reverse, *before* is the version that the cluster had when the reversed restore was planned. A *stage* is a group of
//! writes that ends before the next stage begins.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;
use bytes::Bytes;
use kuorum_base::progress::Progress;
use kuorum_proto::mvccpb::KeyValue;
use serde::Serialize;

use super::changes::Change;
use super::cursor::{Cursor, Keyed, first_key};
use super::show::pair_bytes;
use super::spool::{Placed, Spool, SpoolWriter};

/// Deletes come last, so that a restore that stops has removed nothing.
pub(super) const DELETE_STAGE: u32 = u32::MAX;

/// The writes that a restore may make, beyond creating missing keys.
///
/// The `Debug` text of this type identifies journals and kept copies on disk, so it must not change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Mode {
    pub(super) overwrites: bool,
    pub(super) deletes_new: bool,
}

impl Mode {
    /// Returns true if the restore neither overwrites nor deletes keys.
    pub(super) fn only_creates(self) -> bool {
        !self.overwrites && !self.deletes_new
    }

    /// Returns this mode, and each mode that allows only some of its writes. A mode may be listed more than once.
    pub(super) fn with_weaker_modes(self) -> [Self; 4] {
        [
            Self { overwrites: false, deletes_new: false },
            Self { overwrites: false, ..self },
            Self { deletes_new: false, ..self },
            self,
        ]
    }
}

/// The write that a restore makes to a key, or the reason why it makes none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, prost::Enumeration)]
#[repr(i32)]
pub(super) enum KeyAction {
    Create = 0,
    Overwrite = 1,
    Delete = 2,
    /// The key was written after the plan, or after the span that is undone.
    Conflict = 3,
    Unchanged = 4,
    /// The key has another value, and stays.
    Differing = 5,
    /// The key did not exist then, and stays.
    Newer = 6,
    Leased = 7,
    /// The key belongs to a Kubernetes object that must not be restored.
    LeftOut = 8,
    /// The key was written since the plan, but not by the restore that is reversed.
    Foreign = 9,
}

impl KeyAction {
    pub(super) fn is_write(self) -> bool {
        matches!(self, Self::Create | Self::Overwrite | Self::Delete)
    }
}

/// Decides what a restore does to one key, from its past and its live version. A key that was written after the
/// revision `planned_at` is never written. `is_deleted` says that the key was deleted after `planned_at`.
pub(super) fn decide(mode: Mode, key: Versions<'_>, planned_at: i64, is_deleted: bool) -> KeyAction {
    let Versions { past, live } = key;
    let is_written_since_plan = live.is_some_and(|live| live.mod_revision > planned_at);
    let is_created_since_plan = live.is_some_and(|live| live.create_revision > planned_at);

    match (past, live) {
        (None, None) => KeyAction::Unchanged,

        // A restored lock would never expire.
        (Some(past), _) if past.lease != 0 => KeyAction::Leased,

        // The key is missing now.
        (Some(_), None) if is_deleted => KeyAction::Conflict,
        (Some(_), None) => KeyAction::Create,

        // The key did not exist then. A live lease has a holder, so its key stays.
        (None, Some(_)) if !mode.deletes_new || is_created_since_plan => KeyAction::Newer,
        (None, Some(live)) if live.lease != 0 => KeyAction::Leased,
        (None, Some(_)) if is_written_since_plan => KeyAction::Conflict,
        (None, Some(_)) => KeyAction::Delete,

        // The key existed then, and exists now.
        (Some(past), Some(live)) if past.value == live.value => KeyAction::Unchanged,
        (Some(_), Some(live)) if live.lease != 0 => KeyAction::Leased,
        (Some(_), Some(_)) if mode.overwrites && is_written_since_plan => KeyAction::Conflict,
        (Some(_), Some(_)) if mode.overwrites => KeyAction::Overwrite,
        (Some(_), Some(_)) if is_created_since_plan => KeyAction::Conflict,
        (Some(_), Some(_)) => KeyAction::Differing,
    }
}

/// The state of a key, compared with the end of a span of revisions that has changed it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SinceSpan {
    /// The key is as the span left it.
    AsLeft,
    /// The span has deleted it. A later row has created it again, and the undo of that row has kept it.
    KeptByUndo,
    /// Somebody has changed the key after the span.
    ChangedAgain,
}

/// Decides what the undo of a span does to a key that the span has changed. `key.past` is the version from before the
/// span. A key that has changed again after the span is a conflict, unless the mode overwrites.
pub(super) fn decide_change(
    mode: Mode,
    since: SinceSpan,
    key: Versions<'_>,
    planned_at: i64,
    is_deleted: bool,
) -> KeyAction {
    // An undo replaces the values that the span itself has written, even without --overwrite.
    let action = decide(Mode { overwrites: true, ..mode }, key, planned_at, is_deleted);

    let replaces_later_write = action.is_write() && since == SinceSpan::ChangedAgain;
    if replaces_later_write && !mode.overwrites {
        return KeyAction::Conflict;
    }
    action
}

/// Guesses, without a journal, how to take back what the restore that was planned at `planned_at` has done to a key. It
/// repeats the decision of that restore, and takes the write back if the live key looks like its result.
///
/// `before` is the key at `planned_at`. Without `--overwrite` and `--delete-new`, that revision may be compacted. The
/// live key's create revision then shows whether the key existed.
pub(super) fn guess_reverse(mode: Mode, key: Versions<'_>, before: Option<&KeyValue>, planned_at: i64) -> KeyAction {
    let Versions { past, live } = key;
    let live_if_older_than_plan = live.filter(|live| live.create_revision <= planned_at);
    let before = before.or(live_if_older_than_plan);
    let restore_action = decide(mode, Versions { past, live: before }, i64::MAX, false);

    let Some(live) = live else {
        return match restore_action {
            KeyAction::Delete => KeyAction::Create,
            KeyAction::Overwrite => KeyAction::Conflict,
            _ => KeyAction::Unchanged,
        };
    };

    let looks_restored = live.lease == 0 && past.is_some_and(|past| past.value == live.value);
    let is_as_before = before.is_some_and(|before| before.value == live.value);
    match restore_action {
        KeyAction::Create if looks_restored && live.version == 1 => KeyAction::Delete,
        KeyAction::Overwrite if looks_restored => KeyAction::Overwrite,
        KeyAction::Overwrite | KeyAction::Delete if is_as_before => KeyAction::Unchanged,
        KeyAction::Create | KeyAction::Overwrite | KeyAction::Delete => KeyAction::Conflict,
        _ => KeyAction::Unchanged,
    }
}

/// A key in the source and in the cluster.
#[derive(Clone, Copy)]
pub(super) struct Versions<'a> {
    pub(super) past: Option<&'a KeyValue>,
    pub(super) live: Option<&'a KeyValue>,
}

/// A write of the plan, or a conflict.
#[derive(Clone, prost::Message)]
pub(super) struct Step {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    #[prost(enumeration = "KeyAction", tag = "2")]
    pub(super) action: i32,
    /// The mod revision that the key must still have. 0 if it must be missing.
    #[prost(int64, tag = "3")]
    pub(super) mod_revision: i64,
    /// The offset of the value in [`Plan::values`].
    #[prost(uint64, tag = "4")]
    pub(super) value_offset: u64,
    #[prost(uint32, tag = "5")]
    pub(super) stage: u32,
}

/// The number of keys of a plan for each [`KeyAction`].
#[derive(Clone, Copy, Default, Debug, Serialize)]
pub(super) struct PlanCounts {
    pub(super) create: u64,
    pub(super) overwrite: u64,
    pub(super) delete: u64,
    pub(super) conflicts: u64,
    pub(super) unchanged: u64,
    pub(super) differing: u64,
    pub(super) newer: u64,
    pub(super) leased: u64,
    pub(super) left_out: u64,
    pub(super) foreign: u64,
    /// The size of the keys and values to write.
    pub(super) bytes: u64,
}

impl PlanCounts {
    /// Returns the number of keys that the plan creates, overwrites or deletes.
    pub(super) fn writes(&self) -> u64 {
        self.create + self.overwrite + self.delete
    }

    /// Counts one more key with this action.
    fn add(&mut self, action: KeyAction) {
        let count = match action {
            KeyAction::Create => &mut self.create,
            KeyAction::Overwrite => &mut self.overwrite,
            KeyAction::Delete => &mut self.delete,
            KeyAction::Conflict => &mut self.conflicts,
            KeyAction::Unchanged => &mut self.unchanged,
            KeyAction::Differing => &mut self.differing,
            KeyAction::Newer => &mut self.newer,
            KeyAction::Leased => &mut self.leased,
            KeyAction::LeftOut => &mut self.left_out,
            KeyAction::Foreign => &mut self.foreign,
        };
        *count += 1;
    }
}

/// The writes that a restore will make, kept in scratch files.
pub(super) struct Plan {
    /// The writes and conflicts, in key order.
    pub(super) steps: Spool<Step>,
    pub(super) values: Spool,
    pub(super) stages: BTreeSet<u32>,
    pub(super) counts: PlanCounts,
}

impl Keyed for Placed {
    fn key(&self) -> &Bytes {
        &self.record.key
    }
}

/// The versions of one key in all [`Streams`].
#[derive(Clone, Copy)]
pub(super) struct Compared<'a> {
    pub(super) key: &'a Bytes,
    pub(super) versions: Versions<'a>,
    pub(super) before: Option<&'a KeyValue>,
    pub(super) change: Option<&'a Change>,
}

/// The action for a key, and the stage in which it is written.
pub(super) struct Decision {
    pub(super) action: KeyAction,
    pub(super) stage: u32,
}

/// The sorted streams that a plan is made from. `past` has the keys under their new names.
pub(super) struct Streams<'a> {
    pub(super) past: Cursor<'a, Placed>,
    pub(super) live: Cursor<'a, KeyValue>,
    /// For `--reverse`: the keys before the restore. The plan then writes their values.
    pub(super) before: Option<Cursor<'a, KeyValue>>,
    /// For `--through`: the keys of the plan. All others are skipped.
    pub(super) changes: Option<Cursor<'a, Change>>,
}

impl Streams<'_> {
    /// Returns the smallest key that is next in any stream, or `None` if no key is left to plan.
    fn next_key(&self) -> Option<Bytes> {
        let mut changed_key = None;
        if let Some(changes) = &self.changes {
            // No key after the last change is of use.
            changed_key = Some(changes.key()?);
        }

        let before_key = self.before.as_ref().and_then(Cursor::key);
        first_key([self.past.key(), self.live.key(), before_key, changed_key])
    }
}

/// Takes the next item of an optional stream, if that item has this key.
fn take_optional<T: Keyed>(stream: Option<&mut Cursor<'_, T>>, key: &Bytes) -> Result<Option<T>> {
    match stream {
        Some(stream) => stream.take(key),
        None => Ok(None),
    }
}

impl Plan {
    /// Returns the steps in the order in which they are shown. Deletes come first, so that a shortened list has them.
    pub(super) fn listed_steps(&self) -> impl Iterator<Item = Result<Step>> {
        // The limit ends the first pass at the last delete, and skips it in a plan without deletes.
        let delete_count = usize::try_from(self.counts.delete).unwrap_or(usize::MAX);
        let deletes = self.steps.iter().filter(|step| step.is_err() || is_delete(step)).take(delete_count);
        let others = self.steps.iter().filter(|step| !is_delete(step));
        deletes.chain(others)
    }

    /// Makes a plan: merges the streams by key, asks `decide` about each key, and writes the steps to the scratch
    /// directory `dir`. `copy` is the file that `streams.past` reads.
    pub(super) fn make(
        mut streams: Streams<'_>,
        copy: &Spool,
        dir: &Path,
        mut decide: impl FnMut(Compared<'_>) -> Result<Decision>,
    ) -> Result<Self> {
        let mut steps = SpoolWriter::create(dir.join("plan"))?;
        // A reverse writes the values from before the restore. They are not in `copy`, so they get a file of their own.
        let mut before_values = None;
        if streams.before.is_some() {
            before_values = Some(SpoolWriter::create(dir.join("before"))?);
        }
        let mut stages = BTreeSet::new();
        let mut counts = PlanCounts::default();
        let mut progress = Progress::new("comparing with the live keys", copy.bytes());

        while let Some(key) = streams.next_key() {
            let past = streams.past.take(&key)?;
            let live = streams.live.take(&key)?;
            let before = take_optional(streams.before.as_mut(), &key)?;
            let change = take_optional(streams.changes.as_mut(), &key)?;
            if streams.changes.is_some() && change.is_none() {
                continue;
            }
            if let Some(past) = &past {
                progress.set(past.offset);
            }

            let versions = Versions { past: past.as_ref().map(|past| &past.record), live: live.as_ref() };
            let compared = Compared { key: &key, versions, before: before.as_ref(), change: change.as_ref() };
            let Decision { action, mut stage } = decide(compared)?;
            counts.add(action);

            let mut value_offset = 0;
            match action {
                KeyAction::Create | KeyAction::Overwrite => {
                    if let Some(values) = &mut before_values
                        && let Some(before) = &before
                    {
                        value_offset = values.offset();
                        counts.bytes += pair_bytes(before);
                        values.push(before)?;
                    } else {
                        let past = past.expect("a key that is put has a value");
                        value_offset = past.offset;
                        counts.bytes += pair_bytes(&past.record);
                    }
                }
                KeyAction::Delete => {
                    let lease = live.as_ref().map(|live| live.lease);
                    assert!(lease == Some(0), "{key:?} must exist without a lease to be deleted, but has {lease:?}");
                    counts.bytes += key.len() as u64;
                    stage = DELETE_STAGE;
                }
                KeyAction::Conflict => {}
                // The other actions are only counted.
                _ => continue,
            }

            if action.is_write() {
                stages.insert(stage);
            }
            let mod_revision = live.map_or(0, |live| live.mod_revision);
            steps.push(&Step { key, action: action.into(), mod_revision, value_offset, stage })?;
        }

        let values = match before_values {
            Some(values) => values.finish()?,
            None => copy.reopen()?,
        };
        Ok(Self { steps: steps.finish()?, values, stages, counts })
    }
}

/// Returns true if a step was read successfully, and deletes its key.
fn is_delete(step: &Result<Step>) -> bool {
    step.as_ref().is_ok_and(|step| step.action() == KeyAction::Delete)
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;
    use crate::journal::{self, Entry};

    /// One key of a cluster.
    #[derive(Clone, Default)]
    struct Model {
        kv: Option<KeyValue>,
        revision: i64,
        deleted_at: i64,
    }

    impl Model {
        fn write(&mut self, value: Option<Bytes>, lease: i64) {
            self.revision += 1;
            let (create_revision, version) =
                self.kv.as_ref().map_or((self.revision, 1), |kv| (kv.create_revision, kv.version + 1));
            if value.is_none() && self.kv.is_some() {
                self.deleted_at = self.revision;
            }
            let key = Bytes::from("k");
            let mod_revision = self.revision;
            self.kv = value.map(|value| KeyValue { key, create_revision, mod_revision, version, value, lease });
        }

        /// Makes up to two writes with values of their own. Returns whether the key has changed.
        fn churn(&mut self, random: &mut StdRng) -> bool {
            let since = self.revision;
            for _ in 0..random.random_range(0..3) {
                let value = random.random_bool(0.6).then(|| self.revision.to_string().into());
                self.write(value, random.random_bool(0.15).into());
            }
            self.deleted_at > since || self.kv.as_ref().is_some_and(|kv| kv.mod_revision > since)
        }

        fn value(&self) -> Option<Bytes> {
            self.kv.as_ref().map(|kv| kv.value.clone())
        }

        fn is_leased(&self) -> bool {
            self.kv.as_ref().is_some_and(|kv| kv.lease != 0)
        }
    }

    #[test]
    fn no_later_write_is_overwritten_and_the_reverse_takes_back_only_the_restore() {
        let mut random = StdRng::seed_from_u64(kuorum_base::seed::one(1));
        let mut reversed = 0;
        for _ in 0..20_000 {
            let mode = Mode { overwrites: random.random(), deletes_new: random.random() };
            let mut key = Model::default();
            key.churn(&mut random);
            let past = key.clone();
            key.churn(&mut random);
            let before = key.clone();
            let planned_at = key.revision;
            let is_raced = key.churn(&mut random);
            let forward = |key: &Model| {
                let versions = Versions { past: past.kv.as_ref(), live: key.kv.as_ref() };
                decide(mode, versions, planned_at, key.deleted_at > planned_at)
            };
            let action = forward(&key);
            let is_allowed = match (&past.kv, &before.kv) {
                (Some(_), Some(_)) => mode.overwrites,
                (None, Some(_)) => mode.deletes_new,
                (_, None) => true,
            };
            let is_due = is_allowed && past.value() != before.value() && !past.is_leased() && !before.is_leased();
            assert_eq!(action.is_write(), is_due && !is_raced, "{action:?}");
            assert!(is_raced || action != KeyAction::Conflict);
            if !action.is_write() {
                continue;
            }
            key.write(past.value(), 0);
            assert_eq!(forward(&key), KeyAction::Unchanged, "a rerun");
            // The outcome of a batch may be unknown.
            let written_at = if random.random() { key.revision } else { 0 };
            let is_written_since = key.churn(&mut random);
            let entry = Entry::new(b"k", action, &past.value().unwrap_or_default(), written_at);
            let known = before.kv.as_ref().filter(|_| mode.overwrites || mode.deletes_new);
            let reverse = |key: &Model| {
                guess_reverse(mode, Versions { past: past.kv.as_ref(), live: key.kv.as_ref() }, known, planned_at)
            };
            // A key that is missing again looks as the restore has left it.
            let is_as_restored = !is_written_since || (past.kv.is_none() && key.kv.is_none());
            assert_eq!(reverse(&key).is_write(), is_as_restored);
            let by_journal = |entry| journal::decide_reverse(entry, known, key.kv.as_ref(), planned_at);
            assert_eq!((by_journal(Some(entry)), by_journal(None).is_write()), (reverse(&key), false));
            if is_as_restored {
                key.write(before.value(), 0);
                assert_eq!(reverse(&key), KeyAction::Unchanged, "a rerun");
                reversed += 1;
            }
        }
        assert!(reversed > 500, "{reversed}");
    }
}
