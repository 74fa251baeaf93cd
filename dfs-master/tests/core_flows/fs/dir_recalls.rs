//! Requests that reach a granted directory wait until the grant is returned (N2).

use dfs_master::core::{ConnId, Input};
use dfs_proto::admin::FileInfo;
use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{Change, FileKind, Getattr, GrantKind, OpenClaim, RecallDirs};
use dfs_proto::protect::{CreateSnapshot, ShowUsage, SnapshotCreated};
use dfs_proto::request::Request;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::cluster::now_at;
use crate::dir_site::{Site, create, lookup};

/// Asserts that the request recalls the directory, and waits until the holder has created `sub` and returned its grants.
fn after_recall<R: Request>(site: &mut Site, sub: Ino, conn: ConnId, request: &R, all: bool) -> R::Reply {
    let (dir, req) = (site.dir, site.cluster.start(conn, request));
    site.cluster.run(500);
    assert_eq!(site.recalls(), [RecallDirs { dirs: vec![dir], all }]);
    assert_eq!(site.apply([create(sub, dir, "sub", FileKind::Dir)]), None);
    assert_eq!(site.apply([Change::Return { dir }]), None);
    assert_eq!(site.status(conn, req), None, "the new directory is still granted");
    assert_eq!(site.apply([Change::Return { dir: sub }]), None);
    site.cluster.run(200);
    let reply = site.cluster.take_reply(conn, req).unwrap();
    assert_eq!(reply.status, Status::Ok);
    rmp_serde::from_slice(&reply.body).unwrap()
}

fn staged() -> (Site, Ino) {
    let mut site = Site::granted();
    let sub = site.stage();
    (site, sub)
}

#[test]
fn lookup_of_another_session_waits() {
    let (mut site, sub) = staged();
    let Site { holder, other, dir, .. } = site;
    assert_eq!(site.cluster.call(holder.conn, &lookup(dir, "sub")), Err(Status::NotFound));
    assert_eq!(after_recall(&mut site, sub, other.conn, &lookup(dir, "sub"), false).ino, sub);
}

#[test]
fn request_for_a_staged_inode_by_number_waits() {
    let (mut site, ino) = staged();
    let conn = site.other.conn;
    assert_eq!(after_recall(&mut site, ino, conn, &Getattr { ino }, true).kind, FileKind::Dir);
    let (mut site, ino) = staged();
    let req = site.cluster.start(site.tool, &FileInfo { ino, from: ChunkIndex(0) });
    assert_eq!((site.status(site.tool, req), site.recalls().len()), (None, 1));
}

#[test]
fn request_for_a_staged_inode_waits_until_the_holder_has_resumed() {
    let (mut site, ino) = staged();
    site.cluster.restart(0);
    site.cluster.rejoin_all();
    let conn = site.cluster.client().conn;
    let req = site.cluster.start(conn, &Getattr { ino });
    site.cluster.run(300);
    assert_eq!(site.status(conn, req), None, "the new leader does not know who staged the inode");

    let open =
        OpenClaim { ino, handle: Handle(1), write: true, grant: GrantKind::Write, ..OpenClaim::default() };
    site.holder = site.cluster.resume(site.holder, vec![open]);
    // Changes wait for the leases of the previous leader.
    site.cluster.run(10_000);
    let dir = site.dir;
    let queue = [create(ino, dir, "sub", FileKind::Dir), Change::Return { dir }, Change::Return { dir: ino }];
    assert_eq!(site.apply(queue), None);
    assert_eq!(site.cluster.call(conn, &Getattr { ino }).unwrap().kind, FileKind::Dir);
}

#[test]
fn request_of_a_tool_waits_for_the_whole_tree() {
    let (mut site, sub) = staged();
    let (tool, usage) = (site.tool, ShowUsage::exact(Ino::ROOT, None));
    let report = after_recall(&mut site, sub, tool, &usage, true);
    assert_eq!(site.cluster.call(tool, &usage), Ok(report));
}

fn snapshot() -> CreateSnapshot {
    CreateSnapshot { root: Ino::ROOT, name: Some("s".into()), token: 1 }
}

#[test]
fn snapshot_waits_and_includes_the_queue() {
    let (mut site, sub) = staged();
    let tool = site.tool;
    let created = after_recall(&mut site, sub, tool, &snapshot(), true);
    assert!(created.unresponsive.is_empty());
    let copy = site.cluster.call(site.other.conn, &lookup(created.snapshot.ino, "d")).unwrap().ino;
    assert_eq!(site.names(copy), ["sub"]);
}

#[test]
fn snapshot_names_an_unresponsive_holder_and_omits_its_queue() {
    let (mut site, sub) = staged();
    site.cluster.muted.push(site.holder.session);
    let req = site.cluster.start(site.tool, &snapshot());
    site.cluster.run(9_000);
    let reply = site.cluster.take_reply(site.tool, req).unwrap();
    let created: SnapshotCreated = rmp_serde::from_slice(&reply.body).unwrap();
    assert_eq!(created.unresponsive, ["mnt"]);
    assert_eq!(site.apply([create(sub, site.dir, "sub", FileKind::Dir)]), None);
    let copy = site.cluster.call(site.other.conn, &lookup(created.snapshot.ino, "d")).unwrap().ino;
    assert!(site.names(copy).is_empty());
}

#[test]
fn waiting_request_is_refused_after_a_second_and_its_retry_recalls_again() {
    let mut site = Site::granted();
    for _ in 0..2 {
        let req = site.cluster.start(site.other.conn, &lookup(site.dir, "a"));
        site.cluster.run(1_100);
        assert_eq!((site.status(site.other.conn, req), site.recalls().len()), (Some(Status::Recovering), 1));
    }
}

#[test]
fn waiting_request_is_listed_until_it_is_served_or_its_connection_closes() {
    let mut site = Site::granted();
    let (dir, third) = (site.dir, site.cluster.client());
    let list = |site: &Site, min_us, most| {
        site.cluster.core.waiting_requests(now_at(site.cluster.now_ms).mono, min_us, most)
    };
    site.cluster.start(site.other.conn, &lookup(dir, "a"));
    site.cluster.run(300);
    let req = site.cluster.start(third.conn, &Getattr { ino: dir });
    let listed = list(&site, 0, 10);
    let rows: Vec<_> = listed.iter().map(|it| (&*it.op, &*it.reason, it.age_us, it.left_us)).collect();
    let reason = "directory-recall";
    assert_eq!(rows, [("Lookup", reason, 300_000, Some(700_000)), ("Getattr", reason, 0, Some(1_000_000))]);
    assert_eq!(list(&site, 1, 10), listed[..1]);
    assert_eq!(list(&site, 0, 1), listed[..1]);

    site.cluster.input(Input::Disconnected { conn: site.other.conn });
    assert_eq!(list(&site, 0, 10), listed[1..]);
    assert_eq!(site.apply([Change::Return { dir }]), None);
    assert_eq!(site.status(third.conn, req), Some(Status::Ok));
    assert!(list(&site, 0, 10).is_empty());
}
