//! copy_file_range(2): chunks that nobody writes come to be of both files, and other bytes go from file to file inside this
//! process, which the kernel would otherwise take out and bring back.

use std::convert::Infallible;
use std::sync::Arc;

use dfs_client::Caller;
use fuser::{Errno, FileHandle, ReplyWrite};
use tokio::sync::oneshot;

use super::Shared;
use super::files::answer_write;
use super::privileges::DataChange;

/// Most bytes of one call: a program that gets a signal is not kept for longer than this takes, and copies the rest by calling again.
const COPY_MAX: u64 = 64 << 20;

/// A place in a file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place {
    pub(crate) fh: FileHandle,
    pub(crate) offset: u64,
}

pub(crate) fn copy(
    shared: &Arc<Shared>,
    caller: Caller,
    (from, to): (Place, Place),
    len: u64,
    reply: ReplyWrite,
) {
    let files = shared.files.get(from.fh.0).zip(shared.files.get(to.fh.0));
    let Some((source, target)) = files else { return reply.error(Errno::EBADF) };
    let then = Arc::clone(shared);
    // Who is let go before the end may write there anew: nothing is copied over that.
    let (waits, mut let_go) = oneshot::channel::<Infallible>();
    let operation = async move {
        if source.is_access(then.is_strictatime()) {
            Box::pin(then.access(source.ino())).await;
            then.callbacks.attributes(source.ino()).await;
        }
        let ino = target.ino();
        then.before_data_change(ino, caller, DataChange { appends: false, unprivileged: None }).await?;
        let (from, to) = ((&*source, from.offset), (&*target, to.offset));
        let copied = then.client.copy(from, to, len.min(COPY_MAX), &mut let_go).await;
        then.inodes.written(ino, copied.map_or(0, |copied| to.1.saturating_add(copied)));
        let copied = copied?;
        then.sync_inode(ino, Some(&target)).await?;
        Ok(usize::try_from(copied).unwrap_or(usize::MAX))
    };
    let answer = move |result| {
        drop(waits);
        answer_write(result, reply);
    };
    shared.tasks.run(caller.pid, operation, answer);
}
