//! The restore of a metadata backup. Files are written, backed up, and then changed in ways that replace, convert or move their
//! chunks. After the restore and the operator's adoption, every file must have its size from the backup, and in each chunk the bytes
//! that it had then or at a later time.

use std::sync::Arc;

use anyhow::{Context, Result, anyhow, ensure};
use dfs_client::Client;
use dfs_manage::adoption::Copies;
use dfs_proto::admin::{
    AdoptedCopy, ClusterStatus, Cold, Damaged, DamagedChunk, DeleteUnknown, DrainServer, ExamineChunk, Fsck,
    ListUnknown, Recover, SetStorage, Setting,
};
use dfs_proto::coding::Code;
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkId, Ino, ServerNum};
use dfs_proto::protect::{CreateSnapshot, DeleteSnapshot};
use dfs_proto::request::Request;
use dfs_proto::units::{CHUNK_SIZE_MIN, ChunkSize};
use dfs_sim_disk::{Rng, SimDisk};

use super::client::SimNet;
use super::fabric::Node;
use super::geometry::Geometry;
use super::masters::Masters;
use super::operator::Operator;
use super::work::{BOTH, READ, ROOT, connect, within};
use super::world::Shape;
use super::{Shared, World};

const LIMIT_US: u64 = 3_600_000_000;
const FILES: usize = 6;
const SERVERS: u16 = 6;
const CHUNK: usize = CHUNK_SIZE_MIN as usize;
/// Longer than a conversion and the deletion of the pieces that it replaces.
const SETTLE_US: u64 = 15_000_000;

/// Replaces the parts of a seed's shape that a restore depends on.
pub(super) fn shape(drawn: Shape) -> Shape {
    let chunk_size = ChunkSize::try_from(CHUNK_SIZE_MIN).unwrap_or(drawn.geometry.chunk_size);
    let pack_limit = drawn.geometry.pack_limit.min(CHUNK_SIZE_MIN / 2);
    Shape {
        restores_metadata: true,
        geometry: Geometry { chunk_size, pack_limit, ..drawn.geometry },
        masters: 1,
        servers: SERVERS,
        goal: 2,
        heat: false,
        caches: true,
        small_disks: false,
        two_disks: false,
        secure: false,
        wrong_clocks: false,
        coding: None,
        scale: super::scale::Scale::default(),
        ..drawn
    }
}

/// A file, with its contents at the backup and after each later write.
struct File {
    ino: Ino,
    versions: Vec<Vec<u8>>,
}

struct Run {
    shared: Arc<Shared>,
    operator: Operator,
    rng: Rng,
    files: Vec<File>,
}

pub(super) async fn run(shared: &Arc<Shared>) {
    let new = shared.act(|world| world.new_client(Role::Tool, None));
    let operator = Operator::new(SimNet::new(Arc::clone(shared), new.node));
    let mut run = Run { shared: Arc::clone(shared), operator, rng: Rng::new(new.seed), files: Vec::new() };
    let ended = within(shared, LIMIT_US, run.all_steps()).await;
    shared.act(|world| match ended {
        Ok(Ok(())) => world.end(),
        Ok(Err(error)) => world.violate("restore", format!("{error:#}")),
        Err(late) => world.violate("alive", format!("the restore has not finished after {late} us")),
    });
}

impl World {
    /// Starts the master from an earlier image of its disk. The oracles that follow its log no longer apply.
    fn restore_master(&mut self, backup: SimDisk) {
        self.stop(Node::Master(0), false);
        if let Some(master) = self.masters.take(Node::Master(0)) {
            self.masters = Masters::new(master.with_disk(backup));
        }
        self.is_rolled_back = true;
        self.start_all();
    }
}

impl Run {
    async fn all_steps(&mut self) -> Result<()> {
        let client = self.connect().await?;
        for nth in 0..FILES {
            let name = format!("f{nth}");
            let (attr, handle) =
                client.create(Ino::ROOT, name.as_bytes(), 0o644, BOTH, true, false, ROOT).await?;
            client.release(handle);
            self.files.push(File { ino: attr.ino, versions: vec![Vec::new()] });
            let len = 1 + self.below(3 * CHUNK);
            self.write(&client, nth, 0, len).await?;
            self.files[nth].versions.remove(0);
            self.set_code(nth, (nth % 3 > 0).then_some(2)).await?;
        }
        self.shared.sleep_us(SETTLE_US).await;
        let backup = self.shared.act(|world| {
            let seed = world.fabric.rng.bits();
            world.masters.get(Node::Master(0)).map(|master| master.disk().fork(seed))
        });
        for _ in 0..4 + self.below(16) {
            self.change(&client).await?;
            let pause_us = if self.rng.coin() { self.rng.below(SETTLE_US) } else { self.rng.below(100_000) };
            self.shared.sleep_us(pause_us).await;
            self.check_cached().await?;
        }
        client.shutdown(std::time::Duration::from_secs(60)).await?;
        let backup = backup.context("there is no master")?;
        self.shared.act(|world| world.restore_master(backup));
        self.end_hold().await?;
        self.adopt().await?;
        self.check_files().await?;
        self.check_cached().await?;
        self.delete_unknown().await?;
        self.check_files().await?;
        self.check_writes().await?;
        self.check_cached().await
    }

    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.rng.below(bound as u64)).unwrap_or(0)
    }

    async fn connect(&self) -> Result<Client<SimNet>> {
        let new = self.shared.act(|world| world.new_client(Role::Client, None));
        connect(&self.shared, &new, false).await.context("a client gets no session")
    }

    /// Repeats a request until the master has served it.
    async fn request<R: Request>(&mut self, request: &R) -> Result<R::Reply> {
        let mut reply = self.operator.request(request).await;
        for _ in 0..60 {
            if reply.is_ok() {
                break;
            }
            self.shared.sleep_us(500_000).await;
            reply = self.operator.request(request).await;
        }
        reply.map_err(|error| anyhow!("{:?} fails: {error}", R::OP))
    }

    async fn write(&mut self, client: &Client<SimNet>, nth: usize, at: usize, len: usize) -> Result<()> {
        let data: Vec<u8> = (0..len).map(|_| self.rng.bits().to_le_bytes()[0] | 1).collect();
        let file = &mut self.files[nth];
        let handle = client.open(file.ino, BOTH, false, ROOT).await?;
        client.write(&handle, at as u64, data.clone().into(), false).await?;
        client.fsync(&handle, false).await?;
        client.release(handle);
        let mut next = file.versions.last().cloned().unwrap_or_default();
        next.resize(next.len().max(at + len), 0);
        next[at..at + len].copy_from_slice(&data);
        file.versions.push(next);
        Ok(())
    }

    async fn set_code(&mut self, nth: usize, data: Option<u8>) -> Result<()> {
        let cold = data.map(|data| Cold { code: Code { data, parity: 1 }, after_s: 0, class: None });
        let request = SetStorage {
            ino: self.files[nth].ino,
            goal: None,
            changes: vec![Setting::Cold(cold)],
            below: None,
        };
        self.request(&request).await.map(drop)
    }

    async fn change(&mut self, client: &Client<SimNet>) -> Result<()> {
        let nth = self.below(FILES);
        let size = self.files[nth].versions.last().map_or(0, Vec::len);
        let (at, len) = (self.below(size), 1 + self.below(CHUNK));
        match self.below(8) {
            0 | 1 => self.write(client, nth, size, len).await,
            2 | 3 => self.write(client, nth, at, len).await,
            4 => self.set_code(nth, None).await,
            5 => {
                let data = 2 + u8::from(self.rng.coin());
                self.set_code(nth, Some(data)).await
            }
            6 => {
                let token = self.rng.bits();
                let snapshot = self.request(&CreateSnapshot { root: Ino::ROOT, name: None, token }).await?;
                self.write(client, nth, at, len).await?;
                self.request(&DeleteSnapshot { id: snapshot.snapshot.id }).await.map(drop)
            }
            _ => {
                let server = ServerNum(1 + u16::try_from(self.below(SERVERS.into()))?);
                self.request(&DrainServer { server, drain: true, force: false, disk: None }).await?;
                self.shared.sleep_us(SETTLE_US).await;
                self.request(&DrainServer { server, drain: false, force: false, disk: None }).await.map(drop)
            }
        }
    }

    async fn end_hold(&mut self) -> Result<()> {
        self.shared.sleep_us(SETTLE_US).await;
        let report = self.request(&Recover { accept: None }).await?;
        ensure!(report.hold.is_some(), "the restored master is not on hold");
        self.request(&Recover { accept: Some(report.last_index) }).await?;
        // A server that registers while that is being logged starts another hold.
        self.shared.sleep_us(100_000).await;
        let report = self.request(&Recover { accept: None }).await?;
        if report.hold.is_some() {
            self.request(&Recover { accept: Some(report.last_index) }).await?;
        }
        if self.rng.coin() {
            let (server, power) = (Node::Server(u16::try_from(self.below(SERVERS.into()))?), self.rng.coin());
            self.shared.act(|world| {
                world.stop(server, power);
                world.start(server);
            });
        }
        self.shared.sleep_us(3 * SETTLE_US).await;
        Ok(())
    }

    async fn damaged(&mut self) -> Result<Vec<DamagedChunk>> {
        Ok(self.request(&Damaged { ino: None, from: 0 }).await?.chunks)
    }

    /// Does what `dfs recover --adopt-fragments` does.
    async fn adopt(&mut self) -> Result<()> {
        let (damaged, mut copies) = (self.damaged().await?, Copies::default());
        let unknown = self.request(&ListUnknown { from: ChunkId(0) }).await?.chunks;
        let stale = damaged.iter().map(|it| (it.chunk, it.stale.clone().unwrap_or_default()));
        for (chunk, servers) in unknown.into_iter().map(|it| (it.chunk, it.servers)).chain(stale) {
            for server in servers {
                copies.add(server, &self.request(&ExamineChunk { chunk, server }).await?);
            }
        }
        for chunk in &damaged {
            for offer in copies.offers(chunk, false, false) {
                let (kind, adopted) = match &offer.copy {
                    AdoptedCopy::Stripe(stripe) if stripe.chunk == chunk.chunk => {
                        (0, self.operator.request(stripe).await)
                    }
                    AdoptedCopy::Stripe(_) => (1, self.operator.request(&offer).await),
                    AdoptedCopy::Replicas(replicas) => {
                        (2 + usize::from(replicas.chunk != chunk.chunk), self.operator.request(&offer).await)
                    }
                };
                if adopted.is_ok() {
                    self.shared.act(|world| world.adoptions[kind] += 1);
                    break;
                }
            }
        }
        self.shared.sleep_us(SETTLE_US).await;
        let left = self.damaged().await?;
        let offers = left.first().map(|chunk| copies.offers(chunk, true, false));
        ensure!(left.is_empty(), "chunks stay damaged: {left:?}; the first has the copies {offers:?}");
        Ok(())
    }

    async fn delete_unknown(&mut self) -> Result<()> {
        let chunks =
            self.request(&ListUnknown { from: ChunkId(0) }).await?.chunks.iter().map(|it| it.chunk).collect();
        let refused = self.request(&DeleteUnknown { chunks, force: false }).await?.refused;
        ensure!(refused.is_none(), "the unknown replicas cannot be deleted: {refused:?}");
        self.shared.sleep_us(2 * SETTLE_US).await;
        Ok(())
    }

    /// Reads every file with a new client. What it has is the only version from then on.
    async fn check_files(&mut self) -> Result<()> {
        let client = self.connect().await?;
        for File { ino, versions } in &mut self.files {
            let (handle, attr) = (client.open(*ino, READ, false, ROOT).await?, client.getattr(*ino).await?);
            let size = versions[0].len();
            ensure!(attr.size == size as u64, "inode {ino} has {} bytes instead of {size}", attr.size);
            let mut found = Vec::new();
            for at in (0..size).step_by(CHUNK) {
                let bytes = client
                    .read(&handle, at as u64, CHUNK_SIZE_MIN)
                    .await
                    .context(format!("reading {ino} at {at}"))?;
                let range = at..size.min(at + CHUNK);
                let is_known = versions.iter().any(|version| version[range.clone()] == bytes[..]);
                ensure!(is_known, "inode {ino} has bytes at {at} that it has not had since the backup");
                found.extend_from_slice(&bytes);
            }
            client.release(handle);
            *versions = vec![found];
        }
        Ok(client.shutdown(std::time::Duration::from_secs(60)).await?)
    }

    /// Reads every file through a cache, whose disk lasts for the whole run.
    async fn check_cached(&mut self) -> Result<()> {
        let new = self.shared.act(|world| world.new_client(Role::Client, None));
        let client = connect(&self.shared, &new, false).await.context("a client gets no session")?;
        super::caches::attach(&self.shared, new.node, &client);
        for File { ino, versions } in &self.files {
            let (handle, last) =
                (client.open(*ino, READ, false, ROOT).await?, versions.last().context("no version")?);
            let bytes = client.read(&handle, 0, u32::try_from(last.len())?).await?;
            ensure!(bytes == *last, "inode {ino} has other bytes through the cache");
            client.release(handle);
        }
        client.shutdown(std::time::Duration::from_secs(60)).await?;
        self.shared.act(|world| world.stop(new.node, false));
        Ok(())
    }

    async fn check_writes(&mut self) -> Result<()> {
        let client = self.connect().await?;
        for nth in 0..FILES {
            self.write(&client, nth, self.files[nth].versions[0].len(), 100).await?;
            self.files[nth].versions.remove(0);
        }
        client.shutdown(std::time::Duration::from_secs(60)).await?;
        self.shared.sleep_us(2 * SETTLE_US).await;
        self.check_files().await?;
        let (found, status) =
            (self.request(&Fsck { begin: true }).await?.found, self.request(&ClusterStatus {}).await?);
        ensure!(found.is_empty(), "fsck finds {found:?}");
        ensure!(status.chunks_unavailable == 0, "{} chunks are unavailable", status.chunks_unavailable);
        Ok(())
    }
}
