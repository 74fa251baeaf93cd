//! Request tracing. A client assigns an ID to each application request. Every request that results from it carries the
//! ID in its header, from process to process. Log lines and `dfs ops` show it, so one request can be followed across
//! the daemons.
//!
//! The current trace is thread-local, and [`carry`] attaches it to a task. No function needs to pass it on, and it
//! costs a few loads and stores per request. It never affects behaviour. Work for several requests has the ID of one of
//! them.

use std::cell::Cell;
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::pin::pin;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::actor::{Actor, Via};

/// The ID of an application request. Each client starts at a random value, so that collisions are rare.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Trace(std::num::NonZeroU32);

thread_local! {
    static CURRENT: Cell<Option<Trace>> = const { Cell::new(None) };
    /// The last ID that this thread issued.
    static LAST_ISSUED: Cell<u32> = const { Cell::new(0) };
}

/// The IDs that a thread reserves at once, to avoid contention on the counter.
const BLOCK: u32 = 256;

static NEXT_BLOCK: LazyLock<AtomicU32> = LazyLock::new(|| {
    // A hash map's seed is random enough for this.
    let [a, b, c, d, ..] = RandomState::new().hash_one(std::process::id()).to_le_bytes();
    AtomicU32::new(u32::from_le_bytes([a, b, c, d]) / BLOCK * BLOCK)
});

impl Trace {
    /// Issues the ID for a new application request.
    #[must_use]
    pub fn new() -> Trace {
        let mut number = LAST_ISSUED.get().wrapping_add(1);
        // The first ID of each block is never issued, which excludes 0.
        if number % BLOCK <= 1 {
            number = NEXT_BLOCK.fetch_add(BLOCK, Ordering::Relaxed) + 1;
        }
        LAST_ISSUED.set(number);
        Trace(std::num::NonZeroU32::new(number).unwrap_or(std::num::NonZeroU32::MIN))
    }

    /// Decodes a header field, in which 0 means no trace.
    #[must_use]
    pub fn from_wire(number: u32) -> Option<Trace> {
        std::num::NonZeroU32::new(number).map(Trace)
    }

    /// Encodes a trace for a header.
    #[must_use]
    pub fn to_wire(of: Option<Trace>) -> u32 {
        of.map_or(0, |trace| trace.0.get())
    }
}

impl Default for Trace {
    fn default() -> Trace {
        Trace::new()
    }
}

/// Prints eight hex digits, the same format in every process.
impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

/// Returns this thread's current trace.
#[must_use]
pub fn current() -> Option<Trace> {
    CURRENT.get()
}

/// A guard that restores the thread's previous trace when it is dropped.
#[must_use]
#[derive(Debug)]
pub struct Entered {
    before: Option<Trace>,
}

/// Sets this thread's current trace until the guard is dropped.
pub fn enter(trace: Option<Trace>) -> Entered {
    Entered { before: CURRENT.replace(trace) }
}

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(self.before);
    }
}

/// Attaches this thread's current trace, [`Actor`] and [`Via`] to `future`, on whichever thread it is polled.
pub fn carry<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let (trace, actor, mut via) = (current(), Actor::current(), Via::current());
    async move {
        let mut future = pin!(future);
        std::future::poll_fn(|context| {
            let _guards = (enter(trace), actor.enter());
            via.during(|| future.as_mut().poll(context))
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_ids_are_unique_across_threads() {
        let many = || (0..1000).map(|_| Trace::new()).collect::<Vec<_>>();
        let other = std::thread::spawn(many);
        let mut all = many();
        all.extend(other.join().unwrap());
        let distinct: std::collections::HashSet<_> = all.iter().collect();
        assert_eq!(distinct.len(), 2000);
        assert!(all.iter().all(|trace| Trace::from_wire(Trace::to_wire(Some(*trace))) == Some(*trace)));
    }

    #[tokio::test]
    async fn carried_task_keeps_its_trace() {
        let trace = Trace::new();
        let task = {
            let _guard = enter(Some(trace));
            carry(async {
                tokio::task::yield_now().await;
                current()
            })
        };
        assert_eq!(current(), None);
        assert_eq!(tokio::spawn(task).await.unwrap(), Some(trace));
        assert_eq!(current(), None);
    }
}
