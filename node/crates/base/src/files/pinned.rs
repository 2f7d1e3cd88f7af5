//! Directories that stay the same for this process, whatever happens to their names.
//!
//! A volume may be mounted over a directory, or the directory moved, between any check and the write after it. So files
//! are not reached by the directory's name, but through its descriptor, as `/proc/self/fd/N/FILE`. Such a path also
//! works in fjall, which takes no descriptor, and in child processes, which inherit the pins.
//!
//! A pin holds for the whole process: [`resolve`] turns any name below it into such a path. People know only the names,
//! so texts go through [`with_names`]. Without `/proc`, names are used, and only [`displaced`] guards them.

use std::borrow::Cow;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{self, Path, PathBuf};
use std::{fmt, fs};

use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{Mode, OFlags};

const DESCRIPTORS: &str = "/proc/self/fd/";

/// One entry for each name that was ever pinned: a few for a member. No descriptor is closed, so a path that outlives
/// its pin can't lead to an unrelated file.
// A lock, since any thread resolves and logs. It is never held during I/O.
static PINS: Mutex<Vec<Pin>> = Mutex::new(Vec::new());

struct Pin {
    name: PathBuf,
    descriptor: OwnedFd,
    /// `None` once it is released.
    place: Option<DirLocation>,
}

/// An open directory, for one task. It keeps its volume from being unmounted.
pub struct OpenDir {
    descriptor: OwnedFd,
    place: DirLocation,
}

/// Where a directory was found.
#[derive(Clone)]
struct DirLocation {
    /// Absolute if possible: a relative name would not show a mount above the working directory.
    name: PathBuf,
    id: DirId,
    /// Whether `/proc` leads to it.
    has_link: bool,
}

/// Distinguishes directories, for as long as they exist and their volumes stay mounted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DirId {
    pub device: u64,
    inode: u64,
}

/// A name that no longer leads to the directory that was opened.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Displaced {
    pub name: PathBuf,
    /// Whether the name leads to another directory now, and not to nothing.
    pub is_replaced: bool,
    /// Whether the directory that was opened is deleted. Otherwise it is only elsewhere, or hidden.
    pub is_deleted: bool,
}

impl DirId {
    pub fn of(path: &Path) -> io::Result<Self> {
        fs::metadata(path).map(|dir| Self { device: dir.dev(), inode: dir.ino() })
    }
}

impl OpenDir {
    pub fn open(name: &Path) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let opened = fs::File::from(rustix::fs::open(resolve(name), flags, Mode::empty())?);
        let id = opened.metadata().map(|dir| DirId { device: dir.dev(), inode: dir.ino() })?;
        let descriptor = OwnedFd::from(opened);
        let leads_to_it = |path: &Path| DirId::of(path).is_ok_and(|found| found == id);
        let name = path::absolute(name).ok().filter(|name| leads_to_it(name)).unwrap_or_else(|| name.to_owned());
        Ok(Self { place: DirLocation { name, id, has_link: leads_to_it(&link(&descriptor)) }, descriptor })
    }

    /// The path for I/O. It is valid for as long as this value lives.
    pub fn path(&self) -> PathBuf {
        if self.place.has_link { link(&self.descriptor) } else { self.place.name.clone() }
    }

    pub fn id(&self) -> DirId {
        self.place.id
    }

    pub fn displaced(&self) -> Option<Displaced> {
        self.place.displaced(&self.path())
    }
}

impl DirLocation {
    /// An error such as EIO says nothing about the name.
    fn displaced(&self, opened: &Path) -> Option<Displaced> {
        // Some file systems may renumber a directory.
        let is_renumbered = |found| self.has_link && DirId::of(opened).is_ok_and(|now| now == found);
        let is_replaced = match DirId::of(&self.name) {
            Ok(found) if found == self.id || is_renumbered(found) => return None,
            Ok(_) => true,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => false,
            Err(_) => return None,
        };
        let is_deleted = self.has_link && fs::metadata(opened).is_ok_and(|dir| dir.nlink() == 0);
        Some(Displaced { name: self.name.clone(), is_replaced, is_deleted })
    }
}

impl fmt::Display for Displaced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match (self.is_deleted, self.is_replaced) {
            (true, true) => "was deleted, and another directory is in its place",
            (true, false) => "was deleted",
            (false, true) => "was mounted over, unmounted or replaced",
            (false, false) => "was moved or unmounted",
        };
        write!(f, "{} {what}", self.name.display())
    }
}

/// Pins the directory that has this name now, unless the name is pinned already. Pin a parent before its children.
///
/// # Errors
/// If there is no such directory.
pub fn pin(name: &Path) -> io::Result<()> {
    if PINS.lock().iter().any(|pin| pin.name == name && pin.place.is_some()) {
        return Ok(());
    }
    let OpenDir { descriptor, place } = OpenDir::open(name)?;
    let mut pins = PINS.lock();
    // A duplicate is inherited by child processes.
    match pins.iter_mut().find(|pin| pin.name == name) {
        Some(pin) => {
            rustix::io::dup2(&descriptor, &mut pin.descriptor)?;
            pin.place = Some(place);
        }
        None => pins.push(Pin { name: name.to_owned(), descriptor: rustix::io::dup(&descriptor)?, place: Some(place) }),
    }
    Ok(())
}

/// Releases the pins at this name and below it. Paths through them fail, until the name is pinned again.
pub fn release(name: &Path) -> io::Result<()> {
    let no_directory = eventfd(0, EventfdFlags::CLOEXEC)?;
    for pin in PINS.lock().iter_mut().filter(|pin| pin.name.starts_with(name)) {
        rustix::io::dup2(no_directory.as_fd(), &mut pin.descriptor)?;
        pin.place = None;
    }
    Ok(())
}

/// The path for I/O on a name: through the deepest pin above it, or else the name itself.
pub fn resolve(name: &Path) -> PathBuf {
    let pins = PINS.lock();
    let linked = pins.iter().filter(|pin| pin.place.as_ref().is_some_and(|place| place.has_link));
    let above = linked.filter_map(|pin| Some((pin, name.strip_prefix(&pin.name).ok()?)));
    let deepest = above.min_by_key(|(_, below)| below.components().count());
    deepest.map_or_else(|| name.to_owned(), |(pin, below)| joined(link(&pin.descriptor), below))
}

/// The reverse of [`resolve`].
pub fn name_of(path: &Path) -> PathBuf {
    let named = |pin: &Pin| Some(joined(pin.name.clone(), path.strip_prefix(link(&pin.descriptor)).ok()?));
    PINS.lock().iter().find_map(named).unwrap_or_else(|| path.to_owned())
}

/// Replaces the paths through pins in a text with their names.
pub fn with_names(text: &str) -> Cow<'_, str> {
    let Some((before, rest)) = text.split_once(DESCRIPTORS) else { return text.into() };
    let mut named = before.to_owned();
    for part in rest.split(DESCRIPTORS) {
        let (number, after) = part.split_at(part.find(|digit: char| !digit.is_ascii_digit()).unwrap_or(part.len()));
        let name = name_of(Path::new(&format!("{DESCRIPTORS}{number}")));
        named += name.to_string_lossy().trim_end_matches('/');
        named += after;
    }
    named.into()
}

/// The first pin at or below these names whose name no longer leads to its directory. Blocks on a disk that hangs.
pub fn displaced(names: &[&Path]) -> Option<Displaced> {
    let is_asked = |pin: &&Pin| names.iter().any(|name| pin.name.starts_with(name));
    let held = |pin: &Pin| Some((pin.place.clone()?, link(&pin.descriptor)));
    let places = Vec::from_iter(PINS.lock().iter().filter(is_asked).filter_map(held));
    places.iter().find_map(|(place, opened)| place.displaced(opened))
}

fn link(descriptor: &OwnedFd) -> PathBuf {
    format!("{DESCRIPTORS}{}", descriptor.as_raw_fd()).into()
}

/// Unlike `join`, adds no slash for an empty path.
fn joined(mut dir: PathBuf, below: &Path) -> PathBuf {
    dir.extend(below.components());
    dir
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_follows_the_directory_and_not_its_name() {
        let home = tempfile::tempdir().unwrap();
        let (name, moved) = (home.path().join("data/"), home.path().join("moved"));
        fs::create_dir(&name).unwrap();
        pin(&name).unwrap();
        let file = resolve(&name.join("file"));
        assert_eq!((displaced(&[&name]), name_of(&file)), (None, name.join("file")));
        assert_eq!(with_names(&format!("{0}: {0}", file.display())), format!("{0}: {0}", name.join("file").display()));

        fs::rename(&name, &moved).unwrap();
        assert!(displaced(&[&name]).is_some_and(|found| !found.is_replaced && !found.is_deleted));
        fs::create_dir(&name).unwrap();
        fs::write(&file, "own").unwrap();
        assert!(moved.join("file").exists() && !name.join("file").exists());
        fs::remove_dir_all(&moved).unwrap();
        assert!(displaced(&[&name]).is_some_and(|found| found.is_replaced && found.is_deleted));

        release(&name).unwrap();
        assert!(fs::write(&file, "stale").is_err() && displaced(&[&name]).is_none());
        pin(&name).unwrap();
        fs::write(&file, "again").unwrap();
        assert!(name.join("file").exists());
    }

    #[test]
    fn a_child_process_has_the_same_paths() {
        let home = tempfile::tempdir().unwrap();
        pin(home.path()).unwrap();
        let made = std::process::Command::new("mkdir").arg(resolve(&home.path().join("child"))).status();
        assert!(made.unwrap().success() && home.path().join("child").is_dir());
    }

    #[test]
    fn other_descriptors_stay_in_a_text() {
        let text = "/proc/self/fd/0 and /proc/self/fd/99999/x";
        assert_eq!(with_names(text), text);
    }
}
