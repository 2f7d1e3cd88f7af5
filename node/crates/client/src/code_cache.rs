//! The directory in which commands keep compiled plugins, so that the script engine is compiled once for a user.
//!
//! Its files are run as native code. So it is used only if no other user can write there, or replace a directory above
//! it. Otherwise a command compiles into a temporary directory.

use std::fs::{self, Metadata};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{Access, Mode};
use rustix::process::{getegid, geteuid};

use super::scratch_dir::ScratchDir;
use super::{say, user_cache_dir};

pub enum CodeCacheDir {
    OfUser(PathBuf),
    Temporary(ScratchDir),
}

impl CodeCacheDir {
    pub fn open() -> Result<Self> {
        match user_cache_dir().context("HOME is not set").and_then(|dir| create_private(&dir.join("code"))) {
            Ok(dir) => Ok(Self::OfUser(dir)),
            Err(error) => {
                say(&format!(
                    "note: compiled plugins are not cached: {error:#}; set XDG_CACHE_HOME to a directory of your own"
                ));
                ScratchDir::new().map(Self::Temporary)
            }
        }
    }

    pub fn path(&self) -> &Path {
        match self {
            Self::OfUser(path) => path,
            Self::Temporary(scratch) => &scratch.0,
        }
    }
}

/// Creates a directory that only this user controls, unless it exists. Returns its path without symlinks.
fn create_private(dir: &Path) -> Result<PathBuf> {
    let shown = || dir.display().to_string();
    let dir = std::path::absolute(dir)?;
    // Under sudo, HOME may be another user's. Nothing of root's is to be left there.
    if let Some(existing) = dir.ancestors().find_map(|above| above.canonicalize().ok()) {
        check_ancestors(&existing)?;
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir).with_context(shown)?;
    let dir = dir.canonicalize().with_context(shown)?;
    check_ancestors(&dir)?;
    let mode = Mode::from_raw_mode(fs::metadata(&dir).with_context(shown)?.mode());
    ensure!(!mode.intersects(Mode::WGRP | Mode::WOTH), "other users can write to {}", dir.display());
    rustix::fs::access(&dir, Access::WRITE_OK).with_context(shown)?;
    Ok(dir)
}

fn check_ancestors(dir: &Path) -> Result<()> {
    for above in dir.ancestors() {
        let metadata = fs::metadata(above).with_context(|| above.display().to_string())?;
        ensure!(protects_entries(&metadata), "other users can write to {}", above.display());
    }
    Ok(())
}

/// Returns true if only this user and root can rename this user's entries of a directory.
fn protects_entries(dir: &Metadata) -> bool {
    let user = geteuid().as_raw();
    let mode = Mode::from_raw_mode(dir.mode());
    // Many systems give each user a private group with the same id, and a umask of 002.
    let has_private_group = dir.gid() == user && dir.gid() == getegid().as_raw();
    let is_shared = mode.contains(Mode::WOTH) || (mode.contains(Mode::WGRP) && !has_private_group);
    [0, user].contains(&dir.uid()) && (!is_shared || mode.contains(Mode::SVTX))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_directory_that_others_can_fill_or_replace_is_refused() {
        let home = ScratchDir::new().unwrap();
        let code = create_private(&home.0.join("cache/code")).unwrap();
        std::os::unix::fs::symlink(&code, home.0.join("link")).unwrap();
        for (changed, mode, is_safe) in [
            ("cache", 0o755, true),
            ("cache", 0o1777, true),
            ("cache", 0o777, false),
            ("cache/code", 0o770, false),
            ("cache/code", 0o1777, false),
        ] {
            fs::set_permissions(home.0.join(changed), fs::Permissions::from_mode(mode)).unwrap();
            for path in [&code, &home.0.join("link")] {
                assert_eq!(create_private(path).is_ok(), is_safe, "{changed} has mode {mode:o}");
            }
            fs::set_permissions(home.0.join(changed), fs::Permissions::from_mode(0o700)).unwrap();
        }
    }
}
