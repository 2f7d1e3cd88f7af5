//! The scrub thread: reads all tables and large values of the store once a day, so that corruption on disk is found early.
//!
//! Each block of a table and each large value has a checksum, so corrupt data is never served. But this member has lost it, and
//! the store fails when a merge reaches a corrupt block.

use std::time::Duration;

use kuorum_base::clock::throttle;
use kuorum_base::{info, warn};
use kuorum_store::mvcc::{CurrentStore, Store};
use kuorum_store::storage::StorageError;

/// How often all tables are read. The first time is right after the start.
const INTERVAL: Duration = Duration::from_secs(24 * 3_600);
/// How often the thread checks whether a read has hit corruption. If so, it scrubs all tables at once.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The read rate. A store of 2 GiB takes half a minute, and leaves disk bandwidth for requests.
const BYTES_PER_SECOND: u64 = 64 << 20;

/// Starts the thread, which runs for as long as the process does. It calls `on_corruption` for a corrupt table, which may
/// end the process.
pub fn start(
    store: CurrentStore,
    on_corruption: impl Fn(&StorageError, &Store) + Send + 'static,
) -> std::io::Result<()> {
    std::thread::Builder::new().name("scrub".into()).spawn(move || run(&store, &on_corruption)).map(|_| ())
}

fn run(current: &CurrentStore, on_corruption: impl Fn(&StorageError, &Store)) -> ! {
    throttle::lower_priority(throttle::NICENESS);
    let polls_per_scrub = INTERVAL.as_secs() / POLL_INTERVAL.as_secs();
    let mut polls = 0;
    loop {
        let store = current.get();
        if polls == 0 || store.take_corruption_flag() {
            let mut throttle = |bytes: usize| {
                std::thread::sleep(Duration::from_micros(bytes as u64 * 1_000_000 / BYTES_PER_SECOND));
            };
            match store.check_tables(&mut throttle) {
                Ok(()) => info!("all tables of the store are intact"),
                Err(error) if error.is_corruption() => on_corruption(&error, &store),
                Err(error) => warn!("the store's tables can't all be read", error = error.to_string()),
            }
        }
        drop(store);
        polls = (polls + 1) % polls_per_scrub;
        std::thread::sleep(POLL_INTERVAL);
    }
}
