//! The memory and the work that idle replicas cost. The other tests run with every idle replica packed after every step.

use dfs_proto::chunk::{Capability, Range};
use dfs_proto::control::{
    ActiveConfig, COMMAND_BATCH, Close, CloseChunk, PACED_INVENTORY_PART, ServerEvent, StartScrub,
};
use dfs_proto::ids::{
    ChunkId, ChunkVersion, ConfigNum, DiskId, Generation, Ino, LogIndex, OpId, OpenNum, Seq, SizeEpoch, Term,
};
use dfs_proto::units::ChunkIndex;

use super::bench::{Bench, TERM, active, num};
use crate::core::io::{DiskIx, DiskOp, DiskSetup, Effect, FoundReplica, Identity, Input, Reply, ScrubMark};
use crate::core::{Core, RECENT_MAX};

const BYTES_PER_REPLICA_MAX: usize = 42;
const KIB: Range = Range { offset: 0, len: 1024 };

/// Returns the id of the server's `number`th chunk, in a cluster where it has a tenth of all chunks.
fn chunk(number: u64) -> ChunkId {
    ChunkId((1 << 48) + 10 * number)
}

fn ino(number: u64) -> Ino {
    Ino((1 << 48) + 11 * number)
}

/// Starts server 1 with `count` finalized replicas, which are on the disks that `disk_of` names.
fn started_with(count: u64, disk_of: fn(u64) -> u16) -> Bench {
    let mut bench = Bench::new(3);
    let found = (0..count).map(|number| FoundReplica {
        disk: DiskIx(disk_of(number)),
        chunk: chunk(number),
        version: ChunkVersion(1),
        config: ConfigNum(1),
        open_num: OpenNum(1),
        size_epoch: SizeEpoch(0),
        ino: ino(number),
        index: ChunkIndex(0),
        synced: Seq(1),
        finalized: Some(u128::MAX / u128::from(number + 1)),
        learner: false,
        failed: false,
        same_kernel: true,
    });
    let node = bench.nodes.get_mut(&num(1)).unwrap();
    let identity =
        Identity { boot: node.boot, generation: Generation(1), max_term: Term(0), max_index: LogIndex(0) };
    let disk =
        |id| DiskSetup { id: DiskId(id), free_bytes: 1 << 30, reflinks: false, scrub: ScrubMark::default() };
    node.core = Core::new(identity, vec![disk(1), disk(2)], found);
    bench.register(num(1));
    bench.beat(num(1));
    bench
}

fn confirm(bench: &mut Bench, number: u64) {
    let mut members = bench.members(&[1, 2, 3]);
    members.rotate_left((number % 3) as usize);
    let config =
        ActiveConfig { chunk: chunk(number), ino: ino(number), closed: true, ..active(1, 1, members) };
    bench.event(1, ServerEvent::Active(config));
}

#[test]
fn found_replicas_stay_packed_through_their_inventory_and_confirmation() {
    const COUNT: usize = 10_000;
    let mut bench = started_with(COUNT as u64, |_| 0);
    let (mut listed, mut next) = (0, Some(ChunkId(u64::MAX)));
    while let Some(upto) = next {
        let part;
        (part, next) = bench.nodes[&num(1)].core.inventory_part(upto, PACED_INVENTORY_PART);
        listed += part.len();
        part.iter().for_each(|replica| confirm(&mut bench, (replica.chunk.0 - chunk(0).0) / 10));
        assert_eq!(bench.nodes[&num(1)].core.replicas.in_use().len(), listed.min(RECENT_MAX));
    }
    bench.beat(num(1));
    let core = &bench.nodes[&num(1)].core;
    assert_eq!((listed, core.count_replicas(), core.replicas.in_use()), (COUNT, vec![COUNT, 0], vec![]));
    assert_eq!(core.serves(chunk(77)), Some(ChunkVersion(1)));
    let bytes = core.replicas.packed_bytes() / COUNT;
    assert!(bytes <= BYTES_PER_REPLICA_MAX, "{bytes} bytes per replica");

    bench.register(num(1));
    assert_eq!(bench.nodes[&num(1)].core.serves(chunk(77)), None, "a registration needs new confirmations");
}

#[test]
fn written_replicas_are_packed_with_their_op_tables_and_reads_leave_them_so() {
    const COUNT: usize = COMMAND_BATCH;
    let mut bench = Bench::new(2);
    let cap =
        |bench: &Bench, number| Capability { chunk: chunk(number), ino: ino(number), ..bench.cap(1, 1) };
    let op = |number: u64| OpId::PER_SLOT.0 + number;
    for number in 0..COUNT as u64 {
        let call = bench.write_new(1, cap(&bench, number), op(number), KIB, 7, bench.members(&[1, 2]));
        assert!(matches!(bench.replies[&call], Reply::Written { .. }), "{:?}", bench.replies[&call]);
    }
    bench.pass_commits();
    let retry = bench.write(1, cap(&bench, 5), op(5), KIB, 8);
    assert_eq!(bench.replies[&retry], Reply::Written { chunk: chunk(5), seq: Seq(1), truncated: None });
    for server in [1, 2] {
        let (version, open_num) = (ChunkVersion(1), OpenNum(1));
        let one = |number| CloseChunk {
            chunk: chunk(number),
            version,
            open_num,
            seq: None,
            note: None,
            anew: false,
        };
        let body = Close { term: TERM, chunks: (0..COUNT as u64).map(one).collect() };
        bench.request(server, |call| Input::Close { call, body });
        let unpackings = bench.nodes[&num(server)].core.unpackings();
        assert_eq!(bench.read(server, cap(&bench, 5), 0), Ok(7), "the retry was applied");
        let core = &bench.nodes[&num(server)].core;
        assert_eq!((core.unpackings(), core.replicas.in_use()), (unpackings, vec![]));
        assert!(core.inventory().iter().all(|replica| replica.closed.is_some()));
        assert!(core.replicas.session_chunks().is_empty());
        let bytes = core.replicas.packed_bytes() / COUNT;
        assert!(bytes <= BYTES_PER_REPLICA_MAX, "{bytes} bytes per replica");
    }
}

#[test]
fn scrub_finds_its_disks_replica_behind_many_others() {
    // The second disk's only replica lies behind two steps of the search.
    let mut bench = started_with(5_000, |number| u16::from(number == 4_999));
    confirm(&mut bench, 4_999);
    let (mut now, mut out) = (bench.now, Vec::new());
    let core = &mut bench.nodes.get_mut(&num(1)).unwrap().core;
    let call = crate::core::io::CallToken(u64::MAX);
    core.step(now, Input::StartScrub { call, body: StartScrub { term: TERM } }, &mut out);
    let mut scrubbed = Vec::new();
    for _ in 0..3 {
        assert_eq!(scrubbed, []);
        core.step(now, Input::Tick, &mut out);
        scrubbed.extend(out.drain(..).filter_map(|effect| match effect {
            Effect::Disk(task) if matches!(task.op, DiskOp::Scrub { .. }) => Some((task.disk, task.op)),
            _ => None,
        }));
        now = now.plus_ms(20);
    }
    assert_eq!(scrubbed, [(DiskIx(1), DiskOp::Scrub { chunk: chunk(4_999), from: None })]);
}
