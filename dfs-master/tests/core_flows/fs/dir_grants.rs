//! Which directories are granted, on which terms, and for how long.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{
    Change, CloseSession, Creds, FileKind, Getattr, GrantDir, Rename, RenameMode, RenewDirs, Rmdir,
};
use dfs_proto::protect::{Limit, SetQuota, Subject};
use dfs_proto::status::Status;

use crate::dir_site::{LEASE_MS, Site, chmod, create, list, lookup};

#[test]
fn root_is_not_granted_and_nothing_is_with_the_switch_off() {
    assert_eq!(Site::new().grant(Ino::ROOT), None);
    let mut site = Site::with(|config| config.directory_grants = false);
    assert_eq!(site.grant(site.dir), None);
    assert!(!site.cluster.core.state().dir_grants.is_used());
    assert!(site.cluster.call(site.holder.conn, &list(site.dir)).unwrap().renewal.is_some());
}

/// A client returns a grant after any error of its request. A record for that would prevent a downgrade.
#[test]
fn batch_is_not_logged_if_the_switch_was_always_off() {
    let mut site = Site::with(|config| config.directory_grants = false);
    let dir = site.dir;
    assert_eq!(site.apply([Change::Return { dir }]), None);
    assert_eq!(site.apply([Change::Return { dir }, chmod(dir, 0)]), Some((1, Status::NotPermitted)));
    assert!(!site.cluster.core.state().dir_grants.is_used());
}

#[test]
fn grant_can_be_used_and_returned_after_the_switch_is_turned_off() {
    let mut site = Site::granted();
    site.cluster.config.directory_grants = false;
    site.cluster.restart(0);
    site.cluster.rejoin_all();
    site.holder = site.cluster.resume(site.holder, Vec::new());
    site.cluster.run(2 * LEASE_MS);
    assert_eq!(site.apply([chmod(site.dir, 0o700), Change::Return { dir: site.dir }]), None);
    assert_eq!(site.grants(), []);
}

#[test]
fn directory_that_another_client_caches_is_not_granted() {
    let mut site = Site::new();
    let Site { other, dir, .. } = site;
    site.cluster.call(other.conn, &Getattr { ino: dir }).unwrap();
    assert_eq!(site.grant(dir), None, "a metadata lease");
    site.cluster.call(other.conn, &list(dir)).unwrap();
    site.cluster.run(3 * LEASE_MS);
    site.cluster.call(other.conn, &RenewDirs {}).unwrap();
    assert_eq!(site.grant(dir), None, "a renewed directory lease");
    site.cluster.run(LEASE_MS + 1_000);
    assert!(site.grant(dir).is_some());
    assert_eq!(
        site.cluster.call(other.conn, &RenewDirs {}).unwrap().ends,
        1,
        "the grant ends the idle lease"
    );
}

#[test]
fn recalled_directory_is_not_granted_for_ten_seconds() {
    let mut site = Site::granted();
    let dir = site.dir;
    site.cluster.start(site.other.conn, &lookup(dir, "a"));
    site.cluster.call(site.other.conn, &CloseSession { settled: true }).unwrap();
    assert_eq!(site.apply([Change::Return { dir }]), None);
    site.cluster.run(9_900);
    assert_eq!(site.grant(dir), None);
    site.cluster.run(200);
    assert!(site.grant(dir).is_some());
}

#[test]
fn metrics_count_leases_and_grants() {
    let mut site = Site::granted();
    assert_eq!(site.cluster.core.dir_leases_and_grants(), (1, 1));
    assert_eq!(site.apply([Change::Return { dir: site.dir }]), None);
    site.cluster.call(site.other.conn, &list(site.dir)).unwrap();
    assert_eq!(site.cluster.core.dir_leases_and_grants(), (2, 0));
}

#[test]
fn second_of_two_concurrent_requests_gets_no_grant() {
    let mut site = Site::new();
    let Site { holder, other, dir, .. } = site;
    site.cluster.run(3 * LEASE_MS);
    site.cluster.log_held = true;
    let [first, second] = [holder, other].map(|client| site.cluster.start(client.conn, &GrantDir { dir }));
    site.cluster.log_held = false;
    site.cluster.write_log();
    assert_eq!((site.status(holder.conn, first), site.status(other.conn, second)), (Some(Status::Ok), None));
    assert_eq!(site.grants(), [(dir, holder.session)]);
}

#[test]
fn quota_recalls_grants_and_changes_their_terms() {
    let limit = Limit { bytes: None, inodes: Some(100) };
    for by_owner in [false, true] {
        let mut site = Site::new();
        let (dir, beside) = (site.mkdir(site.dir, "sub"), site.mkdir(Ino::ROOT, "beside"));
        let before = site.grant(dir).unwrap().terms.quotas;
        let subject = if by_owner { Subject::User(5) } else { Subject::Directory(site.dir) };
        let req = site.cluster.start(site.tool, &SetQuota { subject, limit });
        assert_eq!(site.status(site.tool, req), None);
        assert_eq!(site.apply([Change::Return { dir }]), None);
        assert_eq!(site.status(site.tool, req), Some(Status::Ok));
        site.cluster.run(10_100);
        assert_eq!(
            [dir, beside].map(|dir| site.grant(dir).unwrap().terms.quotas == before),
            [false, !by_owner]
        );
    }
}

#[test]
fn grant_survives_a_checkpoint_and_ends_with_its_session() {
    let mut site = Site::granted();
    let Site { holder, dir, .. } = site;
    let sub = site.stage();
    assert_eq!(site.apply([create(sub, dir, "sub", FileKind::Dir)]), None);
    site.cluster.restart_from_checkpoint();
    site.cluster.rejoin_all();
    assert_eq!(site.grants(), [(dir, holder.session), (sub, holder.session)]);
    let other = site.cluster.client();
    let req = site.cluster.start(other.conn, &lookup(dir, "sub"));
    assert_eq!(site.status(other.conn, req), None);
    // The holder never resumes.
    site.cluster.until(120_000, |cluster| cluster.core.state().dir_grants.is_empty());
    assert_eq!(site.cluster.call(other.conn, &lookup(dir, "sub")).unwrap().ino, sub);
}

/// The removal passed its check when the name still led to another directory.
#[test]
fn grant_ends_with_its_directory() {
    for by_rename in [false, true] {
        let mut site = Site::new();
        let Site { holder, other, dir, .. } = site;
        let (parent, creds) = (Ino::ROOT, Creds::default);
        let rename = |name: &str| {
            let (name, new_name, mode) = (name.into(), "e".into(), RenameMode::Replace);
            Rename { parent, name, new_parent: parent, new_name, mode, creds: creds() }
        };
        _ = ["e", "f"].map(|name| site.mkdir(parent, name));
        site.cluster.log_held = true;
        site.cluster.start(other.conn, &rename("d"));
        site.cluster.run(1_100);
        site.cluster.start(holder.conn, &GrantDir { dir });
        if by_rename {
            site.cluster.start(other.conn, &rename("f"));
        } else {
            site.cluster.start(other.conn, &Rmdir { parent, name: "e".into(), creds: creds() });
        }
        site.cluster.log_held = false;
        site.cluster.write_log();
        let state = site.cluster.core.state();
        assert!(state.dir_grants.is_used() && !state.ns.getattr(dir).is_ok_and(|attr| attr.nlink > 0));
        assert_eq!(site.grants(), []);
    }
}
