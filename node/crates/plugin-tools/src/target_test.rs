//! The `test` of a backup-target plugin: it must store a backup, list it, return it and delete it. Then it must do so
//! with a backup that is larger than its memory, and with many backups.

pub(super) mod long_listing;
pub(super) mod shared_storage;

use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Args;
use kuorum_base::logging::{self, Level};
use kuorum_base::size::whole_mebibytes;
use kuorum_external::TEST_ID_PREFIX;
use kuorum_plugin_host::{BackupMeta, Manifest, PluginFailure, PreparedPlugin};
use kuorum_proto::kuorum::v1::PluginFilesGrant;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::grants::LocalGrants;

/// The size of the backup. It spans several chunks, and several parts of a multipart upload if parts are small.
const BACKUP_BYTES: u64 = 6_000_000;
const CHUNK_BYTES: usize = 1 << 20;
/// The large backup exceeds the plugin's memory by this much.
const EXCESS_BYTES: u64 = 4 << 20;
/// The memory limit under which a plugin with twice as much or more is tried first, to keep the test short.
const LOWERED_MEMORY_BYTES: u64 = 32 << 20;
const STREAM_ADVICE: &str = "Do not keep a backup in memory: stream it with the SDK's host::http_stream, or store it \
                             in parts with backup_target::Parts. Both are in the Rust SDK. A target in Python can't \
                             store a backup that is larger than its memory.";
const SERVER_ADVICE: &str = "Check the size limits of its storage, or store parts with the SDK's backup_target::Parts.";

#[derive(Args, Debug)]
pub(super) struct TargetTestFlags {
    /// For a backup target: the size of a test backup that it must store and return (default: a few MiB more than the
    /// memory limit that it is tested with).
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) backup_bytes: Option<u64>,
}

/// The outcome of the large backup.
pub(super) struct LargeBackup {
    bytes: u64,
    /// The memory limit that the plugin had for it.
    memory_bytes: u64,
    /// The size limit, the remedy and the cause, if it failed.
    pub(super) problem: Option<String>,
}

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

/// Tests a target. `prepare` starts the plugin again with another memory limit. The error is a sentence.
pub(super) fn check(
    prepared: &PreparedPlugin,
    flags: &TargetTestFlags,
    prepare: impl Fn(u64) -> Option<PreparedPlugin>,
) -> Result<LargeBackup> {
    // The host logs more detail than the plugin about failing servers and disks.
    logging::set_level(Level::Warn);
    let pattern = (0..CHUNK_BYTES).map(|at| (at % 251).to_le_bytes()[0]).collect();
    let first_bytes = flags.backup_bytes.map_or(BACKUP_BYTES, |bytes| bytes.min(BACKUP_BYTES));
    TestBackup::new(first_bytes, pattern).life_cycle(prepared)?;
    shared_storage::check(prepared, &[])?;
    match flags.backup_bytes {
        Some(bytes) if bytes == first_bytes => {
            return Ok(LargeBackup { bytes, memory_bytes: prepared.limits().memory_bytes, problem: None });
        }
        Some(bytes) => return LargeBackup::through(prepared, bytes).required(),
        None => {}
    }
    let beyond_memory = |prepared: &PreparedPlugin| {
        LargeBackup::through(prepared, prepared.limits().memory_bytes.max(BACKUP_BYTES) + EXCESS_BYTES)
    };
    // A plugin may need more than the lowered limit for its parts, so only a failure at its own limit counts.
    let lowered = (prepared.limits().memory_bytes >= 2 * LOWERED_MEMORY_BYTES).then(|| prepare(LOWERED_MEMORY_BYTES));
    let passed = lowered.flatten().map(|lowered| beyond_memory(&lowered)).filter(|large| large.problem.is_none());
    let large = passed.unwrap_or_else(|| beyond_memory(prepared));
    // Plugins from before `http-stream` must keep their exit code.
    if prepared.streams_http() { large.required() } else { Ok(large) }
}

impl LargeBackup {
    fn through(prepared: &PreparedPlugin, bytes: u64) -> Self {
        // Random, so that compression does not shrink it.
        let mut block = vec![0; CHUNK_BYTES];
        rand::fill(&mut block[..]);
        let mut backup = TestBackup::new(bytes, block);
        let memory_bytes = prepared.limits().memory_bytes;
        let problem = backup.life_cycle(prepared).err().map(|cause| {
            // The failure is what the author needs to know, and a failed cleanup adds nothing to it.
            prepared.remove_backup(&backup.id).ok();
            let limit = match backup.written {
                written if written < bytes => {
                    format!("the plugin stores backups of only about {}", whole_mebibytes(written))
                }
                _ => format!("the plugin fails on a backup of {}", whole_mebibytes(bytes)),
            };
            let advice = if backup.has_run_out { STREAM_ADVICE } else { SERVER_ADVICE };
            format!("{limit}, with {} of memory. {advice} The cause: {cause}", whole_mebibytes(memory_bytes))
        });
        Self { bytes, memory_bytes, problem }
    }

    fn required(self) -> Result<Self> {
        if let Some(problem) = self.problem {
            bail!(problem);
        }
        Ok(self)
    }

    /// Returns the line for a backup that has passed.
    pub(super) fn text(&self) -> Option<String> {
        let backup = whole_mebibytes(self.bytes);
        let memory = whole_mebibytes(self.memory_bytes);
        self.problem
            .is_none()
            .then(|| format!("stored and read back a backup of {backup}, with a memory limit of {memory}"))
    }

    pub(super) fn json(&self) -> Value {
        json!({ "bytes": self.bytes, "memory_bytes": self.memory_bytes, "passed": self.problem.is_none() })
    }
}

/// A backup that is generated while it is written: one block again and again, each time stamped with its offset.
struct TestBackup {
    id: String,
    bytes: u64,
    block: Vec<u8>,
    written: u64,
    /// Whether the plugin has trapped or exceeded a limit, as opposed to reporting a failure.
    has_run_out: bool,
}

impl TestBackup {
    fn new(bytes: u64, block: Vec<u8>) -> Self {
        // The id is random, because a target may retain the backup for a long time.
        Self {
            id: format!("{TEST_ID_PREFIX}-{:016x}", rand::random::<u64>()),
            bytes,
            block,
            written: 0,
            has_run_out: false,
        }
    }

    /// Takes the backup through the plugin's whole life cycle. The error is a sentence.
    fn life_cycle(&mut self, prepared: &PreparedPlugin) -> Result<()> {
        self.store(prepared)?;
        self.remove(prepared)
    }

    fn store(&mut self, prepared: &PreparedPlugin) -> Result<()> {
        let checked = self.store_and_read(prepared).map_err(|failure| {
            self.has_run_out = !matches!(failure, PluginFailure::Transient { .. } | PluginFailure::Permanent(_));
            anyhow!("the plugin can't store a backup: {failure}")
        })?;
        checked.map_err(anyhow::Error::msg)
    }

    fn remove(&self, prepared: &PreparedPlugin) -> Result<()> {
        let removed = prepared.remove_backup(&self.id);
        removed.map_err(|failure| anyhow!("the plugin stores and returns a backup, but can't delete it: {failure}"))?;
        let is_listed =
            self.is_listed(prepared).map_err(|failure| anyhow!("the plugin can't store a backup: {failure}"))?;
        ensure!(!is_listed, "the plugin lists a backup that was removed");
        Ok(())
    }

    /// Stores the backup and reads it back. The outer error is a failed call. The inner one is a wrong answer.
    fn store_and_read(&mut self, prepared: &PreparedPlugin) -> Result<Result<(), &'static str>, PluginFailure> {
        let mut upload = prepared.begin_backup(meta(&self.id, self.bytes))?;
        let mut hash = Sha256::new();
        while self.written < self.bytes {
            self.block[..size_of::<u64>()].copy_from_slice(&self.written.to_le_bytes());
            let chunk =
                &self.block[..usize::try_from(self.bytes - self.written).unwrap_or(usize::MAX).min(CHUNK_BYTES)];
            upload.write(chunk)?;
            hash.update(chunk);
            if self.written == 0 && self.is_listed(prepared)? {
                return Ok(Err("the plugin lists a backup that is not finished"));
            }
            self.written += chunk.len() as u64;
        }
        let sha256: [u8; 32] = hash.finalize().into();
        upload.finish(&sha256)?;
        if !self.is_listed(prepared)? {
            return Ok(Err("the plugin does not list a backup that is finished"));
        }
        Ok(if self.hash_of_download(prepared)? == sha256 {
            Ok(())
        } else {
            Err("the plugin returns other bytes than were stored in a backup")
        })
    }

    fn is_listed(&self, prepared: &PreparedPlugin) -> Result<bool, PluginFailure> {
        Ok(prepared.list_backups()?.backups.iter().any(|stored| stored.meta.id == self.id && stored.complete))
    }

    fn hash_of_download(&self, prepared: &PreparedPlugin) -> Result<[u8; 32], PluginFailure> {
        let mut download = prepared.open_backup(&self.id)?;
        let mut hash = Sha256::new();
        let mut bytes = 0;
        loop {
            let chunk = download.read(CHUNK_BYTES)?;
            hash.update(&chunk);
            bytes += chunk.len() as u64;
            // The size limit stops a plugin that never ends the download.
            if chunk.is_empty() || bytes > self.bytes {
                return Ok(hash.finalize().into());
            }
        }
    }
}

fn meta(id: &str, size_hint_bytes: u64) -> BackupMeta<'_> {
    BackupMeta { id, base: None, revision: 1, raft_index: 1, cluster: 1, size_hint_bytes, format: "test" }
}
