//! The start of a member from its log and its store, wherever these lie.
//!
//! The node gives it the data directory, the simulation disks in memory. What is refused, and in which order things are
//! read, is the same for both.

use std::sync::Arc;

use anyhow::Context as _;
use kuorum_raft::consensus::driver::{Driver, Options};
use kuorum_raft::consensus::tail::Tail;
use kuorum_state::cluster::{self, FOUNDING_TERM, Identity, Member, Members, founding_entries};
use kuorum_store::mvcc::{AppliedMark, Store, Writer};
use kuorum_store::storage::StorageError;
use kuorum_wal::{Disk, HardState, Index, Log, LogEntry, LogError, LogOptions, Recovered, SnapshotMark};

/// Opens the log that leads on from a store. `mark` is the entry that the store stands for, if it came from another member.
pub(crate) fn open_log(
    disk: &Arc<dyn Disk>,
    options: LogOptions,
    mark: Option<&SnapshotMark>,
) -> Result<(Log, Recovered), LogError> {
    let (mut log, recovered) = Log::open(Arc::clone(disk), options)?;
    let Some(mark) = mark.filter(|mark| mark.index > recovered.snapshot.index) else { return Ok((log, recovered)) };
    // The store was put in its place, and the log did not hear of it any more.
    log.restart_at(mark, None)?;
    drop(log);
    let (log, again) = Log::open(Arc::clone(disk), options)?;
    Ok((log, Recovered { torn_tail: recovered.torn_tail, ..again }))
}

/// Begins the log of a member that founds a cluster with these: with the entries that add them.
pub(crate) fn found_log(log: &mut Log, founders: &[Member]) -> Result<(Vec<LogEntry>, HardState), LogError> {
    let entries = founding_entries(founders);
    let hard_state = HardState { term: FOUNDING_TERM, vote: 0, commit: Index::new(entries.len() as u64) };
    log.append(&entries, Some(&hard_state), true)?;
    Ok((entries, hard_state))
}

/// Writes the first rows of a store: whose it is, and who the members are. Durable when this returns, since a store that
/// does not say whose it is fits beside any log.
pub(crate) fn found_store(
    (store, writer): (&Store, &mut Writer),
    identity: Identity,
    founders: Vec<Member>,
    applied: AppliedMark,
) -> Result<Members, StorageError> {
    let members = Members::new(founders);
    for (name, row) in members.to_rows() {
        writer.sys_put(name, row);
    }
    writer.sys_put(cluster::IDENTITY_ROW, identity.to_row());
    writer.commit(applied)?;
    store.persist()?;
    Ok(members)
}

/// The members as the store knows them.
pub(crate) fn members(store: &Store) -> anyhow::Result<Members> {
    let row = store.sys_get(cluster::MEMBERS_ROW)?.context("the store names no members; restore it")?;
    let removed = store.sys_get(cluster::REMOVED_ROW)?;
    let members =
        Members::from_rows(&row, removed.as_deref()).context("the store's member list can't be read; restore it")?;
    let versions = store.sys_get(cluster::VERSIONS_ROW)?;
    members.recover_versions(versions.as_deref()).context("the store's versions can't be read; restore it")?;
    Ok(members)
}

/// The consensus driver over a recovered log.
///
/// # Errors
/// A sentence when log and store contradict each other.
pub(crate) fn driver(recovered: Recovered, members: &Members, options: Options) -> Result<Driver, String> {
    Driver::new(Tail::recovered(recovered, members, options.applied), options)
}
