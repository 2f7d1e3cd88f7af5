//! What `kuorum plugin test` changes about a plugin's servers and directories.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use crate::TEST_ID_PREFIX;

/// The written paths that are remembered. A test backup of some gigabytes has a thousand parts.
const PATHS_MAX: usize = 100_000;

/// How a directory answers a listing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Listings {
    ByPrefix,
    /// With all files of the folder, as a server does that ignores the prefix.
    TooMuch,
}

pub(crate) struct TestStorage {
    listings: Listings,
    // A lock, since all instances of a plugin share it.
    written: Mutex<BTreeSet<String>>,
}

impl TestStorage {
    pub(super) fn new(listings: Listings) -> Self {
        Self { listings, written: Mutex::default() }
    }

    pub(crate) fn listed_prefix<'a>(&self, under: &'a str) -> &'a str {
        match self.listings {
            Listings::ByPrefix => under,
            Listings::TooMuch => under.rfind('/').map_or("", |slash| &under[..=slash]),
        }
    }

    pub(crate) fn note_write(&self, path: &str) {
        let mut written = self.written.lock();
        if written.len() < PATHS_MAX {
            written.insert(without_query(path).to_owned());
        }
    }

    /// Stops a plugin that deletes what was there before. A storage may name an object by its id, or as it likes.
    pub(crate) fn check_delete(&self, path: &str) -> wasmtime::Result<()> {
        if path.contains(TEST_ID_PREFIX) || self.written.lock().contains(without_query(path)) {
            return Ok(());
        }
        Err(wasmtime::Error::msg(format!("it would delete {path:.200}, which the test has not written")))
    }
}

fn without_query(path: &str) -> &str {
    path.split_once('?').map_or(path, |(path, _)| path)
}
