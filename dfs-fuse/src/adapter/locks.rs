//! Cluster-wide fcntl(2) and flock(2) locks. The two kinds are independent, as on a local filesystem.
//!
//! Any signal interrupts a lock wait. The kernel turns the EINTR into a restart if the handler has SA_RESTART.

use std::sync::Arc;

use dfs_client::LockAsk;
use dfs_proto::locks::{LockClass, LockKind, Range};
use dfs_proto::meta::LockHeld;
use fuser::{Errno, FileHandle, LockType, ReplyEmpty, ReplyLock};

use super::tasks::Waiter;
use super::{Context, empty};
use crate::saved::flag::LOCKED;

/// A lock as the kernel describes it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lock {
    pub(crate) owner: u64,
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) typ: LockType,
    /// The ID of the requesting process.
    pub(crate) process: u32,
}

impl Lock {
    fn range(&self) -> Option<Range> {
        Range::new(self.start, self.end)
    }

    fn request(&self) -> Option<LockAsk> {
        let pid = LockClass::Fcntl.tag(self.process);
        Some(LockAsk { owner: self.owner, pid, range: self.range()?, kind: kind_of(self.typ)? })
    }
}

fn kind_of(typ: LockType) -> Option<LockKind> {
    match typ {
        LockType::Read => Some(LockKind::Read),
        LockType::Write => Some(LockKind::Write),
        LockType::Unlock => None,
    }
}

/// Serves F_SETLK and F_SETLKW.
pub(super) fn set(cx: Context<'_>, fh: FileHandle, lock: Lock, waits: bool, reply: ReplyEmpty) {
    let Context { shared, caller, .. } = cx;
    let Some(file) = shared.files.get(fh.0) else { return reply.error(Errno::EBADF) };
    let (client, thread) = (shared.client.clone(), caller.pid);
    client.charge_locks_to(&file, caller.uid);
    if lock.typ == LockType::Unlock {
        let Some(range) = lock.range() else { return reply.error(Errno::EINVAL) };
        let fs = Arc::clone(shared);
        let unlock =
            async move { client.unlock(&file, lock.owner, range).await.inspect(|()| _ = fs.review(&file)) };
        // The owner may have locked through another handle.
        shared.review_soon();
        return shared.tasks.run(thread, unlock, empty(reply));
    }
    let Some(request) = lock.request() else { return reply.error(Errno::EINVAL) };
    let signal = waits.then(|| shared.tasks.interrupts.any_signal());
    let fs = Arc::clone(shared);
    let operation =
        async move { fs.lock_range(&file, request, signal).await.inspect(|()| _ = file.record.mark(LOCKED)) };
    shared.tasks.run_or_cancel(Waiter { awaits_lock: waits, ..thread.into() }, operation, empty(reply));
}

/// Serves flock(2). The lock belongs to the open file and ends with its release.
pub(super) fn flock(cx: Context<'_>, fh: FileHandle, typ: LockType, waits: bool, reply: ReplyEmpty) {
    let Context { shared, caller, .. } = cx;
    let Some(file) = shared.files.get(fh.0) else { return reply.error(Errno::EBADF) };
    let (client, thread) = (shared.client.clone(), caller.pid);
    client.charge_locks_to(&file, caller.uid);
    if typ == LockType::Unlock {
        let fs = Arc::clone(shared);
        let unlock = async move { client.funlock(&file).await.inspect(|()| _ = fs.review(&file)) };
        return shared.tasks.run(thread, unlock, empty(reply));
    }
    let Some(kind) = kind_of(typ) else { return reply.error(Errno::EINVAL) };
    let signal = waits.then(|| shared.tasks.interrupts.any_signal());
    let operation = async move {
        client.flock(&file, thread, kind, signal).await.inspect(|()| _ = file.record.mark(LOCKED))
    };
    shared.tasks.run_or_cancel(Waiter { awaits_lock: waits, ..thread.into() }, operation, empty(reply));
}

pub(super) fn test(cx: Context<'_>, fh: FileHandle, lock: Lock, reply: ReplyLock) {
    let Context { shared, caller, .. } = cx;
    let Some(file) = shared.files.get(fh.0) else { return reply.error(Errno::EBADF) };
    let Some(request) = lock.request() else { return reply.error(Errno::EINVAL) };
    let client = shared.client.clone();
    let operation = async move { client.test_lock(&file, request).await };
    let respond = move |result: Result<Option<LockHeld>, Errno>| match result {
        Ok(None) => reply.locked(lock.start, lock.end, LockType::Unlock, 0),
        Ok(Some(LockHeld { range, kind, pid })) => {
            let typ = match kind {
                LockKind::Read => LockType::Read,
                LockKind::Write => LockType::Write,
            };
            reply.locked(range.start, range.end, typ, pid);
        }
        Err(code) => reply.error(code),
    };
    shared.tasks.run(caller.pid, operation, respond);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_lock_converts_to_a_request() {
        let lock = |typ, end| Lock { owner: 3, start: 5, end, typ, process: 9 };
        let ever = u64::try_from(i64::MAX).unwrap();
        let request = lock(LockType::Write, ever).request().unwrap();
        assert_eq!(
            (request.kind, request.range.end, request.owner, request.pid),
            (LockKind::Write, Range::EVER, 3, 0xf100_0009)
        );
        assert_eq!(lock(LockType::Read, 5).request().unwrap().kind, LockKind::Read);
        assert_eq!(lock(LockType::Unlock, 5).request(), None);
        assert_eq!(lock(LockType::Read, 4).request(), None);
    }
}
