//! Tests of how the state's size affects its checkpoint.

use dfs_proto::ids::Generation;
use dfs_proto::units::ChunkIndex;

use super::*;
use crate::core::state::chunks::Members;
use crate::wal::checkpoint::BLOCK_MAX;

#[test]
fn accepted_losses_are_split_across_heads_and_round_trip() {
    for count in [0, 3, LOSSES_PER_HEAD as u64, LOSSES_PER_HEAD as u64 + 1] {
        let id = |counter| (ChunkId::new(Generation(9), (1 << 47) + counter), vec![ServerNum(u16::MAX)]);
        let state = State { accepted_losses: Arc::new((0..count).map(id).collect()), ..State::empty() };
        let checkpoint = StateCheckpoint::new(state, ConfState::default());
        let mut reader = CheckpointDecoder::new(&checkpoint.sections()).unwrap();
        let mut heads = 0;
        checkpoint
            .write(&mut |section, block| {
                assert!(block.len() <= BLOCK_MAX);
                heads += u32::from(section == HEAD);
                reader.block(section, block)
            })
            .unwrap();
        // Up to the limit there is a single head, as older builds expect.
        assert_eq!(heads, if count > LOSSES_PER_HEAD as u64 { 2 } else { 1 });
        assert!(
            reader.finish().unwrap().state.accepted_losses == checkpoint.state.accepted_losses,
            "{count}"
        );
    }
}

#[test]
fn checkpoint_interval_grows_with_state_size() {
    let mut state = State::empty();
    let entries = 3200 - state.ns.counts().inodes;
    for counter in 0..entries {
        let meta = ChunkMeta::new(Ino(2), ChunkIndex(counter), Members::of(&[ServerNum(1)]));
        state.chunks.insert(ChunkId::new(Generation(1), counter), &meta);
    }
    assert_eq!(state.log_between_checkpoints(64 << 20, 400_000), (64 << 20, 400_000));
    assert_eq!(state.log_between_checkpoints(4096, 40), (32_000, 200));
}
