//! Reads a snapshot, a copied database, or the data directory of a stopped etcd.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, Result, bail, ensure};
use kuorum_backup::FlagStyle;
use kuorum_backup::restore_input;
use kuorum_client::usage::UsageError;
use kuorum_config::{RestoreConfig, RestoreMoment};

use super::scratch_store::{Label, ScratchStore};
use super::{Archive, ArchiveRequest, Origin};
use crate::arguments::PointInTime;
use crate::source::revisions_text;

/// The directories of an etcd data directory that a restore reads.
const ETCD_DIRS: [&str; 2] = ["member/snap", "member/wal"];

/// Restores the snapshot. Fails if it does not have the wanted revision.
pub(super) fn open(request: ArchiveRequest<'_>) -> Result<Archive> {
    let name = request.from.display();
    let wanted = match request.point_in_time {
        PointInTime::Newest => None,
        PointInTime::Revision(revision) => Some(revision),
        PointInTime::Time(_) => bail!(
            "{name} is a snapshot, which records no times: give --revision N instead of --time; `kuorum keys list` \
             without either prints its last revision"
        ),
    };
    if request.flags.cluster.is_some() {
        bail!(UsageError(format!("--cluster is for backups, and {name} is a snapshot: leave out the flag")));
    }

    let built = kept_or_built(request)?;
    let first = built.store.compacted().0.max(1);
    let last = built.store.revision().0;
    let revision = wanted.unwrap_or(last);
    ensure!(
        (first..=last).contains(&revision),
        "{name} has only {}: for revision {revision}, name {} snapshot",
        revisions_text(first, last),
        if revision < first { "an earlier" } else { "a later" }
    );

    let members = built.facts.members.clone();
    let origin = if members.is_empty() { Origin::Unknown } else { Origin::Members(members) };
    Ok(Archive::new(built, revision, None, origin))
}

/// Returns the store that an earlier command has kept for this snapshot, or else restores the snapshot.
fn kept_or_built(request: ArchiveRequest<'_>) -> Result<ScratchStore> {
    let ArchiveRequest { from, flags, workspace, .. } = request;
    let label = current_label(request)?;
    if let Some(kept) = workspace.kept(&label) {
        return Ok(kept);
    }

    let config = RestoreConfig {
        file: from.to_owned(),
        moment: RestoreMoment::Newest,
        cluster: None,
        skip_hash_check: flags.skip_hash_check,
        identity: flags.identity.clone(),
        bump_revision: 0,
        without_policy: true,
    };
    let built =
        restore_input::open_snapshot(&config, None, FlagStyle::Short).and_then(|source| workspace.build(source));

    // This check comes first, because a changing file also explains any error of the restore.
    ensure!(
        current_label(request)? == label,
        "{} changed while it was read: try again when nothing writes to it. If etcd is running, save a snapshot and \
         read that",
        from.display()
    );

    let mut built = built?;
    workspace.keep(&mut built, &label);
    Ok(built)
}

/// Returns a label that identifies the snapshot's files as they are now.
fn current_label(ArchiveRequest { from, flags, .. }: ArchiveRequest<'_>) -> Result<Label> {
    let files = file_identities(from).with_context(|| from.display().to_string())?;
    Ok(Label::new("snapshot", &(files, flags.skip_hash_check, &flags.identity)))
}

/// The metadata that changes whenever a file is written or replaced. No program can set the ctime back.
#[derive(Hash)]
struct FileIdentity {
    device: u64,
    inode: u64,
    bytes: u64,
    ctime_seconds: i64,
    ctime_ns: i64,
}

/// Returns the identity of a snapshot file, or of each file that a restore reads in an etcd data directory.
fn file_identities(source: &Path) -> io::Result<Vec<FileIdentity>> {
    let mut paths: Vec<PathBuf> = Vec::new();
    if source.is_dir() {
        for dir in ETCD_DIRS {
            // The restore reports a missing directory.
            let Ok(entries) = fs::read_dir(source.join(dir)) else { continue };
            for entry in entries {
                paths.push(entry?.path());
            }
        }
        paths.sort();
    } else {
        paths.push(source.to_owned());
    }

    let mut identities = Vec::new();
    for path in paths {
        let file = fs::metadata(path)?;
        identities.push(FileIdentity {
            device: file.dev(),
            inode: file.ino(),
            bytes: file.len(),
            ctime_seconds: file.ctime(),
            ctime_ns: file.ctime_nsec(),
        });
    }
    Ok(identities)
}
