//! A model of what a power cut leaves of a directory.
//!
//! This program defines `fsync` and `fdatasync` itself, so the linker gives it every sync of the store and of fjall. A
//! sync of a file makes its content durable, and a sync of a directory its names. Nothing else does. Just before each
//! sync, the model takes images of what a crash would leave.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::{OsString, c_int};
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::fault::{self, Call};

/// Files by their relative paths. A directory has no content.
pub type Image = BTreeMap<PathBuf, Option<Arc<[u8]>>>;
type Names = BTreeMap<OsString, Inode>;

/// The disks of the running tests, by their directories.
static DISKS: Mutex<BTreeMap<PathBuf, Arc<Mutex<Disk>>>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Inode {
    number: u64,
    is_dir: bool,
}

#[derive(Clone, Copy, Debug)]
pub enum Crash {
    /// All is lost that was not synced.
    PowerCut,
    /// The same, but the file system had written its directories already.
    PowerCutAfterNames,
    /// Only the process ends.
    Kill,
}

pub struct Cut {
    pub image: Image,
    pub crash: Crash,
    /// The file that was about to be synced.
    pub before: PathBuf,
    /// The last entry that the store had declared durable.
    pub promised: u64,
}

#[derive(Default)]
struct Disk {
    root: PathBuf,
    contents: HashMap<u64, Arc<[u8]>>,
    names: HashMap<u64, Names>,
    /// Keeps the file system from using the number of a known inode again.
    open: HashMap<u64, File>,
    promised: u64,
    /// Whether only the end is of interest.
    cuts_at_end: bool,
    cuts: Vec<Cut>,
    seen: BTreeSet<Image>,
}

#[expect(unsafe_code, reason = "it replaces libc's function, with the same signature")]
#[unsafe(no_mangle)]
extern "C" fn fsync(descriptor: c_int) -> c_int {
    // That thread only shortens later syncs. Nothing may depend on it.
    if std::thread::current().name() == Some("write-back") {
        return 0;
    }
    if fault::fails(Call::Sync, descriptor) {
        return -1;
    }
    let descriptor = PathBuf::from(format!("/proc/self/fd/{descriptor}"));
    if let Some(disk) = fs::read_link(&descriptor).ok().and_then(|path| disk_of(&path)) {
        disk.lock().sync(&descriptor);
    }
    0
}

#[expect(unsafe_code, reason = "it replaces libc's function, with the same signature")]
#[unsafe(no_mangle)]
extern "C" fn fdatasync(descriptor: c_int) -> c_int {
    fsync(descriptor)
}

/// Runs `work` in an empty directory, and returns the distinct images of all crashes.
pub fn record(root: &Path, work: impl FnOnce()) -> Vec<Cut> {
    let ((), disk) = run_on(Disk { root: root.canonicalize().unwrap(), ..Disk::default() }, work);
    let mut disk = disk.lock();
    disk.cut(root);
    std::mem::take(&mut disk.cuts)
}

/// Runs `work` on a durable copy of an image. Returns what a power cut and a kill leave at its end, before its result
/// is dropped.
pub fn crash_after<T>(image: &Image, root: &Path, work: impl FnOnce() -> T) -> (T, [Image; 2]) {
    write(image, root);
    let mut disk = Disk { root: root.canonicalize().unwrap(), cuts_at_end: true, ..Disk::default() };
    for path in image.keys().map(PathBuf::as_path).chain([Path::new("")]) {
        let file = File::open(root.join(path)).unwrap();
        disk.sync(Path::new(&format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&file))));
    }
    let (crashed, _) = run_on(disk, || {
        let (outcome, disk) = (work(), disk_of(&root.canonicalize().unwrap()).unwrap());
        // A merge may still run. It waits for this lock at its next sync, so each image is of one point in time.
        let mut disk = disk.lock();
        (outcome, [Crash::PowerCut, Crash::Kill].map(|crash| disk.image(crash)))
    });
    crashed
}

fn run_on<T>(disk: Disk, work: impl FnOnce() -> T) -> (T, Arc<Mutex<Disk>>) {
    let root = disk.root.clone();
    DISKS.lock().insert(root.clone(), Arc::new(Mutex::new(disk)));
    let outcome = work();
    (outcome, DISKS.lock().remove(&root).unwrap())
}

fn disk_of(path: &Path) -> Option<Arc<Mutex<Disk>>> {
    DISKS.lock().iter().find(|(root, _)| path.starts_with(root)).map(|(_, disk)| Arc::clone(disk))
}

/// Notes that no later crash may lose this entry.
pub fn promise(root: &Path, index: u64) {
    disk_of(&root.canonicalize().unwrap()).unwrap().lock().promised = index;
}

pub fn write(image: &Image, root: &Path) {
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
        if !self.cuts_at_end {
            self.cut(&path);
        }
        let inode = self.inode(descriptor).unwrap();
        if inode.is_dir {
            let names = self.list(inode);
            self.names.insert(inode.number, names);
        } else {
            self.contents.insert(inode.number, self.read(inode));
        }
    }

    fn cut(&mut self, before: &Path) {
        for crash in [Crash::PowerCut, Crash::PowerCutAfterNames, Crash::Kill] {
            let image = self.image(crash);
            if self.seen.insert(image.clone()) {
                self.cuts.push(Cut { image, crash, before: before.to_owned(), promised: self.promised });
            } else if let Some(same) = self.cuts.iter_mut().rev().find(|cut| cut.image == image) {
                same.promised = self.promised;
            }
        }
    }

    fn image(&mut self, crash: Crash) -> Image {
        let (root, mut image) = (self.inode(&self.root.clone()).unwrap(), Image::new());
        self.add(&mut image, crash, Path::new(""), root);
        image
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
