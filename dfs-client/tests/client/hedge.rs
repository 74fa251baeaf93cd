//! Replica selection: reads are spread over the members, and hedged when the first is slow.

use std::time::Duration;

use bytes::Bytes;
use dfs_client::{Client, FileHandle};
use dfs_proto::coding::Shape;
use dfs_proto::ids::ServerNum;
use dfs_proto::meta::LocationsChanged;
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use tokio::time::Instant;

use crate::fake::{FakeNet, Fault, pattern};
use crate::{CALLER, RW, get, make, put};

const FILE: usize = 2 << 20;
/// A fast read takes two trips, and the hedge threshold is precise to a quarter.
const QUICK: Duration = Duration::from_millis(20);
const SLOW: Duration = Duration::from_millis(100);

struct Rig {
    net: FakeNet,
    client: Client<FakeNet>,
    file: FileHandle,
    data: Bytes,
    reads: u64,
}

impl Rig {
    async fn new(members: u16) -> Rig {
        let net = FakeNet::new();
        net.world().master.members = members;
        let client = net.client().await;
        let file = make(&client, "a").await;
        let data = pattern(FILE, 4);
        put(&client, &file, 0, &data).await;
        client.flush(&file).await.unwrap();
        Rig { net, client, file, data, reads: 0 }
    }

    /// Creates a rig whose client has measured the read latency.
    async fn warm(members: u16) -> Rig {
        let mut rig = Rig::new(members).await;
        for _ in 0..200 {
            assert!(rig.read().await < QUICK);
        }
        rig.net.world().servers.requests.clear();
        rig.net.take_log();
        rig
    }

    /// Reads non-sequentially, so that nothing is prefetched. Returns the latency.
    async fn read(&mut self) -> Duration {
        self.reads += 1;
        let at = (self.reads % 2) * (FILE as u64 / 2) + (self.reads * 7919) % 5000;
        let began = Instant::now();
        let got = get(&self.client, &self.file, at, 300).await;
        let at = usize::try_from(at).unwrap();
        assert_eq!(got, self.data.slice(at..at + 300));
        Instant::now() - began
    }

    /// Returns the number of read requests sent.
    fn requests(&self) -> usize {
        self.net.world().servers.requests.values().sum()
    }
}

#[tokio::test(start_paused = true)]
async fn slow_read_is_hedged_to_a_second_member() {
    let mut rig = Rig::warm(2).await;
    rig.net.fault(Op::Read, Fault::Slow(SLOW));
    let took = rig.read().await;
    assert!((1..8).contains(&took.as_millis()), "slow after 1 ms, and found out within 5: {took:?}");
    assert_eq!(rig.requests(), 2);
    let requests = rig.net.world().servers.requests.clone();
    assert_eq!(requests.len(), 2, "{requests:?}");
    assert!(!rig.net.world().log.contains(&Op::Suspect), "no server failed");
    assert!(rig.read().await < QUICK);
    assert_eq!(rig.requests(), 3);
}

#[tokio::test(start_paused = true)]
async fn client_without_samples_does_not_hedge() {
    let mut rig = Rig::new(2).await;
    rig.net.fault(Op::Read, Fault::Slow(SLOW));
    assert!(rig.read().await >= SLOW);
    assert_eq!(rig.requests(), 1);
}

#[tokio::test(start_paused = true)]
async fn stalled_cluster_gets_only_a_burst_of_hedges() {
    let rig = Rig::warm(3).await;
    for server in 1..=3 {
        rig.net.world().servers.slow.insert(ServerNum(server), SLOW);
    }
    let reads: Vec<_> = (0..100u64)
        .map(|at| {
            let (client, file) = (rig.client.clone(), rig.file.clone());
            let at = (at % 2) * (FILE as u64 / 2) + at * 50;
            tokio::spawn(async move { get(&client, &file, at, 300).await })
        })
        .collect();
    for read in reads {
        read.await.unwrap();
    }
    // Only the saved burst is hedged, however many reads are slow.
    assert_eq!(rig.requests(), 100 + 8);
}

#[tokio::test(start_paused = true)]
async fn slow_server_is_avoided_after_a_hedge() {
    let mut rig = Rig::warm(3).await;
    rig.net.world().servers.slow.insert(ServerNum(2), SLOW);
    for _ in 0..200 {
        assert!(rig.read().await < QUICK);
    }
    let requests = rig.net.world().servers.requests.clone();
    assert!((1..=8).contains(&requests[&ServerNum(2)]), "{requests:?}");
    assert!(!rig.net.world().log.contains(&Op::Suspect), "no server failed");
}

#[tokio::test(start_paused = true)]
async fn single_replica_is_not_hedged() {
    let mut rig = Rig::warm(1).await;
    rig.net.fault(Op::Read, Fault::Slow(SLOW));
    assert!(rig.read().await >= SLOW);
    assert_eq!(rig.requests(), 1);
}

#[tokio::test(start_paused = true)]
async fn refused_hedge_waits_for_the_first_member() {
    let mut rig = Rig::warm(2).await;
    for status in [Status::WrongChunkVersion, Status::NotServing, Status::Corrupt] {
        rig.net.fault(Op::Read, Fault::Slow(SLOW));
        rig.net.fault(Op::Read, Fault::Refuse(status));
        let took = rig.read().await;
        assert!((SLOW..SLOW + QUICK).contains(&took), "{status:?}: {took:?}");
    }
    assert_eq!(rig.requests(), 6);
    let log = rig.net.take_log();
    assert!(!log.contains(&Op::MapRead), "the location must stay cached: {log:?}");
}

#[tokio::test(start_paused = true)]
async fn stale_hedge_reply_is_not_used() {
    let mut rig = Rig::warm(2).await;
    // Advances the master's clock beyond the age of the stale server's stamps.
    tokio::time::sleep(Duration::from_secs(10)).await;
    for server in 1..=2 {
        // This server replies with data that was never written, and the other is slow.
        rig.net.world().servers.stale = [(ServerNum(server), 6_500)].into();
        rig.net.world().servers.slow = [(ServerNum(3 - server), Duration::from_millis(20))].into();
        for _ in 0..20 {
            rig.read().await;
        }
    }
    assert!(rig.net.world().servers.requests.len() == 2);
}

#[tokio::test(start_paused = true)]
async fn mutations_are_not_hedged() {
    let rig = Rig::warm(2).await;
    rig.net.world().servers.ignores_durable = true;
    for op in [Op::Write, Op::Sync, Op::Commit] {
        rig.net.fault(op, Fault::Slow(Duration::from_millis(300)));
    }
    put(&rig.client, &rig.file, 0, &pattern(5000, 9)).await;
    rig.client.fsync(&rig.file, false).await.unwrap();
    assert_eq!(rig.net.take_log(), [Op::Write, Op::Sync, Op::Commit]);
}

#[tokio::test(start_paused = true)]
async fn announced_replica_is_used_at_once() {
    let mut rig = Rig::warm(2).await;
    rig.net.world().master.members = 3;
    for _ in 0..20 {
        rig.read().await;
    }
    let new = |rig: &Rig| rig.net.world().servers.requests.get(&ServerNum(3)).copied().unwrap_or(0);
    assert_eq!(new(&rig), 0, "the new replica was not announced");
    let chunks = rig.net.world().servers.chunks.keys().copied().collect();
    rig.net.notify(&LocationsChanged { chunks });
    for _ in 0..6 {
        rig.read().await;
    }
    assert!(new(&rig) > 0);
}

#[tokio::test(start_paused = true)]
async fn windows_of_one_file_go_to_all_members() {
    let rig = Rig::new(4).await;
    for server in 1..=4 {
        rig.net.world().servers.slow.insert(ServerNum(server), Duration::from_millis(1));
    }
    for at in (0..FILE as u64).step_by(32 << 10) {
        get(&rig.client, &rig.file, at, 32 << 10).await;
    }
    let requests = rig.net.world().servers.requests.clone();
    // 32 windows, many of them in flight at once.
    assert!(requests.len() == 4 && requests.values().all(|n| (5..=12).contains(n)), "{requests:?}");
}

#[tokio::test(start_paused = true)]
async fn bulk_read_asks_other_servers_only_after_a_quarter_of_its_deadline() {
    for shape in [None, Some(Shape { code: "2+1".parse().unwrap(), blocks: 16 })] {
        for (delay_ms, asks_others) in [(1200, false), (1300, true)] {
            let mut rig = Rig::new(3).await;
            rig.net.world().master.shape = shape;
            rig.client = rig.net.client().await;
            rig.client.read_in_bulk();
            rig.file = rig.client.open(rig.file.ino(), RW, false, CALLER).await.unwrap();
            rig.net.fault(Op::Read, Fault::Slow(Duration::from_millis(delay_ms)));
            rig.read().await;
            assert_eq!(rig.requests() > 1, asks_others, "{shape:?}, {delay_ms} ms");
        }
    }
}
