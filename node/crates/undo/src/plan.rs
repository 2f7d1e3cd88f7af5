//! The plan of a restore: for each key, a pure decision from its past and its live version.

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
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Mode {
    pub(super) overwrites: bool,
    pub(super) deletes_new: bool,
}

impl Mode {
    pub(super) fn only_creates(self) -> bool {
        !self.overwrites && !self.deletes_new
    }

    /// This mode, and those that make only some of its writes.
    pub(super) fn with_lesser(self) -> impl Iterator<Item = Self> {
        let with = move |overwrites| [false, self.deletes_new].map(|deletes_new| Self { overwrites, deletes_new });
        [false, self.overwrites].into_iter().flat_map(with)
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
    /// The key is of an object that must not return.
    LeftOut = 8,
    /// The key was written since the plan, but not by the restore that is reversed.
    Foreign = 9,
}

impl KeyAction {
    pub(super) fn is_write(self) -> bool {
        matches!(self, Self::Create | Self::Overwrite | Self::Delete)
    }
}

/// Decides about a key that exists in the past or live, or both. `is_deleted` says that it was deleted after
/// `planned_at`.
pub(super) fn decide(mode: Mode, key: Versions<'_>, planned_at: i64, is_deleted: bool) -> KeyAction {
    let Versions { past, live } = key;
    let unless_written =
        |live: &KeyValue, write| if live.mod_revision > planned_at { KeyAction::Conflict } else { write };
    match (past, live) {
        // A restored lock would never expire, and a live one has a holder.
        (Some(past), _) if past.lease != 0 => KeyAction::Leased,
        (Some(past), Some(live)) if past.value == live.value => KeyAction::Unchanged,
        (None, Some(live)) if !mode.deletes_new || live.create_revision > planned_at => KeyAction::Newer,
        (_, Some(live)) if live.lease != 0 => KeyAction::Leased,
        (None, Some(live)) => unless_written(live, KeyAction::Delete),
        (Some(_), Some(live)) if mode.overwrites => unless_written(live, KeyAction::Overwrite),
        (Some(_), Some(live)) if live.create_revision > planned_at => KeyAction::Conflict,
        (Some(_), Some(_)) => KeyAction::Differing,
        (Some(_), None) if is_deleted => KeyAction::Conflict,
        (Some(_), None) => KeyAction::Create,
        (None, None) => KeyAction::Unchanged,
    }
}

/// The state of a key, compared with the end of a span of revisions that has changed it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Since {
    AsLeft,
    /// The span has deleted it. A later row has created it again, and the undo of that row has kept it.
    KeptByUndo,
    ChangedAgain,
}

/// Like [`decide`], for a key that a span of revisions has changed. `past` is its version from before. A later change
/// is a conflict, unless the mode overwrites.
pub(super) fn decide_change(
    mode: Mode,
    since: Since,
    key: Versions<'_>,
    planned_at: i64,
    is_deleted: bool,
) -> KeyAction {
    match decide(Mode { overwrites: true, ..mode }, key, planned_at, is_deleted) {
        action if action.is_write() && since == Since::ChangedAgain && !mode.overwrites => KeyAction::Conflict,
        action => action,
    }
}

/// Guesses, without a journal, how to take back what the restore that was planned at `planned_at` has done to a key.
/// `before` is the key at that revision. Without `--overwrite` and `--delete-new` it may be compacted. The key's create
/// revision then stands in for it.
pub(super) fn decide_reverse(mode: Mode, key: Versions<'_>, before: Option<&KeyValue>, planned_at: i64) -> KeyAction {
    let Versions { past, live } = key;
    let before = before.or(live.filter(|live| live.create_revision <= planned_at));
    let is_restored = |live: &KeyValue| live.lease == 0 && past.is_some_and(|past| past.value == live.value);
    let is_as_before = |live: &KeyValue| before.is_some_and(|before| before.value == live.value);
    match (decide(mode, Versions { past, live: before }, i64::MAX, false), live) {
        (KeyAction::Create, Some(live)) if is_restored(live) && live.version == 1 => KeyAction::Delete,
        (KeyAction::Create, None) => KeyAction::Unchanged,
        (KeyAction::Overwrite, Some(live)) if is_restored(live) => KeyAction::Overwrite,
        (KeyAction::Delete, None) => KeyAction::Create,
        (KeyAction::Overwrite | KeyAction::Delete, Some(live)) if is_as_before(live) => KeyAction::Unchanged,
        (forward, _) if forward.is_write() => KeyAction::Conflict,
        (_, _) => KeyAction::Unchanged,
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
    /// The place of the value in [`Plan::values`].
    #[prost(uint64, tag = "4")]
    pub(super) value_offset: u64,
    #[prost(uint32, tag = "5")]
    pub(super) stage: u32,
}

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
    pub(super) fn writes(&self) -> u64 {
        self.create + self.overwrite + self.delete
    }

    fn add(&mut self, action: KeyAction) {
        *match action {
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
        } += 1;
    }
}

pub(super) struct Plan {
    /// In key order.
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

/// All that the streams have of a key.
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
    /// For `--through`: the keys of the plan. All others are passed over.
    pub(super) changes: Option<Cursor<'a, Change>>,
}

impl Streams<'_> {
    fn first_key(&self) -> Option<Bytes> {
        let changed = self.changes.as_ref().map(Cursor::key);
        // No key after the last change is of use.
        if changed == Some(None) {
            return None;
        }
        first_key([self.past.key(), self.live.key(), self.before.as_ref().and_then(Cursor::key), changed.flatten()])
    }
}

impl Plan {
    /// The steps in the order in which they are shown. Deletes come first, so that they hide behind no other key.
    pub(super) fn listed_steps(&self) -> impl Iterator<Item = Result<Step>> {
        let is_delete = |step: &Result<Step>| step.as_ref().is_ok_and(|step| step.action() == KeyAction::Delete);
        let deletes = self.steps.iter().filter(move |step| step.is_err() || is_delete(step));
        let others = self.steps.iter().filter(move |step| !is_delete(step));
        deletes.take(usize::try_from(self.counts.delete).unwrap_or(usize::MAX)).chain(others)
    }

    /// Makes a plan in a scratch directory. `copy` is the file that `streams.past` reads.
    pub(super) fn make(
        mut streams: Streams<'_>,
        copy: &Spool,
        dir: &Path,
        mut decide: impl FnMut(Compared<'_>) -> Result<Decision>,
    ) -> Result<Self> {
        let mut steps = SpoolWriter::create(dir.join("plan"))?;
        let mut earlier_values =
            streams.before.as_ref().map(|_| SpoolWriter::create(dir.join("before"))).transpose()?;
        let mut stages = BTreeSet::new();
        let mut counts = PlanCounts::default();
        let mut progress = Progress::new("comparing with the live keys", copy.bytes());
        while let Some(key) = streams.first_key() {
            let past = streams.past.take(&key)?;
            let live = streams.live.take(&key)?;
            let before = streams.before.as_mut().map(|before| before.take(&key)).transpose()?.flatten();
            let change = match streams.changes.as_mut().map(|changes| changes.take(&key)).transpose()? {
                Some(None) => continue,
                change => change.flatten(),
            };
            past.iter().for_each(|past| progress.set(past.offset));
            let versions = Versions { past: past.as_ref().map(|past| &past.record), live: live.as_ref() };
            let Decision { action, stage } =
                decide(Compared { key: &key, versions, before: before.as_ref(), change: change.as_ref() })?;
            counts.add(action);
            let mut value_offset = 0;
            match (action, earlier_values.as_mut().zip(before), past) {
                (KeyAction::Create | KeyAction::Overwrite, Some((values, before)), _) => {
                    (value_offset, counts.bytes) = (values.offset(), counts.bytes + pair_bytes(&before));
                    values.push(&before)?;
                }
                (KeyAction::Create | KeyAction::Overwrite, None, past) => {
                    let past = past.expect("a key that is put has a value");
                    (value_offset, counts.bytes) = (past.offset, counts.bytes + pair_bytes(&past.record));
                }
                (KeyAction::Delete, ..) => counts.bytes += key.len() as u64,
                (KeyAction::Conflict, ..) => {}
                (_, _, _) => continue,
            }
            let stage = if action == KeyAction::Delete { DELETE_STAGE } else { stage };
            stages.extend(action.is_write().then_some(stage));
            let mod_revision = live.map_or(0, |live| live.mod_revision);
            steps.push(&Step { key, action: action.into(), mod_revision, value_offset, stage })?;
        }
        let values = earlier_values.map_or_else(|| copy.reopen(), SpoolWriter::finish)?;
        Ok(Self { steps: steps.finish()?, values, stages, counts })
    }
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
                decide_reverse(mode, Versions { past: past.kv.as_ref(), live: key.kv.as_ref() }, known, planned_at)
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
