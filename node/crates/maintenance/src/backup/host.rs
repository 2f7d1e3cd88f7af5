//! The backup thread: takes backups when they are due, proves them, and deletes old ones.
//!
//! ```text
//!   list the target --> plan (policy::backup) --> is it this member's turn? --> list again --> carry out
//!                                                                                   |
//!          a full backup, or an increment where the spool has all since the last one <--+
//! ```
//!
//! Listing many backups takes long. So the list is read once for each backup, and this member notes in it what it writes and
//! removes itself.
//!
//! Nothing waits for this thread. An attempt that fails is repeated after a while that grows. A member that was killed in
//! the middle removes the half that it had written, and begins anew.

mod cleaning;
mod lineage;
mod losses;
mod verifying;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, TryRecvError, select};
use kuorum_base::clock::{date, now_ms, rest, unix_ms};
use kuorum_base::metrics;
use kuorum_base::{error, info, warn};
use kuorum_config::age::Recipient;
use kuorum_raft::consensus;
use kuorum_state::cluster::{Facts, MemberId, Members};
use kuorum_state::policy::backup::{Action, Age, Ageing, Ages, Existing, Plan, Schedule, newest_full, tip};
use kuorum_state::policy::plugins::Registry;
use kuorum_store::mvcc::CurrentStore;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Index;

use self::verifying::Download;
use super::collecting::Collector;
use super::increment::{Head, Witness};
use super::name::{Kind, Name};
use super::notes::{Notes, Tip};
use super::place::{Place, Places};
use super::planning::{Now, Planner};
use super::proving::{WORK, clear, distrust_ms};
use super::spool::{Run, SPOOL_BYTES_MAX};
use super::standing::{Handle, Request, Taken};
use super::taking::{Failure, Writing};
use super::target::{Object, Stored, Target, find};
use super::turn;
use crate::encryption::FileKey;
use crate::roster::Roster;
use crate::snapshot::Outgoing;

/// How often the thread checks whether anything is due.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds on the listing interval while nothing is due; within them it is the backup interval. Listing takes at most
/// 1/`LIST_SHARE` of the time.
const LIST_INTERVAL_MS_MIN: u64 = 5_000;
const LIST_INTERVAL_MS_MAX: u64 = 60_000;
const LIST_SHARE: u64 = 100;
/// Listings for operators take at most one part in this many of the time.
const ASKED_LIST_SHARE: u64 = 4;
/// A backlog of this size is backed up without waiting for the interval, so that the spool never has to drop entries.
const URGENT_BYTES: u64 = SPOOL_BYTES_MAX / 4;
/// How long a backup waits for a read index, which confirms that this member has all committed entries.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(2);
/// A backup younger than this satisfies an operator's request, if nothing has changed since.
const FRESH_MS: u64 = 10_000;
/// A listing younger than this is not repeated before a backup.
const LIST_FRESH_MS: u64 = 1_000;
/// The backoff after the first failure. It doubles with each further failure, up to the bound.
const RETRY_MS: u64 = 2_000;
const RETRY_MS_MAX: u64 = 300_000;
/// How long a backup may be due before it is reported as overdue.
const OVERDUE_MS: u64 = 1_800_000;
/// How long an increment waits for the entries up to the revision that it was hashed at.
const COLLECT_POLL: Duration = Duration::from_millis(20);
const COLLECT_POLLS_MAX: u32 = 250;
/// The most time that a member gets for a backup before another takes over. A full backup gets extra time by the store's size,
/// at half the rate that a member reaches under constant writes.
const TURN_MS_MAX: u64 = 600_000;
const FULL_BYTES_PER_MS: u64 = 3_000;
/// How many entries this member may lag behind and still take backups. With the same lag a leader refuses proposals.
const LAG_MAX: u64 = 5_000;

pub struct Parts {
    pub store: CurrentStore,
    pub consensus: consensus::Handle,
    pub members: Members,
    pub facts: Arc<Facts>,
    pub places: Places,
    /// The age recipients that backups are encrypted to.
    pub recipients: Vec<Recipient>,
    pub schedule: Schedule,
    pub roster: Roster,
    pub registry: Registry,
    pub handle: Handle,
    /// True after `--force-new-cluster`. Backups by the former members may have entries that this member lacks.
    pub is_forced_alone: bool,
    /// The start of monotonic time in this process.
    pub started: Instant,
    /// Closed when the node stops.
    pub stop: Receiver<()>,
}

pub(super) struct Host {
    parts: Parts,
    /// This member's directory for the backup state and temporary files.
    dir: PathBuf,
    collector: Collector,
    notes: Notes,
    planner: Planner,
    /// The target's listing, sorted by id.
    objects: Vec<Object>,
    /// This member's history, see [`super::origin`].
    history: u64,
    /// The complete backups of that history.
    backups: Vec<Existing>,
    /// The last backup of the newest chain.
    newest: Option<Existing>,
    /// The ages of the newest full backup and of the newest of all.
    full_age: Age,
    tip_age: Age,
    ageing: Ageing,
    /// When the target was last listed, and when to list it again.
    listed_ms: Option<u64>,
    list_at_ms: u64,
    /// The earliest time of the next listing for an operator.
    asked_list_at_ms: u64,
    /// The earliest time at which a gap or a wrong date may trigger an early full backup.
    mend_at_ms: u64,
    /// The earliest time to delete old backups.
    delete_at_ms: u64,
    /// The time since which a backup has been due.
    due_since_ms: Option<u64>,
    /// The earliest time of the next attempt, and the backoff after the next failure.
    next_ms: u64,
    retry_ms: u64,
    /// The earliest time of the next verification.
    prove_at_ms: u64,
    /// A backup that awaits verification, and this member's hash to compare it with.
    witness: Option<(String, Witness)>,
    /// Why the last verification failed, and the number of consecutive failures.
    distrusted: Option<(String, u32)>,
    /// The last download for a verification.
    downloaded: Option<Download>,
    /// The file keys of the current chain, by backup id. They are never written to disk.
    keys: BTreeMap<String, FileKey>,
}

impl Host {
    pub(super) fn new(parts: Parts, dir: PathBuf, collector: Collector) -> Host {
        let mut notes = Notes::read(&dir);
        if parts.is_forced_alone
            && let Err(error) = notes.force()
        {
            warn!("--force-new-cluster can't be recorded in the backup state", error = error.to_string());
        }
        let ageing = Ageing::from(notes.ageing_ms());
        let planner = Planner {
            schedule: parts.schedule,
            roster: parts.roster.clone(),
            registry: parts.registry.clone(),
            member: parts.facts.member_id,
            consensus: parts.consensus.clone(),
            store: parts.store.clone(),
            answers: BTreeMap::new(),
        };
        Host {
            parts,
            dir,
            collector,
            notes,
            planner,
            objects: Vec::new(),
            history: 0,
            backups: Vec::new(),
            newest: None,
            full_age: Age::default(),
            tip_age: Age::default(),
            ageing,
            listed_ms: None,
            list_at_ms: 0,
            asked_list_at_ms: 0,
            mend_at_ms: 0,
            delete_at_ms: 0,
            due_since_ms: None,
            next_ms: 0,
            retry_ms: RETRY_MS,
            prove_at_ms: 0,
            witness: None,
            distrusted: None,
            downloaded: None,
            keys: BTreeMap::new(),
        }
    }

    /// Runs until the stop channel closes.
    pub(super) fn run(mut self) {
        rest::be_nice(rest::NICENESS);
        rest::begin();
        // A killed process leaves a restored store there. The next verification reports it if it can't be removed.
        clear(&self.dir.join(WORK)).ok();
        if self.notes.loss().is_some() && self.parts.places.are_there() {
            self.show_loss();
        }
        let (requests, lists) = (self.parts.handle.to_serve.clone(), self.parts.handle.to_list.clone());
        let stop = self.parts.stop.clone();
        loop {
            select! {
                recv(stop) -> _ => return,
                recv(requests) -> request => if let Ok(request) = request {
                    self.parts.handle.set_at_work(true);
                    self.serve(request);
                },
                recv(lists) -> listed => if let Ok(listed) = listed {
                    self.parts.handle.set_at_work(true);
                    self.list_for_operator();
                    listed();
                },
                default(LOOK_INTERVAL) => {}
            }
            if self.now_ms() >= self.next_ms {
                self.parts.handle.set_at_work(true);
                let outcome = self.look();
                self.settle(outcome);
            }
            self.parts.handle.set_at_work(false);
        }
    }

    fn now_ms(&self) -> u64 {
        now_ms(self.parts.started)
    }

    /// Takes a backup for an operator, whoever's turn it is.
    fn serve(&mut self, request: Request) {
        let Some(mut place) = self.parts.places.choose() else {
            let reason = match self.parts.places.are_there() {
                true => "the backup-target plugin is not ready on this member: see kuorum plugin list",
                false => "this member takes no backups: start it with --backup-dir",
            };
            return (request.done)(Err(reason.to_owned()));
        };
        let outcome = self.take_now(&mut place, &request).and_then(|taken| self.check_listed(&mut place, taken));
        let told = outcome.clone().map_err(|failure| failure.to_string());
        self.settle(outcome.map(drop));
        (request.done)(told);
    }

    fn take_now(&mut self, place: &mut Place, request: &Request) -> Result<Taken, Failure> {
        self.list(place)?;
        if request.accepts_loss {
            self.notes.set_loss(None)?;
            self.show_loss();
        }
        // An entry that was just acknowledged may not be in the spool yet.
        self.collector.collect();
        let Some(newest) = self.newest.clone().filter(|_| !request.is_full) else {
            return self.take(&mut *place.target, None);
        };
        let is_fresh = unix_ms().checked_sub(newest.taken_ms).is_some_and(|age_ms| age_ms < FRESH_MS);
        if is_fresh && self.owns_newest() && self.base().is_some() && !self.has_changes() {
            // The newest backup is recent and lacks nothing.
            let Existing { id, revision, bytes, .. } = newest;
            let kind = if newest.base.is_none() { Kind::Full } else { Kind::Increment };
            return Ok(Taken { location: id.clone(), id, kind, revision, bytes });
        }
        self.take(&mut *place.target, Some(&newest.id))
    }

    /// Refreshes the listing, since another member may have taken backups.
    fn list_for_operator(&mut self) {
        let Some(mut place) = self.parts.places.choose().filter(|_| self.now_ms() >= self.asked_list_at_ms) else {
            return;
        };
        let outcome = self.list(&mut place);
        // A successful listing says nothing about writes, so it clears no error. A known error is not counted again.
        if outcome.is_err() && self.parts.handle.trouble().is_none() {
            self.settle(outcome);
        }
    }

    /// Checks that the target lists a backup that it has accepted. An operator may rely on the backup before it is verified.
    fn check_listed(&mut self, place: &mut Place, taken: Taken) -> Result<Taken, Failure> {
        let unsure =
            |failure| Failure::new(format!("the target accepted {}, but listing it failed: {failure}", taken.location));
        self.list(place).map_err(unsure)?;
        if self.object(&taken.id).is_some_and(|listed| listed.is_complete) {
            return Ok(taken);
        }
        Err(Failure::new(format!("the target accepted {}, but does not list it: check the target", taken.location)))
    }

    /// Publishes the outcome of a step, and backs off after a failure.
    fn settle(&mut self, outcome: Result<(), Failure>) {
        let now_ms = self.now_ms();
        let trouble = match &outcome {
            Ok(()) => {
                let distrust = || self.distrusted.as_ref().map(|(reason, _)| reason.clone());
                let silence = || {
                    let plugin = self.planner.silent()?;
                    Some(format!("the plugin {plugin} returned no backup plan, so old backups are not deleted"))
                };
                let trouble = self.parts.places.trouble().or_else(|| self.overdue(now_ms));
                trouble.or_else(distrust).or_else(silence)
            }
            Err(failure) => Some(failure.to_string()),
        };
        match outcome {
            Ok(()) => self.retry_ms = RETRY_MS,
            Err(failure) => {
                metrics::get().backups().failures.increment(1);
                self.next_ms = now_ms + pause_ms(self.retry_ms, failure.retry_ms);
                // The failed step may have changed the target, so list it again.
                self.list_at_ms = 0;
                self.retry_ms = (2 * self.retry_ms).min(RETRY_MS_MAX);
            }
        }
        if trouble != self.parts.handle.trouble() {
            match &trouble {
                Some(reason) => error!("there is no new backup", reason = reason.as_str()),
                None => info!("backups have resumed"),
            }
            self.parts.handle.set_trouble(trouble);
        }
    }

    fn overdue(&self, now_ms: u64) -> Option<String> {
        let due_ms = self.due_since_ms?;
        let last = self.newest.as_ref().map_or("there is none".to_owned(), |last| date::exact(last.taken_ms));
        (now_ms - due_ms > OVERDUE_MS).then(|| format!("a backup is overdue, the last one: {last}"))
    }

    /// Does what is due: lists, deletes, takes a backup, verifies.
    fn look(&mut self) -> Result<(), Failure> {
        // A target plugin may need seconds to get ready. Entries are collected in that time too.
        if !self.parts.places.are_there() {
            return Ok(self.collector.close()?);
        }
        self.collector.tap.open();
        let Some(mut place) = self.parts.places.choose() else { return Ok(()) };
        if self.now_ms() >= self.list_at_ms {
            self.list(&mut place)?;
        }
        let plan = self.plan();
        // Delete first, since the new backup may need the space. A failed deletion does not prevent the backup.
        if self.owns_newest() && self.now_ms() >= self.delete_at_ms {
            self.delete(&mut *place.target, &plan);
        }
        self.take_if_due(&mut place, &plan)?;
        if self.owns_newest() { self.prove(&mut place) } else { Ok(()) }
    }

    fn take_if_due(&mut self, place: &mut Place, plan: &Plan) -> Result<(), Failure> {
        if plan.action == Action::Nothing {
            self.due_since_ms = None;
            return Ok(());
        }
        if !self.owns_newest() && self.is_newest_young(&plan.action) {
            // The member that took the newest backup is probably taking a full one.
            self.due_since_ms = None;
            return Ok(());
        }
        let now_ms = self.now_ms();
        let due_ms = *self.due_since_ms.get_or_insert(now_ms);
        if self.patience_ms(&plan.action).is_none_or(|patience_ms| now_ms < due_ms + patience_ms) {
            return Ok(());
        }
        // Another member may have taken the backup meanwhile.
        if self.listed_ms.is_none_or(|listed_ms| self.now_ms() > listed_ms + LIST_FRESH_MS) {
            self.list(place)?;
        }
        let (plan, target) = (self.plan(), &mut *place.target);
        if plan.action != Action::Nothing && !self.owns_newest() && self.now_ms() >= self.delete_at_ms {
            // The member that should have deleted old backups is gone, and the target may be full.
            self.delete(target, &plan);
        }
        match plan.action {
            Action::Nothing => {}
            Action::Full => drop(self.take(target, None)?),
            Action::Increment(base) => drop(self.take(target, Some(&base))?),
        }
        self.due_since_ms = None;
        Ok(())
    }

    fn list(&mut self, place: &mut Place) -> Result<(), Failure> {
        let begun_ms = self.now_ms();
        let listed = place.target.list();
        let took_ms = self.now_ms() - begun_ms;
        self.asked_list_at_ms = begun_ms + took_ms * ASKED_LIST_SHARE;
        self.objects = listed.inspect_err(|_| self.notice_missing_dir(place))?;
        self.objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));
        self.objects.retain(|object| !self.notes.is_spoiled(&object.meta.id));
        // This member stopped while writing that backup, or does not know whether the upload completed.
        if let Some(unfinished) = self.notes.unfinished().cloned() {
            let found = self.objects.iter().find(|object| object.meta.id == unfinished.id);
            if found.is_some_and(|found| found.is_complete) {
                // Keep it: other backups may build on it.
                let is_full = found.is_some_and(|found| found.meta.base.is_none());
                self.notes.finish(unfinished, is_full)?;
            } else {
                if let Err(error) = place.target.remove(&unfinished.id) {
                    // Some targets forbid removal. They still get new backups.
                    let (id, error) = (unfinished.id.as_str(), error.to_string());
                    warn!("an interrupted backup can't be removed", id = id, error = error);
                }
                self.objects.retain(|object| object.meta.id != unfinished.id);
                self.notes.forget_unfinished()?;
            }
        }
        let all = self.of_all_histories();
        self.notes.find(all.last().map(|backup| backup.id.as_str()))?;
        self.history = self.choose_history(&all)?;
        self.choose_from(&all);
        self.notice_loss(place, &all)?;
        let (now_ms, interval_ms) = (self.now_ms(), self.parts.schedule.increment_interval_ms);
        self.listed_ms = Some(now_ms);
        self.list_at_ms =
            now_ms + interval_ms.clamp(LIST_INTERVAL_MS_MIN, LIST_INTERVAL_MS_MAX).max(took_ms * LIST_SHARE);
        self.notice_gaps(&mut *place.target)?;
        self.release()
    }

    /// Releases spooled entries that no further backup needs. Those since the newest backup's base stay, because a full backup in
    /// progress may begin between the two, see [`Host::full`].
    fn release(&self) -> Result<(), Failure> {
        let Some(newest) = &self.newest else { return Ok(()) };
        let before = self.last_entry(newest.base.as_ref().unwrap_or(&newest.id)).unwrap_or_default();
        Ok(self.collector.spool.lock().release(before, Index::new(newest.index))?)
    }

    /// Recomputes the backups after a change to the cached listing.
    fn look_through(&mut self) {
        self.objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));
        self.choose_from(&self.of_all_histories());
    }

    /// Selects the backups of this member's history.
    fn choose_from(&mut self, all: &[Existing]) {
        let backups: Vec<Existing> = all.iter().filter(|backup| backup.history == self.history).cloned().collect();
        if backups != self.backups {
            self.planner.begin_anew();
        }
        self.newest = tip(&backups).cloned();
        let clocks = (self.now_ms(), unix_ms());
        self.full_age.follow(newest_full(&backups), clocks, self.listed_ms);
        self.tip_age.follow(self.newest.as_ref(), clocks, self.listed_ms);
        self.backups = backups;
        self.parts.handle.set_backups(&self.backups);
    }

    fn ages(&self) -> Ages {
        let now_ms = self.now_ms();
        Ages { full_ms: self.full_age.at(now_ms), tip_ms: self.tip_age.at(now_ms) }
    }

    fn plan(&mut self) -> Plan {
        // A backup that failed verification must be replaced, even if nothing has changed.
        let (now_ms, has_changes) = (self.now_ms(), self.distrusted.is_some() || self.has_changes());
        self.ageing.look(now_ms, unix_ms(), self.parts.schedule.keep_ms, &self.backups);
        let (ages, is_urgent, ageing, backups) = (self.ages(), self.is_urgent(), &self.ageing, &self.backups);
        let plan = self.planner.plan(Now { now_ms, ageing, ages, has_changes, is_urgent, backups });
        match &self.distrusted {
            Some((_, proofs)) if ages.full_ms < distrust_ms(&self.parts.schedule, *proofs) => {
                Plan { action: Action::Nothing, ..plan }
            }
            Some(_) | None => plan,
        }
    }

    /// Whether restore points would be lost by waiting for the interval.
    fn is_urgent(&self) -> bool {
        let Some(newest) = self.newest.as_ref().filter(|_| self.owns_newest()) else { return false };
        let is_much = self.collector.spool.lock().bytes_behind(Index::new(newest.index)) > URGENT_BYTES;
        is_much || (self.needs_new_chain() && self.now_ms() >= self.mend_at_ms)
    }

    /// Whether the newest backup is useless as a base: entries after it are missing, or it is dated in the future.
    fn needs_new_chain(&self) -> bool {
        self.newest.as_ref().is_some_and(|newest| {
            newest.is_misdated(unix_ms()) || !self.collector.spool.lock().has_all_behind(Index::new(newest.index))
        })
    }

    /// Whether this member took the newest backup, and so should take the next one.
    fn owns_newest(&self) -> bool {
        matches!((self.notes.tip(), &self.newest), (Some(own), Some(newest)) if own.id == newest.id)
    }

    fn object(&self, id: &str) -> Option<&Object> {
        find(&self.objects, id)
    }

    /// The last Raft index in a backup, whichever member took it.
    fn last_entry(&self, id: &str) -> Option<Index> {
        Some(Index::new(self.object(id)?.meta.raft_index))
    }

    /// The newest backup, if the spool has the entries that follow it, up to the present or a gap. All members have the same Raft
    /// log, so each can build on another's backup.
    fn base(&self) -> Option<Tip> {
        let newest = self.newest.as_ref().filter(|_| !self.notes.needs_full())?;
        let end = self.collector.spool.lock().end_behind(Index::new(newest.index));
        end.map(|_| Tip { id: newest.id.clone(), raft_index: newest.index })
    }

    fn has_changes(&self) -> bool {
        let Some(newest) = self.newest.as_ref().filter(|_| !self.notes.needs_full()) else { return true };
        let spool = self.collector.spool.lock();
        let changed = if spool.is_cut() { spool.seen_through() } else { spool.end().changed };
        newest.revision != self.revision().0 || changed.get() > newest.index
    }

    /// Whether the newest backup suggests that its member is alive. That member takes an increment right before each full backup.
    fn is_newest_young(&self, due: &Action) -> bool {
        let (schedule, ages) = (&self.parts.schedule, self.ages());
        let young_ms = schedule.increment_interval_ms.min(TURN_MS_MAX) + self.taking_ms(due);
        // That member may keep taking increments while each full backup fails.
        let is_full_late = *due == Action::Full && ages.full_ms > schedule.full_interval_ms.saturating_add(young_ms);
        !is_full_late && ages.tip_ms < young_ms
    }

    /// How long the due backup may take.
    fn taking_ms(&self, due: &Action) -> u64 {
        let full_ms = self.parts.store.get().in_use_bytes() / FULL_BYTES_PER_MS;
        match (due, &self.newest) {
            (Action::Full, Some(_)) => full_ms,
            // Perhaps no other member takes backups.
            (Action::Full, None) => full_ms.min(TURN_MS_MAX),
            (Action::Increment(_), _) => self.collector.spool.lock().bytes_behind(Index::new(0)) / FULL_BYTES_PER_MS,
            (Action::Nothing, _) => 0,
        }
    }

    fn revision(&self) -> Revision {
        self.parts.store.get().revision()
    }

    /// How long this member waits for its turn. `None` if it should not take the backup at all.
    fn patience_ms(&self, due: &Action) -> Option<u64> {
        let status = self.parts.consensus.status();
        if status.committed.since(status.applied) > LAG_MAX {
            return None;
        }
        let members = self.parts.members.list();
        let voters: Vec<MemberId> =
            members.iter().filter(|member| !member.is_learner).map(|member| member.id).collect();
        turn::patience_ms(&voters, status.leader?, self.parts.facts.member_id, self.owns_newest(), self.taking_ms(due))
    }

    /// Takes an increment on this base if that is possible, and a full backup otherwise.
    fn take(&mut self, target: &mut dyn Target, base: Option<&str>) -> Result<Taken, Failure> {
        // On a busy machine the collect thread may not have run since the last backup.
        self.collector.collect();
        let (wanted, needs_new_chain) = (self.revision(), self.needs_new_chain());
        let mut increment = None;
        match (self.base().filter(|_| !needs_new_chain), base) {
            (Some(newest), Some(base)) if base == newest.id => {
                let witness = self.hash_if_due();
                let taken = self.increment(target, &newest, witness).inspect_err(|failure| {
                    if failure.is_of_spool {
                        // Without the spool, the next backup is a full one.
                        self.collector.spool.lock().clear().ok();
                    }
                })?;
                self.witness = witness.map(|witness| (taken.id.clone(), witness));
                // A gap may have arisen meanwhile.
                increment = Some(taken).filter(|taken| taken.revision >= wanted.0);
            }
            (Some(_), Some(base)) => {
                info!("an increment can only build on the newest backup: taking a full one", asked = base);
            }
            (None, _) | (_, None) => {}
        }
        let taken = match increment {
            Some(taken) => taken,
            None => self.full(target)?,
        };
        if needs_new_chain {
            self.mend_at_ms = self.now_ms().saturating_add(self.parts.schedule.increment_interval_ms);
        }
        let kind = taken.kind.as_str();
        info!("backed up", kind = kind, revision = taken.revision, bytes = taken.bytes, path = taken.location.as_str());
        self.note_newest()?;
        self.notice_gaps(target)?;
        self.release()?;
        Ok(taken)
    }

    /// Takes a full backup. The previous chain first gets a last increment, so that no restore point between the two is missing,
    /// even if this member fails during the full backup.
    fn full(&mut self, target: &mut dyn Target) -> Result<Taken, Failure> {
        let mut before = self.base();
        let has_gap = |base: &mut Tip| !self.collector.spool.lock().has_all_behind(Index::new(base.raft_index));
        if let Some(before) = before.take_if(has_gap) {
            self.end_at_gap(target, &before)?;
        }
        let store = self.parts.store.get();
        Outgoing::check_room(&store, &self.dir)?;
        let taken_ms = unix_ms();
        let stop = self.parts.stop.clone();
        let outgoing = Outgoing::read(&store, &self.dir, &|| !is_closed(&stop))?;
        let (revision, index) = (outgoing.revision, outgoing.applied.index);
        let witness = self.hash(revision.0);
        drop(store);
        if let Some(Err(failure)) = before.map(|before| self.increment(target, &before, witness)) {
            warn!("the previous chain of backups ends early", reason = failure.to_string());
        }
        let tip = Tip { id: Name { taken_ms, revision, kind: Kind::Full }.to_string(), raft_index: index.get() };
        self.collector.collect();
        let tail = self.collector.spool.lock().tail_at(index);
        let origin = self.origin(tail);
        self.begin(&tip)?;
        self.keys.clear();
        let stored = self.write(target, &tip.id, |writing| writing.full(&tip, &origin, outgoing))?;
        self.witness = witness.map(|witness| (tip.id.clone(), witness));
        self.finish(tip, Kind::Full, revision, stored)
    }

    /// Backs up the entries between the newest backup and a gap. The spool then releases them, since its disk may be full.
    fn end_at_gap(&mut self, target: &mut dyn Target, base: &Tip) -> Result<(), Failure> {
        let run = self.collector.spool.lock().run_behind(Index::new(base.raft_index));
        let Some(run) = run.filter(|run| run.end.changed.get() > base.raft_index) else { return Ok(()) };
        match self.take_run(target, base, (&run, 0), None) {
            Ok(_) => Ok(self.collector.spool.lock().release(run.end.through, run.end.through)?),
            Err(failure) if failure.is_of_spool => {
                warn!("the previous chain of backups ends early", reason = failure.to_string());
                Ok(())
            }
            Err(failure) => Err(failure),
        }
    }

    fn increment(&mut self, target: &mut dyn Target, base: &Tip, witness: Option<Witness>) -> Result<Taken, Failure> {
        let after = Index::new(base.raft_index);
        // If this member has all committed entries, the increment is valid up to this time, even without recent writes.
        let asked_ms = unix_ms();
        let knows_all = self.parts.consensus.confirm_and_wait(CONFIRMED_WITHIN).is_ok();
        // This revision covers every write acknowledged before the request, and the revision that was hashed.
        let wanted = self.revision();
        self.collector.collect();
        for _ in 0..COLLECT_POLLS_MAX {
            if self.collector.spool.lock().end().revision >= wanted {
                break;
            }
            std::thread::sleep(COLLECT_POLL);
        }
        let (run, has_all) = {
            let mut spool = self.collector.spool.lock();
            (spool.run_behind(after), spool.has_all_behind(after))
        };
        let run = run.ok_or_else(|| {
            Failure::new("changes are missing since the last backup: the next one will be a full one")
        })?;
        self.take_run(target, base, (&run, if knows_all && has_all { asked_ms } else { 0 }), witness)
    }

    /// Takes an increment of a run. No other entry was committed up to the given time.
    fn take_run(
        &mut self,
        target: &mut dyn Target,
        base: &Tip,
        (run, asked_ms): (&Run, u64),
        witness: Option<Witness>,
    ) -> Result<Taken, Failure> {
        let tip = Host::increment_of(base, run, asked_ms);
        self.begin(&tip)?;
        let stored = self.write_increment(target, (base, &tip), run, witness)?;
        self.finish(tip, Kind::Increment, run.end.revision, stored)
    }

    /// The id and last index for the increment of a run.
    fn increment_of(base: &Tip, run: &Run, asked_ms: u64) -> Tip {
        // An id sorts after that of its base, whatever the clock says.
        let after_ms = Name::parse(&base.id).map_or(0, |base| base.taken_ms + 1);
        let taken_ms = run.end.at_ms.min(unix_ms()).max(asked_ms).max(after_ms);
        let name = Name { taken_ms, revision: run.end.revision, kind: Kind::Increment };
        Tip { id: name.to_string(), raft_index: run.end.through.get() }
    }

    fn write_increment(
        &mut self,
        target: &mut dyn Target,
        (base, tip): (&Tip, &Tip),
        run: &Run,
        witness: Option<Witness>,
    ) -> Result<Stored, Failure> {
        let (head, origin) = (Head { cluster: self.parts.facts.cluster_id.0, witness }, self.origin(run.end.tail));
        self.write(target, &tip.id, |writing| writing.increment((base, tip), (head, &origin), run))
    }

    /// Records that a backup is about to be written.
    fn begin(&mut self, tip: &Tip) -> Result<(), Failure> {
        self.notes.set_history(self.history)?;
        Ok(self.notes.begin(tip, self.ageing.time_ms)?)
    }

    /// Records that a backup is complete.
    fn finish(&mut self, tip: Tip, kind: Kind, revision: Revision, stored: Stored) -> Result<Taken, Failure> {
        self.notes.finish(tip.clone(), kind == Kind::Full)?;
        Ok(Taken { id: tip.id, kind, revision: revision.0, bytes: stored.bytes, location: stored.location })
    }

    fn write<A>(
        &mut self,
        target: &mut dyn Target,
        id: &str,
        write: impl FnOnce(&mut Writing<'_>) -> Result<A, Failure>,
    ) -> Result<A, Failure> {
        let Parts { handle, stop, facts, recipients, .. } = &self.parts;
        let goes_on = |bytes| {
            handle.set_under_way(Some(bytes));
            !is_closed(stop)
        };
        let mut writing = Writing {
            target,
            cluster: facts.cluster_id.0,
            recipients,
            is_begun: false,
            key: None,
            written: None,
            goes_on: &goes_on,
        };
        let outcome = write(&mut writing);
        handle.set_under_way(None);
        let Writing { is_begun, key, written, .. } = writing;
        if is_begun && outcome.as_ref().is_err_and(|failure| failure.is_final) {
            self.notes.spoil(id).ok();
        }
        if !is_begun {
            // A backup with this id is another member's. If this can't be recorded, the next listing checks again.
            self.notes.forget_unfinished().ok();
        }
        self.keys.extend(key.map(|key| (id.to_owned(), key)));
        if let Some(written) = written {
            self.objects.push(written);
            self.look_through();
        }
        outcome
    }
}

/// The backoff after a failure. The hint comes from a plugin or a server, so it is capped.
fn pause_ms(retry_ms: u64, hint_ms: u32) -> u64 {
    retry_ms.max(hint_ms.into()).min(RETRY_MS_MAX)
}

fn is_closed(stop: &Receiver<()>) -> bool {
    stop.try_recv() == Err(TryRecvError::Disconnected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_server_puts_backups_off_for_long() {
        assert_eq!([0, 30_000, u32::MAX].map(|hint_ms| pause_ms(RETRY_MS, hint_ms)), [RETRY_MS, 30_000, RETRY_MS_MAX]);
    }
}
