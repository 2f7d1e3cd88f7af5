//! `kuorum backup`: takes, lists, verifies, copies and restores backups.

mod copy;
mod show;
mod verify;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use clap::{Args, Subcommand, ValueEnum};
use kuorum_backup::restore_input::is_plugin;
use kuorum_backup::{FlagStyle, Inventory, RestorePoint, RestoreRequest};
use kuorum_client::access::ClusterFlags;
use kuorum_client::backups;
use kuorum_client::usage::UsageError;
use kuorum_plugin_tools::arguments::PluginSetup;
use kuorum_plugin_tools::local_target::{self, LocalTarget};
use kuorum_proto::kuorum::v1::BackupTakeRequest;

use super::snapshot::{self, RestoreArgs, SnapshotCommand};

/// The most faults of backups that a line names.
const FAULTS_SHOWN: usize = 10;

#[derive(Subcommand, Debug)]
pub(super) enum BackupCommand {
    /// Take a backup now. With authentication on, this needs root.
    Now {
        /// Take a full backup, even if an incremental one would do.
        #[arg(long)]
        full: bool,
        /// Accept that backups are missing from the target, or that the target has writes which the member does not
        /// have. The member then stops reporting that.
        #[arg(long)]
        accept_loss: bool,
        /// Delete the held backups now: a mass deletion that waits, and the backups that an earlier schedule has kept.
        /// `backup list` counts them.
        #[arg(long)]
        accept_retention: bool,
        #[command(flatten)]
        output: OutputFlag,
        #[command(flatten)]
        member: ClusterFlags,
    },
    /// Confirm that this cluster is the one to restore, although its target also has the backups of another cluster.
    ///
    /// Takes a full backup that records this. `kuorum status` then stops reporting the other backups, and a restore
    /// chooses this cluster by default. No backup is deleted. With authentication on, this needs root.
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
        #[arg(value_name = "URL", conflicts_with_all = ["endpoints", "LoginFlags", "TlsFlags"])]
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
    /// in the backups. Succeeds only if a restore would. The last line has the verdict: intact, corrupt, key missing,
    /// or could not check.
    Verify(verify::VerifyArgs),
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
    if let BackupCommand::List { dir: Some(place), .. } = &mut command {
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
            ensure!(
                taken.response.is_history_accepted,
                "this member runs a build without `backup accept-history`: name an upgraded member in --endpoints"
            );
            show::taken(taken, output.format);
        }
        BackupCommand::List { dir: None, plugin, .. } if plugin != PluginSetup::default() => {
            bail!(UsageError("the flags of a backup-target plugin need its file as the URL argument".to_owned()));
        }
        BackupCommand::List { dir: None, output, member, .. } => {
            show::list_of_member(backups::list(&member.resolve()?)?, output.format);
        }
        BackupCommand::List { dir: Some(component), output, plugin, .. } if is_plugin(&component) => {
            show::list(&LocalTarget::open(&component, &plugin)?.list()?, output.format);
        }
        BackupCommand::List { dir: Some(dir), output, plugin, .. } => {
            local_target::refuse_flags(&dir, &plugin)?;
            show::list(&kuorum_backup::inventory(&dir, None)?, output.format);
        }
        BackupCommand::Verify(arguments) => verify::execute(arguments)?,
        BackupCommand::Copy(arguments) => copy::execute(*arguments)?,
        BackupCommand::Restore(arguments) => snapshot::execute(SnapshotCommand::Restore(arguments))?,
    }
    Ok(())
}

/// Returns the reason why a restore of the newest state would be refused, judging by the listing alone. Returns `None`
/// if the restore can begin, or if there is no backup.
fn refusal_of(inventory: &Inventory) -> Option<String> {
    let request = RestoreRequest { point: RestorePoint::Newest, cluster: None, flag_style: FlagStyle::Restore };
    let refusal = kuorum_backup::route_in(inventory, request).err()?;
    if inventory.items.is_empty() {
        return None;
    }
    Some(refusal.text)
}
