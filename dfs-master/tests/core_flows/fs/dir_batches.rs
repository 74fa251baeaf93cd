//! Batches of queued changes apply once, as a prefix, and only under grants (N3).

use dfs_proto::ids::{Ino, SizeEpoch};
use dfs_proto::meta::{CHANGES_MAX, Change, ChangesApplied, FileKind, RenameMode};
use dfs_proto::status::Status;

use crate::dir_site::{Site, batch, chmod, create, unnamed};

fn remove(parent: Ino, name: &str, is_dir: bool) -> Change {
    Change::Remove { parent, name: name.into(), is_dir, remover: None, has_listed: false, open: Vec::new() }
}

fn rename(parent: Ino, name: &str, new_parent: Ino, new_name: &str) -> Change {
    Change::Rename {
        parent,
        name: name.into(),
        new_parent,
        new_name: new_name.into(),
        mode: RenameMode::Replace,
    }
}

#[test]
fn batch_is_one_record() {
    let mut site = Site::granted();
    let (dir, [sub, gone, file]) = (site.dir, [(); 3].map(|()| site.stage()));
    let logged = site.cluster.changes_logged();
    let changes = [
        create(sub, dir, "sub", FileKind::Dir),
        create(gone, sub, "gone", FileKind::Dir),
        create(file, gone, "f", FileKind::File),
        rename(gone, "f", sub, "g"),
        chmod(file, 0o400),
        remove(sub, "gone", true),
        Change::Return { dir },
    ];
    assert_eq!(site.apply(changes), None);
    assert_eq!(site.cluster.changes_logged(), logged + 1);
    assert_eq!((site.names(sub), site.grants()), (vec!["g".into()], vec![(sub, site.holder.session)]));
    assert_eq!(site.cluster.core.state().ns.getattr(file).unwrap().mode, 0o400);
    site.cluster.core.state().check().unwrap();
}

#[test]
fn refusal_keeps_the_prefix_and_ends_all_grants() {
    let mut site = Site::granted();
    let (dir, beside) = (site.dir, site.mkdir(Ino::ROOT, "beside"));
    site.grant(beside).unwrap();
    let [a, twin, b] = [(); 3].map(|()| site.stage());
    let changes = [(a, "a"), (twin, "a"), (b, "b")].map(|(ino, name)| create(ino, dir, name, FileKind::File));
    assert_eq!(site.apply(changes), Some((1, Status::Exists)));
    assert_eq!((site.names(dir), site.grants()), (vec!["a".into()], Vec::new()));
    assert_eq!(site.apply([create(b, beside, "b", FileKind::File)]), Some((0, Status::NotPermitted)));
}

#[test]
fn retried_batch_is_applied_once() {
    let mut site = Site::granted();
    let (dir, sub) = (site.dir, site.stage());
    let request = batch([create(sub, dir, "sub", FileKind::Dir), remove(dir, "none", false)]);
    let (rid, logged) = (site.cluster.last_rid(site.holder) + 1, site.cluster.changes_logged());
    let retry = |site: &mut Site| {
        let req = site.cluster.send(site.holder.conn, &request, rid, rid);
        site.cluster.log_held = false;
        site.cluster.write_log();
        let reply = site.cluster.take_reply(site.holder.conn, req).unwrap();
        assert_eq!(reply.status, Status::Ok);
        rmp_serde::from_slice::<ChangesApplied>(&reply.body).unwrap().refused
    };
    site.cluster.log_held = true;
    site.cluster.send(site.holder.conn, &request, rid, rid);
    assert_eq!(retry(&mut site), Some((1, Status::NotFound)), "while its record is in flight");
    assert_eq!(retry(&mut site), Some((1, Status::NotFound)), "from the reply cache");
    assert_eq!(site.cluster.changes_logged(), logged + 1);
    site.cluster.restart_from_checkpoint();
    site.cluster.rejoin_all();
    site.holder = site.cluster.resume(site.holder, Vec::new());
    site.cluster.run(10_000);
    assert_eq!(retry(&mut site), Some((1, Status::NotFound)), "from a checkpoint");
    assert_eq!(site.names(dir), ["sub"]);
}

#[test]
fn step_outside_the_grants_is_refused() {
    for case in 0.. {
        let mut site = Site::new();
        let (dir, root) = (site.dir, Ino::ROOT);
        let (sub, file) = (site.mkdir(dir, "sub"), site.stage());
        let outside = site.cluster.create(site.holder, "outside", 1).unwrap().opened.attr.ino;
        site.grant(dir).unwrap();
        let staged = site.stage();
        let steps = [
            create(staged, sub, "f", FileKind::File),
            remove(root, "outside", false),
            remove(dir, "sub", true),
            rename(dir, "f", sub, "f"),
            rename(root, "outside", dir, "g"),
            rename(dir, "sub", dir, "moved"),
            chmod(sub, 0),
            chmod(outside, 0),
            Change::Commit {
                ino: outside,
                size_epoch: SizeEpoch(0),
                size_at_least: Some(1),
                sets_mtime: true,
            },
        ];
        let Some(step) = steps.get(case) else { break };
        let refused = site.apply([create(file, dir, "f", FileKind::File), step.clone()]);
        assert_eq!(refused, Some((1, Status::NotPermitted)), "{step:?}");
    }
}

#[test]
fn foreign_staged_inode_and_oversized_batch_are_refused_whole() {
    let mut site = Site::granted();
    let Site { holder, other, dir, .. } = site;
    let foreign = site.cluster.call(other.conn, &unnamed(Ino::ROOT)).unwrap().attr.ino;
    let request = batch([create(foreign, dir, "f", FileKind::File)]);
    assert_eq!(site.cluster.call(holder.conn, &request), Err(Status::BadHandle));
    let request = batch(vec![chmod(dir, 0o700); CHANGES_MAX + 1]);
    assert_eq!(site.cluster.call(holder.conn, &request), Err(Status::TooBig));
    assert_eq!(site.apply(vec![chmod(dir, 0o700); CHANGES_MAX]), None);
}
