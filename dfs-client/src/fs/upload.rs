//! Uploads in parts, for servers that keep the parts outside their users' trees.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use dfs_proto::ids::Ino;

use super::atomic::file_name;
use super::error::{Cause, Result};
use super::filesystem::Filesystem;
use super::resolve::Walk;
use super::view::{Kind, View};
use crate::{Caller, Error};

impl Filesystem {
    /// Returns a handle of the same user for the upload whose parts are files in the directory `dir` of `keeper`. That must
    /// act as root, on the same connection (`EXDEV`).
    ///
    /// On the new handle, [`Filesystem::create_atomic`] creates the file that joins the parts. If the upload is
    /// [charged](Filesystem::charge_upload), that file needs no quota beside the parts, and its publication ends their
    /// charge. [`File::copy_from`](super::File::copy_from) then also shares chunks that were written only just now.
    pub async fn with_upload(&self, keeper: &Filesystem, dir: impl AsRef<Path>) -> Result<Filesystem> {
        if !Arc::ptr_eq(&self.view.session, &keeper.view.session) {
            let cause = Cause::Other(libc::EXDEV, "it belongs to another connection");
            return Err(cause.at("open the upload", dir.as_ref()));
        }
        let upload = Some((keeper.with_root(dir).await?.view.root, keeper.view.caller()));
        Ok(Filesystem::new(View { upload, ..self.view.clone() }))
    }

    /// Counts the parts of this handle's [upload](Filesystem::with_upload) against the quotas that a file at `path` would
    /// count against. With `may_replace`, those are the quotas of an existing file's owners. Parts are the files that are
    /// published in the upload's directory after the first call. They get that file's goal and storage settings.
    ///
    /// The charge stays with the nearest existing directory, so repeat the call before each part. It ends when the upload's
    /// directory is removed. It needs the permissions of [`Filesystem::create_atomic`].
    ///
    /// # Errors
    /// - `EDQUOT`: the upload does not fit with `more` further bytes. They are not reserved.
    /// - `ENOENT`: the upload's directory was removed.
    /// - `EINVAL`: the handle has no upload.
    pub async fn charge_upload(&self, path: impl AsRef<Path>, may_replace: bool, more: u64) -> Result<()> {
        let charge = move |view: View, path: PathBuf| async move {
            view.charge(view.upload.ok_or(Error::Invalid)?, &path, may_replace, more).await
        };
        self.run(Kind::Query, "store parts for", path.as_ref(), charge).await
    }
}

impl View {
    async fn charge(
        &self,
        upload: (Ino, Caller),
        path: &Path,
        may_replace: bool,
        more: u64,
    ) -> crate::Result<()> {
        let (client, mut walk) = (self.client(), Walk::new(self));
        let mut entry = walk.enter(path).await;
        loop {
            let (dir, name) = match entry {
                Err(Error::NotFound | Error::NotDir) => {
                    return client.charge_upload(upload, (walk.dir(), None), more, self.caller()).await;
                }
                entry => file_name(entry?)?,
            };
            let target = (dir, may_replace.then_some(&name[..]));
            match client.charge_upload(upload, target, more, self.caller()).await {
                Err(Error::Loop) => entry = walk.follow(self.symlink_at(dir, &name).await?).await,
                result => return result,
            }
        }
    }
}
