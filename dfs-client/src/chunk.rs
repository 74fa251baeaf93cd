//! One read, write or sync of a chunk, with retries across its replicas.
//!
//! Owns the time of the last failover, and fills each inode's location cache. May use `inode` and the folders below it.

mod failover;
mod locate;
mod read;
mod sync;
mod write;

use std::sync::Mutex;

use dfs_proto::units::Micros;

pub(crate) use self::locate::MapView;
pub(crate) use self::read::Source;
pub(crate) use self::write::{Put, Taken, written_at};

/// The state of this folder.
#[derive(Debug, Default)]
pub(crate) struct ChunkOps {
    /// When a chunk was last found to have moved off an unresponsive server.
    moved: Mutex<Option<Micros>>,
}
