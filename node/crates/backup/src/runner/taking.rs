//! Takes a full backup or an increment, and records it in the backup state and the cached listing.

use std::sync::Arc;

use kuorum_base::copy::pace::Steps;
use kuorum_base::copy::{CopyKind, RunningCopy};
use kuorum_base::{info, warn};
use kuorum_policy::backup_id::{BackupId, BackupKind};
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Index;

use super::BackupRunner;
use super::bootstrap::FlagsInBackups;
use crate::TakenBackup;
use crate::context::Context;
use crate::decision::upload::Kind;
use crate::history::names::MemberNames;
use crate::history::origin::BackupOrigin;
use crate::increment::{IncrementHeader, MemberHash};
use crate::spool::SpoolRun;
use crate::state::{BackupRef, ReadBack};
use crate::status::Consent;
use crate::target::{Target, UploadReceipt};
use crate::writer::snapshot::Snapshot;
use crate::writer::{BackupError, BackupWriter, UploadRecord};

/// A snapshot for a full backup, with its time and the HashKV to verify the backup against.
struct DatedSnapshot {
    snapshot: Box<dyn Snapshot>,
    taken_ms: u64,
    member_hash: Option<MemberHash>,
}

impl DatedSnapshot {
    fn read(deps: &Context) -> Result<Self, BackupError> {
        let copy = RunningCopy::begin(CopyKind::FullBackup, 0);
        copy.begin_scan(deps.env.store_bytes());

        // A restore to a time relies on this date, so the snapshot must follow it at once.
        let taken_ms = deps.unix_ms();
        let snapshot = deps.env.snapshot()?;
        Ok(Self { member_hash: snapshot.hash(), snapshot, taken_ms })
    }
}

/// The outcome of an upload, and what is known about the upload even if it failed.
struct Uploaded<A> {
    outcome: Result<A, BackupError>,
    record: UploadRecord,
}

impl<A> Uploaded<A> {
    /// Runs `write` with a writer for the target. Each chunk counts as one of `steps`, and the upload ends early if the
    /// member stops.
    fn run(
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

        let outcome = write(&mut writer);
        Self { outcome, record: writer.record }
    }
}

fn warn_of_failed_last_increment(failure: &BackupError) {
    warn!(
        "the last incremental backup before a full backup failed, so some revisions before that full backup may not be \
         restorable",
        reason = failure.to_string()
    );
}

impl BackupRunner {
    /// Takes a backup, and publishes it. That is an increment if `kind` asks for one and one is possible, and a full
    /// backup otherwise.
    pub(super) fn take(&mut self, target: &mut dyn Target, kind: Kind) -> Result<TakenBackup, BackupError> {
        self.deps.handle.health.lock().record_attempt();
        // On a busy machine the collect thread may not have run since the last backup.
        self.deps.env.collect();
        let wanted_revision = self.revision();
        let needs_new_chain = self.chain_end().is_some();
        if self.lacks_recipients() {
            warn!("this backup is not encrypted, but others in its target are; give every member --backup-recipients");
        }

        let mut increment = None;
        if kind == Kind::Increment
            && !needs_new_chain
            && let Some(base) = self.increment_base()
        {
            increment = Some(self.take_hashed_increment(target, &base)?);
        }
        let taken = match increment {
            // An increment stops short of the wanted revision if a gap has arisen in the spool meanwhile.
            Some(increment) if increment.revision >= wanted_revision.0 => increment,
            Some(_) | None => {
                self.interim.full_after = Some(self.deps.env.raft().applied);
                let full = self.take_full(target);
                self.interim.full_after = None;
                let full = full?;
                self.own_bootstrap.flags = FlagsInBackups::Recorded;
                full
            }
        };

        if needs_new_chain {
            self.pace.new_chain_at_ms = self.now_ms().saturating_add(self.deps.settings.schedule.increment_interval_ms);
        }
        self.publish_taken(target, &taken)?;
        Ok(taken)
    }

    /// Takes an increment on top of `base`. If a verification is due, first hashes the store to compare it with.
    fn take_hashed_increment(&mut self, target: &mut dyn Target, base: &BackupRef) -> Result<TakenBackup, BackupError> {
        let running = self.deps.handle.work.begin(Kind::Increment);
        let member_hash = self.verifier.hash_if_due(&self.deps, &running.steps);

        let outcome = self.take_increment(target, base, member_hash);
        if let Err(BackupError::Spool(_)) = outcome {
            // Without the spool, the next backup is a full one.
            self.deps.spool.lock().clear().ok();
        }
        let taken = outcome?;

        self.verifier.await_verification(&taken.id, member_hash);
        Ok(taken)
    }

    /// Logs a new backup, and updates all that depends on it: the health, the catalog, the tail, gaps and the spool.
    pub(super) fn publish_taken(&mut self, target: &mut dyn Target, taken: &TakenBackup) -> Result<(), BackupError> {
        let kind = taken.kind.as_str();
        info!("backed up", kind = kind, revision = taken.revision, bytes = taken.bytes, path = taken.location.as_str());
        self.deps.handle.health.lock().record_success(self.deps.unix_ms());
        self.own_bootstrap.is_overshadowed = false;

        self.record_matching_recipients()?;
        self.update_catalog(Consent::default())?;
        self.publish_tail();
        self.check_gaps(target)?;
        self.release_spool()
    }

    /// Returns the newest backup, if an increment can build on it: its chain is not corrupt, and the spool has the
    /// entries that follow it, up to the present or a gap. All members have the same Raft log, so each can build on
    /// another's backup.
    pub(super) fn increment_base(&self) -> Option<BackupRef> {
        if self.needs_full() {
            return None;
        }
        let newest = self.listing.newest.as_ref()?;

        let has_next_entries = self.deps.spool.lock().end_after(Index::new(newest.index)).is_some();
        if !has_next_entries {
            return None;
        }
        Some(BackupRef { id: newest.id.clone(), raft_index: newest.index })
    }

    /// Takes a full backup. The previous chain first gets a last increment, so that no restore point between the two is
    /// missing, even if this member fails during the full backup.
    fn take_full(&mut self, target: &mut dyn Target) -> Result<TakenBackup, BackupError> {
        let mut previous_end = self.increment_base();
        if let Some(base) = &previous_end {
            let has_gap = !self.deps.spool.lock().has_all_after(Index::new(base.raft_index));
            if has_gap {
                self.end_chain_at_gap(target, base)?;
                previous_end = None;
            }
        }

        let deps = Arc::clone(&self.deps);
        let running = deps.handle.work.begin(Kind::Full);
        let DatedSnapshot { snapshot, taken_ms, member_hash } =
            self.beside_increments(&running.steps, || DatedSnapshot::read(&deps))?;
        let revision = snapshot.revision();
        let index = snapshot.index();
        if let Some(previous_end) = &previous_end {
            self.end_chain_at_snapshot(target, previous_end, index, member_hash);
        }

        let id = BackupId { taken_ms, revision, kind: BackupKind::Full };
        let backup = BackupRef { id: id.to_string(), raft_index: index.get() };
        let checksum = self.deps.checksum_at(index);
        let origin = BackupOrigin {
            bootstrap: self.own_bootstrap.bootstrap,
            parent: self.own_bootstrap.parent,
            ..self.deps.origin(self.listing.branch, checksum)
        };

        // An interim increment lists the target, and must not mistake the running backup for an interrupted one.
        self.record_begun(&backup)?;
        self.state.set_running(Some(&backup.id));
        let uploaded = self.beside_increments(&running.steps, || {
            Uploaded::run(&deps, target, &running.steps, |writer| writer.full(&backup, &origin, snapshot))
        });
        self.state.set_running(None);
        let receipt = self.record_upload(&backup.id, uploaded)?;

        // Only the newest chain is verified, so the keys of older backups are no longer needed.
        self.verifier.file_keys.retain(|id, _| *id == backup.id);
        self.verifier.await_verification(&backup.id, member_hash);
        let taken = self.record_finished(backup, BackupKind::Full, revision, receipt)?;
        self.share_findings(target);
        Ok(taken)
    }

    /// Gives the previous chain a last increment, which reaches the snapshot of a new full backup. `previous_end` was
    /// the chain's end before the snapshot was read. A failure is only logged.
    fn end_chain_at_snapshot(
        &mut self,
        target: &mut dyn Target,
        previous_end: &BackupRef,
        snapshot_index: Index,
        member_hash: Option<MemberHash>,
    ) {
        let Some(base) = self.increment_base() else { return };

        // An interim increment may have reached the snapshot meanwhile.
        let is_past_snapshot = base.raft_index > snapshot_index.get();
        let is_newly_at_snapshot = base.raft_index == snapshot_index.get() && base != *previous_end;
        if is_past_snapshot || is_newly_at_snapshot {
            return;
        }

        match self.take_increment(target, &base, member_hash) {
            // This increment stays the newest backup if the full backup fails.
            Ok(last) => self.verifier.await_verification(&last.id, member_hash),
            Err(failure) => warn_of_failed_last_increment(&failure),
        }
    }

    /// Backs up the entries between `base` and a gap in the spool. The spool then releases them, since its disk may be
    /// full.
    fn end_chain_at_gap(&mut self, target: &mut dyn Target, base: &BackupRef) -> Result<(), BackupError> {
        let run = self.deps.spool.lock().run_after(Index::new(base.raft_index));
        let Some(run) = run else { return Ok(()) };
        let has_changes = run.end.changed.get() > base.raft_index;
        if !has_changes {
            return Ok(());
        }

        match self.take_run(target, base, &run, 0, None) {
            Ok(_) => {}
            Err(failure @ BackupError::Spool(_)) => {
                warn_of_failed_last_increment(&failure);
                return Ok(());
            }
            Err(failure) => return Err(failure),
        }

        let end = run.end.through;
        let backed_up = self.state.last_taken().map(|taken| taken.raft_index);
        assert_eq!(backed_up, Some(end.get()), "the spool may release only the entries that were just backed up");
        Ok(self.deps.spool.lock().release(end, end)?)
    }

    /// Takes an increment with the spooled entries after `base`, up to the present or a gap. A restore compares its
    /// result with `member_hash`.
    pub(super) fn take_increment(
        &mut self,
        target: &mut dyn Target,
        base: &BackupRef,
        member_hash: Option<MemberHash>,
    ) -> Result<TakenBackup, BackupError> {
        let started_ms = self.deps.unix_ms();
        let is_current = self.deps.env.read_index().is_ok();
        // This revision covers every write acknowledged before the request, and the revision that was hashed.
        self.deps.env.await_collected(self.revision());

        let base_index = Index::new(base.raft_index);
        let mut spool = self.deps.spool.lock();
        let run = spool.run_after(base_index);
        let has_all = spool.has_all_after(base_index);
        drop(spool);
        let Some(run) = run else {
            return Err(BackupError::new(
                "this member does not have all changes since the last backup: the next backup will be a full one",
            ));
        };

        // With all committed entries, the increment is valid up to its start, even without recent writes.
        let valid_until_ms = if is_current && has_all { started_ms } else { 0 };
        self.take_run(target, base, &run, valid_until_ms, member_hash)
    }

    /// Takes an increment that holds the entries of `run`. No later entry was committed up to the Unix time
    /// `valid_until_ms`, which is 0 if no such time is known.
    fn take_run(
        &mut self,
        target: &mut dyn Target,
        base: &BackupRef,
        run: &SpoolRun,
        valid_until_ms: u64,
        member_hash: Option<MemberHash>,
    ) -> Result<TakenBackup, BackupError> {
        let backup = self.name_increment(base, run, valid_until_ms);
        self.record_begun(&backup)?;
        let receipt = self.write_increment(target, base, &backup, run, member_hash)?;
        let taken = self.record_finished(backup, BackupKind::Increment, run.end.revision, receipt)?;

        self.share_findings(target);
        Ok(taken)
    }

    /// Returns the id and the last Raft index for an increment of `run`. The id carries the time of the last entry, or
    /// `valid_until_ms` if that is later.
    pub(super) fn name_increment(&self, base: &BackupRef, run: &SpoolRun, valid_until_ms: u64) -> BackupRef {
        let last_entry_ms = run.end.at_ms.min(self.deps.unix_ms());
        // An id sorts after that of its base, whatever the clock says.
        let after_base_ms = BackupId::parse(&base.id).map_or(0, |base| base.taken_ms + 1);
        let taken_ms = last_entry_ms.max(valid_until_ms).max(after_base_ms);

        let id = BackupId { taken_ms, revision: run.end.revision, kind: BackupKind::Increment };
        BackupRef { id: id.to_string(), raft_index: run.end.through.get() }
    }

    /// Uploads `backup`, an increment on top of `base` that holds the entries of `run`.
    pub(super) fn write_increment(
        &mut self,
        target: &mut dyn Target,
        base: &BackupRef,
        backup: &BackupRef,
        run: &SpoolRun,
        member_hash: Option<MemberHash>,
    ) -> Result<UploadReceipt, BackupError> {
        let header = IncrementHeader { cluster: self.deps.settings.cluster_id.0, member_hash };
        let origin = self.deps.origin(self.listing.branch, run.end.last_checksum);
        self.upload(target, &backup.id, |writer| writer.increment((base, backup), (header, &origin), run))
    }

    /// Records that a backup is about to be written.
    fn record_begun(&mut self, backup: &BackupRef) -> Result<(), BackupError> {
        if self.has_history_changed() && self.deps.history().is_some_and(|record| record.id != self.listing.branch) {
            return Err(BackupError::new("the cluster has just got a new history ID: the next backup will have it"));
        }
        self.state.set_branch(self.listing.branch)?;
        Ok(self.state.begin(backup, self.clocks.retention.time_ms)?)
    }

    /// Records that a backup is complete, and returns its description.
    fn record_finished(
        &mut self,
        backup: BackupRef,
        kind: BackupKind,
        revision: Revision,
        receipt: UploadReceipt,
    ) -> Result<TakenBackup, BackupError> {
        self.state.finish(backup.clone(), kind == BackupKind::Full)?;
        Ok(TakenBackup { id: backup.id, kind, revision: revision.0, bytes: receipt.bytes, location: receipt.location })
    }

    /// Runs `write` on this thread, and records the upload. `id` is the id of the increment, or empty for a marker.
    pub(super) fn upload<A>(
        &mut self,
        target: &mut dyn Target,
        id: &str,
        write: impl FnOnce(&mut BackupWriter<'_>) -> Result<A, BackupError>,
    ) -> Result<A, BackupError> {
        let running = self.deps.handle.work.begin(Kind::Increment);
        let uploaded = Uploaded::run(&self.deps, target, &running.steps, write);
        self.record_upload(id, uploaded)
    }

    /// Records what is known about an upload in the backup state and the cached listing. Returns the upload's outcome.
    fn record_upload<A>(&mut self, id: &str, uploaded: Uploaded<A>) -> Result<A, BackupError> {
        let Uploaded { outcome, record } = uploaded;
        if !record.has_begun {
            // A backup with this id is another member's. If this can't be recorded, the next listing checks again.
            self.state.forget_unfinished(id).ok();
        } else if outcome.as_ref().is_err_and(BackupError::is_permanent) {
            // The target refused the backup, but may list it all the same.
            self.state.mark_invalid(id).ok();
        }

        if let Some(sha256) = record.sha256 {
            self.state.note_read_back(id, ReadBack::Written(kuorum_base::hex(&sha256)));
        }

        if let Some(written) = record.written {
            if let Some(key) = record.key {
                self.verifier.file_keys.insert(id.to_owned(), key);
            }
            // A listing during the upload may already have shown the object.
            self.listing.objects.retain(|object| object.meta.id != written.meta.id);
            self.listing.objects.push(written);
            self.refresh_backups();
        }
        outcome
    }
}
