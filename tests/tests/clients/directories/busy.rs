//! Directories that several mounts change: the requests that a change costs, and what each mount sees of it.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use dfs_tests::cluster::sh;
use dfs_tests::real::clock::eventually;
use dfs_tests::real::threads::{self, USER};

use super::rig::{Rig, errno, put};

/// Runs `work` as a user who needs the directories' ACL.
fn as_user<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let work = || threads::become_user().map(|()| work()).unwrap();
    threads::spawn("user".into(), work).unwrap().join().unwrap()
}

/// Returns the requests during `work`, by operation.
fn requests_of(rig: &Rig, work: impl FnOnce() + Send + 'static) -> BTreeMap<String, f64> {
    let before = rig.requests();
    as_user(work);
    let mut requests = rig.requests();
    requests.retain(|op, count| {
        *count -= before.get(op).unwrap_or(&0.0);
        *count > 0.0
    });
    println!("{requests:?}");
    requests
}

fn sum(requests: &BTreeMap<String, f64>, ops: &[&str]) -> f64 {
    ops.iter().filter_map(|op| requests.get(*op)).sum()
}

/// Creates a directory, and returns its path on each mount.
fn create(mounts: &[&Path], name: &str) -> Vec<PathBuf> {
    sh(mounts[0], &format!("mkdir -m 770 team/{name}"));
    mounts.iter().map(|mount| mount.join("team").join(name)).collect()
}

/// Lets the mounts take turns to create, rename and remove a file. `between` follows each of those changes.
fn take_turns(dirs: &[PathBuf], files: std::ops::Range<u32>, mut between: impl FnMut(&Path, bool)) {
    for (nth, dir) in files.zip(dirs.iter().cycle()) {
        let [new, done] = ["new", "done"].map(|state| dir.join(format!("{nth}.{state}")));
        put(&new, b"data").unwrap();
        between(&new, true);
        fs::rename(&new, &done).unwrap();
        between(&new, false);
        fs::remove_file(&done).unwrap();
        between(&done, false);
    }
}

fn change_costs_the_same_for_any_number_of_mounts(rig: &Rig, mounts: &[&Path], reader: &Path) {
    const FILES: u32 = 40;
    let name = format!("of-{}", mounts.len());
    let (dirs, read) = (create(mounts, &name), reader.join("team").join(name));
    // The kernel skips the ACL for the owner.
    if mounts.len() == 2 {
        sh(&dirs[0], &format!("chown {USER} ."));
    }
    let work = |files, is_read: bool| {
        let (dirs, read) = (dirs.clone(), read.clone());
        move || {
            take_turns(&dirs, files, |_, _| assert!(!is_read || fs::read_dir(&read).unwrap().count() <= 1))
        }
    };
    as_user(work(0..12, true));
    let with_reader = requests_of(rig, work(20..20 + FILES, true));
    let alone = requests_of(rig, work(200..200 + FILES, false));
    // There are three changes for each file. A stalled machine makes the directory quiet, which costs a few callbacks.
    for requests in [&with_reader, &alone] {
        assert!(sum(requests, &["called_back"]) < f64::from(FILES), "{requests:?}");
    }
    assert!(sum(&alone, &["getattr", "getxattr", "listxattr"]) < f64::from(FILES), "{alone:?}");
}

fn every_mount_sees_each_change(rig: &Rig, mounts: &[&Path]) {
    let dirs = create(mounts, "exact");
    let (all, first) = (dirs.clone(), dirs[0].clone());
    as_user(move || {
        let mut last = None;
        take_turns(&all, 0..12, |path, exists| {
            let times = |dir| {
                fs::metadata(dir).map(|it| (it.modified().unwrap(), it.ctime(), it.ctime_nsec())).unwrap()
            };
            let now = times(&all[0]);
            assert!(last.replace(now) < Some(now), "{path:?} left the times at {now:?}");
            for dir in &all {
                assert_eq!(
                    (times(dir), dir.join(path.file_name().unwrap()).exists()),
                    (now, exists),
                    "{dir:?}"
                );
            }
        });
        // The kernel carries a cached name along into the busy directory.
        put(&all[1].with_file_name("moved"), b"").unwrap();
        fs::rename(all[1].with_file_name("moved"), all[1].join("moved")).unwrap();
        fs::rename(all[2].join("moved"), all[2].join("gone")).unwrap();
        assert!(!all[1].join("moved").exists());
    });
    // The creator derives the new file's ACL, and the others ask for it.
    let all = dirs.clone();
    as_user(move || {
        take_turns(&all, 0..8, |_, _| {});
        fs::OpenOptions::new().write(true).create_new(true).mode(0o640).open(all[1].join("acl")).unwrap();
    });
    assert_eq!(sh(&dirs[1], "getfacl -n acl"), sh(&dirs[2], "getfacl -n acl"));
    // The master trusts the permission checks of a mount's kernel.
    for (script, expected) in
        [(format!("setfacl -m u:{USER}:rx ."), libc::EACCES), (format!("setfacl -m u:{USER}:rwx ."), 0)]
    {
        sh(&first, &script);
        let all = dirs.clone();
        as_user(move || {
            all.iter().for_each(|dir| assert_eq!(errno(put(&dir.join("gone2"), b"")), expected, "{dir:?}"))
        });
    }
    eventually("the quiet directory is cached", || {
        let dir = dirs[1].clone();
        let stats = move || (0..20).for_each(|_| assert!(dir.exists() && !dir.join("absent").exists()));
        sum(&requests_of(rig, stats), &["getattr", "lookup", "lease_dir"]) == 0.0
    });
}

fn files_of_other_mounts_are_removed_in_batches(rig: &Rig, mounts: &[&Path]) {
    const FILES: u32 = 200;
    let dirs = create(mounts, "removed");
    let files = |dir: &Path| Vec::from_iter((0..FILES).map(|nth| dir.join(nth.to_string())));
    let [written, read, removed] = [0, 1, 2].map(|nth| files(&dirs[nth]));
    let gone = [written.clone(), read.clone()].concat();
    as_user(move || {
        written.iter().for_each(|file| put(file, b"data").unwrap());
        read.iter().for_each(|file| assert_eq!(fs::read(file).unwrap(), b"data"));
    });
    let requests = requests_of(rig, move || {
        removed.iter().for_each(|file| fs::remove_file(file).unwrap());
        assert!(gone.iter().all(|file| !file.exists()));
    });
    // The remover may skip 64 changes before it requests the grant, because its last requests were refused.
    assert!(sum(&requests, &["called_back", "unlink"]) < f64::from(FILES * 3 / 4), "{requests:?}");
}

#[test]
fn shared_directory_is_exact_and_calls_nobody_back() {
    let rig = Rig::up(&[]);
    let reader = rig.cluster.mount();
    sh(&reader, &format!("mkdir team; setfacl -m u:{USER}:rwx,d:u:{USER}:rwx team"));
    rig.dfs(&["quota", "set"], &reader.join("team"), &["--bytes", "1G", "--inodes", "100000"]);
    let processes = ["a", "b", "c", "d"].map(|name| rig.mount(name, "tcp"));
    let mounts = processes.each_ref().map(|mount| mount.root());
    change_costs_the_same_for_any_number_of_mounts(&rig, &mounts[..2], &reader);
    change_costs_the_same_for_any_number_of_mounts(&rig, &mounts, &reader);
    every_mount_sees_each_change(&rig, &mounts);
    files_of_other_mounts_are_removed_in_batches(&rig, &mounts);
}
