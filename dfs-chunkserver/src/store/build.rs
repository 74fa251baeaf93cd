//! The first and the last step of a replica that is built from other servers' data.
//!
//! The replica is marked as a learner until its data is durable, so a crash leaves nothing that passes for a complete one.

use dfs_disk::Disk;
use dfs_proto::ids::{ChunkId, OpenNum, Seq};

use super::error::{Result, StoreError};
use super::header::HeaderChange;
use super::{Durability, Store, ToFinalize};

impl<D: Disk> Store<D> {
    /// Raises the disk's format, so that releases which would misread a fragment's header refuse the disk.
    ///
    /// # Errors
    /// If the label cannot be written.
    pub fn allow_fragments(&self) -> Result<()> {
        self.packs.format.raise().map_err(StoreError::full_or_io("cannot write disk.json"))
    }

    /// Makes a built replica durable and finalized, and returns its digest. One without data gets a file too, because an
    /// inventory must list it.
    ///
    /// # Errors
    /// `Invalid` if its digest is not `expected`. It then stays a learner, as after any other error.
    pub fn finish_build(&self, id: ChunkId, seq: Seq, expected: Option<u128>) -> Result<u128> {
        let chunk = self.find(id)?;
        self.create_if_uncreated(&chunk, &mut chunk.write())?;
        let digest = self.table(id)?.digest.0;
        if expected.is_some_and(|expected| expected != digest) {
            return Err(StoreError::Invalid);
        }
        self.sync(id, seq)?;
        let change = HeaderChange { learner: Some(false), ..HeaderChange::default() };
        self.set_header(id, &change, Durability::Later)?;
        self.finalize_new(id, self.header(id)?.open_num, seq)
    }

    /// Finalizes a built or cloned replica, which no other operation knows yet. Returns its digest.
    pub(crate) fn finalize_new(&self, chunk: ChunkId, open_num: OpenNum, seq: Seq) -> Result<u128> {
        let item = ToFinalize { chunk, open_num, seq, note: None };
        let finalized = self.finalize_many(&[item]).pop().transpose()?.flatten();
        finalized.map(|contents| contents.digest.0).ok_or(StoreError::Invalid)
    }
}
