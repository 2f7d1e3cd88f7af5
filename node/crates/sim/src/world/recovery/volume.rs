//! What a machine's disk holds: a member's files, the markers beside them, and the copies that were set aside.

use kuorum_lifecycle::plan::Markers;
use kuorum_lifecycle::recovery;
use kuorum_member::history::History;
use kuorum_member::member_state::{Coverage, DataSummary};
use kuorum_state::apply::EntryOrigin;
use kuorum_state::cluster::{ClusterId, MemberIdentity};
use kuorum_state::fingerprint::LogFingerprint;
use kuorum_store::mvcc::{LastApplied, MvccLimits, Store};
use kuorum_store::storage::memory::MemoryEngine;

use crate::member::MemberFiles;
use crate::snapshots::{self, StoreSlot};

#[derive(Default)]
pub(super) struct Volume {
    pub(super) data: Option<Data>,
    pub(super) markers: Markers,
    pub(super) set_aside: Vec<SetAside>,
}

pub(super) struct Data {
    pub(super) identity: MemberIdentity,
    /// The random id of the directory.
    pub(super) id: u64,
    pub(super) files: MemberFiles,
    pub(super) history: History,
    /// No start opens it. Salvage still reads all of it.
    pub(super) is_corrupt: bool,
    /// Only the checks know this.
    pub(super) is_rolled_back: bool,
}

pub(super) struct SetAside {
    pub(super) files: MemberFiles,
    pub(super) history: Option<History>,
    pub(super) coverage: Coverage,
}

/// A backup or a salvaged snapshot, and the id of the cluster that is restored from it.
#[derive(Clone)]
pub(super) struct Backup {
    pub(super) records: MemoryEngine,
    pub(super) cluster: ClusterId,
}

/// A store with all entries of its WAL applied, committed or not.
pub(super) struct Salvaged {
    pub(super) store: Store,
    /// The fingerprint of the committed entries.
    pub(super) log: LogFingerprint,
    pub(super) records: MemoryEngine,
}

impl Volume {
    /// A snapshot of the disk: all that is synced.
    pub(super) fn copy(&self) -> Self {
        let data = |data: &Data| Data {
            files: data.files.copy(),
            history: data.history.clone(),
            is_rolled_back: true,
            ..*data
        };
        let set_aside = |copy: &SetAside| SetAside {
            files: copy.files.copy(),
            history: copy.history.clone(),
            coverage: copy.coverage.clone(),
        };
        let set_aside = self.set_aside.iter().map(set_aside).collect();
        Self { data: self.data.as_ref().map(data), markers: self.markers.clone(), set_aside }
    }
}

impl Data {
    pub(super) fn new(identity: MemberIdentity, id: u64, files: MemberFiles) -> Self {
        let history = History::new(identity.cluster_id);
        Self { identity, id, files, history, is_corrupt: false, is_rolled_back: false }
    }

    /// Reads what a start would find.
    pub(super) fn summary(&self, limits: MvccLimits) -> DataSummary {
        let slot = StoreSlot::of(self.files.directory.records().copy());
        let (store, _, applied) = snapshots::open(&slot, limits).expect("a store in memory opens");
        let members = recovery::members(&store).expect("every store names its members");
        let mut history = self.history.clone();
        history.observe(&members);
        let last = self.files.read_wal().and_then(|log| log.entries.last().map(|entry| (entry.term, entry.index)));
        let (last_term, last_index) = last.unwrap_or((applied.term, applied.index));
        DataSummary {
            member: self.identity.member_id,
            history,
            members: members.list(),
            last_term: last_term.get(),
            last_index: last_index.get(),
            revision: store.revision().0,
        }
    }
}

pub(super) fn salvage(files: &MemberFiles, limits: MvccLimits) -> Salvaged {
    let records = files.directory.records().copy();
    let opened = snapshots::open(&StoreSlot::of(records.clone()), limits);
    let (store, writer, mut applied) = opened.expect("a store in memory opens");
    let (mut applier, _) = recovery::applier(&store, writer, 1).expect("a store in memory can be read");
    let wal = files.read_wal();
    let mut log = LogFingerprint::of_store(&store).expect("a store in memory can be read");
    let commit = wal.as_ref().map_or(applied.index, |wal| wal.hard_state.commit);
    for entry in wal.into_iter().flat_map(|wal| wal.entries) {
        if entry.index == applied.index.next() {
            applied = LastApplied { index: entry.index, term: entry.term };
            if entry.index <= commit {
                log.add(&entry);
            }
            // A refusal is the outcome of the entry.
            drop(applier.apply(entry, EntryOrigin::Remote).expect("a copy has no unreadable value"));
            applier.commit(applied).expect("a store in memory never fails");
        }
    }
    store.persist().expect("a store in memory is always synced");
    Salvaged { store, log, records }
}
