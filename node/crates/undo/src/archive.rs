//! `--from`: reads past keys from an *archive*, which is backups or a snapshot.
//!
//! The archive is only read. It is restored into a temporary *scratch store*, since an incremental backup holds
//! requests, and only a replay gives their results.

mod backups;
mod history;
mod listing;
mod scratch_store;
mod snapshot;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, bail};
use clap::Args;
use kuorum_backup::restore_input::{is_backups, is_plugin};
use kuorum_base::error_text::OsFailure;
use kuorum_base::{files, logging};
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_client::usage::{UsageError, cluster_id};
use kuorum_plugin_tools::arguments::PluginSetup;
use kuorum_plugin_tools::local_target;
use kuorum_policy_file::builtin;
use kuorum_snapshot::RestoreError;
use kuorum_store::mvcc::Store;
use kuorum_store::storage::StorageError;

pub(super) use self::history::{ArchivedChanges, HistoryPart, HistorySink, Section};
use self::scratch_store::{ScratchStore, Workspace};
use super::arguments::PointInTime;
use super::cluster::Cluster;
use super::source::Warnings;

#[derive(Args, Debug)]
pub(super) struct ArchiveFlags {
    /// Read from backups or a snapshot instead of the cluster's history.
    ///
    /// URL names backups as in --backup-to. It may also be a backup-target plugin, a snapshot of Kuorum or etcd,
    /// or the data directory of a stopped etcd. The data is restored into a temporary directory, which needs as much
    /// disk space as the store.
    #[arg(long, value_name = "URL")]
    pub(super) from: Option<PathBuf>,
    /// The history ID of the cluster to read, if several share the backups. See `kuorum backup list`.
    #[arg(long, value_name = "ID", value_parser = cluster_id)]
    pub(super) cluster: Option<u64>,
    /// The age secret key, for encrypted backups.
    #[arg(long, value_name = "FILE")]
    pub(super) identity: Option<PathBuf>,
    /// Accept a snapshot without a hash at its end, such as a copy of member/snap/db.
    #[arg(long)]
    pub(super) skip_hash_check: bool,
    #[command(flatten, next_help_heading = local_target::HEADING)]
    pub(super) plugin: PluginSetup,
}

/// The cluster that an archive was taken from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Origin {
    Cluster(u64),
    /// A snapshot names only its members.
    Members(Vec<u64>),
    Unknown,
}

/// Backups or a snapshot, restored into a scratch store.
pub(super) struct Archive {
    pub(super) store: Store,
    /// The revision to read. The store may have later ones.
    pub(super) revision: i64,
    /// A Unix time at which the cluster had that revision. Only backups record it.
    pub(super) at_ms: Option<u64>,
    pub(super) origin: Origin,
    /// Comes last, so that the store is closed before its files are removed.
    _dir: ScratchDir,
}

/// The source that a command names, and the point in time to read.
#[derive(Clone, Copy)]
pub(super) struct ArchiveSource<'a> {
    pub(super) flags: &'a ArchiveFlags,
    pub(super) point_in_time: PointInTime,
    pub(super) work_dir: Option<&'a Path>,
    /// The backups of this cluster are preferred if several clusters share the target.
    pub(super) live_cluster: Option<&'a Cluster>,
    pub(super) warnings: &'a Warnings,
}

/// An [`ArchiveSource`] whose `--from` is given and checked.
#[derive(Clone, Copy)]
struct ArchiveRequest<'a> {
    from: &'a Path,
    flags: &'a ArchiveFlags,
    point_in_time: PointInTime,
    workspace: &'a Workspace,
    live_cluster: Option<&'a Cluster>,
    warnings: &'a Warnings,
}

impl ArchiveRequest<'_> {
    fn has_backups(&self) -> bool {
        is_plugin(self.from) || is_backups(self.from)
    }
}

impl ArchiveSource<'_> {
    /// Restores the archive at the point in time. Returns `None` without `--from`.
    pub(super) fn open(self) -> Result<Option<Archive>> {
        self.with_request(
            |request| if request.has_backups() { backups::open(request) } else { snapshot::open(request) },
        )
    }

    /// Calls `read` with the archive's history. Returns `None` without `--from`.
    pub(super) fn with_history<T>(self, read: impl FnOnce(ArchivedChanges<'_>) -> Result<T>) -> Result<Option<T>> {
        self.with_request(|request| read(ArchivedChanges::open(request)?))
    }

    /// Checks the flags, calls `open`, and explains a full disk. Returns `None` without `--from`.
    fn with_request<T>(self, open: impl FnOnce(ArchiveRequest<'_>) -> Result<T>) -> Result<Option<T>> {
        let Self { flags, point_in_time, work_dir, live_cluster, warnings } = self;
        let Some(from) = &flags.from else {
            flags.refuse_without_source()?;
            return Ok(None);
        };

        let from = &local_target::checked_place(from)?;
        if !is_plugin(from) {
            if let Err(error) = fs::metadata(from) {
                bail!(
                    "--from {}{}: {error}; name a directory of backups, a backup-target plugin or a snapshot",
                    from.display(),
                    builtin::hint(from)
                );
            }
            local_target::refuse_flags(from, &flags.plugin)?;
        }

        logging::use_plain_lines();
        let workspace = Workspace::new(work_dir, warnings.clone());
        let request = ArchiveRequest { from, flags, point_in_time, workspace: &workspace, live_cluster, warnings };
        match open(request) {
            Ok(opened) => Ok(Some(opened)),
            Err(error) if is_disk_full(&error) => Err(anyhow!(
                "{} has no space to restore {}: name a directory on a larger disk by --work-dir",
                workspace.parent().display(),
                from.display()
            )),
            Err(error) => Err(error),
        }
    }
}

impl Archive {
    fn new(ScratchStore { store, dir, .. }: ScratchStore, revision: i64, at_ms: Option<u64>, origin: Origin) -> Self {
        Self { store, revision, at_ms, origin, _dir: dir }
    }
}

impl ArchiveFlags {
    /// Fails if a flag is given that has no effect without `--from`.
    fn refuse_without_source(&self) -> Result<()> {
        let message = if self.cluster.is_some() {
            "--cluster needs --from"
        } else if self.identity.is_some() {
            "--identity needs --from"
        } else if self.skip_hash_check {
            "--skip-hash-check needs --from"
        } else if self.plugin != PluginSetup::default() {
            "the flags of a backup-target plugin need --from"
        } else {
            return Ok(());
        };
        bail!(UsageError(message.to_owned()))
    }
}

/// Returns whether a restore failed because the disk of the scratch store is full.
fn is_disk_full(error: &anyhow::Error) -> bool {
    let has_no_space = match error.downcast_ref() {
        Some(RestoreError::Storage(StorageError::NoSpace { .. })) => true,
        Some(RestoreError::Disk(cause) | RestoreError::Storage(StorageError::Io { source: cause, .. })) => {
            files::is_no_space(cause)
        }
        Some(_) | None => false,
    };
    // A download and a replay keep only the text of their I/O errors.
    has_no_space || OsFailure::classify(&format!("{error:#}")) == OsFailure::NoSpace
}

#[cfg(test)]
mod tests {
    use std::io;

    use rustix::io::Errno;

    use super::*;

    #[test]
    fn a_full_disk_is_found_by_its_error_kind_or_by_the_text_of_the_os() {
        let disk_error = |kind| anyhow!(RestoreError::Disk(io::Error::new(kind, "any text"))).context("backups");
        assert!(is_disk_full(&disk_error(io::ErrorKind::StorageFull)));
        assert!(!is_disk_full(&disk_error(io::ErrorKind::PermissionDenied)));
        assert!(is_disk_full(&anyhow!("download: {}", io::Error::from(Errno::NOSPC))));
    }
}
