//! `--force-new-cluster`: makes a member the only one of its cluster.
//!
//! Its whole Raft log counts as committed from now on: any entry may have been committed, and no other member is left
//! to ask. The decision is recorded before the first change, and each step can be repeated. So after a crash, a start
//! with the flag does all steps again, and ends where the first would have. Any other start is refused then.

use std::thread;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use kuorum_backup::ForcePoint;
use kuorum_base::{clock, warn};
use kuorum_config::Config;
use kuorum_member::flags::ttl_seconds_min;
use kuorum_member::high_water::HighWater;
use kuorum_member::history::History;
use kuorum_snapshot::parent::Parent;
use kuorum_state::apply::EntryOrigin;
use kuorum_state::cluster::{Member, MemberChange, MemberId, Members};
use kuorum_state::command::TXN_STACK_BYTES;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{LastApplied, StoreWriter};
use kuorum_wal::{EntryKind, Index, Log, LogEntry, Recovered, SnapshotMark};

use crate::dir::{BACKUP, Marker, known_peers};
use crate::error::at;
use crate::open::DataDir;
use crate::plan::{ForceFlag, ForceIntent, ForcedRole};
use crate::{peer_urls, recovery, second_cluster};

/// Drops the other members, so that this one is a cluster of its own. Returns the changed data. `known` is the highest
/// revision and generation that any earlier recovery is known to have reached.
pub(crate) fn run(config: &Config, mut data: DataDir, mut intent: ForceIntent, known: HighWater) -> Result<DataDir> {
    let member_id = data.identity.member_id;

    // These refusals come before the record, so that the member can still start without the flag.
    bumped(Revision(intent.revision), intent.bump)?;
    check_is_member(member_id, &logged_members(&data))?;
    data.dir.record_force(&intent)?;

    // Only the members of that time have confirmed a feature level, so the earlier entries need them.
    if let Some(addition_index) = own_addition(&data) {
        data = replay(config, data, addition_index)?;
    }
    add_logged_members(member_id, &data.members, &data.recovered, data.applied);
    check_is_member(member_id, &data.members.list())?;
    let history = record_dropped_members(&data, &intent, known)?;

    take_peer_urls(config, member_id, &data.members);
    keep_only(member_id, &data.members, &mut data.writer, data.applied)?;
    data.store.persist()?;
    blank_conf_changes(&mut data.log, &mut data.recovered, data.applied)?;

    if intent.bump > 0 {
        data = bump(config, data, &mut intent)?;
    } else if known.revision > data.revision_max().0 {
        warn!(
            "clients may have seen higher revisions than this member has, so their watches will miss events: restart \
             with both --force-new-cluster and --notify-clients",
            "highest-revision" = known.revision
        );
    }

    if !intent.keeps_history {
        fork_backups(&data, &history, &intent)?;
    }
    let mark = data.members.snapshot_mark(data.applied.index, data.applied.term);
    drop_applied_entries(&mut data.log, &mut data.recovered, mark)?;

    finish(&data, &history, &intent)?;
    Ok(data)
}

/// Records the other members while the member list still has them. Returns the history with this forced start.
fn record_dropped_members(data: &DataDir, intent: &ForceIntent, known: HighWater) -> Result<History> {
    let member_id = data.identity.member_id;
    known_peers::record_forced_out(&data.dir, &data.members, member_id)?;

    let mut history = data.history();
    history.last_force = intent.forced_start(member_id, &history, known, clock::unix_ms());
    known_peers::save_history(&data.dir, data.id, &history)?;

    if intent.role == ForcedRole::Standby && !data.dir.has(Marker::FailedOver) {
        let mut others = data.members.list();
        others.retain(|member| member.id != member_id);
        data.dir.write(Marker::FailedOver, serde_json::to_vec(&others).expect("ids and texts are always JSON"))?;
    }
    Ok(history)
}

/// Updates the markers for a cluster of one. The record of the decision goes last.
fn finish(data: &DataDir, history: &History, intent: &ForceIntent) -> Result<()> {
    // The other members may never return, so later starts must not depend on them.
    second_cluster::forget(&data.dir, data.identity)?;
    for marker in [Marker::Corrupt, Marker::Rebuilding, Marker::Standby, Marker::Dropped] {
        data.dir.remove(marker)?;
    }

    data.dir.raise_high_water(HighWater { revision: data.store.revision().0, generation: history.generation() });
    if intent.notifies_clients {
        data.dir.record_notification()?;
    } else {
        data.dir.set_force_flag(ForceFlag::Used)?;
    }
    Ok(data.dir.remove(Marker::Forcing)?)
}

/// Records the point at which this member's backups diverge from those of the dropped members.
fn fork_backups(data: &DataDir, history: &History, intent: &ForceIntent) -> Result<()> {
    let bumped = intent.revision_before_bump.map(|revision| Parent { branch: None, revision, bump: intent.bump });
    let point = ForcePoint {
        index: data.summary().last_index.max(data.applied.index.get()),
        bumped,
        directories: history.directories.iter().map(|directory| directory.random).collect(),
    };

    let backup_dir = data.dir.path().join(BACKUP);
    kuorum_backup::record_force(&backup_dir, point).map_err(at(&backup_dir))?;
    Ok(())
}

/// Returns the members in the store, with the membership changes that only the WAL has.
pub(crate) fn logged_members(data: &DataDir) -> Vec<Member> {
    let members = Members::with_removed(data.members.list(), data.members.removed());
    add_logged_members(data.identity.member_id, &members, &data.recovered, data.applied);
    members.list()
}

/// Applies to `members` the membership changes that only the WAL has, as after a crash. Skips a removal of `member_id`.
///
/// A member that these changes add must count as dropped. An unknown one would be accepted as a peer, and could bring
/// the old cluster's log.
pub fn add_logged_members(member_id: MemberId, members: &Members, recovered: &Recovered, applied: LastApplied) {
    for entry in &recovered.entries {
        if !is_unapplied_conf_change(entry, applied) {
            continue;
        }
        let Ok(change) = MemberChange::decode(&entry.data) else { continue };

        let removes_this_member = matches!(change, MemberChange::Remove(id) if id == member_id);
        if !removes_this_member {
            // An error is ignored, since applying the entry would refuse the same change.
            members.change(&change).ok();
        }
    }
}

/// Returns whether an entry changes the membership, and the store has not applied it yet.
fn is_unapplied_conf_change(entry: &LogEntry, applied: LastApplied) -> bool {
    entry.index > applied.index && entry.kind != EntryKind::Normal
}

/// Refuses to force a member that is not in its own member list.
fn check_is_member(member_id: MemberId, members: &[Member]) -> Result<()> {
    if members.iter().all(|member| member.id != member_id) {
        bail!(
            "--force-new-cluster: member {member_id} is not in the member list of its own store; use the --data-dir of \
             a current member"
        );
    }
    Ok(())
}

/// Gives this member the peer URLs of its flags, if it has moved. The members that join it dial those in the list.
fn take_peer_urls(config: &Config, member_id: MemberId, members: &Members) {
    let own = members.get(member_id).expect("the caller has checked the member list");
    let Some(peer_urls) = peer_urls::after_force(config, &own) else { return };

    warn!(
        "changed this member's peer URLs in the member list to those of its flags",
        from = own.peer_urls.join(","),
        "initial-advertise-peer-urls" = peer_urls.join(",")
    );
    members.put(Member { peer_urls, ..own });
}

/// Removes all other members from the store. The caller makes it durable.
pub fn keep_only(member_id: MemberId, members: &Members, writer: &mut StoreWriter, applied: LastApplied) -> Result<()> {
    let had_others = members.keep_only(member_id);
    for (name, record) in members.to_records() {
        writer.sys_put(name, record);
    }
    writer.commit(applied)?;

    if had_others {
        warn!(
            "forgot all other members; this one is a cluster of its own now",
            "local-member-id" = member_id.to_string()
        );
    }
    Ok(())
}

/// Replaces the unapplied membership changes in the WAL by empty entries, since they would bring other members back.
/// This is safe because no other member shares this Raft log any more.
pub fn blank_conf_changes(log: &mut Log, recovered: &mut Recovered, applied: LastApplied) -> Result<()> {
    let first_change = recovered.entries.iter().position(|entry| is_unapplied_conf_change(entry, applied));
    let Some(first) = first_change else { return Ok(()) };

    for entry in &mut recovered.entries[first..] {
        if entry.kind != EntryKind::Normal {
            entry.kind = EntryKind::Normal;
            entry.data = Bytes::new();
        }
    }

    // The commit index comes first, so that each entry replaces only the old one and a power failure loses no later
    // entry.
    recovered.hard_state.commit = recovered.entries.last().map_or(applied.index, |entry| entry.index);
    log.append(&[], Some(&recovered.hard_state), true)?;

    let written = log.append(&recovered.entries[first..], None, true)?;
    recovered.positions.truncate(first);
    recovered.positions.extend(written.positions);
    Ok(())
}

/// Begins the Raft log after the store's applied index. The earlier entries add members that no entry removes, so a
/// member that joins must get a Raft snapshot in their place.
pub fn drop_applied_entries(log: &mut Log, recovered: &mut Recovered, mark: SnapshotMark) -> Result<()> {
    // A start ignores a mark above the commit index.
    recovered.hard_state.commit = recovered.hard_state.commit.max(mark.index);
    log.append(&[], Some(&recovered.hard_state), true)?;
    log.mark_snapshot(&mark)?;

    let count = recovered.entries.partition_point(|entry| entry.index <= mark.index);
    recovered.entries.drain(..count);
    // The bootstrap entries of a first start have no positions.
    recovered.positions.drain(..count.min(recovered.positions.len()));
    recovered.snapshot = mark;
    Ok(())
}

/// Returns the index of the entry that adds this member, or `None` if no unapplied entry does.
fn own_addition(data: &DataDir) -> Option<Index> {
    for entry in &data.recovered.entries {
        if is_unapplied_conf_change(entry, data.applied)
            && let Ok(MemberChange::Add { id, .. }) = MemberChange::decode(&entry.data)
            && id == data.identity.member_id
        {
            return Some(entry.index);
        }
    }
    None
}

/// Commits and applies the Raft log up to the index `last`, on a thread whose stack is large enough for nested
/// transactions.
fn replay(config: &Config, data: DataDir, last: Index) -> Result<DataDir> {
    thread::scope(|scope| {
        let builder = thread::Builder::new().name("force".into()).stack_size(TXN_STACK_BYTES);
        let thread = builder.spawn_scoped(scope, || apply_through(config, data, last))?;
        thread.join().expect("a panic ends the process")
    })
}

/// Marks the Raft log as committed up to the index `last`, and applies those entries to the store.
fn apply_through(config: &Config, mut data: DataDir, last: Index) -> Result<DataDir> {
    data.recovered.hard_state.commit = data.recovered.hard_state.commit.max(last).max(data.applied.index);
    data.log.append(&[], Some(&data.recovered.hard_state), true)?;

    let (mut applier, members) = recovery::applier(&data.store, data.writer, ttl_seconds_min(config))?;
    let first = data.applied.index.next();
    for entry in data.recovered.entries.iter().filter(|entry| (first..=last).contains(&entry.index)) {
        data.applied = LastApplied { index: entry.index, term: entry.term };
        let outcome = applier.apply(entry.clone(), EntryOrigin::Remote).with_context(|| {
            format!("--force-new-cluster: entry {} can't be applied; use `kuorum snapshot salvage`", entry.index)
        })?;
        // No client waits for the outcome. A refused request is an outcome too, and not an error.
        drop(outcome);

        if applier.is_batch_full() {
            applier.commit(data.applied)?;
        }
    }
    applier.commit(data.applied)?;

    data.writer = applier.into_writer();
    data.members = members;
    Ok(data)
}

/// Applies the rest of the Raft log, and then raises the revision. The entries compare revisions, so they must come
/// first.
fn bump(config: &Config, data: DataDir, intent: &mut ForceIntent) -> Result<DataDir> {
    let last = data.recovered.entries.last().map_or(data.applied.index, |entry| entry.index);
    let mut data = replay(config, data, last)?;

    // The store does not show whether an earlier attempt has bumped it, so the revision is recorded first.
    let from = Revision(*intent.revision_before_bump.get_or_insert(data.writer.revision().0));
    data.dir.record_force(intent)?;

    let to = bumped(from, intent.bump)?;
    if data.writer.revision() < to {
        data.writer.bump_revision(to);
    }
    data.writer.commit(data.applied)?;
    data.store.persist()?;

    warn!(
        "raised the revision, and marked all earlier ones as compacted; remove --force-new-cluster, and the flags that \
         go with it, before the next start",
        from = from.0,
        revision = to.0
    );
    Ok(data)
}

/// Returns `revision` raised by `bump`. Fails if that leaves too few revisions for later writes.
fn bumped(revision: Revision, bump: u64) -> Result<Revision> {
    if bump == 0 {
        return Ok(revision);
    }
    match revision.0.checked_add_unsigned(bump) {
        Some(higher) if Revision(higher) <= Revision::RESTORED_MAX => Ok(Revision(higher)),
        Some(_) | None => bail!(
            "--bump-revision is too large: too few revisions would be left for writes. Give a smaller value than \
             {bump}"
        ),
    }
}
