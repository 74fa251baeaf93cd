//! Authenticates a request, and decides which files it reaches.
//!
//! A visitor acts as the link's owner, with the shared directory as the root, so neither `..` nor a symlink leads out.
//! Snapshots are inside that root but are not shared. They are refused by inode number, because a symlink can name them.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use dfs_accounts::uploads::visitors_id;
use dfs_client::fs::{File, Filesystem, Metadata};
use dfs_proto::actor::Via;
use dfs_proto::ids::Ino;
use dfs_proto::request::Request;

use super::error::{Error, Result, bail};
use super::guard::Site;
use super::{Web, links, listing, names, session};
use crate::accounts::{Account, User};
use crate::gateway::Gateway;
use crate::server::{Basis, Peer};
use crate::shares::{Stored, Target};

/// An authenticated request: that of a session, or that of a link's visitor.
#[derive(Clone, Debug)]
pub(super) struct Scope {
    pub(super) web: Arc<Web>,
    pub(super) user: Arc<User>,
    pub(super) visit: Option<Arc<Visit>>,
}

#[derive(Debug)]
pub(super) struct Visit {
    pub(super) stored: Stored,
    /// The shared item's current name.
    pub(super) name: OsString,
    /// For a link to a file, the only path that exists. The root is then the file's directory.
    only: Option<PathBuf>,
    /// The shared item at the start of the request.
    ino: u64,
}

impl FromRequestParts<Arc<Web>> for Scope {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, web: &Arc<Web>) -> Result<Scope> {
        let site = parts.extensions.get::<Site>().expect("the guard adds the site");
        let scope = match parts.uri.path().strip_prefix("/s/").and_then(|rest| rest.split('/').next()) {
            Some(token) => {
                let (stored, owner, target) = links::open(web, token).await?;
                Via::assume(&format!("link:{}", stored.id()));
                links::require_unlocked(&stored, &parts.headers)?;
                Scope::of_visitor(web, stored, &owner, &target).await?
            }
            None => {
                let user = session::require(web, site, &parts.headers).await?;
                Scope { web: Arc::clone(web), user, visit: None }
            }
        };
        let peer = parts.extensions.get::<Peer>().expect("the server adds the peer");
        web.gateway.admit(&scope.user, peer)?;
        if parts.uri.path() != "/api/password" {
            peer.depend_on(match scope.visit.as_ref().map(|visit| &visit.stored) {
                Some(Stored { digest, link }) => {
                    Basis::Link { digest: digest.clone(), expires: link.expires }
                }
                None => Basis::Account(scope.user.account.owner(), scope.user.account.password.clone()),
            });
        }
        Ok(scope)
    }
}

impl Scope {
    async fn of_visitor(web: &Arc<Web>, stored: Stored, owner: &User, target: &Target) -> Result<Scope> {
        let path = target.path.as_path();
        let (root, only) = if stored.link.is_dir {
            (path, None)
        } else {
            let (dir, name) = names::split(path)?;
            (dir, Some(Path::new("/").join(name)))
        };
        let fs = owner.fs.with_root(root).await.map_err(links::hide)?;
        // The path may have come to mean something else since it was found.
        if fs.metadata("/").await.map_err(links::hide)?.ino() != target.dir {
            return Err(links::gone());
        }
        let name = path.file_name().map_or_else(|| stored.link.name.clone().into(), OsString::from);
        let (user, visit) =
            (visitor(owner, fs), Some(Arc::new(Visit { stored, name, only, ino: target.ino })));
        Ok(Scope { web: Arc::clone(web), user, visit })
    }

    pub(super) fn gateway(&self) -> &Gateway {
        &self.web.gateway
    }

    /// Returns the handle for changes, and for handlers that visitors do not reach. Reads use the methods below.
    pub(super) fn fs(&self) -> &Filesystem {
        &self.user.fs
    }

    /// Sends a tool request as the account's user.
    pub(super) async fn call<R: Request>(&self, request: &R) -> Result<R::Reply> {
        assert!(self.visit.is_none(), "no route of a visitor uses the trash or snapshots");
        Ok(self.gateway().cluster.tools.call(Some(&self.user.account), request).await?)
    }

    /// Returns the path in the cluster of one in the account's root.
    pub(super) fn cluster_path(&self, path: &Path) -> PathBuf {
        Path::new(&self.user.account.root).join(path.strip_prefix("/").unwrap_or(path))
    }

    pub(super) fn state_dir(&self) -> PathBuf {
        Path::new("/").join(&self.gateway().config.cluster.state_dir)
    }

    pub(super) fn may_upload(&self) -> bool {
        self.visit.as_ref().is_none_or(|visit| visit.stored.link.upload)
    }

    /// Fails unless the link, if any, allows creating `path`. The filesystem checks the user's permissions.
    pub(super) fn check_upload(&self, path: &Path) -> Result<()> {
        if !self.may_upload() {
            bail!(denied, "this link does not allow uploads");
        }
        names::split(path)?;
        self.check_path(path)
    }

    /// Returns whether listings leave out an entry of this name.
    pub(super) fn hides(&self, name: &OsStr) -> bool {
        self.visit.is_some() && names::is_snapshots_dir(name)
    }

    /// Returns the current path of an entry that may be created, in the directory with the inode number `folder` if that is
    /// given. Uploads name their directory in this way, so that they follow its renames.
    pub(super) async fn follow(&self, path: &Path, folder: Option<u64>) -> Result<PathBuf> {
        self.check_upload(path)?;
        let (dir, name) = names::split(path)?;
        let Some(folder) = folder else { return Ok(path.to_owned()) };
        let is_reachable = self.visit.is_none() || !Ino(folder).is_in_snapshot();
        if is_reachable && self.fs().parent_ino(path).await.is_ok_and(|found| found == folder) {
            return Ok(path.to_owned());
        }
        let moved = async {
            let moved = self.fs().path_of(folder).await?;
            // Inode numbers can be guessed, so the path may have only names that the user has given or can list.
            for unknown in moved.ancestors().filter(|ancestor| !dir.starts_with(ancestor)) {
                self.fs().access(names::split(unknown)?.0, 4).await?;
            }
            Ok(moved.join(name))
        };
        listing::unless_refused(moved.await)?
            .filter(|path| !Ino(folder).is_in_snapshot() && self.check_path(path).is_ok())
            .ok_or_else(|| Error::conflict("the upload's folder was deleted, or moved out of your reach"))
    }

    fn check_path(&self, path: &Path) -> Result<()> {
        let only = self.visit.as_ref().and_then(|visit| visit.only.as_deref());
        if only.is_some_and(|only| only != path) || path.iter().any(|name| self.hides(name)) {
            return Err(not_shared());
        }
        Ok(())
    }

    async fn check_inode(&self, found: Metadata) -> Result<Metadata> {
        let Some(visit) = &self.visit else { return Ok(found) };
        // The shared file may have been replaced during the request, but no other file at its name is shared.
        let is_other_file = visit.only.is_some()
            && found.ino() != visit.ino
            && found.ino() != self.web.shares.current_inode(&visit.stored).await?;
        if is_other_file || Ino(found.ino()).is_in_snapshot() { Err(not_shared()) } else { Ok(found) }
    }

    /// Returns the attributes of a path. Follows symlinks.
    pub(super) async fn stat(&self, path: &Path) -> Result<Metadata> {
        self.check_path(path)?;
        self.check_inode(self.fs().metadata(path).await?).await
    }

    /// Opens a regular file for reading.
    pub(super) async fn open(&self, path: &Path) -> Result<(File, Metadata)> {
        if self.visit.is_some() {
            // The error of `open` would reveal a snapshot's entry at that path.
            self.stat(path).await?;
        }
        let file = self.fs().open(path).await?;
        let found = self.check_inode(file.metadata().await?).await?;
        if !found.is_file() {
            bail!(conflict, "this item is not a regular file");
        }
        Ok((file, found))
    }

    /// Lists a directory. The caller leaves out the names that [`Scope::hides`].
    pub(super) async fn read_dir(&self, path: &Path) -> Result<dfs_client::fs::ReadDir> {
        if self.visit.is_none() {
            return Ok(self.fs().read_dir(path).await?);
        }
        self.check_path(path)?;
        // The handle pins the directory, so the check and the listing concern the same one.
        let dir = self.fs().with_root(path).await?;
        self.check_inode(dir.metadata("/").await?).await?;
        Ok(dir.read_dir("/").await?)
    }
}

/// Returns the user as whom the visitors of an account's links act.
pub(super) fn visitor(owner: &User, fs: Filesystem) -> Arc<User> {
    Arc::new(User { account: Account { id: visitors_id(&owner.account.id), ..owner.account.clone() }, fs })
}

fn not_shared() -> Error {
    Error::not_found("this item is not part of the link; it may have been renamed, moved or deleted")
}
