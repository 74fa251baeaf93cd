//! Staged inodes reserve room under quotas: no queued creation is refused, and EDQUOT comes exactly at the limit (N5).

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{
    Change, CreateStaged, Creds, FileKind, Opened, Release, Rename, RenameMode, StagedFor,
};
use dfs_proto::protect::{Limit, QuotaNotice, SetQuota, Subject};
use dfs_proto::request::Request;
use dfs_proto::status::Status;

use crate::dir_site::{Site, create, mkdir};

const LIMIT: u64 = 16;
/// An eighth of the limit stays unreserved.
const STAGED_MAX: usize = 14;

fn set_quota(site: &mut Site, subject: Subject, inodes: u64) {
    let limit = Limit { bytes: Some(1 << 30), inodes: Some(inodes) };
    let req = site.cluster.start(site.tool, &SetQuota { subject, limit });
    site.cluster.run(1_000);
    assert_eq!(site.status(site.tool, req), Some(Status::Ok));
}

/// Returns a site with room for [`LIMIT`] more inodes under a quota, and an ungranted directory under it.
fn limited(subject: impl FnOnce(&Site) -> Subject) -> (Site, Subject, Ino) {
    let mut site = Site::new();
    let (subject, shared) = (subject(&site), site.mkdir(site.dir, "shared"));
    site.dir = site.mkdir(site.dir, "own");
    set_quota(&mut site, subject, LIMIT);
    let used = site.cluster.core.state().ns.used_by(subject).inodes;
    set_quota(&mut site, subject, used + LIMIT);
    site.cluster.run(10_000);
    site.grant(site.dir).unwrap();
    (site, subject, shared)
}

fn stage(site: &mut Site) -> Result<Opened, Status> {
    let (parent, mode, creds, queued) = (site.dir, 0o600.into(), Creds::default(), Some(StagedFor::Other));
    site.cluster.call(
        site.holder.conn,
        &CreateStaged { parent, name: None, mode, handle: Handle(1), creds, queued, count: None },
    )
}

fn stage_all(site: &mut Site) -> Vec<Ino> {
    let staged: Vec<_> = std::iter::from_fn(|| stage(site).ok()).map(|opened| opened.attr.ino).collect();
    assert_eq!((staged.len(), stage(site).err()), (STAGED_MAX, Some(Status::Quota)));
    staged
}

fn bind(site: &mut Site, inos: &[Ino]) {
    let changes: Vec<Change> =
        inos.iter().map(|ino| create(*ino, site.dir, &format!("{}", ino.0), FileKind::File)).collect();
    assert_eq!(site.apply(changes), None);
}

/// Creates directories from the other client until one is refused. Returns their number, and the refusal.
fn fill(site: &mut Site, parent: Ino) -> (usize, Status) {
    let before = site.names(parent).len();
    let mut results =
        (before..).map(|nth| site.cluster.call(site.other.conn, &mkdir(parent, &nth.to_string())));
    let status = results.find_map(Result::err).unwrap();
    (site.names(parent).len() - before, status)
}

#[test]
fn creation_recalls_reservations_and_fails_only_at_the_limit() {
    let subjects: [fn(&Site) -> Subject; 3] =
        [|site| Subject::Directory(site.dir), |_| Subject::User(0), |_| Subject::Group(0)];
    for subject in subjects {
        let (mut site, subject, shared) = limited(subject);
        let staged = stage_all(&mut site);
        assert_eq!(fill(&mut site, shared), (2, Status::Recovering), "{subject:?}");
        site.cluster.run(500);
        let notices = site
            .cluster
            .notified
            .iter()
            .filter(|(conn, op, _)| (*conn, *op) == (site.holder.conn, QuotaNotice::OP));
        let mut notices = notices.map(|(_, _, body)| rmp_serde::from_slice::<QuotaNotice>(body).unwrap());
        assert!(notices.any(|notice| notice.staged == staged));

        bind(&mut site, &staged[..4]);
        let handles = staged[4..].iter().map(|ino| (*ino, Handle(1))).collect();
        site.cluster.call(site.holder.conn, &Release { handles, unsettled: Vec::new() }).unwrap();
        site.cluster.until(5_000, |cluster| cluster.core.state().ns.reservations().count(subject) == 0);
        assert_eq!(fill(&mut site, shared), (STAGED_MAX - 4, Status::Quota));
        let ns = &site.cluster.core.state().ns;
        assert_eq!(Some(ns.used_by(subject).inodes), ns.limit(subject).inodes);
    }
}

#[test]
fn reservations_survive_a_checkpoint_and_end_with_their_session() {
    let (mut site, subject, _) = limited(|site| Subject::Directory(site.dir));
    stage_all(&mut site);
    site.cluster.restart_from_checkpoint();
    site.cluster.rejoin_all();
    assert_eq!(site.cluster.core.state().ns.reservations().count(subject), STAGED_MAX as u64);
    // The holder never resumes.
    site.cluster.until(300_000, |cluster| cluster.core.state().ns.reservations().count(subject) == 0);
}

#[test]
fn staged_inode_has_the_class_of_its_grant_until_one_of_its_quotas_changes() {
    let (mut site, subject, _) = limited(|site| Subject::Directory(site.dir));
    let granted = site.grant(site.dir).unwrap().terms.quotas.class;
    let unrelated = site.mkdir(Ino::ROOT, "unrelated");
    set_quota(&mut site, Subject::Directory(unrelated), 1_000);
    let hints = stage(&mut site).unwrap().quotas.unwrap();
    assert!(hints.class == Some(granted) && hints.pool.is_some());
    assert_eq!(site.apply([Change::Return { dir: site.dir }]), None);
    set_quota(&mut site, subject, 1_000);
    site.cluster.run(10_000);
    assert_ne!(site.grant(site.dir).unwrap().terms.quotas.class, granted);
}

#[test]
fn class_changes_when_its_directory_moves_under_another_quota() {
    let (mut site, ..) = limited(|site| Subject::Directory(site.dir));
    let before = site.grant(site.dir).unwrap().terms.quotas.class;
    assert_eq!(site.apply([Change::Return { dir: site.dir }]), None);
    let new_parent = site.mkdir(Ino::ROOT, "outer");
    set_quota(&mut site, Subject::Directory(new_parent), 1_000);
    let (name, new_name, mode, creds) = ("d".into(), "d".into(), RenameMode::Replace, Creds::default());
    site.cluster
        .call(site.holder.conn, &Rename { parent: Ino::ROOT, name, new_parent, new_name, mode, creds })
        .unwrap();
    site.cluster.run(10_000);
    assert_ne!(site.grant(site.dir).unwrap().terms.quotas.class, before);
}
