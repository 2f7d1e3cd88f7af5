//! Backups of the store, and any moment restored from them.
//!
//! ```text
//!   apply --tap--> collecting --> spool        entries since the last backup, on this member's disk
//!                                   |
//!   snapshot ------> host <---------+          takes backups, proves them, deletes old ones
//!                     |
//!                   target                     a plain directory, or whatever a plugin reaches
//!                     |
//!                  history                     the way from the backups to a moment
//! ```
//!
//! A full backup is a snapshot in etcd's format. An increment has the log entries that followed, as they were carried out.
//! A restore carries them out again, up to the moment that was asked for. So nothing depends on the history that
//! is still in the store: clients compact it every few minutes, and no compaction waits for a backup.
//!
//! Backups may be encrypted for public keys, see [`sealed`].
//!
//! Increments need all entries since the backup before. Each member collects them as they are applied, so another can go on where
//! the one that took the backups is lost. Where an entry is missing, the next backup is a full one.

mod block;
mod collecting;
mod directory;
mod history;
mod host;
mod increment;
mod inventory;
mod name;
mod notes;
mod place;
mod planning;
mod plugin_target;
mod proving;
mod sealed;
mod spool;
mod standing;
mod strangers;
mod stream;
mod taking;
mod target;
mod turn;

#[cfg(any(test, feature = "fuzz"))]
pub(crate) use increment::fuzz;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use self::collecting::Collector;
use self::host::Host;
use self::spool::Spool;
use crate::admission::Gate;
use crate::apply::tap::Tap;

pub(crate) use history::{Moment, Wanted, check, fetch, inventory, listed, open, open_one};
pub(crate) use host::Parts;
pub(crate) use inventory::{Inventory, Item};
pub(crate) use name::Name;
pub(crate) use place::Places;
pub(crate) use plugin_target::PluginTarget;
pub(crate) use proving::{CHILD_FLAG, prepare_child};
pub(crate) use standing::{Handle, Request, Taken};
pub(crate) use target::Target;
#[cfg(test)]
pub(crate) use target::{Meta, TargetError};

/// The threads that back up.
pub(crate) struct Running(Collector);

/// Starts both threads. They end when the stop channel closes. `dir` is this member's own directory for backups under way.
///
/// # Errors
/// When the system gives no thread.
pub(crate) fn start(parts: Parts, dir: PathBuf, tap: Tap, gate: Gate) -> io::Result<Running> {
    let spool = Arc::new(Mutex::new(Spool::new(&dir.join("spool"))));
    let collector = Collector { tap, gate, spool };
    let (running, stop) = (Running(collector.clone()), parts.stop.clone());
    std::thread::Builder::new().name("backup".into()).spawn(move || {
        // Without a spool all backups are full ones.
        let loaded = collector.spool.lock().load();
        if let Err(error) = loaded.and_then(|()| collector.start(stop)) {
            crate::warn!("changes are not collected; all backups will be full ones", error = error.to_string());
        }
        Host::new(parts, dir, collector).run();
    })?;
    Ok(running)
}

impl Running {
    /// Keeps what was applied last, for the next start. To be called when nothing is applied any more.
    pub(crate) fn finish(self) {
        self.0.collect();
    }
}
