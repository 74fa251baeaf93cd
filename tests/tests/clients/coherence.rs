//! Cache coherence between two clients: a change by one is visible to the other at once, whatever that one has cached.
//!
//! Each change is combined with each probe, in both directions, and compared with the result in a local directory.

#![allow(clippy::disallowed_methods, reason = "programs write to a mount as they like")]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fmt::Write as _;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::mem::MaybeUninit;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use dfs_tests::cluster::Cluster;
use rustix::fs::{
    AtFlags, CWD, Dir, FallocateFlags, FileType, Mode, RawDir, RenameFlags, Timespec, Timestamps, XattrFlags,
    utimensat,
};

/// Observes the current state of something in a directory. It can be called repeatedly.
type Probe = Box<dyn FnMut() -> String>;
/// Creates a probe for a directory.
type NewProbe = fn(&Path) -> Probe;
/// Changes something in a directory.
type ClosedChange = fn(&Path);
/// Changes a file and returns it, still open.
type OpenChange = fn(&Path) -> File;
/// Makes a change, and returns the file if it stays open.
type Change = Box<dyn Fn(&Path) -> Option<File>>;

fn error(error: &io::Error) -> String {
    format!("errno {}", error.raw_os_error().unwrap_or(0))
}

/// Formats the fields of stat(2) that are the same on every filesystem.
fn describe_stat(meta: io::Result<fs::Metadata>) -> String {
    let meta = match meta {
        Ok(meta) => meta,
        Err(failed) => return error(&failed),
    };
    let kind = meta.file_type();
    let mut text = format!("{:o} {}:{}", meta.mode(), meta.uid(), meta.gid());
    if kind.is_file() {
        write!(text, " {} bytes {} links", meta.len(), meta.nlink()).unwrap();
    }
    if kind.is_char_device() {
        write!(text, " device {}", meta.rdev()).unwrap();
    }
    text
}

fn names(dir: &Path) -> String {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(failed) => return error(&failed),
    };
    let mut names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names.join(" ")
}

/// Lists names with their attributes. It first opens a file many times, so that the listing comes from the client: the
/// kernel serves listings from its own cache only while few files are opened.
fn long_listing(dir: &Path, describe_stat: fn(io::Result<fs::Metadata>) -> String) -> String {
    let opened = dir.with_extension("opened");
    for _ in 0..40 {
        File::options().create(true).append(true).open(&opened).unwrap();
    }
    let line = |entry: fs::DirEntry| format!("{:?} {}", entry.file_name(), describe_stat(entry.metadata()));
    let mut lines: Vec<String> = fs::read_dir(dir).unwrap().map(|entry| line(entry.unwrap())).collect();
    lines.sort();
    lines.join(", ")
}

/// Formats bytes as runs of equal values.
fn bytes(read: io::Result<Vec<u8>>) -> String {
    match read {
        Ok(bytes) => {
            let runs = bytes.chunk_by(|a, b| a == b);
            runs.map(|run| format!("{}x{}", run.len(), run[0])).collect::<Vec<_>>().join(" ")
        }
        Err(failed) => error(&failed),
    }
}

/// Reads a file, unless it is a pipe, whose open would wait for a writer.
fn read(path: &Path) -> String {
    match fs::metadata(path) {
        Ok(meta) if meta.file_type().is_fifo() => "a pipe".to_owned(),
        Ok(_) | Err(_) => bytes(fs::read(path)),
    }
}

fn attribute(path: &Path) -> String {
    let mut value = [0; 64];
    match rustix::fs::getxattr(path, c"user.a", &mut value) {
        Ok(len) => String::from_utf8_lossy(&value[..len]).into_owned(),
        Err(failed) => error(&failed.into()),
    }
}

/// The probes. Those of an open file open it once, before the change.
const PROBES: &[(&str, NewProbe)] = &[
    ("stat f", |dir| path_probe(dir, "f", |path| describe_stat(fs::symlink_metadata(path)))),
    ("stat g", |dir| path_probe(dir, "g", |path| describe_stat(fs::symlink_metadata(path)))),
    ("stat the other link of f", |dir| {
        path_probe(dir, "h", |path| describe_stat(fs::symlink_metadata(path)))
    }),
    ("stat d", |dir| path_probe(dir, "d", |path| describe_stat(fs::symlink_metadata(path)))),
    ("stat d/x", |dir| path_probe(dir, "d/x", |path| describe_stat(fs::symlink_metadata(path)))),
    ("stat new", |dir| path_probe(dir, "new", |path| describe_stat(fs::symlink_metadata(path)))),
    ("stat through the symlink", |dir| path_probe(dir, "l", |path| describe_stat(fs::metadata(path)))),
    ("list the directory", |dir| path_probe(dir, "", names)),
    ("list with attributes", |dir| path_probe(dir, "", |dir| long_listing(dir, describe_stat))),
    ("list d", |dir| path_probe(dir, "d", names)),
    ("read f", |dir| path_probe(dir, "f", read)),
    ("read g", |dir| path_probe(dir, "g", read)),
    ("read new", |dir| path_probe(dir, "new", read)),
    ("an attribute of f", |dir| path_probe(dir, "f", attribute)),
    ("the symlink's target", |dir| {
        path_probe(dir, "l", |path| fs::read_link(path).map_or_else(|e| error(&e), |to| format!("{to:?}")))
    }),
    ("fstat the open f", |dir| {
        let file = File::open(dir.join("f")).unwrap();
        Box::new(move || describe_stat(file.metadata()))
    }),
    ("read the open f", |dir| {
        let file = File::open(dir.join("f")).unwrap();
        Box::new(move || {
            let mut all = vec![0; 1 << 16];
            bytes(file.read_at(&mut all, 0).map(|len| all[..len].to_vec()))
        })
    }),
];

fn path_probe(dir: &Path, name: &str, probe: fn(&Path) -> String) -> Probe {
    let path = dir.join(name);
    Box::new(move || probe(&path))
}

fn write_at(path: &Path, at: u64, len: usize) {
    OpenOptions::new().write(true).open(path).unwrap().write_all_at(&vec![7; len], at).unwrap();
}

fn rename(dir: &Path, from: &str, to: &str, flags: RenameFlags) {
    rustix::fs::renameat_with(CWD, dir.join(from), CWD, dir.join(to), flags).unwrap();
}

fn fallocate(path: &Path, mode: FallocateFlags, at: u64, len: u64) {
    let file = OpenOptions::new().write(true).open(path).unwrap();
    rustix::fs::fallocate(file, mode, at, len).unwrap();
}

/// Changes that leave no file open.
const CHANGES: &[(&str, ClosedChange)] = &[
    ("make a file", |dir| drop(File::create_new(dir.join("new")).unwrap())),
    ("write a new file", |dir| fs::write(dir.join("new"), [5; 9000]).unwrap()),
    ("make a directory", |dir| fs::create_dir(dir.join("new")).unwrap()),
    ("make a symlink", |dir| symlink("g", dir.join("new")).unwrap()),
    ("make a fifo", |dir| {
        rustix::fs::mknodat(CWD, dir.join("new"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    }),
    ("make a file in d", |dir| fs::write(dir.join("d/new"), "x").unwrap()),
    ("link", |dir| fs::hard_link(dir.join("f"), dir.join("new")).unwrap()),
    ("unlink", |dir| fs::remove_file(dir.join("f")).unwrap()),
    ("unlink one of two links", |dir| fs::remove_file(dir.join("h")).unwrap()),
    ("unlink in d", |dir| fs::remove_file(dir.join("d/x")).unwrap()),
    ("remove d", |dir| fs::remove_dir_all(dir.join("d")).unwrap()),
    ("rename", |dir| fs::rename(dir.join("f"), dir.join("new")).unwrap()),
    ("rename over another", |dir| fs::rename(dir.join("g"), dir.join("f")).unwrap()),
    ("rename d", |dir| fs::rename(dir.join("d"), dir.join("new")).unwrap()),
    ("rename out of d", |dir| fs::rename(dir.join("d/x"), dir.join("new")).unwrap()),
    ("exchange", |dir| rename(dir, "f", "g", RenameFlags::EXCHANGE)),
    ("rename to what is not there", |dir| rename(dir, "f", "new", RenameFlags::NOREPLACE)),
    ("put another symlink", |dir| {
        symlink("g", dir.join("new")).unwrap();
        fs::rename(dir.join("new"), dir.join("l")).unwrap();
    }),
    ("write", |dir| write_at(&dir.join("f"), 100, 200)),
    ("write behind the end", |dir| write_at(&dir.join("f"), 10_000, 10)),
    ("append", |dir| {
        OpenOptions::new().append(true).open(dir.join("f")).unwrap().write_all(&[9; 50]).unwrap();
    }),
    ("cut", |dir| OpenOptions::new().write(true).open(dir.join("f")).unwrap().set_len(10).unwrap()),
    ("lengthen", |dir| OpenOptions::new().write(true).open(dir.join("f")).unwrap().set_len(9999).unwrap()),
    ("empty and write", |dir| fs::write(dir.join("f"), "short").unwrap()),
    ("punch", |dir| {
        fallocate(&dir.join("f"), FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, 4096);
    }),
    ("fallocate", |dir| fallocate(&dir.join("f"), FallocateFlags::empty(), 0, 8192)),
    ("chmod", |dir| fs::set_permissions(dir.join("f"), Permissions::from_mode(0o640)).unwrap()),
    ("chmod d", |dir| fs::set_permissions(dir.join("d"), Permissions::from_mode(0o711)).unwrap()),
    ("chown", |dir| chown(dir.join("f"), Some(12), Some(34)).unwrap()),
    ("set an attribute", |dir| {
        rustix::fs::setxattr(dir.join("f"), c"user.a", b"two", XattrFlags::empty()).unwrap();
    }),
    ("remove an attribute", |dir| rustix::fs::removexattr(dir.join("f"), c"user.a").unwrap()),
];

/// Changes whose file stays open until the probe has run.
const UNCLOSED: &[(&str, OpenChange)] = &[
    ("make and write, unclosed", |dir| {
        let mut file = File::create_new(dir.join("new")).unwrap();
        file.write_all(&[5; 9000]).unwrap();
        file.set_permissions(Permissions::from_mode(0o600)).unwrap();
        file
    }),
    ("write behind the end, unclosed", |dir| {
        let file = OpenOptions::new().write(true).open(dir.join("f")).unwrap();
        file.write_all_at(&[7; 10], 10_000).unwrap();
        file
    }),
    ("append, unclosed", |dir| {
        let mut file = OpenOptions::new().append(true).open(dir.join("f")).unwrap();
        file.write_all(&[9; 50]).unwrap();
        file
    }),
    ("cut and write, unclosed", |dir| {
        let file = OpenOptions::new().write(true).open(dir.join("f")).unwrap();
        file.set_len(10).unwrap();
        file.write_all_at(&[7; 10], 5).unwrap();
        file
    }),
];

fn all_changes() -> impl Iterator<Item = (&'static str, Change)> {
    let closed = CHANGES.iter().map(|(name, change)| -> (_, Change) {
        let change = |dir: &Path| {
            change(dir);
            None
        };
        (*name, Box::new(change))
    });
    let unclosed = UNCLOSED
        .iter()
        .map(|(name, change)| -> (_, Change) { (*name, Box::new(|dir: &Path| Some(change(dir)))) });
    closed.chain(unclosed)
}

fn create_tree(dir: &Path) {
    fs::create_dir(dir).unwrap();
    fs::write(dir.join("f"), [1; 5000]).unwrap();
    rustix::fs::setxattr(dir.join("f"), c"user.a", b"one", XattrFlags::empty()).unwrap();
    fs::write(dir.join("g"), [2; 70]).unwrap();
    fs::hard_link(dir.join("f"), dir.join("h")).unwrap();
    symlink("f", dir.join("l")).unwrap();
    fs::create_dir(dir.join("d")).unwrap();
    fs::write(dir.join("d/x"), "x").unwrap();
}

/// Returns the results of two probes before the change and one after it. Both paths name the same directory.
fn pair(
    changed: &Path,
    probed: &Path,
    probe: NewProbe,
    change: &dyn Fn(&Path) -> Option<File>,
) -> [String; 3] {
    create_tree(changed);
    let mut probe = probe(probed);
    let before = [probe(), probe()];
    let _unclosed = change(changed);
    let [first, again] = before;
    [first, again, probe()]
}

#[test]
fn every_change_is_visible_to_every_probe_on_another_client() {
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    let (one, two) = (cluster.mount(), second.0.clone());
    let local = cluster.local("local");
    fs::create_dir(&local).unwrap();
    let mut wrong = Vec::new();
    let mut pairs = 0;
    for (change_name, change) in all_changes() {
        for (probe_name, probe) in PROBES {
            let name = format!("{pairs}");
            let expected = pair(&local.join(&name), &local.join(&name), *probe, &change);
            for (turn, (by, at)) in [(&one, &two), (&two, &one)].into_iter().enumerate() {
                let name = format!("{pairs}.{turn}");
                let seen = pair(&by.join(&name), &at.join(&name), *probe, &change);
                if seen != expected {
                    wrong.push(format!("{change_name}, {probe_name}: {seen:?}, and locally {expected:?}"));
                }
            }
            pairs += 1;
        }
    }
    let changes = CHANGES.len() + UNCLOSED.len();
    println!("{changes} changes, {} probes, {pairs} pairs from either mount", PROBES.len());
    assert!(wrong.is_empty(), "{} of {}:\n{}", wrong.len(), 2 * pairs, wrong.join("\n"));
}

/// A client gets no invalidation for its own changes. It caches the files that it has just created only briefly, so the
/// second client creates them.
#[test]
fn cached_listing_shows_the_clients_own_changes() {
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    // Create all trees first: the master grants no lease on a file until it has learned of its close.
    (0..all_changes().count()).for_each(|n| create_tree(&second.0.join(n.to_string())));
    let with_times = |meta: io::Result<fs::Metadata>| {
        let times = meta.as_ref().map(|meta| (meta.mtime_nsec(), meta.ctime_nsec())).unwrap();
        format!("{} {times:?}", describe_stat(meta))
    };
    for (n, (name, change)) in all_changes().enumerate() {
        let list = |top: &Path| long_listing(&top.join(n.to_string()), with_times);
        list(&cluster.mount());
        let _unclosed = change(&cluster.path(&n.to_string()));
        assert_eq!(list(&cluster.mount()), list(&second.0), "{name}");
    }
}

/// Both clients keep creating and removing names in one directory. In each kernel, the directory's lock is therefore
/// held by operations that wait for the other kernel.
#[test]
fn contended_directory_shows_each_change_at_once() {
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    let (one, two) = (cluster.path("shared"), second.0.join("shared"));
    fs::create_dir(&one).unwrap();
    let over = AtomicBool::new(false);
    thread::scope(|scope| {
        for (dir, writer_id) in [(&one, "a"), (&two, "b"), (&one, "c"), (&two, "d")] {
            let over = &over;
            scope.spawn(move || {
                let path = dir.join(writer_id);
                while !over.load(Ordering::Relaxed) {
                    fs::write(&path, writer_id).unwrap();
                    fs::remove_file(&path).unwrap();
                }
            });
        }
        let seen = std::panic::catch_unwind(|| {
            for n in 0..300 {
                let (by, at) = if n % 2 == 0 { (&one, &two) } else { (&two, &one) };
                let (name, to) = (format!("n{n}"), format!("m{n}"));
                assert!(!at.join(&name).exists(), "{name} before it is made");
                fs::write(by.join(&name), &name).unwrap();
                assert_eq!(fs::read(at.join(&name)).unwrap(), name.as_bytes());
                assert!(!at.join(&to).exists(), "{to} before the rename");
                fs::rename(by.join(&name), by.join(&to)).unwrap();
                assert!(!at.join(&name).exists(), "{name} after the rename");
                assert!(at.join(&to).exists(), "{to} after the rename");
                fs::remove_file(by.join(&to)).unwrap();
                assert!(!at.join(&to).exists(), "{to} after it was removed");
            }
        });
        over.store(true, Ordering::Relaxed);
        if let Err(panic) = seen {
            std::panic::resume_unwind(panic);
        }
    });
}

/// The kernel caches a directory's entries, and validates them by its mtime on the next read. The test resets the mtime
/// after each change.
#[test]
fn cached_listing_shows_remote_changes_despite_an_unchanged_mtime() {
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    // The two cases are separate: while one descriptor stays open, others do not use the kernel's cache.
    for (dir, rewinds) in [("opened", false), ("rewound", true)] {
        let (by, at) = (cluster.path(dir), second.0.join(dir));
        fs::create_dir(&by).unwrap();
        fs::write(by.join("first"), "").unwrap();
        let mut open = rewinds.then(|| Dir::new(File::open(&at).unwrap()).unwrap());
        let mut again = || {
            let Some(open) = &mut open else { return names(&at) };
            open.rewind();
            let names = open.by_ref().map(|entry| entry.unwrap().file_name().to_str().unwrap().to_owned());
            let mut names: Vec<String> = names.filter(|name| !name.starts_with('.')).collect();
            names.sort();
            names.join(" ")
        };
        for n in 0..40 {
            let before = fs::metadata(&by).unwrap();
            let listed = names(&at);
            assert_eq!((names(&at), again()), (listed.clone(), listed.clone()));
            let name = format!("f{n:02}");
            fs::write(by.join(&name), "").unwrap();
            let time = Timespec { tv_sec: before.mtime(), tv_nsec: before.mtime_nsec() };
            let times = Timestamps { last_access: time, last_modification: time };
            utimensat(CWD, &by, &times, AtFlags::empty()).unwrap();
            assert_eq!(fs::metadata(&at).unwrap().modified().unwrap(), before.modified().unwrap());
            let mut expected: Vec<&str> = listed.split(' ').chain([name.as_str()]).collect();
            expected.sort_unstable();
            let expected = expected.join(" ");
            assert_eq!((names(&at), again()), (expected.clone(), expected), "after {name} was made");
        }
    }
}

/// Reads a directory one page at a time.
struct Reader {
    dir: File,
    names: Vec<String>,
}

impl Reader {
    fn open(dir: &Path) -> Reader {
        Reader { dir: File::open(dir).unwrap(), names: Vec::new() }
    }

    /// Calls getdents(2) once. Returns false at the end.
    fn step(&mut self) -> bool {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut entries = RawDir::new(&self.dir, &mut buffer);
        while let Some(entry) = entries.next() {
            let name = entry.unwrap().file_name().to_str().unwrap().to_owned();
            self.names.extend(Some(name).filter(|name| !name.starts_with('.')));
            if entries.is_buffer_empty() {
                return true;
            }
        }
        false
    }

    /// Reads to the end, and returns all names in the order of their arrival.
    fn finish(mut self) -> Vec<String> {
        while self.step() {}
        self.names
    }
}

fn fill(dir: &Path, files: usize) {
    fs::create_dir(dir).unwrap();
    for n in 0..files {
        File::create_new(dir.join(n.to_string())).unwrap();
    }
}

/// The kernel caches one listing per directory. Any reader that continues at the end of that listing extends it.
#[test]
fn older_listing_does_not_hide_a_change_from_later_listings() {
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    let (by, at) = (cluster.path("dir"), second.0.join("dir"));
    fill(&by, 200);
    for n in 0..20 {
        let name = format!("new{n}");
        // Invalidate the kernel's cached listing.
        fs::write(by.join(format!("other{n}")), "").unwrap();
        let mut earlier = Reader::open(&at);
        earlier.step();
        // The kernel restarts its cached listing only after it had a complete one.
        Reader::open(&at).finish();
        fs::write(by.join(&name), "").unwrap();
        let mut later = Reader::open(&at);
        assert!(later.step() && later.step());
        earlier.finish();
        assert!(later.finish().contains(&name), "{name} was made before the directory was opened");
        assert!(Reader::open(&at).finish().contains(&name), "{name} is missing when both are done");
    }
}

/// Prefetched entries are returned even if other names have changed since the prefetch.
#[test]
fn lookups_see_remote_changes_to_prefetched_entries() {
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    let (by, at) = (cluster.path("dir"), second.0.join("dir"));
    fill(&by, 600);
    // The positions are both within and beyond the batch that the kernel is receiving.
    for position in [100, 400, 110, 410] {
        let before = Reader::open(&by).finish();
        let (moved, replaced, linked) = (&before[position], &before[position + 1], &before[position + 2]);
        fs::hard_link(by.join(linked), cluster.path(&format!("link{position}"))).unwrap();
        let mut reader = Reader::open(&at);
        reader.step();
        fs::rename(by.join(moved), by.join(replaced)).unwrap();
        fs::remove_file(by.join(linked)).unwrap();
        // This renews the lease on the inode's attributes, which must not revalidate the removed name.
        fs::metadata(second.0.join(format!("link{position}"))).unwrap();
        let listed = reader.finish();
        for name in &before {
            let ino = |dir: &Path| fs::metadata(dir.join(name)).map(|meta| meta.ino()).ok();
            assert_eq!(ino(&at), ino(&by), "{name}");
            let times = listed.iter().filter(|other| *other == name).count();
            assert!(times == 1 || times == 0 && ino(&by).is_none(), "{name} is listed {times} times");
        }
    }
}

#[test]
fn concurrent_appends_from_two_clients_lose_nothing() {
    const LINES: usize = 300;
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    let paths = [cluster.path("log"), second.0.join("log")];
    File::create_new(&paths[0]).unwrap();
    thread::scope(|scope| {
        for writer_id in 0..4 {
            let path = &paths[writer_id % 2];
            scope.spawn(move || {
                let mut log = OpenOptions::new().append(true).open(path).unwrap();
                for line in 0..LINES {
                    log.write_all(format!("{writer_id} {line}\n").as_bytes()).unwrap();
                }
            });
        }
    });
    let text = fs::read_to_string(&paths[0]).unwrap();
    for writer_id in 0..4 {
        let prefix = format!("{writer_id} ");
        let lines: Vec<usize> =
            text.lines().filter_map(|line| line.strip_prefix(&prefix)).map(|n| n.parse().unwrap()).collect();
        assert!(lines.iter().copied().eq(0..LINES), "{writer_id}: {} of {LINES} lines", lines.len());
    }
    assert_eq!(text.lines().count(), 4 * LINES);
}

/// The kernel discards the attributes that it requests before a read if another call touches the file meanwhile.
#[test]
fn descriptor_opened_before_sharing_reads_new_data_despite_concurrent_calls() {
    const ROUNDS: u64 = 200;
    type ConcurrentCall = fn(&Path, &File);
    let concurrent_calls: [(&str, ConcurrentCall); 4] = [
        ("stat", |_, file| assert!(file.metadata().unwrap().is_file())),
        ("write", |_, file| file.write_all_at(b"x", 0).unwrap()),
        ("open", |path, _| drop(File::open(path).unwrap())),
        ("read", |_, file| file.read_exact_at(&mut [0; 8], 4096).unwrap()),
    ];
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    let open = |path: &Path| OpenOptions::new().read(true).write(true).open(path).unwrap();
    let mut stale = Vec::new();
    for (name, concurrent_call) in concurrent_calls {
        let path = cluster.path(name);
        fs::write(&path, [0; 8192]).unwrap();
        let (reader, writer) = (open(&path), open(&second.0.join(name)));
        let misses = |at, round: u64| {
            writer.write_all_at(&round.to_le_bytes(), at).unwrap();
            let mut found = [0; 8];
            reader.read_at(&mut found, at).unwrap() != 8 || found != round.to_le_bytes()
        };
        let end_is = |size| {
            writer.set_len(size).unwrap();
            rustix::fs::seek(&reader, rustix::fs::SeekFrom::End(0)).unwrap() == size
        };
        thread::scope(|scope| {
            let rounds = scope.spawn(|| {
                let over = (1..=ROUNDS).filter(|round| misses(4096, *round)).count();
                let beyond = (1..=ROUNDS).filter(|round| misses(8192 + 8 * round, *round)).count();
                (over, beyond)
            });
            while !rounds.is_finished() {
                concurrent_call(&path, &reader);
            }
            stale.push((name, rounds.join().unwrap()));
        });
        assert!([20_000, 100, 50, 9_000].into_iter().all(end_is), "{name}");
    }
    assert!(
        stale.iter().all(|(_, missed)| *missed == (0, 0)),
        "of {ROUNDS} overwrites and appends: {stale:?}"
    );
}
