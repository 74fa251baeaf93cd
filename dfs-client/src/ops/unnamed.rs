//! Creates files without a name (O_TMPFILE).

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Access, CreateUnnamed, NewMode};

use crate::client::Client;
use crate::config::Caller;
use crate::error::{Error, Result};
use crate::file::{Installed, OpenTurn, Opening};
use crate::inode::FileHandle;
use crate::lease::ToldAttr;
use crate::net::Net;
use crate::rpc::Scope;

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
        let shared = &self.shared;
        shared.require_format_2().await?;
        let (mode, until) = (mode.into(), shared.patience());
        let _turn = OpenTurn::begin(shared);
        // A file whose handle was lost with the connection is invisible and gets freed, so starting over is safe.
        loop {
            let (handle, incarnation) = (shared.session.handle(), shared.session.incarnation());
            let make = |creds| CreateUnnamed { parent, mode, handle, access, creds };
            match shared.ask_as(caller, Scope::Any, until, make).await {
                Ok(answer) => {
                    shared.note_attr(&answer.body.attr, answer.told);
                    let opening = Opening { handle, access, truncate: None };
                    if let Installed::Open(attr, file) = shared.install(opening, answer) {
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
}
