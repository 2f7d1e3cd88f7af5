//! Takes images of what a crash would leave of a directory, just before each sync of this process.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::model::Model;
pub use crate::model::{Content, Crash, Image};

/// The disks of the running tests, by their directories.
static DISKS: Mutex<BTreeMap<PathBuf, Arc<Mutex<Disk>>>> = Mutex::new(BTreeMap::new());

pub struct Cut {
    pub image: Image,
    pub crash: Crash,
    /// The file that was about to be synced.
    pub before: PathBuf,
    /// The last entry that the store had declared durable.
    pub promised: u64,
}

struct Disk {
    model: Model,
    promised: u64,
    /// Whether only the end is of interest.
    cuts_at_end: bool,
    cuts: Vec<Cut>,
    seen: BTreeSet<Image>,
}

/// Runs `work` in an empty directory, and returns the distinct images of all crashes.
pub fn record(root: &Path, work: impl FnOnce()) -> Vec<Cut> {
    let ((), disk) = run_on(root, Disk::new(root), work);
    let mut disk = disk.lock();
    disk.cut(Path::new(""));
    std::mem::take(&mut disk.cuts)
}

/// Runs `work` on a durable copy of an image. Returns what a power cut and a kill leave at its end, before its result
/// is dropped.
pub fn crash_after<T>(image: &Image, root: &Path, work: impl FnOnce() -> T) -> (T, [Image; 2]) {
    write(image, root);
    let (crashed, _) = run_on(root, Disk { cuts_at_end: true, ..Disk::new(root) }, || {
        let outcome = work();
        let disk = disk_of(&root.canonicalize().unwrap()).unwrap();
        // A merge may still run. It waits for this lock at its next sync, so each image is of one point in time.
        let mut disk = disk.lock();
        (outcome, [Crash::PowerCut, Crash::Kill].map(|crash| disk.model.image(crash)))
    });
    crashed
}

fn run_on<T>(root: &Path, disk: Disk, work: impl FnOnce() -> T) -> (T, Arc<Mutex<Disk>>) {
    let root = root.canonicalize().unwrap();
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
            Some(content) => content.write(&root.join(path)),
            None => fs::create_dir(root.join(path)).unwrap(),
        }
    }
}

/// Passes the sync of an open file to the disk that has the file, if there is one.
pub(crate) fn sync(descriptor: &Path) {
    let Some(disk) = fs::read_link(descriptor).ok().and_then(|path| disk_of(&path)) else { return };
    let mut disk = disk.lock();
    let Some(name) = disk.model.name_of(descriptor) else { return };

    if !disk.cuts_at_end {
        disk.cut(&name);
    }
    disk.model.sync(descriptor);
}

impl Disk {
    fn new(root: &Path) -> Self {
        Self { model: Model::new(root), promised: 0, cuts_at_end: false, cuts: Vec::new(), seen: BTreeSet::new() }
    }

    fn cut(&mut self, before: &Path) {
        for crash in Crash::ALL {
            let image = self.model.image(crash);
            if self.seen.insert(image.clone()) {
                self.cuts.push(Cut { image, crash, before: before.to_owned(), promised: self.promised });
            } else if let Some(same) = self.cuts.iter_mut().rev().find(|cut| cut.image == image) {
                same.promised = self.promised;
            }
        }
    }
}
