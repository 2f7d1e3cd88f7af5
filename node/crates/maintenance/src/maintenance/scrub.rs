//! The scrub thread: reads all tables of the store once a day, so that damage on the disk is found early.
//!
//! Each block of a table has a checksum, so a damaged block is never served. But its rows are lost to this member, and the
//! store stops when a compaction meets the block.

use std::time::Duration;

use kuorum_base::clock::rest;
use kuorum_base::{info, warn};
use kuorum_store::mvcc::{CurrentStore, Store};
use kuorum_store::storage::StorageError;

/// How often all tables are read. The first time is right after the start.
const INTERVAL: Duration = Duration::from_secs(24 * 3_600);
/// How often the thread asks whether a read met damage. If so, it reads all tables at once.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Bytes read in a second. A store of 2 GiB takes half a minute, and requests still find the disk free.
const BYTES_PER_SECOND: u64 = 64 << 20;

pub struct Parts {
    pub store: CurrentStore,
    pub found: Box<Found>,
}

/// Called when a table of a store is damaged. May end the process.
type Found = dyn Fn(&StorageError, &Store) + Send;

/// Starts the thread, which runs for as long as the process does.
pub fn start(parts: Parts) -> std::io::Result<()> {
    std::thread::Builder::new().name("scrub".into()).spawn(move || run(&parts)).map(|_| ())
}

fn run(parts: &Parts) -> ! {
    rest::be_nice(rest::NICENESS);
    let looks_between = INTERVAL.as_secs() / LOOK_INTERVAL.as_secs();
    let mut looks = 0;
    loop {
        let store = parts.store.get();
        if looks == 0 || store.take_suspicion() {
            let mut pause = |bytes: usize| {
                std::thread::sleep(Duration::from_micros(bytes as u64 * 1_000_000 / BYTES_PER_SECOND));
            };
            match store.check_tables(&mut pause) {
                Ok(()) => info!("all tables of the store are intact"),
                Err(error) if error.is_damage() => (parts.found)(&error, &store),
                Err(error) => warn!("the store's tables can't all be read", error = error.to_string()),
            }
        }
        drop(store);
        looks = (looks + 1) % looks_between;
        std::thread::sleep(LOOK_INTERVAL);
    }
}
