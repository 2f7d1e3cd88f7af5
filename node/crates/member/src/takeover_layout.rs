//! Where a takeover keeps Kuorum's files beside etcd's. A restore must not take those of etcd for current ones.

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

/// Refuses to restore from a data directory that Kuorum uses, or from the stale etcd database in it.
///
/// # Errors
/// A sentence that says how to get the data.
pub fn check_source(source: &Path) -> Result<()> {
    let absolute = std::path::absolute(source).with_context(|| source.display().to_string())?;
    let of_database = absolute.ancestors().nth(3).filter(|_| absolute.ends_with("member/snap/db"));
    let data_dir = of_database.unwrap_or(source);
    let staging = member_dir(data_dir).join(STAGING);
    let is_followed = has_marker(&staging, Marker::Following);
    if is_followed {
        return Ok(());
    }
    let has_taken_over = |dir: &PathBuf| {
        let has_wal = pinned::resolve(&dir.join(MEMBER).join(WAL)).exists();
        // An interrupted takeover does not count.
        (has_wal || has_stores(dir).unwrap_or(true)) && !has_marker(dir, Marker::Restoring)
    };
    if let Some(successor) = [data_dir.join(LEGACY_DIR), staging].into_iter().find(has_taken_over) {
        bail!(
            "{}: a member of Kuorum has gone on from this etcd, in {}: start that one, with --force-new-cluster if the \
             others are lost",
            source.display(),
            successor.display()
        );
    }
    if !source.is_file() && has_stores(data_dir).unwrap_or(false) {
        bail!(
            "{}: this is a data directory of Kuorum: start a member with it, and save a snapshot of that",
            data_dir.display()
        );
    }
    Ok(())
}

fn member_dir(data_dir: &Path) -> PathBuf {
    pinned::resolve(&data_dir.join(MEMBER))
}

fn has_marker(data_dir: &Path, marker: Marker) -> bool {
    member_dir(data_dir).join(marker.name()).exists()
}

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
