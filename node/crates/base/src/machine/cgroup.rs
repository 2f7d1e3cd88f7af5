//! Reads the limits of this process, and its use of memory, from `/proc` and from cgroups of both versions.

/// Returns the text of a file.
type ReadText<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The files of one controller in one cgroup version.
struct Hierarchy {
    root: &'static str,
    limit_files: &'static [&'static str],
    /// The lines of `memory.stat` that count what the kernel can't reclaim.
    anonymous_fields: &'static [&'static str],
}

/// Above `memory.high` the kernel kills nothing, but slows the processes down until they nearly stand still.
const V2: Hierarchy = Hierarchy {
    root: "/sys/fs/cgroup",
    limit_files: &["memory.max", "memory.high"],
    anonymous_fields: &["anon ", "shmem "],
};
const V1: Hierarchy = Hierarchy {
    root: "/sys/fs/cgroup/memory",
    limit_files: &["memory.limit_in_bytes"],
    anonymous_fields: &["total_rss ", "total_shmem "],
};
/// These files have the quota, and then its period.
const V2_CPU: Hierarchy = Hierarchy { root: V2.root, limit_files: &["cpu.max"], anonymous_fields: &[] };
const V1_CPU: Hierarchy = Hierarchy {
    root: "/sys/fs/cgroup/cpu",
    limit_files: &["cpu.cfs_quota_us", "cpu.cfs_period_us"],
    anonymous_fields: &[],
};
/// Version 1 writes "no limit" as a number above this.
const UNLIMITED_BYTES: u64 = 1 << 62;

struct Cgroup {
    hierarchy: &'static Hierarchy,
    dir: String,
}

/// The lowest of the machine's memory and the limits of the cgroups. Each applies to all groups below it.
pub(super) fn memory_limit(read: ReadText<'_>) -> Option<u64> {
    let machine = read("/proc/meminfo").map(|text| sum(&text, &["MemTotal:"]).saturating_mul(1 << 10));
    cgroups(read).iter().filter_map(|group| group.limit(read)).chain(machine.filter(|bytes| *bytes > 0)).min()
}

pub(super) fn anonymous_bytes(read: ReadText<'_>, child_id: u32) -> u64 {
    let of_process = |id: &str| {
        read(&format!("/proc/{id}/status")).map_or(0, |status| sum(&status, &["RssAnon:", "RssShmem:"]) << 10)
    };
    // In a container the path may be the host's, and only the root exists.
    let own = cgroups(read).into_iter().find_map(|group| Some((read(&format!("{}/memory.stat", group.dir))?, group)));
    let limited = own.filter(|(_, group)| group.limit(read).is_some());
    let of_group = limited.map_or(0, |(stat, group)| sum(&stat, group.hierarchy.anonymous_fields));
    of_group.max(of_process("self") + of_process(&child_id.to_string()))
}

/// The lowest CPU quota of the cgroups, in cores. Version 2 writes "no limit" as `max`, and version 1 as -1.
pub(super) fn cpu_quota(read: ReadText<'_>) -> Option<f64> {
    let quota_of = |group: Cgroup| {
        let texts = group.hierarchy.limit_files.iter().map(|file| read(&format!("{}/{file}", group.dir)));
        let text = texts.collect::<Option<Vec<_>>>()?.join(" ");
        let mut numbers = text.split_whitespace().map(|number| number.parse::<u32>().ok().filter(|number| *number > 0));
        Some(f64::from(numbers.next()??) / f64::from(numbers.next()??))
    };
    cgroups_of(read, "cpu", [&V1_CPU, &V2_CPU]).into_iter().filter_map(quota_of).reduce(f64::min)
}

fn cgroups(read: ReadText<'_>) -> Vec<Cgroup> {
    cgroups_of(read, "memory", [&V1, &V2])
}

/// The cgroups in which a controller may limit this process, from its own up to the root.
fn cgroups_of(read: ReadText<'_>, controller: &str, [v1, v2]: [&'static Hierarchy; 2]) -> Vec<Cgroup> {
    let mut groups = Vec::new();
    for line in read("/proc/self/cgroup").unwrap_or_default().lines() {
        // The format is number:controllers:path. cgroup v2 names no controllers.
        let Some((controllers, path)) = line.split_once(':').and_then(|(_, rest)| rest.split_once(':')) else {
            continue;
        };
        let hierarchy = match controllers {
            "" => v2,
            _ if controllers.split(',').any(|name| name == controller) => v1,
            _ => continue,
        };
        let paths = std::iter::successors(Some(path.trim_end_matches('/')), |group| Some(group.rsplit_once('/')?.0));
        groups.extend(paths.map(|path| Cgroup { hierarchy, dir: format!("{}{path}", hierarchy.root) }));
    }
    groups
}

impl Cgroup {
    fn limit(&self, read: ReadText<'_>) -> Option<u64> {
        let bytes_in = |file| read(&format!("{}/{file}", self.dir))?.trim().parse().ok();
        self.hierarchy.limit_files.iter().filter_map(bytes_in).filter(|bytes| *bytes < UNLIMITED_BYTES).min()
    }
}

/// Adds up the numbers in the lines that begin with one of these fields.
fn sum(text: &str, fields: &[&str]) -> u64 {
    let values = text.lines().filter_map(|line| fields.iter().find_map(|field| line.strip_prefix(field)));
    values.filter_map(|value| value.split_whitespace().next()?.parse::<u64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reader<'a>(files: &'a [(&str, &str)]) -> impl Fn(&str) -> Option<String> + 'a {
        |path| files.iter().find(|(name, _)| *name == path).map(|(_, text)| (*text).to_owned())
    }

    #[test]
    fn the_cpu_quota_is_the_lowest_of_the_groups() {
        let v2 = [
            ("/proc/self/cgroup", "0::/a/b\n"),
            ("/sys/fs/cgroup/a/b/cpu.max", "max 100000\n"),
            ("/sys/fs/cgroup/a/cpu.max", "50000 100000\n"),
            ("/sys/fs/cgroup/cpu.max", "200000 100000\n"),
        ];
        assert_eq!([2, 4].map(|count| cpu_quota(&reader(&v2[..count]))), [None, Some(0.5)]);
        let v1 = |quota| {
            cpu_quota(&reader(&[
                ("/proc/self/cgroup", "3:cpu,cpuacct:/\n"),
                ("/sys/fs/cgroup/cpu/cpu.cfs_quota_us", quota),
                ("/sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000\n"),
            ]))
        };
        assert_eq!(["-1\n", "150000\n"].map(v1), [None, Some(1.5)]);
    }

    #[test]
    fn the_lowest_limit_of_machine_and_cgroups_applies() {
        let check = |files: &[(&str, &str)]| memory_limit(&reader(files));
        let machine = ("/proc/meminfo", "MemTotal:        8000 kB\nMemFree:         1 kB\n");
        assert_eq!(check(&[]), None);
        assert_eq!(check(&[machine]), Some(8_192_000));
        let unified = ("/proc/self/cgroup", "0::/pods/etcd\n");
        let (own, above) = ("/sys/fs/cgroup/pods/etcd/memory.max", "/sys/fs/cgroup/pods/memory.max");
        assert_eq!(check(&[machine, unified, (own, "max\n"), (above, "5000\n")]), Some(5_000));
        assert_eq!(check(&[machine, unified, (own, "4000\n"), (above, "5000\n")]), Some(4_000));
        for high in ["/sys/fs/cgroup/pods/etcd/memory.high", "/sys/fs/cgroup/pods/memory.high"] {
            assert_eq!(check(&[machine, unified, (own, "4000\n"), (high, "3500\n")]), Some(3_500));
            assert_eq!(check(&[machine, unified, (own, "4000\n"), (high, "max\n")]), Some(4_000));
        }
        assert_eq!(check(&[machine, unified, ("/sys/fs/cgroup/memory.max", "3000\n")]), Some(3_000));
        assert_eq!(check(&[machine, ("/proc/self/cgroup", "0::/\n"), ("/sys/fs/cgroup/memory.max", "2")]), Some(2));
        let first = ("/proc/self/cgroup", "5:cpu,cpuacct:/a\n4:hugetlb,memory:/docker/1\n0::/\n");
        let limit = "/sys/fs/cgroup/memory/memory.limit_in_bytes";
        assert_eq!(check(&[machine, first, (limit, "6000\n")]), Some(6_000));
        assert_eq!(check(&[machine, first, (limit, "9223372036854771712\n")]), Some(8_192_000));
    }

    #[test]
    fn other_processes_of_a_limited_cgroup_count() {
        let used = |cgroup: &str, dir: &str, file: &str, limit: &str| {
            let status = "RssAnon:\t 3 kB\nRssFile:\t 900 kB\nRssShmem:\t 1 kB\n";
            let stat = "anon 20000\nfile 900000\nanon_thp 10000\nshmem 5\ntotal_rss 30000\ntotal_rss_huge 7\n";
            let [limit_path, stat_path] = [file, "memory.stat"].map(|name| format!("/sys/fs/cgroup{dir}/{name}"));
            let files = [
                ("/proc/self/status", status),
                ("/proc/7/status", status),
                ("/proc/self/cgroup", cgroup),
                (&limit_path, limit),
                (&stat_path, stat),
            ];
            anonymous_bytes(&reader(&files), 7)
        };
        assert_eq!(used("0::/pod\n", "/pod", "memory.max", "max\n"), 8 << 10);
        assert_eq!(used("0::/pod\n", "/pod", "memory.max", "1000000\n"), 20_005);
        assert_eq!(used("0::/pod\n", "/pod", "memory.high", "1000000\n"), 20_005);
        assert_eq!(used("0::/of/the/host\n", "", "memory.max", "1000000\n"), 20_005);
        assert_eq!(used("4:memory:/docker/1\n0::/\n", "/memory", "memory.limit_in_bytes", "1000000\n"), 30_000);
        assert_eq!(used("4:memory:/\n", "/memory", "memory.limit_in_bytes", "9223372036854771712\n"), 8 << 10);
    }
}
