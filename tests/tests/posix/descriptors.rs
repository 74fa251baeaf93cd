//! What open descriptors promise on a mount, and between two: synchronous and direct writes, appended lines, times and
//! permissions that another mount sets meanwhile.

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

const NOBODY: &str = "setpriv --reuid 65534 --regid 65534 --clear-groups";

fn make(path: &Path, bytes: &[u8]) -> File {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path).unwrap();
    file.write_all_at(bytes, 0).unwrap();
    file
}

#[test]
fn what_a_synchronous_write_acknowledged_outlives_its_mount() {
    let cluster = Cluster::up(&[]);
    let second = cluster.mount_again();
    let path = cluster.path("log");
    let made = make(&path, b"old\n");
    // Its next opening bypasses the kernel's pages.
    made.set_permissions(Permissions::from_mode(0o666)).unwrap();
    drop(made);
    let mut log = OpenOptions::new().append(true).custom_flags(libc::O_DSYNC).open(&path).unwrap();
    log.write_all(b"committed\n").unwrap();
    cluster.dev("kill", &["mount"]);
    assert_eq!(fs::read(second.0.join("log")).unwrap(), b"old\ncommitted\n");
}

#[test]
fn a_program_killed_in_a_synchronous_write_keeps_nobody_from_the_file() {
    let cluster = Cluster::up(&["--servers", "1", "--replicas", "1"]);
    let second = cluster.mount_again();
    let path = cluster.path("log");
    make(&path, b"old\n").sync_all().unwrap();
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
    // What it wrote had been taken, or not.
    let len: usize = sh(&second.0, "timeout 60 cat log | wc -c").trim().parse().unwrap();
    assert!([4, 4100].contains(&len), "{len}");
}

/// The kernel sets a file's size back after a write that went wrong, to what it knows of it.
#[test]
fn a_direct_write_that_fails_cuts_nothing() {
    let cluster = Cluster::production(&[]);
    let second = cluster.mount_again();
    drop(make(&cluster.path("f"), &[b'a'; 4096]));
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
fn a_copy_whose_program_was_killed_writes_nothing_any_more() {
    let cluster = Cluster::up(&["--servers", "2", "--replicas", "1"]);
    let source = cluster.path("source");
    make(&source, &[b'a'; 500_000]).sync_all().unwrap();
    let away = cluster.holders(&source).remove(0);
    let mut names = (0..40).map(|n| cluster.path(&format!("target{n}")));
    let target = names.find(|path| {
        make(path, b"old").sync_all().unwrap();
        cluster.holders(path)[0] != away
    });
    let target = target.expect("a file on the other server");
    cluster.dev("pause", &[&away]);
    let mut cp = Command::new("cp").arg(&source).arg(&target).stderr(Stdio::null()).spawn().unwrap();
    while fs::metadata(&target).unwrap().len() == 3 {
        thread::sleep(Duration::from_millis(5));
    }
    // It has cut the file, and waits for the server now.
    thread::sleep(Duration::from_millis(200));
    assert!(cp.try_wait().unwrap().is_none(), "the source was read from somewhere");
    cp.kill().unwrap();
    cp.wait().unwrap();
    drop(make(&target, b"new"));
    cluster.resume(&away);
    assert_eq!(fs::read(&source).unwrap().len(), 500_000);
    thread::sleep(Duration::from_millis(500));
    assert_eq!(fs::read(&target).unwrap(), b"new");
}

/// As `rsync --inplace` and builds with fixed times do.
#[test]
fn a_write_shows_although_its_program_set_the_time_back() {
    let cluster = Cluster::production(&[]);
    let second = cluster.mount_again();
    drop(make(&cluster.path("f"), &[b'a'; 10_000]));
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
fn lines_that_two_mounts_append_are_whole() {
    const LINES: usize = 400;
    let cluster = Cluster::production(&[]);
    let second = cluster.mount_again();
    let append = |path: &Path| OpenOptions::new().append(true).create(true).open(path).unwrap();
    // Who opens it first has it alone then.
    let logs = [append(&cluster.path("log")), append(&second.0.join("log"))];
    thread::scope(|scope| {
        for (mut log, who) in logs.into_iter().zip(["one", "two"]) {
            scope.spawn(move || {
                for line in 0..LINES {
                    // Of 101 bytes, so that each ends elsewhere in its page.
                    log.write_all(format!("{who}{line:0>97}\n").as_bytes()).unwrap();
                }
            });
        }
    });
    let text = fs::read_to_string(cluster.path("log")).unwrap();
    for who in ["one", "two"] {
        let lines = text.lines().filter_map(|line| line.strip_prefix(who)?.parse::<usize>().ok());
        assert!(lines.eq(0..LINES), "{who}: not all of its lines, in their order");
    }
    assert_eq!(text.len(), 2 * LINES * 101);
}

#[test]
fn bits_that_another_mount_has_set_go_with_the_next_write() {
    let cluster = Cluster::production(&[]);
    let second = cluster.mount_again();
    let path = cluster.path("program");
    drop(make(&path, b"one"));
    fs::set_permissions(&path, Permissions::from_mode(0o777)).unwrap();
    // Its descriptor is open before, and it looks at nothing.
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
fn a_time_that_is_set_stands_until_the_next_write() {
    let cluster = Cluster::production(&[]);
    let second = cluster.mount_again();
    let one = make(&cluster.path("f"), b"one");
    one.sync_all().unwrap();
    let there = second.0.join("f");
    fs::metadata(&there).unwrap();
    one.write_all_at(b"two", 0).unwrap();
    let then = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    let set = |time| File::options().write(true).open(&there).unwrap().set_modified(time).unwrap();
    sh(&second.0, "touch -d @1000000000 f");
    assert_eq!(fs::metadata(&there).unwrap().modified().unwrap(), then);
    assert_eq!(one.metadata().unwrap().modified().unwrap(), then);
    // From one in the future a write brings it back.
    let future = SystemTime::UNIX_EPOCH + Duration::from_secs(4_000_000_000);
    set(future);
    one.write_all_at(b"three", 0).unwrap();
    one.sync_all().unwrap();
    assert!(fs::metadata(&there).unwrap().modified().unwrap() < future);
}

#[test]
fn what_is_open_is_there_when_its_name_is_gone() {
    let cluster = Cluster::up(&[]);
    // The kernel believes for 8 s what it was told of them.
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
    let cluster = Cluster::up(&[]);
    let second = cluster.mount_again();
    let mut expected = vec![b'.'; 3 * MIB];
    drop(make(&cluster.path("f"), &expected));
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
