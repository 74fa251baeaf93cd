//! Uploads in parts. An upload is given as its directory and the user who keeps it, who must be root.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Access, ChargeUpload, JoinUpload, Name, NewMode};

use crate::client::Client;
use crate::config::Caller;
use crate::error::Result;
use crate::inode::FileHandle;
use crate::net::Net;
use crate::rpc::Scope;

impl<N: Net> Client<N> {
    /// Counts an upload's parts against the quotas of the file that `caller` will create: see [`ChargeUpload`].
    pub async fn charge_upload(
        &self,
        (dir, keeper): (Ino, Caller),
        (parent, name): (Ino, Option<&[u8]>),
        more: u64,
        caller: Caller,
    ) -> Result<()> {
        let name = || name.map(Name::from);
        let make = |creds| ChargeUpload { dir, parent, name: name(), more, creds, keeper: keeper.creds() };
        self.shared.rpc.apply_as(caller, Scope::Any, self.shared.env.default_deadline(), make, drop).await
    }

    /// Like [`Client::create_staged`], for the file that joins an upload's parts: see [`JoinUpload`]. If a master is too
    /// old, the file is an ordinary staged one.
    pub async fn join_upload(
        &self,
        (dir, keeper): (Ino, Caller),
        (parent, name): (Ino, Option<&[u8]>),
        mode: NewMode,
        caller: Caller,
    ) -> Result<FileHandle> {
        let make = |handle, creds| JoinUpload {
            dir,
            parent,
            name: name.map(Name::from),
            mode,
            handle,
            creds,
            keeper: keeper.creds(),
        };
        Ok(self.open_unnamed(parent, Access { read: true, write: true }, caller, make).await?.1)
    }
}
