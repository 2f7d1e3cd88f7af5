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
use kuorum_config::age::{FileKey, Recipient};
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
use crate::roster::Roster;
use crate::snapshot::Outgoing;

/// How often the thread looks whether something is due.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the target is asked for its list while nothing is due: as often as backups are taken, within these bounds, and at
/// most one part in so many of the time.
const LIST_INTERVAL_MS_MIN: u64 = 5_000;
const LIST_INTERVAL_MS_MAX: u64 = 60_000;
const LIST_SHARE: u64 = 100;
/// Lists for operators take at most one part in so many of the time.
const ASKED_LIST_SHARE: u64 = 4;
/// Changes that are backed up without waiting for the interval, so that the spool never has to drop any.
const URGENT_BYTES: u64 = SPOOL_BYTES_MAX / 4;
/// How long a backup waits for the leader's word that this member knows everything.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(2);
/// A backup of this age is new enough for whoever asks for one.
const FRESH_MS: u64 = 10_000;
/// A list of this age needs no second look before a backup.
const LIST_FRESH_MS: u64 = 1_000;
/// The pause after the first failure. It doubles with each further one, up to the bound.
const RETRY_MS: u64 = 2_000;
const RETRY_MS_MAX: u64 = 300_000;
/// How long a backup may be due before operators are told.
const OVERDUE_MS: u64 = 1_800_000;
/// How long an increment waits for the entries up to the revision that it was hashed at.
const COLLECT_POLL: Duration = Duration::from_millis(20);
const COLLECT_POLLS_MAX: u32 = 250;
/// The time that a member gets for a backup before another one takes over. For a full one it gets more, the larger the store is. A
/// member whose clients write all the time makes twice as many bytes in this time.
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
    /// The public keys that backups are encrypted for.
    pub recipients: Vec<Recipient>,
    pub schedule: Schedule,
    pub roster: Roster,
    pub registry: Registry,
    pub handle: Handle,
    /// True if this member was just made a cluster of its own. The backups of the others may have what it does not.
    pub is_forced_alone: bool,
    /// The start of monotonic time in this process.
    pub started: Instant,
    /// Closed when the node stops.
    pub stop: Receiver<()>,
}

pub(super) struct Host {
    parts: Parts,
    /// The directory of this member for notes, and for what is needed for a while.
    dir: PathBuf,
    collector: Collector,
    notes: Notes,
    planner: Planner,
    /// All that the target has, sorted by id.
    objects: Vec<Object>,
    /// This member's history, see [`super::origin`].
    history: u64,
    /// The whole backups of that history.
    backups: Vec<Existing>,
    /// The last of the newest chain.
    newest: Option<Existing>,
    /// The ages of the newest full backup and of the newest of all.
    full_age: Age,
    tip_age: Age,
    ageing: Ageing,
    /// When the target was asked for its list, and when to ask again.
    listed_ms: Option<u64>,
    list_at_ms: u64,
    /// The earliest time of a list for an operator.
    asked_list_at_ms: u64,
    /// The earliest time at which a gap or a wrong date has a full backup taken before it is due.
    mend_at_ms: u64,
    /// The earliest time to delete old backups.
    delete_at_ms: u64,
    /// Since when a backup is due.
    due_since_ms: Option<u64>,
    /// The earliest time of the next attempt, and the pause after one more failure.
    next_ms: u64,
    retry_ms: u64,
    /// The earliest time of the next proof.
    prove_at_ms: u64,
    /// A backup that waits for its proof, and the member's hash to compare it with.
    witness: Option<(String, Witness)>,
    /// The reason why the last proof failed, and how many have failed one after the other.
    distrusted: Option<(String, u32)>,
    /// The last download for a verification.
    downloaded: Option<Download>,
    /// The keys of the current chain, by backup. They are in memory alone.
    keys: BTreeMap<String, FileKey>,
}

impl Host {
    pub(super) fn new(parts: Parts, dir: PathBuf, collector: Collector) -> Host {
        let mut notes = Notes::read(&dir);
        if parts.is_forced_alone
            && let Err(error) = notes.force()
        {
            warn!("backups can't note that this member goes on alone", error = error.to_string());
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

    /// Works until the stop channel closes.
    pub(super) fn run(mut self) {
        rest::be_nice(rest::NICENESS);
        rest::begin();
        // A process that was killed leaves a whole store there. What can't be removed is said before the next trial.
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
                true => "the plugin that keeps backups is not ready on this member: see kuorum plugin list",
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
        // What was confirmed a moment ago may not be here yet.
        self.collector.collect();
        let Some(newest) = self.newest.clone().filter(|_| !request.is_full) else {
            return self.take(&mut *place.target, None);
        };
        let is_fresh = unix_ms().checked_sub(newest.taken_ms).is_some_and(|age_ms| age_ms < FRESH_MS);
        if is_fresh && self.owns_newest() && self.base().is_some() && !self.has_changes() {
            // It has everything already, and reaches this moment.
            let Existing { id, revision, bytes, .. } = newest;
            let kind = if newest.base.is_none() { Kind::Full } else { Kind::Increment };
            return Ok(Taken { location: id.clone(), id, kind, revision, bytes });
        }
        self.take(&mut *place.target, Some(&newest.id))
    }

    /// Lists the backups anew, since another member may have taken some.
    fn list_for_operator(&mut self) {
        let Some(mut place) = self.parts.places.choose().filter(|_| self.now_ms() >= self.asked_list_at_ms) else {
            return;
        };
        let outcome = self.list(&mut place);
        // A list that works says nothing about writes, and trouble that is known counts once.
        if outcome.is_err() && self.parts.handle.trouble().is_none() {
            self.settle(outcome);
        }
    }

    /// Checks that the target has a backup that it has taken. An operator may count on it before its proof.
    fn check_listed(&mut self, place: &mut Place, taken: Taken) -> Result<Taken, Failure> {
        let unsure =
            |failure| Failure::new(format!("the target took {}, but gives no list: {failure}", taken.location));
        self.list(place).map_err(unsure)?;
        if self.object(&taken.id).is_some_and(|listed| listed.is_complete) {
            return Ok(taken);
        }
        Err(Failure::new(format!("the target took {}, but does not list it: check the target", taken.location)))
    }

    /// Notes the outcome of a step, and when to take the next one.
    fn settle(&mut self, outcome: Result<(), Failure>) {
        let now_ms = self.now_ms();
        let trouble = match &outcome {
            Ok(()) => {
                let distrust = || self.distrusted.as_ref().map(|(reason, _)| reason.clone());
                let silence = || {
                    let plugin = self.planner.silent()?;
                    Some(format!("the plugin {plugin} does not decide about backups, so old ones stay"))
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
                // Nobody knows how much of the last step was done.
                self.list_at_ms = 0;
                self.retry_ms = (2 * self.retry_ms).min(RETRY_MS_MAX);
            }
        }
        if trouble != self.parts.handle.trouble() {
            match &trouble {
                Some(reason) => error!("there is no new backup", reason = reason.as_str()),
                None => info!("backups go on"),
            }
            self.parts.handle.set_trouble(trouble);
        }
    }

    fn overdue(&self, now_ms: u64) -> Option<String> {
        let due_ms = self.due_since_ms?;
        let last = self.newest.as_ref().map_or("there is none".to_owned(), |last| date::exact(last.taken_ms));
        (now_ms - due_ms > OVERDUE_MS).then(|| format!("a backup is overdue, the last one: {last}"))
    }

    /// Does what is due.
    fn look(&mut self) -> Result<(), Failure> {
        // A plugin may need some seconds until it is ready. The changes of that time count too.
        if !self.parts.places.are_there() {
            return Ok(self.collector.close()?);
        }
        self.collector.tap.open();
        let Some(mut place) = self.parts.places.choose() else { return Ok(()) };
        if self.now_ms() >= self.list_at_ms {
            self.list(&mut place)?;
        }
        let plan = self.plan();
        // Before the new backup, which may need the room. It is taken even where the old ones can't be deleted.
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
            // Whoever took it is at work on a full one, as it seems.
            self.due_since_ms = None;
            return Ok(());
        }
        let now_ms = self.now_ms();
        let due_ms = *self.due_since_ms.get_or_insert(now_ms);
        if self.patience_ms(&plan.action).is_none_or(|patience_ms| now_ms < due_ms + patience_ms) {
            return Ok(());
        }
        // Another member may have done it meanwhile.
        if self.listed_ms.is_none_or(|listed_ms| self.now_ms() > listed_ms + LIST_FRESH_MS) {
            self.list(place)?;
        }
        let (plan, target) = (self.plan(), &mut *place.target);
        if plan.action != Action::Nothing && !self.owns_newest() && self.now_ms() >= self.delete_at_ms {
            // The member whose task it was is gone, and there may be no room.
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
        // This member ended while it wrote that backup, or does not know whether it became whole.
        if let Some(unfinished) = self.notes.unfinished().cloned() {
            let found = self.objects.iter().find(|object| object.meta.id == unfinished.id);
            if found.is_some_and(|found| found.is_complete) {
                // Others may have gone on from it.
                let is_full = found.is_some_and(|found| found.meta.base.is_none());
                self.notes.finish(unfinished, is_full)?;
            } else {
                if let Err(error) = place.target.remove(&unfinished.id) {
                    // Some places let nobody remove anything. New backups go there all the same.
                    let (id, error) = (unfinished.id.as_str(), error.to_string());
                    warn!("a backup that was interrupted stays", id = id, error = error);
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

    /// Lets go of the changes that no further backup needs. Those since the one before the newest stay, because a full backup that
    /// is under way may begin between the two, see [`Host::full`].
    fn release(&self) -> Result<(), Failure> {
        let Some(newest) = &self.newest else { return Ok(()) };
        let before = self.last_entry(newest.base.as_ref().unwrap_or(&newest.id)).unwrap_or_default();
        Ok(self.collector.spool.lock().release(before, Index::new(newest.index))?)
    }

    /// Finds the backups in the list.
    fn look_through(&mut self) {
        self.objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));
        self.choose_from(&self.of_all_histories());
    }

    /// Takes the backups of this member's history.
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
        // A backup that can't be restored is as good as none, also while nothing changes.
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

    /// Whether no increment can go on from the newest backup, with all changes and with the right time.
    fn needs_new_chain(&self) -> bool {
        self.newest.as_ref().is_some_and(|newest| {
            newest.is_misdated(unix_ms()) || !self.collector.spool.lock().has_all_behind(Index::new(newest.index))
        })
    }

    /// Whether this member took the newest backup. Then the next one is its task, too.
    fn owns_newest(&self) -> bool {
        matches!((self.notes.tip(), &self.newest), (Some(own), Some(newest)) if own.id == newest.id)
    }

    fn object(&self, id: &str) -> Option<&Object> {
        find(&self.objects, id)
    }

    /// The last log entry in a backup, whoever took it.
    fn last_entry(&self, id: &str) -> Option<Index> {
        Some(Index::new(self.object(id)?.meta.raft_index))
    }

    /// The newest backup, if this member has the changes that follow it, up to now or up to a gap. The log is the same on all
    /// members, so each can go on from another's backup.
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

    /// Whether the newest backup shows that its member is alive. It takes an increment right before each full backup.
    fn is_newest_young(&self, due: &Action) -> bool {
        let (schedule, ages) = (&self.parts.schedule, self.ages());
        let young_ms = schedule.increment_interval_ms.min(TURN_MS_MAX) + self.taking_ms(due);
        // It may go on with increments, and fail at each full one.
        let is_full_late = *due == Action::Full && ages.full_ms > schedule.full_interval_ms.saturating_add(young_ms);
        !is_full_late && ages.tip_ms < young_ms
    }

    /// How long the backup may take that is due.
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

    /// How long this member waits before it does what is due. `None` if it should not do it at all.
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
        // On a busy machine the thread that does this may not have come by since the last backup.
        self.collector.collect();
        let (wanted, needs_new_chain) = (self.revision(), self.needs_new_chain());
        let mut increment = None;
        match (self.base().filter(|_| !needs_new_chain), base) {
            (Some(newest), Some(base)) if base == newest.id => {
                let witness = self.hash_if_due();
                let taken = self.increment(target, &newest, witness).inspect_err(|failure| {
                    if failure.is_of_spool {
                        // The next one is a full one.
                        self.collector.spool.lock().clear().ok();
                    }
                })?;
                self.witness = witness.map(|witness| (taken.id.clone(), witness));
                // A gap may have arisen meanwhile.
                increment = Some(taken).filter(|taken| taken.revision >= wanted.0);
            }
            (Some(_), Some(base)) => {
                info!("changes go on from the newest backup only: a full one is taken", asked = base);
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

    /// Takes a full backup. The chain before gets its last increment first, so that no moment between the two is missing, even if
    /// this member does not live to the end of the full backup.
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
            warn!("the backups before end early", reason = failure.to_string());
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

    /// Backs up the changes between the newest backup and a gap. The spool lets go of them, since its disk may be full.
    fn end_at_gap(&mut self, target: &mut dyn Target, base: &Tip) -> Result<(), Failure> {
        let run = self.collector.spool.lock().run_behind(Index::new(base.raft_index));
        let Some(run) = run.filter(|run| run.end.changed.get() > base.raft_index) else { return Ok(()) };
        match self.take_run(target, base, (&run, 0), None) {
            Ok(_) => Ok(self.collector.spool.lock().release(run.end.through, run.end.through)?),
            Err(failure) if failure.is_of_spool => {
                warn!("the backups before end early", reason = failure.to_string());
                Ok(())
            }
            Err(failure) => Err(failure),
        }
    }

    fn increment(&mut self, target: &mut dyn Target, base: &Tip, witness: Option<Witness>) -> Result<Taken, Failure> {
        let after = Index::new(base.raft_index);
        // It reaches to this moment, also where nothing was written lately, if this member knows what the others wrote.
        let asked_ms = unix_ms();
        let knows_all = self.parts.consensus.confirm_and_wait(CONFIRMED_WITHIN).is_ok();
        // All that clients know of when they ask for a backup, and the revision of the witness.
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

    /// Takes an increment of a run. Nothing else happened until `asked_ms`.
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

    /// Names the increment of a run.
    fn increment_of(base: &Tip, run: &Run, asked_ms: u64) -> Tip {
        // An id sorts behind that of its base, whatever the clock says.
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

    /// Notes that a backup is about to be written.
    fn begin(&mut self, tip: &Tip) -> Result<(), Failure> {
        self.notes.set_history(self.history)?;
        Ok(self.notes.begin(tip, self.ageing.time_ms)?)
    }

    /// Notes that a backup is whole.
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
            // A backup that has this name is another member's. Where this can't be noted, it is looked at again.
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

/// The pause after a failure. The hint comes from a plugin or a server, which may say anything.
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
