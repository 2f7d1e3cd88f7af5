//! Checks the newest chain when that is [due](crate::decision::checking), and records the result.
//!
//! A new backup is verified: restored, and compared with this member's store. Where that is done already, or fails, or
//! this process lacks the keys, the chain is [read](super::rereading) for its checksums. So a failed restore alone
//! never ends a chain.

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
use crate::increment::MemberHash;
use crate::marker::{Marker, MarkerKind};
use crate::restore::{newest_chain, total_bytes};
use crate::selection::ChosenTarget;
use crate::state::ReadBack;
use crate::target::Target;
use crate::verification::{VerifyOutput, is_equal};

#[derive(Default)]
pub(super) struct Verifier {
    paused_until_ms: u64,
    /// A backup that awaits verification, and this member's hash to compare it with.
    pub(super) unverified: Option<(String, MemberHash)>,
    /// The file keys of the current chain, by backup id. They are never written to disk.
    pub(super) file_keys: BTreeMap<String, FileKey>,
    chain: NewestChain,
    pub(super) failure: Option<Failure>,
    failure_text: String,
    /// The object that the target has not handed out. A retry begins with it, and so downloads little in vain.
    unread: Option<String>,
    /// The part of the allowance that is spent, and the time at which its day began.
    spent_bytes: u64,
    spent_since_ms: u64,
}

#[derive(Default)]
struct NewestChain {
    full: Option<String>,
    bytes: u64,
    /// The last marker that says that it was intact.
    marker: Option<Marker>,
    /// The target may take no marker, and the wall clock may be wrong.
    own_read: Option<OwnRead>,
    /// The Unix time at which this process last found it intact.
    intact_ms: Option<u64>,
}

struct OwnRead {
    /// The monotonic time.
    at_ms: u64,
    last_id: String,
}

/// The reason why a check has not found the chain intact.
enum CheckError {
    Corrupt(Vec<Finding>),
    Failed(Cause, String),
}

impl Verifier {
    /// The current HashKV, unless verifications pause.
    pub(super) fn hash_if_due(&self, deps: &Context, steps: &Steps) -> Option<MemberHash> {
        if deps.now_ms() < self.paused_until_ms {
            return None;
        }
        let copy = RunningCopy::begin(CopyKind::Increment, 0);
        copy.begin_scan(deps.env.store_bytes());
        deps.env.hash(steps)
    }

    pub(super) fn suspects_corruption(&self) -> bool {
        self.failure.is_some_and(|failure| failure.cause == Cause::Mismatch)
    }

    fn hash_for(&self, id: &str) -> Option<MemberHash> {
        self.unverified.as_ref().filter(|(unverified, _)| unverified == id).map(|(_, hash)| *hash)
    }
}

impl BackupRunner {
    /// Call it when the backups have changed.
    pub(super) fn follow_chain(&mut self) {
        let chain = newest_chain(&self.listing.backups);
        let full = chain.first().map(|full| full.id.clone());
        let bytes = total_bytes(chain.iter().copied());
        // A marker from the future would put off the daily read.
        let latest_ms = self.deps.unix_ms().saturating_add(CLOCK_SKEW_MS_MAX);
        let dated = self.passes_of(chain).filter(|marker| marker.id.at_ms <= latest_ms);
        let marker = dated.max_by_key(|marker| marker.id.at_ms).cloned();

        let verifier = &mut self.verifier;
        if full != verifier.chain.full {
            verifier.chain = NewestChain { full, ..NewestChain::default() };
            verifier.unread = None;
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

    /// The verified backup that `status` names. Nobody reads an earlier chain again, so its verification gets stale.
    fn last_verified(&self) -> Option<&ExistingBackup> {
        let backups = &self.listing.backups;
        let mut verified = Vec::from_iter(backups.iter().filter(|backup| backup.is_verified));
        verified.sort_by_key(|backup| backup.order());
        let mut bases = verified.into_iter().rev().find_map(|backup| chain(backups, &backup.id))?;

        let is_newest = self.verifier.chain.full.as_ref() == Some(&bases[0].id);
        let is_recent = |marker: &Marker| marker.id.at_ms.abs_diff(self.deps.unix_ms()) < DAILY_MS;
        let is_fresh = is_newest || self.passes_of(chain_from(backups, bases[0])).any(is_recent);
        bases.pop().filter(|_| is_fresh)
    }

    /// Checks the newest chain, if that is due.
    pub(super) fn check_if_due(&mut self, chosen: &mut ChosenTarget) -> io::Result<()> {
        let started_ms = self.now_ms();
        if started_ms - self.verifier.spent_since_ms >= DAILY_MS {
            self.verifier.spent_since_ms = started_ms;
            self.verifier.spent_bytes = 0;
        }
        let Some(situation) = self.checking(chosen).filter(Situation::is_due) else { return Ok(()) };
        self.verifier.spent_bytes = self.verifier.spent_bytes.saturating_add(self.verifier.chain.bytes);

        let chain = Vec::from_iter(newest_chain(&self.listing.backups).into_iter().cloned());
        let outcome = self.check(chosen, &chain, &situation);
        let now_ms = self.now_ms();
        // The daily read is rare anyway, and must not delay the verification of the next full backup.
        if self.verifier.unread.is_none() && !situation.is_daily_read_due() {
            self.verifier.paused_until_ms = now_ms + checking::pause_ms(now_ms - started_ms);
        }

        self.verifier.failure = None;
        let corrupt = match outcome {
            Ok(()) => Vec::new(),
            Err(CheckError::Corrupt(findings)) => findings,
            Err(CheckError::Failed(cause, text)) => {
                let failure = Failure::after(situation.failure, cause, now_ms);
                Vec::from_iter(self.record_failure(&chain, failure, text))
            }
        };
        self.publish_checks();
        for Finding { id, fault } in corrupt {
            self.record_corrupt(&mut *chosen.target, &id, &fault.to_string())?;
        }
        Ok(())
    }

    /// The facts for the decision. `None` if this member has nothing to check.
    fn checking(&self, chosen: &ChosenTarget) -> Option<Situation> {
        let newest = self.listing.newest.as_ref().filter(|_| !self.needs_full())?;
        let verifier = &self.verifier;
        let now_ms = self.now_ms();

        let read = |age_ms, last_id: &String| {
            let extent = match last_id {
                id if *id == newest.id => Extent::All,
                id if Some(id) == verifier.chain.full.as_ref() => Extent::FullBackup,
                _ => Extent::SomeIncrements,
            };
            LastRead { age_ms, extent }
        };
        let own = verifier.chain.own_read.as_ref().map(|own| read(now_ms - own.at_ms, &own.last_id));
        let marker = verifier.chain.marker.as_ref();
        let marked = marker.map(|marker| read(self.deps.unix_ms().saturating_sub(marker.id.at_ms), &marker.base));
        let reads = || own.iter().chain(&marked);
        let age_ms = reads().map(|read| read.age_ms).min();
        let extent = reads().map(|read| read.extent).max();

        let members = self.deps.env.members();
        let before = members.iter().filter(|member| member.id < self.deps.settings.member_id).count() as u64;
        Some(Situation {
            now_ms,
            turn: if self.owns_newest() { 0 } else { before + 1 },
            is_directory: chosen.dir.is_some(),
            full_interval_ms: self.deps.settings.schedule.full_interval_ms,
            full_age_ms: self.clocks.ages(now_ms).full_ms,
            fits_allowance: verifier.spent_bytes.saturating_add(verifier.chain.bytes) <= ALLOWANCE_BYTES,
            last_read: age_ms.zip(extent).map(|(age_ms, extent)| LastRead { age_ms, extent }),
            can_compare: verifier.hash_for(&newest.id).is_some() || !self.has_changes(),
            paused_until_ms: verifier.paused_until_ms,
            failure: verifier.failure,
        })
    }

    fn check(
        &mut self,
        chosen: &mut ChosenTarget,
        chain: &[ExistingBackup],
        situation: &Situation,
    ) -> Result<(), CheckError> {
        let unread = Vec::from_iter(self.verifier.unread.take());
        let retried = self.reread(&mut *chosen.target, &unread);
        if let Some(finding) = retried.into_iter().find(|finding| finding.fault.kind == FaultKind::CouldNotCheck) {
            return Err(self.unread(finding));
        }
        self.check_tail(&mut *chosen.target, chain);

        let is_new = chain.last().is_some_and(|last| !last.is_verified);
        let Some(keys) = self.keys_of(chain).filter(|_| is_new && situation.can_compare) else {
            self.read_chain(&mut *chosen.target, chain)?;
            self.record_intact(&mut *chosen.target, chain);
            return Ok(());
        };
        let Err((cause, text)) = self.verify(chosen, chain, &keys) else { return Ok(()) };

        // Corrupt bytes can make a restore fail in any way. Its retries need not read them again.
        let is_retry = situation.failure.is_some_and(|failure| failure.cause == cause);
        if !is_retry || cause == Cause::Mismatch || situation.is_daily_read_due() {
            self.read_chain(&mut *chosen.target, chain)?;
            if cause != Cause::Mismatch {
                self.record_intact(&mut *chosen.target, chain);
            }
        }
        Err(CheckError::Failed(cause, text))
    }

    /// Reads what a restore needs after the chain. An increment replaces all of that, so any doubt calls for one.
    fn check_tail(&mut self, target: &mut dyn Target, chain: &[ExistingBackup]) {
        let findings = self.reread(target, &self.rest_of_route(chain));
        if let Some(finding) = findings.into_iter().max_by_key(|finding| finding.fault.kind) {
            self.distrust_tail(finding);
        }
    }

    /// Restores a chain, and compares it with this member's store.
    fn verify(
        &mut self,
        chosen: &mut ChosenTarget,
        chain: &[ExistingBackup],
        keys: &str,
    ) -> Result<(), (Cause, String)> {
        let deps = Arc::clone(&self.deps);
        if let Some(needed_bytes) = deps.env.lacks_space(chosen, total_bytes(chain)) {
            let needed_mib = needed_bytes.div_ceil(1 << 20);
            let text = format!("there is not enough free disk space for a test restore, which needs {needed_mib} MiB");
            return Err((Cause::NoSpace, text));
        }

        let started_ms = self.now_ms();
        let known_hash = self.verifier.hash_for(&chain[chain.len() - 1].id);
        let objects = Vec::from_iter(chain.iter().filter_map(|backup| self.listing.object(&backup.id)).cloned());
        let steps = Steps::default();
        let restored = self.beside_increments(&steps, || {
            let copy = RunningCopy::begin(CopyKind::Verification, 0);
            copy.begin_scan(deps.env.store_bytes());
            let expected = known_hash.or_else(|| deps.env.hash(&steps));
            let restored = deps.env.restore(chosen, ChainToVerify { backups: chain, objects: &objects, keys })?;
            Ok::<_, Fault>(is_equal(&restored, expected)?.then_some(restored))
        });
        let took_ms = self.now_ms() - started_ms;
        let restored = restored.map_err(|fault| match fault.kind {
            FaultKind::Corrupt => (Cause::Mismatch, fault.to_string()),
            FaultKind::KeyMissing | FaultKind::CouldNotCheck => (Cause::Restore, fault.to_string()),
        })?;

        self.record_read(chain);
        let Some(VerifyOutput { id, revision, compacted, hash, .. }) = restored else {
            self.record_intact(&mut *chosen.target, chain);
            return Ok(());
        };
        let content = json!({ "revision": revision, "compactRevision": compacted, "hash": hash });
        self.mark_chain(&mut *chosen.target, chain, MarkerKind::Verified, content)
            .map_err(|failure| (Cause::Restore, format!("its marker can't be written: {failure}")))?;
        info!("verified backup", id = id, revision = revision, "took-ms" = took_ms);
        Ok(())
    }

    /// Checks the SHA-256 of each backup in a chain.
    fn read_chain(&mut self, target: &mut dyn Target, chain: &[ExistingBackup]) -> Result<(), CheckError> {
        let ids = Vec::from_iter(chain.iter().map(|backup| backup.id.clone()));
        let mut findings = self.reread(target, &ids);
        let corrupt = Vec::from_iter(findings.extract_if(.., |finding| finding.fault.kind == FaultKind::Corrupt));
        if !corrupt.is_empty() {
            return Err(CheckError::Corrupt(corrupt));
        }
        if let Some(finding) = findings.pop_if(|finding| finding.fault.kind == FaultKind::CouldNotCheck) {
            return Err(self.unread(finding));
        }

        self.record_read(chain);
        match findings.pop() {
            Some(Finding { id, fault }) => Err(CheckError::Failed(Cause::KeyMissing, fault.in_backup(&id).to_string())),
            None => Ok(()),
        }
    }

    fn unread(&mut self, Finding { id, fault }: Finding) -> CheckError {
        let text = format!("backup {id}: its download has failed: {fault}");
        self.verifier.unread = Some(id);
        // The target may have lost it.
        self.listing.repeat_soon();
        CheckError::Failed(Cause::Download, text)
    }

    /// The file keys of a chain, one per line. `None` if another process has encrypted a part of it.
    fn keys_of(&self, chain: &[ExistingBackup]) -> Option<String> {
        let mut keys = String::new();
        for backup in chain {
            if self.listing.object(&backup.id)?.is_encrypted() {
                keys += &format!("{}\n", self.verifier.file_keys.get(&backup.id)?);
            }
        }
        Some(keys)
    }

    /// Whether a chain is still the newest. Another member may have begun one during the check.
    fn is_newest(&self, chain: &[ExistingBackup]) -> bool {
        self.verifier.chain.full.as_ref() == Some(&chain[0].id)
    }

    fn record_read(&mut self, chain: &[ExistingBackup]) {
        if self.is_newest(chain) {
            let last_id = chain[chain.len() - 1].id.clone();
            self.verifier.chain.own_read = Some(OwnRead { at_ms: self.now_ms(), last_id });
        }
    }

    /// Records that the checksums of a chain are right.
    fn record_intact(&mut self, target: &mut dyn Target, chain: &[ExistingBackup]) {
        let id = chain[chain.len() - 1].id.as_str();
        info!("read the newest backups, and found them intact", id = id, count = chain.len());
        if self.is_newest(chain) {
            self.verifier.chain.intact_ms = Some(self.deps.unix_ms());
        }
        // That spares retention a download. It drops the hash, which the target must have first.
        self.share_findings(target);
        if self.listing.object(&chain[0].id).is_some() {
            self.state.note_read_back(&chain[0].id, ReadBack::Sound);
        }
        if let Err(failure) = self.mark_chain(target, chain, MarkerKind::Read, json!({})) {
            warn!("the marker of a backup can't be written", id = id, error = failure.to_string());
        }
    }

    /// Returns the corrupt backup, if the failure proves that there is one.
    fn record_failure(&mut self, chain: &[ExistingBackup], failure: Failure, text: String) -> Option<Finding> {
        let last = &chain[chain.len() - 1];
        if failure.proves_corruption() {
            // A restore does not tell where the difference began.
            let first = chain.iter().find(|backup| !backup.is_verified).unwrap_or(last);
            return Some(Finding { id: first.id.clone(), fault: Fault::corrupt(text) });
        }

        if !matches!(failure.cause, Cause::NoSpace | Cause::KeyMissing) {
            metrics::get().backups().failures.increment(1);
        }
        warn!("a backup is not verified, and its chain goes on", id = last.id.as_str(), reason = text.as_str());
        if self.is_newest(chain) {
            self.verifier.failure = Some(failure);
            self.verifier.failure_text = text;
        }
        None
    }

    fn publish_checks(&self) {
        let Verifier { chain, failure, failure_text, .. } = &self.verifier;
        let read_ms = chain.intact_ms.max(chain.marker.as_ref().map(|marker| marker.id.at_ms));
        self.deps.handle.update(|status| {
            status.read_ms = read_ms.filter(|_| self.corruption.first.is_none());
            status.check_failure = failure.map(|_| failure_text.clone());
            status.is_unreadable = failure.is_some_and(Failure::is_unreadable);
        });
    }
}
