//! Directory leases: another client's change ends them, and waits only for a holder that may still use its cache (N1).

use dfs_proto::ids::Ino;
use dfs_proto::meta::{CalledBack, RenewDirs};
use dfs_proto::protect::{CreateSnapshot, DeleteSnapshot, SnapshotCreated};
use dfs_proto::status::Status;

use super::metadata_leases::callbacks;
use crate::dir_site::{LEASE_MS, Site, list, mkdir};

fn ends(site: &mut Site) -> u64 {
    site.cluster.call(site.holder.conn, &RenewDirs {}).unwrap().ends
}

/// Returns a site whose holder confirms no callback, and has only a directory lease: its metadata leases have expired.
fn leased() -> Site {
    let mut site = Site::new();
    // The creator of a directory is called back for the first change of another client, even without a lease.
    site.cluster.call(site.other.conn, &mkdir(site.dir, "first")).unwrap();
    site.cluster.notified.clear();
    assert!(site.cluster.call(site.holder.conn, &list(site.dir)).unwrap().renewal.is_some());
    site.cluster.run(3 * LEASE_MS);
    site.cluster.ignoring_callbacks.push(site.holder.conn);
    site
}

#[test]
fn change_ends_the_lease_and_waits_for_its_holder() {
    let mut site = leased();
    let Site { holder, other, dir, .. } = site;
    assert_eq!(ends(&mut site), 0);
    // The lease lingers, so the second change waits too.
    for (name, ended) in [("a", vec![dir]), ("b", Vec::new())] {
        let req = site.cluster.start(other.conn, &mkdir(dir, name));
        let [call] = &callbacks(&mut site.cluster, holder)[..] else { panic!("one callback") };
        assert_eq!((&call.ended, &call.names[..]), (&ended, &[(dir, name.into())][..]));
        assert_eq!(site.status(other.conn, req), None);
        site.cluster
            .call(holder.conn, &CalledBack { numbers: vec![call.number], unused: Vec::new() })
            .unwrap();
        assert_eq!(site.status(other.conn, req), Some(Status::Ok));
    }
    site.cluster.run(LEASE_MS + 1_000);
    site.cluster.call(other.conn, &mkdir(dir, "c")).unwrap();
    assert_eq!(callbacks(&mut site.cluster, holder), []);
    assert_eq!(site.cluster.call(holder.conn, &list(dir)).unwrap().renewal, None, "withheld for 10 s");
    site.cluster.run(1_100);
    assert!(site.cluster.call(holder.conn, &list(dir)).unwrap().renewal.is_some());
}

#[test]
fn change_does_not_wait_for_a_holder_that_has_stopped_renewing() {
    let mut site = leased();
    site.cluster.call(site.other.conn, &mkdir(site.dir, "a")).unwrap();
    let [call] = &callbacks(&mut site.cluster, site.holder)[..] else { panic!("one callback") };
    assert_eq!(call.ended, [site.dir]);
    assert_eq!(ends(&mut site), 1, "the renewal must not count before that callback");
}

#[test]
fn renewal_counts_only_the_callbacks_that_ended_a_lease() {
    let mut site = Site::new();
    let dirs = [site.dir, site.mkdir(Ino::ROOT, "e")];
    for dir in dirs {
        assert_eq!(site.cluster.call(site.holder.conn, &list(dir)).unwrap().renewal.unwrap().ends, 0);
    }
    site.mkdir(dirs[0], "own");
    assert_eq!(ends(&mut site), 0, "the holder's own change ends nothing");
    let mut ended = 0;
    for (dir, name, expected) in [(dirs[0], "a", 1), (dirs[0], "b", 1), (dirs[1], "a", 2)] {
        site.cluster.call(site.other.conn, &mkdir(dir, name)).unwrap();
        ended +=
            callbacks(&mut site.cluster, site.holder).iter().filter(|call| !call.ended.is_empty()).count()
                as u64;
        assert_eq!((ends(&mut site), ended), (expected, expected));
    }
    site.holder = site.cluster.resume(site.holder, Vec::new());
    assert_eq!(ends(&mut site), 0, "each connection has its own count");
}

#[test]
fn deletion_of_a_snapshot_waits_for_the_holders_of_its_directories() {
    let mut site = Site::new();
    let Site { holder, tool, dir, .. } = site;
    let req = site.cluster.start(tool, &CreateSnapshot { root: dir, name: Some("s".into()), token: 1 });
    site.cluster.run(1_000);
    let SnapshotCreated { snapshot, .. } =
        rmp_serde::from_slice(&site.cluster.take_reply(tool, req).unwrap().body).unwrap();
    assert!(site.cluster.call(holder.conn, &list(snapshot.ino)).unwrap().renewal.is_some());
    site.cluster.notified.clear();
    site.cluster.ignoring_callbacks.push(holder.conn);
    let req = site.cluster.start(tool, &DeleteSnapshot { id: snapshot.id });
    let calls = callbacks(&mut site.cluster, holder);
    assert!(calls.iter().any(|call| call.ended == [snapshot.ino]));
    assert_eq!(site.status(tool, req), None);
    let numbers = calls.iter().map(|call| call.number).collect();
    site.cluster.call(holder.conn, &CalledBack { numbers, unused: Vec::new() }).unwrap();
    assert_eq!(site.status(tool, req), Some(Status::Ok));
}
