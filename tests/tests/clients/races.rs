//! Applications on two clients that use one name at the same time. One system call takes several FUSE requests, and the
//! other client can act between them.

#![allow(clippy::disallowed_methods, reason = "programs write to a mount as they like")]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Barrier, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use dfs_tests::cluster::Cluster;
use dfs_tests::late::late;
use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags};
use rustix::mount::{MountFlags, UnmountFlags};

#[test]
fn constant_opens_do_not_starve_another_client() {
    /// A recall takes some tens of milliseconds.
    const TIMEOUT: Duration = Duration::from_secs(30);
    type Use = fn(&Path);
    let uses: [(&str, Use); 3] = [
        ("read", |path| drop(File::open(path).unwrap())),
        ("append", |path| OpenOptions::new().append(true).open(path).unwrap().write_all(b"x").unwrap()),
        ("replace", |path| fs::write(path, "x").unwrap()),
    ];
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    for ((busy, busy_call), (other, other_call)) in
        uses.iter().flat_map(|busy| uses.map(|other| (*busy, other)))
    {
        let name = format!("{busy}-{other}");
        let (here, there) = (cluster.path(&name), second.0.join(&name));
        fs::write(&here, "").unwrap();
        let (began, done) = (Instant::now(), AtomicBool::new(false));
        let (tick, ticks) = mpsc::sync_channel(0);
        thread::scope(|scope| {
            scope.spawn(|| {
                let tick = tick;
                while !done.load(Ordering::Relaxed) && began.elapsed() < TIMEOUT {
                    busy_call(&here);
                    let _ = tick.try_send(());
                }
            });
            ticks.iter().take(10).for_each(|()| other_call(&there));
            done.store(true, Ordering::Relaxed);
        });
        assert!(began.elapsed() < TIMEOUT, "{other} was starved by {busy}");
    }
}

/// The bound is a number of truncations and not a time, because a busy machine slows those down too.
#[test]
fn constant_truncations_do_not_starve_a_writer() {
    /// The limit for each thread during fifty rounds of open, write and close. About a thousand is usual.
    const TRUNCATIONS_MAX: usize = 15_000;
    let cluster = Cluster::shared();
    let (second, third) = (cluster.mount_again(), cluster.mount_again());
    let open = |path: &Path| OpenOptions::new().write(true).open(path).unwrap();
    // A truncation inside a chunk takes two log records. A truncation to zero takes one, and drops the chunk.
    for size in [5000, 0] {
        fs::write(cluster.path("f"), [7; 9000]).unwrap();
        let (truncators, written) =
            ([open(&cluster.path("f")), open(&second.0.join("f"))], AtomicBool::new(false));
        thread::scope(|scope| {
            for file in &truncators {
                scope.spawn(|| {
                    let turns = (0..TRUNCATIONS_MAX).take_while(|_| !written.load(Ordering::Relaxed));
                    assert!(
                        turns.map(|_| file.set_len(size).unwrap()).count() < TRUNCATIONS_MAX,
                        "the writer waited for all to {size}"
                    );
                });
            }
            (0..50).for_each(|_| open(&third.0.join("f")).write_all(&vec![1; 1 << 20]).unwrap());
            written.store(true, Ordering::Relaxed);
        });
    }
}

#[test]
fn constantly_replaced_file_is_always_present_and_complete() {
    const PROBES: usize = 80;
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    let (here, there) = (cluster.path("f"), second.0.join("f"));
    fs::write(&here, "whole").unwrap();
    let probe = || -> io::Result<bool> {
        fs::set_permissions(&there, Permissions::from_mode(0o600))?;
        OpenOptions::new().write(true).open(&there)?;
        Ok(fs::read(&there)? == b"whole" && fs::metadata(&there)?.len() == 5)
    };
    let wrong: Vec<_> = thread::scope(|scope| {
        let prober = scope.spawn(|| {
            late(|| (0..PROBES).map(|_| probe()).filter(|seen| !matches!(seen, Ok(true))).collect())
        });
        while !prober.is_finished() {
            fs::write(cluster.path("new"), "whole").unwrap();
            fs::rename(cluster.path("new"), &here).unwrap();
        }
        prober.join().unwrap()
    });
    assert!(wrong.is_empty(), "{} of {PROBES}, the first: {:?}", wrong.len(), wrong[0]);
}

#[test]
fn open_dir_is_empty_after_rmdir_by_another_client() {
    let cluster = Cluster::up(&[]);
    let second = cluster.mount_again();
    let local = cluster.local("here");
    fs::create_dir(&local).unwrap();
    let inodes = || rustix::fs::statvfs(&second.0).map(|fs| fs.f_files - fs.f_ffree).unwrap();
    let results = |here: &Path, there: &Path, is_trashed: bool| {
        fs::write(there.join("f"), "").unwrap();
        let before = inodes();
        fs::create_dir(there.join("d")).unwrap();
        let (dir, file, mode) = (File::open(here.join("d")).unwrap(), here.join("f"), Mode::RWXU);
        fs::remove_dir(there.join("d")).unwrap();
        cluster.wait_for("an end of the directory", |_| is_trashed || inodes() == before);
        [
            rustix::fs::statat(&dir, "x", AtFlags::empty()).map(drop),
            rustix::fs::openat(&dir, "x", OFlags::CREATE | OFlags::WRONLY, mode).map(drop),
            rustix::fs::mkdirat(&dir, "x", mode),
            rustix::fs::symlinkat("y", &dir, "x"),
            rustix::fs::linkat(CWD, &file, &dir, "x", AtFlags::empty()),
            rustix::fs::renameat(CWD, &file, &dir, "x"),
            rustix::fs::unlinkat(&dir, "x", AtFlags::empty()),
            rustix::fs::fgetxattr(&dir, "system.posix_acl_access", &mut [0_u8; 64][..]).map(drop),
            rustix::fs::fsync(&dir),
            Dir::read_from(&dir).and_then(|mut names| names.try_for_each(|name| name.map(drop))),
        ]
    };
    let expected = results(&local, &local, false);
    assert_eq!(results(&cluster.mount(), &second.0, true), expected, "in the trash");
    cluster.turn_trash_off();
    assert_eq!(results(&cluster.mount(), &second.0, false), expected, "freed");
}

/// Workers claim jobs from a queue this way, and mail readers their messages.
#[test]
fn exactly_one_of_two_racing_renames_succeeds() {
    const NAMES: usize = 420;
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    for dir in ["new", "taken", "links"] {
        fs::create_dir(cluster.path(dir)).unwrap();
    }
    let names =
        |n| [format!("new/{n}"), if n % 2 == 0 { format!("taken/{n}") } else { format!("new/{n}.taken") }];
    for n in 0..NAMES {
        // In two of three cases, the new name exists.
        for path in names(n).iter().take(if n % 3 == 0 { 1 } else { 2 }).map(|name| cluster.path(name)) {
            match n % 7 {
                0 | 1 => fs::create_dir(&path),
                2 => std::os::unix::fs::symlink("target", &path),
                _ => fs::write(&path, ""),
            }
            .unwrap();
        }
        if n % 7 == 3 {
            fs::hard_link(cluster.path(&names(n)[0]), cluster.path(&format!("links/{n}"))).unwrap();
        }
    }
    let (together, current) = (Barrier::new(2), AtomicUsize::new(0));
    let take_all = |mount: &Path| -> Vec<_> {
        let take = |n| {
            let [from, to] = names(n).map(|name| mount.join(name));
            // Put some of the names into the kernel's cache first.
            let known = if n % 5 < 3 { fs::symlink_metadata(&from).map(drop) } else { Ok(()) };
            current.store(n, Ordering::Relaxed);
            together.wait();
            known.and_then(|()| fs::rename(from, to)).map_err(|error| error.kind())
        };
        (0..NAMES).map(take).collect()
    };
    let (here, there) = thread::scope(|scope| {
        let there = scope.spawn(|| take_all(&second.0));
        // Another process watches the new names of the later half.
        scope.spawn(|| {
            let began = Instant::now();
            while let n @ ..NAMES = current.load(Ordering::Relaxed) + 1
                && began.elapsed() < Duration::from_secs(200)
            {
                _ = (n > NAMES / 2).then(|| fs::symlink_metadata(cluster.path(&names(n - 1)[1])));
                thread::sleep(Duration::from_micros(200));
            }
        });
        (late(|| take_all(&cluster.mount())), there.join().unwrap())
    });
    let lost = Err(io::ErrorKind::NotFound);
    let results = here.into_iter().zip(there).enumerate();
    let wrong: Vec<_> =
        results.filter(|(_, both)| ![(Ok(()), lost), (lost, Ok(()))].contains(both)).collect();
    assert!(wrong.is_empty(), "{} of {NAMES}: {wrong:?}", wrong.len());
}

/// The kernel moves the inode that its lookup found. The master moves the inode that has the name when the request
/// arrives.
#[test]
fn rename_racing_with_a_replacement_shows_the_moved_inode() {
    const ROUNDS: u32 = 300;
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    let mounts = [cluster.mount(), second.0.clone()];
    let differ = |n: &u32| {
        let [old, new, moved, link] = ["old", "new", "moved", "link"].map(|name| format!("{n}/{name}"));
        let [here, there] = &mounts;
        fs::create_dir(there.join(n.to_string())).unwrap();
        fs::write(there.join(&new), "").unwrap();
        fs::write(there.join(&old), "").unwrap();
        if n % 2 == 1 {
            // The kernel knows the new file by another of its links.
            fs::hard_link(there.join(&new), there.join(&link)).unwrap();
            fs::metadata(here.join(&link)).unwrap();
        }
        // Keep the replaced inode alive. If it were gone, the kernel would repeat the lookup.
        let _open = File::open(here.join(&old)).unwrap();
        let together = Barrier::new(2);
        thread::scope(|scope| {
            scope.spawn(|| {
                together.wait();
                fs::rename(there.join(&new), there.join(&old)).unwrap();
            });
            together.wait();
            fs::rename(here.join(&old), here.join(&moved)).unwrap();
        });
        fs::metadata(here.join(&moved)).unwrap().ino() != fs::metadata(there.join(&moved)).unwrap().ino()
    };
    assert_eq!((0..ROUNDS).filter(differ).count(), 0, "of {ROUNDS}");
}

/// The protection against rename races must not affect calls that do not race.
#[test]
fn renames_among_hard_links_match_a_local_filesystem() {
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    let local = cluster.local("here");
    fs::create_dir(&local).unwrap();
    let results = [(&cluster.mount(), &second.0), (&local, &local)].map(|(here, there)| {
        fs::write(there.join("a"), "").unwrap();
        for name in ["b", "c", "d", "e"] {
            fs::hard_link(there.join("a"), there.join(name)).unwrap();
        }
        let rename = |from, to| fs::rename(here.join(from), here.join(to));
        let unlink = |name| fs::remove_file(there.join(name));
        let probe = |name| fs::metadata(here.join(name)).map(drop);
        let steps = [
            rename("b", "a"),
            unlink("a"),
            probe("c"),
            unlink("c"),
            rename("d", "x"),
            rename("b", "y"),
            rename("e", "x"),
        ];
        let names = ["a", "b", "c", "d", "e", "x", "y"].map(probe);
        [steps, names].map(|results| results.map(|result| result.map_err(|error| error.kind())))
    });
    assert_eq!(results[0], results[1]);
}

/// Creates files in one directory and lists it, on both mounts. Where that is allowed, this makes a client invalidate
/// all of its kernel's dentries.
fn fill_a_directory(mounts: [&Path; 2]) {
    const BUSY: Duration = Duration::from_secs(3);
    fs::create_dir(mounts[0].join("busy")).unwrap();
    let began = Instant::now();
    thread::scope(|scope| {
        for (client, busy) in mounts.map(|mount| mount.join("busy")).into_iter().enumerate() {
            scope.spawn(move || {
                for n in (0_u32..).take_while(|_| began.elapsed() < BUSY) {
                    fs::write(busy.join(format!("{client}.{n}")), "").unwrap();
                    assert!(fs::read_dir(&busy).unwrap().count() > 0);
                }
            });
        }
    });
}

#[test]
fn submount_survives_contention_on_a_directory() {
    let cluster = Cluster::up(&[]);
    let second = cluster.mount_again();
    let inside = second.0.join("inside");
    fs::create_dir(&inside).unwrap();
    rustix::mount::mount("none", &inside, "tmpfs", MountFlags::empty(), None).unwrap();
    fill_a_directory([&cluster.path(""), &second.0]);
    fs::metadata(&inside).unwrap();
    rustix::mount::unmount(&inside, UnmountFlags::empty()).expect("the submount survives");
}

/// The client has looked `sub` up in the cluster's root, so it is called back for that directory too.
#[test]
fn change_in_the_clusters_root_does_not_reach_the_mount_of_a_subdirectory() {
    let cluster = Cluster::up(&[]);
    fs::create_dir_all(cluster.path("sub/inside")).unwrap();
    let second = cluster.mount_again_with("subdir=/sub");
    let inside = second.0.join("inside");
    rustix::mount::mount("none", &inside, "tmpfs", MountFlags::empty(), None).unwrap();
    fs::create_dir(cluster.path("inside")).unwrap();
    rustix::mount::unmount(&inside, UnmountFlags::empty()).expect("the submount survives");
}

#[test]
fn submount_in_a_container_survives_with_the_submounts_option() {
    let cluster = Cluster::up(&[]);
    let second = cluster.mount_again_with("submounts");
    let inside = second.0.join("inside");
    fs::create_dir(&inside).unwrap();
    // The namespace drops its copies of other tests' mounts, which otherwise could not end.
    let script = r#"for other in $(findmnt -rn -o TARGET -t fuseblk.dfs,fuse.dfs); do [ "$other" = "$1" ] || umount -lc "$other"; done
        mount -t tmpfs none "$1/inside" && : >"$1/inside/own" && echo && read -r _ && test -e "$1/inside/own""#;
    let mut container = Command::new("unshare")
        .args(["--mount", "--propagation", "private", "sh", "-c", script, "sh"])
        .arg(&second.0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    container.stdout.take().unwrap().read_exact(&mut [0]).expect("the container mounts its tmpfs");
    assert!(!inside.join("own").exists(), "the mount can't see that");
    fill_a_directory([&cluster.path(""), &second.0]);
    container.stdin.take().unwrap().write_all(b"\n").unwrap();
    assert!(container.wait().unwrap().success(), "the submount survives");
}

#[test]
fn tree_walk_sees_remote_changes_to_prefetched_files() {
    const DIRS: usize = 100;
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    for dir in 0..DIRS {
        fs::create_dir(cluster.path(&dir.to_string())).unwrap();
        (0..5).for_each(|file| fs::write(cluster.path(&format!("{dir}/{file}")), "old").unwrap());
    }
    let listed =
        |dir: &Path| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name()).collect::<Vec<_>>();
    for (nth, dir) in listed(&second.0).iter().enumerate() {
        let mut wanted: BTreeMap<OsString, String> =
            (0..5).map(|file| (file.to_string().into(), "old".to_owned())).collect();
        // Change directories rarely, so that the client keeps prefetching for the reader.
        if nth > DIRS / 2 && nth % 8 == 0 {
            let other = cluster.path("").join(dir);
            for (name, bytes) in [("0", "new"), ("1", "longer"), ("2", ""), ("5", "made")] {
                fs::write(other.join(name), bytes).unwrap();
                wanted.insert(name.into(), bytes.to_owned());
            }
            fs::remove_file(other.join("3")).unwrap();
            wanted.remove(OsStr::new("3"));
        }
        let dir = second.0.join(dir);
        let read = |name: OsString| (name.clone(), fs::read_to_string(dir.join(name)).unwrap());
        assert_eq!(listed(&dir).into_iter().map(read).collect::<BTreeMap<_, _>>(), wanted, "{nth}");
    }
}
