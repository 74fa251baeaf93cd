//! Publishes that are in flight together, or whose file lacks data that its client wrote.

use dfs_master::core::state::command::{GATEWAY_VERSION, VERSION};
use dfs_proto::ids::{ChunkId, Handle, Ino, SizeEpoch};
use dfs_proto::meta::{
    CloseSession, CreateStaged, Creds, Lookup, Precondition, Publish, SetTime, Setattr, StagedData, UnlinkIf,
};
use dfs_proto::status::Status;

use super::harness::{Group, Link};

pub(super) fn stage(handle: u64) -> CreateStaged {
    let (name, handle) = (Some("f".into()), Handle(handle));
    CreateStaged {
        parent: Ino::ROOT,
        name,
        mode: 0o644.into(),
        handle,
        creds: Creds::default(),
        queued: None,
    }
}

fn staged(group: &mut Group, link: Link) -> Publish {
    Publish {
        ino: group.call(link, &stage(1)).unwrap().attr.ino,
        parent: Ino::ROOT,
        name: "f".into(),
        condition: Precondition::Absent,
        data_version: None,
        written: StagedData { size: 0, size_epoch: SizeEpoch(0), size_at_least: None, synced: Vec::new() },
        mtime: None,
        xattr: None,
        creds: Creds::default(),
    }
}

fn named(group: &mut Group, link: Link) -> Result<Ino, Status> {
    group
        .call(link, &Lookup { parent: Ino::ROOT, name: "f".into(), creds: Creds::default() })
        .map(|attr| attr.ino)
}

/// Both pass the leader's check, because the first record is not committed yet.
#[test]
fn condition_is_decided_in_log_order() {
    let mut group = Group::of(3);
    let ((one, _), (two, _)) = (group.session(), group.session());
    let (first, second) = (staged(&mut group, one), staged(&mut group, two));
    group.isolated.insert(one.0);
    let request = group.send(one, &first);
    group.isolated.clear();
    assert!(!group.has_reply(request));
    assert_eq!(group.call(two, &second), Err(Status::Exists));
    assert_eq!(named(&mut group, two), Ok(first.ino));
}

#[test]
fn incomplete_or_foreign_file_gets_no_name() {
    let mut group = Group::of(3);
    let ((link, _), (other, _)) = (group.session(), group.session());
    let publish = staged(&mut group, link);
    let empty = || publish.written.clone();
    for written in [StagedData { size: 1, ..empty() }, StagedData { synced: vec![ChunkId(77)], ..empty() }] {
        assert_eq!(group.call(link, &Publish { written, ..publish.clone() }), Err(Status::Io));
    }
    assert_eq!(group.call(other, &publish), Err(Status::BadHandle));
    assert_eq!(named(&mut group, link), Err(Status::NotFound));
    assert_eq!(group.call(link, &publish).unwrap().attr.nlink, 1);
}

#[test]
fn data_versions_are_used_only_once_every_member_is_upgraded() {
    // Returns whether setting the mtime keeps the data version, and the result of a conditional unlink.
    let attempt = |group: &mut Group| {
        let (link, _) = group.session();
        let publish = Publish { condition: Precondition::Any, ..staged(group, link) };
        let old = group.call(link, &publish).unwrap().attr;
        let (ino, mtime, creds) = (old.ino, Some(SetTime::At(Default::default())), Creds::default());
        let set = Setattr {
            ino,
            handle: None,
            mode: None,
            uid: None,
            gid: None,
            size: None,
            atime: None,
            mtime,
            creds,
        };
        let new = group.call(link, &set).unwrap();
        let unlink = UnlinkIf {
            parent: Ino::ROOT,
            name: "f".into(),
            link: None,
            ino,
            version: new.version(),
            creds: set.creds,
        };
        let unlinked = group.call(link, &unlink).map(drop);
        group.call(link, &CloseSession { settled: true }).unwrap();
        (new.data_version() == old.data_version(), unlinked)
    };
    let mut group = Group::single_with(|config| config.record_version = GATEWAY_VERSION - 1);
    (0..2).for_each(|_| assert_eq!(group.join(GATEWAY_VERSION - 1), None));
    group.run(3_000);
    for id in [1, 2, 3] {
        assert_eq!(attempt(&mut group), (false, Err(Status::NotSupported)), "before master {id}");
        group.restart(id, |config| config.record_version = VERSION);
        group.run(5_000);
    }
    assert_eq!(attempt(&mut group), (true, Ok(())));
}
