//! Runs the asynchronous steps of a mirror command, and ends them after a signal.

use std::time::Duration;

use anyhow::bail;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::LocalSet;

/// How long each step of the clean-up may take. Without it, the next run has to wait for this one's sessions to expire.
pub(crate) const CLEAN_UP: Duration = Duration::from_secs(3);
/// After a signal, the process ends within this time, also in a step that cannot be interrupted.
const EXIT_AFTER: Duration = Duration::from_secs(10);
const INTERRUPTED: &str = "interrupted";

/// The clients' own tasks run on its workers, so their sessions stay alive between the steps.
#[derive(Debug)]
pub(crate) struct Driver {
    runtime: Option<Runtime>,
    interrupted: watch::Receiver<bool>,
}

impl Driver {
    pub(crate) fn new() -> anyhow::Result<Driver> {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        let (sender, interrupted) = watch::channel(false);
        for kind in [SignalKind::interrupt(), SignalKind::terminate()] {
            let (mut signals, sender) = (runtime.block_on(async { signal(kind) })?, sender.clone());
            runtime.spawn(async move {
                signals.recv().await;
                sender.send_replace(true);
                _ = tokio::time::timeout(EXIT_AFTER, signals.recv()).await;
                eprintln!("dfs: {INTERRUPTED}");
                std::process::exit(1);
            });
        }
        Ok(Driver { runtime: Some(runtime), interrupted })
    }

    fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().expect("present until dropped")
    }

    /// Runs a step, which may spawn local tasks. An error abandons those, and the step's clients must then only be shut down.
    pub(crate) fn run<T, E>(&self, step: impl Future<Output = Result<T, E>>) -> anyhow::Result<T>
    where
        anyhow::Error: From<E>,
    {
        let (_context, mut interrupted) = (self.runtime().enter(), self.interrupted.clone());
        LocalSet::new().block_on(self.runtime(), async {
            tokio::select! {
                biased;
                _ = interrupted.wait_for(|is_set| *is_set) => bail!(INTERRUPTED),
                result = Box::pin(step) => Ok(result?),
            }
        })
    }

    /// Runs a step whose failure does not matter, also after a signal.
    pub(crate) fn clean_up(&self, step: impl Future) {
        self.runtime().block_on(async { drop(tokio::time::timeout(CLEAN_UP, Box::pin(step)).await) });
    }
}

impl Drop for Driver {
    /// Does not wait for a name lookup that is still blocked.
    fn drop(&mut self) {
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}
