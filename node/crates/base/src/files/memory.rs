//! The memory limit of this process, and how much of it is used.

/// The limit that is assumed if the OS reports none.
const MEMORY_BYTES_ASSUMED: u64 = 4 << 30;

/// The machine's memory, or the limit of the cgroup (a container, a systemd unit) if that is lower.
pub fn memory_bytes() -> u64 {
    effective_limit(|path| std::fs::read_to_string(path).ok()).unwrap_or(MEMORY_BYTES_ASSUMED)
}

/// The memory that counts against [`memory_bytes`] and that the kernel can't reclaim: that of this process and a child,
/// or that of the whole cgroup if it has a limit of its own.
pub fn anonymous_bytes(child_id: u32) -> u64 {
    anonymous(|path| std::fs::read_to_string(path).ok(), child_id)
}

fn anonymous(read: impl Fn(&str) -> Option<String>, child_id: u32) -> u64 {
    let sum = |path: &str, fields: [&str; 2]| -> u64 {
        let text = read(path).unwrap_or_default();
        let values = text.lines().filter_map(|line| fields.iter().find_map(|field| line.strip_prefix(field)));
        values.filter_map(|value| value.split_whitespace().next()?.parse::<u64>().ok()).sum()
    };
    let of_process = |id: &str| sum(&format!("/proc/{id}/status"), ["RssAnon:", "RssShmem:"]) << 10;
    let groups = read("/proc/self/cgroup").unwrap_or_default();
    let group = groups.lines().find_map(|line| line.strip_prefix("0::")).map(|path| format!("/sys/fs/cgroup{path}"));
    let limited = group.filter(|group| read(&format!("{group}/memory.max")).is_some_and(|max| max.trim() != "max"));
    let of_group = limited.map_or(0, |group| sum(&format!("{group}/memory.stat"), ["anon ", "shmem "]));
    of_group.max(of_process("self") + of_process(&child_id.to_string()))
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

/// The lowest limit from a cgroup up to the root, since each applies to all groups below it. In a container the path
/// may be the host's, and only the root exists.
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

    #[test]
    fn other_processes_of_a_limited_cgroup_count() {
        let used = |max| {
            let read = |path: &str| {
                Some(String::from(match path {
                    "/proc/self/status" | "/proc/7/status" => "RssAnon:\t 3 kB\nRssFile:\t 900 kB\nRssShmem:\t 1 kB\n",
                    "/proc/self/cgroup" => "0::/pod\n",
                    "/sys/fs/cgroup/pod/memory.max" => max,
                    "/sys/fs/cgroup/pod/memory.stat" => "anon 20000\nfile 900000\nanon_thp 10000\nshmem 5\n",
                    _ => return None,
                }))
            };
            anonymous(read, 7)
        };
        assert_eq!([used("max\n"), used("1000000\n")], [8 << 10, 20_005]);
    }
}
