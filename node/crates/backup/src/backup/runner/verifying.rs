//! Decides when to verify the newest backup, compares the restored store with this member's, and records the result.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::sync::Arc;

use kuorum_base::copy::pace::Steps;
use kuorum_base::copy::{CopyKind, RunningCopy};
use kuorum_base::{info, metrics, warn};
use kuorum_policy::backup_id::{BackupId, BackupKind};
use kuorum_state::policy::backup::{ExistingBackup, chain};
use kuorum_store::mvcc::revision::Revision;

use super::BackupRunner;
use super::listing::Listing;
use crate::backup::context::Context;
use crate::backup::environment::ChainToVerify;
use crate::backup::increment::MemberHash;
use crate::backup::restore;
use crate::backup::selection::ChosenTarget;
use crate::backup::stream::DownloadReader;
use crate::backup::target::{ListedObject, Target};
use crate::backup::verification::{self, VerifyOutput, is_equal};
use crate::backup::writer::BackupError;
use crate::encryption::FileKey;

/// Verification restores a backup. It takes at most one part in this many of the time.
const VERIFY_TIME_DIVISOR: u64 = 10;
/// The longest pause after a verification. Its duration includes any time in which the process was suspended.
const VERIFY_PAUSE_MS_MAX: u64 = 6 * 3_600_000;
/// The least pause after a download that has failed, and how long such failures may last before a new chain begins.
const DOWNLOAD_RETRY_MS: u64 = 10_000;
const UNREADABLE_MS_MAX: u64 = 3_600_000;
/// How often a chain that hardly grows is downloaded again in the interval between two full backups.
const DOWNLOADS_MAX: u64 = 4;
/// A chain of this size and length may be downloaded after each backup. Each of its backups costs requests.
const SMALL_BYTES_MAX: u64 = 128 << 10;
const SMALL_LENGTH_MAX: usize = 16;

/// The download of a chain from a plugin, for a verification.
struct ChainDownload {
    full: Option<String>,
    bytes: u64,
    length: usize,
    at_ms: u64,
}

impl ChainDownload {
    fn of(chain: &[ExistingBackup], at_ms: u64) -> Self {
        Self {
            full: chain.first().map(|full| full.id.clone()),
            length: chain.len(),
            bytes: restore::total_bytes(chain),
            at_ms,
        }
    }

    /// A new chain is downloaded at once. The same chain is downloaded again when it has doubled, or after a part of
    /// the interval.
    fn is_due_after(&self, last: &Self, full_interval_ms: u64) -> bool {
        self.full != last.full
            || (self.bytes <= SMALL_BYTES_MAX && self.length <= SMALL_LENGTH_MAX)
            || self.bytes / 2 >= last.bytes
            || self.at_ms - last.at_ms >= full_interval_ms / DOWNLOADS_MAX
    }
}

/// A backup to verify now.
struct DueVerification {
    id: String,
    chain: Vec<ExistingBackup>,
    expected: MemberHash,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Finder {
    Verification,
    ReadBack,
}

/// Consecutive backups that were found corrupt.
pub(super) struct VerifyFailures {
    pub(super) last_reason: String,
    pub(super) count: u32,
    /// The check that has found the last one. A later full backup ends them by passing that check, or a verification.
    pub(super) finder: Finder,
    /// Whether the target has not handed out the last one, so that nothing is known of its content.
    pub(super) is_unread: bool,
}

#[derive(Default)]
pub(super) struct Verifier {
    /// The earliest time of the next verification.
    verify_at_ms: u64,
    /// A backup that awaits verification, and this member's hash to compare it with.
    pub(super) unverified: Option<(String, MemberHash)>,
    pub(super) failure: Option<VerifyFailures>,
    last_download: Option<ChainDownload>,
    /// The time since which each download has failed.
    unreadable_since_ms: Option<u64>,
    /// The file keys of the current chain, by backup id. They are never written to disk.
    pub(super) file_keys: BTreeMap<String, FileKey>,
}

impl Verifier {
    /// The current HashKV, if a verification is due.
    pub(super) fn hash_if_due(&self, deps: &Context, steps: &Steps) -> Option<MemberHash> {
        if deps.now_ms() < self.verify_at_ms {
            return None;
        }
        let copy = RunningCopy::begin(CopyKind::Increment, 0);
        copy.begin_scan(deps.env.store_bytes());
        deps.env.hash(steps)
    }

    /// Sets the time of the next verification, after one that took `took_ms`.
    fn postpone(&mut self, now_ms: u64, took_ms: u64) {
        self.verify_at_ms = now_ms + (took_ms * (VERIFY_TIME_DIVISOR - 1)).min(VERIFY_PAUSE_MS_MAX);
    }

    /// Notes a download that has failed after `took_ms`. Returns whether it is repeated, and the chain spared.
    fn repeats_download(&mut self, now_ms: u64, took_ms: u64) -> bool {
        self.last_download = None;
        self.verify_at_ms = now_ms + took_ms.clamp(DOWNLOAD_RETRY_MS, UNREADABLE_MS_MAX);
        self.unreadable_since_ms.get_or_insert(now_ms);
        self.unreadable_since_ms.take_if(|since_ms| now_ms - *since_ms >= UNREADABLE_MS_MAX).is_none()
    }

    /// Takes the backup to verify now, with its chain and the expected hash.
    fn take_due(&mut self, deps: &Context, listing: &Listing, chosen: &ChosenTarget) -> Option<DueVerification> {
        let now_ms = deps.now_ms();
        if now_ms < self.verify_at_ms {
            return None;
        }
        let newest = listing.newest.as_ref().map(|newest| newest.id.as_str());
        let (id, expected) = self.unverified.clone().filter(|(id, _)| Some(id.as_str()) == newest)?;
        let chain: Vec<ExistingBackup> =
            chain(&listing.backups, &id).unwrap_or_default().into_iter().cloned().collect();
        let download = ChainDownload::of(&chain, now_ms);
        let interval_ms = deps.settings.schedule.full_interval_ms;
        if chosen.dir.is_none()
            && self.last_download.as_ref().is_some_and(|last| !download.is_due_after(last, interval_ms))
        {
            return None;
        }
        self.unverified = None;
        if let Some(needed_bytes) = deps.env.lacks_space(chosen, download.bytes) {
            warn!(
                "a backup is not verified: there is not enough free disk space",
                id = id.as_str(),
                "needed-bytes" = needed_bytes
            );
            return None;
        }
        if !self.has_keys_of(&listing.objects, &chain) {
            info!(
                "a backup is not verified: the backups before it were encrypted by another process",
                id = id.as_str()
            );
            return None;
        }
        self.last_download = Some(download);
        Some(DueVerification { id, chain, expected })
    }

    /// Whether this process has the file keys of all encrypted backups in a chain.
    fn has_keys_of(&self, objects: &[ListedObject], chain: &[ExistingBackup]) -> bool {
        let encrypted: BTreeSet<&str> =
            objects.iter().filter(|object| object.is_encrypted()).map(|object| object.meta.id.as_str()).collect();
        chain.iter().all(|backup| self.file_keys.contains_key(&backup.id) || !encrypted.contains(backup.id.as_str()))
    }

    /// The file keys of a chain, one per line.
    fn keys_of(&self, chain: &[ExistingBackup]) -> String {
        chain.iter().filter_map(|backup| Some(format!("{}\n", self.file_keys.get(&backup.id)?))).collect()
    }
}

impl BackupRunner {
    /// Restores the newest backup, unless it is verified already, and compares it with this member's store.
    pub(super) fn verify(&mut self, chosen: &mut ChosenTarget) -> Result<(), BackupError> {
        let due = self.verifier.take_due(&self.deps, &self.listing, chosen);
        let Some(DueVerification { id, chain, expected }) = due else { return Ok(()) };
        let started_ms = self.now_ms();
        let keys = &self.verifier.keys_of(&chain);
        let (deps, objects) = (Arc::clone(&self.deps), &self.listing.objects.clone());
        let restored = self.beside_increments(&Steps::default(), || {
            let copy = RunningCopy::begin(CopyKind::Verification, 0);
            copy.begin_scan(deps.env.store_bytes());
            deps.env.restore(chosen, ChainToVerify { backups: &chain, objects, keys })
        });
        let took_ms = self.now_ms() - started_ms;
        self.verifier.postpone(self.now_ms(), took_ms);
        if !restored.as_ref().is_err_and(|failure| failure.is_inconclusive) {
            self.verifier.unreadable_since_ms = None;
        }
        deps.handle.update(|status| status.download_failure = None);
        let is_equal = restored.and_then(|restored| Ok((is_equal(&restored, expected)?, restored)));
        match is_equal {
            Ok((false, _)) => Ok(()),
            Ok((true, restored)) => {
                self.verifier.failure = None;
                self.write_marker(&mut *chosen.target, &restored)?;
                let (id, revision) = (restored.id.as_str(), restored.revision);
                info!("verified backup", id = id, revision = revision, "took-ms" = took_ms);
                Ok(())
            }
            Err(failure) if verification::lacked_space(&failure) => {
                warn!(
                    "a backup is not verified: there is not enough free disk space",
                    id = id.as_str(),
                    error = failure.to_string()
                );
                Ok(())
            }
            Err(failure) if failure.is_inconclusive && self.verifier.repeats_download(deps.now_ms(), took_ms) => {
                metrics::get().backups().failures.increment(1);
                let message = "a backup is not verified yet: its download has failed";
                warn!(message, id = id.as_str(), error = failure.to_string());
                deps.handle.update(|status| status.download_failure = Some(failure.to_string()));
                self.verifier.unverified = Some((id, expected));
                Ok(())
            }
            Err(failure) => {
                // An unreachable target says nothing about the backups in it.
                self.list(chosen)?;
                self.end_chain(failure.to_string(), Finder::Verification)?;
                let corrupt = self.find_corrupt(&mut *chosen.target, &chain);
                let failures = self.verifier.failure.as_mut().expect("the chain has just been ended");
                let Some(id) = corrupt else {
                    failures.is_unread = !is_handed_out(&mut *chosen.target, &id);
                    return Err(failure);
                };
                // The restore knows only its local copy.
                failures.last_reason = format!("backup {id} is corrupt in the target");
                Err(BackupError::new(failures.last_reason.clone()))
            }
        }
    }

    /// Records that the newest chain is corrupt. Nothing may build on it, so the next backup is a full one.
    pub(super) fn end_chain(&mut self, last_reason: String, finder: Finder) -> std::io::Result<()> {
        let count = self.verifier.failure.as_ref().map_or(0, |failures| failures.count) + 1;
        self.verifier.failure = Some(VerifyFailures { last_reason, count, finder, is_unread: false });
        self.state.require_full()
    }

    /// Writes a verification marker next to a backup. It supersedes the earlier markers of the chain, which are
    /// removed.
    fn write_marker(&mut self, target: &mut dyn Target, restored: &VerifyOutput) -> Result<(), BackupError> {
        let id =
            BackupId { taken_ms: self.deps.unix_ms(), revision: Revision(restored.revision), kind: BackupKind::Marker }
                .to_string();
        let VerifyOutput { revision, compacted, hash, .. } = restored;
        let member = self.deps.settings.member_id;
        let text = serde_json::json!({
            "member": member.to_string(),
            "revision": revision,
            "compactRevision": compacted,
            "hash": hash
        });
        self.write(target, "", |writer| writer.marker(id, &restored.id, restored.revision, &text.to_string()))?;
        let chain = chain(&self.listing.backups, &restored.id).unwrap_or_default();
        let is_older = |base: &str| base != restored.id && chain.iter().any(|backup| backup.id == base);
        let older = restore::markers(&self.listing.objects).filter(|(_, base)| is_older(base));
        let older: Vec<String> = older.map(|(marker, _)| marker.to_owned()).collect();
        // A leftover marker is harmless.
        self.remove(target, &older);
        Ok(())
    }
}

/// Whether the download of a backup begins.
fn is_handed_out(target: &mut dyn Target, id: &str) -> bool {
    target.open(id).is_ok_and(|download| DownloadReader::new(download).read(&mut [0]).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspension_during_a_verification_does_not_stop_verifications_for_days() {
        let next_ms = |took_ms| {
            let mut verifier = Verifier::default();
            verifier.postpone(0, took_ms);
            verifier.verify_at_ms
        };
        assert_eq!([60_000, 86_400_000].map(next_ms), [540_000, 6 * 3_600_000]);
    }

    #[test]
    fn a_chain_that_can_not_be_downloaded_is_given_up_after_an_hour() {
        let mut verifier = Verifier::default();
        let repeats = [5, 3_600_004, 3_600_005, 3_700_000].map(|now_ms| verifier.repeats_download(now_ms, 1));
        assert_eq!((repeats, verifier.verify_at_ms), ([true, true, false, true], 3_710_000));
    }

    #[test]
    fn a_day_of_verifications_downloads_a_chain_a_few_times() {
        const DAY_MS: u64 = 86_400_000;
        let downloads = |increment_bytes: u64| {
            let mut made: Vec<ChainDownload> = Vec::new();
            for number in 0..144 {
                let bytes = (100 << 20) + number * increment_bytes;
                let next = ChainDownload { full: None, bytes, length: 1, at_ms: number * DAY_MS / 144 };
                if made.last().is_none_or(|last| next.is_due_after(last, DAY_MS)) {
                    made.push(next);
                }
            }
            made.len()
        };
        assert_eq!([1_000, 100 << 20].map(downloads), [4, 9]);
        let of = |full: &str| ChainDownload { full: Some(full.to_owned()), bytes: 100 << 20, length: 1, at_ms: 0 };
        assert!(of("b").is_due_after(&of("a"), DAY_MS) && !of("a").is_due_after(&of("a"), DAY_MS));
        let small = |length| ChainDownload { bytes: 1_000, length, ..of("a") };
        assert_eq!([16, 17].map(|length| small(length).is_due_after(&small(15), DAY_MS)), [true, false]);
    }
}
