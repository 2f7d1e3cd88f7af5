//! Saves the store of a running member to a file, or to standard output.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use kuorum_base::files::unsynced::WriteBehind;
use kuorum_base::files::{self, disk_reserve};
use kuorum_base::progress::Progress;
use kuorum_client::connection::{ClusterEndpoints, MemberConnection};
use kuorum_client::output;
use kuorum_proto::etcdserverpb::SnapshotRequest;
use kuorum_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kuorum_snapshot::sha256::Sha256;

const HASH_BYTES: usize = 32;
const UNWRITABLE: &str = "the snapshot can't be written";
/// A longer wait for the first bytes is explained.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Saves a snapshot. Returns etcdctl's message.
pub(super) fn save(members: &ClusterEndpoints, file: &Path) -> Result<String> {
    if file == Path::new("-") {
        return save_to_stdout(members).map(|()| String::new());
    }
    let version = write_file(file, |out| kuorum_client::block_on(receive(members, out)))?;
    Ok(format!("Snapshot saved at {}\nServer version {version}\n", file.display()))
}

/// Writes the snapshot to standard output. That gets it out of a container that has no shell and no tar.
fn save_to_stdout(members: &ClusterEndpoints) -> Result<()> {
    if io::stdout().is_terminal() {
        bail!("standard output is a terminal: redirect it to a file, and leave -t out of kubectl exec");
    }
    let out = File::from(io::stdout().as_fd().try_clone_to_owned().context(kuorum_client::UNWRITABLE)?);
    let version = kuorum_client::block_on(receive(members, out))?;
    output::say(&format!("Snapshot written to standard output. Server version {version}"));
    Ok(())
}

/// Has `write` fill and sync a file, which appears only when it is complete.
pub(super) fn write_file<T>(file: &Path, write: impl FnOnce(File) -> Result<T>) -> Result<T> {
    let mut part = file.as_os_str().to_owned();
    part.push(".part");
    let part = PathBuf::from(part);
    // Others must not read the file, since it holds all keys.
    let out = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&part);
    let unwritable = || format!("{} can't be written", part.display());
    if let Err(error) = &out
        && error.kind() == io::ErrorKind::NotFound
        && let Some(dir) = part.parent().filter(|dir| !dir.as_os_str().is_empty() && !dir.exists())
    {
        bail!("{}: {error}; create the directory {} first", unwritable(), dir.display());
    }
    let out = out.with_context(unwritable)?;
    if matches!(out.try_lock(), Err(TryLockError::WouldBlock)) {
        bail!(
            "{} is locked by another process that saves a snapshot: wait for it, or name another file",
            part.display()
        );
    }
    // Holds the lock until the file is renamed.
    let _locked = out.try_clone().with_context(unwritable)?;
    out.set_len(0).with_context(unwritable)?;
    let written = write(out).and_then(|written| {
        fs::rename(&part, file).with_context(|| format!("{} can't be written", file.display()))?;
        sync_name(file).with_context(|| format!("the directory of {} can't be synced", file.display()))?;
        Ok(written)
    });
    if written.is_err() {
        fs::remove_file(&part).ok();
    }
    written
}

/// Makes the name of a saved file durable. Otherwise a power cut could take back a snapshot that was reported as saved.
fn sync_name(file: &Path) -> io::Result<()> {
    match files::sync_parent(file) {
        // Some network file systems have no sync for directories. A snapshot may still be saved there.
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => Ok(()),
        synced => synced,
    }
}

/// Writes the member's stream, and checks it against the hash at its end. Returns the storage version.
async fn receive(members: &ClusterEndpoints, mut out: File) -> Result<String> {
    let connection = MemberConnection::open(members).await?;
    connection.warn_if_stale().await?;
    let mut client = MaintenanceClient::new(connection.service.clone()).max_decoding_message_size(usize::MAX);
    let endpoint = &connection.endpoint;
    let refused = |status| connection.error_of(&status);
    let mut messages = client.snapshot(SnapshotRequest {}).await.map_err(refused)?.into_inner();

    let mut hash = Sha256::default();
    let mut write_behind = WriteBehind::default();
    // A pipe has no disk to fill or to sync.
    let is_file = out.metadata().context(UNWRITABLE)?.is_file();
    let mut version = String::new();
    let mut has_valid_hash = false;
    let mut progress = None;
    let mut first = tokio::time::timeout(SILENCE_MAX, messages.message()).await.ok();
    if first.is_none() {
        output::say("waiting: the member sorts its keys for the snapshot");
    }
    loop {
        let message = if let Some(first) = first.take() { first } else { messages.message().await };
        let Some(message) = message.map_err(refused)? else { break };
        let bytes = message.blob.len() as u64;
        let total = message.remaining_bytes.saturating_add(bytes);
        if is_file && progress.is_none() {
            check_fits(&out, total)?;
        }
        out.write_all(&message.blob).context(UNWRITABLE)?;
        if is_file {
            write_behind.add(bytes, &out).context(UNWRITABLE)?;
        }
        progress.get_or_insert_with(|| Progress::new("saving", total)).add(bytes);
        version = message.version;
        if message.remaining_bytes == 0 && message.blob.len() == HASH_BYTES {
            has_valid_hash = hash.get()[..] == message.blob[..];
        } else {
            hash.update(&message.blob);
        }
    }
    if !has_valid_hash {
        bail!("the snapshot from {endpoint} does not match the hash at its end: try again");
    }
    if is_file {
        out.sync_all().context(UNWRITABLE)?;
    }
    Ok(version)
}

/// Refuses to begin a file that would fill its disk, which may be the member's.
pub(super) fn check_fits(out: &File, bytes: u64) -> Result<()> {
    let free_bytes = disk_reserve::available_for_file(out, 0);
    if bytes > free_bytes {
        let needed_mib = bytes.div_ceil(1 << 20);
        let free_mib = free_bytes >> 20;
        bail!(
            "the uncompressed snapshot needs {needed_mib} MiB of disk space, and {free_mib} MiB are free: save it on \
             another disk"
        );
    }
    Ok(())
}
