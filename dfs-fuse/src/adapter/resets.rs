//! Serves the requests about a file's size that no application has made. None changes the file.
//!
//! - The client's [own call](crate::page_cache::own_call) gets the current size.
//! - After an asynchronous write past the end has failed, the kernel truncates the file to its cached size (`fuse_do_truncate`). That would
//!   remove what other clients have appended, so it is refused.

use std::sync::Arc;
use std::time::Duration;

use dfs_client::{Caller, Error};
use dfs_proto::ids::Ino;
use fuser::{Errno, Generation, ReplyAttr, ReplyEntry};

use super::Shared;
use super::entries::AttrReply;
use crate::page_cache::Risk;
use crate::procfs::call::{self, Kind};

/// Serves the lookup that precedes the client's own call.
pub(super) fn lookup(shared: &Arc<Shared>, caller: Caller, ino: Ino, reply: ReplyEntry) {
    let (finder, fs) = (Arc::clone(shared), Arc::clone(shared));
    let operation = async move {
        let attr = finder.client.getattr(ino).await?;
        // Makes the kernel discard these attributes. For another size it would wait for pages whose reads wait for the reset.
        finder.callbacks.invalidate_attrs(ino).await;
        Ok(attr)
    };
    shared.tasks.run(caller.pid, operation, move |result| {
        match result.and_then(|attr| Ok((attr, fs.inodes.reference(ino).ok_or(Errno::ENOENT)?))) {
            Ok((attr, generation)) => {
                let attr = fs.kernel_attr_for(&attr, caller.uid);
                reply.entry_with_ttls(&Duration::ZERO, &Duration::ZERO, &attr, Generation(generation));
            }
            Err(code) => reply.error(code),
        }
    });
}

/// Serves the client's own `stat`. It waits for no page, because the reads that hold them wait for it.
pub(super) fn getattr(shared: &Arc<Shared>, caller: Caller, ino: Ino, reply: AttrReply) {
    let (client, fs) = (shared.client.clone(), Arc::clone(shared));
    shared.tasks.run(caller.pid, async move { client.getattr(ino).await }, move |result| match result {
        Ok(attr) => {
            fs.inodes.cached_file(ino, |file| file.stat_thread = Some(caller.pid));
            fs.reply_attr(&attr, caller.uid, reply);
        }
        Err(code) => reply.error(code),
    });
}

/// Serves the setattr of the client's own call.
pub(super) fn setattr(shared: &Arc<Shared>, caller: Caller, ino: Ino, reply: ReplyAttr) {
    let (fetcher, fs) = (Arc::clone(shared), Arc::clone(shared));
    let operation = async move {
        let attr = fetcher.client.getattr(ino).await?.attr;
        fetcher.pages.invalidator.until_raised(ino).await;
        Ok(attr)
    };
    shared.tasks.run(caller.pid, operation, move |result| fs.reply_setattr(ino, result, caller, reply));
}

/// Fails with EAGAIN if a truncation is the kernel's attempt to undo a write.
///
/// If the call is unknown, an application's truncation after a failed write is refused too. It succeeds when it is repeated.
pub(super) async fn refuse_undo(pid: u32, risk: Risk) -> Result<(), Error> {
    let is_undo = match call::kind(pid).await {
        Some(Kind::Write | Kind::WriteVector | Kind::WriteWithFlags | Kind::SubmitAio) => true,
        Some(Kind::Ftruncate) => false,
        Some(
            Kind::Rename
            | Kind::RenameAt
            | Kind::Syncfs
            | Kind::Read
            | Kind::Transfer
            | Kind::Name
            | Kind::Other,
        )
        | None => risk == Risk::LaggingAfterFailure,
    };
    if is_undo { Err(Error::Locked) } else { Ok(()) }
}
