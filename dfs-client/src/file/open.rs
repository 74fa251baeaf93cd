//! Opens a file at the master, and installs the reply in the inode table.

use std::sync::Arc;

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{Access, Grant, GrantKind, Open, Opened};

use crate::config::{Caller, SetAttrs};
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::file::Files;
use crate::inode::{FileHandle, Gate, Pages};
use crate::io::Barrier;
use crate::lease::{Told, ToldAttr};
use crate::net::Net;
use crate::rpc::{Reply, Scope};
use crate::session::View;

/// The parameters of an open that the master has accepted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Opening {
    pub(crate) handle: Handle,
    pub(crate) access: Access,
    pub(crate) truncate: Option<Truncate>,
}

/// How an open with O_TRUNC is ordered with this client's writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Truncate {
    /// This client's writes wait during the open.
    Gated,
    /// The file was not known to be open here.
    Blind,
}

/// The purpose of an open at the master.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OpenMode {
    Plain,
    Truncate(Truncate),
    /// Runs the file as a program.
    Execute,
    /// Restores an open of an earlier session.
    Reopen {
        executes: bool,
    },
}

/// The outcome of [`Files::install`].
pub(crate) enum Installed {
    Open(ToldAttr, FileHandle),
    /// This client wrote to the file during an ungated truncation, in unknown order. The truncation is repeated with
    /// the gate closed, which orders all those writes before it.
    TruncateAgain(FileHandle),
    /// The reply's link is gone. The session may have been resumed without this open, in which case the master has
    /// dropped it.
    Again,
}

/// Counts an open as in flight until it is dropped. Its reply may carry a grant that is being returned.
pub(crate) struct OpenTurn<'a, N: Net> {
    files: &'a Files<N>,
    number: u64,
}

impl<'a, N: Net> OpenTurn<'a, N> {
    pub(crate) fn begin(files: &'a Files<N>) -> OpenTurn<'a, N> {
        OpenTurn { files, number: files.returns.lock().begin_open() }
    }
}

impl<N: Net> Drop for OpenTurn<'_, N> {
    fn drop(&mut self) {
        self.files.returns.lock().end_open(self.number);
    }
}

impl<N: Net> Files<N> {
    pub(crate) async fn barrier_for_open(&self, ino: Ino, until: Until) -> Result<Option<Barrier<N>>> {
        match self.inodes.get(ino) {
            Some(inode) => Ok(Some(self.io.begin_truncate(&inode, until).await?)),
            None => Ok(None),
        }
    }

    /// Opens a file at the master. Repeats the request if the link broke before the reply was installed.
    pub(crate) async fn open_file(
        self: &Arc<Self>,
        ino: Ino,
        access: Access,
        mode: OpenMode,
        caller: Caller,
        until: Until,
    ) -> Result<(ToldAttr, FileHandle)> {
        let truncate = if let OpenMode::Truncate(how) = mode { Some(how) } else { None };
        let turn = OpenTurn::begin(self);
        loop {
            let handle = self.session.handle();
            let shares = self.env.shares_databases.load(std::sync::atomic::Ordering::Relaxed);
            let handle = match mode {
                OpenMode::Plain | OpenMode::Truncate(_) if shares => handle.for_shared_database(),
                OpenMode::Plain | OpenMode::Truncate(_) => handle,
                OpenMode::Execute => handle.for_execute(),
                OpenMode::Reopen { executes: false } => handle.for_reopen(),
                OpenMode::Reopen { executes: true } => handle.for_reopen().for_execute(),
            };
            let incarnation = self.session.incarnation();
            let make = |creds| Open { ino, handle, access, truncate: truncate.is_some(), creds };
            let reply = match self.rpc.call_as(caller, Scope::Any, until, make).await {
                // The outcome is unknown, but any handle that it opened ended with that session.
                Err(Error::Io) if truncate.is_none() && self.session.incarnation() != incarnation => continue,
                reply => reply?,
            };
            self.cache.note_attr(&reply.body.attr, reply.told);
            let new = Opening { handle, access, truncate };
            match self.install(&turn, new, reply) {
                Installed::Open(attr, file) => return Ok((attr, file)),
                Installed::TruncateAgain(file) => {
                    return Box::pin(self.truncate_again(file, caller, until)).await;
                }
                Installed::Again => {}
            }
        }
    }

    pub(crate) async fn truncate_again(
        self: &Arc<Self>,
        file: FileHandle,
        caller: Caller,
        until: Until,
    ) -> Result<(ToldAttr, FileHandle)> {
        let open = file.open();
        let set = SetAttrs { size: Some(0), ..SetAttrs::default() };
        match self.setattr_open(&open.inode, Some(open.id), set, caller, until).await {
            // The reply to a change is returned without a lease.
            Ok(attr) => Ok((ToldAttr { attr, told: Told::default() }, file)),
            Err(error) => {
                self.release(file);
                Err(error)
            }
        }
    }

    /// Applies the reply to an open to the inode, and creates the handle. The turn must have begun before the request.
    pub(crate) fn install(
        self: &Arc<Self>,
        _turn: &OpenTurn<'_, N>,
        new: Opening,
        reply: Reply<Opened>,
    ) -> Installed {
        let Opening { handle, access, truncate } = new;
        let Opened { attr, grant, first, allowance, quotas } = reply.body;
        let told = reply.told;
        if truncate.is_some() {
            self.cache.note_written(attr.ino);
        }
        let chunk = self.session.facts().chunk_size;
        // Held until the inode is locked, so that it cannot be evicted in between. If the link is lost, the resume or
        // end of the session then finds the inode with its handle.
        let mut inodes = self.inodes.lock();
        let View { link, incarnation, .. } = self.session.view();
        if link != Some(reply.link) {
            return Installed::Again;
        }
        let inode = inodes.get_or_create(attr.ino, incarnation, chunk);
        let mut state = inode.lock();
        drop(inodes);
        self.io.restore_unsynced(attr.ino, &mut state);
        let (granted, grant) = (grant, self.grant_after(attr.ino, state.grant.current(), grant));
        // A publish that timed out may have named a file that was then discarded.
        state.writeback.set_discarded(false);
        let held = state.grant.note_open();
        let lost = state.grant.kind() == GrantKind::Write && grant.kind != GrantKind::Write;
        // If the inode was evicted meanwhile, its closed gate went with it.
        let gated = truncate == Some(Truncate::Gated) && state.grant.gate() == Gate::Truncating;
        let truncate_again = truncate.is_some() && !gated && state.writeback.writes() > 0;
        if truncate.is_some() && !truncate_again {
            self.env.memory.free(state.buffer.truncate(0) + state.drop_ahead());
            state.truncate_to(attr.size, chunk);
            state.attrs.clear_touched();
        }
        // The write grant ended unnoticed or is being returned, so the buffered data is flushed as after a recall.
        // Until then the grant stays held, and is claimed if the master restarts.
        let leaves = lost && !state.is_flushed();
        if leaves && !state.grant.is_draining_current() {
            self.drain_grant(&inode, &mut state, None);
        }
        let draining = lost && (leaves || state.grant.gate() == Gate::Draining);
        if !draining {
            state.grant.take(grant);
        }
        if let Some(idle) = state.handles.insert(handle, access) {
            self.idle.lock().remove(&idle);
        }
        if !held || !state.may_cache() {
            self.env.memory.free(state.drop_ahead());
            state.locations.clear();
        }
        state.sync.note_change(reply.index);
        state.attrs.note_change();
        state.take_attr(&ToldAttr { attr, told }, reply.index);
        if access.write {
            let hints = quotas.unwrap_or_default();
            let pool = allowance.map(|_| self.io.pool(hints.pool));
            if let (Some(own), Some(allowance), None) = (&pool, allowance, hints.pool) {
                own.start(allowance, reply.sent);
            }
            state.take_quotas(pool, hints, &attr);
        }
        if let Some(place) = first
            && !state.locations.may_be_gone(&place)
        {
            state.take_first_place(place, granted);
        }
        let pages = match (!draining && state.may_cache(), held) {
            (false, _) => Pages::Uncached,
            (true, false) => Pages::Fresh,
            (true, true) => Pages::Kept,
        };
        let file = FileHandle::new(&inode, &mut state, &attr, handle, access, pages);
        let shown = ToldAttr { attr: state.show(attr), told };
        drop(state);
        if truncate_again { Installed::TruncateAgain(file) } else { Installed::Open(shown, file) }
    }

    /// Returns the grant that is valid after an open, given the held one and the one in the reply.
    fn grant_after(&self, ino: Ino, held: Grant, granted: Grant) -> Grant {
        if self.is_returned(ino, granted.id) {
            // The master replied to the open before it learned of the return.
            return Grant { kind: GrantKind::None, ..granted };
        }
        // The reply that brought the held grant overtook this one.
        let older = granted.kind != GrantKind::None && granted.id < held.id;
        if older { held } else { granted }
    }
}
