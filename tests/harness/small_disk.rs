//! A small file system, so that a test can fill a disk.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::Command;

/// A mounted tmpfs. It is unmounted when dropped.
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts the file system.
    ///
    /// # Panics
    /// Panics without the right to mount.
    pub fn mount(at: PathBuf, mebibytes: u64) -> SmallDisk {
        std::fs::create_dir_all(&at).expect("the member's home is writable");
        let size = format!("size={mebibytes}m");
        let status = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(&at).status();
        assert!(status.is_ok_and(|status| status.success()), "this test needs the right to mount: run `make test-all`");
        SmallDisk(at)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Fills the disk except for `spared_bytes`. A second call takes the space that was freed meanwhile, or frees some.
    ///
    /// The free space is measured once. So a ballast that a member releases during the call stays with the member.
    pub fn fill(&self, spared_bytes: u64) {
        let filler = std::fs::File::options().create(true).append(true).open(self.filler());
        let mut filler = filler.expect("the disk takes one more file");
        let length = filler.metadata().expect("an open file has a length").len();
        let disk = rustix::fs::statvfs(&self.0).expect("the disk is mounted");
        let free_bytes = disk.f_bavail * disk.f_frsize;

        let Some(added_bytes) = free_bytes.checked_sub(spared_bytes) else {
            filler.set_len(length.saturating_sub(spared_bytes - free_bytes)).expect("a file can be cut");
            return;
        };
        // A member may take some of the space first.
        if let Err(error) = io::copy(&mut io::repeat(0).take(added_bytes), &mut filler) {
            assert_eq!(error.kind(), io::ErrorKind::StorageFull, "{error}");
        }
    }

    /// Frees the space that [`SmallDisk::fill`] took.
    pub fn clear(&self) {
        std::fs::remove_file(self.filler()).expect("what was filled can be emptied");
    }

    fn filler(&self) -> PathBuf {
        self.0.join("filler")
    }

    pub fn resize(&self, mebibytes: u64) {
        self.remount(&format!("size={mebibytes}m"));
    }

    /// Refuses all writes from now on. No file may be open for writing.
    pub fn make_read_only(&self) {
        self.remount("ro");
    }

    fn remount(&self, option: &str) {
        let status = Command::new("mount").args(["-o", &format!("remount,{option}")]).arg(&self.0).status();
        assert!(status.is_ok_and(|status| status.success()), "{} takes no {option}", self.0.display());
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let status = Command::new("umount").arg("-l").arg(&self.0).status();
        if !status.is_ok_and(|status| status.success()) {
            eprintln!("{} stays mounted", self.0.display());
        }
    }
}
