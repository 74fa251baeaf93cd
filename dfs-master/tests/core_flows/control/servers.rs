//! Registration, leases, placement, and the holds that a server's report can cause.

use dfs_master::core::Input;
use dfs_master::core::state::chunks::ChunkMeta;
use dfs_proto::admin::{ClusterStatus, Recover};
use dfs_proto::conn::Role;
use dfs_proto::control::{CopyReport, GracefulStop, Heartbeat, ScrubReport, ServerLoad};
use dfs_proto::ids::{
    BootId, ChunkId, ChunkVersion, ClusterId, ConfigNum, Generation, Handle, Ino, KeyId, LogIndex, OsBootId,
    ServerNum,
};
use dfs_proto::meta::{
    Access, Attr, Commit, Creds, GetServers, Getattr, GrantKind, KeepAlive, MapRead, MapWrite, Mkdir, Open,
    OpenClaim, OpenSession,
};
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, Micros};

use crate::cluster::{Cluster, commit, set_size};

#[test]
fn restarted_server_keeps_its_number_and_updates_its_address() {
    let mut cluster = Cluster::new(2, 2);
    let client = cluster.client();
    let before = cluster.call(client.conn, &GetServers { known: None }).unwrap();
    assert_eq!(before.list.len(), 2);
    assert!(!cluster.call(client.conn, &KeepAlive { servers_epoch: before.epoch }).unwrap().servers_changed);
    let num = cluster.servers[0].num;
    cluster.kill(num);
    cluster.revive(num, true);
    assert_eq!(cluster.servers[0].num, num);
    assert!(cluster.call(client.conn, &KeepAlive { servers_epoch: before.epoch }).unwrap().servers_changed);
    // The same incarnation on a new connection needs no record.
    let records = cluster.entries.len();
    cluster.join(0).unwrap();
    assert_eq!(cluster.entries.len(), records);
}

#[test]
fn lease_is_granted_only_to_the_registered_incarnation() {
    let mut cluster = Cluster::new(1, 1);
    let server = &cluster.servers[0];
    let (conn, boot, disks) = (server.conn, server.boot, server.disks());
    let (load, hot, lost) = (ServerLoad::default(), Vec::new(), Vec::new());
    let (scrub, copy) = (ScrubReport::default(), CopyReport::default());
    let key = KeyId(0);
    let beat = Heartbeat {
        boot,
        t_send: Micros(7),
        applied: 0,
        load,
        disks,
        hot,
        hot_detail: Vec::new(),
        lost,
        key,
        scrub,
        copy,
    };
    let reply = cluster.call(conn, &beat).unwrap();
    assert!(reply.granted);
    assert_eq!(reply.t_send, Micros(7));
    let other = Heartbeat { boot: BootId(5), ..beat.clone() };
    assert!(!cluster.call(conn, &other).unwrap().granted);
    cluster.call(conn, &GracefulStop { boot }).unwrap();
    assert!(!cluster.call(conn, &beat).unwrap().granted);
    assert_eq!(cluster.join(0).unwrap_err(), Status::AlreadyRegistered);
    let stranger = cluster.connect(Role::ChunkServer);
    assert_eq!(cluster.call(stranger, &beat).unwrap_err(), Status::NotServing);
    let client = cluster.connect(Role::Client);
    assert_eq!(cluster.call(client, &beat).unwrap_err(), Status::WrongRole);
}

#[test]
fn late_registration_does_not_replace_a_newer_incarnation() {
    let mut cluster = Cluster::new(1, 1);
    let num = cluster.servers[0].num;
    cluster.kill(num);
    // A process starts, registers and exits. Its message is still in flight when the next process registers.
    cluster.servers[0].restart(false);
    let late = cluster.servers[0].register();
    cluster.revive(num, false);
    let conn = cluster.connect(Role::ChunkServer);
    assert_eq!(cluster.call(conn, &late).unwrap_err(), Status::AlreadyRegistered);
    assert!(cluster.heartbeat(0).unwrap().granted);
    // If no process with a higher counter is running, this is a server whose disks were restored from an older image.
    cluster.kill(num);
    let conn = cluster.connect(Role::ChunkServer);
    cluster.call(conn, &late).unwrap();
}

#[test]
fn late_registration_on_an_old_connection_is_refused() {
    let mut cluster = Cluster::new(1, 1);
    let old = cluster.connect(Role::ChunkServer);
    let late = cluster.servers[0].register();
    cluster.join(0).unwrap();
    // The same process has registered again since, and its events are numbered from that registration.
    assert_eq!(cluster.call(old, &late).unwrap_err(), Status::Overloaded);
    assert!(cluster.heartbeat(0).unwrap().granted);
}

#[test]
fn late_heartbeat_on_an_old_connection_is_refused() {
    let mut cluster = Cluster::new(1, 1);
    let old = cluster.servers[0].conn;
    cluster.join(0).unwrap();
    // The heartbeat acknowledges events of the earlier registration, but their numbers have restarted at 1.
    let new = std::mem::replace(&mut cluster.servers[0].conn, old);
    assert!(cluster.heartbeat(0).is_none());
    cluster.servers[0].conn = new;
    assert!(cluster.heartbeat(0).unwrap().granted);
}

#[test]
fn late_registration_does_not_overtake_a_newer_one_being_logged() {
    let mut cluster = Cluster::new(1, 1);
    let num = cluster.servers[0].num;
    cluster.kill(num);
    cluster.servers[0].restart(false);
    let late = cluster.servers[0].register();
    cluster.servers[0].restart(false);
    let (dead, alive) = (cluster.connect(Role::ChunkServer), cluster.connect(Role::ChunkServer));
    let register = cluster.servers[0].register();
    cluster.send_before(alive, &register);
    assert_eq!(cluster.call(dead, &late).unwrap_err(), Status::Overloaded);
    // The live process may retry.
    cluster.call(alive, &register).unwrap();
    cluster.revive(num, false);
    assert!(cluster.heartbeat(0).unwrap().granted);
}

#[test]
fn server_ahead_of_the_log_puts_the_master_on_hold() {
    let newer: [fn(&mut dfs_proto::control::Register); 3] = [
        |register| register.generation = Generation(2),
        |register| register.max_meta_index = LogIndex(1_000_000),
        |register| register.max_chunk = Some(ChunkId::new(Generation(1), 10_000_000)),
    ];
    for change in newer {
        let mut cluster = Cluster::new(3, 3);
        let client = cluster.client();
        cluster.create(client, "f", 1).unwrap();
        let conn = cluster.connect(Role::ChunkServer);
        let mut register = cluster.servers[0].register();
        change(&mut register);
        assert_eq!(cluster.call(conn, &register).unwrap_err(), Status::Behind);
        assert!(cluster.core.hold().is_some());
        let name = b"d".to_vec().into();
        let mkdir = Mkdir { parent: Ino::ROOT, name, mode: 0o755, umasked: 0, creds: Creds::default() };
        assert_eq!(cluster.call(client.conn, &mkdir).unwrap_err(), Status::Hold);
        assert_eq!(cluster.call(client.conn, &Getattr { ino: Ino::ROOT }).unwrap_err(), Status::Hold);
        assert!(cluster.call(client.conn, &ClusterStatus {}).unwrap().hold.is_some());
        let records = cluster.entries.len();
        cluster.run(100_000);
        assert_eq!(cluster.entries.len(), records, "nothing changes on hold");
    }
}

#[test]
fn lost_record_is_detected_after_the_log_has_regrown() {
    for lost in [0, 1, 3] {
        let mut cluster = Cluster::new(3, 3);
        let client = cluster.client();
        cluster.written_file(client, "f");
        cluster.servers[0].max_meta_index = cluster.entries.last().unwrap().index;
        cluster.servers[0].max_term = cluster.entries.last().unwrap().term;
        cluster.restart(lost);
        // The log grows past its old length.
        for _ in 0..5 {
            cluster.client();
        }
        assert!(cluster.entries.last().unwrap().index > cluster.servers[0].max_meta_index);
        assert_eq!(cluster.join(0).err(), (lost > 0).then_some(Status::Behind), "{lost} lost");
        assert_eq!(cluster.core.hold().is_some(), lost > 0, "{lost} lost");
    }
}

#[test]
fn accepting_the_loss_ends_the_hold_with_a_new_generation() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, old) = cluster.written_file(client, "f");
    let mut register = cluster.servers[0].register();
    register.max_meta_index = LogIndex(1_000_000);
    register.max_term = dfs_proto::ids::Term(99);
    let lost = ChunkId::new(Generation(1), 10_000_000);
    register.max_chunk = Some(lost);
    let conn = cluster.connect(Role::ChunkServer);
    assert_eq!(cluster.call(conn, &register).unwrap_err(), Status::Behind);
    let tool = cluster.connect(Role::Tool);
    let report = cluster.call(tool, &Recover { accept: None }).unwrap();
    assert_eq!((report.generation, report.ahead.len()), (Generation(1), 1));
    assert_eq!((report.ahead[0].index, report.ahead[0].max_chunk), (LogIndex(1_000_000), Some(lost)));
    let wrong = Recover { accept: Some(LogIndex(report.last_index.0 - 1)) };
    assert_eq!(cluster.call(tool, &wrong).unwrap_err(), Status::Invalid);
    assert!(cluster.core.hold().is_some());
    let after = cluster.call(tool, &Recover { accept: Some(report.last_index) }).unwrap();
    assert_eq!((after.generation, after.hold), (Generation(2), None));
    // The server that was ahead registers, and keeps its replica from the lost period.
    cluster.servers[0].write(lost, ChunkVersion(1), ConfigNum(1), 1, 1);
    cluster.join(0).unwrap();
    cluster.run(20_000);
    assert!(cluster.core.hold().is_none());
    // Servers that were already registered switch to the new generation too.
    let counted: Vec<Generation> = cluster.servers.iter().map(|server| server.generation).collect();
    assert_eq!(counted, [Generation(2); 3]);
    assert!(cluster.servers[0].replicas.contains_key(&lost));
    assert_eq!(cluster.call(tool, &ClusterStatus {}).unwrap().replicas_unknown, 1);
    // The files in the log are intact, and no ID is reused.
    assert!(cluster.map_write(client, old.capability.ino, 0).is_ok());
    let (_, new) = cluster.written_file(client, "g");
    assert_eq!(new.chunk().generation(), Generation(2));
    cluster.core.state().check().unwrap();
    // This survives a restart.
    cluster.restart(0);
    cluster.rejoin_all();
    assert!(cluster.core.hold().is_none());
    let status = cluster.connect(Role::Tool);
    assert_eq!(cluster.call(status, &ClusterStatus {}).unwrap().generation, Generation(2));
    assert_eq!(cluster.call(status, &Recover { accept: Some(LogIndex(1)) }).unwrap_err(), Status::Invalid);
}

/// Asserts that both members serve the chunk map's configuration, and that a reader gets both.
fn assert_served(cluster: &mut Cluster, attr: &Attr, meta: &ChunkMeta, chunk: ChunkId) {
    for server in meta.layout.replicas().iter() {
        let replica = &cluster.server(server).replicas[&chunk];
        assert_eq!(
            (replica.active, replica.version, replica.config),
            (true, meta.version, meta.config),
            "{server}"
        );
    }
    let client = cluster.client();
    let map = MapRead { ino: attr.ino, first: ChunkIndex(0), count: 1, follow: None };
    assert_eq!(cluster.call(client.conn, &map).unwrap().places[0].members.len(), 2);
}

#[test]
fn replica_with_a_lost_config_is_recovered() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    cluster.run(60_000);
    let members: Vec<ServerNum> = location.members.iter().map(|member| member.server).collect();
    // The replica moved to a later configuration, the log was rolled back, and its server registers again.
    let server = cluster.server_mut(members[0]);
    let replica = server.replicas.get_mut(&location.chunk()).unwrap();
    (replica.config, replica.active) = (ConfigNum(replica.config.0 + 1), false);
    let conn = server.conn;
    cluster.input(Input::Disconnected { conn });
    cluster.join(cluster.at(members[0])).unwrap();
    cluster.run(30_000);
    let meta = cluster.meta(location.chunk());
    assert!(meta.is_active() && meta.version > ChunkVersion(1), "{meta:?}");
    assert_served(&mut cluster, &attr, &meta, location.chunk());
}

/// After an operator accepts a loss, the versions in the lost records are not reused: a server that holds one would
/// ignore a fence with the same number.
#[test]
fn replica_with_a_lost_version_is_recovered_above_it() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    let mut register = cluster.servers[2].register();
    (register.max_meta_index, register.max_term) = (LogIndex(1_000_000), dfs_proto::ids::Term(99));
    let conn = cluster.connect(Role::ChunkServer);
    assert_eq!(cluster.call(conn, &register).unwrap_err(), Status::Behind);
    let tool = cluster.connect(Role::Tool);
    let last = cluster.call(tool, &Recover { accept: None }).unwrap().last_index;
    cluster.call(tool, &Recover { accept: Some(last) }).unwrap();
    let first = location.members[0].server;
    let at = cluster.at(first);
    let conn = cluster.servers[at].conn;
    cluster.input(Input::Disconnected { conn });
    // The replica went through two recoveries, and its server was restarted.
    cluster.servers[at].restart(true);
    let replica = cluster.servers[at].replicas.get_mut(&location.chunk()).unwrap();
    (replica.version, replica.config, replica.active) = (ChunkVersion(3), ConfigNum(9), false);
    cluster.join(at).unwrap();
    cluster.run(60_000);
    let meta = cluster.meta(location.chunk());
    assert!(meta.is_active() && meta.version > ChunkVersion(3), "{meta:?}");
    assert_served(&mut cluster, &attr, &meta, location.chunk());
}

#[test]
fn only_recovery_sessions_can_read_on_hold() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, _) = cluster.written_file(client, "f");
    let mut register = cluster.servers[0].register();
    (register.max_meta_index, register.max_term) = (LogIndex(1_000_000), dfs_proto::ids::Term(99));
    let conn = cluster.connect(Role::ChunkServer);
    assert_eq!(cluster.call(conn, &register).unwrap_err(), Status::Behind);
    let last = cluster.entries.last().unwrap().index;
    let getattr = Getattr { ino: attr.ino };
    assert_eq!(cluster.call(client.conn, &getattr).unwrap_err(), Status::Hold);
    let open = Open {
        ino: attr.ino,
        handle: Handle(7),
        access: Access { read: true, write: false },
        truncate: false,
        creds: Creds { uid: 0, gid: 0, groups: None },
    };
    let map = MapRead { ino: attr.ino, first: ChunkIndex(0), count: 1, follow: None };
    assert_eq!(cluster.call(client.conn, &map).unwrap_err(), Status::Hold);
    // An ordinary session is refused. A recovery session can read, but cannot change anything.
    let other = cluster.connect(Role::Client);
    let request =
        OpenSession { name: "m".into(), os_boot: OsBootId(1), promises: true, ..OpenSession::default() };
    assert_eq!(cluster.call(other, &request).unwrap_err(), Status::Hold);
    let recovery = cluster.connect(Role::Client);
    cluster.call(recovery, &OpenSession { recover: true, ..request }).unwrap();
    assert_eq!(cluster.call(recovery, &getattr).unwrap().ino, attr.ino);
    let opened = cluster.call(recovery, &open).unwrap();
    assert_eq!((opened.attr.size, opened.grant.kind), (attr.size, GrantKind::None));
    assert_eq!(cluster.call(recovery, &map).unwrap().size, attr.size);
    let write = Open { access: Access { read: true, write: true }, ..open };
    assert_eq!(cluster.call(recovery, &write).unwrap_err(), Status::Hold);
    assert_eq!(cluster.call(recovery, &set_size(attr.ino, 0)).unwrap_err(), Status::Hold);
    assert_eq!(cluster.entries.last().unwrap().index, last, "the log is as it was");
    // The recovery session ends with the hold, and its client must open another.
    let tool = cluster.connect(Role::Tool);
    cluster.call(tool, &Recover { accept: Some(last) }).unwrap();
    assert_eq!(cluster.call(recovery, &getattr).unwrap_err(), Status::NoSession);
    assert!(cluster.call(client.conn, &getattr).is_ok());
    cluster.run(60_000);
    cluster.core.state().check().unwrap();
}

#[test]
fn unknown_replica_in_the_leaders_id_range_causes_a_hold() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    // A rolled-back log reserves the same ID range as the lost one did.
    let lost = ChunkId(location.chunk().0 + 5);
    cluster.servers[0].write(lost, ChunkVersion(1), ConfigNum(1), 1, 1);
    cluster.join(0).unwrap();
    assert!(cluster.core.hold().is_some());
    cluster.run(20_000);
    assert!(cluster.servers[0].replicas.contains_key(&lost));
}

#[test]
fn server_of_another_cluster_is_refused() {
    let mut cluster = Cluster::new(1, 1);
    let conn = cluster.connect(Role::ChunkServer);
    let mut register = cluster.servers[0].register();
    register.cluster = Some(ClusterId(1));
    assert_eq!(cluster.call(conn, &register).unwrap_err(), Status::WrongCluster);
    assert!(cluster.core.hold().is_none());
}

#[test]
fn replicas_are_spread_over_racks() {
    let mut cluster = Cluster::new(0, 2);
    for (id, rack) in [(1, "a"), (2, "a"), (3, "b"), (4, "b")] {
        cluster.add_server(id, &[("rack", rack)]);
    }
    cluster.run(200);
    let client = cluster.client();
    for n in 0..50 {
        let location = cluster.create(client, &format!("f{n}"), n).unwrap().opened.first.unwrap();
        let racks: Vec<bool> = location.members.iter().map(|m| cluster.server(m.server).id.0 <= 2).collect();
        assert_ne!(racks[0], racks[1]);
    }
}

#[test]
fn brief_disconnect_needs_no_recovery() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    let num = location.members[0].server;
    let conn = cluster.server(num).conn;
    cluster.input(dfs_master::core::Input::Disconnected { conn });
    assert_eq!(cluster.map_write(client, attr.ino, 0).unwrap_err(), Status::Recovering);
    let at = cluster.at(num);
    cluster.join(at).unwrap();
    let again = cluster.map_write(client, attr.ino, 0).unwrap();
    assert_eq!((again.capability.version, again.members), (location.capability.version, location.members));
}

#[test]
fn capability_has_a_mac_for_each_member_under_a_key_it_holds() {
    let mut cluster = Cluster::with(3, 3, |config| config.key_life_ms = 10_000);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    let check = |cluster: &Cluster, location: &dfs_proto::meta::ChunkPlace| {
        assert_eq!(location.seals.len(), 3);
        for member in &location.members {
            let capability = location.capability_for(member.server);
            let good = |num| cluster.server(num).keys.iter().any(|key| key.verifies(&capability));
            assert!(good(member.server), "{member:?}");
            let others = location.members.iter().filter(|other| other.server != member.server);
            assert!(!others.map(|other| other.server).any(good), "it is good at {member:?} alone");
        }
        location.seals[0].key
    };
    let first = check(&cluster, &location);
    // At the moment of rotation, no server has the new key.
    for _ in 0..300 {
        cluster.run(50);
        let now = cluster.map_write(client, attr.ino, 0).unwrap();
        check(&cluster, &now);
    }
    let later = cluster.map_write(client, attr.ino, 0).unwrap();
    assert!(check(&cluster, &later) > first, "keys take turns");
    cluster.restart(0);
    cluster.rejoin_all();
    let client = cluster.resume(client, Vec::new());
    cluster.run(2_000);
    let (_, location) = cluster.written_file(client, "g");
    assert!(check(&cluster, &location) > later.seals[0].key, "another leader's keys have higher numbers");
}

#[test]
fn key_ids_keep_their_term_after_many_rotations() {
    let mut cluster = Cluster::with(1, 1, |config| config.key_life_ms = 1);
    let first = cluster.servers[0].keys[0].id;
    // Rotate more often than a key ID can count.
    cluster.run(10_000);
    assert!(cluster.servers[0].keys.len() > 5);
    assert!(cluster.servers[0].keys.iter().all(|key| key.id.same_term(first)));
}

#[test]
fn mirror_lag_is_reported_and_a_hold_suspends_mirroring() {
    let mut cluster = Cluster::new(2, 2);
    let tool = cluster.connect(Role::Tool);
    let durable = cluster.call(tool, &ClusterStatus {}).unwrap().durable_index;
    let generation = cluster.core.copyable().unwrap().generation;
    cluster.servers[0].copy =
        CopyReport { generation, index: durable, whole_ms: Some(7), trouble: None, gap: None, listed: None };
    // A mirror of another generation does not count for this log.
    let trouble = Some("full".to_owned());
    cluster.servers[1].copy = CopyReport {
        generation: Generation(9),
        index: durable,
        whole_ms: Some(7),
        trouble,
        gap: None,
        listed: None,
    };
    (0..2).for_each(|at| drop(cluster.heartbeat(at)));
    let status = cluster.call(tool, &ClusterStatus {}).unwrap();
    let [up_to_date, other] = &status.copies[..] else { panic!("{status:?}") };
    assert_eq!((up_to_date.behind, up_to_date.whole_ms), (status.durable_index.0 - durable.0, Some(7)));
    assert_eq!((other.index, other.behind, other.whole_ms), (LogIndex(0), status.durable_index.0, None));
    assert_eq!(other.trouble.as_deref(), Some("full"));
    let conn = cluster.connect(Role::ChunkServer);
    let mut register = cluster.servers[0].register();
    register.max_meta_index = LogIndex(1 << 40);
    assert_eq!(cluster.call(conn, &register).unwrap_err(), Status::Behind);
    assert_eq!(cluster.core.copyable(), Err(Status::Hold));
}

#[test]
fn missing_disk_blocks_only_chunks_that_may_be_on_it() {
    let mut cluster = Cluster::new(1, 1);
    let client = cluster.client();
    let ino = cluster.create(client, "old", 1).unwrap().opened.attr.ino;
    let old = cluster.map_write(client, ino, 0).unwrap();
    cluster.write(&old, 1, 7);
    cluster.call(client.conn, &Commit { size_at_least: Some(10), ..commit(ino) }).unwrap();
    let server = old.members[0].server;
    let without = |cluster: &mut Cluster, chunk| {
        cluster.kill(server);
        let replica = cluster.server_mut(server).replicas.remove(&chunk);
        cluster.server_mut(server).lacks_a_disk = true;
        cluster.revive(server, false);
        replica
    };
    let replica = without(&mut cluster, old.chunk()).unwrap();
    cluster.run(20_000);
    cluster.map_write(client, old.capability.ino, 0).unwrap_err();
    assert!(!cluster.meta(old.chunk()).is_active());
    // Allocate a chunk to this process. The next leader will not find it in the inventory.
    let ino = cluster.create(client, "new", 2).unwrap().opened.attr.ino;
    let new = cluster.map_write(client, ino, 0).unwrap();
    cluster.restart(0);
    cluster.rejoin_all();
    let claim = |(ino, handle)| OpenClaim {
        ino,
        handle: Handle(handle),
        write: true,
        grant: GrantKind::None,
        ..OpenClaim::default()
    };
    let client = cluster.resume(client, [(old.capability.ino, 1), (ino, 2)].map(claim).into());
    let request =
        MapWrite { ino, index: new.index, failed: None, only: None, acked: Some(ChunkId(0)), since: None };
    cluster.until(20_000, |cluster| cluster.call(client.conn, &request).is_ok());
    // The disk is back.
    cluster.kill(server);
    cluster.server_mut(server).replicas.insert(old.chunk(), replica);
    cluster.server_mut(server).lacks_a_disk = false;
    cluster.revive(server, false);
    let mut again = None;
    cluster.until(60_000, |cluster| {
        again = cluster.map_write(client, old.capability.ino, 0).ok();
        again.is_some()
    });
    assert_eq!(again.unwrap().chunk(), old.chunk());
}
