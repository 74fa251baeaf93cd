//! Finding and asking the master: one connection, one question, one answer.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use dfs_proto::conn::{Conn, Endpoint, Hello, PeerAddr, PeerSaid, Role, port};
use dfs_proto::ids::{BootId, ClusterId, Ino};
use dfs_proto::request::Request;

use crate::output::shown;
use crate::{discover, mounts};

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

/// A connection that stands.
#[derive(Debug)]
pub(crate) struct Line {
    runtime: tokio::runtime::Runtime,
    conn: Conn,
}

impl Line {
    /// Returns the address that accepted the connection.
    pub(crate) fn addr(&self) -> &PeerAddr {
        &self.conn.peer().addr
    }

    /// Returns the name that the peer gave in the handshake.
    pub(crate) fn name(&self) -> &str {
        match &self.conn.peer().said {
            PeerSaid::Hello(hello) => &hello.name,
            PeerSaid::Welcome(welcome) => &welcome.name,
        }
    }

    /// Returns the incarnation of the peer process.
    pub(crate) fn boot(&self) -> Option<BootId> {
        self.conn.peer().boot()
    }

    pub(crate) fn ask<R: Request>(&self, request: &R) -> anyhow::Result<R::Reply> {
        let reply = self.runtime.block_on(self.conn.call(request, PATIENCE_OF_LINE));
        Ok(reply.context("request failed")?.body)
    }

    /// The same where the answer has a payload, which nothing has checked.
    pub(crate) fn ask_for_bytes<R: Request>(&self, request: &R) -> anyhow::Result<(R::Reply, bytes::Bytes)> {
        let reply =
            self.runtime.block_on(self.conn.call(request, PATIENCE_OF_LINE)).context("request failed")?;
        Ok((reply.body, reply.payload))
    }
}

impl Target {
    /// Asks the master that `--master` or `DFS_MASTER` names, or else the one whose mount holds `path`.
    pub(crate) fn ask<R: Request>(&self, request: &R, path: Option<&Path>) -> anyhow::Result<R::Reply> {
        let addr = self.addr(path)?;
        runtime()?.block_on(async {
            let conn = dial(&addr).await?;
            let reply = conn.call(request, PATIENCE).await.context("request to the master failed")?;
            Ok(reply.body)
        })
    }

    /// A connection to the same master for many questions.
    pub(crate) fn line(&self, path: Option<&Path>) -> anyhow::Result<Line> {
        let addr = self.addr(path)?;
        let runtime = runtime()?;
        let conn = runtime.block_on(dial(&addr))?;
        Ok(Line { runtime, conn })
    }

    /// The inode of a path on a mount.
    pub(crate) fn inode_of(&self, path: &Path) -> anyhow::Result<Ino> {
        // Before the path is looked at: on a mount that waits for its master that would take as long.
        self.reach(path)?;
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
                self.master.is_some() || mount.master() == mounts::containing(path)?.master(),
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

    /// Whether the master that [`Target::ask`] would ask can be reached.
    fn reach(&self, path: &Path) -> anyhow::Result<()> {
        let addr = self.addr(Some(path))?;
        runtime()?.block_on(dial(&addr)).map(drop)
    }

    /// Returns the addresses that [`Target::ask`] would try.
    pub(crate) fn addr(&self, path: Option<&Path>) -> anyhow::Result<Vec<Endpoint>> {
        let addr = match (&self.master, path) {
            (Some(addr), _) => addr.clone(),
            (None, Some(path)) => mounts::containing(path)?.master(),
            (None, None) => local_master()?,
        };
        parse_masters(&addr)
    }
}

/// A connection to a chunk server, which has to be of `cluster` if that is known, and the cluster that it is of.
pub(crate) fn chunk_server(addr: &str, cluster: Option<ClusterId>) -> anyhow::Result<(Line, ClusterId)> {
    let runtime = runtime()?;
    let parsed = Endpoint::parse(addr, port::CHUNK_SERVER)?;
    let hello = Hello::new(Role::Tool, "dfs", cluster);
    let dialled = runtime.block_on(Conn::dial(&parsed, &hello, PATIENCE));
    let (conn, welcome) =
        dialled.map_err(|error| anyhow!("cannot connect to chunk server {addr}: {error}"))?;
    Ok((Line { runtime, conn }, welcome.cluster))
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Returns `USER@HOST`, which the master's event log records as the caller.
fn caller() -> String {
    let user = ["SUDO_USER", "USER"]
        .into_iter()
        .filter_map(|name| std::env::var(name).ok())
        .find(|user| !user.is_empty());
    let user = user.unwrap_or_else(|| match rustix::process::getuid().as_raw() {
        0 => "root".to_owned(),
        uid => format!("uid {uid}"),
    });
    format!("{user}@{}", rustix::system::uname().nodename().to_string_lossy())
}

async fn dial(masters: &[Endpoint]) -> anyhow::Result<Conn> {
    let hello = Hello::new(Role::Tool, caller(), None);
    let mut errors = Vec::new();
    for master in masters {
        match Conn::dial(master, &hello, PATIENCE).await {
            Ok((conn, _)) => return Ok(conn),
            Err(error) => errors.push(error.to_string()),
        }
    }
    bail!("cannot connect to the master: {}; check that dfs-master is running", errors.join("; "))
}

/// Parses one address, or a comma-separated list as in a mount's source.
fn parse_masters(text: &str) -> anyhow::Result<Vec<Endpoint>> {
    let text = mounts::without_subdirectory(text);
    // The path of a Unix socket may contain commas.
    if let Ok(master) = Endpoint::parse(text, port::MASTER) {
        return Ok(vec![master]);
    }
    text.split(',').map(|master| Ok(Endpoint::parse(master, port::MASTER)?)).collect()
}

/// Returns the master of the only cluster that this machine uses.
fn local_master() -> anyhow::Result<String> {
    // A command must not switch clusters between two requests because a mount came or went.
    static CHOSEN: OnceLock<String> = OnceLock::new();
    if let Some(master) = CHOSEN.get() {
        return Ok(master.clone());
    }
    let found = Vec::from_iter(discover::masters()?);
    let (first, others) = found.split_first().context(
        "no cluster found: this machine has no dfs mount and no running master; use --master HOST[:PORT] or set DFS_MASTER",
    )?;
    // Two mounts may name one master differently. A restored copy shares the cluster ID, so compare processes.
    let process = |addr: &str| runtime().ok()?.block_on(dial(&parse_masters(addr).ok()?)).ok()?.peer().boot();
    ensure!(
        others.iter().all(|other| process(other).is_some_and(|boot| process(first) == Some(boot))),
        "found several masters ({}); select one with --master or DFS_MASTER",
        found.join(", ")
    );
    Ok(CHOSEN.get_or_init(|| first.clone()).clone())
}
