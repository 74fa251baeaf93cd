//! The completion of an upload whose parts were written under an earlier leader.

use dfs_proto::ids::{ChunkId, Handle, Ino};
use dfs_proto::meta::{
    ChargeUpload, CloseSession, Create, Creds, GrantKind, JoinUpload, Mkdir, Opened, ShareChunk,
};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::cluster::{Client, Cluster, RO, RW};

const SIZE: u64 = 50_000;

struct Upload {
    cluster: Cluster,
    client: Client,
    dir: Ino,
    part: Ino,
    chunk: ChunkId,
}

impl Upload {
    /// Writes one part, and restarts the master while the part's chunk is open.
    fn after_restart() -> Upload {
        let mut cluster = Cluster::new(3, 2);
        let (client, root) = (cluster.client(), Creds::default);
        let mkdir = Mkdir { parent: Ino::ROOT, name: "u".into(), mode: 0o700, umasked: 0, creds: root() };
        let dir = cluster.call(client.conn, &mkdir).unwrap().attr.ino;
        let charge =
            ChargeUpload { dir, parent: Ino::ROOT, name: None, more: 0, creds: root(), keeper: root() };
        cluster.call(client.conn, &charge).unwrap();
        let create = Create {
            parent: dir,
            name: "1".into(),
            mode: 0o600,
            umasked: 0,
            handle: Handle(1),
            access: RW,
            exclusive: true,
            truncate: false,
            creds: root(),
        };
        let Opened { attr, first, .. } = cluster.call(client.conn, &create).unwrap().opened;
        let location = first.expect("servers are up");
        cluster.write(&location, 1, 11);
        cluster.commit_synced(client, &attr, &location, SIZE);
        cluster.call(client.conn, &CloseSession { settled: true }).unwrap();
        cluster.restart(0);
        let client = cluster.client();
        Upload { cluster, client, dir, part: attr.ino, chunk: location.chunk() }
    }

    fn create_draft(&mut self) -> Opened {
        let join = JoinUpload {
            dir: self.dir,
            parent: Ino::ROOT,
            name: None,
            mode: 0o644.into(),
            handle: Handle(2),
            creds: Creds::default(),
            keeper: Creds::default(),
        };
        self.cluster.call(self.client.conn, &join).unwrap()
    }

    fn open_part(&mut self) -> Result<GrantKind, Status> {
        self.cluster.open(self.client, self.part, 3, RO).map(|opened| opened.grant.kind)
    }

    /// Repeats the open as a client does, for at most 30 s.
    fn wait_for_part(&mut self) -> GrantKind {
        for _ in 0..300 {
            match self.open_part() {
                Err(Status::Recalling) => self.cluster.run(100),
                opened => return opened.unwrap(),
            }
        }
        panic!("the open still waits");
    }
}

#[test]
fn part_is_opened_with_a_grant_and_shared_once_its_servers_return() {
    let mut upload = Upload::after_restart();
    let draft = upload.create_draft().attr;
    assert_eq!(upload.open_part(), Err(Status::Recalling));
    upload.cluster.rejoin_all();
    assert_eq!(upload.wait_for_part(), GrantKind::Read);
    let share = ShareChunk {
        ino: draft.ino,
        index: ChunkIndex(0),
        size_epoch: draft.size_epoch,
        size_at_least: SIZE,
        from: upload.part,
        from_index: ChunkIndex(0),
    };
    upload.cluster.call(upload.client.conn, &share).unwrap();
    assert_eq!(upload.cluster.core.state().ns.chunk_at(draft.ino, ChunkIndex(0)), Ok(Some(upload.chunk)));
}

#[test]
fn part_is_opened_without_a_grant_if_its_servers_stay_away() {
    let mut upload = Upload::after_restart();
    upload.cluster.members(upload.chunk).iter().for_each(|server| upload.cluster.kill(server));
    upload.cluster.rejoin_all();
    upload.create_draft();
    assert_eq!(upload.wait_for_part(), GrantKind::None);
}

#[test]
fn part_does_not_wait_without_a_draft() {
    assert_eq!(Upload::after_restart().open_part(), Ok(GrantKind::None));
}

#[test]
fn only_root_can_charge_an_upload() {
    let mut cluster = Cluster::new(1, 1);
    let (conn, dir) = (cluster.client().conn, Ino::ROOT);
    let charge = |uid| {
        let (creds, keeper) = (Creds::default(), Creds { uid, ..Creds::default() });
        cluster.call(conn, &ChargeUpload { dir, parent: dir, name: None, more: 0, creds, keeper }).map(drop)
    };
    assert_eq!([5, 0].map(charge), [Err(Status::NotPermitted), Ok(())]);
}
