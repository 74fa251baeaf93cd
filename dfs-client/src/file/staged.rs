//! Keeps inodes staged ahead, so that a queued creation has its number at once. Each is an empty file without a name, which the
//! master frees when this client closes it or fails. Those for regular files come with their first chunk.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{Access, CreateStaged, NewMode, Opened, STAGED_MAX, StageBatch, StagedFor};
use dfs_proto::note::FileNote;
use dfs_proto::previous::OneOrMany;
use dfs_proto::units::Micros;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::config::Caller;
use crate::deadline::Until;
use crate::dirs::Purpose;
use crate::error::{Error, Result};
use crate::file::{Files, Installed, Opening};
use crate::inode::{FileHandle, Pages, Phase};
use crate::lease::CachedAttr;
use crate::net::Net;
use crate::rpc::{Reply, Scope};

const READ_WRITE: Access = Access { read: true, write: true };
/// The bounds on a pool's size. Between them it is half of the number taken, which limits the waste at the end of a burst.
const POOL_MIN: usize = 4;
const POOL_MAX: usize = 2 * STAGED_MAX as usize;
/// A pool is dropped after this long without use.
const IDLE_MS: u64 = 1_000;
/// Nothing is staged for a purpose for this long after a quota has refused it, or has changed.
const REFUSED_MS: u64 = 2_000;
/// An older inode is not used: its chunk's placement is outdated, and its capability is about to expire.
const AGE_MAX_MS: u64 = 10_000;

#[derive(Debug)]
pub(crate) struct Staged {
    pub(crate) ino: Ino,
    pub(crate) incarnation: u64,
    id: Handle,
    /// `None` for a future directory or symlink, which stays out of the inode table.
    file: Option<FileHandle>,
    since: Micros,
}

#[derive(Debug, Default)]
struct Pool {
    ready: VecDeque<Staged>,
    in_flight: usize,
    taken: usize,
    used: Micros,
    /// Nothing is staged until then.
    paused_until: Micros,
}

#[derive(Debug, Default)]
pub(super) struct Staging {
    pools: Mutex<BTreeMap<Purpose, Pool>>,
    arrived: Notify,
}

impl<N: Net> Files<N> {
    /// Takes a staged inode, and stages more in `dir`. Returns `None` if the master has refused them.
    pub(crate) async fn take_staged(
        self: &Arc<Self>,
        purpose: Purpose,
        dir: Ino,
        caller: Caller,
        until: Until,
    ) -> Result<Option<Staged>> {
        let mut has_waited = false;
        loop {
            let mut arrived = std::pin::pin!(self.staging.arrived.notified());
            arrived.as_mut().enable();
            let (staged, more) = {
                let mut pools = self.staging.pools.lock();
                let pool = pools.entry(purpose).or_default();
                let staged = pool.ready.pop_front();
                let may_stage = !has_waited && self.env.now() >= pool.paused_until;
                if staged.is_none() && !may_stage && pool.in_flight == 0 {
                    return Ok(None);
                }
                (pool.taken, pool.used) = (pool.taken + usize::from(staged.is_some()), self.env.now());
                let (size, coming) =
                    ((pool.taken / 2).clamp(POOL_MIN, POOL_MAX), pool.ready.len() + pool.in_flight);
                let more = if coming <= size / 2 && may_stage { size - coming } else { 0 };
                let more = u8::try_from(more).unwrap_or(u8::MAX).min(STAGED_MAX);
                pool.in_flight += usize::from(more);
                (staged, more)
            };
            if more > 0 {
                self.env.spawn(Arc::clone(self).stage(purpose, dir, caller, more));
            }
            match staged {
                Some(staged) if self.is_usable(&staged) => return Ok(Some(staged)),
                Some(staged) => self.drop_staged(staged),
                None => {
                    // The requests wait for the queued changes of their directory.
                    self.dirs.send_now();
                    until.bound(arrived).await?;
                    has_waited = true;
                }
            }
        }
    }

    /// Returns whether a request for a staged inode is in flight.
    pub(super) fn is_staging(&self) -> bool {
        self.staging.pools.lock().values().any(|pool| pool.in_flight > 0)
    }

    fn is_usable(&self, staged: &Staged) -> bool {
        let has_grant = |file: &FileHandle| {
            let open = file.open();
            let state = open.inode.lock();
            state.may_buffer() && state.gate.is_open()
        };
        staged.incarnation == self.session.incarnation() && staged.file.as_ref().is_none_or(has_grant)
    }

    async fn stage(self: Arc<Self>, purpose: Purpose, parent: Ino, caller: Caller, count: u8) {
        let staged = self.request_staged(purpose, parent, caller, count).await;
        {
            let mut pools = self.staging.pools.lock();
            let pool = pools.entry(purpose).or_default();
            pool.in_flight -= usize::from(count);
            match staged {
                Ok(staged) => pool.ready.extend(staged),
                Err(Error::Quota) => {
                    (pool.paused_until, pool.taken) = (self.env.now().plus_ms(REFUSED_MS), 0)
                }
                Err(error) => log::debug!("cannot stage inodes in directory {parent}: {error}"),
            }
        }
        self.staging.arrived.notify_waiters();
    }

    /// Stages at least one inode, and at most `count`.
    async fn request_staged(
        self: &Arc<Self>,
        purpose: Purpose,
        parent: Ino,
        caller: Caller,
        count: u8,
    ) -> Result<Vec<Staged>> {
        let (handle, incarnation) = (self.session.handles(count), self.session.incarnation());
        let queued = Some(if purpose.is_file { StagedFor::File } else { StagedFor::Other });
        let (mode, count, files) = (NewMode::from(0o600), Some(count), Arc::clone(self));
        let make =
            |creds| StageBatch(CreateStaged { parent, name: None, mode, handle, creds, queued, count });
        let step = move |reply: Reply<OneOrMany<Opened>>| {
            let empty = reply.with_body(());
            let install = |(id, opened): (u64, Opened)| {
                let (attr, class) = (opened.attr, opened.quotas.and_then(|hints| hints.class));
                let opening = Opening { handle: Handle(id), access: READ_WRITE, truncate: None };
                if !purpose.is_file {
                    files.loose.lock().insert((attr.ino, opening.handle), true);
                }
                let file = purpose.is_file.then(|| files.install(&opening, empty.with_body(opened)));
                (attr, class, opening.handle, file)
            };
            (handle.0..).zip(reply.body.0).map(install).collect::<Vec<_>>()
        };
        let all = self.rpc.apply_as(caller, Scope::Session(incarnation), Until::NEVER, make, step).await?;
        let has_class = all.iter().all(|(_, class, ..)| *class == Some(purpose.quotas));
        // The directory may have changed since the request was decided.
        let has_owners = all.iter().all(|(attr, ..)| (attr.uid, attr.gid) == purpose.owners);
        let since = self.env.now();
        let staged = all.into_iter().map(|(attr, _, id, file)| Staged {
            ino: attr.ino,
            incarnation,
            id,
            file: file.map(Installed::take),
            since,
        });
        if has_class && has_owners {
            return Ok(staged.collect());
        }
        staged.for_each(|staged| self.drop_staged(staged));
        if has_class {
            return Err(Error::Stale);
        }
        self.dirs.return_outdated(parent, purpose.quotas);
        Err(Error::Quota)
    }

    /// Closes those of these inodes that are still staged, because their quota is short.
    pub(crate) fn recall_staged(self: &Arc<Self>, inos: &[Ino]) {
        let mut dropped = Vec::new();
        for pool in self.staging.pools.lock().values_mut() {
            if pool.ready.iter().any(|staged| inos.contains(&staged.ino)) {
                (pool.paused_until, pool.taken) = (self.env.now().plus_ms(REFUSED_MS), 0);
                dropped.extend(pool.ready.drain(..));
            }
        }
        dropped.into_iter().for_each(|staged| self.drop_staged(staged));
    }

    /// Closes a staged inode that has not got a name.
    pub(crate) fn drop_staged(self: &Arc<Self>, staged: Staged) {
        let Some(file) = staged.file else { return self.release_loose(staged.ino, staged.id) };
        {
            let open = file.open();
            let mut state = open.inode.lock();
            // The staged inode's chunk is deleted with it, and its grant is not worth keeping.
            state.locations_mut().clear();
            state.handles.is_published = true;
        }
        self.release(file);
    }

    /// Turns a staged file into the application's handle of a new file with these attributes.
    pub(crate) fn open_staged(
        &self,
        staged: &Staged,
        attr: &CachedAttr,
        note: Option<FileNote>,
        access: Access,
    ) -> Option<FileHandle> {
        let open = staged.file.as_ref()?.open();
        let mut state = open.inode.lock();
        state.attrs.drop_cached();
        state.locations_mut().set_note(note);
        let grant = state.grant().id;
        state.sync.note_alone(grant);
        state.handles.is_created = true;
        let pages = if state.may_cache() { Pages::Fresh } else { Pages::Uncached };
        let file = FileHandle::new(&open.inode, &mut state, attr, staged.id, access, pages);
        if state.is_dead() {
            // The session has ended since, and the queued creation with it.
            file.binding().phase = Phase::Failed;
        }
        drop(state);
        staged.file.iter().for_each(|old| drop(self.unbind(old)));
        Some(file)
    }

    /// Closes the staged inodes that are no longer of use, or all of them.
    pub(crate) fn sweep_staged(self: &Arc<Self>, all: bool) {
        let (now, mut dropped) = (self.env.now(), Vec::new());
        self.staging.pools.lock().retain(|_, pool| {
            let is_idle = all || now.ms_since(pool.used) >= IDLE_MS;
            while let Some(staged) =
                pool.ready.pop_front_if(|staged| is_idle || now.ms_since(staged.since) >= AGE_MAX_MS)
            {
                pool.taken = 0;
                dropped.push(staged);
            }
            !is_idle || pool.in_flight > 0 || now < pool.paused_until
        });
        dropped.into_iter().for_each(|staged| self.drop_staged(staged));
    }
}
