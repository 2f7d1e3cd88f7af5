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

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, TryRecvError, select};

use super::collecting::Collector;
use super::history;
use super::increment::{Head, Witness};
use super::name::{Kind, Name};
use super::notes::{Notes, Tip};
use super::place::{Place, Places};
use super::planning::{Now, Planner};
use super::proving::{self, Restored, WORK, clear, distrust_ms, is_equal};
use super::sealed;
use super::standing::{Handle, Request, Taken};
use super::strangers::{Look, Strangers};
use super::taking::{Failure, Writing};
use super::target::{Object, Stored, Target, find};
use super::turn;
use crate::age::{FileKey, Recipient};
use crate::clock::{date, now_ms, rest, unix_ms};
use crate::cluster::{Facts, MemberId, Members};
use crate::consensus;
use crate::log::Index;
use crate::metrics;
use crate::mvcc::revision::Revision;
use crate::mvcc::{CurrentStore, Store};
use crate::policy::backup::{Action, Ageing, Existing, Plan, Schedule, chain, count_until, newest_full, tip};
use crate::policy::plugins::Registry;
use crate::roster::Roster;
use crate::snapshot::Outgoing;

/// How often the thread looks whether something is due.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the target is asked for its list while nothing is due, and at most one part in so many of the time.
const LIST_INTERVAL_MS: u64 = 60_000;
const LIST_SHARE: u64 = 100;
/// How long a backup waits for the leader's word that this member knows everything.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(2);
/// A backup of this age is new enough for whoever asks for one.
const FRESH_MS: u64 = 10_000;
/// A list of this age needs no second look before a backup.
const LIST_FRESH_MS: u64 = 1_000;
/// The pause after the first failure. It doubles with each further one, up to the bound.
const RETRY_MS: u64 = 2_000;
const RETRY_MS_MAX: u64 = 300_000;
/// To prove a backup, the member restores it. That takes at most one part in so many of the time.
const PROOF_SHARE: u64 = 10;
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

pub(crate) struct Parts {
    pub(crate) store: CurrentStore,
    pub(crate) consensus: consensus::Handle,
    pub(crate) members: Members,
    pub(crate) facts: Arc<Facts>,
    pub(crate) places: Places,
    /// The public keys that backups are encrypted for.
    pub(crate) recipients: Vec<Recipient>,
    pub(crate) schedule: Schedule,
    pub(crate) roster: Roster,
    pub(crate) registry: Registry,
    pub(crate) handle: Handle,
    /// True if this member was just made a cluster of its own. The backups of the others may have what it does not.
    pub(crate) is_forced_alone: bool,
    /// The start of monotonic time in this process.
    pub(crate) started: Instant,
    /// Closed when the node stops.
    pub(crate) stop: Receiver<()>,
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
    /// The whole backups among them.
    backups: Vec<Existing>,
    /// The last of the newest chain.
    newest: Option<Existing>,
    ageing: Ageing,
    /// When the target was asked for its list, and when to ask again.
    listed_ms: Option<u64>,
    list_at_ms: u64,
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
    strangers: Strangers,
    /// The keys of the current chain, by backup. They are in memory alone.
    keys: BTreeMap<String, FileKey>,
}

impl Host {
    pub(super) fn new(parts: Parts, dir: PathBuf, collector: Collector) -> Host {
        let mut notes = Notes::read(&dir);
        if parts.is_forced_alone
            && let Err(error) = notes.require_full()
        {
            crate::warn!("backups can't note that the next one has to be a full one", error = error.to_string());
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
            backups: Vec::new(),
            newest: None,
            ageing,
            listed_ms: None,
            list_at_ms: 0,
            delete_at_ms: 0,
            due_since_ms: None,
            next_ms: 0,
            retry_ms: RETRY_MS,
            prove_at_ms: 0,
            witness: None,
            distrusted: None,
            strangers: Strangers::default(),
            keys: BTreeMap::new(),
        }
    }

    /// Works until the stop channel closes.
    pub(super) fn run(mut self) {
        rest::be_nice(rest::NICENESS);
        rest::begin();
        // A process that was killed leaves a whole store there. What can't be removed is said before the next trial.
        clear(&self.dir.join(WORK)).ok();
        let requests = self.parts.handle.to_serve.clone();
        let stop = self.parts.stop.clone();
        loop {
            select! {
                recv(stop) -> _ => return,
                recv(requests) -> request => if let Ok(request) = request {
                    self.parts.handle.set_at_work(true);
                    self.serve(request);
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
        let outcome = self.take_now(&mut place, request.is_full).and_then(|taken| self.check_listed(&mut place, taken));
        let told = outcome.clone().map_err(|failure| failure.to_string());
        self.settle(outcome.map(drop));
        (request.done)(told);
    }

    fn take_now(&mut self, place: &mut Place, is_full: bool) -> Result<Taken, Failure> {
        self.list(&mut *place.target)?;
        // What was confirmed a moment ago may not be here yet.
        self.collector.collect();
        let Some(newest) = self.newest.clone().filter(|_| !is_full) else {
            return self.take(&mut *place.target, None);
        };
        let is_fresh = unix_ms().saturating_sub(newest.taken_ms) < FRESH_MS;
        if is_fresh && self.owns_newest() && self.base().is_some() && !self.has_changes() {
            // It has everything already, and reaches this moment.
            let Existing { id, revision, bytes, .. } = newest;
            let kind = if newest.base.is_none() { Kind::Full } else { Kind::Increment };
            return Ok(Taken { location: id.clone(), id, kind, revision, bytes });
        }
        self.take(&mut *place.target, Some(&newest.id))
    }

    /// Checks that the target has a backup that it has taken. An operator may count on it before its proof.
    fn check_listed(&mut self, place: &mut Place, taken: Taken) -> Result<Taken, Failure> {
        let unsure =
            |failure| Failure::new(format!("the target took {}, but gives no list: {failure}", taken.location));
        self.list(&mut *place.target).map_err(unsure)?;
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
                trouble.or_else(distrust).or_else(|| self.strangers.trouble()).or_else(silence)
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
                Some(reason) => crate::error!("there is no new backup", reason = reason.as_str()),
                None => crate::info!("backups go on"),
            }
            self.parts.handle.set_trouble(trouble);
        }
    }

    fn overdue(&self, now_ms: u64) -> Option<String> {
        let due_ms = self.due_since_ms?;
        let last = self.backups.last().map_or("there is none".to_owned(), |last| date::text(last.taken_ms));
        (now_ms - due_ms > OVERDUE_MS).then(|| format!("a backup is overdue, the last one: {last}"))
    }

    /// Does what is due.
    fn look(&mut self) -> Result<(), Failure> {
        // A plugin may need some seconds until it is ready. The changes of that time count too.
        let takes_backups = self.parts.places.are_there();
        self.collector.tap.open(takes_backups);
        if !takes_backups {
            return Ok(self.collector.spool.lock().clear()?);
        }
        let Some(mut place) = self.parts.places.choose() else { return Ok(()) };
        let target = &mut *place.target;
        if self.now_ms() >= self.list_at_ms {
            self.list(target)?;
        }
        let plan = self.plan();
        // Before the new backup, which may need the room. It is taken even where the old ones can't be deleted.
        if self.owns_newest() && self.now_ms() >= self.delete_at_ms {
            self.delete(target, &plan);
        }
        self.take_if_due(target, &plan)?;
        if self.owns_newest() { self.prove(&mut place) } else { Ok(()) }
    }

    fn take_if_due(&mut self, target: &mut dyn Target, plan: &Plan) -> Result<(), Failure> {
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
            self.list(target)?;
        }
        let plan = self.plan();
        if plan.action != Action::Nothing && !self.owns_newest() && self.now_ms() >= self.delete_at_ms {
            // The member whose task it was is gone, and there may be no room.
            self.delete(target, &plan);
        }
        match plan.action {
            Action::Nothing => {}
            // It would go on from the other cluster's.
            Action::Increment(_) if self.strangers.are_there() => {}
            Action::Full => drop(self.take(target, None)?),
            Action::Increment(base) => drop(self.take(target, Some(&base))?),
        }
        self.due_since_ms = None;
        Ok(())
    }

    fn list(&mut self, target: &mut dyn Target) -> Result<(), Failure> {
        let begun_ms = self.now_ms();
        let listed = std::mem::replace(&mut self.objects, target.list()?);
        self.objects.retain(|object| !self.notes.is_spoiled(&object.meta.id));
        // This member ended while it wrote that backup, or does not know whether it became whole.
        if let Some(unfinished) = self.notes.unfinished().cloned() {
            let found = self.objects.iter().find(|object| object.meta.id == unfinished.id);
            if found.is_some_and(|found| found.is_complete) {
                // Others may have gone on from it.
                let is_full = found.is_some_and(|found| found.meta.base.is_none());
                self.notes.finish(unfinished, is_full)?;
            } else {
                if let Err(error) = target.remove(&unfinished.id) {
                    // Some places let nobody remove anything. New backups go there all the same.
                    let (id, error) = (unfinished.id.as_str(), error.to_string());
                    crate::warn!("a backup that was interrupted stays", id = id, error = error);
                }
                self.objects.retain(|object| object.meta.id != unfinished.id);
                self.notes.forget_unfinished()?;
            }
        }
        self.look_through();
        self.notes.find(self.backups.last().map(|backup| backup.id.as_str()))?;
        self.notice_strangers(&listed);
        let now_ms = self.now_ms();
        self.listed_ms = Some(now_ms);
        self.list_at_ms = now_ms + LIST_INTERVAL_MS.max((now_ms - begun_ms) * LIST_SHARE);
        self.release()
    }

    /// Lets go of the changes that no further backup needs. Those since the one before the newest stay, because a full backup that
    /// is under way may begin between the two, see [`Host::full`].
    fn release(&self) -> Result<(), Failure> {
        let newest = self.newest.as_ref().filter(|_| self.shares_log());
        let newest = newest.map(|newest| newest.base.as_ref().unwrap_or(&newest.id));
        let last = newest.and_then(|id| self.last_entry(id));
        Ok(last.map_or(Ok(()), |last| self.collector.spool.lock().release(last))?)
    }

    /// Finds the backups in the list.
    fn look_through(&mut self) {
        self.objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));
        let mut backups = history::existing(&self.objects, Some(self.parts.facts.cluster_id.0));
        backups.truncate(count_until(&backups, unix_ms()));
        if backups != self.backups {
            self.planner.begin_anew();
        }
        self.newest = tip(&backups).cloned();
        self.backups = backups;
        self.parts.handle.set_backups(&self.backups);
    }

    fn plan(&mut self) -> Plan {
        // A backup that can't be restored is as good as none, also while nothing changes.
        let (now_ms, has_changes) = (self.now_ms(), self.distrusted.is_some() || self.has_changes());
        self.ageing.look(now_ms, unix_ms(), self.parts.schedule.keep_ms, &self.backups);
        let plan = self.planner.plan(Now { now_ms, ageing: &self.ageing, has_changes, backups: &self.backups });
        let age_ms = newest_full(&self.backups).map_or(u64::MAX, |full| unix_ms().saturating_sub(full.taken_ms));
        match &self.distrusted {
            Some((_, proofs)) if age_ms < distrust_ms(&self.parts.schedule, *proofs) => {
                Plan { action: Action::Nothing, ..plan }
            }
            Some(_) | None => plan,
        }
    }

    /// Looks for backups that nobody in this cluster can have taken. `before` is the list of the last look.
    fn notice_strangers(&mut self, before: &[Object]) {
        let newest = self.newest.as_ref().map(|newest| (newest.id.as_str(), self.owns_newest()));
        let own = self.notes.tip().map(|tip| tip.id.as_str());
        let look = Look { is_alone: self.parts.members.list().len() == 1, newest, own, before, now: &self.objects };
        self.strangers.look(&look);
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

    /// Whether the newest backup has the history of this member's log.
    fn shares_log(&self) -> bool {
        let full = newest_full(&self.backups);
        self.owns_newest() || full.is_some_and(|full| self.notes.shares_log_with(&full.id))
    }

    /// The newest backup, if this member has all changes since. The log is the same on all members, so each can go on from
    /// another's backup.
    fn base(&self) -> Option<Tip> {
        let newest = &self.newest.as_ref()?.id;
        if self.notes.needs_full() || !self.shares_log() || self.strangers.are_there() {
            return None;
        }
        let last = self.last_entry(newest)?;
        let is_reached = self.collector.spool.lock().reaches(last);
        is_reached.then(|| Tip { id: newest.clone(), raft_index: last.get() })
    }

    fn has_changes(&self) -> bool {
        let Some(newest) = self.newest.as_ref().filter(|_| !self.notes.needs_full()) else { return true };
        newest.revision != self.revision().0
            || self.base().is_some_and(|base| self.collector.spool.lock().end().changed.get() > base.raft_index)
    }

    /// Whether the newest backup shows that its member is alive. It takes an increment right before each full backup.
    fn is_newest_young(&self, due: &Action) -> bool {
        let schedule = &self.parts.schedule;
        let young_ms = schedule.increment_interval_ms.min(TURN_MS_MAX) + self.taking_ms(due);
        let age_ms = |backup: &Existing| unix_ms().saturating_sub(backup.taken_ms);
        // It may go on with increments, and fail at each full one.
        let is_full_late = *due == Action::Full
            && newest_full(&self.backups).is_some_and(|full| age_ms(full) > schedule.full_interval_ms + young_ms);
        !is_full_late && self.newest.as_ref().is_some_and(|newest| age_ms(newest) < young_ms)
    }

    /// How long the backup may take that is due.
    fn taking_ms(&self, due: &Action) -> u64 {
        let full_ms = self.parts.store.get().in_use_bytes() / FULL_BYTES_PER_MS;
        match (due, &self.newest) {
            (Action::Full, Some(_)) => full_ms,
            // Perhaps no other member takes backups.
            (Action::Full, None) => full_ms.min(TURN_MS_MAX),
            (Action::Increment(_), _) => self.collector.spool.lock().bytes() / FULL_BYTES_PER_MS,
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
        let newest = self.base();
        let taken = match &newest {
            Some(newest) if base == Some(newest.id.as_str()) => {
                let witness = self.hash_if_due();
                let taken = self.increment(target, newest, witness).inspect_err(|failure| {
                    if failure.is_of_spool {
                        // The next one is a full one.
                        self.collector.spool.lock().clear().ok();
                    }
                })?;
                self.witness = witness.map(|witness| (taken.id.clone(), witness));
                taken
            }
            _ => {
                if let Some(base) = base.filter(|_| newest.is_some()) {
                    crate::info!("changes go on from the newest backup only: a full one is taken", asked = base);
                }
                self.full(target, newest.as_ref())?
            }
        };
        let kind = taken.kind.as_str();
        crate::info!(
            "backed up",
            kind = kind,
            revision = taken.revision,
            bytes = taken.bytes,
            path = taken.location.as_str()
        );
        self.release()?;
        Ok(taken)
    }

    /// Takes a full backup. `before` is the last one of the chain that ends here.
    fn full(&mut self, target: &mut dyn Target, before: Option<&Tip>) -> Result<Taken, Failure> {
        let store = self.parts.store.get();
        Outgoing::check_room(&store, &self.dir)?;
        let taken_ms = unix_ms();
        let stop = self.parts.stop.clone();
        let outgoing = Outgoing::read(&store, &self.dir, &|| !is_closed(&stop))?;
        let (revision, raft_index) = (outgoing.revision, outgoing.applied.index.get());
        let witness = self.hash(revision.0);
        drop(store);
        if let Some(before) = before {
            // First, so that no moment between the two chains is missing, even if this member does not live to the end of the
            // full backup.
            if let Err(failure) = self.increment(target, before, witness) {
                crate::warn!("the backups before end early", reason = failure.to_string());
            }
        }
        let tip = Tip { id: Name { taken_ms, revision, kind: Kind::Full }.to_string(), raft_index };
        self.notes.begin(&tip, self.ageing.time_ms)?;
        self.strangers.begins(&tip.id);
        self.keys.clear();
        let stored = self.write(target, &tip.id, |writing| writing.full(&tip, outgoing))?;
        self.witness = witness.map(|witness| (tip.id.clone(), witness));
        self.finish(tip, Kind::Full, revision, stored)
    }

    fn increment(&mut self, target: &mut dyn Target, base: &Tip, witness: Option<Witness>) -> Result<Taken, Failure> {
        // It reaches to this moment, also where nothing was written lately, if this member knows what the others wrote.
        let asked_ms = unix_ms();
        let knows_all = self.parts.consensus.confirm_and_wait(CONFIRMED_WITHIN).is_ok();
        let asked_ms = if knows_all { asked_ms } else { 0 };
        // All that clients know of when they ask for a backup, and the revision of the witness.
        let wanted = self.revision();
        self.collector.collect();
        for _ in 0..COLLECT_POLLS_MAX {
            if self.collector.spool.lock().end().revision >= wanted {
                break;
            }
            std::thread::sleep(COLLECT_POLL);
        }
        let (end, files) = {
            let base_index = Index::new(base.raft_index);
            let mut spool = self.collector.spool.lock();
            if !spool.reaches(base_index) {
                return Err(Failure::new("changes are missing since the last backup: the next one will be a full one"));
            }
            (spool.end(), spool.files_behind(base_index))
        };
        // Where nothing changed since the base, this one would have its name.
        let after_ms = Name::parse(&base.id).map_or(0, |base| base.taken_ms + 1);
        let id =
            Name { taken_ms: end.at_ms.max(asked_ms).max(after_ms), revision: end.revision, kind: Kind::Increment }
                .to_string();
        let tip = Tip { id, raft_index: end.through.get() };
        self.notes.begin(&tip, self.ageing.time_ms)?;
        self.strangers.begins(&tip.id);
        let head = Head { cluster: self.parts.facts.cluster_id.0, witness };
        let write = |writing: &mut Writing<'_>| writing.increment(&tip, end.revision.0, base, (head, &files));
        let stored = self.write(target, &tip.id, write)?;
        self.finish(tip, Kind::Increment, end.revision, stored)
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

    /// The current answer to HashKV, if there is time for a proof.
    fn hash_if_due(&self) -> Option<Witness> {
        if self.now_ms() >= self.prove_at_ms { self.hash(0) } else { None }
    }

    /// This member's answer to HashKV. `None` if a compaction made that impossible.
    fn hash(&self, revision: i64) -> Option<Witness> {
        let store: Store = self.parts.store.get();
        let hash = store.hash_once(revision).ok()??;
        if hash.compact_revision != store.compacted().0 {
            // That of an earlier compaction. A restored store has none.
            return None;
        }
        let (revision, compacted) = (Revision(hash.hash_revision), Revision(hash.compact_revision));
        Some(Witness { revision, compacted, hash: hash.hash })
    }

    /// Restores the newest backup, if that was not done yet, and compares it with this member.
    fn prove(&mut self, place: &mut Place) -> Result<(), Failure> {
        if self.now_ms() < self.prove_at_ms {
            return Ok(());
        }
        let newest = self.newest.as_ref().map(|newest| newest.id.as_str());
        let Some((id, seen)) = self.witness.take_if(|(id, _)| Some(id.as_str()) == newest) else { return Ok(()) };
        let route: Vec<Existing> = chain(&self.backups, &id).unwrap_or_default().into_iter().cloned().collect();
        if !proving::has_room(route.iter().map(|backup| backup.bytes), self.collector.gate.disk_free_bytes()) {
            crate::warn!("a backup is not verified: that needs more room on the disk", id = id.as_str());
            return Ok(());
        }
        if !self.has_keys_of(&route) {
            crate::info!(
                "a backup is not verified: the backups before it were encrypted by another process",
                id = id.as_str()
            );
            return Ok(());
        }
        let begun_ms = self.now_ms();
        let restored = self.restore(place, &route);
        let took_ms = self.now_ms() - begun_ms;
        self.prove_at_ms = self.now_ms() + took_ms * (PROOF_SHARE - 1);
        let is_equal = restored.and_then(|restored| Ok((is_equal(&restored, seen)?, restored)));
        match is_equal {
            Ok((false, _)) => Ok(()),
            Ok((true, restored)) => {
                self.distrusted = None;
                self.note_proof(&mut *place.target, &restored)?;
                let (id, revision) = (restored.id.as_str(), restored.revision);
                crate::info!("verified backup", id = id, revision = revision, "took-ms" = took_ms);
                Ok(())
            }
            Err(failure) => {
                // A place that is away says nothing about the backups in it.
                self.list(&mut *place.target)?;
                // Nothing may go on from it, so the next backup is a full one.
                self.notes.require_full()?;
                let proofs = self.distrusted.as_ref().map_or(0, |(_, proofs)| *proofs) + 1;
                self.distrusted = Some((failure.to_string(), proofs));
                Err(failure)
            }
        }
    }

    /// Whether this process can read these backups.
    fn has_keys_of(&self, route: &[Existing]) -> bool {
        let is_sealed = |object: &&Object| object.meta.format.ends_with(sealed::SUFFIX);
        let sealed: BTreeSet<&str> =
            self.objects.iter().filter(is_sealed).map(|object| object.meta.id.as_str()).collect();
        route.iter().all(|backup| self.keys.contains_key(&backup.id) || !sealed.contains(backup.id.as_str()))
    }

    fn restore(&self, place: &mut Place, route: &[Existing]) -> Result<Restored, Failure> {
        let work_dir = self.dir.join(WORK);
        clear(&work_dir)?;
        std::fs::create_dir_all(&work_dir)?;
        let restored = self.restore_in(&work_dir, place, route);
        clear(&work_dir)?;
        restored
    }

    fn restore_in(&self, work_dir: &Path, place: &mut Place, route: &[Existing]) -> Result<Restored, Failure> {
        let newest = route.last().ok_or_else(|| Failure::new("the newest backup is gone"))?;
        let keys: String =
            route.iter().filter_map(|backup| Some(format!("{}\n", self.keys.get(&backup.id)?))).collect();
        match &place.dir {
            Some(dir) => proving::restore(dir, &newest.id, work_dir, &keys),
            None => {
                let copies = work_dir.join("copies");
                std::fs::create_dir_all(&copies)?;
                history::copy(&mut *place.target, &self.objects, &route.iter().collect::<Vec<_>>(), &copies)?;
                proving::restore(&copies, &newest.id, work_dir, &keys)
            }
        }
    }

    /// Writes beside a backup that it was verified. An earlier note in the same chain says no more than the new one.
    fn note_proof(&mut self, target: &mut dyn Target, restored: &Restored) -> Result<(), Failure> {
        let id = Name { taken_ms: unix_ms(), revision: Revision(restored.revision), kind: Kind::Proof }.to_string();
        let Restored { revision, compacted, hash, .. } = restored;
        let member = self.parts.facts.member_id;
        let text = serde_json::json!({ "member": member.to_string(), "revision": revision, "compactRevision": compacted, "hash": hash });
        self.write(target, "", |writing| writing.note(id, &restored.id, restored.revision, &text.to_string()))?;
        let chain = chain(&self.backups, &restored.id).unwrap_or_default();
        let is_older = |base: &str| base != restored.id && chain.iter().any(|backup| backup.id == base);
        let older = history::proofs(&self.objects).filter(|(_, base)| is_older(base));
        let older: Vec<String> = older.map(|(proof, _)| proof.to_owned()).collect();
        // One that stays does no harm.
        self.remove(target, &older);
        Ok(())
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
