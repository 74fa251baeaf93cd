//! Load-driven replication: heartbeats report the load, and replicas are added and removed.

use dfs_proto::admin::{ChunkExplained, DrainServer, ExplainChunk, Heat, Policy, PolicyReport};
use dfs_proto::conn::Role;
use dfs_proto::control::{ChunkHeat, HeatDetail, ServerLoad};
use dfs_proto::ids::{ChunkId, Handle, ServerNum};
use dfs_proto::meta::{Attr, LocationsChanged, Release};
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use crate::cluster::{Client, Cluster, RO, RW};

/// A hot chunk is raised after three seconds; heartbeats come once a second.
const RAISED_MS: u64 = 8_000;

pub(crate) fn set(cluster: &mut Cluster, change: Policy) -> PolicyReport {
    let tool = cluster.connect(Role::Tool);
    cluster.call(tool, &change).unwrap()
}

/// Returns a policy under which a chunk is hot above 300 units/s per replica. It is cold after ten seconds in which one
/// replica fewer would stay below 100.
pub(crate) fn fixed_thresholds() -> Policy {
    Policy {
        max_threshold: Some("300".to_owned()),
        min_threshold: Some("100".to_owned()),
        lower_after_ms: Some(10_000),
        ..Policy::default()
    }
}

/// A closed file with a goal of two, in a cluster of six servers.
pub(crate) struct Hot {
    pub(crate) cluster: Cluster,
    pub(crate) client: Client,
    pub(crate) attr: Attr,
    pub(crate) chunk: ChunkId,
    /// Servers report writes to the chunk.
    pub(crate) written: bool,
}

pub(crate) fn hot() -> Hot {
    hot_in(Cluster::new(6, 2))
}

/// Like [`hot`], with the load log enabled.
pub(crate) fn hot_logged() -> Hot {
    hot_in(Cluster::with(6, 2, |config| config.load_log = true))
}

fn hot_in(mut cluster: Cluster) -> Hot {
    let client = cluster.client();
    let created = cluster.create(client, "f", 7).unwrap();
    let (attr, location) = (created.opened.attr, created.opened.first.unwrap());
    cluster.write(&location, 1, 11);
    cluster.commit_synced(client, &attr, &location, 64 << 20);
    cluster
        .call(client.conn, &Release { handles: vec![(attr.ino, Handle(7))], unsettled: Vec::new() })
        .unwrap();
    set(&mut cluster, fixed_thresholds());
    Hot { cluster, client, attr, chunk: location.chunk(), written: false }
}

impl Hot {
    /// Lets time pass while the chunk is read at `units` per second. The load is spread evenly, and keeps the holders
    /// busy.
    pub(crate) fn read(&mut self, units: u64, ms: u64) {
        for _ in 0..ms / 100 {
            self.read_degraded(units, 100);
            assert!(self.replicas() >= self.cluster.core.state().goal_at(self.attr.ino), "below its goal");
        }
    }

    /// Like `read`, for a chunk that may fall below its goal.
    fn read_degraded(&mut self, units: u64, ms: u64) {
        for _ in 0..ms / 100 {
            let members: Vec<ServerNum> = self.cluster.members(self.chunk).iter().collect();
            for server in &mut self.cluster.servers {
                let holds = members.contains(&server.num) && units > 0;
                let read_milli = units * 1000 / members.len() as u64;
                let heat = ChunkHeat { chunk: self.chunk, read_milli, write_milli: 0 };
                server.hot = holds.then_some(heat).into_iter().collect();
                server.hot_detail = vec![HeatDetail {
                    requests_milli: read_milli / 17,
                    recent_milli: read_milli,
                    written: self.written,
                    readers: 0,
                }];
                server.load = ServerLoad {
                    utilisation_permille: if holds { 900 } else { 50 },
                    capacity_bytes_per_s: 125_000_000,
                    ..ServerLoad::default()
                };
            }
            self.cluster.run(100);
            let all: Vec<ServerNum> = self.cluster.servers.iter().map(|server| server.num).collect();
            all.into_iter().for_each(|server| self.cluster.complete_backfills(server));
        }
    }

    pub(crate) fn replicas(&self) -> usize {
        self.cluster.members(self.chunk).len()
    }

    pub(crate) fn explained(&mut self) -> ChunkExplained {
        let tool = self.cluster.connect(Role::Tool);
        self.cluster.call(tool, &ExplainChunk::Chunk(self.chunk)).unwrap()
    }
}

#[test]
fn hot_chunk_is_raised_and_later_lowered() {
    let mut hot = hot();
    hot.read(800, 2_000);
    assert_eq!(hot.replicas(), 2, "not hot for long enough");
    hot.read(800, RAISED_MS);
    assert_eq!(hot.replicas(), 4, "800 over 0.7 of 300, rounded up");
    hot.read(800, 20_000);
    assert_eq!(hot.replicas(), 4, "200 on each is neither hot nor cold");
    let explained = hot.explained();
    let (_, why) = &explained.past[0];
    assert!(why.starts_with("raise, to ") && why.contains("threshold of 300 units/s"), "{why}");
    assert_eq!(explained.heat.replicas.len(), 4);
    hot.read(0, 8_000);
    assert_eq!(hot.replicas(), 4, "not cold for long enough");
    hot.read(0, 20_000);
    assert_eq!(hot.replicas(), 2);
    assert!(hot.explained().past.iter().any(|(_, what)| what.starts_with("lower, on ")));
    // The removed replicas are deleted from their servers.
    let members: Vec<ServerNum> = hot.cluster.members(hot.chunk).iter().collect();
    hot.cluster.run(5_000);
    for server in &hot.cluster.servers {
        assert_eq!(server.replicas.contains_key(&hot.chunk), members.contains(&server.num), "{}", server.num);
    }
    hot.cluster.core.state().check().unwrap();
}

#[test]
fn max_replicas_of_one_prevents_raises() {
    let mut hot = hot();
    set(&mut hot.cluster, Policy { max_replicas: Some(1), ..Policy::default() });
    hot.read(2_000, 30_000);
    assert_eq!(hot.replicas(), 2);
    assert!(hot.explained().now.contains("the replica limit is 2"), "{}", hot.explained().now);
}

#[test]
fn write_removes_surplus_replicas() {
    let mut hot = hot();
    hot.read(800, RAISED_MS);
    assert_eq!(hot.replicas(), 4);
    let (client, ino) = (hot.client, hot.attr.ino);
    assert_eq!(hot.cluster.open(client, ino, 9, RW).unwrap().first, None);
    assert_eq!(hot.cluster.map_write(client, ino, 0), Err(Status::Recovering));
    hot.read(800, 100);
    assert_eq!(hot.cluster.map_write(client, ino, 0).unwrap().members.len(), 2);
    hot.written = true;
    hot.read(800, 10_000);
    assert_eq!(hot.replicas(), 2);
    assert!(hot.explained().now.contains("written recently"), "{}", hot.explained().now);
    hot.written = false;
    hot.read(800, RAISED_MS);
    assert_eq!(hot.replicas(), 4, "the writer is idle, although the file is still open");
    hot.written = true;
    hot.read(800, 3_000);
    assert_eq!(hot.replicas(), 2, "a write with a cached capability is noticed");
    hot.cluster.core.state().check().unwrap();
}

#[test]
fn clients_with_the_file_open_are_notified_of_new_replicas() {
    let mut hot = hot();
    hot.cluster.open(hot.client, hot.attr.ino, 9, RO).unwrap();
    let other = hot.cluster.client();
    hot.cluster.notified.clear();
    for _ in 0..RAISED_MS / 100 {
        let before = (hot.replicas(), hot.cluster.notified.len());
        hot.read(800, 100);
        let notified = hot.cluster.notified.len() > before.1;
        assert_eq!(notified, hot.replicas() > before.0, "within a tenth of a second");
    }
    let notified = std::mem::take(&mut hot.cluster.notified);
    let of = |client: Client| {
        let mine =
            notified.iter().filter(|(conn, op, _)| *conn == client.conn && *op == Op::LocationsChanged);
        mine.map(|(_, _, body)| rmp_serde::from_slice::<LocationsChanged>(body).unwrap().chunks)
            .collect::<Vec<_>>()
    };
    assert_eq!(of(hot.client), vec![vec![hot.chunk]; 2], "one for each copy");
    assert!(of(other).is_empty());
}

#[test]
fn drained_holder_of_a_hot_chunk_is_replaced() {
    let mut hot = hot();
    hot.read(800, RAISED_MS);
    let server = hot.cluster.members(hot.chunk).iter().last().unwrap();
    let tool = hot.cluster.connect(Role::Tool);
    hot.cluster.call(tool, &DrainServer { server, drain: true, force: true, disk: None }).unwrap();
    hot.read(800, 10_000);
    let meta = hot.cluster.meta(hot.chunk);
    assert!(!meta.layout.replicas().contains(server) && meta.layout.replicas().len() >= 3, "{meta:?}");
}

#[test]
fn raise_is_retried_after_its_target_dies() {
    let mut hot = hot();
    hot.read(800, 4_000);
    let before = hot.replicas();
    let learner = hot.cluster.meta(hot.chunk).learners.first().copied();
    if let Some(learner) = learner {
        hot.cluster.kill(learner);
    }
    hot.read(800, 40_000);
    assert!(before <= 4 && hot.replicas() == 4, "{before}, then {}", hot.replicas());
    hot.cluster.core.state().check().unwrap();
}

/// The primary reports a failed backfill, as it does if the target's disk is full or a block is unrecoverable.
#[test]
fn failed_raise_is_cleaned_up_and_retried() {
    let mut hot = hot();
    let members: Vec<ServerNum> = hot.cluster.members(hot.chunk).iter().collect();
    for server in hot.cluster.servers.iter_mut().filter(|server| !members.contains(&server.num)) {
        server.backfills_fail = true;
    }
    hot.read(800, 20_000);
    let meta = hot.cluster.meta(hot.chunk);
    assert_eq!((meta.layout.replicas().len(), hot.explained().heat.replicas.len()), (2, 2));
    let abandoned = |hot: &mut Hot| {
        let past = hot.explained().past;
        past.iter().filter(|(_, what)| what.contains("abandoned")).count()
    };
    assert!(abandoned(&mut hot) >= 2, "tried again: {:?}", hot.explained().past);
    // The chunk is finalized 30 s after its last write. Until then, a stale replica may still be needed.
    hot.read(0, 60_000);
    assert!(hot.cluster.meta(hot.chunk).learners.is_empty());
    for server in &hot.cluster.servers {
        assert_eq!(server.replicas.contains_key(&hot.chunk), members.contains(&server.num), "{}", server.num);
    }
    hot.cluster.servers.iter_mut().for_each(|server| server.backfills_fail = false);
    hot.read(800, RAISED_MS);
    assert_eq!(hot.replicas(), 4);
    hot.cluster.core.state().check().unwrap();
}

#[test]
fn policy_is_validated_logged_and_survives_a_restart() {
    let mut cluster = Cluster::new(3, 2);
    let usual = set(&mut cluster, Policy::default());
    assert_eq!(usual.set.max_threshold.as_deref(), Some("auto"));
    let records = cluster.changes_logged();
    let high = Policy { min_threshold: Some("200".to_owned()), ..fixed_thresholds() };
    let refused = set(&mut cluster, high).refused.unwrap();
    assert!(refused.contains("above a third"), "{refused}");
    let bad = Policy { max_threshold: Some("much".to_owned()), ..Policy::default() };
    assert!(
        set(&mut cluster, bad).refused.unwrap().contains("invalid threshold"),
        "the refusal gives the reason"
    );
    assert_eq!(cluster.changes_logged(), records, "nothing was logged");
    let changed = set(&mut cluster, fixed_thresholds());
    assert_eq!((changed.refused.as_ref(), changed.max_milli, changed.min_milli), (None, 300_000, 100_000));
    cluster.restart(0);
    cluster.rejoin_all();
    assert_eq!(set(&mut cluster, Policy::default()).set, changed.set);
}

#[test]
fn heat_lists_hot_chunks_and_filters_by_file() {
    let mut hot = hot();
    let (other, _) = hot.cluster.written_file(hot.client, "g");
    hot.read(250, 3_000);
    let tool = hot.cluster.connect(Role::Tool);
    let top = hot.cluster.call(tool, &Heat { ino: None, most: 10 }).unwrap().chunks;
    assert_eq!(top.len(), 1);
    assert_eq!((top[0].chunk, top[0].read_milli, top[0].replicas.len()), (hot.chunk, 250_000, 2));
    assert_eq!(&top[0].path[..], b"/f");
    let cold = hot.cluster.call(tool, &Heat { ino: Some(other.ino), most: 10 }).unwrap().chunks;
    assert_eq!((cold.len(), cold[0].read_milli), (1, 0));
}

#[test]
fn heat_does_not_search_large_directories_for_paths() {
    let mut cluster = Cluster::new(2, 1);
    let client = cluster.client();
    let files: Vec<_> = (0..300).map(|n| cluster.written_file(client, &format!("f{n}"))).collect();
    let (attr, location) = &files[299];
    // The next master has not seen the files' creation.
    for path in [&b"/f299"[..], b"/.../"] {
        let tool = cluster.connect(Role::Tool);
        let heat = cluster.call(tool, &Heat { ino: Some(attr.ino), most: 1 }).unwrap();
        assert_eq!(&heat.chunks[0].path[..], path);
        let explained = cluster.call(tool, &ExplainChunk::Chunk(location.chunk())).unwrap();
        assert_eq!(&explained.heat.path[..], b"/f299");
        cluster.restart(0);
    }
}

#[test]
fn surplus_replica_is_deleted_without_the_gc_delay() {
    let mut hot = hot_in(Cluster::with(6, 2, |config| config.gc_delay_ms = 3_600_000));
    hot.read(800, RAISED_MS);
    assert_eq!(hot.replicas(), 4);
    hot.read(0, 30_000);
    assert_eq!(hot.replicas(), 2);
    let members: Vec<ServerNum> = hot.cluster.members(hot.chunk).iter().collect();
    for server in &hot.cluster.servers {
        assert_eq!(server.replicas.contains_key(&hot.chunk), members.contains(&server.num), "{}", server.num);
    }
}

#[test]
fn surplus_replicas_are_removed_in_quick_succession() {
    let mut hot = hot();
    hot.read(1_200, RAISED_MS + 4_000);
    assert_eq!(hot.replicas(), 6);
    hot.read(0, 9_000);
    let mut took_ms = 0;
    while hot.replicas() == 6 && took_ms < 10_000 {
        hot.read(0, 100);
        took_ms += 100;
    }
    hot.read(0, 2_000);
    assert_eq!(hot.replicas(), 2, "{:?}", hot.explained());
}

#[test]
fn explanation_predicts_the_removal() {
    let mut hot = hot();
    hot.read(800, RAISED_MS);
    hot.read(0, 4_000);
    let left_ms = hot.explained().lower_in_ms.unwrap();
    hot.read(0, left_ms - 1_200);
    assert_eq!(hot.replicas(), 4);
    hot.read(0, 2_400);
    assert!(hot.replicas() < 4);
}

#[test]
fn hot_chunk_does_not_wait_for_the_repair_delay() {
    for holder in 0..2 {
        let mut hot = hot_in(Cluster::with(6, 2, |config| config.repair_delay_ms = 3_600_000));
        let dead = hot.cluster.members(hot.chunk).as_slice()[holder];
        hot.cluster.kill(dead);
        hot.cluster.run(8_000);
        hot.read_degraded(2_000, 12_000);
        let members = hot.cluster.members(hot.chunk);
        assert!(members.len() == 5 && !members.contains(dead), "{members:?}");
    }
}
