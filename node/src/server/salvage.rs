//! Makes a snapshot of what is intact in the data directory of a stopped member.
//!
//! Opening a store changes its files, so all work is done on a copy. The intact versions go into a new store, with placeholders for
//! lost values. The entries that only the WAL has are applied there. In the snapshot, each placeholder becomes a deletion.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use kuorum_backup::snapshot::PreparedSnapshot;
use kuorum_base::files::{self, disk_reserve};
use kuorum_config::Config;
use kuorum_lifecycle::dir::MemberDir;
use kuorum_lifecycle::dir::current::{self, StoreInUse};
use kuorum_proto::etcdserverpb::compare::TargetUnion;
use kuorum_proto::etcdserverpb::{AlarmType, Compare, TxnRequest, request_op};
use kuorum_raft::snapshot_transfer::checkpoint_name;
use kuorum_state::admission::visit_operations;
use kuorum_state::alarm::{self, Alarms};
use kuorum_state::apply::EntryOrigin;
use kuorum_state::command::{Command, TXN_STACK_BYTES};
use kuorum_store::mvcc::query::RangeQuery;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::salvage::{DamagedStore, UnreadableRange};
use kuorum_store::mvcc::{LastApplied, MvccOptions, Store, StoreWriter};
use kuorum_store::storage::{DamagedValue, StorageError};
use kuorum_wal::{FileDisk, Index, Log, LogEntry, LogError, Recovered};

use super::{recovery, ttl_seconds_min};

/// The unit in which an unreadable file is copied.
const SECTOR_BYTES: usize = 4_096;

/// A snapshot, and all that it lacks.
pub(crate) struct Salvage {
    pub(crate) snapshot: PreparedSnapshot,
    pub(crate) left_out: Vec<LeftOut>,
    pub(crate) ranges: Vec<UnreadableRange>,
    /// Whether the tables are from different times.
    pub(crate) is_stale: bool,
    pub(crate) wal: WalReplay,
    /// The snapshot may still read it.
    _store: Store,
}

/// A put that is a deletion in the snapshot.
pub(crate) struct LeftOut {
    pub(crate) key: Vec<u8>,
    pub(crate) revision: Revision,
    /// Whether it was the key's newest version.
    pub(crate) is_current: bool,
}

#[derive(Default)]
pub(crate) struct WalReplay {
    pub(crate) entries: usize,
    /// The entries among them that this member did not know to be committed.
    pub(crate) uncommitted: usize,
    pub(crate) doubts: Vec<Doubt>,
    /// The reason why later entries may be missing.
    pub(crate) fault: Option<String>,
}

/// A transaction that has compared a placeholder, and so may have taken the wrong branch.
pub(crate) struct Doubt {
    pub(crate) index: Index,
    /// The store's revision before it.
    pub(crate) after: Revision,
    pub(crate) compared: Bytes,
    /// The keys that either branch writes, each with the end of its range.
    pub(crate) written: Vec<(Bytes, Bytes)>,
}

/// Reads the directories that `config` names, and changes nothing in them. `work_dir` must be empty, and outlive the result.
pub(crate) fn salvage(config: &Config, work_dir: &Path) -> Result<Salvage> {
    let member_dir = config.member.data_dir.join("member");
    if !MemberDir::of(config).has_stores()? {
        bail!("{}: no store of Kuorum is here: name the member's --data-dir", config.member.data_dir.display());
    }
    // A restored directory has no lock yet.
    let lock = File::open(member_dir.join("lock")).ok();
    if lock.as_ref().is_some_and(|lock| matches!(lock.try_lock(), Err(TryLockError::WouldBlock))) {
        bail!("{}: a member runs on this data directory: stop it first", config.member.data_dir.display());
    }
    let wal_dir = config.member.wal_dir();
    if !wal_dir.is_dir() {
        bail!(
            "{}: the WAL is not here, and it has the newest writes: name the member's --wal-dir, or an empty directory if the \
             WAL is lost",
            wal_dir.display()
        );
    }
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().name("salvage".into()).stack_size(TXN_STACK_BYTES);
        let worker = builder.spawn_scoped(scope, || salvage_locked(config, &member_dir, work_dir))?;
        worker.join().unwrap_or_else(|_| bail!("the store's files are too damaged to be opened: restore a backup"))
    })
}

fn salvage_locked(config: &Config, member_dir: &Path, work_dir: &Path) -> Result<Salvage> {
    let StoreInUse { store: name, mark } =
        current::read(&MemberDir::of(config)).or_else(|error| current::only(&MemberDir::of(config)).ok_or(error))?;
    let (source, copy) = (member_dir.join(&name), work_dir.join("copy"));
    let (needed_mib, free_mib) =
        ((2 * files::tree_bytes(&source)).div_ceil(1 << 20), disk_reserve::free_bytes(work_dir) >> 20);
    if needed_mib > free_mib {
        bail!(
            "{}: the work takes {needed_mib} MiB, and {free_mib} are free: name another --work-dir",
            work_dir.display()
        );
    }
    copy_readable(&source, &copy).with_context(|| format!("copying {} to {}", source.display(), copy.display()))?;
    let unusable = || format!("{} can't be salvaged", source.display());
    let damaged = DamagedStore::open(&copy, &member_dir.join(checkpoint_name(&name))).with_context(unusable)?;
    let (applied, is_stale) = (damaged.applied(), damaged.is_stale());
    let (entries, mut wal) = read_wal(config, (applied.index, mark.map(|mark| mark.index)), work_dir)?;

    let placeholder = Bytes::copy_from_slice(&rand::random::<[u8; 16]>());
    let compared: Vec<Bytes> =
        entries.iter().filter_map(txn_of).flat_map(|txn| value_compares(&txn)).map(|(_, value)| value).collect();
    // A transaction that compares with the lost value has it.
    let stand_in = |bytes: usize, damaged: Option<&DamagedValue>| {
        let found =
            damaged.and_then(|damaged| compared.iter().find(|value| damaged.is_equal(value) == Some(true))).cloned();
        found.unwrap_or_else(|| [&placeholder[..], &vec![0; bytes.saturating_sub(placeholder.len())]].concat().into())
    };
    let options = MvccOptions::new(work_dir.join("index"), config.compaction.batch_revisions_max);
    let (store, writer, ranges) =
        damaged.copy_intact((&work_dir.join("store"), options), &stand_in).with_context(unusable)?;
    fs::remove_dir_all(&copy).with_context(|| copy.display().to_string())?;
    wal.doubts = replay(config, (&store, writer, applied), entries, &placeholder)?;
    let left_out = left_out(&store, &placeholder)?;
    let snapshot = PreparedSnapshot::read_without(&store, Some(placeholder), work_dir, &|| true)?;
    Ok(Salvage { snapshot, left_out, ranges, is_stale, wal, _store: store })
}

/// Copies a directory. Sectors that the disk can't read become zeros, which then fail their checksums.
fn copy_readable(from: &Path, to: &Path) -> io::Result<()> {
    if from.is_dir() {
        fs::create_dir(to)?;
        return fs::read_dir(from)?.try_for_each(|entry| {
            let name = entry?.file_name();
            copy_readable(&from.join(&name), &to.join(&name))
        });
    }
    let (mut source, mut copy) = (files::named::open(from)?, File::create(to)?);
    match io::copy(&mut source, &mut copy) {
        Err(error) if files::is_unreadable(&error) => {}
        copied => return copied.map(drop),
    }
    let (bytes, mut sector) = (source.metadata()?.len(), [0; SECTOR_BYTES]);
    for offset in (0..bytes).step_by(SECTOR_BYTES) {
        match source.read_at(&mut sector, offset) {
            Err(error) if files::is_unreadable(&error) => {}
            read => copy.write_all_at(&sector[..read?], offset)?,
        }
    }
    copy.set_len(bytes)
}

/// The entries after the store's applied index. `received` is the index of the Raft snapshot that the store was made from.
fn read_wal(
    config: &Config,
    (applied, received): (Index, Option<Index>),
    work_dir: &Path,
) -> Result<(Vec<LogEntry>, WalReplay)> {
    let (wal_dir, copy) = (config.member.wal_dir(), work_dir.join("wal"));
    let read = |dir: &Path| anyhow::Ok(Log::read_behind(&FileDisk::open_to_read(dir)?, applied, 0));
    let (recovered, mut fault) = match read(&wal_dir)? {
        Ok(recovered) => (Some(recovered), None),
        Err(error) => {
            copy_readable(&wal_dir, &copy).with_context(|| format!("copying {}", wal_dir.display()))?;
            if let Err(LogError::Corrupt { file, offset, .. } | LogError::Inconsistent { file, offset, .. }) =
                read(&copy)?
            {
                cut_wal(&copy, &file, offset).with_context(|| copy.display().to_string())?;
            }
            (read(&copy)?.ok(), Some(error.to_string()))
        }
    };
    let Some(Recovered { mut entries, hard_state, snapshot, .. }) = recovered else {
        return Ok((Vec::new(), WalReplay { fault, ..WalReplay::default() }));
    };
    let last = entries.last().map_or(snapshot.index, |entry| entry.index);
    // A WAL that has not recorded the Raft snapshot has only entries from before it.
    let is_outdated = received.is_some_and(|received| received > snapshot.index);
    entries.retain(|entry| entry.index > applied && !is_outdated);
    if !is_outdated && !(snapshot.index..=last).contains(&applied) {
        entries.clear();
        let first = snapshot.index.next();
        fault.get_or_insert(format!("the store ends with entry {applied}, and the WAL has entries {first} to {last}"));
    }
    let uncommitted = entries.iter().filter(|entry| entry.index > hard_state.commit).count();
    let replay = WalReplay { entries: entries.len(), uncommitted, doubts: Vec::new(), fault };
    Ok((entries, replay))
}

/// Makes a copy of a WAL end at this offset of a segment.
fn cut_wal(dir: &Path, segment: &str, offset: u64) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let is_later = entry.file_name().to_str().is_some_and(|name| name > segment && name.ends_with(".wal"));
        if is_later {
            fs::remove_file(entry.path())?;
        }
    }
    File::options().write(true).open(dir.join(segment))?.set_len(offset)
}

/// Applies the entries, and clears the alarm CORRUPT, which would stop the restored cluster.
fn replay(
    config: &Config,
    (store, writer, mut applied): (&Store, StoreWriter, LastApplied),
    entries: Vec<LogEntry>,
    placeholder: &[u8],
) -> Result<Vec<Doubt>> {
    let (mut applier, _) = recovery::applier(store, writer, ttl_seconds_min(config))?;
    let mut doubts = Vec::new();
    for entry in entries {
        if let Some(txn) = txn_of(&entry).filter(|txn| !value_compares(txn).is_empty()) {
            applier.commit(applied)?;
            doubts.extend(doubt(store, (entry.index, &txn), placeholder)?);
        }
        applied = LastApplied { index: entry.index, term: entry.term };
        // The member has refused the same entries.
        drop(applier.apply(entry, EntryOrigin::Remote)?);
        if applier.is_batch_full() {
            applier.commit(applied)?;
        }
    }
    applier.commit(applied)?;
    let (raised, kept, mut writer) = (Alarms::default(), Alarms::default(), applier.into_writer());
    raised.recover(&store.sys_get(alarm::RECORD_KEY)?.unwrap_or_default());
    for alarm in raised.list(AlarmType::Nospace.into()) {
        kept.activate(alarm.member_id, alarm.alarm);
    }
    writer.sys_put(alarm::RECORD_KEY, kept.to_record());
    writer.commit(applied)?;
    Ok(doubts)
}

fn txn_of(entry: &LogEntry) -> Option<TxnRequest> {
    match Command::decode(entry.kind, entry.data.clone()) {
        Ok((_, Command::Txn(txn))) => Some(txn),
        Ok(_) | Err(_) => None,
    }
}

/// The compares of values in a transaction, at any depth: the keys that each reads, and the value that it has.
fn value_compares(txn: &TxnRequest) -> Vec<(RangeQuery, Bytes)> {
    let own = txn.compare.iter().filter_map(|Compare { key, range_end, target_union, .. }| match target_union {
        Some(TargetUnion::Value(value)) => Some((
            RangeQuery { key: key.clone(), range_end: range_end.clone(), ..RangeQuery::default() },
            value.clone(),
        )),
        Some(_) | None => None,
    });
    let nested = txn.success.iter().chain(&txn.failure).flat_map(|operation| match &operation.request {
        Some(request_op::Request::RequestTxn(nested)) => value_compares(nested),
        Some(_) | None => Vec::new(),
    });
    own.chain(nested).collect()
}

fn doubt(store: &Store, (index, txn): (Index, &TxnRequest), placeholder: &[u8]) -> Result<Option<Doubt>> {
    for (query, _) in value_compares(txn) {
        let Some(lost) = store.range(&query)?.kvs.into_iter().find(|kv| kv.value.starts_with(placeholder)) else {
            continue;
        };
        let mut written = Vec::new();
        visit_operations(txn, &mut false, &mut |request| match request {
            request_op::Request::RequestPut(put) => written.push((put.key.clone(), Bytes::new())),
            request_op::Request::RequestDeleteRange(delete) => {
                written.push((delete.key.clone(), delete.range_end.clone()))
            }
            request_op::Request::RequestRange(_) | request_op::Request::RequestTxn(_) => {}
        });
        written.sort();
        written.dedup();
        return Ok(Some(Doubt { index, after: store.revision(), compared: lost.key, written }));
    }
    Ok(None)
}

fn left_out(store: &Store, placeholder: &[u8]) -> Result<Vec<LeftOut>, StorageError> {
    let (export, mut left_out, mut last_key) = (store.export()?, Vec::new(), Vec::new());
    export.visit_versions::<StorageError>(export.compacted, &mut |version| {
        let is_current = last_key != version.key;
        version.key.clone_into(&mut last_key);
        if version.value.is_some_and(|record| record.value.starts_with(placeholder)) {
            left_out.push(LeftOut { key: version.key.to_vec(), revision: version.id.main, is_current });
        }
        Ok(())
    })?;
    Ok(left_out)
}
