//! The `backup` thread: its state, its loop, and its cached listing of the target.
//!
//! Each step lists the target if needed, plans, and waits for this member's turn ([`scheduling`]). It then takes a backup
//! ([`taking`]), verifies it ([`verifying`]), and publishes the outcome ([`status`]).
//!
//! Listing many backups is slow. So the target is listed once per backup, and this member's own changes update the cache.
//!
//! Nothing waits for this thread. A failed step is retried with exponential backoff. A member that was killed during an upload
//! removes the partial backup, and starts again.

mod cleaning;
mod lineage;
mod losses;
mod scheduling;
mod status;
mod taking;
mod verifying;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, select};
use kuorum_base::clock::{now_ms, rest, unix_ms};
use kuorum_base::warn;
use kuorum_config::age::Recipient;
use kuorum_raft::consensus;
use kuorum_state::cluster::{Facts, Members};
use kuorum_state::policy::backup::{Age, Ageing, Existing, Schedule, newest_full, tip};
use kuorum_state::policy::plugins::Registry;
use kuorum_store::mvcc::{CurrentStore, revision::Revision};
use kuorum_wal::Index;

use self::verifying::Download;
use super::place::{Place, Places};
use super::proving::{WORK, clear};
use super::target::{Object, find};
use super::{Handle, collecting::Collector, increment::Witness, notes::Notes, planning::Planner, taking::Failure};
use crate::{encryption::FileKey, roster::Roster};

/// How often the thread checks whether anything is due.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds on the listing interval while nothing is due; within them it is the backup interval. Listing takes at most
/// 1/`LIST_SHARE` of the time.
const LIST_INTERVAL_MS_MIN: u64 = 5_000;
const LIST_INTERVAL_MS_MAX: u64 = 60_000;
const LIST_SHARE: u64 = 100;
/// Listings for operators take at most one part in this many of the time.
const ASKED_LIST_SHARE: u64 = 4;
/// How long a backup waits for a read index, which confirms that this member has all committed entries.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(2);
/// The backoff after the first failure. It doubles with each further failure, up to the bound.
const RETRY_MS: u64 = 2_000;
const RETRY_MS_MAX: u64 = 300_000;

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

    fn revision(&self) -> Revision {
        self.parts.store.get().revision()
    }
}
