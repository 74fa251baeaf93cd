//! Golden encodings of the messages of directory leases and grants, which must never change.

use std::fmt::{Debug, Write};

use dfs_proto::chunk::Member;
use dfs_proto::ids::{BootId, ChunkId, Handle, Ino, ServerNum, SizeEpoch};
use dfs_proto::meta::{
    ApplyChanges, Attr, Callback, CalledBack, Change, ChangesApplied, Child, ChunkPlace, Cover, Creds,
    DirEntry, DirGranted, DirView, FileKind, GrantDir, GrantTerms, LeaseDir, QueuedChange, RecallDirs,
    RenameMode, RenewDirs, Renewal,
};
use dfs_proto::meta::{
    AskSize, CreateStaged, Follow, GrantKind, IdFilter, MapRead, OpenClaim, QuotaClass, QuotaTerms,
    StagedFor, TellSize, XattrNames, XattrSummary,
};
use dfs_proto::protect::{Intent, QuotaHints, QuotaNotice, Remover};
use dfs_proto::request::Request;
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, Timespec};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::golden::capability;

const NOW: Timespec = Timespec { sec: 1_700_000_000, nsec: 5 };
const RENEWAL: Renewal = Renewal { ends: 3, wall: NOW };

/// Returns a message's line in the fixture, after checking that it decodes.
fn line<T: Serialize + DeserializeOwned + PartialEq + Debug>(label: &str, message: &T) -> String {
    let bytes = rmp_serde::to_vec_named(message).unwrap();
    assert_eq!(&rmp_serde::from_slice::<T>(&bytes).unwrap(), message);
    let mut line = format!("{label} ");
    bytes.iter().for_each(|byte| write!(line, "{byte:02x}").unwrap());
    line + "\n"
}

/// Returns a request's line, which starts with the name and the number of its operation.
fn request<R: Request + Serialize + DeserializeOwned + PartialEq + Debug>(message: &R) -> String {
    line(&format!("{:?}={}", R::OP, R::OP as u16), message)
}

fn creds() -> Creds {
    Creds { uid: 1, gid: 2, groups: Some(vec![3]) }
}

fn view() -> DirView {
    let attr = Attr {
        ino: Ino(7),
        kind: FileKind::File,
        mode: 0o644,
        nlink: 1,
        uid: 2,
        gid: 3,
        rdev: 0,
        stored_version: 0,
        size: 1000,
        blocks: 8,
        atime: NOW,
        mtime: NOW,
        ctime: NOW,
        btime: NOW,
        size_epoch: SizeEpoch(6),
        xattrs: false,
    };
    let first = ChunkPlace {
        lost: None,
        stripe: None,
        index: ChunkIndex(0),
        members: vec![Member { server: ServerNum(1), boot: BootId(2) }],
        capability: capability(),
        seals: Vec::new(),
        new: false,
        note: None,
        under_quota: false,
        lanes: Vec::new(),
        content: None,
    };
    let entry = DirEntry { name: "f".into(), ino: attr.ino, kind: attr.kind, cookie: 9, attr: Some(attr) };
    let child =
        |cover| Child { entry: DirEntry { attr: None, ..entry.clone() }, cover, first: None, summary: None };
    let children = [Cover::default(), Cover::ATTRIBUTES, Cover::EXCLUSIVE].map(child).into();
    DirView {
        attr: Attr { ino: Ino(5), kind: FileKind::Dir, ..attr },
        parent: Ino::ROOT,
        found: Some(Child { entry, cover: Cover::DATA, first: Some(first), summary: None }),
        children,
        end: true,
        renewal: Some(RENEWAL),
        summaries: Vec::new(),
        summary: None,
    }
}

fn changes() -> Vec<QueuedChange> {
    let (ino, parent, name) = (Ino(7), Ino(5), || "f".into());
    let remover = Some(Remover { process: 1, family: 2, writes: 3, intent: Intent::Routine });
    let changes = [
        Change::Create {
            ino,
            parent,
            name: name(),
            kind: FileKind::Symlink,
            mode: 0o777,
            target: Some("t".into()),
        },
        Change::Remove { parent, name: name(), is_dir: false, remover, has_listed: true, open: vec![ino] },
        Change::Rename {
            parent,
            name: name(),
            new_parent: Ino(6),
            new_name: "g".into(),
            mode: RenameMode::NoReplace,
        },
        Change::Setattr { ino, mode: Some(0o600), uid: Some(4), gid: None, atime: None, mtime: Some(NOW) },
        Change::Commit { ino, size_epoch: SizeEpoch(6), size_at_least: Some(1000), sets_mtime: true },
        Change::Expect { ino, chunk: ChunkId(77), size: 1000, digest: [1 << 60, 2] },
        Change::Return { dir: parent },
    ];
    changes.map(|change| QueuedChange { change, at: NOW, creds: creds() }).into()
}

#[test]
fn directory_messages_match_their_fixture() {
    let dir = Ino(5);
    let terms = GrantTerms {
        class: (1, 2),
        previous: Default::default(),
        depth_left: 3,
        is_removable: false,
        note: None,
        quotas: QuotaTerms {
            class: QuotaClass(0),
            has_space: true,
            users: IdFilter::default(),
            groups: IdFilter::default(),
        },
    };
    let (inos, names) = (vec![Ino(7)], vec![(dir, "f".into())]);
    let lines = [
        request(&LeaseDir {
            dir,
            name: Some("f".into()),
            creds: creds(),
            cookie: 9,
            max: 32,
            with_locations: true,
        }),
        line("DirView", &view()),
        request(&RenewDirs {}),
        line("Renewal", &RENEWAL),
        request(&Callback { number: 4, inos, names, ended: vec![dir], ..Callback::default() }),
        request(&CalledBack { numbers: vec![4], unused: vec![dir] }),
        request(&GrantDir { dir }),
        line("DirGranted", &Some(DirGranted { terms, view: view() })),
        line("NotGranted", &None::<DirGranted>),
        request(&ApplyChanges { changes: changes(), released: Vec::new() }),
        line(
            "ChangesApplied",
            &ChangesApplied { refused: Some((2, Status::Exists)), renewal: Some(RENEWAL) },
        ),
        request(&RecallDirs { dirs: vec![dir], all: true }),
    ];
    assert_eq!(include_str!("../fixtures/directories.hex"), lines.concat());
}

#[test]
fn messages_for_shared_directories_and_files_match_their_fixture() {
    let (dir, ino, handle, range) = (Ino(5), Ino(7), Handle(2), (10, 20));
    let (class, mut users) = (QuotaClass(1 << 60), IdFilter::default());
    users.insert(65);
    let quotas = QuotaTerms { class, has_space: true, users, groups: IdFilter::default() };
    let [access, default, flags] = ["a", "d", "f"].map(|value| Some(value.into()));
    let summary = XattrSummary { access, default, flags, has_capability: false, has_others: true };
    let children = vec![Child { summary: Some(0), ..view().children[1].clone() }];
    let (mode, queued) = (0o600.into(), Some(StagedFor::Other));
    let lines = [
        line(
            "GrantTerms",
            &GrantTerms {
                class: (1, 2),
                previous: Default::default(),
                depth_left: 3,
                is_removable: true,
                note: None,
                quotas,
            },
        ),
        line(
            "DirView",
            &DirView { summaries: vec![summary.clone()], summary: Some(0), found: None, children, ..view() },
        ),
        line("XattrNames", &XattrNames { names: Vec::new(), summary }),
        line("Change", &Change::SetAcl { ino, is_default: true, value: Some("d".into()) }),
        request(&CreateStaged { parent: dir, name: None, mode, handle, creds: creds(), queued, count: None }),
        line(
            "QuotaHints",
            &QuotaHints { pool: None, is_counted: true, owner_quotas: false, class: Some(class) },
        ),
        request(&QuotaNotice { staged: vec![ino], offers: vec![Ino(8)], ..QuotaNotice::default() }),
        request(&MapRead { ino, first: ChunkIndex(0), count: 1, follow: Some(Follow { handle, range }) }),
        request(&AskSize { ino, number: 6, flush: Some(range) }),
        request(&TellSize { ino, number: 6, size: 30, is_flushed: true }),
        line(
            "OpenClaim",
            &OpenClaim {
                ino,
                handle,
                write: false,
                follows: true,
                grant: GrantKind::None,
                ..OpenClaim::default()
            },
        ),
    ];
    assert_eq!(include_str!("../fixtures/sharing.hex"), lines.concat());
}
