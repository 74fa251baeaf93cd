//! A write is acknowledged as durable only if every member has synced it. Otherwise the client's SYNC decides.

use dfs_proto::chunk::{Capability, Member, Range, SyncChunk};
use dfs_proto::control::{ActiveConfig, ServerEvent};
use dfs_proto::ids::{ChunkVersion, Seq};
use dfs_proto::status::Status;
use dfs_sim_disk::Call;

use super::bench::{Bench, CHUNK, Packet, active, is_disk_of, is_forward_to, num, sealed, write_of};
use super::syncs::result;
use crate::core::io::{CallToken, DiskOp, Input, PeerReply, Reply};

const BLOCK0: Range = Range { offset: 0, len: 4096 };

/// Sends server 1 a durable write of the first block, filled with `op`.
fn send(bench: &mut Bench, cap: Capability, op: u8, since: u32, create: Vec<Member>) -> CallToken {
    let (meta, payload) = write_of(cap, op.into(), BLOCK0, op, create);
    bench.request(1, |call| Input::Write { call, meta, payload, durable: Some(ChunkVersion(since)) })
}

fn write_durably(bench: &mut Bench, op: u8) -> CallToken {
    send(bench, bench.cap(1, 1), op, 1, Vec::new())
}

fn durable(seq: u64) -> Reply {
    Reply::WrittenDurably { chunk: CHUNK, seq: Seq(seq) }
}

fn plain(seq: u64) -> Reply {
    Reply::Written { chunk: CHUNK, seq: Seq(seq), truncated: None }
}

fn is_sync_of(packet: &Packet, server: u16) -> bool {
    is_disk_of(packet, server)
        && matches!(packet, Packet::Disk { task, .. } if matches!(task.op, DiskOp::Sync { .. }))
}

fn cut_power(bench: &mut Bench, servers: &[u16]) {
    for n in servers {
        bench.nodes[&num(*n)].disk.power_cut();
        bench.restart(num(*n));
    }
}

#[test]
fn durable_write_is_acknowledged_after_every_disk_has_synced() {
    let holds: [fn(&Packet) -> bool; 3] =
        [|packet| is_sync_of(packet, 1), |packet| is_sync_of(packet, 2), |packet| is_sync_of(packet, 3)];
    for hold in holds {
        let mut bench = Bench::new(3);
        bench.create(&[1, 2, 3]);
        bench.hold(|packet| matches!(packet, Packet::Peer { input: Input::ForwardSync { .. }, .. }));
        let first = write_durably(&mut bench, 2);
        assert_eq!((&bench.replies[&first], bench.held.len()), (&durable(2), 0), "no FORWARD_SYNC is sent");
        bench.hold(hold);
        let call = write_durably(&mut bench, 3);
        assert_eq!(bench.replies.get(&call), None);
        bench.release();
        assert_eq!(bench.replies[&call], durable(3));
        // The table also covers the plain write that created the chunk.
        let table = bench.nodes[&num(1)].store.table(CHUNK).unwrap();
        cut_power(&mut bench, &[1, 2, 3]);
        bench.assert_equal(&[1, 2, 3]);
        assert_eq!(bench.nodes[&num(1)].store.table(CHUNK).unwrap(), table);
    }
}

#[test]
fn durable_write_creates_a_chunk_that_survives_a_power_cut() {
    for mut bench in [Bench::new(2), Bench::with_packs(2)] {
        let (cap, members) = (bench.cap(1, 1), bench.members(&[1, 2]));
        let call = send(&mut bench, cap, 1, u32::MAX, members);
        assert_eq!(bench.replies[&call], durable(1));
        assert_eq!(bench.read(2, cap, 0), Ok(1), "the commit notice is not delayed");
        let table = bench.nodes[&num(1)].store.table(CHUNK).unwrap();
        cut_power(&mut bench, &[1, 2]);
        bench.assert_equal(&[1, 2]);
        assert_eq!(bench.nodes[&num(2)].store.table(CHUNK).unwrap(), table);
    }
}

#[test]
fn secondary_without_durable_writes_makes_the_acknowledgement_plain() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2, 3]);
    bench.hold(|packet| is_forward_to(packet, 3));
    let call = write_durably(&mut bench, 2);
    let Some(Packet::Peer { input: Input::Forward { durable, .. }, .. }) = bench.held.first_mut() else {
        panic!("no FORWARD was sent")
    };
    assert!(std::mem::take(durable));
    bench.release();
    assert_eq!(bench.replies[&call], plain(2));
}

#[test]
fn retry_of_an_applied_write_is_not_acknowledged_as_durable() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    let retry = write_durably(&mut bench, 2);
    assert_eq!(bench.replies[&retry], plain(2));
    // A retry that joins the write in flight waits for its sync.
    bench.hold(|packet| is_sync_of(packet, 1));
    let calls = [write_durably(&mut bench, 3), write_durably(&mut bench, 3)];
    assert!(calls.iter().all(|call| !bench.replies.contains_key(call)));
    bench.release();
    assert!(calls.iter().all(|call| bench.replies[call] == durable(3)));
}

#[test]
fn resend_during_a_slow_sync_is_not_acknowledged_as_durable() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.hold(|packet| is_forward_to(packet, 2));
    let call = write_durably(&mut bench, 2);
    let forward = bench.held.pop().unwrap();
    let Packet::Peer { from, token, .. } = forward else { panic!("{forward:?}") };
    bench.hold(|packet| is_sync_of(packet, 2));
    bench.deliver(forward);
    bench.run();
    bench.step(from, Input::Peer { token, reply: PeerReply::Unresponsive });
    bench.pass(10, &[]);
    assert_eq!((&bench.replies[&call], bench.held.len()), (&plain(2), 1));
}

#[test]
fn failed_sync_of_a_durable_write_fails_the_replica_permanently() {
    for (members, failing) in [(&[1][..], 1), (&[1, 2], 1), (&[1, 2], 2)] {
        let mut bench = Bench::new(2);
        bench.create(members);
        bench.nodes[&num(failing)].disk.fail(Call::Sync, "");
        let call = write_durably(&mut bench, 2);
        bench.nodes[&num(failing)].disk.heal();
        let retry = write_durably(&mut bench, 2);
        let sync = bench.sync(1, bench.cap(1, 1));
        bench.pass(5_000, &[1, 2]);
        for call in [call, retry] {
            assert!(matches!(bench.replies[&call], Reply::Written { .. } | Reply::Failed(_)));
        }
        assert!(result(&bench, sync).is_some_and(|status| status != Status::Ok));
        assert!(
            bench.troubles.iter().any(|(from, report)| *from == num(failing) && report.failed == [CHUNK])
        );
    }
}

#[test]
fn durable_write_does_not_hide_a_lossy_recovery() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    for n in [1, 2] {
        bench.fence(n, 2);
    }
    let config = ActiveConfig { seq: Seq(1), lossy: ChunkVersion(2), ..active(2, 2, bench.members(&[1, 2])) };
    for n in [1, 2] {
        bench.event(n, ServerEvent::Active(config.clone()));
    }
    let cap = bench.cap(2, 2);
    let call = send(&mut bench, cap, 2, 1, Vec::new());
    assert_eq!(bench.replies[&call], plain(2));
    let chunks = vec![SyncChunk { capability: sealed(cap), since: ChunkVersion(1) }];
    let sync = bench.request(1, |call| Input::Sync { call, chunks });
    assert_eq!(result(&bench, sync), Some(Status::Lost));
    let call = send(&mut bench, cap, 3, 2, Vec::new());
    assert_eq!(bench.replies[&call], durable(3));
}

#[test]
fn fence_during_the_sync_refuses_a_durable_write() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.hold(|packet| is_sync_of(packet, 1));
    let call = write_durably(&mut bench, 2);
    assert!(bench.fence(1, 2).is_some(), "the fence does not wait for the sync");
    bench.release();
    assert!(matches!(bench.replies[&call], Reply::Failed(_)), "{:?}", bench.replies[&call]);
}

#[test]
fn ready_learner_makes_the_acknowledgement_plain_until_it_is_a_member() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2]);
    bench.add_learner(1, 1, 1, 3);
    assert!(bench.learners[0].ready);
    let call = write_durably(&mut bench, 2);
    assert_eq!(bench.replies[&call], plain(2));
    // It was still a learner when this write was sent.
    bench.hold(|packet| is_sync_of(packet, 1));
    let call = write_durably(&mut bench, 3);
    let members = bench.members(&[1, 2, 3]);
    bench.active(&[1, 2, 3], 1, 2, members);
    bench.release();
    assert_eq!(bench.replies[&call], plain(3));
    let call = write_durably(&mut bench, 4);
    assert_eq!(bench.replies[&call], durable(4));
}
