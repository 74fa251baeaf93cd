//! The documented limits hold through a failover and a client restart, and cost is linear below them.
//!
//! `DFS_OPEN_FILES` sets the number of open files, and `DFS_DISTINCT_FILES` how many of them differ.

use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::sync::mpsc;

use dfs_tests::cluster::refusal;
use dfs_tests::real::threads;
use rustix::fs::{XattrFlags, getxattr, listxattr, setxattr};
use rustix::io::Errno;

use super::store::{Running, holds_the_mount, with_store};
use super::*;

const LIMIT: Duration = Duration::from_secs(3600);

/// A production cluster, and a mount with a supervisor and a descriptor store.
struct Rig {
    mount: Installed,
    supervisor: Running,
    _store: Running,
    mounter: Command,
    cluster: Cluster,
}

impl Rig {
    fn up(args: &[&str]) -> Rig {
        let cluster = Cluster::production_for(LIMIT, args);
        let (mount, mut mounter, mut plugin) = with_store(&cluster);
        // Polling would count as processor time.
        mounter.args(["-o", "nobusy_poll,allow_other"]);
        let (store, supervisor) = (Running(plugin.spawn().unwrap()), Running(mounter.spawn().unwrap()));
        until("deposit", || holds_the_mount(&store));
        Rig { mount, supervisor, _store: store, mounter, cluster }
    }

    /// Runs `check` after a failover, a restart of the client, and the replacement of its supervisor.
    fn check_after_faults(&mut self, check: impl Fn(&Rig)) {
        type Fault<'a> = &'a dyn Fn(&mut Rig);
        let leader = self.cluster.leader();
        let faults: [(&str, Fault<'_>); 3] = [
            ("failover", &|rig| drop(rig.cluster.dev("kill", &[&leader]))),
            ("restart", &|rig| drop(rig.mount.restart().unwrap())),
            ("new supervisor", &|rig| {
                assert!(rig.supervisor.stop(Signal::TERM).success());
                rig.supervisor = Running(rig.mounter.spawn().unwrap());
            }),
        ];
        for (name, fault) in faults {
            let began = clock::now();
            fault(self);
            let mkdir = format!("timeout -s KILL 300 mkdir '{}'", self.mount.path(name).display());
            self.mount.shell.run(&mkdir).expect(name);
            println!("{name}: the mount works after {:.1?}", clock::now() - began);
            check(self);
        }
    }

    /// Returns a count of the session with the most.
    fn count(&self, field: &str) -> u64 {
        let list = self.cluster.json(&["session", "list"]);
        list["sessions"].as_array().unwrap().iter().map(|it| it[field].as_u64().unwrap()).max().unwrap()
    }

    /// Returns the processor time and the MiB of memory that the client and the leader take for `run`.
    fn cost(&self, leader: u32, run: impl FnOnce()) -> [(Duration, usize); 2] {
        let pids = [self.mount.client(), leader];
        let before = pids.map(usage);
        run();
        // Releases follow in the background.
        std::thread::sleep(Duration::from_millis(30));
        [0, 1].map(|nth| {
            let (time, bytes) = usage(pids[nth]);
            (time - before[nth].0, bytes.saturating_sub(before[nth].1) >> 20)
        })
    }

    fn leader(&self) -> u32 {
        let file = self.cluster.local(&format!("cluster/run/{}.pid", self.cluster.leader()));
        fs::read_to_string(file).unwrap().trim().parse().unwrap()
    }

    /// Runs `add` on ten equal parts of `0..total`, and prints the cost of each.
    fn fill(&self, total: u64, mut add: impl FnMut(Range<u64>)) {
        let leader = self.leader();
        for part in (0..10).map(|nth| total * nth / 10..total * (nth + 1) / 10) {
            let [client, master] = self.cost(leader, || add(part.clone()));
            println!("{part:?}: time and MiB of the client {client:.2?}, of the master {master:.2?}");
        }
    }

    /// Asserts that `run(0)`, on a crowded file, costs about as much as `run(1)` on another. They alternate, so that both meet the
    /// same load of the machine.
    fn assert_same_cost(&self, run: impl Fn(usize)) {
        let (leader, mut times) = (self.leader(), [[Duration::ZERO; 2]; 2]);
        for file in [0, 1].repeat(8) {
            for (sums, (time, _)) in times.iter_mut().zip(self.cost(leader, || run(file))) {
                sums[file] += time;
            }
        }
        println!("crowded and other file, for the client and the master: {times:.2?}");
        assert!(times.iter().all(|[crowded, other]| 2 * *crowded < 3 * *other), "{times:?}");
    }
}

/// Returns a process's processor time, and its resident memory in bytes.
fn usage(pid: u32) -> (Duration, usize) {
    let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: both calls write only to these variables.
    let failed = unsafe {
        libc::clock_getcpuclockid(pid.cast_signed(), &raw mut clock)
            | libc::clock_gettime(clock, &raw mut time)
    };
    assert_eq!(failed, 0);
    let memory = fs::read_to_string(format!("/proc/{pid}/statm")).unwrap();
    let pages: usize = memory.split(' ').nth(1).unwrap().parse().unwrap();
    (Duration::new(time.tv_sec.cast_unsigned(), time.tv_nsec.try_into().unwrap()), pages * PAGE)
}

type Job = Box<dyn FnOnce(&mut Vec<File>) + Send>;

/// A thread with its own descriptor table. It keeps files open until it is dropped.
struct Holder(mpsc::Sender<Job>);

impl Holder {
    fn start() -> Holder {
        let (jobs, queue) = mpsc::channel::<Job>();
        threads::spawn("holder".to_owned(), || {
            let mut files = Vec::new();
            queue.into_iter().for_each(|job| job(&mut files));
        })
        .unwrap();
        Holder(jobs)
    }

    fn begin<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Vec<File>) -> T + Send + 'static,
    ) -> mpsc::Receiver<T> {
        let (done, result) = mpsc::channel();
        self.0.send(Box::new(move |files| done.send(job(files)).unwrap())).unwrap();
        result
    }

    fn run<T: Send + 'static>(&self, job: impl FnOnce(&mut Vec<File>) -> T + Send + 'static) -> T {
        self.begin(job).recv().unwrap()
    }
}

fn setting(name: &str, usual: u64) -> u64 {
    std::env::var(name).map_or(usual, |text| text.parse().unwrap())
}

#[test]
fn many_open_files_stay_open() {
    // This fits the usual limit on descriptors.
    const PER_THREAD: usize = 1000;
    let (total, distinct) = (setting("DFS_OPEN_FILES", 10_000), setting("DFS_DISTINCT_FILES", 1));
    let mut rig = Rig::up(&[]);
    let (at, other) = (rig.mount.at.clone(), rig.cluster.mount());
    let path = |at: &Path, nth: u64| at.join(format!("f{}", nth % distinct));
    // Smaller files are opened without a request at first.
    ["f0", "other"].into_iter().for_each(|name| open(&other.join(name)).set_len(2 << 20).unwrap());
    (1..distinct).for_each(|nth| drop(open(&path(&other, nth))));
    let mut holders = Vec::new();
    rig.fill(total, |part| {
        let start = |numbers: &[u64]| {
            let (holder, paths) =
                (Holder::start(), Vec::from_iter(numbers.iter().map(|nth| path(&at, *nth))));
            (
                holder.begin(move |files| files.extend(paths.iter().map(|path| File::open(path).unwrap()))),
                holder,
            )
        };
        let started = Vec::from_iter(Vec::from_iter(part).chunks(PER_THREAD).map(start));
        holders.extend(started.into_iter().map(|(done, holder)| done.recv().map(|()| holder).unwrap()));
    });
    let await_opens =
        |rig: &Rig| clock::within(LIMIT / 3, "all opens at the master", || rig.count("open_files") == total);
    await_opens(&rig);
    let (probe, paths) = (Holder::start(), [at.join("f0"), at.join("other")]);
    rig.assert_same_cost(|file| {
        let path = paths[file].clone();
        probe.run(move |_| drop([(); 100].map(|()| File::open(&path).unwrap())));
    });
    let check = |rig: &Rig| {
        await_opens(rig);
        let word = format!("{:?}", clock::now());
        for (holder, nth) in [(&holders[0], 0), (&holders[holders.len() - 1], total - 1)] {
            open(&path(&other, nth)).write_all_at(word.as_bytes(), 0).unwrap();
            let read = holder.run(move |files| content(&files[if nth == 0 { 0 } else { files.len() - 1 }]));
            assert!(read.unwrap().starts_with(word.as_bytes()));
        }
    };
    rig.check_after_faults(check);
    rig.mount.crash();
    rig.mount.shell.run(&format!("mkdir {}/crash", at.display())).unwrap();
    check(&rig);
    drop(holders);
    clock::within(LIMIT / 3, "all releases", || rig.count("open_files") == 0);
}

/// Write-locks a byte that touches no other one.
fn lock_byte(file: &File, nth: u64) -> Result<(), Errno> {
    let (l_type, l_start) = (libc::F_WRLCK.try_into().unwrap(), (2 * nth).cast_signed());
    let lock = libc::flock { l_type, l_whence: 0, l_start, l_len: 1, l_pid: 0 };
    // SAFETY: the descriptor is open, and the command takes this structure.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLK, &raw const lock) };
    if result == 0 { Ok(()) } else { Err(Errno::from_io_error(&io::Error::last_os_error()).unwrap()) }
}

/// Has a user lock this many ranges of the file `locked`.
fn lock_as_user(rig: &Rig, total: u64) -> Holder {
    let (user, path) = (Holder::start(), rig.mount.path("locked"));
    user.run(move |files| {
        files.push(open(&path));
        threads::become_user().unwrap();
    });
    rig.fill(total, |part| user.run(|files| part.for_each(|nth| lock_byte(&files[0], nth).unwrap())));
    user
}

fn assert_locked(rig: &Rig, name: &str, total: u64) {
    let file = open(&rig.cluster.path(name));
    assert_eq!([0, total / 2, total - 1].map(|nth| lock_byte(&file, nth)), [Err(Errno::AGAIN); 3]);
}

#[test]
fn many_locks_of_one_file_stay_held() {
    const TOTAL: u64 = 20_000;
    let mut rig = Rig::up(&[]);
    let (user, other) = (lock_as_user(&rig, TOTAL), rig.cluster.path("other"));
    open(&other).set_permissions(fs::Permissions::from_mode(0o666)).unwrap();
    let other = rig.mount.path("other");
    user.run(move |files| files.push(open(&other)));
    let next = std::cell::Cell::new(TOTAL);
    rig.assert_same_cost(|file| {
        let first = next.replace(next.get() + 100);
        user.run(move |files| (first..first + 100).for_each(|nth| lock_byte(&files[file], nth).unwrap()));
    });
    rig.check_after_faults(|rig| {
        assert_eq!(rig.count("locks"), next.get());
        assert_locked(rig, "locked", TOTAL);
    });
}

#[test]
#[ignore = "part of scripts/test-long.sh"]
fn locks_stay_held_at_their_limits() {
    const HALF: u64 = 32_768;
    let mut rig = Rig::up(&[]);
    let (user, root, at) = (lock_as_user(&rig, HALF), Holder::start(), rig.mount.at.clone());
    let one_more = |holder: &Holder| holder.run(|files| lock_byte(&files[0], HALF + 1));
    assert_eq!(one_more(&user), Err(Errno::NOLCK));
    root.run(move |files| {
        // All files but the first get local locks.
        for (nth, count) in [HALF].into_iter().chain([32; 512]).enumerate() {
            files.push(open(&at.join(format!("f{nth}"))));
            (0..count).for_each(|byte| lock_byte(&files[nth], byte).unwrap());
        }
    });
    assert_eq!(one_more(&root), Err(Errno::NOLCK));
    rig.check_after_faults(|rig| {
        assert_eq!((rig.count("locks"), one_more(&root)), (65_536 + 16_384, Err(Errno::NOLCK)));
        assert_locked(rig, "locked", HALF);
        assert_locked(rig, "f512", 32);
    });
    drop(root);
    until("root's unlocks", || rig.count("locks") == HALF);
    assert_eq!(one_more(&user), Err(Errno::NOLCK));
}

/// Returns an ACL with this many entries, in the kernel's format.
fn acl(entries: u32) -> Vec<u8> {
    let named = (0..entries - 4).map(|uid| (2, 1000 + uid));
    let all = [(1_u16, u32::MAX)].into_iter().chain(named).chain([4, 16, 32].map(|tag| (tag, u32::MAX)));
    let encode = |(tag, id): (u16, u32)| [&tag.to_le_bytes()[..], &[4, 0], &id.to_le_bytes()].concat();
    2_u32.to_le_bytes().into_iter().chain(all.flat_map(encode)).collect()
}

#[test]
fn names_and_attributes_hold_at_their_limits() {
    const ACL: &str = "system.posix_acl_access";
    let mut rig = Rig::up(&[]);
    let (long, target, value) = (OsStr::from_bytes(&[0xff; 255]), "t".repeat(4095), vec![7; 65_536]);
    let set = |path: &Path, name: &str, value: &[u8]| setxattr(path, name, value, XattrFlags::empty());
    let [named, link, values, names] =
        [long, "link".as_ref(), "values".as_ref(), "names".as_ref()].map(|name| rig.mount.at.join(name));
    [&named, &values, &names].into_iter().for_each(|path| drop(open(path)));
    rustix::fs::symlink(&target, &link).unwrap();
    set(&named, ACL, &acl(511)).unwrap();
    (0..16).for_each(|nth| set(&values, &format!("user.{nth}"), &value).unwrap());
    (0..256).for_each(|nth| set(&names, &format!("user.{nth:0250}"), b"").unwrap());
    rig.check_after_faults(|rig| {
        assert_eq!(
            rustix::fs::mkdir(rig.mount.path(&"n".repeat(256)), 0o755.into()),
            Err(Errno::NAMETOOLONG)
        );
        assert_eq!(
            rustix::fs::symlink(format!("{target}t"), rig.mount.path("longer")),
            Err(Errno::NAMETOOLONG)
        );
        assert_eq!(set(&named, ACL, &acl(512)), Err(Errno::TOOBIG));
        assert_eq!(set(&named, "user.more", &vec![0; 65_537]), Err(Errno::TOOBIG));
        assert_eq!([&values, &names].map(|path| set(path, "user.more", b"x")), [Err(Errno::NOSPC); 2]);
        for at in [&rig.mount.at, &rig.cluster.mount()] {
            let mut found = vec![0; 65_536];
            assert!(fs::read_dir(at).unwrap().any(|entry| entry.unwrap().file_name() == long));
            assert_eq!(fs::read_link(at.join("link")).unwrap(), Path::new(&target));
            let len = getxattr(at.join(long), ACL, &mut found[..]).unwrap();
            assert_eq!(found[..len], acl(511));
            assert_eq!(getxattr(at.join("values"), "user.15", &mut found[..]), Ok(value.len()));
            assert!(found == value);
            assert_eq!(listxattr(at.join("names"), &mut found[..]), Ok(65_536));
        }
    });
}

#[test]
#[ignore = "part of scripts/test-long.sh"]
fn links_hold_at_their_limit() {
    let mut rig = Rig::up(&[]);
    let file = rig.mount.path("file");
    drop(open(&file));
    let link = |rig: &Rig, nth: u64| rustix::fs::link(&file, rig.mount.path(&format!("link{nth}")));
    rig.fill(65_534, |part| part.for_each(|nth| link(&rig, nth).unwrap()));
    rig.check_after_faults(|rig| {
        assert_eq!(link(rig, 65_534), Err(Errno::MLINK));
        assert_eq!(rig.cluster.path("link0").metadata().unwrap().nlink(), 65_535);
    });
}

#[test]
#[ignore = "part of scripts/test-long.sh"]
fn replicas_hold_at_their_limit() {
    let mut rig = Rig::up(&["--servers", "17", "--chunk-size", "64KiB"]);
    let path = rig.cluster.path("file");
    let set_goal = |rig: &Rig, goal| rig.cluster.try_dfs(&["goal", "set", path.to_str().unwrap(), goal]);
    drop(open(&path));
    until("a goal of 16", || set_goal(&rig, "16").status.success());
    rig.check_after_faults(|rig| {
        assert!(refusal(&set_goal(rig, "17")).contains("16"));
        let word = format!("{:?}", clock::now());
        let file = open(&rig.mount.path("file"));
        file.write_all_at(word.as_bytes(), 0).and_then(|()| file.sync_all()).unwrap();
        until("16 replicas", || rig.cluster.holders(&path).len() == 16);
        assert!(fs::read(&path).unwrap().starts_with(word.as_bytes()));
    });
}

#[test]
fn chunk_sizes_beyond_the_limits_are_refused() {
    for size in ["32KiB", "96KiB", "128MiB"] {
        let mut init = Command::new(binaries().join("dfs-master"));
        let why = refusal(
            &init.args(["init", "--data", "/dev/null/unused", "--chunk-size", size]).output().unwrap(),
        );
        assert!(why.contains("not a power of two from 64KiB to 64MiB"), "{size}: {why}");
    }
}
