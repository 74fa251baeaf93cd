//! Rebalancing of disk usage, from the join of an empty server to the last move.

use dfs_proto::admin::{ExplainChunk, Policy};
use dfs_proto::conn::Role;
use dfs_proto::control::ChunkHeat;
use dfs_proto::ids::{ChunkId, Handle, ServerNum};
use dfs_proto::meta::Release;

use crate::cluster::{Client, Cluster, RW};

const CHUNK: u64 = 64 << 10;
const FILES: u64 = 40;

/// Closed files of one full chunk with two replicas. With three servers, they fill two thirds of the disks.
struct Full {
    cluster: Cluster,
    client: Client,
    chunks: Vec<ChunkId>,
}

fn full(servers: usize) -> Full {
    let mut cluster = Cluster::new(servers, 2);
    for server in &mut cluster.servers {
        server.hold_chunks(FILES, CHUNK);
    }
    cluster.run(2_000);
    let client = cluster.client();
    let mut chunks = Vec::new();
    for n in 0..FILES {
        let created = cluster.create(client, &format!("f{n}"), n + 1).unwrap();
        let (attr, location) = (created.opened.attr, created.opened.first.unwrap());
        cluster.write(&location, 1, 11);
        cluster.commit_synced(client, &attr, &location, CHUNK);
        cluster
            .call(client.conn, &Release { handles: vec![(attr.ino, Handle(n + 1))], unsettled: Vec::new() })
            .unwrap();
        chunks.push(location.chunk());
    }
    Full { cluster, client, chunks }
}

impl Full {
    fn add_empty(&mut self, labels: &[(&str, &str)]) -> ServerNum {
        let server = self.cluster.add_server(99, labels);
        self.cluster.server_mut(server).hold_chunks(FILES, CHUNK);
        server
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            self.cluster.run(100);
            let all: Vec<ServerNum> = self.cluster.servers.iter().map(|server| server.num).collect();
            all.into_iter().for_each(|server| self.cluster.complete_backfills(server));
            for chunk in &self.chunks {
                assert!(self.cluster.members(*chunk).len() >= 2, "I15");
            }
        }
    }

    /// Reports reads of all chunks, so that the policy considers them.
    fn read_a_little(&mut self) {
        let members = |chunk: &ChunkId| (*chunk, self.cluster.members(*chunk));
        let held: Vec<_> = self.chunks.iter().map(members).collect();
        for server in &mut self.cluster.servers {
            let heat = |chunk| ChunkHeat { chunk, read_milli: 10, write_milli: 0 };
            let here = held.iter().filter(|(_, members)| members.contains(server.num));
            server.hot = here.map(|(chunk, _)| heat(*chunk)).collect();
            server.hot_detail = crate::fake::steady_reads(&server.hot);
        }
    }

    fn on(&self, server: ServerNum) -> u64 {
        self.cluster.core.state().chunks.replicas_on(server)
    }

    /// Returns the difference in usage between the fullest and the emptiest server, in percentage points. All have the
    /// same capacity.
    fn spread(&self) -> u64 {
        let counts: Vec<u64> = self.cluster.servers.iter().map(|server| self.on(server.num)).collect();
        (counts.iter().max().unwrap() - counts.iter().min().unwrap()) * 100 / FILES
    }

    fn configs(&self) -> Vec<u32> {
        self.chunks.iter().map(|chunk| self.cluster.meta(*chunk).config.0).collect()
    }
}

#[test]
fn empty_server_gets_its_share_and_moves_stop() {
    let mut full = full(3);
    full.run(10_000);
    let before = full.configs();
    full.run(10_000);
    assert_eq!(full.configs(), before, "a balanced cluster moves nothing");
    let new = full.add_empty(&[]);
    full.run(120_000);
    assert!(full.on(new) >= 18, "{}", full.on(new));
    assert!(full.spread() <= 5, "{}", full.spread());
    for chunk in &full.chunks {
        assert_eq!(full.cluster.members(*chunk).len(), 2);
    }
    let moved: Vec<ChunkId> =
        full.chunks.iter().filter(|chunk| full.cluster.members(**chunk).contains(new)).copied().collect();
    let after = full.configs();
    full.run(60_000);
    assert_eq!(full.configs(), after, "and then nothing moves any more");
    // The source replica is deleted, and the move is explained.
    let tool = full.cluster.connect(Role::Tool);
    let past = full.cluster.call(tool, &ExplainChunk::Chunk(moved[0])).unwrap().past;
    assert!(past[0].1.starts_with("move, from server") && past[0].1.contains("the target 0.0 %"), "{past:?}");
    assert!(past.last().unwrap().1.starts_with("moved: "), "{past:?}");
    for server in &full.cluster.servers {
        let counted = full.on(server.num);
        assert_eq!(server.replicas.len() as u64, counted, "{}", server.num);
    }
    full.cluster.core.state().check().unwrap();
}

/// The policy runs once a second, and the new replica can arrive at any point in between.
#[test]
fn move_removes_its_source_replica() {
    for phase in 0..10 {
        let mut full = full(3);
        let tool = full.cluster.connect(Role::Tool);
        // With this limit, the policy regards a third replica as surplus at once.
        full.cluster.call(tool, &Policy { max_replicas: Some(2), ..Policy::default() }).unwrap();
        full.run(10_000 + 100 * phase);
        let new = full.add_empty(&[]);
        for _ in 0..1_200 {
            full.read_a_little();
            full.run(100);
        }
        assert!(full.spread() <= 5, "{}", full.spread());
        let mut moves = 0;
        for chunk in full.chunks.clone() {
            let past = full.cluster.call(tool, &ExplainChunk::Chunk(chunk)).unwrap().past;
            for (_, what) in past {
                assert!(!what.starts_with("lower") && !what.contains("abandoned"), "{chunk}: {what}");
                moves += u64::from(what.starts_with("moved: "));
            }
        }
        assert_eq!(moves, full.on(new), "each moved once");
    }
}

#[test]
fn chunk_being_written_is_not_moved() {
    let mut full = full(3);
    let ino = full.cluster.meta(full.chunks[0]).ino;
    full.cluster.open(full.client, ino, 900, RW).unwrap();
    assert!(full.cluster.map_write(full.client, ino, 0).is_ok());
    let before = full.cluster.members(full.chunks[0]);
    full.add_empty(&[]);
    full.run(60_000);
    assert_eq!(full.cluster.members(full.chunks[0]), before);
}

#[test]
fn death_of_the_target_cancels_its_moves() {
    let mut full = full(4);
    full.run(5_000);
    let new = full.add_empty(&[]);
    full.run(5_000);
    full.cluster.kill(new);
    full.run(60_000);
    assert_eq!(full.on(new), 0);
    for chunk in &full.chunks {
        assert_eq!(full.cluster.members(*chunk).len(), 2);
    }
    full.cluster.core.state().check().unwrap();
}

#[test]
fn busy_server_is_not_a_move_target() {
    let mut full = full(3);
    full.run(5_000);
    let new = full.add_empty(&[]);
    full.cluster.server_mut(new).load.utilisation_permille = 700;
    full.run(30_000);
    assert_eq!(full.on(new), 0);
    full.cluster.server_mut(new).load.utilisation_permille = 0;
    full.run(60_000);
    assert!(full.on(new) > 10);
}

#[test]
fn server_that_another_program_has_filled_gets_only_its_real_share() {
    let mut full = full(3);
    let new = full.add_empty(&[]);
    full.cluster.server_mut(new).free_bytes = Some(2 * CHUNK);
    full.run(60_000);
    assert_eq!(full.on(new), 0);
}
