//! Writes are acknowledged only after all members have applied them, take effect once, and are refused when stale.

use dfs_proto::chunk::{ForwardMeta, Range};
use dfs_proto::control::ServerEvent;
use dfs_proto::ids::{
    BootId, ChunkVersion, ConfigNum, DiskId, Generation, LogIndex, OpId, Seq, SessionId, SizeEpoch, Term,
};
use dfs_proto::status::Status;
use dfs_proto::units::{MasterMs, Micros};

use super::bench::{Bench, CHUNK, Packet, is_disk_of, is_forward_to, num, sealed, write_of};
use crate::core::Core;
use crate::core::io::{CallToken, DiskIx, DiskSetup, Identity, Input, Reply, ScrubMark};

const BLOCK0: Range = Range { offset: 0, len: 4096 };

fn written(seq: u64) -> Reply {
    Reply::Written { chunk: CHUNK, seq: Seq(seq), truncated: None }
}

fn failed(bench: &Bench, call: CallToken) -> Status {
    match &bench.replies[&call] {
        Reply::Failed(status) => *status,
        other => panic!("{other:?}"),
    }
}

#[test]
fn acknowledged_only_after_all() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2, 3]);
    bench.assert_equal(&[1, 2, 3]);
    bench.hold(|packet| is_forward_to(packet, 3));
    let call = bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    assert!(!bench.replies.contains_key(&call), "one member has not replied");
    bench.release();
    assert_eq!(bench.replies[&call], written(2));
    bench.hold(|packet| is_disk_of(packet, 1));
    let call = bench.write(1, bench.cap(1, 1), 3, BLOCK0, 3);
    assert!(!bench.replies.contains_key(&call), "the local disk has not finished");
    bench.release();
    assert_eq!(bench.replies[&call], written(3));
    bench.assert_equal(&[1, 2, 3]);
}

#[test]
fn retry_takes_effect_once() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2, 3]);
    bench.hold(|packet| is_forward_to(packet, 2));
    let first = bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    let retry = bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    assert_eq!(bench.held.len(), 1, "a retry joins the write in flight");
    bench.release();
    assert_eq!((&bench.replies[&first], &bench.replies[&retry]), (&written(2), &written(2)));
    let late = bench.write(1, bench.cap(1, 1), 2, BLOCK0, 9);
    assert_eq!(bench.replies[&late], written(2));
    assert_eq!(bench.read(1, bench.cap(1, 1), 0), Ok(2));
}

#[test]
fn abandoned_write_that_arrives_behind_its_successor_is_refused() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.hold(|packet| is_disk_of(packet, 1));
    // This operation declares all before the 12th as done.
    let successor = bench.write(1, bench.cap(1, 1), 20, BLOCK0, 7);
    let abandoned = bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    bench.release();
    assert_eq!((&bench.replies[&successor], failed(&bench, abandoned)), (&written(2), Status::Invalid));
    assert_eq!(bench.read(1, bench.cap(1, 1), 0), Ok(7));
    bench.assert_equal(&[1, 2]);
}

#[test]
fn delayed_forward_of_a_refused_write_does_not_overwrite_a_later_one() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.hold(|packet| is_forward_to(packet, 2));
    bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    let Some(Packet::Peer { input: Input::Forward { meta, payload, .. }, .. }) = bench.held.pop() else {
        panic!("the write was not forwarded");
    };
    bench.release();
    // What the primary sends next, if all members have refused a second attempt.
    let (write, data) = write_of(bench.cap(1, 1), 3, BLOCK0, 7, Vec::new());
    let next = ForwardMeta { seq: Seq(3), committed: Seq(2), op: write.op, crcs: write.crcs, ..meta.clone() };
    let next = bench.request(2, |call| Input::Forward { call, meta: next, payload: data, durable: false });
    let before = bench.bytes(2);
    let delayed = bench.request(2, |call| Input::Forward { call, meta, payload, durable: false });
    assert_eq!((&bench.replies[&next], failed(&bench, delayed)), (&Reply::Done, Status::Stale));
    assert_eq!(bench.bytes(2), before);
}

#[test]
fn zeros_are_ordered_acknowledged_and_retried_like_bytes() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2, 3]);
    bench.hold(|packet| is_forward_to(packet, 3));
    let zeros = bench.punch(1, bench.cap(1, 1), 2, Range { offset: 0, len: 8192 });
    let retry = bench.punch(1, bench.cap(1, 1), 2, Range { offset: 0, len: 8192 });
    let behind = bench.write(1, bench.cap(1, 1), 3, Range { offset: 4096, len: 4096 }, 3);
    assert!(!bench.replies.contains_key(&zeros), "one member has not replied");
    assert_eq!(bench.held.len(), 1, "the retry joins, and the write waits for its block");
    bench.release();
    assert_eq!((&bench.replies[&zeros], &bench.replies[&retry]), (&written(2), &written(2)));
    assert_eq!(bench.replies[&behind], written(3));
    bench.assert_equal(&[1, 2, 3]);
    assert_eq!(bench.read(2, bench.cap(1, 1), 0), Ok(0));
    // A late retry is acknowledged without being applied again.
    let late = bench.punch(1, bench.cap(1, 1), 2, Range { offset: 0, len: 8192 });
    assert_eq!(bench.replies[&late], written(2));
    assert_eq!(bench.read(1, bench.cap(1, 1), 1), Ok(3));
    let old = dfs_proto::chunk::Capability { version: ChunkVersion(0), ..bench.cap(1, 1) };
    let stale = bench.punch(1, old, 4, BLOCK0);
    assert_eq!(failed(&bench, stale), Status::WrongChunkVersion);
}

#[test]
fn write_still_waits_for_a_member_with_a_new_boot_id() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2, 3]);
    bench.hold(|packet| is_forward_to(packet, 3));
    let call = bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    let mut members = bench.members(&[1, 2, 3]);
    members[2].boot = BootId(0);
    bench.active(&[1], 1, 1, members);
    assert!(!bench.replies.contains_key(&call), "the third member has not replied");
    let members = bench.members(&[1, 2, 3]);
    bench.active(&[1], 1, 1, members);
    bench.release();
    assert_eq!(bench.replies[&call], written(2));
    bench.assert_equal(&[1, 2, 3]);
}

#[test]
fn first_write_with_a_wrong_member_list_is_not_acknowledged() {
    let mut bench = Bench::new(2);
    let repeated = bench.write_new(1, bench.cap(1, 1), 1, BLOCK0, 1, bench.members(&[1, 1]));
    assert_eq!(failed(&bench, repeated), Status::Invalid);
    bench.hold(|packet| is_disk_of(packet, 1));
    let omitted = bench.write_new(1, bench.cap(1, 1), 2, BLOCK0, 2, bench.members(&[1]));
    bench.active(&[1], 1, 1, bench.members(&[1, 2]));
    bench.release();
    assert!(!bench.replies.contains_key(&omitted), "the second member lacks the write");
    bench.fence(1, 2);
    assert_eq!(failed(&bench, omitted), Status::Disconnected);
}

#[test]
fn overlapping_writes_are_serialized() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.hold(|packet| is_forward_to(packet, 2));
    let first = bench.write(1, bench.cap(1, 1), 2, Range { offset: 100, len: 10 }, 2);
    let other = bench.write(1, bench.cap(1, 1), 3, Range { offset: 8192, len: 10 }, 3);
    let second = bench.write(1, bench.cap(1, 1), 4, Range { offset: 4000, len: 200 }, 4);
    assert_eq!(bench.held.len(), 2, "the third shares a block with the first");
    bench.release();
    for call in [first, other, second] {
        assert!(matches!(bench.replies[&call], Reply::Written { .. }));
    }
    bench.assert_equal(&[1, 2]);
}

#[test]
fn duplicate_forward_is_applied_once() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.hold(|packet| is_forward_to(packet, 2));
    bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    let twice = bench.held[0].clone();
    bench.release();
    let call = bench.write(1, bench.cap(1, 1), 3, BLOCK0, 3);
    assert_eq!(bench.replies[&call], written(3));
    bench.deliver(twice);
    bench.run();
    bench.assert_equal(&[1, 2]);
    assert_eq!(bench.read(1, bench.cap(1, 1), 0), Ok(3));
}

#[test]
fn stale_and_foreign_capabilities_are_refused() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    let good = bench.cap(1, 1);
    let mut refused = |cap, status| {
        let call = bench.write(1, cap, 2, BLOCK0, 2);
        assert_eq!(failed(&bench, call), status);
    };
    refused(dfs_proto::chunk::Capability { version: ChunkVersion(0), ..good }, Status::WrongChunkVersion);
    refused(dfs_proto::chunk::Capability { version: ChunkVersion(2), ..good }, Status::Recovering);
    refused(dfs_proto::chunk::Capability { config: ConfigNum(2), ..good }, Status::Recovering);
    refused(dfs_proto::chunk::Capability { expires: MasterMs(999), ..good }, Status::BadCapability);
    let read_only = dfs_proto::chunk::Rights { read: true, write: false };
    refused(dfs_proto::chunk::Capability { rights: read_only, ..good }, Status::BadCapability);
    let at_secondary = bench.write(2, good, 2, BLOCK0, 2);
    assert_eq!(failed(&bench, at_secondary), Status::Redirect);
    // A capability without a valid MAC is refused.
    let forged = dfs_proto::chunk::SyncChunk { capability: good, since: good.version };
    let call = bench.request(1, |call| Input::Sync { call, chunks: vec![forged] });
    assert_eq!(bench.replies[&call], Reply::Synced { results: vec![Status::BadCapability], digest: None });
    bench.event(1, ServerEvent::SessionEnded { session: SessionId(1) });
    let ended = bench.write(1, good, 2, BLOCK0, 2);
    assert_eq!(failed(&bench, ended), Status::BadCapability);
}

#[test]
fn other_incarnation_creates_no_replica() {
    let mut bench = Bench::new(2);
    let mut members = bench.members(&[1, 2]);
    members[0].boot = BootId(1);
    let call = bench.write_new(1, bench.cap(1, 1), 1, BLOCK0, 1, members);
    assert_eq!(failed(&bench, call), Status::NotServing);
    let mut members = bench.members(&[1, 2]);
    members[1].boot = BootId(1);
    let call = bench.write_new(1, bench.cap(1, 1), 1, BLOCK0, 1, members);
    bench.pass(50, &[]);
    assert!(!bench.replies.contains_key(&call), "the second member is another boot: held");
    assert!(!bench.nodes[&num(2)].store.contains(CHUNK));
}

#[test]
fn ops_outside_the_window_are_refused() {
    let mut bench = Bench::new(1);
    bench.create(&[1]);
    let far = bench.write(1, bench.cap(1, 1), 500, BLOCK0, 2);
    assert!(matches!(bench.replies[&far], Reply::Written { .. }), "done rose with it");
    let below = bench.write(1, bench.cap(1, 1), 3, BLOCK0, 2);
    assert_eq!(failed(&bench, below), Status::Invalid);
}

#[test]
fn truncation_refuses_older_writes() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2, 3]);
    let call = bench.zero(1, 5000, 1);
    assert_eq!(bench.replies[&call], Reply::Done);
    bench.assert_equal(&[1, 2, 3]);
    let old = bench.cap(1, 1);
    let call = bench.write(1, old, 2, BLOCK0, 2);
    assert_eq!(failed(&bench, call), Status::OldEpoch);
    let new = dfs_proto::chunk::Capability { size_epoch: SizeEpoch(1), ..old };
    let call = bench.write(1, new, 3, BLOCK0, 3);
    assert_eq!(bench.replies[&call], written(3));
    let again = bench.zero(1, 0, 1);
    assert_eq!(bench.replies[&again], Reply::Done);
    assert_eq!(bench.read(2, new, 0), Err(Status::Redirect), "not known to be on all yet");
    bench.pass_commits();
    assert_eq!(bench.read(2, new, 0), Ok(3), "a truncation of an old epoch does nothing");
    assert_eq!(bench.read(2, new, 2), Ok(0));
}

#[test]
fn retry_of_a_truncated_write_reports_the_truncation() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2, 3]);
    let old = bench.cap(1, 1);
    bench.write(1, old, 2, BLOCK0, 2);
    bench.zero(1, 0, 1);
    let new = dfs_proto::chunk::Capability { size_epoch: SizeEpoch(1), ..old };
    let call = bench.write(1, new, 2, BLOCK0, 2);
    let truncated = Some(SizeEpoch(0));
    assert_eq!(bench.replies[&call], Reply::Written { chunk: CHUNK, seq: Seq(2), truncated });
    assert_eq!(bench.read(1, new, 0), Ok(0));
    bench.write(1, new, 3, BLOCK0, 3);
    let again = bench.write(1, new, 3, BLOCK0, 3);
    assert_eq!(bench.replies[&again], written(4));
}

#[test]
fn every_member_refuses_reads_from_before_a_truncation() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2, 3]);
    bench.zero(1, 5000, 1);
    bench.pass_commits();
    let old = bench.cap(1, 1);
    let new = dfs_proto::chunk::Capability { size_epoch: SizeEpoch(1), ..old };
    for member in 1..=3 {
        assert_eq!(bench.read(member, old, 2), Err(Status::OldEpoch), "member {member}");
        assert_eq!(bench.read(member, new, 2), Ok(0), "member {member}");
    }
}

#[test]
fn capability_from_before_registration_creates_no_replica() {
    let mut bench = Bench::new(2);
    let old = bench.cap(1, 1);
    let members = bench.members(&[1, 2]);
    bench.given_since = old.expires;
    bench.register(num(1));
    bench.beat(num(1));
    let call = bench.write_new(1, old, 1, BLOCK0, 1, members.clone());
    assert_eq!(failed(&bench, call), Status::BadCapability);
    let new = dfs_proto::chunk::Capability { expires: MasterMs(old.expires.0 + 1), ..old };
    // The second server registers even later.
    bench.given_since = new.expires;
    bench.register(num(2));
    bench.beat(num(2));
    let call = bench.write_new(1, new, 2, BLOCK0, 1, members);
    assert!(!bench.replies.contains_key(&call), "only one of them has it");
    assert_eq!(bench.read(2, new, 0), Err(Status::BadCapability), "an earlier replica may have been lost");
    let newer = dfs_proto::chunk::Capability { expires: MasterMs(new.expires.0 + 1), ..new };
    assert_eq!(bench.read(2, newer, 0), Err(Status::NoChunk));
}

#[test]
fn write_queued_behind_a_truncation_is_rechecked() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.hold(|packet| is_forward_to(packet, 2));
    let first = bench.write(1, bench.cap(1, 1), 2, Range { offset: 8192, len: 10 }, 2);
    let zero = bench.zero(1, 4096, 1);
    let behind = bench.write(1, bench.cap(1, 1), 3, Range { offset: 8192, len: 10 }, 3);
    bench.release();
    assert_eq!(bench.replies[&first], written(2));
    assert_eq!(bench.replies[&zero], Reply::Done);
    assert_eq!(failed(&bench, behind), Status::OldEpoch);
    bench.assert_equal(&[1, 2]);
}

#[test]
fn data_corrupted_in_transit_is_refused_by_all_members() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2, 3]);
    let meta = dfs_proto::chunk::WriteMeta {
        capability: sealed(bench.cap(1, 1)),
        op: OpId(2),
        done: OpId(1),
        ranges: vec![BLOCK0],
        crcs: vec![1234],
        zeros: false,
        create: Vec::new(),
        note: None,
    };
    let payload = bytes::Bytes::from(vec![5; 4096]);
    let call = bench.request(1, |call| crate::core::io::Input::Write { call, meta, payload, durable: None });
    bench.pass(100, &[]);
    assert_eq!(failed(&bench, call), Status::BadChecksum);
    let good = bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    assert!(matches!(bench.replies[&good], Reply::Written { .. }), "the op did not happen before");
    bench.assert_equal(&[1, 2, 3]);
}

#[test]
fn unresponsive_member_is_reported_and_the_write_waits() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2, 3]);
    bench.partitioned.push(num(3));
    let call = bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    bench.pass(500, &[1, 2, 3]);
    assert!(!bench.replies.contains_key(&call));
    assert!(bench.troubles.iter().any(|(from, report)| {
        *from == num(1) && report.reports.iter().any(|report| report.server == num(3))
    }));
    bench.partitioned.clear();
    bench.pass(500, &[1, 2, 3]);
    assert_eq!(bench.replies[&call], written(2), "it came back before anyone excluded it");
    bench.assert_equal(&[1, 2, 3]);
}

/// Leaves the servers' disks without space for another block.
fn fill_up(bench: &Bench, servers: &[u16]) {
    servers.iter().for_each(|n| bench.nodes[&num(*n)].disk.set_capacity(0));
}

#[test]
fn write_is_refused_without_effect_when_all_disks_are_full() {
    let mut bench = Bench::new(3);
    let create = bench.members(&[1, 2, 3]);
    bench.write_new(1, bench.cap(1, 1), 1, BLOCK0, 1, create);
    fill_up(&bench, &[1, 2, 3]);
    let block1 = Range { offset: 4096, len: 4096 };
    let call = bench.write(1, bench.cap(1, 1), 2, block1, 2);
    bench.pass(100, &[]);
    assert_eq!(failed(&bench, call), Status::NoSpace);
    assert_eq!(bench.read(1, bench.cap(1, 1), 0), Ok(1));
    (1..=3).for_each(|n| bench.nodes[&num(n)].disk.set_capacity(1 << 30));
    let again = bench.write(1, bench.cap(1, 1), 2, block1, 2);
    assert!(matches!(bench.replies[&again], Reply::Written { .. }));
    bench.assert_equal(&[1, 2, 3]);
}

#[test]
fn write_is_not_refused_while_a_timed_out_forward_can_still_arrive() {
    let mut bench = Bench::new(2);
    bench.write_new(1, bench.cap(1, 1), 1, BLOCK0, 1, bench.members(&[1, 2]));
    fill_up(&bench, &[1, 2]);
    bench.partitioned.push(num(2));
    let call = bench.write(1, bench.cap(1, 1), 2, Range { offset: 4096, len: 4096 }, 2);
    bench.partitioned.clear();
    (0..20).for_each(|_| bench.pass(100, &[1, 2]));
    assert!(!bench.replies.contains_key(&call), "{:?}", bench.replies[&call]);
    assert!(bench.troubles.iter().flat_map(|(_, trouble)| &trouble.reports).any(|it| it.server == num(2)));
    bench.fence(1, 2);
    assert_eq!(failed(&bench, call), Status::Disconnected);
}

#[test]
fn full_secondary_is_reported_and_full_primary_fails_its_replica() {
    let mut bench = Bench::new(2);
    let create = bench.members(&[1, 2]);
    bench.write_new(1, bench.cap(1, 1), 1, BLOCK0, 1, create);
    fill_up(&bench, &[2]);
    let block1 = Range { offset: 4096, len: 4096 };
    let call = bench.write(1, bench.cap(1, 1), 2, block1, 2);
    bench.pass(2_000, &[1, 2]);
    assert!(!bench.replies.contains_key(&call), "only a new configuration or free space helps");
    assert!(
        bench.troubles.iter().any(|(_, report)| report.reports.iter().any(|report| report.server == num(2)))
    );
    bench.nodes[&num(2)].disk.set_capacity(1 << 30);
    bench.pass(500, &[1, 2]);
    assert!(matches!(bench.replies[&call], Reply::Written { .. }));
    fill_up(&bench, &[1]);
    let call = bench.write(1, bench.cap(1, 1), 3, Range { offset: 40960, len: 4096 }, 3);
    assert_eq!(failed(&bench, call), Status::Disconnected, "the other has it: this one is behind");
    assert!(bench.troubles.iter().any(|(_, report)| report.failed == [CHUNK]));
}

#[test]
fn hung_disk_gets_a_new_replica_only_as_a_last_resort() {
    let identity =
        Identity { boot: BootId(1), generation: Generation(1), max_term: Term(0), max_index: LogIndex(0) };
    let disk =
        |id| DiskSetup { id: DiskId(id), free_bytes: 1 << 30, reflinks: false, scrub: ScrubMark::default() };
    let mut core = Core::new(identity, vec![disk(1), disk(2)], []);
    let space = |disk, free_bytes| Input::DiskSpace {
        disk: DiskIx(disk),
        total_bytes: 1 << 30,
        free_bytes,
        reclaimable_bytes: 0,
    };
    let hangs = |disk| Input::DiskHangs { disk: DiskIx(disk) };
    let mut next = |inputs: Vec<Input>| {
        inputs.into_iter().for_each(|input| core.step(Micros(1), input, &mut Vec::new()));
        core.disks.choose_for_new().unwrap().0
    };
    assert_eq!(next(vec![space(0, 1 << 30), space(1, 1 << 29)]), 0);
    assert_eq!(next(vec![hangs(0)]), 1);
    assert_eq!(next(vec![space(1, 0)]), 0, "the hung disk is the last resort");
    assert_eq!(next(vec![space(1, 1 << 29)]), 1);
    assert!([next(vec![space(0, 1 << 30)]), next(vec![])].contains(&0), "it responds again");
}

#[test]
fn nearly_full_disk_accepts_overwrites() {
    let mut bench = Bench::new(2);
    let create = bench.members(&[1, 2]);
    bench.write_new(1, bench.cap(1, 1), 1, BLOCK0, 1, create);
    let space = |free_bytes| Input::DiskSpace {
        disk: DiskIx(0),
        total_bytes: 1 << 30,
        free_bytes,
        reclaimable_bytes: 0,
    };
    bench.step(num(1), space((1 << 30) / 20));
    let over = bench.write(1, bench.cap(1, 1), 2, Range { offset: 100, len: 3000 }, 2);
    assert_eq!(bench.replies[&over], written(2));
    let new = bench.write(1, bench.cap(1, 1), 3, Range { offset: 4000, len: 200 }, 3);
    assert_eq!(failed(&bench, new), Status::NoSpace);
    bench.assert_equal(&[1, 2]);
    bench.step(num(1), space(1 << 29));
    let again = bench.write(1, bench.cap(1, 1), 3, Range { offset: 4000, len: 200 }, 3);
    assert_eq!(bench.replies[&again], written(3));
}
