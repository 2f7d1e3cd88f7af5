//! A model of what a crash leaves of a directory tree.
//!
//! A sync of a file makes its content durable, and a sync of a directory its names. Nothing else does. A rename is
//! atomic, as on every file system with a journal: a sync of either directory makes all of it durable.

use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsString, c_int};
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// How much of a file is kept. A test writes less, so the rest is the zeros of a preallocated file.
const CONTENT_BYTES_MAX: u64 = 1 << 20;

/// Files by their relative paths. A directory has no content.
pub type Image = BTreeMap<PathBuf, Option<Content>>;
type Names = BTreeMap<OsString, Inode>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Crash {
    /// All is lost that was not synced.
    PowerCut,
    /// The same, but the file system had written its directories already.
    PowerCutAfterNames,
    /// Only the process ends.
    Kill,
}

impl Crash {
    pub(crate) const ALL: [Self; 3] = [Self::PowerCut, Self::PowerCutAfterNames, Self::Kill];
}

/// The content of a file.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Content {
    start: Arc<[u8]>,
    length: u64,
}

impl Content {
    pub(crate) fn write(&self, path: &Path) {
        let mut file = File::create(path).unwrap();
        file.write_all(&self.start).unwrap();
        file.set_len(self.length).unwrap();
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Inode {
    number: u64,
    is_dir: bool,
}

/// The durable state of the files below one directory.
pub(crate) struct Model {
    root: PathBuf,
    contents: HashMap<Inode, Content>,
    names: HashMap<Inode, Names>,
    /// Keeps the file system from using the number of a known inode again.
    open: HashMap<Inode, File>,
}

/// Returns a path that leads to an open file, even after a rename or a deletion.
pub(crate) fn path_of(descriptor: c_int) -> PathBuf {
    format!("/proc/self/fd/{descriptor}").into()
}

impl Model {
    /// Returns the model of a directory whose present files are all durable.
    pub(crate) fn new(root: &Path) -> Self {
        let root = root.canonicalize().unwrap();
        let mut model = Self { root, contents: HashMap::new(), names: HashMap::new(), open: HashMap::new() };

        let root = model.inode(&model.root.clone()).unwrap();
        model.make_durable(root);
        for (_, inode) in model.entries(Crash::Kill) {
            model.make_durable(inode);
        }
        model
    }

    /// Returns the path of an open file relative to the root, or `None` if the file lies elsewhere.
    pub(crate) fn name_of(&self, descriptor: &Path) -> Option<PathBuf> {
        let path = fs::read_link(descriptor).ok()?;
        Some(path.strip_prefix(&self.root).ok()?.to_owned())
    }

    /// Makes an open file or directory durable.
    pub(crate) fn sync(&mut self, descriptor: &Path) {
        let inode = self.inode(descriptor).unwrap();
        let before = self.names.get(&inode).cloned().unwrap_or_default();
        self.make_durable(inode);
        let Some(after) = self.names.get(&inode) else { return };

        let has_gone = before.values().filter(|entry| !after.values().any(|other| other == *entry));
        let has_come = after.values().filter(|entry| !before.values().any(|other| other == *entry));
        let moved: Vec<Inode> = has_gone.chain(has_come).copied().collect();
        if !moved.is_empty() {
            self.complete_renames(&moved);
        }
    }

    /// Makes the present names of these inodes durable in all directories.
    fn complete_renames(&mut self, moved: &[Inode]) {
        let dirs: Vec<Inode> = self.open.keys().copied().filter(|inode| inode.is_dir).collect();
        for dir in dirs {
            let mut present = self.list(dir);
            present.retain(|_, inode| moved.contains(inode));

            let durable = self.names.entry(dir).or_default();
            durable.retain(|_, inode| !moved.contains(inode));
            durable.extend(present);
        }
    }

    fn make_durable(&mut self, inode: Inode) {
        if inode.is_dir {
            let names = self.list(inode);
            self.names.insert(inode, names);
        } else {
            self.contents.insert(inode, self.read(inode));
        }
    }

    /// Returns what this crash would leave now.
    pub(crate) fn image(&mut self, crash: Crash) -> Image {
        let mut image = Image::new();
        for (path, inode) in self.entries(crash) {
            image.insert(path, (!inode.is_dir).then(|| self.content(inode, crash)));
        }
        image
    }

    /// Creates the directory `to` with what this crash would leave now. A file that it leaves unchanged becomes a hard
    /// link, because a member tells its files from copies by their inodes and times.
    pub(crate) fn save_image(&mut self, crash: Crash, to: &Path) {
        fs::create_dir(to).unwrap();
        for (path, inode) in self.entries(crash) {
            let path = to.join(path);
            if inode.is_dir {
                fs::create_dir(path).unwrap();
                continue;
            }

            let content = self.content(inode, crash);
            // A file that was deleted can't be linked.
            let present_path = fs::read_link(self.path(inode)).unwrap();
            let is_linked = content == self.read(inode) && fs::hard_link(present_path, &path).is_ok();
            if !is_linked {
                content.write(&path);
            }
        }
    }

    /// Returns the files and directories that this crash would leave. A directory comes before its entries.
    fn entries(&mut self, crash: Crash) -> Vec<(PathBuf, Inode)> {
        let mut entries = Vec::new();
        let mut unread_dirs = vec![(PathBuf::new(), self.inode(&self.root.clone()).unwrap())];
        while let Some((path, dir)) = unread_dirs.pop() {
            let names = match crash {
                Crash::PowerCut => self.names.get(&dir).cloned().unwrap_or_default(),
                Crash::PowerCutAfterNames | Crash::Kill => self.list(dir),
            };
            for (name, inode) in names {
                entries.push((path.join(&name), inode));
                if inode.is_dir {
                    unread_dirs.push((path.join(name), inode));
                }
            }
        }
        entries
    }

    fn content(&self, file: Inode, crash: Crash) -> Content {
        let durable = self.contents.get(&file).cloned().unwrap_or_default();
        if crash != Crash::Kill {
            return durable;
        }

        // An equal content shares its memory.
        let present = self.read(file);
        if present == durable { durable } else { present }
    }

    /// `None` if another thread has just deleted the file.
    fn inode(&mut self, path: &Path) -> Option<Inode> {
        let file = File::open(path).ok()?;
        let metadata = file.metadata().unwrap();
        let inode = Inode { number: metadata.ino(), is_dir: metadata.is_dir() };
        self.open.entry(inode).or_insert(file);
        Some(inode)
    }

    fn path(&self, inode: Inode) -> PathBuf {
        path_of(self.open[&inode].as_raw_fd())
    }

    /// A directory that was deleted has no entries.
    fn list(&mut self, dir: Inode) -> Names {
        let mut names = Names::new();
        for entry in fs::read_dir(self.path(dir)).into_iter().flatten().flatten() {
            if let Some(inode) = self.inode(&entry.path()) {
                names.insert(entry.file_name(), inode);
            }
        }
        names
    }

    fn read(&self, file: Inode) -> Content {
        let file = File::open(self.path(file)).unwrap();
        let length = file.metadata().unwrap().len();

        let mut start = Vec::with_capacity(usize::try_from(length.min(CONTENT_BYTES_MAX)).unwrap());
        file.take(length.min(CONTENT_BYTES_MAX)).read_to_end(&mut start).unwrap();
        Content { start: start.into(), length }
    }
}
