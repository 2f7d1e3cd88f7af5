//! Measures the machine or container: its cores, its memory, and the limit on open files.
//!
//! Whatever has a size that depends on the machine takes it from here, and a lint keeps it so. A library that would
//! count the cores itself is given a number. [`files::FileLimits`](crate::files::FileLimits) divides the descriptors.
//!
//! Tests replace the answers with `KUORUM_TEST_MACHINE=cores=64,memory-bytes=536870912,cpu-quota=0.5`. Any part may be
//! left out. Only a build with the feature `testing` reads that variable.

mod cgroup;

use std::sync::LazyLock;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The limit that is assumed if the OS reports none.
const MEMORY_BYTES_ASSUMED: u64 = 4 << 30;
/// The most cores that threads are started for. One thread orders all writes and one applies them, so further threads
/// would cost memory and descriptors for little.
const PARALLELISM_MAX: u16 = 16;
/// The memory that the threads for one core need at work: some megabytes in each pool, and an instance of each plugin.
const MEMORY_BYTES_PER_CORE: u64 = 128 << 20;
/// The open-file limit that one core's I/O worker needs. It has four descriptors, which come from the process's
/// reserve.
const FILES_PER_CORE: u64 = 64;

/// Measured once, since thread pools keep their size. Memory is measured at each call.
static CORES: LazyLock<usize> = LazyLock::new(|| injected("cores").unwrap_or_else(measure_cores).max(1));
static PARALLELISM: LazyLock<u16> = LazyLock::new(|| Machine::measure().parallelism());

/// The resources that a process may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Machine {
    /// The cores of its affinity mask, or the CPU quota of its cgroup if that is lower.
    pub cores: usize,
    pub memory_bytes: u64,
    /// The hard `RLIMIT_NOFILE`, which a member raises its soft limit to. `None` if it is unlimited.
    pub open_files: Option<u64>,
}

impl Machine {
    pub fn measure() -> Self {
        Self { cores: cores(), memory_bytes: memory_bytes(), open_files: getrlimit(Resource::Nofile).maximum }
    }

    /// The number of cores to start threads for. Little memory and few descriptors lower it, but not below two.
    pub fn parallelism(&self) -> u16 {
        let by_files = self.open_files.map_or(u64::MAX, |files| files / FILES_PER_CORE);
        let affordable = (self.memory_bytes / MEMORY_BYTES_PER_CORE).min(by_files).max(2);
        u16::try_from(affordable.min(self.cores as u64)).unwrap_or(u16::MAX).clamp(1, PARALLELISM_MAX)
    }
}

/// All cores that this process may use. To size a thread pool, take [`parallelism`].
pub fn cores() -> usize {
    *CORES
}

/// The CPU quota of this process's cgroups, in cores. `None` without one.
pub fn cpu_quota() -> Option<f64> {
    injected("cpu-quota").or_else(|| cgroup::cpu_quota(&read_text))
}

/// [`Machine::parallelism`] of this process.
pub fn parallelism() -> u16 {
    *PARALLELISM
}

/// The machine's memory, or the limit of the cgroup (a container, a systemd unit) if that is lower.
pub fn memory_bytes() -> u64 {
    injected("memory-bytes").or_else(|| cgroup::memory_limit(&read_text)).unwrap_or(MEMORY_BYTES_ASSUMED)
}

/// The memory that counts against [`memory_bytes`] and that the kernel can't reclaim: that of this process and a child,
/// or that of the whole cgroup if it has a limit of its own.
pub fn anonymous_bytes(child_id: u32) -> u64 {
    cgroup::anonymous_bytes(&read_text, child_id)
}

/// The soft `RLIMIT_NOFILE` of this process. `None` if it is unlimited.
pub fn open_files_max() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Raises the soft open-file limit to the hard limit, as Go's runtime does for etcd. The usual 1,024 is too low for a
/// server.
pub fn raise_open_files_max() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // If the OS refuses, the shares are computed from the unchanged limit.
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).ok();
}

/// Makes this process the OOM killer's first choice. Some containers don't allow it.
pub fn prefer_oom_kill() {
    std::fs::write("/proc/self/oom_score_adj", "1000").ok();
}

/// The variable, if any, that passes a test's answers on to a child process.
pub(crate) fn child_environment() -> Option<(&'static str, String)> {
    let name = injection_variable()?;
    Some((name, std::env::var(name).ok()?))
}

/// Names the variable with which tests replace the measured values.
#[cfg(any(test, feature = "testing"))]
fn injection_variable() -> Option<&'static str> {
    Some("KUORUM_TEST_MACHINE")
}

/// A release obeys no test variable.
#[cfg(not(any(test, feature = "testing")))]
fn injection_variable() -> Option<&'static str> {
    None
}

#[expect(clippy::disallowed_methods, reason = "the one place that counts the cores")]
fn measure_cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn injected<T: std::str::FromStr>(name: &str) -> Option<T> {
    let answers = std::env::var(injection_variable()?).ok()?;
    answers.split(',').find_map(|answer| answer.strip_prefix(name)?.strip_prefix('=')?.parse().ok())
}

fn read_text(path: &str) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_follow_the_cores_as_far_as_memory_and_descriptors_allow() {
        let check = |cores, memory_mib: u64, open_files| {
            Machine { cores, memory_bytes: memory_mib << 20, open_files }.parallelism()
        };
        assert_eq!([1, 2, 12, 64, 100_000].map(|cores| check(cores, 65_536, None)), [1, 2, 12, 16, 16]);
        assert_eq!([64, 512, 1_024].map(|memory_mib| check(256, memory_mib, None)), [2, 4, 8]);
        assert_eq!([0, 400, 1_024].map(|files| check(256, 65_536, Some(files))), [2, 6, 16]);
        assert_eq!(check(1, 64, Some(0)), 1);
    }
}
