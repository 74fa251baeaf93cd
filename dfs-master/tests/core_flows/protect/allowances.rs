//! Allowances: the master never promises writers more than a byte quota has left.

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::Release;
use dfs_proto::protect::{Allowance, Limit, Reserve, SetQuota, Subject};
use dfs_proto::status::Status;

use super::support::{FILE_BYTES, Site};
use crate::cluster::Client;

const ROOM: u64 = 16 << 20;

fn set_limit(site: &mut Site, bytes: Option<u64>) {
    let limit = Limit { bytes, inodes: None };
    site.order(&SetQuota { subject: Subject::Directory(Ino::ROOT), limit }).unwrap();
}

/// Returns a cluster whose quota has [`ROOM`] left.
fn with_quota() -> Site {
    let mut site = Site::new();
    site.file("old");
    set_limit(&mut site, Some(FILE_BYTES + ROOM));
    site
}

fn writer(site: &mut Site, name: &str) -> (Client, Ino) {
    let client = site.cluster.client();
    (client, site.cluster.create(client, name, 1).unwrap().opened.attr.ino)
}

fn reserve(site: &mut Site, (client, ino): (Client, Ino), bytes: u64) -> Result<Option<Allowance>, Status> {
    site.cluster.ask(client.conn, &Reserve { ino, bytes, uncommitted: 0 }).map(|reserved| reserved.allowance)
}

#[test]
fn only_files_under_a_byte_quota_need_an_allowance() {
    let mut site = with_quota();
    let opened = site.cluster.create(site.client, "f", 2).unwrap().opened;
    assert!(opened.allowance.is_some_and(|allowance| allowance.bytes <= ROOM));
    assert!(opened.first.unwrap().under_quota);
    set_limit(&mut site, None);
    let writer = (site.client, opened.attr.ino);
    assert_eq!(reserve(&mut site, writer, 2 * ROOM), Ok(None));
    assert!(!site.cluster.map_write(site.client, opened.attr.ino, 0).unwrap().under_quota);
    assert_eq!(site.cluster.create(site.client, "g", 3).unwrap().opened.allowance, None);
}

#[test]
fn an_allowance_reaches_exactly_to_the_limit() {
    let mut site = with_quota();
    let writer @ (client, ino) = writer(&mut site, "f");
    for bytes in [ROOM - 1, ROOM] {
        let allowance = reserve(&mut site, writer, bytes).unwrap().unwrap();
        assert!((bytes..=ROOM).contains(&allowance.bytes), "{allowance:?} for {bytes}");
    }
    assert_eq!(reserve(&mut site, writer, ROOM + 1), Err(Status::Quota));
    let behind_buffered = Reserve { ino, bytes: 1, uncommitted: ROOM };
    assert_eq!(site.cluster.ask(client.conn, &behind_buffered), Err(Status::Quota));
}

#[test]
fn a_full_quota_gives_one_event() {
    let mut site = with_quota();
    assert_eq!((site.events("quota-reached"), site.report().quotas_full), (0, 0));
    set_limit(&mut site, Some(FILE_BYTES));
    site.cluster.run(5_000);
    assert_eq!((site.events("quota-reached"), site.report().quotas_full), (1, 1));
}

#[test]
fn a_writer_waits_for_spare_bytes_until_their_allowance_expires_or_its_file_is_closed() {
    let mut site = with_quota();
    let (first, second) = (writer(&mut site, "a"), writer(&mut site, "b"));
    let held = reserve(&mut site, first, ROOM / 2).unwrap().unwrap();
    assert!(held.bytes > ROOM / 2);
    site.cluster.run(held.valid_ms - 1);
    assert_eq!(reserve(&mut site, second, ROOM / 2 + 1), Err(Status::Quota), "the first is writing its half");
    assert_eq!(reserve(&mut site, second, ROOM / 2), Err(Status::Recovering));
    site.cluster.run(5_000);
    reserve(&mut site, second, ROOM / 2).unwrap();
    assert_eq!(reserve(&mut site, first, ROOM / 2), Err(Status::Recovering));
    let release = Release { handles: vec![(second.1, Handle(1))], unsettled: Vec::new() };
    site.cluster.ask(second.0.conn, &release).unwrap();
    reserve(&mut site, first, ROOM).unwrap();
}

#[test]
fn a_session_without_a_write_handle_gets_no_allowance() {
    let mut site = with_quota();
    let (_, ino) = writer(&mut site, "f");
    let other = (site.client, ino);
    assert_eq!(reserve(&mut site, other, 1), Err(Status::BadHandle));
}
