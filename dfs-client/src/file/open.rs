//! Opening and closing files, and what is kept of a file after its last close: the grant, so that the
//! next open needs no recall, until there are too many.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use dfs_proto::ids::{ChunkId, GrantId, Handle, Ino};
use dfs_proto::meta::{
    Access, Commit, Create, Created, Grant, GrantKind, Name, NewMode, Open, Opened, Release,
};
use dfs_proto::units::ChunkIndex;
use tokio::sync::Notify;

use crate::client::Client;
use crate::config::Caller;
use crate::error::{Error, Result};
use crate::file::recall::Back;
use crate::inode::{FileHandle, Gate, Inode, Pages, SetAttrs};
use crate::lease::{Told, ToldAttr};
use crate::namespace::Cut;
use crate::net::Net;
use crate::rpc::{Answer, Scope};
use crate::session::View;
use crate::shared::{Shared, Until, lock};

/// How long closed handles are gathered into one message.
const RELEASE_GATHER: Duration = Duration::from_millis(10);
/// Most handles of one message.
const RELEASE_BATCH: usize = 1024;
/// Grants of closed files given back in one message.
const GRANTS_BACK_BATCH: usize = 64;

/// Handles that were closed and that the master has yet to hear of, with the count of writes given up if it has not
/// heard of them.
#[derive(Debug, Default)]
pub(crate) struct Releases {
    list: Mutex<Vec<(Ino, Handle, Option<u64>)>>,
    wake: Notify,
}

impl Releases {
    /// Has the sender look whether the client was shut down.
    pub(crate) fn stop(&self) {
        self.wake.notify_one();
    }
}

/// An open that was answered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Opening {
    pub(crate) handle: Handle,
    pub(crate) access: Access,
    pub(crate) truncate: Option<Truncate>,
}

/// How an open cuts the file at the master.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Truncate {
    /// Writes through this mount wait meanwhile.
    Gated,
    /// The file was not known to be open here.
    Blind,
}

/// The purpose of an open at the master.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OpenMode {
    Plain,
    Truncate(Truncate),
    /// Restores an open of an earlier session.
    Reopen,
}

/// What became of an open that was answered.
pub(crate) enum Installed {
    Open(ToldAttr, FileHandle),
    /// Others here have written while the file was cut blindly, before the cut or after it: it is cut again, with the
    /// gate closed, so that all of that is before.
    CutAgain(FileHandle),
    /// The link that it came over is gone: the session may have been taken up without this open, which the master
    /// forgets then.
    Again,
}

/// Counts an open as under way: it may bring a grant that is on its way back.
pub(crate) struct OpenTurn<'a, N: Net> {
    shared: &'a Shared<N>,
    number: u64,
}

impl<'a, N: Net> OpenTurn<'a, N> {
    pub(crate) fn begin(shared: &'a Shared<N>) -> OpenTurn<'a, N> {
        OpenTurn { shared, number: lock(&shared.returns).begin_open() }
    }
}

impl<N: Net> Drop for OpenTurn<'_, N> {
    fn drop(&mut self) {
        lock(&self.shared.returns).end_open(self.number);
    }
}

impl<N: Net> Client<N> {
    /// O_CREAT: opens the file of that name, and makes it when there is none.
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
        let until = shared.patience();
        let handle = shared.session.handle();
        let _turn = OpenTurn::begin(shared);
        shared.may_come(parent, name);
        let (name, mode) = (Name::from(name), mode.into());
        let make = |creds| {
            let (name, mode, umasked) = (name.clone(), mode.masked(), mode.taken());
            Create { parent, name, mode, umasked, handle, access, exclusive, truncate, creds }
        };
        let answer = shared.ask_as(caller, Scope::Any, until, make).await?;
        let (made, dirs_told) = (answer.body.new, shared.note_dirs(&answer));
        // Of a file that was there the name is not promised.
        let told = if made {
            shared.told_of_new(answer.body.opened.attr, answer.told, dirs_told).told
        } else {
            Told::default()
        };
        let Answer { body: Created { opened, .. }, index, link, .. } = answer;
        if made {
            shared.dir_was_changed(parent, index);
        }
        if made && dirs_told.is_none() {
            shared.changed_attrs(parent);
        }
        let ino = opened.attr.ino;
        shared.note_attr(&opened.attr, told);
        let truncate = truncate.then_some(Truncate::Blind);
        let new = Opening { handle, access, truncate };
        let cut = match shared.install(new, Answer { body: opened, index, link, dirs: None, told }) {
            Installed::Open(attr, file) => {
                let open = file.open();
                let mut state = open.inode.lock();
                state.attrs.set_newly_created(made && access.write);
                if made {
                    let grant = state.grant.id();
                    state.sync.note_alone(grant);
                }
                drop(state);
                return Ok((attr, file));
            }
            Installed::CutAgain(file) => Some(file),
            Installed::Again => None,
        };
        // Awaited in one place: the future would have room for the answer twice else.
        let again = async {
            match cut {
                Some(file) => shared.cut_again(file, caller, until).await,
                None => shared.open_file(ino, access, OpenMode::Plain, caller, until).await,
            }
        };
        Box::pin(again).await
    }

    pub async fn open(&self, ino: Ino, access: Access, truncate: bool, caller: Caller) -> Result<FileHandle> {
        let shared = &self.shared;
        let until = shared.patience();
        shared.settle_pending(ino, until).await?;
        if !access.write
            && !truncate
            && let Some(file) =
                shared.opened_early(ino, caller).await.or_else(|| shared.open_kept(ino, access, caller))
        {
            return Ok(file);
        }
        let cut = if truncate { shared.cut_for_open(ino, until).await? } else { None };
        let _turn = OpenTurn::begin(shared);
        let how = if cut.is_some() { Truncate::Gated } else { Truncate::Blind };
        let mode = if truncate { OpenMode::Truncate(how) } else { OpenMode::Plain };
        let (_, file) = shared.open_file(ino, access, mode, caller, until).await?;
        drop(cut);
        Ok(file)
    }

    /// The last user of the handle is gone. Does not wait.
    pub fn release(&self, handle: FileHandle) {
        self.shared.release(handle);
    }
}

impl<N: Net> Shared<N> {
    async fn cut_for_open(self: &Arc<Self>, ino: Ino, until: Until) -> Result<Option<Cut<N>>> {
        match self.inode(ino) {
            Some(inode) => Ok(Some(self.begin_cut(&inode, until).await?)),
            None => Ok(None),
        }
    }

    /// Opens, and once more if the link broke before the answer was taken in.
    pub(crate) async fn open_file(
        self: &Arc<Self>,
        ino: Ino,
        access: Access,
        mode: OpenMode,
        caller: Caller,
        until: Until,
    ) -> Result<(ToldAttr, FileHandle)> {
        let truncate = if let OpenMode::Truncate(how) = mode { Some(how) } else { None };
        loop {
            let handle = self.session.handle();
            let handle = if mode == OpenMode::Reopen { handle.for_reopen() } else { handle };
            let incarnation = self.session.incarnation();
            let make = |creds| Open { ino, handle, access, truncate: truncate.is_some(), creds };
            let answer = match self.ask_as(caller, Scope::Any, until, make).await {
                // Nobody knows whether it was done, and what it has opened ended with that session.
                Err(Error::Io) if truncate.is_none() && self.session.incarnation() != incarnation => continue,
                answer => answer?,
            };
            self.note_attr(&answer.body.attr, answer.told);
            let new = Opening { handle, access, truncate };
            match self.install(new, answer) {
                Installed::Open(attr, file) => return Ok((attr, file)),
                Installed::CutAgain(file) => return Box::pin(self.cut_again(file, caller, until)).await,
                Installed::Again => {}
            }
        }
    }

    async fn cut_again(
        self: &Arc<Self>,
        file: FileHandle,
        caller: Caller,
        until: Until,
    ) -> Result<(ToldAttr, FileHandle)> {
        let open = file.open();
        let set = SetAttrs { size: Some(0), ..SetAttrs::default() };
        match self.setattr_open(&open.inode, Some(open.id), set, caller, until).await {
            // What a change answers is shown, and not believed.
            Ok(attr) => Ok((ToldAttr { attr, told: Told::default() }, file)),
            Err(error) => {
                self.release(file);
                Err(error)
            }
        }
    }

    /// Makes a handle of the master's answer.
    pub(crate) fn install(self: &Arc<Self>, new: Opening, answer: Answer<Opened>) -> Installed {
        let Opening { handle, access, truncate } = new;
        let Opened { attr, grant, first } = answer.body;
        let told = answer.told;
        if truncate.is_some() {
            self.note_written(attr.ino);
        }
        let chunk = self.session.facts().chunk_size;
        // Held until the inode is: nobody forgets it in between, and who takes the session up or loses it, after the link
        // is gone, finds it with its handle.
        let mut inodes = lock(&self.inodes);
        let View { link, incarnation, .. } = self.session.view();
        if link != Some(answer.link) {
            return Installed::Again;
        }
        let new = || Arc::new(Inode::new(attr.ino, incarnation, chunk));
        let inode = Arc::clone(inodes.entry(attr.ino).or_insert_with(new));
        let mut state = inode.lock();
        drop(inodes);
        lock(&self.owed).take(attr.ino).pass_to(&mut state);
        let grant = self.grant_after(attr.ino, state.grant.current(), grant);
        let held = state.grant.note_open();
        let lost = state.grant.kind() == GrantKind::Write && grant.kind != GrantKind::Write;
        // An inode that was given up meanwhile took its closed gate with it.
        let gated = truncate == Some(Truncate::Gated) && state.grant.gate() == Gate::Cutting;
        let cut_again = truncate.is_some() && !gated && state.writeback.writes() > 0;
        if truncate.is_some() && !cut_again {
            self.memory.free(state.buffer.truncate(0) + state.drop_ahead());
            state.cut_at(attr.size, chunk);
            state.attrs.clear_touched();
        }
        // The write grant ended unnoticed, or is on its way back: what it let us buffer goes out as after a recall. Until
        // then it is held, and claimed should the master restart.
        let leaves = lost && !state.is_settled();
        if leaves && !state.grant.is_draining_current() {
            self.drain_grant(&inode, &mut state, None);
        }
        let draining = lost && (leaves || state.grant.gate() == Gate::Draining);
        if !draining {
            state.grant.take(grant);
        }
        if let Some(idle) = state.handles.insert(handle, access) {
            lock(&self.idle).remove(&idle);
        }
        if !held || !state.may_cache() {
            self.memory.free(state.drop_ahead());
            state.locations.clear();
        }
        state.sync.note_change(answer.index);
        state.attrs.note_change();
        state.take_attr(&ToldAttr { attr, told }, answer.index);
        if let Some(place) = first
            && !state.locations.may_be_gone(&place)
        {
            state.take_place(&Arc::new(place));
        }
        let pages = match (!draining && state.may_cache(), held) {
            (false, _) => Pages::Uncached,
            (true, false) => Pages::Fresh,
            (true, true) => Pages::Kept,
        };
        let file = FileHandle::new(&inode, &mut state, &attr, handle, access, pages);
        let shown = ToldAttr { attr: state.show(attr), told };
        drop(state);
        if cut_again { Installed::CutAgain(file) } else { Installed::Open(shown, file) }
    }

    /// What counts of the grant that is held and the one that an open was answered with.
    fn grant_after(&self, ino: Ino, held: Grant, given: Grant) -> Grant {
        if self.is_on_its_way_back(ino, given.id) {
            // The master answered the open before it had heard of that.
            return Grant { kind: GrantKind::None, ..given };
        }
        // Given before the one that is held, by an answer that came first.
        let older = given.kind != GrantKind::None && given.id < held.id;
        if older { held } else { given }
    }

    /// The handle is gone, and nothing of it is left to write.
    pub(super) fn closed(self: &Arc<Self>, inode: &Arc<Inode>, handle: Handle) {
        let mut state = inode.lock();
        if state.handles.remove(handle).is_some_and(|access| access.write) {
            self.note_written(inode.ino);
        }
        state.attrs.set_newly_created(false);
        let left = state.ops.unreported();
        let last = state.handles.is_empty();
        if state.is_dead() {
            return;
        }
        if last {
            self.memory.free(state.drop_ahead());
            let number = self.number();
            state.handles.mark_idle(number);
            lock(&self.idle).insert(number, Arc::clone(inode));
        } else {
            self.memory.free(state.ahead.evict(|_, slot| slot.owner() == handle));
        }
        drop(state);
        let many = {
            let mut list = lock(&self.releases.list);
            list.push((inode.ino, handle, left));
            list.len() == 1 || list.len() >= RELEASE_BATCH
        };
        if many {
            self.releases.wake.notify_one();
        }
        if last {
            self.trim_idle();
        }
    }

    /// Gives back the oldest grants beyond the bound, some at a time: a message for each file that is closed would
    /// cost as much as its close.
    fn trim_idle(self: &Arc<Self>) {
        let most = self.config.idle_grants;
        let oldest = {
            let mut idle = lock(&self.idle);
            if idle.len() < most + (most / 2).clamp(1, GRANTS_BACK_BATCH) {
                return;
            }
            let mut oldest = Vec::with_capacity(idle.len() - most);
            while idle.len() > most {
                oldest.extend(idle.pop_first());
            }
            oldest
        };
        let shared = Arc::clone(self);
        self.spawn(async move { shared.give_up(oldest).await });
    }

    /// Forgets idle inodes and gives their grants back. One that has still to be settled may wait for long: the
    /// others don't wait for it.
    async fn give_up(self: Arc<Self>, idle: Vec<(u64, Arc<Inode>)>) {
        let incarnation = self.session.incarnation();
        let mut back = Vec::with_capacity(idle.len());
        for (number, inode) in idle {
            if inode.incarnation == incarnation && inode.lock().is_settled() {
                back.extend(self.forget_idle(&inode, number).await);
                continue;
            }
            let shared = Arc::clone(&self);
            self.spawn(async move {
                // Of a file that is gone nothing is left to settle.
                let settled = shared.settle(&inode, shared.patience()).await;
                if matches!(settled, Ok(()) | Err(Error::Stale))
                    && let Some(grant) = shared.forget_idle(&inode, number).await
                {
                    shared.send_back(vec![grant], inode.incarnation).await;
                }
            });
        }
        self.pay_debts();
        if !back.is_empty() {
            self.send_back(back, incarnation).await;
        }
    }

    /// Forgets an inode that is still idle and settled; the grant that is to be given back for it.
    async fn forget_idle(&self, inode: &Inode, number: u64) -> Option<Back> {
        let (grant, left, unused) = {
            let mut inodes = lock(&self.inodes);
            let mut state = inode.lock();
            let reopened = !state.handles.is_idle_as(number);
            if reopened || state.is_dead() || !state.is_settled() || state.grant.gate() != Gate::Open {
                return None;
            }
            // Its handles, if any are still held by their owner, see a file that is not there any more.
            state.grant.evict();
            inodes.remove(&inode.ino);
            self.pass_errors_to_suspended(inode.ino, &state);
            lock(&self.owed).keep(inode.ino, &mut state, self.session.log_seen().1);
            self.session.raise_op_floor(state.ops.forget_all());
            let grant = state.grant.last_id();
            if grant != GrantId(0) {
                self.note_given(inode.ino, grant, state.ops.unreported());
            }
            (grant, state.ops.unreported(), state.locations.take_unused())
        };
        self.drop_unused(inode, unused).await;
        (grant != GrantId(0)).then_some(Back { ino: inode.ino, grant, left })
    }

    /// Gives back chunks that were allocated for us and never written.
    pub(super) async fn drop_unused(&self, inode: &Inode, unused: Vec<(ChunkIndex, ChunkId)>) {
        if unused.is_empty() {
            return;
        }
        let request = Commit { unused, ..Commit::nothing(inode.ino, inode.size_epoch()) };
        if let Err(error) = self.ask_in(&request, Scope::Session(inode.incarnation), self.patience()).await {
            // The file may be gone, and its chunks with it.
            log::debug!("cannot release unused chunks of inode {}: {error}", inode.ino);
        }
    }

    /// The master was told of so many writes that were given up.
    pub(super) fn master_knows_of(&self, left: Vec<(Ino, u64)>) {
        for (ino, count) in left {
            if let Some(inode) = self.inode(ino) {
                inode.lock().ops.note_reported(count);
            }
        }
    }

    /// Tells the master of closed handles, some milliseconds' worth in one message.
    pub(crate) async fn send_releases(self: Arc<Self>) {
        loop {
            self.releases.wake.notified().await;
            if self.session.view().closed {
                return;
            }
            if lock(&self.releases.list).len() < RELEASE_BATCH {
                tokio::time::sleep(RELEASE_GATHER).await;
            }
            self.release_now().await;
        }
    }

    /// Before a grant goes back: a handle that the master takes for open would keep whoever waits from a grant of his own.
    pub(super) async fn release_closed(self: &Arc<Self>, inode: &Arc<Inode>) {
        self.close_kept(inode);
        let untold = lock(&self.releases.list).iter().any(|(ino, ..)| *ino == inode.ino);
        if untold {
            self.release_now().await;
        }
    }

    async fn release_now(&self) {
        let incarnation = self.session.incarnation();
        let list = std::mem::take(&mut *lock(&self.releases.list));
        if list.is_empty() {
            return;
        }
        let left: Vec<_> = list.iter().filter_map(|(ino, _, left)| left.map(|left| (*ino, left))).collect();
        let request = Release {
            handles: list.into_iter().map(|(ino, handle, _)| (ino, handle)).collect(),
            unsettled: left.iter().map(|(ino, _)| *ino).collect(),
        };
        match self.ask_in(&request, Scope::Session(incarnation), Until::NEVER).await {
            Ok(_) => self.master_knows_of(left),
            Err(error) => log::debug!("cannot report closed handles: {error}"),
        }
    }

    /// Releases a handle. Its unlocks and its flush continue in the background.
    pub(crate) fn release(self: &Arc<Self>, handle: FileHandle) {
        let open = self.unbind(&handle);
        let inode = &open.inode;
        let (settled, lockers) = {
            let mut state = inode.lock();
            state.handles.unbind(open.id);
            state.errors.released(*lock(&open.seen));
            (state.is_settled(), state.locks.close_handle(open.id))
        };
        if settled && lockers.is_empty() {
            if !self.keep(&open) {
                self.closed(inode, open.id);
            }
        } else {
            let (shared, inode, id) = (Arc::clone(self), Arc::clone(inode), open.id);
            self.spawn(async move {
                if !lockers.is_empty() {
                    shared.unlock_released(&inode).await;
                }
                if let Err(error) = shared.settle(&inode, shared.patience()).await {
                    log::warn!(ino:% = inode.ino; "flush on close failed: {error}");
                    // Its writes may still be under way.
                    inode.lock().ops.note_abandoned();
                }
                shared.closed(&inode, id);
            });
        }
    }
}
