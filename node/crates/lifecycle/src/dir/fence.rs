//! The fence on disk, which keeps builds that do not know the feature level off the data directory.
//!
//! ```text
//! member/lock            level 0: a file
//! member/lock/level-N    level N: a directory, with a note for people
//! ```
//!
//! Builds from before feature levels read no marker. But each creates the file `lock` before it changes anything,
//! whether it serves, rebuilds or restores. That fails on a directory, and does not count as corruption. A marker in
//! the store would be seen only after the WAL is repaired, and would go with the store. Nothing removes `lock`.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use kuorum_base::files::{self, ballast};
use kuorum_base::info;
use kuorum_config::Config;
use kuorum_member::flags::level_max;
use kuorum_state::cluster::{Fence, Level};

use super::{LOCK, MemberDir};

/// The name of the directory until it replaces the file.
pub(super) const TEMPORARY: &str = "lock.new";
const PREFIX: &str = "level-";
const NOTE: &str = "The data here needs the feature level in this file's name. Builds of Kuorum that do not \
    know that level would corrupt the data, so this directory keeps them from starting. Do not remove it.\n";

/// Reads the feature level of the fence at `lock`, which is 0 without a fence. Refuses a level that this build does not
/// know.
pub(super) fn read(lock: &Path) -> Result<Level> {
    let mut marked = Level(0);
    if lock.is_dir() {
        for entry in fs::read_dir(lock).with_context(|| lock.display().to_string())? {
            let name = entry.with_context(|| lock.display().to_string())?.file_name();
            if let Some(number) = name.to_str().and_then(|name| name.strip_prefix(PREFIX))
                && let Some(level) = Level::from_record(number.as_bytes())
            {
                marked = marked.max(level);
            }
        }
    }

    Ok(marked.check_known(format_args!("{}: the data directory", lock.display()))?)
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
fn write(member_dir: &MemberDir, level: Level, held: &mut Vec<File>) -> io::Result<()> {
    let lock = &member_dir.path.join(LOCK);
    let is_first = !lock.is_dir();
    let dir = if is_first { lock.with_file_name(TEMPORARY) } else { lock.to_owned() };

    fs::create_dir_all(&dir)?;
    ballast::retry_if_full(files::is_no_space, || {
        let mut note = File::create(dir.join(format!("{PREFIX}{level}")))?;
        note.write_all(NOTE.as_bytes())?;
        note.sync_all()
    })?;
    let opened = File::open(&dir)?;
    opened.sync_all()?;

    if is_first {
        opened.try_lock()?;
        // A directory can't be renamed over a file. A crash in between leaves no fence, and none was confirmed.
        member_dir.remove_lock_file()?;
        fs::rename(&dir, lock)?;
        held.push(opened);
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
        drop(first);

        assert_eq!(open(&config(&[&data_dir])).unwrap().marked(), Level(1));
        let capped = open(&config(&[&data_dir, "--max-feature-level=0"])).err().unwrap();
        assert!(capped.to_string().contains("above --max-feature-level"), "{capped}");
        fs::write(lock.join("level-99"), "").unwrap();
        assert!(take_lock().unwrap_err().contains("needs feature level 99"));
    }
}
