//! A data set of many small files. Each holds its own number.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use dfs_sim_disk::Rng;
use dfs_tests::real::{clock, threads};

use super::{CLUSTER, Cached, DATA, count, master_requests, warm};
use crate::rig::User::Nobody;
use crate::rig::{Rig, TEAM, TEAM_GID};

const PER_DIRECTORY: usize = 1000;
const THREADS: usize = 8;

/// Calls `work` with each file's path and contents, in threads of the user.
fn for_each_file(rig: &Rig, top: &str, numbers: &[usize], work: fn(PathBuf, &[u8])) {
    let top = &rig.cluster.local(top);
    thread::scope(|scope| {
        for first in 0..THREADS {
            scope.spawn(move || {
                threads::become_user_in(TEAM_GID).unwrap();
                for number in numbers.chunks(PER_DIRECTORY).skip(first).step_by(THREADS).flatten() {
                    let path = top.join(format!("{}/{number}", number / PER_DIRECTORY));
                    work(path, format!("{number:100}").as_bytes());
                }
            });
        }
    });
}

/// Reads the files in a random order, past the page cache.
fn read_all(rig: &Rig, numbers: &mut [usize], rng: &mut Rng) {
    numbers.sort_by_cached_key(|_| rng.bits());
    for_each_file(rig, DATA, numbers, |path, contents| {
        let mut file = File::options().read(true).custom_flags(libc::O_DIRECT).open(&path).unwrap();
        let mut found = [0; 4096];
        let len = file.read(&mut found).unwrap();
        assert_eq!(&found[..len], contents, "{}", path.display());
    });
}

/// `DFS_CACHE_FILES` sets the number of files.
#[test]
#[ignore = "takes minutes; scripts/test-long.sh runs it"]
fn second_pass_over_many_small_files_sends_almost_no_requests() {
    let files: usize = std::env::var("DFS_CACHE_FILES").map_or(140_000, |text| text.parse().unwrap());
    let rig = &Rig::up_with(1, Duration::from_secs(4 * 3600), &format!("-o writebehind {CLUSTER}"));
    let (mut numbers, mut rng) = ((0..files).collect::<Vec<_>>(), Rng::new(1));
    rig.sh_as(Nobody, &format!("cd {TEAM}; mkdir $(seq 0 {})", (files - 1) / PER_DIRECTORY));
    for_each_file(rig, TEAM, &numbers, |path, contents| {
        File::create(path).unwrap().write_all(contents).unwrap()
    });
    rig.wait_until_finalized(1800);
    let cached = Cached::new(rig, 2000);
    read_all(rig, &mut numbers, &mut rng);
    warm(rig, DATA);

    let began = clock::now();
    let requests = master_requests(rig, || read_all(rig, &mut numbers, &mut rng));
    let (seconds, hits) = (clock::seconds(clock::now() - began), count(rig, "hits"));
    let status = fs::read_to_string(format!("/proc/{}/status", cached.client.pid().unwrap())).unwrap();
    let memory = status.lines().find(|line| line.starts_with("VmRSS")).unwrap();
    println!("second pass: {seconds} s, {requests} requests, {hits} hits; the client's {memory}");
    assert!(requests <= (files / 200) as f64, "{requests} requests for {files} files");
    assert!(hits >= files, "the cache has not served every file");
}
