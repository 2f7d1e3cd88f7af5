//! The places where a takeover keeps Kuorum's files beside etcd's.
//!
//! In a takeover, Kuorum starts on etcd's data directory. etcd's files are stale afterwards, and a restore must not use
//! them.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use kuorum_base::files::pinned;

use crate::layout::{self, MEMBER, Marker, WAL};

/// The name of the legacy data directory next to `member`.
pub const LEGACY_DIR: &str = "kuorum";
/// The name of the staging data directory in `member`.
pub const STAGING: &str = "takeover";

/// Refuses to restore from a data directory that Kuorum uses, or from the stale etcd database in it. `source` is a
/// snapshot file, a data directory, or the `member/snap/db` of one.
///
/// # Errors
/// A sentence that says how to get the data.
pub fn check_source(source: &Path) -> Result<()> {
    let absolute = std::path::absolute(source).with_context(|| source.display().to_string())?;
    let is_etcd_database = absolute.ends_with("member/snap/db");
    let data_dir = if is_etcd_database { absolute.ancestors().nth(3).unwrap_or(source) } else { source };

    // While Kuorum only follows etcd, etcd's files are still the current ones.
    let staging = member_dir(data_dir).join(STAGING);
    if has_marker(&staging, Marker::Following) {
        return Ok(());
    }

    for successor in [data_dir.join(LEGACY_DIR), staging] {
        if has_taken_over(&successor) {
            bail!(
                "{}: this etcd data is outdated, since a Kuorum member took it over, and has its data in {}. Start \
                 that member instead, with --force-new-cluster if the other members are lost",
                source.display(),
                successor.display()
            );
        }
    }

    if !source.is_file() && has_stores(data_dir).unwrap_or(false) {
        bail!(
            "{}: this is a data directory of Kuorum, and not a snapshot. Start a member on it, and run \
             `kuorum snapshot save`",
            data_dir.display()
        );
    }
    Ok(())
}

/// Returns true if a finished takeover has put Kuorum's data into `dir`. A directory that can't be read counts as such.
fn has_taken_over(dir: &Path) -> bool {
    let has_wal = pinned::resolve(&dir.join(MEMBER).join(WAL)).exists();
    let has_data = has_wal || has_stores(dir).unwrap_or(true);
    // An interrupted takeover does not count.
    has_data && !has_marker(dir, Marker::Restoring)
}

fn member_dir(data_dir: &Path) -> PathBuf {
    pinned::resolve(&data_dir.join(MEMBER))
}

fn has_marker(data_dir: &Path, marker: Marker) -> bool {
    member_dir(data_dir).join(marker.name()).exists()
}

/// Returns true if the data directory has a store of Kuorum. A missing directory has none.
fn has_stores(data_dir: &Path) -> io::Result<bool> {
    let entries = match fs::read_dir(member_dir(data_dir)) {
        Ok(entries) => entries,
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(false),
        Err(error) => return Err(error),
    };

    for entry in entries {
        if layout::is_store(&entry?.file_name().to_string_lossy()) {
            return Ok(true);
        }
    }
    Ok(false)
}
