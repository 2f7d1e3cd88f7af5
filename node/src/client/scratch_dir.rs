//! Temporary directories of commands.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use kuorum_base::files::removal;

/// A temporary directory for compiled code or backups. It is removed on drop.
pub(crate) struct ScratchDir(pub(crate) std::path::PathBuf);

impl ScratchDir {
    pub(crate) fn new() -> Result<Self> {
        Self::within(&std::env::temp_dir())
    }

    pub(crate) fn within(dir: &Path) -> Result<Self> {
        fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
        // The name is random, because processes in different containers can have the same PID.
        let path = dir.join(format!("kuorum-{:016x}", rand::random::<u64>()));
        // Other users must not be able to put code there, because it would be run.
        fs::DirBuilder::new().mode(0o700).create(&path).with_context(|| path.display().to_string())?;
        Ok(Self(path))
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // If this fails, some temporary files stay.
        removal::remove_dir_all(&self.0).ok();
    }
}
