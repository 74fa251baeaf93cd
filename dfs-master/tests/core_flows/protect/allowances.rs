//! Allowances: the master never promises writers more than a byte quota has left.

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{
    Attr, Commit, Creds, FsStats, GrantKind, Mkdir, OpenClaim, Release, Rename, RenameMode, SetTime, Setattr,
};
use dfs_proto::protect::{
    Allowance, Limit, PoolId, PoolUse, QuotaNotice, Reserve, RestoreTrash, ReturnAllowances, SetQuota,
    StatfsAt, Subject, Undelete,
};
use dfs_proto::request::{Op, Request};
use dfs_proto::status::Status;

use super::support::{FILE_BYTES, Site, name};
use crate::cluster::{Client, TICK_MS, commit, now_at, set_size};

const BLOCK: u64 = 4096;
const POOL: PoolId = PoolId { dir: Some(Ino::ROOT), uid: None, gid: None };
const FREE_BYTES: u64 = 16 << 20;

fn set_limit(site: &mut Site, bytes: Option<u64>) {
    let limit = Limit { bytes, inodes: None };
    site.order(&SetQuota { subject: Subject::Directory(Ino::ROOT), limit }).unwrap();
}

/// Returns a cluster whose quota has [`FREE_BYTES`] left.
fn with_quota() -> Site {
    let mut site = Site::new();
    let (attr, location) = site.cluster.written_file(site.client, "old");
    site.cluster.commit_synced(site.client, &attr, &location, BLOCK);
    set_limit(&mut site, Some(BLOCK + FREE_BYTES));
    // The reservation for its open file expires.
    site.cluster.run(3_000);
    site
}

fn writer(site: &mut Site, name: &str) -> (Client, Ino) {
    let client = site.cluster.client();
    (client, site.cluster.create(client, name, 1).unwrap().opened.attr.ino)
}

fn reserve(site: &mut Site, (client, ino): (Client, Ino), bytes: u64) -> Result<Option<Allowance>, Status> {
    site.cluster
        .call(client.conn, &Reserve { ino, bytes, uncommitted: 0, pooled: None })
        .map(|reserved| reserved.allowance)
}

#[test]
fn only_files_under_a_byte_quota_need_an_allowance() {
    let mut site = with_quota();
    let opened = site.cluster.create(site.client, "f", 2).unwrap().opened;
    assert!(opened.allowance.is_some_and(|allowance| allowance.bytes <= FREE_BYTES));
    assert!(opened.first.unwrap().under_quota);
    set_limit(&mut site, None);
    let writer = (site.client, opened.attr.ino);
    assert_eq!(reserve(&mut site, writer, 2 * FREE_BYTES), Ok(None));
    assert!(!site.cluster.map_write(site.client, opened.attr.ino, 0).unwrap().under_quota);
    assert_eq!(site.cluster.create(site.client, "g", 3).unwrap().opened.allowance, None);
}

#[test]
fn allowance_reaches_exactly_to_the_limit() {
    let mut site = with_quota();
    let writer @ (client, ino) = writer(&mut site, "f");
    for bytes in [FREE_BYTES - 1, FREE_BYTES] {
        let allowance = reserve(&mut site, writer, bytes).unwrap().unwrap();
        assert!((bytes..=FREE_BYTES).contains(&allowance.bytes), "{allowance:?} for {bytes}");
    }
    assert_eq!(reserve(&mut site, writer, FREE_BYTES + 1), Err(Status::Quota));
    let behind_buffered = Reserve { ino, bytes: 1, uncommitted: FREE_BYTES, pooled: None };
    assert_eq!(site.cluster.call(client.conn, &behind_buffered), Err(Status::Quota));
}

#[test]
fn full_quota_gives_one_event() {
    let mut site = with_quota();
    assert_eq!((site.events("quota-reached"), site.report().quotas_full), (0, 0));
    set_limit(&mut site, Some(BLOCK));
    site.cluster.run(5_000);
    assert_eq!((site.events("quota-reached"), site.report().quotas_full), (1, 1));
}

#[test]
fn writer_waits_for_spare_bytes_until_their_allowance_expires_or_its_file_is_closed() {
    let mut site = with_quota();
    let (first, second) = (writer(&mut site, "a"), writer(&mut site, "b"));
    let held = reserve(&mut site, first, FREE_BYTES / 2).unwrap().unwrap();
    assert!(held.bytes > FREE_BYTES / 2);
    site.cluster.run(held.valid_ms - 1);
    assert_eq!(reserve(&mut site, second, FREE_BYTES + 1), Err(Status::Quota));
    assert_eq!(
        reserve(&mut site, second, FREE_BYTES / 2 + 1),
        Err(Status::Recovering),
        "the first may never write"
    );
    assert_eq!(reserve(&mut site, second, FREE_BYTES / 2), Err(Status::Recovering));
    site.cluster.run(5_000);
    reserve(&mut site, second, FREE_BYTES / 2).unwrap();
    assert_eq!(reserve(&mut site, first, FREE_BYTES / 2), Err(Status::Recovering));
    let release = Release { handles: vec![(second.1, Handle(1))], unsettled: Vec::new() };
    site.cluster.call(second.0.conn, &release).unwrap();
    reserve(&mut site, first, FREE_BYTES).unwrap();
}

#[test]
fn session_without_a_write_handle_gets_no_allowance() {
    let mut site = with_quota();
    let (_, ino) = writer(&mut site, "f");
    let other = (site.client, ino);
    assert_eq!(reserve(&mut site, other, 1), Err(Status::BadHandle));
}

fn reserve_pooled(
    site: &mut Site,
    (client, ino): (Client, Ino),
    bytes: u64,
    uncommitted: u64,
) -> Result<u64, Status> {
    let request = Reserve { ino, bytes, uncommitted: 0, pooled: Some(PoolUse { pool: POOL, uncommitted }) };
    site.cluster.call(client.conn, &request).map(|reserved| reserved.allowance.unwrap().bytes)
}

fn give_back(site: &mut Site, client: Client, uncommitted: u64) {
    let request = ReturnAllowances { pools: vec![PoolUse { pool: POOL, uncommitted }], flushed: Vec::new() };
    site.cluster.call(client.conn, &request).unwrap();
}

/// Removes and returns the client's notices.
fn notices(site: &mut Site, client: Client) -> Vec<QuotaNotice> {
    let own = site.cluster.notified.extract_if(.., |it| (it.0, it.1) == (client.conn, Op::LocationsChanged));
    own.map(|notice| rmp_serde::from_slice(&notice.2).unwrap()).collect()
}

/// Repeats a request while it is deferred, as clients do. Also returns how long that took.
fn retry<R: Request>(site: &mut Site, client: Client, request: &R) -> (Result<R::Reply, Status>, u64) {
    let start = site.cluster.now_ms;
    loop {
        match site.cluster.call(client.conn, request) {
            Err(Status::Recovering) if site.cluster.now_ms < start + 60_000 => site.cluster.run(TICK_MS),
            result => return (result, site.cluster.now_ms - start),
        }
    }
}

/// Creates a directory with a quota.
fn limited_dir(site: &mut Site, bytes: u64) -> Ino {
    let mkdir =
        Mkdir { parent: Ino::ROOT, name: name("dir"), mode: 0o755, umasked: 0, creds: Creds::default() };
    let dir = site.cluster.call(site.client.conn, &mkdir).unwrap().attr.ino;
    let limit = Limit { bytes: Some(bytes), inodes: None };
    site.order(&SetQuota { subject: Subject::Directory(dir), limit }).unwrap();
    dir
}

fn move_to(dir: Ino, file: &str) -> Rename {
    let (mode, creds) = (RenameMode::Replace, Creds::default());
    Rename { parent: Ino::ROOT, name: name(file), new_parent: dir, new_name: name(file), mode, creds }
}

#[test]
fn opens_without_a_pool_bring_one_mib_in_all() {
    let mut site = with_quota();
    let client = site.cluster.client();
    let first =
        |n: u64| site.cluster.create(client, &n.to_string(), n).unwrap().opened.allowance.unwrap().bytes;
    assert_eq!((1..=6).map(first).collect::<Vec<_>>(), [256 << 10, 256 << 10, 256 << 10, 256 << 10, 0, 0]);
}

#[test]
fn many_files_and_many_clients_do_not_use_up_an_empty_quota() {
    let mut site = with_quota();
    let old = site.cluster.client();
    for n in 1..=300 {
        let ino = site.cluster.create(old, &n.to_string(), n).unwrap().opened.attr.ino;
        reserve(&mut site, (old, ino), BLOCK).unwrap();
    }
    for n in 0..100 {
        let writer = writer(&mut site, &format!("pooled{n}"));
        assert!(reserve_pooled(&mut site, writer, BLOCK, 0).unwrap() > BLOCK);
    }
}

#[test]
fn pooled_allowance_counts_until_it_is_returned() {
    let mut site = with_quota();
    let (first, second) = (writer(&mut site, "a"), writer(&mut site, "b"));
    reserve_pooled(&mut site, first, FREE_BYTES / 2, 0).unwrap();
    site.cluster.run(20_000);
    assert_eq!(reserve_pooled(&mut site, second, FREE_BYTES / 2, 0), Err(Status::Recovering));
    assert_eq!(notices(&mut site, first.0), [QuotaNotice { recall: vec![POOL], ..QuotaNotice::default() }]);
    assert_eq!(
        reserve_pooled(&mut site, first, BLOCK, FREE_BYTES / 2),
        Ok(BLOCK),
        "no spare while another waits"
    );
    give_back(&mut site, first.0, FREE_BYTES / 2 + 1);
    assert_eq!(reserve_pooled(&mut site, second, FREE_BYTES / 2, 0), Err(Status::Recovering));
    give_back(&mut site, first.0, FREE_BYTES / 2);
    assert_eq!(reserve_pooled(&mut site, second, FREE_BYTES / 2, 0), Ok(FREE_BYTES / 2));
}

#[test]
fn writer_is_refused_only_after_its_own_flush() {
    let mut site = with_quota();
    let writer = writer(&mut site, "a");
    assert_eq!(reserve_pooled(&mut site, writer, FREE_BYTES + 1, BLOCK), Err(Status::Recovering));
    assert_eq!(notices(&mut site, writer.0)[0].recall, [POOL]);
    assert_eq!(reserve_pooled(&mut site, writer, FREE_BYTES + 1, 0), Err(Status::Quota));
}

#[test]
fn wait_for_an_allowance_ends_with_its_session_or_after_40_s() {
    for (is_dead, result, waits) in
        [(true, Ok(()), 25_000..39_000), (false, Err(Status::Quota), 40_000..41_000)]
    {
        let mut site = with_quota();
        let (first, (client, ino)) = (writer(&mut site, "a"), writer(&mut site, "b"));
        reserve_pooled(&mut site, first, FREE_BYTES, 0).unwrap();
        site.cluster.muted.extend(is_dead.then_some(first.0.session));
        let (reply, waited) =
            retry(&mut site, client, &Reserve { ino, bytes: 1, uncommitted: 0, pooled: None });
        assert_eq!(reply.map(drop), result);
        assert!(waits.contains(&waited), "{waited} ms");
    }
}

#[test]
fn new_leader_recalls_the_allowances_of_its_predecessor() {
    let mut site = with_quota();
    let writers = [writer(&mut site, "a"), writer(&mut site, "b")];
    site.restart();
    let [first, second] = writers.map(|(client, ino)| {
        let claim = OpenClaim {
            ino,
            handle: Handle(1),
            write: true,
            grant: GrantKind::Write,
            ..OpenClaim::default()
        };
        (site.cluster.resume(client, vec![claim]), ino)
    });
    assert_eq!(reserve_pooled(&mut site, second, BLOCK, 0), Err(Status::Recovering));
    assert_eq!(notices(&mut site, first.0)[0].recall, [POOL]);
    give_back(&mut site, first.0, FREE_BYTES - BLOCK);
    assert_eq!(reserve_pooled(&mut site, second, BLOCK, 0), Ok(BLOCK));
}

/// The servers report one block for every chunk, so each of these files has holes.
#[test]
fn sparse_files_are_recounted_before_a_move_a_chown_or_a_restore() {
    let mut site = Site::new();
    let (dir, client) = (limited_dir(&mut site, 3 * BLOCK), site.client);
    site.order(&SetQuota { subject: Subject::User(7), limit: Limit { bytes: Some(BLOCK), inodes: None } })
        .unwrap();
    for file in ["a", "b"] {
        site.file(file);
        assert_eq!(retry(&mut site, client, &move_to(dir, file)).0.map(drop), Ok(()));
    }

    let ino = site.file("deleted").0.ino;
    site.unlink("deleted");
    let id = site.cluster.core.state().ns.trash().iter_from(0).next().unwrap().0;
    let restore = RestoreTrash { entries: vec![Undelete { id, ino, parent: dir, name: name("c") }] };
    assert_eq!(site.order(&restore), Err(Status::Recovering));
    site.cluster.run(TICK_MS);
    assert_eq!(site.order(&restore).unwrap().results, [Status::Ok]);

    site.file("d");
    assert_eq!(retry(&mut site, client, &move_to(dir, "d")).0.map(drop), Err(Status::Quota));
    for (file, result) in [("e", Ok(())), ("f", Err(Status::Quota))] {
        let chown = Setattr { size: None, uid: Some(7), ..set_size(site.file(file).0.ino, 0) };
        assert_eq!(retry(&mut site, client, &chown).0.map(drop), result);
    }
}

#[test]
fn recounted_chunk_is_not_reopened_before_the_decision() {
    let mut site = with_quota();
    let (attr, location) = site.cluster.written_file(site.client, "sparse");
    site.cluster.commit_synced(site.client, &attr, &location, FILE_BYTES);
    let other = writer(&mut site, "other");
    assert_eq!(reserve_pooled(&mut site, other, FREE_BYTES - BLOCK, 0), Err(Status::Recovering));
    site.cluster.run(500);
    assert_eq!(site.cluster.map_write(site.client, attr.ino, 0), Err(Status::Recovering));
    assert_eq!(reserve_pooled(&mut site, other, FREE_BYTES - BLOCK, 0), Ok(FREE_BYTES - BLOCK));
    site.cluster.map_write(site.client, attr.ino, 0).unwrap();
}

#[test]
fn estimate_gives_no_event() {
    let mut site = Site::new();
    site.file("sparse");
    set_limit(&mut site, Some(2 * BLOCK));
    site.cluster.run(5_000);
    assert_eq!((site.events("quota-reached"), site.report().quotas_full), (0, 0));
}

#[test]
fn open_file_is_flushed_before_it_moves_under_a_quota_and_told_afterwards() {
    for (limit, replies, waits) in [
        (FREE_BYTES, true, 0),
        (FREE_BYTES, false, 2_000),
        ((4 << 30) - 1, false, 2_000),
        (4 << 30, false, 0),
    ] {
        let mut site = Site::new();
        let (dir, mover) = (limited_dir(&mut site, limit), site.client);
        let (client, ino) = writer(&mut site, "f");
        if replies {
            assert_eq!(site.cluster.call(mover.conn, &move_to(dir, "f")).map(drop), Err(Status::Recovering));
            assert_eq!(notices(&mut site, client)[0].flush, [ino]);
            site.cluster
                .call(client.conn, &ReturnAllowances { pools: Vec::new(), flushed: vec![ino] })
                .unwrap();
        }
        let (moved, waited) = retry(&mut site, mover, &move_to(dir, "f"));
        assert_eq!((moved.map(drop), waited), (Ok(()), waits));
        let pool = PoolId { dir: Some(dir), ..POOL };
        assert_eq!(notices(&mut site, client).pop().unwrap().files, [(ino, Some(pool))]);
    }
}

#[test]
fn statfs_shows_the_usage_whatever_limits_the_free_space() {
    let mut site = with_quota();
    let dir = limited_dir(&mut site, 1 << 60);
    let space = site.cluster.call(site.client.conn, &StatfsAt { ino: dir }).unwrap();
    assert_eq!((space.limit_bytes, space.used_bytes(), space.free_bytes), (Some(1 << 60), 0, FREE_BYTES));
    let older: FsStats = rmp_serde::from_slice(&rmp_serde::to_vec_named(&space).unwrap()).unwrap();
    assert_eq!((older.total_bytes, older.free_bytes), (FREE_BYTES, FREE_BYTES));
}

#[test]
fn change_of_contents_brings_mtime_back_from_the_future() {
    let changes: [fn(&mut Site, Attr) -> Attr; 4] = [
        |site, attr| site.cluster.call(site.client.conn, &set_size(attr.ino, 0)).unwrap(),
        |site, attr| site.cluster.call(site.client.conn, &set_size(attr.ino, 100)).unwrap(),
        |site, attr| {
            site.cluster
                .call(site.client.conn, &Commit { mtime: Some(SetTime::Now), ..commit(attr.ino) })
                .unwrap()
        },
        |site, attr| {
            let (size_at_least, mtime) = (Some(2 * FILE_BYTES), Some(SetTime::Now));
            site.cluster
                .call(site.client.conn, &Commit { size_at_least, mtime, hole: true, ..commit(attr.ino) })
                .unwrap()
        },
    ];
    // A new leader takes a time up to 10 s ahead for its predecessor's clock.
    for (led_ms, ahead_s, stays_s) in [(0, 9, 9), (0, 11, 0), (10_000, 1, 1), (10_000, 2, 0)] {
        for change in changes {
            let mut site = Site::new();
            let attr = site.file("f").0;
            site.cluster.run(led_ms);
            let (now, mut future) = (now_at(site.cluster.now_ms).wall.sec, now_at(site.cluster.now_ms).wall);
            future.sec += ahead_s;
            let touch = Setattr { size: None, mtime: Some(SetTime::At(future)), ..set_size(attr.ino, 0) };
            site.cluster.call(site.client.conn, &touch).unwrap();
            assert_eq!(
                change(&mut site, attr).mtime.sec - now,
                stays_s,
                "{ahead_s} s ahead after {led_ms} ms"
            );
        }
    }
}
