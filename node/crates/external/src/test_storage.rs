//! What `kuorum plugin test` changes about a plugin's servers and directories.

use std::collections::BTreeSet;
use std::fmt;

use parking_lot::Mutex;

/// The beginning of the id of each test backup. No member takes such an object for a backup.
pub const TEST_ID_PREFIX: &str = "kuorum-plugin-test";
/// The written paths that are remembered. A test backup of some gigabytes has a thousand parts.
const PATHS_MAX: usize = 100_000;

/// How a directory answers a listing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Listings {
    ByPrefix,
    /// With all files of the folder, as a server does that ignores the prefix.
    TooMuch,
}

/// The paths that a plugin under test has written, and how its directories answer listings.
pub struct TestStorage {
    listings: Listings,
    // A lock, since all instances of a plugin share it.
    written: Mutex<BTreeSet<String>>,
}

impl TestStorage {
    pub(crate) fn new(listings: Listings) -> Self {
        Self { listings, written: Mutex::default() }
    }

    pub fn listed_prefix<'a>(&self, under: &'a str) -> &'a str {
        match self.listings {
            Listings::ByPrefix => under,
            Listings::TooMuch => under.rfind('/').map_or("", |slash| &under[..=slash]),
        }
    }

    pub fn note_write(&self, path: &str) {
        let mut written = self.written.lock();
        if written.len() < PATHS_MAX {
            written.insert(without_query(path).to_owned());
        }
    }

    /// Stops a plugin that deletes what was there before. A storage may name an object by its id, or as it likes.
    pub fn check_delete(&self, path: &str) -> Result<(), ForeignDelete> {
        if path.contains(TEST_ID_PREFIX) || self.written.lock().contains(without_query(path)) {
            return Ok(());
        }
        Err(ForeignDelete { path: path.to_owned() })
    }
}

/// A plugin under test has tried to delete an object that the test has not written.
#[derive(Debug)]
pub struct ForeignDelete {
    path: String,
}

impl fmt::Display for ForeignDelete {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "it would delete {:.200}, which the test has not written", self.path)
    }
}

impl std::error::Error for ForeignDelete {}

fn without_query(path: &str) -> &str {
    path.split_once('?').map_or(path, |(path, _)| path)
}
