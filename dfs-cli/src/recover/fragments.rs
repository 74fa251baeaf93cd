//! `dfs recover --adopt-fragments`: gives damaged chunks the fragments that were built after the restored metadata.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context;
use dfs_proto::admin::{AdoptStripe, AdoptedFragment, ClusterStatus, ExamineChunk, UnknownChunk};
use dfs_proto::coding::FragmentOf;
use dfs_proto::ids::{ChunkId, Generation};
use dfs_proto::status::Status;
use serde_json::json;

use super::unknown::fetch;
use crate::clock::Deadline;
use crate::connect::{Connection, Target, status_of};
use crate::damaged::losses;
use crate::output::{counted, print_json, say};
use crate::progress::Progress;
use crate::status::require_upgraded_master;

/// The master finds damage in the background. The command ends when it has adopted nothing for this long, or when every
/// unavailable chunk is listed as damaged.
const QUIET: Duration = Duration::from_secs(10);
const ROUND: Duration = Duration::from_millis(500);

/// The unknown fragments of each chunk, grouped by encoding.
type Stripes = BTreeMap<ChunkId, Vec<AdoptStripe>>;

pub(super) fn adopt(target: &Target, allow_older: bool) -> anyhow::Result<()> {
    require_upgraded_master(target, "dfs recover --adopt-fragments")?;
    let conn = target.connection(None)?;
    let unknown = fetch(&conn)?;
    let mut damaged = damaged_chunks(&conn)?;
    let mut stripes = if damaged.is_empty() { Stripes::new() } else { find_stripes(&conn, &unknown)? };
    let (mut adopted, mut quiet) = (BTreeSet::new(), Deadline::after(QUIET));
    loop {
        let before = adopted.len();
        for (chunk, stripes) in damaged.iter().filter_map(|chunk| stripes.remove_entry(chunk)) {
            if adopt_newest(&conn, stripes, allow_older)? {
                adopted.insert(chunk);
            }
        }
        if adopted.len() > before {
            quiet = Deadline::after(QUIET);
        } else if stripes.is_empty()
            || quiet.passed()
            || conn.call(&ClusterStatus {})?.chunks_unavailable <= damaged.len() as u64
        {
            break;
        }
        std::thread::sleep(ROUND);
        damaged = damaged_chunks(&conn)?;
    }
    // An adopted chunk is listed as damaged until its servers have reported the fragments.
    let (left, adopted) = (damaged.difference(&adopted).count(), adopted.len() as u64);
    if adopted == 0 && conn.call(&ClusterStatus {})?.chunks_unavailable > left as u64 {
        eprintln!(
            "dfs: warning: some unavailable chunks have not been examined yet; repeat this command later"
        );
    }
    if target.json {
        return print_json(&json!({ "adopted": adopted, "damaged": left }));
    }
    say!("Recovered {} from unknown fragments.", counted(adopted, "chunk", "chunks"));
    if left > 0 {
        say!(
            "Still damaged: {left}; see `dfs damaged`. Start or remove the servers that are down, and repeat this command."
        );
        if !allow_older {
            say!(
                "If the newest data is lost for good, --allow-older also uses fragments that may lack the last writes."
            );
        }
    }
    Ok(())
}

fn damaged_chunks(conn: &Connection) -> anyhow::Result<BTreeSet<ChunkId>> {
    Ok(losses(conn, None)?.iter().map(|loss| loss.chunk.chunk).collect())
}

/// Returns the generation that built a stripe. Two lost logs can have other data in the same write epoch.
fn generation_of(stripe: &AdoptStripe) -> Option<Generation> {
    stripe.fragments.first().map(|fragment| fragment.id.generation())
}

/// Offers the master one chunk's stripes, and returns whether it has adopted one.
fn adopt_newest(conn: &Connection, mut stripes: Vec<AdoptStripe>, allow_older: bool) -> anyhow::Result<bool> {
    stripes.sort_by_key(|stripe| Reverse((stripe.open_num, generation_of(stripe))));
    // Fragments of an earlier write epoch must not stand in for newer data unasked.
    let newest = stripes.first().map(|stripe| stripe.open_num);
    for stripe in stripes.into_iter().filter(|stripe| allow_older || Some(stripe.open_num) == newest) {
        let stripe = AdoptStripe { allow_older, ..stripe };
        let Err(error) = conn.call(&stripe) else { return Ok(true) };
        // There are too few fragments, the chunk may have newer data, or it is no longer damaged.
        if !matches!(status_of(&error), Some(Status::NoSource | Status::Busy | Status::NoChunk)) {
            return Err(error).context(format!("cannot adopt the fragments of chunk {}", stripe.chunk));
        }
    }
    Ok(false)
}

/// Has the servers verify the unknown replicas, and groups the intact fragments into stripes.
fn find_stripes(conn: &Connection, unknown: &[UnknownChunk]) -> anyhow::Result<Stripes> {
    let progress = Progress::show("verifying the unknown replicas");
    let (mut found, mut unresponsive) = (Stripes::new(), BTreeSet::new());
    for (done, entry) in unknown.iter().enumerate() {
        // A fragment is on one server.
        let (id, &[server]) = (entry.chunk, &entry.servers[..]) else { continue };
        if unresponsive.contains(&server) {
            continue;
        }
        progress.say(format!("verifying the unknown replicas: {done} of {}", unknown.len()));
        let examined = match conn.call(&ExamineChunk { chunk: id, server }) {
            Ok(examined) => examined,
            // The stripe's other fragments may suffice, unless it is the master that has failed.
            Err(error) => {
                conn.call(&ClusterStatus {}).context("cannot verify the unknown replicas")?;
                eprintln!("dfs: warning: cannot verify replica {id} on {server}: {error:#}");
                if matches!(status_of(&error), Some(Status::Deadline | Status::Disconnected)) {
                    eprintln!("dfs: warning: skipping the other unknown replicas on {server}");
                    unresponsive.insert(server);
                }
                continue;
            }
        };
        let Some((FragmentOf { chunk, open_num, digest, shape, number }, own_digest)) = examined.fragment
        else {
            continue;
        };
        let stripes = found.entry(chunk).or_default();
        let fragment = AdoptedFragment { number, id, server, digest: own_digest };
        let encoding = (open_num, digest, shape, Some(id.generation()));
        match stripes.iter_mut().find(|it| (it.open_num, it.digest, it.shape, generation_of(it)) == encoding)
        {
            Some(stripe) => stripe.fragments.push(fragment),
            None => stripes.push(AdoptStripe {
                chunk,
                open_num,
                digest,
                shape,
                fragments: vec![fragment],
                allow_older: false,
            }),
        }
    }
    Ok(found)
}
