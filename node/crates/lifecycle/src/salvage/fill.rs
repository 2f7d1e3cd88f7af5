//! Takes lost values from the entries that wrote them.
//!
//! An entry does not record its revision, or whether it succeeded. So a put in the WAL is only an *attempt*. The
//! attempts on a key are matched with its stored versions, from the newest, by length and checksum. A version without a
//! checksum needs an unbroken WAL up to the applied index.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{PutRequest, request_op};
use kuorum_state::admission::visit_operations;
use kuorum_state::command::Command;
use kuorum_store::mvcc::revision::{ChangeId, Revision};
use kuorum_store::mvcc::salvage::{DraftStore, LostVersion, PutSummary};
use kuorum_wal::{Index, LogEntry, WalRemains};

use super::replay::value_compares;
use super::{LeftOut, SalvageError};

/// The CRC-32C of every value that ends in its own. It can't identify a value.
const CRC_RESIDUE: u32 = 0x4867_4bc7;
/// After this many versions of a key without a match, the older ones are assumed to be older than the WAL.
const MISSES_MAX: usize = 16;

/// The lost values that the WAL had.
#[derive(Default)]
pub struct Restored {
    pub count: usize,
    /// The restored values that a refused write may have supplied.
    pub unsure: Vec<LeftOut>,
}

/// A put in the WAL, which may have been refused, or be in the branch that was not taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Attempt {
    index: Index,
    /// The put's position among the puts of its entry.
    position: usize,
    value_bytes: usize,
    crc: u32,
    /// Whether the put depends on a compare, or keeps the key's former value.
    is_conditional: bool,
}

/// The store's place in the WAL.
#[derive(Clone, Copy)]
struct WalPosition {
    applied: Index,
    revision: Revision,
    compacted: Revision,
    /// The first entry from which none is missing up to `applied`.
    unbroken_from: Index,
}

/// A stored version, and the attempt that is assumed to have written it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Match {
    id: ChangeId,
    attempt: Attempt,
    /// False if the attempt may be a refused write with a value of the same length.
    is_sure: bool,
}

/// The places in the WAL where lost values can be found.
#[derive(Default)]
struct ValueSources<'a> {
    /// The lost version that a put supplies, by the put's entry and its position in that entry.
    by_put: BTreeMap<(Index, usize), &'a LostVersion>,
    /// Each key's corrupt versions that no put supplies. A compare in a transaction may still have their value.
    unmatched: HashMap<&'a [u8], Vec<&'a LostVersion>>,
}

/// Replaces the placeholders in `draft` with values from the WAL. `draft` has applied the entries up to `applied`.
pub(super) fn from_wal(draft: &DraftStore, wal: &WalRemains, applied: Index) -> Result<Restored, SalvageError> {
    let mut restored = Restored::default();
    if draft.lost.is_empty() {
        return Ok(restored);
    }

    let mut sources = locate_values(draft, wal, applied, &mut restored.unsure)?;
    wal.visit::<SalvageError>(Index::new(0)..=Index::new(u64::MAX), &mut |entry| {
        for (lost, value) in sources.values_in(&entry) {
            draft.fill(lost, &value)?;
            restored.count += 1;
        }
        Ok(())
    })?;
    Ok(restored)
}

/// Finds the put in the WAL that wrote each lost version of `draft`. Adds the uncertain matches to `unsure`.
fn locate_values<'a>(
    draft: &'a DraftStore,
    wal: &WalRemains,
    applied: Index,
    unsure: &mut Vec<LeftOut>,
) -> Result<ValueSources<'a>, SalvageError> {
    let unbroken_from = match wal.runs().iter().find(|run| run.contains(&applied)) {
        Some(run) => *run.start(),
        None => applied.next(),
    };
    let position = WalPosition { applied, revision: draft.revision, compacted: draft.compacted, unbroken_from };
    let lost_by_key: Vec<&[LostVersion]> = draft.lost.chunk_by(|one, other| one.key == other.key).collect();
    let mut attempts_by_key = attempts_of(&lost_by_key, wal, applied)?;

    let mut sources = ValueSources::default();
    for lost_versions in lost_by_key {
        let key = &lost_versions[0].key[..];
        let attempts = attempts_by_key.remove(key).unwrap_or_default();
        let mut puts = if attempts.is_empty() { Vec::new() } else { draft.puts(key)? };
        // The draft has the length and checksum of the placeholder. Matching needs those of the lost value.
        for put in &mut puts {
            if let Some(lost) = find_version(lost_versions, put.id) {
                *put = lost.put;
            }
        }

        let matches = align(&puts, &attempts, position);
        for Match { id, attempt, is_sure } in &matches {
            let Some(lost) = find_version(lost_versions, *id) else { continue };
            sources.by_put.insert((attempt.index, attempt.position), lost);
            if !is_sure {
                unsure.push(LeftOut { key: key.to_vec(), revision: id.main, is_current: *id == puts[0].id });
            }
        }

        let mut unmatched = Vec::new();
        for lost in lost_versions {
            let is_matched = matches.binary_search_by(|found| lost.put.id.cmp(&found.id)).is_ok();
            if lost.corrupt.is_some() && !is_matched {
                unmatched.push(lost);
            }
        }
        sources.unmatched.insert(key, unmatched);
    }
    Ok(sources)
}

/// Finds the version with this id among the lost versions of one key, which are sorted newest first.
fn find_version(lost_versions: &[LostVersion], id: ChangeId) -> Option<&LostVersion> {
    let position = lost_versions.binary_search_by(|lost| id.cmp(&lost.put.id)).ok()?;
    Some(&lost_versions[position])
}

impl<'a> ValueSources<'a> {
    /// Returns the lost versions whose values this entry has, in a put or in a compare, each with its value.
    fn values_in(&mut self, entry: &LogEntry) -> Vec<(&'a LostVersion, Bytes)> {
        let mut values = Vec::new();
        let Some(command) = command_of(entry) else { return values };

        for (position, put) in puts_of(&command).puts.into_iter().enumerate() {
            if let Some(lost) = self.by_put.get(&(entry.index, position)) {
                values.push((*lost, put.value.clone()));
            }
        }

        if let Command::Txn(txn) = &command {
            for (query, value) in value_compares(txn) {
                let Some(candidates) = self.unmatched.get_mut(&query.key[..]) else { continue };
                if let Some(lost) = take_equal(candidates, &value) {
                    values.push((lost, value));
                }
            }
        }
        values
    }
}

/// Removes and returns the first candidate whose lost value is known to equal `value`.
fn take_equal<'a>(candidates: &mut Vec<&'a LostVersion>, value: &Bytes) -> Option<&'a LostVersion> {
    let position = candidates.iter().position(|lost| match &lost.corrupt {
        Some(corrupt) => corrupt.is_equal(value) == Some(true),
        None => false,
    })?;
    Some(candidates.remove(position))
}

/// Returns the puts in the WAL up to entry `last`, oldest first, for each key that has lost versions.
fn attempts_of<'a>(
    lost_by_key: &[&'a [LostVersion]],
    wal: &WalRemains,
    last: Index,
) -> Result<HashMap<&'a [u8], Vec<Attempt>>, SalvageError> {
    let mut attempts_by_key = HashMap::new();
    for lost_versions in lost_by_key {
        attempts_by_key.insert(&lost_versions[0].key[..], Vec::new());
    }

    wal.visit::<SalvageError>(Index::new(0)..=last, &mut |entry| {
        let Some(command) = command_of(&entry) else { return Ok(()) };
        let CommandPuts { puts, has_compares } = puts_of(&command);
        for (position, put) in puts.into_iter().enumerate() {
            let Some(attempts) = attempts_by_key.get_mut(&put.key[..]) else { continue };
            attempts.push(Attempt {
                index: entry.index,
                position,
                value_bytes: put.value.len(),
                crc: crc32c::crc32c(&put.value),
                is_conditional: has_compares || put.ignore_value,
            });
        }
        Ok(())
    })?;
    Ok(attempts_by_key)
}

/// Matches the stored puts of one key, newest first, with its attempts, oldest first. Returns the newest match first.
///
/// A match by checksum is sure. A match by length is sure only while puts and attempts pair up one to one.
fn align(puts: &[PutSummary], mut attempts: &[Attempt], store: WalPosition) -> Vec<Match> {
    // Each match, and whether it is by checksum.
    let mut pairs = Vec::new();
    let mut misses = 0;
    let mut is_one_to_one = true;
    for put in puts {
        let Some(position) = attempts.iter().rposition(|attempt| may_have_written(attempt, put, store)) else {
            misses += 1;
            if misses == MISSES_MAX {
                break;
            }
            continue;
        };

        let has_skipped_attempts = position + 1 < attempts.len();
        if has_skipped_attempts || misses > 0 {
            is_one_to_one = false;
        }
        let attempt = attempts[position];
        let is_sure = is_one_to_one && !attempt.is_conditional;
        pairs.push((Match { id: put.id, attempt, is_sure }, usable_crc(put).is_some()));
        attempts = &attempts[..position];
    }

    // An attempt before the key's first put shows that some attempt was refused, so the pairs may be shifted.
    let has_whole_history = puts.last().is_some_and(|oldest| oldest.is_first() && oldest.id.main > store.compacted);
    let has_surplus_attempts = has_whole_history && !attempts.is_empty();

    let mut matches = Vec::new();
    for (found, is_by_checksum) in pairs {
        let is_sure = is_by_checksum || (found.is_sure && !has_surplus_attempts);
        matches.push(Match { is_sure, ..found });
    }
    matches
}

/// Returns true if `attempt` fits the stored `put`: by length and checksum, or else by length and place in the WAL.
fn may_have_written(attempt: &Attempt, put: &PutSummary, store: WalPosition) -> bool {
    if attempt.value_bytes != put.value_bytes {
        return false;
    }
    if let Some(crc) = usable_crc(put) {
        return crc == attempt.crc;
    }
    if attempt.index < store.unbroken_from {
        return false;
    }

    // Each later entry has made one revision at most.
    let later_entries = store.applied.since(attempt.index);
    let later_revisions = store.revision.0.abs_diff(put.id.main.0);
    later_entries >= later_revisions
}

/// Returns the checksum of a stored put, or `None` if it has none that can identify its value.
fn usable_crc(put: &PutSummary) -> Option<u32> {
    put.crc.filter(|crc| *crc != CRC_RESIDUE)
}

/// Returns the first entry from `first` on that puts `key` with the length and checksum of `put`, if the WAL has one.
pub(super) fn first_entry_with(
    wal: &WalRemains,
    first: Index,
    key: &[u8],
    put: &PutSummary,
) -> Result<Option<Index>, SalvageError> {
    let mut found = None;
    wal.visit::<SalvageError>(first..=Index::new(u64::MAX), &mut |entry| {
        if found.is_some() {
            return Ok(());
        }
        let Some(command) = command_of(&entry) else { return Ok(()) };
        for request in puts_of(&command).puts {
            let has_same_key_and_length = request.key == key && request.value.len() == put.value_bytes;
            if has_same_key_and_length && put.crc == Some(crc32c::crc32c(&request.value)) {
                found = Some(entry.index);
            }
        }
        Ok(())
    })?;
    Ok(found)
}

/// Decodes the command of a WAL entry. Returns `None` if the entry holds no valid command.
pub(super) fn command_of(entry: &LogEntry) -> Option<Command> {
    Command::decode(entry.kind, entry.data.clone()).ok().map(|(_, command)| command)
}

pub(super) struct CommandPuts<'a> {
    /// The puts in all branches.
    pub(super) puts: Vec<&'a PutRequest>,
    pub(super) has_compares: bool,
}

/// Collects the puts of a command, including those in both branches of a transaction at any depth.
pub(super) fn puts_of(command: &Command) -> CommandPuts<'_> {
    let mut puts = Vec::new();
    let mut has_compares = false;
    if let Command::Put(put) = command {
        puts.push(put);
    } else if let Command::Txn(txn) = command {
        visit_operations(txn, &mut has_compares, &mut |request| {
            if let request_op::Request::RequestPut(put) = request {
                puts.push(put);
            }
        });
    }
    CommandPuts { puts, has_compares }
}
