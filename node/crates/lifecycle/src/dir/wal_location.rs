//! Notices a wrong `--wal-dir`. A start, a rebuild or a salvage with it would leave the newest writes behind.

use std::fs;
use std::path::{self, PathBuf};

use anyhow::{Result, bail};
use kuorum_base::files::pinned;
use kuorum_base::{command, warn};
use kuorum_wal::{Index, Recovered, Term};

use super::{Marker, MemberDir, WAL, has_wal};
use crate::error::at;

impl MemberDir {
    /// Remembers the directory of the WAL in use. Best effort: the disk may be full.
    pub(crate) fn record_wal_dir(&self) {
        let record = || {
            let Some(name) = self.wal_dir_flag() else { return self.remove(Marker::WalDir) };
            let text = path::absolute(&name).map_err(at(&name))?.display().to_string();
            if self.read(Marker::WalDir)?.as_ref() == Some(&text) { Ok(()) } else { self.write(Marker::WalDir, text) }
        };
        if let Err(error) = record() {
            warn!(
                "--wal-dir can't be recorded, so a start without it looks like a lost WAL",
                error = error.to_string()
            );
        }
    }

    /// Refuses flags that name no WAL, or an outdated copy, while the WAL is still in its last place.
    pub fn check_wal_is_not_elsewhere(&self) -> Result<()> {
        // Whoever opens the data reports files that can't be read.
        let last = match self.read(Marker::WalDir) {
            Ok(Some(text)) => PathBuf::from(text),
            Ok(None) if self.has_stores().unwrap_or(false) => pinned::name_of(&self.path).join(WAL),
            Ok(None) | Err(_) => return Ok(()),
        };
        let is_same = fs::canonicalize(&last).ok() == fs::canonicalize(&self.wal_dir).ok();
        if is_same || !has_wal(&last).unwrap_or(false) {
            return Ok(());
        }
        let former = Self { wal_dir: last, ..self.clone() };
        let (named, last) = (self.wal_dir.display(), former.wal_dir.display());
        let flag = command::flag("wal-dir", &last.to_string());
        if !self.has_wal().unwrap_or(true) {
            bail!("{named}: no WAL, but this member has one in {last}: pass {flag}, or move its files here");
        }
        if let Some((own, former)) = self.read_wal().zip(former.read_wal())
            && own.metadata == former.metadata
            && end_of(&own) < end_of(&former)
        {
            bail!(
                "{named}: this WAL lacks writes of the one in {last}, which the last start used: pass \
                 {flag}. To go back to an older copy, move that directory away"
            );
        }
        Ok(())
    }
}

fn end_of(wal: &Recovered) -> (Term, Index) {
    wal.entries.last().map_or((wal.snapshot.term, wal.snapshot.index), |last| (last.term, last.index))
}
