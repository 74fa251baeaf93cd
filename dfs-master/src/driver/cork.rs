//! Batches the log records of inputs that arrive together: clients' requests on a leader, and appends on a follower.
//!
//! The first such input corks the core and queues a task that uncorks it. The runtime has one thread and runs its tasks
//! in order, so every connection that is already readable is served first. No timer is involved, and a lone change
//! waits for nothing.

use std::sync::Arc;

use dfs_master::core::{Input, Now};

use crate::driver::{Driver, Inner, clock};

impl Driver {
    /// Feeds an input from a connection to the core. Its records are written and sent with those of the same batch.
    pub(super) fn input_corked(self: &Arc<Driver>, inner: &mut Inner, input: Input, now: Now) {
        inner.core.cork();
        inner.inputs.push_back(input);
        self.drive_from(inner, Some(now));
        if !inner.core.has_corked() {
            self.uncork(inner);
        } else if !std::mem::replace(&mut inner.is_uncork_queued, true) {
            let driver = Arc::clone(self);
            self.runtime.spawn(async move {
                let mut inner = driver.lock();
                inner.is_uncork_queued = false;
                driver.uncork(&mut inner);
            });
        }
    }

    /// Begins the core's next turn, once the runtime has polled its sockets and run the tasks that they woke.
    pub(super) fn end_turn(self: &Arc<Driver>) {
        let driver = Arc::clone(self);
        self.runtime.spawn(async move {
            tokio::task::yield_now().await;
            driver.input_corked(&mut driver.lock(), Input::NextTurn, clock::now());
        });
    }

    fn uncork(self: &Arc<Driver>, inner: &mut Inner) {
        let mut effects = Vec::new();
        inner.core.uncork(&mut effects);
        self.perform_all(inner, &mut effects);
        self.drive(inner);
    }
}
