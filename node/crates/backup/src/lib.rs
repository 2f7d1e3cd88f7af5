//! Scheduled backups and point-in-time restore.
//!
//! ```text
//!   apply --tap--> collector --> spool         entries since the last backup, on this member's disk
//!   WAL -------------^             |           what the tap lacks after a crash or a burst
//!   snapshot --> backup thread <---+           takes backups, verifies them, deletes old ones
//!                     |            |
//!                     | <-- tail thread        uploads the newest entries every few seconds, see `tail`
//!                     |
//!                   target                     a plain directory, or storage behind a plugin
//!                     |
//!                  restore                     replays backups up to a revision or a time
//! ```
//!
//! A restore loads a snapshot, and replays Raft entries up to the restore point. So nothing depends on the MVCC history
//! in the store: clients compact it every few minutes, and no compaction waits for a backup.
//!
//! Backups may be encrypted to age recipients, see [`kuorum_snapshot::encryption`].
//!
//! An increment needs every entry since its base. Each member collects entries as it applies them, so it can take over
//! from a member that fails. If an entry is missing, the next backup is a full one, and the [`gap`] is reported. Each
//! backup names its [origin](history::origin), with the [history ID](history::record) of its cluster.
//!
//! The threads and the restore only gather facts and act. The [`decision`]s are pure functions. This crate
//! changes replicated state only through proposals. It knows nothing of connections or of the gRPC services.
//!
//! # Terms
//!
//! - A *target* is the storage that has the backups. An *object* is a backup, a tail segment or a marker in it. A
//!   *listing* is the metadata of all its objects.
//! - The *spool* holds applied Raft entries on this member's disk until they are backed up. The *tap* hands each entry
//!   to the *collector*, which appends it there.
//! - A *full backup* is a snapshot in etcd's format. An *increment* (incremental backup) has the Raft entries since
//!   another backup, its *base*.
//! - A *chain* is a full backup and the increments that build on it. It *ends* when no increment can be added, for
//!   example because entries are missing. The next backup is then a full one.
//! - The *tail* is the writes since the newest backup. They are uploaded every few seconds, as small *tail segments*.
//! - A *branch* is the line of backups from one Raft log. After `--force-new-cluster` or a rollback of its data
//!   directory, a member may have other entries at the same indexes. So it *forks*: it *leaves* its branch for a new
//!   one, and no restore mixes the two.
//! - The *owner* is the member that took the newest backup, and it takes the next one. Another member takes over only
//!   when its *turn* comes.
//! - A *marker* is a small object that records one fact, such as that a backup is verified or corrupt. To *mark* is to
//!   write one.
//! - A member *leaves* a target when it is configured with another. It marks the *former* target as outdated, so that a
//!   restore from there learns of the *move*.

mod blobs;
mod block;
mod catalog;
mod cluster_view;
mod collector;
mod content_check;
mod context;
mod copy;
mod decision;
mod directory;
mod encrypted;
mod environment;
mod fetch;
mod format;
mod gap;
mod health;
mod history;
mod increment;
mod inventory;
mod local_files;
mod marker;
mod member;
mod own_directory;
mod plugin_target;
mod reader;
mod replay;
mod restore;
pub mod restore_input;
mod restore_point;
mod rollback;
mod runner;
mod scrub;
mod selection;
pub mod source_flags;
mod spool;
mod state;
mod status;
pub mod stepped;
mod stream;
mod successor;
mod survey;
mod tail;
mod tail_handle;
mod target;
mod verification;
mod work;
mod writer;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use context::BackupSettings;
pub use copy::{CopiedBackup, Copier, CopyLocation, CopyReport, CopySettings, NewestCopy, OnCall};
pub use decision::reading::{FlagStyle, NoRoute, RestoreRequest, Route};
pub use fetch::fetch;
pub use gap::BackupGap;
pub use history::Branches;
pub use history::lineage::{Segment, describe_cluster};
pub use history::moves::Move;
pub use history::record::{Founding, RestoreOrigin};
#[cfg(any(test, feature = "fuzz"))]
pub use increment::fuzz;
pub use inventory::tails::RestorableTail;
pub use inventory::{Inventory, InventoryItem, highest_revision};
use kuorum_base::warn;
pub use kuorum_policy::backup_id::BackupId;
use kuorum_policy::jobs::backup_plan::BackupPlanner;
use kuorum_state::admission::Admitter;
use kuorum_state::apply::tap::BackupTap;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::{Reader, RefusedEntries, RefusedOptions};
pub use member::BackupParts;
pub use own_directory::BackupDir;
use parking_lot::Mutex;
pub use plugin_target::PluginTarget;
pub use reader::{BackupPlace, BackupReader};
pub use replay::HashTiming;
pub use restore::{inventory, inventory_in, inventory_of, open_one, route_in, warn_of_others};
pub use restore_point::RestorePoint;
pub use scrub::{check, check_hashes, check_unread};
pub use selection::BackupTargets;
pub use state::{ForcePoint, LaterWrites};
pub use status::{BackupHandle, BackupRequest, Consent, EarlierBackups, HeldDeletion, ListedReach, TakenBackup};
pub use survey::{
    BackupSurvey, InitialMembers, OwnBackups, PlannedRestore, RestoreChoice, Wanted, list_dir, survey, survey_dir,
};
pub use tail_handle::{TailHandle, TailStatus};
pub use target::{ListedObject, Target, TargetError};
pub use verification::{CHILD_FLAG, prepare_child};
pub use writer::BackupError;

use self::collector::Collector;
use self::context::Context;
use self::local_files::LocalPath;
use self::member::Member;
use self::rollback::WalAtStart;
use self::runner::BackupRunner;
use self::spool::Spool;
use self::state::BackupState;
use self::tail::Uploader;

/// The spool's directory, below this member's backup state directory.
const SPOOL_DIR: &str = "spool";

/// The running `backup`, `collect` and `tail` threads.
pub struct BackupThreads {
    collector: Collector,
    uploader: Option<Uploader>,
}

/// Makes the tap for a store at this revision. Call it before anything is applied. The tap starts open, and the WAL
/// retains all entries, until the threads know whether this member takes backups.
pub fn tap(dir: &Path, wal: &Reader, opening: RefusedOptions, revision: Revision) -> BackupTap {
    let refused = RefusedEntries::open(dir.join(SPOOL_DIR).join(spool::REFUSED_FILE), opening);
    wal.retain_after(Some(refused.after()));
    BackupTap::new(refused, opening.applied, revision)
}

/// Starts the threads. They end when the stop channel closes. `dir` holds this member's spool and backup state.
///
/// # Errors
/// When the OS cannot spawn a thread.
pub fn start(
    parts: BackupParts,
    dir: PathBuf,
    tap: BackupTap,
    wal: Reader,
    admitter: Admitter,
) -> io::Result<BackupThreads> {
    let BackupParts { settings, store, consensus, members, targets, registry, handle, stop } = parts;

    let files = LocalPath::on_disk(&dir);
    let spool = Arc::new(Mutex::new(Spool::new(files.join(SPOOL_DIR))));
    let tail = handle.tail.clone();
    let collector = Collector { tap, wal, admitter, store: store.clone(), spool: Arc::clone(&spool), tail };
    let planner = BackupPlanner {
        schedule: settings.schedule,
        plugins: targets.plugins.clone(),
        registry: registry.clone(),
        member: settings.member_id,
        members: members.clone(),
        consensus: consensus.clone(),
        store: store.clone(),
        plans: BTreeMap::new(),
    };
    let env =
        Member { store, consensus, members, targets, registry, stop: stop.clone(), collector: collector.clone(), dir };
    let context = Arc::new(Context { settings, env: Arc::new(env), handle, spool });

    let uploader = Uploader::enable(&context);
    if let Some(uploader) = uploader.clone() {
        uploader.start(stop.clone())?;
    }
    let threads = BackupThreads { collector: collector.clone(), uploader };
    std::thread::Builder::new().name("backup".into()).spawn(move || {
        let state = recover(&context, &files, Some(&collector.wal));
        if let Err(error) = collector.start(stop.clone()) {
            collector.wal.retain_after(None);
            warn!(
                "the thread that collects changes for incremental backups failed to start, so backups may have gaps: \
                 restart this member",
                error = error.to_string()
            );
        }

        // A killed verification leaves its restored store behind. If the removal fails, the next verification
        // reports that.
        verification::remove_work_dir(&files.path.join(verification::WORK_DIR)).ok();
        BackupRunner::new(context, &files, state, Some(planner)).run(&stop);
    })?;
    Ok(threads)
}

/// Loads the spool and the backup state. If `wal` shows that the data directory was rolled back, drops what the
/// rollback has undone. Failures are only logged.
fn recover(context: &Context, dir: &LocalPath, wal: Option<&Reader>) -> BackupState {
    let mut spool = context.spool.lock();
    let mut state = BackupState::read(dir);
    if let Err(error) = spool.load() {
        warn!("the changes that were collected for backups can't be read", error = error.to_string());
    }

    if let Some(reader) = wal {
        let wal = WalAtStart { reader, end: context.settings.wal_end };
        let member_count = context.env.members().len();
        if let Err(error) = rollback::forget_undone(&mut spool, &mut state, &wal, member_count) {
            warn!(
                "the rollback of the data directory can't be recorded in the backup state: check this member's disk",
                error = error.to_string()
            );
        }
    }
    state
}

/// Records `--force-new-cluster`, so that this member's next backups are kept apart from the old cluster's, as a new
/// branch. `dir` holds the backup state. Call it before the threads start.
pub fn record_force(dir: &Path, point: ForcePoint) -> io::Result<()> {
    kuorum_base::files::create_private_dir(dir)?;
    BackupState::read(&LocalPath::on_disk(dir)).set_forced(point)
}

impl BackupThreads {
    /// Saves the last applied entries at shutdown: on disk for the next backup, and in the target if writes are
    /// uploaded between backups (the tail). Call it after apply has stopped.
    pub fn finish(self) {
        self.collector.collect();
        // If the sync fails, the next start reads the entries from the WAL.
        self.collector.sync().ok();

        if let Some(uploader) = self.uploader {
            uploader.finish();
        }
    }
}

/// Returns true if `id` is the id of a backup, a marker or a tail segment.
fn is_own_id(id: &str) -> bool {
    BackupId::parse(id).is_some()
        || marker::MarkerId::parse(id).is_some()
        || history::segments::SegmentId::parse(id).is_some()
}

/// Treats the removal of a missing file as a success.
fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
