//! The bad days of members, of the target and of clocks, and what operators do.

use std::sync::Arc;

use kuorum_backup::{BackupRequest, Consent, Founding, ListedReach, RestorePoint};
use kuorum_state::cluster::{ClusterId, MemberId};
use parking_lot::Mutex;

use super::bucket::{Corruption, View};
use super::cluster::{Cluster, Content, Entry, Member};
use super::process::{Seat, Start};
use super::restore::Attempt;
use super::{STORM_MS, State, World};

/// The bump of `--notify-clients`.
const BUMP: i64 = 1_000_000_000;
/// The most clusters of a run.
const CLUSTERS_MAX: usize = 5;
const LAGGING_FOLLOWER_PERMILLE: u64 = 400;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Stop,
    CutOff,
    Rebuild,
    ReplaceAllDisks,
    Outage,
    Corruption,
    ClockJump,
    NewKey,
    NewTarget,
    BackupNow,
    Rehearsal,
    Copy,
    Disaster,
    Force,
}

/// The frequent ones are there twice.
const FAULTS: [Fault; 20] = [
    Fault::Kill,
    Fault::Kill,
    Fault::Stop,
    Fault::CutOff,
    Fault::Rebuild,
    Fault::ReplaceAllDisks,
    Fault::ReplaceAllDisks,
    Fault::Outage,
    Fault::Corruption,
    Fault::Corruption,
    Fault::ClockJump,
    Fault::ClockJump,
    Fault::NewKey,
    Fault::NewTarget,
    Fault::BackupNow,
    Fault::BackupNow,
    Fault::Rehearsal,
    Fault::Copy,
    Fault::Disaster,
    Fault::Force,
];

impl State {
    pub(super) fn initial_members(&self) -> Vec<MemberId> {
        (1..=self.params.members as u64).map(MemberId).collect()
    }

    fn member_at(&mut self, seat: Seat) -> &mut Member {
        &mut self.clusters[seat.cluster].members[seat.member]
    }

    fn later_ms(&mut self, ms_max: u64) -> u64 {
        self.now_ms + self.random.between(1_000, ms_max)
    }

    /// A cluster with the production's flags. `restored` is its data, unless it is empty.
    fn new_cluster(&mut self, restored: Option<Content>) -> Cluster {
        let production = self.clusters.get(self.production);
        let key = production.map_or(self.params.encrypts.then_some(0), |cluster| cluster.members[0].key);
        let bucket = production.map_or(0, |cluster| cluster.bucket);
        let initial_members = self.initial_members();
        let bootstrapped = ClusterId::of(&initial_members);
        let id = restored.map_or(bootstrapped, |content| {
            bootstrapped.restored([content.revision.unsigned_abs(), content.digest, 0])
        });
        let content = restored.unwrap_or(Content::EMPTY);
        self.contents.insert(content);
        let first = Entry { change: None, committed_ms: self.now_ms, content, catalog: Arc::default() };
        let founding = if restored.is_some() { Founding::Restore(None) } else { Founding::Bootstrap };
        let founding = self.params.history_from_ms.filter(|from_ms| self.now_ms >= *from_ms).map(|_| founding);
        let member = |id| Member { founding, ..Member::new(id, self.random.next(), 1, key) };
        let members = initial_members.into_iter().map(member).collect();
        let is_spared = self.params.call_fault_permille == 0 && self.now_ms >= self.buckets[bucket].down_until_ms;
        Cluster {
            id,
            log: vec![first.clone(), first],
            members,
            bucket,
            moved_ms: 0,
            rebuilt_ms: None,
            end_ms: u64::MAX,
            twin: None,
            is_spared,
        }
    }

    /// Lets a follower of a new cluster lag at times, while the others record the history ID and begin to back up.
    fn delay_a_follower(&mut self, cluster: &mut Cluster) {
        if cluster.members.len() == 1 || !self.random.permille(LAGGING_FOLLOWER_PERMILLE) {
            return;
        }

        let until_ms = self.later_ms(20_000);
        let follower = &mut cluster.members[1 + self.random.index(2)];
        follower.cut_off_until_ms = until_ms;
        follower.lags_until_ms = until_ms;
        cluster.is_spared = false;
        self.count("fault: a follower of a new cluster lags");
    }

    /// A cluster of one, with a copy of a member's data directory.
    fn copy_of(&self, seat: Seat) -> Cluster {
        let original = &self.clusters[seat.cluster];
        let member = &original.members[seat.member];
        let log = (0..=member.applied).map(|index| original.entry(index).clone()).collect();
        let known_directories = original.directories();
        let copy = Member { disk: member.disk.copy(), known_directories, cut_off_until_ms: 0, ..*member };
        Cluster { log, members: vec![copy], twin: None, is_spared: false, ..*original }
    }

    fn corrupt_object(&mut self) {
        let bucket = self.clusters[self.production].bucket;
        let ids = Vec::from_iter(self.buckets[bucket].objects.keys().cloned());
        if ids.is_empty() {
            return;
        }
        let (id, corruption) =
            (&ids[self.random.index(ids.len())], self.random.pick(&[Corruption::Lost, Corruption::Corrupt]));
        self.buckets[bucket]
            .objects
            .entry(id.clone())
            .and_modify(|object| object.corruption = object.corruption.or(Some(corruption)));
        self.log(format_args!("{id} is {corruption:?}"));
        self.count("fault: an object is corrupt");
    }

    pub(super) fn kills_verification(&mut self) -> bool {
        let is_killed = self.random.permille(self.params.kill_permille);
        if is_killed {
            self.count("fault: a verification is killed");
        }
        is_killed
    }

    fn jump_clock(&mut self, seat: Seat) {
        let (until_ms, jump_ms) = (self.later_ms(40_000), self.random.pick(&[30_000, 1_800_000, 7_200_000]));
        let jump_ms = if self.random.permille(500) { jump_ms } else { -jump_ms };
        self.wrong_clock_ms += until_ms - self.now_ms;
        self.log(format_args!("the clock of {seat:?} is off by {jump_ms} until {until_ms}"));
        self.count("fault: a clock jumps");
        let member = self.member_at(seat);
        (member.jump_ms, member.jump_until_ms) = (jump_ms, until_ms);
    }
}

impl World {
    /// Starts a new production cluster.
    pub(super) fn found(self: &Arc<Self>, restored: Option<Content>) {
        let mut cluster = self.state().new_cluster(restored);
        self.state().delay_a_follower(&mut cluster);
        let number = self.add(cluster, Start::Plain);
        self.state().production = number;
    }

    fn add(self: &Arc<Self>, cluster: Cluster, start: Start) -> usize {
        let members = cluster.members.len();
        let mut state = self.state();
        state.clusters.push(cluster);
        let number = state.clusters.len() - 1;
        drop(state);
        (0..members).for_each(|member| self.start(Seat { cluster: number, member }, start));
        number
    }

    fn seats(&self) -> Vec<Seat> {
        let state = self.state();
        let of = |(cluster, members): (usize, usize)| (0..members).map(move |member| Seat { cluster, member });
        state.clusters.iter().map(|cluster| cluster.members.len()).enumerate().flat_map(of).collect()
    }

    /// Ends the clusters and the downtimes that are over, and may bring a fault.
    pub(super) fn have_bad_day(self: &Arc<Self>) {
        for seat in self.seats() {
            let mut state = self.state();
            let (now_ms, end_ms) = (state.now_ms, state.clusters[seat.cluster].end_ms);
            let Member { is_up, down_until_ms, .. } = *state.member_at(seat);
            drop(state);
            if now_ms >= end_ms && is_up {
                self.kill(seat);
            } else if now_ms < end_ms && down_until_ms.is_some_and(|until_ms| now_ms >= until_ms) {
                self.start(seat, Start::Plain);
            }
        }
        self.replace_next_disk();

        let mut state = self.state();
        let permille = state.params.fault_permille;
        if !state.is_stormy() || !state.random.permille(permille) {
            return;
        }
        let (fault, cluster) = (state.random.pick(&FAULTS), state.production);
        let members = state.clusters[cluster].members.len();
        let seat = Seat { cluster, member: state.random.index(members) };
        state.log(format_args!("{fault:?} at {seat:?}"));
        drop(state);
        self.inject(fault, seat);
    }

    fn inject(self: &Arc<Self>, fault: Fault, seat: Seat) {
        let mut state = self.state();
        let (params, has_room) = (state.params, state.clusters.len() < CLUSTERS_MAX);
        let (is_alone, bucket) = (state.clusters[seat.cluster].members.len() == 1, state.clusters[seat.cluster].bucket);
        match fault {
            Fault::CutOff if !is_alone => {
                state.member_at(seat).cut_off_until_ms = state.later_ms(60_000);
                state.clusters[seat.cluster].is_spared = false;
                state.count("fault: a member is cut off");
            }
            Fault::Outage => {
                state.buckets[bucket].down_until_ms = state.later_ms(45_000);
                state.clusters.iter_mut().for_each(|cluster| cluster.is_spared = false);
                state.count("fault: the target is down");
            }
            Fault::ReplaceAllDisks if !is_alone => {
                let members = 0..state.clusters[seat.cluster].members.len();
                state.disks_to_replace = members.map(|member| Seat { member, ..seat }).collect();
            }
            Fault::Corruption if params.corrupts_objects => state.corrupt_object(),
            Fault::ClockJump if params.jumps_clocks => state.jump_clock(seat),
            Fault::NewTarget => {
                state.clusters[seat.cluster].bucket = 1 - bucket;
                state.clusters[seat.cluster].moved_ms = state.now_ms;
                state.clusters[seat.cluster].is_spared = false;
                state.count("operator: another target");
            }
            _ => {
                drop(state);
                match fault {
                    Fault::Kill => self.take_down(seat, 70_000),
                    Fault::Stop => self.restart(seat),
                    Fault::Rebuild if !is_alone => self.rebuild(seat),
                    Fault::NewKey if params.encrypts => self.change_key(seat),
                    Fault::BackupNow => self.back_up_now(seat),
                    Fault::Rehearsal if has_room => self.rehearse(seat),
                    Fault::Copy if has_room && is_alone => self.run_copy(seat),
                    Fault::Disaster if has_room => self.lose_all(seat),
                    Fault::Force if has_room => self.force(seat),
                    _ => {}
                }
            }
        }
    }

    fn take_down(&self, seat: Seat, down_ms_max: u64) {
        self.kill(seat);
        let mut state = self.state();
        state.member_at(seat).down_until_ms = Some(state.later_ms(down_ms_max));
        state.count("fault: a member is down");
    }

    pub(super) fn restart(&self, seat: Seat) {
        self.process_at(seat).inspect(|process| process.finish());
        self.take_down(seat, 3_000);
    }

    /// The member loses its data directory, and gets a Raft snapshot.
    pub(super) fn rebuild(&self, seat: Seat) {
        self.take_down(seat, 10_000);
        let mut state = self.state();
        let (data_dir, committed) = (state.random.next(), state.clusters[seat.cluster].committed());
        // A member that joins learns the former data directories from its peers, unless those run an old build.
        let is_told = state.random.permille(500);
        let known_directories = if is_told { state.clusters[seat.cluster].directories() } else { Vec::new() };
        let member = state.member_at(seat);
        let new = Member::new(member.id, data_dir, committed, member.key);
        *member = Member { down_until_ms: member.down_until_ms, known_directories, ..new };
        state.clusters[seat.cluster].rebuilt_ms = Some(state.now_ms);
        state.count("fault: a member is rebuilt");
    }

    /// Replaces the next disk of a series, as soon as all members run again.
    fn replace_next_disk(&self) {
        let mut state = self.state();
        let is_ready = state.is_stormy() && state.clusters[state.production].members.iter().all(|member| member.is_up);
        let production = state.production;
        let Some(seat) = state.disks_to_replace.pop_if(|seat| is_ready && seat.cluster == production) else { return };
        if state.disks_to_replace.is_empty() {
            state.count("operator: all disks are replaced in turn");
        }
        drop(state);
        self.rebuild(seat);
    }

    /// One member gets the other key. The end of the storm finishes the rotation.
    fn change_key(&self, seat: Seat) {
        self.restart(seat);
        let mut state = self.state();
        let key = &mut state.member_at(seat).key;
        *key = key.map(|key| 1 - key);
        state.count("operator: another key");
    }

    fn back_up_now(&self, seat: Seat) {
        let Some(process) = self.process_at(seat) else { return };
        let Some(mut thread) = process.backup.try_lock() else { return };
        let mut state = self.state();
        let (is_full, key) = (state.random.permille(500), state.member_at(seat).key);
        let cluster = &state.clusters[seat.cluster];
        let (bucket, revision) = (cluster.bucket, cluster.entry(cluster.members[seat.member].applied).content.revision);
        drop(state);
        let outcome = Arc::new(Mutex::new(None));
        let answer = Arc::clone(&outcome);
        let done = Box::new(move |taken| *answer.lock() = Some(taken));
        thread.serve(BackupRequest { is_full, consent: Consent::default(), done });
        if let (Some(Ok(_)), ListedReach::Until { branch, .. }) = (outcome.lock().take(), process.handle.reach()) {
            self.state().check_backup_now(seat, Attempt::newest(bucket, View::Intact, Some(branch)), key, revision);
        }
    }

    /// The branch of the production cluster, as a member's `status` names it.
    pub(super) fn production_branch(&self) -> Option<u64> {
        let production = self.state().production;
        let own = self.running().into_iter().filter(|process| process.host.seat.cluster == production);
        own.map(|process| process.handle.reach()).find_map(|reach| match reach {
            ListedReach::Until { branch, .. } => Some(branch),
            ListedReach::Unknown | ListedReach::NoBackup => None,
        })
    }

    /// Restores the production cluster as its operator would. `None` if no backup can be read.
    fn restore_production(&self, seat: Seat) -> Option<Content> {
        let branch = self.production_branch();
        let mut state = self.state();
        let attempt = Attempt::newest(state.clusters[seat.cluster].bucket, View::Actual, None);
        let restored =
            state.restore_as_advised(attempt).or_else(|_| state.restore_as_advised(Attempt { branch, ..attempt }));
        let bump = state.random.pick(&[0, BUMP]);
        restored.ok().map(|restored| Content { revision: restored.content.revision + bump, ..restored.content })
    }

    /// A test restore runs for a while with the usual flags.
    fn rehearse(self: &Arc<Self>, seat: Seat) {
        let Some(content) = self.restore_production(seat) else { return };
        let mut state = self.state();
        let cluster = Cluster { end_ms: state.later_ms(60_000).min(STORM_MS), ..state.new_cluster(Some(content)) };
        state.count("operator: a rehearsal");
        drop(state);
        self.add(cluster, Start::Plain);
    }

    /// A clone of the only member's machine runs for a while.
    fn run_copy(self: &Arc<Self>, seat: Seat) {
        let mut state = self.state();
        let end_ms = state.later_ms(60_000).min(STORM_MS);
        let cluster = Cluster { end_ms, twin: Some(seat.cluster), ..state.copy_of(seat) };
        state.clusters[seat.cluster].is_spared = false;
        state.count("operator: a copy");
        drop(state);
        self.add(cluster, Start::Plain);
    }

    fn end_production(&self, cluster: usize) {
        self.seats().into_iter().filter(|seat| seat.cluster == cluster).for_each(|seat| self.kill(seat));
        let mut state = self.state();
        state.clusters[cluster].end_ms = state.now_ms;
    }

    fn lose_all(self: &Arc<Self>, seat: Seat) {
        // Members that start while their target is out of reach bootstrap an empty cluster.
        let is_restored = self.state().random.permille(800);
        let restored = if is_restored { self.restore_production(seat) } else { None };
        self.end_production(seat.cluster);
        self.state().count(if restored.is_some() { "operator: a restore" } else { "operator: an empty cluster" });
        // No restore takes less than the clocks differ by.
        self.state().now_ms += 1_000;
        self.found(restored);
    }

    /// One member goes on alone, without the writes that it lacks.
    fn force(self: &Arc<Self>, seat: Seat) {
        self.end_production(seat.cluster);
        let mut state = self.state();
        state.now_ms += 1_000;
        let cluster = Cluster { end_ms: u64::MAX, ..state.copy_of(seat) };
        state.count("operator: a forced recovery");
        drop(state);
        let number = self.add(cluster, Start::Forced);
        self.state().production = number;
    }

    /// Mends the machines, and gives all members one key.
    pub(super) fn end_storm(self: &Arc<Self>) {
        let production = self.state().production;
        let key = self.state().clusters[production].members[0].key;
        for seat in self.seats().into_iter().filter(|seat| seat.cluster == production) {
            if self.state().member_at(seat).key != key {
                self.restart(seat);
            }
            let mut state = self.state();
            let member = state.member_at(seat);
            (member.key, member.cut_off_until_ms) = (key, 0);
            member.down_until_ms = member.down_until_ms.map(|_| 0);
        }
        self.state().buckets.iter_mut().for_each(|bucket| bucket.down_until_ms = 0);
    }
}

impl Attempt {
    pub(super) fn newest(bucket: usize, view: View, branch: Option<u64>) -> Self {
        Self { bucket, view, key: None, branch, point: RestorePoint::Newest }
    }
}
