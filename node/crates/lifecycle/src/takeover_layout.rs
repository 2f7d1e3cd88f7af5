//! Where a takeover keeps Kuorum's files beside etcd's. A restore must not take those of etcd for current ones.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};

use crate::dir::{Marker, MemberDir};

/// The name of the legacy data directory next to `member`.
pub const LEGACY_DIR: &str = "kuorum";
/// The name of the staging data directory in `member`.
pub(crate) const STAGING: &str = "takeover";

/// Refuses to restore from a data directory that Kuorum uses, or from the stale etcd database in it.
///
/// # Errors
/// A sentence that says how to get the data.
pub(crate) fn check_source(source: &Path) -> Result<()> {
    let absolute = std::path::absolute(source).with_context(|| source.display().to_string())?;
    let of_database = absolute.ancestors().nth(3).filter(|_| absolute.ends_with("member/snap/db"));
    let data_dir = of_database.unwrap_or(source);
    let staging = MemberDir::within(data_dir).path().join(STAGING);
    let is_followed = MemberDir::within(&staging).has(Marker::Following);
    if is_followed {
        return Ok(());
    }
    let has_taken_over = |dir: &PathBuf| {
        let member_dir = MemberDir::within(dir);
        // An interrupted takeover does not count.
        (member_dir.wal_dir().exists() || member_dir.has_stores().unwrap_or(true)) && !member_dir.has(Marker::Restoring)
    };
    if let Some(successor) = [data_dir.join(LEGACY_DIR), staging].into_iter().find(has_taken_over) {
        bail!(
            "{}: a member of Kuorum has gone on from this etcd, in {}: start that one, with --force-new-cluster if the \
             others are lost",
            source.display(),
            successor.display()
        );
    }
    if !source.is_file() && MemberDir::within(data_dir).has_stores().unwrap_or(false) {
        bail!(
            "{}: this is a data directory of Kuorum: start a member with it, and save a snapshot of that",
            data_dir.display()
        );
    }
    Ok(())
}
