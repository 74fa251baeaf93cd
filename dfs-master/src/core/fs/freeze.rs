//! Delays the requests that would keep a tree from becoming quiet for a snapshot. Clients retry them.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Create, Link, Open, Publish, Rename};
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::engine::request::decode;

/// The tree of which a snapshot is being taken.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Freeze {
    pub(crate) root: Ino,
    /// False while clients flush their buffers.
    pub(crate) blocks_writes: bool,
}

impl Core {
    pub(crate) fn set_freeze(&mut self, freeze: Option<Freeze>) {
        self.fs.freeze = freeze;
    }

    /// Fails with `Recovering` if the request would add a writer to the frozen tree.
    pub(crate) fn check_freeze(&self, op: Op, body: &[u8]) -> Result<(), Status> {
        let Some(Freeze { root, .. }) = self.fs.freeze else { return Ok(()) };
        let inside = |ino| self.state.ns.is_below(root, ino);
        let is_delayed = match op {
            Op::Open => {
                let Open { ino, access, truncate, handle, .. } = decode(body)?;
                // A flush may wait for a reopen.
                (access.write || truncate) && !handle.is_reopen() && inside(ino)
            }
            Op::Create => inside(decode::<Create>(body)?.parent),
            Op::Publish => inside(decode::<Publish>(body)?.parent),
            Op::Link | Op::LinkUnnamed => {
                let Link { ino, parent, .. } = decode(body)?;
                inside(parent) && !inside(ino)
            }
            Op::Rename | Op::RenameWhiteout => {
                let Rename { parent, new_parent, .. } = decode(body)?;
                inside(parent) != inside(new_parent)
            }
            _ => false,
        };
        if is_delayed { Err(Status::Recovering) } else { Ok(()) }
    }

    /// Fails with `Recovering` if the file must not get a write capability now (P2).
    pub(super) fn check_unfrozen(&self, ino: Ino) -> Result<(), Status> {
        let blocks = |freeze: Freeze| freeze.blocks_writes && self.state.ns.is_below(freeze.root, ino);
        if self.fs.freeze.is_some_and(blocks) { Err(Status::Recovering) } else { Ok(()) }
    }
}
