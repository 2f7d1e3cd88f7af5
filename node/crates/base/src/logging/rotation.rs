//! Log file rotation.
//!
//! A full file gets a timestamp in its name, as in etcd: `etcd.log` becomes `etcd-2026-12-01T01-02-03.456.log`. The
//! logging thread only renames it. Another thread compresses and deletes old files, since that takes seconds.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};

use crossbeam_channel::Sender;
use flate2::Compression;
use flate2::write::GzEncoder;

use crate::clock::{throttle, unix_ms};

/// The pattern of the timestamp in a file name. Each 0 stands for a digit.
const STAMP: &str = "0000-00-00T00-00-00.000";
const COMPRESSED: &str = "gz";

/// The rules of `--log-rotation-config-json`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rotation {
    pub bytes_max: u64,
    /// How long old files are kept. `None` keeps them forever.
    pub age_ms_max: Option<u64>,
    /// How many old files are kept. `None` keeps all.
    pub files_max: Option<usize>,
    pub compresses: bool,
}

pub(super) struct RotatingFile {
    path: PathBuf,
    file: File,
    bytes: u64,
    bytes_max: u64,
    /// The timestamp of the last rotated file. The next one is later, even if the clock goes back.
    rotated_ms: u64,
    /// Wakes the thread that cleans up old files.
    rotated: Sender<()>,
}

impl RotatingFile {
    pub(super) fn open(path: &Path, rotation: Rotation) -> io::Result<Self> {
        fs::create_dir_all(dir_of(path))?;
        let file = private_options().create(true).open(path)?;
        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return Err(io::Error::other("only a regular file can be rotated"));
        }
        let (rotated, rotations) = crossbeam_channel::bounded(1);
        let log = path.to_owned();
        std::thread::Builder::new().name("log-rotation".into()).spawn(move || {
            throttle::lower_priority(throttle::NICENESS);
            for () in std::iter::once(()).chain(rotations) {
                if let Err(error) = clean_up(&log, rotation, unix_ms()) {
                    crate::warn!("old log files can't be compressed or deleted", error = error.to_string());
                }
            }
        })?;
        let (path, bytes, bytes_max) = (path.to_owned(), metadata.len(), rotation.bytes_max);
        Ok(Self { path, file, bytes, bytes_max, rotated_ms: 0, rotated })
    }

    pub(super) fn write(&mut self, line: &[u8]) -> io::Result<()> {
        let line_bytes = line.len() as u64;
        if self.bytes > 0 && self.bytes + line_bytes > self.bytes_max {
            // An oversized file is better than a lost line. The next line retries.
            self.rotate().ok();
        }
        self.file.write_all(line)?;
        self.bytes += line_bytes;
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        self.rotated_ms = unix_ms().max(self.rotated_ms + 1);
        let (prefix, suffix) = name_affixes(&self.path);
        let full = self.path.with_file_name(format!("{prefix}{}{suffix}", stamp(self.rotated_ms)));
        match fs::rename(&self.path, full) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        let file = create_like(&self.file, &self.path)?;
        (self.file, self.bytes) = (file, 0);
        // If the queue is full, a cleanup is already pending.
        self.rotated.try_send(()).ok();
        Ok(())
    }
}

/// Deletes the rotated files that exceed the count or the age limit. Then compresses the others.
fn clean_up(log: &Path, rotation: Rotation, now_ms: u64) -> io::Result<()> {
    let old = rotated_files(log)?;
    let oldest = stamp(rotation.age_ms_max.map_or(0, |age_ms| now_ms.saturating_sub(age_ms)));
    let mut kept = Vec::new();
    // An interrupted compression leaves two files with one timestamp.
    for (newer, files) in old.chunk_by(|one, other| one.0 == other.0).rev().enumerate() {
        let (time, first) = &files[0];
        if *time < oldest || rotation.files_max.is_some_and(|files_max| newer >= files_max) {
            files.iter().try_for_each(|(_, path)| fs::remove_file(path))?;
        } else {
            kept.push(first.as_path());
        }
    }
    kept.retain(|path| rotation.compresses && path.extension().is_none_or(|extension| extension != COMPRESSED));
    kept.into_iter().try_for_each(compress)
}

/// The rotated files of a log with their timestamps, oldest first.
fn rotated_files(log: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let (prefix, suffix) = name_affixes(log);
    let extensions = [format!("{suffix}.{COMPRESSED}"), suffix];
    let fits = |(byte, form): (u8, u8)| if form == b'0' { byte.is_ascii_digit() } else { byte == form };
    let mut old = Vec::new();
    for entry in fs::read_dir(dir_of(log))? {
        let entry = entry?;
        let name = entry.file_name();
        let parts = name.to_str().and_then(|name| name.strip_prefix(&prefix)?.split_at_checked(STAMP.len()));
        if let Some((time, extension)) = parts
            && time.bytes().zip(STAMP.bytes()).all(fits)
            && extensions.iter().any(|known| known == extension)
            && entry.file_type()?.is_file()
        {
            old.push((time.to_owned(), entry.path()));
        }
    }
    old.sort();
    Ok(old)
}

fn compress(path: &Path) -> io::Result<()> {
    let (mut plain, compressed) = (File::open(path)?, path.with_added_extension(COMPRESSED));
    // The target rarely exists. If it does, it may be a link to another user's file.
    fs::remove_file(&compressed).ok();
    let mut out = GzEncoder::new(create_like(&plain, &compressed)?, Compression::default());
    let written = io::copy(&mut plain, &mut out).and_then(|_| out.finish()?.sync_all());
    fs::remove_file(if written.is_ok() { path } else { &compressed })?;
    written
}

/// Only the process's user may read a new log file, as in etcd.
fn private_options() -> OpenOptions {
    File::options().append(true).mode(0o600).clone()
}

/// Creates a file with the owner and the permissions of another.
fn create_like(other: &File, path: &Path) -> io::Result<File> {
    let (other, file) = (other.metadata()?, private_options().create_new(true).open(path)?);
    // Only root may change the owner, and some file systems have no permissions.
    fchown(&file, Some(other.uid()), Some(other.gid())).ok();
    file.set_permissions(other.permissions()).ok();
    Ok(file)
}

fn dir_of(log: &Path) -> &Path {
    log.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// The parts of a rotated file's name before and after its timestamp.
fn name_affixes(log: &Path) -> (String, String) {
    let suffix = log.extension().map_or_else(String::new, |extension| format!(".{}", extension.display()));
    (format!("{}-", log.file_stem().unwrap_or_default().display()), suffix)
}

fn stamp(unix_ms: u64) -> String {
    super::time(unix_ms)[..STAMP.len()].replace(':', "-")
}

#[cfg(test)]
mod tests {
    use flate2::read::GzDecoder;

    use super::*;

    const KEEP_ALL: Rotation = Rotation { bytes_max: 10, age_ms_max: None, files_max: None, compresses: false };

    #[test]
    fn no_line_is_lost_or_split() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("logs/k.log");
        let mut log = RotatingFile::open(&path, KEEP_ALL).unwrap();
        for line in ["longer than a file\n", "1234\n", "5678\n", "9\n"] {
            log.write(line.as_bytes()).unwrap();
        }
        let files = rotated_files(&path).unwrap().into_iter().map(|(_, old)| old).chain([path]);
        let texts: Vec<String> = files.map(|path| fs::read_to_string(path).unwrap()).collect();
        assert_eq!(texts, ["longer than a file\n", "1234\n5678\n", "9\n"]);
    }

    #[test]
    fn rotated_files_are_deleted_by_count_and_age_and_others_stay() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("k.log");
        let old =
            |second: u64, extension: &str| dir.path().join(format!("k-1970-01-01T00-00-0{second}.000.{extension}"));
        let others = [log.clone(), old(1, "txt"), dir.path().join("k-of-somebody-else-123456.log")];
        for path in [old(1, "log.gz"), old(2, "log"), old(3, "log"), old(3, "log.gz")].iter().chain(&others) {
            fs::write(path, "lines").unwrap();
        }
        let left = |rotation| -> Vec<PathBuf> {
            clean_up(&log, rotation, 4_000).unwrap();
            rotated_files(&log).unwrap().into_iter().map(|(_, path)| path).collect()
        };
        assert_eq!(left(KEEP_ALL).len(), 4);
        let two = Rotation { files_max: Some(2), compresses: true, ..KEEP_ALL };
        assert_eq!(left(two), [old(2, "log.gz"), old(3, "log.gz")]);
        assert_eq!(left(Rotation { age_ms_max: Some(1_500), ..two }), [old(3, "log.gz")]);
        assert_eq!(io::read_to_string(GzDecoder::new(File::open(old(3, "log.gz")).unwrap())).unwrap(), "lines");
        assert!(others.iter().all(|path| path.exists()));
    }
}
