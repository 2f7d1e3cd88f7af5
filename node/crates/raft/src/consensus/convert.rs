//! Conversions to and from the types of raft-rs, which the WAL does not know.

use kuorum_wal::{self as wal, EntryKind, Index, LogEntry, SnapshotMark, Term};
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};

pub(super) fn to_conf_state(mark: &SnapshotMark) -> ConfState {
    let mut conf_state = ConfState::default();
    conf_state.set_voters(mark.voters.clone());
    conf_state.set_learners(mark.learners.clone());
    conf_state
}

/// Only the metadata. raft-rs never sees a snapshot's records.
pub(super) fn to_snapshot(mark: &SnapshotMark) -> Snapshot {
    let mut snapshot = Snapshot::default();
    let metadata = snapshot.mut_metadata();
    (metadata.index, metadata.term) = (mark.index.get(), mark.term.get());
    metadata.set_conf_state(to_conf_state(mark));
    snapshot
}

pub(super) fn from_snapshot(snapshot: &Snapshot) -> SnapshotMark {
    let metadata = snapshot.get_metadata();
    to_mark(Index::new(metadata.index), Term::new(metadata.term), metadata.get_conf_state())
}

pub(super) fn to_mark(index: Index, term: Term, conf_state: &ConfState) -> SnapshotMark {
    SnapshotMark { index, term, voters: conf_state.voters.clone(), learners: conf_state.learners.clone() }
}

pub(super) fn to_hard_state(state: &wal::HardState) -> HardState {
    let mut raft_state = HardState::default();
    raft_state.set_term(state.term.get());
    raft_state.set_vote(state.vote);
    raft_state.set_commit(state.commit.get());
    raft_state
}

pub(super) fn from_hard_state(state: &HardState) -> wal::HardState {
    wal::HardState { term: Term::new(state.term), vote: state.vote, commit: Index::new(state.commit) }
}

pub(super) fn to_entry(entry: LogEntry) -> Entry {
    let mut raft_entry = Entry::default();
    raft_entry.set_term(entry.term.get());
    raft_entry.set_index(entry.index.get());
    raft_entry.set_data(entry.data);
    raft_entry.set_entry_type(match entry.kind {
        EntryKind::Normal => EntryType::EntryNormal,
        EntryKind::ConfChange => EntryType::EntryConfChange,
        EntryKind::ConfChangeV2 => EntryType::EntryConfChangeV2,
    });
    raft_entry
}

pub(super) fn from_entry(entry: &Entry) -> LogEntry {
    LogEntry {
        term: Term::new(entry.term),
        index: Index::new(entry.index),
        kind: match entry.get_entry_type() {
            EntryType::EntryNormal => EntryKind::Normal,
            EntryType::EntryConfChange => EntryKind::ConfChange,
            EntryType::EntryConfChangeV2 => EntryKind::ConfChangeV2,
        },
        data: entry.data.clone(),
    }
}
