//! The memory limit of this process.

/// The limit that is assumed if the OS reports none.
const MEMORY_BYTES_ASSUMED: u64 = 4 << 30;

/// The machine's memory, or the limit of the cgroup (a container, a systemd unit) if that is lower.
pub fn memory_bytes() -> u64 {
    effective_limit(|path| std::fs::read_to_string(path).ok()).unwrap_or(MEMORY_BYTES_ASSUMED)
}

/// Makes this process the OOM killer's first choice. Some containers don't allow it.
pub fn prefer_oom_kill() {
    std::fs::write("/proc/self/oom_score_adj", "1000").ok();
}

fn effective_limit(read: impl Fn(&str) -> Option<String>) -> Option<u64> {
    let machine = read("/proc/meminfo").and_then(|text| {
        let kib = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?.trim().strip_suffix("kB")?.trim();
        Some(kib.parse::<u64>().ok()?.saturating_mul(1 << 10))
    });
    let groups = read("/proc/self/cgroup").unwrap_or_default();
    let limits = groups.lines().filter_map(|line| {
        // The format is number:controllers:path. cgroup v2 names no controllers.
        let mut parts = line.splitn(3, ':').skip(1);
        let (controllers, path) = (parts.next()?, parts.next()?);
        match controllers {
            "" => lowest_limit(&read, "/sys/fs/cgroup", path, "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => {
                lowest_limit(&read, "/sys/fs/cgroup/memory", path, "memory.limit_in_bytes")
            }
            _ => None,
        }
    });
    limits.chain(machine).min()
}

/// The lowest limit from a cgroup up to the root, since each applies to all groups below it. In a container the path may
/// be the host's, and only the root exists.
fn lowest_limit(read: &impl Fn(&str) -> Option<String>, root: &str, path: &str, file: &str) -> Option<u64> {
    let groups = std::iter::successors(Some(path.trim_end_matches('/')), |group| Some(group.rsplit_once('/')?.0));
    groups.filter_map(|group| read(&format!("{root}{group}/{file}"))?.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_machine_and_cgroups_applies() {
        let check = |files: &[(&str, &str)]| {
            effective_limit(|path| files.iter().find(|(name, _)| *name == path).map(|(_, text)| (*text).to_owned()))
        };
        let machine = ("/proc/meminfo", "MemTotal:        8000 kB\nMemFree:         1 kB\n");
        assert_eq!(check(&[]), None);
        assert_eq!(check(&[machine]), Some(8_192_000));
        let unified = ("/proc/self/cgroup", "0::/pods/etcd\n");
        let (own, above) = ("/sys/fs/cgroup/pods/etcd/memory.max", "/sys/fs/cgroup/pods/memory.max");
        assert_eq!(check(&[machine, unified, (own, "max\n"), (above, "5000\n")]), Some(5_000));
        assert_eq!(check(&[machine, unified, (own, "4000\n"), (above, "5000\n")]), Some(4_000));
        assert_eq!(check(&[machine, unified, ("/sys/fs/cgroup/memory.max", "3000\n")]), Some(3_000));
        assert_eq!(check(&[machine, ("/proc/self/cgroup", "0::/\n"), ("/sys/fs/cgroup/memory.max", "2")]), Some(2));
        let first = ("/proc/self/cgroup", "5:cpu,cpuacct:/a\n4:hugetlb,memory:/docker/1\n0::/\n");
        let limit = "/sys/fs/cgroup/memory/memory.limit_in_bytes";
        assert_eq!(check(&[machine, first, (limit, "6000\n")]), Some(6_000));
        assert_eq!(check(&[machine, first, (limit, "9223372036854771712\n")]), Some(8_192_000));
    }
}
