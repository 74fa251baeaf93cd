//! Goals of files and directories: their inheritance, and how replicas follow when one is raised or lowered.

use dfs_proto::admin::{
    ClusterStatus, DrainServer, ExplainChunk, GOAL_BATCH, Goal, GoalReport, GoalSet, SetGoal, ShowGoal,
};
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkId, Handle, Ino, ServerNum};
use dfs_proto::meta::{Attr, ChunkPlace, Create, Creds, Mkdir, Mknod, Release};
use dfs_proto::note::NotedGoals;
use dfs_proto::status::Status;

use crate::balancing::load::{fixed_thresholds, hot, set};
use crate::cluster::{Client, Cluster, RW};

/// A goal change takes effect within this time, whereas load-driven replicas stay for ten idle minutes.
const SOON_MS: u64 = 15_000;

fn set_goal(cluster: &mut Cluster, ino: Ino, goal: Goal) -> GoalSet {
    let tool = cluster.connect(Role::Tool);
    cluster.call(tool, &SetGoal { ino, goal, below: None }).unwrap()
}

fn set_own_goal(cluster: &mut Cluster, ino: Ino, goal: u8) {
    let given = set_goal(cluster, ino, Goal { goal: Some(goal), max: None });
    assert_eq!((given.refused, given.files + given.dirs), (None, 1));
}

fn show(cluster: &mut Cluster, ino: Ino) -> GoalReport {
    let tool = cluster.connect(Role::Tool);
    cluster.call(tool, &ShowGoal { ino }).unwrap()
}

fn mkdir(cluster: &mut Cluster, client: Client, parent: Ino, name: &str) -> Ino {
    let name = name.as_bytes().to_vec().into();
    let created =
        cluster.call(client.conn, &Mkdir { parent, name, mode: 0o755, umasked: 0, creds: Creds::default() });
    created.unwrap().attr.ino
}

/// Creates and closes a file with one synced chunk.
fn file_in(cluster: &mut Cluster, client: Client, parent: Ino, name: &str) -> (Attr, ChunkId) {
    let handle = Handle(cluster.now_ms + parent.0 * 1_000_000);
    let created = cluster.call(client.conn, &create_in(parent, name, handle)).unwrap();
    let (attr, location): (Attr, ChunkPlace) = (created.opened.attr, created.opened.first.unwrap());
    cluster.write(&location, 1, 11);
    cluster.commit_synced(client, &attr, &location, 10_000);
    cluster.call(client.conn, &Release { handles: vec![(attr.ino, handle)], unsettled: Vec::new() }).unwrap();
    (attr, location.chunk())
}

fn create_in(parent: Ino, name: &str, handle: Handle) -> Create {
    Create {
        parent,
        name: name.as_bytes().to_vec().into(),
        mode: 0o644,
        umasked: 0,
        handle,
        access: RW,
        exclusive: true,
        truncate: false,
        creds: Creds::default(),
    }
}

fn members(cluster: &Cluster, chunk: ChunkId) -> usize {
    cluster.members(chunk).len()
}

/// Lets time pass, completes backfills at once, and checks that the chunk never has fewer than `least` replicas.
fn run_with_backfills(cluster: &mut Cluster, ms: u64, chunk: ChunkId, least: usize) {
    for _ in 0..ms / 100 {
        cluster.run(100);
        let all: Vec<ServerNum> = cluster.servers.iter().map(|server| server.num).collect();
        all.into_iter().for_each(|server| cluster.complete_backfills(server));
        assert!(members(cluster, chunk) >= least, "{:?}", cluster.meta(chunk));
    }
}

fn explained(cluster: &mut Cluster, chunk: ChunkId) -> dfs_proto::admin::ChunkExplained {
    let tool = cluster.connect(Role::Tool);
    cluster.call(tool, &ExplainChunk::Chunk(chunk)).unwrap()
}

#[test]
fn new_entries_inherit_the_goal_of_their_directory() {
    let mut cluster = Cluster::with(5, 2, |config| config.checkpoint_records = 20);
    let client = cluster.client();
    let dir = mkdir(&mut cluster, client, Ino::ROOT, "dir");
    let (old, chunk) = file_in(&mut cluster, client, dir, "old");
    set_own_goal(&mut cluster, dir, 4);
    let sub = mkdir(&mut cluster, client, dir, "sub");
    let (inner, location) = file_in(&mut cluster, client, sub, "inner");
    assert_eq!(members(&cluster, location), 4);
    let (outside, location) = file_in(&mut cluster, client, Ino::ROOT, "outside");
    assert_eq!(members(&cluster, location), 2);
    assert_eq!(members(&cluster, chunk), 2, "an existing file keeps its goal");
    for _ in 0..2 {
        let goals = [dir, old.ino, sub, inner.ino, outside.ino].map(|ino| show(&mut cluster, ino).goal);
        assert_eq!(goals, [4, 2, 4, 4, 2]);
        cluster.run(2_000);
        assert!(cluster.checkpoint.is_some());
        cluster.restart(0);
        cluster.rejoin_all();
    }
    let report = show(&mut cluster, sub);
    let own = Goal { goal: Some(4), max: None };
    assert_eq!((report.own, report.dir, report.cluster_goal, report.max), (own, true, 2, 16));
    assert_eq!(&report.path[..], b"/dir/sub");
    let tool = cluster.connect(Role::Tool);
    let status = cluster.call(tool, &ClusterStatus {}).unwrap();
    assert_eq!((status.goal, status.goals_own, status.goal_highest), (2, 3, 4));
    cluster.core.state().check().unwrap();
}

#[test]
fn replicas_follow_a_goal_change_promptly() {
    let mut cluster = Cluster::new(5, 2);
    let client = cluster.client();
    let (attr, chunk) = file_in(&mut cluster, client, Ino::ROOT, "f");
    let (_, other) = file_in(&mut cluster, client, Ino::ROOT, "other");
    set_own_goal(&mut cluster, attr.ino, 4);
    cluster.run(500);
    let tool = cluster.connect(Role::Tool);
    let below = cluster.call(tool, &ClusterStatus {}).unwrap().chunks_below_goal;
    assert_eq!(below, 1, "`dfs status` counts it");
    run_with_backfills(&mut cluster, SOON_MS, chunk, 2);
    assert_eq!((members(&cluster, chunk), members(&cluster, other)), (4, 2));
    let heat = explained(&mut cluster, chunk).heat;
    assert_eq!((heat.goal, heat.replicas.len()), (4, 4));
    set_own_goal(&mut cluster, attr.ino, 1);
    run_with_backfills(&mut cluster, SOON_MS, chunk, 1);
    assert_eq!((members(&cluster, chunk), members(&cluster, other)), (1, 2));
    let past = explained(&mut cluster, chunk).past;
    let why = "its goal is 1 now and it has 4 replicas; removing the surplus";
    assert!(past.iter().any(|(_, what)| what == why), "{past:?}");
    // Revert to the cluster's goal.
    assert_eq!(set_goal(&mut cluster, attr.ino, Goal::default()).files, 1);
    run_with_backfills(&mut cluster, SOON_MS, chunk, 1);
    assert_eq!(members(&cluster, chunk), 2);
    let last: Vec<ServerNum> = cluster.members(chunk).iter().collect();
    cluster.run(10_000);
    for server in &cluster.servers {
        let active = server.replicas.get(&chunk).is_some_and(|replica| replica.active);
        assert_eq!(active, last.contains(&server.num), "{}", server.num);
    }
    assert_eq!(show(&mut cluster, attr.ino).own, Goal::default());
    cluster.core.state().check().unwrap();
}

#[test]
fn lowering_many_goals_is_processed_in_batches() {
    let mut cluster = Cluster::with(4, 3, |config| config.load_log = true);
    let client = cluster.client();
    let dir = mkdir(&mut cluster, client, Ino::ROOT, "dir");
    let chunks: Vec<ChunkId> =
        (0..600).map(|n| file_in(&mut cluster, client, dir, &format!("f{n}")).1).collect();
    let ignore = |cluster: &mut Cluster, ignore| {
        cluster.servers.iter_mut().for_each(|server| server.ignores_withdraw = ignore);
    };
    ignore(&mut cluster, true);
    let tool = cluster.connect(Role::Tool);
    let goal = Goal { goal: Some(2), max: None };
    assert_eq!(cluster.call(tool, &SetGoal { ino: dir, goal, below: Some(0) }).unwrap().files, 600);
    cluster.run(4_000);
    let most = cluster.loads.iter().map(|second| second.chunks.len()).max().unwrap();
    assert!((1..300).contains(&most), "{most}");
    ignore(&mut cluster, false);
    cluster.run(10_000);
    assert!(chunks.iter().all(|chunk| members(&cluster, *chunk) == 2));
}

#[test]
fn lowering_a_goal_cancels_a_needless_backfill() {
    let mut cluster = Cluster::new(4, 2);
    let client = cluster.client();
    let (attr, chunk) = file_in(&mut cluster, client, Ino::ROOT, "f");
    set_own_goal(&mut cluster, attr.ino, 3);
    cluster.run(1_000);
    assert_eq!(cluster.meta(chunk).learners.len(), 1, "the backfill is in progress");
    set_own_goal(&mut cluster, attr.ino, 2);
    cluster.run(3_000);
    let meta = cluster.meta(chunk);
    assert_eq!((meta.layout.replicas().len(), meta.learners.len()), (2, 0));
}

#[test]
fn raising_a_goal_during_a_removal_keeps_the_replica_count() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, chunk) = file_in(&mut cluster, client, Ino::ROOT, "f");
    let all: Vec<ServerNum> = cluster.servers.iter().map(|server| server.num).collect();
    for server in &all {
        cluster.server_mut(*server).ignores_withdraw = true;
    }
    set_own_goal(&mut cluster, attr.ino, 2);
    cluster.run(5_000);
    assert!(cluster.meta(chunk).leaving.is_some());
    set_own_goal(&mut cluster, attr.ino, 3);
    for server in &all {
        cluster.server_mut(*server).ignores_withdraw = false;
    }
    run_with_backfills(&mut cluster, 40_000, chunk, 3);
    let meta = cluster.meta(chunk);
    assert!(meta.leaving.is_none() && meta.is_active(), "{meta:?}");
    cluster.core.state().check().unwrap();
}

#[test]
fn drain_moves_chunks_with_their_own_goal() {
    let mut cluster = Cluster::new(4, 3);
    let client = cluster.client();
    let (attr, chunk) = file_in(&mut cluster, client, Ino::ROOT, "f");
    set_own_goal(&mut cluster, attr.ino, 1);
    run_with_backfills(&mut cluster, SOON_MS, chunk, 1);
    let server = cluster.members(chunk).primary().unwrap();
    let tool = cluster.connect(Role::Tool);
    cluster.call(tool, &DrainServer { server, drain: true, force: false, disk: None }).unwrap();
    run_with_backfills(&mut cluster, 20_000, chunk, 1);
    let meta = cluster.meta(chunk);
    assert!(meta.layout.replicas().len() == 1 && !meta.layout.replicas().contains(server), "{meta:?}");
}

#[test]
fn stale_replica_stays_until_the_file_goal_is_met() {
    let mut cluster = Cluster::new(3, 1);
    let client = cluster.client();
    set_own_goal(&mut cluster, Ino::ROOT, 3);
    let (attr, chunk) = file_in(&mut cluster, client, Ino::ROOT, "f");
    assert_eq!(members(&cluster, chunk), 3);
    let gone = cluster.members(chunk).iter().last().unwrap();
    cluster.kill(gone);
    cluster.run(40_000);
    assert_eq!(members(&cluster, chunk), 2, "repaired around");
    // The server returns, but is drained, so it gets no replica again.
    let tool = cluster.connect(Role::Tool);
    cluster.call(tool, &DrainServer { server: gone, drain: true, force: false, disk: None }).unwrap();
    cluster.revive(gone, false);
    run_with_backfills(&mut cluster, 90_000, chunk, 2);
    assert!(!cluster.meta(chunk).open, "all members have all of it on their disks");
    assert!(cluster.server(gone).replicas.contains_key(&chunk), "2 of 3: it may be needed");
    set_own_goal(&mut cluster, attr.ino, 2);
    run_with_backfills(&mut cluster, 30_000, chunk, 2);
    assert!(!cluster.server(gone).replicas.contains_key(&chunk));
}

#[test]
fn load_raises_a_chunk_up_to_the_file_maximum() {
    let mut hot = hot();
    let ino = hot.attr.ino;
    let bound = Goal { goal: Some(2), max: Some(3) };
    assert_eq!(set_goal(&mut hot.cluster, ino, bound).files, 1);
    hot.read(2_000, 10_000);
    assert_eq!(hot.replicas(), 3);
    let explained = hot.explained();
    assert!(explained.now.contains("the replica limit is 3"), "{}", explained.now);
    assert_eq!((explained.max_replicas, show(&mut hot.cluster, ino).max), (3, 3));
    // Lowering the goal removes no replica that the load needs.
    set_own_goal(&mut hot.cluster, ino, 1);
    for _ in 0..10 {
        hot.read(2_000, 1_000);
        assert!(hot.replicas() >= 3);
    }
    set(&mut hot.cluster, fixed_thresholds());
}

/// Returns the goals in the headers of the chunk's replicas.
fn header_goals(cluster: &Cluster, chunk: ChunkId) -> Vec<NotedGoals> {
    let members: Vec<ServerNum> = cluster.members(chunk).iter().collect();
    members.into_iter().map(|server| cluster.server(server).header_goals[&chunk]).collect()
}

#[test]
fn goal_change_updates_the_headers_of_finalized_chunks() {
    let mut cluster = Cluster::new(4, 2);
    let client = cluster.client();
    let dir = mkdir(&mut cluster, client, Ino::ROOT, "dir");
    let (attr, chunk) = file_in(&mut cluster, client, dir, "f");
    let (_, other) = file_in(&mut cluster, client, Ino::ROOT, "other");
    run_with_backfills(&mut cluster, 40_000, chunk, 2);
    assert!(!cluster.meta(chunk).open);
    assert_eq!(header_goals(&cluster, chunk), [NotedGoals::default(); 2]);
    let goal = |goal| Goal { goal: Some(goal), max: None };
    for (file, of_dir) in [(3, 3), (2, 3), (2, 4)] {
        set_goal(&mut cluster, attr.ino, goal(file));
        set_goal(&mut cluster, dir, goal(of_dir));
        run_with_backfills(&mut cluster, 60_000, chunk, 2);
        let expected = NotedGoals { file: goal(file), dir: goal(of_dir) };
        assert_eq!(header_goals(&cluster, chunk), vec![expected; file.into()]);
        assert!(!cluster.meta(chunk).open);
    }
    let closes: u32 = cluster.servers.iter().map(|server| server.closes).sum();
    run_with_backfills(&mut cluster, 60_000, chunk, 2);
    let after: u32 = cluster.servers.iter().map(|server| server.closes).sum();
    assert_eq!(after, closes, "the headers are updated only once");
    assert_eq!(header_goals(&cluster, other), [NotedGoals::default(); 2]);
}

#[test]
fn invalid_goal_is_refused_with_the_valid_range() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (attr, _) = file_in(&mut cluster, client, Ino::ROOT, "f");
    let records = cluster.changes_logged();
    let why = |cluster: &mut Cluster, goal, max| {
        let set = set_goal(cluster, attr.ino, Goal { goal, max });
        assert_eq!((set.files, set.dirs), (0, 0));
        set.refused.unwrap()
    };
    assert_eq!(why(&mut cluster, Some(0), None), "the goal cannot be 0; use 1 to 3");
    let many = "a goal of 4 needs more servers: 3 of 3 accept replicas; use 1 to 3";
    assert_eq!(why(&mut cluster, Some(4), None), many);
    let low = "a maximum of 1 replicas is invalid with a goal of 2; use 2 to 16";
    assert_eq!(why(&mut cluster, Some(2), Some(1)), low);
    assert_eq!(why(&mut cluster, None, Some(1)), low, "the cluster's goal counts");
    assert!(why(&mut cluster, Some(2), Some(17)).ends_with("use 2 to 16"));
    let fifo = Mknod {
        parent: Ino::ROOT,
        name: b"fifo".to_vec().into(),
        kind: dfs_proto::meta::FileKind::Fifo,
        mode: 0o644,
        umasked: 0,
        rdev: 0,
        creds: Creds::default(),
    };
    assert_eq!(cluster.changes_logged(), records, "nothing was logged");
    let fifo = cluster.call(client.conn, &fifo).unwrap().ino;
    let set = set_goal(&mut cluster, fifo, Goal { goal: Some(2), max: None });
    assert_eq!(set.refused.as_deref(), Some("only files and directories have goals"));
    let tool = cluster.connect(Role::Tool);
    let unknown = SetGoal { ino: Ino(999), goal: Goal { goal: Some(2), max: None }, below: None };
    assert_eq!(cluster.call(tool, &unknown).err(), Some(Status::NotFound));
    assert_eq!(cluster.call(tool, &ShowGoal { ino: Ino(999) }).err(), Some(Status::NotFound));
    let inside = SetGoal { ino: attr.ino, below: Some(0), ..unknown };
    assert_eq!(cluster.call(tool, &inside).err(), Some(Status::NotDir));
    // A drained server accepts no replicas.
    cluster.call(tool, &DrainServer { server: ServerNum(1), drain: true, force: false, disk: None }).unwrap();
    assert!(why(&mut cluster, Some(3), None).contains("2 of 3 accept replicas; use 1 to 2"));
}

#[test]
fn goal_above_the_host_count_gives_a_note() {
    let mut cluster = Cluster::new(3, 2);
    let hosts = show(&mut cluster, Ino::ROOT).hosts;
    let set = set_goal(&mut cluster, Ino::ROOT, Goal { goal: Some(3), max: None });
    assert_eq!(set.note.is_some(), hosts < 3, "{hosts} hosts: {set:?}");
}

#[test]
fn directory_goal_is_set_in_batches_and_is_idempotent() {
    let mut cluster = Cluster::new(2, 1);
    let client = cluster.client();
    let dir = mkdir(&mut cluster, client, Ino::ROOT, "dir");
    let sub = mkdir(&mut cluster, client, dir, "sub");
    let count = u64::from(GOAL_BATCH) + 5;
    for n in 0..count {
        let request = Mknod {
            parent: dir,
            name: format!("f{n}").into_bytes().into(),
            kind: dfs_proto::meta::FileKind::File,
            mode: 0o644,
            umasked: 0,
            rdev: 0,
            creds: Creds::default(),
        };
        cluster.call(client.conn, &request).unwrap();
    }
    set_own_goal(&mut cluster, dir, 2);
    let goal = Goal { goal: Some(2), max: None };
    let tool = cluster.connect(Role::Tool);
    for expected in [(count, 1), (0, 0)] {
        let (mut below, mut files, mut dirs, mut inner) = (Some(0), 0, 0, Vec::new());
        while let Some(cookie) = below {
            let set = cluster.call(tool, &SetGoal { ino: dir, goal, below: Some(cookie) }).unwrap();
            (below, files, dirs) = (set.next, files + set.files, dirs + set.dirs);
            inner.extend(set.inner);
            assert!(set.files + set.dirs <= u64::from(GOAL_BATCH));
        }
        assert_eq!((files, dirs), expected);
        assert_eq!(inner, [sub]);
    }
    assert_eq!(show(&mut cluster, sub).own, goal);
    cluster.core.state().check().unwrap();
}
