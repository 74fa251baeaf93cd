//! Injects random failures, and checks that no acknowledged write is lost, no read returns wrong data, and the state
//! stays consistent. At the end, every chunk must be fully replicated again.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{ChunkId, Handle, Ino, ServerNum};
use dfs_proto::meta::{ChunkPlace, Creds, GrantKind, MapRead, OpenClaim, Release, Unlink};
use dfs_proto::units::ChunkIndex;

use crate::cluster::{Client, Cluster};

/// splitmix64.
struct Rng(u64);

impl Rng {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ z >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ z >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
        (z ^ z >> 31) % end
    }
}

/// A file of one chunk, and the digests that a read may return.
struct File {
    ino: Ino,
    handle: u64,
    name: String,
    allowed: BTreeSet<u128>,
}

struct Chaos {
    cluster: Cluster,
    client: Client,
    rng: Rng,
    files: BTreeMap<ChunkId, File>,
    writes: u128,
    acked: u32,
}

impl Chaos {
    fn new(seed: u64) -> Chaos {
        let mut cluster = Cluster::with(5, 3, |config| {
            config.seed = seed;
            config.repair_delay_ms = 4_000;
            config.gc_delay_ms = 2_000;
            config.server_lease_ms = 2_000;
            config.heartbeat_ms = 300;
            config.checkpoint_records = 60;
        });
        let client = cluster.client();
        Chaos { cluster, client, rng: Rng(seed), files: BTreeMap::new(), writes: 0, acked: 0 }
    }

    fn some_file(&mut self) -> Option<ChunkId> {
        let count = self.files.len() as u64;
        if count == 0 {
            return None;
        }
        let at = usize::try_from(self.rng.below(count)).unwrap();
        self.files.keys().nth(at).copied()
    }

    fn some_server(&mut self) -> usize {
        usize::try_from(self.rng.below(self.cluster.servers.len() as u64)).unwrap()
    }

    fn create(&mut self) {
        let handle =
            u64::try_from(self.writes).unwrap() + 1_000 * (self.files.len() as u64 + 1) + self.cluster.now_ms;
        let name = format!("f{handle}");
        let Ok(created) = self.cluster.create(self.client, &name, handle) else { return };
        let Some(location) = created.opened.first else { return };
        let file = File { ino: created.opened.attr.ino, handle, name, allowed: BTreeSet::from([0]) };
        self.files.insert(location.chunk(), file);
        self.write_to(&location);
    }

    /// Returns whether a chunk server would accept a write to this location.
    fn accepts(&self, server: ServerNum, location: &ChunkPlace) -> bool {
        let now_ms = self.cluster.now_ms;
        let fake = self.cluster.server(server);
        let boot = location.members.iter().any(|m| m.server == server && m.boot == fake.boot);
        let cap = location.capability;
        let fenced = fake.fences.get(&cap.chunk).is_some_and(|fence| *fence > cap.version);
        let here = match fake.replicas.get(&cap.chunk) {
            Some(replica) => replica.active && replica.version == cap.version,
            None => location.new,
        };
        fake.alive && !fake.cut_off && now_ms < fake.lease_until_ms && boot && !fenced && here
    }

    fn write_to(&mut self, location: &ChunkPlace) {
        self.writes += 1;
        let digest = self.writes;
        let cap = location.capability;
        let accepting: Vec<ServerNum> = location
            .members
            .iter()
            .map(|m| m.server)
            .filter(|server| self.accepts(*server, location))
            .collect();
        let primary = location.members[0].server;
        if accepting.first() != Some(&primary) {
            return;
        }
        let seq = u64::try_from(digest).unwrap();
        for server in &accepting {
            let synced = self.cluster.server(*server).replicas.get(&cap.chunk).map(|replica| replica.synced);
            let fake = self.cluster.server_mut(*server);
            fake.write(cap.chunk, cap.version, cap.config, seq, digest);
            let replica = fake.replicas.get_mut(&cap.chunk).unwrap();
            replica.synced = synced.unwrap_or_default();
        }
        let Some(file) = self.files.get_mut(&cap.chunk) else { return };
        if accepting.len() == location.members.len() {
            file.allowed = BTreeSet::from([digest]);
            self.acked += 1;
        } else {
            file.allowed.insert(digest);
        }
    }

    fn write(&mut self) {
        let Some(chunk) = self.some_file() else { return };
        let ino = self.files[&chunk].ino;
        let Ok(location) = self.cluster.map_write(self.client, ino, 0) else { return };
        assert_eq!(location.chunk(), chunk);
        self.write_to(&location);
    }

    fn read(&mut self) {
        let Some(chunk) = self.some_file() else { return };
        let ino = self.files[&chunk].ino;
        let request = MapRead { ino, first: ChunkIndex(0), count: 1, follow: None };
        let Ok(map) = self.cluster.call(self.client.conn, &request) else { return };
        let location = &map.places[0];
        for member in &location.members {
            if self.accepts(member.server, location)
                && let Some(replica) = self.cluster.server(member.server).replicas.get(&chunk)
            {
                let allowed = &self.files[&chunk].allowed;
                assert!(allowed.contains(&replica.digest), "{chunk}: {} of {allowed:?}", replica.digest);
            }
        }
    }

    fn unlink(&mut self) {
        let Some(chunk) = self.some_file() else { return };
        let file = &self.files[&chunk];
        let name = file.name.clone().into_bytes().into();
        let handles = vec![(file.ino, Handle(file.handle))];
        let unlink = Unlink { parent: Ino::ROOT, name, creds: Creds::default() };
        if self.cluster.call(self.client.conn, &unlink).is_ok() {
            let _ = self.cluster.call(self.client.conn, &Release { handles, unsettled: Vec::new() });
            self.files.remove(&chunk);
        }
    }

    fn fail(&mut self) {
        let down = self.cluster.servers.iter().filter(|server| !server.alive || server.cut_off).count();
        let at = self.some_server();
        let num = self.cluster.servers[at].num;
        let server = &mut self.cluster.servers[at];
        if !server.alive {
            let reboot = self.rng.below(2) == 0;
            self.cluster.revive(num, reboot);
        } else if server.cut_off {
            server.cut_off = false;
            self.cluster.join(at).unwrap();
        } else if down >= 2 {
            // The process dies and restarts at once.
            self.cluster.kill(num);
            self.cluster.revive(num, self.now_even());
        } else if self.rng.below(2) == 0 {
            self.cluster.kill(num);
        } else {
            server.cut_off = true;
            let conn = server.conn;
            self.cluster.input(dfs_master::core::Input::Disconnected { conn });
        }
    }

    fn now_even(&self) -> bool {
        self.cluster.now_ms.is_multiple_of(100)
    }

    fn restart_master(&mut self) {
        self.cluster.assert_recovers_to(self.cluster.core.state().hash());
        self.cluster.restart(0);
        let opens = self.files.values().map(|file| OpenClaim {
            ino: file.ino,
            handle: Handle(file.handle),
            write: true,
            grant: GrantKind::Write,
            ..OpenClaim::default()
        });
        let opens = opens.collect();
        self.client = self.cluster.resume(self.client, opens);
        self.cluster.rejoin_all();
    }

    fn complete_backfills(&mut self) {
        let nums: Vec<ServerNum> =
            self.cluster.servers.iter().filter(|s| s.alive && !s.cut_off).map(|s| s.num).collect();
        for num in nums {
            self.cluster.complete_backfills(num);
        }
    }

    fn step(&mut self) {
        match self.rng.below(100) {
            0..10 => self.create(),
            10..45 => self.write(),
            45..65 => self.read(),
            65..68 => self.unlink(),
            68..80 => self.fail(),
            80..82 => self.restart_master(),
            82..88 => self.complete_backfills(),
            _ => {
                let ms = 50 + self.rng.below(1_500);
                self.cluster.run(ms);
            }
        }
    }

    fn heal(&mut self) {
        for at in 0..self.cluster.servers.len() {
            let num = self.cluster.servers[at].num;
            if !self.cluster.servers[at].alive {
                self.cluster.revive(num, true);
            } else if self.cluster.servers[at].cut_off {
                self.cluster.servers[at].cut_off = false;
                self.cluster.join(at).unwrap();
            }
        }
        for _ in 0..60 {
            self.cluster.run(500);
            self.complete_backfills();
        }
    }

    fn check_fully_replicated(&mut self) {
        self.cluster.core.state().check().unwrap();
        for (chunk, file) in &self.files {
            let meta = self.cluster.meta(*chunk);
            assert!(meta.is_active() && meta.layout.replicas().len() == 3, "{chunk}: {meta:?}");
            for server in meta.layout.replicas().iter() {
                let fake = self.cluster.server(server);
                // A chunk that was never written has no replica file.
                let Some(replica) = fake.replicas.get(chunk) else {
                    assert!(file.allowed.contains(&0), "{chunk} is lost on {server}");
                    continue;
                };
                assert!(
                    replica.active && replica.version == meta.version,
                    "{chunk} on {server}: {replica:?}"
                );
                assert!(file.allowed.contains(&replica.digest), "{chunk}: {replica:?} of {:?}", file.allowed);
            }
        }
    }
}

#[test]
fn random_failures_lose_no_acknowledged_write() {
    // To run more seeds, set DFS_SEEDS=FIRST..END.
    let seeds = std::env::var("DFS_SEEDS").unwrap_or_else(|_| "0..40".into());
    let (first, end) = seeds.split_once("..").unwrap();
    let mut acked = 0;
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        println!("seed {seed}");
        let mut chaos = Chaos::new(seed);
        for _ in 0..300 {
            chaos.step();
        }
        chaos.heal();
        chaos.check_fully_replicated();
        acked += chaos.acked;
    }
    assert!(
        acked > 1_000 || seeds != "0..40",
        "only {acked} writes were acknowledged: the test tests little"
    );
}
