//! The limits on the memory and the work that one user can demand of the master.

use dfs_master::core::state::namespace::{DEPTH_MAX, QUOTA_MARGIN, TRASH_ENTRY_BYTES};
use dfs_master::core::{ConnId, Input, Memory, Peer};
use dfs_proto::conn::Role;
use dfs_proto::ids::{Ino, ServerNum};
use dfs_proto::meta::{
    Creds, Getattr, Mkdir, Removexattr, Rename, RenameMode, Rmdir, Setattr, Setxattr, SetxattrMode, Unlink,
};
use dfs_proto::protect::{
    CreateSnapshot, DeleteSnapshot, Limit, ListSnapshots, ListTrash, MemoryPressure, PurgeTrash,
    REPORTED_PATH_MAX, Schedule, SetQuota, SetSchedule, SnapshotLimit, Subject, TrashEntry,
};
use dfs_proto::request::Request;
use dfs_proto::status::Status;
use dfs_proto::units::BLOCK_SIZE;

use super::support::{Site, name};
use crate::cluster::set_size;
use crate::replication::space::{report_no_space, set_free_percent};

const ALICE: u32 = 7;
const BOB: u32 = 8;
const VALUE: usize = 1 << 16;

fn creds(uid: u32) -> Creds {
    Creds { uid, gid: uid, groups: Some(Vec::new()) }
}

impl Site {
    fn call<R: Request>(&mut self, request: &R) -> Result<R::Reply, Status> {
        self.cluster.call(self.client.conn, request)
    }

    fn mkdir(&mut self, uid: u32, parent: Ino, text: &str) -> Result<Ino, Status> {
        let request = Mkdir { parent, name: name(text), mode: 0o777, umasked: 0, creds: creds(uid) };
        Ok(self.call(&request)?.attr.ino)
    }

    fn rmdir(&mut self, uid: u32, parent: Ino, text: &str) {
        self.call(&Rmdir { parent, name: name(text), creds: creds(uid) }).unwrap();
    }

    /// Creates a directory that all may write, and one for each user in it.
    fn homes(&mut self) -> [Ino; 2] {
        let homes = self.mkdir(0, Ino::ROOT, "homes").unwrap();
        [ALICE, BOB].map(|uid| self.mkdir(uid, homes, &uid.to_string()).unwrap())
    }

    fn set_value(&mut self, uid: u32, ino: Ino, index: usize) -> Result<(), Status> {
        let (name, value) = (name(&format!("user.{index}")), vec![1; VALUE].into());
        self.call(&Setxattr { ino, name, value, mode: SetxattrMode::Any, creds: creds(uid) }).map(drop)
    }

    /// Creates a directory with 1 MiB of attributes.
    fn heavy(&mut self, uid: u32, parent: Ino, text: &str) -> Result<Ino, Status> {
        let ino = self.mkdir(uid, parent, text)?;
        (0..16).try_for_each(|index| self.set_value(uid, ino, index)).map(|()| ino)
    }

    fn order_as<R: Request>(&mut self, uid: u32, request: &R) -> Result<R::Reply, Status> {
        let (conn, user) = (ConnId(u64::MAX / 2 + u64::from(uid)), Some(creds(uid)));
        let peer = Peer { user, ..Peer::new(Role::Tool, "user") };
        self.cluster.input(Input::Connected { conn, peer });
        let admin = std::mem::replace(&mut self.tool, conn);
        let reply = self.order(request);
        self.tool = admin;
        self.cluster.input(Input::Disconnected { conn });
        reply
    }

    fn snapshot_as(&mut self, uid: u32, root: Ino, token: u64) -> Result<u64, Status> {
        Ok(self
            .order_as(uid, &CreateSnapshot { root, name: Some(name(&token.to_string())), token })?
            .snapshot
            .id)
    }

    fn quota(&mut self, subject: Subject, bytes: u64) {
        self.order(&SetQuota { subject, limit: Limit { bytes: Some(bytes), inodes: None } }).unwrap();
    }

    fn listing(&mut self, uid: u32) -> Vec<TrashEntry> {
        let (mut entries, mut next) = (Vec::new(), Some(0));
        while let Some(from) = next {
            let page = self.order_as(uid, &ListTrash { dir: Ino::ROOT, rest: Vec::new(), from }).unwrap();
            entries.extend(page.entries);
            next = page.next;
        }
        entries
    }

    fn memory(&mut self, percent: u64, limit: u64) {
        self.cluster.input(Input::Memory(Memory { used: (limit * percent).div_ceil(100), limit }));
    }

    fn assert_consistent(&mut self) {
        self.cluster.core.state().check().unwrap();
        self.cluster.restart_from_checkpoint();
        self.cluster.core.state().check().unwrap();
    }
}

#[test]
fn attributes_stop_at_the_margin_of_each_kind_of_quota() {
    for subject in [|home| Subject::Directory(home), |_| Subject::User(ALICE), |_| Subject::Group(ALICE)] {
        let mut site = Site::new();
        let [home, other] = site.homes();
        site.quota(subject(home), 1 << 20);
        let first = site.heavy(ALICE, home, "first").unwrap();
        assert_eq!(
            (0..40).find_map(|count| site.heavy(ALICE, home, &count.to_string()).err()),
            Some(Status::Quota)
        );
        let (used, limit) =
            (site.cluster.core.state().ns.footprint(subject(home)).attributes, QUOTA_MARGIN + (1 << 20));
        assert!((limit - 2 * VALUE as u64..=limit).contains(&used), "{used}");
        assert_eq!(site.set_value(ALICE, first, 0), Ok(()), "a replacement adds nothing");
        site.heavy(BOB, other, "unaffected").unwrap();
        site.call(&Removexattr { ino: first, name: name("user.0"), creds: creds(ALICE) }).unwrap();
        assert_eq!((site.set_value(ALICE, first, 0), site.events("metadata-limit")), (Ok(()), 1));
        site.assert_consistent();
    }
}

#[test]
fn oversized_trash_loses_only_its_own_oldest_entries() {
    for has_quota in [true, false] {
        let mut site = Site::new();
        let [home, other] = site.homes();
        if has_quota {
            site.quota(Subject::Directory(home), 0);
        } else {
            site.memory(1, 8 * QUOTA_MARGIN);
        }
        let older = site.heavy(BOB, other, "older").unwrap();
        site.rmdir(BOB, other, "older");
        let mut deleted = Vec::new();
        for count in 1..=34 {
            deleted.push(site.heavy(ALICE, home, &count.to_string()).unwrap());
            site.rmdir(ALICE, home, &count.to_string());
            site.cluster.run(if count < 31 { 0 } else { 2_000 });
            // Each takes a little more than 1 MiB.
            let kept =
                [older].into_iter().chain(deleted.iter().copied().skip(deleted.len().saturating_sub(31)));
            assert!(site.listing(0).iter().map(|entry| entry.ino).eq(kept), "{count} deletions");
        }
        assert_eq!(site.report().trash_purged_early, 3);
        site.assert_consistent();
    }
}

#[test]
fn oversized_trash_of_a_shared_quota_is_purged_from_its_largest_holder() {
    let mut site = Site::new();
    let [home, _] = site.homes();
    site.quota(Subject::Directory(home), 0);
    let older = site.mkdir(BOB, home, "older").unwrap();
    site.rmdir(BOB, home, "older");
    for count in 1..=34 {
        site.heavy(ALICE, home, &count.to_string()).unwrap();
        site.rmdir(ALICE, home, &count.to_string());
    }
    site.cluster.run(2_000);
    assert_eq!((site.listing(0)[0].ino, site.report().trash_purged_early), (older, 3));
}

#[test]
fn versions_of_a_name_do_not_displace_those_of_another_user() {
    let mut site = Site::new();
    let [home, _] = site.homes();
    for uid in [BOB].into_iter().chain([ALICE; 130]) {
        site.mkdir(uid, home, "name").unwrap();
        site.rmdir(ALICE, home, "name");
    }
    site.cluster.run(6_000);
    assert_eq!([BOB, ALICE].map(|uid| site.listing(uid).len()), [1, 128]);
}

#[test]
fn reusing_a_name_purges_nothing_under_an_administrators_retention() {
    let mut site = Site::new();
    let [home, _] = site.homes();
    site.order(&dfs_proto::protect::SetTrash { dir: Ino::ROOT, keep_s: Some(86_400) }).unwrap();
    for _ in 0..130 {
        site.mkdir(ALICE, home, "name").unwrap();
        site.rmdir(ALICE, home, "name");
    }
    site.cluster.run(6_000);
    assert_eq!(site.listing(ALICE).len(), 130);
}

#[test]
fn space_comes_from_the_largest_trash_that_has_any() {
    let mut site = Site::new();
    let mut deleted = Vec::new();
    // Root has the most, but a snapshot keeps its data.
    for (uid, count) in [(0, 6), (ALICE, 1), (BOB, 3)] {
        for index in 0..count {
            let (attr, location) = site.file(&index.to_string());
            site.call(&Setattr { size: None, uid: Some(uid), ..set_size(attr.ino, 0) }).unwrap();
            deleted.extend((uid != 0).then_some(location.chunk()));
        }
        if uid == 0 {
            site.snapshot_as(0, Ino::ROOT, 1).unwrap();
        }
        (0..count).for_each(|index| site.unlink(&index.to_string()));
    }
    let (client, mut purged) = (site.client, Vec::new());
    let (_, location) = site.cluster.written_file(client, "f");
    set_free_percent(&mut site.cluster, &[1, 2, 3].map(ServerNum), 1);
    site.cluster.until(120_000, |cluster| {
        let chunks = &cluster.core.state().chunks;
        purged.push(Vec::from_iter(deleted.iter().map(|chunk| !chunks.contains(*chunk))));
        report_no_space(cluster, client, &location) == Err(Status::NoSpace)
    });
    let first = purged.iter().find(|purged| purged.contains(&true)).unwrap();
    assert_eq!((first[0], purged.last().unwrap()), (false, &vec![true; 4]), "{purged:?}");
}

#[test]
fn schedule_deletes_no_snapshot_of_a_higher_authority() {
    let mut site = Site::new();
    let [dir, _] = site.homes();
    let daily = |daily| SetSchedule { dir, schedule: Schedule { daily, ..Schedule::default() } };
    for (uid, kept) in [(0, 2), (ALICE, 1)] {
        site.order_as(uid, &daily(kept)).unwrap();
        for _ in 0..3 {
            site.cluster.wall_off_s += 86_400;
            site.cluster.run(5_000);
        }
        site.order_as(uid, &daily(0)).unwrap();
    }
    let list = site.order(&ListSnapshots { dir, recursive: false, from: 0 }).unwrap().snapshots;
    let deleted =
        Vec::from_iter(list.iter().map(|it| site.order_as(ALICE, &DeleteSnapshot { id: it.id }).is_ok()));
    assert_eq!(deleted, [false, false, true]);
}

#[test]
fn memory_pressure_refuses_large_users_first_and_never_reads_or_deletions() {
    const LIMIT: u64 = 16 << 20;
    let mut site = Site::new();
    let [home, other] = site.homes();
    site.heavy(ALICE, home, "large").unwrap();
    let steps = [
        (69, MemoryPressure::None, 0),
        (70, MemoryPressure::LargeUsers, 1),
        (79, MemoryPressure::LargeUsers, 1),
        (80, MemoryPressure::AllUsers, 2),
        (89, MemoryPressure::AllUsers, 2),
        (90, MemoryPressure::Everyone, 3),
        (88, MemoryPressure::Everyone, 3),
        (87, MemoryPressure::AllUsers, 2),
        (67, MemoryPressure::None, 0),
    ];
    for (percent, pressure, refused) in steps {
        site.memory(0, LIMIT);
        site.mkdir(ALICE, home, "doomed").unwrap();
        // The pressure depends on the direction from which it is reached.
        site.memory(if matches!(percent, 88 | 87 | 67) { 90 } else { 0 }, LIMIT);
        site.memory(percent, LIMIT);
        assert_eq!(site.report().memory_pressure, pressure, "{percent} %");
        for (index, (uid, dir)) in [(ALICE, home), (BOB, other), (0, Ino::ROOT)].into_iter().enumerate() {
            let expected = (index < refused).then_some(Status::NoSpace);
            assert_eq!(
                site.mkdir(uid, dir, &percent.to_string()).err(),
                expected,
                "user {uid} at {percent} %"
            );
            assert_eq!(site.snapshot_as(uid, dir, percent).err(), expected, "user {uid} at {percent} %");
        }
        site.call(&Getattr { ino: home }).unwrap();
        site.rmdir(ALICE, home, "doomed");
    }
    assert!(site.events("memory-pressure") > 0);
}

#[test]
fn memory_pressure_purges_the_largest_trash() {
    let mut site = Site::new();
    let [home, other] = site.homes();
    site.mkdir(BOB, other, "small").unwrap();
    site.rmdir(BOB, other, "small");
    site.heavy(ALICE, home, "large").unwrap();
    site.rmdir(ALICE, home, "large");
    for (percent, entries) in [(69, 2), (70, 1)] {
        site.memory(percent, 16 << 20);
        site.cluster.run(2_000);
        assert_eq!(site.report().trash_entries, entries);
    }
    assert_eq!(site.cluster.core.state().ns.footprint(Subject::User(BOB)).trash, TRASH_ENTRY_BYTES);
}

#[test]
fn number_of_snapshots_is_limited_per_user_across_restarts() {
    let mut site = Site::new();
    let [home, other] = site.homes();
    assert_eq!(site.order_as(ALICE, &SnapshotLimit { set: Some(9) }), Err(Status::NotPermitted));
    site.order(&SnapshotLimit { set: Some(2) }).unwrap();
    site.snapshot_as(0, home, 1).unwrap();
    let first = site.snapshot_as(ALICE, home, 2).unwrap();
    site.snapshot_as(ALICE, home, 3).unwrap();
    site.cluster.restart_from_checkpoint();
    site.restart();
    assert_eq!(site.snapshot_as(ALICE, home, 4), Err(Status::Quota));
    site.snapshot_as(BOB, other, 5).unwrap();
    site.order_as(ALICE, &CreateSnapshot { root: home, name: None, token: 6 }).unwrap();
    site.order_as(ALICE, &DeleteSnapshot { id: first }).unwrap();
    site.snapshot_as(ALICE, home, 4).unwrap();
    let users = |site: &mut Site, uid| site.order_as(uid, &SnapshotLimit { set: None }).unwrap().users.len();
    assert_eq!((users(&mut site, 0), users(&mut site, BOB)), (2, 1));
    let schedule = |hourly| SetSchedule { dir: other, schedule: Schedule { hourly, ..Schedule::default() } };
    assert_eq!(site.order_as(BOB, &schedule(3)), Err(Status::Quota));
    site.order_as(BOB, &schedule(2)).unwrap();
    site.cluster.run(3_000);
    site.order(&SnapshotLimit { set: Some(0) }).unwrap();
    site.cluster.wall_off_s += 3_600;
    site.cluster.run(3_000);
    assert_eq!(
        site.order(&ListSnapshots { dir: other, recursive: false, from: 0 }).unwrap().snapshots.len(),
        2
    );
    assert_eq!((site.report().snapshot_schedules_failing, site.snapshot_as(0, other, 7).err()), (1, None));
    site.assert_consistent();
}

#[test]
fn users_leave_a_directorys_last_snapshots_to_root() {
    let mut site = Site::new();
    let [home, _] = site.homes();
    site.order(&SnapshotLimit { set: Some(2_000) }).unwrap();
    assert_eq!((1..).find(|token| site.snapshot_as(ALICE, home, *token).is_err()), Some(897));
    site.order_as(BOB, &CreateSnapshot { root: home, name: None, token: 5_000 }).unwrap();
    site.snapshot_as(0, home, 5_001).unwrap();
}

#[test]
fn snapshots_hold_at_most_the_quota_in_deleted_data() {
    let mut site = Site::new();
    let [home, _] = site.homes();
    // The fake servers report one block of data per finalized chunk.
    let held = 2 * u64::from(BLOCK_SIZE);
    site.quota(Subject::User(ALICE), held);
    let mut taken = Vec::new();
    for token in 1..=2 {
        site.file("f");
        let (parent, mode) = (Ino::ROOT, RenameMode::Replace);
        site.call(&Rename {
            parent,
            name: name("f"),
            new_parent: home,
            new_name: name("f"),
            mode,
            creds: creds(0),
        })
        .unwrap();
        taken.push(site.snapshot_as(ALICE, home, token).unwrap());
        site.call(&Unlink { parent: home, name: name("f"), creds: creds(ALICE) }).unwrap();
    }
    assert_eq!(site.order_as(ALICE, &SnapshotLimit { set: None }).unwrap().users[0].bytes, held);
    assert_eq!(
        (site.snapshot_as(ALICE, home, 3), site.snapshot_as(0, home, 4).err()),
        (Err(Status::Quota), None)
    );
    site.order_as(ALICE, &DeleteSnapshot { id: taken[0] }).unwrap();
    site.snapshot_as(ALICE, home, 3).unwrap();
}

#[test]
fn snapshots_hold_at_most_the_margin_in_attributes() {
    let mut site = Site::new();
    let [home, _] = site.homes();
    site.quota(Subject::User(ALICE), 0);
    let ino = site.heavy(ALICE, home, "changing").unwrap();
    let mut round = |token| site.snapshot_as(ALICE, home, token).and_then(|_| site.set_value(ALICE, ino, 0));
    assert_eq!((1..40).find(|token| round(*token).is_err()), Some(33));
}

#[test]
fn depth_is_limited_and_a_deep_trash_is_listed_and_purged_in_small_parts() {
    // Enough to exceed one record and one page.
    const DELETED: usize = 260;
    let mut site = Site::new();
    let ([home, other], text) = (site.homes(), "d".repeat(200));
    // Joining short chains takes far fewer steps than creating each directory at its final depth.
    let mut chain = vec![home];
    for _ in 0..DEPTH_MAX / 64 - 1 {
        let mut part = vec![site.mkdir(ALICE, other, &text).unwrap()];
        (0..63).for_each(|above| part.push(site.mkdir(ALICE, part[above], &text).unwrap()));
        let (new_parent, mode, creds) = (chain[chain.len() - 1], RenameMode::Replace, creds(ALICE));
        site.call(&Rename {
            parent: other,
            name: name(&text),
            new_parent,
            new_name: name(&text),
            mode,
            creds,
        })
        .unwrap();
        chain.append(&mut part);
    }
    while let Ok(dir) = site.mkdir(ALICE, chain[chain.len() - 1], &text) {
        chain.push(dir);
    }
    assert_eq!(chain.len() + 1, DEPTH_MAX);
    let pair = site.mkdir(ALICE, home, "pair").unwrap();
    site.mkdir(ALICE, pair, "inner").unwrap();
    let mut move_pair = |parent, new_parent| {
        let (mode, creds) = (RenameMode::Replace, creds(ALICE));
        site.call(&Rename { parent, name: name("pair"), new_parent, new_name: name("pair"), mode, creds })
            .map(drop)
    };
    assert_eq!(move_pair(home, chain[chain.len() - 2]), Err(Status::NameTooLong));
    assert_eq!(
        (move_pair(home, chain[chain.len() - 3]), move_pair(chain[chain.len() - 3], other)),
        (Ok(()), Ok(()))
    );
    chain.iter().rev().skip(1).take(DELETED).for_each(|dir| site.rmdir(ALICE, *dir, &text));
    assert_eq!(site.listing(BOB), []);
    let entries = site.listing(ALICE);
    assert_eq!(entries.len(), DELETED);
    assert!(entries.iter().all(|entry| entry.is_abbreviated && entry.path.len() < REPORTED_PATH_MAX + 300));
    let before = site.cluster.changes_logged();
    site.order_as(ALICE, &PurgeTrash { ids: entries.iter().map(|entry| entry.id).collect() }).unwrap();
    assert!(site.report().trash_entries == 0 && site.cluster.changes_logged() > before + 10);
}
