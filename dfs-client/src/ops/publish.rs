//! Atomic replacement of files: stage, sync, and then publish or discard. A small file costs two requests to the master,
//! one durable write and one sync of the master's log. The conditional unlink is here too.

use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{
    Access, Attr, CreateStaged, Name, NewMode, Precondition, Publish, Published, Removed, SetTime,
    StagedData, UnlinkIf,
};
use dfs_proto::units::Timespec;

use crate::client::Client;
use crate::config::Caller;
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::inode::FileHandle;
use crate::net::Net;
use crate::ops::namei::note_removed;
use crate::rpc::Reply;

/// The condition and the attributes with which [`Client::publish`] names a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Publication {
    pub condition: Precondition,
    /// `None` keeps the time of the last write.
    pub mtime: Option<Timespec>,
    /// The name and the value of an extended attribute.
    pub xattr: Option<(Name, Name)>,
}

impl<N: Net> Client<N> {
    /// Creates a file without a name and opens it for reading and writing. The caller needs the rights to publish it as
    /// `name` in `parent`, or without a `name` to create a file there.
    ///
    /// # Errors
    /// [`Error::Loop`] if `name` is a symlink.
    pub async fn create_staged(
        &self,
        parent: Ino,
        name: Option<&[u8]>,
        mode: NewMode,
        caller: Caller,
    ) -> Result<FileHandle> {
        let make = |handle, creds| CreateStaged {
            parent,
            name: name.map(Name::from),
            mode,
            handle,
            creds,
            queued: None,
            count: None,
        };
        Ok(self.open_unnamed(parent, Access { read: true, write: true }, caller, make).await?.1)
    }

    /// Makes a staged file's data durable on all replicas. [`Client::publish`] tells the master, unless there are too many chunks for one request.
    pub async fn sync_staged(&self, handle: &FileHandle) -> Result<()> {
        let (shared, until, open) = (&self.shared, self.shared.env.default_deadline(), handle.open());
        shared.io.sync_unnamed(&open.inode, until).await?;
        // Does not consume the error: a file that has lost a write must never be published.
        open.at_close()?;
        if open.inode.lock().is_dead() { Err(Error::Io) } else { Ok(()) }
    }

    /// Syncs a staged file and names it atomically. Returns once the name is durable. The file must not be changed during the
    /// call, and stays open. After a refusal the call can be repeated.
    ///
    /// # Errors
    /// - [`Error::Exists`] or [`Error::Busy`] if the condition is not met.
    /// - [`Error::Loop`] if the name is a symlink.
    /// - [`Error::Io`] if the file's data was lost, or the session ended.
    pub async fn publish(
        &self,
        handle: &FileHandle,
        target: (Ino, &[u8]),
        publication: &Publication,
        caller: Caller,
    ) -> Result<Attr> {
        self.publish_over(handle, target, publication, None, caller).await
    }

    /// Works like [`Client::publish`]. [`Precondition::Unchanged`] also requires this [`Attr::data_version`].
    pub async fn publish_over(
        &self,
        handle: &FileHandle,
        (parent, name): (Ino, &[u8]),
        publication: &Publication,
        data_version: Option<u32>,
        caller: Caller,
    ) -> Result<Attr> {
        let (shared, until, open) = (&self.shared, self.shared.env.default_deadline(), handle.open());
        let (inode, Publication { condition, mtime, xattr }) = (&open.inode, publication);
        self.sync_staged(handle).await?;
        let _change = shared.files.register_named((parent, name), true, until).await?;
        if let Precondition::Unchanged { ino, .. } = condition {
            self.flush_compared(*ino, until).await?;
        }
        // Not held during the request: a snapshot can delay that until this client has committed its files.
        let turn = inode.turn.lock().await;
        let (written, synced, (touched, scope)) = {
            let mut state = inode.lock();
            let (size_at_least, synced) = (state.size.uncommitted_end(), state.sync.unrecorded());
            let written = StagedData {
                size: state.visible_size().max(size_at_least.unwrap_or(0)),
                size_epoch: state.size.epoch(),
                size_at_least,
                synced: synced.iter().map(|(_, (chunk, _))| *chunk).collect(),
            };
            (written, synced, state.begin_publish())
        };
        drop(turn);
        // The file gains extended attributes, and a lookup can find it before the reply arrives.
        shared.cache.changed_attrs(inode.ino);
        let make = |creds| Publish {
            ino: inode.ino,
            parent,
            name: Name::from(name),
            condition: *condition,
            data_version,
            written: written.clone(),
            mtime: mtime.map(SetTime::At).or(touched.then_some(SetTime::Now)),
            xattr: xattr.clone(),
            creds,
        };
        let (cache, published, size) = (Arc::clone(&shared.cache), Arc::clone(inode), written.size);
        let mtime = mtime.map(SetTime::At);
        let step = move |reply: Reply<Published>| {
            let Published { attr, replaced } = reply.body;
            let unleased = cache.note_dirs(&reply).is_none().then_some(parent);
            let changed = [unleased, Some(attr.ino), replaced.map(|old| old.ino)];
            changed.into_iter().flatten().for_each(|ino| cache.changed_attrs(ino));
            let mut state = published.lock();
            state.handles.is_published = true;
            state.attrs.note_mtime(mtime);
            state.end_commit(scope, (synced, size), &reply.with_body(attr));
            attr
        };
        shared.rpc.apply_as(caller, inode.scope(), until, make, step).await.map_err(|error| {
            // A refusal may show that a cached name is about to be revoked.
            shared.cache.changed_attrs(parent);
            // After a timeout the file may have its name, and a later commit must not move its mtime.
            if touched && error != Error::TimedOut {
                shared.env.memory.free(inode.lock().note_write());
            }
            if error == Error::BadHandle { Error::Io } else { error }
        })
    }

    /// Flushes the file that a condition compares. The master recalls only the buffers of other sessions.
    async fn flush_compared(&self, ino: Ino, until: Until) -> Result<()> {
        let Some(inode) = self.shared.inodes.get(ino) else { return Ok(()) };
        self.shared.io.flush(&inode, until).await
    }

    /// Removes a name if it still refers to `file`, or to the symlink `link` that led to it, and `file` is unchanged.
    ///
    /// # Errors
    /// [`Error::Busy`] if the condition is not met.
    pub async fn unlink_if_unchanged(
        &self,
        (parent, name): (Ino, &[u8]),
        link: Option<Ino>,
        file: &Attr,
        caller: Caller,
    ) -> Result<Removed> {
        let (shared, until) = (&self.shared, self.shared.env.default_deadline());
        let _change = shared.files.register_named((parent, name), true, until).await?;
        self.flush_compared(file.ino, until).await?;
        let (ino, version, remover) = (file.ino, file.version(), shared.env.upcalls.deletion(caller.pid));
        let make = |creds| UnlinkIf { parent, name: Name::from(name), link, ino, version, creds, remover };
        let removed = shared.namespace.change_names(caller, [parent], make, note_removed).await?;
        if removed.nlink == 0 {
            shared.prefetch.was_removed(removed.ino);
        }
        Ok(removed)
    }

    /// Releases a staged file that was not published, and drops its buffered writes. The master frees the file.
    pub fn discard(&self, handle: FileHandle) {
        let open = handle.open();
        self.shared.env.memory.free(open.inode.lock().discard());
        open.inode.changed.notify_waiters();
        self.shared.files.release(handle);
    }
}
