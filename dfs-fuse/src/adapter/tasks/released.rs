//! Lets an operation find out that its caller was released by a signal or a timeout.
//!
//! Such an operation runs on, and its result is dropped. It must not consume an error that is reported only once.

use std::sync::{Arc, Weak};

use tokio::task::JoinError;

tokio::task_local! {
    /// Has no owner once the caller is released. An operation without it has a caller.
    static CALLER: Weak<()>;
}

/// Returns whether an application will see the result of the operation that is being polled.
pub(crate) fn caller_waits() -> bool {
    CALLER.try_with(|caller| caller.strong_count() > 0).unwrap_or(true)
}

/// Finishes an operation whose caller was released.
pub(super) async fn finish<T>(operation: impl Future<Output = T>) -> T {
    CALLER.scope(Weak::new(), operation).await
}

/// Runs `work` in a task of its own, which finishes even if this future is cancelled.
pub(crate) async fn uncancellable<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T, JoinError> {
    let caller = Arc::new(());
    tokio::spawn(dfs_proto::trace::carry(CALLER.scope(Arc::downgrade(&caller), work))).await
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::oneshot::channel;

    use super::*;

    #[tokio::test]
    async fn uncancellable_work_loses_its_caller_with_the_future() {
        assert!(uncancellable(async { caller_waits() }).await.unwrap());
        let ((proceed, wait), (done, result)) = (channel::<()>(), channel());
        let work = uncancellable(async move { (wait.await, done.send(caller_waits())) });
        assert!(tokio::time::timeout(Duration::ZERO, work).await.is_err());
        drop(proceed);
        assert_eq!(result.await, Ok(false));
    }
}
