//! The context of an operation: the session, the user, the root directory and the umask.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash, RandomState};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dfs_proto::actor::Actor;
use dfs_proto::ids::Ino;
use dfs_proto::meta::NewMode;
use dfs_proto::protect::Remover;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::credentials::User;
use super::error::Cause;
use super::resolve::Trail;
use super::session::{Session, joined};
use crate::net::tcp::TcpNet;
use crate::{Caller, Client, Error, Result};

/// The most attempts of an operation whose path other clients keep changing.
const ATTEMPTS_MAX: usize = 100;

/// Whether an operation can modify the filesystem, and so is ordered after abandoned changes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Query,
    Change,
}

/// One user's view of a directory tree.
#[derive(Clone, Debug)]
pub(super) struct View {
    pub(super) session: Arc<Session>,
    pub(super) user: Arc<User>,
    pub(super) root: Ino,
    pub(super) umask: u16,
    /// The live inode numbers of the directories that this view must not reach.
    pub(super) hidden: Arc<[Ino]>,
    /// How many leading components of a path name directories that the rest of its resolution must not leave.
    pub(super) confining: usize,
    /// Bypasses cached names. They stay valid until the change that removes them returns, which can be after their inode
    /// is gone.
    pub(super) is_retry: bool,
    /// The directory and the keeper of the upload that this view's atomic files complete.
    pub(super) upload: Option<(Ino, Caller)>,
    /// Present on a [walking](super::Filesystem::walking) handle.
    pub(super) trail: Option<Arc<Mutex<Trail>>>,
}

impl View {
    pub(super) fn client(&self) -> &Client<TcpNet> {
        &self.session.client
    }

    pub(super) fn caller(&self) -> Caller {
        self.user.caller()
    }

    /// Returns a view whose removals are those of one [request](Remover::of_request).
    #[expect(clippy::cast_possible_truncation, reason = "any 32 bits of a hash will do")]
    pub(super) fn deleting(&self, source: impl Hash, is_recursive: bool) -> View {
        let source = BuildHasherDefault::<DefaultHasher>::new().hash_one(source) as u32;
        let deletion = Remover::of_request(source, RandomState::new().hash_one(()) as u32, is_recursive);
        let user = self.session.groups.register(self.user.credentials.clone(), Some(deletion));
        View { user: Arc::new(user), ..self.clone() }
    }

    pub(super) fn new_mode(&self, mode: u32) -> NewMode {
        NewMode::new(permission_bits(mode), self.umask)
    }

    /// Runs an operation on a path as a task of the session, with the retries of [`View::until_stable`].
    pub(super) fn run<T, F>(
        &self,
        kind: Kind,
        path: &Path,
        operation: impl Fn(View, PathBuf) -> F + Send + 'static,
    ) -> BoxFuture<'_, Result<T, Cause>>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let (view, path) = (self.clone(), path.to_owned());
        let attempts = async move { view.until_stable(move |view| operation(view, path.clone())).await };
        match kind {
            Kind::Query => self.run_task(attempts),
            Kind::Change => self.session.run_change(self.caller().uid, attempts),
        }
    }

    /// Returns the actor to which this view's work is charged.
    pub(super) fn actor(&self) -> Actor {
        Actor::user(self.caller().uid)
    }

    /// Runs an operation to its end, even if the returned future is dropped.
    ///
    /// The future is boxed, here and in the other functions that take an operation. Otherwise a caller's future would contain the
    /// operation's, and the compiler would walk all of the client's futures for each one that must be `Send`.
    pub(super) fn run_task<T: Send + 'static>(
        &self,
        operation: impl Future<Output = crate::Result<T>> + Send + 'static,
    ) -> BoxFuture<'_, Result<T, Cause>> {
        Box::pin(async move { Ok(joined(self.start_task(operation)?.await)??) })
    }

    /// Calls [`Session::start`] for this view's user.
    pub(super) fn start_task<T: Send + 'static>(
        &self,
        operation: impl Future<Output = T> + Send + 'static,
    ) -> Result<JoinHandle<T>, Cause> {
        self.session.start(self.actor(), operation)
    }

    /// Repeats an operation while it fails with `Stale`.
    ///
    /// Another client can delete an inode between its lookup and its use, for example by renaming a file over it. The
    /// operation then fails without effect, and is repeated from the start of the path.
    pub(super) async fn until_stable<T, F>(&self, operation: impl Fn(View) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        for attempt in 0..ATTEMPTS_MAX {
            match operation(View { is_retry: attempt > 0, ..self.clone() }).await {
                Err(Error::Stale) => {}
                result => return result,
            }
            if self.root != Ino::ROOT && self.client().getattr(self.root).await == Err(Error::Stale) {
                return Err(Error::NotFound);
            }
        }
        Err(Error::Stale)
    }
}

/// Drops the file type from a mode.
pub(super) fn permission_bits(mode: u32) -> u16 {
    (mode & 0o7777) as u16
}
