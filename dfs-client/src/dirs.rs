//! Leased and granted directories: their cached entries, and the queue of changes that have returned but are not applied yet.
//!
//! The tables show the master's state with all queued changes applied. One lock covers them, the grants and the queue, so a
//! change enters all three at once. Requests that depend on queued changes wait for them ([`order`]).
//!
//! Owns that state, and sends no requests. May use `lease` and the folders below it. Its lock is taken after an inode's state
//! and before the leases.

mod attr_changes;
mod changes;
mod clock;
mod grants;
mod inherited;
mod order;
mod queue;
mod reads;
mod tables;

use std::sync::{Arc, OnceLock};

use dfs_proto::ids::Ino;
use dfs_proto::meta::Renewal;
use dfs_proto::units::Micros;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

pub(crate) use self::changes::{NewEntry, Purpose, QueuedSize, is_plain_name};
pub(crate) use self::grants::{Readiness, Target};
pub(crate) use self::queue::{Batch, Entry, Ticket, Verdict};
pub(crate) use self::reads::LeasedFile;

use self::clock::WallClock;
use self::grants::Grants;
use self::queue::Queue;
use self::tables::{NAME_BYTES, Tables};
use crate::config::Queueing;
use crate::deadline::wait_until;
use crate::env::Env;
use crate::lease::Leases;
use crate::net::Net;
use crate::session::Session;

/// The folders that this one uses, and its own state.
pub(crate) struct Dirs<N: Net> {
    pub(crate) env: Arc<Env<N>>,
    pub(crate) session: Arc<Session>,
    pub(crate) leases: Arc<Mutex<Leases>>,

    /// Unset while the client uses no directory leases.
    mode: OnceLock<Queueing>,
    state: Mutex<State>,
    /// Signals that queued changes were resolved, or that a request for a grant has ended.
    changed: Notify,
    /// Wakes the task that sends the queue.
    wake: Notify,
}

#[derive(Debug, Default)]
struct State {
    tables: Tables,
    grants: Grants,
    queue: Queue,
    wall: WallClock,
    /// The end of the last renewal. The tables may be used only until then.
    renewed_until: Micros,
    /// When a call was last served from the cached directory tables.
    used: Micros,
    /// When an application last opened a file for reading.
    opened: Micros,
}

impl<N: Net> Dirs<N> {
    pub(crate) fn new(env: &Arc<Env<N>>, session: &Arc<Session>) -> Arc<Dirs<N>> {
        Arc::new(Dirs {
            env: Arc::clone(env),
            session: Arc::clone(session),
            leases: Arc::default(),
            mode: OnceLock::new(),
            state: Mutex::default(),
            changed: Notify::new(),
            wake: Notify::new(),
        })
    }

    /// Starts to use directory leases. Returns false if that has happened before.
    pub(crate) fn enable(&self, mode: Queueing) -> bool {
        self.mode.set(mode).is_ok()
    }

    /// Sets the memory that the tables may use beyond their base size.
    pub(crate) fn set_extra_memory(&self, bytes: u64) {
        self.state.lock().tables.extra_names = usize::try_from(bytes / NAME_BYTES).unwrap_or(usize::MAX / 2);
    }

    pub(crate) fn queueing(&self) -> Queueing {
        self.mode.get().copied().unwrap_or(Queueing::Off)
    }

    /// Returns whether lookups and listings should ask for a lease.
    pub(crate) fn may_lease(&self) -> bool {
        self.mode.get().is_some()
    }

    /// Locks the state, unless the client uses no directory leases.
    fn lock(&self) -> Option<MutexGuard<'_, State>> {
        self.mode.get().map(|_| self.state.lock())
    }

    /// Waits until `test` returns a value.
    async fn until<T>(&self, mut test: impl FnMut(&mut State) -> Option<T>) -> T {
        wait_until(&self.changed, || test(&mut self.state.lock())).await
    }

    /// Extends the leases by the reply to a request that was sent at `sent`.
    pub(crate) fn renewed(&self, renewal: Renewal, sent: Micros) {
        self.session.assert_in_step();
        let Some(mut state) = self.lock() else { return };
        state.wall.observe(renewal.wall, sent, self.env.now());
        state.renewed_until = state.renewed_until.max(self.leases.lock().end_of(sent));
    }

    /// Handles a callback. Returns the directories among `ended` of which no cache holds anything.
    pub(crate) fn called_back(&self, changed: impl Iterator<Item = Ino>, ended: &[Ino]) -> Vec<Ino> {
        let Some(mut state) = self.lock() else { return Vec::new() };
        let (now, life) = (self.env.now(), self.leases.lock().life());
        let unused = ended.iter().copied().filter(|dir| state.tables.is_unused(*dir, now, life)).collect();
        ended.iter().for_each(|dir| state.tables.drop_table(*dir));
        changed.for_each(|ino| state.tables.forget(ino));
        unused
    }

    /// Drops the table of a directory that has a new parent, or none.
    pub(crate) fn drop_table(&self, dir: Ino) {
        self.lock().into_iter().for_each(|mut state| state.tables.drop_table(dir));
    }

    /// Drops all tables, and returns the grants, which are useless without them.
    pub(crate) fn revoke_all(&self) {
        let Some(mut state) = self.lock() else { return };
        state.tables.clear();
        state.renewed_until = Micros(0);
        self.return_all(&mut state);
    }
}
