//! The context of an operation: the session, the user, the root directory and the umask.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::NewMode;

use super::credentials::User;
use super::error::Cause;
use super::session::Session;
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
}

impl View {
    pub(super) fn client(&self) -> &Client<TcpNet> {
        &self.session.client
    }

    pub(super) fn caller(&self) -> Caller {
        self.user.caller()
    }

    pub(super) fn new_mode(&self, mode: u32) -> NewMode {
        NewMode::new(permission_bits(mode), self.umask)
    }

    /// Runs an operation on a path as a task of the session.
    ///
    /// Another client can delete an inode between its lookup and its use, for example by renaming a file over it. The
    /// operation then fails with `Stale`, without effect, and is repeated from the start of the path.
    pub(super) async fn run<T, F>(
        &self,
        kind: Kind,
        path: &Path,
        operation: impl Fn(View, PathBuf) -> F + Send + 'static,
    ) -> Result<T, Cause>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let (view, path) = (self.clone(), path.to_owned());
        let attempts = async move {
            for _ in 0..ATTEMPTS_MAX {
                match operation(view.clone(), path.clone()).await {
                    Err(Error::Stale) => {}
                    result => return result,
                }
                if view.root != Ino::ROOT && view.client().getattr(view.root).await == Err(Error::Stale) {
                    return Err(Error::NotFound);
                }
            }
            Err(Error::Stale)
        };
        match kind {
            Kind::Query => self.session.run(attempts).await,
            Kind::Change => self.session.run_change(attempts).await,
        }
    }
}

/// Drops the file type from a mode.
pub(super) fn permission_bits(mode: u32) -> u16 {
    (mode & 0o7777) as u16
}
