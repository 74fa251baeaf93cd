//! The ranges in which a crash may have lost data, or left torn blocks.

use std::collections::BTreeSet;

use anyhow::Context;
use dfs_proto::admin::{CrashLoss, RepairChunk, RepairWay};

use super::format_ranges;
use crate::connect::Connection;

pub(super) const ADVICE: &str = "Files that were being written during a crash may lack that data. Copy them again, or \
     let their application recover them. Then run `dfs damaged --acknowledge`, after which lost data reads as zeros or as older data.";
pub(super) const ACKNOWLEDGED: &str =
    "The files that were being written during a crash keep their contents, and are no longer listed.";

pub(super) fn describe(loss: &CrashLoss) -> String {
    let what = if loss.is_older {
        "recovered from a copy that may lack the last writes; reads fail"
    } else if loss.is_torn {
        "blocks that failed their checksums after a crash were kept as torn writes"
    } else {
        "not synced when its servers lost power; reads may fail"
    };
    format!("{} (chunk {}): {what}", format_ranges(&[loss.range]), loss.chunk)
}

pub(super) fn to_json(loss: &CrashLoss) -> serde_json::Value {
    let (from, to) = loss.range;
    serde_json::json!({
        "chunk": loss.chunk, "index": loss.index, "from": from, "to": to, "torn": loss.is_torn, "older": loss.is_older,
    })
}

pub(super) fn acknowledge(conn: &Connection, losses: &[CrashLoss]) -> anyhow::Result<()> {
    for chunk in losses.iter().map(|loss| loss.chunk).collect::<BTreeSet<_>>() {
        let (version, config) = Default::default();
        conn.call(&RepairChunk { chunk, version, config, way: RepairWay::Acknowledge })
            .with_context(|| format!("cannot acknowledge the loss in chunk {chunk}"))?;
    }
    Ok(())
}
