//! Compares the bytes of each chunk's members on the disks of running servers.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use dfs_chunkserver::store::Stored;
use dfs_disk::real::RealDisk;
use dfs_proto::ids::ChunkId;
use serde_json::Value;

use super::VerifyOptions;
use crate::real::clock;
use crate::real::nodes::{Nodes, Who};
use crate::real::work::path_of;
use crate::replica::Replica;
use crate::rot::chunk_file_on;
use crate::rot::packs::{Packed, packed};

/// A restarted server is listed as a member until a recovery has judged its replica. This covers that recovery.
const LIMIT: Duration = Duration::from_secs(30);

/// A server's disk, whose packs are scanned at most once.
struct ServerDisk<'a> {
    root: &'a Path,
    packed: OnceCell<BTreeMap<u64, Packed>>,
}

impl ServerDisk<'_> {
    fn read(&self, chunk: ChunkId) -> anyhow::Result<Replica> {
        let disk = RealDisk::new(self.root)?;
        let relative = |path: &Path| path.strip_prefix(self.root).map(|path| path.display().to_string());
        match Replica::in_file(&disk, &relative(&chunk_file_on(self.root, chunk.0))?) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            replica => return Ok(replica?),
        }
        let Some(record) = self.packed.get_or_init(|| packed(self.root)).get(&chunk.0) else {
            return Ok(Replica::default());
        };
        let stored = Stored {
            packed: true,
            head_file: relative(&record.head_file)?,
            heads: [record.head_at, record.head_at + record.head_len].map(|at| at..at + record.head_len),
            data_file: relative(&record.data_file)?,
            data: record.data_at..record.data_at + record.data_len,
        };
        Ok(Replica::in_pack(&disk, &stored)?)
    }
}

/// Fails if running members of a chunk keep differing, or if dfs has had to repair a conflict. The files must be idle.
pub(super) fn compare(nodes: &Nodes, options: &VerifyOptions) -> anyhow::Result<()> {
    let equal = clock::poll(LIMIT, || Ok(compare_once(nodes, options).ok()))?;
    equal.map_or_else(|| compare_once(nodes, options), Ok)?;
    let conflicts = nodes.tool(options.verifier, &["conflict", "list"])?;
    let is_empty = conflicts.as_array().is_some_and(Vec::is_empty);
    ensure!(is_empty, "equal: members differed until dfs compared them: {conflicts}");
    Ok(())
}

fn compare_once(nodes: &Nodes, options: &VerifyOptions) -> anyhow::Result<()> {
    let disks = options.disks.iter().map(|root| ServerDisk { root, packed: OnceCell::new() });
    let disks = (0..).map(|num| Who::Server(num).to_string()).zip(disks).collect();
    for file in &options.files {
        let path = path_of(&nodes.at(options.verifier), *file).display().to_string();
        let info = nodes.tool(options.verifier, &["file", "info", &path])?;
        for chunk in info["chunks"].as_array().context("no chunks")? {
            compare_chunk(&disks, chunk).with_context(|| format!("equal: {file:?}: {chunk}"))?;
        }
    }
    Ok(())
}

fn compare_chunk(disks: &BTreeMap<String, ServerDisk<'_>>, chunk: &Value) -> anyhow::Result<()> {
    let id: ChunkId = serde_json::from_value(chunk["chunk"].clone())?;
    let mut seen: Vec<(&str, Replica)> = Vec::new();
    for member in chunk["members"].as_array().context("no members")?.iter().filter(|it| it["up"] == true) {
        let name = member["name"].as_str().context("a member has no name")?;
        let replica = disks.get(name).with_context(|| format!("no server {name}"))?.read(id)?;
        for (other, theirs) in &seen {
            if let Some(block) = replica.differing_block(theirs) {
                bail!("{name} differs from {other} in block {block}");
            }
        }
        seen.push((name, replica));
    }
    Ok(())
}
