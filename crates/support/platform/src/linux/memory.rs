//! The memory that this process can use: that of the machine, or less in a container or systemd
//! unit.

use std::fs::read_to_string;
use std::path::Path;

/// Returns the machine's memory or the lowest cgroup limit, whichever is less, in bytes. `None` if
/// neither is known. `root` is `/`, except in tests.
pub(super) fn bytes(root: &Path) -> Option<u64> {
    let meminfo = read_to_string(root.join("proc/meminfo")).unwrap_or_default();
    machine_bytes(&meminfo).into_iter().chain(cgroup_limits(root)).min()
}

fn machine_bytes(meminfo: &str) -> Option<u64> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kib * 1024)
}

/// The limits of the process's cgroup and of its parents, which apply as well.
fn cgroup_limits(root: &Path) -> Vec<u64> {
    let own_cgroups = read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    let mut limits = Vec::new();
    for line in own_cgroups.lines() {
        // hierarchy:controllers:path; version 2 lists no controllers.
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { continue };
        let (mount, file) = if controllers.is_empty() {
            ("sys/fs/cgroup", "memory.max")
        } else if controllers.split(',').any(|name| name == "memory") {
            ("sys/fs/cgroup/memory", "memory.limit_in_bytes")
        } else {
            continue;
        };
        // The file may be missing: in a container, `path` can be the path on the host, while the
        // container's own cgroup is mounted directly at `mount`. The value "max" does not parse,
        // and so sets no limit.
        let limit = |cgroup: &Path| {
            let text = read_to_string(root.join(mount).join(cgroup).join(file)).ok()?;
            text.trim().parse::<u64>().ok()
        };
        let path = Path::new(path.trim_start_matches('/'));
        limits.extend(path.ancestors().filter_map(limit));
    }
    limits
}

#[cfg(test)]
mod tests {
    use super::*;

    const MACHINE: u64 = 4096 * 1024;

    fn detected_bytes(cgroup: &str, limits: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let meminfo = "MemTotal:           4096 kB\nMemFree:            1024 kB\n";
        let files = [("proc/meminfo", meminfo), ("proc/self/cgroup", cgroup)];
        for (path, text) in files.iter().chain(limits) {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        bytes(root.path())
    }

    #[test]
    fn without_a_cgroup_the_limit_is_the_machines_memory() {
        assert_eq!(detected_bytes("", &[]), Some(MACHINE));
        assert_eq!(bytes(Path::new("nowhere")), None);
    }

    #[test]
    fn cgroup_v2_limits_apply_at_every_level() {
        let limit_file = "sys/fs/cgroup/a/b.service/memory.max";
        let parent = "sys/fs/cgroup/a/memory.max";
        let line = "0::/a/b.service\n";
        assert_eq!(detected_bytes(line, &[(limit_file, "1000000\n")]), Some(1_000_000));
        assert_eq!(detected_bytes(line, &[(limit_file, "max\n")]), Some(MACHINE));
        assert_eq!(
            detected_bytes(line, &[(limit_file, "max\n"), (parent, "2000000\n")]),
            Some(2_000_000)
        );
        assert_eq!(
            detected_bytes(line, &[(limit_file, "1000000\n"), (parent, "2000000\n")]),
            Some(1_000_000)
        );
        assert_eq!(detected_bytes("0::/\n", &[("sys/fs/cgroup/memory.max", "7000\n")]), Some(7000));
    }

    #[test]
    fn cgroup_v1_limits_apply_in_a_container_that_sees_only_its_own_cgroup() {
        let lines = "5:cpu,cpuacct:/docker/1f\n4:memory:/docker/1f\n0::/system.slice\n";
        let limit_file = "sys/fs/cgroup/memory/docker/1f/memory.limit_in_bytes";
        let root = "sys/fs/cgroup/memory/memory.limit_in_bytes";
        assert_eq!(detected_bytes(lines, &[(limit_file, "1000000\n")]), Some(1_000_000));
        assert_eq!(detected_bytes(lines, &[(root, "1000000\n")]), Some(1_000_000));
        assert_eq!(
            detected_bytes(lines, &[(root, "9223372036854771712\n")]),
            Some(MACHINE),
            "no limit"
        );
    }
}
