//! The `test` of a backup-target plugin: it must store a backup, list it, return it and delete it.

use std::path::Path;

use anyhow::{Context as _, Result};
use kuorum_base::logging::{self, Level};
use kuorum_plugin_host::{BackupMeta, Manifest, PluginFailure, PreparedPlugin};
use kuorum_proto::kuorum::v1::PluginFilesGrant;
use sha2::{Digest as _, Sha256};

use super::grants::LocalGrants;

/// The prefix of the backup's id. The rest is random, because a target may retain the backup for a long time.
const ID_PREFIX: &str = "kuorum-plugin-test";
/// The size of the backup. It spans several chunks, and several parts of a multipart upload if parts are small.
const BACKUP_BYTES: usize = 6_000_000;
const CHUNK_BYTES: usize = 1 << 20;

/// Grants a temporary directory for each one that the manifest requests and the command line does not name.
pub(super) fn grant_temp_dirs(mut grants: LocalGrants, manifest: &Manifest, scratch: &Path) -> Result<LocalGrants> {
    for requested in &manifest.files {
        if !grants.granted.files.iter().any(|grant| grant.name == requested.name) {
            let path = scratch.join(format!("files-{}", requested.name));
            std::fs::create_dir(&path).with_context(|| path.display().to_string())?;
            let directory = path.to_str().context("the path of the temporary directory is not UTF-8")?.to_owned();
            grants.granted.files.push(PluginFilesGrant { name: requested.name.clone(), directory });
        }
    }
    Ok(grants)
}

/// Takes a backup through the plugin's whole life cycle. The error is a sentence.
pub(super) fn check(prepared: &PreparedPlugin) -> Result<(), String> {
    // The host logs more detail than the plugin about failing servers and disks.
    logging::set_level(Level::Warn);
    let describe = |failure: PluginFailure| format!("it can't keep a backup: {failure}");
    let id = format!("{ID_PREFIX}-{:016x}", rand::random::<u64>());
    let content: Vec<u8> = (0..BACKUP_BYTES).map(|at| (at % 251).to_le_bytes()[0]).collect();
    let is_listed = || -> Result<bool, String> {
        let stored = prepared.list_backups().map_err(describe)?;
        Ok(stored.iter().any(|stored| stored.meta.id == id && stored.complete))
    };

    let mut upload = prepared.begin_backup(meta(&id)).map_err(describe)?;
    upload.write(&content[..CHUNK_BYTES]).map_err(describe)?;
    if is_listed()? {
        return Err("it lists a backup that is not finished".to_owned());
    }
    upload.write(&content[CHUNK_BYTES..]).map_err(describe)?;
    let sha256: [u8; 32] = Sha256::digest(&content).into();
    upload.finish(&sha256).map_err(describe)?;
    if !is_listed()? {
        return Err("it does not list a backup that is finished".to_owned());
    }
    if read_all(prepared, &id).map_err(describe)? != content {
        return Err("a backup comes back as something else".to_owned());
    }
    let removed = prepared.remove_backup(&id);
    removed.map_err(|failure| format!("it takes a backup and gives it back, and can't delete it: {failure}"))?;
    if is_listed()? { Err("it lists a backup that was removed".to_owned()) } else { Ok(()) }
}

fn meta(id: &str) -> BackupMeta<'_> {
    BackupMeta {
        id,
        base: None,
        revision: 1,
        raft_index: 1,
        cluster: 1,
        size_hint_bytes: BACKUP_BYTES as u64,
        format: "test",
    }
}

fn read_all(prepared: &PreparedPlugin, id: &str) -> Result<Vec<u8>, PluginFailure> {
    let mut download = prepared.open_backup(id)?;
    let mut all = Vec::new();
    loop {
        let chunk = download.read(CHUNK_BYTES)?;
        all.extend_from_slice(&chunk);
        // The size limit stops a plugin that never ends the download.
        if chunk.is_empty() || all.len() > BACKUP_BYTES {
            return Ok(all);
        }
    }
}
