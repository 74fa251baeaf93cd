//! Confines a limited client (S4): checks every inode in a request against its subtree, refuses changes on a read-only
//! export, and maps its users.
//!
//! This runs before the reply cache, because a retry's body need not match the request that was answered.

use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::locks::LockKind;
use dfs_proto::meta::{self, Access, Commit, Creds, GrantKind, OpenClaim, ResumeSession};
use dfs_proto::planted;
use dfs_proto::protect::{RemoveName, Reserve, StatfsAt};
use dfs_proto::relay::Relayed;
use dfs_proto::request::{InodeOp, Op};
use dfs_proto::security::{Export, Squash};
use dfs_proto::status::Status;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::paths::user_of;
use crate::core::Core;
use crate::core::coherence::grants::Grants;
use crate::core::engine::request::{Caller, decode};
use crate::core::io::Peer;
use crate::core::state::namespace::{Namespace, READ, SEARCH, WRITE};
use crate::core::state::security::Limits;

/// The checks for one request.
#[derive(Clone, Copy)]
pub(crate) struct Confinement<'a> {
    ns: &'a Namespace,
    grants: &'a Grants,
    limits: Limits,
    root: Ino,
    session: SessionId,
    /// The peer, if a mount relays for it.
    relayed: Option<&'a Peer>,
}

/// A request's body after its users were mapped, or `None` if it is unchanged.
type Rewritten = Result<Option<Vec<u8>>, Status>;

impl Core {
    pub(crate) fn confinement(&self, limits: Limits, session: SessionId) -> Confinement<'_> {
        let (ns, grants, root) = (&self.state.ns, self.coherence.grants(), self.export_of(limits).root);
        Confinement { ns, grants, limits, root, session, relayed: None }
    }

    pub(crate) fn tool_confinement(&self, caller: Caller, limits: Limits) -> Confinement<'_> {
        let relayed = self.engine.link(caller.conn).map(|link| &link.peer).filter(|it| it.relayed.is_some());
        Confinement { relayed, ..self.confinement(limits, SessionId(0)) }
    }

    pub(crate) fn export_of(&self, limits: Limits) -> Export {
        let root = self.state.ns.subtrees().get(limits.subtree).map_or(Ino::ROOT, |subtree| subtree.root);
        Export { root, read_only: limits.read_only, squash: limits.squash }
    }
}

fn rewrite<R: Serialize + DeserializeOwned>(
    body: &[u8],
    check: impl FnOnce(&mut R) -> Result<(), Status>,
) -> Rewritten {
    let mut request = decode(body)?;
    check(&mut request)?;
    rmp_serde::to_vec_named(&request).map(Some).map_err(|_| Status::Malformed)
}

fn inspect<R: DeserializeOwned>(body: &[u8], check: impl FnOnce(R) -> Result<(), Status>) -> Rewritten {
    check(decode(body)?).map(|()| None)
}

impl Confinement<'_> {
    /// Checks a request of an open session.
    #[expect(clippy::too_many_lines, reason = "a table with one rule for each operation")]
    pub(crate) fn check(self, op: Op, body: &[u8]) -> Rewritten {
        /// Maps the user of a request, and checks its change of the inodes in these fields.
        macro_rules! change {
            ($request:ty, $($ino:ident),+) => {
                rewrite(body, |it: &mut $request| self.by(&mut it.creds).change(&[$(it.$ino),+]))
            };
        }
        let Some(op) = InodeOp::of(op) else { return Ok(None) };
        match op {
            InodeOp::StatfsAt => inspect(body, |it: StatfsAt| self.inside(it.ino)),
            InodeOp::Reserve => inspect(body, |it: Reserve| self.data(it.ino, WRITE)),
            InodeOp::TellSize => inspect(body, |it: meta::TellSize| self.inside(it.ino)),
            InodeOp::Release => rewrite(body, |it: &mut meta::Release| self.keep_writable(&mut it.unsettled)),
            InodeOp::GrantBack => {
                rewrite(body, |it: &mut meta::GrantBack| self.keep_writable(&mut it.unsettled))
            }

            InodeOp::Lookup => {
                rewrite(body, |it: &mut meta::Lookup| self.by(&mut it.creds).visible(it.parent))
            }
            InodeOp::Getattr => inspect(body, |it: meta::Getattr| self.visible(it.ino)),
            InodeOp::Readlink => inspect(body, |it: meta::Readlink| self.visible(it.ino)),
            InodeOp::Listxattr => inspect(body, |it: meta::Listxattr| self.visible(it.ino)),
            InodeOp::Getxattr => inspect(body, |it: meta::Getxattr| self.xattr(it.ino, &it.name)),
            InodeOp::Readdir => inspect(body, |it: meta::Readdir| self.data(it.dir, READ)),
            InodeOp::LeaseDir => rewrite(body, |it: &mut meta::LeaseDir| match it.name {
                Some(_) => self.by(&mut it.creds).visible(it.dir),
                None => self.data(it.dir, READ),
            }),
            InodeOp::GrantDir => {
                inspect(body, |it: meta::GrantDir| self.data(it.dir, READ | SEARCH).and(self.writable()))
            }
            // A change applies only under a grant, which was checked.
            InodeOp::ApplyChanges => rewrite(body, |it: &mut meta::ApplyChanges| {
                it.changes.iter_mut().for_each(|change| _ = self.by(&mut change.creds));
                self.writable()
            }),
            InodeOp::ReaddirXattr => inspect(body, |it: meta::ReaddirXattr| self.data(it.dir, READ)),
            InodeOp::ListKeys => inspect(body, |it: meta::ListKeys| self.data(it.dir, READ)),
            InodeOp::PathOf => inspect(body, |it: meta::PathOf| self.path_of(it)),

            InodeOp::Setattr => change!(meta::Setattr, ino),
            InodeOp::Setxattr => change!(meta::Setxattr, ino),
            InodeOp::Removexattr => change!(meta::Removexattr, ino),
            InodeOp::Create => rewrite(body, |it: &mut meta::Create| self.by(&mut it.creds).create(it)),
            InodeOp::CreateUnnamed => change!(meta::CreateUnnamed, parent),
            InodeOp::CreateStaged => change!(meta::CreateStaged, parent),
            InodeOp::ChargeUpload => rewrite(body, |it: &mut meta::ChargeUpload| {
                self.by(&mut it.creds).by(&mut it.keeper).upload(it.dir, it.parent)
            }),
            InodeOp::JoinUpload => rewrite(body, |it: &mut meta::JoinUpload| {
                self.by(&mut it.creds).by(&mut it.keeper).upload(it.dir, it.parent)
            }),
            InodeOp::Publish => change!(meta::Publish, ino, parent),
            InodeOp::Mkdir => change!(meta::Mkdir, parent),
            InodeOp::Mknod => change!(meta::Mknod, parent),
            InodeOp::Symlink => change!(meta::Symlink, parent),
            InodeOp::Unlink | InodeOp::Rmdir => change!(RemoveName<false>, parent),
            InodeOp::UnlinkIf => change!(meta::UnlinkIf, parent, ino),
            InodeOp::Link | InodeOp::LinkUnnamed => change!(meta::Link, ino, parent),
            InodeOp::Rename | InodeOp::RenameWhiteout => change!(meta::Rename, parent, new_parent),

            InodeOp::Open => rewrite(body, |it: &mut meta::Open| {
                self.by(&mut it.creds).open(it.ino, it.access, it.truncate)
            }),
            InodeOp::MapRead => inspect(body, |it: meta::MapRead| self.layout(it.ino)),
            InodeOp::OpenChunks => inspect(body, |it: meta::OpenChunks| self.layout(it.ino)),
            InodeOp::MapWrite => inspect(body, |it: meta::MapWrite| self.data(it.ino, WRITE)),
            InodeOp::DropHoles => inspect(body, |it: meta::DropHoles| self.data(it.ino, WRITE)),
            // A file that was moved out of the subtree must not keep the others from being synced.
            InodeOp::FinalizeWritten => rewrite(body, |it: &mut meta::FinalizeWritten| {
                let hidden = it.chunks.iter_mut().filter(|written| self.inside(written.ino).is_err());
                hidden.for_each(|written| written.ino = Ino(0));
                self.writable()
            }),
            InodeOp::ShareChunk => {
                inspect(body, |it: meta::ShareChunk| self.data(it.ino, WRITE).and(self.data(it.from, READ)))
            }
            InodeOp::Commit => rewrite(body, |it: &mut Commit| self.commit(it)),

            InodeOp::SetLock => inspect(body, |it: meta::SetLock| self.lock(it.ino, it.kind)),
            InodeOp::CancelLock => inspect(body, |it: meta::CancelLock| self.inside(it.ino)),
            InodeOp::TestLock => inspect(body, |it: meta::TestLock| self.inside(it.ino)),
        }
    }

    /// Drops the opens and locks that the client could not have obtained.
    pub(crate) fn screen_claims(self, request: &mut ResumeSession) {
        if planted!(ClaimOutsideExport) {
            return;
        }
        request.opens.retain_mut(|OpenClaim { ino, write, write_only, grant, .. }| {
            let (may_read, may_write) = (self.data(*ino, READ).is_ok(), self.data(*ino, WRITE).is_ok());
            *write_only |= !may_read;
            if *grant == GrantKind::Write && !may_write {
                *grant = GrantKind::None;
            }
            if *write { may_write } else { may_read }
        });
        request.locks.retain(|claim| self.lock(claim.ino, Some(claim.kind)).is_ok());
    }

    /// Checks an open of an existing file.
    pub(crate) fn open(self, ino: Ino, access: Access, truncate: bool) -> Result<(), Status> {
        if access.write || truncate {
            self.data(ino, WRITE)?;
        }
        // A handle that is not write-only lets its session read.
        if access.read || !(access.write || truncate) { self.data(ino, READ) } else { Ok(()) }
    }

    /// Hides inodes outside the subtree: they cannot be told from deleted ones.
    fn inside(self, ino: Ino) -> Result<(), Status> {
        if self.ns.is_in_subtree(self.limits.subtree, ino) { Ok(()) } else { Err(Status::Stale) }
    }

    /// Checks that a lookup could lead to the inode, or has.
    pub(crate) fn visible(self, ino: Ino) -> Result<(), Status> {
        self.inside(ino)?;
        // A relayed user may have guessed the inode number. The kernel has checked access only to `top`, so check the path from there.
        if let Some(peer @ Peer { relayed: Some(Relayed { top, .. }), .. }) = self.relayed {
            self.ns.check_reachable(&user_of(Some(peer), self.limits), *top, ino)?;
        }
        if self.limits.squash == Squash::None || self.grants.is_open(ino, self.session, false) {
            return Ok(());
        }
        self.ns.inode(ino)?;
        let is_reached = self.ns.reaches_squashed((self.limits.squash, &self.limits.groups), self.root, ino);
        if is_reached { Ok(()) } else { Err(Status::Access) }
    }

    pub(crate) fn writable(self) -> Result<(), Status> {
        if self.limits.read_only { Err(Status::ReadOnly) } else { Ok(()) }
    }

    fn by(self, creds: &mut Creds) -> Self {
        self.limits.squash.apply_with(&self.limits.groups, creds);
        self
    }

    /// Checks a change whose command verifies the caller's permissions.
    pub(crate) fn change(self, inos: &[Ino]) -> Result<(), Status> {
        inos.iter().try_for_each(|ino| self.visible(*ino))?;
        self.writable()
    }

    /// Checks access to an inode's contents by a request that names no caller.
    pub(super) fn data(self, ino: Ino, right: u16) -> Result<(), Status> {
        self.visible(ino)?;
        if right == WRITE {
            self.writable()?;
        }
        let is_open = || match right {
            WRITE => self.grants.may_write(ino, self.session),
            _ => self.grants.is_open_to_read(ino, self.session),
        };
        let is_allowed = self.limits.squash == Squash::None
            || is_open()
            || self.ns.allows_squashed((self.limits.squash, &self.limits.groups), ino, right);
        if is_allowed { Ok(()) } else { Err(Status::Access) }
    }

    /// Checks access to a file's chunk map, which writers need too. Their capabilities may lack the right to read.
    fn layout(self, ino: Ino) -> Result<(), Status> {
        self.data(ino, READ).or_else(|denial| self.data(ino, WRITE).map_err(|_| denial))
    }

    /// Checks a request for the upload `dir` to a file in `parent`. `Stale` would make the client look up only `parent` again.
    fn upload(self, dir: Ino, parent: Ino) -> Result<(), Status> {
        self.change(&[parent])?;
        self.visible(dir).map_err(|status| if status == Status::Stale { Status::NotFound } else { status })
    }

    fn create(self, request: &meta::Create) -> Result<(), Status> {
        self.visible(request.parent)?;
        match self.ns.child(request.parent, &request.name) {
            Some((ino, _)) if !request.exclusive => self.open(ino, request.access, request.truncate),
            Some(_) | None => self.writable(),
        }
    }

    fn commit(self, request: &mut Commit) -> Result<(), Status> {
        let Commit {
            ino,
            size_at_least,
            mtime,
            atime,
            synced,
            unused,
            set,
            hole,
            size_epoch: _,
            durable: _,
            synced_size: _,
            skips_first: _,
            released: _,
        } = request;
        self.visible(*ino)?;
        if size_at_least.is_some() || mtime.is_some() || !unused.is_empty() || *hole {
            self.data(*ino, WRITE)?;
        }
        // A reader's fsync may report synced chunks, but only a writer's report is trusted.
        if !synced.is_empty() && self.data(*ino, WRITE).is_err() {
            synced.clear();
        }
        if atime.is_some() {
            self.layout(*ino).and(self.writable())?;
        }
        set.as_mut().map_or(Ok(()), |set| self.by(&mut set.creds).writable())
    }

    /// Checks that the client could find the path by listing its directories.
    fn path_of(self, meta::PathOf { ino, root }: meta::PathOf) -> Result<(), Status> {
        self.visible(root)?;
        // An inode outside `root` gets the same answer as a deleted one.
        let chain = self.ns.chain(root, ino).ok_or(Status::NotFound)?;
        chain.iter().rev().skip(1).try_for_each(|dir| self.data(*dir, READ))
    }

    /// Removes the values of the attribute `name` that the client could not read one by one.
    pub(crate) fn screen_values<'v>(
        self,
        name: &[u8],
        values: impl Iterator<Item = (Ino, &'v mut Option<meta::Name>)>,
    ) {
        if self.limits.squash != Squash::None {
            for (ino, value) in values {
                value.take_if(|_| self.xattr(ino, name).is_err());
            }
        }
    }

    fn xattr(self, ino: Ino, name: &[u8]) -> Result<(), Status> {
        self.visible(ino)?;
        if name.starts_with(b"user.") {
            self.data(ino, READ)
        } else if name.starts_with(b"trusted.") && self.limits.squash != Squash::None {
            Err(Status::NoData)
        } else {
            Ok(())
        }
    }

    fn lock(self, ino: Ino, kind: Option<LockKind>) -> Result<(), Status> {
        self.inside(ino)?;
        if kind == Some(LockKind::Write) { self.writable() } else { Ok(()) }
    }

    fn keep_writable(self, inos: &mut Vec<Ino>) -> Result<(), Status> {
        inos.retain(|ino| self.data(*ino, WRITE).is_ok());
        Ok(())
    }
}
