//! Reports which servers hold a file's chunks, for schedulers that move work to the data.

use std::sync::Arc;

use dfs_proto::ids::ServerNum;
use dfs_proto::meta::{ChunkPlace, MAP_MAX};
use dfs_proto::units::ChunkIndex;

use crate::client::Client;
use crate::error::Result;
use crate::inode::{FileHandle, OpenFile};
use crate::net::Net;

/// The most chunks of one call: 4 TiB at the default chunk size.
const LOCATIONS_MAX: u64 = 1 << 16;

/// One chunk of a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkLocation {
    /// The chunk's first byte in the file.
    pub offset: u64,
    /// The chunk size, or less for the file's last chunk.
    pub len: u64,
    /// `HOST:PORT` of the servers that have it, the primary first. Empty for a hole, and while no server can serve it.
    /// For an erasure-coded chunk, they include the servers of its data fragments.
    pub replicas: Vec<String>,
}

/// Returns the servers of the replicas, and then those of the data fragments.
fn servers_of(place: &ChunkPlace) -> Vec<ServerNum> {
    let mut servers: Vec<ServerNum> = place.members.iter().map(|member| member.server).collect();
    let data =
        place.stripe.iter().flat_map(|stripe| stripe.fragments.iter().take(stripe.shape.code.data.into()));
    for fragment in data.flatten() {
        servers.extend((!servers.contains(&fragment.member.server)).then_some(fragment.member.server));
    }
    servers
}

impl<N: Net> Client<N> {
    /// Returns the cluster's chunk size in bytes.
    #[must_use]
    pub fn chunk_size(&self) -> u64 {
        self.shared.session.facts().chunk_size.bytes().into()
    }

    /// Returns the chunks that overlap `len` bytes at `offset`, up to the end of the file and at most 65,536.
    pub async fn locations(&self, handle: &FileHandle, offset: u64, len: u64) -> Result<Vec<ChunkLocation>> {
        let locate = |open| self.locations_in_session(open, offset, offset.saturating_add(len));
        self.shared.files.across_sessions(handle, self.shared.env.default_deadline(), locate).await
    }

    async fn locations_in_session(
        &self,
        open: Arc<OpenFile>,
        start: u64,
        end: u64,
    ) -> Result<Vec<ChunkLocation>> {
        let (shared, until, chunk) = (&self.shared, self.shared.env.default_deadline(), self.chunk_size());
        shared.io.flush(&open.inode, until).await?;
        let stop = end.div_ceil(chunk).min(start / chunk + LOCATIONS_MAX);
        let mut found = Vec::new();
        for first in (start / chunk..stop).step_by(MAP_MAX as usize).take_while(|_| start < end) {
            let count = u32::try_from(stop - first).map_or(MAP_MAX, |count| count.min(MAP_MAX));
            let map = shared.chunks.fetch_map(&open.inode, ChunkIndex(first), count, until).await?;
            for index in first..first + u64::from(count) {
                let offset = index * chunk;
                if offset.max(start) >= map.size {
                    return Ok(found);
                }
                let place = map.places.iter().find(|place| place.index.0 == index);
                let mut replicas = Vec::new();
                for server in place.map(servers_of).unwrap_or_default() {
                    replicas.extend(shared.rpc.server_addr(server).await.map(|addr| addr.tcp.clone()));
                }
                found.push(ChunkLocation { offset, len: chunk.min(map.size - offset), replicas });
            }
        }
        Ok(found)
    }
}
