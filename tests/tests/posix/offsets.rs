//! Directory offsets fit 32-bit programs, and stay exact for callers that reopen the directory for each call, as an NFS server does.

#![allow(clippy::disallowed_methods, reason = "tests write to a mount as applications do")]
#![allow(clippy::unwrap_used, reason = "a test that cannot continue has failed")]

use std::fs::{self, File};
use std::io::{Seek, SeekFrom};
use std::mem::MaybeUninit;
use std::path::Path;

use dfs_tests::cluster::Cluster;
use rustix::fs::RawDir;

/// 350 triples of names whose cookies have the same 30 high bits. One lies across each boundary of 256 or 1,024 entries.
const NAMES: &str = include_str!("colliding_names.txt");

/// Returns up to `most` entries from `offset` on, through a new descriptor. Each has the offset that follows it.
fn list(dir: &Path, offset: u64, most: usize) -> Vec<(String, u64)> {
    let (mut file, mut buffer) = (File::open(dir).unwrap(), [MaybeUninit::uninit(); 200]);
    file.seek(SeekFrom::Start(offset)).unwrap();
    let (mut entries, mut found) = (RawDir::new(&file, &mut buffer), Vec::new());
    while found.len() < most
        && let Some(entry) = entries.next()
    {
        let entry = entry.unwrap();
        let (name, next) = (entry.file_name().to_str().unwrap(), entry.next_entry_cookie());
        assert!(next < 1 << 31 && entry.ino() < 1 << 32, "{name}: offset {next}, inode {}", entry.ino());
        found.push((name.to_owned(), next));
    }
    found
}

#[test]
fn offsets_have_31_bits_and_stay_exact_across_descriptors_removals_and_a_restart() {
    let cluster = Cluster::production(&[]);
    cluster.turn_trash_off();
    let mut names: Vec<_> = NAMES.split_whitespace().chain([".", ".."]).collect();
    fs::create_dir(cluster.path("d")).unwrap();
    NAMES.split_whitespace().for_each(|name| drop(File::create(cluster.path("d").join(name)).unwrap()));
    let second = cluster.mount_again();
    let dir = second.0.join("d");

    let all = list(&dir, 0, usize::MAX);
    let mut listed: Vec<_> = all.iter().map(|(name, _)| name).collect();
    listed.sort();
    names.sort_unstable();
    assert_eq!(listed, names);
    assert!(all.iter().filter(|(_, next)| next >> 29 == 1).count() >= 700, "the names collide");
    let names = |entries: &[(String, u64)]| Vec::from_iter(entries.iter().map(|(name, _)| name.clone()));
    assert_eq!(names(&list(&cluster.path("d"), 0, usize::MAX)), names(&all));

    assert!(cluster.command("dfs-fuse").arg("--restart").arg(&second.0).status().unwrap().success());
    for at in (0..30).chain(250..262).chain(1018..all.len()).rev() {
        assert_eq!(
            names(&list(&dir, all[at].1, 3)),
            names(&all[at + 1..all.len().min(at + 4)]),
            "after entry {at}"
        );
    }
    // This is `rm -r` over NFS: the entry before the offset is gone. Here, so is the next one.
    for at in (2..60).step_by(2) {
        all[at..at + 2].iter().for_each(|(name, _)| fs::remove_file(dir.join(name)).unwrap());
        assert_eq!(list(&dir, all[at].1, 1)[0].0, all[at + 2].0, "after entry {at}");
    }
}
