//! Snapshot restores: quotas, hard links, rights, and the bounds on their plans.

use std::collections::BTreeMap;

use dfs_master::core::state::namespace::Namespace;
use dfs_master::core::{ConnId, Input, Peer};
use dfs_proto::conn::Role;
use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{
    Creds, FileKind, GrantBack, Link, Mkdir, Release, Rename, RenameMode, Setattr, Symlink, Unlink,
};
use dfs_proto::protect::{CopyTree, CreateSnapshot, Limit, SetQuota, Subject};
use dfs_proto::status::Status;

use super::support::{Site, name};
use crate::cluster::{Cluster, set_size};

/// One block, which is also the size that the servers report when they finalize a chunk.
const FILE_BYTES: u64 = 4096;

/// For each path: kind, owner, size, link count, and the first path of the same inode.
type Picture = BTreeMap<String, (FileKind, u32, u64, u32, String)>;

fn picture(ns: &Namespace, root: Ino) -> Picture {
    let (mut all, mut dirs) = (BTreeMap::new(), vec![(String::new(), root)]);
    while let Some((path, dir)) = dirs.pop() {
        for entry in ns.readdir(dir, 0, u32::MAX, true).unwrap().entries {
            let path = format!("{path}/{}", String::from_utf8_lossy(&entry.name));
            dirs.extend((entry.kind == FileKind::Dir).then(|| (path.clone(), entry.ino)));
            all.insert(path, entry.attr.unwrap());
        }
    }
    let first = |ino| all.iter().find(|(_, attr)| attr.ino == ino).unwrap().0.clone();
    all.iter().map(|(path, it)| (path.clone(), (it.kind, it.uid, it.size, it.nlink, first(it.ino)))).collect()
}

fn site_without_trash() -> Site {
    let mut cluster = Cluster::new(3, 3);
    let (client, tool) = (cluster.client(), cluster.connect(Role::Tool));
    Site { cluster, client, tool }
}

fn ns(site: &Site) -> &Namespace {
    &site.cluster.core.state().ns
}

fn mkdir(site: &mut Site, parent: Ino, text: &str) -> Result<Ino, Status> {
    let mkdir = Mkdir { parent, name: name(text), mode: 0o777, umasked: 0, creds: Creds::default() };
    site.cluster.call(site.client.conn, &mkdir).map(|created| created.attr.ino)
}

fn rename(site: &mut Site, from: (Ino, &str), to: (Ino, &str)) -> Result<(), Status> {
    let (mode, creds) = (RenameMode::Replace, Creds::default());
    let rename =
        Rename { parent: from.0, name: name(from.1), new_parent: to.0, new_name: name(to.1), mode, creds };
    site.cluster.call(site.client.conn, &rename).map(drop)
}

fn link(site: &mut Site, ino: Ino, parent: Ino, text: &str) -> Result<(), Status> {
    site.cluster
        .call(site.client.conn, &Link { ino, parent, name: name(text), creds: Creds::default() })
        .map(drop)
}

fn unlink(site: &mut Site, parent: Ino, text: &str) -> Result<(), Status> {
    site.cluster
        .call(site.client.conn, &Unlink { parent, name: name(text), creds: Creds::default() })
        .map(drop)
}

/// Creates a symlink. All have the same attributes, so only their links tell them apart.
fn symlink(site: &mut Site, parent: Ino, text: &str) -> Result<(), Status> {
    let symlink = Symlink { parent, name: name(text), target: name("t"), creds: Creds::default() };
    site.cluster.call(site.client.conn, &symlink).map(drop)
}

fn chown(site: &mut Site, ino: Ino, id: u32) {
    let chown = Setattr { size: None, uid: Some(id), gid: Some(id), ..set_size(ino, 0) };
    site.cluster.call(site.client.conn, &chown).unwrap();
}

fn file_in(site: &mut Site, dir: Ino, text: &str) -> Ino {
    let (cluster, client) = (&mut site.cluster, site.client);
    let opened = cluster.create(client, "new", 1).unwrap().opened;
    let (ino, location) = (opened.attr.ino, opened.first.unwrap());
    cluster.write(&location, 1, 11);
    cluster.commit_synced(client, &opened.attr, &location, FILE_BYTES);
    cluster.call(client.conn, &Release { handles: vec![(ino, Handle(1))], unsettled: Vec::new() }).unwrap();
    cluster
        .call(client.conn, &GrantBack { grants: vec![(ino, opened.grant.id)], unsettled: Vec::new() })
        .unwrap();
    rename(site, (Ino::ROOT, "new"), (dir, text)).unwrap();
    ino
}

fn limit_bytes(site: &mut Site, dir: Ino, bytes: u64) {
    let limit = Limit { bytes: Some(bytes), inodes: None };
    site.order(&SetQuota { subject: Subject::Directory(dir), limit }).unwrap();
}

/// Takes a snapshot, and returns the request that restores it.
fn snapshot(site: &mut Site, root: Ino) -> CopyTree {
    let from = site.order(&CreateSnapshot { root, name: Some(name("s")), token: 7 }).unwrap().snapshot.ino;
    CopyTree { token: root.0, from, parent: root, name: None, exclusive: false }
}

/// Repeats the request until it is done. Returns the number of batches, and of entries created or removed.
fn restore(site: &mut Site, request: &CopyTree) -> Result<(u64, u64), Status> {
    let (mut batches, mut changes) = (0, 0);
    loop {
        let progress = site.order(request)?;
        (batches, changes) = (batches + 1, changes + progress.created + progress.removed);
        assert_eq!(progress.skipped, 0);
        if progress.done {
            return Ok((batches, changes));
        }
    }
}

fn connect_as(site: &mut Site, uid: u32) {
    let (conn, user) = (ConnId(1_000_000 + u64::from(uid)), Some(Creds { uid, gid: uid, groups: None }));
    let peer = Peer { user, ..Peer::new(Role::Tool, "tool") };
    site.cluster.input(Input::Connected { conn, peer });
    site.tool = conn;
}

/// Changes the directories at random. A change that is invalid, such as a rename into itself, is left out.
fn shuffle(site: &mut Site, dirs: &mut Vec<Ino>, seed: &mut u64, has_links: bool) {
    let mut below = |end: usize| {
        *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(*seed >> 33).unwrap() % end
    };
    for _ in 0..40 {
        let [from, to] = [(); 2].map(|()| (dirs[below(dirs.len())], ["a", "b", "c"][below(3)]));
        let [found, taken] = [from, to].map(|(dir, text)| ns(site).child(dir, text.as_bytes()));
        let is_dir = |found: Option<(Ino, FileKind)>| found.is_some_and(|(_, kind)| kind == FileKind::Dir);
        match (below(9), found) {
            _ if is_dir(taken) => {}
            (0, _) => dirs.extend(mkdir(site, to.0, to.1)),
            (1, _) => _ = file_in(site, to.0, to.1),
            (2, _) => _ = symlink(site, to.0, to.1),
            (3, _) => _ = unlink(site, to.0, to.1),
            (4, Some((ino, _))) => chown(site, ino, [1, 2][below(2)]),
            (5..=7, Some((ino, _))) if has_links && link(site, ino, Ino::ROOT, "link").is_ok() => {
                rename(site, (Ino::ROOT, "link"), to).unwrap();
                _ = unlink(site, Ino::ROOT, "link");
            }
            _ => _ = rename(site, from, to),
        }
    }
}

/// Returns a random tree that has changed since its snapshot, its restore, and the subjects that could have quotas.
fn changed_tree(mut seed: u64) -> (Site, CopyTree, Vec<Subject>) {
    let (mut site, has_links) = (site_without_trash(), seed.is_multiple_of(2));
    let top = mkdir(&mut site, Ino::ROOT, "top").unwrap();
    let [inner, other] = ["inner", "other"].map(|text| mkdir(&mut site, top, text).unwrap());
    let mut dirs = vec![top, inner, other];
    shuffle(&mut site, &mut dirs, &mut seed, has_links);
    let request = snapshot(&mut site, top);
    dirs.push(mkdir(&mut site, Ino::ROOT, "outside").unwrap());
    shuffle(&mut site, &mut dirs, &mut seed, has_links);
    let mut subjects = vec![Subject::Directory(top), Subject::User(0), Subject::User(1), Subject::Group(2)];
    // Which of two such quotas a hard-linked file is charged to depends on their free capacity.
    subjects.extend([inner, other].map(Subject::Directory).into_iter().filter(|_| !has_links));
    (site, request, subjects)
}

#[test]
fn restore_succeeds_at_exactly_its_quotas_and_changes_nothing_below_them() {
    let mut refusals = 0;
    for seed in 0..60 {
        // A twin without quotas shows the usage of the result.
        let (mut twin, request, subjects) = changed_tree(seed);
        restore(&mut twin, &request).unwrap();
        let (mut site, ..) = changed_tree(seed);
        for &subject in &subjects {
            let (before, after) = (ns(&site).used_by(subject), ns(&twin).used_by(subject));
            let exact = Limit { bytes: Some(after.bytes), inodes: Some(after.inodes) };
            let too_low = [
                (after.bytes > before.bytes).then(|| Limit { bytes: Some(after.bytes - 1), ..exact }),
                (after.inodes > before.inodes).then(|| Limit { inodes: Some(after.inodes - 1), ..exact }),
            ];
            for limit in too_low.into_iter().flatten() {
                site.order(&SetQuota { subject, limit }).unwrap();
                let unchanged = picture(ns(&site), Ino::ROOT);
                assert_eq!(restore(&mut site, &request), Err(Status::Quota), "seed {seed}, {subject:?}");
                assert_eq!(picture(ns(&site), Ino::ROOT), unchanged, "seed {seed}");
                refusals += 1;
            }
            site.order(&SetQuota { subject, limit: exact }).unwrap();
        }
        restore(&mut site, &request).unwrap_or_else(|status| panic!("seed {seed}: {status:?}"));
        // A file that had several names keeps those that it has got outside the tree since.
        let without_counts = |root| {
            let entries = picture(ns(&site), root).into_iter();
            entries.map(|(path, it)| (path, it.0, it.1, it.2, it.3.min(2), it.4)).collect::<Vec<_>>()
        };
        assert_eq!(without_counts(request.parent), without_counts(request.from), "seed {seed}");
        assert_eq!(restore(&mut site, &request).unwrap().1, 0, "seed {seed}");
        site.cluster.core.state().check().unwrap();
    }
    assert!(refusals >= 20, "only {refusals} refusals");
}

#[test]
fn hard_linked_file_is_charged_to_a_directory_with_room() {
    for (large, small) in [("a", "b"), ("b", "a")] {
        let mut site = Site::new();
        let top = mkdir(&mut site, Ino::ROOT, "top").unwrap();
        let [large, small] = [large, small].map(|text| mkdir(&mut site, top, text).unwrap());
        limit_bytes(&mut site, large, FILE_BYTES);
        limit_bytes(&mut site, small, 1);
        let ino = file_in(&mut site, large, "f");
        link(&mut site, ino, small, "f").unwrap();
        let request = snapshot(&mut site, top);
        [small, large].into_iter().for_each(|dir| unlink(&mut site, dir, "f").unwrap());
        restore(&mut site, &request).unwrap();
        assert_eq!(picture(ns(&site), top), picture(ns(&site), request.from));
        assert_eq!(ns(&site).used_by(Subject::Directory(small)).bytes, 0);
    }
}

#[test]
fn restore_that_does_not_grow_may_end_at_twice_its_limit() {
    for (limit, expected) in [(FILE_BYTES / 2, Ok(())), (FILE_BYTES / 2 - 1, Err(Status::Quota))] {
        let mut site = Site::new();
        let top = mkdir(&mut site, Ino::ROOT, "top").unwrap();
        file_in(&mut site, top, "f");
        let request = snapshot(&mut site, top);
        let newer = file_in(&mut site, top, "f");
        limit_bytes(&mut site, top, limit);
        assert_eq!(restore(&mut site, &request).map(drop), expected);
        assert_eq!(ns(&site).child(top, b"f").unwrap().0 == newer, expected.is_err());
    }
}

/// Returns the restore of a tree in `above` whose file was deleted. Its first batch does not reach the file.
fn two_batch_restore(site: &mut Site, above: Ino, text: &str) -> CopyTree {
    let top = mkdir(site, above, text).unwrap();
    let dir = mkdir(site, top, "dir").unwrap();
    file_in(site, dir, "f");
    let request = snapshot(site, top);
    unlink(site, dir, "f").unwrap();
    rename(site, (top, "dir"), (top, "moved")).unwrap();
    request
}

#[test]
fn admitted_restore_outlasts_other_writers_and_makes_other_restores_wait() {
    let mut site = Site::new();
    let above = mkdir(&mut site, Ino::ROOT, "above").unwrap();
    let [first, second] = ["one", "two"].map(|text| two_batch_restore(&mut site, above, text));
    limit_bytes(&mut site, above, FILE_BYTES);
    assert!(!site.order(&first).unwrap().done);
    assert_eq!(restore(&mut site, &second), Err(Status::Overloaded));
    file_in(&mut site, above, "filler");
    restore(&mut site, &first).unwrap();
    assert_eq!(picture(ns(&site), first.parent), picture(ns(&site), first.from));
    assert_eq!(restore(&mut site, &second), Err(Status::Quota));
}

#[test]
fn only_the_owner_restores_but_any_reader_finishes_a_clone_after_a_restart() {
    let mut site = Site::new();
    let top = mkdir(&mut site, Ino::ROOT, "top").unwrap();
    let dir = mkdir(&mut site, top, "dir").unwrap();
    let file = file_in(&mut site, dir, "f");
    chown(&mut site, top, 1);
    let whole = snapshot(&mut site, top);
    unlink(&mut site, dir, "f").unwrap();
    let from = Ino(whole.from.0 - top.0 + file.0);
    let requests = [
        CopyTree { from, parent: dir, name: Some(name("f")), ..whole.clone() },
        CopyTree { name: Some(name("dir/f")), ..whole.clone() },
        CopyTree { parent: Ino::ROOT, name: Some(name("top")), ..whole.clone() },
        whole.clone(),
    ];
    site.cluster
        .call(site.client.conn, &Setattr { size: None, mode: Some(0o777), ..set_size(Ino::ROOT, 0) })
        .unwrap();
    connect_as(&mut site, 2);
    for request in &requests {
        assert_eq!(restore(&mut site, request), Err(Status::NotPermitted), "{request:?}");
    }
    assert_eq!(ns(&site).child(dir, b"f"), None);

    let clone = CopyTree { name: Some(name("clone")), ..whole.clone() };
    assert!(!site.order(&CopyTree { exclusive: true, ..clone.clone() }).unwrap().done);
    site.restart();
    connect_as(&mut site, 2);
    restore(&mut site, &clone).unwrap();
    assert!(picture(ns(&site), top).contains_key("/clone/dir/f"));

    connect_as(&mut site, 1);
    for (path, status) in
        [("dir/../f", Status::Invalid), ("dir//f", Status::Invalid), ("dir/f/g", Status::NotDir)]
    {
        assert_eq!(restore(&mut site, &CopyTree { name: Some(name(path)), ..whole.clone() }), Err(status));
    }
    restore(&mut site, &requests[1]).unwrap();
    assert!(ns(&site).child(dir, b"f").is_some());
}

#[test]
fn one_user_cannot_take_all_copies() {
    let mut site = Site::new();
    let top = mkdir(&mut site, Ino::ROOT, "top").unwrap();
    let [source, to] = ["source", "to"].map(|text| mkdir(&mut site, top, text).unwrap());
    let (from, mut token) = (snapshot(&mut site, source).from, 0);
    let mut begin = |site: &mut Site| {
        token += 1;
        let request =
            CopyTree { token, from, parent: to, name: Some(name(&token.to_string())), exclusive: true };
        site.order(&request).map(|progress| assert!(!progress.done))
    };
    for uid in 1..=8 {
        connect_as(&mut site, uid);
        (0..32).for_each(|_| begin(&mut site).unwrap());
        assert_eq!(begin(&mut site), Err(Status::Overloaded));
    }
    connect_as(&mut site, 0);
    begin(&mut site).unwrap();
    connect_as(&mut site, 9);
    assert_eq!(begin(&mut site), Err(Status::Overloaded));
    site.cluster.run(10_000);
    begin(&mut site).unwrap();
}

#[test]
fn batches_shrink_with_the_depth_of_the_tree() {
    let batches = [0, 300].map(|depth| {
        let mut site = Site::new();
        let top = (0..=depth).fold(Ino::ROOT, |dir, _| mkdir(&mut site, dir, "d").unwrap());
        (0..300).for_each(|n| symlink(&mut site, top, &n.to_string()).unwrap());
        let request = snapshot(&mut site, top);
        (0..300).for_each(|n| unlink(&mut site, top, &n.to_string()).unwrap());
        let (batches, changes) = restore(&mut site, &request).unwrap();
        assert_eq!((changes, ns(&site).entry_count(top)), (300, Ok(300)));
        batches
    });
    assert!(batches[0] == 1 && batches[1] >= 5, "{batches:?}");
}
