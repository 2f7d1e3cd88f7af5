//! CPU and I/O statistics for each thread of this process, read from /proc. No thread is interrupted for them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::path::Path;
use std::{fs, io};

use crate::clock::Stopwatch;

const HEADER: &str = "thread           works %  waits for a core %  turns/s  reads KiB/s  writes KiB/s  now in\n";

/// A sample of all threads' statistics, by thread id.
pub struct ThreadSample {
    by_id: BTreeMap<OsString, ThreadStats>,
    age: Stopwatch,
}

#[derive(Default)]
struct ThreadStats {
    name: String,
    running_ns: f64,
    /// The time in which the thread was runnable but waited for a core.
    runnable_ns: f64,
    /// How often the thread was scheduled.
    time_slices: f64,
    read_bytes: f64,
    written_bytes: f64,
    /// The kernel function in which the thread sleeps. Empty while it runs.
    wait_channel: String,
}

impl ThreadSample {
    /// # Errors
    /// When the kernel has no scheduler statistics.
    pub fn now() -> io::Result<Self> {
        fs::metadata("/proc/self/schedstat")?;
        let tasks = fs::read_dir("/proc/self/task")?.flatten();
        let by_id = tasks.filter_map(|task| Some((task.file_name(), ThreadStats::read(&task.path())?))).collect();
        Ok(Self { by_id, age: Stopwatch::start() })
    }

    /// A table of the threads' activity since an earlier sample. The busiest thread comes first.
    pub fn since(&self, earlier: &Self) -> String {
        let seconds = earlier.age.elapsed().as_secs_f64();
        let zero = ThreadStats::default();
        let mut pairs: Vec<_> =
            self.by_id.iter().map(|(id, now)| (now, earlier.by_id.get(id).unwrap_or(&zero))).collect();
        let running_ns = |(now, then): &(&ThreadStats, &ThreadStats)| now.running_ns - then.running_ns;
        pairs.sort_by(|one, other| running_ns(other).total_cmp(&running_ns(one)));
        let mut table = HEADER.to_owned();
        for (now, then) in pairs {
            let rate = |count: fn(&ThreadStats) -> f64| (count(now) - count(then)) / seconds;
            let written = writeln!(
                table,
                "{:<16}{:>8.1}{:>20.1}{:>9.0}{:>13.0}{:>14.0}  {}",
                now.name,
                rate(|thread| thread.running_ns) / 1e7,
                rate(|thread| thread.runnable_ns) / 1e7,
                rate(|thread| thread.time_slices),
                rate(|thread| thread.read_bytes) / 1024.0,
                rate(|thread| thread.written_bytes) / 1024.0,
                now.wait_channel
            );
            written.expect("a String takes any text");
        }
        table
    }
}

impl ThreadStats {
    /// `None` for a thread that has just ended.
    fn read(dir: &Path) -> Option<Self> {
        let text = |name| fs::read_to_string(dir.join(name)).unwrap_or_default();
        let (times, disk) = (text("schedstat"), text("io"));
        let mut times = times.split_ascii_whitespace().map_while(|number| number.parse().ok());
        let bytes = |name| disk.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).unwrap_or(f64::NAN);
        Some(Self {
            name: text("comm").trim_end().to_owned(),
            running_ns: times.next()?,
            runnable_ns: times.next()?,
            time_slices: times.next()?,
            read_bytes: bytes("read_bytes: "),
            written_bytes: bytes("write_bytes: "),
            wait_channel: text("wchan").trim_start_matches('0').to_owned(),
        })
    }
}
