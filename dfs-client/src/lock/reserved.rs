//! Serializes appends and merges across clients, with locks on ranges that applications cannot lock.

use std::sync::Arc;

use dfs_proto::locks::{LockKind, Range};
use tokio::sync::OwnedMutexGuard;

use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::inode::OpenFile;
use crate::lock::{LockAsk, Locks};
use crate::net::Net;

/// The lock on a reserved range, until it is dropped.
pub(crate) struct Reserved<N: Net> {
    locks: Arc<Locks<N>>,
    file: Arc<OpenFile>,
    owner: u64,
    range: Range,
    /// Delays this client's next append until the master knows that this one has ended.
    turn: Option<OwnedMutexGuard<()>>,
}

impl<N: Net> Drop for Reserved<N> {
    fn drop(&mut self) {
        let (locks, file) = (Arc::clone(&self.locks), Arc::clone(&self.file));
        let (owner, range, turn) = (self.owner, self.range, self.turn.take());
        self.locks.env.spawn(async move {
            file.inode.lock().locks.detach(file.id, owner);
            if let Err(error) = locks.unlock(&file, owner, range, Until::NEVER).await {
                log::debug!("inode {}: cannot release a reserved lock: {error}", file.inode.ino);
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
    ) -> Result<Reserved<N>> {
        let turn = until.bound(Arc::clone(&file.inode.append_turn).lock_owned()).await?;
        self.reserve(file, Range::APPEND, Some(turn), until).await
    }

    /// Takes the append lock if the handle is an appender, beside which another client may buffer writes.
    pub(crate) async fn exclude_appenders(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        until: Until,
    ) -> Result<Option<Reserved<N>>> {
        if file.id.appends() { Box::pin(self.begin_append(file, until)).await.map(Some) } else { Ok(None) }
    }

    /// Waits until this client alone has a reserved range. `turn` is released after the range.
    pub(crate) async fn reserve(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        range: Range,
        turn: Option<OwnedMutexGuard<()>>,
        until: Until,
    ) -> Result<Reserved<N>> {
        // Each lock has its own owner, so it waits for no other lock, and a late unlock cannot release another one.
        let owner = self.env.number();
        let wanted = LockAsk { owner, pid: 0, range, kind: LockKind::Write };
        let over = async {
            // The timeout acts as the interrupt.
            let _ = until.bound(std::future::pending::<()>()).await;
        };
        let reserved = Reserved { locks: Arc::clone(self), file: Arc::clone(file), owner, range, turn };
        match self.lock(file, wanted, Some(over)).await {
            Err(Error::Interrupted) => Err(Error::TimedOut),
            locked => locked.map(|()| reserved),
        }
    }
}
