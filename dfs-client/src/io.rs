//! The data path of a file within one session: reads, read-ahead, writes, writeback, fsync, fallocate and copies.
//!
//! Owns the dirty list, the pauses for snapshots, the quota pools and the unsynced state of evicted inodes. May use `lock` and the folders
//! below it.

mod barrier;
mod crowd;
mod deferred_setattr;
mod fallocate;
mod pause;
mod pipeline;
mod pools;
mod queued;
mod quota;
mod read;
mod readahead;
mod reflink;
mod seek;
mod server_copy;
mod sync;
mod sync_all;
mod unsynced_closed;
mod warm;
mod write;
mod writeback;

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::ids::{Ino, LogIndex};
use parking_lot::Mutex;

pub(crate) use self::barrier::Barrier;
pub(crate) use self::pause::Pauses;
pub(crate) use self::reflink::{OpenPlace, PARTS};
pub use self::seek::Seek;
pub(crate) use self::server_copy::Prepared;
pub(crate) use self::write::{Placed, Write};

use self::pools::Pools;
use self::unsynced_closed::UnsyncedFiles;
use crate::cache::Caches;
use crate::chunk::ChunkOps;
use crate::dirs::Dirs;
use crate::env::Env;
use crate::inode::{Inode, InodeTable, State};
use crate::lock::Locks;
use crate::net::Net;
use crate::rpc::Rpc;
use crate::session::Session;

/// The folders that this one uses, and its own state. Its locks are taken after the inode table and an inode's state.
pub(crate) struct Io<N: Net> {
    pub(crate) env: Arc<Env<N>>,
    pub(crate) session: Arc<Session>,
    pub(crate) dirs: Arc<Dirs<N>>,
    pub(crate) inodes: Arc<InodeTable>,
    pub(crate) cache: Arc<Caches<N>>,
    pauses: Arc<Pauses<N>>,
    pub(crate) rpc: Arc<Rpc<N>>,
    chunks: Arc<ChunkOps<N>>,
    pub(crate) locks: Arc<Locks<N>>,

    /// The dirty list: inodes with data to write or attributes to commit.
    dirty: Mutex<BTreeMap<Ino, Arc<Inode>>>,
    unsynced: Mutex<UnsyncedFiles>,
    pools: Mutex<Pools>,
}

impl<N: Net> Io<N> {
    pub(crate) fn new(chunks: &Arc<ChunkOps<N>>, locks: &Arc<Locks<N>>, pauses: Arc<Pauses<N>>) -> Arc<Self> {
        let ChunkOps { cache, rpc, .. } = &**chunks;
        let Caches { env, session, dirs, inodes, .. } = &**cache;
        Arc::new(Io {
            env: Arc::clone(env),
            session: Arc::clone(session),
            dirs: Arc::clone(dirs),
            inodes: Arc::clone(inodes),
            cache: Arc::clone(cache),
            pauses,
            rpc: Arc::clone(rpc),
            chunks: Arc::clone(chunks),
            locks: Arc::clone(locks),
            dirty: Mutex::default(),
            unsynced: Mutex::default(),
            pools: Mutex::default(),
        })
    }

    /// Returns a snapshot of the dirty list.
    pub(crate) fn dirty_inodes(&self) -> Vec<Arc<Inode>> {
        self.dirty.lock().values().cloned().collect()
    }

    /// Empties the dirty list at the end of a session.
    pub(crate) fn clear_dirty(&self) {
        self.dirty.lock().clear();
    }

    /// Takes over the unsynced state of an inode that leaves the table. `durable` is the last record known to be on the master's disk.
    pub(crate) fn keep_unsynced(&self, ino: Ino, state: &mut State, durable: LogIndex) {
        self.unsynced.lock().keep(ino, state, durable);
    }

    /// Returns that state to the inode when the file is opened again.
    pub(crate) fn restore_unsynced(&self, ino: Ino, state: &mut State) {
        self.unsynced.lock().take(ino).pass_to(state);
    }

    /// Records that the log record at `index` changed an inode.
    pub(crate) fn note_applied(&self, ino: Ino, index: LogIndex) {
        match self.inodes.get(ino) {
            Some(inode) => inode.lock().sync.note_change(index),
            None => {
                let durable = self.session.log_seen().1;
                self.unsynced.lock().note_change(ino, index, durable);
            }
        }
    }

    /// Records that a change of an inode that is not in the table was lost.
    pub(crate) fn note_loss(&self, ino: Ino) {
        self.unsynced.lock().note_loss(ino);
    }

    /// Marks the changes after `durable` to inodes that are not in the table as lost.
    pub(crate) fn tail_lost(&self, durable: LogIndex) {
        self.unsynced.lock().tail_lost(durable);
    }
}
