//! Tests that a backup target lists more than the first page of its storage.
//!
//! Ids sort by time. So a truncated listing hides the newest backups, and a restore gives an old state.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use kuorum_base::clock::Stopwatch;
use kuorum_client::output;
use kuorum_external::TEST_ID_PREFIX;
use kuorum_plugin_host::{PluginFailure, PreparedPlugin};
use sha2::{Digest as _, Sha256};

use super::TargetTestFlags;

/// The numbers of backups to store. Each is one more than a usual page size.
const FEW: usize = 101;
const MANY: usize = 1_001;
/// A storage that needs longer for the few would need more than a minute to store and remove the many.
const FEW_TIME_MAX: Duration = Duration::from_secs(3);
const CONTENT: &[u8] = b"test";

/// Stores many tiny backups, lists them, and removes them.
pub(crate) fn check(prepared: &PreparedPlugin, flags: &TargetTestFlags) -> Result<()> {
    let mut stored = Vec::new();
    let checked = fill(prepared, flags, &mut stored);
    // A truncated listing shows the first ids, and a removal may depend on it.
    stored.sort();
    let removed = stored.iter().try_for_each(|id| prepared.remove_backup(id));
    checked?;
    removed.map_err(|failure| anyhow!("the plugin can't delete one of {} backups: {failure}", stored.len()))
}

fn fill(prepared: &PreparedPlugin, flags: &TargetTestFlags, stored: &mut Vec<String>) -> Result<()> {
    let started = Stopwatch::start();
    store_and_list(prepared, FEW, stored)?;
    // Whoever asks for a small backup wants a short test.
    if flags.backup_bytes.is_some_and(|bytes| bytes <= super::BACKUP_BYTES) {
        return Ok(());
    }
    if started.elapsed() > FEW_TIME_MAX {
        output::say(&format!("note: the storage is slow, so its listing is tested with {FEW} backups, not {MANY}"));
        return Ok(());
    }
    store_and_list(prepared, MANY, stored)
}

fn store_and_list(prepared: &PreparedPlugin, count: usize, stored: &mut Vec<String>) -> Result<()> {
    let run = rand::random::<u32>();
    let failed = |failure| anyhow!("the plugin can't store {count} backups: {failure}");
    while stored.len() < count {
        let id = format!("{TEST_ID_PREFIX}-{run:08x}{:08x}", stored.len());
        store(prepared, &id).map_err(failed)?;
        stored.push(id);
    }
    let listing = prepared.list_backups().map_err(failed)?.backups;
    let complete = BTreeSet::from_iter(listing.iter().filter(|found| found.complete).map(|found| &found.meta.id));
    let listed = stored.iter().filter(|id| complete.contains(id)).count();
    ensure!(
        listed == count,
        "the plugin lists only {listed} of {count} backups, so a restore would miss some: read all pages of the \
         storage's listing"
    );
    Ok(())
}

fn store(prepared: &PreparedPlugin, id: &str) -> Result<(), PluginFailure> {
    let mut upload = prepared.begin_backup(super::meta(id, CONTENT.len() as u64))?;
    upload.write(CONTENT)?;
    upload.finish(&Sha256::digest(CONTENT).into()).map(drop)
}
