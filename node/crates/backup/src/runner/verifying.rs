//! Checks the newest chain when that is [due](crate::decision::checking), and records the result.
//!
//! There are two checks. To verify a chain is to restore it, and to compare it with this member's store. To
//! [read](super::rereading) a chain is to download it, and to check its checksums. A new backup is verified. The chain
//! is read if it is verified already, if the verification fails, or if this process does not have the keys. So a failed
//! restore alone never ends a chain.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use kuorum_base::copy::pace::Steps;
use kuorum_base::copy::{CopyKind, RunningCopy};
use kuorum_base::{info, metrics, warn};
use kuorum_snapshot::encryption::FileKey;
use kuorum_snapshot::fault::{Fault, FaultKind};
use kuorum_state::policy::backup::{CLOCK_SKEW_MS_MAX, ExistingBackup, chain, chain_from};
use serde_json::json;

use super::BackupRunner;
use super::rereading::Finding;
use crate::context::Context;
use crate::decision::checking::{self, ALLOWANCE_BYTES, Cause, DAILY_MS, Extent, Failure, LastRead, Situation};
use crate::environment::ChainToVerify;
use crate::history::listing::{newest_chain, total_bytes};
use crate::increment::MemberHash;
use crate::marker::{Marker, MarkerKind};
use crate::selection::ChosenTarget;
use crate::state::ReadBack;
use crate::target::Target;
use crate::verification::{VerifyOutput, is_equal};

#[derive(Default)]
pub(super) struct Verifier {
    /// The end of the pause after a check, which limits the share of time that checks take.
    paused_until_ms: u64,
    /// A backup that awaits verification, and this member's hash to compare it with.
    unverified: Option<(String, MemberHash)>,
    /// The file keys of the current chain, by backup id. They are never written to disk.
    pub(super) file_keys: BTreeMap<String, FileKey>,
    chain: NewestChain,
    /// Why the last check failed. `None` if it passed.
    pub(super) failure: Option<Failure>,
    failure_text: String,
    /// The object whose download failed. A retry begins with it, and so downloads little in vain.
    unread: Option<String>,
    /// The part of the daily allowance for downloads that is spent, and the time at which that day began.
    spent_bytes: u64,
    spent_since_ms: u64,
}

/// The results of the checks of the newest chain.
#[derive(Default)]
struct NewestChain {
    /// The id of the chain's full backup.
    full: Option<String>,
    bytes: u64,
    /// The newest marker which says that the chain was intact.
    marker: Option<Marker>,
    /// This process's last read of the chain. Markers are not enough: the target may refuse them, and the wall clock
    /// may be wrong.
    own_read: Option<OwnRead>,
    /// The Unix time at which this process last found the chain intact.
    intact_ms: Option<u64>,
}

struct OwnRead {
    /// The monotonic time.
    at_ms: u64,
    last_id: String,
}

/// A test restore that has matched this member's store.
struct Verified {
    restored: VerifyOutput,
    took_ms: u64,
}

/// The reason why a check has not found the chain intact.
enum CheckError {
    Corrupt(Vec<Finding>),
    Failed(FailedCheck),
}

/// A check that failed without proving that a backup is corrupt.
struct FailedCheck {
    cause: Cause,
    /// The reason, for people.
    text: String,
}

impl From<Fault> for FailedCheck {
    /// Classifies the fault of a test restore.
    fn from(fault: Fault) -> Self {
        let cause = match fault.kind {
            FaultKind::Corrupt => Cause::Mismatch,
            FaultKind::KeyMissing | FaultKind::CouldNotCheck => Cause::Restore,
        };
        Self { cause, text: fault.to_string() }
    }
}

impl NewestChain {
    /// Returns how much of this chain was covered by a read that ended with backup `last_id`. The chain now ends with
    /// `newest_id`.
    fn extent_of_read(&self, last_id: &str, newest_id: &str) -> Extent {
        if last_id == newest_id {
            Extent::All
        } else if self.full.as_deref() == Some(last_id) {
            Extent::FullBackup
        } else {
            Extent::SomeIncrements
        }
    }
}

impl Verifier {
    /// Returns the store's current HashKV, for the verification of the next increment. `None` while verifications
    /// pause, or if a compaction prevents the hash.
    pub(super) fn hash_if_due(&self, deps: &Context, steps: &Steps) -> Option<MemberHash> {
        if deps.now_ms() < self.paused_until_ms {
            return None;
        }

        let copy = RunningCopy::begin(CopyKind::Increment, 0);
        copy.begin_scan(deps.env.store_bytes());
        deps.env.hash(steps)
    }

    /// Returns true if the last test restore differed from this member's store.
    pub(super) fn suspects_corruption(&self) -> bool {
        self.failure.is_some_and(|failure| failure.cause == Cause::Mismatch)
    }

    /// Remembers the hash that the verification of this new backup compares with. Forgets any earlier hash.
    pub(super) fn await_verification(&mut self, id: &str, member_hash: Option<MemberHash>) {
        self.unverified = member_hash.map(|member_hash| (id.to_owned(), member_hash));
    }

    /// Returns the hash that was taken together with this backup, if there is one.
    fn hash_for(&self, id: &str) -> Option<MemberHash> {
        match &self.unverified {
            Some((unverified_id, hash)) if unverified_id == id => Some(*hash),
            Some(_) | None => None,
        }
    }
}

impl BackupRunner {
    /// Updates and publishes what is known about the checks of the newest chain. Call it when the backups have changed.
    pub(super) fn follow_chain(&mut self) {
        let chain = newest_chain(&self.listing.backups);
        let full = chain.first().map(|full| full.id.clone());
        let bytes = total_bytes(chain.iter().copied());

        // A marker from the future would put off the daily read.
        let latest_ms = self.deps.unix_ms().saturating_add(CLOCK_SKEW_MS_MAX);
        let dated = self.pass_markers(chain).filter(|marker| marker.id.at_ms <= latest_ms);
        let marker = dated.max_by_key(|marker| marker.id.at_ms).cloned();

        let verifier = &mut self.verifier;
        if full != verifier.chain.full {
            verifier.chain = NewestChain { full, ..NewestChain::default() };
            verifier.unread = None;
            // A failed download concerns the target, so it outlasts the chain.
            verifier.failure.take_if(|failure| failure.cause != Cause::Download);
        }
        if marker.is_some() && marker != verifier.chain.marker {
            // Another member has done what this one could not.
            verifier.failure = None;
        }
        verifier.chain.bytes = bytes;
        verifier.chain.marker = marker;
        self.publish_checks();
        let last_verified = self.last_verified().cloned();
        self.deps.handle.update(|status| status.last_verified = last_verified);
    }

    /// Returns the newest verified backup whose chain is complete, for `kuorum status`. `None` if there is none, or if
    /// its chain was replaced and has not been checked for a day. Nobody reads a replaced chain again.
    fn last_verified(&self) -> Option<&ExistingBackup> {
        let backups = &self.listing.backups;
        let mut verified: Vec<&ExistingBackup> = backups.iter().filter(|backup| backup.is_verified).collect();
        verified.sort_by_key(|backup| backup.order());
        let verified_chain = verified.into_iter().rev().find_map(|backup| chain(backups, &backup.id))?;

        let full = verified_chain[0];
        let is_newest_chain = self.verifier.chain.full.as_ref() == Some(&full.id);
        if !is_newest_chain {
            let mut markers = self.pass_markers(chain_from(backups, full));
            let is_recently_checked = markers.any(|marker| marker.id.at_ms.abs_diff(self.deps.unix_ms()) < DAILY_MS);
            if !is_recently_checked {
                return None;
            }
        }
        verified_chain.last().copied()
    }

    /// Checks the newest chain if that is due, and records the result. Fails only if the backup state can't be written.
    pub(super) fn check_if_due(&mut self, chosen: &mut ChosenTarget) -> io::Result<()> {
        let started_ms = self.now_ms();
        if started_ms - self.verifier.spent_since_ms >= DAILY_MS {
            self.verifier.spent_since_ms = started_ms;
            self.verifier.spent_bytes = 0;
        }
        let Some(situation) = self.check_situation(chosen).filter(Situation::is_due) else { return Ok(()) };
        self.verifier.spent_bytes = self.verifier.spent_bytes.saturating_add(self.verifier.chain.bytes);

        let chain: Vec<ExistingBackup> = newest_chain(&self.listing.backups).into_iter().cloned().collect();
        let outcome = self.check(chosen, &chain, &situation);

        let now_ms = self.now_ms();
        // The daily read is rare anyway, and must not delay the verification of the next full backup.
        if self.verifier.unread.is_none() && !situation.is_daily_read_due() {
            self.verifier.paused_until_ms = now_ms + checking::pause_ms(now_ms - started_ms);
        }

        self.verifier.failure = None;
        let mut corrupt = Vec::new();
        match outcome {
            // Logging waits for the log's output. That wait is no part of the check, and must not lengthen the pause.
            Ok(Some(Verified { restored, took_ms })) => {
                info!("verified backup", id = restored.id, revision = restored.revision, "took-ms" = took_ms);
            }
            Ok(None) => {}
            Err(CheckError::Corrupt(findings)) => corrupt = findings,
            Err(CheckError::Failed(FailedCheck { cause, text })) => {
                let failure = Failure::after(situation.failure, cause, now_ms);
                if failure.proves_corruption() {
                    corrupt.push(blame_first_unverified(&chain, text));
                } else {
                    self.record_failure(&chain, failure, text);
                }
            }
        }

        self.publish_checks();
        for Finding { id, fault } in corrupt {
            self.record_corrupt(&mut *chosen.target, &id, &fault.to_string())?;
        }
        Ok(())
    }

    /// Gathers the facts that decide whether a check is due. `None` if there is no chain, or it has ended already.
    fn check_situation(&self, chosen: &ChosenTarget) -> Option<Situation> {
        let newest = self.listing.newest.as_ref()?;
        if self.needs_full() {
            return None;
        }
        let verifier = &self.verifier;
        let now_ms = self.now_ms();
        let last_read = self.last_read(&newest.id, now_ms);

        // The member that took the newest backup has the first turn. The others follow in the order of their ids.
        let members = self.deps.env.members();
        let lower_ids = members.iter().filter(|member| member.id < self.deps.settings.member_id).count() as u64;
        let turn = if self.owns_newest() { 0 } else { lower_ids + 1 };

        Some(Situation {
            now_ms,
            turn,
            is_directory: chosen.dir.is_some(),
            full_interval_ms: self.deps.settings.schedule.full_interval_ms,
            full_age_ms: self.clocks.ages(now_ms).full_ms,
            fits_allowance: verifier.spent_bytes.saturating_add(verifier.chain.bytes) <= ALLOWANCE_BYTES,
            last_read,
            can_compare: verifier.hash_for(&newest.id).is_some() || !self.has_changes(),
            paused_until_ms: verifier.paused_until_ms,
            failure: verifier.failure,
        })
    }

    /// Returns the lowest age and the greatest extent of two reads of the newest chain: this process's own, and the one
    /// that a marker records. `None` if there is neither.
    fn last_read(&self, newest_id: &str, now_ms: u64) -> Option<LastRead> {
        let chain = &self.verifier.chain;
        let mut reads = Vec::new();
        if let Some(own) = &chain.own_read {
            reads.push(LastRead { age_ms: now_ms - own.at_ms, extent: chain.extent_of_read(&own.last_id, newest_id) });
        }
        if let Some(marker) = &chain.marker {
            let age_ms = self.deps.unix_ms().saturating_sub(marker.id.at_ms);
            reads.push(LastRead { age_ms, extent: chain.extent_of_read(&marker.base, newest_id) });
        }

        let age_ms = reads.iter().map(|read| read.age_ms).min()?;
        let extent = reads.iter().map(|read| read.extent).max()?;
        Some(LastRead { age_ms, extent })
    }

    /// Checks the tail and the chain. The chain is verified if that is needed and possible, and read otherwise.
    /// Returns `None` if it was only read.
    fn check(
        &mut self,
        chosen: &mut ChosenTarget,
        chain: &[ExistingBackup],
        situation: &Situation,
    ) -> Result<Option<Verified>, CheckError> {
        if let Some(id) = self.verifier.unread.take() {
            // If the download that failed last time fails again, nothing else is downloaded in vain.
            let finding = self.reread(&mut *chosen.target, &[id]).pop();
            if let Some(finding) = finding
                && finding.fault.kind == FaultKind::CouldNotCheck
            {
                return Err(self.record_failed_download(finding));
            }
        }
        self.check_tail(&mut *chosen.target, chain);

        let is_unverified = chain.last().is_some_and(|last| !last.is_verified);
        let keys = if is_unverified && situation.can_compare { self.keys_of(chain) } else { None };
        let Some(keys) = keys else {
            self.read_chain(&mut *chosen.target, chain)?;
            self.record_intact(&mut *chosen.target, chain);
            return Ok(None);
        };
        let failed = match self.verify(chosen, chain, &keys) {
            Ok(verified) => return Ok(verified),
            Err(failed) => failed,
        };

        // Corrupt bytes can make a restore fail in any way, so the checksums are read too. A retry that fails in the
        // same way need not read them again.
        let is_retry = situation.failure.is_some_and(|failure| failure.cause == failed.cause);
        let is_mismatch = failed.cause == Cause::Mismatch;
        if !is_retry || is_mismatch || situation.is_daily_read_due() {
            self.read_chain(&mut *chosen.target, chain)?;
            if !is_mismatch {
                self.record_intact(&mut *chosen.target, chain);
            }
        }
        Err(CheckError::Failed(failed))
    }

    /// Reads the objects that a restore needs after the chain. If one is not found intact, an increment will replace
    /// them all.
    fn check_tail(&mut self, target: &mut dyn Target, chain: &[ExistingBackup]) {
        let findings = self.reread(target, &self.rest_of_route(chain));
        if let Some(finding) = findings.into_iter().max_by_key(|finding| finding.fault.kind) {
            self.distrust_tail(finding);
        }
    }

    /// Restores a chain, compares it with this member's store, and writes a marker. If a compaction prevents the
    /// comparison, the chain counts only as read, and the result is `None`. `keys` has the file keys of the chain, one
    /// per line.
    fn verify(
        &mut self,
        chosen: &mut ChosenTarget,
        chain: &[ExistingBackup],
        keys: &str,
    ) -> Result<Option<Verified>, FailedCheck> {
        let deps = Arc::clone(&self.deps);
        if let Some(needed_bytes) = deps.env.lacks_space(chosen, total_bytes(chain)) {
            let needed_mib = needed_bytes.div_ceil(1 << 20);
            let text = format!("there is not enough free disk space for a test restore, which needs {needed_mib} MiB");
            return Err(FailedCheck { cause: Cause::NoSpace, text });
        }

        let started_ms = self.now_ms();
        let known_hash = self.verifier.hash_for(&last_of(chain).id);
        let objects: Vec<_> = chain.iter().filter_map(|backup| self.listing.object(&backup.id)).cloned().collect();
        let steps = Steps::default();
        let (restored, is_proven) = self.beside_increments(&steps, || -> Result<(VerifyOutput, bool), Fault> {
            let copy = RunningCopy::begin(CopyKind::Verification, 0);
            copy.begin_scan(deps.env.store_bytes());

            let expected = known_hash.or_else(|| deps.env.hash(&steps));
            let restored = deps.env.restore(chosen, ChainToVerify { backups: chain, objects: &objects, keys })?;
            let is_proven = is_equal(&restored, expected)?;
            Ok((restored, is_proven))
        })?;
        let took_ms = self.now_ms() - started_ms;

        self.record_read(chain);
        if !is_proven {
            self.record_intact(&mut *chosen.target, chain);
            return Ok(None);
        }

        let VerifyOutput { revision, compacted, hash, .. } = restored;
        let content = json!({ "revision": revision, "compactRevision": compacted, "hash": hash });
        if let Err(failure) = self.mark_chain(&mut *chosen.target, chain, MarkerKind::Verified, content) {
            let text = format!("the test restore passed, but its result can't be written to the target: {failure}");
            return Err(FailedCheck { cause: Cause::Restore, text });
        }
        Ok(Some(Verified { restored, took_ms }))
    }

    /// Downloads each backup of a chain, and checks its SHA-256. Corruption is reported before a failed download, and a
    /// failed download before a backup that has no known hash.
    fn read_chain(&mut self, target: &mut dyn Target, chain: &[ExistingBackup]) -> Result<(), CheckError> {
        let ids: Vec<String> = chain.iter().map(|backup| backup.id.clone()).collect();
        let mut findings = self.reread(target, &ids);

        let corrupt: Vec<Finding> =
            findings.extract_if(.., |finding| finding.fault.kind == FaultKind::Corrupt).collect();
        if !corrupt.is_empty() {
            return Err(CheckError::Corrupt(corrupt));
        }
        // A failed download ends the reading, so it can only be the last finding.
        if let Some(finding) = findings.pop_if(|finding| finding.fault.kind == FaultKind::CouldNotCheck) {
            return Err(self.record_failed_download(finding));
        }

        self.record_read(chain);
        if let Some(Finding { id, fault }) = findings.pop() {
            let text = fault.in_backup(&id).to_string();
            return Err(CheckError::Failed(FailedCheck { cause: Cause::KeyMissing, text }));
        }
        Ok(())
    }

    /// Remembers the object whose download failed, for the retry. Returns the error of the check.
    fn record_failed_download(&mut self, Finding { id, fault }: Finding) -> CheckError {
        let text = format!("backup {id}: its download failed: {fault}");
        self.verifier.unread = Some(id);
        // The target may have lost the object.
        self.listing.repeat_soon();
        CheckError::Failed(FailedCheck { cause: Cause::Download, text })
    }

    /// Returns the file keys of a chain, one per line. `None` if a backup is no longer listed, or another process has
    /// encrypted it.
    fn keys_of(&self, chain: &[ExistingBackup]) -> Option<String> {
        let mut keys = String::new();
        for backup in chain {
            if self.listing.object(&backup.id)?.is_encrypted() {
                keys += &format!("{}\n", self.verifier.file_keys.get(&backup.id)?);
            }
        }
        Some(keys)
    }

    /// Returns true if a chain is still the newest. Another member may have begun a chain during the check.
    fn is_newest(&self, chain: &[ExistingBackup]) -> bool {
        self.verifier.chain.full.as_ref() == Some(&chain[0].id)
    }

    /// Records that this process has just read the whole chain, unless a newer chain has begun meanwhile.
    fn record_read(&mut self, chain: &[ExistingBackup]) {
        if self.is_newest(chain) {
            let last_id = last_of(chain).id.clone();
            self.verifier.chain.own_read = Some(OwnRead { at_ms: self.now_ms(), last_id });
        }
    }

    /// Records that the checksums of a chain are right, in this process and by a marker in the target.
    fn record_intact(&mut self, target: &mut dyn Target, chain: &[ExistingBackup]) {
        let id = last_of(chain).id.as_str();
        info!("read the newest backups, and found them intact", id = id, count = chain.len());
        if self.is_newest(chain) {
            self.verifier.chain.intact_ms = Some(self.deps.unix_ms());
        }

        // A full backup that is noted as sound spares retention a download. That note replaces the backup's hash in
        // the state, so the hash must reach the target first.
        self.share_findings(target);
        if self.listing.object(&chain[0].id).is_some() {
            self.state.note_read_back(&chain[0].id, ReadBack::Sound);
        }

        if let Err(failure) = self.mark_chain(target, chain, MarkerKind::Read, json!({})) {
            warn!(
                "the result of a backup's check can't be written to the target",
                id = id,
                error = failure.to_string()
            );
        }
    }

    /// Logs and remembers a failed check that does not prove corruption.
    fn record_failure(&mut self, chain: &[ExistingBackup], failure: Failure, text: String) {
        if !matches!(failure.cause, Cause::NoSpace | Cause::KeyMissing) {
            metrics::get().backups().failures.increment(1);
        }
        warn!(
            "a backup is not verified, because its check failed: backups continue, and the check will be retried",
            id = last_of(chain).id.as_str(),
            reason = text.as_str()
        );

        if self.is_newest(chain) {
            self.verifier.failure = Some(failure);
            self.verifier.failure_text = text;
        }
    }

    /// Publishes when the newest chain was last found intact, and why its last check failed.
    fn publish_checks(&self) {
        let Verifier { chain, failure, failure_text, .. } = &self.verifier;
        let marked_ms = chain.marker.as_ref().map(|marker| marker.id.at_ms);
        let is_corrupt = self.corruption.first.is_some();
        let read_ms = if is_corrupt { None } else { chain.intact_ms.max(marked_ms) };
        let check_failure = if failure.is_some() { Some(failure_text.clone()) } else { None };

        self.deps.handle.update(|status| {
            status.read_ms = read_ms;
            status.check_failure = check_failure;
            status.is_unreadable = failure.is_some_and(Failure::is_unreadable);
        });
    }
}

/// Returns the finding for a chain whose restore is proven wrong. A restore does not show where the difference began,
/// so the first backup that was never verified counts as corrupt, or else the last backup.
fn blame_first_unverified(chain: &[ExistingBackup], reason: String) -> Finding {
    let first = chain.iter().find(|backup| !backup.is_verified).unwrap_or(last_of(chain));
    Finding { id: first.id.clone(), fault: Fault::corrupt(reason) }
}

fn last_of(chain: &[ExistingBackup]) -> &ExistingBackup {
    chain.last().expect("a chain has a full backup")
}
