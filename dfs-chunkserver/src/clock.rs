//! The only place where this crate reads a clock.

use dfs_proto::units::Micros;
use rustix::time::{ClockId, Timespec, clock_gettime};

/// Returns the time since the kernel started, including suspensions of the machine. Leases use this clock.
#[must_use]
pub(crate) fn now() -> Micros {
    micros(clock_gettime(ClockId::Boottime))
}

/// Returns the microseconds since `began`.
#[must_use]
pub(crate) fn since(began: Micros) -> Micros {
    Micros(now().0.saturating_sub(began.0))
}

/// Returns the processor time that this process has used.
#[must_use]
pub(crate) fn cpu() -> Micros {
    micros(clock_gettime(ClockId::ProcessCPUTime))
}

/// Name of the runtime's threads.
pub const WORKER_NAME: &str = "network";
const WAITS_SUMMED: usize = 4;

/// Returns the mean time for which the runtime's workers have been active, plus the time they have waited for a processor.
///
/// The waits of up to [`WAITS_SUMMED`] workers are summed, because the workers take turns polling the sockets: while that one
/// waits, all requests do. With more workers, the sum would make a lightly loaded server look saturated.
#[must_use]
pub(crate) fn worker_busy() -> Micros {
    let metrics = tokio::runtime::Handle::current().metrics();
    let workers = metrics.num_workers();
    let total: u128 = (0..workers).map(|worker| metrics.worker_total_busy_duration(worker).as_micros()).sum();
    let waited_us = run_queue_us() / workers.div_ceil(WAITS_SUMMED) as u64;
    Micros(u64::try_from(total / workers as u128).unwrap_or(u64::MAX).saturating_add(waited_us))
}

/// Returns 0 on a kernel without scheduler statistics.
fn run_queue_us() -> u64 {
    let waited_us = |task: std::fs::DirEntry| {
        let read = |name| std::fs::read_to_string(task.path().join(name)).ok();
        read("comm").filter(|name| name.trim_end() == WORKER_NAME)?;
        Some(read("schedstat")?.split(' ').nth(1)?.parse::<u64>().ok()? / 1000)
    };
    std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten().filter_map(waited_us).sum()
}

/// Returns wall-clock seconds since 1970, for operators and for the next process. No timeout depends on it.
#[must_use]
pub(crate) fn wall_s() -> u64 {
    micros(clock_gettime(ClockId::Realtime)).0 / 1_000_000
}

fn micros(time: Timespec) -> Micros {
    let (sec, nsec) = (u64::try_from(time.tv_sec).unwrap_or(0), u64::try_from(time.tv_nsec).unwrap_or(0));
    Micros(sec.saturating_mul(1_000_000).saturating_add(nsec / 1000))
}
