//! A cluster with two clients and a directory, and the requests that the tests of directory leases and grants share.

use dfs_master::core::{ConnId, CoreConfig, ReqId};
use dfs_proto::conn::Role;
use dfs_proto::ids::{Handle, Ino, SessionId};
use dfs_proto::meta::{
    ApplyChanges, Change, CreateStaged, CreateUnnamed, Creds, DirGranted, FileKind, GrantDir, LeaseDir,
    Lookup, Mkdir, Opened, QueuedChange, RecallDirs,
};
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use crate::cluster::{Client, Cluster, RW, now_at};

pub(crate) const LEASE_MS: u64 = 8_000;

pub(crate) struct Site {
    pub(crate) cluster: Cluster,
    pub(crate) holder: Client,
    pub(crate) other: Client,
    pub(crate) tool: ConnId,
    /// `/d`, which `holder` has created.
    pub(crate) dir: Ino,
}

pub(crate) fn mkdir(parent: Ino, name: &str) -> Mkdir {
    Mkdir { parent, name: name.into(), mode: 0o777, umasked: 0, creds: Creds::default() }
}

pub(crate) fn lookup(parent: Ino, name: &str) -> Lookup {
    Lookup { parent, name: name.into(), creds: Creds::default() }
}

pub(crate) fn list(dir: Ino) -> LeaseDir {
    LeaseDir { dir, name: None, creds: Creds::default(), cookie: 0, max: 32, with_locations: true }
}

/// Returns the request for a staged inode without a chunk.
pub(crate) fn unnamed(parent: Ino) -> CreateUnnamed {
    CreateUnnamed { parent, mode: 0o600.into(), handle: Handle(1), access: RW, creds: Creds::default() }
}

pub(crate) fn create(ino: Ino, parent: Ino, name: &str, kind: FileKind) -> Change {
    Change::Create { ino, parent, name: name.into(), kind, mode: 0o755, target: None }
}

pub(crate) fn chmod(ino: Ino, mode: u16) -> Change {
    Change::Setattr { ino, mode: Some(mode), uid: None, gid: None, atime: None, mtime: None }
}

pub(crate) fn batch(changes: impl IntoIterator<Item = Change>) -> ApplyChanges {
    let queued = |change| QueuedChange { change, at: now_at(0).wall, creds: Creds::default() };
    ApplyChanges { changes: changes.into_iter().map(queued).collect(), released: Vec::new() }
}

impl Site {
    pub(crate) fn with(change: impl FnOnce(&mut CoreConfig)) -> Site {
        let mut cluster = Cluster::with(3, 2, |config| {
            config.metadata_lease_ms = LEASE_MS;
            change(config);
        });
        let (holder, other, tool) = (cluster.client(), cluster.client(), cluster.connect(Role::Tool));
        let dir = cluster.call(holder.conn, &mkdir(Ino::ROOT, "d")).unwrap().attr.ino;
        Site { cluster, holder, other, tool, dir }
    }

    pub(crate) fn new() -> Site {
        Site::with(|_| {})
    }

    /// Returns a site whose directory is granted to `holder`.
    pub(crate) fn granted() -> Site {
        let mut site = Site::new();
        site.grant(site.dir).unwrap();
        site
    }

    pub(crate) fn mkdir(&mut self, parent: Ino, name: &str) -> Ino {
        self.cluster.call(self.holder.conn, &mkdir(parent, name)).unwrap().attr.ino
    }

    pub(crate) fn grant(&mut self, dir: Ino) -> Option<DirGranted> {
        self.cluster.call(self.holder.conn, &GrantDir { dir }).unwrap()
    }

    /// Stages an inode without a chunk.
    pub(crate) fn stage(&mut self) -> Ino {
        self.cluster.call(self.holder.conn, &unnamed(self.dir)).unwrap().attr.ino
    }

    /// Stages a file with its first chunk.
    pub(crate) fn stage_file(&mut self) -> Opened {
        let (parent, mode, creds) = (self.dir, 0o600.into(), Creds::default());
        self.cluster
            .call(
                self.holder.conn,
                &CreateStaged {
                    parent,
                    name: None,
                    mode,
                    handle: Handle(1),
                    creds,
                    queued: None,
                    count: None,
                },
            )
            .unwrap()
    }

    /// Sends a batch of the holder, and returns the refusal.
    pub(crate) fn apply(&mut self, changes: impl IntoIterator<Item = Change>) -> Option<(u32, Status)> {
        self.cluster.call(self.holder.conn, &batch(changes)).unwrap().refused
    }

    pub(crate) fn grants(&self) -> Vec<(Ino, SessionId)> {
        self.cluster.core.state().dir_grants.iter().collect()
    }

    /// Returns the sorted names in a directory, without a request.
    pub(crate) fn names(&self, dir: Ino) -> Vec<String> {
        let entries = self.cluster.core.state().ns.readdir(dir, 0, 100, false).unwrap().entries;
        let mut names: Vec<_> =
            entries.iter().map(|entry| String::from_utf8_lossy(&entry.name).into_owned()).collect();
        names.sort();
        names
    }

    /// Returns the holder's recalls since the last call.
    pub(crate) fn recalls(&mut self) -> Vec<RecallDirs> {
        let notified = std::mem::take(&mut self.cluster.notified).into_iter();
        let recalls = notified.filter(|(conn, op, _)| *conn == self.holder.conn && *op == Op::RecallDirs);
        recalls.map(|(_, _, body)| rmp_serde::from_slice(&body).unwrap()).collect()
    }

    /// Returns the status of a request's reply, or `None` while the request waits.
    pub(crate) fn status(&mut self, conn: ConnId, req: ReqId) -> Option<Status> {
        self.cluster.take_reply(conn, req).map(|reply| reply.status)
    }
}
