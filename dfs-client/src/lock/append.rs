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

/// Nobody else appends to the file until this is dropped.
pub(crate) struct Appending<N: Net> {
    locks: Arc<Locks<N>>,
    file: Arc<OpenFile>,
    owner: u64,
    /// The next append of this mount begins when the master knows that this one is over.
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
    /// Waits until no other program of any mount appends to the file.
    pub(crate) async fn begin_append(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        until: Until,
    ) -> Result<Appending<N>> {
        let turn = until.bound(Arc::clone(&file.inode.append_turn).lock_owned()).await?;
        // Each has an owner of its own: it waits for nobody else, and an unlock that comes late ends no other's.
        let owner = self.env.number();
        let ask = LockAsk { owner, pid: 0, range: Range::APPEND, kind: LockKind::Write };
        let over = async {
            // Its error is the answer.
            let _ = until.bound(std::future::pending::<()>()).await;
        };
        let append = Appending { locks: Arc::clone(self), file: Arc::clone(file), owner, turn: Some(turn) };
        match self.lock(file, ask, Some(over)).await {
            Ok(()) => Ok(append),
            Err(Error::Interrupted) => Err(Error::TimedOut),
            Err(error) => Err(error),
        }
    }
}
