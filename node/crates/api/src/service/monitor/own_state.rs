//! The [`MemberState`] of a member that takes part in Raft: what its start has published, with the present figures.

use kuorum_backup::ListedReach;
use kuorum_member::history::History;
use kuorum_member::member_state::{BackupEnd, BackupReach, BackupSource, DataSummary, MemberState, Phase};

use super::{Node, serves_reads};

/// The state for an open route, after a read index has shown whether a leader has a quorum. A member may still name a
/// leader that has lost it. Takes up to a second. Poll it on an I/O worker.
pub(crate) async fn confirmed(node: &Node) -> MemberState {
    let phase = if serves_reads(node).await { Phase::Running } else { Phase::NoLeader };
    for_open_route(node, phase)
}

/// The state for a route that needs no login.
pub(crate) fn for_open_route(node: &Node, phase: Phase) -> MemberState {
    let mut state = in_phase(node, phase);
    if node.users.auth.is_enabled() {
        state.hide_backup_target();
    }
    state
}

pub(super) fn in_phase(node: &Node, phase: Phase) -> MemberState {
    let (published, raft) = (node.own.state.get(), node.consensus.status());
    let (last_term, last_index) = match &published.data {
        Some(at_start) if raft.last_index.get() == 0 => (at_start.last_term, at_start.last_index),
        Some(_) | None => (raft.last_term.get(), raft.last_index.get()),
    };
    let mut history = published.data.map_or_else(|| History::new(node.header_fields.cluster_id), |data| data.history);
    history.observe(&node.members);
    let (member, members, revision) =
        (node.header_fields.member_id, node.members.list(), node.store.get().revision().0);
    MemberState {
        phase,
        data: Some(DataSummary { member, history, members, last_term, last_index, revision }),
        backups: backup_reach(node),
        other_side_backed_up_ms: node.backups.handle.other_side_silent_ms(),
        has_empty_target: crate::service::backup::target(node).is_some()
            && node.backups.handle.reach() == ListedReach::NoBackup,
        leadership: Some(super::leadership::own(node)),
        ..published
    }
}

fn backup_reach(node: &Node) -> Option<BackupReach> {
    let target = crate::service::backup::target(node)?;
    let source = match target.plugin.is_empty() {
        true => BackupSource::Directory(target.directory),
        false => BackupSource::Plugin(target.plugin),
    };
    match node.backups.handle.reach() {
        ListedReach::Unknown => Some(BackupReach::Unknown),
        ListedReach::NoBackup => None,
        ListedReach::Until { revision, index, branch: history } => {
            Some(BackupReach::Until(BackupEnd { revision, index, history, source, is_encrypted: target.is_encrypted }))
        }
    }
}
