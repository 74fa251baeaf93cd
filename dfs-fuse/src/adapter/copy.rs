//! Serves copy_file_range(2). Idle chunks are cloned. Other data is copied inside this process, which saves a round
//! trip through the kernel.

use std::convert::Infallible;
use std::sync::Arc;

use fuser::{Errno, FileHandle, ReplyCopyFileRange};
use tokio::sync::oneshot;

use super::Context;
use super::privileges::DataChange;

/// The most bytes copied per call. It bounds the delay of a signal. The application copies the rest by calling again.
const COPY_MAX: u64 = 64 << 20;

/// A position in an open file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    pub(crate) fh: FileHandle,
    pub(crate) offset: u64,
}

pub(super) fn copy(cx: Context<'_>, from: Position, to: Position, len: u64, reply: ReplyCopyFileRange) {
    let Context { shared, caller, .. } = cx;
    let files = shared.files.get(from.fh.0).zip(shared.files.get(to.fh.0));
    let Some((source, target)) = files else { return reply.error(Errno::EBADF) };
    let fs = Arc::clone(shared);
    // A caller that is released early may write to the range again, so the copy must stop and not overwrite that data.
    let (waits, mut released) = oneshot::channel::<Infallible>();
    let operation = async move {
        if source.is_access(fs.is_strictatime()) {
            Box::pin(fs.access(source.ino())).await;
            fs.callbacks.invalidate_attrs(source.ino()).await;
        }
        let ino = target.ino();
        fs.before_data_change(ino, caller, DataChange { appends: false, unprivileged: None }).await?;
        let (from, to) = ((&*source, from.offset), (&*target, to.offset));
        let copied = fs.client.copy(from, to, len.min(COPY_MAX), &mut released).await;
        fs.inodes.written(ino, copied.ok().filter(|len| *len > 0).map_or(0, |len| to.1.saturating_add(len)));
        fs.note_write(&target);
        let copied = copied?;
        fs.sync_inode(ino, Some(&target)).await?;
        Ok(copied)
    };
    let respond = move |result| {
        drop(waits);
        match result {
            Ok(copied) => reply.copied(copied),
            Err(code) => reply.error(code),
        }
    };
    shared.tasks.run(caller.pid, operation, respond);
}
