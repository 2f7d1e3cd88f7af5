//! Takes a full backup or an increment, and records it in the backup state and the cached listing.

use std::sync::Arc;

use kuorum_base::copy::pace::Steps;
use kuorum_base::copy::{CopyKind, RunningCopy};
use kuorum_base::{info, warn};
use kuorum_policy::backup_id::{BackupId, BackupKind};
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Index;

use super::BackupRunner;
use crate::TakenBackup;
use crate::context::Context;
use crate::decision::upload::Kind;
use crate::environment::Snapshot;
use crate::history::names::MemberNames;
use crate::history::origin::BackupOrigin;
use crate::increment::{IncrementHeader, MemberHash};
use crate::spool::SpoolRun;
use crate::state::{BackupRef, ReadBack};
use crate::status::Consent;
use crate::target::{Target, UploadReceipt};
use crate::writer::{BackupError, BackupWriter, UploadRecord};

struct DatedSnapshot {
    snapshot: Box<dyn Snapshot>,
    taken_ms: u64,
    member_hash: Option<MemberHash>,
}

impl DatedSnapshot {
    fn read(deps: &Context) -> Result<Self, BackupError> {
        let copy = RunningCopy::begin(CopyKind::FullBackup, 0);
        copy.begin_scan(deps.env.store_bytes());
        // A restore to a time relies on this date, so nothing may come between the two.
        let (taken_ms, snapshot) = (deps.unix_ms(), deps.env.snapshot()?);
        Ok(Self { member_hash: snapshot.hash(), snapshot, taken_ms })
    }
}

struct Uploaded<A> {
    outcome: Result<A, BackupError>,
    record: UploadRecord,
}

impl<A> Uploaded<A> {
    fn by(
        Context { settings, env, .. }: &Context,
        target: &mut dyn Target,
        steps: &Steps,
        write: impl FnOnce(&mut BackupWriter<'_>) -> Result<A, BackupError>,
    ) -> Self {
        let on_progress = &|| {
            steps.add();
            !env.is_stopping()
        };
        let mut writer = BackupWriter::new(target, settings.cluster_id.0, &settings.recipients, on_progress);
        writer.names = MemberNames::new(&env.member_names());
        Self { outcome: write(&mut writer), record: writer.record }
    }
}

impl BackupRunner {
    /// Takes an increment if that is asked for and possible, and a full backup otherwise.
    pub(super) fn take(&mut self, target: &mut dyn Target, kind: Kind) -> Result<TakenBackup, BackupError> {
        self.deps.handle.health.lock().attempted();
        // On a busy machine the collect thread may not have run since the last backup.
        self.deps.env.collect();
        let (wanted, needs_new_chain) = (self.revision(), self.chain_end().is_some());
        if self.lacks_recipients() {
            warn!("this backup is not encrypted, but others in its target are; give every member --backup-recipients");
        }
        let mut increment = None;
        if let Some(newest) = self.base().filter(|_| kind == Kind::Increment && !needs_new_chain) {
            let running = self.deps.handle.work.begin(Kind::Increment);
            let member_hash = self.verifier.hash_if_due(&self.deps, &running.steps);
            let taken = self.take_increment(target, &newest, member_hash).inspect_err(|failure| {
                if failure.is_spool_error {
                    // Without the spool, the next backup is a full one.
                    self.deps.spool.lock().clear().ok();
                }
            })?;
            self.verifier.unverified = member_hash.map(|member_hash| (taken.id.clone(), member_hash));
            // A gap may have arisen meanwhile.
            increment = Some(taken).filter(|taken| taken.revision >= wanted.0);
        }
        let taken = match increment {
            Some(taken) => taken,
            None => {
                self.interim.full_after = Some(self.deps.env.raft().applied);
                let taken = self.take_full(target);
                self.interim.full_after = None;
                taken?
            }
        };
        if needs_new_chain {
            self.pace.new_chain_at_ms = self.now_ms().saturating_add(self.deps.settings.schedule.increment_interval_ms);
        }
        self.publish_taken(target, &taken)?;
        Ok(taken)
    }

    pub(super) fn publish_taken(&mut self, target: &mut dyn Target, taken: &TakenBackup) -> Result<(), BackupError> {
        let kind = taken.kind.as_str();
        info!("backed up", kind = kind, revision = taken.revision, bytes = taken.bytes, path = taken.location.as_str());
        self.deps.handle.health.lock().succeeded(self.deps.unix_ms());
        self.own_bootstrap.is_overshadowed = false;
        self.note_fitting_chain()?;
        self.update_catalog(Consent::default())?;
        self.publish_tail();
        self.check_gaps(target)?;
        self.release_spool()
    }

    /// The newest backup, if the spool has the entries that follow it, up to the present or a gap. All members have the
    /// same Raft log, so each can build on another's backup.
    pub(super) fn base(&self) -> Option<BackupRef> {
        let newest = self.listing.newest.as_ref().filter(|_| !self.needs_full())?;
        let end = self.deps.spool.lock().end_after(Index::new(newest.index));
        end.map(|_| BackupRef { id: newest.id.clone(), raft_index: newest.index })
    }

    /// Takes a full backup. The previous chain first gets a last increment, so that no restore point between the two is
    /// missing, even if this member fails during the full backup.
    fn take_full(&mut self, target: &mut dyn Target) -> Result<TakenBackup, BackupError> {
        let mut before = self.base();
        let has_gap = |base: &mut BackupRef| !self.deps.spool.lock().has_all_after(Index::new(base.raft_index));
        if let Some(before) = before.take_if(has_gap) {
            self.end_at_gap(target, &before)?;
        }
        let deps = Arc::clone(&self.deps);
        let running = deps.handle.work.begin(Kind::Full);
        let DatedSnapshot { snapshot, taken_ms, member_hash } =
            self.beside_increments(&running.steps, || DatedSnapshot::read(&deps))?;
        let (revision, index) = (snapshot.revision(), snapshot.index());
        // An increment may have reached the snapshot meanwhile.
        let is_closed = |base: &BackupRef| {
            base.raft_index > index.get() || (base.raft_index == index.get() && Some(base) != before.as_ref())
        };
        let before = before.as_ref().and_then(|_| self.base()).filter(|base| !is_closed(base));
        match before.map(|before| self.take_increment(target, &before, member_hash)) {
            // It stays the newest backup if the full one fails.
            Some(Ok(last)) => self.verifier.unverified = member_hash.map(|member_hash| (last.id, member_hash)),
            Some(Err(failure)) => warn!("the previous chain of backups ends early", reason = failure.to_string()),
            None => {}
        }
        let id = BackupId { taken_ms, revision, kind: BackupKind::Full };
        let tip = BackupRef { id: id.to_string(), raft_index: index.get() };
        let tail = self.deps.checksum_at(index);
        let origin = BackupOrigin {
            bootstrap: self.own_bootstrap.bootstrap,
            parent: self.own_bootstrap.parent,
            ..self.deps.origin(self.listing.branch, tail)
        };
        self.begin(&tip)?;
        self.state.set_running(Some(&tip.id));
        let upload = || Uploaded::by(&deps, target, &running.steps, |writer| writer.full(&tip, &origin, snapshot));
        let uploaded = self.beside_increments(&running.steps, upload);
        self.state.set_running(None);
        let receipt = self.record_upload(&tip.id, uploaded)?;
        self.verifier.file_keys.retain(|id, _| *id == tip.id);
        self.verifier.unverified = member_hash.map(|member_hash| (tip.id.clone(), member_hash));
        let taken = self.finish(tip, BackupKind::Full, revision, receipt)?;
        self.share_findings(target);
        Ok(taken)
    }

    /// Backs up the entries between the newest backup and a gap. The spool then releases them, since its disk may be
    /// full.
    fn end_at_gap(&mut self, target: &mut dyn Target, base: &BackupRef) -> Result<(), BackupError> {
        let run = self.deps.spool.lock().run_after(Index::new(base.raft_index));
        let Some(run) = run.filter(|run| run.end.changed.get() > base.raft_index) else { return Ok(()) };
        match self.take_run(target, base, (&run, 0), None) {
            Ok(_) => Ok(self.deps.spool.lock().release(run.end.through, run.end.through)?),
            Err(failure) if failure.is_spool_error => {
                warn!("the previous chain of backups ends early", reason = failure.to_string());
                Ok(())
            }
            Err(failure) => Err(failure),
        }
    }

    pub(super) fn take_increment(
        &mut self,
        target: &mut dyn Target,
        base: &BackupRef,
        member_hash: Option<MemberHash>,
    ) -> Result<TakenBackup, BackupError> {
        let after = Index::new(base.raft_index);
        // If this member has all committed entries, the increment is valid up to this time, even without recent writes.
        let valid_until_ms = self.deps.unix_ms();
        let is_current = self.deps.env.read_index().is_ok();
        // This revision covers every write acknowledged before the request, and the revision that was hashed.
        self.deps.env.await_collected(self.revision());
        let (run, has_all) = {
            let mut spool = self.deps.spool.lock();
            (spool.run_after(after), spool.has_all_after(after))
        };
        let run = run.ok_or_else(|| {
            BackupError::new("changes are missing since the last backup: the next one will be a full one")
        })?;
        self.take_run(target, base, (&run, if is_current && has_all { valid_until_ms } else { 0 }), member_hash)
    }

    /// Takes an increment of a run. No other entry was committed up to the given time.
    fn take_run(
        &mut self,
        target: &mut dyn Target,
        base: &BackupRef,
        (run, valid_until_ms): (&SpoolRun, u64),
        member_hash: Option<MemberHash>,
    ) -> Result<TakenBackup, BackupError> {
        let tip = self.increment_of(base, run, valid_until_ms);
        self.begin(&tip)?;
        let receipt = self.write_increment(target, (base, &tip), run, member_hash)?;
        let taken = self.finish(tip, BackupKind::Increment, run.end.revision, receipt)?;
        self.share_findings(target);
        Ok(taken)
    }

    /// The id and last index for the increment of a run.
    pub(super) fn increment_of(&self, base: &BackupRef, run: &SpoolRun, valid_until_ms: u64) -> BackupRef {
        // An id sorts after that of its base, whatever the clock says.
        let after_ms = BackupId::parse(&base.id).map_or(0, |base| base.taken_ms + 1);
        let taken_ms = run.end.at_ms.min(self.deps.unix_ms()).max(valid_until_ms).max(after_ms);
        let name = BackupId { taken_ms, revision: run.end.revision, kind: BackupKind::Increment };
        BackupRef { id: name.to_string(), raft_index: run.end.through.get() }
    }

    pub(super) fn write_increment(
        &mut self,
        target: &mut dyn Target,
        (base, tip): (&BackupRef, &BackupRef),
        run: &SpoolRun,
        member_hash: Option<MemberHash>,
    ) -> Result<UploadReceipt, BackupError> {
        let (header, origin) = (
            IncrementHeader { cluster: self.deps.settings.cluster_id.0, member_hash },
            self.deps.origin(self.listing.branch, run.end.tail),
        );
        self.write(target, &tip.id, |writer| writer.increment((base, tip), (header, &origin), run))
    }

    /// Records that a backup is about to be written.
    fn begin(&mut self, tip: &BackupRef) -> Result<(), BackupError> {
        self.state.set_branch(self.listing.branch)?;
        Ok(self.state.begin(tip, self.clocks.retention.time_ms)?)
    }

    /// Records that a backup is complete.
    fn finish(
        &mut self,
        tip: BackupRef,
        kind: BackupKind,
        revision: Revision,
        receipt: UploadReceipt,
    ) -> Result<TakenBackup, BackupError> {
        self.state.finish(tip.clone(), kind == BackupKind::Full)?;
        Ok(TakenBackup { id: tip.id, kind, revision: revision.0, bytes: receipt.bytes, location: receipt.location })
    }

    pub(super) fn write<A>(
        &mut self,
        target: &mut dyn Target,
        id: &str,
        write: impl FnOnce(&mut BackupWriter<'_>) -> Result<A, BackupError>,
    ) -> Result<A, BackupError> {
        let running = self.deps.handle.work.begin(Kind::Increment);
        let uploaded = Uploaded::by(&self.deps, target, &running.steps, write);
        self.record_upload(id, uploaded)
    }

    fn record_upload<A>(&mut self, id: &str, uploaded: Uploaded<A>) -> Result<A, BackupError> {
        let Uploaded { outcome, record: UploadRecord { has_begun, key, sha256, written } } = uploaded;
        if has_begun && outcome.as_ref().is_err_and(|failure| failure.is_permanent) {
            self.state.mark_invalid(id).ok();
        }
        if !has_begun {
            // A backup with this id is another member's. If this can't be recorded, the next listing checks again.
            self.state.forget_unfinished(id).ok();
        }
        if let Some(sha256) = sha256 {
            self.state.note_read_back(id, ReadBack::Written(kuorum_base::hex(&sha256)));
        }
        if let Some(written) = written {
            self.verifier.file_keys.extend(key.map(|key| (id.to_owned(), key)));
            // A listing during the upload may have shown it.
            self.listing.objects.retain(|object| object.meta.id != written.meta.id);
            self.listing.objects.push(written);
            self.refresh_backups();
        }
        outcome
    }
}
