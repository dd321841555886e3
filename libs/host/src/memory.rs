//! The amount of memory that this process may use.

use std::fs;
use std::path::Path;

/// Returns the machine's memory in bytes, or the limit of this process's cgroup if that is lower.
pub fn limit() -> u64 {
    let info = rustix::system::sysinfo();
    let total = info.totalram.saturating_mul(info.mem_unit.into());
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    cgroup_limit(Path::new("/sys/fs/cgroup"), &groups).map_or(total, |limit| limit.min(total))
}

/// Returns the lowest limit of the listed groups and their ancestors, for both versions of cgroups. A container may
/// see its own group as the root.
fn cgroup_limit(root: &Path, groups: &str) -> Option<u64> {
    let groups = groups.lines().filter_map(|line| line.split_once(":/"));
    let ancestors = groups.flat_map(|(_, group)| Path::new(group).ancestors());
    let files = ancestors.flat_map(|group| {
        let version_1 = root.join("memory").join(group).join("memory.limit_in_bytes");
        [root.join(group).join("memory.max"), version_1]
    });
    files
        .filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok())
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_limit_of_all_ancestors_applies() {
        let root = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("pods/memory.max", "4096\n"),
            ("pods/one/memory.max", "max\n"),
            ("pods/two/memory.max", "1024\n"),
            ("memory/docker/memory.limit_in_bytes", "2048\n"),
        ] {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, limit).unwrap();
        }
        let limits = [
            "0::/pods/one\n",
            "0::/pods/two\n",
            "4:memory:/docker/1\n0::/\n",
            "0::/\n",
            "",
        ];
        assert_eq!(
            limits.map(|groups| cgroup_limit(root.path(), groups)),
            [Some(4096), Some(1024), Some(2048), None, None]
        );
        assert!(limit() > 0);
    }
}
