//! Shares chunks between files. The first write to a shared chunk gets a private copy ([`super::unshare`]).

use dfs_proto::meta::{GrantKind, ShareChunk};
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::Client;
use crate::core::state::command::Command;
use crate::core::state::ops::{self, NsCommand};

impl Core {
    pub(crate) fn share_chunk(&mut self, client: &Client, request: &ShareChunk) -> Result<(), Status> {
        let ShareChunk { ino, index, size_epoch, size_at_least, from, from_index } = *request;
        let grants = self.coherence.grants();
        if !grants.is_open(ino, client.session, true) || !grants.is_open(from, client.session, false) {
            return Err(Status::BadHandle);
        }
        // No other client may cache the slot's old chunk.
        let alone = grants.held(ino, client.session).kind == GrantKind::Write;
        if !alone || self.fs.truncations.zeroing_obstacle(&self.state, from).is_some() {
            return Err(Status::Busy);
        }
        let chunk = self.state.ns.chunk_at(from, from_index)?.ok_or(Status::Busy)?;
        // No client may still retry a write to the source chunk.
        if grants.is_written(from) || self.state.chunks.get(chunk).is_some_and(|meta| meta.open) {
            return Err(if self.awaits_sharing(ino, chunk) { Status::Recovering } else { Status::Busy });
        }
        // Servers of another version may be unable to clone a chunk. The shared chunk could then never be written.
        let can_clone = |server| {
            self.state.servers.get(server).is_some_and(|server| server.info.version == self.config.version)
        };
        let meta = self.state.chunks.get(chunk).filter(|meta| meta.can_be_shared());
        if !meta.is_some_and(|meta| meta.layout.replicas().iter().all(can_clone)) {
            return Err(Status::Busy);
        }
        let now = self.now.wall;
        let share = ops::Share { ino, index, size_epoch, size_at_least, from, from_index, chunk, now };
        let command = NsCommand::Share(share);
        self.check_share(&command)?;
        self.rewind_future_mtime(ino)?;
        self.propose(client.origin, Command::Ns(command), Then::Reply(client.caller))?;
        Ok(())
    }
}
