//! Attributes and extended attributes: asking, changing, and what may be answered without asking.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::acl::{self, Acl};
use dfs_proto::ids::{Handle, Ino, LogIndex, SizeEpoch};
use dfs_proto::meta::{
    AskSize, Attr, Commit, Creds, FileKind, Getattr, Getxattr, InodeFlags, Listxattr, Name, Removexattr,
    SetTime, Setattr, Setxattr, SetxattrMode, TellSize,
};
use dfs_proto::request::Request;

use crate::client::{CacheState, Client};
use crate::config::Caller;
use crate::error::{Error, Result};
use crate::inode::{FileHandle, Gate, Inode, SetAttrs};
use crate::io::Extra;
use crate::lease::{Marks, Told, ToldAttr};
use crate::net::Net;
use crate::rpc::{Answer, Refused, Scope};
use crate::shared::{Shared, Until, lock};

/// What a file loses with every write, so that it is looked for before each.
pub const CAPABILITY: &[u8] = b"security.capability";
/// Most inodes in each of two generations that are remembered to be bare: a listing of so many files costs no question about any
/// of them. Some 10 MiB in all.
const BARE_MAX: usize = 128 << 10;
/// Most directories whose attributes are remembered.
const DIRS_MAX: usize = 16 << 10;
/// The kernel gets this less than what is left of the lease: it may look at its watch late.
const LEASE_MARGIN: Duration = Duration::from_secs(2);

/// Whether the attribute is one of the two that say who may use a file.
fn is_acl(name: &[u8]) -> bool {
    matches!(name, acl::ACCESS | acl::DEFAULT)
}

/// Whether there is nothing that a write takes away: an extended attribute, and of a file its setuid and setgid bits.
pub(crate) fn has_nothing_to_lose(attr: &Attr) -> bool {
    const SETUID_SETGID: u16 = 0o6000;
    !attr.xattrs && (attr.kind != FileKind::File || attr.mode & SETUID_SETGID == 0)
}

/// Which inodes are bare, of which [`has_nothing_to_lose`] is true: that is looked at before every write.
#[derive(Debug, Default)]
pub(crate) struct AttrCache {
    bare: Marks<Told>,
    /// Directories as they were after a change of our own.
    dirs: BTreeMap<Ino, Dir>,
    /// Changes up to here may be newer than an answer that says less.
    floor: LogIndex,
}

/// A directory's attributes, and the change that they come from.
#[derive(Clone, Copy, Debug)]
struct Dir {
    seen: ToldAttr,
    index: LogIndex,
}

/// An inode is bare, and something else of it is being changed here.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bare {
    told: Told,
    last_change: Option<u64>,
}

impl AttrCache {
    pub(crate) fn note(&mut self, attr: &Attr, told: Told) {
        if !has_nothing_to_lose(attr) {
            self.bare.remove(attr.ino);
            return;
        }
        self.bare.insert_within(BARE_MAX, attr.ino, told);
    }

    fn forget(&mut self, ino: Ino, seen: LogIndex) {
        self.bare.remove(ino);
        self.dirs.remove(&ino);
        // An answer to an earlier change may be on its way.
        self.floor = self.floor.max(seen);
    }

    fn note_dir(&mut self, attr: Attr, told: Told, index: LogIndex) {
        let old = self.dirs.get(&attr.ino).map_or(self.floor, |dir| dir.index);
        if index <= old {
            return;
        }
        if self.dirs.len() >= DIRS_MAX {
            self.dirs.clear();
        }
        self.dirs.insert(attr.ino, Dir { seen: ToldAttr { attr, told }, index });
    }
}

impl<N: Net> Client<N> {
    pub async fn getattr(&self, ino: Ino) -> Result<ToldAttr> {
        let shared = &self.shared;
        let inode = shared.inode(ino);
        if let Some(inode) = &inode {
            shared.settle_times(inode).await?;
        }
        let before = inode.as_ref().map_or(0, |inode| inode.lock().attrs.changes());
        let Answer { body: attr, index, told, .. } =
            shared.ask_in(&Getattr { ino }, Scope::Any, shared.patience()).await?;
        shared.note_attr(&attr, told);
        if attr.kind == FileKind::Dir {
            lock(&shared.leases).told_of_dir(ino, told, shared.now());
        }
        let Some(inode) = inode else { return Ok(ToldAttr { attr, told }) };
        let mut state = inode.lock();
        if state.attrs.changes() == before && !state.is_dead() && state.grant.gate() != Gate::Cutting {
            state.take_attr(&ToldAttr { attr, told }, index);
        }
        Ok(ToldAttr { attr: state.show(attr), told })
    }

    /// Returns the cached attributes if a grant and a lease cover them and no buffered change awaits its timestamp.
    #[must_use]
    pub fn try_getattr(&self, ino: Ino) -> Option<ToldAttr> {
        let shared = &self.shared;
        if !shared.lease_stands() {
            return None;
        }
        let inode = shared.inode(ino)?;
        let state = inode.lock();
        let ToldAttr { attr, told } = state.attrs.cached()?;
        let true_still = !shared.trust(ino, told).is_zero();
        (true_still && state.may_cache() && !state.attrs.need_commit())
            .then(|| ToldAttr { attr: state.show(attr), told })
    }

    /// The attributes of a directory as this mount's last change has left them, if nobody has changed it since.
    #[must_use]
    pub fn try_dir_attr(&self, ino: Ino) -> Option<ToldAttr> {
        self.shared.dir_attr(ino)
    }

    /// `handle`: the change comes through this descriptor.
    pub async fn setattr(
        &self,
        ino: Ino,
        handle: Option<&FileHandle>,
        set: SetAttrs,
        caller: Caller,
    ) -> Result<Attr> {
        let shared = &self.shared;
        let until = shared.patience();
        loop {
            if set.size.is_some() {
                // A truncation that only waits for a link is never in doubt.
                shared.link(until).await?;
            }
            if let Some(file) = handle
                && !Box::pin(shared.ensure_open(file, until)).await?
            {
                return Err(Error::Stale);
            }
            let open = handle.filter(|file| file.ino() == ino).map(FileHandle::open);
            let Some(inode) = open.as_ref().map(|open| Arc::clone(&open.inode)).or_else(|| shared.inode(ino))
            else {
                return Ok(shared.setattr_plain(ino, None, set, caller, Scope::Any, until).await?.body);
            };
            let error = match shared.setattr_open(&inode, open.map(|open| open.id), set, caller, until).await
            {
                Err(error) if inode.ended_with(error) => error,
                result => return result,
            };
            if set.size.is_some() && Box::pin(shared.may_have_truncated(&inode, until)).await? {
                return Err(error);
            }
        }
    }

    /// [`Client::setattr`] when the change waits for the close of a file that is being made. `None`: call [`Client::setattr`].
    /// A future in the answer takes the file's bytes to the servers: it has to be run to its end.
    #[must_use]
    pub fn try_setattr(
        &self,
        ino: Ino,
        set: &SetAttrs,
        caller: Caller,
    ) -> Option<(Attr, Option<impl Future<Output = ()> + Send + use<N>>)> {
        let inode = self.shared.inode(ino)?;
        self.shared.set_while_making(&inode, set, caller)
    }

    /// The inode was read: its time of access is now, and no other time moves. Takes no right to it.
    pub async fn accessed(&self, ino: Ino) -> Result<()> {
        let request = Commit { atime: Some(SetTime::Now), ..Commit::nothing(ino, SizeEpoch(0)) };
        let done = self.shared.ask(&request).await;
        self.shared.changed_attrs(ino);
        Ok(done.map(drop)?)
    }

    pub async fn getxattr(&self, ino: Ino, name: &[u8]) -> Result<Vec<u8>> {
        let shared = &self.shared;
        if name == CAPABILITY {
            // Asked for before every write: that there is none of any name answers the next ones too.
            let answer = shared.ask_in(&Getattr { ino }, Scope::Any, shared.patience()).await?;
            shared.note_attr(&answer.body, answer.told);
            if !answer.body.xattrs {
                return Err(Error::NoData);
            }
        }
        if is_acl(name) {
            // A mode that was set while the file is being made has changed its ACL.
            shared.settle_pending(ino, shared.patience()).await?;
        }
        let request = Getxattr { ino, name: Name::from(name) };
        match shared.ask(&request).await {
            // A master that knows no ACLs has none.
            Err(Refused::Final(Error::NotSupported)) if is_acl(name) => Err(Error::NoData),
            answer => Ok(answer?.value.into_vec()),
        }
    }

    /// Whether it is known that the inode has no extended attribute at all, and of a file that it has neither a setuid nor a
    /// setgid bit.
    #[must_use]
    pub fn is_bare(&self, ino: Ino) -> bool {
        self.shared.told_bare(ino).is_some()
    }

    /// [`Client::setxattr`] in the way of [`Client::try_setattr`]. False: call [`Client::setxattr`].
    #[must_use]
    pub fn try_setxattr(&self, ino: Ino, name: &[u8], value: &[u8], caller: Caller) -> bool {
        name == acl::ACCESS && self.shared.set_acl_while_making(ino, value, caller)
    }

    pub async fn setxattr(
        &self,
        ino: Ino,
        name: &[u8],
        value: &[u8],
        mode: SetxattrMode,
        caller: Caller,
    ) -> Result<()> {
        let shared = &self.shared;
        if self.try_setxattr(ino, name, value, caller) {
            return Ok(());
        }
        if is_acl(name) || name == InodeFlags::XATTR {
            shared.settle_pending(ino, shared.patience()).await?;
        }
        // A list that says no more than a mode becomes one: `cp -p` sets such a one on each copy.
        let is_mode = name == acl::ACCESS && Acl::read(value).is_ok_and(|acl| acl.is_mode());
        let told = if is_mode { shared.told_bare(ino) } else { None };
        let (name, value) = (Name::from(name), Name::from(value));
        shared.changed_attrs(ino);
        let bare = shared.stays_bare(ino, told);
        let make = |creds| Setxattr { ino, name: name.clone(), value: value.clone(), mode, creds };
        let done = shared.ask_for(caller, make).await;
        shared.changed_but_bare(ino, bare.filter(|_| done.is_ok()));
        done.map(|_| ())
    }

    /// The empty list when it is known to be that.
    #[must_use]
    pub fn try_listxattr(&self, ino: Ino) -> Option<Vec<Vec<u8>>> {
        self.is_bare(ino).then(Vec::new)
    }

    pub async fn listxattr(&self, ino: Ino) -> Result<Vec<Vec<u8>>> {
        let names = self.shared.ask(&Listxattr { ino }).await?.names;
        Ok(names.into_iter().map(Name::into_vec).collect())
    }

    pub async fn removexattr(&self, ino: Ino, name: &[u8], caller: Caller) -> Result<()> {
        let shared = &self.shared;
        if is_acl(name) && self.is_bare(ino) {
            // Programs that copy directories take the ACL away that they may have inherited.
            return Ok(());
        }
        let make = |creds| Removexattr { ino, name: Name::from(name), creds };
        let done = shared.ask_for(caller, make).await;
        shared.changed_attrs(ino);
        done.map(|_| ())
    }

    /// What the kernel may remember of the inode now.
    #[must_use]
    pub fn cache_state(&self, ino: Ino) -> CacheState {
        let is_suspended = lock(&self.shared.suspended).contains(ino);
        let no_handle = if is_suspended { CacheState::Shared } else { CacheState::Unopened };
        let Some(inode) = self.shared.inode(ino) else { return no_handle };
        let state = inode.lock();
        if state.grant.is_held() {
            if state.attrs.pending().is_some() {
                // The master will say another time of change.
                return CacheState::Granted(Duration::ZERO);
            }
            let left = self.shared.session.lease_left(self.shared.now());
            CacheState::Granted(left.saturating_sub(LEASE_MARGIN))
        } else if state.handles.is_empty() {
            no_handle
        } else {
            CacheState::Shared
        }
    }
}

impl<N: Net> Shared<N> {
    /// What was promised with the word that the inode is bare, while that holds.
    fn told_bare(&self, ino: Ino) -> Option<Told> {
        let told = {
            let attrs = lock(&self.attrs);
            let dir = attrs.dirs.get(&ino).map(|dir| dir.seen).filter(|dir| !dir.attr.xattrs);
            [attrs.bare.last(ino), dir.map(|dir| dir.told)]
        };
        told.into_iter().flatten().find(|told| !self.trust(ino, *told).is_zero())
    }

    /// Something else of the inode is about to be changed here. `told`: of [`Shared::told_bare`].
    fn stays_bare(&self, ino: Ino, told: Option<Told>) -> Option<Bare> {
        told.map(|told| Bare { told, last_change: lock(&self.leases).last_change(ino) })
    }

    /// [`Shared::changed_attrs`], but that the inode is bare is as true as before: programs that copy files
    /// change one thing after the other, and ask for these in between.
    fn changed_but_bare(&self, ino: Ino, bare: Option<Bare>) {
        // Another change of ours may have given it one.
        let bare = bare.filter(|bare| lock(&self.leases).last_change(ino) == bare.last_change);
        self.changed_attrs(ino);
        if let Some(bare) = bare {
            let told = lock(&self.leases).change(ino, bare.told, self.now());
            lock(&self.attrs).bare.insert_within(BARE_MAX, ino, told);
        }
    }

    /// Sends a request as the caller. Repeats it with the caller's groups if the master needs them, or if it refused
    /// a call that a kernel has authorized.
    pub(crate) async fn ask_as<R: Request>(
        &self,
        caller: Caller,
        scope: Scope,
        until: Until,
        make: impl Fn(Creds) -> R + Send,
    ) -> Result<Answer<R::Reply>> {
        let creds = Creds { uid: caller.uid, gid: caller.gid, groups: None };
        let checked = self.upcalls.kernel_checks_permissions();
        {
            // Gone before the second question: the future of every request would have room for both.
            let request = make(creds.clone());
            let answer = self.ask_in(&request, scope, until).await;
            match answer {
                Err(Refused::Groups) => {}
                Err(Refused::Final(Error::Access | Error::NotPermitted)) if checked => {}
                answer => return Ok(answer?),
            }
        }
        let mut groups = self.upcalls.groups(caller.pid).unwrap_or_default();
        groups.retain(|group| *group != Creds::KERNEL_CHECKED);
        groups.extend(checked.then_some(Creds::KERNEL_CHECKED));
        let request = make(Creds { groups: Some(groups), ..creds });
        Ok(self.ask_in(&request, scope, until).await?)
    }

    /// [`Shared::ask_as`] in whatever session there is.
    async fn ask_for<R: Request>(
        &self,
        caller: Caller,
        make: impl Fn(Creds) -> R + Send,
    ) -> Result<R::Reply> {
        Ok(self.ask_as(caller, Scope::Any, self.patience(), make).await?.body)
    }

    /// Caches the directory attributes in the reply to a name change. Returns their lease, if there are any. The change ends the
    /// leases from before it.
    pub(crate) fn note_dirs<T>(&self, answer: &Answer<T>) -> Option<Told> {
        let dirs = answer.dirs.as_ref()?;
        let now = self.now();
        let mut lease = answer.told;
        for attr in dirs {
            lease = lock(&self.leases).change(attr.ino, answer.told, now);
            lock(&self.attrs).note_dir(*attr, lease, answer.index);
        }
        Some(lease)
    }

    /// We have changed the inode: what is remembered of its attributes is old, and what was asked for before.
    pub(crate) fn changed_attrs(&self, ino: Ino) {
        lock(&self.leases).change(ino, Told::default(), self.now());
        self.forget_attrs(ino);
    }

    /// What is remembered of the attributes is old.
    pub(crate) fn forget_attrs(&self, ino: Ino) {
        lock(&self.attrs).forget(ino, self.session.log_seen().0);
        if let Some(inode) = self.inode(ino) {
            inode.lock().attrs.invalidate();
        }
    }

    /// Lets the master give the mtime of what was written, and have what was set meanwhile: a program that
    /// looks at it twice must see one.
    async fn settle_times(&self, inode: &Arc<Inode>) -> Result<()> {
        let waits = {
            let state = inode.lock();
            state.attrs.need_commit() && state.may_buffer()
        };
        if waits { Box::pin(self.commit(inode, Extra::default(), self.patience())).await } else { Ok(()) }
    }

    /// Another mount looks at a file that is written here.
    pub(crate) fn size_asked(self: &Arc<Self>, question: AskSize) {
        let (shared, incarnation) = (Arc::clone(self), self.session.incarnation());
        self.spawn(async move {
            let AskSize { ino, number } = question;
            let inode = shared.inode(ino);
            if let Some(inode) = &inode
                && let Err(error) = shared.settle_times(inode).await
            {
                log::warn!(ino:%; "cannot report the file's mtime to another client: {error}");
            }
            // Once it was given back, the master knows.
            let buffered = |inode: &Arc<Inode>| {
                let state = inode.lock();
                if state.may_buffer() { state.size.visible() } else { 0 }
            };
            let size = inode.as_ref().map_or(0, buffered);
            match shared
                .ask_in(&TellSize { ino, number, size }, Scope::Session(incarnation), Until::NEVER)
                .await
            {
                Ok(_) | Err(Refused::SessionLost) => {}
                Err(error) => log::warn!(ino:%; "cannot report the file's size to another client: {error}"),
            }
        });
    }

    /// Returns whether an unanswered truncation of an ended session may have been applied. Repeating it could then delete data
    /// that other clients have written since.
    async fn may_have_truncated(&self, inode: &Inode, until: Until) -> Result<bool> {
        let attr = self.ask_in(&Getattr { ino: inode.ino }, Scope::Any, until).await?.body;
        let state = inode.lock();
        Ok((attr.size_epoch, attr.size) != (state.size.epoch(), state.size.committed()))
    }

    async fn setattr_plain(
        &self,
        ino: Ino,
        handle: Option<Handle>,
        set: SetAttrs,
        caller: Caller,
        scope: Scope,
        until: Until,
    ) -> Result<Answer<Attr>> {
        let SetAttrs { mode, uid, gid, size, atime, mtime } = set;
        let make = |creds| Setattr { ino, handle, mode, uid, gid, size, atime, mtime, creds };
        let bare = self.stays_bare(ino, self.told_bare(ino));
        let answer = self.ask_as(caller, scope, until, make).await?;
        match self.inode(ino) {
            Some(inode) => {
                inode.lock().sync.note_change(answer.index);
            }
            None => lock(&self.owed).note_change(ino, answer.index, self.session.log_seen().1),
        }
        self.changed_but_bare(ino, bare.filter(|_| has_nothing_to_lose(&answer.body)));
        Ok(answer)
    }

    pub(crate) async fn setattr_open(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        handle: Option<Handle>,
        set: SetAttrs,
        caller: Caller,
        until: Until,
    ) -> Result<Attr> {
        if let Some((shown, flight)) = self.set_while_making(inode, &set, caller) {
            if let Some(flight) = flight {
                self.spawn(flight);
            }
            return Ok(shown);
        }
        self.settle_pending(inode.ino, until).await?;
        let cut = match set.size {
            Some(_) => Some(self.begin_cut(inode, until).await?),
            None => None,
        };
        let _turn = inode.turn.lock().await;
        let scope = Scope::Session(inode.incarnation);
        let writes = inode.lock().writeback.writes();
        let answer = self.setattr_plain(inode.ino, handle, set, caller, scope, until).await?;
        let mut state = inode.lock();
        if (set.mtime.is_some() || set.size.is_some()) && state.writeback.writes() == writes {
            // This time stands, also when bytes that were buffered before it go out after it.
            state.attrs.clear_touched();
        }
        if let Some(size) = set.size {
            // Not before: until the master cut the file, readers see what was written, and a refusal loses nothing.
            self.memory.free(state.buffer.truncate(size) + state.drop_ahead());
            state.cut_at(size, self.session.facts().chunk_size);
        }
        if !state.is_dead() {
            state.take_answer(&answer);
        }
        let shown = state.show(answer.body);
        drop(state);
        drop(cut);
        Ok(shown)
    }

    /// Before a truncation: nothing under way, and the master knows how far the bytes reach that it has to
    /// cut. Writes wait until the answer is dropped.
    pub(crate) async fn begin_cut(self: &Arc<Self>, inode: &Arc<Inode>, until: Until) -> Result<Cut<N>> {
        let cut = self.close_gate(inode, until).await?;
        let behind = {
            let state = inode.lock();
            state.may_buffer() && state.size.needs_commit()
        };
        if behind {
            Box::pin(self.commit(inode, Extra::default(), until)).await?;
        }
        Ok(cut)
    }

    /// Nothing is under way, what is dirty stays, writes wait, and nothing is fetched ahead, until the answer is
    /// dropped.
    pub(crate) async fn close_gate(self: &Arc<Self>, inode: &Arc<Inode>, until: Until) -> Result<Cut<N>> {
        until.bound(inode.until(|state| state.grant.try_begin_cut().then_some(()))).await?;
        let cut = Cut { shared: Arc::clone(self), inode: Arc::clone(inode) };
        until
            .bound(inode.until(|state| (state.is_dead() || state.buffer.flights() == 0).then_some(())))
            .await?;
        self.memory.free(inode.lock().drop_ahead());
        Ok(cut)
    }

    /// Returns a directory's attributes as of this client's last change, while their lease holds.
    fn dir_attr(&self, ino: Ino) -> Option<ToldAttr> {
        let seen = lock(&self.attrs).dirs.get(&ino)?.seen;
        (!self.trust(ino, seen.told).is_zero()).then_some(seen)
    }

    /// Records whether an inode is bare, for as long as `told` holds.
    pub(crate) fn note_attr(&self, attr: &Attr, told: Told) {
        lock(&self.attrs).note(attr, told);
    }
}

/// A truncation, or a write of zeros, under way: opens the gate again when dropped.
pub(crate) struct Cut<N: Net> {
    shared: Arc<Shared<N>>,
    inode: Arc<Inode>,
}

impl<N: Net> Drop for Cut<N> {
    fn drop(&mut self) {
        let mut state = self.inode.lock();
        state.grant.end_cut();
        self.shared.pump(&self.inode, &mut state);
        drop(state);
        self.inode.changed.notify_waiters();
    }
}
