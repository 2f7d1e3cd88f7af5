//! Keeps a member in the directories that it has opened: the data directory, `member`, and the WAL's.
//!
//! They are [pinned](pinned): the member holds them open, so no write follows a path into another volume. A directory
//! is *displaced*, or has *lost its name*, if its path no longer leads to it, as after a rename, a mount or an unmount.
//! The member then exits, since its next start would not find the writes that it acknowledges.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use kuorum_base::files::pinned::{self, Displaced};
use kuorum_base::{fatal, warn};
use kuorum_config::Config;
use kuorum_store::mvcc::CurrentStore;

use super::{MEMBER, MemberDir};
use crate::error::{FileError, at};

/// How often a running member checks the names. The pins keep the writes safe meanwhile.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);

impl MemberDir {
    /// Pins the data directory and `member`, unless they are pinned already or missing.
    pub fn pin_data(config: &Config) -> Result<Self, FileError> {
        pin_if_present(&config.member.data_dir)?;
        pin_if_present(&config.member.data_dir.join(MEMBER))?;
        Ok(Self::of(config))
    }

    /// Pins the data directory, `member` and the WAL directory, unless they are pinned already or missing.
    pub fn pin(config: &Config) -> Result<Self, FileError> {
        Self::pin_data(config)?;
        pin_if_present(&config.member.wal_dir())?;
        Ok(Self::of(config))
    }

    /// Releases the pins. The next pins then hold whichever directories are at these paths. No file may be open.
    pub(crate) fn unpin(config: &Config) -> Result<(), FileError> {
        for dir in [&config.member.data_dir, &config.member.wal_dir()] {
            pinned::release(dir).map_err(at(dir))?;
        }
        Ok(())
    }

    /// Returns a pinned directory whose path no longer leads to it, or `None` if all are in place.
    pub(crate) fn displaced(config: &Config) -> Option<Displaced> {
        pinned::displaced(&[&config.member.data_dir, &config.member.wal_dir()])
    }

    /// Starts the thread that ends the process if the data or WAL directory is moved, unmounted or replaced. It calls
    /// [`Self::exit_if_displaced`] at intervals.
    pub fn watch_names(config: &Config, store: CurrentStore) -> io::Result<()> {
        let config = config.clone();
        std::thread::Builder::new().name("dir-watch".into()).spawn(move || {
            loop {
                Self::exit_if_displaced(&config, &store);
                std::thread::sleep(WATCH_INTERVAL);
            }
        })?;
        Ok(())
    }

    /// Ends the process if a pinned directory was moved, mounted over, unmounted, or replaced by a new one.
    pub fn exit_if_displaced(config: &Config, store: &CurrentStore) {
        let Some(displaced) = Self::displaced(config) else { return };
        // A directory that was only deleted counts as corruption. The member then serves its open files, which may be
        // the only copy.
        if displaced.is_deleted && !displaced.is_replaced {
            return;
        }

        if !displaced.is_deleted {
            fatal!(
                "a directory of this member has lost its name (it was moved, unmounted or mounted over), so the member \
                 exits",
                reason = displaced.to_string(),
                remedy = "put the directory that this member should serve at its path, and start the member again. \
                          Keep the directory that it had opened: all acknowledged writes are there, and it may now be \
                          below a mount point"
            );
        }

        // If only the WAL is gone, the store can still take its newest writes.
        if let Err(error) = store.get().persist() {
            warn!("the store can't be flushed", error = error.to_string());
        }
        fatal!(
            "a directory of this member was deleted and replaced, so the member exits; it wrote nothing into the new \
             directory",
            reason = displaced.to_string(),
            remedy = "start the member again; it then reports which data is missing"
        );
    }
}

/// Pins a directory. One that is missing or not accessible is skipped: the code that needs it reports that, with a
/// remedy.
fn pin_if_present(name: &Path) -> Result<(), FileError> {
    match pinned::pin(name) {
        Err(error) if super::is_missing(&error) || error.kind() == ErrorKind::PermissionDenied => Ok(()),
        outcome => outcome.map_err(at(name)),
    }
}
