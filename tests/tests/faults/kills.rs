//! Kills and pauses of real processes under a mount: acknowledged data survives, and work continues.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dfs_tests::cluster::{Cluster, sh};
use dfs_tests::real::{clock, threads};
use rustix::process::Signal;

/// A write and its sync may stall until an unresponsive server is excluded: 6 s for its lease, 2 s for the
/// reconfiguration, and 3 s for a machine that is busy with other tests. A wait for a second lease exceeds that.
const STALL_MAX: Duration = Duration::from_secs(11);
/// A read that conflicts with no write may stall for 1 s, plus 3 s for a busy machine. A wait for a lease exceeds that.
const READ_STALL_MAX: Duration = Duration::from_secs(4);
/// Enough chunks that every server holds some of the file.
const CHUNKS: u64 = 12;

/// Returns 64 KiB that encode the block's index and round.
fn block(index: u64, round: u64) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(65536);
    while bytes.len() < 65536 {
        bytes.extend_from_slice(&index.to_le_bytes());
        bytes.extend_from_slice(&round.to_le_bytes());
    }
    bytes
}

fn create(path: &Path) -> fs::File {
    fs::OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path).unwrap()
}

fn drop_page_cache(path: &Path) {
    let file = fs::File::open(path).unwrap();
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
}

/// Returns whether every chunk of the file has two members that are up. The status would not do: its counts come from
/// the master's last scan of all chunks, which may predate the last kill.
fn is_at_goal(cluster: &Cluster, path: &Path) -> bool {
    let info = cluster.json(&["file", "info", &path.display().to_string()]);
    let chunks = info["chunks"].as_array().expect("chunks");
    chunks.iter().all(|chunk| {
        let members = chunk["members"].as_array().expect("members");
        members.iter().filter(|member| member["up"] == true).count() >= 2
    })
}

#[test]
fn reads_continue_while_a_holder_is_killed() {
    let cluster = Cluster::up(&["--chunk-size", "1048576"]);
    let path = cluster.path("file");
    let file = create(&path);
    for index in 0..128 {
        file.write_all_at(&block(index, 0), index * 65536).unwrap();
    }
    file.sync_all().unwrap();
    drop(file);
    let holder = cluster.holders(&path).remove(0);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut rounds = 0;
            let mut buf = vec![0; 65536];
            while !stop.load(Ordering::Relaxed) || rounds < 2 {
                drop_page_cache(&path);
                let file = fs::File::open(&path).unwrap();
                for index in 0..128 {
                    file.read_exact_at(&mut buf, index * 65536).unwrap();
                    assert!(buf == block(index, 0), "block {index}");
                }
                rounds += 1;
            }
        });
        cluster.dev("kill", &[&holder]);
        cluster.dev("start", &[&holder]);
        stop.store(true, Ordering::Relaxed);
        reader.join().unwrap();
    });
}

/// Returns how long it takes to read files that were written in the 20 ms before a server died. In that window, a
/// primary has not yet notified the other member that both have the data. The files are not written again.
fn stall_after_last_writes(stay_open: bool, signal: Signal) -> Duration {
    let cluster = Cluster::up(&["--servers", "2"]);
    let second = cluster.mount_again();
    let name = |n| format!("f{n}");
    let files: Vec<_> = (0..8).map(|n| create(&cluster.path(&name(n)))).collect();
    // With a reader on another client, neither has a grant, and writes go straight to the servers.
    let _readers: Vec<_> =
        (0..8).filter(|_| stay_open).map(|n| fs::File::open(second.0.join(name(n))).unwrap()).collect();
    (0..).zip(&files).for_each(|(n, file)| file.write_all_at(&block(n, 0), 0).unwrap());
    let _writers = stay_open.then_some(files);
    cluster.send_signal("cs1", signal);
    if signal == Signal::KILL {
        // A reader that is still directed to the primary has proof of its death, because both are on this machine.
        cluster.wait_for("a server down", |status| status["servers_up"] == 1);
    }
    let clock = stopwatch();
    // Read the newest files first, because each read that finds the primary unresponsive takes time.
    (0..8).rev().for_each(|n| assert!(fs::read(second.0.join(name(n))).unwrap() == block(n, 0)));
    let stalled = clock();
    cluster.send_signal("cs1", Signal::KILL);
    stalled
}

#[test]
fn timed_files_closed_just_before_their_primary_dies_are_readable_at_once() {
    let stalled = stall_after_last_writes(false, Signal::KILL);
    assert!(stalled < READ_STALL_MAX, "stalled {stalled:?}");
}

#[test]
fn timed_open_files_are_readable_once_their_dead_primarys_lease_expires() {
    for signal in [Signal::KILL, Signal::STOP] {
        let stalled = stall_after_last_writes(true, signal);
        assert!(stalled < STALL_MAX, "{signal:?}: stalled {stalled:?}");
    }
}

#[test]
fn writes_continue_after_each_server_is_killed_in_turn() {
    let cluster = Cluster::up(&["--chunk-size", "1048576"]);
    let path = cluster.path("file");
    let file = create(&path);
    let mut acknowledged = vec![0u64; 64];
    let mut round = 0;
    let mut write_all = |file: &fs::File, acknowledged: &mut Vec<u64>| {
        round += 1;
        for index in 0..64u64 {
            file.write_all_at(&block(index, round), index * 65536).unwrap();
        }
        file.sync_all().unwrap();
        acknowledged.fill(round);
    };
    write_all(&file, &mut acknowledged);
    for server in ["cs1", "cs2", "cs3"] {
        cluster.dev("kill", &[server]);
        write_all(&file, &mut acknowledged);
        cluster.dev("start", &[server]);
        write_all(&file, &mut acknowledged);
        // With two replicas, only one may be missing at a time. Wait for the backfill before the next kill.
        cluster.wait_for("every chunk at its goal", |_| is_at_goal(&cluster, &path));
    }
    drop(file);
    drop_page_cache(&path);
    let file = fs::File::open(&path).unwrap();
    let mut buf = vec![0; 65536];
    for index in 0..64 {
        file.read_exact_at(&mut buf, index * 65536).unwrap();
        assert!(buf == block(index, acknowledged[usize::try_from(index).unwrap()]), "block {index}");
    }
}

#[test]
fn killed_master_loses_nothing_and_the_client_waits() {
    let cluster = Cluster::up(&[]);
    let mount = cluster.mount();
    for round in 0..3 {
        sh(
            &mount,
            &format!("mkdir d{round} && for i in $(seq 200); do echo {round} $i > d{round}/f$i; done"),
        );
        let stop = Arc::new(AtomicBool::new(false));
        let (dir, stopped) = (mount.clone(), Arc::clone(&stop));
        let worker = threads::spawn("worker".to_owned(), move || {
            let mut created = 0;
            while !stopped.load(Ordering::Relaxed) || created < 20 {
                let mut file = create(&dir.join(format!("w{round}-{created}")));
                file.write_all(created.to_string().as_bytes()).unwrap();
                created += 1;
            }
            created
        })
        .unwrap();
        cluster.dev("kill", &["master"]);
        cluster.dev("start", &["master"]);
        stop.store(true, Ordering::Relaxed);
        for i in 0..worker.join().unwrap() {
            assert_eq!(fs::read_to_string(mount.join(format!("w{round}-{i}"))).unwrap(), i.to_string());
        }
        sh(&mount, &format!("for i in $(seq 200); do test \"$(cat d{round}/f$i)\" = \"{round} $i\"; done"));
    }
}

#[test]
fn synced_data_survives_a_kill_of_all_servers() {
    let cluster = Cluster::up(&["--chunk-size", "65536"]);
    let path = cluster.path("file");
    let file = create(&path);
    for index in 0..40 {
        file.write_all_at(&block(index, 1), index * 65536).unwrap();
    }
    file.sync_all().unwrap();
    for server in ["cs1", "cs2", "cs3"] {
        cluster.dev("kill", &[server]);
    }
    for server in ["cs1", "cs2", "cs3"] {
        cluster.dev("start", &[server]);
    }
    drop_page_cache(&path);
    let mut buf = vec![0; 65536];
    for index in 0..40 {
        file.read_exact_at(&mut buf, index * 65536).unwrap();
        assert!(buf == block(index, 1), "block {index}");
    }
    file.write_all_at(&block(3, 2), 3 * 65536).unwrap();
    file.sync_all().unwrap();
}

/// Writes to a file of one chunk and syncs it, while the holder at `index` is paused.
fn write_past_a_paused_holder(index: usize) {
    let cluster = Cluster::up(&["--servers", "3"]);
    let path = cluster.path("file");
    let file = create(&path);
    file.write_all_at(&block(0, 1), 0).unwrap();
    file.sync_all().unwrap();
    let paused = cluster.holders(&path).remove(index);
    cluster.dev("pause", &[&paused]);
    let clock = stopwatch();
    file.write_all_at(&block(0, 2), 0).unwrap();
    file.sync_all().unwrap();
    let stalled = clock();
    cluster.dev("resume", &[&paused]);
    assert!(stalled < STALL_MAX, "stalled {stalled:?}");
    drop_page_cache(&path);
    let mut buf = vec![0; 65536];
    for _ in 0..200 {
        file.read_exact_at(&mut buf, 0).unwrap();
        assert!(buf == block(0, 2), "an old version after the pause");
    }
}

#[test]
fn timed_paused_primary_stalls_writes_no_longer_than_its_lease() {
    write_past_a_paused_holder(0);
}

#[test]
fn timed_paused_secondary_stalls_writes_no_longer_than_its_lease() {
    write_past_a_paused_holder(1);
}

#[test]
fn timed_paused_server_stalls_a_sync_of_many_chunks_once() {
    let cluster = Cluster::up(&["--chunk-size", "1048576"]);
    let path = cluster.path("file");
    let file = create(&path);
    let write = |round| {
        for chunk in 0..CHUNKS {
            file.write_all_at(&block(chunk, round), chunk << 20).unwrap();
        }
    };
    write(1);
    file.sync_all().unwrap();
    let paused = cluster.holders(&path).remove(0);
    cluster.dev("pause", &[&paused]);
    let clock = stopwatch();
    write(2);
    file.sync_all().unwrap();
    let stalled = clock();
    cluster.dev("resume", &[&paused]);
    assert!(stalled < STALL_MAX, "stalled {stalled:?}");
    drop_page_cache(&path);
    let mut buf = vec![0; 65536];
    for chunk in 0..CHUNKS {
        file.read_exact_at(&mut buf, chunk << 20).unwrap();
        assert!(buf == block(chunk, 2), "chunk {chunk}");
    }
}

#[test]
fn timed_paused_server_stalls_reads_only_briefly() {
    let cluster = Cluster::up(&["--chunk-size", "1048576"]);
    let path = cluster.path("file");
    let file = create(&path);
    for index in 0..CHUNKS * 16 {
        file.write_all_at(&block(index, 1), index * 65536).unwrap();
    }
    file.sync_all().unwrap();
    let mut buf = vec![0; 65536];
    for holder in cluster.holders(&path) {
        cluster.dev("pause", &[&holder]);
        drop_page_cache(&path);
        for index in 0..CHUNKS * 16 {
            let clock = stopwatch();
            file.read_exact_at(&mut buf, index * 65536).unwrap();
            let stalled = clock();
            assert!(stalled < READ_STALL_MAX, "{holder} paused: stalled {stalled:?} at block {index}");
            assert!(buf == block(index, 1), "block {index}");
        }
        cluster.dev("resume", &[&holder]);
    }
}

#[test]
fn timed_new_files_move_from_an_unresponsive_server_to_another() {
    let cluster = Cluster::up(&["--servers", "2", "--replicas", "1"]);
    cluster.dev("pause", &["cs1"]);
    // The master places new chunks on the paused server until its lease expires.
    let write = "for n in 1 2 3 4 5 6 7 8; do (echo $n > f$n) & done; wait; cat f*";
    let all = "1\n2\n3\n4\n5\n6\n7\n8\n";
    let elapsed = stopwatch();
    assert_eq!(sh(&cluster.mount(), write), all);
    assert!(elapsed() < Duration::from_secs(27), "{:?}", elapsed());
    cluster.resume("cs1");
    let second = cluster.mount_again();
    assert_eq!(sh(&second.0, "cat f*"), all);
}

#[test]
fn timed_killed_process_exits_while_its_servers_are_unresponsive() {
    let cluster = Cluster::up(&["--servers", "2"]);
    let path = cluster.path("file");
    create(&path).write_all_at(&block(0, 1), 0).unwrap();
    sh(&cluster.mount(), "sync file");
    for server in ["cs1", "cs2"] {
        cluster.dev("pause", &[server]);
    }
    // `dd` waits in fsync and, once that is interrupted, in the flush at close.
    let of = format!("of={}", path.display());
    let mut dd = Command::new("dd");
    dd.args(["if=/dev/zero", "bs=64k", "count=1", "conv=notrunc,fsync"]).arg(of).stderr(Stdio::null());
    let mut child = dd.spawn().unwrap();
    let clock = stopwatch();
    while clock() < Duration::from_secs(2) {
        assert!(child.try_wait().unwrap().is_none(), "dd ended although no server has its data");
        std::thread::sleep(Duration::from_millis(50));
    }
    child.kill().unwrap();
    clock::within(Duration::from_secs(8), "the killed program exits", || child.try_wait().unwrap().is_some());
    for server in ["cs1", "cs2"] {
        cluster.dev("resume", &[server]);
    }
}

#[test]
fn closed_files_survive_a_killed_client() {
    let cluster = Cluster::up(&[]);
    sh(&cluster.mount(), "for i in $(seq 50); do echo $i > f$i; done");
    cluster.dev("kill", &["mount"]);
    cluster.dev("start", &["mount"]);
    sh(
        &cluster.mount(),
        "for i in $(seq 50); do test \"$(cat f$i)\" = $i; done; echo new > f1; test \"$(cat f1)\" = new",
    );
}

/// Returns a function that gives the time since this call.
fn stopwatch() -> impl Fn() -> Duration {
    let start = clock::now();
    move || clock::now() - start
}
