//! Delays the requests that would keep a tree from becoming quiet for a snapshot. Clients retry them.

use std::collections::BTreeSet;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Create, Link, MapWrite, Open, Publish, Rename};
use dfs_proto::request::DelayedOp;
use dfs_proto::status::Status;

use super::Fs;
use crate::core::Core;
use crate::core::engine::request::{Client, decode};
use crate::core::state::State;
use crate::core::state::namespace::Namespace;

/// The tree of which a snapshot is being taken.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Freeze {
    pub(crate) root: Ino,
    /// False while clients flush their buffers.
    pub(crate) blocks_writes: bool,
}

impl Fs {
    /// Returns the files that needed an unavailable chunk or more servers during the freeze.
    pub(crate) fn stuck_files(&self) -> &BTreeSet<Ino> {
        &self.stuck_files
    }

    pub(crate) fn set_freeze(&mut self, freeze: Option<Freeze>) {
        self.freeze = freeze;
        if freeze.is_none() {
            self.stuck_files.clear();
        }
    }

    /// Fails with `Recovering` if the request would add a writer to the frozen tree.
    pub(crate) fn check_freeze(&self, state: &State, client: &Client, body: &[u8]) -> Result<(), Status> {
        let (op, session) = (client.caller.op, client.session);
        let Some(Freeze { root, blocks_writes }) = self.freeze else { return Ok(()) };
        let Some(op) = DelayedOp::of(op) else { return Ok(()) };
        let inside = |ino| state.ns.is_below(root, ino);
        let is_delayed = match op {
            DelayedOp::Open => {
                let Open { ino, access, truncate, handle, .. } = decode(body)?;
                // A flush may wait for a reopen.
                (access.write || truncate) && !handle.is_reopen() && inside(ino)
            }
            // The snapshot has stopped waiting for this session.
            DelayedOp::ApplyChanges => {
                blocks_writes && state.dir_grants.iter().any(|(dir, holder)| holder == session && inside(dir))
            }
            DelayedOp::Create => inside(decode::<Create>(body)?.parent),
            DelayedOp::Publish => inside(decode::<Publish>(body)?.parent),
            DelayedOp::Link | DelayedOp::LinkUnnamed => {
                let Link { ino, parent, .. } = decode(body)?;
                inside(parent) && !inside(ino)
            }
            DelayedOp::Rename | DelayedOp::RenameWhiteout => {
                let Rename { parent, new_parent, .. } = decode(body)?;
                inside(parent) != inside(new_parent)
            }
        };
        if is_delayed { Err(Status::Recovering) } else { Ok(()) }
    }

    /// Fails with `Recovering` if the file must not get a write capability now (P2).
    pub(super) fn check_unfrozen(&self, ns: &Namespace, ino: Ino) -> Result<(), Status> {
        let blocks = |freeze: Freeze| freeze.blocks_writes && ns.is_below(freeze.root, ino);
        if self.freeze.is_some_and(blocks) { Err(Status::Recovering) } else { Ok(()) }
    }
}

impl Core {
    /// Notes a refused request for a write location, if it keeps a flush from ending.
    pub(super) fn note_refused_write(&mut self, &MapWrite { ino, index, .. }: &MapWrite, status: Status) {
        if self.fs.freeze.is_none_or(|freeze| freeze.blocks_writes) || !status.passes() {
            return;
        }
        let chunk = self.state.ns.chunk_at(ino, index).ok().flatten();
        let is_unavailable = |chunk| {
            self.state.chunks.get(chunk).is_some_and(|meta| self.replicas().is_unavailable(chunk, &meta))
        };
        if status == Status::NoServers || chunk.is_some_and(is_unavailable) {
            self.fs.stuck_files.insert(ino);
        }
    }
}
