//! `kuorum backup verify`: restores the newest state as a test, reads all other backups, and gives one verdict.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use anyhow::{Result, bail};
use clap::Args;
use kuorum_backup::restore_input::{RestoreInput, is_plugin};
use kuorum_backup::{
    BackupId, BackupPlace, BackupReader, CHILD_FLAG, FlagStyle, Inventory, RestorePoint, RestoreRequest,
};
use kuorum_base::clock::date;
use kuorum_client::output;
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_client::usage::{UsageError, cluster_id};
use kuorum_plugin_tools::arguments::PluginSetup;
use kuorum_plugin_tools::local_target::{self, LocalTarget};
use kuorum_snapshot::encryption::DecryptionKeys;
use kuorum_snapshot::fault::{Fault, FaultKind};
use kuorum_snapshot::{RestoreError, RestoreSource, RestoreSummary};
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_store::mvcc::revision::Revision;
use serde_json::json;

use super::{BackupFormat, FAULTS_SHOWN, OutputFlag};
use crate::cli::snapshot::{self, VerifyFlags};

const NEW_CHAIN: &str = "if a cluster backs up here, take a new full backup with `kuorum backup now --full`";
const NOT_NEEDED: &str = "a cluster that backs up here deletes the corrupt backups when they expire";
const COPY_AGAIN: &str =
    "if these are copies and the source still has that backup, delete it here and run `kuorum backup copy` again";

#[derive(Args, Debug)]
pub(in crate::cli) struct VerifyArgs {
    /// The backups, named as in --backup-to, or a backup-target plugin.
    #[arg(value_name = "URL")]
    dir: PathBuf,
    /// Verify this one backup, as the child process of a member. The secret keys come from standard input.
    #[arg(long = CHILD_FLAG.trim_start_matches('-'), hide = true)]
    for_member: Option<String>,
    /// The history ID of the cluster to restore, if several share the target. See `kuorum backup list`.
    #[arg(long = "restore-cluster", alias = "cluster", value_name = "ID", value_parser = cluster_id)]
    cluster: Option<u64>,
    #[command(flatten)]
    verify: VerifyFlags,
    #[command(flatten)]
    output: OutputFlag,
    #[command(flatten, next_help_heading = local_target::HEADING)]
    plugin: PluginSetup,
}

#[derive(Default)]
struct Findings {
    /// The id of the last backup that was restored, and the store that it gave.
    restored: Option<(String, RestoreSummary)>,
    /// The objects that were read for that restore.
    route: Vec<ExistingBackup>,
    /// True if the newest state was restored, and no object was skipped.
    is_newest_intact: bool,
    /// All faults. The reason why a restore would fail comes first.
    faults: Vec<Fault>,
}

pub(super) fn execute(mut arguments: VerifyArgs) -> Result<()> {
    arguments.dir = local_target::checked_place(&arguments.dir)?;
    let mut findings = Findings::default();
    let checked = match &arguments.for_member {
        Some(id) => arguments.check_for_member(id, &mut findings),
        None if is_plugin(&arguments.dir) => arguments.check_plugin_target(&mut findings),
        None => arguments.check_directory(&mut findings),
    };
    match checked {
        Ok(()) => {}
        Err(error) if error.is::<UsageError>() => return Err(error),
        Err(error) => findings.faults.push(fault_of(&error)),
    }

    let verdict = findings.verdict();
    match arguments.output.format {
        BackupFormat::Json => findings.print_json(verdict.as_ref()),
        BackupFormat::Text => findings.print_text(verdict.as_ref()),
    }
    if let Some(Fault { kind, text }) = verdict {
        bail!("{kind}: {}{}", arguments.with_place(&text), findings.remedy());
    }
    Ok(())
}

impl VerifyArgs {
    fn check_for_member(&self, id: &str, findings: &mut Findings) -> Result<()> {
        kuorum_backup::prepare_child(&self.verify.work_dir())?;
        kuorum_base::progress::show(None);
        let keys = DecryptionKeys::of_files(&io::read_to_string(io::stdin())?);
        findings.restored = Some((id.to_owned(), self.restore(|| kuorum_backup::open_one(&self.dir, id, keys))?));
        Ok(())
    }

    fn check_directory(&self, findings: &mut Findings) -> Result<()> {
        local_target::refuse_flags(&self.dir, &self.plugin)?;
        let (inventory, faults) = kuorum_backup::check(&self.dir, self.verify.keys()?)?;
        self.restore_newest(BackupPlace::Directory(&self.dir), &inventory, findings)?;
        findings.faults.extend(faults);
        Ok(())
    }

    fn check_plugin_target(&self, findings: &mut Findings) -> Result<()> {
        let copies = ScratchDir::within(&self.verify.work_dir())?;
        let mut target = LocalTarget::open(&self.dir, &self.plugin)?;
        let inventory = target.list()?;
        let place = BackupPlace::Plugin { target: target.target(), downloads: &copies.0 };
        self.restore_newest(place, &inventory, findings)?;
        if self.verify.identity.is_some() && findings.faults.iter().any(|fault| fault.kind == FaultKind::KeyMissing) {
            let corrupt = kuorum_backup::check_hashes(target.target(), self.cluster);
            findings.faults.extend(corrupt.unwrap_or_else(|failure| vec![failure]));
        }
        if !findings.faults.is_empty() {
            return Ok(());
        }

        match kuorum_backup::check_unread(target.target(), &findings.route, &self.verify.keys()?) {
            Err(failure) => findings.faults.push(failure),
            Ok(faults) if !findings.is_newest_intact => findings.faults = faults,
            Ok(mut faults) => {
                // Older backups may be in an archive class, or have a former key.
                findings.faults.extend(faults.extract_if(.., |fault| fault.kind == FaultKind::Corrupt));
                if !faults.is_empty() {
                    output::warn(&[format!("older backups were not checked: {}", list(&faults))]);
                }
            }
        }
        Ok(())
    }

    /// Restores the newest state as a restore would, or else the state that its refusal offers.
    fn restore_newest(&self, place: BackupPlace<'_>, inventory: &Inventory, findings: &mut Findings) -> Result<()> {
        for gap in inventory.gaps() {
            output::say(&format!("There is a gap: {gap}"));
        }
        let mut reader = BackupReader::new(place, self.verify.keys()?);
        let mut request =
            RestoreRequest { point: RestorePoint::Newest, cluster: self.cluster, flag_style: FlagStyle::Restore };
        let route = match reader.find(request) {
            Ok(route) => route,
            Err(refusal) => {
                let text = format!("a restore would be refused: {}", refusal.text);
                findings.faults.push(Fault { kind: refusal.kind, text });
                // With a wrong key, an older plaintext backup would make the key seem to work.
                let offer = refusal.fallback.last().filter(|_| refusal.kind != FaultKind::KeyMissing);
                let Some(end) = offer else { return Ok(()) };
                request.point = RestorePoint::Revision(Revision(end.revision));
                request.cluster = Some(end.branch);
                let Ok(route) = reader.find(request) else { return Ok(()) };
                route
            }
        };

        if request.cluster.is_none() {
            kuorum_backup::warn_of_others(inventory, &route, request.flag_style);
        }
        let ids = BTreeSet::from_iter(route.chain.iter().map(|backup| &backup.id));
        let mut read = inventory.items.iter().filter(|item| ids.contains(&item.backup.id));
        if self.verify.identity.is_some() && read.all(|item| item.is_encrypted == Some(false)) {
            let warning = "the newest backups are not encrypted, so this does not test the key of --identity";
            output::warn(&[warning.to_owned()]);
        }

        let id = route.chain[route.chain.len() - 1].id.clone();
        let is_direct = findings.faults.is_empty() && route.passed_over.is_empty();
        findings.route.clone_from(&route.chain);
        match self.restore(|| reader.open(route, request.point)) {
            Ok(summary) => {
                findings.restored = Some((id, summary));
                findings.is_newest_intact = is_direct;
            }
            Err(error) => findings.faults.push(fault_of(&error)),
        }
        Ok(())
    }

    /// Restores backups into a temporary directory.
    fn restore(&self, open: impl FnOnce() -> Result<RestoreSource, RestoreError>) -> Result<RestoreSummary> {
        let open = || Ok(RestoreInput { incoming: open()?, name: &self.dir, bump_revision: 0 });
        snapshot::restore_and_remove(open, &self.verify.work_dir())
    }

    /// Puts the name of the place in front of a text, unless it is there.
    fn with_place(&self, text: &str) -> String {
        let place = format!("{}: ", self.dir.display());
        format!("{place}{}", text.trim_start_matches(&place))
    }
}

impl Findings {
    /// Returns the most severe kind of fault, with all faults on one line. Returns `None` if the backups are intact.
    fn verdict(&self) -> Option<Fault> {
        let kind = self.faults.iter().map(|fault| fault.kind).max()?;
        let mut text = list(&self.faults);
        if self.is_newest_intact {
            text = format!("the newest state restores, but other backups do not: {text}");
        }

        Some(Fault { kind, text })
    }

    /// Returns the advice that ends the verdict's line. It is empty unless all faults are corruption.
    fn remedy(&self) -> String {
        // A backup that only lacks its key must not be deleted.
        if self.faults.iter().any(|fault| fault.kind != FaultKind::Corrupt) {
            return String::new();
        }
        format!("; {}; {COPY_AGAIN}", if self.is_newest_intact { NOT_NEEDED } else { NEW_CHAIN })
    }

    fn print_json(&self, verdict: Option<&Fault>) {
        let mut fields = match &self.restored {
            None => json!({}),
            Some((id, restored)) => json!({
                "id": id,
                "revision": restored.revision.0,
                "compactRevision": restored.compacted.0,
                "totalKey": restored.keys,
                "hash": restored.hash,
                "provenRevision": restored.verified_revision.0,
                "policy": restored.policy.to_json(),
            }),
        };
        fields["verdict"] = verdict.map_or(json!("intact"), |fault| json!(fault.kind));
        fields["reason"] = json!(verdict.map(|fault| &fault.text));
        output::json(&fields);
    }

    fn print_text(&self, verdict: Option<&Fault>) {
        let Some((id, restored)) = &self.restored else { return };
        let RestoreSummary { revision, keys, hash, verified_revision, .. } = restored;
        if verified_revision.0 > 0 {
            output::line(&format!("At revision {verified_revision} a member had the same hash as the restored data."));
        }
        if let Some(summary) = restored.policy.summary() {
            output::line(&summary);
        }
        let outcome = if verdict.is_none() { "is intact" } else { "restores" };
        let name = self.restored_name(id);
        output::line(&format!("Backup {name} {outcome}: {keys} keys, revision {revision}, HashKV {hash}"));
    }

    /// Names the restored state by the times that `backup list` shows. `id` is that of its last backup or tail segment.
    fn restored_name(&self, id: &str) -> String {
        if let Some(backup) = BackupId::parse(id) {
            return format!("of {}", date::exact(backup.taken_ms));
        }

        let last_backup = self.route.iter().rfind(|object| BackupId::parse(&object.id).is_some());
        let (Some(backup), Some(segment)) = (last_backup, self.route.last()) else { return id.to_owned() };
        format!("of {} with the tail up to {}", date::exact(backup.taken_ms), date::exact(segment.taken_ms))
    }
}

fn fault_of(error: &anyhow::Error) -> Fault {
    match error.downcast_ref::<RestoreError>() {
        Some(error) => Fault { kind: error.fault_kind(), text: error.to_string() },
        None => Fault::could_not_check(format!("{error:#}")),
    }
}

/// Joins the faults into one line. Each is named once, although the refusal and each increment repeat the fault of
/// their base.
fn list(faults: &[Fault]) -> String {
    let mut seen = BTreeSet::new();
    let mut texts = Vec::from_iter(faults.iter().map(|fault| fault.text.clone()));
    texts.retain(|text| seen.insert(text.clone()));
    if let Some(Fault { text: first, .. }) = faults.first() {
        texts.retain(|text| text == first || !first.contains(text.trim_start_matches("backup ")));
    }
    if texts.len() > FAULTS_SHOWN {
        let more = texts.split_off(FAULTS_SHOWN).len();
        texts.push(format!("and {more} more"));
    }
    texts.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_is_named_once_and_only_corruption_gets_advice_to_delete() {
        let faults = ["a is missing", "b is corrupt", "a is missing"].map(Fault::corrupt).to_vec();
        let mut findings = Findings { faults, ..Findings::default() };
        assert_eq!(findings.verdict(), Some(Fault::corrupt("a is missing; b is corrupt")));
        assert!(findings.remedy().contains(NEW_CHAIN));

        findings.is_newest_intact = true;
        assert!(!findings.remedy().contains(NEW_CHAIN));

        findings.faults.push(Fault { kind: FaultKind::KeyMissing, text: "c is encrypted".to_owned() });
        assert_eq!(findings.remedy(), "");
    }
}
