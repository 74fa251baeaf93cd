//! `dfs recover --adopt-fragments`: gives damaged chunks the fragments that were built after the restored metadata.

use std::collections::BTreeMap;

use anyhow::Context;
use dfs_proto::admin::{AdoptStripe, AdoptedFragment, ExamineChunk, UnknownChunk};
use dfs_proto::coding::FragmentOf;
use dfs_proto::ids::ChunkId;
use dfs_proto::status::Status;
use serde_json::json;

use super::unknown::fetch;
use crate::connect::{Connection, Target, status_of};
use crate::damaged::losses;
use crate::output::{counted, print_json, say};
use crate::progress::Progress;
use crate::status::require_upgraded_master;

pub(super) fn adopt(target: &Target) -> anyhow::Result<()> {
    require_upgraded_master(target, "dfs recover --adopt-fragments")?;
    let conn = target.connection(None)?;
    let unknown = fetch(&conn)?;
    let mut damaged: BTreeMap<ChunkId, Vec<AdoptStripe>> =
        losses(&conn, None)?.iter().map(|loss| (loss.chunk.chunk, Vec::new())).collect();
    if !damaged.is_empty() {
        find_stripes(&conn, &unknown, &mut damaged)?;
    }
    let mut adopted = 0;
    for stripes in damaged.values() {
        // Fragments of an earlier write epoch must not stand in for newer data.
        let newest = stripes.iter().map(|stripe| stripe.open_num).max();
        for stripe in stripes.iter().filter(|stripe| Some(stripe.open_num) == newest) {
            match conn.call(stripe) {
                Ok(_) => adopted += 1,
                // There are too few fragments, or the chunk is no longer damaged.
                Err(error)
                    if matches!(
                        status_of(&error),
                        Some(Status::NoSource | Status::Busy | Status::NoChunk)
                    ) =>
                {
                    continue;
                }
                Err(error) => {
                    return Err(error)
                        .context(format!("cannot adopt the fragments of chunk {}", stripe.chunk));
                }
            }
            break;
        }
    }
    let left = damaged.len() as u64 - adopted;
    if target.json {
        return print_json(&json!({ "adopted": adopted, "damaged": left }));
    }
    say!("Recovered {} from unknown fragments.", counted(adopted, "chunk", "chunks"));
    if left > 0 {
        say!("Still damaged: {left}; see `dfs damaged`.");
    }
    Ok(())
}

/// Has the servers verify the unknown replicas, and groups the intact fragments of the damaged chunks into stripes.
fn find_stripes(
    conn: &Connection,
    unknown: &[UnknownChunk],
    damaged: &mut BTreeMap<ChunkId, Vec<AdoptStripe>>,
) -> anyhow::Result<()> {
    let progress = Progress::show("verifying the unknown replicas");
    for (done, entry) in unknown.iter().enumerate() {
        // A fragment is on one server.
        let (id, &[server]) = (entry.chunk, &entry.servers[..]) else { continue };
        progress.say(format!("verifying the unknown replicas: {done} of {}", unknown.len()));
        let examined = match conn.call(&ExamineChunk { chunk: id, server }) {
            Err(error) if status_of(&error) == Some(Status::Disconnected) => continue,
            examined => examined.with_context(|| format!("cannot verify replica {id} on {server}"))?,
        };
        let Some((FragmentOf { chunk, open_num, digest, shape, number }, own_digest)) = examined.fragment
        else {
            continue;
        };
        let Some(stripes) = damaged.get_mut(&chunk) else { continue };
        let fragment = AdoptedFragment { number, id, server, digest: own_digest };
        match stripes.iter_mut().find(|it| (it.open_num, it.digest, it.shape) == (open_num, digest, shape)) {
            Some(stripe) => stripe.fragments.push(fragment),
            None => stripes.push(AdoptStripe { chunk, open_num, digest, shape, fragments: vec![fragment] }),
        }
    }
    Ok(())
}
