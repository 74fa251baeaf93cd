//! Runs the calls that change something: one at a time for each object, and to their end even if the caller leaves.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tonic::{Result, Status};

use crate::registry::Registry;

/// Every call returns within this time. The sidecars wait 10 s by default.
pub(crate) const CALL_LIMIT: Duration = Duration::from_secs(8);
/// The most running operations, and the most remembered failures.
const OPERATIONS_MAX: usize = 256;

pub(crate) struct Operations {
    objects: Registry,
    slots: Arc<Semaphore>,
    /// The last failure of each action, oldest first. A caller never sees the result of a slow operation otherwise.
    failures: Arc<Mutex<VecDeque<(String, String)>>>,
}

impl Operations {
    pub(crate) fn new() -> Operations {
        let slots = Arc::new(Semaphore::new(OPERATIONS_MAX));
        Operations { objects: Registry::default(), slots, failures: Arc::default() }
    }

    /// Runs `work` as a task with exclusive use of `objects`. The verb and the first object describe it in messages.
    ///
    /// Returns `ABORTED` if an object is in use, or if the task is still running after [`CALL_LIMIT`].
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        verb: &str,
        objects: &[String],
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let action = format!("{verb} {}", objects[0]);
        let claim = |object: &String| self.objects.claim(object).ok_or_else(|| self.pending(&action, object));
        let claims = objects.iter().map(claim).collect::<Result<Vec<_>>>()?;
        let busy = |_| format!("cannot {action}: {OPERATIONS_MAX} operations are running; try again");
        let slot = Arc::clone(&self.slots).try_acquire_owned().map_err(busy).map_err(Status::unavailable)?;
        let (failures, label, work) = (Arc::clone(&self.failures), action.clone(), Box::pin(work));
        let task = tokio::spawn(async move {
            let _held = (claims, slot);
            let result = work.await;
            report(&failures, label, result)
        });
        match tokio::time::timeout(CALL_LIMIT, task).await {
            Ok(ended) => ended.map_err(|panic| Status::internal(format!("cannot {action}: {panic}")))?,
            Err(_) => Err(self.pending(&action, &objects[0])),
        }
    }

    fn pending(&self, action: &str, object: &str) -> Status {
        let failures = self.failures.lock();
        let earlier = failures.iter().find(|(failed, _)| failed == action);
        let earlier =
            earlier.map(|(_, why)| format!(" (the previous attempt failed: {why})")).unwrap_or_default();
        Status::aborted(format!("an operation on {object} is in progress; try again{earlier}"))
    }
}

/// Logs and remembers the outcome, and adds the action to an error.
fn report<T>(failures: &Mutex<VecDeque<(String, String)>>, action: String, result: Result<T>) -> Result<T> {
    failures.lock().retain(|(failed, _)| *failed != action);
    let Err(error) = result else {
        log::info!("{action}: done");
        return result;
    };
    let message = format!("cannot {action}: {}", error.message());
    log::warn!("{message}");
    let mut failures = failures.lock();
    if failures.len() >= OPERATIONS_MAX {
        failures.pop_front();
    }
    failures.push_back((action, error.message().to_owned()));
    Err(Status::new(error.code(), message))
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use tonic::Code;

    use super::*;

    /// Starts an operation whose caller leaves at once. It ends with the result that is sent.
    async fn abandon(operations: &Operations, object: &str) -> oneshot::Sender<Result<()>> {
        let ((finish, finished), objects) = (oneshot::channel(), [object.to_owned()]);
        let call = operations.run("create", &objects, async { finished.await.unwrap_or(Ok(())) });
        tokio::select! {
            biased;
            result = call => panic!("{result:?}"),
            () = async {} => finish,
        }
    }

    #[tokio::test]
    async fn failure_of_an_abandoned_operation_is_reported_during_the_next() {
        let operations = Operations::new();
        abandon(&operations, "a").await.send(Err(Status::internal("no space"))).unwrap();
        while operations.objects.contains("a") {
            tokio::task::yield_now().await;
        }
        let _running = abandon(&operations, "a").await;
        let error = operations.run("create", &["a".to_owned()], async { Ok(()) }).await.unwrap_err();
        assert_eq!(error.code(), Code::Aborted);
        assert!(error.message().ends_with("(the previous attempt failed: no space)"), "{error}");
    }

    #[tokio::test]
    async fn refused_operation_releases_its_objects() {
        let (operations, mut running) = (Operations::new(), Vec::new());
        for number in 0..OPERATIONS_MAX {
            running.push(abandon(&operations, &number.to_string()).await);
        }
        for (other, code) in [("0", Code::Aborted), ("b", Code::Unavailable)] {
            let objects = ["a".to_owned(), other.to_owned()];
            assert_eq!(operations.run("create", &objects, async { Ok(()) }).await.unwrap_err().code(), code);
            assert!(!operations.objects.contains("a"));
        }
    }
}
