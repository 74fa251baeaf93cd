//! The comparison of replicas by content: its passes, the vote, and the operator's choice. All replicas have the same digest.

use dfs_proto::admin::{
    ClusterStatus, Cold, ComparisonReport, ConflictId, ConflictReport, ConflictState, Damaged, DrainServer,
    Events, ListConflicts, ReadConflict, RemoveServer, Resolution, ResolveConflict, ScrubNow, ServerList,
    SetStorage, Setting,
};
use dfs_proto::conn::Role;
use dfs_proto::control::{BlocksAction, DiskScrub};
use dfs_proto::ids::{ChunkId, Handle, ServerNum};
use dfs_proto::meta::{GrantKind, OpenClaim};
use dfs_proto::request::{Op, Request};
use dfs_proto::status::Status;

use crate::cluster::{Cluster, RO};
use crate::fake::{Blocks, Replica};

/// A cluster with a finalized chunk, and the chunk's first members.
struct Site {
    cluster: Cluster,
    chunk: ChunkId,
    servers: Vec<ServerNum>,
}

impl Site {
    fn new(versions: &[Blocks]) -> Site {
        let goal = u8::try_from(versions.len()).unwrap();
        let mut cluster = Cluster::with(4, goal, |config| config.cold_min_bytes = 1);
        let chunk = cluster.finalized_files("f", 3)[1];
        let servers: Vec<_> = cluster.members(chunk).iter().collect();
        for (server, blocks) in servers.iter().zip(versions) {
            cluster.server_mut(*server).replicas.get_mut(&chunk).unwrap().blocks = *blocks;
        }
        Site { cluster, chunk, servers }
    }

    fn order<R: Request>(&mut self, request: &R) -> Result<R::Reply, Status> {
        let tool = self.cluster.connect(Role::Tool);
        self.cluster.call(tool, request)
    }

    /// Lets time pass, and completes the backfills.
    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.cluster.run(1_000);
            (0..4).for_each(|at| self.cluster.complete_backfills(self.cluster.servers[at].num));
        }
    }

    fn scrub(&mut self) {
        self.order(&ScrubNow { server: None }).unwrap();
        self.run(5);
        assert!(!self.report().forced);
    }

    fn restart(&mut self) {
        self.cluster.restart_from_checkpoint();
        self.cluster.rejoin_all();
    }

    fn report(&mut self) -> ComparisonReport {
        self.order(&ClusterStatus {}).unwrap().comparison
    }

    fn has_event(&mut self, text: &str) -> bool {
        self.order(&Events { most: 1000 }).unwrap().events.iter().any(|event| event.message.contains(text))
    }

    fn conflict(&mut self) -> ConflictReport {
        let list = self.order(&ListConflicts { ino: None, from: ConflictId::default() }).unwrap();
        let [only] = list.conflicts.try_into().unwrap();
        only
    }

    fn resolve(&mut self, resolution: Resolution) -> Result<(), Status> {
        let id = self.conflict().id;
        self.order(&ResolveConflict { id, resolution })?;
        self.run(5);
        Ok(())
    }

    /// Returns the version of a block that each of the first members keeps.
    fn kept(&mut self, block: u32) -> Vec<u8> {
        let (id, servers) = (self.conflict().id, self.servers.clone());
        let read =
            |server| self.order(&ReadConflict { id, server, blocks: vec![block] }).unwrap().blocks[0].data[0];
        servers.into_iter().map(read).collect()
    }

    /// Asserts what a read of each block returns from every member. `None` is an error.
    #[track_caller]
    fn assert_serves(&self, expected: [Option<u8>; 3]) {
        assert_eq!(self.cluster.members(self.chunk).len(), self.servers.len());
        for server in self.cluster.members(self.chunk).iter() {
            let replica = &self.cluster.server(server).replicas[&self.chunk];
            let read = |block| {
                (replica.active && !replica.disputed.contains(block))
                    .then_some(replica.blocks[block as usize])
            };
            assert_eq!([0, 1, 2].map(read), expected, "server {server}");
        }
    }
}

#[test]
fn majority_wins_each_block_and_the_losers_are_kept_until_released() {
    let mut site = Site::new(&[[9, 2, 3], [1, 8, 3], [1, 2, 3]]);
    site.scrub();
    site.assert_serves([1, 2, 3].map(Some));
    site.restart();
    site.run(60);
    let conflict = site.conflict();
    assert_eq!(
        (conflict.path.as_str(), conflict.runs, conflict.state),
        ("/f1", vec![(0, 2)], ConflictState::Repaired)
    );
    assert_eq!([site.kept(0), site.kept(1)], [[9, 1, 1], [2, 8, 2]]);
    site.resolve(Resolution::Release).unwrap();
    assert!(site.cluster.servers.iter().all(|server| server.saved.is_empty()));
    assert_eq!(site.report(), ComparisonReport::default());
}

#[test]
fn block_without_a_majority_is_refused_until_an_operator_chooses() {
    let cases: [&[Blocks]; 3] = [
        &[[1, 7, 3], [1, 2, 3]],
        &[[1, 7, 3], [9, 2, 3], [1, 8, 3]],
        &[[1, 7, 3], [1, 2, 3], [1, 7, 3], [1, 2, 3]],
    ];
    for versions in cases {
        let mut site = Site::new(versions);
        site.scrub();
        site.restart();
        site.cluster.kill(site.servers[0]);
        site.cluster.revive(site.servers[0], true);
        site.run(60);
        site.scrub();
        site.assert_serves([Some(1), None, Some(3)]);
        assert!(site.order(&Damaged { ino: None, from: 0 }).unwrap().chunks[0].conflict);
        assert_eq!(site.resolve(Resolution::Release), Err(Status::Busy));
        assert_eq!(site.resolve(Resolution::Choose(ServerNum(77))), Err(Status::NotFound));
        site.resolve(Resolution::Choose(site.servers[1])).unwrap();
        site.assert_serves([1, 2, 3].map(Some));
        assert_eq!(site.kept(1)[..2], [7, 2]);
    }
}

#[test]
fn replacing_a_dead_member_does_not_decide_a_conflict() {
    let mut site = Site::new(&[[1, 7, 3], [1, 2, 3]]);
    site.scrub();
    site.cluster.kill(site.servers[1]);
    site.run(120);
    site.scrub();
    site.assert_serves([Some(1), None, Some(3)]);
    site.cluster.revive(site.servers[1], true);
    site.run(120);
    site.resolve(Resolution::Choose(site.servers[1])).unwrap();
    site.assert_serves([1, 2, 3].map(Some));
}

#[test]
fn next_leader_completes_a_failed_repair() {
    let mut site = Site::new(&[[9, 2, 3], [1, 2, 3], [1, 2, 3]]);
    site.cluster.server_mut(site.servers[0]).refuses = |action| matches!(action, BlocksAction::Replace(_));
    site.scrub();
    site.assert_serves([None, Some(2), Some(3)]);
    site.restart();
    site.cluster.server_mut(site.servers[0]).refuses = |_| false;
    site.run(60);
    site.assert_serves([1, 2, 3].map(Some));
    assert_eq!(site.kept(0), [9, 1, 1]);
}

#[test]
fn server_that_cannot_save_its_version_keeps_its_replica_until_the_release() {
    let mut site = Site::new(&[[9, 2, 3], [1, 2, 3], [1, 2, 3]]);
    site.cluster.server_mut(site.servers[0]).refuses = |action| matches!(action, BlocksAction::Save(_));
    site.scrub();
    site.run(600);
    site.assert_serves([1, 2, 3].map(Some));
    assert_eq!(site.kept(0), [9, 1, 1]);
    site.resolve(Resolution::Release).unwrap();
    site.cluster
        .until(600_000, |cluster| !cluster.server(site.servers[0]).replicas.contains_key(&site.chunk));
}

#[test]
fn upgrade_compares_each_chunk_once_and_a_drain_waits_for_it() {
    let mut site = Site::new(&[[1, 7, 3], [1, 2, 3]]);
    site.cluster.restart_unmigrated();
    assert_eq!(site.report(), ComparisonReport { uncompared: 3, ..ComparisonReport::default() });
    site.cluster.rejoin_all();
    site.order(&DrainServer { server: site.servers[1], drain: true, force: false, disk: None }).unwrap();
    site.run(120);
    assert_eq!(site.report(), ComparisonReport { unresolved: 1, ..ComparisonReport::default() });
    assert!(!site.cluster.members(site.chunk).contains(site.servers[1]));
    // The drained server has the only version with the current data.
    let server = site.servers[1];
    let drain = |site: &mut Site| {
        let list = site.order(&ServerList {}).unwrap().servers;
        let report = list.into_iter().find(|report| report.addr.num == server).unwrap();
        (report.replicas, report.stake.unwrap().conflicts, report.removable)
    };
    assert_eq!(drain(&mut site), (0, 1, false));
    site.cluster.kill(server);
    site.run(30);
    let refusal = site.order(&RemoveServer { server, force: false }).unwrap().refused.unwrap();
    assert!(refusal.contains("unresolved conflict"), "{refusal}");
    site.cluster.revive(server, true);
    site.run(5);
    site.resolve(Resolution::Choose(server)).unwrap();
    site.assert_serves([1, 2, 3].map(Some));
    assert_eq!(drain(&mut site), (0, 0, true));

    site.cluster.servers.iter_mut().for_each(|server| server.hashed = 0);
    site.restart();
    site.run(60);
    assert!(site.cluster.servers.iter().all(|server| server.hashed == 0));
}

#[test]
fn every_scrub_period_has_a_comparison() {
    let mut site = Site::new(&[[1, 2, 3]; 3]);
    site.cluster.servers[0].scrub.disks = vec![DiskScrub { period_s: 900, ..DiskScrub::default() }];
    for period in 1..=2 {
        site.cluster.server_mut(site.servers[2]).replicas.get_mut(&site.chunk).unwrap().blocks[0] = 9;
        site.run(450);
        site.restart();
        site.run(450);
        site.assert_serves([1, 2, 3].map(Some));
        assert_eq!(site.report().resolved, period);
    }
}

#[test]
fn replicas_that_differ_are_not_encoded() {
    let mut site = Site::new(&[[1, 7, 3], [1, 2, 3]]);
    let changes = vec![Setting::Cold(Some(Cold { code: "2+1".parse().unwrap(), after_s: 0, class: None }))];
    site.order(&SetStorage { ino: site.cluster.meta(site.chunk).ino, goal: None, changes, below: None })
        .unwrap();
    site.run(120);
    site.assert_serves([Some(1), None, Some(3)]);
    site.resolve(Resolution::Choose(site.servers[1])).unwrap();
    site.cluster.until(600_000, |cluster| cluster.meta(site.chunk).is_coded());
}

#[test]
fn no_replica_is_dropped_or_outvoted_while_the_conflict_cannot_be_logged() {
    for is_hash_refused in [true, false] {
        let mut site = Site::new(&[[9, 2, 3], [1, 2, 3], [1, 2, 3]]);
        // This primary differs in its digest too.
        site.cluster.server_mut(site.servers[0]).replicas.get_mut(&site.chunk).unwrap().digest += 1;
        if is_hash_refused {
            site.cluster.server_mut(site.servers[2]).refuses = |action| *action == BlocksAction::Hash;
        } else {
            site.cluster
                .servers
                .iter_mut()
                .for_each(|server| server.refuses = |action| matches!(action, BlocksAction::Save(_)));
        }
        site.order(&ScrubNow { server: None }).unwrap();
        site.run(100);
        assert!(site.servers.iter().all(|server| site.cluster.members(site.chunk).contains(*server)));
        assert_eq!(site.report(), ComparisonReport::default());
        site.cluster.servers.iter_mut().for_each(|server| server.refuses = |_| false);
        site.run(300);
        site.assert_serves([1, 2, 3].map(Some));
        assert_eq!(site.kept(0), [9, 1, 1]);
    }
}

#[test]
fn member_that_restarts_after_its_fence_keeps_its_vote() {
    for (reboot, restarts_master) in [(false, false), (true, false), (false, true)] {
        let mut site = Site::new(&[[9, 2, 3], [1, 2, 3]]);
        let (chunk, server) = (site.chunk, site.servers[1]);
        site.cluster.server_mut(server).hangs = true;
        site.order(&ScrubNow { server: None }).unwrap();
        site.cluster.until(5_000, |cluster| cluster.server(server).fences.contains_key(&chunk));
        site.cluster.server_mut(server).hangs = false;
        site.cluster.kill(server);
        site.cluster.revive(server, reboot);
        if restarts_master {
            site.cluster.restart(0);
            site.cluster.rejoin_all();
        }
        site.run(60);
        site.assert_serves([None, Some(2), Some(3)]);
        assert_eq!(site.kept(0), [9, 1]);
    }
}

#[test]
fn member_that_is_down_for_twenty_seconds_after_its_fence_keeps_its_vote() {
    let mut site = Site::new(&[[9, 2, 3], [1, 2, 3]]);
    let (chunk, server) = (site.chunk, site.servers[1]);
    site.cluster.server_mut(server).hangs = true;
    site.order(&ScrubNow { server: None }).unwrap();
    site.cluster.until(5_000, |cluster| cluster.server(server).fences.contains_key(&chunk));
    site.cluster.server_mut(server).hangs = false;
    site.cluster.kill(server);
    site.run(20);
    site.cluster.revive(server, true);
    site.run(120);
    site.assert_serves([None, Some(2), Some(3)]);
    assert_eq!(site.kept(0), [9, 1]);
}

#[test]
fn chunk_waits_for_the_vote_of_an_absent_member_until_that_is_removed() {
    for returns in [true, false] {
        let mut site = Site::new(&[[9, 2, 3], [1, 2, 3]]);
        let (chunk, server) = (site.chunk, site.servers[1]);
        site.cluster.server_mut(server).hangs = true;
        site.order(&ScrubNow { server: None }).unwrap();
        site.cluster.until(5_000, |cluster| cluster.server(server).fences.contains_key(&chunk));
        site.cluster.server_mut(server).hangs = false;
        site.cluster.kill(server);
        site.run(600);
        site.restart();
        site.run(600);
        assert!(!site.cluster.meta(chunk).is_active());
        assert!(site.has_event("start its absent server"));
        if returns {
            site.cluster.revive(server, true);
            site.run(60);
            site.assert_serves([None, Some(2), Some(3)]);
        } else {
            site.order(&RemoveServer { server, force: true }).unwrap();
            site.run(120);
            site.assert_serves([9, 2, 3].map(Some));
        }
    }
}

#[test]
fn majority_does_not_wait_for_an_absent_member() {
    let mut site = Site::new(&[[1, 2, 3], [1, 2, 3], [9, 2, 3]]);
    let (chunk, server) = (site.chunk, site.servers[2]);
    site.cluster.server_mut(server).hangs = true;
    site.order(&ScrubNow { server: None }).unwrap();
    site.cluster.until(5_000, |cluster| cluster.server(server).fences.contains_key(&chunk));
    site.cluster.kill(server);
    site.run(120);
    site.assert_serves([1, 2, 3].map(Some));
}

#[test]
fn repair_does_not_give_a_stale_block_the_majority() {
    let mut site = Site::new(&[[1, 7, 3], [1, 2, 3], [1, 2, 3]]);
    site.cluster.kill(site.servers[2]);
    site.run(120);
    site.assert_serves([Some(1), None, Some(3)]);
}

#[test]
fn drain_does_not_copy_a_stale_block() {
    let mut site = Site::new(&[[1, 7, 3], [1, 2, 3], [1, 2, 3]]);
    site.order(&DrainServer { server: site.servers[2], drain: true, force: false, disk: None }).unwrap();
    site.run(120);
    assert!(!site.cluster.members(site.chunk).contains(site.servers[2]));
    site.assert_serves([1, 2, 3].map(Some));
}

#[test]
fn member_that_missed_an_activation_keeps_its_vote() {
    let mut site = Site::new(&[[9, 2, 3], [1, 2, 3]]);
    let (chunk, server) = (site.chunk, site.servers[1]);
    let before = site.cluster.server(server).replicas[&chunk].clone();
    // This recovery keeps both members, and logs no conflict.
    site.cluster.server_mut(server).refuses = |action| *action == BlocksAction::Hash;
    site.order(&ScrubNow { server: None }).unwrap();
    site.cluster.until(5_000, |cluster| cluster.server(server).replicas[&chunk].version > before.version);
    site.cluster.server_mut(server).replicas.insert(chunk, Replica { active: false, ..before });
    site.cluster.server_mut(server).refuses = |_| false;
    site.run(120);
    site.assert_serves([None, Some(2), Some(3)]);
    assert_eq!(site.kept(0), [9, 1]);
}

#[test]
fn winner_that_cannot_save_its_version_stays_a_member() {
    let mut site = Site::new(&[[9, 2, 3], [1, 2, 3], [1, 2, 3]]);
    site.cluster.server_mut(site.servers[1]).refuses = |action| matches!(action, BlocksAction::Save(_));
    site.scrub();
    site.assert_serves([1, 2, 3].map(Some));
    assert!(site.cluster.members(site.chunk).contains(site.servers[1]));
}

#[test]
fn drain_does_not_copy_an_uncompared_replica_while_the_other_is_away() {
    let mut site = Site::new(&[[1, 7, 3], [1, 2, 3]]);
    let [stale, current] = site.servers.clone().try_into().unwrap();
    site.cluster.kill(current);
    site.cluster.restart_unmigrated();
    site.cluster.rejoin_all();
    site.order(&DrainServer { server: stale, drain: true, force: true, disk: None }).unwrap();
    site.run(120);
    assert_eq!(site.cluster.members(site.chunk).as_slice(), site.servers);
}

#[test]
fn repair_without_a_readable_winner_backs_off_and_can_be_overridden() {
    let mut site = Site::new(&[[1, 7, 3], [1, 2, 3]]);
    site.scrub();
    let [first, second] = site.servers.clone().try_into().unwrap();
    site.cluster.server_mut(first).saved.clear();
    let before = site.cluster.meta(site.chunk).version;
    site.resolve(Resolution::Choose(first)).unwrap();
    site.run(1_000);
    let recoveries = site.cluster.meta(site.chunk).version.0 - before.0;
    assert!((2..=7).contains(&recoveries), "{recoveries} recoveries");
    site.resolve(Resolution::Choose(second)).unwrap();
    site.assert_serves([Some(1), None, Some(3)]);
    site.resolve(Resolution::Override(second)).unwrap();
    site.assert_serves([1, 2, 3].map(Some));
}

#[test]
fn finalization_does_not_repeat_the_recovery_of_replicas_that_are_known_to_differ() {
    let mut cluster = Cluster::new(2, 2);
    let chunk = cluster.idle_files("f", 1)[0];
    let replica = cluster.servers[0].replicas.get_mut(&chunk).unwrap();
    (replica.digest, replica.blocks) = (99, [9, 0, 0]);
    cluster.servers.iter_mut().for_each(|it| it.refuses = |action| matches!(action, BlocksAction::Save(_)));
    cluster.run(1_000_000);
    let recoveries = cluster.meta(chunk).version.0 - 1;
    assert!((2..=21).contains(&recoveries), "{recoveries} recoveries");
    assert_eq!(cluster.members(chunk).len(), 2);
}

#[test]
fn cached_data_is_recalled_after_the_grace_period() {
    let mut site = Site::new(&[[9, 2, 3], [1, 2, 3], [1, 2, 3]]);
    let (client, ino) = (site.cluster.client(), site.cluster.meta(site.chunk).ino);
    site.cluster.open(client, ino, 1, RO).unwrap();
    site.cluster.restart(0);
    site.cluster.rejoin_all();
    site.order(&ScrubNow { server: None }).unwrap();
    site.run(2);
    site.assert_serves([1, 2, 3].map(Some));
    let claim =
        OpenClaim { ino, handle: Handle(1), write: false, grant: GrantKind::Read, ..OpenClaim::default() };
    let client = site.cluster.resume(client, vec![claim]);
    site.run(1);
    assert!(site.cluster.notified.iter().any(|(conn, op, _)| (*conn, *op) == (client.conn, Op::Recall)));
}

#[test]
fn periodic_pass_reports_the_chunks_that_it_could_not_compare() {
    let mut site = Site::new(&[[1, 2, 3]; 3]);
    // It stays a member, because no repair is due.
    site.cluster.config.repair_delay_ms = 10_000_000;
    site.restart();
    site.cluster.kill(site.servers[1]);
    site.cluster.server_mut(site.servers[0]).scrub.disks =
        vec![DiskScrub { period_s: 100, ..DiskScrub::default() }];
    site.run(1_400);
    assert!(site.has_event("the scrub could not compare the replicas of"));
}
