//! Guarantees of open descriptors, on one client and between two: synchronous and direct writes, appends, and
//! concurrent changes of times and permissions.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, SystemTime};

use dfs_tests::cluster::{Cluster, sh};
use dfs_tests::real::clock::eventually;

const NOBODY: &str = "setpriv --reuid 65534 --regid 65534 --clear-groups";

fn create_file(path: &Path, bytes: &[u8]) -> File {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path).unwrap();
    file.write_all_at(bytes, 0).unwrap();
    file
}

#[test]
fn synchronous_write_acknowledged_before_a_client_crash_survives() {
    let cluster = Cluster::up(&[]);
    let second = cluster.mount_again();
    let path = cluster.path("log");
    let created = create_file(&path, b"old\n");
    // The file's next open bypasses the page cache.
    created.set_permissions(Permissions::from_mode(0o666)).unwrap();
    drop(created);
    let mut log = OpenOptions::new().append(true).custom_flags(libc::O_DSYNC).open(&path).unwrap();
    log.write_all(b"committed\n").unwrap();
    cluster.dev("kill", &["mount"]);
    assert_eq!(fs::read(second.0.join("log")).unwrap(), b"old\ncommitted\n");
}

#[test]
fn process_killed_in_a_synchronous_write_does_not_block_the_file() {
    let cluster = Cluster::up(&["--servers", "1", "--replicas", "1"]);
    let second = cluster.mount_again();
    let path = cluster.path("log");
    create_file(&path, b"old\n").sync_all().unwrap();
    let server = cluster.holders(&path).remove(0);
    cluster.dev("pause", &[&server]);
    let write = "dd if=/dev/zero of=log bs=4096 count=1 conv=notrunc oflag=append,dsync status=none";
    let mut dd = Command::new("sh")
        .args(["-c", &format!("exec {write}")])
        .current_dir(cluster.mount())
        .spawn()
        .unwrap();
    thread::sleep(Duration::from_millis(500));
    dd.kill().unwrap();
    assert!(!dd.wait().unwrap().success(), "it was done without the server");
    cluster.resume(&server);
    // The interrupted write may or may not have taken effect.
    let len: usize = sh(&second.0, "timeout 60 cat log | wc -c").trim().parse().unwrap();
    assert!([4, 4100].contains(&len), "{len}");
}

/// After a failed write, the kernel resets the file's size to the one that it has cached.
#[test]
fn failed_direct_write_does_not_truncate() {
    let cluster = Cluster::shared_production();
    let second = cluster.mount_again();
    drop(create_file(&cluster.path("f"), &[b'a'; 4096]));
    let rw = |path: &Path, flags| {
        OpenOptions::new().read(true).write(true).custom_flags(flags).open(path).unwrap()
    };
    let one = rw(&cluster.path("f"), libc::O_DIRECT);
    assert_eq!(one.metadata().unwrap().len(), 4096);
    let two = rw(&second.0.join("f"), 0);
    two.write_all_at(&[b'b'; 100_000], 4096).unwrap();
    two.sync_all().unwrap();
    let nowhere = std::ptr::without_provenance(4096);
    // SAFETY: the kernel copies from the address, at which nothing is mapped, or fails.
    let written = unsafe { libc::pwrite(one.as_raw_fd(), nowhere, 4096, 1 << 30) };
    assert_eq!((written, io::Error::last_os_error().raw_os_error()), (-1, Some(libc::EFAULT)));
    assert_eq!(fs::metadata(second.0.join("f")).unwrap().len(), 104_096);
}

#[test]
fn range_copy_stops_writing_once_its_process_is_killed() {
    let cluster = Cluster::up(&["--servers", "2", "--replicas", "1"]);
    let source = cluster.path("source");
    create_file(&source, &[b'a'; 500_000]).sync_all().unwrap();
    let paused = cluster.holders(&source).remove(0);
    let mut names = (0..40).map(|n| cluster.path(&format!("target{n}")));
    let target = names.find(|path| {
        create_file(path, b"old").sync_all().unwrap();
        cluster.holders(path)[0] != paused
    });
    let target = target.expect("a file on the other server");
    cluster.dev("pause", &[&paused]);
    let mut cp = Command::new("cp").arg(&source).arg(&target).stderr(Stdio::null()).spawn().unwrap();
    eventually("the truncation", || fs::metadata(&target).unwrap().len() != 3);
    // `cp` has truncated the target, and now waits for the server.
    thread::sleep(Duration::from_millis(200));
    assert!(cp.try_wait().unwrap().is_none(), "the source was read from somewhere");
    cp.kill().unwrap();
    cp.wait().unwrap();
    drop(create_file(&target, b"new"));
    cluster.resume(&paused);
    assert_eq!(fs::read(&source).unwrap().len(), 500_000);
    thread::sleep(Duration::from_millis(500));
    assert_eq!(fs::read(&target).unwrap(), b"new");
}

/// `rsync --inplace` and builds with fixed timestamps do this.
#[test]
fn write_is_visible_although_the_mtime_was_reset() {
    let cluster = Cluster::shared_production();
    let second = cluster.mount_again();
    drop(create_file(&cluster.path("f"), &[b'a'; 10_000]));
    let one = File::open(cluster.path("f")).unwrap();
    let two = OpenOptions::new().write(true).open(second.0.join("f")).unwrap();
    let before = two.metadata().unwrap().modified().unwrap();
    for round in 0..4u8 {
        let mut buf = [0; 10_000];
        one.read_exact_at(&mut buf, 0).unwrap();
        two.write_all_at(&[round; 10_000], 0).unwrap();
        two.set_modified(before).unwrap();
        one.read_exact_at(&mut buf, 0).unwrap();
        assert!(buf == [round; 10_000], "round {round}: {}", buf[0]);
        assert_eq!(one.metadata().unwrap().modified().unwrap(), before);
    }
}

#[test]
fn lines_appended_by_two_clients_are_not_torn() {
    const LINES: usize = 400;
    let cluster = Cluster::shared_production();
    let second = cluster.mount_again();
    let append = |path: &Path| OpenOptions::new().append(true).create(true).open(path).unwrap();
    // The first client to open the file has it to itself until the second does.
    let logs = [append(&cluster.path("log")), append(&second.0.join("log"))];
    thread::scope(|scope| {
        for (mut log, writer_name) in logs.into_iter().zip(["one", "two"]) {
            scope.spawn(move || {
                for line in 0..LINES {
                    // Lines have 101 bytes, so that each ends at another offset in its page.
                    log.write_all(format!("{writer_name}{line:0>97}\n").as_bytes()).unwrap();
                }
            });
        }
    });
    let text = fs::read_to_string(cluster.path("log")).unwrap();
    for writer_name in ["one", "two"] {
        let lines = text.lines().filter_map(|line| line.strip_prefix(writer_name)?.parse::<usize>().ok());
        assert!(lines.eq(0..LINES), "{writer_name}: not all of its lines, in their order");
    }
    assert_eq!(text.len(), 2 * LINES * 101);
}

#[test]
fn write_clears_a_setuid_bit_set_by_another_client() {
    let cluster = Cluster::shared_production();
    let second = cluster.mount_again();
    let path = cluster.path("program");
    drop(create_file(&path, b"one"));
    fs::set_permissions(&path, Permissions::from_mode(0o777)).unwrap();
    // The writer opens the file before the chmod, and makes no call that would refresh its attributes.
    let script = format!("exec {NOBODY} sh -c 'exec 3>>program; echo open; read go; echo two >&3'");
    let mut writer = Command::new("sh")
        .args(["-c", &script])
        .current_dir(cluster.mount())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    io::Read::read_exact(writer.stdout.as_mut().unwrap(), &mut [0; 5]).unwrap();
    let there = second.0.join("program");
    fs::set_permissions(&there, Permissions::from_mode(0o4777)).unwrap();
    writer.stdin.take().unwrap().write_all(b"go\n").unwrap();
    assert!(writer.wait().unwrap().success());
    assert_eq!(fs::metadata(&there).unwrap().mode() & 0o7777, 0o777);
}

#[test]
fn explicit_mtime_lasts_until_the_next_write() {
    let cluster = Cluster::shared_production();
    let second = cluster.mount_again();
    let one = create_file(&cluster.path("f"), b"one");
    one.sync_all().unwrap();
    let there = second.0.join("f");
    fs::metadata(&there).unwrap();
    one.write_all_at(b"two", 0).unwrap();
    let then = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    let set = |time| File::options().write(true).open(&there).unwrap().set_modified(time).unwrap();
    sh(&second.0, "touch -d @1000000000 f");
    assert_eq!(fs::metadata(&there).unwrap().modified().unwrap(), then);
    assert_eq!(one.metadata().unwrap().modified().unwrap(), then);
    // A write also replaces an mtime that is in the future.
    let future = SystemTime::UNIX_EPOCH + Duration::from_secs(4_000_000_000);
    set(future);
    one.write_all_at(b"three", 0).unwrap();
    one.sync_all().unwrap();
    assert!(fs::metadata(&there).unwrap().modified().unwrap() < future);
}

#[test]
fn open_fifo_and_directory_outlive_their_names() {
    let cluster = Cluster::shared();
    // The kernel caches their attributes for 8 s.
    let script = r#"
        mkfifo p; exec 3<>p; rm p; mkdir d; cd d; rmdir ../d
        sleep 9
        echo said >&3; read -r line <&3; echo "$line"; stat -L -c '%F %h %u %a' /proc/self/fd/3 .
    "#;
    let local = cluster.local("here");
    fs::create_dir(&local).unwrap();
    assert_eq!(sh(&cluster.mount(), script), sh(&local, script));
}

#[test]
fn write_across_request_boundary_is_complete_while_another_mount_reads() {
    const MIB: usize = 1 << 20;
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    let mut expected = vec![b'.'; 3 * MIB];
    drop(create_file(&cluster.path("f"), &expected));
    let reader = File::open(second.0.join("f")).unwrap();
    let writer = OpenOptions::new().write(true).open(cluster.path("f")).unwrap();
    let writes = [(MIB - 4, 8), (MIB - 1, 1), (MIB, 1), (2 * MIB - 1, 2), (17, 4 * MIB - 20)];
    for (byte, (at, len)) in (b'a'..).zip(writes) {
        writer.write_all_at(&vec![byte; len], at as u64).unwrap();
        expected.resize(expected.len().max(at + len), 0);
        expected[at..at + len].fill(byte);
        let mut found = vec![0; expected.len()];
        reader.read_exact_at(&mut found, 0).unwrap();
        assert!(found == expected, "{len} bytes at {at}");
    }
    OpenOptions::new().append(true).open(cluster.path("f")).unwrap().write_all(b"appended").unwrap();
    expected.extend(b"appended");
    assert!(fs::read(second.0.join("f")).unwrap() == expected);
}
