//! Busy polling: while requests follow each other closely and a CPU is idle, one thread polls for the next request
//! instead of sleeping.
//!
//! An application that creates small files waits for about ten sequential requests per file. Waking a thread on an idle
//! CPU costs more than most of these requests, especially in a virtual machine. The kernel skips the wake-up only if no
//! thread sleeps in the device. The other threads therefore stand by elsewhere, until requests pile up or the first one
//! stops polling.
//!
//! Yielding is not enough when CPUs are scarce. It gives way only within the daemon's own scheduling group, and an
//! application that shares a CPU with the polling thread takes 50% longer. [`Window`] therefore measures idle time.
//!
//! Invariant: a thread stands by for at most twice [`STAND_BY`] after another one last began to poll or to stand by.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::{clock, procfs};

/// The longest poll. It exceeds the time to close a small file.
const LIMIT: Duration = Duration::from_millis(1);
/// Ten of the units in which the kernel reports idle time.
const WINDOW: Duration = Duration::from_millis(100);
/// The longest average gap between requests. A wake-up takes about 20 µs, so beyond this a whole CPU would gain less
/// than 5%.
const GAP_MAX: Duration = Duration::from_micros(400);
/// The idle time that polling requires, as a share of one CPU.
const SPARE_PERCENT: u32 = 70;
/// A check that takes longer was partly another thread's CPU time.
const CHECK_MAX: Duration = Duration::from_micros(5);
/// The interval between checks by a standby thread.
const STAND_BY: Duration = Duration::from_millis(5);
/// The number of consecutive, already queued requests that wakes the standby threads. One application has up to three
/// requests in flight, because the kernel does not wait for releases.
const BACKLOG: u32 = 8;

/// The measurements of one period, which decide whether to poll in the next.
#[derive(Debug)]
struct Window {
    began: Instant,
    /// The total idle time of all CPUs at `began`.
    idle: Option<Duration>,
    /// CPU time spent polling.
    polled: Duration,
}

impl Window {
    fn new(began: Instant, idle: Option<Duration>) -> Window {
        Window { began, idle, polled: Duration::ZERO }
    }

    /// Returns whether to poll in the next window, given the number of requests in this one.
    fn favours_polling(&self, requests: u32, next: &Window) -> bool {
        let (Some(before), Some(after)) = (self.idle, next.idle) else { return false };
        let (length, idle) = (next.began - self.began, after.saturating_sub(before));
        // Without any idle time, polling may have displaced other work. The next window, without polling, then shows
        // the true spare time.
        let spare = if idle.is_zero() { idle } else { idle + self.polled };
        GAP_MAX * requests >= length && spare * 100 >= length * SPARE_PERCENT
    }
}

/// Shared by the threads that read requests.
#[derive(Debug)]
pub(super) struct BusyPoll {
    readers: usize,
    began: Instant,
    /// Relative to `began`. It lets a request detect the end of the window without the lock.
    window_began_ms: AtomicU64,
    /// The requests in this window.
    requests: AtomicU32,
    /// Whether polling is worthwhile, as measured in the previous window.
    worthwhile: AtomicBool,
    /// The threads that are handling a request.
    serving: AtomicUsize,
    /// No other lock is taken under it.
    state: Mutex<State>,
    wake: Condvar,
}

#[derive(Debug)]
struct State {
    window: Window,
    /// The threads that stand by.
    standing_by: usize,
    /// Counts the polls, and the threads that have begun to stand by.
    polls: u64,
    /// See [`BACKLOG`].
    in_a_row: u32,
}

impl State {
    /// Returns whether a standby thread keeps waiting. `polls` is the count at its previous check.
    fn keeps_standing_by(&self, polls: u64) -> bool {
        self.polls != polls && self.in_a_row < BACKLOG
    }
}

impl BusyPoll {
    /// Returns `None` on a single CPU, or under a CPU affinity mask or quota, where this process may be unable to use
    /// the idle time.
    pub(super) fn if_supported(readers: usize) -> Option<BusyPoll> {
        let ours = std::thread::available_parallelism().ok()?.get();
        // SAFETY: the call takes and returns plain integers.
        let online = unsafe { libc::sysconf(libc::_SC_NPROCESSORS_ONLN) };
        (ours > 1 && usize::try_from(online) == Ok(ours)).then(|| BusyPoll::new(clock::now(), readers))
    }

    fn new(began: Instant, readers: usize) -> BusyPoll {
        let window = Window::new(began, procfs::idle_time());
        BusyPoll {
            readers,
            began,
            window_began_ms: AtomicU64::new(0),
            requests: AtomicU32::new(0),
            worthwhile: AtomicBool::new(false),
            serving: AtomicUsize::new(0),
            state: Mutex::new(State { window, standing_by: 0, polls: 0, in_a_row: 0 }),
            wake: Condvar::new(),
        }
    }

    /// Runs `handler`, and returns when this thread should read the device again. `has_request` tells whether that read
    /// would return at once.
    pub(super) fn serve(&self, handler: impl FnOnce(), has_request: impl Fn() -> bool) {
        self.serving.fetch_add(1, Ordering::Relaxed);
        handler();
        let is_alone = self.serving.fetch_sub(1, Ordering::Relaxed) == 1;
        if !self.count_request() || !is_alone {
            return;
        }
        let waits = has_request();
        let mut state = self.state.lock();
        state.in_a_row = if waits { state.in_a_row.saturating_add(1) } else { 0 };
        if waits {
            if state.in_a_row >= BACKLOG && state.standing_by > 0 {
                self.wake.notify_all();
            }
        } else if state.standing_by + 1 == self.readers {
            state.polls += 1;
            drop(state);
            let polled = poll(has_request);
            self.state.lock().window.polled += polled;
        } else {
            self.stand_by(state);
        }
    }

    /// Counts a request, and returns whether polling is worthwhile now.
    fn count_request(&self) -> bool {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let now = clock::now();
        let now_ms = u64::try_from((now - self.began).as_millis()).unwrap_or(u64::MAX);
        let next_if_over =
            |ms| (Duration::from_millis(now_ms.saturating_sub(ms)) >= WINDOW).then_some(now_ms);
        if self.window_began_ms.try_update(Ordering::Relaxed, Ordering::Relaxed, next_if_over).is_ok() {
            let (next, mut state) = (Window::new(now, procfs::idle_time()), self.state.lock());
            let requests = self.requests.swap(0, Ordering::Relaxed);
            self.worthwhile.store(state.window.favours_polling(requests, &next), Ordering::Relaxed);
            state.window = next;
        }
        self.worthwhile.load(Ordering::Relaxed)
    }

    fn stand_by(&self, mut state: MutexGuard<'_, State>) {
        state.standing_by += 1;
        state.polls += 1;
        loop {
            let polls = state.polls;
            self.wake.wait_for(&mut state, STAND_BY);
            if !state.keeps_standing_by(polls) {
                break;
            }
        }
        state.standing_by -= 1;
    }
}

/// Polls until a request arrives, for at most [`LIMIT`]. Returns the CPU time used.
fn poll(has_request: impl Fn() -> bool) -> Duration {
    let began = clock::now();
    let (mut checked, mut took) = (began, Duration::ZERO);
    loop {
        std::thread::yield_now();
        let (found, now) = (has_request(), clock::now());
        took += (now - checked).min(CHECK_MAX);
        checked = now;
        if found || now - began >= LIMIT {
            return took;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_needs_frequent_requests_and_an_idle_cpu() {
        let worthwhile = |requests, idle_ms: Option<u64>, polled_ms| {
            let (began, polled) = (clock::now(), Duration::from_millis(polled_ms));
            let window = Window { began, idle: Some(Duration::from_secs(9)), polled };
            let idle = idle_ms.map(|ms| Duration::from_millis(9000 + ms));
            window.favours_polling(requests, &Window::new(began + WINDOW, idle))
        };
        assert!(worthwhile(1000, Some(90), 0));
        assert!(worthwhile(1000, Some(20), 70), "the polling time would have been idle");
        assert!(!worthwhile(100, Some(190), 0), "few requests");
        assert!(!worthwhile(1000, Some(10), 0), "a busy machine");
        assert!(!worthwhile(1000, Some(10), 50), "half of a contended CPU");
        assert!(!worthwhile(1000, Some(0), 90), "most of a contended CPU, by group weight");
        assert!(!worthwhile(1000, None, 0));
    }

    /// Returns a poller that is enabled, and whose current window does not end.
    fn enabled(readers: usize) -> BusyPoll {
        let poll = BusyPoll::new(clock::now() + Duration::from_secs(3600), readers);
        poll.worthwhile.store(true, Ordering::Relaxed);
        poll
    }

    /// Returns whether a request that leaves the device empty is followed by polling.
    fn polls(poll: &BusyPoll) -> bool {
        let checks = AtomicUsize::new(0);
        poll.serve(|| (), || checks.fetch_add(1, Ordering::Relaxed) > 0);
        checks.into_inner() > 1
    }

    #[test]
    fn idle_mount_does_not_poll() {
        BusyPoll::new(clock::now(), 2).serve(|| (), || panic!("unexpected poll"));
        assert!(procfs::idle_time().is_some());
    }

    #[test]
    fn one_thread_polls_while_the_others_stand_by_and_all_return() {
        let (poll, over) = (enabled(4), AtomicBool::new(false));
        let end = clock::now() + Duration::from_secs(30);
        let thread = || {
            while !over.load(Ordering::Relaxed) {
                assert!(clock::now() < end, "no thread polls");
                over.fetch_or(polls(&poll), Ordering::Relaxed);
            }
        };
        std::thread::scope(|scope| {
            (1..poll.readers).for_each(|_| drop(scope.spawn(thread)));
            thread();
        });
        assert_eq!(poll.state.lock().standing_by, 0);
    }

    #[test]
    fn no_standby_while_the_other_thread_is_busy() {
        let poll = enabled(2);
        poll.serve(|| poll.serve(|| (), || panic!("unexpected poll")), || true);
    }

    #[test]
    fn backlog_ends_the_standby() {
        let poll = enabled(2);
        let stays = || poll.state.lock().keeps_standing_by(0);
        assert!(!stays(), "the other thread does not poll");
        poll.state.lock().polls = 1;
        (1..BACKLOG).for_each(|_| poll.serve(|| (), || true));
        assert!(stays());
        poll.serve(|| (), || true);
        assert!(!stays());
        poll.state.lock().standing_by = 1;
        assert!(polls(&poll) && stays(), "the backlog has cleared");
    }
}
