//! Pauses buffered changes while the master takes a snapshot.
//!
//! Invariant: once a pause is reported as flushed, every change to its files that has returned is on the replicas and
//! committed. Changes that bypass the write buffer continue. They are on the replicas when they return.
//!
//! Stores into mappings are written back first, because a pause would block their writeback.
//!
//! A pause names inode numbers, so it also covers a file whose open has not completed here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use dfs_proto::ids::Ino;
use dfs_proto::protect::{PAUSE_LEASE_MS, Pause, Paused};
use dfs_proto::units::Micros;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::deadline::Until;
use crate::env::Env;
use crate::error::Error;
use crate::inode::{Inode, InodeTable, State};
use crate::io::Io;
use crate::io::sync_all::unless_deleted;
use crate::net::Net;
use crate::rpc::Scope;

/// The pauses in force, by number. Separate from [`Io`], because the loss of a link ends them from within the RPC layer.
pub(crate) struct Pauses<N: Net> {
    env: Arc<Env<N>>,
    inodes: Arc<InodeTable>,
    /// Spares writers the lock while there is none. Changed under the lock.
    any: AtomicBool,
    all: Mutex<BTreeMap<u64, Entry>>,
}

#[derive(Debug)]
struct Entry {
    inos: BTreeSet<Ino>,
    /// On the monotonic clock, because a skip must not end a pause that the master still counts on.
    expires: Micros,
    flush: Flush,
    /// False while the mappings are written back.
    blocks_writers: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Flush {
    /// The flush has not begun, or has failed. The master's next message starts it.
    Due,
    /// Holds a number of its own: the flush of an expired pause can outlast the start of the next one.
    Running(u64),
    Done,
}

impl<N: Net> Pauses<N> {
    pub(crate) fn new(env: &Arc<Env<N>>, inodes: &Arc<InodeTable>) -> Arc<Pauses<N>> {
        let (env, inodes) = (Arc::clone(env), Arc::clone(inodes));
        Arc::new(Pauses { env, inodes, any: AtomicBool::new(false), all: Mutex::default() })
    }

    /// Returns whether the file is paused. The caller holds the inode's lock, so the pause's flush covers whatever it
    /// changes after a `false`.
    pub(super) fn is_paused(&self, inode: &Inode, _locked: &State) -> bool {
        self.any.load(Ordering::Acquire) && self.blocks(inode.ino)
    }

    fn blocks(&self, ino: Ino) -> bool {
        self.all.lock().values().any(|entry| entry.blocks_writers && entry.inos.contains(&ino))
    }

    /// Ends all pauses.
    pub(crate) fn unpause_writers(&self) {
        self.end_pauses(|_| true);
    }

    /// Ends the pauses whose lease has expired.
    pub(crate) fn expire_pauses(&self) {
        let now = self.env.net.now();
        self.end_pauses(|entry| entry.expires <= now);
    }

    fn end_pauses(&self, ends: impl Fn(&Entry) -> bool) {
        let ended: Vec<_> = {
            let mut all = self.all.lock();
            let ended = all.extract_if(.., |_, entry| ends(entry)).collect();
            self.any.store(!all.is_empty(), Ordering::Release);
            ended
        };
        let inos = ended.into_iter().flat_map(|(_, entry)| entry.inos);
        inos.filter_map(|ino| self.inodes.get(ino)).for_each(|inode| inode.changed.notify_waiters());
    }
}

impl<N: Net> Io<N> {
    /// Begins or extends a pause, and reports its state to the master.
    pub(crate) fn pause_writers(self: &Arc<Self>, Pause { number, inos }: Pause) {
        let (running, expires) =
            (Flush::Running(self.env.number()), self.env.net.now().plus_ms(PAUSE_LEASE_MS));
        // The writeback of a file that another pause blocks would wait for that one.
        let needs_writeback = |ino: &Ino| self.env.upcalls.may_be_dirty(*ino) && !self.pauses.blocks(*ino);
        let mapped: Vec<Ino> = inos.iter().copied().filter(needs_writeback).collect();
        let before = {
            let mut all = self.pauses.all.lock();
            self.pauses.any.store(true, Ordering::Release);
            let new = || Entry {
                inos: inos.iter().copied().collect(),
                expires,
                flush: Flush::Due,
                blocks_writers: mapped.is_empty(),
            };
            let entry = all.entry(number).or_insert_with(new);
            let before = entry.flush;
            entry.expires = expires;
            if before == Flush::Due {
                entry.flush = running;
            }
            before
        };
        let io = Arc::clone(self);
        self.env.spawn(async move {
            if before == Flush::Due {
                io.write_back_mappings(number, mapped).await;
                let flush = io.flush_paused(&inos).await;
                let mut all = io.pauses.all.lock();
                if let Some(entry) = all.get_mut(&number).filter(|entry| entry.flush == running) {
                    entry.flush = flush;
                }
            }
            io.report_pause(number).await;
        });
    }

    /// Writes back the mappings of these files, unless the pause blocks writers already, and makes it do so.
    async fn write_back_mappings(self: &Arc<Self>, number: u64, inos: Vec<Ino>) {
        if self.pauses.all.lock().get(&number).is_none_or(|entry| entry.blocks_writers) {
            return;
        }
        let mut tasks = JoinSet::new();
        for ino in inos {
            let io = Arc::clone(self);
            self.env.spawn_in(&mut tasks, async move { io.cache.invalidate(ino).await });
        }
        while tasks.join_next().await.is_some() {}
        self.pauses.all.lock().entry(number).and_modify(|entry| entry.blocks_writers = true);
    }

    async fn flush_paused(self: &Arc<Self>, inos: &[Ino]) -> Flush {
        let mut tasks = self.spawn_flushes(inos.iter().filter_map(|ino| self.inodes.get(*ino)));
        let mut flush = Flush::Done;
        while let Some(flushed) = tasks.join_next().await {
            if let Err(error) = unless_deleted(flushed.unwrap_or(Err(Error::Io))) {
                log::warn!("cannot flush a file for a snapshot: {error}; retrying");
                flush = Flush::Due;
            }
        }
        flush
    }

    /// Reports the state of a pause once. If the report is lost, the master repeats the pause.
    async fn report_pause(&self, number: u64) {
        let Some(flush) = self.pauses.all.lock().get(&number).map(|entry| entry.flush) else { return };
        let paused = Paused { number, flushed: flush == Flush::Done };
        let until = Until::within(self.env.config.master_deadline);
        if let Err(error) = self.rpc.apply_once(&paused, Scope::Any, until, drop).await {
            log::debug!("cannot answer a pause: {error}");
        }
    }
}
