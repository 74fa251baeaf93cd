//! Opens files and lists directories before the application asks. Removing this folder would change only performance.
//!
//! Owns the predictions and the prefetched handles and pages. May use `file` and the folders below it.

mod open;
mod tree;

use std::sync::Arc;

use parking_lot::Mutex;

use self::open::OpenPrefetch;
use self::tree::Walks;
use crate::cache::Caches;
use crate::dirs::Dirs;
use crate::env::Env;
use crate::file::Files;
use crate::inode::InodeTable;
use crate::io::Io;
use crate::net::Net;
use crate::rpc::Rpc;
use crate::session::Session;

/// The folders that this one uses, and its own state.
pub(crate) struct Prefetch<N: Net> {
    env: Arc<Env<N>>,
    session: Arc<Session>,
    dirs: Arc<Dirs<N>>,
    inodes: Arc<InodeTable>,
    cache: Arc<Caches<N>>,
    rpc: Arc<Rpc<N>>,
    io: Arc<Io<N>>,
    files: Arc<Files<N>>,

    opens: Mutex<OpenPrefetch>,
    walks: Mutex<Walks>,
}

impl<N: Net> Prefetch<N> {
    pub(crate) fn new(io: &Arc<Io<N>>, files: &Arc<Files<N>>) -> Arc<Prefetch<N>> {
        let Io { env, session, dirs, inodes, cache, rpc, .. } = &**io;
        Arc::new(Prefetch {
            env: Arc::clone(env),
            session: Arc::clone(session),
            dirs: Arc::clone(dirs),
            inodes: Arc::clone(inodes),
            cache: Arc::clone(cache),
            rpc: Arc::clone(rpc),
            io: Arc::clone(io),
            files: Arc::clone(files),
            opens: Mutex::default(),
            walks: Mutex::default(),
        })
    }
}
