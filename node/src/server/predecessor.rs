//! A member in the place of an etcd, with the same flags and in the same data directory.
//!
//! ```text
//! <data-dir>/member/snap    etcd's store, which is read once
//! <data-dir>/member/wal     etcd's log (or --wal-dir), which is read once
//! <data-dir>/kuorum/        a data directory in which this member keeps its files (with --wal-dir its log is in <wal-dir>/kuorum)
//! ```
//!
//! The member goes on as the one that etcd was. It has the same id, term, vote and log, and its store stands at the entry at which
//! etcd's database stood. So it is no other member to Raft, and Raft brings the members together: an entry that only some of
//! them have is kept or replaced as it would have been by etcd. None of them decides by itself what was committed.
//!
//! etcd's files are never changed, and no etcd can start on them while this member runs.

use std::fs::{self, File, TryLockError};
use std::io::{ErrorKind, Write as _};
use std::path::Path;

use anyhow::{Context as _, bail};

use super::damage::Damage;
use super::restore::{self, Beginning, Source};
use super::{current, data_dir};
use crate::cluster::{ClusterId, Identity, MemberId};
use crate::config::{Config, Predecessor};
use crate::log::{HardState, Recovered};
use crate::mvcc::AppliedMark;
use crate::snapshot::{self, DATABASE, Incoming, Restored, Stopped, Unfit};

/// The name of this member's directory in etcd's.
pub(super) const DIR: &str = "kuorum";
/// The file that says in which state etcd's database was read.
const NOTE: &str = "predecessor";
/// Memory for entries that etcd's database has already. They are kept for members that were stopped earlier. A log of a running
/// member may have as much.
const OLD_ENTRIES_BYTES_MAX: u64 = 64 << 20;

/// Whether an entry of the directory has to do with an etcd.
pub(super) fn is_known(name: &str) -> bool {
    name == NOTE
}

/// Looks whether the data directory is that of an etcd. If so, completes the configuration, and keeps etcd from starting for as
/// long as the file is held.
///
/// # Errors
/// A sentence, when that etcd runs, or when somebody has put a store of Kuorum beside its data or in its place.
pub(super) fn find(config: &Config) -> anyhow::Result<(Config, Option<File>)> {
    let mut config = config.clone();
    let data_dir = &config.member.data_dir;
    let (member_dir, own_dir) = (data_dir.join("member"), data_dir.join(DIR));
    let snap_dir = member_dir.join("snap");
    let database = snap_dir.join(DATABASE);
    let has_own = own_dir.join("member").exists();
    if !database.exists() && !has_own {
        return Ok((config, None));
    }
    if member_dir.exists() && current::has_stores(&member_dir).with_context(|| member_dir.display().to_string())? {
        bail!(
            "{}: a store of Kuorum was put here, and there is other data in {}: remove the one that is not to be served",
            member_dir.join(current::FIRST).display(),
            if has_own { own_dir } else { snap_dir }.display()
        );
    }
    let held = match database.exists() {
        true => Some(hold(&database)?),
        false => None,
    };
    config.predecessor = Some(Predecessor { snap_dir, wal_dir: config.member.wal_dir() });
    config.member.wal_dir = config.member.wal_dir.map(|dir| dir.join(DIR));
    config.member.data_dir = own_dir;
    Ok((config, held))
}

fn hold(database: &Path) -> anyhow::Result<File> {
    let file = File::open(database).with_context(|| database.display().to_string())?;
    match data_dir::try_for(data_dir::LOCK_PATIENCE, || file.try_lock_shared()) {
        Err(TryLockError::WouldBlock) => {
            bail!("{}: an etcd runs on this data directory: stop it first", database.display())
        }
        // Some file systems have no locks. Then the operator must know whether etcd runs.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(file),
    }
}

/// Makes the store and the log of a member that has neither. Both go on from etcd's.
///
/// # Errors
/// A sentence that says what hinders it, where, and what to do.
pub(super) fn take_over(config: &Config, from: &Predecessor, member_dir: &Path) -> anyhow::Result<()> {
    let database = from.snap_dir.join(DATABASE);
    if config.restore.is_some() {
        bail!(
            "{}: an etcd's data, and --restore-from names other data: leave that flag out to go on with etcd's, or name a new \
             --data-dir",
            database.display()
        );
    }
    crate::info!(
        "taking over the data of etcd; its own files stay as they are",
        path = database.display().to_string(),
        bytes = fs::metadata(&database).map_or(0, |file| file.len())
    );
    let place = || database.display().to_string();
    let (incoming, beginning) = read(from).map_err(|error| match error.is_damage() {
        true => anyhow::Error::new(Damage(format!("{}: {error}", place()))),
        false => anyhow::Error::new(error).context(place()),
    })?;
    note(member_dir, &database)?;
    let (identity, applied) = (beginning.identity, beginning.applied);
    let source = Source { incoming, name: &database, bump_revision: 0 };
    let Restored { revision, compacted, keys, hash, .. } = restore::make(config, source, beginning, member_dir)?;
    crate::info!(
        "took over the data of etcd",
        path = place(),
        "local-member-id" = identity.member_id.to_string(),
        "cluster-id" = identity.cluster_id.to_string(),
        "applied-index" = applied.index.get(),
        revision = revision.0,
        "compact-revision" = compacted.0,
        keys = keys,
        hash = hash
    );
    Ok(())
}

fn read(from: &Predecessor) -> Result<(Incoming, Beginning), Unfit> {
    let stopped = Stopped::open(&from.snap_dir, &from.wal_dir, OLD_ENTRIES_BYTES_MAX)?;
    let (applied, members) = stopped.applied_and_members()?;
    let Stopped { database, log, .. } = stopped;
    let Recovered { metadata, hard_state, snapshot, entries, .. } = log;
    let last = entries.last().map_or(snapshot.index, |entry| entry.index);
    // A log that ends before the database lacks nothing that this member told others, and the rest was committed.
    let (before, entries) = match last < applied.index {
        true => (applied, Vec::new()),
        false => (AppliedMark { index: snapshot.index, term: snapshot.term }, entries),
    };
    let commit = hard_state.commit.min(last).max(applied.index);
    let hard_state = match hard_state.term < applied.term {
        true => HardState { term: applied.term, vote: 0, commit },
        false => HardState { commit, ..hard_state },
    };
    let identity = Identity { cluster_id: ClusterId(metadata.cluster_id), member_id: MemberId(metadata.node_id) };
    Ok((
        database,
        Beginning { identity, is_new_cluster: false, others: None, members, applied, before, entries, hard_state },
    ))
}

/// Notes in which state etcd's database is read.
fn note(member_dir: &Path, database: &Path) -> anyhow::Result<()> {
    let path = member_dir.join(NOTE);
    let write = |state: &str| {
        let mut file = File::create(&path)?;
        file.write_all(state.as_bytes())?;
        file.sync_all()
    };
    write(&state(database)?).with_context(|| path.display().to_string())
}

fn state(database: &Path) -> anyhow::Result<String> {
    snapshot::state(database).with_context(|| database.display().to_string())
}

/// Compares two states. The checksum is missing in notes of earlier builds, and where the database is damaged by now.
fn is_same(noted: &str, found: &str) -> bool {
    noted.split(' ').zip(found.split(' ')).all(|(noted, found)| noted == found)
}

/// Refuses to go on with other data than etcd has, where an operator went back to it for a while, or restored a snapshot there.
///
/// # Errors
/// A sentence that says so.
pub(super) fn check_unchanged(config: &Config, from: &Predecessor, member_dir: &Path) -> anyhow::Result<()> {
    let (path, database) = (member_dir.join(NOTE), from.snap_dir.join(DATABASE));
    if !database.exists() {
        // The operator has removed etcd's files.
        return Ok(());
    }
    let noted = match fs::read_to_string(&path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(error).with_context(|| path.display().to_string());
        }
        noted => noted.unwrap_or_default(),
    };
    if noted.is_empty() {
        // This member's data does not come from there. Best effort: the database may be damaged, or the disk full.
        note(member_dir, &database).ok();
        return Ok(());
    }
    let own_dirs = config.member.wal_dir.iter().fold(config.member.data_dir.display().to_string(), |dirs, wal_dir| {
        format!("{dirs} and {}", wal_dir.display())
    });
    if !is_same(&noted, &state(&database)?) {
        bail!(
            "{}: etcd has run here again since this member took its place, or a snapshot was restored: remove {own_dirs} to take \
             over etcd's data as it is now, or remove {} to go on without it",
            database.display(),
            path.display()
        );
    }
    let written = |path: &Path| fs::metadata(path).and_then(|file| file.modified());
    if written(&database)? > written(&path)? {
        // The same snapshot may have been restored again, or the whole directory copied.
        crate::warn!(
            "etcd's database was written again with the same content; this member goes on with its own data",
            path = database.display().to_string(),
            "own-data" = own_dirs
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::config;

    #[test]
    fn a_store_in_the_place_of_etcds_data_is_not_passed_over() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(&["--data-dir", dir.path().to_str().unwrap()]);
        fs::create_dir_all(dir.path().join("kuorum/member")).unwrap();
        assert!(find(&config).unwrap().0.predecessor.is_some());
        fs::create_dir_all(dir.path().join("member/store")).unwrap();
        let refused = find(&config).unwrap_err().to_string();
        assert!(refused.contains("member/store: a store of Kuorum was put here"), "{refused}");
        fs::remove_dir_all(dir.path().join("kuorum")).unwrap();
        assert!(find(&config).unwrap().0.predecessor.is_none());
    }

    #[test]
    fn notes_of_earlier_builds_have_no_checksum() {
        assert!(is_same("7", "7 0a") && is_same("7 0a", "7") && is_same("7 0a", "7 0a"));
        assert!(!is_same("7", "8 0a") && !is_same("7 0a", "7 0b"));
    }
}
