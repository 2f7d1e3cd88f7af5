//! The fence on disk, which keeps builds that do not know the feature level off the data directory.
//!
//! ```text
//! member/lock            level 0: a file
//! member/lock/level-N    level N: a directory, with a note for people about each level that it has had
//! ```
//!
//! Builds from before feature levels read no marker. But each creates the file `lock` before it changes anything,
//! whether it serves, rebuilds or restores. That fails on a directory, and does not count as corruption. A marker in
//! the store would be seen only after the WAL is repaired, and would go with the store. Nothing removes `lock`.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use kuorum_base::files::{self, ballast};
use kuorum_base::info;
use kuorum_config::Config;
use kuorum_member::flags::level_max;
use kuorum_state::cluster::{Fence, Level};

use super::lock::{DirLock, try_lock};
use super::{LOCK, MemberDir};

/// The name of the directory until it replaces the file.
pub(crate) const TEMPORARY: &str = "lock.new";
const PREFIX: &str = "level-";
const NOTE: &str = "The data here needs the feature level in this file's name. Builds of Kuorum that do not \
    know that level would corrupt the data, so this directory keeps them from starting. Do not remove it.\n";

/// Reads the feature level of the fence at `lock`, which is 0 without a fence. Refuses a level that this build does not
/// know.
pub(super) fn read(lock: &Path) -> Result<Level> {
    let notes = notes(lock).with_context(|| lock.display().to_string())?;
    let marked = notes.last().map_or(Level(0), |(level, _)| *level);
    Ok(marked.check_known(format_args!("{}: the data directory", lock.display()))?)
}

/// Returns the path of the note with the lowest level, if the fence has any. A fence only gains notes of higher levels,
/// so that stays the same file.
pub(super) fn oldest_note(lock: &Path) -> Option<PathBuf> {
    let (_, path) = notes(lock).ok()?.into_iter().next()?;
    Some(path)
}

/// Returns the path for a note that keeps no build out.
pub(super) fn note_of_no_level(lock: &Path) -> PathBuf {
    note_path(lock, Level(0))
}

fn note_path(lock: &Path, level: Level) -> PathBuf {
    lock.join(format!("{PREFIX}{level}"))
}

/// Returns the notes of the fence at `lock`, sorted by their levels.
fn notes(lock: &Path) -> io::Result<Vec<(Level, PathBuf)>> {
    let mut notes = Vec::new();
    if lock.is_dir() {
        for entry in fs::read_dir(lock)? {
            let entry = entry?;
            if let Some(number) = entry.file_name().to_str().and_then(|name| name.strip_prefix(PREFIX))
                && let Some(level) = Level::from_record(number.as_bytes())
            {
                notes.push((level, entry.path()));
            }
        }
    }

    notes.sort();
    Ok(notes)
}

/// Opens the fence of a data directory whose lock this process holds.
pub fn open(config: &Config) -> Result<Fence> {
    let dir = MemberDir::of(config);
    let marked = read(&dir.path.join(LOCK))?;
    check_accepted(config, marked)?;

    // The directory that has replaced the locked file stays locked too.
    let mut held = Vec::new();
    Ok(Fence::new(marked, level_max(config), move |level| {
        write(&dir, level, &mut held)?;
        info!("marked the data directory; older builds refuse it from now on", "feature-level" = u64::from(level.0));
        Ok(())
    }))
}

/// Raises the fence to the store's level, in case a copy of the directory has left it out.
pub(crate) fn cover_store(config: &Config, fence: &Fence, level: Level) -> Result<()> {
    check_accepted(config, level)?;

    let data_dir = config.member.data_dir.display();
    fence
        .raise(level)
        .with_context(|| format!("{data_dir}: the data directory can't be marked for feature level {level}"))
}

/// Refuses a feature level above `--max-feature-level`.
fn check_accepted(config: &Config, level: Level) -> Result<()> {
    if level > level_max(config) {
        let dir = config.member.data_dir.display();
        bail!(
            "{dir}: the data directory needs feature level {level}, which is above --max-feature-level: remove that \
             flag"
        );
    }
    Ok(())
}

/// Writes the fence for `level` durably. The first fence is a directory that replaces the file `lock`. It is locked
/// before that, and pushed to `held`, which keeps the lock.
fn write(member_dir: &MemberDir, level: Level, held: &mut Vec<DirLock>) -> io::Result<()> {
    let lock = &member_dir.path.join(LOCK);
    let is_first = !lock.is_dir();
    let dir = if is_first { lock.with_file_name(TEMPORARY) } else { lock.to_owned() };

    fs::create_dir_all(&dir)?;
    ballast::retry_if_full(files::is_no_space, || {
        let mut note = File::create(note_path(&dir, level))?;
        note.write_all(NOTE.as_bytes())?;
        note.sync_all()
    })?;
    File::open(&dir)?.sync_all()?;

    if is_first {
        let locked = try_lock(&dir)?;
        // A directory can't be renamed over a file. A crash in between leaves no fence, and none was confirmed.
        member_dir.remove_lock_file()?;
        fs::rename(&dir, lock)?;
        held.push(locked);
    }

    let parent = lock.with_file_name(".");
    File::open(parent)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::time::Duration;

    use kuorum_member::testing::config;

    use super::*;

    #[test]
    fn the_fence_stops_older_builds_and_stays_a_lock() {
        let dir = tempfile::tempdir().unwrap();
        let (data_dir, lock) = (format!("--data-dir={}", dir.path().display()), dir.path().join("member/lock"));
        // A crash has left this.
        fs::create_dir_all(lock.with_file_name(TEMPORARY)).unwrap();
        let take_lock = || MemberDir::within(dir.path()).lock(Duration::ZERO).map_err(|error| error.to_string());
        let first = (take_lock().unwrap(), open(&config(&[&data_dir])).unwrap());
        first.1.raise(Level(1)).unwrap();
        assert_eq!(File::create(&lock).unwrap_err().kind(), ErrorKind::IsADirectory, "as older builds lock");
        assert!(take_lock().unwrap_err().contains("another process serves"));
        assert!(File::open(lock.join("level-1")).unwrap().try_lock().is_err(), "as another host on NFS locks");
        drop(first);

        assert_eq!(open(&config(&[&data_dir])).unwrap().marked(), Level(1));
        let capped = open(&config(&[&data_dir, "--max-feature-level=0"])).err().unwrap();
        assert!(capped.to_string().contains("above --max-feature-level"), "{capped}");
        fs::write(lock.join("level-99"), "").unwrap();
        assert!(take_lock().unwrap_err().contains("needs feature level 99"));
    }
}
