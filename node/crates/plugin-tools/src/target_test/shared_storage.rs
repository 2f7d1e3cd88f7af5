//! Tests that a backup target removes only what belongs to one backup.
//!
//! A plugin with directories is first tried in temporary ones. In any storage, the host stops it before it deletes
//! what the test has not written.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use kuorum_external::Listings;
use kuorum_plugin_host::PreparedPlugin;

use super::TestBackup;
use crate::grants::LocalGrants;

const BACKUP_BYTES: usize = 1_000;
const FOREIGN_FILE: &str = "invoices.csv";

/// Tests a plugin that has only directories, beside foreign files. Returns a warning if it relies on the prefix of a
/// listing, which holds only for a member's directories.
pub(crate) fn rehearse(
    grants: &LocalGrants,
    scratch: &Path,
    prepare: &mut dyn FnMut(&LocalGrants, Listings) -> Result<PreparedPlugin>,
) -> Result<Option<String>> {
    if grants.granted.files.is_empty() || !grants.granted.http.is_empty() {
        return Ok(None);
    }
    let mut check_in = |folder: &str, listings| {
        let (mut grants, mut directories) = (grants.clone(), Vec::new());
        for grant in &mut grants.granted.files {
            let path = scratch.join(folder).join(&grant.name);
            std::fs::create_dir_all(&path).with_context(|| path.display().to_string())?;
            grant.directory = path.to_str().context("the path of the temporary directory is not UTF-8")?.to_owned();
            directories.push(path);
        }
        check(&prepare(&grants, listings)?, &directories)
    };
    check_in("shared", Listings::ByPrefix)?;
    let problem = check_in("listing-too-much", Listings::TooMuch).err();
    Ok(problem.map(|problem| format!("on a storage that ignores the prefix of a listing, {problem:#}")))
}

/// Stores three backups, and removes them one by one. A foreign file is put beside them in each of `directories`.
pub(super) fn check(prepared: &PreparedPlugin, directories: &[PathBuf]) -> Result<()> {
    let list = || {
        let listing =
            prepared.list_backups().map_err(|failure| anyhow!("the plugin can't list its backups: {failure}"))?;
        Ok::<_, anyhow::Error>(BTreeSet::from_iter(listing.backups.into_iter().map(|object| object.meta.id)))
    };
    let mut backups = [1, 2, 3].map(|byte| TestBackup::new(BACKUP_BYTES as u64, vec![byte; BACKUP_BYTES]));
    // One id begins with another.
    backups[1].id = format!("{}0", backups[0].id);
    backups.iter_mut().try_for_each(|backup| backup.store(prepared))?;
    directories.iter().try_for_each(|directory| add_foreign_files(directory))?;
    for (done, backup) in backups.iter().enumerate() {
        backup.remove(prepared)?;
        let listed = list()?;
        ensure!(
            backups[done + 1..].iter().all(|other| listed.contains(&other.id)),
            "the plugin deletes other backups too when it deletes one: match the whole ID, not a prefix"
        );
    }
    Ok(())
}

fn add_foreign_files(directory: &Path) -> Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            add_foreign_files(&path)?;
        }
    }
    std::fs::write(directory.join(FOREIGN_FILE), "not a backup").with_context(|| directory.display().to_string())
}
