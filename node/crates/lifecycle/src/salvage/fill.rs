//! Takes lost values from the entries that wrote them.
//!
//! An entry does not record its revision, or whether it succeeded. So the puts of a key in the WAL are matched with its
//! versions, from the newest, by length and checksum. A version without a checksum needs an unbroken WAL up to the
//! applied index.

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

/// The CRC-32C of every value that ends in its own. It tells nothing.
const CRC_RESIDUE: u32 = 0x4867_4bc7;
/// After so many versions of a key that the WAL lacks, the older ones are taken to precede it.
const MISSES_MAX: usize = 16;

/// The lost values that the WAL had.
#[derive(Default)]
pub struct Restored {
    pub count: usize,
    /// Those among them that a refused write may have supplied.
    pub unsure: Vec<LeftOut>,
}

/// A put in the WAL, which may have been refused, or be in the branch that was not taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Attempt {
    index: Index,
    /// Its position among the puts of its entry.
    position: usize,
    value_bytes: usize,
    crc: u32,
    /// Whether it depends on a compare, or keeps the value.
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

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Match {
    id: ChangeId,
    attempt: Attempt,
    is_sure: bool,
}

/// Replaces the placeholders of a store that has applied the entries up to `applied`.
pub(super) fn from_wal(draft: &DraftStore, wal: &WalRemains, applied: Index) -> Result<Restored, SalvageError> {
    let mut restored = Restored::default();
    if draft.lost.is_empty() {
        return Ok(restored);
    }
    let unbroken_from = wal.runs().iter().find(|run| run.contains(&applied)).map_or(applied.next(), |run| *run.start());
    let place = WalPosition { applied, revision: draft.revision, compacted: draft.compacted, unbroken_from };
    let by_key = || draft.lost.chunk_by(|one, other| one.key == other.key);
    let (mut attempts, mut wanted) = (attempts_of(by_key(), wal, applied)?, BTreeMap::new());
    // Each key's lost versions that no put supplies.
    let mut left = HashMap::<&[u8], Vec<&LostVersion>>::new();
    for lost in by_key() {
        let key = &lost[0].key[..];
        let lost_as = |id: ChangeId| lost.binary_search_by(|lost| id.cmp(&lost.put.id)).ok().map(|at| &lost[at]);
        let attempts = attempts.remove(key).unwrap_or_default();
        let stored = if attempts.is_empty() { Vec::new() } else { draft.puts(key)? };
        let puts: Vec<_> = stored.into_iter().map(|put| lost_as(put.id).map_or(put, |lost| lost.put)).collect();
        let matches = align(&puts, &attempts, place);
        for Match { id, attempt, is_sure } in &matches {
            wanted.extend(lost_as(*id).map(|lost| ((attempt.index, attempt.position), lost)));
            if !is_sure && lost_as(*id).is_some() {
                restored.unsure.push(LeftOut { key: key.to_vec(), revision: id.main, is_current: *id == puts[0].id });
            }
        }
        let is_left = |lost: &&LostVersion| matches.binary_search_by(|found| lost.put.id.cmp(&found.id)).is_err();
        left.insert(key, lost.iter().filter(|lost| lost.corrupt.is_some()).filter(is_left).collect());
    }
    wal.visit::<SalvageError>(Index::new(0)..=Index::new(u64::MAX), &mut |entry| {
        let command = command_of(&entry);
        let puts = command.iter().flat_map(|command| puts_of(command).puts).enumerate();
        let mut found: Vec<_> =
            puts.filter_map(|(at, put)| Some((*wanted.get(&(entry.index, at))?, put.value.clone()))).collect();
        if let Some(Command::Txn(txn)) = &command {
            found.extend(
                value_compares(txn)
                    .into_iter()
                    .filter_map(|(query, value)| Some((take_equal(left.get_mut(&query.key[..])?, &value)?, value))),
            );
        }
        restored.count += found.len();
        found.iter().try_for_each(|(lost, value)| Ok(draft.fill(lost, value)?))
    })?;
    Ok(restored)
}

/// A transaction that compares with a lost value has it.
fn take_equal<'a>(lost: &mut Vec<&'a LostVersion>, value: &Bytes) -> Option<&'a LostVersion> {
    let is_equal =
        |lost: &&LostVersion| lost.corrupt.as_ref().is_some_and(|corrupt| corrupt.is_equal(value) == Some(true));
    Some(lost.remove(lost.iter().position(is_equal)?))
}

/// The puts of these keys up to an entry, oldest first.
fn attempts_of<'a>(
    keys: impl Iterator<Item = &'a [LostVersion]>,
    wal: &WalRemains,
    last: Index,
) -> Result<HashMap<&'a [u8], Vec<Attempt>>, SalvageError> {
    let mut attempts: HashMap<_, _> = keys.map(|lost| (&lost[0].key[..], Vec::new())).collect();
    wal.visit::<SalvageError>(Index::new(0)..=last, &mut |entry| {
        let Some(command) = command_of(&entry) else { return Ok(()) };
        let CommandPuts { puts, has_compares } = puts_of(&command);
        for (position, put) in puts.into_iter().enumerate() {
            let Some(attempts) = attempts.get_mut(&put.key[..]) else { continue };
            let (value_bytes, crc) = (put.value.len(), crc32c::crc32c(&put.value));
            let is_conditional = has_compares || put.ignore_value;
            attempts.push(Attempt { index: entry.index, position, value_bytes, crc, is_conditional });
        }
        Ok(())
    })?;
    Ok(attempts)
}

/// Matches the puts of one key, newest first, with its attempts, oldest first.
fn align(puts: &[PutSummary], mut attempts: &[Attempt], place: WalPosition) -> Vec<Match> {
    let (mut matches, mut misses, mut is_in_step) = (Vec::new(), 0, true);
    for put in puts {
        let crc = put.crc.filter(|crc| *crc != CRC_RESIDUE);
        // Each later entry has made one revision at most.
        let is_early_enough = |index: Index| place.applied.since(index) >= place.revision.0.abs_diff(put.id.main.0);
        let fits = |attempt: &Attempt| {
            let is_placed = || attempt.index >= place.unbroken_from && is_early_enough(attempt.index);
            attempt.value_bytes == put.value_bytes && crc.map_or_else(is_placed, |crc| crc == attempt.crc)
        };
        let Some(at) = attempts.iter().rposition(fits) else {
            misses += 1;
            if misses == MISSES_MAX {
                break;
            }
            continue;
        };
        is_in_step &= at + 1 == attempts.len() && misses == 0;
        let attempt = attempts[at];
        matches.push((Match { id: put.id, attempt, is_sure: is_in_step && !attempt.is_conditional }, crc));
        attempts = &attempts[..at];
    }
    // A put before the key's first one shows that a later one was refused.
    let has_surplus =
        !attempts.is_empty() && puts.last().is_some_and(|put| put.is_first() && put.id.main > place.compacted);
    let judged = |(found, crc): (Match, Option<u32>)| Match {
        is_sure: crc.is_some() || (found.is_sure && !has_surplus),
        ..found
    };
    matches.into_iter().map(judged).collect()
}

/// The first entry from `first` on that puts this value.
pub(super) fn first_entry_with(
    wal: &WalRemains,
    first: Index,
    key: &[u8],
    put: &PutSummary,
) -> Result<Option<Index>, SalvageError> {
    let is_it = |request: &&PutRequest| {
        request.key == key && request.value.len() == put.value_bytes && Some(crc32c::crc32c(&request.value)) == put.crc
    };
    let mut found = None;
    wal.visit::<SalvageError>(first..=Index::new(u64::MAX), &mut |entry| {
        if found.is_none() && command_of(&entry).is_some_and(|command| puts_of(&command).puts.iter().any(is_it)) {
            found = Some(entry.index);
        }
        Ok(())
    })?;
    Ok(found)
}

pub(super) fn command_of(entry: &LogEntry) -> Option<Command> {
    Command::decode(entry.kind, entry.data.clone()).ok().map(|(_, command)| command)
}

pub(super) struct CommandPuts<'a> {
    /// The puts in all branches.
    pub(super) puts: Vec<&'a PutRequest>,
    pub(super) has_compares: bool,
}

pub(super) fn puts_of(command: &Command) -> CommandPuts<'_> {
    let (mut puts, mut has_compares) = (Vec::new(), false);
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
