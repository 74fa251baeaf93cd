//! Checks that quotas and exports refuse a change at its call, also in a granted directory.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use dfs_tests::cluster::sh;

use super::rig::{Rig, errno, put, sync_dir};
use super::tree::{Tree, pattern};

const STEPS: usize = 8;
const FILE: usize = 64 << 10;

/// Each quota is set while the writer holds the grant.
pub(super) fn directory_quotas_hold(rig: &Rig, writer: &Path, mode: &str) {
    for (limit, value, files_max) in [("--inodes", "20", 20 - STEPS), ("--bytes", "1M", (1 << 20) / FILE)] {
        let name = format!("{mode}{limit}");
        let tree = Tree::at(writer, &name);
        rig.wait_for_grants(writer);
        rig.queueing(|| tree.build(STEPS));
        rig.dfs(&["quota", "set"], &tree.0, &[limit, value]);
        let file = |mount: &Path, nth: usize| mount.join(format!("{name}/d0/new{nth}"));
        let results = (0..=files_max).map(|nth| errno(put(&file(writer, nth), &pattern(nth, FILE))));
        let (written, error) = results.enumerate().find(|(_, error)| *error != 0).expect("a refused file");
        assert!(
            error == libc::EDQUOT && written >= files_max / 2,
            "{name}: error {error} after {written} files"
        );
        // The refusal has lost nothing.
        sync_dir(&tree.0).unwrap();
        for nth in 0..written {
            assert!(
                fs::read(file(&rig.cluster.mount(), nth)).unwrap() == pattern(nth, FILE),
                "{name}: {nth}"
            );
        }
        (0..written).for_each(|nth| fs::remove_file(file(writer, nth)).unwrap());
        put(&file(writer, 0), &pattern(0, FILE)).unwrap();
    }
}

pub(super) fn exports_hold(rig: &Rig) {
    let cluster = &rig.cluster;
    let mount = |name: &str, path: &str, limits: &[&str]| {
        let credential = cluster.join(name, &[&["--role", "client", "--path", path], limits].concat());
        cluster.mount_again_with(&format!("tcp,writebehind,credential={}", credential.display()))
    };
    sh(
        &cluster.mount(),
        "for dir in all root; do install -d -m 777 $dir; mkdir $dir/closed; echo kept > $dir/closed/file; done",
    );
    for (name, squash, owner) in [("all", "5001:5002", (5001, 5002)), ("root", "root", (65_534, 65_534))] {
        let squashed = mount(name, &format!("/{name}"), &["--squash", squash]);
        let (ours, theirs) = (Tree::at(&squashed.0, "tree"), Tree::at(&cluster.path(name), "tree"));
        rig.wait_for_grants(&squashed.0);
        rig.queueing(|| ours.build(STEPS));
        // These continue the burst, so the client requests the grant.
        let closed = squashed.0.join("closed");
        assert_eq!(errno(put(&closed.join("new"), b"new")), libc::EACCES);
        assert_eq!(errno(fs::create_dir(closed.join("new"))), libc::EACCES);
        assert_eq!(errno(fs::remove_file(closed.join("file"))), libc::EACCES);
        assert_eq!(errno(fs::rename(closed.join("file"), ours.0.join("taken"))), libc::EACCES);
        assert_eq!(errno(chown(ours.path(0), Some(7), None)), libc::EPERM);
        sync_dir(&ours.0).unwrap();
        for path in (0..STEPS).flat_map(|step| [ours.path(step), theirs.path(step)]) {
            let meta = path.symlink_metadata().unwrap();
            assert_eq!((meta.uid(), meta.gid()), owner, "{path:?}");
        }
        theirs.assert_whole(STEPS);
        assert_eq!(sh(&cluster.path(name), "ls closed; cat closed/file"), "file\nkept\n");
    }

    let read_only = mount("read-only", "/all", &["--ro", "--squash", "none"]);
    let (tree, grants) = (Tree::at(&read_only.0, "tree"), rig.count("grant_dir"));
    tree.assert_whole(STEPS);
    for step in 0..STEPS {
        assert_eq!((errno(tree.remove(step)), errno(tree.add(STEPS))), (libc::EROFS, libc::EROFS));
    }
    assert_eq!(rig.count("grant_dir"), grants);
    Tree::at(&cluster.path("all"), "tree").add(STEPS).unwrap();
    tree.assert_whole(STEPS + 1);
}
