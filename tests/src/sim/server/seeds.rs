//! Gives backfills seeds that are unrelated to their chunks, or corrupt. Neither may show in a replica.

use dfs_chunkserver::core::io::{DiskDone, DiskOp, DiskTask, Input};
use dfs_chunkserver::store::Store;

use super::super::fabric::Fabric;
use super::Running;

impl Running {
    /// Replaces the seed of every other backfill with any replica of the primary. Its learner has many of them too.
    pub(super) fn replace_seed(&self, fabric: &mut Fabric, input: &mut Input) {
        let Input::AddLearner { body, .. } = input else { return };
        let mut ids: Vec<_> = self.stores().flat_map(Store::ids).collect();
        if !ids.is_empty() && fabric.rng.coin() {
            ids.sort_unstable();
            body.seed = Some(ids[usize::try_from(fabric.rng.below(ids.len() as u64)).unwrap_or(0)]);
        }
    }

    /// Flips a bit in every other clone of a seed, as if the seed had been corrupt. In the seed itself, that would be a further
    /// fault for its own chunk to survive.
    pub(super) fn corrupt_seed(&self, fabric: &mut Fabric, task: &DiskTask, done: &DiskDone) {
        let (DiskOp::BeginLearner { header, .. }, DiskDone::Seeded) = (&task.op, done) else { return };
        let disk = self.disks.iter().find(|disk| disk.ix == task.disk).expect("it ran the operation");
        let Ok(stored) = disk.store.stored(header.chunk) else { return };
        if !stored.packed && !stored.data.is_empty() && fabric.rng.coin() {
            let at = stored.data.start + fabric.rng.below(stored.data.end - stored.data.start);
            fabric.corrupt_seeds += u64::from(disk.partition.flip_bit(&stored.data_file, at));
        }
    }
}
