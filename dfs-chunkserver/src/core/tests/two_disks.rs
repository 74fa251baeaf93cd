//! A server with two disks, and files of one chunk on both.

use bytes::Bytes;
use dfs_proto::chunk::{ForwardMeta, Member};
use dfs_proto::control::{Apply, Delete, DeleteChunk, Registered, ServerEvent};
use dfs_proto::ids::{
    BootId, ChunkVersion, ClusterId, ConfigNum, DiskId, Generation, Ino, LogIndex, OpenNum, Seq, SizeEpoch,
    Term,
};
use dfs_proto::units::{ChunkIndex, ChunkSize, MasterMs, Micros};

use super::bench::{CHUNK, CHUNK_SIZE, TERM, active, key, num};
use crate::core::Core;
use crate::core::io::{
    CallToken, DiskDone, DiskIx, DiskOp, DiskSetup, DiskTask, Effect, FoundReplica, Identity, Input,
    ScrubMark,
};
use crate::core::replica::Replica;
use crate::core::replica::base_forward;

const TOTAL: u64 = 1 << 30;
const BOOT: BootId = BootId(1);

fn core(found: &[FoundReplica]) -> Core {
    let identity =
        Identity { boot: BOOT, generation: Generation(1), max_term: Term(0), max_index: LogIndex(0) };
    let disk =
        |id| DiskSetup { id: DiskId(id), free_bytes: TOTAL, reflinks: false, scrub: ScrubMark::default() };
    Core::new(identity, vec![disk(10), disk(11)], found.to_vec())
}

fn found(disk: u16, version: u32, config: u32) -> FoundReplica {
    FoundReplica {
        disk: DiskIx(disk),
        chunk: CHUNK,
        version: ChunkVersion(version),
        config: ConfigNum(config),
        open_num: OpenNum(1),
        size_epoch: SizeEpoch(0),
        ino: Ino(2),
        index: ChunkIndex(0),
        synced: Seq(1),
        finalized: None,
        learner: false,
        failed: false,
        same_kernel: true,
    }
}

/// Returns the disks on which the chunk's file is deleted.
fn trashed(effects: &[Effect]) -> Vec<u16> {
    let disks = effects.iter().filter_map(|effect| match effect {
        Effect::Disk(DiskTask { disk, op: DiskOp::Trash { .. }, .. }) => Some(disk.0),
        _ => None,
    });
    disks.collect()
}

#[test]
fn newer_of_two_replicas_on_different_disks_wins() {
    let inventory = |found: &[FoundReplica]| core(found).inventory();
    let (new, old) = (found(0, 2, 3), found(1, 1, 1));
    for found in [[new.clone(), old.clone()], [old.clone(), new.clone()]] {
        let there = inventory(&found);
        assert_eq!((there.len(), there[0].version, there[0].disk), (1, ChunkVersion(2), DiskId(10)));
        // The older replica lacks the writes synced since, so it is no substitute.
        let failed = found.clone().map(|one| FoundReplica { failed: one == new, ..one });
        assert_eq!(inventory(&failed), []);
        // A deletion removes both.
        let chunks = vec![DeleteChunk { chunk: CHUNK, up_to: None, tombstone: LogIndex(1), surplus: false }];
        let body = Delete { term: TERM, checkpoint: LogIndex(5), chunks };
        let mut effects = Vec::new();
        core(&found).step(Micros(1), Input::Delete { call: CallToken(1), body }, &mut effects);
        assert_eq!(trashed(&effects), [0, 1]);
    }
}

/// The server has two disks, and a stale replica on the first.
#[test]
fn stale_replica_on_a_full_disk_is_rebuilt_on_another() {
    let me = Member { server: num(1), boot: BOOT };
    let begin = |config, free| {
        let mut old = Replica::empty(CHUNK, DiskIx(0));
        (old.version, old.config) = (ChunkVersion(2), ConfigNum(2));
        let base_forward = ForwardMeta { to: me.boot, create: vec![me], ..base_forward(&old, None) };
        let mut core = core(&[found(0, 2, config)]);
        let mut step = |input| {
            let mut effects = Vec::new();
            core.step(Micros(1), input, &mut effects);
            effects
        };
        step(Input::Registered(Registered {
            num: num(1),
            cluster: ClusterId(1),
            generation: Generation(1),
            term: TERM,
            chunk_size: ChunkSize::try_from(CHUNK_SIZE).unwrap(),
            lease_ms: 6_000,
            heartbeat_ms: 1_000,
            key: key(),
            given_since: MasterMs(0),
            continued: false,
        }));
        step(Input::DiskSpace {
            disk: DiskIx(0),
            total_bytes: TOTAL,
            free_bytes: TOTAL / 1000 * free,
            reclaimable_bytes: 0,
        });
        step(Input::DiskSpace {
            disk: DiskIx(1),
            total_bytes: TOTAL,
            free_bytes: TOTAL / 2,
            reclaimable_bytes: 0,
        });
        let effects = step(Input::Forward {
            call: CallToken(1),
            meta: base_forward,
            payload: Bytes::new(),
            durable: false,
        });
        let begun = effects.into_iter().find_map(|effect| match effect {
            Effect::Disk(task) => matches!(task.op, DiskOp::BeginLearner { .. }).then_some(task),
            _ => None,
        })?;
        step(Input::Disk { token: begun.token, done: DiskDone::Done });
        // The old file stays until the new replica is a member.
        let promoted = ServerEvent::Active(active(2, 3, vec![me]));
        let body = Apply { term: TERM, events: vec![(1, promoted)] };
        let effects = step(Input::Apply { call: CallToken(2), body });
        Some((begun.disk.0, trashed(&effects)))
    };
    assert_eq!(begin(1, 500), Some((0, vec![])), "it has most of it");
    assert_eq!(begin(1, 20), Some((1, vec![0])));
    assert_eq!(begin(1, 55), Some((1, vec![0])), "it would not hold the rest");
    assert_eq!(begin(2, 55), Some((0, vec![])));
    assert_eq!(begin(2, 20), None, "after a restart the two files would be indistinguishable");
}
