//! The foundation that every layer uses.
//!
//! - [`clock`]: monotonic and wall-clock time, dates and durations as text, throttling of background threads
//! - [`copy`]: the progress and the pace of backups, snapshots and transfers
//! - [`pacing`]: the CPU share of a compaction's scans
//! - [`files`]: the shares of the open-file limit, the disk space reserve, large files, text decoding
//! - [`machine`]: the cores, memory and descriptors that the process may use
//! - [`logging`] and [`metrics`]: log lines and Prometheus metrics, in etcd's formats
//! - [`inbox`] and [`budget`]: the raft thread's bounded queue, and the memory budget for responses
//! - [`position`], [`method`] and [`bounds`]: types and constants that layers share without depending on each other
//! - [`command`]: the commands that advice prints
//! - [`environment`]: environment variables, without the carriage returns of their file
//! - [`size`]: sizes as text
//! - [`text`]: foreign text as one line
//! - [`error_text`]: classifies the error texts of other programs
//! - [`url_secrets`]: keeps the passwords of URLs out of errors and log lines
//! - [`backoff`]: the delays between retries
//! - [`child`]: the node's own binary as a child process
//! - [`parallel`]: further threads for work that a user waits for
//! - [`io_worker`]: whether the calling thread may wait for peers
//! - [`failpoint`]: failpoints for the simulation, absent from releases
//! - `seed`: the seeds of random tests, absent from releases
//!
//! Has the names and bounds that layers share, but none of their logic, and opens no network connection.

pub mod backoff;
pub mod bounds;
pub mod budget;
pub mod child;
pub mod clock;
pub mod command;
pub mod copy;
pub mod environment;
pub mod error_text;
pub mod failpoint;
pub mod files;
pub mod inbox;
pub mod io_worker;
pub mod logging;
pub mod machine;
pub mod method;
pub mod metrics;
pub mod pacing;
pub mod parallel;
pub mod position;
pub mod progress;
#[cfg(any(test, feature = "testing"))]
pub mod seed;
pub mod size;
pub mod text;
pub mod url_secrets;

/// Bytes in lower-case hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
