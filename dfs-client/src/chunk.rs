//! One read, write or sync of a chunk, with retries across its replicas.
//!
//! Owns the time of the last failover, and fills each inode's location cache. May use `inode` and the folders below it.

mod cached;
mod coded;
mod failover;
mod lanes;
mod locate;
mod lost;
mod read;
mod reconstruct;
mod sync;
mod write;

use std::sync::Arc;

use dfs_proto::units::Micros;
use parking_lot::Mutex;

pub(crate) use self::cached::Origin;
pub(crate) use self::locate::MapView;
pub(crate) use self::read::Source;
pub(crate) use self::write::{Put, Taken, written_at};

use crate::cache::Caches;
use crate::env::Env;
use crate::inode::InodeTable;
use crate::net::Net;
use crate::rpc::Rpc;
use crate::session::Session;

/// The folders that this one uses, and its own state.
pub(crate) struct ChunkOps<N: Net> {
    env: Arc<Env<N>>,
    session: Arc<Session>,
    inodes: Arc<InodeTable>,
    pub(crate) cache: Arc<Caches<N>>,
    pub(crate) rpc: Arc<Rpc<N>>,

    /// When a chunk was last found to have moved off an unresponsive server.
    moved: Mutex<Option<Micros>>,
}

impl<N: Net> ChunkOps<N> {
    pub(crate) fn new(cache: &Arc<Caches<N>>, rpc: &Arc<Rpc<N>>) -> Arc<ChunkOps<N>> {
        let Caches { env, session, inodes, .. } = &**cache;
        Arc::new(ChunkOps {
            env: Arc::clone(env),
            session: Arc::clone(session),
            inodes: Arc::clone(inodes),
            cache: Arc::clone(cache),
            rpc: Arc::clone(rpc),
            moved: Mutex::default(),
        })
    }
}
