//! Tests a disk's queue, its health checks, and the choice between inline and queued operations.

use std::sync::mpsc::channel;

use dfs_proto::checksum::Crc;
use dfs_proto::chunk::Range;
use dfs_proto::ids::{
    BootId, ChunkVersion, ClusterId, ConfigNum, DiskId, Generation, LogIndex, OpenNum, ServerId, Term,
};
use tokio::runtime::Handle;

use super::*;
use crate::core::Core;
use crate::core::io::{DiskSetup, Identity, ScrubMark};
use crate::driver::load::{At, LoadMeter};
use crate::driver::server::Server;
use crate::driver::startup::disk_report;
use crate::store::{Expect, Header, Label, StoreConfig};

const OS_BOOT: OsBootId = OsBootId(7);
const CHUNK: ChunkId = ChunkId(1);

fn disk(id: u16) -> (tempfile::TempDir, Arc<DiskHandle>) {
    let (cluster, server) = (ClusterId(1), ServerId(1));
    let dir = tempfile::tempdir().unwrap();
    let real = RealDisk::new(dir.path()).unwrap();
    Store::init(&real, &Label { cluster, generation: Generation(1), disk: DiskId(id.into()), server })
        .unwrap();
    let expect = Expect { cluster, server: None, os_boot: OS_BOOT };
    let (store, _) = Store::open(real, expect, StoreConfig::default()).unwrap();
    let path = dir.path().to_owned();
    let tuning = Tuning { disk_type: DiskType::Rotating, io_threads: 1 };
    (dir, Arc::new(DiskHandle::start(Arc::new(store), (path, DiskIx(id - 1)), OS_BOOT, tuning).unwrap()))
}

#[tokio::test]
async fn write_during_sync_runs_inline_only_if_such_writes_are_quick() {
    let (_dir, disk) = disk(1);
    disk.store.create(Header::new(CHUNK, ChunkVersion(1), ConfigNum(1), OpenNum(1))).unwrap();
    let write = || DiskOp::Write {
        chunk: CHUNK,
        create: None,
        ranges: vec![Range { offset: 0, len: 4096 }],
        crcs: vec![Crc::of_zero_block().0],
        payload: vec![0; 4096].into(),
    };
    let at_once = || matches!(disk.try_inline(write(), false), Inline::Done(DiskDone::Done));
    assert!(at_once());
    let alone_us = disk.write_us.load(Ordering::Relaxed);
    disk.syncs.store(1, Ordering::Relaxed);
    assert!(!at_once(), "their latency is still unknown");
    let before_us = disk.beside_us.load(Ordering::Relaxed);
    for _ in 0..9 {
        assert_eq!(disk.run(&write()), DiskDone::Done);
    }
    assert_ne!(disk.beside_us.load(Ordering::Relaxed), before_us);
    assert_eq!(disk.write_us.load(Ordering::Relaxed), alone_us, "each has its own average");
    disk.beside_us.store(QUICK_BESIDE_US - 1, Ordering::Relaxed);
    let now = clock::now();
    disk.syncing_since.store(now.0 + 60_000_000, Ordering::Relaxed);
    assert!(at_once());
    disk.syncing_since.store(now.0 - 1_000 * LONG_SYNC_MS, Ordering::Relaxed);
    assert!(!at_once(), "the disk may hang");
    disk.syncing_since.store(now.0 + 60_000_000, Ordering::Relaxed);
    disk.beside_us.store(QUICK_BESIDE_US, Ordering::Relaxed);
    assert!(!at_once());
    disk.beside_us.store(0, Ordering::Relaxed);
    disk.truncations.store(1, Ordering::Relaxed);
    assert!(!at_once(), "its chunk may be being truncated");
}

#[tokio::test]
async fn hung_disk_is_excluded_while_another_works_until_it_responds() {
    let (_dirs, disks): (Vec<_>, Vec<_>) = [disk(1), disk(2)].into_iter().unzip();
    let identity =
        Identity { boot: BootId(1), generation: Generation(1), max_term: Term(0), max_index: LogIndex(0) };
    let setup =
        |id| DiskSetup { id: DiskId(id), free_bytes: 1 << 30, reflinks: false, scrub: ScrubMark::default() };
    let load = LoadMeter::new(None, At { now: clock::now(), cpu: clock::cpu(), ..At::default() });
    let (reports, _reports) = tokio::sync::mpsc::channel(1);
    let core = Core::new(identity, vec![setup(1), setup(2)], []);
    let server = Arc::new(Server::new(core, disks.clone(), load, reports, Handle::current()));
    let report = |at: usize| server.with_core(|core| disk_report(&disks[at], core));
    let failed = || {
        server.check_disk_health();
        [0, 1].map(|at: usize| report(at).failed.is_some())
    };
    let hang = |at: usize| disks[at].measured.store(clock::now().0 - OVERDUE_MS * 1000, Ordering::Relaxed);
    assert_eq!(failed(), [false, false]);
    hang(0);
    assert_eq!(failed(), [true, false]);
    assert_eq!(report(0).failed.as_deref(), Some("unresponsive for 10 s"));
    // A server without a writable disk would be drained, and its writers would get errors.
    hang(1);
    assert_eq!(failed(), [false, false]);
    assert!(report(1).stalled);
    disks[1].measure().unwrap();
    assert!(!report(1).stalled);
    assert_eq!(failed(), [true, false]);
    disks[0].measure().unwrap();
    assert_eq!(failed(), [false, false]);
}

#[test]
fn second_replica_failure_within_ten_minutes_fails_the_disk() {
    let ms = |ms: u64| Micros(ms * 1000);
    let mut failures = Failures::default();
    assert!(!failures.record(0, ms(1)));
    assert!(!failures.record(1, ms(2)));
    assert!(!failures.record(1, ms(3)), "it is the same one");
    assert!(!failures.record(2, ms(2 + FAILURE_WINDOW_MS)));
    assert!(failures.record(3, ms(1 + 2 * FAILURE_WINDOW_MS)));
    assert!(Failures::default().record(2, ms(1)));
}

#[tokio::test]
async fn last_job_needs_an_idle_queue_and_closes_it() {
    let queue = Queue::start(2, true).unwrap();
    let (go, wait) = channel::<()>();
    let (running, runs) = channel::<()>();
    let busy = move || {
        running.send(()).unwrap();
        wait.recv().unwrap();
    };
    assert!(queue.push(Ticket::READ, Box::new(busy)));
    runs.recv().unwrap();
    assert!(!queue.end_with(Box::new(|| unreachable!())), "one runs, though a thread is free");
    go.send(()).unwrap();
    let (last, ended) = channel::<()>();
    while !queue.end_with(Box::new({
        let last = last.clone();
        move || last.send(()).unwrap()
    })) {}
    assert!(!queue.push(Ticket { is_optional: false, ..Ticket::READ }, Box::new(|| unreachable!())));
    ended.recv().unwrap();
}
