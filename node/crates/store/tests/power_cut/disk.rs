//! A model of what a power cut leaves of a directory.
//!
//! This program defines `fsync` and `fdatasync` itself, so the linker gives it every sync of the store and of fjall. A sync of a
//! file makes its content durable, and a sync of a directory its names. Nothing else does. Just before each sync, the model takes
//! images of what a crash would leave.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::{OsString, c_int};
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

/// Files by their relative paths. A directory has no content.
pub(crate) type Image = BTreeMap<PathBuf, Option<Arc<[u8]>>>;
type Names = BTreeMap<OsString, Inode>;

static DISK: Mutex<Option<Disk>> = Mutex::new(None);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Inode {
    number: u64,
    is_dir: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Crash {
    /// All is lost that was not synced.
    PowerCut,
    /// The same, but the file system had written its directories already.
    PowerCutAfterNames,
    /// Only the process ends.
    Kill,
}

pub(crate) struct Cut {
    pub(crate) image: Image,
    pub(crate) crash: Crash,
    /// The file that was about to be synced.
    pub(crate) before: PathBuf,
    /// The last entry that the store had declared durable.
    pub(crate) promised: u64,
}

#[derive(Default)]
struct Disk {
    root: PathBuf,
    contents: HashMap<u64, Arc<[u8]>>,
    names: HashMap<u64, Names>,
    /// Keeps the file system from using the number of a known inode again.
    open: HashMap<u64, File>,
    promised: u64,
    cuts: Vec<Cut>,
    seen: HashSet<Image>,
}

#[expect(unsafe_code, reason = "it replaces libc's function, with the same signature")]
#[unsafe(no_mangle)]
extern "C" fn fsync(descriptor: c_int) -> c_int {
    // That thread only shortens later syncs. Nothing may depend on it.
    if std::thread::current().name() != Some("write-back")
        && let Some(disk) = &mut *DISK.lock()
    {
        disk.sync(Path::new(&format!("/proc/self/fd/{descriptor}")));
    }
    0
}

#[expect(unsafe_code, reason = "it replaces libc's function, with the same signature")]
#[unsafe(no_mangle)]
extern "C" fn fdatasync(descriptor: c_int) -> c_int {
    fsync(descriptor)
}

/// Runs `work` in an empty directory, and returns the distinct images of all crashes.
pub(crate) fn record(root: &Path, work: impl FnOnce()) -> Vec<Cut> {
    *DISK.lock() = Some(Disk { root: root.canonicalize().unwrap(), ..Disk::default() });
    work();
    let mut disk = DISK.lock().take().unwrap();
    disk.cut(root);
    disk.cuts
}

/// Notes that no later crash may lose this entry.
pub(crate) fn promise(index: u64) {
    DISK.lock().as_mut().unwrap().promised = index;
}

pub(crate) fn write(image: &Image, root: &Path) {
    for (path, content) in image {
        match content {
            Some(content) => fs::write(root.join(path), content).unwrap(),
            None => fs::create_dir(root.join(path)).unwrap(),
        }
    }
}

impl Disk {
    fn sync(&mut self, descriptor: &Path) {
        let Some(path) = fs::read_link(descriptor).ok().filter(|path| path.starts_with(&self.root)) else { return };
        self.cut(&path);
        let inode = self.inode(descriptor).unwrap();
        if inode.is_dir {
            let names = self.list(inode);
            self.names.insert(inode.number, names);
        } else {
            self.contents.insert(inode.number, self.read(inode));
        }
    }

    fn cut(&mut self, before: &Path) {
        let root = self.inode(&self.root.clone()).unwrap();
        for crash in [Crash::PowerCut, Crash::PowerCutAfterNames, Crash::Kill] {
            let mut image = Image::new();
            self.add(&mut image, crash, Path::new(""), root);
            if self.seen.insert(image.clone()) {
                self.cuts.push(Cut { image, crash, before: before.to_owned(), promised: self.promised });
            } else if let Some(same) = self.cuts.iter_mut().rev().find(|cut| cut.image == image) {
                same.promised = self.promised;
            }
        }
    }

    fn add(&mut self, image: &mut Image, crash: Crash, path: &Path, dir: Inode) {
        let names = match crash {
            Crash::PowerCut => self.names.get(&dir.number).cloned().unwrap_or_default(),
            Crash::PowerCutAfterNames | Crash::Kill => self.list(dir),
        };
        for (name, inode) in names {
            let durable = self.contents.get(&inode.number).cloned().unwrap_or_default();
            let content = (!inode.is_dir).then(|| match crash {
                // Shares the memory of an equal content.
                Crash::Kill => Some(self.read(inode)).filter(|now| *now != durable).unwrap_or(durable),
                Crash::PowerCut | Crash::PowerCutAfterNames => durable,
            });
            image.insert(path.join(&name), content);
            if inode.is_dir {
                self.add(image, crash, &path.join(name), inode);
            }
        }
    }

    /// `None` if another thread has just deleted the file.
    fn inode(&mut self, path: &Path) -> Option<Inode> {
        let file = File::open(path).ok()?;
        let metadata = file.metadata().unwrap();
        self.open.entry(metadata.ino()).or_insert(file);
        Some(Inode { number: metadata.ino(), is_dir: metadata.is_dir() })
    }

    fn path(&self, inode: Inode) -> PathBuf {
        format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&self.open[&inode.number])).into()
    }

    fn list(&mut self, dir: Inode) -> Names {
        let entries = fs::read_dir(self.path(dir)).unwrap().map(Result::unwrap);
        entries.filter_map(|entry| Some((entry.file_name(), self.inode(&entry.path())?))).collect()
    }

    fn read(&self, file: Inode) -> Arc<[u8]> {
        let mut bytes = Vec::new();
        // fjall creates a journal with 64 MiB of zeros, which say no more than its first ones.
        File::open(self.path(file)).unwrap().take(1 << 20).read_to_end(&mut bytes).unwrap();
        bytes.into()
    }
}
