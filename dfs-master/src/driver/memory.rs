//! Measures the master's memory against its tightest limit: the machine, its cgroup, a resource limit or `--memory-limit`.

use dfs_master::core::Memory;
use rustix::process::{Resource, getrlimit};

/// Calls between two reads of the cgroup's limits and of the heap.
const REFRESH_EVERY: u32 = 50;
/// Below this percentage of the limit, the walk of the heap is not worth its time.
const WALK_ABOVE: u64 = 60;
/// Above this percentage, free heap does not count: fragmentation has kept it from being reused.
const REUSE_BELOW: u64 = 95;

#[derive(Debug)]
pub(crate) struct Meter {
    configured: Option<u64>,
    calls: u32,
    /// The limit on resident memory.
    resident_max: u64,
    /// Memory that the allocator holds for reuse. Deletions add to it, but do not shrink the process.
    reusable: u64,
}

impl Meter {
    pub(crate) fn new(configured: Option<u64>) -> Meter {
        Meter { configured, calls: 0, resident_max: u64::MAX, reusable: 0 }
    }

    /// Returns `None` if `/proc` is unavailable.
    pub(crate) fn measure(&mut self) -> Option<Memory> {
        let is_due = self.calls.is_multiple_of(REFRESH_EVERY);
        self.calls = self.calls.wrapping_add(1);
        if is_due {
            self.resident_max =
                dfs_daemon::memory_limit::available().min(self.configured.unwrap_or(u64::MAX));
        }
        // SAFETY: the call takes and returns a plain number.
        let page = u64::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).ok()?;
        let statm = std::fs::read_to_string("/proc/self/statm").ok()?;
        let bytes = |field| Some(statm.split_whitespace().nth(field)?.parse::<u64>().ok()? * page);
        let (mapped, anonymous, data) = (bytes(0)?, bytes(1)?.saturating_sub(bytes(2)?), bytes(5)?);
        let limits = [
            (anonymous, Some(self.resident_max)),
            (data, getrlimit(Resource::Data).current),
            (mapped, getrlimit(Resource::As).current),
        ];
        let limits =
            limits.into_iter().filter_map(|(used, limit)| Some(Memory { used, limit: limit?.max(1) }));
        let memory = limits.max_by_key(|it| (u128::from(it.used) << 64) / u128::from(it.limit))?;
        let percent = memory.used.saturating_mul(100) / memory.limit;
        if !(WALK_ABOVE..REUSE_BELOW).contains(&percent) {
            self.reusable = 0;
        } else if is_due {
            // A quarter more than the heap in use allows for stacks and for gaps that are too small to reuse.
            self.reusable =
                dfs_daemon::heap::in_use().map_or(0, |heap| anonymous.saturating_sub(heap + heap / 4));
        }
        Some(Memory { used: memory.used.saturating_sub(self.reusable), ..memory })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_limit_below_the_machines_applies() {
        let memory = Meter::new(Some(1 << 28)).measure().unwrap();
        assert!(memory.limit == 1 << 28 && memory.used > 0, "{memory:?}");
    }
}
