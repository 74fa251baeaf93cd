//! Runs the listeners' public-key operations on two threads, so that established connections are still served.
//!
//! After a restart, thousands of peers connect at once. In order of arrival, all their handshakes would advance together and
//! time out together. Started handshakes therefore go first, and one that has too little time left is not started.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use super::handshake::HANDSHAKE_MAX;

const THREADS: usize = 2;

struct Pool {
    jobs: VecDeque<Box<dyn FnOnce() + Send>>,
    threads: usize,
}

static POOL: Mutex<Pool> = Mutex::new(Pool { jobs: VecDeque::new(), threads: 0 });
static QUEUED: Condvar = Condvar::new();

/// Runs one step of a handshake. A step whose caller has left is skipped.
pub(super) async fn run<T: Send + 'static>(
    is_first: bool,
    step: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (sender, result) = oneshot::channel();
    let job = Box::new(move || {
        if !sender.is_closed() {
            drop(sender.send(step()));
        }
    });
    {
        let mut pool = POOL.lock();
        if pool.threads < THREADS {
            match std::thread::Builder::new().name("handshake".to_owned()).spawn(work) {
                Ok(_) => pool.threads += 1,
                Err(error) if pool.threads == 0 => return Err(error),
                Err(_) => {}
            }
        }
        if is_first { pool.jobs.push_back(job) } else { pool.jobs.push_front(job) }
    }
    QUEUED.notify_one();
    let limit = if is_first { HANDSHAKE_MAX / 2 } else { HANDSHAKE_MAX };
    tokio::time::timeout(limit, result).await?.map_err(io::Error::other)
}

fn work() {
    loop {
        let mut pool = POOL.lock();
        QUEUED.wait_while(&mut pool, |pool| pool.jobs.is_empty());
        let job = pool.jobs.pop_front();
        drop(pool);
        if let Some(job) = job {
            // A panic fails only its own handshake.
            drop(catch_unwind(AssertUnwindSafe(job)));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::SeqCst;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn started_handshake_overtakes_new_ones() {
        static STARTED: AtomicUsize = AtomicUsize::new(0);
        let start = || {
            STARTED.fetch_add(1, SeqCst);
            std::thread::sleep(Duration::from_millis(20));
        };
        for _ in 0..200 {
            tokio::spawn(run(true, start));
        }
        let started_before = tokio::spawn(run(false, || STARTED.load(SeqCst))).await.unwrap().unwrap();
        assert!(started_before < 190, "{started_before}");
    }
}
