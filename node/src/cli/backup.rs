//! `kuorum backup`: takes, lists, verifies, copies and restores backups.

mod copy;
mod show;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::{Args, Subcommand, ValueEnum};
use kuorum_backup::backup::{
    self, BackupFault, BackupPlace, BackupReader, CHILD_FLAG, Inventory, NoRoute, RestorePoint, RestoreRequest,
    Spelling,
};
use kuorum_backup::encryption::DecryptionKeys;
use kuorum_backup::snapshot::{RestoreError, RestoreSource};
use kuorum_base::clock;
use kuorum_client::access::ClusterFlags;
use kuorum_client::backups;
use kuorum_client::output;
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_client::usage::UsageError;
use kuorum_lifecycle::restore::{RestoreInput, is_plugin};
use kuorum_plugin_tools::arguments::PluginSetup;
use kuorum_plugin_tools::local_target::{self, LocalTarget};
use kuorum_proto::kuorum::v1::BackupTakeRequest;
use kuorum_store::mvcc::revision::Revision;

use super::snapshot::{self, RestoreArgs, SnapshotCommand, VerifyFlags};

/// The most faults of backups that an error names.
const FAULTS_SHOWN: usize = 10;
const REMEDY: &str = "if a cluster backs up here, `kuorum backup now --full` begins a sound chain; if these are copies \
                      and the source still has that backup, delete it here and run `kuorum backup copy` again";

#[derive(Subcommand, Debug)]
pub(super) enum BackupCommand {
    /// Have a member take a backup. With authentication on, this needs root.
    Now {
        /// Take a full backup, even if an incremental one would do.
        #[arg(long)]
        full: bool,
        /// Have the member stop reporting that its target has lost backups, or has writes that the member lacks.
        #[arg(long)]
        accept_loss: bool,
        /// Let the current backup schedule delete the backups that were kept under an earlier schedule. `backup list`
        /// counts them.
        #[arg(long)]
        accept_retention: bool,
        #[command(flatten)]
        output: OutputFlag,
        #[command(flatten)]
        member: ClusterFlags,
    },
    /// Confirm that this newly founded cluster replaces the earlier cluster whose backups are in the same target.
    ///
    /// Takes a full backup that records this. `kuorum status` then stops reporting the earlier history, and a restore
    /// takes the new one without asking. No backup is deleted. With authentication on, this needs root.
    AcceptHistory {
        #[command(flatten)]
        output: OutputFlag,
        #[command(flatten)]
        member: ClusterFlags,
    },
    /// List backups, oldest first.
    ///
    /// Without URL, lists the backups that a member knows of, and the problems that any member reports.
    List {
        /// The backups, named as in --backup-to, or a backup-target plugin. Needs no member.
        #[arg(value_name = "URL", conflicts_with_all = ["endpoints", "TlsFlags"])]
        dir: Option<PathBuf>,
        #[command(flatten)]
        output: OutputFlag,
        #[command(flatten)]
        member: ClusterFlags,
        #[command(flatten, next_help_heading = local_target::HEADING)]
        plugin: PluginSetup,
    },
    /// Check the backups in a target.
    ///
    /// Also restores the newest one into a temporary directory, and compares it with the hashes that members recorded
    /// in the backups.
    Verify {
        /// The backups, named as in --backup-to, or a backup-target plugin.
        #[arg(value_name = "URL")]
        dir: PathBuf,
        /// Verify this one backup, as the child process of a member. The secret keys come from standard input.
        #[arg(long = CHILD_FLAG.trim_start_matches('-'), hide = true)]
        for_member: Option<String>,
        #[command(flatten)]
        verify: VerifyFlags,
        #[command(flatten)]
        output: OutputFlag,
        #[command(flatten, next_help_heading = local_target::HEADING)]
        plugin: PluginSetup,
    },
    /// Copy backups to a second place, once or continuously.
    ///
    /// Each copy is checked and read back. No secret key and no member is needed. A backup that the source deletes
    /// stays at the destination.
    Copy(Box<copy::CopyArgs>),
    /// Create the data directory of a new cluster's member. The same as `kuorum snapshot restore`.
    Restore(Box<RestoreArgs>),
}

#[derive(Args, Debug)]
pub(super) struct OutputFlag {
    /// The output format.
    #[arg(short = 'o', long = "output", default_value = "text")]
    format: BackupFormat,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum BackupFormat {
    Text,
    Json,
}

/// Runs `kuorum backup` with these arguments.
pub fn run(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    super::run_command("backup", arguments, std::iter::empty())
}

pub(super) fn execute(mut command: BackupCommand) -> Result<()> {
    if let BackupCommand::List { dir: Some(place), .. } | BackupCommand::Verify { dir: place, .. } = &mut command {
        *place = local_target::checked_place(place)?;
    }
    match command {
        BackupCommand::Now { full, accept_loss, accept_retention, output, member } => {
            let request = BackupTakeRequest { full, accept_loss, accept_retention, accept_history: false };
            show::taken(backups::take(&member.resolve()?, request)?, output.format);
        }
        BackupCommand::AcceptHistory { output, member } => {
            let request = BackupTakeRequest { accept_history: true, ..BackupTakeRequest::default() };
            let taken = backups::take(&member.resolve()?, request)?;
            ensure!(taken.is_history_accepted, "this member's build can't accept a history: name an upgraded member");
            show::taken(taken, output.format);
        }
        BackupCommand::List { dir: None, plugin, .. } if plugin != PluginSetup::default() => {
            bail!(UsageError("the flags of a backup-target plugin need its file as the argument".to_owned()));
        }
        BackupCommand::List { dir: None, output, member, .. } => {
            show::list_of_member(backups::list(&member.resolve()?)?, output.format);
        }
        BackupCommand::List { dir: Some(component), output, plugin, .. } if is_plugin(&component) => {
            show::list(&LocalTarget::open(&component, &plugin)?.list()?, output.format);
        }
        BackupCommand::List { dir: Some(dir), output, plugin, .. } => {
            local_target::refuse_flags(&dir, &plugin)?;
            show::list(&backup::inventory(&dir, None)?, output.format);
        }
        BackupCommand::Verify { dir, for_member: Some(id), verify, output, .. } => {
            backup::prepare_child(&verify.work_dir())?;
            // The member takes all of standard error for the reason of a failure.
            kuorum_base::progress::show(None);
            let text = io::read_to_string(io::stdin())?;
            let keys = if text.is_empty() { Ok(DecryptionKeys::default()) } else { DecryptionKeys::parse(&text) };
            let keys = keys.map_err(anyhow::Error::msg)?;
            // The member has already had the earlier backups of the chain verified.
            verify_restore(&dir, &id, || backup::open_one(&dir, &id, keys), &verify, output.format)?;
        }
        BackupCommand::Verify { dir, verify, output, plugin, .. } if is_plugin(&dir) => {
            let copies = ScratchDir::within(&verify.work_dir())?;
            let mut target = LocalTarget::open(&dir, &plugin)?;
            let inventory = target.list()?;
            let place = BackupPlace::Plugin { target: target.target(), downloads: &copies.0 };
            let passed_over = verify_newest(place, &inventory, &dir, &verify, output.format)?;
            report_faults(&dir, passed_over.into_iter().map(BackupFault::new).collect())?;
        }
        BackupCommand::Verify { dir, verify, output, plugin, .. } => {
            local_target::refuse_flags(&dir, &plugin)?;
            let (inventory, faults) = backup::check(&dir, verify.keys()?).with_context(|| dir.display().to_string())?;
            let verified = verify_newest(BackupPlace::Directory(&dir), &inventory, &dir, &verify, output.format);
            report_faults(&dir, faults).and(verified)?;
        }
        BackupCommand::Copy(arguments) => copy::execute(*arguments)?,
        BackupCommand::Restore(arguments) => snapshot::execute(SnapshotCommand::Restore(arguments))?,
    }
    Ok(())
}

/// The reason why a restore of the newest state is refused, by the listing alone. `None` without a backup, too.
fn refusal_of(inventory: &Inventory) -> Option<String> {
    let request = RestoreRequest { point: RestorePoint::Newest, cluster: None, spelling: Spelling::Restore };
    let refusal = backup::route_in(inventory, request).err().filter(|_| !inventory.items.is_empty());
    refusal.map(|refusal| refusal.text)
}

/// Restores the newest state of the cluster that has written last, or else the newest that can be read. Returns the
/// faults that it has met. `name` is the place that the user has named.
fn verify_newest(
    place: BackupPlace<'_>,
    inventory: &Inventory,
    name: &Path,
    flags: &VerifyFlags,
    format: BackupFormat,
) -> Result<Vec<String>> {
    inventory.gaps().iter().for_each(|gap| output::say(&format!("There is a gap: {gap}")));
    if let Some(refusal) = refusal_of(inventory) {
        output::say(&format!("A restore of the newest backup is refused: {refusal}"));
    }
    let mut reader = BackupReader::new(place, flags.keys()?);
    let cluster = inventory.latest_branch(clock::unix_ms());
    let mut request = RestoreRequest { point: RestorePoint::Newest, cluster, spelling: Spelling::Restore };
    let refused = |refusal: &NoRoute| format!("a restore would be refused: {}", refusal.text);
    let failed = |refusal: &NoRoute| match refusal.is_damaged {
        true => anyhow!("{}: {}", name.display(), faults_text(vec![BackupFault::new(refused(refusal))])),
        false => anyhow!("{}: {}", name.display(), refusal.text),
    };
    let (route, faults) = match reader.find(request) {
        Ok(route) => (route.clone(), route.passed_over),
        Err(refusal) => {
            // With a wrong key, an older plaintext backup must not be called intact: the key would seem to work.
            let end = refusal.fallback.last().filter(|_| !BackupFault::new(&refusal.text).lacks_key);
            let end = end.ok_or_else(|| failed(&refusal))?;
            request.point = RestorePoint::Revision(Revision(end.revision));
            (reader.find(request).map_err(|_| failed(&refusal))?, vec![refused(&refusal)])
        }
    };
    let mut read = inventory.items.iter().filter(|item| route.chain.iter().any(|backup| backup.id == item.backup.id));
    if flags.identity.is_some() && read.all(|item| item.is_encrypted == Some(false)) {
        output::warn(&["the newest backups are not encrypted, so this does not test the key of --identity".to_owned()]);
    }
    let id = route.chain[route.chain.len() - 1].id.clone();
    verify_restore(name, &id, || reader.open(route, request.point), flags, format)?;
    Ok(faults)
}

fn report_faults(name: &Path, faults: Vec<BackupFault>) -> Result<()> {
    ensure!(faults.is_empty(), "{}: {}", name.display(), faults_text(faults));
    Ok(())
}

/// The faults on one line, with the remedy. Each increment repeats the fault of its base, which is named once.
fn faults_text(faults: Vec<BackupFault>) -> String {
    // A backup for which the key is lacking is sound, and must not be deleted.
    let lacks_key = faults.iter().any(|fault| fault.lacks_key);
    let mut seen = BTreeSet::new();
    let mut faults: Vec<String> = faults.into_iter().map(|fault| fault.text).collect();
    faults.retain(|fault| seen.insert(fault.clone()));
    let more = faults.len().saturating_sub(FAULTS_SHOWN);
    faults.truncate(FAULTS_SHOWN);
    faults.extend((more > 0).then(|| format!("and {more} more")));
    faults.extend((!lacks_key).then(|| REMEDY.to_owned()));
    faults.join("; ")
}

/// Restores backups into a temporary directory. `id` is the last of them.
fn verify_restore(
    name: &Path,
    id: &str,
    open: impl FnOnce() -> Result<RestoreSource, RestoreError>,
    flags: &VerifyFlags,
    format: BackupFormat,
) -> Result<()> {
    let open =
        || Ok(RestoreInput { incoming: open().with_context(|| name.display().to_string())?, name, bump_revision: 0 });
    show::verified(id, &snapshot::restore_and_remove(open, &flags.work_dir())?, format);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_is_named_once_and_a_lacking_key_gets_no_advice_to_delete() {
        let text = |faults: &[&str]| faults_text(faults.iter().map(BackupFault::new).collect());
        assert_eq!(
            text(&["a is missing", "b is damaged", "a is missing"]),
            format!("a is missing; b is damaged; {REMEDY}")
        );
        for fault in ["it is encrypted: name the file with the secret key by --identity", "none of the keys opens it"] {
            assert_eq!(faults_text(vec![BackupFault { text: fault.to_owned(), lacks_key: true }]), fault);
        }
    }
}
