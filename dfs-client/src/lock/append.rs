//! Serializes write-through appends across clients with a lock on a reserved range.

use std::sync::Arc;

use dfs_proto::locks::{LockKind, Range};
use tokio::sync::OwnedMutexGuard;

use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::inode::OpenFile;
use crate::lock::LockAsk;
use crate::lock::Locks;
use crate::net::Net;

/// The exclusive right to append to a file, until it is dropped.
pub(crate) struct Appending<N: Net> {
    locks: Arc<Locks<N>>,
    file: Arc<OpenFile>,
    owner: u64,
    /// Delays this client's next append until the master knows that this one has ended.
    turn: Option<OwnedMutexGuard<()>>,
}

impl<N: Net> Drop for Appending<N> {
    fn drop(&mut self) {
        let (locks, file, owner, turn) =
            (Arc::clone(&self.locks), Arc::clone(&self.file), self.owner, self.turn.take());
        self.locks.env.spawn(async move {
            file.inode.lock().locks.detach(file.id, owner);
            if let Err(error) = locks.unlock(&file, owner, Range::APPEND, Until::NEVER).await {
                log::debug!("inode {}: cannot report a completed append: {error}", file.inode.ino);
            }
            drop(turn);
        });
    }
}

impl<N: Net> Locks<N> {
    /// Waits until no other append to the file is in progress on any client.
    pub(crate) async fn begin_append(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        until: Until,
    ) -> Result<Appending<N>> {
        let turn = until.bound(Arc::clone(&file.inode.append_turn).lock_owned()).await?;
        // Each append has its own lock owner, so it waits for no other lock, and a late unlock cannot release another
        // append's.
        let owner = self.env.number();
        let wanted = LockAsk { owner, pid: 0, range: Range::APPEND, kind: LockKind::Write };
        let over = async {
            // The timeout acts as the interrupt.
            let _ = until.bound(std::future::pending::<()>()).await;
        };
        let append = Appending { locks: Arc::clone(self), file: Arc::clone(file), owner, turn: Some(turn) };
        match self.lock(file, wanted, Some(over)).await {
            Ok(()) => Ok(append),
            Err(Error::Interrupted) => Err(Error::TimedOut),
            Err(error) => Err(error),
        }
    }
}
