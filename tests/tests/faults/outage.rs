//! Open files across an outage that is longer than the session lease.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#![allow(clippy::disallowed_methods, reason = "tests use the real clock and plain file writes")]

use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use dfs_tests::cluster::{Cluster, SecondMount, binaries, sh};
use dfs_tests::real::{clock::within, mapping::Mapping};

const SHORT_LEASE: &[&str] = &["--", "master", "--session-lease-ms", "5000"];
const PAGE: usize = 4096;

/// A cluster with a *near* mount, and a *far* mount whose link to the master can drop all traffic.
struct Rig {
    far: SecondMount,
    cluster: Cluster,
    down: Arc<AtomicBool>,
    /// Tests run one at a time: starting a process flushes every descriptor of this one.
    _turn: MutexGuard<'static, ()>,
}

impl Rig {
    fn up(args: &[&str]) -> Rig {
        static TURN: Mutex<()> = Mutex::new(());
        let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        let (cluster, down) = (Cluster::up(args), Arc::<AtomicBool>::default());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = listener.local_addr().unwrap().to_string();
        let (master, is_down) = (cluster.dev("addr", &[]), Arc::clone(&down));
        thread::spawn(move || {
            for client in listener.incoming().flatten().filter(|_| !is_down.load(Ordering::SeqCst)) {
                let Ok(server) = TcpStream::connect(master.trim()) else { return };
                forward(&client, &server, &is_down);
                forward(&server, &client, &is_down);
            }
        });
        let far = cluster.local("far");
        fs::create_dir(&far).unwrap();
        let mount = Command::new(binaries().join("dfs-fuse"))
            .args(["--master", &proxy, "-o", "tcp"])
            .arg(&far)
            .status();
        assert!(mount.unwrap().success());
        Rig { far: SecondMount(far), cluster, down, _turn: turn }
    }

    fn near(&self, name: &str) -> PathBuf {
        self.cluster.path(name)
    }

    fn far(&self, name: &str) -> PathBuf {
        self.far.0.join(name)
    }

    /// Creates a file on the far mount, syncs it and keeps it open.
    fn create(&self, name: &str, data: &[u8]) -> File {
        let file = open(&self.far(name));
        file.write_all_at(data, 0).unwrap();
        file.sync_all().unwrap();
        file
    }

    /// Cuts the link, runs `early`, waits for the session to expire, runs `late` and restores the link.
    fn outage<T>(&self, early: impl FnOnce() -> T, late: impl FnOnce()) -> T {
        let (held, wanted) = (open(&self.far("canary")), open(&self.near("canary")));
        held.lock().unwrap();
        self.down.store(true, Ordering::SeqCst);
        let result = early();
        wanted.lock().unwrap();
        late();
        self.down.store(false, Ordering::SeqCst);
        result
    }
}

fn forward(from: &TcpStream, to: &TcpStream, down: &Arc<AtomicBool>) {
    let (mut from, mut to, down) = (from.try_clone().unwrap(), to.try_clone().unwrap(), Arc::clone(down));
    to.set_nodelay(true).unwrap();
    thread::spawn(move || {
        let (mut buffer, mut dropping) = ([0; PAGE], false);
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            dropping |= down.load(Ordering::SeqCst);
            if !dropping && to.write_all(&buffer[..len]).is_err() {
                break;
            }
        }
        drop(to.shutdown(Shutdown::Both));
    });
}

fn open(path: &Path) -> File {
    File::options().read(true).write(true).create(true).truncate(false).open(path).unwrap()
}

fn contents(file: &File) -> io::Result<String> {
    let mut buffer = [0; 100];
    let len = file.read_at(&mut buffer, 0)?;
    Ok(String::from_utf8_lossy(&buffer[..len]).into_owned())
}

fn errno<T>(result: io::Result<T>) -> Option<i32> {
    result.err()?.raw_os_error()
}

fn map(file: &File) -> Mapping {
    Mapping::new(file, 0, PAGE).unwrap()
}

#[test]
fn descriptors_survive_the_default_lease_and_read_current_data() {
    let rig = Rig::up(&[]);
    let (writer, frozen) = (rig.create("written", b"aaaa"), rig.create("frozen", b"ice"));
    let reader = |name| {
        drop(rig.create(name, b"old"));
        let file = File::open(rig.far(name)).unwrap();
        assert_eq!(contents(&file).unwrap(), "old");
        file
    };
    let [grown, backdated, renamed] = ["grown", "backdated", "renamed"].map(reader);
    let mut log = File::options().append(true).open(rig.far("grown")).unwrap();
    let (dir, mut listing) = (File::open(&rig.far.0).unwrap(), fs::read_dir(&rig.far.0).unwrap());
    let changes =
        "printf longer > grown; touch -r backdated stamp; printf new > backdated; touch -r stamp backdated
        mv renamed moved; printf other > renamed; chattr +i frozen";
    rig.outage(|| (), || drop(sh(&rig.cluster.mount(), changes)));
    assert_eq!(contents(&backdated).unwrap(), "new");
    assert_eq!(contents(&grown).unwrap(), "longer");
    assert_eq!(contents(&renamed).unwrap(), "old");
    assert_eq!(contents(&frozen).unwrap(), "ice");
    assert_eq!(errno(frozen.write_at(b"x", 0)), Some(libc::EPERM));
    writer.write_all_at(b"b", 0).unwrap();
    writer.set_len(3).unwrap();
    writer.sync_all().unwrap();
    log.write_all(b"!").unwrap();
    assert_eq!(fs::read(rig.near("written")).unwrap(), b"baa");
    assert_eq!(fs::read(rig.near("grown")).unwrap(), b"longer!");
    dir.sync_all().unwrap();
    assert!(listing.any(|entry| entry.unwrap().file_name() == "written"));
    fs::write(rig.near("backdated"), b"newer").unwrap();
    assert_eq!(contents(&backdated).unwrap(), "newer");
}

/// Each reopen invalidates its file, which makes the kernel discard the size that a concurrent read has just fetched.
#[test]
fn reads_that_race_with_the_reopens_see_the_new_size() {
    const FILES: usize = 400;
    let rig = Rig::up(SHORT_LEASE);
    let path = |number: usize| format!("file{number}");
    (0..FILES).for_each(|number| fs::write(rig.near(&path(number)), b"old").unwrap());
    let files: Vec<_> = (0..FILES).map(|number| File::open(rig.far(&path(number))).unwrap()).collect();
    files.iter().for_each(|file| assert_eq!(contents(file).unwrap(), "old"));
    let grow = || (0..FILES).for_each(|number| fs::write(rig.near(&path(number)), b"longer").unwrap());
    rig.outage(|| (), grow);
    thread::scope(|scope| {
        for share in files.chunks(FILES / 8) {
            scope.spawn(|| share.iter().for_each(|file| assert_eq!(contents(file).unwrap(), "longer")));
        }
    });
}

#[test]
fn calls_that_wait_during_the_outage_complete() {
    type Call = fn(&File) -> io::Result<()>;
    let calls: [(&str, Call, &str); 7] = [
        ("read", |file| contents(file).map(|text| assert_eq!(text, "data")), "data"),
        ("write", |file| file.write_all_at(b"D", 0), "Data"),
        ("append", |mut file| file.write_all(b"+"), "data+"),
        ("truncate", |file| file.set_len(2), "da"),
        ("fsync", File::sync_all, "data"),
        ("chmod", |file| file.set_permissions(Permissions::from_mode(0o600)), "data"),
        ("lock", File::lock, "data"),
    ];
    let rig = Rig::up(SHORT_LEASE);
    // With a writer on the near mount, the far one has no grant and each call needs the master.
    let near = calls.map(|(name, ..)| open(&rig.near(name)));
    near.iter().for_each(|file| file.write_all_at(b"data", 0).unwrap());
    let far = calls.map(|(name, call, _)| {
        (File::options().read(true).write(true).append(name == "append").open(rig.far(name)).unwrap(), call)
    });
    let threads = rig.outage(|| far.map(|(file, call)| thread::spawn(move || call(&file))), || ());
    for ((thread, file), (name, _, expected)) in threads.into_iter().zip(&near).zip(calls) {
        thread.join().unwrap().unwrap_or_else(|error| panic!("{name}: {error}"));
        assert_eq!(contents(file).unwrap(), expected, "{name}");
    }
}

#[test]
fn mappings_and_running_programs_survive() {
    let rig = Rig::up(SHORT_LEASE);
    fs::set_permissions(rig.far.0.parent().unwrap(), Permissions::from_mode(0o755)).unwrap();
    sh(&rig.far.0, "cp /bin/sh shell; echo secret > private; chmod 755 . shell private");
    let mut command = Command::new(rig.far("shell"));
    command.args(["-c", "exec 3< private; echo ready; read go; read line <&3; echo $line"]);
    command.current_dir(&rig.far.0).uid(65534).gid(65534).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut output = BufReader::new(child.stdout.take().unwrap()).lines();
    assert_eq!(output.next().unwrap().unwrap(), "ready");
    let file = rig.create("dirty", b"a");
    let (dirty, clean) = (map(&file), map(&rig.create("clean", b"a")));
    let (contested, mut rival) = (map(&rig.create("contested", b"aa")), None);
    let rewritten = map(&rig.create("rewritten", b"aa"));
    let truncated = map(&rig.create("truncated", b"aa"));
    assert_eq!([&contested, &rewritten, &truncated].map(|mapping| mapping.get(0)), *b"aaa");
    assert_eq!((dirty.get(0), clean.get(0)), (b'a', b'a'));
    rig.outage(
        || (),
        || {
            dirty.store(0, b"d");
            contested.store(0, b"d");
            rival.insert(open(&rig.near("contested"))).write_all_at(b"r", 1).unwrap();
            rewritten.store(0, b"d");
            open(&rig.near("rewritten")).write_all_at(b"r", 1).unwrap();
            truncated.store(0, b"d");
            let path = std::ffi::CString::new(rig.near("truncated").to_str().unwrap()).unwrap();
            // SAFETY: `path` is a C string. The standard library has no truncation without an open.
            assert_eq!(unsafe { libc::truncate(path.as_ptr(), 1) }, 0);
            open(&rig.near("clean")).write_all_at(b"c", 0).unwrap();
            fs::set_permissions(rig.near("private"), Permissions::from_mode(0o000)).unwrap();
        },
    );
    within(Duration::from_secs(30), "the mapping shows the other mount's write", || clean.get(0) == b'c');
    file.sync_all().unwrap();
    assert_eq!(fs::read(rig.near("dirty")).unwrap(), b"d");
    assert_eq!(
        (contested.sync(), contents(&rival.unwrap()).unwrap()),
        (Err(rustix::io::Errno::IO), "ar".into())
    );
    // The other mount has closed this file before the outage ended.
    assert_eq!(
        (rewritten.sync(), fs::read(rig.near("rewritten")).unwrap()),
        (Err(rustix::io::Errno::IO), b"ar".into())
    );
    assert_eq!(
        (truncated.sync(), fs::read(rig.near("truncated")).unwrap()),
        (Err(rustix::io::Errno::IO), b"a".into())
    );
    drop(child.stdin.take());
    assert_eq!(output.next().unwrap().unwrap(), "secret");
    assert!(child.wait().unwrap().success());
}

#[test]
fn only_descriptors_that_lost_data_a_lock_or_their_file_fail() {
    let rig = Rig::up(SHORT_LEASE);
    let [locked, unlocked, deleted, dirty] =
        ["locked", "unlocked", "deleted", "dirty"].map(|name| rig.create(name, b"synced"));
    let bystanders = ["dirty", "locked"].map(|name| open(&rig.far(name)));
    locked.lock().unwrap();
    unlocked.lock().unwrap();
    unlocked.unlock().unwrap();
    rig.outage(
        || dirty.write_all_at(b" and lost", 6).unwrap(),
        || fs::remove_file(rig.near("deleted")).unwrap(),
    );
    assert_eq!(errno(dirty.sync_all()), Some(libc::EIO));
    for file in [&dirty, &locked, &deleted] {
        assert_eq!(errno(file.write_at(b"late", 0)), Some(libc::ESTALE));
    }
    for file in bystanders.iter().chain([&unlocked]) {
        file.write_all_at(b"S", 0).unwrap();
        assert_eq!(contents(file).unwrap(), "Synced");
    }
    // As after any failed writeback on Linux, every descriptor of the file reports the loss once.
    assert_eq!([(); 2].map(|()| errno(bystanders[0].sync_all())), [Some(libc::EIO), None]);
    bystanders[1].try_lock().unwrap();
}
