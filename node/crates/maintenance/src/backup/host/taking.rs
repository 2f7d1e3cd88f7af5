//! Takes a full backup or an increment, and records it in the backup state and the cached listing.

use std::time::Duration;

use crossbeam_channel::{Receiver, TryRecvError};
use kuorum_base::{clock::unix_ms, info, warn};
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Index;

use super::{CONFIRMED_WITHIN, Host, Parts};
use crate::backup::increment::{Head, Witness};
use crate::backup::name::{Kind, Name};
use crate::backup::taking::{Failure, Writing};
use crate::backup::target::{Stored, Target};
use crate::backup::{Taken, notes::Tip, spool::Run};
use crate::snapshot::Outgoing;

/// How long an increment waits for the entries up to the revision that it was hashed at.
const COLLECT_POLL: Duration = Duration::from_millis(20);
const COLLECT_POLLS_MAX: u32 = 250;

impl Host {
    /// Takes an increment on this base if that is possible, and a full backup otherwise.
    pub(super) fn take(&mut self, target: &mut dyn Target, base: Option<&str>) -> Result<Taken, Failure> {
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

    /// The newest backup, if the spool has the entries that follow it, up to the present or a gap. All members have the same Raft
    /// log, so each can build on another's backup.
    pub(super) fn base(&self) -> Option<Tip> {
        let newest = self.newest.as_ref().filter(|_| !self.notes.needs_full())?;
        let end = self.collector.spool.lock().end_behind(Index::new(newest.index));
        end.map(|_| Tip { id: newest.id.clone(), raft_index: newest.index })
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
    pub(super) fn increment_of(base: &Tip, run: &Run, asked_ms: u64) -> Tip {
        // An id sorts after that of its base, whatever the clock says.
        let after_ms = Name::parse(&base.id).map_or(0, |base| base.taken_ms + 1);
        let taken_ms = run.end.at_ms.min(unix_ms()).max(asked_ms).max(after_ms);
        let name = Name { taken_ms, revision: run.end.revision, kind: Kind::Increment };
        Tip { id: name.to_string(), raft_index: run.end.through.get() }
    }

    pub(super) fn write_increment(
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

    pub(super) fn write<A>(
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

fn is_closed(stop: &Receiver<()>) -> bool {
    stop.try_recv() == Err(TryRecvError::Disconnected)
}
