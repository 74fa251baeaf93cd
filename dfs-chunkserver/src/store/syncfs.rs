//! Batches whole-disk syncs. One runs at a time, and covers all requests made before it began.
//!
//! Syncing a thousand chunks this way costs the same as syncing one.

use std::io;

use parking_lot::{Condvar, Mutex};

use super::sync::copy;

#[derive(Debug, Default)]
pub(super) struct WholeSync {
    /// Held briefly, and never during a sync.
    turns: Mutex<Turns>,
    finished: Condvar,
}

#[derive(Debug, Default)]
struct Turns {
    begun: u64,
    ended: u64,
    /// The first failed sync. The kernel reports an error only once and does not say which data was lost, so no later
    /// sync is trusted.
    failed: Option<(u64, io::Error)>,
}

impl WholeSync {
    /// Waits for the end of a sync that began after this call, run by this caller or by another.
    ///
    /// # Errors
    /// The error of that sync, or of any earlier one.
    pub(super) fn after_now(&self, sync: impl Fn() -> io::Result<()>) -> io::Result<()> {
        let mut turns = self.turns.lock();
        // A sync that is already running may have missed the caller's writes.
        let needed = turns.begun + 1;
        while turns.ended < needed {
            if turns.begun > turns.ended {
                self.finished.wait(&mut turns);
                continue;
            }
            turns.begun += 1;
            drop(turns);
            let synced = sync();
            turns = self.turns.lock();
            turns.ended += 1;
            if let Err(error) = synced {
                let turn = turns.ended;
                turns.failed.get_or_insert((turn, error));
            }
            self.finished.notify_all();
        }
        match &turns.failed {
            Some((turn, error)) if *turn <= needed => Err(copy(error)),
            Some(_) | None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    use super::*;

    #[test]
    fn waiting_callers_share_a_sync_that_began_after_their_writes() {
        let whole = WholeSync::default();
        let [written, durable, syncs] = [const { AtomicU64::new(0) }; 3];
        let sync = || {
            let covered = written.load(Ordering::SeqCst);
            std::thread::sleep(Duration::from_millis(2));
            durable.fetch_max(covered, Ordering::SeqCst);
            syncs.fetch_add(1, Ordering::SeqCst);
            Ok(())
        };
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    for _ in 0..20 {
                        let write = written.fetch_add(1, Ordering::SeqCst) + 1;
                        whole.after_now(sync).unwrap();
                        assert!(durable.load(Ordering::SeqCst) >= write);
                    }
                });
            }
        });
        let syncs = syncs.into_inner();
        assert!((20..160).contains(&syncs), "{syncs} syncs for 160 callers");
    }

    #[test]
    fn sync_error_is_returned_to_all_later_callers() {
        let whole = WholeSync::default();
        whole.after_now(|| Ok(())).unwrap();
        let eio = || io::Error::from_raw_os_error(libc::EIO);
        whole.after_now(|| Err(eio())).unwrap_err();
        assert_eq!(whole.after_now(|| Ok(())).unwrap_err().raw_os_error(), Some(libc::EIO));
    }
}
