//! The session that all handles of one connection share, and the tasks that run its operations.
//!
//! A future of [`Client`] must not be dropped midway: it may own a batch of buffered writes, or a handle that the master
//! has already opened. Every operation that can wait therefore runs as a task, and callers cancel only their wait for it.
//!
//! A change whose caller has left is *abandoned*. Later changes of the same user wait for it: otherwise, the
//! truncation of a cancelled `create` could empty the file that the retry has just written.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use dfs_proto::actor::Actor;
use dfs_proto::meta::Name;
use dfs_proto::trace;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use scopeguard::{ScopeGuard, guard};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{OnceCell, watch};
use tokio::task::{JoinError, JoinHandle};

use super::cache::MetadataCache;
use super::credentials::GroupTable;
use super::error::{Cause, Error, Result};
use crate::Client;
use crate::net::tcp::TcpNet;

/// The longest time for which a drop waits for the cluster.
const DROP_WAIT: Duration = Duration::from_secs(10);

/// A client with its running operations. Dropping it ends the session.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) client: Client<TcpNet>,
    pub(super) groups: Arc<GroupTable>,
    pub(super) cache: MetadataCache,
    /// The extended attribute that was last fetched for an open file.
    pub(super) last_xattr: Mutex<Option<Name>>,
    runtime: Handle,
    shutdown_limit: Duration,
    /// Each running task holds a receiver.
    tasks: watch::Sender<()>,
    /// By uid: closes when every change that the user has abandoned so far has ended.
    abandoned: Mutex<HashMap<u32, watch::Receiver<()>>>,
    /// The number of [`Owner`]s.
    owners: AtomicUsize,
    closing: AtomicBool,
    closed: OnceCell<Result<()>>,
    /// The first write error of a file that was dropped without `close`.
    unreported: OnceLock<Error>,
}

impl Session {
    pub(super) fn new(client: Client<TcpNet>, groups: Arc<GroupTable>, shutdown_limit: Duration) -> Session {
        Session {
            client,
            groups,
            cache: MetadataCache::default(),
            last_xattr: Mutex::default(),
            runtime: Handle::current(),
            shutdown_limit,
            tasks: watch::Sender::new(()),
            abandoned: Mutex::default(),
            owners: AtomicUsize::new(0),
            closing: AtomicBool::new(false),
            closed: OnceCell::new(),
            unreported: OnceLock::new(),
        }
    }

    pub(super) fn check_open(&self) -> Result<(), Cause> {
        if self.closing.load(Ordering::SeqCst) { Err(Cause::Closed) } else { Ok(()) }
    }

    /// Starts a task that [`Session::close`] waits for.
    pub(super) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let running = self.tasks.subscribe();
        let task = trace::carry(Box::pin(task));
        self.runtime.spawn(async move {
            let output = task.await;
            // Last, because a file that the task dropped may have started its own task.
            drop(running);
            output
        })
    }

    /// Starts an operation unless the session is closing.
    pub(super) fn start<T: Send + 'static>(
        &self,
        actor: Actor,
        operation: impl Future<Output = T> + Send + 'static,
    ) -> Result<JoinHandle<T>, Cause> {
        // Registered before the check, so that a concurrent `close` either refuses the operation or waits for it.
        let _starting = self.tasks.subscribe();
        self.check_open()?;
        let _actor = actor.enter();
        Ok(self.spawn(operation))
    }

    /// Like [`View::run_task`](super::view::View::run_task), but starts only after the changes that this user abandoned before the call.
    pub(super) fn run_change<T: Send + 'static>(
        &self,
        uid: u32,
        operation: impl Future<Output = crate::Result<T>> + Send + 'static,
    ) -> BoxFuture<'_, Result<T, Cause>> {
        Box::pin(async move {
            let earlier = self.abandoned.lock().get(&uid).cloned();
            ended(earlier).await;
            // Dropping this future before the task's end abandons the change.
            let mut task = guard(self.start(Actor::user(uid), operation)?, |task| self.abandon(uid, task));
            let result = (&mut *task).await;
            drop(ScopeGuard::into_inner(task));
            Ok(joined(result)??)
        })
    }

    /// Makes the user's later changes wait for `end`.
    pub(super) fn abandon(&self, uid: u32, end: impl Future + Send + 'static) {
        let (pending, latest) = watch::channel(());
        let earlier = {
            let mut abandoned = self.abandoned.lock();
            abandoned.retain(|_, changes| changes.has_changed().is_ok());
            abandoned.insert(uid, latest)
        };
        self.spawn(async move {
            drop(end.await);
            ended(earlier).await;
            drop(pending);
        });
    }

    /// Logs an error that has no caller, and keeps the first for [`Session::close`].
    pub(super) fn report_at_close(&self, error: Error) {
        log::error!("{error}; the file was dropped without close, and its last writes may be lost");
        _ = self.unreported.set(error);
    }

    /// Starts the work of a drop. Outside a task, as in `main`, the runtime may end next, so it waits if other threads can do the work.
    fn finish(&self, work: impl Future<Output = ()> + Send + 'static) {
        let (done, ended) = mpsc::channel();
        self.runtime.spawn(async move {
            work.await;
            _ = done.send(());
        });
        if tokio::task::try_id().is_none() && self.runtime.runtime_flavor() == RuntimeFlavor::MultiThread {
            _ = ended.recv_timeout(DROP_WAIT);
        }
    }

    /// Refuses new operations, waits for running ones, writes back all buffers and ends the session.
    pub(super) async fn close(self: Arc<Self>) -> Result<()> {
        let failed = |cause: Cause| {
            Error::without_path(cause.errno(), format!("cannot close the filesystem: {cause}"))
        };
        self.closing.store(true, Ordering::SeqCst);
        let task = self.runtime.clone().spawn(async move {
            let shut_down = || async {
                self.tasks.closed().await;
                let flushed = self.client.shutdown(self.shutdown_limit).await;
                match self.unreported.get() {
                    Some(error) => Err(error.clone()),
                    None => flushed.map_err(|error| failed(error.into())),
                }
            };
            self.closed.get_or_init(shut_down).await.clone()
        });
        joined(task.await).map_err(failed)?
    }
}

async fn ended(changes: Option<watch::Receiver<()>>) {
    if let Some(mut changes) = changes {
        _ = changes.changed().await;
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if self.closed.initialized() {
            return;
        }
        // The client's own tasks would keep it and its connections alive.
        let (client, limit) = (self.client.clone(), self.shutdown_limit);
        // No caller gets the result, so a failure is logged, also if the runtime has cancelled the task.
        let mut outcome = guard(None, |outcome: Option<crate::Result<()>>| match outcome {
            Some(Ok(())) => {}
            Some(Err(error)) => log::error!("cannot close the filesystem: {error}"),
            None => log::error!(
                "the runtime ended before Filesystem::close; the last writes of unclosed files may be lost"
            ),
        });
        self.finish(async move { *outcome = Some(client.shutdown(limit).await) });
    }
}

/// Counts a `Filesystem` or a `File` of the application. The last one waits for the writes of dropped files.
#[derive(Debug)]
pub(super) struct Owner(Arc<Session>);

impl Owner {
    pub(super) fn of(session: &Arc<Session>) -> Owner {
        session.owners.fetch_add(1, Ordering::SeqCst);
        Owner(Arc::clone(session))
    }
}

impl Clone for Owner {
    fn clone(&self) -> Owner {
        Owner::of(&self.0)
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        if self.0.owners.fetch_sub(1, Ordering::SeqCst) == 1 && self.0.check_open().is_ok() {
            let tasks = self.0.tasks.clone();
            self.0.finish(async move { tasks.closed().await });
        }
    }
}

/// Returns a task's output, and passes its panic on. Only a runtime that shuts down cancels a task.
pub(super) fn joined<T>(result: Result<T, JoinError>) -> Result<T, Cause> {
    result.map_err(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => Cause::Closed,
    })
}
