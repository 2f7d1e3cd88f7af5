//! The `test` of a backup-target plugin: it must store a backup, list it, return it and delete it.

use std::path::Path;

use anyhow::Context as _;
use kuorum_base::trace::{self, Level};
use kuorum_plugin_host::{BackupMeta, Failure, Manifest, Prepared};
use kuorum_proto::kuorum::v1::PluginFilesGrant;
use sha2::{Digest as _, Sha256};

use super::outside::Lent;

/// The prefix of the backup's id. The rest is random, because a target may retain the backup for a long time.
const ID: &str = "kuorum-plugin-test";
/// The size of the backup. It spans several chunks, and several parts of a multipart upload if parts are small.
const BYTES: usize = 6_000_000;
const PIECE_BYTES: usize = 1 << 20;

/// Grants a temporary directory for each one that the manifest requests and the command line does not name.
pub(super) fn lend(lent: &Lent, manifest: &Manifest, scratch: &Path) -> anyhow::Result<Lent> {
    let mut lent = lent.clone();
    for asked in &manifest.files {
        if !lent.granted.files.iter().any(|grant| grant.name == asked.name) {
            let path = scratch.join(format!("files-{}", asked.name));
            std::fs::create_dir(&path).with_context(|| path.display().to_string())?;
            let directory = path.to_str().context("the path of the temporary directory is not UTF-8")?;
            lent.granted.files.push(PluginFilesGrant { name: asked.name.clone(), directory: directory.to_owned() });
        }
    }
    Ok(lent)
}

/// Takes a backup through the plugin's whole life cycle. The error is a sentence.
pub(super) fn check(prepared: &Prepared) -> Result<(), String> {
    // The host logs more detail than the plugin about failing servers and disks.
    trace::set_level(Level::Warn);
    let told = |failure: Failure| format!("it can't keep a backup: {failure}");
    let id = format!("{ID}-{:016x}", rand::random::<u64>());
    let content: Vec<u8> = (0..BYTES).map(|at| (at % 251).to_le_bytes()[0]).collect();
    let is_listed = || -> Result<bool, String> {
        let kept = prepared.list_backups().map_err(told)?;
        Ok(kept.iter().any(|kept| kept.meta.id == id && kept.complete))
    };

    let mut upload = prepared.begin_backup(meta(&id)).map_err(told)?;
    upload.write(&content[..PIECE_BYTES]).map_err(told)?;
    if is_listed()? {
        return Err("it lists a backup that is not finished".to_owned());
    }
    upload.write(&content[PIECE_BYTES..]).map_err(told)?;
    let sha256: [u8; 32] = Sha256::digest(&content).into();
    upload.finish(&sha256).map_err(told)?;
    if !is_listed()? {
        return Err("it does not list a backup that is finished".to_owned());
    }
    if read_all(prepared, &id).map_err(told)? != content {
        return Err("a backup comes back as something else".to_owned());
    }
    prepared
        .remove_backup(&id)
        .map_err(|failure| format!("it takes a backup and gives it back, and can't delete it: {failure}"))?;
    if is_listed()? { Err("it lists a backup that was removed".to_owned()) } else { Ok(()) }
}

fn meta(id: &str) -> BackupMeta<'_> {
    BackupMeta { id, base: None, revision: 1, raft_index: 1, cluster: 1, size_hint_bytes: BYTES as u64, format: "test" }
}

fn read_all(prepared: &Prepared, id: &str) -> Result<Vec<u8>, Failure> {
    let mut download = prepared.open_backup(id)?;
    let mut all = Vec::new();
    loop {
        let piece = download.read(PIECE_BYTES)?;
        all.extend_from_slice(&piece);
        // The size limit stops a plugin that never ends the download.
        if piece.is_empty() || all.len() > BYTES {
            return Ok(all);
        }
    }
}
