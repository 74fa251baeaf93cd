//! Moves between a server's two disks, crossed with writes, fences, disk errors and power cuts.

use dfs_proto::chunk::{Capability, Range};
use dfs_proto::control::{DiskState, FenceAnswer};
use dfs_proto::ids::{ChunkId, OpenNum};
use dfs_proto::meta::Suspicion;
use dfs_proto::status::Status;
use dfs_proto::units::CHUNK_SIZE_MAX;
use dfs_sim_disk::{Call, SimDisk};

use super::bench::{Bench, CHUNK, CHUNK_SIZE, Packet, num, read_of};
use super::clones::{OWN, clone_at, clone_of, finalize_all};
use crate::core::io::{DiskFault, DiskIx, DiskOp, Input, Reply};
use crate::core::{ReadEnd, ReadStart};
use crate::store::{ReadMode, Store, chunk_file};

const TOTAL: u64 = 1 << 30;
const BLOCK: usize = 4096;
/// More than the steps of one move.
const STEPS: usize = 9;

fn block(number: u32) -> Range {
    Range { offset: number * 4096, len: 4096 }
}

fn set_free(bench: &mut Bench, server: u16, percents: [u64; 2]) {
    for (disk, percent) in (0..).map(DiskIx).zip(percents) {
        let free_bytes = TOTAL / 100 * percent;
        bench.step(
            num(server),
            Input::DiskSpace { disk, total_bytes: TOTAL, free_bytes, reclaimable_bytes: 0 },
        );
    }
}

/// Returns two servers whose first disks have a synced chunk with a hole, and that chunk's bytes.
fn written(is_packed: bool) -> (Bench, Vec<u8>) {
    let mut bench = if is_packed { Bench::with_packs(2) } else { Bench::new(2) }.with_second_disks();
    let members = bench.members(&[1, 2]);
    bench.write_new(1, bench.cap(1, 1), 1, block(0), 1, members);
    bench.write(1, bench.cap(1, 1), 2, block(2), 2);
    bench.sync(1, bench.cap(1, 1));
    [1, 2].into_iter().for_each(|server| set_free(&mut bench, server, [50, 50]));
    (bench, [[1; BLOCK], [0; BLOCK], [2; BLOCK]].concat())
}

fn drain(bench: &mut Bench) {
    bench.step(num(1), Input::DiskDraining { disk: DiskIx(0), is_draining: true });
    bench.pass(1, &[]);
}

fn reopened(bench: &Bench) -> Capability {
    Capability { open_num: OpenNum(2), ..bench.cap(1, 1) }
}

/// Returns the chunk's bytes on each disk of a server that has it.
fn copies(bench: &Bench, server: u16) -> [Option<Vec<u8>>; 2] {
    let node = &bench.nodes[&num(server)];
    let bytes = |store: &Store<SimDisk>| {
        store
            .contains(CHUNK)
            .then(|| store.read(CHUNK, 0, CHUNK_SIZE, ReadMode::MayBlock).unwrap().data.to_vec())
    };
    [&node.store, node.second.as_ref().unwrap()].map(bytes)
}

fn disks(bench: &Bench) -> [SimDisk; 2] {
    [bench.nodes[&num(1)].disk.reopen(), bench.second_disks[&num(1)].reopen()]
}

fn is_step(packet: &Packet) -> bool {
    use DiskOp::{Evict, Export, Import, ReadBlocks, Stage};
    matches!(packet, Packet::Disk { task, .. } if matches!(task.op, Export { .. } | ReadBlocks { .. } | Stage { .. } | Import(_) | Evict { .. }))
}

#[test]
fn drain_keeps_bytes_and_header_and_ends_with_an_unused_disk() {
    for (is_packed, is_finalized) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut bench, bytes) = written(is_packed);
        is_finalized.then(|| finalize_all(&mut bench));
        let before = bench.nodes[&num(1)].store.header(CHUNK).unwrap();
        drain(&mut bench);
        bench.pass(3_000, &[1, 2]);
        assert_eq!(bench.nodes[&num(1)].core.disk_state(DiskIx(0)), DiskState::Drained);
        assert_eq!(bench.read(1, bench.cap(1, 1), 2), Ok(2));
        disks(&bench).iter().for_each(SimDisk::power_cut);
        bench.restart(num(1));
        assert!(copies(&bench, 1) == [None, Some(bytes)]);
        let store = bench.nodes[&num(1)].second.as_ref().unwrap();
        assert_eq!(store.header(CHUNK).unwrap(), before);
        assert_eq!(store.stored(CHUNK).unwrap().packed, is_packed);
    }
}

#[test]
fn holes_punched_after_the_finalization_stay_holes() {
    for (is_packed, kept) in [(false, 0), (false, 1), (true, 0), (true, 1)] {
        let (mut bench, bytes) = written(is_packed);
        finalize_all(&mut bench);
        bench.punch(1, reopened(&bench), 3, Range { offset: kept * 4096, len: (3 - kept) * 4096 });
        drain(&mut bench);
        assert!(copies(&bench, 1) == [None, Some(bytes[..kept as usize * BLOCK].to_vec())]);
    }
}

#[test]
fn write_at_any_step_of_a_move_is_kept() {
    for (is_packed, is_finalized) in [(false, false), (false, true), (true, false), (true, true)] {
        for steps in 0..STEPS {
            let (mut bench, mut bytes) = written(is_packed);
            is_finalized.then(|| finalize_all(&mut bench));
            bench.hold(is_step);
            drain(&mut bench);
            (0..steps).for_each(|_| _ = bench.advance());
            let write = bench.write(1, reopened(&bench), 3, block(1), 3);
            assert_eq!(bench.read(1, bench.cap(1, 1), 2), Ok(2), "reads do not wait");
            bench.release();
            assert!(matches!(bench.replies[&write], Reply::Written { .. }));
            bench.sync(1, reopened(&bench));
            bench.pass(3_000, &[1, 2]);
            disks(&bench).iter().for_each(SimDisk::power_cut);
            bench.restart(num(1));
            bytes[BLOCK..2 * BLOCK].fill(3);
            assert!(copies(&bench, 1) == [None, Some(bytes)], "step {steps}");
        }
    }
}

#[test]
fn power_cut_or_error_at_any_operation_leaves_one_intact_replica() {
    let mut duplicates = 0;
    for (is_packed, is_cut, victim) in (0..8).map(|bits| (bits & 1 == 1, bits & 2 == 2, bits >> 2)) {
        for operations in 0..24 {
            let (mut bench, bytes) = written(is_packed);
            finalize_all(&mut bench);
            let disks = disks(&bench);
            if is_cut {
                disks[victim].stop_after(operations)
            } else {
                disks[victim].fail_nth(operations + 1)
            }
            drain(&mut bench);
            if !is_cut {
                assert_eq!(
                    bench.read(1, bench.cap(1, 1), 2),
                    Ok(2),
                    "operation {operations} of disk {victim}"
                );
            }
            disks.iter().for_each(|disk| {
                disk.heal();
                disk.power_cut();
            });
            bench.restart(num(1));
            let found: Vec<Vec<u8>> = copies(&bench, 1).into_iter().flatten().collect();
            assert!(!found.is_empty() && found.iter().all(|copy| *copy == bytes), "operation {operations}");
            duplicates += found.len() - 1;
            bench.run();
            if is_cut {
                disks.iter().for_each(SimDisk::power_cut);
                bench.restart(num(1));
                assert_eq!(copies(&bench, 1).iter().flatten().count(), 1, "the duplicate is durably removed");
            }
        }
    }
    assert!(duplicates > 0);
}

#[test]
fn replica_takes_no_write_while_its_original_cannot_be_removed() {
    let mut bench = Bench::new(1).with_second_disks();
    let members = bench.members(&[1]);
    bench.write_new(1, bench.cap(1, 1), 1, block(0), 1, members);
    set_free(&mut bench, 1, [50, 50]);
    let source = disks(&bench)[0].reopen();
    source.fail(Call::Change, "");
    drain(&mut bench);
    let write = bench.write(1, bench.cap(1, 1), 2, block(0), 2);
    assert!(!matches!(bench.replies[&write], Reply::Written { .. }));
    assert!(copies(&bench, 1) == [(); 2].map(|()| Some(vec![1; BLOCK])));
    assert_eq!(bench.read(1, bench.cap(1, 1), 0), Ok(1));

    source.heal();
    bench.pass(6_000, &[1]);
    let write = bench.write(1, bench.cap(1, 1), 3, block(0), 3);
    assert!(matches!(bench.replies[&write], Reply::Written { .. }));
    assert!(copies(&bench, 1) == [None, Some(vec![3; BLOCK])]);
}

#[test]
fn write_and_clone_on_full_disks_move_the_replicas() {
    let (mut bench, mut bytes) = written(false);
    [1, 2].into_iter().for_each(|server| set_free(&mut bench, server, [if server == 1 { 5 } else { 2 }, 90]));
    bench.write(1, bench.cap(1, 1), 3, block(0), 1);
    assert!(copies(&bench, 1)[1].is_none(), "an overwrite needs no room");
    let write = bench.write(1, bench.cap(1, 1), 4, block(3), 3);
    assert!(matches!(bench.replies[&write], Reply::Written { .. }));
    bytes.extend([3; BLOCK]);
    assert!([1, 2].map(|server| copies(&bench, server)) == [(); 2].map(|()| [None, Some(bytes.clone())]));

    let digest = finalize_all(&mut bench);
    set_free(&mut bench, 1, [90, 5]);
    let request = clone_of(&bench, digest);
    assert_eq!(clone_at(&mut bench, 1, request), Reply::Done);
    assert!(bench.nodes[&num(1)].store.read(OWN, 0, CHUNK_SIZE, ReadMode::MayBlock).unwrap().data == bytes);
}

#[test]
fn unwritten_replica_leaves_a_disk_that_has_filled_up() {
    let mut bench = Bench::new(1).with_second_disks();
    set_free(&mut bench, 1, [90, 0]);
    bench.fence(1, 2);
    bench.active(&[1], 2, 2, bench.members(&[1]));
    set_free(&mut bench, 1, [0, 90]);
    let refused = bench.write(1, bench.cap(2, 2), 1, block(0), 7);
    assert_eq!(bench.replies[&refused], Reply::Failed(Status::Overloaded));
    let retry = bench.write(1, bench.cap(2, 2), 1, block(0), 7);
    assert!(matches!(bench.replies[&retry], Reply::Written { .. }));
    assert_eq!(copies(&bench, 1), [None, Some(vec![7; BLOCK])]);
}

#[test]
fn chunk_of_the_default_size_moves_whole_in_long_and_in_short_steps() {
    // The blocks lie on both sides of a step's end, after a hole of several steps, and at the chunk's end.
    let blocks = [0, 255, 256, 2047, 2048, 2049, 9000, CHUNK_SIZE_MAX / 4096 - 1];
    for is_finalized in [false, true] {
        let mut bench = Bench::with_chunks_of(CHUNK_SIZE_MAX, 2).with_second_disks();
        for (op, number) in (1..).zip(blocks) {
            let create = if op == 1 { bench.members(&[1, 2]) } else { Vec::new() };
            bench.write_new(1, bench.cap(1, 1), op.into(), block(number), op, create);
        }
        bench.sync(1, bench.cap(1, 1));
        is_finalized.then(|| finalize_all(&mut bench));
        set_free(&mut bench, 1, [50, 50]);
        drain(&mut bench);
        disks(&bench).iter().for_each(SimDisk::power_cut);
        bench.restart(num(1));
        let node = &bench.nodes[&num(1)];
        let moved = node.second.as_ref().unwrap().read(CHUNK, 0, CHUNK_SIZE_MAX, ReadMode::MayBlock).unwrap();
        let mut bytes = vec![0; CHUNK_SIZE_MAX as usize];
        (1..).zip(blocks).for_each(|(op, number)| bytes[number as usize * BLOCK..][..BLOCK].fill(op));
        assert!(moved.data == bytes && !node.store.contains(CHUNK));
    }
}

/// Returns a server whose first disk is full and has `count` open chunks of one block, and their capabilities. Moves are held.
fn full_with_chunks(count: u64) -> (Bench, Vec<Capability>) {
    let mut bench = Bench::new(1).with_second_disks();
    let caps: Vec<_> =
        (0..count).map(|at| Capability { chunk: ChunkId(CHUNK.0 + at), ..bench.cap(1, 1) }).collect();
    set_free(&mut bench, 1, [90, 0]);
    for cap in &caps {
        bench.write_new(1, *cap, 1, block(0), 1, bench.members(&[1]));
    }
    set_free(&mut bench, 1, [2, 90]);
    bench.hold(is_step);
    (bench, caps)
}

#[test]
fn fifth_writer_of_a_full_disk_retries_until_a_move_has_ended() {
    let (mut bench, caps) = full_with_chunks(5);
    let writes: Vec<_> = caps.iter().map(|cap| bench.write(1, *cap, 2, block(1), 2)).collect();
    assert!(writes[..4].iter().all(|write| !bench.replies.contains_key(write)));
    assert_eq!(bench.replies[&writes[4]], Reply::Failed(Status::Overloaded));
    bench.release();
    bench.write(1, caps[4], 2, block(1), 2);
    assert!(caps.iter().all(|cap| [0, 1].map(|at| bench.read(1, *cap, at)) == [Ok(1), Ok(2)]));
}

#[test]
fn writer_waits_twenty_seconds_for_a_hung_move_and_loses_nothing() {
    let (mut bench, caps) = full_with_chunks(1);
    let write = bench.write(1, caps[0], 2, block(1), 2);
    bench.pass(19_900, &[1]);
    assert!(!bench.replies.contains_key(&write));
    bench.pass(200, &[1]);
    assert_eq!(bench.replies[&write], Reply::Failed(Status::NoSpace));
    bench.release();
    assert!(copies(&bench, 1) == [Some(vec![1; BLOCK]), None]);
    bench.pass(5_000, &[1]);
    bench.write(1, bench.cap(1, 1), 3, block(1), 3);
    assert!(copies(&bench, 1) == [None, Some([[1; BLOCK], [3; BLOCK]].concat())]);
}

#[test]
fn move_that_a_fence_interrupts_starts_again_unless_it_was_slow() {
    for (waited_ms, starts_again) in [(900, true), (1_100, false)] {
        let (mut bench, caps) = full_with_chunks(1);
        bench.write(1, caps[0], 2, block(1), 2);
        bench.pass(waited_ms, &[1]);
        bench.fence(1, 2);
        bench.release();
        bench.active(&[1], 2, 2, bench.members(&[1]));
        let retry = bench.write(1, bench.cap(2, 2), 2, block(1), 2);
        if starts_again {
            assert!(copies(&bench, 1) == [None, Some([[1; BLOCK], [2; BLOCK]].concat())]);
        } else {
            assert_eq!(bench.replies[&retry], Reply::Failed(Status::NoSpace));
        }
    }
}

#[test]
fn writer_retries_for_five_seconds_while_an_interrupted_move_cleans_up() {
    for (waited_ms, status) in [(4_900, Status::Overloaded), (5_100, Status::NoSpace)] {
        let (mut bench, caps) = full_with_chunks(1);
        bench.write(1, caps[0], 2, block(1), 2);
        bench.fence(1, 2);
        bench.active(&[1], 2, 2, bench.members(&[1]));
        bench.pass(waited_ms, &[1]);
        let retry = bench.write(1, bench.cap(2, 2), 2, block(1), 2);
        assert_eq!(bench.replies[&retry], Reply::Failed(status));
        bench.release();
        bench.write(1, bench.cap(2, 2), 3, block(1), 3);
        assert!(copies(&bench, 1) == [None, Some([[1; BLOCK], [3; BLOCK]].concat())]);
    }
}

#[test]
fn hung_target_delays_neither_a_fence_nor_the_writer_of_a_finalized_chunk() {
    let is_staging = |packet: &Packet| matches!(packet, Packet::Disk { task, .. } if matches!(task.op, DiskOp::Stage { .. }));
    let (mut bench, _) = written(false);
    bench.hold(is_staging);
    drain(&mut bench);
    assert!(!bench.held.is_empty() && matches!(bench.fence(1, 2), Some(FenceAnswer::Holds(_))));

    let (mut bench, _) = written(false);
    finalize_all(&mut bench);
    bench.hold(is_staging);
    drain(&mut bench);
    let write = bench.write(1, reopened(&bench), 3, block(1), 3);
    assert!(!bench.held.is_empty() && matches!(bench.replies[&write], Reply::Written { .. }));
}

#[test]
fn read_that_a_move_overtakes_starts_again() {
    let (mut bench, _) = written(false);
    let (now, request) = (bench.now, read_of(bench.cap(1, 1), 0));
    let ReadStart::Go(ticket) = bench.nodes.get_mut(&num(1)).unwrap().core.begin_read(now, &request) else {
        panic!()
    };
    drain(&mut bench);
    let core = &mut bench.nodes.get_mut(&num(1)).unwrap().core;
    assert_eq!(core.end_read(now, &ticket, Err(DiskFault::Missing), &mut Vec::new()), ReadEnd::Retry);
}

#[test]
fn corrupt_replica_is_repaired_before_it_moves() {
    let (mut bench, bytes) = written(false);
    finalize_all(&mut bench);
    let at = bench.nodes[&num(1)].store.stored(CHUNK).unwrap().data.start;
    assert!(disks(&bench)[0].flip_bit(&chunk_file(CHUNK), at, 0));
    drain(&mut bench);
    assert!(!bench.nodes[&num(1)].second.as_ref().unwrap().contains(CHUNK));
    bench.pass(5_000, &[1, 2]);
    assert!(copies(&bench, 1) == [None, Some(bytes)]);
}

#[test]
fn balancing_waits_for_a_gap_a_finalized_replica_and_budget() {
    let has_moved = |free: [u64; 2], is_finalized: bool, budget: u64| {
        let (mut bench, _) = written(false);
        is_finalized.then(|| finalize_all(&mut bench));
        set_free(&mut bench, 1, free);
        let now = bench.now;
        bench.nodes.get_mut(&num(1)).unwrap().core.add_budget(now, budget);
        bench.pass(2_000, &[1, 2]);
        (copies(&bench, 1)[0].is_none(), bench.nodes[&num(1)].core.wants_budget(DiskIx(0)))
    };
    assert_eq!(has_moved([50, 56], true, 1), (true, false));
    assert_eq!(has_moved([50, 55], true, 1), (false, false));
    assert_eq!(has_moved([50, 56], true, 0), (false, true));
    assert_eq!(has_moved([50, 56], false, 1), (false, true));
    assert_eq!(has_moved([0, 6], true, 1), (false, false), "writes would stop on the target");
}

#[test]
fn drain_without_local_room_asks_the_master() {
    let (mut bench, _) = written(false);
    set_free(&mut bench, 1, [50, 6]);
    drain(&mut bench);
    bench.pass(2_000, &[1, 2]);
    let mut reports = bench.troubles.iter().flat_map(|(_, trouble)| &trouble.reports);
    assert!(reports.any(|report| (report.chunk, report.what) == (Some(CHUNK), Suspicion::Stranded)));
    assert_eq!(bench.nodes[&num(1)].core.disk_state(DiskIx(0)), DiskState::Draining);
}

#[test]
fn new_replicas_favour_an_empty_disk_within_bounds_and_avoid_slow_and_draining_ones() {
    let on_second = |free, input: Option<Input>| {
        let mut bench = Bench::new(1).with_second_disks();
        set_free(&mut bench, 1, free);
        input.into_iter().for_each(|input| bench.step(num(1), input));
        let disks = &mut bench.nodes.get_mut(&num(1)).unwrap().core.disks;
        (0..100).filter(|_| disks.choose_for_new() == Ok(DiskIx(1))).count()
    };
    assert_eq!(
        [[50, 50], [25, 75], [11, 100], [9, 100]].map(|free| on_second(free, None)),
        [50, 75, 80, 100]
    );
    assert_eq!(on_second([11, 100], Some(Input::DiskSlow { disk: DiskIx(1), is_slow: true })), 0);
    assert_eq!(on_second([11, 100], Some(Input::DiskDraining { disk: DiskIx(1), is_draining: true })), 0);
}
