//! Publishes that are in flight together, or whose file lacks data that its client wrote.

use dfs_proto::ids::{ChunkId, Handle, Ino, SizeEpoch};
use dfs_proto::meta::{
    CreateStaged, Creds, Lookup, Precondition, Publish, SetTime, Setattr, StagedData, UnlinkIf,
};
use dfs_proto::status::Status;

use super::harness::{Group, Link};

fn stage(handle: u64) -> CreateStaged {
    let (name, handle) = (Some("f".into()), Handle(handle));
    CreateStaged {
        parent: Ino::ROOT,
        name,
        mode: 0o644.into(),
        handle,
        creds: Creds::default(),
        queued: None,
        count: None,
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
fn setting_the_mtime_keeps_the_data_version() {
    let mut group = Group::of(3);
    let (link, _) = group.session();
    let publish = Publish { condition: Precondition::Any, ..staged(&mut group, link) };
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
        remover: None,
    };
    assert_eq!(new.data_version(), old.data_version());
    group.call(link, &unlink).unwrap();
}
