//! Backups of the store, and any moment restored from them.
//!
//! ```text
//!   apply --tap--> collecting --> spool        entries since the last backup, on this member's disk
//!   WAL -------------^              |          what the tap lacks after a crash or a burst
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
//! the one that took the backups is lost. Where an entry is missing, the next backup is a full one, and the [`gap`] is
//! reported. Each backup names its [`origin`], so that clusters with the same id are told apart.

mod block;
mod collecting;
mod directory;
mod gap;
mod history;
mod host;
mod increment;
mod inventory;
mod name;
mod notes;
mod origin;
mod place;
mod planning;
mod plugin_target;
mod proving;
mod sealed;
mod spool;
mod standing;
mod stream;
mod taking;
mod target;
mod turn;

#[cfg(any(test, feature = "fuzz"))]
pub use increment::fuzz;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kuorum_base::warn;
use kuorum_state::admission::Gate;
use kuorum_state::apply::tap::Tap;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::{Opening, Reader, Refused};
use parking_lot::Mutex;

use self::collecting::Collector;
use self::host::Host;
use self::spool::Spool;

pub use gap::Gap;
pub use history::{Moment, Wanted, check, fetch, inventory, listed, open, open_one};
pub use host::Parts;
pub use inventory::{Inventory, Item};
pub use name::Name;
pub use place::Places;
pub use plugin_target::PluginTarget;
pub use proving::{CHILD_FLAG, prepare_child};
pub use standing::{Handle, Request, Taken};
pub use target::Target;

/// The directory of the spool, below this member's directory for backups.
const SPOOL: &str = "spool";

/// The threads that back up.
pub struct Running(Collector);

/// Makes the tap for a store at this revision. To be called before anything is applied. The tap is open, and the WAL releases
/// nothing, until the threads know better.
pub fn tap(dir: &Path, wal: &Reader, opening: Opening, revision: Revision) -> Tap {
    let refused = Refused::open(dir.join(SPOOL).join(spool::REFUSED), opening);
    wal.keep_behind(Some(refused.after()));
    Tap::new(refused, opening.applied, revision)
}

/// Starts both threads. They end when the stop channel closes. `dir` is this member's own directory for backups under way.
///
/// # Errors
/// When the system gives no thread.
pub fn start(parts: Parts, dir: PathBuf, (tap, wal): (Tap, Reader), gate: Gate) -> io::Result<Running> {
    let spool = Arc::new(Mutex::new(Spool::new(&dir.join(SPOOL))));
    let collector = Collector { tap, wal, gate, spool };
    let (running, stop) = (Running(collector.clone()), parts.stop.clone());
    std::thread::Builder::new().name("backup".into()).spawn(move || {
        let loaded = collector.spool.lock().load();
        if let Err(error) = loaded {
            warn!("the changes that were collected for backups can't be read", error = error.to_string());
        }
        if let Err(error) = collector.start(stop) {
            collector.wal.keep_behind(None);
            warn!("changes are collected only when backups are listed or taken", error = error.to_string());
        }
        Host::new(parts, dir, collector).run();
    })?;
    Ok(running)
}

impl Running {
    /// Keeps what was applied last, for the next start. To be called when nothing is applied any more.
    pub fn finish(self) {
        self.0.collect();
        // What is not durable is read from the WAL.
        self.0.sync().ok();
    }
}
