//! Measures the CPU time of a process's serial parts: the tasks and locks that only one thread can be in at a time.
//!
//! The busiest part bounds the throughput on any number of cores, so a small machine can predict the ceiling of a large one.
//! Unless [`enable`] was called, a part costs one comparison.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, MutexGuard};
use rustix::time::{ClockId, clock_gettime};

/// The nanoseconds of each part. Entries are never removed, so profiling is for benchmarks only.
static PARTS: OnceLock<Mutex<BTreeMap<String, Arc<AtomicU64>>>> = OnceLock::new();

/// Starts measuring the parts that are created from now on.
pub fn enable() {
    PARTS.get_or_init(Mutex::default);
}

/// Returns the name and CPU nanoseconds of each part.
#[must_use]
pub fn report() -> Vec<(String, u64)> {
    let Some(parts) = PARTS.get() else { return Vec::new() };
    parts.lock().iter().map(|(name, ns)| (name.clone(), ns.load(Ordering::Relaxed))).collect()
}

#[derive(Debug)]
pub(crate) struct Part(Option<Arc<AtomicU64>>);

/// Charges this thread's CPU time to a part until it is dropped. It must stay on its thread.
#[derive(Debug)]
pub(crate) struct Running<'a> {
    ns: &'a AtomicU64,
    began_ns: u64,
}

impl Part {
    pub(crate) fn new(name: std::fmt::Arguments<'_>) -> Part {
        Part(PARTS.get().map(|parts| Arc::clone(parts.lock().entry(name.to_string()).or_default())))
    }

    #[inline]
    pub(crate) fn enter(&self) -> Option<Running<'_>> {
        self.0.as_deref().map(|ns| Running { ns, began_ns: thread_ns() })
    }

    /// Charges every poll of `task` to this part.
    pub(crate) async fn run<F: Future>(self, task: F) -> F::Output {
        let mut task = Box::pin(task);
        std::future::poll_fn(|cx| {
            let _running = self.enter();
            task.as_mut().poll(cx)
        })
        .await
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.ns.fetch_add(thread_ns().saturating_sub(self.began_ns), Ordering::Relaxed);
    }
}

fn thread_ns() -> u64 {
    let now = clock_gettime(ClockId::ThreadCPUTime);
    u64::try_from(now.tv_sec * 1_000_000_000 + now.tv_nsec).unwrap_or(0)
}

/// A mutex that all of a process's data requests take. The time for which it is held is a part.
#[derive(Debug)]
pub struct ProfiledMutex<T> {
    mutex: Mutex<T>,
    part: Part,
}

/// The guard of a [`ProfiledMutex`].
#[derive(Debug)]
pub struct ProfiledGuard<'a, T> {
    // Dropped first, so that waking a waiter does not count.
    _running: Option<Running<'a>>,
    guard: MutexGuard<'a, T>,
}

impl<T> ProfiledMutex<T> {
    pub fn new(name: &str, value: T) -> ProfiledMutex<T> {
        ProfiledMutex { mutex: Mutex::new(value), part: Part::new(format_args!("lock {name}")) }
    }

    pub fn lock(&self) -> ProfiledGuard<'_, T> {
        let guard = self.mutex.lock();
        ProfiledGuard { _running: self.part.enter(), guard }
    }
}

impl<T> Deref for ProfiledGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.guard
    }
}

impl<T> DerefMut for ProfiledGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.guard
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_charged_for_work_under_it_only() {
        const MS: u64 = 1_000_000;
        let work = |ns| {
            let end = thread_ns() + ns;
            while thread_ns() < end {}
        };
        enable();
        let mutex = ProfiledMutex::new("of the test", ());
        work(100 * MS);
        let guard = mutex.lock();
        work(5 * MS);
        std::thread::sleep(std::time::Duration::from_millis(100));
        drop(guard);
        let (_, ns) = report().into_iter().find(|(name, _)| name == "lock of the test").unwrap();
        assert!((5 * MS..100 * MS).contains(&ns), "{ns}");
    }
}
