//! Registers this mount's processes with the master as writers of a SQLite database in WAL mode, so that the master refuses the
//! other mounts. `docs/design/coherence.md` has the rules, and [`wal_index`] the ranges.

use std::future::Pending;
use std::sync::atomic::{AtomicU64, Ordering};

use dfs_client::{CacheState, Error, LockAsk};
use dfs_proto::locks::{LockClass, LockKind};
use dfs_proto::wal_index::{self, ATTACHED, CHECKPOINT, OUTDATED, READ_MARKS, WRITE, WRITEBACK, WRITER};

use super::Shared;
use super::files::Opened;

/// The lock owner of the next writeback. The kernel's owners are hashes, so these small numbers are free.
static NEXT_OWNER: AtomicU64 = AtomicU64::new(1);

impl Shared {
    /// Takes a lock for an application. If it begins a write to a database, this mount becomes that database's writer first.
    pub(super) async fn lock_range(
        &self,
        file: &Opened,
        ask: LockAsk,
        interrupted: Option<impl Future<Output = ()>>,
    ) -> Result<(), Error> {
        let holds = |range| self.client.lock_owners(file, range).contains(&ask.owner);
        let begins_write = !self.options.shared_wal
            && ask.kind == LockKind::Write
            && (ask.range == CHECKPOINT || (ask.range == WRITE && holds(READ_MARKS)))
            && holds(ATTACHED)
            && !holds(WRITER);
        if begins_write && Box::pin(self.has_size_of_index(file)).await? {
            let writer = LockAsk { range: WRITER, kind: LockKind::Read, ..ask };
            Box::pin(self.client.lock(file, writer, None::<Pending<()>>)).await?;
            if self.client.cache_state(file.ino()) == CacheState::Shared {
                // Other mounts' last writebacks must not appear in the middle of the write.
                self.pages.drop_pages(file.ino()).await;
            }
        }
        let locked = self.client.lock(file, ask, interrupted).await;
        if locked == Err(Error::NoLocks) && ask.range == ATTACHED {
            log::warn!(ino:% = file.ino(); "refused a lock on a WAL index; `dfs events` says whether another mount writes its database");
        }
        locked
    }

    async fn has_size_of_index(&self, file: &Opened) -> Result<bool, Error> {
        let size = self.client.getattr(file.ino()).await?.size;
        Ok(size > 0 && size.is_multiple_of(wal_index::REGION_BYTES))
    }

    /// Returns whether the master has marked the file as the index of a database that another mount writes or has written.
    async fn is_written_elsewhere(&self, file: &Opened, ask: LockAsk) -> Result<bool, Error> {
        for range in [WRITER, OUTDATED] {
            let held = self.client.test_lock(file, LockAsk { range, kind: LockKind::Write, ..ask }).await?;
            if held.is_some_and(|held| held.range == range) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether the file may be the WAL index of a database that another mount writes.
    pub(super) fn may_be_foreign_index(&self, file: &Opened) -> bool {
        !self.options.shared_wal
            && self.client.cache_state(file.ino()) == CacheState::Shared
            && !self.client.lock_owners(file, ATTACHED).is_empty()
            && self.client.lock_owners(file, WRITER).is_empty()
    }

    /// Runs `write` for mapped pages of such a file, unless they would replace the writer's. SQLite keeps no data in them, and this
    /// mount's connections fail from then on, so they are dropped instead.
    pub(super) async fn write_index_pages(
        &self,
        file: &Opened,
        len: usize,
        write: impl Future<Output = Result<usize, Error>>,
    ) -> Result<usize, Error> {
        let (owner, pid) = (NEXT_OWNER.fetch_add(1, Ordering::Relaxed), LockClass::Fcntl.tag(0));
        let guard = LockAsk { owner, pid, range: WRITEBACK, kind: LockKind::Read };
        match self.client.lock(file, guard, None::<Pending<()>>).await {
            Ok(()) => {}
            Err(Error::NoLocks) if self.is_written_elsewhere(file, guard).await? => return Ok(len),
            // A limit on locks is reached, or another program has locked the whole file, which SQLite never does.
            Err(Error::NoLocks | Error::Locked) => return write.await,
            Err(error) => return Err(error),
        }
        let written = write.await;
        self.client.unlock(file, owner, WRITEBACK).await.and(written)
    }
}
