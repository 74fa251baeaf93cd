//! Requests about quotas, the trash and snapshots cannot reach outside an export, also not through ids.

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{Getattr, Lookup, MapRead, Open};
use dfs_proto::protect::{
    CopyTree, CountSnapshots, CreateSnapshot, DeleteSnapshot, DiffCursor, DiffSnapshots, Limit, ListQuotas,
    ListSnapshots, ListTrash, Pairing, PurgeTrash, RestoreTrash, Schedule, SetQuota, SetSchedule, SetTrash,
    ShowUsage, SnapshotReport, Subject, TrashEntry, Undelete,
};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;
use dfs_tests::cluster::{Cluster, sh};

use super::requests::{Tree, readdir};
use super::{SMALL, assert_all, export, snapshot, tool};
use crate::protocol::{Message, Peer, READ, ROOT, ino, message, unique};

const LIMIT: Limit = Limit { bytes: Some(1 << 30), inodes: None };

/// A directory with one snapshot and one entry in the trash.
struct Protected {
    dir: Ino,
    snapshot: SnapshotReport,
    deleted: TrashEntry,
}

impl Protected {
    fn create(cluster: &Cluster, admin: &Peer, path: &str) -> Protected {
        let dir = Tree::create(cluster, path).dir;
        sh(&cluster.path(path), "rm spare");
        let snapshot = admin.call(&create_snapshot(dir, "first")).unwrap().snapshot;
        Protected { dir, snapshot, deleted: trash(admin, dir).remove(0) }
    }

    fn settings(&self) -> Vec<Message> {
        let dir = self.dir;
        vec![
            message(&SetQuota { subject: Subject::Directory(dir), limit: LIMIT }),
            message(&SetTrash { dir, keep_s: Some(3600) }),
            message(&SetSchedule { dir, schedule: Schedule::default() }),
            message(&create_snapshot(dir, "second")),
        ]
    }

    fn clone_into(&self, parent: Ino) -> Message {
        let (from, name) = (self.snapshot.ino, Some("clone".into()));
        message(&CopyTree { token: unique(), from, parent, name, exclusive: false })
    }

    /// Returns a diff of the snapshot with itself, as if it were one of `dir`.
    fn diff_in(&self, dir: Ino) -> Message {
        let (id, cursor) = (self.snapshot.id, DiffCursor::default());
        message(&DiffSnapshots { dir, old: id, new: id, pairing: Pairing::Inode, cursor })
    }

    fn restore_into(&self, parent: Ino) -> RestoreTrash {
        let TrashEntry { id, ino, .. } = self.deleted;
        RestoreTrash { entries: vec![Undelete { id, ino, parent, name: "restored".into() }] }
    }

    /// Returns the requests that name only ids. They succeed without effect if the caller cannot see the object.
    fn removals(&self) -> [Message; 2] {
        [
            message(&DeleteSnapshot { id: self.snapshot.id }),
            message(&PurgeTrash { ids: vec![self.deleted.id] }),
        ]
    }

    /// Returns the numbers of snapshots and of trash entries.
    fn counts(&self, admin: &Peer) -> (usize, usize) {
        let snapshots = admin.call(&ListSnapshots { dir: self.dir, recursive: false, from: 0 }).unwrap();
        (snapshots.snapshots.len(), trash(admin, self.dir).len())
    }
}

fn create_snapshot(root: Ino, name: &str) -> CreateSnapshot {
    CreateSnapshot { root, name: Some(name.into()), token: unique() }
}

fn trash(peer: &Peer, dir: Ino) -> Vec<TrashEntry> {
    peer.call(&ListTrash { dir, rest: Vec::new(), from: 0 }).unwrap().entries
}

fn is_restored(peer: &Peer, request: &RestoreTrash) -> bool {
    peer.call(request).is_ok_and(|reply| reply.results == [Status::Ok])
}

/// Returns the requests that read the directory `path` in a snapshot, and its file.
fn snapshot_reads(cluster: &Cluster, path: &str) -> Vec<Message> {
    let (dir, ino) = (ino(cluster, path), ino(cluster, &format!("{path}/file")));
    vec![
        message(&readdir(dir)),
        message(&Lookup { parent: dir, name: "file".into(), creds: ROOT }),
        message(&Getattr { ino }),
        message(&Open { ino, handle: Handle(unique()), access: READ, truncate: false, creds: ROOT }),
        message(&MapRead { ino, first: ChunkIndex(0), count: 1, follow: None }),
    ]
}

#[test]
fn quotas_trash_and_snapshots_stay_inside_an_export() {
    let cluster = Cluster::secure(&SMALL);
    let admin = tool(&cluster, &cluster.admin_credential(), None);
    let [inside, outside] = ["a/one", "outside"].map(|path| Protected::create(&cluster, &admin, path));
    admin.call(&create_snapshot(Ino::ROOT, "all")).unwrap();
    let credential = export(&cluster, "limited", "/a", &[]);
    let (client, root) = (Peer::client(&cluster, &credential), tool(&cluster, &credential, Some(ROOT)));
    let before = (snapshot(&cluster, "a"), snapshot(&cluster, "outside"));

    for path in ["outside/.snapshots/first", ".snapshots/all/outside", ".snapshots/all/a/one"] {
        assert_all(&client, &snapshot_reads(&cluster, path), Status::Stale);
    }
    assert_all(&client, &[message(&readdir(ino(&cluster, "outside/.snapshots")))], Status::Stale);
    assert_all(&client, &[message(&Getattr { ino: outside.deleted.ino })], Status::Stale);
    let others = vec![
        outside.clone_into(inside.dir),
        inside.clone_into(outside.dir),
        outside.diff_in(outside.dir),
        outside.diff_in(inside.dir),
        message(&ShowUsage::exact(outside.snapshot.ino, None)),
        message(&CountSnapshots { inos: Vec::new(), removed: vec![outside.snapshot.id] }),
        message(&CreateSnapshot { root: outside.dir, name: None, token: unique() }),
    ];
    assert_all(&root, &[outside.settings(), others].concat(), Status::NotFound);
    assert_all(&root, &[inside.diff_in(inside.dir)], Status::Ok);
    let count = CountSnapshots { inos: vec![inside.dir, outside.dir, Ino::ROOT], removed: Vec::new() };
    assert_eq!(root.call(&count).unwrap().held, [Some(0), None, None]);
    assert!(!is_restored(&root, &outside.restore_into(inside.dir)));
    assert!(!is_restored(&root, &inside.restore_into(outside.dir)));
    for request in outside.removals() {
        assert!([Status::Ok, Status::NotFound].contains(&root.status(&request)), "{}", request.text);
    }
    // These quotas would limit other exports, or are the limit of this one.
    for subject in [Subject::User(7), Subject::Group(7), Subject::Directory(ino(&cluster, "a"))] {
        assert!(root.call(&SetQuota { subject, limit: LIMIT }).is_err(), "{subject:?}");
    }

    let reader = tool(&cluster, &export(&cluster, "reader", "/a", &["--ro"]), Some(ROOT));
    let changes = vec![inside.clone_into(inside.dir), message(&inside.restore_into(inside.dir))];
    assert_all(&reader, &[inside.settings(), changes, inside.removals().into()].concat(), Status::ReadOnly);
    assert_eq!((inside.counts(&admin), outside.counts(&admin)), ((1, 1), (1, 1)));
    assert_eq!(admin.call(&ListQuotas::All { after: None }).unwrap().quotas, []);
    assert_eq!((snapshot(&cluster, "a"), snapshot(&cluster, "outside")), before);

    // The same requests are valid inside.
    assert_all(&client, &snapshot_reads(&cluster, "a/one/.snapshots/first"), Status::Ok);
    assert_all(&root, &[inside.settings(), vec![inside.clone_into(inside.dir)]].concat(), Status::Ok);
    assert!(is_restored(&root, &inside.restore_into(inside.dir)));
    assert_eq!(inside.removals().map(|request| root.status(&request)), [Status::NotPermitted, Status::Ok]);
    assert_all(&admin, &inside.removals(), Status::Ok);
    assert_eq!(inside.counts(&admin), (1, 0));
}
