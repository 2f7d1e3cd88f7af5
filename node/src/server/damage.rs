//! Handles corruption of this member's own data.
//!
//! Corruption is found at startup or at run time. A running member waits until the others form a quorum without it, records the
//! finding in `member/damaged` so that no restart misses it, and exits. Corrupt data is never served while other members have a
//! good copy. A [`rebuild`] fetches theirs, on the operator's command or automatically with --rebuild-if-damaged.

use std::fmt;
use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use kuorum_api::service::{Node, others_are_quorum};
use kuorum_base::{error, fatal, info, warn};
use kuorum_config::Config;
use kuorum_maintenance::maintenance::scrub;
use kuorum_store::mvcc::Store;
use kuorum_store::storage::StorageError;
use kuorum_wal::LogError;
use parking_lot::Mutex;

use super::data_dir::DataDir;
use super::front::patience;
use super::hashes;
use super::predecessor::{self, Place};
use super::raft::hand_over;
use super::rebuild::{self, NOTE};

/// How often a corrupt member checks whether the others have a quorum without it.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Set while the data directory is being opened. Some corruption makes the engine panic, which then becomes an error message.
// A lock, since the thread that panics may not be the one that starts the node.
static OPENING: Mutex<Option<Opening>> = Mutex::new(None);

#[derive(Clone)]
struct Opening {
    data_dir: PathBuf,
    has_others: bool,
}

/// A corruption error with a plain message.
#[derive(Debug)]
pub(super) struct Damage(pub(super) String);

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Damage {}

/// Opens the data directory. Rebuilds it if it is corrupt and the flags allow that.
///
/// # Errors
/// One sentence that says what is wrong, where, and what to do.
pub(super) fn open(config: &Config) -> anyhow::Result<(Place, DataDir)> {
    let error = match open_once(config) {
        Err(error) if is_damage(&error) || is_unreadable(&error) => error,
        opened => return opened,
    };
    if !has_others(config) {
        return Err(anyhow::anyhow!(
            "{error:#}; --initial-cluster names no other member that may have the data: name them, or restore a backup"
        ));
    }
    if !config.member.rebuild_if_damaged {
        return Err(anyhow::anyhow!(
            "{error:#}; to give this member the data of the others, run `kuorum member rebuild` with the flags that it is \
             started with, and start it again"
        ));
    }
    warn!("the data is corrupt, and is rebuilt from the other members", error = format!("{error:#}"));
    let member = rebuild::rebuild(config)?;
    info!("this member has a new id", "local-member-id" = member.to_string());
    open_once(config)
}

fn open_once(config: &Config) -> anyhow::Result<(Place, DataDir)> {
    let place = predecessor::settle(config)?;
    let config = &place.config;
    if !config.cluster.force_new {
        rebuild::finish(config)?;
    }
    let marker = note_path(&config.member.data_dir);
    match fs::read_to_string(&marker) {
        // With --force-new-cluster no other member has the data.
        Ok(text) if config.cluster.force_new => warn!("the data is corrupt", damage = text.trim()),
        Ok(text) => return Err(Damage(format!("{}: {}", marker.display(), text.trim())).into()),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) if error.kind() == ErrorKind::NotADirectory => {}
        Err(error) => return Err(error).with_context(|| marker.display().to_string()),
    }
    *OPENING.lock() = Some(Opening { data_dir: config.member.data_dir.clone(), has_others: has_others(config) });
    let opened = DataDir::open(config);
    *OPENING.lock() = None;
    let data = opened?;
    if config.cluster.force_new {
        // The other members may never return, so later starts must not depend on them.
        fs::remove_file(&marker).ok();
        rebuild::forget(config);
    }
    hashes::check_at_start(config, &data, patience(config))?;
    Ok((place, data))
}

/// Whether other members may have the data.
pub(super) fn has_others(config: &Config) -> bool {
    config.cluster.initial.len() > 1 || config.cluster.discovery.is_some()
}

fn note_path(data_dir: &Path) -> PathBuf {
    data_dir.join("member").join(NOTE)
}

/// Whether the data differs from what was written. Other errors may be fixed by a retry or by other flags.
fn is_damage(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| cause.is::<Damage>()) || has_cause(error, LogError::is_damage, StorageError::is_damage)
}

/// Whether the disk returned a read error, which may be transient.
fn is_unreadable(error: &anyhow::Error) -> bool {
    has_cause(error, LogError::is_unreadable, StorageError::is_unreadable)
}

fn has_cause(error: &anyhow::Error, of_log: fn(&LogError) -> bool, of_store: fn(&StorageError) -> bool) -> bool {
    error.chain().any(|cause| cause.downcast_ref().is_some_and(of_log) || cause.downcast_ref().is_some_and(of_store))
}

/// Records corruption that was found after [`open`], so that the next start detects it there.
pub(super) fn noted(config: &Config, error: anyhow::Error) -> anyhow::Error {
    if is_damage(&error) && has_others(config) {
        note(&config.member.data_dir, &format!("{error:#}"));
    }
    error
}

/// Starts the scrub thread, with the handler for corrupt tables.
pub(super) fn watch_for(config: &Config, node: &Arc<Node>) -> std::io::Result<()> {
    let (node, data_dir, store) = (Arc::clone(node), config.member.data_dir.clone(), node.store.clone());
    let found = move |error: &StorageError, damaged: &Store| {
        let is_replaced = || node.store.get() != *damaged;
        let mut is_told = false;
        // Without this member the others could neither serve nor re-add it.
        while !others_are_quorum(&node) && !is_replaced() {
            if node.members.list().len() < 2 {
                return error!(
                    "the data is corrupt, and nobody else has it: restore a backup",
                    error = error.to_string()
                );
            }
            if !std::mem::replace(&mut is_told, true) {
                error!(
                    "the data is corrupt; the member exits for a rebuild once the other members are a quorum \
                     without it: start those that are down, or add one",
                    error = error.to_string()
                );
            }
            std::thread::sleep(LOOK_INTERVAL);
        }
        if is_replaced() {
            // A Raft snapshot has replaced the corrupt store.
            return;
        }
        note(&data_dir, &error.to_string());
        hand_over(&node);
        fatal!("the data is corrupt; the member exits, and must be rebuilt from the others", error = error.to_string())
    };
    scrub::start(scrub::Parts { store, found: Box::new(found) })
}

/// Writes the corruption marker for the next start. Best effort: if the write fails, the corruption is found again.
pub(super) fn note(data_dir: &Path, found: &str) {
    fs::write(note_path(data_dir), format!("{found}\n")).ok();
}

/// Exits with advice if the engine panics while it opens the store.
pub(super) fn end_if_opening(panic: &str) {
    let Some(opening) = OPENING.try_lock().and_then(|opening| opening.clone()) else { return };
    let found = format!("the engine fails while it opens the store: {panic}");
    let advice = match opening.has_others {
        true => {
            note(&opening.data_dir, &found);
            "to give this member the data of the others, run `kuorum member rebuild` with the flags that it is started with, \
             and start it again"
        }
        false => "--initial-cluster names no other member that may have the data: name them, or restore a backup",
    };
    kuorum_base::trace::flush();
    let line = format!("kuorum: {}: {found}; {advice}", opening.data_dir.display());
    writeln!(io::stderr(), "{}", kuorum_base::trace::escaped(&line)).ok();
    std::process::exit(1);
}
