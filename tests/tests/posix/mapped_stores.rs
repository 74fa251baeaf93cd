//! Stores into a shared mapping that the kernel has not written back, beside calls that bypass its pages.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use dfs_tests::cluster::{Cluster, sh};
use dfs_tests::real::mapping::Mapping;
use rustix::fs::{FallocateFlags, SeekFrom, copy_file_range, fallocate, seek};

const STORED: usize = 65_536;

/// Sizes the file with ftruncate, as `numpy.memmap` does, and maps it. No descriptor stays open, so starting a program flushes nothing.
fn map(path: &Path, len: usize) -> Mapping {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).unwrap();
    if file.metadata().unwrap().len() == 0 {
        file.set_len(len as u64).unwrap();
    }
    Mapping::new(file, 0, len).unwrap()
}

fn stored_at(file: &File, offset: usize) -> usize {
    let mut bytes = vec![0; STORED];
    file.read_exact_at(&mut bytes, offset as u64).unwrap();
    bytes.iter().filter(|byte| **byte == b'x').count()
}

#[test]
fn cp_and_tar_copy_stores_into_a_sparse_file() {
    let cluster = Cluster::shared_production();
    sh(&cluster.mount(), "mkdir -m 777 data; setfacl -m d:u:2:rwx data");
    _ = cluster.dfs(&["quota", "set", cluster.path("data").to_str().unwrap(), "--bytes", "1G"]);
    let (dir, out) = (cluster.path("data"), cluster.local("out"));
    fs::create_dir(&out).unwrap();
    let tar = "tar -Scf - $f | tar -C $out -xf -";
    let stored =
        [("cp", "cp $f $out/$f"), ("within", "cp $f copy; cp copy $out/$f"), ("tar", tar), ("cached", tar)]
            .map(|(name, copy)| {
                if name == "cached" {
                    // The store then needs no request.
                    sh(&dir, "truncate -s 129M cached; head -c 2M cached >/dev/null; stat cached");
                }
                let mapping = map(&dir.join(name), 129 << 20);
                mapping.store(1 << 20, &[b'x'; STORED]);
                sh(&dir, &format!("f={name} out={}; {copy}", out.display()));
                (name, stored_at(&File::open(out.join(name)).unwrap(), 1 << 20))
            });
    assert!(stored.iter().all(|(_, stored)| *stored == STORED), "{stored:?}");
}

#[test]
fn lseek_copy_and_punch_see_stores() {
    let cluster = Cluster::shared();
    let mapping = map(&cluster.path("file"), 16 * STORED);
    let file = OpenOptions::new().read(true).write(true).open(cluster.path("file")).unwrap();
    let (copy, at) = (File::create(cluster.path("copy")).unwrap(), |nth: usize| (nth * STORED) as u64);
    mapping.store(STORED, &[b'x'; STORED]);
    assert_eq!(seek(&file, SeekFrom::Data(0)), Ok(at(1)));
    mapping.store(2 * STORED, &[b'x'; STORED]);
    assert_eq!(seek(&file, SeekFrom::Hole(at(1))), Ok(at(3)));
    mapping.store(4 * STORED, &[b'x'; STORED]);
    assert_eq!(copy_file_range(&file, Some(&mut at(4)), &copy, None, STORED), Ok(STORED));
    assert_eq!(stored_at(&File::open(cluster.path("copy")).unwrap(), 0), STORED);
    mapping.store(6 * STORED, &[b'x'; STORED]);
    fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, at(6), 5000).unwrap();
    drop(mapping);
    assert_eq!(stored_at(&file, 6 * STORED), STORED - 5000);
}

/// Linux orders these itself since 6.6.
#[test]
fn direct_reads_and_appends_are_ordered_with_stores() {
    let cluster = Cluster::shared();
    let path = cluster.path("file");
    let mapping = map(&path, STORED + 10);
    let mut direct =
        OpenOptions::new().read(true).append(true).custom_flags(libc::O_DIRECT).open(&path).unwrap();
    mapping.store(0, &[b'x'; STORED]);
    assert_eq!(stored_at(&direct, 0), STORED);
    mapping.store(STORED, &[b'x'; 10]);
    direct.write_all(b"end").unwrap();
    drop((mapping, direct));
    assert_eq!(&fs::read(&path).unwrap()[STORED..], b"xxxxxxxxxxend");
}

/// Before Linux 6.16, munmap only starts the writeback, and an invalidation does not wait for it.
#[test]
fn another_mount_reads_the_stores_of_a_mapping_that_has_just_ended() {
    const LEN: usize = 4 << 20;
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    let mapping = map(&cluster.path("file"), LEN);
    // Each of these pages takes a request.
    (0..LEN).step_by(8192).for_each(|offset| mapping.store(offset, &[b'x'; 1]));
    drop(mapping);
    assert_eq!(stored_at(&File::open(second.0.join("file")).unwrap(), LEN - STORED), STORED / 8192);
}
