//! Leaders and mounts that were frozen across a failover serve nothing stale.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_proto::admin::ShowGoal;
use dfs_proto::conn::{CallError, Conn, Endpoint, Hello, Role, port};
use dfs_proto::ids::Ino;
use dfs_tests::cluster::{Cluster, sh};
use rustix::process::Signal;

use super::application::{Application, begin};
use super::open_files::{contents, locks_held, open, take_locks};

const LIMIT: Duration = Duration::from_secs(30);
/// Time for requests to reach a frozen process.
const QUEUE_TIME: Duration = Duration::from_millis(300);

#[test]
fn resumed_leader_answers_no_queued_read() {
    let cluster = Cluster::group(3, &[]);
    let old = cluster.leader();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    // Unlike a mount's connection, this one stays with the old leader.
    let address = Endpoint::parse(&cluster.addr_of(&old), port::MASTER).unwrap();
    let (conn, _) =
        runtime.block_on(Conn::dial(&address, &Hello::new(Role::Tool, "test", None), LIMIT)).unwrap();
    let read_goal =
        || async { conn.call(&ShowGoal { ino: Ino::ROOT }, LIMIT).await.map(|reply| reply.body.goal) };
    assert_eq!(runtime.block_on(read_goal()).unwrap(), 2);

    cluster.send_signal(&old, Signal::STOP);
    cluster.wait_for_successor(&old);
    let root = cluster.mount().display().to_string();
    drop(cluster.dfs(&["goal", "set", &root, "3"]));
    let resume = async {
        tokio::time::sleep(QUEUE_TIME).await;
        cluster.resume(&old);
    };
    let (result, ()) = runtime.block_on(async { tokio::join!(read_goal(), resume) });
    assert!(matches!(result, Err(CallError::Closed | CallError::Status(..))), "{result:?}");

    cluster.wait_for_masters();
    let redirected = cluster.try_dfs_at(&cluster.addr_of(&old), &["--json", "goal", "show", &root]);
    let report: serde_json::Value = serde_json::from_slice(&redirected.stdout).unwrap();
    assert_eq!(report["goal"], 3, "{redirected:?}");
}

/// The state of a reader: its mount point, and a descriptor of the file `pages`.
type Reader = (PathBuf, File);

/// Something that a mount caches, and its value before and after `CHANGES`.
type Cached = (fn(&Reader) -> String, &'static str, &'static str);

const FILES: &str =
    "mkdir dir; printf old > pages; printf old > replaced; printf old > grown; touch dir/gone stamp
    chmod 644 stamp; touch -r pages stamp";
/// `pages` keeps its size and mtime, so only an invalidation reveals the write.
const CHANGES: &str = "printf new | dd of=pages conv=notrunc status=none; touch -r stamp pages
    printf new > temporary; mv temporary replaced; printf er >> grown; chmod 600 stamp; rm dir/gone; touch dir/made";
const CACHED: [Cached; 7] = [
    (|(_, pages)| contents(pages), "old", "new"),
    (|(root, _)| fs::read_to_string(root.join("replaced")).unwrap(), "old", "new"),
    (|(root, _)| fs::metadata(root.join("grown")).unwrap().len().to_string(), "3", "5"),
    (|(root, _)| format!("{:o}", fs::metadata(root.join("stamp")).unwrap().mode()), "100644", "100600"),
    (|(root, _)| fs::exists(root.join("dir/gone")).unwrap().to_string(), "true", "false"),
    (|(root, _)| fs::exists(root.join("dir/made")).unwrap().to_string(), "false", "true"),
    (|(root, _)| listing(&root.join("dir")), "gone", "made"),
];

fn listing(dir: &Path) -> String {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

/// Freezes a mount and sends `signal` to the leader at the same moment, as when their machine fails.
fn freeze_mount_and_leader(signal: Signal) {
    let cluster = Cluster::group(3, &[]);
    let mut frozen = cluster.mount_process("frozen", &cluster.dev("addr", &[]));
    sh(&cluster.mount(), FILES);
    let old = cluster.leader();
    let root = frozen.root().to_owned();
    let writer = Application::start(move || (open(&root.join("buffered")), take_locks(&root)));
    let readers = CACHED.map(|_| {
        let root = frozen.root().to_owned();
        Application::start(move || (root.clone(), File::open(root.join("pages")).unwrap()))
    });
    let read_all = || -> Vec<_> {
        readers
            .iter()
            .zip(CACHED)
            .map(|(reader, (read, ..))| reader.begin(move |state| read(state)))
            .collect()
    };
    let before: Vec<String> = read_all().into_iter().map(|read| read.finish()).collect();
    assert_eq!(before, CACHED.map(|(_, before, _)| before));
    writer.run(|(file, _)| file.write_all_at(b"buffered", 0).unwrap());

    frozen.signal(Signal::STOP);
    cluster.send_signal(&old, signal);
    sh(&cluster.mount(), CHANGES);
    // The kernel still runs, and must not answer these from its own caches.
    let early = read_all();
    let root = cluster.mount();
    let contender = begin(move || locks_held(&root));
    std::thread::sleep(QUEUE_TIME);
    cluster.resume(&old);
    frozen.signal(Signal::CONT);

    let expected = CACHED.map(|(.., after)| after);
    assert_eq!(early.into_iter().map(|read| read.finish()).collect::<Vec<_>>(), expected);
    assert_eq!(read_all().into_iter().map(|read| read.finish()).collect::<Vec<_>>(), expected);
    assert_eq!(contender.finish(), [true, true]);
    assert_eq!(sh(&cluster.mount(), "cat buffered"), "buffered");
    writer.run(|(file, _)| file.sync_all().unwrap());
}

#[test]
fn frozen_mount_is_coherent_after_the_leader_is_killed() {
    freeze_mount_and_leader(Signal::KILL);
}

#[test]
fn frozen_mount_is_coherent_when_its_leader_resumes_with_it() {
    freeze_mount_and_leader(Signal::STOP);
}
