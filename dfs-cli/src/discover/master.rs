//! The masters that run on this machine, and the check whether an address leads to one of them.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use dfs_daemon::sockets::listeners;
use dfs_proto::conn::{Endpoint, PeerAddr};

use super::running;
use crate::master_dir::MasterDir;

/// Names of this machine resolve at once. A slow lookup must not delay the search for the leader.
const LOOKUP_MAX: Duration = Duration::from_millis(500);

/// A running master.
#[derive(Clone, Debug)]
pub(crate) struct LocalMaster {
    pub(crate) dir: MasterDir,
    pub(crate) unix: Option<PathBuf>,
    pub(crate) uid: u32,
    listen: Endpoint,
}

impl LocalMaster {
    pub(crate) fn all() -> Vec<LocalMaster> {
        let masters = running("dfs-master").filter_map(|process| {
            let listen = process.listen()?;
            let path = |option| process.dir.join("cwd").join(process.option(option)?).canonicalize().ok();
            let (dir, uid) = (MasterDir(path("data")?), process.dir.metadata().ok()?.uid());
            Some(LocalMaster { dir, unix: path("unix"), uid, listen })
        });
        masters.collect()
    }

    /// Returns the address at which it accepts local connections.
    pub(crate) fn address(&self) -> String {
        super::dialable(self.listen.clone()).to_string()
    }

    /// Returns whether connections to `endpoint` reach this process. Any user can start a process with a master's name
    /// and options, so the socket must belong to the same user.
    pub(crate) fn listens_at(&self, endpoint: &Endpoint) -> bool {
        if let Endpoint::Literal(PeerAddr::Unix(path)) = endpoint {
            return path.canonicalize().is_ok_and(|path| Some(path) == self.unix)
                && path.metadata().is_ok_and(|socket| socket.uid() == self.uid);
        }
        let Some(port) = endpoint.port().filter(|port| Some(*port) == self.listen.port()) else {
            return false;
        };
        let is_bound = |addr: &SocketAddr| {
            if self.listen.is_wildcard() { is_own(addr) } else { lookup(&self.listen).contains(addr) }
        };
        let users = BTreeSet::from_iter(listeners(port).map(|socket| socket.uid));
        users == [self.uid].into() && lookup(endpoint).iter().any(is_bound)
    }
}

/// Returns whether `endpoint` leads to this machine only.
pub(crate) fn is_local(endpoint: &Endpoint) -> bool {
    let addrs = lookup(endpoint);
    endpoint.port().is_none() || (!addrs.is_empty() && addrs.iter().all(is_own))
}

fn is_own(addr: &SocketAddr) -> bool {
    addr.ip().is_loopback() || TcpListener::bind((addr.ip(), 0)).is_ok()
}

fn lookup(endpoint: &Endpoint) -> Vec<SocketAddr> {
    if matches!(endpoint, Endpoint::Literal(_)) {
        return endpoint.socket_addrs().unwrap_or_default();
    }
    let endpoint = endpoint.clone();
    crate::clock::within(LOOKUP_MAX, move || endpoint.socket_addrs().unwrap_or_default()).unwrap_or_default()
}
