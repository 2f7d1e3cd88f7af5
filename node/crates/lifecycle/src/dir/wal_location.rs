//! Tells a wrong `--wal-dir` from a lost WAL. A rebuild for the first would set the store aside without its newest writes.

use std::path::{self, PathBuf};

use anyhow::{Result, bail};
use kuorum_base::warn;

use super::{Marker, MemberDir, WAL, has_wal};
use crate::error::at;

impl MemberDir {
    /// Remembers the directory of the WAL in use. Best effort: the disk may be full.
    pub(crate) fn record_wal_dir(&self) {
        let record = || {
            if self.wal_dir == self.path.join(WAL) {
                return self.remove(Marker::WalDir);
            }
            let text = path::absolute(&self.wal_dir).map_err(at(&self.wal_dir))?.display().to_string();
            if self.read(Marker::WalDir)?.as_ref() == Some(&text) { Ok(()) } else { self.write(Marker::WalDir, text) }
        };
        if let Err(error) = record() {
            warn!(
                "--wal-dir can't be recorded, so a start without it looks like a lost WAL",
                error = error.to_string()
            );
        }
    }

    /// Refuses flags that name no WAL while it is still in its last place.
    pub(crate) fn check_wal_is_not_elsewhere(&self) -> Result<()> {
        // Whoever opens the data reports files that can't be read.
        let last = match self.read(Marker::WalDir) {
            Ok(Some(text)) => PathBuf::from(text),
            Ok(None) if self.has_stores().unwrap_or(false) => self.path.join(WAL),
            Ok(None) | Err(_) => return Ok(()),
        };
        if !self.has_wal().unwrap_or(true) && has_wal(&last).unwrap_or(false) {
            let (named, last) = (self.wal_dir.display(), last.display());
            bail!("{named}: no WAL, but this member has one in {last}: pass --wal-dir={last}, or move its files here");
        }
        Ok(())
    }
}
