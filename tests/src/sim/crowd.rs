//! A crowd of clients that read one file at once, over rate-limited links and with the default settings.
//!
//! Without faults, a run measures the time of one pass. With faults, the crowd reads twice while servers and the leader
//! fail and the file is rewritten. Every read must return data at least as new as the last completed rewrite (R6).

use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use dfs_client::{Client, Config, NoUpcalls};
use dfs_proto::checksum::crc32c;
use dfs_proto::conn::Role;
use dfs_proto::ids::Ino;
use dfs_proto::units::{ChunkSize, IO_MAX};
use tokio::task::JoinSet;

use super::Shared;
use super::client::SimNet;
use super::fabric::{Fabric, Node, Rates};
use super::geometry::Geometry;
use super::work::{BOTH, READ, ROOT, within};
use super::world::Shape;

const LIMIT_US: u64 = 600_000_000;
/// The buffers of all clients together, so that a large crowd fits into memory.
const MEMORY_BYTES: usize = 12 << 30;
/// The position of the byte in each window that counts the rewrites.
const STAMP: usize = 7;

#[derive(Clone, Copy, Debug)]
pub struct Crowd {
    pub clients: u16,
    pub servers: u16,
    pub mib: u8,
    /// The rate of every link.
    pub mbit: u64,
}

/// The file, and the number of its completed rewrites.
#[derive(Debug)]
struct File {
    ino: Ino,
    mib: u8,
    rewrites: AtomicU8,
}

async fn connect(shared: &Arc<Shared>, clients: u16) -> anyhow::Result<Client<SimNet>> {
    let new = shared.act(|world| world.new_client(Role::Client, None));
    let mut config = Config::new(format!("{:?}", new.node), new.os_boot, new.seed);
    config.memory_bytes = config.memory_bytes.min(MEMORY_BYTES / usize::from(clients));
    Ok(Client::connect(config, SimNet::new(Arc::clone(shared), new.node), Arc::new(NoUpcalls)).await?)
}

/// Returns a count of rewrites followed by its CRC32C, so that no rewrite changes a block's checksum.
fn record(rewrites: u8) -> Bytes {
    [rewrites].into_iter().chain(crc32c(&[rewrites]).0.to_le_bytes()).collect()
}

fn offset_of(window: u8) -> u64 {
    u64::from(window) * u64::from(IO_MAX)
}

impl Crowd {
    /// Returns the share of their links that the clients get if one pass takes `us`.
    #[must_use]
    pub fn share(self, us: u64) -> f64 {
        (8 * offset_of(self.mib)) as f64 / (self.mbit * us) as f64
    }

    /// Replaces the parts of a seed's shape that a crowd depends on.
    pub(super) fn shape(self, drawn: Shape, fabric: &mut Fabric) -> Shape {
        fabric.rates = Some(Rates::new(self.mbit));
        Shape {
            crowd: Some(self),
            geometry: Geometry { chunk_size: ChunkSize::DEFAULT, ..drawn.geometry },
            servers: self.servers,
            goal: 2,
            grows_late: false,
            crowded: false,
            heat: false,
            small_disks: false,
            two_disks: false,
            secure: false,
            wrong_clocks: false,
            coding: None,
            scale: super::scale::Scale::default(),
            ..drawn
        }
    }

    pub(super) async fn run(self, shared: &Arc<Shared>) {
        let ended = within(shared, LIMIT_US, self.read_together(shared)).await;
        shared.act(|world| match ended {
            Ok(Ok(())) => world.end(),
            Ok(Err(error)) => world.violate("crowd", format!("{error:#}")),
            Err(late) => world.violate("alive", format!("the crowd has not finished after {late} us")),
        });
    }

    async fn read_together(self, shared: &Arc<Shared>) -> anyhow::Result<()> {
        shared.sleep_us(3_000_000).await;
        let writer = connect(shared, 1).await?;
        let (attr, handle) = writer.create(Ino::ROOT, b"hot", 0o644, BOTH, true, false, ROOT).await?;
        for window in 0..self.mib {
            let mut data = vec![window + 1; IO_MAX as usize];
            data[STAMP..][..record(0).len()].copy_from_slice(&record(0));
            writer.write(&handle, offset_of(window), data.into(), false).await?;
            writer.fsync(&handle, true).await?;
        }
        writer.release(handle);
        let file = Arc::new(File { ino: attr.ino, mib: self.mib, rewrites: AtomicU8::new(0) });
        let connecting = (0..self.clients).map(|_| Arc::clone(shared));
        let connecting: JoinSet<_> =
            connecting.map(|shared| async move { connect(&shared, self.clients).await }).collect();
        let clients = connecting.join_all().await;
        shared.sleep_us(5_000_000).await;
        let (began_us, has_faults) = shared.act(|world| (world.fabric.now_us(), world.injects_faults));
        let mut readers = JoinSet::new();
        for client in clients {
            readers.spawn(read(client?, Arc::clone(&file), 1 + usize::from(has_faults)));
        }
        if has_faults {
            self.disturb(shared, &writer, &file).await?;
        }
        readers.join_all().await.into_iter().try_for_each(|read| read)?;
        shared.act(|world| world.crowd_us = world.fabric.now_us() - began_us);
        // No learner may stay behind.
        while shared.act(|world| {
            let chunks = world.masters.state().map(|state| &state.chunks);
            chunks.is_none_or(|chunks| {
                chunks.iter_from(Default::default()).any(|(_, meta)| !meta.learners.is_empty())
            })
        }) {
            shared.sleep_us(1_000_000).await;
        }
        Ok(())
    }

    async fn disturb(self, shared: &Shared, writer: &Client<SimNet>, file: &File) -> anyhow::Result<()> {
        for _ in 0..3 {
            shared.sleep_us(shared.act(|world| world.fabric.between(500_000, 5_000_000))).await;
            let (kind, leader, server) = shared.act(|world| {
                let server =
                    Node::Server(u16::try_from(world.fabric.rng.below(self.servers.into())).unwrap_or(0));
                (world.fabric.rng.below(5), world.fabric.find_leader(), server)
            });
            if kind < 2 {
                let node = if kind == 0 { leader } else { server };
                shared.act(|world| world.stop(node, false));
                shared.sleep_us(1_000_000).await;
                shared.act(|world| world.start(node));
                continue;
            }
            // A learner that does not hear of the write keeps serving its lane.
            shared.act(|world| world.fabric.cut(leader, server));
            rewrite(writer, file).await?;
            shared.sleep_us(1_000_000).await;
            shared.act(|world| world.fabric.heal(leader, server));
        }
        Ok(())
    }
}

async fn rewrite(writer: &Client<SimNet>, file: &File) -> anyhow::Result<()> {
    let (handle, stamp) = (writer.open(file.ino, BOTH, false, ROOT).await?, file.rewrites.load(Relaxed) + 1);
    for window in 0..file.mib {
        writer.write(&handle, offset_of(window) + STAMP as u64, record(stamp), false).await?;
    }
    writer.fsync(&handle, false).await?;
    writer.release(handle);
    file.rewrites.store(stamp, Relaxed);
    Ok(())
}

async fn read(client: Client<SimNet>, file: Arc<File>, passes: usize) -> anyhow::Result<()> {
    for _ in 0..passes {
        let handle = client.open(file.ino, READ, false, ROOT).await?;
        for window in 0..file.mib {
            let oldest = file.rewrites.load(Relaxed);
            let data = client.read(&handle, offset_of(window), IO_MAX).await?;
            let is_whole =
                data.len() == IO_MAX as usize && data.iter().step_by(4096).all(|byte| *byte == window + 1);
            anyhow::ensure!(is_whole, "window {window} has the wrong data");
            anyhow::ensure!(data[STAMP] >= oldest, "window {window} lacks rewrite {oldest}");
        }
        client.release(handle);
    }
    Ok(())
}
