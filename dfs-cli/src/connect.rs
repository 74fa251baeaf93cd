//! Selects a command's cluster, and sends requests to its leader or to a chunk server.

mod choice;
mod credential;
mod leader;
mod connection;
mod link;
mod local;
mod relay;
mod runtime;
mod survey;

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
pub(crate) use dfs_manage::retry::status_of;
use dfs_manage::retry::{CONNECT_TIMEOUT, REPLY_TIMEOUT};
use dfs_proto::admin::OrderReport;
use dfs_proto::conn::{Conn, Endpoint, Keyring, MasterList, PeerAddr, port};
use dfs_proto::ids::{ClusterId, Ino};
use dfs_proto::request::Request;
use parking_lot::Mutex;

pub(crate) use self::connection::{Connection, OutcomeUnknown};
pub(crate) use self::credential::{Credential, caller};
use self::leader::{Leader, is_refusal};
pub(crate) use self::leader::{NoLeader, Refused};
use self::link::Link;
pub(crate) use self::runtime::Runtime;
pub(crate) use self::survey::{Survey, Until};
use crate::mounts;
use crate::output::shown;

/// The global options, and the choices that follow from them.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) master: Option<String>,
    pub(crate) json: bool,
    credential: Option<PathBuf>,
    needs: Needs,
    /// By the mount point of the command's path. A command must not switch clusters or credentials between two requests.
    leaders: Mutex<BTreeMap<Option<PathBuf>, Leader>>,
}

/// The rights that a command needs beyond those of a monitor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Needs {
    Reports,
    /// The calling user's rights on a path, which a mount can provide.
    User,
    /// Access to file data, which takes an admin or client credential.
    Files,
    /// Access to file data with root's rights, whichever user runs the command. The credential must not squash root.
    Root,
}

/// The addresses of a cluster, and the credential for it.
#[derive(Clone, Debug)]
struct Route {
    masters: MasterList,
    credential: Credential,
    /// The mount to go through, for lack of a suitable credential.
    relay: Option<relay::Way>,
}

impl Route {
    fn direct(masters: MasterList, credential: Credential) -> Route {
        Route { masters, credential, relay: None }
    }
}

impl Target {
    pub(crate) fn new(master: Option<String>, credential: Option<PathBuf>, json: bool) -> Target {
        Target { master, json, credential, needs: Needs::Reports, leaders: Mutex::default() }
    }

    /// Returns the target of `--master MASTERS --credential CREDENTIAL`.
    pub(crate) fn at(masters: &str, credential: &Path) -> Target {
        Target::new(Some(masters.to_owned()), Some(credential.to_owned()), false)
    }

    /// Returns the same target without `--master`.
    pub(crate) fn without_master(&self) -> Target {
        Target::new(None, self.credential.clone(), self.json)
    }

    /// Returns the same target with `--master MASTERS`.
    pub(crate) fn with_master(&self, masters: &str) -> Target {
        Target::new(Some(masters.to_owned()), self.credential.clone(), self.json)
    }

    /// Returns the same target for a command with other needs.
    pub(crate) fn needing(&self, needs: Needs) -> Target {
        Target { needs, ..Target::new(self.master.clone(), self.credential.clone(), self.json) }
    }

    /// Asks the leader of the masters that `--master` or `DFS_MASTER` names, or else of the mount that holds `path`.
    pub(crate) fn call<R: Request>(&self, request: &R, path: Option<&Path>) -> anyhow::Result<R::Reply> {
        self.connect(path, CONNECT_TIMEOUT)?.call(request)
    }

    /// Like [`Connection::order`], on a connection of its own.
    pub(crate) fn order(&self, request: &impl Request<Reply = OrderReport>) -> anyhow::Result<Vec<String>> {
        self.connect(None, CONNECT_TIMEOUT)?.order(request)
    }

    /// Connects to the same leader for many requests.
    pub(crate) fn connection(&self, path: Option<&Path>) -> anyhow::Result<Connection> {
        self.connect(path, REPLY_TIMEOUT)
    }

    fn connect(&self, path: Option<&Path>, timeout: Duration) -> anyhow::Result<Connection> {
        let (leader, runtime) = (self.leader(path)?, Runtime::new()?);
        let connected = leader.connect(&runtime)?;
        Ok(Connection::new(runtime, connected, leader.route.credential.clone(), Some(leader), timeout))
    }

    /// Returns the cluster's inode number of a path on a mount.
    pub(crate) fn inode_of(&self, path: &Path) -> anyhow::Result<Ino> {
        // Connect first: a stat would block for as long as the master is down.
        self.connection(Some(path))?;
        self.mounted_inode(path)
    }

    /// Like [`Target::inode_of`], for a caller that has already reached the master.
    pub(crate) fn mounted_inode(&self, path: &Path) -> anyhow::Result<Ino> {
        let mounts = mounts::of_dfs()?;
        let mount_of = |device| mounts.iter().find(|mount| mount.device == device);
        let mut stat = std::fs::symlink_metadata(path).with_context(|| shown(path))?;
        if mount_of(stat.dev()).is_none() {
            // A local symbolic link may lead into a mount.
            stat = std::fs::metadata(path).with_context(|| shown(path))?;
        }
        // An inode number from another filesystem would select an unrelated file.
        let (mount, name) = (mount_of(stat.dev()), shown(path));
        if let Some(mount) = mount {
            let is_ours = self.master.is_some() || mount.has_masters_of(&mounts::containing(path)?);
            ensure!(is_ours, "{name} leads to another mount; use its path under {}", shown(&mount.at));
        } else {
            // A dfs mount is not found if it is in another namespace or has the `subtype` option. With `--master`, accept any FUSE mount.
            ensure!(self.master.is_some() && mounts::is_fuse(path), "{name} is not on a dfs mount");
        }
        if Ino(stat.ino()).is_in_snapshot() {
            return mounts::snapshot_inode(path, &stat);
        }
        mount.map_or(Ok(Ino(stat.ino())), |mount| mount.cluster_inode(Ino(stat.ino())))
    }

    /// Returns whether a mount has the masters that `--master` names, if it names any.
    pub(crate) fn admits(&self, mount: &mounts::Mount) -> bool {
        self.master.as_ref().is_none_or(|master| *master == mount.master())
    }

    /// Returns the addresses that [`Target::call`] would try.
    pub(crate) fn addr(&self, path: Option<&Path>) -> anyhow::Result<MasterList> {
        Ok(self.leader(path)?.route.masters.clone())
    }

    /// Returns the credential for the selected masters, or if none are selected yet, this user's own. Recovery commands run
    /// without a master, and one that is found on this machine may be another cluster's.
    pub(crate) fn credential(&self) -> anyhow::Result<Credential> {
        let has_masters = self.master.is_some() || self.leaders.lock().contains_key(&None);
        if has_masters { Ok(self.leader(None)?.route.credential.clone()) } else { self.own_credential() }
    }

    /// Connects to one master, which need not lead.
    pub(crate) fn member(&self, addr: &PeerAddr) -> anyhow::Result<Connection> {
        let (runtime, credential) = (Runtime::new()?, self.leader(None)?.route.credential.clone());
        let (endpoint, hello) = (Endpoint::Literal(addr.clone()), credential.hello(None));
        let (conn, welcome) = runtime.block_on(Conn::dial(&endpoint, &hello, CONNECT_TIMEOUT))?;
        Ok(Connection::new(runtime, (Link::Direct(conn), welcome), credential, None, CONNECT_TIMEOUT))
    }

    /// Asks each master for its own view.
    pub(crate) fn survey(&self, until: Until) -> anyhow::Result<Survey> {
        Survey::run(&self.leader(None)?.route, until)
    }

    fn leader(&self, path: Option<&Path>) -> anyhow::Result<Leader> {
        // The table lacks the mounts of other namespaces, which `--master` makes usable.
        let is_usable = |path: &Path| self.master.is_some() && (path.is_symlink() || mounts::is_fuse(path));
        let mount = match path.map(mounts::containing) {
            Some(Err(_)) if path.is_some_and(is_usable) => None,
            other => other.transpose()?,
        };
        let key = mount.as_ref().map(|mount| mount.at.clone());
        if let Some(leader) = self.leaders.lock().get(&key) {
            return Ok(leader.clone());
        }
        let masters = match (&self.master, &mount) {
            (Some(text), _) => parse_masters(text)?,
            (None, Some(mount)) => parse_masters(&mount.master())?,
            (None, None) => local::masters(self)?,
        };
        let leader = Leader::new(self.route(masters, mount.as_ref().zip(path))?);
        Ok(self.leaders.lock().entry(key).or_insert(leader).clone())
    }

    fn route(&self, masters: MasterList, mount: Option<(&mounts::Mount, &Path)>) -> anyhow::Result<Route> {
        let mut route = match &self.credential {
            Some(path) => Route::direct(masters, Credential::named(path)?),
            None => choice::route(masters, mount, self.needs)?,
        };
        route.credential.acts_as_root = self.needs == Needs::Root;
        Ok(route)
    }

    /// Returns the credential that was named, or else this user's default one.
    fn own_credential(&self) -> anyhow::Result<Credential> {
        self.credential.as_deref().map_or_else(choice::default, Credential::named)
    }
}

/// Connects to a chunk server, which must be of `cluster` if that is known.
pub(crate) fn chunk_server(
    addr: &str,
    cluster: Option<ClusterId>,
    keyring: &Keyring,
) -> anyhow::Result<Connection> {
    let (runtime, parsed) = (Runtime::new()?, Endpoint::parse(addr, port::CHUNK_SERVER)?);
    let credential = Credential { keyring: keyring.clone(), ..Credential::default() };
    let hello = credential.hello(cluster).with_target(dfs_proto::conn::Target::ChunkServer);
    let (conn, welcome) =
        runtime.block_on(Conn::dial(&parsed, &hello, CONNECT_TIMEOUT)).map_err(|error| {
            let text = format!("cannot connect to chunk server {addr}: {error}");
            if is_refusal(&error) { anyhow!(Refused(text)) } else { anyhow!(text) }
        })?;
    Ok(Connection::new(runtime, (Link::Direct(conn), welcome), credential, None, REPLY_TIMEOUT))
}

/// Calls `query` for all peers at once, each on a thread of its own.
pub(crate) fn in_parallel<P: Sync, T: Send>(peers: &[P], query: impl Fn(&P) -> T + Sync) -> Vec<T> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = peers.iter().map(|peer| scope.spawn(|| query(peer))).collect();
        threads.into_iter().map(|thread| thread.join().expect("a query does not panic")).collect()
    })
}

/// Parses one address, or a comma-separated list as in a mount's source.
fn parse_masters(text: &str) -> anyhow::Result<MasterList> {
    Ok(MasterList::parse(mounts::without_subdirectory(text))?)
}
