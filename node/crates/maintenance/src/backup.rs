//! Scheduled backups and point-in-time restore.
//!
//! ```text
//!   apply --tap--> collector --> spool         entries since the last backup, on this member's disk
//!   WAL -------------^             |           what the tap lacks after a crash or a burst
//!   snapshot --> backup thread <---+           takes backups, verifies them, deletes old ones
//!                     |
//!                   target                     a plain directory, or storage behind a plugin
//!                     |
//!                  restore                     replays backups up to a revision or a time
//! ```
//!
//! A full backup is a snapshot in etcd's format. An increment (incremental backup) holds the Raft entries applied since its base.
//! A chain is a full backup and the increments that build on it. A restore replays them up to the restore point. So nothing
//! depends on the MVCC history in the store: clients compact it every few minutes, and no compaction waits for a backup.
//!
//! Backups may be encrypted to age recipients, see [`crate::encryption`].
//!
//! An increment needs every entry since its base. Each member collects entries as it applies them, so it can take over from a
//! member that fails. If an entry is missing, the next backup is a full one, and the [`gap`] is reported. Each backup names its
//! [`origin`], which tells clusters with the same id apart.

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

/// The spool's directory, below this member's backup state directory.
const SPOOL: &str = "spool";

/// The running `backup` and `collect` threads.
pub struct Running(Collector);

/// Makes the tap for a store at this revision. Call it before anything is applied. The tap starts open, and the WAL retains
/// all entries, until the threads know whether this member takes backups.
pub fn tap(dir: &Path, wal: &Reader, opening: Opening, revision: Revision) -> Tap {
    let refused = Refused::open(dir.join(SPOOL).join(spool::REFUSED), opening);
    wal.keep_behind(Some(refused.after()));
    Tap::new(refused, opening.applied, revision)
}

/// Starts both threads. They end when the stop channel closes. `dir` holds this member's spool and backup state.
///
/// # Errors
/// When the OS cannot spawn a thread.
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
    /// Spools the last applied entries for the next start. Call it after apply has stopped.
    pub fn finish(self) {
        self.0.collect();
        // If the sync fails, the next start reads the entries from the WAL.
        self.0.sync().ok();
    }
}
