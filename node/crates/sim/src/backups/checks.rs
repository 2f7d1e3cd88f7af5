//! The rules of backups. None of them uses the server's decisions to say what is right.
//!
//! 1. A restore gives a state that a cluster really had, at the point that was asked for. Unasked, it takes no cluster
//!    that another has outlived. No object could have taken it further.
//! 2. The writes that `status` or `backup now` call backed up can be restored. Without a fault the backups are never
//!    behind, and after the storm they catch up, whatever the target has corrupted.
//! 3. A removal costs no point in time that the retention promises, and touches no other cluster's objects.
//! 4. No intact backup is called corrupt. Any other is found within [a day](super::day), and replaced.
//! 5. After the calm, a target that the cluster has left gives no old state as the newest.
//! 6. A cluster with a history record never takes its own backups for those of a second cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kuorum_backup::{ListedReach, RestorePoint, TailStatus};
use kuorum_diagnosis::unsaved_age_ms;
use kuorum_proto::kuorum::v1::{BackupReport, ClusterStatusResponse, MemberReport, MemberStatus};
use kuorum_store::mvcc::revision::Revision;

use super::bucket::{Corruption, Object, View};
use super::process::{Host, Process, Seat};
use super::restore::{Attempt, Restored};
use super::{EPOCH_MS, State, TICK_MS, World};

/// The chance that a tick of the storm restores, to check `status`, and to check a restore itself.
const CHECK_PERMILLE: u64 = 40;
/// By this much the clocks differ while they are right.
const SKEW_MS: u64 = 50;

impl World {
    /// Call it right after the members have measured the age of their writes.
    pub(super) fn check_status(&self, processes: &[Arc<Process>]) {
        let mut state = self.state();
        let (number, now_ms) = (state.production, state.now_ms);
        let is_due = state.is_stormy() && state.random.permille(CHECK_PERMILLE);
        let cluster = &state.clusters[number];
        let (bucket, is_spared) =
            (cluster.bucket, cluster.is_spared && state.wrong_clock_ms == 0 && !state.params.corrupts_objects);
        let current = Vec::from_iter(processes.iter().filter(|process| {
            let Seat { cluster: own, member } = process.host.seat;
            own == number
                && cluster.is_current(member, now_ms)
                && process.host.listed_bucket.load(Ordering::Relaxed) == bucket
        }));
        drop(state);
        let statuses = Vec::from_iter(current.iter().map(|process| process.handle.tail.status()));
        let members = statuses.iter().map(report_of).collect();
        let Some(age_ms) = unsaved_age_ms(&ClusterStatusResponse { members, ..Default::default() }) else { return };
        let saved_index = statuses.iter().map(|status| status.saved_index).max();
        let informed = current.iter().zip(&statuses).filter(|(_, status)| Some(status.saved_index) == saved_index);
        let mut state = self.state();
        let witness = informed.map(|(process, _)| (process.host.connected_since_ms(&state), process));
        let (since_ms, witness) = witness.min_by_key(|(since_ms, _)| *since_ms).expect("there is an age");
        // That holds during a long full backup too.
        let interval_ms = state.params.tail_interval_ms.unwrap_or(state.params.schedule.increment_interval_ms);
        if is_spared && age_ms > interval_ms + 15_000 {
            state.violate(format!("without a fault, the backups are {age_ms} ms behind"));
        }
        if let (true, ListedReach::Until { branch, .. }) = (is_due, witness.handle.reach()) {
            state.check_claim(Attempt::newest(bucket, View::Intact, Some(branch)), age_ms, since_ms);
            state.try_restores(bucket, branch);
        }
    }

    /// Checks that no member warns of a shared target while its cluster is the only one that has ever run.
    pub(super) fn check_no_second_cluster(&self, processes: &[Arc<Process>]) {
        let Some(warner) = processes.iter().find(|process| process.handle.status().shared_as.is_some()) else { return };
        let mut state = self.state();
        if state.clusters.len() == 1 && state.params.history_from_ms == Some(0) {
            state.violate(format!("{:?} warns of a second cluster, and there is none", warner.host.seat));
        }
    }

    /// After the calm, and after the day, a restore with the current key has all writes.
    pub(super) fn check_end(&self, view: View) {
        let branch = self.production_branch();
        let mut state = self.state();
        if state.violation.is_some() {
            return;
        }
        let cluster = &state.clusters[state.production];
        let (expected, key) = (cluster.last().content, cluster.members[0].key);
        let attempt = Attempt { key, ..Attempt::newest(cluster.bucket, view, branch) };
        match state.restore(attempt) {
            Ok(restored) if restored.content == expected && branch.is_some() => {}
            // The end of the day checks this run too.
            _ if view == View::Knowable && state.has_lost_hash() => return state.count("a hash is lost"),
            other => state.violate(format!("after the calm, the current key does not restore all writes: {other:?}")),
        }
        match state.restore(Attempt { key: None, branch: None, ..attempt }) {
            Ok(restored) if restored.content != expected && expected.revision > 1 && state.wrong_clock_ms == 0 => {
                state.violate(format!("a restore takes cluster {} in place of production", restored.cluster));
            }
            Ok(_) => state.count("a restore takes production unasked"),
            Err(_) => state.count("a restore asks for the cluster"),
        }
        state.check_former_target(Attempt::newest(1 - attempt.bucket, View::Intact, branch));
    }
}

fn report_of(status: &TailStatus) -> MemberStatus {
    let (saved_index, unsaved_age_ms) = (Some(status.saved_index), Some(status.age_ms));
    let backups = Some(BackupReport { saved_index, unsaved_age_ms, ..Default::default() });
    MemberStatus { report: Some(MemberReport { backups, ..Default::default() }), ..Default::default() }
}

impl State {
    /// Whether another cluster has, or has had, a copy of this one's data directory. The two write to one branch until
    /// they notice each other.
    fn has_twin(&self, number: usize) -> bool {
        self.clusters[number].twin.is_some() || self.clusters.iter().any(|other| other.twin == Some(number))
    }

    /// Whether the target has corrupted an encrypted backup, and lacks the marker with its SHA-256 too. Nobody can find
    /// that, so only the daily full backup helps.
    fn has_lost_hash(&self) -> bool {
        let objects = &self.buckets[self.clusters[self.production].bucket].objects;
        let markers = objects
            .iter()
            .filter(|(id, marker)| id.contains("-sha256-") && marker.corruption != Some(Corruption::Lost));
        let hashed = BTreeSet::from_iter(markers.filter_map(|(_, marker)| marker.listed.meta.base.as_ref()));
        objects.iter().any(|(id, object)| {
            let needs_marker = object.listed.meta.format.ends_with(".age") && !id.contains("-tail-");
            needs_marker && object.corruption == Some(Corruption::Corrupt) && !hashed.contains(id)
        })
    }

    fn check_former_target(&mut self, attempt: Attempt) {
        let objects = &self.buckets[attempt.bucket].objects;
        let has_backup = objects.values().any(|object| object.cluster == self.production && object.is_full());
        // A member compares the targets by what they list.
        let has_loss = objects.values().any(|object| object.corruption == Some(Corruption::Lost));
        // Only a member's own disk records that a former target still needs its marker.
        let production = &self.clusters[self.production];
        let may_be_forgotten = production.rebuilt_ms.is_some_and(|rebuilt_ms| rebuilt_ms >= production.moved_ms);
        if !has_backup || has_loss || may_be_forgotten || self.has_twin(self.production) {
            return;
        }
        match self.restore(attempt) {
            Ok(restored) if restored.content != self.clusters[self.production].last().content => {
                self.violate(format!("the former target gives {restored:?} as the newest state"));
            }
            Ok(_) => {}
            Err(_) => self.count("a former target refuses a restore"),
        }
    }

    /// Call it when a member marks a backup as corrupt.
    pub(super) fn check_called_corrupt(&mut self, bucket: usize, id: &str) {
        let Some(object) = self.buckets[bucket].objects.get(id) else { return };
        // The increments of two copies of a member do not fit together.
        if object.corruption.is_none() && !self.has_twin(object.cluster) {
            self.violate(format!("{id} is intact, and is called corrupt"));
        }
    }

    /// The writes from before the age that `status` gives can be restored. Nobody can date those from before
    /// `since_ms`, if only members that were away then know of the newest backup. Those from before a change of
    /// target may be in the former one.
    fn check_claim(&mut self, attempt: Attempt, age_ms: u64, since_ms: u64) {
        if age_ms > 0 && self.wrong_clock_ms > 0 || self.has_twin(self.production) {
            return;
        }
        let cluster = &self.clusters[self.production];
        let since_ms = since_ms.max(cluster.moved_ms);
        let is_dated = |committed_ms: u64| committed_ms > since_ms && committed_ms + age_ms + TICK_MS < self.now_ms;
        let is_claimed = |index: &u64| age_ms == 0 || is_dated(cluster.entry(*index).committed_ms);
        let Some(claimed) = (0..=cluster.committed()).rfind(is_claimed) else { return };
        let claimed = cluster.entry(claimed).content.revision;
        match self.restore_as_advised(attempt) {
            Ok(restored) if restored.content.revision >= claimed => self.count("status is checked"),
            other => self.violate(format!("status calls revision {claimed} backed up, but a restore gives {other:?}")),
        }
    }

    /// `revision` is that of the member when `backup now` began, and `key` its key.
    pub(super) fn check_backup_now(&mut self, seat: Seat, attempt: Attempt, key: Option<usize>, revision: i64) {
        if self.has_twin(seat.cluster) {
            return;
        }
        match self.restore_as_advised(Attempt { key, ..attempt }) {
            Ok(restored) if restored.content.revision >= revision => self.count("backup now is checked"),
            other => {
                self.violate(format!("the member's key does not restore revision {revision} of backup now: {other:?}"))
            }
        }
    }

    /// Restores the newest state, a revision and a time, from the target as it is.
    fn try_restores(&mut self, bucket: usize, branch: u64) {
        let named = Attempt::newest(bucket, View::Actual, Some(branch));
        let cluster = &self.clusters[self.production];
        let entry = cluster.entry(self.random.between(0, cluster.committed()));
        let at_ms = EPOCH_MS + self.random.between(0, self.now_ms);
        for point in
            [RestorePoint::Newest, RestorePoint::Revision(Revision(entry.content.revision)), RestorePoint::Time(at_ms)]
        {
            let branch = self.random.pick(&[None, Some(branch)]);
            // A refusal may be right. A result is checked.
            self.restore(Attempt { point, branch, ..named }).ok();
        }
        let tag = format!("+h{branch:x}");
        let is_usable = |object: &Object| object.listed.meta.format.contains(&tag) && object.corruption.is_none();
        let best = self.points(bucket, self.production, &is_usable).pop_last();
        let Some(best) = best.filter(|_| !self.has_twin(self.production)) else { return };
        let best = self.clusters[self.production].entry(best).content.revision;
        match self.restore_as_advised(named) {
            Ok(restored) if restored.content.revision >= best => {}
            other => self.violate(format!("the backups reach revision {best}, but a restore stops short: {other:?}")),
        }
    }

    pub(super) fn check_restored(&mut self, attempt: Attempt, restored: Restored) {
        let Restored { content, index, cluster: number } = restored;
        if !self.contents.contains(&content) {
            return self.violate(format!("no cluster has had the state that {attempt:?} gives"));
        }
        let cluster = &self.clusters[number];
        match attempt.point {
            RestorePoint::Revision(revision) if content.revision != revision.0 => {
                self.violate(format!("revision {revision} is restored as {}", content.revision));
            }
            RestorePoint::Time(at_ms) if self.wrong_clock_ms == 0 && !self.has_twin(number) => {
                let last = cluster.entry(cluster.last_change(index));
                if last.change.is_some() && EPOCH_MS + last.committed_ms > at_ms + SKEW_MS {
                    self.violate(format!("a restore to {at_ms} has a write from {}", EPOCH_MS + last.committed_ms));
                }
            }
            RestorePoint::Newest if attempt.branch.is_none() && self.wrong_clock_ms == 0 => {
                self.check_unasked(attempt, number)
            }
            RestorePoint::Newest | RestorePoint::Revision(_) | RestorePoint::Time(_) | RestorePoint::Span { .. } => {}
        }
    }

    /// A restore may choose a cluster only if production has backed up no later write since that cluster began.
    fn check_unasked(&mut self, attempt: Attempt, chosen: usize) {
        let objects = || {
            self.buckets[attempt.bucket].objects.values().filter(|object| object.corruption_in(attempt.view).is_none())
        };
        let production = &self.clusters[self.production];
        let began_ms = objects().filter(|object| object.cluster == chosen).map(|object| object.written_ms).min();
        let own = || objects().filter(|object| object.cluster == self.production && !object.is_marker());
        let is_later = |object: &Object| {
            let last = production.entry(production.last_change(object.index()));
            last.change.is_some()
                && last.content.revision > 1
                && began_ms.is_some_and(|began_ms| last.committed_ms > began_ms)
        };
        let is_twin = self.has_twin(chosen) || self.has_twin(self.production);
        if chosen != self.production && !is_twin && own().any(Object::is_full) && own().any(is_later) {
            self.violate(format!("a restore takes cluster {chosen} in place of production"));
        }
    }

    /// The indexes of a cluster's log that some objects restore.
    fn points(&self, bucket: usize, cluster: usize, is_usable: &dyn Fn(&Object) -> bool) -> BTreeSet<u64> {
        let objects = &self.buckets[bucket].objects;
        let is_listed = |id: &String| {
            objects.get(id).is_some_and(|base| base.corruption != Some(Corruption::Lost) || is_usable(base))
        };
        let own =
            objects.values().filter(|object| object.cluster == cluster && !object.is_marker() && is_usable(object));
        // Only its base shows where an increment begins.
        let mut own = Vec::from_iter(own.filter(|object| object.listed.meta.base.as_ref().is_none_or(is_listed)));
        own.sort_by_key(|object| (object.after.unwrap_or(object.index()), !object.is_full()));
        let mut points = BTreeSet::from_iter(own.iter().filter(|object| object.is_full()).map(|full| full.index()));
        for (after, end) in own.iter().filter_map(|object| Some((object.after?, object.index()))) {
            let first = (after..end).find(|index| points.contains(index));
            points.extend(first.into_iter().flat_map(|first| first..=end));
        }
        points
    }

    /// Call it before a member removes an object.
    pub(super) fn check_removal(&mut self, host: &Host, bucket: usize, id: &str) {
        let seat = host.seat;
        let Some(object) = self.buckets[bucket].objects.get(id).filter(|object| !object.is_marker()) else { return };
        if self.has_twin(seat.cluster) || self.has_twin(object.cluster) {
            return;
        }
        if object.cluster != seat.cluster {
            return self.violate(format!("{seat:?} removes {id} of cluster {}", object.cluster));
        }
        let is_usable = |object: &Object| object.corruption_in(View::Knowable).is_none();
        // An upload may end at any time after the member has listed the target.
        let is_known = |object: &Object| {
            object.member == seat.member || object.written_ms < host.listed_ms.load(Ordering::Relaxed)
        };
        let counts =
            |object: &Object| is_usable(object) && is_known(object) && object.corruption != Some(Corruption::Lost);
        let before = self.points(bucket, seat.cluster, &counts);
        let after = self.points(bucket, seat.cluster, &|other| is_usable(other) && other.listed.meta.id != id);
        // A member need not read all that stays before it deletes an expired backup. It must read a later state.
        let seems_usable = |other: &Object| {
            is_usable(other) || other.corruption == Some(Corruption::Corrupt) && !other.finders.contains(&seat.member)
        };
        let is_segment = object.after.is_some() && object.listed.meta.base.is_none();
        let seeming = match is_segment {
            true => after.clone(),
            false => self.points(bucket, seat.cluster, &|other| seems_usable(other) && other.listed.meta.id != id),
        };
        let cluster = &self.clusters[seat.cluster];
        let changes =
            |points: &BTreeSet<u64>| BTreeSet::from_iter(points.iter().map(|index| cluster.last_change(*index)));
        let (before, after, seeming) = (changes(&before), changes(&after), changes(&seeming));
        let last_lost = before.difference(&seeming).last().or(before.last().filter(|last| Some(*last) > after.last()));
        let Some(&lost) = last_lost else { return self.count("a removal costs nothing") };
        // The retention clock gains while a clock is ahead, and a backup from a clock that is behind looks older.
        let keep_ms = self.params.schedule.keep_ms.saturating_sub(self.wrong_clock_ms + TICK_MS);
        // The tail segments in a gap expire with the backup that ends the gap.
        let fulls =
            self.buckets[bucket].objects.values().filter(|other| other.cluster == seat.cluster && other.is_full());
        let gap_end = fulls.filter(|full| full.index() >= object.index()).min_by_key(|full| full.index());
        let is_misdated = object.is_misdated || is_segment && gap_end.is_some_and(|full| full.is_misdated);
        let is_promised = cluster.entry(lost).committed_ms + keep_ms > self.now_ms && !is_misdated;
        if is_promised || after.last() < before.last() {
            return self.violate(format!("the removal of {id} costs entry {lost}, which the retention promises"));
        }
        self.count("a removal ends expired points in time");
    }
}
