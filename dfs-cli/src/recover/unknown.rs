//! `dfs recover --list-unknown` and `--delete-unknown`: replicas that the metadata does not refer to.

use std::time::Duration;

use anyhow::{Context, bail};
use dfs_manage::progress::Progress;
use dfs_proto::admin::{ClusterStatus, DeleteUnknown, ListUnknown, ServerList, UNKNOWN_BATCH, UnknownChunk};
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::words::printable;
use serde_json::json;

use crate::clock::Deadline;
use crate::connect::{Connection, Target};
use crate::output::{Table, confirm, print_json};

/// Servers register again after a hold ends. The list is incomplete until they have.
const REGISTER_WITHIN: Duration = Duration::from_secs(10);

pub(super) fn fetch(conn: &Connection) -> anyhow::Result<Vec<UnknownChunk>> {
    Deadline::after(REGISTER_WITHIN).wait_for(|| {
        let status = conn.call(&ClusterStatus {})?;
        if status.hold.is_some() {
            bail!("the master is on hold, so its metadata may be out of date; run `dfs recover` first");
        }
        Ok(status.servers_up == status.servers_known && status.chunks_unavailable == 0)
    })?;
    let _progress = Progress::show("listing the unknown replicas");
    let (mut chunks, mut next) = (Vec::new(), Some(ChunkId(0)));
    while let Some(from) = next {
        let batch = conn.call(&ListUnknown { from })?;
        chunks.extend(batch.chunks);
        next = batch.next;
    }
    Ok(chunks)
}

pub(super) fn list(target: &Target) -> anyhow::Result<()> {
    let conn = target.connection(None)?;
    let chunks = fetch(&conn)?;
    let servers = conn.call(&ServerList {})?.servers;
    for server in servers.iter().filter(|server| !server.up && !server.is_gone()) {
        eprintln!("dfs: server {} is down, so the list may be incomplete", printable(&server.name));
    }
    if target.json {
        print_json(&json!({ "chunks": chunks }))?;
    } else if chunks.is_empty() {
        println!("There are no unknown replicas.");
    } else {
        let name = |num: &ServerNum| {
            let server = servers.iter().find(|server| server.addr.num == *num);
            server.map_or_else(|| num.to_string(), |server| server.name.clone())
        };
        Table::of(&chunks)
            .plain("CHUNK", |it| it.chunk)
            .plain("INODE", |it| it.ino)
            .plain("INDEX", |it| it.index.0)
            .plain("SERVERS", |it| Vec::from_iter(it.servers.iter().map(name)).join(", "))
            .print();
    }
    Ok(())
}

pub(super) fn delete(target: &Target, yes: bool, force: bool) -> anyhow::Result<()> {
    let chunks = fetch(&target.connection(None)?)?;
    let (count, replicas) = (chunks.len(), chunks.iter().map(|chunk| chunk.servers.len()).sum::<usize>());
    if force && count > 0 {
        super::fragments::check_none_recoverable(&target.connection(None)?)?;
    }
    if !yes && count > 0 {
        println!("{count} unknown chunks have {replicas} replicas; `dfs recover --list-unknown` lists them.");
        println!(
            "They may be the only copy of data written after the restored metadata. Deletion is permanent."
        );
        confirm("the number of chunks", &count.to_string())?;
    }
    let mut notes = Vec::new();
    for (at, batch) in chunks.chunks(UNKNOWN_BATCH).enumerate() {
        let failed = || format!("cannot delete {} of {count} unknown chunks", count - at * UNKNOWN_BATCH);
        let request = DeleteUnknown { chunks: batch.iter().map(|entry| entry.chunk).collect(), force };
        notes = target.order(&request).with_context(failed)?;
    }
    if target.json {
        println!("{}", json!({ "chunks": count, "replicas": replicas }));
    } else if count == 0 {
        println!("There are no unknown replicas.");
    } else {
        println!("Scheduled {replicas} unknown replicas for deletion.");
        notes.iter().for_each(|note| println!("{}", printable(note)));
    }
    Ok(())
}
