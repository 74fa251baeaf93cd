//! fallocate(2) and lseek(2) on a mount, with real processes: finding holes, freeing their space, ordering punches with
//! writes, and extending files.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use dfs_tests::admin::get;
use dfs_tests::cluster::{Cluster, sh};
use dfs_tests::rot::packs::packed_on;
use rustix::fs::{FallocateFlags, SeekFrom, copy_file_range, fallocate, seek};
use rustix::process::Signal;

const SMALL_CHUNKS: [&str; 2] = ["--chunk-size", "65536"];
const PUNCH: FallocateFlags = FallocateFlags::PUNCH_HOLE.union(FallocateFlags::KEEP_SIZE);

/// Returns bytes of which none is zero.
fn noise(len: usize, seed: u8) -> Vec<u8> {
    (0..len).map(|at| u8::try_from((at / 7 + usize::from(seed)) % 251).unwrap() + 1).collect()
}

fn read(file: &File, len: usize) -> Vec<u8> {
    let mut found = vec![0xff; len];
    file.read_exact_at(&mut found, 0).unwrap();
    found
}

fn file(path: &Path) -> File {
    fs::OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).unwrap()
}

/// Returns the bytes that chunk files and packed replicas take on the servers' disks.
fn on_disks(cluster: &Cluster) -> u64 {
    let text = sh(
        &cluster.local("cluster"),
        "find cs*/ -name '*.chunk' -printf '%b\\n' | awk '{ sum += $1 } END { print sum + 0 }'",
    );
    let packed =
        ["cs1", "cs2", "cs3"].into_iter().flat_map(|server| packed_on(cluster, server).into_values());
    text.trim().parse::<u64>().unwrap() * 512 + packed.map(|replica| replica.data_len).sum::<u64>()
}

/// Returns the start and end of each range in which lseek(2) finds data.
fn extents(file: &File) -> Vec<(u64, u64)> {
    let mut found = Vec::new();
    let mut at = 0;
    loop {
        match seek(file, SeekFrom::Data(at)) {
            Ok(from) => {
                at = seek(file, SeekFrom::Hole(from)).unwrap();
                found.push((from, at));
            }
            Err(error) => {
                assert_eq!(error, rustix::io::Errno::NXIO);
                return found;
            }
        }
    }
}

#[test]
fn lseek_finds_data_and_holes_where_a_local_filesystem_does() {
    let cluster = Cluster::up(&SMALL_CHUNKS);
    let second = cluster.mount_again();
    let (open, local) = (file(&cluster.path("file")), file(&cluster.local("file")));
    let both = |what: &dyn Fn(&File)| {
        [&open, &local].into_iter().for_each(what);
        let found = extents(&open);
        assert_eq!(found, extents(&local));
        found
    };
    assert_eq!(both(&|file| file.set_len(10 << 20).unwrap()), []);
    assert_eq!(both(&|file| file.write_all_at(&noise(8192, 1), 3 << 20).unwrap()).len(), 1);
    // Write across a chunk boundary, and into the last block of the file.
    both(&|file| file.write_all_at(&noise(8192, 2), 65536 * 20 - 4096).unwrap());
    both(&|file| file.write_all_at(&noise(10, 3), (10 << 20) - 10).unwrap());
    let found = both(&|file| fallocate(file, PUNCH, (3 << 20) + 4096, 4096).unwrap());
    assert_eq!(found.len(), 3);
    assert_eq!(extents(&File::open(second.0.join("file")).unwrap()), found);
    assert_eq!(seek(&open, SeekFrom::Data(10 << 20)), Err(rustix::io::Errno::NXIO));
    assert_eq!(seek(&open, SeekFrom::Hole(5000)), Ok(5000));
    // `cp` preserves the holes.
    sh(&cluster.mount(), "cp --sparse=auto file copy && cmp file copy");
    assert_eq!(extents(&file(&cluster.path("copy"))), found);
}

#[test]
fn punched_hole_reads_as_zeros_frees_space_and_persists() {
    // Too large for packs, which give space back only when they are compacted.
    let cluster = Cluster::up(&["--chunk-size", "131072"]);
    let path = cluster.path("file");
    let open = file(&path);
    let mut model = noise(4 << 20, 1);
    open.write_all_at(&model, 0).unwrap();
    open.sync_all().unwrap();
    let before = on_disks(&cluster);
    let (from, len) = (100_001, 3_000_000);
    // Part of the range is still in the client's write buffer.
    open.write_all_at(&noise(300_000, 9), 90_000).unwrap();
    model[90_000..390_000].copy_from_slice(&noise(300_000, 9));
    fallocate(&open, PUNCH, from, len).unwrap();
    model[100_001..3_100_001].fill(0);
    let mut found = vec![0xff; model.len()];
    open.read_exact_at(&mut found, 0).unwrap();
    assert!(found == model, "through the descriptor that punched");
    assert_eq!(open.metadata().unwrap().len(), 4 << 20);
    let freed = before - on_disks(&cluster);
    let replicas = before / (4 << 20);
    // The partial blocks at both ends stay allocated.
    assert!(replicas >= 2 && freed > replicas * (len - 3 * 4096), "{freed} of {before} bytes were freed");
    open.sync_all().unwrap();
    drop(open);
    let second = cluster.mount_again();
    assert!(fs::read(second.0.join("file")).unwrap() == model, "on another mount");
    for member in ["mount", "cs1", "cs2", "cs3", "master"] {
        cluster.dev("stop", &[member]);
    }
    for member in ["master", "cs1", "cs2", "cs3", "mount"] {
        cluster.dev("start", &[member]);
    }
    assert!(fs::read(&path).unwrap() == model, "after a restart of everything");
    // Write into the hole, and punch beyond the end of the file.
    let open = file(&path);
    open.write_all_at(&noise(10_000, 3), 1_000_003).unwrap();
    model[1_000_003..1_010_003].copy_from_slice(&noise(10_000, 3));
    fallocate(&open, PUNCH, 4_190_000, 1 << 30).unwrap();
    model[4_190_000..].fill(0);
    drop(open);
    assert!(fs::read(&path).unwrap() == model, "filled again");
}

/// Counts the replicas on the servers' disks, except for those in the trash.
fn chunk_files(cluster: &Cluster) -> u64 {
    let text = sh(&cluster.local("cluster"), "find cs*/ -name '*.chunk' -not -path '*/trash/*' | wc -l");
    let packed = ["cs1", "cs2", "cs3"].map(|server| packed_on(cluster, server).len() as u64);
    text.trim().parse::<u64>().unwrap() + packed.iter().sum::<u64>()
}

fn blocks(path: &Path) -> u64 {
    fs::metadata(path).unwrap().blocks()
}

#[test]
fn fully_punched_chunks_are_removed() {
    let cluster = Cluster::up(&[&SMALL_CHUNKS[..], &["--", "master", "--gc-delay", "2"]].concat());
    let path = cluster.path("file");
    let open = file(&path);
    let chunk = 65_536;
    // Eight chunks and a part of one.
    let mut model = noise(8 * chunk + 5_000, 1);
    open.write_all_at(&model, 0).unwrap();
    open.sync_all().unwrap();
    let (before, replicas) = (open.metadata().unwrap().blocks(), chunk_files(&cluster));
    assert!(before >= 8 * 128 && replicas >= 9 * 2, "{before} blocks, {replicas} replicas");
    // Punch the tail of the second chunk and all of the seven after it, beyond the end of the file.
    let from = 2 * chunk - 10;
    open.write_all_at(&noise(10_000, 5), 3 * chunk as u64).unwrap();
    fallocate(&open, PUNCH, from as u64, 1 << 30).unwrap();
    model[from..].fill(0);
    let after = open.metadata().unwrap();
    assert_eq!((after.blocks(), after.len()), (2 * 128, model.len() as u64), "two chunks are left");
    assert!(read(&open, model.len()) == model);
    // An immediate write into the hole creates a new chunk.
    open.write_all_at(b"again", 4 * chunk as u64 + 7).unwrap();
    model[4 * chunk + 7..4 * chunk + 12].copy_from_slice(b"again");
    open.sync_all().unwrap();
    assert!(read(&open, model.len()) == model);
    assert_eq!(open.metadata().unwrap().blocks(), 3 * 128);
    let second = cluster.mount_again();
    let there = second.0.join("file");
    assert!(fs::read(&there).unwrap() == model, "on another mount");
    assert_eq!(blocks(&there), 3 * 128);
    let left = replicas / 9 * 3;
    cluster.wait_for("the replicas are deleted", |_| chunk_files(&cluster) <= left);
    for member in ["mount", "cs1", "cs2", "cs3", "master"] {
        cluster.dev("stop", &[member]);
    }
    for member in ["master", "cs1", "cs2", "cs3", "mount"] {
        cluster.dev("start", &[member]);
    }
    assert!(fs::read(&path).unwrap() == model, "after a restart of everything");
    assert_eq!(blocks(&path), 3 * 128);
}

#[test]
fn punched_chunks_of_a_shared_file_are_removed_once_it_is_idle() {
    let cluster = Cluster::up(&[&SMALL_CHUNKS[..], &["--", "master", "--close-after", "1"]].concat());
    let second = cluster.mount_again();
    let (path, there) = (cluster.path("file"), second.0.join("file"));
    let open = file(&path);
    let mut model = noise(200_000, 1);
    open.write_all_at(&model, 0).unwrap();
    let other = file(&there);
    fallocate(&open, PUNCH, 65_536, 65_536).unwrap();
    model[65_536..131_072].fill(0);
    assert_eq!(open.metadata().unwrap().blocks(), 200_000_u64.next_multiple_of(4096) / 512);
    assert!(read(&other, model.len()) == model);
    // Only chunks without any data are removed.
    fallocate(&open, PUNCH, 0, 65_536).unwrap();
    other.write_all_at(b"kept", 100).unwrap();
    model[..65_536].fill(0);
    model[100..104].copy_from_slice(b"kept");
    open.sync_all().unwrap();
    drop((open, other));
    // The second chunk is freed, and all but one block of the first.
    let expected = 200_000_u64.next_multiple_of(4096) / 512 - 128 - 120;
    cluster.wait_for("the chunk is removed", |_| blocks(&path) == expected);
    assert!(fs::read(&path).unwrap() == model && fs::read(&there).unwrap() == model);
}

#[test]
fn idle_sparse_file_counts_only_written_blocks() {
    let cluster = Cluster::up(&["--", "master", "--close-after", "1"]);
    let (path, copy) = (cluster.path("file"), cluster.path("copy"));
    for (offset, len) in [(5 << 20, 8192), (70 << 20, 1), (128 << 20, 4096)] {
        file(&path).write_all_at(&noise(len, 1), offset).unwrap();
    }
    cluster.wait_for("holes are not counted", |_| blocks(&path) == 4 * 8);
    file(&path).set_len(1 << 30).unwrap();
    sh(&cluster.mount(), "cp file copy");
    cluster.wait_for("new holes are not counted", |_| [blocks(&path), blocks(&copy)] == [4 * 8; 2]);
    file(&path).set_len(64 << 20).unwrap();
    assert_eq!(blocks(&path), 2 * 8);
}

#[test]
fn punches_are_ordered_with_writes_of_another_client() {
    let cluster = Cluster::up(&SMALL_CHUNKS);
    let second = cluster.mount_again();
    let (here, there) = (file(&cluster.path("file")), file(&second.0.join("file")));
    let mut model = vec![0; 200_000];
    for round in 0..60u8 {
        let (writer, puncher) = if round % 2 == 0 { (&here, &there) } else { (&there, &here) };
        let at = usize::from(round) * 2_500;
        writer.write_all_at(&noise(40_000, round), at as u64).unwrap();
        model[at..at + 40_000].copy_from_slice(&noise(40_000, round));
        fallocate(puncher, PUNCH, at as u64 + 1_000, 20_000).unwrap();
        model[at + 1_000..at + 21_000].fill(0);
        let mut found = vec![0xff; 40_000];
        writer.read_exact_at(&mut found, at as u64).unwrap();
        assert!(found == model[at..at + 40_000], "round {round}");
    }
    drop((here, there));
}

#[test]
fn fallocate_extends_files_and_refuses_collapse_and_insert() {
    let cluster = Cluster::up(&SMALL_CHUNKS);
    let path = cluster.path("file");
    let open = file(&path);
    open.write_all_at(&noise(70_000, 1), 0).unwrap();
    let size = || open.metadata().unwrap().len();
    fallocate(&open, FallocateFlags::KEEP_SIZE, 0, 500_000).unwrap();
    assert_eq!(size(), 70_000);
    fallocate(&open, FallocateFlags::empty(), 10, 99_990).unwrap();
    assert_eq!(size(), 100_000);
    fallocate(&open, FallocateFlags::empty(), 0, 10).unwrap();
    assert_eq!(size(), 100_000, "it never shrinks");
    fallocate(&open, FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE, 60_000, 1_000_000).unwrap();
    assert_eq!(size(), 100_000);
    fallocate(&open, FallocateFlags::ZERO_RANGE, 50_000, 150_000).unwrap();
    assert_eq!(size(), 200_000);
    for mode in [FallocateFlags::COLLAPSE_RANGE, FallocateFlags::INSERT_RANGE] {
        let refused = fallocate(&open, mode, 0, 65_536).unwrap_err();
        assert_eq!(refused, rustix::io::Errno::OPNOTSUPP, "{mode:?}");
    }
    let read_only = File::open(&path).unwrap();
    assert_eq!(fallocate(&read_only, PUNCH, 0, 10), Err(rustix::io::Errno::BADF));
    let mut model = noise(70_000, 1);
    model.resize(200_000, 0);
    model[50_000..].fill(0);
    assert!(fs::read(&path).unwrap() == model);
    drop(open);
    assert_eq!(fs::metadata(&path).unwrap().len(), 200_000);
    // A request for more than the free space fails now, and not at a later write.
    let open = file(&cluster.path("huge"));
    let available = sh(&cluster.mount(), "echo $(($(stat -f -c '%a * %S' .)))");
    let more = available.trim().parse::<u64>().unwrap() * 2;
    assert_eq!(fallocate(&open, FallocateFlags::empty(), 0, more), Err(rustix::io::Errno::NOSPC));
    assert_eq!(open.metadata().unwrap().size(), 0);
}

/// Returns the id of each chunk of a file, and the number of chunk slots that share it.
fn chunks(cluster: &Cluster, name: &str) -> Vec<(String, u64)> {
    let info = cluster.json(&["file", "info", &cluster.path(name).display().to_string()]);
    let chunk = |chunk: &serde_json::Value| (chunk["chunk"].to_string(), chunk["places"].as_u64().unwrap());
    info["chunks"].as_array().unwrap().iter().map(chunk).collect()
}

#[test]
fn clone_takes_no_space_until_either_file_is_written() {
    let options = [&SMALL_CHUNKS[..], &["--", "master", "--close-after", "1"]].concat();
    let cluster = Cluster::up(&options);
    let second = cluster.mount_again();
    let mut bytes = noise(5 * 65_536 + 30_000, 1);
    file(&cluster.path("from")).write_all_at(&bytes, 0).unwrap();
    cluster.wait_for("every chunk finalized", |_| {
        let info = cluster.json(&["file", "info", &cluster.path("from").display().to_string()]);
        info["chunks"].as_array().is_some_and(|chunks| chunks.iter().all(|chunk| chunk["open"] == false))
    });
    let before = on_disks(&cluster);
    sh(&cluster.mount(), "cp from to && cp --reflink=auto from third");
    assert_eq!(chunks(&cluster, "to"), chunks(&cluster, "from"));
    assert!(chunks(&cluster, "to").iter().all(|(_, slots)| *slots == 3));
    assert_eq!(on_disks(&cluster), before);
    assert!(fs::read(second.0.join("to")).unwrap() == bytes);
    // Write through the other client, across a chunk boundary.
    let to = file(&second.0.join("to"));
    to.write_all_at(b"new", 65_535).unwrap();
    drop(to);
    let slots: Vec<u64> = chunks(&cluster, "to").iter().map(|(_, slots)| *slots).collect();
    assert_eq!(slots, [1, 1, 3, 3, 3, 3]);
    assert!(fs::read(cluster.path("from")).unwrap() == bytes);
    fs::remove_file(cluster.path("from")).unwrap();
    let third = file(&cluster.path("third"));
    third.set_len(70_000).unwrap();
    third.set_len(140_000).unwrap();
    let mut truncated = bytes.clone();
    truncated.truncate(70_000);
    truncated.resize(140_000, 0);
    assert!(read(&third, 140_000) == truncated);
    bytes[65_535..65_538].copy_from_slice(b"new");
    assert!(fs::read(cluster.path("to")).unwrap() == bytes);
    drop(third);
    assert!(cluster.dfs(&["fsck"]).starts_with("clean"));
}

/// Returns how many requests of one operation the chunk servers have served.
fn served(cluster: &Cluster, op: &str) -> f64 {
    let of = |server: &&str| {
        let body = get(cluster.dev("admin", &[server]).trim(), "/metrics").unwrap().body;
        let counts =
            body.lines().filter(|line| line.contains("_count{") && line.contains(&format!("op=\"{op}\"")));
        counts.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum::<f64>()
    };
    ["cs1", "cs2", "cs3"].iter().map(of).sum()
}

fn copy_range((from, mut from_at): (&File, u64), (to, mut to_at): (&File, u64), len: usize) {
    let mut left = len;
    while left > 0 {
        let more = copy_file_range(from, Some(&mut from_at), to, Some(&mut to_at), left).unwrap();
        assert!(more > 0, "{left} bytes are left");
        left -= more;
    }
}

#[test]
fn servers_copy_unaligned_ranges_even_while_one_dies() {
    const LEN: usize = 20 << 20;
    let cluster = Cluster::up(&["--chunk-size", "8388608"]);
    let second = cluster.mount_again();
    let bytes = noise(LEN, 1);
    let (from, to) = (file(&cluster.path("from")), file(&cluster.path("to")));
    from.write_all_at(&bytes, 0).unwrap();
    from.sync_all().unwrap();
    let writes = served(&cluster, "write");
    copy_range((&from, 1001), (&to, 77), LEN - 1001);
    to.sync_all().unwrap();
    let copies = served(&cluster, "copy_range");
    assert!(copies >= 19.0, "the servers made {copies} copies");
    assert!(served(&cluster, "write") - writes <= 4.0, "a block for each chunk, and the last few bytes");
    assert!(fs::read(second.0.join("to")).unwrap() == [&[0; 77], &bytes[1001..]].concat());
    // Copy within one file, while a server first stops responding and then dies.
    let paused = cluster.holders(&cluster.path("from")).remove(0);
    cluster.dev("pause", &[&paused]);
    std::thread::scope(|scope| {
        scope.spawn(|| copy_range((&from, 3), (&from, LEN as u64), LEN - 3));
        cluster.wait_for("a server down", |status| status["servers_up"] == 2);
        cluster.send_signal(&paused, Signal::KILL);
    });
    from.sync_all().unwrap();
    assert!(fs::read(second.0.join("from")).unwrap() == [&bytes[..], &bytes[3..]].concat());
}
