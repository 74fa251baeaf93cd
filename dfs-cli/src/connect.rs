//! Selects a command's cluster, and sends requests to its leader or to a chunk server.

mod leader;
mod line;
mod local;
mod runtime;
mod survey;

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use dfs_proto::conn::{Conn, Endpoint, Hello, MasterList, Role, port};
use dfs_proto::ids::{ClusterId, Ino};
use dfs_proto::request::Request;

use self::leader::Leader;
pub(crate) use self::leader::NoLeader;
pub(crate) use self::line::{Line, OutcomeUnknown};
use self::runtime::Runtime;
pub(crate) use self::survey::{Survey, Until, endpoint_of};
use crate::mounts;
use crate::output::shown;

/// How long a command waits for the master: long enough for one that replays its log on a busy machine,
/// short enough that nobody thinks the command hangs.
const PATIENCE: Duration = Duration::from_secs(5);
/// The same where the master asks a chunk server first, which reads its disks.
const PATIENCE_OF_LINE: Duration = Duration::from_secs(15);

/// What the global options say.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) master: Option<String>,
    pub(crate) json: bool,
}

impl Target {
    /// Asks the leader of the masters that `--master` or `DFS_MASTER` names, or else of the mount that holds `path`.
    pub(crate) fn ask<R: Request>(&self, request: &R, path: Option<&Path>) -> anyhow::Result<R::Reply> {
        self.connect(path, PATIENCE)?.ask(request)
    }

    /// Connects to the same leader for many requests.
    pub(crate) fn line(&self, path: Option<&Path>) -> anyhow::Result<Line> {
        self.connect(path, PATIENCE_OF_LINE)
    }

    fn connect(&self, path: Option<&Path>, timeout: Duration) -> anyhow::Result<Line> {
        let (leader, runtime) = (Leader::of(self.addr(path)?), Runtime::new()?);
        let connected = runtime.block_on(leader.connect())?;
        Ok(Line::new(runtime, connected, Some(leader), timeout))
    }

    /// The inode of a path on a mount.
    pub(crate) fn inode_of(&self, path: &Path) -> anyhow::Result<Ino> {
        // Before the path is looked at: on a mount that waits for its master that would take as long.
        self.line(Some(path))?;
        let mounts = mounts::of_dfs()?;
        let mount_of = |device| mounts.iter().find(|mount| mount.device == device);
        let mut stat = std::fs::symlink_metadata(path).with_context(|| shown(path))?;
        if mount_of(stat.dev()).is_none() {
            // A local symbolic link may lead into a mount.
            stat = std::fs::metadata(path).with_context(|| shown(path))?;
        }
        // An inode number from another filesystem would select an unrelated file.
        match mount_of(stat.dev()) {
            Some(mount) => ensure!(
                self.master.is_some() || mount.has_masters_of(&mounts::containing(path)?),
                "{} leads to another mount; use its path under {}",
                shown(path),
                shown(&mount.at)
            ),
            // The table lacks mounts of other namespaces, and the `subtype` option changes the type.
            None => ensure!(
                self.master.is_some() && rustix::fs::statfs(path)?.f_type == libc::FUSE_SUPER_MAGIC,
                "{} is not on a dfs mount",
                shown(path)
            ),
        }
        Ok(Ino(stat.ino()))
    }

    /// Returns the addresses that [`Target::ask`] would try.
    pub(crate) fn addr(&self, path: Option<&Path>) -> anyhow::Result<MasterList> {
        match (&self.master, path) {
            (Some(text), _) => parse_masters(text),
            (None, Some(path)) => parse_masters(&mounts::containing(path)?.master()),
            (None, None) => local::masters(),
        }
    }
}

/// A connection to a chunk server, which has to be of `cluster` if that is known, and the cluster that it is of.
pub(crate) fn chunk_server(addr: &str, cluster: Option<ClusterId>) -> anyhow::Result<(Line, ClusterId)> {
    let runtime = Runtime::new()?;
    let parsed = Endpoint::parse(addr, port::CHUNK_SERVER)?;
    let hello = Hello::new(Role::Tool, "dfs", cluster);
    let dialled = runtime.block_on(Conn::dial(&parsed, &hello, PATIENCE));
    let (conn, welcome) =
        dialled.map_err(|error| anyhow!("cannot connect to chunk server {addr}: {error}"))?;
    let cluster = welcome.cluster;
    Ok((Line::new(runtime, (conn, welcome), None, PATIENCE_OF_LINE), cluster))
}

/// Parses one address, or a comma-separated list as in a mount's source.
fn parse_masters(text: &str) -> anyhow::Result<MasterList> {
    Ok(MasterList::parse(mounts::without_subdirectory(text))?)
}
