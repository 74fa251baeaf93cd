//! Stops a file's writes and read-ahead during a truncation, a hole punch or a copy.

use std::sync::Arc;

use crate::deadline::Until;
use crate::error::Result;
use crate::inode::{Inode, State};
use crate::io::Io;
use crate::io::writeback::Extra;
use crate::net::Net;

/// A closed gate. Dropping it resumes the file's writes.
pub(crate) struct Barrier<N: Net> {
    io: Arc<Io<N>>,
    inode: Arc<Inode>,
}

impl<N: Net> Barrier<N> {
    pub(crate) fn is_of(&self, inode: &Arc<Inode>) -> bool {
        Arc::ptr_eq(&self.inode, inode)
    }

    /// Returns whether dirty data waits behind the gate.
    pub(crate) fn holds_data(&self) -> bool {
        !self.inode.lock().buffer.is_clean()
    }
}

impl<N: Net> Drop for Barrier<N> {
    fn drop(&mut self) {
        let mut state = self.inode.lock();
        state.gate.end_truncate();
        state.locations_mut().clear_contents();
        self.io.pump(&self.inode, &mut state);
        drop(state);
        self.inode.changed.notify_waiters();
    }
}

impl<N: Net> Io<N> {
    /// Prepares a truncation: closes the gate, and commits the size so that the master knows how much to truncate.
    pub(crate) async fn begin_truncate(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        until: Until,
    ) -> Result<Barrier<N>> {
        let barrier = self.close_gate(inode, until).await?;
        let behind = {
            let mut state = inode.lock();
            state.gate.sets_size = true;
            state.size.confirm_up_to(u64::MAX);
            state.may_buffer() && state.size.needs_commit()
        };
        if behind {
            Box::pin(self.commit(inode, Extra::default(), until)).await?;
        }
        Ok(barrier)
    }

    /// Waits for the writes in flight and drops read-ahead. Until the result is dropped, dirty data stays buffered, new
    /// writes wait, and nothing is prefetched.
    pub(super) async fn close_gate(self: &Arc<Self>, inode: &Arc<Inode>, until: Until) -> Result<Barrier<N>> {
        // A queued commit waits for data that the closed gate would hold back.
        let try_close = |state: &mut State| !state.writeback.has_queued() && state.gate.try_begin_truncate();
        until.bound(inode.until(|state| try_close(state).then_some(()))).await?;
        let barrier = Barrier { io: Arc::clone(self), inode: Arc::clone(inode) };
        until.bound(inode.until_batches_end()).await?;
        self.env.memory.free(inode.lock().drop_ahead());
        Ok(barrier)
    }
}
