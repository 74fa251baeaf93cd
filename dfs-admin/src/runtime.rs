//! Calls into the daemon from the admin port's thread. Each call runs on the daemon's own runtime and has a timeout.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// A daemon that takes longer counts as hung. Its steps take microseconds, and health probes time out after about as
/// long.
const LIMIT: Duration = Duration::from_secs(2);
/// The most calls in flight. A hung call keeps its permit, so calls cannot pile up in a hung daemon.
const IN_FLIGHT_MAX: usize = 16;

/// A handle to the daemon's runtime.
#[derive(Clone, Debug)]
pub struct DaemonRuntime {
    runtime: Handle,
    permits: Arc<Semaphore>,
}

impl DaemonRuntime {
    /// Creates a handle for the daemon that runs on `runtime`.
    #[must_use]
    pub fn new(runtime: Handle) -> DaemonRuntime {
        DaemonRuntime { runtime, permits: Arc::new(Semaphore::new(IN_FLIGHT_MAX)) }
    }

    /// Runs `request` on the daemon's runtime.
    ///
    /// # Errors
    /// If it fails or times out. The error is a message for people.
    pub async fn call<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T, String>> + Send + 'static,
    ) -> Result<T, String> {
        let permit = Arc::clone(&self.permits).acquire_owned();
        let pending = async {
            let permit = permit.await.map_err(|closed| closed.to_string())?;
            let task = self.runtime.spawn(async move {
                let reply = request.await;
                drop(permit);
                reply
            });
            task.await.map_err(|ended| format!("the daemon did not reply: {ended}"))?
        };
        let limit = LIMIT.as_secs();
        let hangs =
            |_| format!("the daemon did not reply within {limit} s: it hangs or its host is overloaded");
        tokio::time::timeout(LIMIT, pending).await.map_err(hangs)?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_to_a_hung_daemon_times_out() {
        let daemon = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let runtime = DaemonRuntime::new(daemon.handle().clone());
        let admin =
            tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        // No thread drives the daemon's runtime.
        let message = admin.block_on(runtime.call(async { Ok(1) })).unwrap_err();
        assert!(message.contains("hangs"), "{message}");
    }

    #[test]
    fn call_returns_the_daemons_result() {
        let daemon = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let runtime = DaemonRuntime::new(daemon.handle().clone());
        let admin = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        assert_eq!(admin.block_on(runtime.call(async { Ok(1) })), Ok(1));
        let refused: Result<(), String> = Err("on hold".to_owned());
        assert_eq!(admin.block_on(runtime.call(async { refused })), Err("on hold".to_owned()));
    }
}
