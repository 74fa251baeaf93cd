//! Directory grants across a failover and the loss of the group.

use dfs_master::core::offline;
use dfs_proto::conn::Role;
use dfs_proto::group::FindLeader;
use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::{Change, GrantDir, OpenSession};

use super::harness::{Group, Link};
use crate::cluster::resume_of;
use crate::dir_site::{batch, chmod, lookup, mkdir};

/// Opens a session that answers callbacks, and creates a directory in it.
fn client_with_dir(group: &mut Group, name: &str) -> (Link, SessionId, Ino) {
    let link = group.connect(group.leader(), Role::Client);
    group.call(link, &FindLeader {}).unwrap();
    let open = OpenSession { promises: true, ..OpenSession::default() };
    let session = group.call(link, &open).unwrap().session;
    (link, session, group.call(link, &mkdir(Ino::ROOT, name)).unwrap().attr.ino)
}

#[test]
fn grant_survives_a_failover() {
    let mut group = Group::of(3);
    let (link, session, dir) = client_with_dir(&mut group, "d");
    group.call(link, &GrantDir { dir }).unwrap().unwrap();
    let leader = group.fail_over();
    let holder = group.connect(leader, Role::Client);
    group.call(holder, &resume_of(session)).unwrap();
    let (other, _) = group.session();
    let req = group.send(other, &lookup(Ino::ROOT, "d"));
    group.run(500);
    assert!(!group.has_reply(req));
    assert_eq!(
        group.call(holder, &batch([chmod(dir, 0o700), Change::Return { dir }])).unwrap().refused,
        None
    );
    assert!(group.has_reply(req));
    assert_eq!(group.call(other, &lookup(Ino::ROOT, "d")).unwrap().mode, 0o700);
}

#[test]
fn detached_member_keeps_grants_with_their_sessions() {
    let mut group = Group::of(3);
    let (link, session, dir) = client_with_dir(&mut group, "d");
    group.call(link, &GrantDir { dir }).unwrap().unwrap();
    let state = offline::detach(group.recovered(2), 0).unwrap().unwrap().1.into_state();
    assert_eq!(state.dir_grants.holder(dir), Some(session));
    state.check().unwrap();
}
