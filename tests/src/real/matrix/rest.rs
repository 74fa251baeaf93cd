//! The checks after the workload: every chunk reaches its goal, and its replicas are identical.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use dfs_chunkserver::store::{Expect, ReadMode, Store, StoreConfig, StoreError};
use dfs_disk::real::RealDisk;
use dfs_master::wal::Identity;
use dfs_proto::ids::{ChunkId, OsBootId};
use dfs_proto::units::{BLOCK_SIZE, ChunkSize, IO_MAX};
use rustix::process::Signal;

use super::rig::{Rig, SERVERS, VERIFIER};
use crate::real::clock;
use crate::real::nodes::Who;

/// Covers a session lease, a server lease and the backfill of all chunks, in sequence.
const CONVERGE_LIMIT: Duration = Duration::from_secs(100);
const FSCK_PAUSE: Duration = Duration::from_secs(1);
const OPEN_FILES: usize = 100;

/// A chunk and the names of its members.
#[derive(Clone, Debug)]
struct Placement {
    chunk: ChunkId,
    members: Vec<String>,
}

impl Rig {
    /// Waits until all servers are up and every chunk has reached its goal.
    pub(super) fn converge(&mut self) -> anyhow::Result<()> {
        let began = clock::now();
        self.nodes.wait_for_masters(VERIFIER)?;
        let mut last = String::new();
        let converged = clock::poll(CONVERGE_LIMIT, || {
            let checked = self.check_converged();
            last = checked.as_ref().err().map(ToString::to_string).unwrap_or_default();
            Ok(checked.ok())
        })?;
        if converged.is_none() {
            bail!("not at rest {CONVERGE_LIMIT:?} after the work ended: {last}");
        }
        self.report.convergence = clock::now().saturating_sub(began);
        Ok(())
    }

    /// Fails with the remaining work, unless the cluster has converged.
    fn check_converged(&self) -> anyhow::Result<()> {
        let status = self.tool(&["status"])?;
        let zero = ["chunks_below_goal", "chunks_recovering", "chunks_unavailable", "replicas_unknown"];
        let wrong = zero.iter().find(|key| status[**key].as_u64() != Some(0));
        if wrong.is_some() || status["servers_up"].as_u64() != Some(u64::from(SERVERS)) {
            bail!("{status}");
        }
        for placement in self.placements()? {
            if placement.members.len() < usize::from(self.nodes.shape().replicas) {
                bail!("{placement:?}");
            }
        }
        Ok(())
    }

    /// Returns the chunks of all files. Fails while one is in recovery or has a member that is down.
    fn placements(&self) -> anyhow::Result<Vec<Placement>> {
        let mut all = Vec::new();
        for path in self.paths() {
            let info = self.tool(&["file", "info", &path.display().to_string()])?;
            for chunk in info["chunks"].as_array().context("no chunks")? {
                let members = chunk["members"].as_array().context("no members")?;
                if chunk["recovering"] == true || members.iter().any(|member| member["up"] != true) {
                    bail!("{chunk}");
                }
                let id: ChunkId = serde_json::from_value(chunk["chunk"].clone())?;
                let names = members.iter().filter_map(|member| member["name"].as_str().map(str::to_owned));
                all.push(Placement { chunk: id, members: names.collect() });
            }
        }
        Ok(all)
    }

    /// Waits until `dfs fsck` is clean, if the row asks for it.
    pub(super) fn fsck(&self) -> anyhow::Result<()> {
        let deadline = clock::now() + CONVERGE_LIMIT;
        while self.checks_with_fsck
            && let Err(findings) = self.nodes.dfs(VERIFIER, &["fsck"])
        {
            if clock::now() > deadline {
                return Err(findings.context(format!("fsck is not clean within {CONVERGE_LIMIT:?}")));
            }
            std::thread::sleep(FSCK_PAUSE);
        }
        Ok(())
    }

    /// Stops the servers and compares the replicas on their disks.
    pub(super) fn compare_replicas(&mut self) -> anyhow::Result<()> {
        let placements = self.placements()?;
        for server in (0..SERVERS).map(Who::Server) {
            self.nodes.signal(server, Signal::TERM)?;
            let gone = clock::poll(CONVERGE_LIMIT, || Ok((!self.nodes.is_running(server)).then_some(())))?;
            gone.with_context(|| format!("{server} does not stop"))?;
        }
        let master = RealDisk::new(&self.nodes.at(Who::Master).join("data"))?;
        let cluster = Identity::load(&master)?.cluster;
        let mut stores = BTreeMap::new();
        for server in 0..SERVERS {
            let disk = RealDisk::new(&self.disk_under(server))?;
            let config = StoreConfig {
                chunk_size: ChunkSize::DEFAULT,
                open_files: OPEN_FILES,
                pack_limit: 0,
                ..StoreConfig::default()
            };
            let (store, _) =
                Store::open(disk, Expect { cluster, server: None, os_boot: OsBootId(0) }, config)?;
            stores.insert(Who::Server(server).to_string(), store);
        }
        for placement in &placements {
            let mut first: Option<Blocks> = None;
            for member in &placement.members {
                let store = stores.get(member).ok_or_else(|| anyhow!("no server {member}"))?;
                let bytes =
                    stored(store, placement.chunk).with_context(|| format!("{placement:?} at {member}"))?;
                if first.get_or_insert_with(|| bytes.clone()) != &bytes {
                    self.report.violations.push(format!("equal: {placement:?}: {member} has other bytes"));
                }
            }
        }
        self.report.chunks = placements.len();
        Ok(())
    }
}

/// The blocks of a replica that are not all zeros, by offset.
type Blocks = BTreeMap<u32, Vec<u8>>;

/// Reads a replica, which verifies its checksums.
fn stored(store: &Store<RealDisk>, chunk: ChunkId) -> anyhow::Result<Blocks> {
    let extent = match store.extent(chunk) {
        // The chunk was never written.
        Err(StoreError::NoChunk(_)) => 0,
        extent => extent?,
    };
    let (mut blocks, zeros) = (Blocks::new(), [0; BLOCK_SIZE as usize]);
    for start in (0..extent).step_by(IO_MAX as usize) {
        let data = store.read(chunk, start, IO_MAX, ReadMode::MayBlock)?.data;
        let all = (start..).step_by(zeros.len()).zip(data.chunks(zeros.len()));
        blocks.extend(
            all.filter(|(_, block)| !zeros.starts_with(block)).map(|(at, block)| (at, block.to_vec())),
        );
    }
    Ok(blocks)
}
