//! The read-only inputs of this folder's decisions.
//!
//! A decision is a method of the struct that owns its state, or of [`Replication`] if it changes several. It takes a [`Context`]
//! if it needs more than the replicated state and the time. A query that spans several structs is a method of [`ReplicaView`].
//! Neither can propose, reply or send.

use std::ops::Deref;

use dfs_proto::ids::{ChunkId, ServerNum};

use super::Replication;
use crate::core::cluster::Cluster;
use crate::core::coherence::Coherence;
use crate::core::engine::Engine;
use crate::core::state::State;
use crate::core::state::chunks::ChunkMeta;
use crate::core::{Core, CoreConfig, Now};

/// The folders below this one, the settings and the time.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) state: &'a State,
    pub(crate) config: &'a CoreConfig,
    pub(crate) coherence: &'a Coherence,
    pub(crate) cluster: &'a Cluster,
    pub(crate) engine: &'a Engine,
    pub(crate) now: Now,
}

/// Borrows a [`Context`] from the core. A method would borrow all of the core, including the struct that decides.
macro_rules! context {
    ($core:ident) => {
        &$crate::core::replication::Context {
            state: &$core.state,
            config: &$core.config,
            coherence: &$core.coherence,
            cluster: &$core.cluster,
            engine: &$core.engine,
            now: $core.now,
        }
    };
}
pub(crate) use context;

/// A [`Context`] together with the leader's knowledge of replicas.
pub(crate) struct ReplicaView<'a> {
    context: Context<'a>,
    pub(super) replication: &'a Replication,
}

impl<'a> Deref for ReplicaView<'a> {
    type Target = Context<'a>;

    fn deref(&self) -> &Context<'a> {
        &self.context
    }
}

impl Replication {
    pub(super) fn view<'a>(&'a self, cx: &Context<'a>) -> ReplicaView<'a> {
        ReplicaView { context: *cx, replication: self }
    }
}

impl Context<'_> {
    pub(super) fn is_up(&self, server: ServerNum) -> bool {
        self.cluster.servers().is_up(server, self.now.mono)
    }

    /// Returns whether a client has the chunk's file open for writing, and can write without a request to the master.
    pub(crate) fn has_writer(&self, meta: &ChunkMeta) -> bool {
        meta.open && !meta.is_shared() && self.coherence.grants().is_written(meta.ino)
    }
}

impl ReplicaView<'_> {
    /// Returns whether no server is known to have a file of the chunk.
    pub(crate) fn is_new(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        !meta.synced && !meta.written && !self.replication.seen.contains(chunk.0)
    }
}

impl Core {
    pub(crate) fn replicas(&self) -> ReplicaView<'_> {
        self.replication.view(context!(self))
    }
}
