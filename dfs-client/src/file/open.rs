//! Opens a file at the master, and installs the reply in the inode table.

use std::sync::Arc;

use dfs_proto::ids::{Handle, Ino, LogIndex};
use dfs_proto::meta::{Access, Grant, GrantKind, Open, Opened};

use crate::config::{Caller, SetAttrs};
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::file::Files;
use crate::inode::{FileHandle, Inode, Pages, State};
use crate::io::Barrier;
use crate::lease::{CachedAttr, LeaseStamp};
use crate::net::Net;
use crate::rpc::{Reply, Scope};

/// The parameters of an open that the master has accepted.
#[derive(Clone)]
pub(crate) struct Opening<N: Net> {
    pub(crate) handle: Handle,
    pub(crate) access: Access,
    pub(crate) truncate: Option<Truncate<N>>,
}

/// How an open with O_TRUNC is ordered with this client's writes.
#[derive(Clone)]
pub(crate) enum Truncate<N: Net> {
    /// This client's writes wait until the reply is applied, even if the caller is cancelled.
    Gated(Arc<Barrier<N>>),
    /// The file was not known to be open here.
    Blind,
    /// A second request truncates the file.
    Separate,
}

/// The purpose of an open at the master.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OpenMode {
    Plain,
    Truncate,
    /// Opens it as an [appender](Handle::for_append).
    Append,
    /// Runs the file as a program.
    Execute,
    /// Reads a file in the trash.
    Trashed,
    /// Restores an open of an earlier session.
    Reopen {
        executes: bool,
        appends: bool,
    },
}

/// A handle from [`Files::install`]. If no caller is left to take it, it is released.
pub(crate) struct Installed<N: Net> {
    files: Arc<Files<N>>,
    attr: CachedAttr,
    pub(crate) file: FileHandle,
    /// This client wrote to the file during an ungated truncation, in unknown order.
    truncate_again: bool,
    is_taken: bool,
}

impl<N: Net> Drop for Installed<N> {
    fn drop(&mut self) {
        if !self.is_taken {
            self.files.release(self.file.clone());
        }
    }
}

impl<N: Net> Installed<N> {
    /// Takes the handle. A repeated truncation closes the gate, which orders all of this client's writes before it.
    pub(crate) async fn finish(mut self, caller: Caller, until: Until) -> Result<(CachedAttr, FileHandle)> {
        if self.truncate_again {
            let (open, set) = (self.file.open(), SetAttrs { size: Some(0), ..SetAttrs::default() });
            let attr =
                Box::pin(self.files.setattr_open(&open.inode, Some(open.id), set, caller, until)).await?;
            // The reply to a change is returned without a lease.
            self.attr = CachedAttr { attr: attr.ok_or(Error::Io)?, told: LeaseStamp::default() };
        }
        Ok((self.attr, self.take()))
    }

    pub(super) fn take(mut self) -> FileHandle {
        self.is_taken = true;
        self.file.clone()
    }
}

impl<N: Net> Files<N> {
    /// Holds back this client's writes to a file that an open is about to truncate.
    async fn order_truncation(&self, ino: Ino, access: Access, until: Until) -> Result<Truncate<N>> {
        let Some(inode) = self.inodes.get(ino) else { return Ok(Truncate::Blind) };
        let barrier = self.io.begin_truncate(&inode, until).await?;
        // A snapshot delays write opens until the buffered data is flushed, which the closed gate would prevent.
        Ok(if access.write && barrier.holds_data() {
            Truncate::Separate
        } else {
            Truncate::Gated(Arc::new(barrier))
        })
    }

    /// Opens a file at the master.
    pub(crate) async fn open_file(
        self: &Arc<Self>,
        ino: Ino,
        access: Access,
        mode: OpenMode,
        caller: Caller,
        until: Until,
    ) -> Result<(CachedAttr, FileHandle)> {
        let truncate = match mode {
            OpenMode::Truncate => Some(Box::pin(self.order_truncation(ino, access, until)).await?),
            _ => None,
        };
        let truncates = matches!(truncate, Some(Truncate::Gated(_) | Truncate::Blind));
        loop {
            let handle = self.session.handle();
            let shares = self.env.shares_databases.load(std::sync::atomic::Ordering::Relaxed);
            let handle = match mode {
                OpenMode::Plain | OpenMode::Truncate if shares => handle.for_shared_database(),
                OpenMode::Plain | OpenMode::Truncate => handle,
                OpenMode::Execute => handle.for_execute(),
                OpenMode::Trashed => handle.for_trash(),
                OpenMode::Append => handle.for_append(),
                OpenMode::Reopen { executes: true, .. } => handle.for_reopen().for_execute(),
                OpenMode::Reopen { appends: true, .. } => handle.for_reopen().for_append(),
                OpenMode::Reopen { .. } => handle.for_reopen(),
            };
            let incarnation = self.session.incarnation();
            let make = |creds| Open { ino, handle, access, truncate: truncates, creds };
            let (files, opening) = (Arc::clone(self), Opening { handle, access, truncate: truncate.clone() });
            let step = move |reply| files.install(&opening, reply);
            match self.rpc.apply_as(caller, Scope::Any, until, make, step).await {
                // The outcome is unknown, but any handle that it opened ended with that session.
                Err(Error::Io) if !truncates && self.session.incarnation() != incarnation => {}
                installed => return installed?.finish(caller, until).await,
            }
        }
    }

    /// Applies the reply to an open to the inode, and creates the handle.
    pub(crate) fn install(self: &Arc<Self>, new: &Opening<N>, reply: Reply<Opened>) -> Installed<N> {
        self.session.assert_in_step();
        let Opening { handle, access, ref truncate } = *new;
        let Opened { attr, grant, first, allowance, quotas, xattrs, was_taken_over } = reply.body;
        let (attr, chunk) = (CachedAttr { attr, told: reply.told }, self.session.facts().chunk_size);
        self.cache.note_attr(&attr, attr.told);
        if let Some(summary) = xattrs {
            self.cache.note_summary(&attr, summary.into());
        }
        if truncate.is_some() {
            self.cache.note_written(attr.ino);
        }
        // Held until the inode is locked, so that it cannot be evicted in between.
        let mut inodes = self.inodes.lock();
        let new_inode = || Arc::new(Inode::new(attr.ino, self.session.incarnation(), chunk));
        let inode = Arc::clone(inodes.entry(attr.ino).or_insert_with(new_inode));
        let mut state = inode.lock();
        drop(inodes);
        self.io.restore_unsynced(attr.ino, &mut state);
        // A publish that timed out may have named a file that was then discarded.
        state.writeback.is_discarded = false;
        state.was_taken_over |= was_taken_over;
        let was_granted = state.is_granted();
        let truncate_again = truncate.as_ref().is_some_and(|how| match how {
            // If the inode was evicted meanwhile, its closed gate went with it.
            Truncate::Gated(barrier) if barrier.is_of(&inode) => false,
            Truncate::Gated(_) | Truncate::Blind => state.writeback.writes() > 0,
            Truncate::Separate => true,
        });
        if truncate_again {
            self.env.memory.free(state.drop_ahead());
        } else if truncate.is_some() {
            self.env.memory.free(state.truncate_to(attr.size, chunk));
            state.attrs.clear_touched();
        }
        if self.accepts(&inode, &mut state, grant, reply.index) {
            state.take_grant(grant, &attr, reply.index);
        } else {
            state.take_attr(&attr, reply.index);
        }
        state.handles.is_turn_refused = grant.kind == GrantKind::None && !state.may_cache();
        if let Some(idle) = state.handles.insert(handle, access) {
            self.idle.lock().remove(&idle);
        }
        if !state.may_cache() {
            state.locations_mut().clear();
        }
        state.sync.note_change(reply.index);
        if access.write {
            let hints = quotas.unwrap_or_default();
            let pool = allowance.map(|_| self.io.pool(hints.pool));
            if let (Some(own), Some(allowance), None) = (&pool, allowance, hints.pool) {
                own.start(allowance, reply.sent);
            }
            state.take_quotas(pool, hints, &attr);
        }
        if let Some(place) = first.filter(|place| !state.acked.may_be_gone(place.index, place.chunk())) {
            state.take_place(&Arc::new(place), reply.index);
        }
        let pages = match (state.is_granted(), was_granted) {
            (false, _) => Pages::Uncached,
            (true, false) => Pages::Fresh,
            (true, true) => Pages::Kept,
        };
        let file = FileHandle::new(&inode, &mut state, &attr, handle, access, pages);
        let attr = CachedAttr { attr: state.show(*attr), ..attr };
        Installed { files: Arc::clone(self), attr, file, truncate_again, is_taken: false }
    }

    /// Returns whether the grant in the reply to an open is new and valid. Starts any return that the reply calls for.
    fn accepts(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        state: &mut State,
        granted: Grant,
        index: LogIndex,
    ) -> bool {
        let held = state.grant();
        let is_new = granted.id > held.id && granted.kind >= held.kind;
        if granted.kind == GrantKind::None {
            // The master is recalling the held grant, although that message may have been lost.
            if state.may_cache() {
                self.give_back(inode, state, held.id);
            }
        } else if is_new && self.returns.lock().voids(granted.id, index) {
            self.give_back(inode, state, granted.id);
        } else {
            return is_new;
        }
        false
    }
}
