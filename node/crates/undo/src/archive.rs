//! `--from`: the past as backups or a snapshot have it.
//!
//! The source is only read. It is restored into a scratch store, since an incremental backup holds requests, and only a
//! replay tells their results.

mod backups;
mod history;
mod scratch_store;
mod snapshot;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, bail};
use clap::Args;
use kuorum_backup::restore_input::{is_backups, is_plugin};
use kuorum_base::logging;
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_client::usage::{UsageError, cluster_id};
use kuorum_plugin_tools::arguments::PluginSetup;
use kuorum_plugin_tools::local_target;
use kuorum_policy_file::builtin;
use kuorum_snapshot::RestoreError;
use kuorum_store::mvcc::Store;
use kuorum_store::storage::StorageError;
use rustix::io::Errno;

pub(super) use self::history::{ArchivedChanges, HistoryPart, HistorySink, Section};
use self::scratch_store::{ScratchStore, Workspace};
use super::arguments::PointInTime;
use super::cluster::Cluster;
use super::source::Warnings;

#[derive(Args, Debug)]
pub(super) struct ArchiveFlags {
    /// Read backups or a snapshot, and not the cluster's history.
    ///
    /// URL names backups as in --backup-to. It may also be a backup-target plugin, a snapshot of Kuorum or etcd,
    /// or the data directory of a stopped etcd. It is restored into a temporary directory, which needs as much space as
    /// the store.
    #[arg(long, value_name = "URL")]
    pub(super) from: Option<PathBuf>,
    /// The cluster to read, if several share the backups. See `kuorum backup list`.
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

/// The cluster that an archive is of.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Origin {
    Cluster(u64),
    /// A snapshot names only its members.
    Members(Vec<u64>),
    Unknown,
}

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

/// The source that a command names, and the moment that it is about.
#[derive(Clone, Copy)]
pub(super) struct ArchiveSource<'a> {
    pub(super) flags: &'a ArchiveFlags,
    pub(super) point_in_time: PointInTime,
    pub(super) work_dir: Option<&'a Path>,
    /// Its backups are preferred if several clusters share the target.
    pub(super) live_cluster: Option<&'a Cluster>,
    pub(super) warnings: &'a Warnings,
}

/// An [`ArchiveSource`] that is checked.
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
    /// `None` without `--from`.
    pub(super) fn open(self) -> Result<Option<Archive>> {
        self.with(|request| if request.has_backups() { backups::open(request) } else { snapshot::open(request) })
    }

    /// Lets `read` go through the source's history. `None` without `--from`.
    pub(super) fn with_history<T>(self, read: impl FnOnce(ArchivedChanges<'_>) -> Result<T>) -> Result<Option<T>> {
        self.with(|request| read(ArchivedChanges::open(request)?))
    }

    fn with<T>(self, open: impl FnOnce(ArchiveRequest<'_>) -> Result<T>) -> Result<Option<T>> {
        let Self { flags, point_in_time, work_dir, live_cluster, warnings } = self;
        let Some(from) = &flags.from else { return flags.refuse_without_source().map(|()| None) };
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
        open(request).map(Some).map_err(|error| match is_disk_full(&error) {
            true => anyhow!(
                "{} has no space to restore {}: name a directory on a larger disk by --work-dir",
                workspace.parent().display(),
                from.display()
            ),
            false => error,
        })
    }
}

impl Archive {
    fn new(ScratchStore { store, dir, .. }: ScratchStore, revision: i64, at_ms: Option<u64>, origin: Origin) -> Self {
        Self { store, revision, at_ms, origin, _dir: dir }
    }
}

impl ArchiveFlags {
    fn refuse_without_source(&self) -> Result<()> {
        let given = [
            ("--cluster needs", self.cluster.is_some()),
            ("--identity needs", self.identity.is_some()),
            ("--skip-hash-check needs", self.skip_hash_check),
            ("the flags of a backup-target plugin need", self.plugin != PluginSetup::default()),
        ];
        match given.into_iter().find(|(_, is_given)| *is_given) {
            Some((words, _)) => bail!(UsageError(format!("{words} --from"))),
            None => Ok(()),
        }
    }
}

/// A download and a replay report the error of the OS only as text.
fn is_disk_full(error: &anyhow::Error) -> bool {
    let text = format!("{error:#}");
    matches!(error.downcast_ref(), Some(RestoreError::Storage(StorageError::NoSpace { .. })))
        || [Errno::NOSPC, Errno::DQUOT].into_iter().any(|errno| text.contains(&io::Error::from(errno).to_string()))
}
