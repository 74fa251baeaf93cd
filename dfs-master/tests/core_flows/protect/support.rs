//! A cluster with one client and one tool, and the requests that the flows of this group share.

use dfs_master::core::{ConnId, ReqId};
use dfs_proto::admin::{ClusterStatus, Events};
use dfs_proto::conn::Role;
use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{Attr, ChunkPlace, Creds, GrantBack, Name, Release, Unlink};
use dfs_proto::protect::{ProtectionReport, TRASH_KEEP_DEFAULT_S};
use dfs_proto::request::Request;
use dfs_proto::status::Status;

use crate::cluster::{Client, Cluster, TICK_MS};

pub(super) const FILE_BYTES: u64 = 65_536;

pub(super) struct Site {
    pub(super) cluster: Cluster,
    pub(super) client: Client,
    pub(super) tool: ConnId,
}

pub(super) fn name(text: &str) -> Name {
    text.as_bytes().into()
}

impl Site {
    /// Starts a cluster with the default retention.
    pub(super) fn new() -> Site {
        let mut cluster = Cluster::with(3, 3, |config| config.trash_keep_s = TRASH_KEEP_DEFAULT_S);
        let (client, tool) = (cluster.client(), cluster.connect(Role::Tool));
        Site { cluster, client, tool }
    }

    /// Restarts the master, and resumes the client's session without open files.
    pub(super) fn restart(&mut self) {
        self.cluster.restart(0);
        self.cluster.rejoin_all();
        self.client = self.cluster.resume(self.client, Vec::new());
        self.tool = self.cluster.connect(Role::Tool);
    }

    /// Lets time pass until the tool's request is answered.
    pub(super) fn reply<R: Request>(&mut self, req: ReqId) -> Result<R::Reply, Status> {
        let mut reply = None;
        self.cluster.until(dfs_proto::protect::SNAPSHOT_DEADLINE_MS + TICK_MS, |cluster| {
            reply = cluster.take_reply(self.tool, req);
            reply.is_some()
        });
        let reply = reply.unwrap();
        match reply.status {
            Status::Ok => Ok(rmp_serde::from_slice(&reply.body).unwrap()),
            status => Err(status),
        }
    }

    pub(super) fn order<R: Request>(&mut self, request: &R) -> Result<R::Reply, Status> {
        let req = self.cluster.send(self.tool, request, 0, 0);
        self.reply::<R>(req)
    }

    /// Writes a file in the root, closes it and returns its grant.
    pub(super) fn file(&mut self, name: &str) -> (Attr, ChunkPlace) {
        let (cluster, client) = (&mut self.cluster, self.client);
        let opened = cluster.create(client, name, 1).unwrap().opened;
        let (attr, location) = (opened.attr, opened.first.unwrap());
        cluster.write(&location, 1, 11);
        cluster.commit_synced(client, &attr, &location, FILE_BYTES);
        let release = Release { handles: vec![(attr.ino, Handle(1))], unsettled: Vec::new() };
        cluster.call(client.conn, &release).unwrap();
        let grants = vec![(attr.ino, opened.grant.id)];
        cluster.call(client.conn, &GrantBack { grants, unsettled: Vec::new() }).unwrap();
        (attr, location)
    }

    pub(super) fn unlink(&mut self, text: &str) {
        let unlink = Unlink { parent: Ino::ROOT, name: name(text), creds: Creds::default() };
        self.cluster.call(self.client.conn, &unlink).unwrap();
    }

    pub(super) fn has_chunk(&self, location: &ChunkPlace) -> bool {
        self.cluster.core.state().chunks.contains(location.chunk())
    }

    pub(super) fn report(&mut self) -> ProtectionReport {
        self.order(&ClusterStatus {}).unwrap().protection
    }

    /// Counts the logged events of a kind.
    pub(super) fn events(&mut self, kind: &str) -> usize {
        self.cluster.run(1_000);
        self.order(&Events { most: 1_000 }).unwrap().events.iter().filter(|event| event.kind == kind).count()
    }
}
