//! Directory leases: what they save, how every change ends them, and files that are opened without a request.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use dfs_client::fs::{ConnectOptions, PublishOptions};
use dfs_tests::cluster::sh;
use dfs_tests::real::clock::eventually;
use dfs_tests::rot::evidence;
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

use super::rig::{ATTEMPTS, Rig, put, sync_dir};
use super::tree::{Tree, assert_same, describe, pattern, state};

/// Longer than a metadata lease.
const IDLE: Duration = Duration::from_secs(9);
/// Requests that daemons send by themselves.
const BACKGROUND: [&str; 5] = ["heartbeat", "keep_alive", "find_leader", "watch_trust", "servers"];
const LEN: usize = 5000;

/// Scripts for a second mount. Each runs in its own directory, with the files `a` and `b`, a symlink and an empty subdirectory.
const MOUNT_CHANGES: [&str; 20] = [
    "echo new > new",
    "mkdir new",
    "ln -s a new",
    "mkfifo new",
    "ln a new",
    "ln a ../linked",
    "rm a",
    "rmdir sub",
    "mv a new",
    "mv a b",
    "mv a ../moved",
    "mv sub new",
    "chmod 600 a",
    "chown 5001:5002 a",
    "touch -d 2001-02-03 a",
    "setfattr -n user.note -v x a",
    "truncate -s 1 a",
    "echo more >> a",
    "printf X 1<> a",
    "touch sub/new; chmod 700 .",
];
const OTHER_CHANGES: [&str; 7] = ["write", "publish", "rename", "remove", "chmod", "trash", "snapshot"];

fn populate(dir: &Path) {
    fs::create_dir_all(dir.join("sub")).unwrap();
    put(&dir.join("a"), b"first").unwrap();
    put(&dir.join("b"), b"second").unwrap();
    std::os::unix::fs::symlink("a", dir.join("link")).unwrap();
}

/// Looks up names before it lists the directory, because a listing could hide stale entries by refreshing them.
fn view(dir: &Path) -> Vec<String> {
    let mut lines = ["a", "b", "new", "sub"].map(|name| describe(dir, Path::new(name))).to_vec();
    lines.extend(state(dir));
    lines
}

fn client_requests(rig: &Rig) -> f64 {
    rig.requests().iter().filter(|(op, _)| !BACKGROUND.contains(&op.as_str())).map(|(_, count)| count).sum()
}

/// Makes one of [`OTHER_CHANGES`] through the library, as the gateway does.
async fn change_by_library(fs: &dfs_client::fs::Filesystem, name: &str) -> dfs_client::fs::Result<()> {
    let a = format!("/leased/{name}/a");
    match name {
        "write" => fs.write(a, "FIRST").await,
        "rename" => fs.rename(a, "/leased/rename/new").await,
        "remove" => fs.remove_file(a).await,
        "chmod" => fs.set_permissions(a, Permissions::from_mode(0o600)).await,
        _ => {
            let file = fs.create_atomic(a, 0o644).await?;
            file.write_all_at(b"published", 0).await?;
            file.publish(&PublishOptions::default()).await.map(drop)
        }
    }
}

#[test]
fn unchanged_tree_is_reread_without_requests_and_every_change_is_seen_at_once() {
    let rig = Rig::up(&[]);
    let (ours, theirs) = (rig.mount("reader", "tcp"), rig.cluster.path("leased"));
    let leased = ours.root().join("leased");
    let numbers = (0..MOUNT_CHANGES.len()).map(|nth| nth.to_string());
    let names: Vec<String> = numbers.chain(OTHER_CHANGES.map(str::to_owned)).collect();
    names.iter().for_each(|name| populate(&theirs.join(name)));
    rig.dfs(&["snapshot", "create"], &theirs.join("snapshot"), &["before"]);
    sh(&theirs, "rm trash/a snapshot/a; echo changed > snapshot/b; echo new > snapshot/new");

    let read_all = || names.iter().map(|name| view(&leased.join(name))).collect::<Vec<_>>();
    let before = read_all();
    assert!(rig.count("lease_dir") >= names.len() as f64, "{:?}", rig.requests());
    std::thread::sleep(IDLE);
    let (counts, sent) = (rig.requests(), client_requests(&rig));
    assert_eq!(read_all(), before);
    // Without leases, each of these directories costs more than five requests. A slow reader sends more renewals.
    let sent = client_requests(&rig) - sent;
    assert!(sent < 2.0 * names.len() as f64, "{sent} requests: {counts:?}, then {:?}", rig.requests());
    assert!(rig.count("renew_dirs") > 0.0);

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut options = ConnectOptions::new();
    options.credential(rig.cluster.credential_of("mount"));
    let library = runtime.block_on(options.connect(&rig.masters)).unwrap();
    let mut after = Vec::new();
    for (nth, name) in names.iter().enumerate() {
        let (dir, what) = (theirs.join(name), MOUNT_CHANGES.get(nth).copied().unwrap_or(name));
        assert_same(what, &view(&leased.join(name)), &before[nth]);
        match name.as_str() {
            _ if nth < MOUNT_CHANGES.len() => _ = sh(&dir, what),
            "trash" => rig.dfs(&["trash", "restore"], &dir.join("a"), &[]),
            "snapshot" => rig.dfs(&["snapshot", "restore"], &dir, &["before"]),
            _ => runtime.block_on(change_by_library(&library, name)).unwrap(),
        }
        after.push((what, view(&leased.join(name))));
        assert_ne!(after[nth].1, before[nth], "{what}");
    }
    runtime.block_on(library.close()).unwrap();
    let fresh = rig.mount("fresh", "tcp");
    for (name, (what, seen)) in names.iter().zip(&after) {
        assert_same(what, seen, &view(&fresh.root().join("leased").join(name)));
    }
}

/// Creates a directory through the first mount, and opens one of its files on `reader` without a request. Returns that file, its
/// path below the mounts, and its contents, which the reader has not read.
fn open_leased(rig: &Rig, reader: &Path, dir: &str) -> (File, String, Vec<u8>) {
    for attempt in 0..ATTEMPTS {
        let (dir, contents) = (format!("{dir}{attempt}"), pattern(attempt, LEN));
        let name = format!("{dir}/file");
        fs::create_dir(rig.cluster.path(&dir)).unwrap();
        put(&rig.cluster.path(&name), &contents).unwrap();
        // A lease does not cover a file until the master has its writer's release.
        sync_dir(&rig.cluster.path(&dir)).unwrap();
        std::thread::sleep(Duration::from_millis(50 << attempt));
        assert_eq!(fs::read_dir(reader.join(&dir)).unwrap().count(), 1);
        let before = rig.count("open");
        let file = File::open(reader.join(&name)).unwrap();
        if rig.count("open") == before {
            return (file, name, contents);
        }
    }
    panic!("every open in {dir} sent a request");
}

fn read(file: &File) -> Vec<u8> {
    let mut bytes = vec![0; file.metadata().unwrap().len().try_into().unwrap()];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

fn survives_removal(rig: &Rig, reader: &Path) {
    for keep in ["off", "1d"] {
        fs::create_dir(rig.cluster.path(keep)).unwrap();
        rig.dfs(&["trash", "set"], &rig.cluster.path(keep), &["--keep", keep]);
        for (who, mount) in [("own", reader), ("other", &rig.cluster.mount())] {
            let (file, name, contents) = open_leased(rig, reader, &format!("{keep}/unlink-{who}"));
            fs::remove_file(mount.join(&name)).unwrap();
            assert!(!reader.join(&name).exists() && read(&file) == contents, "{name}");

            let (file, name, contents) = open_leased(rig, reader, &format!("{keep}/replace-{who}"));
            put(&mount.join("replacement"), b"new").unwrap();
            fs::rename(mount.join("replacement"), mount.join(&name)).unwrap();
            assert_eq!(fs::read(reader.join(&name)).unwrap(), b"new");
            assert!(read(&file) == contents, "{name}");
        }
    }
}

fn sees_writes(rig: &Rig, reader: &Path) {
    let writer = |name: &str| File::options().write(true).open(rig.cluster.path(name)).unwrap();
    let (file, name, mut contents) = open_leased(rig, reader, "written");
    assert!(read(&file) == contents);
    let open = writer(&name);
    open.write_all_at(b"XY", LEN as u64 - 1).unwrap();
    contents.splice(LEN - 1.., *b"XY");
    assert!(read(&file) == contents);

    let (file, name, contents) = open_leased(rig, reader, "mapped");
    // SAFETY: a new mapping, at an address of the kernel's choice.
    let map =
        unsafe { mmap(std::ptr::null_mut(), LEN, ProtFlags::READ, MapFlags::SHARED, &file, 0) }.unwrap();
    // SAFETY: the mapping outlives all calls, and the file does not shrink.
    let first = || unsafe { map.cast::<u8>().read_volatile() };
    assert_eq!(first(), contents[0]);
    let open = writer(&name);
    open.write_all_at(b"X", 0).unwrap();
    assert_eq!(first(), b'X');
    // SAFETY: the mapping is not used again.
    unsafe { munmap(map, LEN) }.unwrap();
}

/// A process's locks belong to the file, whichever descriptor took them. An OFD lock of the same process shows whether they are held.
fn shares_locks_with_other_descriptors(rig: &Rig, reader: &Path) {
    let prelude = "import fcntl, os, struct
def request(fd, command): return struct.unpack('hhqqi', fcntl.fcntl(fd, command, struct.pack('hhqqi', fcntl.F_WRLCK, 0, 0, 0, 0)))[0]";
    for (dir, release) in [("closed", "os.close(b)"), ("unlocked", "fcntl.lockf(b, fcntl.LOCK_UN)")] {
        let (_, name, _) = open_leased(rig, reader, dir);
        let steps = format!(
            "a, b = (os.open('{name}', os.O_RDONLY) for _ in 'ab'); fcntl.lockf(a, fcntl.LOCK_SH); {release}
request(os.open('{name}', os.O_RDWR), fcntl.F_OFD_SETLK)"
        );
        sh(reader, &format!("python3 -c \"{prelude}\n{steps}\""));
    }
    rig.wait_for_grants(reader);
    let steps = "os.mkdir('locked'); [open(f'locked/{n}', 'w').close() for n in range(4)]
writer = os.open('locked/new', os.O_RDWR | os.O_CREAT); fcntl.lockf(writer, fcntl.LOCK_EX)
assert request(os.open('locked/new', os.O_RDONLY), fcntl.F_OFD_GETLK) == fcntl.F_WRLCK";
    rig.queueing(|| sh(reader, &format!("python3 -c \"{prelude}\n{steps}\"")));
}

/// The listing brings the files' locations. Each replica is the corrupt one for some of the files.
fn reads_around_corrupt_replicas(rig: &Rig, reader: &Path) {
    let files = || (0..12).map(|nth| (nth, format!("corrupt/{nth}"), pattern(100 + nth, LEN)));
    fs::create_dir(rig.cluster.path("corrupt")).unwrap();
    files().for_each(|(_, name, contents)| put(&rig.cluster.path(&name), &contents).unwrap());
    files().for_each(|(nth, _, contents)| rig.corrupt(&contents, nth % 2));
    assert_eq!(fs::read_dir(reader.join("corrupt")).unwrap().count(), files().count());
    files().for_each(|(_, name, contents)| assert!(fs::read(reader.join(name)).unwrap() == contents));
    let noticed = || ["cs1", "cs2", "cs3"].iter().any(|server| evidence(&rig.cluster, server) > 0);
    eventually("a server has found a corrupt replica", noticed);
}

/// Also covers builds under grants, to save a failover.
fn survives_a_leader_kill(rig: &Rig, reader: &Path) {
    let (plain, behind) = (rig.mount("plain", "tcp"), rig.mount("behind", "tcp,writebehind"));
    let (leader, batches) = (rig.cluster.leader(), rig.count("apply_changes"));
    let (mut behind_built, mut opened) = (None, None);
    let plain_built = Tree::at(plain.root(), "plain").build_during(|plain_steps| {
        behind_built = Some(Tree::at(behind.root(), "behind").build_during(|behind_steps| {
            _ = (plain_steps(16), behind_steps(16));
            assert!(rig.count("apply_changes") > batches);
            opened = Some(open_leased(rig, reader, "failover"));
            rig.cluster.send_signal(&leader, rustix::process::Signal::KILL);
            rig.cluster.wait_for_successor(&leader);
            _ = (plain_steps(16), behind_steps(16));
        }));
    });
    let (file, name, contents) = opened.unwrap();
    fs::remove_file(rig.cluster.path(&name)).unwrap();
    assert!(read(&file) == contents);
    for (mount, name, (done, result)) in
        [(plain, "plain", plain_built), (behind, "behind", behind_built.unwrap())]
    {
        result.and_then(|()| sync_dir(&mount.root().join(name))).unwrap();
        Tree::at(reader, name).assert_whole(done);
    }
}

#[test]
fn file_opened_without_a_request_survives_removal_writes_corruption_and_a_leader_kill() {
    let rig = Rig::up(&[]);
    let reader = rig.mount("reader", "tcp");
    survives_removal(&rig, reader.root());
    sees_writes(&rig, reader.root());
    shares_locks_with_other_descriptors(&rig, reader.root());
    reads_around_corrupt_replicas(&rig, reader.root());
    survives_a_leader_kill(&rig, reader.root());
}
