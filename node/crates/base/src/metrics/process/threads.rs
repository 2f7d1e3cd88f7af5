//! CPU and I/O statistics for each thread of this process, read from /proc. No thread is interrupted for them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::path::Path;
use std::{fs, io};

use crate::clock::Stopwatch;

const HEAD: &str = "thread           works %  waits for a core %  turns/s  reads KiB/s  writes KiB/s  now in\n";

/// A sample of all threads' statistics, by thread id.
pub struct Threads {
    counted: BTreeMap<OsString, Thread>,
    age: Stopwatch,
}

#[derive(Default)]
struct Thread {
    name: String,
    worked_ns: f64,
    /// The time in which the thread was runnable but waited for a core.
    waited_ns: f64,
    /// How often the thread was scheduled.
    turns: f64,
    read_bytes: f64,
    written_bytes: f64,
    /// The kernel function in which the thread sleeps. Empty while it runs.
    place: String,
}

impl Threads {
    /// # Errors
    /// When the kernel has no scheduler statistics.
    pub fn now() -> io::Result<Threads> {
        fs::metadata("/proc/self/schedstat")?;
        let tasks = fs::read_dir("/proc/self/task")?.flatten();
        let counted = tasks.filter_map(|task| Some((task.file_name(), Thread::read(&task.path())?))).collect();
        Ok(Threads { counted, age: Stopwatch::start() })
    }

    /// A table of the threads' activity since an earlier sample. The busiest thread comes first.
    pub fn since(&self, earlier: &Threads) -> String {
        let seconds = earlier.age.elapsed().as_secs_f64();
        let unborn = Thread::default();
        let mut pairs: Vec<_> =
            self.counted.iter().map(|(id, now)| (now, earlier.counted.get(id).unwrap_or(&unborn))).collect();
        let worked_ns = |(now, then): &(&Thread, &Thread)| now.worked_ns - then.worked_ns;
        pairs.sort_by(|one, other| worked_ns(other).total_cmp(&worked_ns(one)));
        let mut table = HEAD.to_owned();
        for (now, then) in pairs {
            let rate = |count: fn(&Thread) -> f64| (count(now) - count(then)) / seconds;
            let written = writeln!(
                table,
                "{:<16}{:>8.1}{:>20.1}{:>9.0}{:>13.0}{:>14.0}  {}",
                now.name,
                rate(|thread| thread.worked_ns) / 1e7,
                rate(|thread| thread.waited_ns) / 1e7,
                rate(|thread| thread.turns),
                rate(|thread| thread.read_bytes) / 1024.0,
                rate(|thread| thread.written_bytes) / 1024.0,
                now.place
            );
            written.expect("a String takes any text");
        }
        table
    }
}

impl Thread {
    /// `None` for a thread that has just ended.
    fn read(dir: &Path) -> Option<Thread> {
        let text = |name| fs::read_to_string(dir.join(name)).unwrap_or_default();
        let (times, disk) = (text("schedstat"), text("io"));
        let mut times = times.split_ascii_whitespace().map_while(|number| number.parse().ok());
        let bytes = |name| disk.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).unwrap_or(f64::NAN);
        Some(Thread {
            name: text("comm").trim_end().to_owned(),
            worked_ns: times.next()?,
            waited_ns: times.next()?,
            turns: times.next()?,
            read_bytes: bytes("read_bytes: "),
            written_bytes: bytes("write_bytes: "),
            place: text("wchan").trim_start_matches('0').to_owned(),
        })
    }
}
