//! The requests behind `dfs fsck`. The state is checked in slices while it keeps changing, and servers in parts.

use dfs_master::core::ConnId;
use dfs_proto::admin::{Finding, FindingKind, Fsck, FsckHeld, FsckPart, FsckServer};
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkId, ChunkVersion, Generation, LogIndex, ServerNum};
use dfs_proto::status::Status;

use crate::cluster::{Client, Cluster};

/// Runs a complete check of the state.
pub(crate) fn check(cluster: &mut Cluster, tool: ConnId) -> (Vec<Finding>, FsckPart) {
    let mut found = Vec::new();
    let mut begin = true;
    loop {
        let mut part: FsckPart = cluster.call(tool, &Fsck { begin }).unwrap();
        begin = false;
        found.append(&mut part.found);
        if part.done {
            return (found, part);
        }
    }
}

/// Compares all of a server's replicas with the chunk map.
pub(crate) fn check_server(cluster: &mut Cluster, tool: ConnId, server: ServerNum) -> (Vec<Finding>, u64) {
    let (mut found, mut replicas, mut from) = (Vec::new(), 0, Some(ChunkId(0)));
    while let Some(at) = from {
        let part: FsckHeld = cluster.call(tool, &FsckServer { server, from: at }).unwrap();
        found.extend(part.found);
        replicas += part.replicas;
        from = part.next;
    }
    (found, replicas)
}

fn committed(cluster: &mut Cluster, client: Client, name: &str) -> ChunkId {
    let (attr, location) = cluster.written_file(client, name);
    cluster.commit_synced(client, &attr, &location, 10);
    location.chunk()
}

#[test]
fn check_sees_a_fixed_state_during_concurrent_changes() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    for n in 0..3000 {
        cluster.create(client, &format!("file{n}"), n).unwrap();
    }
    let tool = cluster.connect(Role::Tool);
    let first: FsckPart = cluster.call(tool, &Fsck { begin: true }).unwrap();
    assert!(!first.done && first.looked.names > 0, "{first:?}");
    let at = first.index;
    assert_eq!(at, cluster.core.state().applied);
    let mut last = first;
    let mut parts = 1;
    while !last.done {
        cluster.create(client, &format!("later{parts}"), 10_000 + parts).unwrap();
        last = cluster.call(tool, &Fsck { begin: false }).unwrap();
        assert_eq!(last.found, []);
        parts += 1;
    }
    assert!(parts >= 3, "{parts}");
    assert_eq!((last.index, last.looked.names, last.looked.chunks), (at, 3000, 3000));
    assert!(cluster.core.state().applied > at);
    // The check has ended. A new one sees the later changes.
    assert_eq!(cluster.call(tool, &Fsck { begin: false }), Err(Status::Invalid));
    let (found, last) = check(&mut cluster, tool);
    assert_eq!((found, last.looked.names), (vec![], 3000 + parts - 1));
}

#[test]
fn check_ends_with_its_connection() {
    let mut cluster = Cluster::new(1, 1);
    let client = cluster.client();
    for n in 0..5000 {
        cluster.create(client, &format!("file{n}"), n).unwrap();
    }
    let mut tools = Vec::new();
    for _ in 0..4 {
        let tool = cluster.connect(Role::Tool);
        assert!(!cluster.call(tool, &Fsck { begin: true }).unwrap().done);
        tools.push(tool);
    }
    let fifth = cluster.connect(Role::Tool);
    assert_eq!(cluster.call(fifth, &Fsck { begin: true }), Err(Status::Overloaded));
    // A connection may restart its own check.
    cluster.call(tools[0], &Fsck { begin: true }).unwrap();
    cluster.input(dfs_master::core::Input::Disconnected { conn: tools[1] });
    cluster.call(fifth, &Fsck { begin: true }).unwrap();
}

#[test]
fn server_replicas_are_compared_with_the_chunk_map() {
    let mut cluster = Cluster::new(2, 2);
    let client = cluster.client();
    let chunks: Vec<ChunkId> = (0..5).map(|n| committed(&mut cluster, client, &format!("f{n}"))).collect();
    let tool = cluster.connect(Role::Tool);
    let (one, two) = (cluster.servers[0].num, cluster.servers[1].num);
    assert_eq!(check_server(&mut cluster, tool, one), (vec![], 5));
    assert_eq!(check_server(&mut cluster, tool, two), (vec![], 5));
    let (found, _) = check(&mut cluster, tool);
    assert_eq!(found, []);
    // Four different faults.
    let stranger = ChunkId::new(Generation(1), 60_000);
    let server = cluster.server_mut(one);
    server.replicas.remove(&chunks[1]);
    server.replicas.get_mut(&chunks[2]).unwrap().version = ChunkVersion(9);
    server.replicas.get_mut(&chunks[3]).unwrap().config.0 = 0;
    let replica = server.replicas[&chunks[4]].clone();
    server.replicas.insert(stranger, replica);
    let (found, replicas) = check_server(&mut cluster, tool, one);
    assert_eq!((found.len(), replicas), (4, 5), "{found:#?}");
    for (chunk, expected) in [
        (chunks[1], "is missing from the server"),
        (chunks[2], "above the map's"),
        (chunks[3], "below the map's"),
        (stranger, "belongs to no file"),
    ] {
        let kind = if chunk == stranger { FindingKind::Unknown } else { FindingKind::Replica };
        let named = |f: &&Finding| f.object.contains(&chunk.to_string()) && f.kind == kind;
        let finding = found.iter().find(named).unwrap_or_else(|| panic!("{chunk}: {found:#?}"));
        assert!(finding.what.contains(expected), "{finding}");
    }
    // A check changes nothing.
    let before = cluster.core.state().applied;
    assert_eq!(check_server(&mut cluster, tool, two), (vec![], 5));
    assert_eq!(cluster.core.state().applied, before);
    cluster.core.state().check().unwrap();
}

#[test]
fn unknown_or_offline_server_is_an_error() {
    let mut cluster = Cluster::new(2, 1);
    let tool = cluster.connect(Role::Tool);
    let unknown = FsckServer { server: ServerNum(9), from: ChunkId(0) };
    assert_eq!(cluster.call(tool, &unknown), Err(Status::NotFound));
    let server = cluster.servers[0].num;
    cluster.kill(server);
    let dead = FsckServer { server, from: ChunkId(0) };
    assert_eq!(cluster.call(tool, &dead), Err(Status::Disconnected));
}

#[test]
fn check_works_on_hold() {
    let mut cluster = Cluster::new(1, 1);
    let client = cluster.client();
    committed(&mut cluster, client, "file");
    cluster.servers[0].max_meta_index = LogIndex(1 << 40);
    assert_eq!(cluster.join(0), Err(Status::Behind));
    assert!(cluster.core.hold().is_some());
    let tool = cluster.connect(Role::Tool);
    let (found, part) = check(&mut cluster, tool);
    assert_eq!((found, part.looked.chunks), (vec![], 1));
}
