//! The lasting fault of one chunk server.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::Context;
use dfs_chunkserver::store::Stored;
use dfs_proto::admin::{ChunkReport, FileInfo};
use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::units::ChunkIndex;
use dfs_sim_disk::{Call, SimDisk};

use super::{Phase, RETRY_US, Tool};
use crate::sim::Shared;
use crate::sim::fabric::Node;
use crate::sim::rot::pieces_of;
use crate::sim::work::ROOT;

/// A restarted server has registered and sent its inventory after this time.
const RESTART_US: u64 = 3_000_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Dead,
    Paused,
    HungDisk,
    Full,
    CorruptData,
    CorruptHeaders,
    UnreadableData,
    UnreadableHeaders,
}

/// Each kind with its class in the reports.
const KINDS: [(Kind, &str); 8] = [
    (Kind::Dead, "lasting: dead server"),
    (Kind::Paused, "lasting: paused server"),
    (Kind::HungDisk, "lasting: hung disk"),
    (Kind::Full, "lasting: full disk"),
    (Kind::CorruptData, "lasting: corrupt data"),
    (Kind::CorruptHeaders, "lasting: corrupt headers"),
    (Kind::UnreadableData, "lasting: read errors in data"),
    (Kind::UnreadableHeaders, "lasting: read errors in headers"),
];

#[derive(Debug)]
pub(super) struct BadServer {
    num: u16,
    kind: Kind,
    class: &'static str,
    /// The samples' chunks, each with the offset of a byte that a change needs.
    chunks: BTreeMap<ChunkId, u64>,
}

impl fmt::Display for BadServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} on server {}", self.kind, self.num)
    }
}

/// Returns a sample's chunks. In a run that ends with cold files, waits until they are coded.
async fn settled_chunks(shared: &Shared, tool: &mut Tool, ino: Ino) -> anyhow::Result<Vec<ChunkReport>> {
    loop {
        let chunks = tool.request(&FileInfo { ino, from: ChunkIndex(0) }).await?.chunks;
        if !shared.act(|world| world.stays_cold()) || chunks.iter().all(|chunk| chunk.stripe.is_some()) {
            return Ok(chunks);
        }
        shared.sleep_us(RETRY_US).await;
    }
}

impl BadServer {
    /// Draws the fault, and a server that has a replica of a sample.
    pub(super) async fn choose(phase: &mut Phase) -> anyhow::Result<BadServer> {
        let chunk_bytes = phase.shared.act(|world| world.shape.geometry.chunk_size.bytes());
        let (mut chunks, mut members) = (BTreeMap::new(), Vec::new());
        for (_, dir) in &phase.live {
            for sample in &dir.samples {
                let ino = phase.client.lookup(dir.ino, sample.name.as_bytes(), ROOT).await?.ino;
                for chunk in settled_chunks(&phase.shared, &mut phase.tool, ino).await? {
                    for (id, server) in pieces_of(&chunk) {
                        chunks.insert(id, sample.needed_byte(chunk.index.0, chunk_bytes.into()));
                        members.push(server);
                    }
                }
            }
        }
        let member = phase.tool.pick(&members).context("the samples have no replicas")?;
        let Some(Node::Server(num)) = phase.shared.act(|world| world.fabric.server_of(member)) else {
            anyhow::bail!("member {member} is no server");
        };
        let (kind, class) = phase.tool.pick(&KINDS).context("no kinds")?;
        // A new process has no header in memory, as for any old replica.
        if phase.rng.coin() {
            phase.shared.act(|world| {
                world.stop(Node::Server(num), false);
                world.start(Node::Server(num));
            });
            phase.shared.sleep_us(RESTART_US).await;
        }
        Ok(BadServer { num, kind, class, chunks })
    }

    pub(super) fn inject(&self, shared: &Shared) {
        shared.act(|world| {
            world.note([111, self.num.into(), self.kind as u64], || format!("FAULT {self}"));
            world.count_fault(self.class);
            let (node, server) = (Node::Server(self.num), &mut world.servers[usize::from(self.num)]);
            match self.kind {
                Kind::Dead => world.stop(node, false),
                Kind::Paused => world.fabric.pause(node),
                Kind::HungDisk => server.hang_disk(u64::MAX),
                Kind::Full => server.disk().leave_free(0),
                Kind::CorruptData | Kind::CorruptHeaders | Kind::UnreadableData | Kind::UnreadableHeaders => {
                    let locate = |(chunk, needed): (&ChunkId, &u64)| {
                        // A fragment beyond the chunk's data is empty.
                        Some((server.stored(*chunk)?.ok().filter(|it| !it.data.is_empty())?, *needed))
                    };
                    let replicas: Vec<_> = self.chunks.iter().filter_map(locate).collect();
                    replicas.iter().for_each(|(stored, needed)| self.damage(server.disk(), stored, *needed));
                }
            }
        });
    }

    fn damage(&self, disk: &SimDisk, stored: &Stored, needed: u64) {
        let (path, offsets) = if matches!(self.kind, Kind::CorruptData | Kind::UnreadableData) {
            (&stored.data_file, vec![(stored.data.start + needed).min(stored.data.end - 1)])
        } else {
            (&stored.head_file, stored.heads.iter().map(|head| head.start.midpoint(head.end)).collect())
        };
        for at in offsets {
            if matches!(self.kind, Kind::CorruptData | Kind::CorruptHeaders) {
                assert!(disk.flip_bit(path, at, 0), "{path} has no byte at {at}");
            } else {
                disk.fail_range(Call::Read, path, at..at + 1);
            }
        }
    }
}
