//! Shares chunks between files. The first write to a shared chunk gets a private copy ([`super::unshare`]).

use dfs_proto::ids::ChunkId;
use dfs_proto::meta::ShareChunk;
use dfs_proto::status::Status;

use super::Fs;
use super::context::Context;
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::Client;
use crate::core::state::command::Command;
use crate::core::state::ops::{self, NsCommand};

enum Plan {
    Share(NsCommand),
    /// The source chunk may still be written.
    InUse(ChunkId),
}

impl Fs {
    fn plan_share(&self, cx: &Context<'_>, client: &Client, request: &ShareChunk) -> Result<Plan, Status> {
        let ShareChunk { ino, index, size_epoch, size_at_least, from, from_index } = *request;
        let grants = cx.coherence.grants();
        if !grants.is_open(ino, client.session, true) || !grants.is_open(from, client.session, false) {
            return Err(Status::BadHandle);
        }
        // No other client may cache the slot's old chunk.
        let alone = grants.has_write_grant(ino, client.session)
            && !grants.is_open_by_other_writer(ino, client.session);
        if !alone || self.truncations.zeroing_obstacle(cx.state, from).is_some() {
            return Err(Status::Busy);
        }
        let chunk = cx.state.ns.chunk_at(from, from_index)?.ok_or(Status::Busy)?;
        // No client may still retry a write to the source chunk.
        if grants.is_written(from) || cx.state.chunks.get(chunk).is_some_and(|meta| meta.open) {
            return Ok(Plan::InUse(chunk));
        }
        // Servers of another version may be unable to clone a chunk. The shared chunk could then never be written.
        let can_clone = |server| {
            cx.state.servers.get(server).is_some_and(|server| server.info.version == cx.config.version)
        };
        let meta = cx.state.chunks.get(chunk).filter(|meta| meta.can_be_shared());
        if !meta.is_some_and(|meta| meta.layout.replicas().iter().all(can_clone)) {
            return Err(Status::Busy);
        }
        let now = cx.now.wall;
        let share = ops::Share { ino, index, size_epoch, size_at_least, from, from_index, chunk, now };
        let command = NsCommand::Share(share);
        self.check_share(cx, &command)?;
        Ok(Plan::Share(command))
    }
}

impl Core {
    pub(crate) fn share_chunk(&mut self, client: &Client, request: &ShareChunk) -> Result<(), Status> {
        match self.fs.plan_share(&self.fs_context(), client, request)? {
            Plan::Share(share) => {
                self.rewind_future_mtime(request.ino)?;
                self.propose(client.origin, Command::Ns(share), Then::Reply(client.caller)).map(drop)
            }
            Plan::InUse(chunk) if self.awaits_sharing(request.ino, chunk) => Err(Status::Recovering),
            Plan::InUse(_) => Err(Status::Busy),
        }
    }
}
