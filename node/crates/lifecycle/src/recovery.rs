//! Recovers a member from its WAL and its store, on any kind of disk.
//!
//! The server uses this with the data directory, and the simulation with in-memory disks. Both get the same checks in
//! the same order.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use kuorum_raft::consensus::driver::{DriverOptions, RaftDriver};
use kuorum_raft::consensus::memory_log::MemoryLog;
use kuorum_state::alarm::Alarms;
use kuorum_state::apply::{self, Applier};
use kuorum_state::auth::Auth;
use kuorum_state::cluster::{self, BOOTSTRAP_TERM, Level, Member, MemberIdentity, Members, bootstrap_entries};
use kuorum_state::lease::Leases;
use kuorum_state::policy::plugins::PluginRegistry;
use kuorum_store::mvcc::{LastApplied, Store, StoreWriter};
use kuorum_store::storage::StorageError;
use kuorum_wal::{Disk, HardState, Index, Log, LogEntry, LogError, LogOptions, Recovered, SnapshotMark};

/// Opens the WAL that continues a store. `mark` is the Raft snapshot that the store was made from, if any.
pub fn open_wal(
    disk: &Arc<dyn Disk>,
    options: LogOptions,
    mark: Option<&SnapshotMark>,
) -> Result<(Log, Recovered), LogError> {
    let (mut log, recovered) = Log::open(Arc::clone(disk), options)?;
    let Some(mark) = mark else { return Ok((log, recovered)) };
    if mark.index <= recovered.snapshot.index {
        return Ok((log, recovered));
    }

    // The process ended after it installed the snapshot, and before the WAL recorded that.
    log.restart_at(mark, None)?;
    drop(log);

    // The first opening has repaired any torn tail, so only its result reports one.
    let (log, reopened) = Log::open(Arc::clone(disk), options)?;
    Ok((log, Recovered { torn_tail: recovered.torn_tail, ..reopened }))
}

/// Writes the first entries of a new cluster, which add the initial members. Returns them, and the hard state that
/// commits them.
pub fn bootstrap_wal(log: &mut Log, initial_members: &[Member]) -> Result<(Vec<LogEntry>, HardState), LogError> {
    let entries = bootstrap_entries(initial_members);
    let hard_state = HardState { term: BOOTSTRAP_TERM, vote: 0, commit: Index::new(entries.len() as u64) };
    log.append(&entries, Some(&hard_state), true)?;
    Ok((entries, hard_state))
}

/// Writes a store's first records: its ids and the members. They are durable when this returns, since a store without
/// ids would be accepted next to any WAL.
pub fn bootstrap_store(
    store: &Store,
    writer: &mut StoreWriter,
    identity: MemberIdentity,
    initial_members: Vec<Member>,
    applied: LastApplied,
) -> Result<Members, StorageError> {
    let members = Members::new(initial_members);
    for (name, record) in members.to_records() {
        writer.sys_put(name, record);
    }
    writer.sys_put(cluster::IDENTITY_KEY, identity.to_record());

    writer.commit(applied)?;
    store.persist()?;
    Ok(members)
}

/// Reads the member list from the store, with the members' versions and the cluster's feature level.
///
/// # Errors
/// If the store can't be read, or one of these records is missing or invalid.
pub fn members(store: &Store) -> Result<Members> {
    let level = Level::of_store(store)?;

    let with_advice =
        |fault: &str| format!("{fault}; rebuild this member if the others have a quorum, or else restore a backup");
    let record = store.sys_get(cluster::MEMBERS_KEY)?.with_context(|| with_advice("the store has no member list"))?;
    let removed = store.sys_get(cluster::REMOVED_KEY)?;
    let members = Members::from_records(&record, removed.as_deref())
        .with_context(|| with_advice("the store's member list can't be read"))?;

    let versions = store.sys_get(cluster::VERSIONS_KEY)?;
    members
        .recover_versions(versions.as_deref())
        .with_context(|| with_advice("the store's record of member versions can't be read"))?;
    members.set_level(level);
    Ok(members)
}

/// Makes an applier with the store's state, for a process that applies entries without serving. Also returns its
/// members.
pub fn applier(store: &Store, writer: StoreWriter, ttl_seconds_min: i64) -> Result<(Applier, Members)> {
    let members = members(store)?;

    let leases = Leases::new(ttl_seconds_min);
    let alarms = Alarms::default();
    let registry = PluginRegistry::default();
    apply::recover(store, &leases, &alarms, &registry)?;

    let auth = Auth::default();
    apply::auth::recover(store, &auth)?;

    let applier = Applier::new(writer, leases, alarms, members.clone(), registry).with_auth(&auth, None);
    Ok((applier, members))
}

/// Builds the Raft driver from a recovered WAL.
///
/// # Errors
/// If the WAL and the store contradict each other.
pub fn driver(recovered: Recovered, members: &Members, options: DriverOptions) -> Result<RaftDriver> {
    let log = MemoryLog::recovered(recovered, members, options.applied);
    RaftDriver::new(log, options)
}
