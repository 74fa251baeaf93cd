//! Directory grants: other clients, snapshots and the trash see exactly the completed changes.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::thread;

use dfs_tests::cluster::sh;
use dfs_tests::real::clock::eventually;
use rustix::process::Signal;

use super::limits;
use super::rig::Rig;
use super::tree::{Seen, Tree, assert_same, state};

const STEPS: usize = 24;

/// Every kind of change that can be queued, and some that cannot, below a plain and a setgid directory.
const CHANGES: &str = "
    for top in plain setgid; do (
        cd $top; mkdir -p a/b gone; echo one > a/one; : > a/empty; seq 3000 > a/b/long; ln -s one a/link
        (umask 077; mkdir private; echo two > private/two); echo more >> a/one; chmod 604 a/one; chmod 711 a/b
        touch -d 2001-02-03 a/empty a/b; chgrp $(id -g) a/empty; echo old > old; echo new > new; mv new old; mv old a/b/moved
        rmdir gone; echo x > removed; rm removed; mv private a/; ln a/one hard; echo last > last; chmod 2755 last; mkdir z
    ) done";

/// Runs the steps on one mount while `observed` is inspected on another, from step `start` on. A step that has returned must be
/// seen as `after`, and one that has not begun as `before`.
fn watch(
    observed: &Tree,
    start: usize,
    (before, after): (Seen, Seen),
    run: impl Fn(usize) -> io::Result<()> + Sync,
) {
    let done = AtomicUsize::new(0);
    thread::scope(|scope| {
        let writer =
            scope.spawn(|| (0..STEPS).try_for_each(|step| run(step).map(|()| done.store(step + 1, SeqCst))));
        while done.load(SeqCst) < start && !writer.is_finished() {
            thread::sleep(std::time::Duration::from_micros(200));
        }
        // The newest steps come first: they are still queued.
        let newest = done.load(SeqCst);
        for step in (0..newest).rev().chain(newest..STEPS) {
            let (returned, seen, begun) = (done.load(SeqCst), observed.seen(step), done.load(SeqCst));
            assert!(step >= returned || seen == after, "{observed:?}: step {step} of {returned} is {seen:?}");
            assert!(step <= begun || seen == before, "{observed:?}: step {step} after {begun} is {seen:?}");
        }
        writer.join().unwrap().unwrap();
    });
}

fn another_mount_sees_completed_steps(rig: &Rig, writer: &Path, reader: &Path, mode: &str) {
    rig.queueing(|| {
        for start in [6, 12, 19, STEPS] {
            rig.wait_for_grants(writer);
            let [ours, theirs] =
                [writer, reader].map(|mount| Tree::at(mount, &format!("{mode}-built{start}")));
            watch(&theirs, start, (Seen::Missing, Seen::Whole), |step| ours.add(step));
            theirs.assert_whole(STEPS);
            assert_same(mode, &state(&ours.0), &state(&theirs.0));
        }
    });
    for start in [7, 18] {
        let [ours, theirs] = [writer, reader].map(|mount| Tree::at(mount, &format!("{mode}-removed{start}")));
        rig.wait_for_grants(writer);
        ours.build(STEPS);
        rig.queueing(|| watch(&theirs, start, (Seen::Whole, Seen::Missing), |step| ours.remove(step)));
        assert_eq!(fs::read_dir(&theirs.0).unwrap().count(), 0);
    }
}

fn attributes_match_on_all_mounts(rig: &Rig, writer: &Path, reader: &Path, mode: &str) {
    for uid in [0, 5001] {
        let name = format!("{mode}-user{uid}");
        let script = format!(
            "mkdir -p {name}/{{plain,setgid}}; cd {name}; chown {uid}:5002 *; chmod 2775 setgid
            setpriv --reuid {uid} --regid {uid} --clear-groups bash -ec '{CHANGES}'"
        );
        rig.wait_for_grants(writer);
        rig.queueing(|| sh(writer, &script));
        assert_same(&name, &state(&writer.join(&name)), &state(&reader.join(&name)));
        sh(&rig.cluster.local(""), &script);
        let list = r"find . -type d -printf '%p %m %U %G\n' -o -printf '%p %y %m %U %G %n %s\n' | sort";
        assert_eq!(sh(&reader.join(&name), list), sh(&rig.cluster.local(&name), list));
    }
}

fn snapshot_has_every_completed_step(rig: &Rig, writer: &Path, reader: &Path, mode: &str) {
    let (name, mut before) = (format!("{mode}-snapshot"), 0);
    let tree = Tree::at(writer, &name);
    rig.wait_for_grants(writer);
    let (done, result) = tree.build_during(|steps| {
        before = rig.queueing(|| steps(16));
        rig.dfs(&["snapshot", "create"], &tree.0, &["during"]);
        steps(4);
    });
    result.unwrap();
    Tree::at(reader, &format!("{name}/.snapshots/during")).assert_prefix(before, done);
    Tree::at(reader, &name).assert_whole(done);
}

fn removed_tree_is_restored_from_the_trash(rig: &Rig, writer: &Path, reader: &Path, mode: &str) {
    let name = format!("{mode}-trash");
    let tree = Tree::at(writer, &name);
    rig.wait_for_grants(writer);
    tree.build(STEPS);
    let unlinks = rig.count("unlink");
    rig.queueing(|| sh(writer, &format!("rm -r {name}")));
    assert!(rig.count("unlink") - unlinks < STEPS as f64 && !reader.join(&name).exists());
    rig.dfs(&["trash", "restore"], &tree.0, &[]);
    tree.assert_whole(STEPS);
    Tree::at(reader, &name).assert_whole(STEPS);
}

#[test]
fn queued_changes_are_coherent_and_respect_exports_and_quotas() {
    let rig = Rig::up(&[]);
    let modes = ["nowritebehind", "writebehind"].map(|mode| (mode, rig.mount(mode, &format!("tcp,{mode}"))));
    let reader = rig.cluster.mount();
    for (mode, writer) in &modes {
        another_mount_sees_completed_steps(&rig, writer.root(), &reader, mode);
        attributes_match_on_all_mounts(&rig, writer.root(), &reader, mode);
        snapshot_has_every_completed_step(&rig, writer.root(), &reader, mode);
        removed_tree_is_restored_from_the_trash(&rig, writer.root(), &reader, mode);
        limits::directory_quotas_hold(&rig, writer.root(), mode);
    }
    limits::exports_hold(&rig);
    rig.fsck();
}

#[test]
fn nothing_is_queued_with_directory_grants_off() {
    let rig = Rig::up_without_grants(&[
        "--servers",
        "1",
        "--replicas",
        "1",
        "--",
        "master",
        "--directory-grants",
        "off",
    ]);
    let mut writer = rig.mount("writer", "tcp,writebehind");
    Tree::at(writer.root(), "tree").build(STEPS);
    // Only a file that the master still counts as open would wait for the session's end.
    eventually("all files are closed", || {
        let list = rig.cluster.json(&["session", "list"]);
        list["sessions"].as_array().unwrap().iter().all(|session| session["open_files"] == 0)
    });
    writer.signal(Signal::KILL);
    Tree::at(&rig.cluster.mount(), "tree").assert_whole(STEPS);
    assert_eq!(rig.count("apply_changes"), 0.0);
    assert!(rig.count("lease_dir") > 0.0);
}
