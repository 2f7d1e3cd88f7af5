//! Keeps a member in the directories that it has opened: the data directory, `member`, and the WAL's.
//!
//! They are [pinned](pinned), so no write follows a name into another volume. A member whose directory has lost its
//! name then exits, since its next start would not find the writes that it acknowledges.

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

    /// Like [`Self::pin_data`], and with the WAL's directory.
    pub fn pin(config: &Config) -> Result<Self, FileError> {
        Self::pin_data(config)?;
        pin_if_present(&config.member.wal_dir())?;
        Ok(Self::of(config))
    }

    /// Releases the pins, so that the next ones are of the directories that have the names then. No file may be open.
    pub(crate) fn unpin(config: &Config) -> Result<(), FileError> {
        let names = [config.member.data_dir.clone(), config.member.wal_dir()];
        names.iter().try_for_each(|name| pinned::release(name).map_err(at(name)))
    }

    /// A pinned directory that has lost its name.
    pub(crate) fn displaced(config: &Config) -> Option<Displaced> {
        pinned::displaced(&[&config.member.data_dir, &config.member.wal_dir()])
    }

    /// Starts the thread that calls [`Self::exit_if_displaced`], until the process ends.
    pub fn watch_names(config: &Config, store: CurrentStore) -> io::Result<()> {
        let config = config.clone();
        let watch = move || {
            loop {
                Self::exit_if_displaced(&config, &store);
                std::thread::sleep(WATCH_INTERVAL);
            }
        };
        std::thread::Builder::new().name("dir-watch".into()).spawn(watch).map(drop)
    }

    /// A directory that was only deleted is corruption. The member then serves its open files, which may be the only
    /// copy.
    pub fn exit_if_displaced(config: &Config, store: &CurrentStore) {
        let Some(found) = Self::displaced(config).filter(|found| found.is_replaced || !found.is_deleted) else {
            return;
        };
        if !found.is_deleted {
            fatal!(
                "a directory of this member has lost its name, so the member exits; it has written nothing there since",
                reason = found.to_string(),
                remedy = "all acknowledged writes are in the directory that it had opened, which may now be below a \
                          mount point; put the directory that it is to serve in place, and start it again"
            );
        }
        // If only the WAL is gone, the store can still take its newest writes.
        if let Err(error) = store.get().persist() {
            warn!("the store can't be flushed", error = error.to_string());
        }
        fatal!(
            "a directory of this member is gone, so the member exits; it has written nothing into the new one",
            reason = found.to_string(),
            remedy = "start it again, and it says what it lacks"
        );
    }
}

/// A directory that is missing or closed is reported where it is needed, with its remedy.
fn pin_if_present(name: &Path) -> Result<(), FileError> {
    match pinned::pin(name) {
        Err(error) if super::is_missing(&error) || error.kind() == ErrorKind::PermissionDenied => Ok(()),
        outcome => outcome.map_err(at(name)),
    }
}
