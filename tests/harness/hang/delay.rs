//! Measures how long the machine delays this process and its descendants.
//!
//! Linux counts the time that each thread waits for a CPU, in /proc/PID/task/TID/schedstat. Between two samples, the
//! delay is that of the thread that waited longest. A plugin compiler's CPU time is delay too: Kuorum bounds it, so it
//! is no hang. The compilers of other tests count, because members wait for each other's code. Without schedstat there
//! is no delay, and limits are plain times.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Once;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::clock::now;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The number of meters. Nothing is sampled without one, so that benchmarks are not disturbed.
static METERS: AtomicUsize = AtomicUsize::new(0);
/// The sum of all delays so far.
static DELAY_NS: AtomicU64 = AtomicU64::new(0);

#[derive(Debug)]
pub(super) struct DelayMeter {
    start_ns: u64,
}

impl DelayMeter {
    pub(super) fn start() -> DelayMeter {
        static SAMPLER: Once = Once::new();
        SAMPLER.call_once(|| drop(std::thread::spawn(sample_forever)));
        METERS.fetch_add(1, Ordering::Relaxed);
        DelayMeter { start_ns: DELAY_NS.load(Ordering::Relaxed) }
    }

    pub(super) fn delay(&self) -> Duration {
        Duration::from_nanos(DELAY_NS.load(Ordering::Relaxed) - self.start_ns)
    }
}

impl Drop for DelayMeter {
    fn drop(&mut self) {
        METERS.fetch_sub(1, Ordering::Relaxed);
    }
}

fn sample_forever() {
    let mut previous: Option<(Instant, Sample)> = None;
    loop {
        std::thread::sleep(SAMPLE_INTERVAL);
        let next = (METERS.load(Ordering::Relaxed) > 0).then(|| (now(), sample()));
        if let (Some((began, before)), Some((ended, after))) = (&previous, &next) {
            let interval_ns = u64::try_from((*ended - *began).as_nanos()).expect("a test ends within years");
            DELAY_NS.fetch_add(longest_delay_ns(before, after).min(interval_ns), Ordering::Relaxed);
        }
        previous = next;
    }
}

/// The nanoseconds of delay since each thread's start, by its id.
type Sample = BTreeMap<u32, u64>;

fn longest_delay_ns(before: &Sample, after: &Sample) -> u64 {
    let growth = |(thread, delay): (&u32, &u64)| delay.saturating_sub(before.get(thread).copied().unwrap_or(0));
    after.iter().map(growth).max().unwrap_or(0)
}

fn sample() -> Sample {
    let parents: BTreeMap<u32, u32> = ids_in("/proc").filter_map(|id| Some((id, parent_of(id)?))).collect();
    let mut sample = Sample::new();
    for process in parents.keys().copied() {
        // Ids are reused, so the parents that were read may form a cycle.
        let mut lineage = std::iter::successors(Some(process), |id| parents.get(id).copied()).take(parents.len());
        let is_compiler = is_compiler(process);
        if !is_compiler && !lineage.any(|id| id == std::process::id()) {
            continue;
        }
        for thread in ids_in(&format!("/proc/{process}/task")) {
            let stat = fs::read_to_string(format!("/proc/{process}/task/{thread}/schedstat")).unwrap_or_default();
            let mut times = stat.split(' ').map_while(|field| field.parse::<u64>().ok());
            if let (Some(running), Some(waiting)) = (times.next(), times.next()) {
                sample.insert(thread, if is_compiler { running + waiting } else { waiting });
            }
        }
    }
    sample
}

fn ids_in(dir: &str) -> impl Iterator<Item = u32> + use<> {
    fs::read_dir(dir).into_iter().flatten().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
}

fn parent_of(process: u32) -> Option<u32> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
}

fn is_compiler(process: u32) -> bool {
    // The name comes first, since reading a command line waits for that process's memory.
    fs::read(format!("/proc/{process}/comm")).is_ok_and(|name| name == b"exe\n")
        && fs::read(format!("/proc/{process}/cmdline")).is_ok_and(|line| line.starts_with(b"kuorum\0plugin-compile\0"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::parent_id;
    use std::process::Command;

    use super::*;
    use crate::process::KillOnDrop;

    #[test]
    fn the_thread_that_waited_longest_counts_even_if_it_is_new() {
        let before = Sample::from([(1, 100), (2, 500), (3, 900)]);
        assert_eq!(longest_delay_ns(&before, &Sample::from([(1, 130), (2, 510)])), 30);
        assert_eq!(longest_delay_ns(&before, &Sample::from([(1, 130), (4, 70)])), 70);
        assert_eq!(longest_delay_ns(&before, &before), 0);
    }

    #[test]
    fn descendants_are_sampled_and_ancestors_are_not() {
        let child = KillOnDrop(Command::new("sleep").arg("3600").spawn().unwrap());
        let sample = sample();
        let has_schedstat = fs::exists("/proc/self/schedstat").unwrap();
        let is_sampled = [std::process::id(), child.0.id(), parent_id()].map(|id| sample.contains_key(&id));
        assert_eq!(is_sampled, [has_schedstat, has_schedstat, false]);
    }
}
