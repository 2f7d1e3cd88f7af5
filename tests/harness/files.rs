//! Reads and copies the directories of members, and builds the libraries that inject faults.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The entries of a directory, sorted.
fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("a directory can be listed").path()).collect();
    paths.sort();
    paths
}

/// All files below a directory, sorted.
pub fn below(dir: &Path) -> Vec<PathBuf> {
    entries(dir).into_iter().flat_map(|path| if path.is_dir() { below(&path) } else { vec![path] }).collect()
}

/// The content of all files below a directory, by relative path.
pub fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let relative = |path: &Path| path.strip_prefix(dir).expect("it is below the directory").to_owned();
    below(dir).iter().map(|path| (relative(path), fs::read(path).expect("the file can be read"))).collect()
}

/// The segments in a WAL directory, oldest first.
pub fn segments(dir: &Path) -> Vec<PathBuf> {
    entries(dir).into_iter().filter(|path| path.extension().is_some_and(|end| end == "wal")).collect()
}

pub fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().expect("cp(1) runs").success());
}

/// Compiles C code into a shared library in `dir`, and returns its path.
pub fn compile_library(dir: &Path, code: &str) -> PathBuf {
    let source = dir.join("preload.c");
    let library = dir.join("preload.so");
    fs::write(&source, code).expect("the directory is writable");
    let status = Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    assert!(status.expect("cc(1) runs").success());
    library
}
