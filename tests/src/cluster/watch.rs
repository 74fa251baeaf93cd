//! Polls the leader over one connection. Starting `dfs` ten times a second would take a third of a processor.

use std::time::Duration;

use dfs_auth::CredentialFile;
use dfs_manage::leader::Dialer;
use dfs_proto::conn::{Conn, CredentialStore, DialError, Hello, Keyring, MasterList, Role};
use dfs_proto::request::Request;
use tokio::runtime::{Builder, Handle, Runtime};

use super::Cluster;

/// A leader that takes longer may be paused.
const REPLY_LIMIT: Duration = Duration::from_secs(2);

/// The connection of one wait.
pub(super) struct Watch<'a> {
    cluster: &'a Cluster,
    /// `None` in an async test, whose thread cannot run a second runtime.
    runtime: Option<Runtime>,
    conn: Option<Conn>,
    /// Set if the masters are down, or need a credential that only `dfs` finds.
    is_refused: bool,
}

impl Watch<'_> {
    pub(super) fn new(cluster: &Cluster) -> Watch<'_> {
        let build = || Builder::new_current_thread().enable_all().build().expect("a runtime");
        let runtime = Handle::try_current().is_err().then(build);
        Watch { cluster, runtime, conn: None, is_refused: false }
    }

    /// Returns `None` after any failure. The caller then runs `dfs`, which waits for a leader and explains its errors.
    pub(super) fn call<R: Request>(&mut self, request: &R) -> Option<R::Reply> {
        let conn = self.conn.take().or_else(|| self.dial())?;
        let reply = self.runtime.as_ref()?.block_on(conn.call(request, REPLY_LIMIT));
        match reply {
            Ok(_) => self.conn = Some(conn),
            Err(_) => conn.close(),
        }
        reply.ok().map(|reply| reply.body)
    }

    fn dial(&mut self) -> Option<Conn> {
        if self.is_refused {
            return None;
        }
        let mut hello = Hello::new(Role::Tool, "test", None);
        if let Some(credential) = CredentialFile::new(&self.cluster.admin_credential()).load().ok()? {
            hello = hello.with_keyring(&Keyring::fixed(credential).ok()?);
        }
        let dialer = Dialer::new(MasterList::parse(&self.cluster.master_addrs()).ok()?);
        let dialled = self.runtime.as_ref()?.block_on(dialer.connect(hello));
        self.is_refused = matches!(dialled, Err(DialError::Connect(_) | DialError::Lookup(_)));
        dialled.ok().map(|(conn, _)| conn)
    }
}
