//! The client's operations that create, open and release files.

use std::sync::Arc;

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{Access, Create, CreateUnnamed, Created, Creds, FileKind, Name, NewMode, Opened};
use dfs_proto::request::Request;

use crate::client::Client;
use crate::config::Caller;
use crate::dirs::NewEntry;
use crate::error::{Error, Result, check_live};
use crate::file::{OpenMode, Opening, Truncate};
use crate::inode::FileHandle;
use crate::lease::{CachedAttr, LeaseStamp};
use crate::net::Net;
use crate::rpc::{Reply, Scope};

const READ_ONLY: Access = Access { read: true, write: false };
const WRITE_ONLY: Access = Access { read: false, write: true };

impl<N: Net> Client<N> {
    /// Creates and opens a file that has no name and inherits from the directory `parent`. The file is freed at its
    /// last close, or with the session, unless [`Client::link_unnamed`] gives it a name.
    pub async fn create_unnamed(
        &self,
        parent: Ino,
        mode: impl Into<NewMode>,
        access: Access,
        caller: Caller,
    ) -> Result<(CachedAttr, FileHandle)> {
        let mode = mode.into();
        let make = |handle, creds| CreateUnnamed { parent, mode, handle, access, creds };
        self.open_unnamed(parent, access, caller, make).await
    }

    /// Sends a request that creates and opens a file without a name.
    pub(super) async fn open_unnamed<R: Request<Reply = Opened>>(
        &self,
        parent: Ino,
        access: Access,
        caller: Caller,
        request: impl Fn(Handle, Creds) -> R + Send + Sync,
    ) -> Result<(CachedAttr, FileHandle)> {
        let (shared, until) = (&self.shared, self.shared.env.default_deadline());
        // A file whose handle was lost with the connection is invisible and gets freed, so starting over is safe.
        loop {
            let (handle, incarnation) = (shared.session.handle(), shared.session.incarnation());
            let files = Arc::clone(&shared.files);
            let step = move |reply| files.install(&Opening { handle, access, truncate: None }, reply);
            match shared.rpc.apply_as(caller, Scope::Any, until, |creds| request(handle, creds), step).await {
                Ok(installed) => return installed.finish(caller, until).await,
                // Either the file or the directory is gone. Only the latter is an error.
                Err(Error::Stale) => _ = self.getattr(parent).await?,
                Err(Error::Io) if shared.session.incarnation() != incarnation => {}
                Err(error) => return Err(error),
            }
            until.check()?;
        }
    }

    /// Opens the file `name` in `parent`, and creates it if it does not exist (O_CREAT). `exclusive` is O_EXCL and
    /// `truncate` is O_TRUNC.
    #[allow(clippy::too_many_arguments, reason = "open(2) has as many")]
    pub async fn create(
        &self,
        parent: Ino,
        name: &[u8],
        mode: impl Into<NewMode>,
        access: Access,
        exclusive: bool,
        truncate: bool,
        caller: Caller,
    ) -> Result<(CachedAttr, FileHandle)> {
        let shared = &self.shared;
        let until = shared.env.default_deadline();
        let mode = mode.into();
        let new = NewEntry { parent, name, kind: FileKind::File, mode, target: None, caller };
        if access.write
            && let Some(created) = Box::pin(shared.namespace.queue_create(new, until)).await?
        {
            let file = shared.files.open_staged(&created.staged, &created.attr, created.note, access);
            let file = file.ok_or(Error::Io)?;
            shared.namespace.note_writer(caller, Some(parent), Some(&file));
            return Ok((created.attr, file));
        }
        self.request_create(parent, name, mode, (access, false), (exclusive, truncate), caller).await
    }

    /// Works like [`Client::create`], and opens the file like [`Client::open_to_append`]. The creation is never queued.
    pub async fn create_to_append(
        &self,
        parent: Ino,
        name: &[u8],
        mode: impl Into<NewMode>,
        (exclusive, truncate): (bool, bool),
        caller: Caller,
    ) -> Result<(CachedAttr, FileHandle)> {
        self.request_create(parent, name, mode.into(), (WRITE_ONLY, true), (exclusive, truncate), caller)
            .await
    }

    async fn request_create(
        &self,
        parent: Ino,
        name: &[u8],
        mode: NewMode,
        (access, appends): (Access, bool),
        (exclusive, truncate): (bool, bool),
        caller: Caller,
    ) -> Result<(CachedAttr, FileHandle)> {
        let shared = Arc::clone(&self.shared);
        let (until, handle) = (shared.env.default_deadline(), shared.session.handle());
        let handle = if appends { handle.for_append() } else { handle };
        let make = |creds| {
            let (name, mode, umasked) = (Name::from(name), mode.masked(), mode.taken());
            Create { parent, name, mode, umasked, handle, access, exclusive, truncate, creds }
        };
        let step = move |reply: Reply<Created>| {
            let (made, dirs_lease) = (reply.body.new, shared.cache.note_dirs(&reply));
            let (mut opened, Created { opened: body, .. }) = (reply.with_body(()), reply.body);
            // The name of an existing file is not leased.
            opened.told = if made {
                shared.cache.lease_of_new(body.attr, opened.told, dirs_lease).told
            } else {
                LeaseStamp::default()
            };
            if made {
                shared.namespace.dir_was_changed(parent, opened.index);
            }
            if made && dirs_lease.is_none() {
                shared.cache.changed_attrs(parent);
            }
            let opening = Opening { handle, access, truncate: truncate.then_some(Truncate::Blind) };
            let installed = shared.files.install(&opening, opened.with_body(body));
            let open = installed.file.open();
            let mut state = open.inode.lock();
            state.attrs.newly_created = made && access.write;
            if made {
                let grant = state.grant().id;
                state.sync.note_alone(grant);
                state.handles.is_created = true;
            }
            installed
        };
        let installed = self.shared.rpc.apply_as(caller, Scope::Any, until, make, step).await?;
        let (attr, file) = installed.finish(caller, until).await?;
        self.shared.namespace.note_writer(caller, Some(parent), Some(&file));
        Ok((attr, file))
    }

    /// Opens a regular file. `truncate` is O_TRUNC. The caller must pass the handle to [`Client::release`] when it is
    /// done.
    pub async fn open(&self, ino: Ino, access: Access, truncate: bool, caller: Caller) -> Result<FileHandle> {
        if access.write || truncate {
            check_live(ino)?;
        }
        let shared = &self.shared;
        let (until, caller) = (shared.env.default_deadline(), shared.env.mapped(caller));
        shared.io.commit_deferred(ino, until).await?;
        if !access.write
            && !truncate
            && let Some(file) = shared
                .prefetch
                .take_open(ino, caller)
                .await
                .or_else(|| shared.files.reuse_deferred(ino, access, caller))
                .or_else(|| shared.files.open_leased(ino, caller).map(|(file, _)| file))
        {
            return Ok(file);
        }
        let mode = if truncate { OpenMode::Truncate } else { OpenMode::Plain };
        let (_, file) = shared.files.open_file(ino, access, mode, caller, until).await?;
        shared.namespace.note_writer(caller, None, Some(&file));
        Ok(file)
    }

    /// Opens a file write-only, for appends. Clients that do so take turns at buffering theirs. Other writes are slower than through
    /// a handle from [`Client::open`].
    pub async fn open_to_append(&self, ino: Ino, caller: Caller) -> Result<FileHandle> {
        check_live(ino)?;
        let file = self.open_as(ino, WRITE_ONLY, OpenMode::Append, caller).await?;
        self.shared.namespace.note_writer(caller, None, Some(&file));
        Ok(file)
    }

    /// Opens a file to run it as a program. Until the handle is released, other clients' opens for writing and truncations
    /// fail with [`Error::Busy`].
    ///
    /// # Errors
    /// [`Error::Busy`] if another client has the file open for writing.
    pub async fn open_program(&self, ino: Ino, caller: Caller) -> Result<FileHandle> {
        self.open_as(ino, READ_ONLY, OpenMode::Execute, caller).await
    }

    /// Opens the caller's file in the trash for reading.
    pub(crate) async fn open_trashed(&self, ino: Ino, caller: Caller) -> Result<FileHandle> {
        self.open_as(ino, READ_ONLY, OpenMode::Trashed, caller).await
    }

    async fn open_as(&self, ino: Ino, access: Access, mode: OpenMode, caller: Caller) -> Result<FileHandle> {
        let shared = &self.shared;
        let (until, caller) = (shared.env.default_deadline(), shared.env.mapped(caller));
        shared.io.commit_deferred(ino, until).await?;
        Ok(shared.files.open_file(ino, access, mode, caller, until).await?.1)
    }

    /// Releases a handle after its last use. Does not wait: remaining writes are flushed in the background.
    pub fn release(&self, handle: FileHandle) {
        self.shared.files.release(handle);
    }
}
