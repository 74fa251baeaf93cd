//! Reads a caller's capabilities, for the few decisions that the kernel leaves to a FUSE filesystem.

use dfs_client::Caller;
use dfs_proto::meta::Attr;

use super::{field, read, status};

/// Capability numbers from `linux/capability.h`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Capability {
    Chown = 0,
    Fowner = 3,
    Fsetid = 4,
    LinuxImmutable = 9,
    SysAdmin = 21,
}

/// Returns whether the caller has the capability in the daemon's user namespace.
pub(crate) fn capable(caller: Caller, capability: Capability) -> bool {
    effective(caller, capability).map_or(caller.uid == 0, |has| has && shares_namespace(caller.pid))
}

/// Returns whether the caller has the capability in a user namespace that maps the inode's owner and group.
pub(crate) fn capable_for(caller: Caller, capability: Capability, attr: &Attr) -> bool {
    let mapped = |file, id| read(caller.pid, file).is_some_and(|map| maps(&map, id));
    effective(caller, capability).map_or(caller.uid == 0, |has| {
        has && (shares_namespace(caller.pid) || mapped("uid_map", attr.uid) && mapped("gid_map", attr.gid))
    })
}

/// Returns `None` if the thread is hidden or acts with other credentials, as it does in overlayfs and nfsd.
fn effective(caller: Caller, capability: Capability) -> Option<bool> {
    let status = status(caller.pid)?;
    let fsuid: u32 = field(&status, "Uid:")?.split_whitespace().nth(3)?.parse().ok()?;
    let set = u64::from_str_radix(field(&status, "CapEff:")?.trim(), 16).ok()?;
    (fsuid == caller.uid).then_some(set & (1 << capability as u32) != 0)
}

/// Compares id maps, which unlike the namespace links are readable without the right to trace.
fn shares_namespace(pid: u32) -> bool {
    read(pid, "uid_map") == read(std::process::id(), "uid_map")
}

/// Returns whether an id map, with lines of `inside outside count`, covers an outside id.
fn maps(map: &str, id: u32) -> bool {
    map.lines().any(|line| {
        let mut numbers = line.split_whitespace().skip(1).filter_map(|word| word.parse::<u32>().ok());
        numbers.next().zip(numbers.next()).is_some_and(|(first, count)| id >= first && id - first < count)
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn id_map_covers_exactly_its_ranges() {
        let map = "   0  1000  1\n   1  100000  65536\n";
        let covered = [0, 1000, 1001, 99_999, 100_000, 165_535, 165_536].map(|id| super::maps(map, id));
        assert_eq!(covered, [false, true, false, false, true, true, false]);
    }
}
