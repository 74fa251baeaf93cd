//! User mapping. A client may claim any user, so the tests claim every way of being root.

use dfs_proto::chunk::{Range, ReadRequest};
use dfs_proto::conn::{Role, Target};
use dfs_proto::ids::{Handle, Ino, SizeEpoch};
use dfs_proto::meta::{
    Access, Commit, CommitSet, Create, CreateStaged, Creds, DropHoles, FileKind, Getxattr, GrantKind, Lookup,
    MapRead, Mknod, Open, OpenClaim, PathOf, Publish, ResumeSession, Setattr, Setxattr, SetxattrMode, Unlink,
};
use dfs_proto::request::Op;
use dfs_proto::security::NOBODY;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;
use dfs_tests::cluster::{Cluster, sh};

use super::requests::{
    Tree, charge_upload, create, grow, join_upload, list_keys, map_write, publish, readdir, readdir_xattr,
    setattr, share, stage,
};
use super::{SMALL, assert_all, snapshot, tool};
use crate::protocol::{Message, Peer, READ, READ_WRITE, ROOT, hello, ino, message, resume, unique};

fn ways_to_be_root() -> [Creds; 5] {
    let user = |gid, group| Creds { uid: 1000, gid, groups: Some(vec![group]) };
    [ROOT, Creds { gid: 1000, ..ROOT }, user(0, 1000), user(1000, 0), user(1000, Creds::KERNEL_CHECKED)]
}

/// Returns requests that only root and its group may make.
fn privileged(private: Tree, creds: &Creds) -> Vec<Message> {
    let (Tree { dir: parent, file: ino, .. }, creds) = (private, || creds.clone());
    let set = CommitSet { mode: Some(0o666), uid: None, gid: None, atime: None, mtime: None, creds: creds() };
    vec![
        message(&Lookup { parent, name: "file".into(), creds: creds() }),
        message(&Open { ino, handle: Handle(unique()), access: READ, truncate: false, creds: creds() }),
        message(&Create { creds: creds(), ..create(parent, "new") }),
        message(&CreateStaged { creds: creds(), ..stage(parent, "file") }),
        message(&Unlink { parent, name: "spare".into(), creds: creds() }),
        message(&Setattr { size: Some(0), creds: creds(), ..setattr(ino) }),
        message(&Setattr { size: Some(0), handle: Some(Handle(unique())), creds: creds(), ..setattr(ino) }),
        message(&Setattr { mode: Some(0o666), creds: creds(), ..setattr(ino) }),
        message(&Setattr { uid: Some(NOBODY), creds: creds(), ..setattr(ino) }),
        message(&Commit { set: Some(set), ..Commit::nothing(ino, SizeEpoch(0)) }),
    ]
}

/// Returns requests that would turn the caller's own directory or file into a way to root on another machine.
fn escalations(parent: Ino, ino: Ino, creds: &Creds) -> Vec<Message> {
    let creds = || creds.clone();
    let xattr = |name: &str| {
        let value = [[1, 0, 0, 2], [0xff; 4], [0; 4], [0; 4], [0; 4]].concat().into();
        message(&Setxattr { ino, name: name.into(), value, mode: SetxattrMode::Any, creds: creds() })
    };
    let (name, kind) = ("disk".into(), FileKind::BlockDev);
    vec![
        message(&Setattr { uid: Some(0), creds: creds(), ..setattr(ino) }),
        message(&Setattr { gid: Some(0), creds: creds(), ..setattr(ino) }),
        message(&Mknod { parent, name, kind, mode: 0o666, umasked: 0, rdev: 0, creds: creds() }),
        xattr("security.capability"),
        xattr("trusted.a"),
        // These would lift the caller's quotas.
        message(&charge_upload(parent, creds())),
        message(&join_upload(parent, creds())),
    ]
}

/// Returns the reads that carry no user, and that an honest client sends only after a permission check.
fn anonymous_reads(tree: Tree) -> [Message; 6] {
    [
        message(&readdir_xattr(tree.dir)),
        message(&list_keys(tree.dir)),
        message(&PathOf { ino: tree.file, root: tree.dir }),
        message(&MapRead { ino: tree.file, first: ChunkIndex(0), count: 1, follow: None }),
        message(&readdir(tree.dir)),
        message(&Getxattr { ino: tree.file, name: "user.a".into() }),
    ]
}

fn anonymous_writes(ino: Ino) -> [Message; 3] {
    [message(&grow(ino)), message(&map_write(ino)), message(&DropHoles { ino, chunks: Vec::new() })]
}

#[track_caller]
fn assert_denied(client: &Peer, requests: &[Message]) {
    let denials = [Status::Access, Status::NotPermitted, Status::BadHandle];
    let statuses = requests.iter().map(|request| (client.status(request), &request.text));
    let wrong: Vec<_> = statuses.filter(|(status, _)| !denials.contains(status)).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn squashed_client_has_none_of_roots_rights() {
    let cluster = Cluster::secure(&SMALL);
    let [private, public] = ["a/roots/private", "a/roots/public"].map(|path| Tree::create(&cluster, path));
    sh(&cluster.mount(), "chmod -R go=u,o= a/roots/private; chmod -R go=rX a/roots/public; chmod 777 a");
    sh(&cluster.path("a/roots/public"), "setfattr -n user.a -v secret spare; chmod 600 spare");
    let (root, before) = (ino(&cluster, "a"), snapshot(&cluster, "a/roots"));
    for (name, options, owner) in [
        ("by-default", &["--path", "/a"][..], (NOBODY, NOBODY)),
        ("whole", &["--squash", "root"], (NOBODY, NOBODY)),
        ("all", &["--path", "/a", "--squash", "1234:5678"], (1234, 5678)),
    ] {
        let credential = cluster.join(name, &[&["--role", "client"], options].concat());
        let client = Peer::client(&cluster, &credential);
        let own = client.call(&create(root, name)).unwrap().opened.attr;
        assert_eq!((own.uid, own.gid), owner);
        client.open(own.ino, READ_WRITE).unwrap();
        assert_all(&client, &anonymous_writes(own.ino), Status::Ok);
        assert_all(&client, &anonymous_reads(public), Status::Ok);

        let listed = client.call(&readdir_xattr(public.dir)).unwrap().entries;
        assert_eq!(Vec::from_iter(listed.into_iter().filter_map(|(_, value)| value)), ["1".into()]);
        let staged = client.call(&stage(root, "staged")).unwrap().attr.ino;

        for creds in ways_to_be_root() {
            let replace = Publish { creds: creds.clone(), ..publish(staged, public.dir, "file") };
            assert_denied(&client, &[message(&replace)]);
            assert_denied(&client, &privileged(private, &creds));
            assert_denied(&client, &escalations(root, own.ino, &creds));
            let tool = tool(&cluster, &credential, Some(creds));
            assert_denied(&tool, &private.reports());
            let refused = tool.call(&public.goal_changes()[0]).map(|set| set.refused);
            assert!(!matches!(refused, Ok(None)), "{name} changed the goal of root's file");
            let refused = tool.call(&public.storage_change()).map(|set| set.refused);
            assert!(!matches!(refused, Ok(None)), "{name} changed the layout of root's file");
        }
        assert_denied(&tool(&cluster, &credential, None), &private.reports());
        assert_denied(&client, &anonymous_reads(private));
        assert_denied(&client, &[message(&share(private.file, own.ino))]);
        client.open(public.file, READ).unwrap();
        assert_denied(&client, &[anonymous_writes(private.file), anonymous_writes(public.file)].concat());
    }
    assert_eq!(snapshot(&cluster, "a/roots"), before);
}

#[test]
fn write_only_file_is_written_but_cannot_be_read() {
    let cluster = Cluster::secure(&SMALL);
    sh(&cluster.mount(), "mkdir -m 777 a; echo secret >a/drop; chmod 622 a/drop; sync a/drop");
    let (root, file) = (ino(&cluster, "a"), ino(&cluster, "a/drop"));
    let credential = cluster.join("guest", &["--role", "client", "--path", "/a"]);
    let server =
        Peer::dial(&cluster.addr_of("cs1"), &hello(Role::Client, &credential).with_target(Target::DataPath))
            .unwrap();
    let assert_unreadable = |client: &Peer, own: Ino| {
        let map = client.call(&MapRead { ino: file, first: ChunkIndex(0), count: 1, follow: None }).unwrap();
        for place in [&client.call(&map_write(file)).unwrap(), &map.places[0]] {
            let (capability, range) =
                (place.capability_for(place.members[0].server), Range { offset: 0, len: 6 });
            let read = ReadRequest { capability, range, at_rest: false, is_of_lane: false };
            for op in [Op::Read, Op::ReadHashes] {
                assert_eq!(server.send(read.to_message(op)).unwrap_err().status(), Status::BadCapability);
            }
            server.send(read.to_message(Op::DataMap)).unwrap();
        }
        assert_denied(client, &[message(&share(file, own))]);
    };
    let mut client = Peer::client(&cluster, &credential);
    let own = client.call(&create(root, "own")).unwrap().opened.attr.ino;
    client.open(file, Access { read: false, write: true }).unwrap();
    assert_unreadable(&client, own);

    // A claim does not turn the handle into a readable one.
    let (session, handle) = (client.session.take().unwrap(), Handle(unique()));
    let claim = OpenClaim { ino: file, handle, write: true, grant: GrantKind::None, ..OpenClaim::default() };
    let mut resumed = Peer::master(&cluster, Role::Client, &credential);
    resumed.call(&ResumeSession { opens: vec![claim], ..resume(session) }).unwrap();
    resumed.session = Some(session);
    assert_unreadable(&resumed, own);
    drop(resumed);

    let mount = cluster.mount_again_with(&format!("credential={}", credential.display()));
    let script = format!(
        r#"echo copied >source; echo more >>drop; python3 -c 'import os
fd = os.open("drop", os.O_WRONLY)
os.pwrite(fd, b"EC", 1)
assert os.copy_file_range(os.open("source", os.O_RDONLY), fd, 7, 0, 12) == 7
os.fsync(fd)
assert os.lseek(fd, 0, os.SEEK_HOLE) == 19
os.chmod("{}", 0o666)
print(open("drop").read(), end="")'"#,
        cluster.path("a/drop").display()
    );
    assert_eq!(sh(&mount.0, &script), "sECret\nmore\ncopied\n");
}
