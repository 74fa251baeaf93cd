//! The restrictions on a deposed leader, and the waits of its successor.

use dfs_proto::admin::EvictSession;
use dfs_proto::conn::Role;
use dfs_proto::group::HandOver;
use dfs_proto::ids::{Handle, Ino, NodeId, SessionId, Term};
use dfs_proto::locks::{LockKind, Range};
use dfs_proto::meta::{
    Create, Creds, GrantBack, GrantKind, KeepAlive, MapRead, Open, OpenClaim, ResumeSession, SetLock,
    TestLock,
};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use super::harness::{Group, Link};
use crate::cluster::{RO, RW, resume_of};

fn create(name: &str, handle: u64) -> Create {
    Create {
        parent: Ino::ROOT,
        name: name.as_bytes().to_vec().into(),
        mode: 0o644,
        umasked: 0,
        handle: Handle(handle),
        access: RW,
        exclusive: false,
        truncate: false,
        creds: Creds::default(),
    }
}

fn resume(group: &mut Group, session: SessionId) -> Result<Link, Status> {
    let link = group.connect(group.leader(), Role::Client);
    group.call(link, &resume_of(session)).map(|_| link)
}

fn open(group: &mut Group, link: Link, ino: Ino) -> Result<(), Status> {
    let open =
        Open { ino, handle: Handle(100 + ino.0), access: RO, truncate: false, creds: Creds::default() };
    group.call(link, &open).map(|_| ())
}

#[test]
fn isolated_leader_stops_serving_and_answers_nothing_undecided() {
    let mut group = Group::of(3);
    let (link, _) = group.session();
    group.isolated.insert(link.0);
    let undecided = group.send(link, &create("f", 1));
    group.run(600);
    assert!(group.serving().is_empty());
    let read = group.send(link, &KeepAlive { servers_epoch: Default::default() });
    group.run(2_000);
    assert_ne!(group.leader(), link.0);
    assert!(group.is_closed(link) && !group.has_reply(undecided) && !group.has_reply(read));
}

#[test]
fn leader_refuses_a_client_that_has_seen_a_later_term() {
    let mut group = Group::of(3);
    let (_, session) = group.session();
    let link = group.connect(group.leader(), Role::Client);
    let term = group.call(link, &resume_of(session)).unwrap().term;
    for (seen_term, expected) in [(term, None), (Term(term.0 + 1), Some(Status::NotLeader))] {
        let link = group.connect(group.leader(), Role::Client);
        assert_eq!(group.call(link, &ResumeSession { seen_term, ..resume_of(session) }).err(), expected);
    }
}

#[test]
fn writer_can_truncate_beside_a_reader_that_resumed_late() {
    let mut group = Group::of(3);
    let ((link, writer), (_, reader)) = (group.session(), group.session());
    let ino = group.call(link, &create("f", 1)).unwrap().opened.attr.ino;
    group.fail_over();
    let mut resume_with = |session, write, grant| {
        let opens = vec![OpenClaim { ino, handle: Handle(1), write, grant, ..OpenClaim::default() }];
        let link = group.connect(group.leader(), Role::Client);
        let resume = ResumeSession { promises: false, opens, ..resume_of(session) };
        (link, group.call(link, &resume).unwrap().grants)
    };
    let (reader, _) = resume_with(reader, false, GrantKind::Read);
    let (writer, grants) = resume_with(writer, true, GrantKind::Write);
    let [(_, grant)] = grants[..] else { panic!("{grants:?}") };
    assert_eq!(grant.kind, GrantKind::Write);

    let read = MapRead { ino, first: ChunkIndex(0), count: 1, follow: None };
    assert_eq!(group.call(reader, &read).err(), Some(Status::Recalling));
    // The writer answers that recall only after its truncation.
    let truncate = Open { ino, handle: Handle(2), access: RW, truncate: true, creds: Creds::default() };
    assert_eq!(group.call(writer, &truncate).err(), None);
    assert_eq!(group.call(reader, &read).err(), Some(Status::Recalling));
    group.call(writer, &GrantBack { grants: vec![(ino, grant.id)], unsettled: Vec::new() }).unwrap();
    assert_eq!(group.call(reader, &read).err(), None);
}

#[test]
fn reader_that_resumed_late_locks_only_after_a_recall_of_the_write_grant() {
    let (range, kind) = (Range::ALL, LockKind::Write);
    let mut group = Group::of(3);
    let ((link, writer), (_, reader)) = (group.session(), group.session());
    let ino = group.call(link, &create("f", 1)).unwrap().opened.attr.ino;
    group.fail_over();
    let mut resume_with = |session, write, grant| {
        let opens = vec![OpenClaim { ino, handle: Handle(1), write, grant, ..OpenClaim::default() }];
        let link = group.connect(group.leader(), Role::Client);
        let resume = ResumeSession { opens, ..resume_of(session) };
        (link, group.call(link, &resume).unwrap())
    };
    let (reader, _) = resume_with(reader, false, GrantKind::Read);
    let (writer, resumed) = resume_with(writer, true, GrantKind::Write);

    let test = TestLock { ino, owner: 1, range, kind };
    assert_eq!(group.call(reader, &test).err(), Some(Status::Recalling));
    let lock = SetLock { ino, owner: 1, pid: 1, range, kind: Some(kind), wait: None };
    for _ in 0..2 {
        assert_eq!(group.call(reader, &lock).err(), Some(Status::Recalling));
        group.run(100);
    }
    let back = GrantBack { grants: vec![(ino, resumed.grants[0].1.id)], unsettled: Vec::new() };
    group.call(writer, &back).unwrap();
    // The first attempt logs the reader's claim.
    assert_eq!(group.call(reader, &lock).err(), Some(Status::Recalling));
    group.run(100);
    assert_eq!(group.call(reader, &lock).err(), None);
}

#[test]
fn hand_over_needs_no_election_timeout() {
    let mut group = Group::of(3);
    assert_eq!(group.order(&HandOver { to: Some(NodeId(3)) }).refused, None);
    assert_eq!(group.leader(), 3);
}

#[test]
fn dead_client_blocks_only_the_files_that_it_claimed() {
    let mut group = Group::of(3);
    let ((dead, _), (link, alive)) = (group.session(), group.session());
    let written = group.call(dead, &create("written", 1)).unwrap().opened.attr.ino;
    let other = group.call(link, &create("other", 1)).unwrap().opened.attr.ino;
    group.fail_over();
    let link = resume(&mut group, alive).unwrap();
    assert!(open(&mut group, link, other).is_err(), "the dead client's cache lease may still hold");
    group.run(1_700);
    assert_eq!(open(&mut group, link, other), Ok(()));
    group.call(link, &create("new", 2)).unwrap();
    for _ in 0..28 {
        assert!(open(&mut group, link, written).is_err());
        group.run(1_000);
    }
    group.run(2_000);
    assert_eq!(open(&mut group, link, written), Ok(()));
}

#[test]
fn running_program_excludes_writers_while_its_client_reconnects() {
    let mut group = Group::of(3);
    let ((link, writer), (running, runner)) = (group.session(), group.session());
    let ino = group.call(link, &Create { access: RO, ..create("program", 1) }).unwrap().opened.attr.ino;
    let handle = Handle(1).for_execute();
    group.call(running, &Open { ino, handle, access: RO, truncate: false, creds: Creds::default() }).unwrap();
    group.fail_over();
    let link = resume(&mut group, writer).unwrap();
    let write = Open { ino, handle: Handle(2), access: RW, truncate: false, creds: Creds::default() };
    assert_eq!(group.call(link, &write).err(), Some(Status::Recalling));

    let opens = vec![OpenClaim { ino, handle, write: false, grant: GrantKind::None, ..OpenClaim::default() }];
    let running = group.connect(group.leader(), Role::Client);
    group.call(running, &ResumeSession { opens, ..resume_of(runner) }).unwrap();
    assert_eq!(group.call(link, &write).err(), Some(Status::Busy));
}

#[test]
fn eviction_survives_a_failover() {
    let mut group = Group::of(3);
    let ((_, evicted), (_, other)) = (group.session(), group.session());
    group.order(&EvictSession { session: evicted });
    group.fail_over();
    assert!(resume(&mut group, other).is_ok());
    assert!(resume(&mut group, evicted).is_err());
}

#[test]
fn successor_outwaits_longer_leases_of_its_predecessor() {
    let mut group = Group::of(3);
    let (_, session) = group.session();
    for id in [2, 3] {
        group.restart(id, |config| config.session_lease_ms = 2_000);
    }
    group.run(1_000);
    let leader = group.fail_over();
    group.run(29_000);
    assert!(group.core(leader).state().sessions.get(session).is_some());
    group.run(3_000);
    let state = group.core(leader).state();
    assert!(state.sessions.get(session).is_none());
    assert_eq!(state.group.leases.session_ms, 2_000);
}
