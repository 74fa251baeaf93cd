//! Busy directories and evictions: the callbacks that a change costs do not depend on the directory's clients.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{
    Callback, CalledBack, Change, Creds, FileKind, Getattr, GrantDir, Mknod, Rename, RenameMode, Setattr,
    Unlink,
};
use dfs_proto::request::{Op, Request};
use dfs_proto::status::Status;

use super::metadata_leases::callbacks;
use crate::cluster::{Client, set_size};
use crate::dir_site::{Site, list, lookup};

fn mknod(parent: Ino, name: &str) -> Mknod {
    let (kind, creds) = (FileKind::File, Creds::default());
    Mknod { parent, name: name.into(), kind, mode: 0o644, umasked: 0, rdev: 0, creds }
}

fn unlink(parent: Ino, name: &str) -> Unlink {
    Unlink { parent, name: name.into(), creds: Creds::default() }
}

fn rename(parent: Ino, name: &str, new_name: &str) -> Rename {
    let (mode, creds) = (RenameMode::Replace, Creds::default());
    Rename { parent, name: name.into(), new_parent: parent, new_name: new_name.into(), mode, creds }
}

fn chmod(ino: Ino) -> Setattr {
    Setattr { mode: Some(0o750), size: None, ..set_size(ino, 0) }
}

/// Makes a request, and returns the number of callbacks that it causes.
fn cost<R: Request>(site: &mut Site, client: Client, request: &R) -> usize {
    site.cluster.notified.clear();
    site.cluster.call(client.conn, request).unwrap();
    site.cluster.notified.iter().filter(|(_, op, _)| *op == Op::Callback).count()
}

/// Lets each writer take a file through its life, while `holder` lists the directory and its parent. Returns the callbacks.
fn round(site: &mut Site, writers: &[Client]) -> usize {
    let (reader, dir, mut sum) = (site.holder, site.dir, 0);
    for writer in writers {
        sum += cost(site, *writer, &lookup(Ino::ROOT, "d")) + cost(site, *writer, &Getattr { ino: dir });
        sum += cost(site, *writer, &mknod(dir, "new"));
        sum += cost(site, reader, &list(dir)) + cost(site, reader, &list(Ino::ROOT));
        sum += cost(site, *writer, &rename(dir, "new", "done")) + cost(site, reader, &Getattr { ino: dir });
        sum += cost(site, *writer, &unlink(dir, "done"));
    }
    sum
}

/// Returns a site whose directory these writers keep busy.
fn busy(writers: usize) -> (Site, Vec<Client>) {
    let mut site = Site::new();
    let writers: Vec<Client> = (0..writers).map(|_| site.cluster.client()).collect();
    for writer in &writers {
        assert_eq!(cost(&mut site, *writer, &list(Ino::ROOT)), 0);
        site.cluster.call(writer.conn, &list(site.dir)).unwrap();
    }
    let warm_up: usize = (0..8).map(|_| round(&mut site, &writers)).sum();
    assert!(warm_up <= 20 * (writers.len() + 1), "{warm_up} callbacks");
    (site, writers)
}

#[test]
fn change_calls_nobody_back_with_2_or_100_clients() {
    for count in [2, 100] {
        let (mut site, writers) = busy(count);
        // The only callback is for the name that the previous writer has renamed its file to.
        assert_eq!(round(&mut site, &writers), count, "{count} writers");
        for (nth, writer) in writers.iter().enumerate() {
            let (dir, name) = (site.dir, nth.to_string());
            assert_eq!(cost(&mut site, *writer, &mknod(dir, &name)), 0);
            assert_eq!(cost(&mut site, *writer, &rename(dir, &name, &format!("{nth}.done"))), 0);
            assert_eq!(cost(&mut site, *writer, &unlink(dir, &format!("{nth}.done"))), 0);
        }
    }
}

#[test]
fn permission_lease_is_revoked_by_chmod_and_prevents_a_grant() {
    let (mut site, writers) = busy(3);
    let dir = site.dir;
    assert_eq!(site.cluster.call(writers[0].conn, &GrantDir { dir }), Ok(None));
    site.cluster.ignoring_callbacks.push(writers[1].conn);
    let req = site.cluster.start(writers[0].conn, &chmod(dir));
    let [call] = &callbacks(&mut site.cluster, writers[1])[..] else { panic!("one callback") };
    assert_eq!((&call.inos[..], site.status(writers[0].conn, req)), (&[dir][..], None));
}

#[test]
fn name_from_a_rename_is_leased_until_its_callback_is_confirmed() {
    let (mut site, writers) = busy(2);
    let (dir, [renamer, other]) = (site.dir, [writers[0], writers[1]]);
    cost(&mut site, renamer, &mknod(dir, "a"));
    cost(&mut site, renamer, &rename(dir, "a", "b"));
    site.cluster.ignoring_callbacks.push(renamer.conn);
    let first = site.cluster.last_rid(other) + 1;
    let requests = [
        site.cluster.send(other.conn, &unlink(dir, "b"), first, first),
        site.cluster.send(other.conn, &mknod(dir, "b"), first + 1, first),
    ];
    assert_eq!(requests.map(|req| site.status(other.conn, req)), [None; 2]);
    let calls = callbacks(&mut site.cluster, renamer);
    assert!(calls.iter().all(|call| call.names == [(dir, "b".into())]));
    let numbers = calls.iter().map(|call| call.number).collect();
    site.cluster.call(renamer.conn, &CalledBack { numbers, unused: Vec::new() }).unwrap();
    assert_eq!(requests.map(|req| site.status(other.conn, req)), [Some(Status::Ok); 2]);
    site.cluster.send(other.conn, &unlink(dir, "b"), first + 2, first + 2);
    assert_eq!(callbacks(&mut site.cluster, renamer), []);
}

#[test]
fn leases_return_after_a_pause_or_many_requests() {
    for (pause_ms, requests, called) in [(900, 1, 0), (1_000, 1, 1), (0, 32, 0), (0, 33, 1)] {
        let (mut site, writers) = busy(2);
        let Site { holder, dir, .. } = site;
        // These changes outweigh the holder's earlier requests.
        (0..32).for_each(|nth| _ = cost(&mut site, writers[nth % 2], &mknod(dir, &nth.to_string())));
        site.cluster.run(pause_ms);
        (0..requests).for_each(|_| _ = cost(&mut site, holder, &Getattr { ino: dir }));
        assert_eq!(
            cost(&mut site, writers[0], &mknod(dir, "a")),
            called,
            "{pause_ms} ms, {requests} requests"
        );
    }
}

#[test]
fn reader_gets_a_lease_if_it_sends_more_than_two_requests_per_change() {
    for (requests, is_called) in [(2, false), (3, true)] {
        let (mut site, writers) = busy(2);
        let (reader, dir, mut called) = (site.cluster.client(), site.dir, 0);
        for nth in 0..64 {
            (0..requests).for_each(|_| _ = cost(&mut site, reader, &Getattr { ino: dir }));
            called += cost(&mut site, writers[nth % 2], &mknod(dir, &nth.to_string()));
        }
        assert_eq!(called > 0, is_called, "{requests} requests");
    }
}

#[test]
fn directory_is_busy_from_the_eighth_change_that_calls_back() {
    for (changes, called) in [(7, 1), (8, 0)] {
        let mut site = Site::new();
        let Site { other, dir, .. } = site;
        (0..changes).for_each(|nth| _ = cost(&mut site, other, &mknod(dir, &nth.to_string())));
        let late = site.cluster.client();
        cost(&mut site, late, &Getattr { ino: dir });
        cost(&mut site, other, &mknod(dir, "last"));
        assert_eq!(callbacks(&mut site.cluster, late).len(), called);
    }
}

#[test]
fn confirmed_callback_ends_a_files_lease() {
    for has_dir_lease in [false, true] {
        let mut site = Site::new();
        let Site { holder, other, dir, .. } = site;
        let ino = site.cluster.call(other.conn, &mknod(dir, "f")).unwrap().ino;
        site.cluster.run(11_000);
        if has_dir_lease {
            assert!(site.cluster.call(holder.conn, &list(dir)).unwrap().renewal.is_some());
        }
        cost(&mut site, holder, &Getattr { ino });
        assert_eq!([0; 3].map(|_| cost(&mut site, other, &chmod(ino))), [1, 0, 0]);
        // A lease that follows the callback outlasts its confirmation.
        cost(&mut site, holder, &Getattr { ino });
        site.cluster.ignoring_callbacks.push(holder.conn);
        site.cluster.start(other.conn, &chmod(ino));
        let numbers = callbacks(&mut site.cluster, holder).iter().map(|call| call.number).collect();
        cost(&mut site, holder, &Getattr { ino });
        cost(&mut site, holder, &CalledBack { numbers, unused: Vec::new() });
        site.cluster.ignoring_callbacks.clear();
        assert_eq!(cost(&mut site, other, &chmod(ino)), 1);
    }
}

/// Removes eight of `files` that `holder` has created and listed. Returns the last callback.
fn evict(site: &mut Site, files: usize) -> Callback {
    let Site { holder, other, dir, .. } = *site;
    (0..files).for_each(|nth| _ = cost(site, holder, &mknod(dir, &nth.to_string())));
    assert!(site.cluster.call(holder.conn, &list(dir)).unwrap().renewal.is_some());
    assert!((0..8).all(|nth| cost(site, other, &unlink(dir, &nth.to_string())) == 1));
    callbacks(&mut site.cluster, holder).remove(0)
}

#[test]
fn eighth_removal_evicts_the_former_writer() {
    for is_unused in [true, false] {
        let mut site = Site::new();
        let Site { holder, other, dir, .. } = site;
        let call = evict(&mut site, 40);
        assert_eq!((call.inos.len(), &call.dirs[..], &call.emptied[..]), (34, &[dir][..], &[dir][..]));
        if is_unused {
            cost(&mut site, holder, &CalledBack { numbers: Vec::new(), unused: vec![dir] });
        }
        // A holder that still has a file open under its lease keeps getting callbacks.
        assert_eq!(cost(&mut site, other, &unlink(dir, "8")), usize::from(!is_unused));
        assert_eq!(site.cluster.call(other.conn, &GrantDir { dir }).unwrap().is_some(), is_unused);
    }
}

#[test]
fn eviction_covers_at_most_16_384_entries() {
    for (left, is_emptied) in [(16_384, true), (16_385, false)] {
        let call = evict(&mut Site::new(), left + 8);
        assert_eq!((call.inos.len(), !call.emptied.is_empty()), (16_384 + 2, is_emptied));
    }
}

#[test]
fn recalled_directory_is_withheld_only_from_its_former_holder() {
    let mut site = Site::granted();
    let Site { holder, other, dir, .. } = site;
    site.cluster.start(other.conn, &lookup(dir, "absent"));
    assert_eq!(site.apply([Change::Return { dir }]), None);
    assert_eq!(site.grant(dir), None);
    (0..8).for_each(|nth| _ = cost(&mut site, other, &mknod(dir, &nth.to_string())));
    cost(&mut site, holder, &CalledBack { numbers: Vec::new(), unused: vec![dir] });
    assert!(site.cluster.call(other.conn, &GrantDir { dir }).unwrap().is_some());
}

#[test]
fn quiet_directory_is_leased_again_and_a_late_confirmation_does_not_end_that() {
    let (mut site, writers) = busy(2);
    let Site { holder, dir, .. } = site;
    for (pause_ms, is_leased) in [(900, false), (200, true)] {
        site.cluster.run(pause_ms);
        assert_eq!(site.cluster.call(holder.conn, &list(dir)).unwrap().renewal.is_some(), is_leased);
    }
    cost(&mut site, writers[0], &mknod(dir, "a"));
    cost(&mut site, holder, &CalledBack { numbers: vec![1], unused: vec![dir] });
    // The eviction finds the lease still lingering.
    (0..7).for_each(|nth| _ = cost(&mut site, writers[0], &mknod(dir, &nth.to_string())));
    assert_eq!(callbacks(&mut site.cluster, holder)[0].emptied, [dir]);
}
