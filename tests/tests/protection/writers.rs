//! Open files under quotas, during snapshots, and after a restore from the trash.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use dfs_client::fs::Filesystem;
use dfs_tests::cluster::Cluster;
use dfs_tests::real::clock::poll;
use dfs_tests::real::work::close;
use rustix::fs::{FallocateFlags, copy_file_range, fallocate, statvfs};
use rustix::io::Errno;
use rustix::process::Signal;

use crate::shell::Shell;

const MIB: u64 = 1 << 20;
const BLOCK: usize = 4096;

fn open(path: &Path) -> File {
    File::options().read(true).write(true).create(true).truncate(false).open(path).unwrap()
}

fn append_to(path: &Path) -> File {
    File::options().append(true).create(true).open(path).unwrap()
}

fn errno<T>(result: io::Result<T>) -> Option<i32> {
    result.err().and_then(|error| error.raw_os_error())
}

/// Creates a directory with a quota of `mib` MiB.
fn limited(cluster: &Cluster, name: &str, mib: u64) {
    fs::create_dir(cluster.path(name)).unwrap();
    set_quota(cluster, name, &format!("{mib}M"));
}

fn set_quota(cluster: &Cluster, name: &str, bytes: &str) {
    _ = cluster.dfs(&["quota", "set", cluster.path(name).to_str().unwrap(), "--bytes", bytes]);
}

fn snapshot(cluster: &Cluster, dir: &str, name: &str) -> serde_json::Value {
    cluster.json(&["snapshot", "create", cluster.path(dir).to_str().unwrap(), name])
}

/// Repeats a write until it fails with EDQUOT, and returns the bytes accepted. `write` gets the bytes so far.
fn until_full(mut write: impl FnMut(u64) -> io::Result<usize>) -> u64 {
    let mut accepted = 0;
    while accepted < 256 * MIB {
        match write(accepted) {
            Ok(0) => break,
            Ok(bytes) => accepted += bytes as u64,
            failed => {
                assert_eq!(errno(failed), Some(libc::EDQUOT), "after {accepted} bytes");
                return accepted;
            }
        }
    }
    panic!("no EDQUOT after {accepted} bytes");
}

#[track_caller]
fn assert_filled(accepted: u64, limit_mib: u64, writers: u64) {
    let (limit, margin) = (limit_mib * MIB, writers * MIB);
    assert!(accepted.abs_diff(limit) <= margin, "{accepted} bytes accepted under a limit of {limit}");
}

#[track_caller]
fn assert_holds(path: &Path, byte: u8, len: u64) {
    let contents = fs::read(path).unwrap();
    assert_eq!(contents.len() as u64, len, "{path:?}");
    assert!(contents == vec![byte; contents.len()], "{path:?} has other bytes than {byte}");
}

#[test]
fn write_fails_at_a_byte_quota() {
    let cluster = Cluster::up(&[]);
    let second = cluster.mount_again();
    eight_writers(&cluster, &second.0);
    shared_appends(&cluster, &second.0);
    overwrites_and_freed_space(&cluster);
    sparse_files(&cluster);
    scattered_writes(&cluster);
    copies_and_fallocate(&cluster);
    quota_on_an_open_file(&cluster);
    Shell::new(&cluster).fsck();
}

fn eight_writers(cluster: &Cluster, second: &Path) {
    limited(cluster, "eight", 48);
    let path =
        |n: u8| if n.is_multiple_of(2) { cluster.mount() } else { second.into() }.join(format!("eight/{n}"));
    let write = |n: u8| {
        let len = [4000, 65_536, 300_001, 1 << 20][usize::from(n / 2)];
        let (mut file, data) = (File::create(path(n)).unwrap(), vec![n + 1; len]);
        let accepted = until_full(|_| file.write(&data));
        close(file).unwrap();
        assert_holds(&path(n), n + 1, accepted);
        accepted
    };
    let accepted = thread::scope(|scope| {
        let writers: Vec<_> = (0..8).map(|n| scope.spawn(move || write(n))).collect();
        writers.into_iter().map(|writer| writer.join().unwrap()).sum()
    });
    assert_filled(accepted, 48, 8);
}

/// Both mounts have the file open, so they write through.
fn shared_appends(cluster: &Cluster, second: &Path) {
    limited(cluster, "appends", 4);
    let files = [cluster.path("appends/log"), second.join("appends/log")].map(|path| append_to(&path));
    let data = &vec![7; 100_001];
    let accepted = thread::scope(|scope| {
        let writers = files.each_ref().map(|mut file| scope.spawn(move || until_full(|_| file.write(data))));
        writers.into_iter().map(|writer| writer.join().unwrap()).sum()
    });
    files.into_iter().for_each(|file| close(file).unwrap());
    assert_filled(accepted, 4, 2);
    assert_holds(&cluster.path("appends/log"), 7, accepted);
}

fn overwrites_and_freed_space(cluster: &Cluster) {
    limited(cluster, "exact", 4);
    fs::write(cluster.path("exact/other"), vec![1; 1 << 20]).unwrap();
    let (file, data) = (open(&cluster.path("exact/file")), vec![2; 16 * BLOCK]);
    assert_eq!(until_full(|at| file.write_at(&data, at)), 3 * MIB);
    assert_eq!(errno(file.write_at(&[2], 3 * MIB)), Some(libc::EDQUOT));
    file.write_all_at(&vec![3; 3 << 20], 0).unwrap();
    close(file).unwrap();
    // This open brings an empty allowance.
    let file = open(&cluster.path("exact/file"));
    fs::remove_file(cluster.path("exact/other")).unwrap();
    assert_eq!(until_full(|at| file.write_at(&[3; BLOCK], 3 * MIB + at)), MIB);
    close(file).unwrap();
    assert_holds(&cluster.path("exact/file"), 3, 4 * MIB);
}

fn sparse_files(cluster: &Cluster) {
    limited(cluster, "sparse", 4);
    let (file, data) = (open(&cluster.path("sparse/file")), vec![5; 16 * BLOCK]);
    file.write_all_at(&data, 0).unwrap();
    file.set_len(1 << 40).unwrap();
    // Its holes count until the master finalizes their chunk, but must not block other files.
    fs::write(cluster.path("sparse/dense"), vec![6; 2 << 20]).unwrap();
    // Four writes per chunk.
    let offset = |accepted: u64| (accepted + data.len() as u64) * 256;
    let accepted = until_full(|accepted| file.write_at(&data, offset(accepted)));
    assert_filled(accepted, 2, 1);
    file.write_all_at(&data, 0).expect("an overwrite adds nothing");
    assert_eq!(errno(file.write_at(&data, MIB)), Some(libc::EDQUOT), "a hole in an allocated chunk");
    close(file).unwrap();
    let (file, mut read) = (open(&cluster.path("sparse/file")), vec![0; data.len()]);
    for at in (0..accepted).step_by(data.len()).map(offset).chain([0]) {
        file.read_exact_at(&mut read, at).unwrap();
        assert!(read == data, "the write at {at} is lost");
    }
}

/// Each write opens another chunk, which counts in full until it is finalized.
fn scattered_writes(cluster: &Cluster) {
    limited(cluster, "scattered", 100);
    let file = open(&cluster.path("scattered/file"));
    file.set_len(10 << 30).unwrap();
    for n in 0..12 {
        file.write_all_at(&[7; BLOCK], n * 700 * MIB + 7).unwrap();
    }
    close(file).unwrap();
}

fn copies_and_fallocate(cluster: &Cluster) {
    limited(cluster, "copies", 12);
    fs::write(cluster.path("source"), vec![9; 24 << 20]).unwrap();
    let (from, to) = (File::open(cluster.path("source")).unwrap(), open(&cluster.path("copies/file")));
    for mode in [FallocateFlags::empty(), FallocateFlags::KEEP_SIZE, FallocateFlags::ZERO_RANGE] {
        assert_eq!(fallocate(&to, mode, 0, 12 * MIB + 1), Err(Errno::DQUOT));
    }
    fallocate(&to, FallocateFlags::KEEP_SIZE, 0, 12 * MIB).unwrap();
    let copied = until_full(|_| Ok(copy_file_range(&from, None, &to, None, 24 << 20)?));
    close(to).unwrap();
    assert_filled(copied, 12, 1);
    assert_holds(&cluster.path("copies/file"), 9, copied);
}

fn quota_on_an_open_file(cluster: &Cluster) {
    fs::create_dir(cluster.path("late")).unwrap();
    let (mut file, data) = (append_to(&cluster.path("late/file")), vec![4; 1 << 18]);
    file.write_all(&data).unwrap();
    set_quota(cluster, "late", "80M");
    let accepted = until_full(|_| file.write(&data)) + data.len() as u64;
    assert_filled(accepted, 80, 1);
    set_quota(cluster, "late", "none");
    file.write_all(&data).unwrap();
    close(file).unwrap();
    assert_holds(&cluster.path("late/file"), 4, accepted + data.len() as u64);
}

#[tokio::test(flavor = "multi_thread")]
async fn df_and_the_usage_attribute_are_current() {
    let cluster = Cluster::up(&[]);
    limited(&cluster, "dir", 8);
    fs::create_dir(cluster.path("dir/sub")).unwrap();
    fs::write(cluster.path("dir/sub/file"), vec![1; 3 << 20]).unwrap();
    let df = |name: &str| {
        let stats = statvfs(cluster.path(name)).unwrap();
        (stats.f_blocks * stats.f_frsize, stats.f_bavail * stats.f_frsize)
    };
    assert_eq!(["dir", "dir/sub", "dir/sub/file"].map(df), [(8 * MIB, 5 * MIB); 3]);
    assert!(df("").0 > 8 * MIB);
    Shell::new(&cluster).run(
        r#"usage() { getfattr --only-values -n dfs.usage "$1"; }
        says 3145728 usage dir; fill dir/sub/file 1; says 4194304 usage dir; says 4194304 usage dir/sub/file
        is '' getfattr -d -m - dir
        mkdir dir/gone; cd dir/gone; rmdir ../gone; stat -f . > /dev/null"#,
    );

    let library = Filesystem::connect(cluster.dev("addr", &[]).trim()).await.unwrap();
    let space = library.space("/dir/sub").await.unwrap();
    assert_eq!((space.total_bytes(), space.available_bytes()), (8 * MIB, 4 * MIB));
    let file = library.create("/dir/more").await.unwrap();
    assert_eq!(file.write_all_at(&vec![1; 5 << 20], 0).await.unwrap_err().errno(), libc::EDQUOT);
    file.close().await.unwrap();
    assert_eq!(library.metadata("/dir/more").await.unwrap().len(), 4 * MIB);
    library.close().await.unwrap();
}

#[test]
fn snapshots_cut_across_running_writers() {
    let cluster = Cluster::up(&[]);
    let second = cluster.mount_again();
    fs::create_dir(cluster.path("dir")).unwrap();
    // Two files are buffered, each by one mount. The third is open on both, and so is written through.
    let paths = [cluster.path("dir/0"), second.0.join("dir/1"), cluster.path("dir/2")];
    let (files, reader) = (paths.each_ref().map(|path| open(path)), open(&second.0.join("dir/2")));
    let record = |n: usize| (n as u64).to_le_bytes();
    let (written, stop) = (AtomicUsize::new(0), AtomicBool::new(false));
    let contents = |dir: &str| [0, 1, 2].map(|n| fs::read(cluster.path(&format!("{dir}/{n}"))).unwrap());
    let expected =
        |count| [0, 1, 2].map(|file| (file..count).step_by(3).flat_map(record).collect::<Vec<u8>>());
    let write = || {
        for n in (0..).take_while(|_| !stop.load(Ordering::SeqCst)) {
            let (at, mut read) = ((n / 3 * 8) as u64, [0; 8]);
            files[n % 3].write_all_at(&record(n), at).unwrap();
            written.store(n + 1, Ordering::SeqCst);
            if n % 3 == 2 {
                reader.read_exact_at(&mut read, at).unwrap();
                assert_eq!(read, record(n), "the other mount read a replaced chunk");
            }
        }
    };
    let take = |n| {
        let before = written.load(Ordering::SeqCst);
        assert_eq!(snapshot(&cluster, "dir", &format!("s{n}"))["unresponsive"], serde_json::json!([]));
        let found = contents(&format!("dir/.snapshots/s{n}"));
        (before, found)
    };
    let taken = thread::scope(|scope| {
        let writer = scope.spawn(write);
        let taken = scope.spawn(|| (0..4).map(take).collect::<Vec<_>>()).join();
        stop.store(true, Ordering::SeqCst);
        writer.join().unwrap();
        taken.unwrap()
    });
    files.iter().for_each(|file| file.sync_all().unwrap());
    assert!(contents("dir") == expected(written.into_inner()));
    for (n, (before, found)) in taken.into_iter().enumerate() {
        let count = found.iter().map(|file| file.len() / 8).sum();
        assert!(count >= before, "snapshot {n} has {count} of {before} earlier writes");
        assert!(found == expected(count), "snapshot {n} is not a prefix of the writes");
        assert!(found == contents(&format!("dir/.snapshots/s{n}")), "snapshot {n} has changed");
    }
    Shell::new(&cluster).fsck();
}

/// A process that writes lines to a file and keeps it open. A descriptor of this process would be flushed by every exec.
struct Logger(Child);

impl Logger {
    fn start(path: &Path) -> Logger {
        let mut tee = Command::new("tee");
        tee.arg(path).arg("/dev/stderr").stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        Logger(tee.spawn().unwrap())
    }

    /// Returns once write(2) has.
    fn write(&mut self, line: &str) {
        self.0.stdin.as_mut().unwrap().write_all(line.as_bytes()).unwrap();
        let mut echo = String::new();
        BufReader::new(self.0.stderr.as_mut().unwrap()).read_line(&mut echo).unwrap();
        assert_eq!(echo, line);
    }

    fn finish(mut self) {
        assert!(self.0.wait().unwrap().success());
    }
}

#[test]
fn snapshot_flushes_mounts_and_names_a_stopped_one() {
    let cluster = Cluster::up(&[]);
    let mut other = cluster.mount_process("frozen", &cluster.dev("addr", &[]));
    fs::create_dir(cluster.path("dir")).unwrap();
    let mut loggers = [cluster.path("dir/a"), other.root().join("dir/b")].map(|path| Logger::start(&path));
    let contents =
        |dir: &str| ["a", "b"].map(|name| fs::read_to_string(cluster.path(dir).join(name)).unwrap());
    loggers.iter_mut().for_each(|logger| logger.write("1\n"));
    assert_eq!(snapshot(&cluster, "dir", "first")["unresponsive"], serde_json::json!([]));
    loggers.iter_mut().for_each(|logger| logger.write("2\n"));

    other.signal(Signal::STOP);
    let created = snapshot(&cluster, "dir", "second");
    other.signal(Signal::CONT);
    let named = created["unresponsive"].as_array().unwrap();
    assert!(named.len() == 1 && named[0].as_str().unwrap().contains("frozen"), "{created}");

    loggers.iter_mut().for_each(|logger| logger.write("3\n"));
    loggers.into_iter().for_each(Logger::finish);
    assert_eq!(contents("dir"), ["1\n2\n3\n"; 2]);
    assert_eq!(contents("dir/.snapshots/first"), ["1\n"; 2]);
    let [responsive, stopped] = contents("dir/.snapshots/second");
    assert_eq!(responsive, "1\n2\n");
    assert!(["1\n", "1\n2\n"].contains(&stopped.as_str()), "{stopped:?}");
}

#[test]
fn open_files_follow_snapshots_and_restores() {
    let cluster = Cluster::up(&[]);
    let second = cluster.mount_again_with("relatime");
    fsync_after_a_snapshot_copies_nothing(&cluster, &second.0);
    snapshot_inodes_are_read_only_and_go_stale(&cluster, &second.0);
    truncated_contents_are_not_read_again(&cluster, &second.0);
    restored_inodes_are_usable(&cluster, &second.0);
    Shell::new(&cluster).fsck();
}

fn fsync_after_a_snapshot_copies_nothing(cluster: &Cluster, second: &Path) {
    fs::create_dir(cluster.path("synced")).unwrap();
    let file = open(&cluster.path("synced/file"));
    file.write_all_at(b"old", 0).unwrap();
    snapshot(cluster, "synced", "s");
    // The recall drops the client's cached locations, so fsync must ask the master.
    assert_eq!(fs::read(second.join("synced/file")).unwrap(), b"old");
    file.sync_all().unwrap();
    let chunks = |name: &str| {
        cluster.json(&["file", "info", cluster.path(name).to_str().unwrap()])["chunks"][0]["chunk"].clone()
    };
    let held = chunks("synced/.snapshots/s/file");
    assert!(!held.is_null());
    assert_eq!(chunks("synced/file"), held);
    file.write_all_at(b"new", 0).unwrap();
    file.sync_all().unwrap();
    assert_ne!(chunks("synced/file"), held);
    assert_eq!(fs::read(cluster.path("synced/.snapshots/s/file")).unwrap(), b"old");
}

fn snapshot_inodes_are_read_only_and_go_stale(cluster: &Cluster, second: &Path) {
    let shell = Shell::new(cluster).at(second);
    shell.run(
        r#"mkdir -p frozen/sub; head -c 16M /dev/zero | tr '\0' x > frozen/big; put frozen/sub/file one
        test ! -e frozen/.snapshots; test ! -e "$MNT/frozen/.snapshots"
        dfs snapshot create frozen s; is one cat "$MNT/frozen/.snapshots/s/sub/file"; cd frozen/.snapshots/s
        before=$(stat -c %x sub/file); is one cat sub/file; is "$before" stat -c %x sub/file; sync sub sub/file
        for change in touch 'chmod 600' 'truncate -s 0' rm 'tee -a' 'setfattr -n user.a'; do
          fails 'Read-only file system' $change sub/file < /dev/null
        done
        fails 'Read-only file system' mkdir sub/new; fails 'Read-only file system' setfattr -x system.posix_acl_default sub"#,
    );
    let (file, mut read) = (File::open(second.join("frozen/.snapshots/s/big")).unwrap(), [0; BLOCK]);
    file.read_exact_at(&mut read, 0).unwrap();
    let chunks = cluster.json(&["status"])["chunks"].as_u64().unwrap();
    shell.run("dfs trash set frozen --keep off; rm frozen/big; dfs snapshot delete frozen s; test ! -e frozen/.snapshots");
    assert_eq!(errno(fs::metadata(cluster.path("frozen/.snapshots"))), Some(libc::ENOENT));
    cluster.wait_for("the chunk's deletion", |status| status["chunks"].as_u64().unwrap() < chunks);
    // Cached data and replicas that await deletion are still correct.
    let mut at = 0;
    let failed = poll(Duration::from_secs(60), || {
        at = (at + 5 * MIB) % (16 * MIB);
        let result = file.read_exact_at(&mut read, at);
        assert!(result.is_err() || read == [b'x'; BLOCK]);
        Ok(result.err())
    });
    assert_eq!(failed.unwrap().and_then(|error| error.raw_os_error()), Some(libc::ESTALE));
}

/// The chunk of the old contents stays alive in the trash, and both mounts have its location.
fn truncated_contents_are_not_read_again(cluster: &Cluster, second: &Path) {
    let files = [cluster.path("rewritten"), second.join("rewritten")].map(|path| open(&path));
    let mut read = [0; 4];
    for (round, [one, other]) in [(1, [0, 1]), (2, [1, 0]), (3, [0, 1])] {
        files[one].write_all_at(b"old.", 0).unwrap();
        files[other].set_len(0).unwrap();
        files[one].write_all_at(&[round; 2], 0).unwrap();
        files[other].write_all_at(&[round; 1], 3).unwrap();
        for file in &files {
            file.read_exact_at(&mut read, 0).unwrap();
            assert_eq!(read, [round, round, 0, round]);
            file.sync_all().unwrap();
        }
    }
}

fn restored_inodes_are_usable(cluster: &Cluster, second: &Path) {
    fs::create_dir_all(cluster.path("tree/sub")).unwrap();
    let (file, dir) = (open(&cluster.path("tree/sub/file")), File::open(cluster.path("tree/sub")).unwrap());
    file.write_all_at(b"one ", 0).unwrap();
    fs::remove_dir_all(cluster.path("tree")).unwrap();
    assert_eq!([&file, &dir].map(|held| held.metadata().unwrap().nlink()), [0, 0]);
    file.write_all_at(b"two ", 4).unwrap();
    let shell = Shell::new(cluster);
    shell.run("dfs trash restore tree; is file ls tree/sub; put tree/sub/new new");
    assert_eq!(file.metadata().unwrap().nlink(), 1);
    file.write_all_at(b"three", 8).unwrap();
    close(file).unwrap();
    assert_eq!(fs::read(second.join("tree/sub/file")).unwrap(), b"one two three");

    // The first mount created this directory, and so answers lookups in it by itself.
    fs::create_dir(cluster.path("made")).unwrap();
    shell.at(second).run(
        r#"rmdir made; dfs trash restore made; test ! -e "$MNT/made/file"
        put made/file here; is here cat "$MNT/made/file""#,
    );
}
