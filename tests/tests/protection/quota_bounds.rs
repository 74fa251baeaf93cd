//! In the production configuration, quotas hold however programs write, and refuse nothing that fits.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, fchown};
use std::path::{Path, PathBuf};

use dfs_tests::cluster::Cluster;
use dfs_tests::real::work::close;
use rustix::fs::statvfs;

use crate::shell::Shell;

const MIB: u64 = 1 << 20;
const PIECE: usize = 40_960;

struct Site<'a> {
    cluster: &'a Cluster,
    shell: Shell<'a>,
    second: PathBuf,
}

impl Site<'_> {
    /// Creates a directory that all users can write to, with a quota.
    fn limited(&self, dir: &str, bytes: &str) -> PathBuf {
        self.shell.run(&format!("mkdir -m 777 {dir}; dfs quota set {dir} --bytes {bytes}"));
        self.cluster.path(dir)
    }
}

fn create_many(dir: &Path, prefix: &str, count: usize) -> Vec<File> {
    (0..count).map(|n| File::create(dir.join(format!("{prefix}{n}"))).unwrap()).collect()
}

#[track_caller]
fn is_refused<T>(result: io::Result<T>) -> bool {
    result.map_err(|error| assert_eq!(error.raw_os_error(), Some(libc::EDQUOT))).is_err()
}

/// Writes to the files in turn, at `gap` bytes after the end of each, until a write is refused. Returns the accepted bytes.
fn fill(files: &[File], gap: u64) -> u64 {
    let mut accepted = 0;
    for (n, file) in (0..).zip(files.iter().cycle()) {
        let at = n / files.len() as u64 * (PIECE as u64 + gap) + gap;
        if accepted > 64 * MIB
            || is_refused(file.write_at(&vec![1; PIECE], at).map(|len| accepted += len as u64))
        {
            break;
        }
    }
    accepted
}

#[track_caller]
fn assert_fills(files: Vec<File>, gap: u64, capacity: u64) {
    let accepted = fill(&files, gap);
    files.into_iter().for_each(|file| close(file).unwrap());
    assert!(
        (capacity - PIECE as u64..=capacity + MIB).contains(&accepted),
        "{accepted} bytes accepted of {capacity}"
    );
}

#[test]
fn quotas_hold_and_refuse_only_by_exact_usage() {
    let cluster = Cluster::secure(&["--masters", "3", "--tcp"]);
    let second = cluster.mount_again();
    let shell = Shell::new(&cluster).with_credential(cluster.admin_credential());
    let site = Site { cluster: &cluster, shell, second: second.0.clone() };
    many_open_files(&site);
    holes_that_another_mount_made(&site);
    open_files_that_move(&site);
    estimates_refuse_nothing(&site);
    df_shows_the_usage(&site);
    changes_end_a_future_mtime(&site);
    failover(&site);
    site.shell.fsck();
}

fn many_open_files(site: &Site) {
    let outer = site.limited("outer", "3M");
    let inner = site.limited("outer/inner", "1G");
    let mut files = create_many(&outer, "a", 30);
    files.extend(create_many(&inner, "b", 30));
    files.extend(create_many(&site.second.join("outer/inner"), "c", 30));
    assert_fills(files, 0, 3 * MIB);
    assert_fills(create_many(&site.limited("gaps", "1M"), "f", 8), 512 << 10, MIB);

    site.shell.run(
        "mkdir -m 777 owned; dfs quota set --user 5001 --bytes 2M; dfs quota set --group 5002 --bytes 1M",
    );
    for (id, limit) in [(5001, 2 * MIB), (5002, MIB)] {
        let stored = site.shell.run(&format!(
            r#"cd owned; head -c 100K /dev/zero | fails 'quota exceeded' as {id} tee {id}.{{1..40}} > /dev/null
            cat {id}.* | wc -c"#
        ));
        let stored: u64 = stored.trim().parse().unwrap();
        assert!((limit - 128 * 1024..=limit + MIB).contains(&stored), "{stored} bytes stored under {limit}");
    }
}

/// The file's first chunk counts in full, so its attributes show no hole.
fn holes_that_another_mount_made(site: &Site) {
    let path = site.limited("holes", "2M").join("f");
    File::create(site.second.join("holes/f")).unwrap().set_len(32 * MIB).unwrap();
    assert_fills(vec![File::options().write(true).open(path).unwrap()], 0, 2 * MIB);
}

fn open_files_that_move(site: &Site) {
    let (dir, outside) = (site.limited("target", "1M"), site.cluster.path("outside"));
    fs::create_dir(&outside).unwrap();
    let files = create_many(&outside, "f", 8);
    files.iter().for_each(|file| file.write_all_at(&vec![1; 256 << 10], 0).unwrap());
    assert!(is_refused(fs::rename(&outside, dir.join("tree"))), "buffered data counts");
    files.iter().for_each(|file| file.set_len(0).unwrap());
    fs::rename(&outside, dir.join("tree")).unwrap();
    assert_fills(files, 0, MIB);

    site.shell.run("dfs quota set --user 5003 --bytes 1M");
    let mut file = File::create(site.cluster.path("given")).unwrap();
    file.write_all(&vec![1; 2 << 20]).unwrap();
    assert!(is_refused(fchown(&file, Some(5003), None)));
    file.set_len(0).unwrap();
    fchown(&file, Some(5003), None).unwrap();
    assert_fills(vec![file], 0, MIB);
}

fn estimates_refuse_nothing(site: &Site) {
    site.limited("exact", "1M");
    site.shell.run(
        r#"sparse() { as "${2:-5004}" dd if=/dev/urandom of="$1" bs=4K count=1 seek=200 status=none; }
        mkdir -m 777 free; dfs quota set --user 5005 --bytes 64K
        for n in 1 2 3 4; do sparse exact/$n; done
        sparse free/moved; sparse exact/5; as 5004 mv free/moved exact/
        sparse free/given; chown 5005 free/given
        sparse exact/deleted; rm exact/deleted; sparse exact/6; dfs trash restore exact/deleted
        fill free/source 1; truncate -s 512K free/source; sparse exact/7; dfs clone free/source exact/clone
        dfs snapshot create exact s; rm exact/clone; sparse exact/8; dfs snapshot restore exact s clone
        sparse exact/9; fallocate -n -l 400K exact/1 -o 1M
        fails 'quota exceeded' fallocate -n -l 600K exact/1 -o 1M"#,
    );
}

fn df_shows_the_usage(site: &Site) {
    let dir = site.limited("huge", "1000T");
    fs::write(dir.join("f"), vec![1; 1 << 20]).unwrap();
    let df = |dir: &Path| {
        let stats = statvfs(dir).unwrap();
        [stats.f_blocks, stats.f_blocks - stats.f_bfree, stats.f_bavail].map(|blocks| blocks * stats.f_frsize)
    };
    let [size, used, available] = df(&dir);
    assert_eq!((size, used), (1000 << 40, MIB));
    assert!(available < size / 2);
    let inner = site.limited("huge/inner", "1G");
    site.shell.run("dfs quota set huge --bytes 3M");
    assert_eq!(df(&inner), [1 << 30, 0, 2 * MIB]);
    site.shell.run("dfs quota set huge --bytes 512K");
    assert_eq!(df(&dir), [MIB, MIB, 0]);
}

fn changes_end_a_future_mtime(site: &Site) {
    site.shell.run("mkdir -m 777 times; fill times/source 2; dfs snapshot create times finalizes");
    for change in [
        ": > f",
        "truncate -s 1 f",
        "truncate -s 1M f",
        "fallocate -l 1M f",
        "fallocate -p -l 1 f",
        "cp source f",
    ] {
        site.shell.run(&format!(
            "cd times; as 5004 sh -ec 'echo old > f; touch -d tomorrow f; {change}'
            test $(stat -c %Y {}/times/f) -le $(date +%s); rm f",
            site.second.display()
        ));
    }
}

/// One mount has accepted data when the leader dies, and the other one takes the rest.
fn failover(site: &Site) {
    let (dir, leader) = (site.limited("failover", "4M"), site.cluster.leader());
    let (early, late) = (create_many(&dir, "a", 8), create_many(&site.second.join("failover"), "b", 8));
    early.iter().for_each(|file| file.write_all_at(&vec![1; 256 << 10], 0).unwrap());
    site.cluster.send_signal(&leader, rustix::process::Signal::KILL);
    assert_fills(late, 0, 2 * MIB);
    early.into_iter().for_each(|file| close(file).unwrap());
    let stored: u64 = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().metadata().unwrap().size()).sum();
    assert!(stored <= 5 * MIB, "{stored} bytes");
    site.cluster.wait_for_successor(&leader);
}
