//! The conditions under which chunks are encoded. The simulator and the tests with real processes cover the data.

use dfs_proto::admin::{Cold, ExplainChunk, RepairChunk, RepairWay, SetStorage, Setting};
use dfs_proto::coding::Code;
use dfs_proto::conn::Role;
use dfs_proto::control::ReportTrouble;
use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::meta::{SuspectReport, Suspicion};
use dfs_proto::status::Status;

use crate::cluster::{Cluster, RW};

fn cluster() -> Cluster {
    Cluster::with(4, 2, |config| config.cold_min_bytes = 1)
}

/// Sets a cold layout on the root, and returns the reply's note.
fn set_cold(cluster: &mut Cluster, code: &str, after_s: u64) -> Option<String> {
    let changes = vec![Setting::Cold(Some(Cold { code: code.parse().unwrap(), after_s, class: None }))];
    let tool = cluster.connect(Role::Tool);
    let set = cluster.call(tool, &SetStorage { ino: Ino::ROOT, goal: None, changes, below: None }).unwrap();
    assert_eq!(set.refused, None);
    set.note
}

fn explain(cluster: &mut Cluster, chunk: ChunkId) -> String {
    let tool = cluster.connect(Role::Tool);
    cluster.call(tool, &ExplainChunk::Chunk(chunk)).unwrap().layout.unwrap()
}

#[test]
fn chunk_turns_cold_after_its_delay_and_stays_coded_across_restarts() {
    let mut cluster = cluster();
    set_cold(&mut cluster, "2+1", 300);
    let chunk = cluster.finalized_files("f", 1)[0];
    cluster.run(200_000);
    assert!(explain(&mut cluster, chunk).starts_with("replicated: it becomes 2+1 after another"));
    cluster.until(110_000, |cluster| cluster.meta(chunk).is_coded());
    let layout = cluster.meta(chunk).layout;
    cluster.restart_from_checkpoint();
    cluster.rejoin_all();
    cluster
        .until(120_000, |cluster| cluster.servers.iter().all(|server| !server.replicas.contains_key(&chunk)));
    assert_eq!(cluster.meta(chunk).layout, layout);
}

#[test]
fn former_replicas_stay_while_a_fragment_is_offline() {
    let mut cluster = Cluster::with(3, 2, |config| (config.cold_min_bytes, config.gc_delay_ms) = (1, 30_000));
    set_cold(&mut cluster, "2+1", 0);
    let chunk = cluster.finalized_files("f", 1)[0];
    cluster.until(120_000, |cluster| cluster.meta(chunk).is_coded());
    let replicas = |cluster: &Cluster| {
        cluster.servers.iter().filter(|server| server.replicas.contains_key(&chunk)).count()
    };
    let other = cluster.servers.iter().find(|server| !server.replicas.contains_key(&chunk)).unwrap().num;
    cluster.kill(other);
    cluster.run(300_000);
    assert_eq!(replicas(&cluster), 2);
    cluster.revive(other, true);
    cluster.until(300_000, |cluster| replicas(cluster) == 0);
}

#[test]
fn replicas_stay_if_the_stripe_fails_its_check() {
    let mut cluster = cluster();
    cluster.servers.iter_mut().for_each(|server| server.checks_fail = true);
    set_cold(&mut cluster, "2+1", 0);
    let chunk = cluster.finalized_files("f", 1)[0];
    cluster.run(60_000);
    assert!(explain(&mut cluster, chunk).contains("the last attempt failed"));
    assert_eq!(cluster.members(chunk).len(), 2);

    cluster.servers.iter_mut().for_each(|server| server.checks_fail = false);
    cluster.until(600_000, |cluster| cluster.meta(chunk).is_coded());
    let files = |cluster: &Cluster| cluster.servers.iter().map(|server| server.replicas.len()).sum::<usize>();
    cluster.until(600_000, |cluster| files(cluster) == 3);
}

#[test]
fn failed_fragments_serve_again_once_they_are_readable() {
    let mut cluster = Cluster::with(3, 2, |config| config.cold_min_bytes = 1);
    set_cold(&mut cluster, "2+1", 0);
    let chunk = cluster.finalized_files("f", 1)[0];
    cluster.until(120_000, |cluster| cluster.meta(chunk).is_coded());
    let redundancy = |cluster: &mut Cluster| {
        let tool = cluster.connect(Role::Tool);
        cluster.call(tool, &ExplainChunk::Chunk(chunk)).unwrap().stripe.unwrap().redundancy
    };
    let fragments: Vec<_> = cluster.meta(chunk).layout.fragments().collect();
    for it in &fragments {
        let trouble = ReportTrouble { reports: Vec::new(), failed: vec![it.id] };
        cluster.start(cluster.server(it.server).conn, &trouble);
    }
    cluster.run(1_000);
    assert_eq!(redundancy(&mut cluster), None);
    for it in &fragments {
        let report = SuspectReport {
            server: it.server,
            boot: cluster.server(it.server).boot,
            chunk: Some(it.id),
            what: Suspicion::Missing,
        };
        cluster.start(
            cluster.server(it.server).conn,
            &ReportTrouble { reports: vec![report], failed: Vec::new() },
        );
    }
    cluster.until(10_000, |cluster| redundancy(cluster) == Some(1));
}

/// Returns a server for each fragment of one coded chunk, whose former replicas are deleted.
fn coded_chunk(code: &str, goal: u8) -> (Cluster, ChunkId) {
    let servers = code.parse::<Code>().unwrap().width().into();
    let mut cluster = Cluster::with(servers, goal, |config| config.cold_min_bytes = 1);
    set_cold(&mut cluster, code, 0);
    let chunk = cluster.finalized_files("f", 1)[0];
    cluster
        .until(240_000, |cluster| cluster.servers.iter().all(|server| !server.replicas.contains_key(&chunk)));
    (cluster, chunk)
}

#[test]
fn write_to_a_coded_chunk_avoids_servers_that_cannot_reach_its_fragments() {
    // Every placement of three replicas on these four servers includes one of the two.
    let (mut cluster, chunk) = coded_chunk("2+2", 3);
    cluster.servers[..2].iter_mut().for_each(|server| server.build_error = Some(Status::NoSource));
    let (client, ino) = (cluster.client(), cluster.meta(chunk).ino);
    cluster.open(client, ino, 1, RW).unwrap();
    cluster.until(20_000, |cluster| cluster.map_write(client, ino, 0).is_ok());
}

#[test]
fn write_to_a_coded_chunk_avoids_a_server_whose_disk_hangs() {
    for hung in 0..3 {
        let (mut cluster, chunk) = coded_chunk("2+1", 2);
        cluster.servers[hung].stalled = true;
        cluster.run(1_500);
        // The others fail once. That must not leave the hung server as the only choice.
        cluster.servers.iter_mut().for_each(|server| server.build_error = Some(Status::NoSource));
        let (client, ino) = (cluster.client(), cluster.meta(chunk).ino);
        cluster.open(client, ino, 1, RW).unwrap();
        assert_eq!(cluster.map_write(client, ino, 0).map(drop), Err(Status::Recovering));
        cluster.run(200);
        cluster.servers.iter_mut().for_each(|server| server.build_error = None);
        cluster.until(20_000, |cluster| cluster.map_write(client, ino, 0).is_ok());
        let members = cluster.map_write(client, ino, 0).unwrap().members;
        assert!(members.iter().all(|member| member.server != cluster.servers[hung].num), "{members:?}");
    }
}

#[test]
fn write_to_a_coded_chunk_fails_if_no_server_ever_reaches_its_fragments() {
    let (mut cluster, chunk) = coded_chunk("2+1", 2);
    cluster.servers.iter_mut().for_each(|server| server.build_error = Some(Status::NoSource));
    let (client, ino) = (cluster.client(), cluster.meta(chunk).ino);
    cluster.open(client, ino, 1, RW).unwrap();
    for _ in 0..100 {
        assert_eq!(
            cluster.map_write(client, ino, 0).map(drop),
            Err(Status::Recovering),
            "it must outlast a partition"
        );
        cluster.run(1_000);
    }
    cluster.until(120_000, |cluster| cluster.map_write(client, ino, 0).map(drop) == Err(Status::Io));
}

#[test]
fn failed_salvage_can_be_repeated_on_the_only_server() {
    let (mut cluster, chunk) = coded_chunk("2+1", 2);
    [1, 2].into_iter().for_each(|at| cluster.kill(cluster.servers[at].num));
    cluster.run(20_000);
    let (tool, meta) = (cluster.connect(Role::Tool), cluster.meta(chunk));
    let discard = RepairChunk { chunk, version: meta.fence(), config: meta.config, way: RepairWay::Zeros };
    for error in [Some(Status::Io), None] {
        assert!(cluster.meta(chunk).is_coded());
        cluster.servers[0].build_error = error;
        cluster.call(tool, &discard).unwrap();
        cluster.run(5_000);
    }
    assert!(!cluster.meta(chunk).is_coded());
}

#[test]
fn replica_that_returns_while_a_salvage_is_being_logged_does_not_serve() {
    let mut cluster = Cluster::with(4, 1, |config| config.cold_min_bytes = 1);
    set_cold(&mut cluster, "2+1", 0);
    let chunk = cluster.finalized_files("f", 1)[0];
    cluster.until(120_000, |cluster| cluster.meta(chunk).is_coded());
    // Decoding first adds a replica to the stripe.
    let (tool, changes) = (cluster.connect(Role::Tool), vec![Setting::Cold(None)]);
    let ino = cluster.meta(chunk).ino;
    cluster.call(tool, &SetStorage { ino, goal: None, changes, below: None }).unwrap();
    cluster.until(120_000, |cluster| !cluster.members(chunk).is_empty());
    let at = cluster.at(cluster.members(chunk).iter().next().unwrap());
    let is_empty = |at: &usize| !cluster.servers[*at].replicas.contains_key(&chunk);
    let spared = (0..4).find(is_empty).unwrap();
    (0..4).for_each(|at| cluster.servers[at].cut_off = at != spared);
    cluster.run(20_000);
    let meta = cluster.meta(chunk);
    assert!(meta.is_coded() && meta.layout.replicas().len() == 1, "{meta:?}");

    cluster.log_held = true;
    let discard = RepairChunk { chunk, version: meta.fence(), config: meta.config, way: RepairWay::Zeros };
    cluster.start(tool, &discard);
    cluster.run(1_000);
    cluster.servers[at].cut_off = false;
    assert!(!cluster.heartbeat(at).unwrap().granted, "it would serve the discarded data");
    cluster.log_held = false;
    cluster.write_log();
    assert_eq!(cluster.members(chunk).iter().collect::<Vec<_>>(), [cluster.servers[spared].num]);
}

#[test]
fn conversions_yield_to_busy_applications_but_not_to_a_trickle() {
    let took_ms = |client_requests_per_s| {
        let mut cluster = Cluster::with(3, 2, |config| config.cold_min_bytes = 1);
        let chunks = cluster.finalized_files("f", 12);
        cluster
            .servers
            .iter_mut()
            .for_each(|server| server.load.client_requests_per_s = client_requests_per_s);
        let (tool, code) = (cluster.connect(Role::Tool), "2+1".parse().unwrap());
        let changes = vec![Setting::Cold(Some(Cold { code, after_s: 0, class: None }))];
        cluster.run(2_000);
        cluster.call(tool, &SetStorage { ino: Ino::ROOT, goal: None, changes, below: Some(0) }).unwrap();
        let coded =
            |cluster: &Cluster| chunks.iter().filter(|chunk| cluster.meta(**chunk).is_coded()).count();
        cluster.until(60_000, |cluster| coded(cluster) > 0);
        let mut ms = 0;
        while coded(&cluster) < chunks.len() && ms < 60_000 {
            cluster.run(100);
            ms += 100;
        }
        ms
    };
    let [idle, trickle, busy] = [0, 5, 500].map(took_ms);
    assert!(idle == trickle && trickle < busy && busy < 60_000, "{idle} {trickle} {busy}");
}

#[test]
fn replica_from_lost_records_is_deleted_unless_it_may_be_newer() {
    for is_newer in [false, true] {
        let mut cluster = cluster();
        set_cold(&mut cluster, "2+1", 60);
        let chunk = cluster.finalized_files("f", 1)[0];
        let holder = cluster.members(chunk).as_slice()[0];
        let mut replica = cluster.server(holder).replicas[&chunk].clone();
        cluster.until(300_000, |cluster| !cluster.server(holder).replicas.contains_key(&chunk));
        replica.config.0 = cluster.meta(chunk).config.0 + 3;
        replica.open_num.0 += u32::from(is_newer);
        cluster.server_mut(holder).replicas.insert(chunk, replica);
        super::restored::accept_lost_records(&mut cluster, &[]);
        cluster.run(120_000);
        assert_eq!(cluster.server(holder).replicas.contains_key(&chunk), is_newer);
    }
}
