//! Notices a wrong `--wal-dir`. A start, a rebuild or a salvage with it would leave the newest writes behind.

use std::fs;
use std::path::{self, PathBuf};

use anyhow::{Result, bail};
use kuorum_base::files::pinned;
use kuorum_base::{command, warn};
use kuorum_wal::{Index, Recovered, Term};

use super::{Marker, MemberDir, WAL, has_wal};
use crate::error::{FileError, at};

impl MemberDir {
    /// Remembers the directory of the WAL in use. Best effort: the disk may be full.
    pub(crate) fn record_wal_dir(&self) {
        if let Err(error) = self.update_wal_dir_marker() {
            warn!(
                "--wal-dir can't be recorded, so a start without it looks like a lost WAL",
                error = error.to_string()
            );
        }
    }

    /// Makes the marker hold the absolute path of `--wal-dir`. Removes the marker if the WAL is in its default place.
    fn update_wal_dir_marker(&self) -> Result<(), FileError> {
        let Some(wal_dir) = self.wal_dir_flag() else { return self.remove(Marker::WalDir) };

        let absolute = path::absolute(&wal_dir).map_err(at(&wal_dir))?.display().to_string();
        if self.read(Marker::WalDir)?.as_ref() == Some(&absolute) {
            return Ok(());
        }
        self.write(Marker::WalDir, absolute)
    }

    /// Refuses flags that name no WAL, or an outdated copy of it, while the WAL is still where the last start had it.
    pub fn check_wal_is_not_elsewhere(&self) -> Result<()> {
        let Some(last_dir) = self.last_wal_dir() else { return Ok(()) };
        let is_same_dir = fs::canonicalize(&last_dir).ok() == fs::canonicalize(&self.wal_dir).ok();
        if is_same_dir || !has_wal(&last_dir).unwrap_or(false) {
            return Ok(());
        }

        let former = Self { wal_dir: last_dir, ..self.clone() };
        let named = self.wal_dir.display();
        let last = former.wal_dir.display();
        let flag = command::flag("wal-dir", &last.to_string());
        if !self.has_wal().unwrap_or(true) {
            bail!("{named}: no WAL, but this member has one in {last}: pass {flag}, or move its files here");
        }

        if let Some(named_wal) = self.read_wal()
            && let Some(last_wal) = former.read_wal()
            && named_wal.metadata == last_wal.metadata
            && end_of(&named_wal) < end_of(&last_wal)
        {
            bail!(
                "{named}: this WAL is older than the one in {last}, which the last start used: pass {flag}. To go \
                 back to the older WAL and lose the later writes, move {last} away"
            );
        }
        Ok(())
    }

    /// Returns the WAL directory of the last start. Returns `None` for a new member, and if the marker can't be read.
    fn last_wal_dir(&self) -> Option<PathBuf> {
        // Whoever opens the data reports files that can't be read.
        match self.read(Marker::WalDir) {
            Ok(Some(text)) => Some(PathBuf::from(text)),
            Ok(None) if self.has_stores().unwrap_or(false) => Some(pinned::name_of(&self.path).join(WAL)),
            Ok(None) | Err(_) => None,
        }
    }
}

/// Returns the term and the index of a WAL's last entry, or those of its snapshot if it has no entry.
pub(crate) fn end_of(wal: &Recovered) -> (Term, Index) {
    match wal.entries.last() {
        Some(last) => (last.term, last.index),
        None => (wal.snapshot.term, wal.snapshot.index),
    }
}
