//! How many files this process may open, and how they are shared out.
//!
//! Each connection is an open file. Without shares, clients with many connections could keep the store from its
//! tables and other members from this one. [`named`] opens the files that flags name. Large files keep the disk from others
//! less if they grow by [`unsynced`] and go by [`removal`]. What is not a write leaves [`room`] for writes. The system tells in files
//! how much [`memory`] there is. [`text`] decodes what editors save, and [`json`] what people write.

pub mod json;
pub mod memory;
pub mod named;
pub mod removal;
pub mod room;
pub mod text;
pub mod unsynced;

use std::io;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Files for the log, journals, listeners, pipes to the plugin compiler, files whose room becomes free, and the connections to other
/// members.
const OWN_FILES: u64 = 200;
/// Tables that the engine keeps open. It opens more for a moment when it needs them. The upper bound is the engine's
/// default.
const TABLE_FILES: Share = Share { part: 8, min: 50, max: 900 };
/// Connections to the peer URL. A member has up to three, and a cluster rarely has more than seven members. The rest
/// is for connections whose sender is not known yet.
const PEER_FILES: Share = Share { part: 8, min: 16, max: 64 };
/// Clients have at least one part in so many of all files.
const CLIENT_PART: u64 = 4;
/// Connections to the metrics URL.
const METRICS_FILES: Share = Share { part: 16, min: 8, max: 32 };

/// Whether a disk, or a file system that compares checksums, can't give back what was written.
pub fn is_unreadable(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EIO | libc::EBADMSG | libc::EUCLEAN))
}

/// One part in `part` of all files, within bounds.
struct Share {
    part: u64,
    min: u64,
    max: u64,
}

/// The number of files for each purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Shares {
    pub tables: usize,
    pub peers: usize,
    pub metrics: usize,
    /// All remaining files.
    pub clients: usize,
}

impl Shares {
    pub fn of_this_process() -> Shares {
        Shares::of(limit().unwrap_or(u64::MAX))
    }

    fn of(files: u64) -> Shares {
        let share = |Share { part, min, max }| (files / part).clamp(min, max);
        let [tables, peers, metrics] = [TABLE_FILES, PEER_FILES, METRICS_FILES].map(share);
        let left = files.saturating_sub(OWN_FILES + tables + peers + metrics);
        // With so few files the process takes fewer itself.
        let clients = left.max(files / CLIENT_PART).max(1);
        let [tables, peers, metrics, clients] =
            [tables, peers, metrics, clients].map(|files| usize::try_from(files).unwrap_or(usize::MAX));
        Shares { tables, peers, metrics, clients }
    }
}

/// The number of files that this process may open. `None` without a limit.
pub fn limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Raises this process's file limit as far as the system allows. Go's runtime does the same for etcd. The usual limit
/// of 1,024 is not meant for servers.
pub fn raise_limit() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // If the system refuses, the limit stays as it is, and the shares follow it.
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).ok();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_and_monitors_have_places_however_few_files_there_are() {
        assert_eq!(Shares::of(0), Shares { tables: 50, peers: 16, metrics: 8, clients: 1 });
        assert_eq!(Shares::of(400), Shares { tables: 50, peers: 50, metrics: 25, clients: 100 });
        assert_eq!(Shares::of(1_024), Shares { tables: 128, peers: 64, metrics: 32, clients: 600 });
        assert_eq!(Shares::of(20_000), Shares { tables: 900, peers: 64, metrics: 32, clients: 18_804 });
    }
}
