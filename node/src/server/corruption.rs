//! Handles corruption of this member's own data.
//!
//! Corruption is found at startup or at run time. A running member repairs damaged values with its peers' copies. Where that does
//! not help, it waits for its turn, records the finding in `member/damaged` so that no restart misses it, and exits. Corrupt data
//! is never served. A [`rebuild`] fetches that of the others, on the operator's command or automatically with --rebuild-if-damaged.

use std::fmt;
use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use kuorum_api::service::Node;
use kuorum_api::service::repair::Repair;
use kuorum_base::{error, fatal, info, warn};
use kuorum_config::Config;
use kuorum_maintenance::background::scrub::{self, Findings, RepairFailure};
use kuorum_store::mvcc::MvccLimits;
use kuorum_store::storage::StorageError;
use kuorum_wal::LogError;
use parking_lot::Mutex;

use super::api::timeout;
use super::data_dir::DataDir;
use super::rebuild::{self, CORRUPTION_MARKER};
use super::takeover::{self, DataLocation};
use super::{hashes, known_peers};

pub(super) const RESTORE_ADVICE: &str = "--initial-cluster names no other member that may have the data: name them, or restore a backup, \
     or save what is intact with `kuorum snapshot salvage`";
const REBUILD_ADVICE: &str = "to give this member the data of the others, run `kuorum member rebuild` with the flags \
    that it is started with, and start it again";

/// Set while the data directory is being opened. Some corruption makes the engine panic, which then becomes an error message.
// A lock, since the thread that panics may not be the one that starts the node.
static OPENING: Mutex<Option<OpeningDir>> = Mutex::new(None);

#[derive(Clone)]
struct OpeningDir {
    data_dir: PathBuf,
    has_others: bool,
}

/// A corruption error with a plain message.
#[derive(Debug)]
pub(super) struct CorruptionError(pub(super) String);

impl fmt::Display for CorruptionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for CorruptionError {}

/// Opens the data directory. Rebuilds it if it is corrupt and the flags allow that.
pub(super) fn open(config: &Config, limits: MvccLimits) -> Result<(DataLocation, DataDir)> {
    let error = match open_once(config, limits) {
        Err(error) if needs_rebuild(&error) => error,
        opened => return opened,
    };
    if !has_others(config) {
        bail!("{error:#}; {RESTORE_ADVICE}");
    }
    if !config.member.rebuild_if_damaged {
        bail!("{error:#}; {REBUILD_ADVICE}");
    }
    warn!("the data is corrupt, and is rebuilt from the other members", error = format!("{error:#}"));
    let member = rebuild::rebuild(config)?;
    info!("this member has a new id", "local-member-id" = member.to_string());
    open_once(config, limits)
}

/// Whether an error of [`open_once`] says that the data is unusable.
pub(super) fn needs_rebuild(error: &anyhow::Error) -> bool {
    is_corruption(error) || is_unreadable(error)
}

pub(super) fn open_once(config: &Config, limits: MvccLimits) -> Result<(DataLocation, DataDir)> {
    let location = takeover::settle_data_dir(config)?;
    let config = &location.config;
    if !config.cluster.force_new {
        rebuild::finish(config)?;
    }
    let marker = marker_path(&config.member.data_dir);
    match fs::read_to_string(&marker) {
        // With --force-new-cluster no other member has the data.
        Ok(text) if config.cluster.force_new => warn!("the data is corrupt", damage = text.trim()),
        Ok(text) => return Err(CorruptionError(format!("{}: {}", marker.display(), text.trim())).into()),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
        Err(error) => return Err(error).with_context(|| marker.display().to_string()),
    }
    *OPENING.lock() = Some(OpeningDir { data_dir: config.member.data_dir.clone(), has_others: has_others(config) });
    let opened = DataDir::open(config, limits);
    *OPENING.lock() = None;
    let data = opened?;
    if config.cluster.force_new {
        // The other members may never return, so later starts must not depend on them.
        fs::remove_file(&marker).ok();
        rebuild::forget(config);
    }
    hashes::check_at_start(config, &data, timeout(config))?;
    Ok((location, data))
}

/// Whether other members may have the data.
pub(super) fn has_others(config: &Config) -> bool {
    !known_peers::urls(config).is_empty() || config.cluster.discovery.is_some()
}

fn marker_path(data_dir: &Path) -> PathBuf {
    data_dir.join("member").join(CORRUPTION_MARKER)
}

/// Whether the data differs from what was written. Other errors may be fixed by a retry or by other flags.
fn is_corruption(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| cause.is::<CorruptionError>())
        || has_cause(error, LogError::is_damage, StorageError::is_corruption)
}

/// Whether the disk returned a read error, which may be transient.
fn is_unreadable(error: &anyhow::Error) -> bool {
    has_cause(error, LogError::is_unreadable, StorageError::is_unreadable)
}

fn has_cause(error: &anyhow::Error, wal_test: fn(&LogError) -> bool, store_test: fn(&StorageError) -> bool) -> bool {
    let mut causes = error.chain();
    causes.any(|cause| cause.downcast_ref().is_some_and(wal_test) || cause.downcast_ref().is_some_and(store_test))
}

/// Records corruption that was found after [`open`], so that the next start detects it there.
pub(super) fn mark_if_corrupt(config: &Config, error: anyhow::Error) -> anyhow::Error {
    if is_corruption(&error) && has_others(config) {
        write_marker(&config.member.data_dir, &format!("{error:#}"));
    }
    error
}

/// Starts the scrub thread, with the handler for its findings.
pub(super) fn start_scrub(config: &Config, node: &Arc<Node>) -> std::io::Result<()> {
    let (node, store) = (Arc::clone(node), node.store.clone());
    let mut exit = RebuildExit::new(config, &node.repair);
    scrub::start(store, move |findings: &Findings| {
        node.repair.publish(findings);
        if node.members.list().len() < 2 {
            return;
        }
        if let Some(table) = &findings.table {
            exit.attempt(table);
        } else if let Some(value) = findings.values.first()
            && findings.repair_failure == Some(RepairFailure::NoCopy)
            && node.repair.has_peer_without_repair()
        {
            exit.attempt(&value.to_string());
        }
    })
}

/// The exit of a member that only a rebuild can repair.
pub(super) struct RebuildExit {
    data_dir: PathBuf,
    repair: Repair,
    /// The reason to stay that was logged last.
    obstacle: String,
}

impl RebuildExit {
    pub(super) fn new(config: &Config, repair: &Repair) -> Self {
        Self { data_dir: config.member.data_dir.clone(), repair: repair.clone(), obstacle: String::new() }
    }

    /// Ends the process if it is this member's turn. Until then the others need it, to serve and to re-add it.
    pub(super) fn attempt(&mut self, found: &str) {
        let Err(obstacle) = self.repair.take_turn() else {
            write_marker(&self.data_dir, found);
            fatal!("the data is corrupt; the member exits, and must be rebuilt from the others", error = found);
        };
        if obstacle != self.obstacle {
            error!("the data is corrupt; the member waits to exit for a rebuild", reason = obstacle, error = found);
            self.obstacle = obstacle;
        }
    }
}

/// Writes the corruption marker for the next start. Best effort: if the write fails, the corruption is found again.
pub(super) fn write_marker(data_dir: &Path, found: &str) {
    fs::write(marker_path(data_dir), format!("{found}\n")).ok();
}

/// Exits with advice if the engine panics while it opens the store.
pub(super) fn exit_if_opening(panic: &str) {
    let Some(opening) = OPENING.try_lock().and_then(|opening| opening.clone()) else { return };
    let found = format!("the engine fails while it opens the store: {panic}");
    if opening.has_others {
        write_marker(&opening.data_dir, &found);
    }
    let advice = if opening.has_others { REBUILD_ADVICE } else { RESTORE_ADVICE };
    kuorum_base::logging::flush();
    let line = format!("kuorum: {}: {found}; {advice}", opening.data_dir.display());
    writeln!(io::stderr(), "{}", kuorum_base::logging::escaped(&line)).ok();
    std::process::exit(1);
}
