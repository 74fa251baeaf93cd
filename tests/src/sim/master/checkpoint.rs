//! The oracle for checkpoints: loading one gives the state that was written.

use dfs_master::core::state::checkpoint::{CheckpointDecodeError, CheckpointDecoder, StateCheckpoint};

pub(in crate::sim) fn blocks(image: &StateCheckpoint) -> Vec<(u16, Vec<u8>)> {
    let mut blocks = Vec::new();
    let Ok(()) = image.write::<std::convert::Infallible>(&mut |section, block| {
        blocks.push((section, block.to_vec()));
        Ok(())
    });
    blocks
}

fn load(
    image: &StateCheckpoint,
    blocks: &[(u16, Vec<u8>)],
) -> Result<StateCheckpoint, CheckpointDecodeError> {
    let mut reader = CheckpointDecoder::new(&image.sections())?;
    blocks.iter().try_for_each(|(section, block)| reader.block(*section, block))?;
    reader.finish()
}

/// Writes, loads and rewrites the image. Describes the difference, if any.
pub(super) fn round_trip(image: &StateCheckpoint) -> Option<String> {
    let written = blocks(image);
    let again = match load(image, &written) {
        Ok(loaded) => blocks(&loaded),
        Err(error) => return Some(format!("a checkpoint does not load: {error}")),
    };
    let differing = written.iter().zip(&again).find(|(old, new)| old != new).map(|(old, _)| old.0);
    (written != again).then(|| format!("a loaded checkpoint differs, first in section {differing:?}"))
}
