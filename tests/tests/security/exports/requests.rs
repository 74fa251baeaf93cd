//! One request for each field in which a client can name an inode.

use dfs_proto::admin::{ExplainChunk, FileInfo, Goal, Heat, SetGoal, SetStorage, Setting, ShowGoal};
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkId, Handle, Ino, SizeEpoch};
use dfs_proto::locks::{LockKind, Range};
use dfs_proto::meta::{
    CancelLock, ChargeUpload, Commit, Create, CreateStaged, CreateUnnamed, Creds, DropHoles, FileKind,
    FileVersion, Getattr, Getxattr, GrantDir, JoinUpload, LeaseDir, Link, LinkUnnamed, ListKeys, Listxattr,
    Lookup, MapRead, MapWrite, Mkdir, Mknod, Open, OpenChunks, PathOf, Precondition, Publish, Readdir,
    ReaddirXattr, Readlink, Removexattr, Rename, RenameMode, RenameWhiteout, Rmdir, SetLock, SetTime,
    Setattr, Setxattr, SetxattrMode, ShareChunk, StagedData, Symlink, TellSize, TestLock, Unlink, UnlinkIf,
};
use dfs_proto::protect::{ListQuotas, ListSnapshots, ListTrash, Reserve, ShowUsage, StatfsAt, Subject};
use dfs_proto::units::ChunkIndex;
use dfs_tests::cluster::{Cluster, sh};

use crate::protocol::{Message, Peer, READ, READ_WRITE, ROOT, ino, message, unique};

const FIRST: ChunkIndex = ChunkIndex(0);

/// A directory with a file, a symbolic link and a subdirectory.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tree {
    pub(super) dir: Ino,
    pub(super) file: Ino,
    symlink: Ino,
    pub(super) chunk: ChunkId,
}

impl Tree {
    pub(super) fn create(cluster: &Cluster, path: &str) -> Tree {
        let script = format!(
            "mkdir -p {path}/sub; cd {path}; echo data > file; echo data > spare; sync file spare
             ln -s file symlink; setfattr -n user.a -v 1 file"
        );
        sh(&cluster.mount(), &script);
        let [dir, file, symlink] =
            ["", "file", "symlink"].map(|name| ino(cluster, &format!("{path}/{name}")));
        let admin = Peer::master(cluster, Role::Tool, &cluster.admin_credential());
        let chunk = admin.call(&FileInfo { ino: file, from: FIRST }).unwrap().chunks[0].chunk;
        Tree { dir, file, symlink, chunk }
    }

    /// Returns the requests that change nothing.
    pub(super) fn reads(self) -> Vec<Message> {
        let Tree { dir, file: ino, symlink, .. } = self;
        let (range, kind) = (Range::ALL, LockKind::Read);
        let lease = |name| LeaseDir { dir, name, creds: ROOT, cookie: 0, max: 10, with_locations: true };
        vec![
            message(&Lookup { parent: dir, name: "file".into(), creds: ROOT }),
            message(&Getattr { ino }),
            message(&Getattr { ino: dir }),
            message(&Readlink { ino: symlink }),
            message(&readdir(dir)),
            message(&readdir_xattr(dir)),
            message(&list_keys(dir)),
            message(&lease(None)),
            message(&lease(Some("file".into()))),
            message(&PathOf { ino, root: dir }),
            message(&Getxattr { ino, name: "user.a".into() }),
            message(&Listxattr { ino }),
            message(&StatfsAt { ino: dir }),
            message(&Open { ino, handle: Handle(unique()), access: READ, truncate: false, creds: ROOT }),
            message(&MapRead { ino, first: FIRST, count: 1, follow: None }),
            message(&OpenChunks { ino, first: FIRST }),
            message(&TellSize { ino, number: 0, size: 0, is_flushed: false }),
            message(&TestLock { ino, owner: 1, range, kind }),
            message(&lock(ino, kind)),
            message(&CancelLock { ino, owner: 1, range, kind, wait: 1 }),
        ]
    }

    /// Returns the requests that change a file or its directory.
    pub(super) fn writes(self) -> Vec<Message> {
        let Tree { dir: parent, file: ino, .. } = self;
        let (name, value, handle) = (|text: &str| text.into(), "2".into(), || Handle(unique()));
        let (access, umasked, mode, creds) = (READ_WRITE, 0, 0o644, || ROOT);
        vec![
            message(&Open { ino, handle: handle(), access, truncate: false, creds: creds() }),
            message(&lock(ino, LockKind::Write)),
            message(&Reserve { ino, bytes: 1, uncommitted: 0, pooled: None }),
            message(&map_write(ino)),
            message(&grow(ino)),
            message(&DropHoles { ino, chunks: Vec::new() }),
            message(&Setattr { mode: Some(0o666), ..setattr(ino) }),
            message(&Setxattr { ino, name: name("user.b"), value, mode: SetxattrMode::Any, creds: creds() }),
            message(&Removexattr { ino, name: name("user.b"), creds: creds() }),
            message(&create(parent, "created")),
            message(&CreateUnnamed { parent, mode: mode.into(), handle: handle(), access, creds: creds() }),
            message(&stage(parent, "staged")),
            message(&charge_upload(parent, ROOT)),
            message(&join_upload(parent, ROOT)),
            message(&Mkdir { parent, name: name("made"), mode, umasked, creds: creds() }),
            message(&Mknod {
                parent,
                name: name("fifo"),
                kind: FileKind::Fifo,
                mode,
                umasked,
                rdev: 0,
                creds: ROOT,
            }),
            message(&Symlink { parent, name: name("new-symlink"), target: name("file"), creds: creds() }),
            message(&Unlink { parent, name: name("spare"), creds: creds() }),
            message(&Rmdir { parent, name: name("sub"), creds: creds() }),
            message(&Open { ino, handle: handle(), access: READ, truncate: true, creds: creds() }),
            message(&GrantDir { dir: parent }),
        ]
    }

    /// Returns the requests that take from this tree and add to `to`.
    pub(super) fn transfers(self, to: Tree) -> Vec<Message> {
        let link = |name: &str| Link { ino: self.file, parent: to.dir, name: name.into(), creds: ROOT };
        vec![
            message(&link("link")),
            message(&LinkUnnamed(link("link-of-unnamed"))),
            message(&rename((self.dir, "spare"), (to.dir, "moved"))),
            message(&RenameWhiteout(rename((self.dir, "symlink"), (to.dir, "moved-with-whiteout")))),
            message(&share(self.file, to.file)),
            message(&publish(self.file, to.dir, "published")),
            message(&unlink_if(self.file, to.dir)),
        ]
    }

    /// Returns the reports on a path that the `dfs` command asks for.
    pub(super) fn reports(self) -> Vec<Message> {
        vec![
            message(&FileInfo { ino: self.file, from: FIRST }),
            message(&ShowGoal { ino: self.file }),
            message(&Heat { ino: Some(self.file), most: 10 }),
            message(&ExplainChunk::At(self.file, FIRST)),
            message(&ShowUsage::exact(self.dir, Some(0))),
            message(&ListSnapshots { dir: self.dir, recursive: true, from: 0 }),
        ]
    }

    /// Returns the reports that need no permission on the directory: its totals, and the caller's own trash.
    pub(super) fn public_reports(self) -> Vec<Message> {
        vec![
            message(&ShowUsage::exact(self.dir, None)),
            message(&ListQuotas::Of(Subject::Directory(self.dir))),
            message(&ListTrash { dir: self.dir, rest: Vec::new(), from: 0 }),
        ]
    }

    pub(super) fn storage_change(self) -> SetStorage {
        SetStorage { ino: self.file, goal: None, changes: vec![Setting::Cold(None)], below: None }
    }

    pub(super) fn goal_changes(self) -> [SetGoal; 2] {
        let goal = Goal { goal: Some(1), max: Some(1) };
        [SetGoal { ino: self.file, goal, below: None }, SetGoal { ino: self.dir, goal, below: Some(0) }]
    }
}

pub(super) fn readdir(dir: Ino) -> Readdir {
    Readdir { dir, cookie: 0, max: 100, plus: true }
}

pub(super) fn readdir_xattr(dir: Ino) -> ReaddirXattr {
    ReaddirXattr { dir, cookie: 0, name: "user.a".into() }
}

pub(super) fn list_keys(dir: Ino) -> ListKeys {
    ListKeys {
        dir,
        from: "".into(),
        prefix: "".into(),
        delimiter: "".into(),
        max: 100,
        xattr: Some("user.a".into()),
    }
}

fn unlink_if(ino: Ino, parent: Ino) -> UnlinkIf {
    let version = FileVersion { size: 0, mtime: Default::default(), data: 1 };
    UnlinkIf { parent, name: "symlink".into(), link: None, ino, version, creds: ROOT, remover: None }
}

pub(super) fn stage(parent: Ino, name: &str) -> CreateStaged {
    CreateStaged {
        queued: None,
        count: None,
        parent,
        name: Some(name.into()),
        mode: 0o644.into(),
        handle: Handle(unique()),
        creds: ROOT,
    }
}

pub(super) fn charge_upload(dir: Ino, keeper: Creds) -> ChargeUpload {
    ChargeUpload { dir, parent: dir, name: None, more: 0, creds: ROOT, keeper }
}

pub(super) fn join_upload(dir: Ino, keeper: Creds) -> JoinUpload {
    let CreateStaged { parent, name, mode, handle, creds, .. } = stage(dir, "joined");
    JoinUpload { dir, parent, name, mode, handle, creds, keeper }
}

pub(super) fn publish(ino: Ino, parent: Ino, name: &str) -> Publish {
    let written = StagedData { size: 0, size_epoch: SizeEpoch(0), size_at_least: None, synced: Vec::new() };
    let (name, condition) = (name.into(), Precondition::Any);
    Publish {
        ino,
        parent,
        name,
        condition,
        data_version: None,
        written,
        mtime: None,
        xattr: None,
        creds: ROOT,
    }
}

pub(super) fn lock(ino: Ino, kind: LockKind) -> SetLock {
    SetLock { ino, owner: 1, pid: 1, range: Range::ALL, kind: Some(kind), wait: None }
}

pub(super) fn map_write(ino: Ino) -> MapWrite {
    MapWrite { ino, index: FIRST, failed: None, only: None, acked: None, since: None }
}

pub(super) fn grow(ino: Ino) -> Commit {
    Commit { size_at_least: Some(100), mtime: Some(SetTime::Now), ..Commit::nothing(ino, SizeEpoch(0)) }
}

pub(super) fn setattr(ino: Ino) -> Setattr {
    Setattr {
        ino,
        handle: None,
        mode: None,
        uid: None,
        gid: None,
        size: None,
        atime: None,
        mtime: None,
        creds: ROOT,
    }
}

pub(super) fn create(parent: Ino, name: &str) -> Create {
    Create {
        parent,
        name: name.into(),
        mode: 0o644,
        umasked: 0,
        handle: Handle(unique()),
        access: READ_WRITE,
        exclusive: false,
        truncate: false,
        creds: ROOT,
    }
}

pub(super) fn rename((parent, name): (Ino, &str), (new_parent, new_name): (Ino, &str)) -> Rename {
    Rename {
        parent,
        name: name.into(),
        new_parent,
        new_name: new_name.into(),
        mode: RenameMode::Replace,
        creds: ROOT,
    }
}

pub(super) fn share(from: Ino, ino: Ino) -> ShareChunk {
    ShareChunk {
        ino,
        index: ChunkIndex(1),
        size_epoch: SizeEpoch(0),
        size_at_least: 0,
        from,
        from_index: FIRST,
    }
}
