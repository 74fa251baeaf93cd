//! The life cycle of open files and their grants: open, release, recall, eviction, and reopening in a new session.
//!
//! Owns the release queue, the idle list, deferred closes, returned grants, staged inodes, and the handles that are
//! suspended or unregistered. Only this folder adds inodes to the table or removes them. May use `io` and the folders below it.

mod deferred_close;
mod handover;
mod idle;
mod leased;
mod loose;
mod offers;
mod open;
mod recall;
mod release;
mod reopen;
mod resume;
mod setattr;
mod staged;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dfs_proto::ids::Ino;
use parking_lot::Mutex;

pub(crate) use self::loose::claim_without_grant;
pub(crate) use self::open::{Installed, OpenMode, Opening, Truncate};
pub(crate) use self::staged::Staged;

use self::deferred_close::DeferredCloses;
use self::leased::LeasedOpens;
use self::loose::Loose;
use self::recall::Returns;
use self::release::Releases;
use self::reopen::Suspended;
use self::staged::Staging;
use crate::cache::Caches;
use crate::dirs::Dirs;
use crate::env::Env;
use crate::inode::{Inode, InodeTable};
use crate::io::Io;
use crate::lock::Locks;
use crate::net::Net;
use crate::rpc::Rpc;
use crate::session::Session;

/// The folders that this one uses, and its own state.
pub(crate) struct Files<N: Net> {
    env: Arc<Env<N>>,
    session: Arc<Session>,
    dirs: Arc<Dirs<N>>,
    inodes: Arc<InodeTable>,
    cache: Arc<Caches<N>>,
    rpc: Arc<Rpc<N>>,
    locks: Arc<Locks<N>>,
    io: Arc<Io<N>>,

    releases: Releases,
    returns: Mutex<Returns>,
    /// The files whose offered grants are being requested.
    offers: Mutex<BTreeSet<Ino>>,
    /// The idle list: inodes that keep their grant without an open handle, oldest first.
    idle: Mutex<BTreeMap<u64, Arc<Inode>>>,
    deferred: Mutex<DeferredCloses>,
    suspended: Mutex<Suspended>,
    leased: Mutex<LeasedOpens>,
    loose: Mutex<Loose>,
    staging: Staging,
}

impl<N: Net> Files<N> {
    pub(crate) fn new(io: &Arc<Io<N>>) -> Arc<Files<N>> {
        let Io { env, session, dirs, inodes, cache, rpc, locks, .. } = &**io;
        Arc::new(Files {
            env: Arc::clone(env),
            session: Arc::clone(session),
            dirs: Arc::clone(dirs),
            inodes: Arc::clone(inodes),
            cache: Arc::clone(cache),
            rpc: Arc::clone(rpc),
            locks: Arc::clone(locks),
            io: Arc::clone(io),
            releases: Releases::default(),
            offers: Mutex::default(),
            returns: Mutex::default(),
            idle: Mutex::default(),
            deferred: Mutex::default(),
            suspended: Mutex::default(),
            leased: Mutex::default(),
            loose: Mutex::default(),
            staging: Staging::default(),
        })
    }
}
