//! A group with a member from before quotas, the trash, snapshots and staged files, or from before uploads.

use dfs_master::core::state::command::{GATEWAY_VERSION, VERSION};
use dfs_proto::conn::Role;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{ChargeUpload, CloseSession, Creds};
use dfs_proto::protect::{CreateSnapshot, Limit, Schedule, SetQuota, SetSchedule, SetTrash, Subject};
use dfs_proto::status::Status;

use super::harness::Group;
use super::publish::stage;

const OLD_VERSION: u8 = 6;

fn new_commands(group: &mut Group) -> [Result<(), Status>; 5] {
    let (tool, dir) = (group.connect(group.leader(), Role::Tool), Ino::ROOT);
    let limit = Limit { bytes: Some(1), inodes: None };
    let (client, _) = group.session();
    let staged = group.call(client, &stage(1)).map(drop);
    // A snapshot would wait for this client.
    group.call(client, &CloseSession { settled: true }).unwrap();
    [
        staged,
        group.call(tool, &SetQuota { subject: Subject::User(5), limit }).map(drop),
        group.call(tool, &SetTrash { dir, keep_s: Some(60) }).map(drop),
        group
            .call(tool, &SetSchedule { dir, schedule: Schedule { hourly: 1, daily: 0, weekly: 0 } })
            .map(drop),
        group.call(tool, &CreateSnapshot { root: dir, name: Some(b"s"[..].into()), token: 1 }).map(drop),
    ]
}

#[test]
fn protection_commands_are_refused_until_every_member_is_upgraded() {
    let mut group = Group::single_with(|config| config.record_version = OLD_VERSION);
    (0..2).for_each(|_| assert_eq!(group.join(OLD_VERSION), None));
    group.run(3_000);
    for id in [1, 2, 3] {
        assert_eq!(new_commands(&mut group), [Err(Status::NotSupported); 5], "before master {id}");
        group.restart(id, |config| config.record_version = VERSION);
        group.run(5_000);
    }
    assert_eq!(new_commands(&mut group), [Ok(()); 5]);
}

#[test]
fn older_master_cannot_join_once_newer_records_may_be_logged() {
    let mut group = Group::single();
    group.order(&SetTrash { dir: Ino::ROOT, keep_s: Some(60) });
    for version in [OLD_VERSION, VERSION - 1] {
        assert!(group.join(version).unwrap().contains("upgrade the new master"));
    }
}

#[test]
fn uploads_are_charged_only_by_root_and_once_every_member_is_upgraded() {
    let charge = |group: &mut Group, uid| {
        let ((client, _), keeper) = (group.session(), Creds { uid, ..Creds::default() });
        let (dir, creds) = (Ino::ROOT, Creds::default());
        let charged =
            group.call(client, &ChargeUpload { dir, parent: dir, name: None, more: 0, creds, keeper });
        group.call(client, &CloseSession { settled: true }).unwrap();
        charged.map(drop)
    };
    let mut group = Group::single_with(|config| config.record_version = GATEWAY_VERSION - 1);
    (0..2).for_each(|_| assert_eq!(group.join(GATEWAY_VERSION - 1), None));
    group.run(3_000);
    for id in [1, 2, 3] {
        assert_eq!(charge(&mut group, 0), Err(Status::NotSupported), "before master {id}");
        group.restart(id, |config| config.record_version = VERSION);
        group.run(5_000);
    }
    assert_eq!([5, 0].map(|uid| charge(&mut group, uid)), [Err(Status::NotPermitted), Ok(())]);
}
