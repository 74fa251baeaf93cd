//! Create, open and release.

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{Access, Create, CreateUnnamed, Created, Creds, Name, NewMode, Opened};
use dfs_proto::request::Request;

use crate::client::Client;
use crate::config::Caller;
use crate::error::{Error, Result, check_live};
use crate::file::{Installed, OpenMode, OpenTurn, Opening, Truncate};
use crate::inode::FileHandle;
use crate::io::Cut;
use crate::lease::{Told, ToldAttr};
use crate::net::Net;
use crate::rpc::{Answer, Scope};

impl<N: Net> Client<N> {
    /// Creates and opens a file that has no name and inherits from the directory `parent`. The file is freed at its
    /// last close, or with the session, unless [`Client::link_unnamed`] gives it a name.
    pub async fn create_unnamed(
        &self,
        parent: Ino,
        mode: impl Into<NewMode>,
        access: Access,
        caller: Caller,
    ) -> Result<(ToldAttr, FileHandle)> {
        self.shared.namespace.require_format_2().await?;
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
    ) -> Result<(ToldAttr, FileHandle)> {
        let (shared, until) = (&self.shared, self.shared.env.patience());
        let _turn = OpenTurn::begin(&shared.files);
        // A file whose handle was lost with the connection is invisible and gets freed, so starting over is safe.
        loop {
            let (handle, incarnation) = (shared.session.handle(), shared.session.incarnation());
            match shared.rpc.ask_as(caller, Scope::Any, until, |creds| request(handle, creds)).await {
                Ok(answer) => {
                    shared.cache.note_attr(&answer.body.attr, answer.told);
                    let opening = Opening { handle, access, truncate: None };
                    if let Installed::Open(attr, file) = shared.files.install(opening, answer) {
                        return Ok((attr, file));
                    }
                }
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
    ) -> Result<(ToldAttr, FileHandle)> {
        let shared = &self.shared;
        let until = shared.env.patience();
        let handle = shared.session.handle();
        let _turn = OpenTurn::begin(&shared.files);
        shared.cache.may_come(parent, name);
        let (name, mode) = (Name::from(name), mode.into());
        let make = |creds| {
            let (name, mode, umasked) = (name.clone(), mode.masked(), mode.taken());
            Create { parent, name, mode, umasked, handle, access, exclusive, truncate, creds }
        };
        let answer = shared.rpc.ask_as(caller, Scope::Any, until, make).await?;
        let (made, dirs_told) = (answer.body.new, shared.cache.note_dirs(&answer));
        // The name of an existing file is not leased.
        let told = if made {
            shared.cache.told_of_new(answer.body.opened.attr, answer.told, dirs_told).told
        } else {
            Told::default()
        };
        let Answer { body: Created { opened, .. }, index, link, sent, .. } = answer;
        if made {
            shared.namespace.dir_was_changed(parent, index);
        }
        if made && dirs_told.is_none() {
            shared.cache.changed_attrs(parent);
        }
        let ino = opened.attr.ino;
        shared.cache.note_attr(&opened.attr, told);
        let truncate = truncate.then_some(Truncate::Blind);
        let new = Opening { handle, access, truncate };
        let cut =
            match shared.files.install(new, Answer { body: opened, index, link, sent, dirs: None, told }) {
                Installed::Open(attr, file) => {
                    let open = file.open();
                    let mut state = open.inode.lock();
                    state.attrs.set_newly_created(made && access.write);
                    if made {
                        let grant = state.grant.id();
                        state.sync.note_alone(grant);
                    }
                    drop(state);
                    shared.namespace.note_writer(caller, Some(parent), Some(&file));
                    return Ok((attr, file));
                }
                Installed::CutAgain(file) => Some(file),
                Installed::Again => None,
            };
        // One await for both cases. Otherwise the future would need space for two results.
        let again = async {
            match cut {
                Some(file) => shared.files.cut_again(file, caller, until).await,
                None => shared.files.open_file(ino, access, OpenMode::Plain, caller, until).await,
            }
        };
        Box::pin(again)
            .await
            .inspect(|(_, file)| shared.namespace.note_writer(caller, Some(parent), Some(file)))
    }

    /// Opens a regular file. `truncate` is O_TRUNC. The caller must pass the handle to [`Client::release`] when it is
    /// done.
    pub async fn open(&self, ino: Ino, access: Access, truncate: bool, caller: Caller) -> Result<FileHandle> {
        if access.write || truncate {
            check_live(ino)?;
        }
        let shared = &self.shared;
        let (until, caller) = (shared.env.patience(), shared.env.mapped(caller));
        shared.io.settle_pending(ino, until).await?;
        if !access.write
            && !truncate
            && let Some(file) = shared
                .prefetch
                .opened_early(ino, caller)
                .await
                .or_else(|| shared.files.open_kept(ino, access, caller))
        {
            return Ok(file);
        }
        let cut = if truncate { shared.files.cut_for_open(ino, until).await? } else { None };
        let _turn = OpenTurn::begin(&shared.files);
        if access.write && cut.as_ref().is_some_and(Cut::holds_data) {
            // A snapshot delays write opens until the buffered data is flushed, which the closed gate would prevent.
            drop(cut);
            let in_two_steps = async {
                let (_, file) = shared.files.open_file(ino, access, OpenMode::Plain, caller, until).await?;
                shared.files.cut_again(file, caller, until).await
            };
            let (_, file) = Box::pin(in_two_steps).await?;
            shared.namespace.note_writer(caller, None, Some(&file));
            return Ok(file);
        }
        let how = if cut.is_some() { Truncate::Gated } else { Truncate::Blind };
        let mode = if truncate { OpenMode::Truncate(how) } else { OpenMode::Plain };
        let (_, file) = shared.files.open_file(ino, access, mode, caller, until).await?;
        drop(cut);
        shared.namespace.note_writer(caller, None, Some(&file));
        Ok(file)
    }

    /// Releases a handle after its last use. Does not wait: remaining writes are flushed in the background.
    pub fn release(&self, handle: FileHandle) {
        self.shared.files.release(handle);
    }
}
