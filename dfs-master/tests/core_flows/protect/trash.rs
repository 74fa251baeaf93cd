//! The trash over time: expiry, its bounds, and the purge that precedes ENOSPC.

use dfs_proto::conn::Role;
use dfs_proto::ids::{Handle, Ino, ServerNum};
use dfs_proto::meta::{Access, Creds, MapWrite, Open};
use dfs_proto::protect::{ListTrash, SetTrash, TRASH_KEEP_DEFAULT_S, TrashEntry};
use dfs_proto::status::Status;

use super::support::Site;
use crate::cluster::{Cluster, set_size};
use crate::replication::space::{report_no_space, set_free_percent};

const KEEP_S: u64 = 60;
/// Covers the resolution of expiry, and the freeing of the inode.
const SLACK_MS: u64 = 6_000;
const YEAR_S: i64 = 365 * 86_400;

fn with_retention(keep_s: u64) -> Site {
    let mut site = Site::new();
    site.order(&SetTrash { dir: Ino::ROOT, keep_s: Some(keep_s) }).unwrap();
    site
}

fn entries(site: &mut Site) -> Vec<TrashEntry> {
    let (mut entries, mut next) = (Vec::new(), Some(0));
    while let Some(from) = next {
        let page = site.order(&ListTrash { dir: Ino::ROOT, rest: Vec::new(), from }).unwrap();
        entries.extend(page.entries);
        next = page.next;
    }
    entries
}

#[test]
fn entry_expires_after_its_retention_whatever_the_date() {
    for wall_off_s in [0, 10 * YEAR_S, -10 * YEAR_S] {
        let mut site = with_retention(KEEP_S);
        // Time that passes while the trash is empty must not count against a later entry.
        site.cluster.run(2 * KEEP_S * 1_000);
        let (_, location) = site.file("f");
        site.unlink("f");
        site.cluster.wall_off_s = wall_off_s;
        site.cluster.run(KEEP_S * 1_000 - 100);
        assert_eq!((entries(&mut site).len(), site.has_chunk(&location)), (1, true), "{wall_off_s} s off");
        site.cluster.run(SLACK_MS);
        assert_eq!((entries(&mut site).len(), site.has_chunk(&location)), (0, false), "{wall_off_s} s off");
    }
}

#[test]
fn restart_neither_renews_nor_ends_the_retention() {
    let mut site = with_retention(400);
    site.file("f");
    site.unlink("f");
    site.cluster.run(300_000);
    site.cluster.wall_off_s += YEAR_S;
    site.restart();
    site.cluster.run(99_900);
    assert_eq!(entries(&mut site).len(), 1);
    // The age is logged once a minute.
    site.cluster.run(60_000 + SLACK_MS);
    assert_eq!(entries(&mut site), []);
}

#[test]
fn new_retention_applies_only_to_later_deletions() {
    let mut site = Site::new();
    let (old, _) = site.file("old");
    site.unlink("old");
    site.order(&SetTrash { dir: Ino::ROOT, keep_s: Some(1) }).unwrap();
    site.file("new");
    site.unlink("new");
    site.cluster.run(1_000 + SLACK_MS);
    assert_eq!(entries(&mut site).iter().map(|entry| entry.ino).collect::<Vec<_>>(), [old.ino]);
}

#[test]
fn name_keeps_its_newest_128_versions() {
    let mut site = Site::new();
    let (other, _) = site.file("other");
    site.unlink("other");
    let mut versions = Vec::new();
    for count in 1..=130_usize {
        versions.push(site.file("f"));
        site.unlink("f");
        if count >= 127 {
            site.cluster.run(SLACK_MS);
            let (dropped, kept) = versions.split_at(count.saturating_sub(128));
            let expected = [other.ino].into_iter().chain(kept.iter().map(|(attr, _)| attr.ino));
            assert!(entries(&mut site).iter().map(|entry| entry.ino).eq(expected), "{count} versions");
            assert!(!dropped.iter().any(|(_, location)| site.has_chunk(location)));
        }
    }
    site.cluster.core.state().check().unwrap();
}

#[test]
fn writer_waits_for_the_purge_and_gets_enospc_only_when_the_trash_is_empty() {
    let mut site = Site::new();
    let (_, deleted) = site.file("deleted");
    site.unlink("deleted");
    let (_, location) = site.cluster.written_file(site.client, "f");
    set_free_percent(&mut site.cluster, &[1, 2, 3].map(ServerNum), 1);
    let client = site.client;
    site.cluster.until(120_000, |cluster| match report_no_space(cluster, client, &location) {
        Err(Status::Recovering) => false,
        Err(Status::NoSpace) => true,
        other => panic!("{other:?}"),
    });
    for server in &site.cluster.servers {
        assert_eq!(server.deleted, [deleted.chunk()], "ENOSPC came before {} freed the space", server.name);
    }
    assert_eq!((site.report().trash_entries, site.report().trash_purged_early), (0, 1));
    assert_eq!(site.events("trash-purged"), 1);
}

#[test]
fn write_to_a_chunk_that_a_truncation_moved_to_the_trash_must_be_repeated() {
    let mut site = Site::new();
    let (attr, location) = site.cluster.written_file(site.client, "f");
    site.cluster.commit_synced(site.client, &attr, &location, 100);
    site.cluster.call(site.client.conn, &set_size(attr.ino, 0)).unwrap();
    assert!(site.has_chunk(&location));
    let (only, since) = (Some(location.chunk()), Some(location.capability.version));
    let request = MapWrite { ino: attr.ino, index: location.index, failed: None, only, acked: None, since };
    assert_eq!(site.cluster.call(site.client.conn, &request), Err(Status::Stale));
}

#[test]
fn upgrade_turns_the_trash_on_unless_it_was_turned_off() {
    for (chosen, kept) in [(None, 1), (Some(Some(0)), 0), (Some(None), 1)] {
        // Like a cluster of 0.2.0, it has logged no retention.
        let mut cluster = Cluster::new(3, 3);
        let (client, tool) = (cluster.client(), cluster.connect(Role::Tool));
        let mut site = Site { cluster, client, tool };
        site.file("f");
        site.cluster.config.trash_keep_s = TRASH_KEEP_DEFAULT_S;
        if let Some(keep_s) = chosen {
            site.restart();
            site.order(&SetTrash { dir: Ino::ROOT, keep_s }).unwrap();
        }
        site.restart();
        site.unlink("f");
        assert_eq!(entries(&mut site).len(), kept, "{chosen:?}");
    }
}

#[test]
fn only_a_marked_read_by_the_owner_opens_a_file_in_the_trash() {
    let mut site = Site::new();
    let ino = site.file("f").0.ino;
    site.unlink("f");
    let mut open = |handle, uid, write| {
        let (access, creds) =
            (Access { read: true, write }, Creds { uid, gid: uid, groups: Some(Vec::new()) });
        site.cluster.call(site.client.conn, &Open { ino, handle, access, truncate: false, creds }).err()
    };
    let marked = Handle(2).for_trash();
    assert_eq!(
        [open(Handle(2), 0, false), open(marked, 0, true), open(marked, 7, false)],
        [Some(Status::Stale); 3]
    );
    assert_eq!(open(marked, 0, false), None);
}
