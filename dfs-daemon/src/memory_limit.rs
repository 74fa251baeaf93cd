//! Finds how much memory this process may use.

use std::path::Path;

/// Returns the bytes of the machine's memory, or the limit of this process's cgroups if that is lower.
#[must_use]
pub fn available() -> u64 {
    let machine = rustix::system::sysinfo();
    let machine = u64::from(machine.mem_unit).saturating_mul(machine.totalram as _);
    machine.min(cgroup_limit().unwrap_or(u64::MAX))
}

fn cgroup_limit() -> Option<u64> {
    lowest_limit(Path::new("/sys/fs/cgroup"), &std::fs::read_to_string("/proc/self/cgroup").ok()?)
}

/// Returns the lowest memory limit of the listed cgroups and their ancestors, in either version of the hierarchy.
fn lowest_limit(mount: &Path, memberships: &str) -> Option<u64> {
    let mut files = Vec::new();
    for line in memberships.lines() {
        let (root, group, names) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => (mount.to_owned(), group, &["memory.max", "memory.high"][..]),
            [_, "memory", group] => (mount.join("memory"), group, &["memory.limit_in_bytes"][..]),
            _ => continue,
        };
        for above in Path::new(group.trim_start_matches('/')).ancestors() {
            files.extend(names.iter().map(|name| root.join(above).join(name)));
        }
    }
    files.into_iter().filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn lowest_limit_of_any_ancestor_applies() {
        let mount = tempfile::tempdir().unwrap();
        let limits = [
            ("a/b/memory.max", "max"),
            ("a/memory.max", "900"),
            ("c/memory.high", "70"),
            ("memory/v1/memory.limit_in_bytes", "50"),
        ];
        for (file, limit) in limits {
            std::fs::create_dir_all(mount.path().join(file).parent().unwrap()).unwrap();
            let file = mount.path().join(file);
            writeln!(std::fs::File::create(file).unwrap(), "{limit}").unwrap();
        }
        let of = |memberships| lowest_limit(mount.path(), memberships);
        assert_eq!([of("0::/a/b\n"), of("0::/c\n"), of("0::/\n")], [Some(900), Some(70), None]);
        assert_eq!(of("4:memory:/v1\n3:cpu:/c\n"), Some(50));
    }
}
